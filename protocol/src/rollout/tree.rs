//! Timelines as a tree of tokens, which has their common prefixes once.

use super::{TIMELINE_TOKENS_MAX, TIMELINES_MAX, Timeline};
use crate::ids::PolicyVersion;
use crate::image::ImageSpan;
use crate::timeline::common_len;
use serde::{Deserialize, Serialize};

/// One timeline: a prefix of an earlier one, and the tokens that follow.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Branch {
    /// The earlier timeline; it means nothing if no token is shared.
    parent: u32,
    shared_len: u32,
    tokens: Vec<u32>,
    /// Start and length of the runs of sampled tokens in the whole timeline, ascending. The other tokens are context:
    /// they do not train, and have zero for logprob and version.
    spans: Vec<(u32, u32)>,
    /// The values of the spans' tokens, one span after the other.
    pub(super) loss_mask: Vec<bool>,
    behaviour_logprobs: Vec<f32>,
    pub(super) policy_versions: Vec<PolicyVersion>,
    /// Those of the whole timeline. Only token ids are shared, so they need not be the parent's.
    pub(super) images: Vec<ImageSpan>,
}

impl Branch {
    /// Number of tokens in the whole timeline.
    pub(super) fn len(&self) -> usize {
        self.shared_len as usize + self.tokens.len()
    }
}

/// The timelines of a rollout, in their order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Tree(pub(super) Vec<Branch>);

