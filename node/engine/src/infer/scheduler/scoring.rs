//! Sequences whose tokens are scored, beside those that are answered.
//!
//! Each step has a second pass for them, an eighth as long as one for prompts, so answers pause for a short time.
//! Scored sequences take free slots and free memory, and give both back when answers need them. The scores are remembered with
//! the keys and values of a prompt, so that the next one that begins with the same tokens computes only the rest.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use starling_compute::{EngineError, ScoreSink, TokenScores};

use super::memory::blocks_for;
use super::{Scheduler, Segment, Shared, in_words};
use crate::infer::kv::KnownScores;
use crate::infer::scores::{TokenPosition, score};
use crate::kernels::attention::BLOCK;

/// Scores get one in this many of a pass's tokens, and beside answers also of its time.
const SHARE: usize = 8;
/// Waiting sequences that a step considers. It passes over those whose prefix is being computed.
const LOOKED_AT_MAX: usize = 128;

/// A sequence in the queue.
pub(crate) struct ScoreJob {
    pub(crate) tokens: Vec<u32>,
    /// Number of most likely tokens to report for each token, at least one.
    pub(crate) per_token: usize,
    pub(crate) sink: Box<dyn ScoreSink>,
}

/// A sequence that has a slot.
pub(super) struct Scoring {
    job: ScoreJob,
    slot: usize,
    /// Number of tokens whose keys and values exist.
    computed: usize,
    /// Number of tokens that the coming pass computes.
    planned: usize,
    /// Scores of the computed tokens and of the one behind them.
    known: KnownScores,
    /// The residual stream from which the coming pass's first score follows, if the tokens before it were remembered.
    carried: Option<Arc<[f32]>>,
    next: Vec<(u32, f32)>,
}

impl Scoring {
    /// Blocks of keys and values, once all its tokens are computed.
    pub(super) fn blocks(&self) -> usize {
        blocks_for(self.job.tokens.len())
    }

    fn segment(&self) -> Segment<'_> {
        let tokens = &self.job.tokens[self.computed..self.computed + self.planned];
        Segment { slot: self.slot, tokens, wanted: false, draw: None }
    }

    /// The places that the coming pass scores: behind each of its tokens, and behind the remembered ones.
    fn places(&self) -> impl Iterator<Item = TokenPosition> {
        let first = self.computed + usize::from(self.carried.is_none());
        (first..=self.computed + self.planned).map(|at| {
            let token = self.job.tokens.get(at).copied();
            TokenPosition { token, wanted: self.job.per_token, ..TokenPosition::default() }
        })
    }

    /// Takes the results of a pass: the residual stream of its tokens, and the scored places.
    fn take(&mut self, residual: &[f32], places: &mut impl Iterator<Item = TokenPosition>, remembers: bool) {
        let hidden = residual.len() / self.planned.max(1);
        let reported = self.planned + usize::from(self.carried.take().is_some());
        for place in places.take(reported) {
            if place.token.is_some() {
                self.known.logprobs.push(place.logprob);
                self.known.top.extend(place.top);
            } else {
                self.next = place.top;
            }
        }
        if remembers {
            let rows = residual.chunks_exact(hidden.max(1)).zip(self.computed + 1..);
            self.known.ends.extend(rows.filter(|(_, len)| len.is_multiple_of(BLOCK)).map(|(row, _)| row.into()));
        }
        self.computed += self.planned;
    }
}

impl Shared {
    /// Queues a sequence to be scored unless `limit` wait already.
    pub(crate) fn push_score(&self, job: ScoreJob, limit: usize) -> Result<(), EngineError> {
        let mut inbox = self.lock();
        if inbox.closed {
            return Err(EngineError::Stopped);
        }
        if inbox.scoring.len() >= limit {
            return Err(EngineError::Busy { waiting: inbox.scoring.len(), limit });
        }
        inbox.scoring.push_back(job);
        drop(inbox);
        self.wake.notify_one();
        Ok(())
    }
}

impl Scheduler {
    /// Gives slots to at most `most` sequences in all, while there are slots and memory.
    pub(super) fn admit_scores(&mut self, waiting: &mut VecDeque<ScoreJob>, most: usize) {
        let mut at = 0;
        while at < waiting.len().min(LOOKED_AT_MAX) && self.scoring.len() < most && self.set_aside.is_empty() {
            let ScoreJob { tokens, per_token, sink } = &waiting[at];
            if !sink.is_waiting() {
                waiting.remove(at);
                continue;
            }
            let known = self.runner.known_scored(tokens, *per_token);
            if self.scores_are_coming(tokens, *per_token, known) {
                at += 1;
                continue;
            }
            if !self.has_room(tokens, known) {
                break;
            }
            let Some(slot) = self.free_slots.pop() else { break };
            let Some(job) = waiting.remove(at) else { break };
            let mut known = self.runner.open_scored(slot, &job.tokens, job.per_token);
            let (computed, carried) = (known.logprobs.len(), known.ends.last().cloned());
            if computed == 0 {
                // The first token has no context.
                known.logprobs.push(0.0);
                known.top.resize(job.per_token, (0, 0.0));
            }
            let (planned, next) = (0, Vec::new());
            self.scoring.push(Scoring { job, slot, computed, planned, known, carried, next });
            self.answers_are_next = true;
        }
    }

