//! Keys and values of running sequences in blocks of sixteen tokens, shared along common prompt prefixes.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use starling_checkpoint::LlamaConfig;

use crate::kernels::Arithmetic;
use crate::kernels::attention::{AttentionShape, BLOCK, SLACK};
use crate::kernels::words::Words;
use crate::params::attention_shape;

/// Bytes of free blocks kept for reuse.
const FREE_BYTES: usize = 256 << 20;

/// The layout of one block in main memory: `[layer][keys | values][head]`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KvLayout {
    pub(crate) shape: AttentionShape,
    pub(crate) layers: usize,
    pub(crate) arithmetic: Arithmetic,
}

impl KvLayout {
    pub(crate) fn new(cfg: &LlamaConfig, arithmetic: Arithmetic) -> Self {
        Self { shape: attention_shape(cfg), layers: cfg.num_hidden_layers, arithmetic }
    }

    pub(crate) fn block_bytes(&self) -> u64 {
        4 * self.keys_at(self.layers) as u64
    }

    /// Words of a layer's keys, and of its values, which follow them.
    pub(crate) fn keys_len(&self) -> usize {
        self.arithmetic.words(self.shape.kv_len()) * BLOCK
    }

    pub(crate) fn keys_at(&self, layer: usize) -> usize {
        layer * 2 * self.keys_len()
    }
}

/// The memory that blocks are made of.
pub(crate) trait Blocks {
    /// Clones share a block.
    type Block: Clone;
    /// A block that nobody shares.
    fn take(&mut self) -> Self::Block;
    /// Takes a block back from one of its owners.
    fn give_back(&mut self, block: Self::Block);
}

/// Blocks in main memory.
#[derive(Debug)]
pub(crate) struct HostBlocks {
    layout: KvLayout,
    free: Vec<Arc<Words>>,
}

impl HostBlocks {
    pub(crate) fn new(layout: KvLayout) -> Self {
        Self { layout, free: Vec::new() }
    }
}

impl Blocks for HostBlocks {
    type Block = Arc<Words>;

    fn take(&mut self) -> Arc<Words> {
        let mut block = self.free.pop().unwrap_or_default();
        // Attention multiplies values beyond the last token by zero, so they must not be NaN.
        if let Some(words) = Arc::get_mut(&mut block) {
            words.zeroed(self.layout.keys_at(self.layout.layers) + SLACK);
        }
        block
    }

    fn give_back(&mut self, mut block: Arc<Words>) {
        let room = FREE_BYTES / 4 / block.len();
        if self.free.len() < room && Arc::get_mut(&mut block).is_some() {
            self.free.push(block);
        }
    }
}

/// One sequence's keys and values. Full blocks may be shared; the last, partly filled one never is.
#[derive(Debug)]
pub(crate) struct KvCache<B> {
    pub(crate) blocks: Vec<B>,
    /// Number of tokens whose keys and values are stored.
    pub(crate) len: usize,
}

impl<B> Default for KvCache<B> {
    fn default() -> Self {
        Self { blocks: Vec::new(), len: 0 }
    }
}

/// A block of a remembered prompt, found by the block before it and its own tokens.
#[derive(Debug)]
struct PrefixNode<B> {
    id: u64,
    block: B,
    /// Number of running sequences that have the block.
    users: usize,
    /// Its key in [`BlockStore::idle`], while it has no user.
    idle_since: u64,
    /// Scores of its tokens, if they were computed.
    scores: Option<Arc<BlockScores>>,
}

/// Scores of a block's tokens, and the state from which the next token's score follows.
#[derive(Debug)]
struct BlockScores {
    logprobs: Vec<f32>,
    /// The most likely tokens, equally many for each token of the block.
    top: Vec<(u32, f32)>,
    /// The residual stream of the block's last token after the last layer.
    end: Arc<[f32]>,
}

/// Scores of a sequence's first tokens.
#[derive(Debug, Default)]
pub(crate) struct KnownScores {
    /// One log-probability for each token.
    pub(crate) logprobs: Vec<f32>,
    /// `per_token` most likely tokens for each token.
    pub(crate) top: Vec<(u32, f32)>,
    pub(crate) per_token: usize,
    /// [`BlockScores::end`] of each full block.
    pub(crate) ends: Vec<Arc<[f32]>>,
}

