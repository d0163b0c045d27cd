//! Which replica of vLLM gets a request.

use parking_lot::Mutex;
use std::hash::{DefaultHasher, Hash, Hasher};

/// Prompts are compared in blocks of so many tokens. A shorter one is cheap to compute again.
const BLOCK_TOKENS: usize = 256;
/// Prompts that are remembered, at 16 bytes each: 1 MiB. A new one takes the place of any with a similar hash.
const REMEMBERED: usize = 1 << 16;
/// A replica that has a prompt in its prefix cache is preferred while its queue is at most so much longer.
const QUEUE_SLACK: usize = 16;

/// Sends the turns of an episode, and the episodes of a group, to the replica that has their prefix in its KV cache.
#[derive(Debug)]
pub(super) struct Router(Mutex<Vec<(u64, usize)>>);

impl Router {
    pub(super) fn new() -> Self {
        Self(Mutex::new(vec![(0, 0); REMEMBERED]))
    }

    /// `queues` has the requests that each replica runs or holds.
    pub(super) fn choose(&self, prompt: &[u32], queues: &[usize]) -> usize {
        let Some((shortest, least)) = queues.iter().enumerate().min_by_key(|(_, queue)| **queue) else { return 0 };
        let mut hasher = DefaultHasher::new();
        let prefixes = prompt.as_chunks::<BLOCK_TOKENS>().0.iter().map(|block| {
            block.hash(&mut hasher);
            hasher.finish()
        });
        let prefixes: Vec<u64> = prefixes.collect();
        let place = |hash: u64| usize::try_from(hash % REMEMBERED as u64).unwrap_or_default();
        let mut known = self.0.lock();
        let cached = prefixes.iter().rev().find_map(|hash| Some(known[place(*hash)]).filter(|(own, _)| own == hash));
        let cached = cached.map(|(_, replica)| replica).filter(|replica| queues[*replica] <= least + QUEUE_SLACK);
        let chosen = cached.unwrap_or(shortest);
        // Only the whole prompt is remembered: a system prompt that all share must not draw them to one replica.
        if let Some(hash) = prefixes.last() {
            known[place(*hash)] = (*hash, chosen);
        }
        chosen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_episode_stays_with_its_replica_unless_that_is_much_busier() {
        let prompt = |task: u32, len: usize| [vec![0; 600], vec![task; len]].concat();
        let router = Router::new();
        assert_eq!(router.choose(&prompt(1, 300), &[1, 0, 1]), 1);
        assert_eq!(router.choose(&prompt(2, 300), &[1, 1, 0]), 2, "another task with the same system prompt");
        assert_eq!(router.choose(&prompt(1, 900), &[0, QUEUE_SLACK, 0]), 1, "the next turn");
        assert_eq!(router.choose(&prompt(1, 1500), &[0, QUEUE_SLACK + 1, 0]), 0);
        assert_eq!(router.choose(&prompt(1, 2000), &[5, 0, 0]), 0, "it has moved");
        assert_eq!([[1, 0], [0, 1]].map(|queues| router.choose(&[7; 9], &queues)), [1, 0]);
    }
}