    /// Whether a sequence that is being scored will soon leave a longer prefix of `tokens` than the `known` one.
    fn scores_are_coming(&self, tokens: &[u32], per_token: usize, known: usize) -> bool {
        let end = known + BLOCK;
        self.runner.shares_prefixes()
            && end < tokens.len()
            && self.scoring.iter().any(|s| {
                let other = &s.job.tokens;
                other.len() > end && s.job.per_token >= per_token && other[..end] == tokens[..end]
            })
    }

    /// Shares out a pass's tokens, and drops sequences whose callers are gone.
    pub(super) fn plan_scores(&mut self) {
        let gone = self.scoring.extract_if(.., |s| !s.job.sink.is_waiting());
        for s in gone.collect::<Vec<_>>() {
            self.close(s.slot);
        }
        let room = (self.opts.max_batch_tokens / SHARE).max(1);
        let left: Vec<_> = self.scoring.iter().map(|s| s.computed..s.job.tokens.len()).collect();
        let planned = self.score_chunks.plan(&left, room, if self.running.is_empty() { 1 } else { SHARE });
        self.scoring.iter_mut().zip(planned).for_each(|(s, planned)| s.planned = planned);
    }

    /// Runs one forward pass for scored sequences, and hands out the results of finished ones.
    pub(super) fn step_scores(&mut self) {
        if self.scoring.iter().all(|s| s.planned == 0) {
            return;
        }
        let outcome = catch_unwind(AssertUnwindSafe(|| self.score_pass()));
        let error = match outcome {
            Ok(Ok(true)) => return self.deliver_scores(),
            Ok(Ok(false)) => None,
            Ok(Err(e)) => Some(e.to_string()),
            Err(panic) => Some(in_words(&*panic)),
        };
        tracing::error!(?error, sequences = self.scoring.len(), "scoring failed");
        let policy_version = self.policy_version;
        for s in std::mem::take(&mut self.scoring) {
            self.close(s.slot);
            finish(
                s.job.sink,
                Err(match &error {
                    Some(what) => EngineError::Internal { what: what.clone() },
                    None => EngineError::NonFiniteLogits { policy_version },
                }),
            );
        }
    }

    /// Returns `false` if a logit is NaN or infinite.
    fn score_pass(&mut self) -> Result<bool, EngineError> {
        let Self { runner, pool, scoring, vocab, score_chunks, .. } = self;
        let remembers = runner.shares_prefixes();
        pool.install(|| {
            let planned = || scoring.iter().filter(|s| s.planned > 0);
            let segments: Vec<Segment<'_>> = planned().map(Scoring::segment).collect();
            let (mut residual, started) = (Vec::new(), Instant::now());
            runner.residual(&segments, &mut residual)?;
            let tokens: usize = segments.iter().map(|s| s.tokens.len()).sum();
            let hidden = residual.len() / tokens;
            // One row for each place.
            let mut rows = Vec::with_capacity(residual.len() + segments.len() * hidden);
            let mut rest = &residual[..];
            for s in planned() {
                let (own, others) = rest.split_at(s.planned * hidden);
                rest = others;
                rows.extend_from_slice(s.carried.as_deref().unwrap_or_default());
                rows.extend_from_slice(own);
            }
            let mut places: Vec<TokenPosition> = planned().flat_map(Scoring::places).collect();
            if !score(&rows, *vocab, &mut places, |rows, logits| runner.logits(rows, logits))? {
                return Ok(false);
            }
            score_chunks.note(planned().map(|s| s.computed..s.computed + s.planned), started.elapsed());
            let (mut places, mut rest) = (places.into_iter(), &residual[..]);
            for s in scoring.iter_mut().filter(|s| s.planned > 0) {
                let (own, others) = rest.split_at(s.planned * hidden);
                rest = others;
                s.take(own, &mut places, remembers);
            }
            Ok(true)
        })
    }

    fn deliver_scores(&mut self) {
        let planned: usize = self.scoring.iter_mut().map(|s| std::mem::take(&mut s.planned)).sum();
        self.shared.prompt_tokens.fetch_add(planned as u64, Ordering::Relaxed);
        let done = self.scoring.extract_if(.., |s| s.computed == s.job.tokens.len());
        for s in done.collect::<Vec<_>>() {
            self.runner.remember_scored(s.slot, &s.job.tokens, &s.known);
            self.close(s.slot);
            let KnownScores { logprobs, top, .. } = s.known;
            finish(s.job.sink, Ok(TokenScores { logprobs, top, next: s.next, policy_version: self.policy_version }));
        }
    }

    /// Puts sequences back into the queue, the youngest first, until at most `blocks` are taken.
    pub(super) fn put_scores_back(&mut self, waiting: &mut VecDeque<ScoreJob>, blocks: usize) {
        while self.blocks_taken() > blocks
            && let Some(s) = self.scoring.pop()
        {
            self.close(s.slot);
            waiting.push_front(s.job);
        }
    }

    /// Ends all scoring, as the engine ends.
    pub(super) fn stop_scores(&mut self, waiting: VecDeque<ScoreJob>) {
        for job in self.scoring.drain(..).map(|s| s.job).chain(waiting) {
            finish(job.sink, Err(EngineError::Stopped));
        }
    }
}

/// Tells a sink the result. A panic of the sink is ignored.
fn finish(sink: Box<dyn ScoreSink>, result: Result<TokenScores, EngineError>) {
    if catch_unwind(AssertUnwindSafe(|| sink.finish(result))).is_err() {
        tracing::warn!("a score's sink panicked");
    }
}
