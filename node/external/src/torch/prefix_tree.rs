//! Samples as one row of tokens, in which each common prefix stands once.

use serde::Serialize;

/// What the worker's attention must know of a row: see `worker/prefix_tree.py`.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct TreeShape {
    /// The position of each token in its samples.
    positions: Vec<usize>,
    /// For each token, the index behind the last one that continues it.
    ends: Vec<usize>,
}

/// A prefix tree in depth-first order. Samples share all that they can if they are added in lexicographic order.
#[derive(Debug, Default)]
pub(super) struct PrefixTree {
    tokens: Vec<u32>,
    shape: TreeShape,
    /// The indexes of the last sample's tokens.
    path: Vec<usize>,
}

impl PrefixTree {
    /// Adds a sample that shares at most `most_shared` tokens with the one before, and returns
    /// the index of each of its tokens.
    pub(super) fn add(&mut self, sample: &[u32], most_shared: usize) -> &[usize] {
        let shared = self
            .path
            .iter()
            .zip(sample)
            .take(most_shared)
            .take_while(|(index, token)| self.tokens[**index] == **token)
            .count();
        self.path.truncate(shared);
        self.path.extend(self.tokens.len()..self.tokens.len() + sample.len() - shared);
        self.tokens.extend(&sample[shared..]);
        self.shape.positions.extend(shared..sample.len());
        self.shape.ends.resize(self.tokens.len(), 0);
        if shared < sample.len() {
            self.path.iter().for_each(|index| self.shape.ends[*index] = self.tokens.len());
        }
        &self.path
    }

    /// The row, and its shape unless it is a single sequence, for which plain causal attention is faster.
    pub(super) fn finish(self) -> (Vec<u32>, Option<TreeShape>) {
        let has_branches = self.shape.ends.iter().any(|end| *end < self.tokens.len());
        (self.tokens, has_branches.then_some(self.shape))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All 14 sequences of one to three bits, in many subsets and in two orders.
    #[test]
    fn each_token_sees_exactly_its_own_sample() {
        let all: Vec<Vec<u32>> = (2..16_u32).map(|n| (0..n.ilog2()).map(|bit| n >> bit & 1).collect()).collect();
        for (subset, is_sorted) in (1..1 << 14).step_by(7).flat_map(|subset| [(subset, false), (subset, true)]) {
            let mut samples: Vec<_> = (0..14).filter(|i| subset >> i & 1 == 1).flat_map(|i| [&all[i]; 2]).collect();
            if is_sorted {
                samples.sort();
            }
            let mut tree = PrefixTree::default();
            let paths: Vec<Vec<usize>> = samples.iter().map(|sample| tree.add(sample, usize::MAX).to_vec()).collect();
            for (sample, path) in samples.iter().zip(&paths) {
                for (position, &query) in path.iter().enumerate() {
                    let seen = (0..=query).filter(|key| query < tree.shape.ends[*key]).map(|key| tree.tokens[key]);
                    assert!(seen.eq(sample[..=position].iter().copied()) && tree.shape.positions[query] == position);
                }
            }
            let prefixes = all.iter().filter(|prefix| samples.iter().any(|sample| sample.starts_with(prefix)));
            assert!(!is_sorted || tree.tokens.len() == prefixes.count());
        }
    }
}
