//! Continuous batching: each pass decodes one token of every running sequence, and fills up with chunks of prompts.

use crate::sequence::{Sequence, Work};
use crate::slots::{Slots, common_len};
use crate::{BatchingError, Chunk, Edit, PassOutcome, Sizes, Swap, Worker, self_test};
use parking_lot::Mutex;
use starling_compute::{EngineError, InferenceStats, Probe};
use starling_protocol::wire::Delay;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

const REPORT_EVERY: Duration = Duration::from_millis(250);
/// A request waits for a running one to compute their common prefix if that saves so many tokens, or is its whole prompt.
/// It then needs only a decode step, which PyTorch computes for all sequences together, unlike the ends of prompts.
const SHARED_TOKENS_MIN: usize = 16;
/// llama.cpp's attention spans all used cells of the KV cache, so cached prefixes slow every pass. They may take half of the cache,
/// or so many tokens if that is more.
const IDLE_TOKENS: usize = 32_768;

pub(crate) enum Command<Weights> {
    Run(Sequence),
    Swap(Swap<Weights>, SyncSender<()>),
}

#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) stats: InferenceStats,
    /// Requests that the scheduler has not counted yet.
    pub(crate) sent: usize,
    pub(crate) cache_tokens: usize,
    pub(crate) failure: Option<BatchingError>,
}

pub(crate) struct Scheduler<W> {
    worker: W,
    vocab_size: usize,
    sizes: Sizes,
    slots: Slots,
    /// With their slots, the oldest first.
    running: Vec<(usize, Sequence)>,
    waiting: VecDeque<Sequence>,
    /// After the KV cache has overflowed, a further sequence starts only when another has ended.
    is_full: bool,
    pub(crate) state: Arc<Mutex<State>>,
}

impl<W: Worker> Scheduler<W> {
    pub(crate) fn new(worker: W, vocab_size: usize, sizes: Sizes) -> Self {
        let (running, waiting, is_full, state) = Default::default();
        Self { worker, vocab_size, sizes, slots: Slots::new(sizes.slots, false), running, waiting, is_full, state }
    }

    /// Runs until the worker fails or the sampler is dropped.
    pub(crate) fn run(mut self, commands: &Receiver<Command<W::Weights>>) {
        // Its caller reads the failure when this closes.
        let mut swapping = None;
        let outcome = self.serve(commands, &mut swapping);
        self.worker.end();
        self.state.lock().failure = outcome.err();
        drop(swapping);
        let unread =
            commands.try_iter().filter_map(|it| if let Command::Run(sequence) = it { Some(sequence) } else { None });
        let running = self.running.into_iter().map(|(_, sequence)| sequence);
        running.chain(self.waiting).chain(unread).for_each(|sequence| sequence.fail(EngineError::Stopped));
    }

    fn serve(
        &mut self,
        commands: &Receiver<Command<W::Weights>>,
        swapping: &mut Option<SyncSender<()>>,
    ) -> Result<(), BatchingError> {
        let mut reported = Instant::now();
        loop {
            let is_idle = self.running.is_empty() && self.waiting.is_empty();
            match commands.recv_timeout(if is_idle { REPORT_EVERY } else { Duration::ZERO }) {
                Ok(Command::Run(sequence)) => {
                    // Sequences that were set aside stand at the front whatever their priority.
                    let before = self.waiting.iter().rposition(|earlier| earlier.priority() <= sequence.priority());
                    self.waiting.insert(before.map_or(0, |place| place + 1), sequence);
                    self.publish();
                    self.state.lock().sent -= 1;
                }
                Ok(Command::Swap(swap, done)) => {
                    *swapping = Some(done);
                    self.swap(swap)?;
                    let _gone = swapping.take().map(|done| done.send(()));
                }
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
                Err(RecvTimeoutError::Timeout) if is_idle => self.worker.check()?,
                Err(RecvTimeoutError::Timeout) => {
                    self.admit();
                    self.slots.limit_idle(IDLE_TOKENS.max(self.sizes.cache_tokens / 2));
                    self.pass()?;
                    if reported.elapsed() >= REPORT_EVERY {
                        self.report();
                        reported = Instant::now();
                    }
                    self.publish();
                }
            }
        }
    }

    fn publish(&self) {
        let tokens: usize = self.running.iter().map(|(slot, _)| self.slots.len(*slot)).sum();
        let stats = &mut self.state.lock().stats;
        (stats.running, stats.waiting) = (self.running.len(), self.waiting.len());
        // Shared prefixes count for each of their sequences.
        stats.cache_used = (1000 * tokens / self.sizes.cache_tokens).min(1000);
    }

    fn admit(&mut self) {
        while let Some(next) = self.waiting.front().filter(|_| !self.is_full || self.running.is_empty()) {
            let will_share = |(slot, other): &(usize, Sequence)| {
                let computed = self.slots.len(*slot);
                other.reusable().len() > computed && {
                    let common = common_len(other.reusable(), next.reusable());
                    let takes_any = self.slots.is_recurrent || common == next.reusable().len();
                    common >= computed + if takes_any { 1 } else { SHARED_TOKENS_MIN }
                }
            };
            if self.running.iter().any(will_share) {
                return;
            }
            let Some(slot) = self.slots.take(next.reusable()) else { return };
            self.state.lock().stats.cached_tokens += self.slots.len(slot) as u64;
            self.running.extend(self.waiting.pop_front().map(|sequence| (slot, sequence)));
        }
    }