/// Key of a [`PrefixNode`]: the id of the node before it, or of the root, and its tokens.
type PrefixKey = (u64, [u32; BLOCK]);

/// The bound of an engine's keys and values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Room {
    /// Most blocks. Those that no running sequence has keep remembered prompts.
    pub(crate) blocks: usize,
}

/// The blocks of one sequence, as the store counts them. It is apart from the [`KvCache`], which a failed pass may lose.
#[derive(Debug, Default)]
pub(crate) struct Held {
    /// [`BlockStore::root`] when the sequence began.
    root: u64,
    /// Its first blocks, which are remembered.
    path: Vec<PrefixKey>,
    /// Number of the others.
    own: usize,
}

/// The blocks of keys and values: those of running sequences, and those of remembered prompts, which give way to them.
#[derive(Debug)]
pub(crate) struct BlockStore<S: Blocks> {
    source: S,
    room: Room,
    prefixes: HashMap<PrefixKey, PrefixNode<S::Block>>,
    /// Remembered blocks that no sequence has, the least recently used first. A block comes before its parent, so a
    /// prompt is dropped from its end.
    idle: BTreeMap<u64, PrefixKey>,
    /// Number of blocks that running sequences have and that are not remembered.
    own: usize,
    /// See [`BlockStore::shared`].
    shared: usize,
    /// The id before the first block of prompts that the present weights computed.
    root: u64,
    /// The last id or time that was given out.
    counter: u64,
}

/// The full blocks of a prompt without its last token, which always has to be computed.
fn full_blocks(prompt: &[u32]) -> &[[u32; BLOCK]] {
    prompt[..prompt.len().saturating_sub(1)].as_chunks::<BLOCK>().0
}

impl<S: Blocks> BlockStore<S> {
    /// An empty store.
    pub(crate) fn new(source: S, room: Room) -> Self {
        Self { source, room, prefixes: HashMap::new(), idle: BTreeMap::new(), own: 0, shared: 0, root: 0, counter: 0 }
    }

    /// Number of blocks that running sequences save by sharing.
    pub(crate) fn shared(&self) -> usize {
        self.shared
    }

    /// Gives `cache` room for `tokens` more tokens. Remembered blocks make room once all are taken.
    pub(crate) fn reserve(&mut self, cache: &mut KvCache<S::Block>, held: &mut Held, tokens: usize) {
        let blocks = (cache.len + tokens).div_ceil(BLOCK);
        while cache.blocks.len() < blocks {
            if self.prefixes.len() + self.own >= self.room.blocks
                && let Some((_, oldest)) = self.idle.pop_first()
            {
                self.remove(&oldest);
            }
            cache.blocks.push(self.source.take());
            self.own += 1;
            held.own += 1;
        }
    }

    fn remove(&mut self, key: &PrefixKey) {
        if let Some(node) = self.prefixes.remove(key) {
            self.source.give_back(node.block);
        }
    }

    /// The remembered blocks at the start of `prompt`.
    fn found(&self, prompt: &[u32]) -> impl Iterator<Item = (PrefixKey, &PrefixNode<S::Block>)> {
        let mut parent = self.root;
        full_blocks(prompt).iter().map_while(move |tokens| {
            let key = (parent, *tokens);
            let node = self.prefixes.get(&key)?;
            parent = node.id;
            Some((key, node))
        })
    }

    /// Gives a sequence the remembered block that follows its path, if there is one.
    fn share(&mut self, key: PrefixKey, held: &mut Held) -> Option<S::Block> {
        let node = self.prefixes.get_mut(&key)?;
        if node.users == 0 {
            self.idle.remove(&node.idle_since);
        } else {
            self.shared += 1;
        }
        node.users += 1;
        held.path.push(key);
        Some(node.block.clone())
    }

    fn start_with(&mut self, keys: Vec<PrefixKey>) -> (KvCache<S::Block>, Held) {
        let mut held = Held { root: self.root, ..Held::default() };
        let blocks: Vec<_> = keys.into_iter().map_while(|key| self.share(key, &mut held)).collect();
        (KvCache { len: blocks.len() * BLOCK, blocks }, held)
    }

    /// A cache that starts with the longest remembered prefix of `prompt`.
    pub(crate) fn start(&mut self, prompt: &[u32]) -> (KvCache<S::Block>, Held) {
        self.start_with(self.found(prompt).map(|(key, _)| key).collect())
    }