/// A field of a tree that is out of range: its path, what was expected, and its value.
pub(super) type Fault = (String, &'static str, usize);

fn narrow(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

impl Tree {
    /// The tree of timelines whose four lists have one length.
    pub(super) fn of(timelines: &[Timeline]) -> Self {
        let mut branches: Vec<Branch> = Vec::with_capacity(timelines.len());
        for t in timelines {
            // A branch hangs on the first timeline that has its prefix, so one pass over the earlier ones goes down
            // the tree.
            let (mut parent, mut shared) = (0, 0);
            for (i, b) in branches.iter().enumerate() {
                let forks_here = (b.parent as usize, b.shared_len as usize) == (parent, shared);
                let more = if forks_here { common_len(&b.tokens, &t.tokens[shared..]) } else { 0 };
                if more > 0 {
                    (parent, shared) = (i, shared + more);
                }
            }
            let tokens = t.tokens[shared..].to_vec();
            let mut branch = Branch {
                parent: narrow(parent),
                shared_len: narrow(shared),
                tokens,
                images: t.images.clone(),
                ..Branch::default()
            };
            let values = t.loss_mask.iter().zip(&t.behaviour_logprobs).zip(&t.policy_versions);
            for (at, ((trains, logprob), version)) in (0..).zip(values) {
                if !*trains && logprob.to_bits() == 0 && *version == PolicyVersion(0) {
                    continue;
                }
                match branch.spans.last_mut() {
                    Some((start, len)) if *start + *len == at => *len += 1,
                    _ => branch.spans.push((at, 1)),
                }
                branch.loss_mask.push(*trains);
                branch.behaviour_logprobs.push(*logprob);
                branch.policy_versions.push(*version);
            }
            branches.push(branch);
        }
        Self(branches)
    }

    /// Number of tokens that a timeline has of an earlier one, summed over all.
    pub(super) fn shared_len(&self) -> usize {
        self.0.iter().map(|b| b.shared_len as usize).sum()
    }

    /// Checks, without expanding anything, that [`Tree::timeline`] works and that its results are bounded.
    pub(super) fn check(&self) -> Result<(), Fault> {
        if self.0.len() > TIMELINES_MAX {
            return Err(("timelines".into(), "at most 256", self.0.len()));
        }
        for (i, b) in self.0.iter().enumerate() {
            let wrong = |field: &str, expected, got| Err((format!("timelines[{i}].{field}"), expected, got));
            if b.shared_len as usize > self.0[..i].get(b.parent as usize).map_or(0, Branch::len) {
                return wrong("shared_len", "at most the length of an earlier timeline", b.shared_len as usize);
            }
            let (mut end, mut sampled) = (0, 0);
            for (start, len) in b.spans.iter().map(|(start, len)| (*start as usize, *len as usize)) {
                if start < end || len == 0 || start + len > b.len() {
                    return wrong("spans", "ascending spans inside the timeline", start);
                }
                (end, sampled) = (start + len, sampled + len);
            }
            let lens = [b.loss_mask.len(), b.behaviour_logprobs.len(), b.policy_versions.len()];
            if let Some(len) = lens.into_iter().find(|len| *len != sampled) {
                return wrong("spans", "a mask, a logprob and a version for each of their tokens", len);
            }
        }
        // I11: a few bytes can name a long prefix.
        match self.0.iter().map(Branch::len).sum() {
            ..=TIMELINE_TOKENS_MAX => Ok(()),
            tokens => Err(("timelines".into(), "at most 2,097,152 tokens together", tokens)),
        }
    }

    /// Expands one timeline of a tree that passed [`Tree::check`].
    pub(super) fn timeline(&self, index: usize) -> Timeline {
        let branch = &self.0[index];
        let mut t = Timeline::of_context(vec![0; branch.len()], branch.images.clone());
        let (mut b, mut end) = (branch, branch.len());
        loop {
            let start = end.min(b.shared_len as usize);
            t.tokens[start..end].copy_from_slice(&b.tokens[..end - start]);
            if start == 0 {
                break;
            }
            (b, end) = (&self.0[b.parent as usize], start);
        }
        let mut taken = 0;
        for (start, len) in branch.spans.iter().map(|(start, len)| (*start as usize, *len as usize)) {
            let (to, from) = (start..start + len, taken..taken + len);
            t.loss_mask[to.clone()].copy_from_slice(&branch.loss_mask[from.clone()]);
            t.behaviour_logprobs[to.clone()].copy_from_slice(&branch.behaviour_logprobs[from.clone()]);
            t.policy_versions[to].copy_from_slice(&branch.policy_versions[from]);
            taken += len;
        }
        t
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::encode;
    use crate::ids::Hash;
    use std::collections::BTreeSet;

    /// Draws numbers below a bound, the same ones for the same seed.
    fn dice(seed: u32) -> impl FnMut(u8) -> u32 {
        let mut state = Hash::of(&seed.to_le_bytes());
        move |bound| {
            state = Hash::of(&state.0);
            u32::from(state.0[0] % bound)
        }
    }

    #[test]
    fn a_tree_has_each_prefix_once_and_gives_its_timelines_back_bit_for_bit() {
        for seed in 0..500 {
            let mut below = dice(seed);
            let mut timelines = vec![Timeline::default(); below(12) as usize];
            // Two different tokens, so that many prefixes are common.
            for t in &mut timelines {
                for _ in 0..below(7) {
                    t.tokens.push(below(2));
                    t.loss_mask.push(below(3) == 0);
                    t.behaviour_logprobs.push([0.0, 0.0, -0.0, -1.5][below(4) as usize]);
                    t.policy_versions.push(PolicyVersion(below(2).into()));
                }
            }
            let tree = Tree::of(&timelines);
            assert_eq!(tree.check(), Ok(()), "seed {seed}");
            let expanded: Vec<Timeline> = (0..timelines.len()).map(|i| tree.timeline(i)).collect();
            assert_eq!(encode(&expanded), encode(&timelines), "seed {seed}");
            let prefixes: BTreeSet<&[u32]> =
                timelines.iter().flat_map(|t| (1..=t.tokens.len()).map(|len| &t.tokens[..len])).collect();
            assert_eq!(tree.0.iter().map(|b| b.tokens.len()).sum::<usize>(), prefixes.len(), "seed {seed}");
        }
    }

    #[test]
    fn any_tree_is_refused_or_can_be_expanded() {
        let mut accepted = 0;
        for seed in 0..20_000 {
            let mut below = dice(seed);
            let branch = |_| {
                let sampled = below(2) as usize;
                Branch {
                    parent: below(3),
                    shared_len: below(3),
                    tokens: vec![1; below(4) as usize],
                    spans: (0..below(3)).map(|_| (below(4), below(3))).collect(),
                    loss_mask: vec![true; sampled],
                    behaviour_logprobs: vec![-1.0; sampled],
                    policy_versions: vec![PolicyVersion(1); sampled],
                    images: Vec::new(),
                }
            };
            let tree = Tree((0..2).map(branch).collect());
            if tree.check().is_ok() {
                accepted += 1;
                tree.0.iter().enumerate().for_each(|(i, b)| assert_eq!(tree.timeline(i).tokens, vec![1; b.len()]));
            }
        }
        assert!((50..10_000).contains(&accepted), "{accepted}");
    }

    #[test]
    fn a_small_tree_that_would_expand_beyond_the_limit_is_refused() {
        let first = Branch { tokens: vec![1; 1 << 14], ..Branch::default() };
        let copy = Branch { shared_len: 1 << 14, ..Branch::default() };
        let tree = |copies| Tree(std::iter::once(first.clone()).chain(vec![copy.clone(); copies]).collect());
        assert_eq!(tree(127).check(), Ok(()));
        assert_eq!(tree(128).check(), Err(("timelines".into(), "at most 2,097,152 tokens together", 129 << 14)));
    }
}
