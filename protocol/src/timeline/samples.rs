//! The tree's form in a rollout: leaves become timelines, calls become turns.

use super::tokens::TokenPosition;
use super::{Call, TimelineTree};
use crate::rollout::{Rollout, Timeline, Turn};
use std::cmp::Ordering;
use std::ops::Range;

impl Call {
    /// The call's tokens that a receipt covers: only these train.
    fn receipted(&self) -> Range<usize> {
        let len = self.logprobs.len();
        let unreceipted = self.info.receipt.as_ref().map_or(len, |r| len.min(r.unreceipted_len as usize));
        self.prompt.len + unreceipted..self.end.len
    }

    /// Orders calls that end at the same place by their content, as their order of arrival must not matter.
    fn by_content(&self, other: &Self) -> Ordering {
        let bits = |call: &Self| call.logprobs.iter().map(|l| l.to_bits()).collect::<Vec<_>>();
        let starts = self.prompt.len.cmp(&other.prompt.len);
        let receipts = || self.receipted().start.cmp(&other.receipted().start);
        starts
            .then_with(receipts)
            .then_with(|| self.versions.cmp(&other.versions))
            .then_with(|| self.forced.cmp(&other.forced))
            .then_with(|| bits(self).cmp(&bits(other)))
    }
}

impl TimelineTree {
    /// Gives `rollout` the [timelines and turns](TimelineTree::timelines), and their grammars.
    pub fn fill(&self, rollout: &mut Rollout) {
        let (timelines, turns) = self.timelines();
        (rollout.timelines, rollout.turns) = (timelines.into(), turns);
        rollout.grammars.clone_from(&self.grammars);
    }

    /// The timelines and turns for a rollout. The tree is kept, so that a seal that failed can be tried again.
    ///
    /// Leaves become timelines, calls become turns in the order in which they ended. Each receipted token trains in
    /// exactly one timeline, the one that its turn points to; elsewhere it is context. Which one does not depend on the
    /// order of the calls: it is the first in which the place is free, and calls with the fewest to choose from go
    /// first. Calls that sampled at the same place of the same sequence, such as a repetition with the same answer,
    /// need timelines of their own.
    #[must_use]
    pub fn timelines(&self) -> (Vec<Timeline>, Vec<Turn>) {
        if self.calls.is_empty() {
            return (Vec::new(), Vec::new());
        }
        let leaves = self.tokens.leaves();
        let mut timelines: Vec<Timeline> = leaves.ends.iter().map(|end| self.context(*end)).collect();
        let mut calls: Vec<(Range<usize>, usize)> =
            self.calls.iter().enumerate().map(|(i, call)| (self.tokens.behind(&leaves, call.end), i)).collect();
        calls.sort_by(|(a, i), (b, j)| {
            let (one, other) = (&self.calls[*i], &self.calls[*j]);
            let place = (a.len(), a.start, other.end.len).cmp(&(b.len(), b.start, one.end.len));
            place.then_with(|| one.by_content(other))
        });
        let mut of_call = vec![(0, false); self.calls.len()];
        // For each timeline: a leaf that it leads to, its length, and the spans that train in it.
        let mut ways: Vec<(usize, usize, Vec<Range<usize>>)> =
            leaves.ends.iter().enumerate().map(|(leaf, end)| (leaf, end.len, Vec::new())).collect();
        for (behind, i) in calls {
            let (call, span) = (&self.calls[i], self.calls[i].receipted());
            let meets = |other: &Range<usize>| span.start < other.end && other.start < span.end;
            let free = ways.iter().position(|(leaf, len, taken)| {
                behind.contains(leaf) && call.end.len <= *len && !taken.iter().any(meets)
            });
            let at = free.unwrap_or_else(|| {
                timelines.push(self.context(call.end));
                ways.push((behind.start, call.end.len, Vec::new()));
                timelines.len() - 1
            });
            ways[at].2.push(span.clone());
            of_call[i] = (at, free.is_none());
            let (t, skipped) = (&mut timelines[at], call.logprobs.len() - span.len());
            // A span is marked in one timeline only: a token that trained in two would count twice in the loss.
            t.loss_mask[span.clone()].fill(true);
            // The model had no choice at tokens that a grammar forced.
            call.forced.iter().for_each(|at| t.loss_mask[call.prompt.len + *at as usize] = false);
            t.behaviour_logprobs[span.clone()].copy_from_slice(&call.logprobs[skipped..]);
            t.policy_versions[span].copy_from_slice(&call.versions[skipped..]);
        }
        let narrow = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        let turns = self.calls.iter().zip(of_call).map(|(call, (timeline, alone))| Turn {
            timeline: narrow(timeline),
            prompt_len: narrow(call.prompt.len),
            completion_len: narrow(call.logprobs.len()),
            finish: call.info.finish,
            temperature: call.info.temperature,
            duration_ms: call.info.duration_ms,
            receipt: call.info.receipt.clone(),
            agent: call.info.agent.clone(),
            grammar: call.grammar.map(narrow),
            // A call that did not branch off, and whose place was free, continued a timeline, whatever it looked like
            // when recorded.
            fork_cause: (call.forks || alone)
                .then(|| call.fork_cause.clone().unwrap_or_else(|| "the same prompt again".to_owned())),
        });
        (timelines, turns.collect())
    }

    /// The timeline up to `end`, with no token that trains.
    fn context(&self, end: TokenPosition) -> Timeline {
        let (tokens, images) = self.images.resolve(self.tokens.path(end));
        Timeline::of_context(tokens, images)
    }
}