    /// Number of tokens of `prompt` that [`BlockStore::start`] would find.
    pub(crate) fn known(&self, prompt: &[u32]) -> usize {
        self.found(prompt).count() * BLOCK
    }

    /// Number of blocks at the start of `prompt` that running sequences have already.
    pub(crate) fn in_use(&self, prompt: &[u32]) -> usize {
        self.found(prompt).take_while(|(_, node)| node.users > 0).count()
    }

    /// Remembers the full blocks of `prompt` that `cache` has computed, unless the weights have changed since it began.
    pub(crate) fn remember(&mut self, prompt: &[u32], cache: &mut KvCache<S::Block>, held: &mut Held) {
        if held.root != self.root {
            return;
        }
        let computed = full_blocks(prompt).iter().zip(&mut cache.blocks).take(cache.len / BLOCK);
        for (tokens, block) in computed.skip(held.path.len()) {
            let parent = held.path.last().and_then(|key| self.prefixes.get(key)).map_or(self.root, |node| node.id);
            let key = (parent, *tokens);
            if let Some(same) = self.share(key, held) {
                // Another sequence computed the same bits meanwhile.
                self.source.give_back(std::mem::replace(block, same));
            } else {
                self.counter += 1;
                let node = PrefixNode { id: self.counter, block: block.clone(), users: 1, idle_since: 0, scores: None };
                self.prefixes.insert(key, node);
                held.path.push(key);
            }
            self.own -= 1;
            held.own -= 1;
        }
    }

    /// The remembered blocks at the start of `prompt` whose tokens have scores with `per_token` alternatives.
    fn scored(&self, prompt: &[u32], per_token: usize) -> impl Iterator<Item = (PrefixKey, &BlockScores)> {
        self.found(prompt).map_while(move |(key, node)| {
            let scores = node.scores.as_deref().filter(|s| s.top.len() >= per_token * BLOCK)?;
            Some((key, scores))
        })
    }

    /// Number of tokens of `prompt` whose keys, values and scores [`BlockStore::start_scored`] would find.
    pub(crate) fn known_scored(&self, prompt: &[u32], per_token: usize) -> usize {
        self.scored(prompt, per_token).count() * BLOCK
    }

    /// A cache that starts with the longest remembered prefix of `prompt` that has scores, with these scores.
    pub(crate) fn start_scored(
        &mut self,
        prompt: &[u32],
        per_token: usize,
    ) -> ((KvCache<S::Block>, Held), KnownScores) {
        let mut known = KnownScores { per_token, ..KnownScores::default() };
        let mut keys = Vec::new();
        for (key, scores) in self.scored(prompt, per_token) {
            keys.push(key);
            known.logprobs.extend(&scores.logprobs);
            for top in scores.top.chunks_exact(scores.top.len() / BLOCK) {
                known.top.extend(&top[..per_token]);
            }
            known.ends.push(Arc::clone(&scores.end));
        }
        (self.start_with(keys), known)
    }

    /// Adds the scores of their tokens to the remembered blocks of a sequence.
    pub(crate) fn remember_scores(&mut self, held: &Held, known: &KnownScores) {
        let per_token = known.per_token;
        for ((i, key), end) in held.path.iter().enumerate().zip(&known.ends) {
            let Some(node) = self.prefixes.get_mut(key) else { return };
            if node.scores.as_ref().is_none_or(|s| s.top.len() < per_token * BLOCK) {
                let at = i * BLOCK..(i + 1) * BLOCK;
                node.scores = Some(Arc::new(BlockScores {
                    logprobs: known.logprobs[at.clone()].to_vec(),
                    top: known.top[at.start * per_token..at.end * per_token].to_vec(),
                    end: Arc::clone(end),
                }));
            }
        }
    }

    /// Forgets all prefixes, which were computed by other weights. Those of running sequences go when these end.
    pub(crate) fn forget(&mut self) {
        for key in std::mem::take(&mut self.idle).into_values() {
            self.remove(&key);
        }
        self.counter += 1;
        self.root = self.counter;
    }