    /// The tokens of each running sequence in the next pass: at least one, and the oldest prompts get the rest.
    fn chunks(&self) -> Vec<Range<usize>> {
        let mut left = self.sizes.pass_tokens - self.running.len();
        let chunk = |(slot, sequence): &(usize, Sequence)| {
            let start = self.slots.len(*slot);
            let end = sequence.chunk_end(start, self.slots.is_recurrent).min(start + 1 + left);
            left -= end - start - 1;
            start..end
        };
        self.running.iter().map(chunk).collect()
    }

    fn pass(&mut self) -> Result<(), BatchingError> {
        let ranges = self.chunks();
        let chunk = |((slot, sequence), range): (&(usize, Sequence), &Range<usize>)| Chunk {
            slot: *slot,
            start: range.start,
            tokens: sequence.tokens[range.clone()].to_vec(),
            outputs: sequence.outputs(range.clone()),
        };
        let chunks: Vec<_> = self.running.iter().zip(&ranges).map(chunk).collect();
        let counts: Vec<_> = chunks.iter().map(|chunk| chunk.outputs.len()).collect();
        let edits = std::mem::take(&mut self.slots.edits);
        let PassOutcome::Computed(mut draws) = self.worker.pass(edits, chunks)? else {
            self.make_room();
            return Ok(());
        };
        for (((slot, sequence), range), count) in std::mem::take(&mut self.running).into_iter().zip(ranges).zip(counts)
        {
            self.slots.extend(slot, &sequence.tokens[range.clone()]);
            let drawn = if matches!(sequence.work, Work::Generate { .. }) { count } else { 0 };
            let policy_version = {
                let stats = &mut self.state.lock().stats;
                stats.generated_tokens += drawn as u64;
                stats.prompt_tokens += if range.len() > drawn { range.len() as u64 } else { 0 };
                stats.policy_version
            };
            match draws.drain(..count).collect() {
                Some(draws) => {
                    self.running.extend(sequence.advance(range.start, draws, policy_version).map(|it| (slot, it)))
                }
                None => sequence.fail(EngineError::NonFiniteLogits { policy_version }),
            }
            if self.running.last().is_none_or(|(last, _)| *last != slot) {
                self.release(slot);
            }
        }
        Ok(())
    }

    fn release(&mut self, slot: usize) {
        self.slots.release(slot);
        self.is_full = false;
    }

    /// Evicts a cached prefix, or else sets the youngest sequence aside, to be computed again later.
    fn make_room(&mut self) {
        let Some((slot, youngest)) = (!self.slots.evict()).then(|| self.running.pop()).flatten() else { return };
        self.slots.release(slot);
        self.is_full = !self.running.is_empty();
        match self.is_full {
            true => self.waiting.push_front(youngest),
            false => youngest.fail(EngineError::NoRoom { limit: self.sizes.cache_tokens }),
        }
    }

    fn report(&mut self) {
        self.waiting.retain_mut(|sequence| sequence.report(Delay::Queued));
        for (slot, mut sequence) in std::mem::take(&mut self.running) {
            let computed = self.slots.len(slot);
            let delay = Delay::Prefill { computed: u32::try_from(computed).unwrap_or(u32::MAX) };
            match computed + 1 == sequence.tokens.len() || sequence.report(delay) {
                true => self.running.push((slot, sequence)),
                false => self.release(slot),
            }
        }
    }

    /// A worker has one version at a time, so running sequences are computed again with the new weights.
    fn swap(
        &mut self,
        Swap { weights, has_new_base, probe, tests_device, version }: Swap<W::Weights>,
    ) -> Result<(), BatchingError> {
        while let Some((slot, sequence)) = self.running.pop() {
            self.release(slot);
            self.waiting.push_front(sequence);
        }
        while self.slots.evict() {}
        if has_new_base {
            self.waiting.retain_mut(|sequence| sequence.report(Delay::Loading));
        }
        let cache = self.worker.load(weights)?;
        (self.sizes.cache_tokens, self.state.lock().cache_tokens) = (cache.tokens, cache.tokens);
        self.slots.is_recurrent = cache.is_recurrent;
        if tests_device {
            let tokens = Probe::tokens(self.vocab_size);
            self.slots.edits = self_test::run(&tokens, self.sizes, |edits, chunks| self.logprobs(edits, chunks))?;
        }
        self.check(probe)?;
        self.state.lock().stats.policy_version = version;
        Ok(())
    }

    fn logprobs(&mut self, edits: Vec<Edit>, chunks: Vec<Chunk>) -> Result<Vec<f32>, BatchingError> {
        let found: Option<Vec<_>> = match self.worker.pass(edits, chunks)? {
            PassOutcome::Computed(rows) => rows.into_iter().map(|row| Some(row?.logprob)).collect(),
            PassOutcome::CacheFull => None,
        };
        found.ok_or(BatchingError::NotFinite(W::NAME))
    }

    /// Scores the probe's tokens, and compares them with the trainer's scores if it has published any.
    fn check(&mut self, expected: Option<Probe>) -> Result<(), BatchingError> {
        let tokens = Probe::tokens(self.vocab_size);
        let edits = std::mem::replace(&mut self.slots.edits, vec![Edit::Truncate { slot: 0, len: 0 }]);
        let found = self.logprobs(edits, vec![self_test::scoring(0, &tokens, 0..tokens.len() - 1)])?;
        let distance = expected.map_or(0.0, |expected| Probe::distance(&found, &expected.logprobs));
        tracing::debug!(distance, "{}'s probe against that in the trainer", W::NAME);
        if distance <= Probe::TOLERANCE { Ok(()) } else { Err(BatchingError::Probe(W::NAME, distance)) }
    }
}
