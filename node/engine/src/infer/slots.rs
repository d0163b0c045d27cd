//! The keys and values of an engine's slots, whatever memory they lie in.

use super::kv::{BlockStore, Blocks, Held, KnownScores, KvCache, Room};

/// The caches of all slots, and the prompts that they share.
#[derive(Debug)]
pub(crate) struct Slots<S: Blocks> {
    store: BlockStore<S>,
    caches: Vec<Option<KvCache<S::Block>>>,
    held: Vec<Held>,
}

impl<S: Blocks> Slots<S> {
    /// Closed slots.
    pub(crate) fn new(source: S, slots: usize, room: Room) -> Self {
        let (caches, held) = (0..slots).map(|_| (None, Held::default())).unzip();
        Self { store: BlockStore::new(source, room), caches, held }
    }

    /// Drops remembered prefixes, as they were computed by other weights. Running sequences keep theirs.
    pub(crate) fn forget(&mut self) {
        self.store.forget();
    }

    /// Opens a slot. Returns the number of prompt tokens that need no computing.
    pub(crate) fn open(&mut self, slot: usize, prompt: &[u32]) -> usize {
        let (cache, held) = self.store.start(prompt);
        let known = cache.len;
        (self.caches[slot], self.held[slot]) = (Some(cache), held);
        known
    }

    /// Number of prompt tokens that `open` would find.
    pub(crate) fn known(&self, prompt: &[u32]) -> usize {
        self.store.known(prompt)
    }

    /// Number of blocks at the start of `prompt` that open slots have already.
    pub(crate) fn in_use(&self, prompt: &[u32]) -> usize {
        self.store.in_use(prompt)
    }

    /// Number of blocks that open slots save by sharing.
    pub(crate) fn shared(&self) -> usize {
        self.store.shared()
    }

    /// Opens a slot for tokens to score. Returns the scores that are known of the first ones.
    pub(crate) fn open_scored(&mut self, slot: usize, tokens: &[u32], per_token: usize) -> KnownScores {
        let ((cache, held), known) = self.store.start_scored(tokens, per_token);
        (self.caches[slot], self.held[slot]) = (Some(cache), held);
        known
    }

    /// Number of tokens whose scores `open_scored` would find.
    pub(crate) fn known_scored(&self, tokens: &[u32], per_token: usize) -> usize {
        self.store.known_scored(tokens, per_token)
    }

    /// Shares the computed and scored tokens of a slot with later requests.
    pub(crate) fn remember_scored(&mut self, slot: usize, tokens: &[u32], known: &KnownScores) {
        self.remember(slot, tokens);
        self.store.remember_scores(&self.held[slot], known);
    }

    /// Shares what a slot has computed of its prompt with later requests.
    pub(crate) fn remember(&mut self, slot: usize, prompt: &[u32]) {
        if let Some(Some(cache)) = self.caches.get_mut(slot) {
            self.store.remember(prompt, cache, &mut self.held[slot]);
        }
    }

    pub(crate) fn close(&mut self, slot: usize) {
        self.store.release(self.caches[slot].take().unwrap_or_default(), std::mem::take(&mut self.held[slot]));
    }

    /// Takes a slot's cache out for a pass, with room for `tokens` more tokens.
    pub(crate) fn take(&mut self, slot: usize, tokens: usize) -> KvCache<S::Block> {
        let mut cache = self.caches[slot].take().unwrap_or_default();
        self.store.reserve(&mut cache, &mut self.held[slot], tokens);
        cache
    }

    /// Puts a cache back after a pass.
    pub(crate) fn put(&mut self, slot: usize, cache: KvCache<S::Block>) {
        self.caches[slot] = Some(cache);
    }
}
