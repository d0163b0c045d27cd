//! One request on its way through the passes.

use crate::Output;
use starling_compute::draw::Draw;
use starling_compute::{
    Constraint, EngineError, FinishReason, SampledToken, SamplingParams, ScoreSink, TokenScores, TokenSink,
};
use starling_protocol::penalties::Penalties;
use starling_protocol::wire::Delay;
use std::ops::Range;

/// Each scored token has a row of logits in main memory: 64 MiB for Gemma's vocabulary.
const SCORED_TOKENS: usize = 64;

pub(crate) struct Sequence {
    pub(crate) tokens: Vec<u32>,
    pub(crate) work: Work,
}

pub(crate) enum Work {
    /// `sampling.drawn` and `sampling.max_tokens` follow the tokens.
    Generate { sampling: SamplingParams, constraint: Option<Box<Constraint>>, sink: Box<dyn TokenSink> },
    /// `rows` has what follows each computed token.
    Score { top: u8, rows: Vec<Draw>, sink: Box<dyn ScoreSink> },
}

impl Sequence {
    /// As [`SamplingParams::priority`]. A trainer waits for scores, so they come first.
    pub(crate) fn priority(&self) -> u32 {
        if let Work::Generate { sampling, .. } = &self.work { sampling.priority } else { 0 }
    }

    /// The tokens that may come from the prefix cache, as their logits are not needed.
    pub(crate) fn reusable(&self) -> &[u32] {
        match self.work {
            Work::Generate { .. } => &self.tokens[..self.tokens.len() - 1],
            Work::Score { .. } => &[],
        }
    }

    /// Where the chunk from `start` on ends at the latest.
    pub(crate) fn chunk_end(&self, start: usize, is_recurrent: bool) -> usize {
        match self.work {
            // The other completions of a group can share a recurrent state only before the prompt's last token.
            Work::Generate { .. } if is_recurrent && start < self.reusable().len() => self.reusable().len(),
            Work::Generate { .. } => self.tokens.len(),
            Work::Score { .. } => self.tokens.len().min(start + SCORED_TOKENS),
        }
    }

    pub(crate) fn outputs(&self, chunk: Range<usize>) -> Vec<Output> {
        match &self.work {
            Work::Generate { .. } if chunk.is_empty() || chunk.end < self.tokens.len() => Vec::new(),
            Work::Generate { sampling, constraint, .. } => vec![Output::Draw {
                sampling: sampling.clone(),
                context: if sampling.penalties == Penalties::default() { Vec::new() } else { self.tokens.clone() },
                allowed: constraint.as_ref().and_then(|it| Some(it.next().ok()?.as_slice().to_vec())),
            }],
            Work::Score { top, .. } => chunk
                .map(|at| Output::Score { token: self.tokens.get(at + 1).copied().unwrap_or(0), top: *top })
                .collect(),
        }
    }

    /// Takes the results of the outputs of its chunk from `start` on. Returns the sequence unless it has ended.
    pub(crate) fn advance(self, start: usize, draws: Vec<Draw>, policy_version: u64) -> Option<Self> {
        let Self { mut tokens, work } = self;
        let work = match work {
            Work::Generate { mut sampling, mut constraint, mut sink } => {
                for Draw { id, logprob, sampling_logprob, masked_logprob, top } in draws {
                    let forced = constraint.as_ref().is_some_and(|constraint| constraint.forces(id));
                    sink.token(SampledToken {
                        id,
                        logprob,
                        sampling_logprob,
                        masked_logprob,
                        policy_version,
                        forced,
                        top,
                    })
                    .then_some(())?;
                    tokens.push(id);
                    (sampling.drawn, sampling.max_tokens) = (sampling.drawn.wrapping_add(1), sampling.max_tokens - 1);
                    let end = match &mut constraint {
                        _ if sampling.stop_token_ids.contains(&id) => Some(Ok(FinishReason::Stop)),
                        _ if sampling.max_tokens == 0 => Some(Ok(FinishReason::Length)),
                        Some(constraint) => {
                            constraint.advance(id);
                            constraint.next().err().map(Err)
                        }
                        None => None,
                    };
                    if let Some(end) = end {
                        sink.finish(end);
                        return None;
                    }
                }
                Work::Generate { sampling, constraint, sink }
            }
            Work::Score { top, mut rows, sink } => {
                // A sequence that was set aside begins anew.
                rows.splice(start.., draws);
                if rows.len() == tokens.len() {
                    let next = rows.pop().map(|last| last.top).unwrap_or_default();
                    let logprobs = [0.0].into_iter().chain(rows.iter().map(|row| row.logprob)).collect();
                    let top = vec![(0, 0.0); next.len()]
                        .into_iter()
                        .chain(rows.into_iter().flat_map(|row| row.top))
                        .collect();
                    sink.finish(Ok(TokenScores { logprobs, top, next, policy_version }));
                    return None;
                }
                Work::Score { top, rows, sink }
            }
        };
        Some(Self { tokens, work })
    }

    /// Tells its caller why it waits. Returns whether that is still there.
    pub(crate) fn report(&mut self, delay: Delay) -> bool {
        match &mut self.work {
            Work::Generate { sink, .. } => sink.progress(delay),
            Work::Score { sink, .. } => sink.is_waiting(),
        }
    }

    pub(crate) fn fail(self, error: EngineError) {
        match self.work {
            Work::Generate { sink, .. } => sink.finish(Err(error)),
            Work::Score { sink, .. } => sink.finish(Err(error)),
        }
    }
}