    /// Takes a finished sequence's blocks back.
    pub(crate) fn release(&mut self, cache: KvCache<S::Block>, held: Held) {
        for block in cache.blocks {
            self.source.give_back(block);
        }
        self.own -= held.own;
        for key in held.path.into_iter().rev() {
            let Some(node) = self.prefixes.get_mut(&key) else { continue };
            node.users -= 1;
            if node.users > 0 {
                self.shared -= 1;
            } else if held.root == self.root {
                self.counter += 1;
                node.idle_since = self.counter;
                self.idle.insert(self.counter, key);
            } else {
                self.remove(&key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Sequence = (KvCache<Arc<Words>>, Held);

    fn store(blocks: usize) -> BlockStore<HostBlocks> {
        let layout = KvLayout {
            shape: AttentionShape { heads: 2, kv_heads: 1, head_dim: 4 },
            layers: 2,
            arithmetic: Arithmetic::F32,
        };
        BlockStore::new(HostBlocks::new(layout), Room { blocks })
    }

    /// Computes the rest of `prompt` in a sequence, and remembers it.
    fn compute(store: &mut BlockStore<HostBlocks>, prompt: &[u32], (mut cache, mut held): Sequence) -> Sequence {
        let left = prompt.len() - cache.len;
        store.reserve(&mut cache, &mut held, left);
        cache.len = prompt.len();
        store.remember(prompt, &mut cache, &mut held);
        (cache, held)
    }

    fn run(store: &mut BlockStore<HostBlocks>, prompt: &[u32]) -> Sequence {
        let started = store.start(prompt);
        compute(store, prompt, started)
    }

    /// Prompt number `n`, of so many full blocks and one more token.
    fn prompt(n: u32, blocks: u32) -> Vec<u32> {
        (0..=blocks * 16).map(|t| t + 1000 * n).collect()
    }

    #[test]
    fn a_prompts_full_blocks_are_found_again_but_never_its_last_token() {
        let mut store = store(100);
        let prompt: Vec<u32> = (0..32).collect();
        run(&mut store, &prompt);
        assert_eq!(store.known(&prompt), 16);
        let longer: Vec<u32> = (0..40).collect();
        assert_eq!(store.start(&longer).0.len, 16);
        let other: Vec<u32> = (1..41).collect();
        assert_eq!(store.start(&other).0.len, 0);
        store.forget();
        assert_eq!(store.known(&longer), 0);
    }

    #[test]
    fn prompts_fill_all_memory_and_the_oldest_gives_way_from_its_end() {
        let mut store = store(10);
        let mut remember = |tokens: &[u32]| {
            let (cache, held) = run(&mut store, tokens);
            assert!(store.prefixes.len() + store.own <= 10);
            store.release(cache, held);
            (0..4).map(|n| store.known(&prompt(n, 20)) / 16).collect::<Vec<_>>()
        };
        assert_eq!(remember(&prompt(0, 3)), [3, 0, 0, 0]);
        assert_eq!(remember(&prompt(1, 3)), [3, 3, 0, 0]);
        assert_eq!(remember(&prompt(2, 3)), [3, 3, 3, 0]);
        assert_eq!(remember(&prompt(0, 3)), [3, 3, 3, 0]);
        assert_eq!(remember(&prompt(3, 2)), [3, 1, 3, 2]);
        assert_eq!(remember(&prompt(3, 9)), [0, 0, 0, 9]);
    }

    #[test]
    fn blocks_of_running_sequences_stay_and_count_once() {
        let mut store = store(8);
        let tokens = prompt(0, 3);
        let (first, second) = (store.start(&tokens), store.start(&tokens));
        let [first, second] = [first, second].map(|started| compute(&mut store, &tokens, started));
        assert!(Arc::ptr_eq(&first.0.blocks[2], &second.0.blocks[2]), "what was computed twice is kept once");
        assert_eq!((store.shared(), store.in_use(&tokens), store.own), (3, 3, 2));
        for n in 1..5 {
            let (cache, held) = run(&mut store, &prompt(n, 2));
            store.release(cache, held);
        }
        assert_eq!(store.known(&tokens), 48);
        store.forget();
        for (cache, held) in [first, second] {
            store.release(cache, held);
        }
        assert_eq!((store.prefixes.len(), store.idle.len(), store.shared(), store.own), (0, 0, 0, 0));
    }

    #[test]
    fn released_blocks_are_reused_unless_shared() {
        let mut store = store(100);
        let (cache, held) = run(&mut store, &(0..20).collect::<Vec<_>>());
        store.release(cache, held);
        assert_eq!(store.source.free.len(), 1);
    }
}
