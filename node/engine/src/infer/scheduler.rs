//! The engine's loop, which admits sequences, runs a forward pass, draws, and hands tokens out; and its inbox.
//!
//! A sequence under a grammar needs a mask for each draw, which another thread makes during the forward pass. A
//! sequence whose mask is late keeps its logits and sits out, and the others continue.
//!
//! Prompts are computed in chunks (`chunking`), as far as there is `memory`, and requests that have no token yet hear
//! of the engine's `progress`.

mod chunking;
mod memory;
mod progress;
mod scoring;

use std::any::Any;
use std::borrow::Cow;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::{Condvar, Mutex, MutexGuard};
use starling_checkpoint::LlamaConfig;
use starling_compute::{
    Constraint, EngineError, FinishReason, InferenceStats, SampledToken, SamplingParams, TokenSink,
};

use super::InferenceOptions;
use super::masks::{Drawn, Grammar};
use super::runner::{PassOutput, Prepared, Runner, Segment};
use crate::kernels::attention::BLOCK;
use crate::par;
use chunking::Chunking;
pub(crate) use scoring::ScoreJob;
use scoring::Scoring;
use starling_compute::draw::{Draw, PlainDraw, Sampler};

/// A request in the queue.
pub(crate) struct Job {
    pub(crate) prompt: Vec<u32>,
    pub(crate) sampling: SamplingParams,
    pub(crate) constraint: Option<Constraint>,
    pub(crate) max_tokens: usize,
    pub(crate) sink: Box<dyn TokenSink>,
}

#[derive(Default)]
struct Inbox {
    waiting: VecDeque<Job>,
    scoring: VecDeque<ScoreJob>,
    swap: Option<(Prepared, u64)>,
    closed: bool,
}

/// The inbox and the counters, which handles and the loop share.
pub(crate) struct Shared {
    inbox: Mutex<Inbox>,
    wake: Condvar,
    running: AtomicUsize,
    set_aside: AtomicUsize,
    generated_tokens: AtomicU64,
    prompt_tokens: AtomicU64,
    cached_tokens: AtomicU64,
    /// Thousandths of the memory for keys and values that sequences have.
    cache_used: AtomicUsize,
    policy_version: AtomicU64,
}

impl Shared {
    pub(crate) fn new(policy_version: u64) -> Self {
        Self {
            inbox: Mutex::default(),
            wake: Condvar::new(),
            running: AtomicUsize::new(0),
            set_aside: AtomicUsize::new(0),
            generated_tokens: AtomicU64::new(0),
            prompt_tokens: AtomicU64::new(0),
            cached_tokens: AtomicU64::new(0),
            cache_used: AtomicUsize::new(0),
            policy_version: AtomicU64::new(policy_version),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inbox> {
        self.inbox.lock()
    }

    /// Queues a job unless `limit` wait already.
    pub(crate) fn push(&self, job: Job, limit: usize) -> Result<(), EngineError> {
        let mut inbox = self.lock();
        if inbox.closed {
            return Err(EngineError::Stopped);
        }
        if inbox.waiting.len() >= limit {
            return Err(EngineError::Busy { waiting: inbox.waiting.len(), limit });
        }
        let place = inbox.waiting.partition_point(|earlier| earlier.sampling.priority <= job.sampling.priority);
        inbox.waiting.insert(place, job);
        drop(inbox);
        self.wake.notify_one();
        Ok(())
    }

    /// Offers new weights; a later offer replaces one that has not been taken yet.
    pub(crate) fn swap(&self, prepared: Prepared, policy_version: u64) -> Result<(), EngineError> {
        let mut inbox = self.lock();
        if inbox.closed {
            return Err(EngineError::Stopped);
        }
        inbox.swap = Some((prepared, policy_version));
        drop(inbox);
        self.wake.notify_one();
        Ok(())
    }

    /// Ends the loop before its next step.
    pub(crate) fn close(&self) {
        self.lock().closed = true;
        self.wake.notify_one();
    }

    /// The counters at this moment.
    pub(crate) fn stats(&self) -> InferenceStats {
        let queued = {
            let inbox = self.lock();
            inbox.waiting.len() + inbox.scoring.len()
        };
        let waiting = queued + self.set_aside.load(Ordering::Relaxed);
        InferenceStats {
            running: self.running.load(Ordering::Relaxed),
            waiting,
            generated_tokens: self.generated_tokens.load(Ordering::Relaxed),
            prompt_tokens: self.prompt_tokens.load(Ordering::Relaxed),
            cached_tokens: self.cached_tokens.load(Ordering::Relaxed),
            cache_used: self.cache_used.load(Ordering::Relaxed),
            policy_version: self.policy_version.load(Ordering::Relaxed),
        }
    }
}

/// A sequence in the batch.
struct Running {
    slot: usize,
    /// The prompt, followed by the drawn tokens.
    tokens: Vec<u32>,
    prompt_len: usize,
    /// Number of tokens whose keys and values exist.
    computed: usize,
    /// Number of tokens that the coming pass computes.
    planned: usize,
    generated: usize,
    max_tokens: usize,
    opened_at_version: u64,
    sampler: Sampler,
    /// The draw that the coming pass's device does.
    draw: Option<PlainDraw>,
    grammar: Grammar,
    /// Logits that wait for the grammar's mask, with the version that computed them.
    held: Option<(u64, Vec<f32>)>,
    /// The result of this step's draw, with the version that computed its logits; `None` if the sequence was not due.
    drawn: Option<(u64, Result<Drawn, EngineError>)>,
    sink: Box<dyn TokenSink>,
}

impl Running {
    fn prompt(&self) -> &[u32] {
        &self.tokens[..self.prompt_len]
    }

    fn in_prompt(&self) -> bool {
        self.computed < self.prompt_len
    }

    /// Whether each pass computes the last drawn token only.
    fn decodes(&self) -> bool {
        !self.in_prompt() && self.computed + 1 >= self.tokens.len()
    }

    /// Whether the coming pass yields a token.
    fn wanted(&self) -> bool {
        self.planned > 0 && self.computed + self.planned == self.tokens.len()
    }

    fn segment(&self) -> Segment<'_> {
        let tokens = &self.tokens[self.computed..self.computed + self.planned];
        Segment { slot: self.slot, tokens, wanted: self.wanted(), draw: self.draw }
    }
}

/// The loop's own state.
pub(crate) struct Scheduler {
    shared: Arc<Shared>,
    runner: Runner,
    pool: rayon::ThreadPool,
    opts: InferenceOptions,
    vocab: usize,
    policy_version: u64,
    /// Sequences in order of arrival.
    running: Vec<Running>,
    /// Sequences that gave their memory back; the oldest is the last.
    set_aside: Vec<Running>,
    /// Sequences that are scored, in order of arrival.
    scoring: Vec<Scoring>,
    /// Whether an answer gets the only slot next, where scores wait for it too.
    answers_are_next: bool,
    /// Blocks of keys and values that running sequences may have.
    blocks_max: usize,
    free_slots: Vec<usize>,
    found: PassOutput,
    /// The sizes of passes for prompts, and of those for scores, which compute logits for every token.
    prompt_chunks: Chunking,
    score_chunks: Chunking,
    /// Time of the last report of progress.
    reported: Instant,
}

/// A sequence's state after a step.
enum Fate {
    Goes,
    Gone,
    Ends(Result<FinishReason, EngineError>),
}

impl Scheduler {
    /// A scheduler with an empty batch, whose sequences have `blocks_max` blocks of keys and values.
    pub(crate) fn new(
        shared: Arc<Shared>,
        runner: Runner,
        cfg: &LlamaConfig,
        opts: InferenceOptions,
        blocks_max: usize,
        policy_version: u64,
    ) -> Result<Self, EngineError> {
        let pool = par::pool(opts.threads, opts.nice, "starling-infer")
            .map_err(|e| EngineError::Threads { what: e.to_string() })?;
        let free_slots = (0..opts.max_batch).rev().collect();
        Ok(Self {
            shared,
            runner,
            pool,
            opts,
            vocab: cfg.vocab_size,
            policy_version,
            running: Vec::new(),
            set_aside: Vec::new(),
            scoring: Vec::new(),
            answers_are_next: false,
            blocks_max,
            free_slots,
            found: PassOutput::default(),
            prompt_chunks: Chunking::new(cfg),
            score_chunks: Chunking::new(cfg),
            reported: Instant::now(),
        })
    }

    /// Runs until the last handle is gone.
    pub(crate) fn run(mut self) {
        par::set_nice(self.opts.nice);
        while self.collect() {
            self.plan();
            let outcome = catch_unwind(AssertUnwindSafe(|| self.step()));
            match outcome {
                Ok(Ok(())) => self.deliver(),
                Ok(Err(e)) => self.fail_all(&e.to_string()),
                Err(panic) => self.fail_all(&in_words(&*panic)),
            }
            self.step_scores();
            self.report_progress();
            self.tell();
        }
        let (waiting, scoring) = {
            let mut inbox = self.shared.lock();
            (std::mem::take(&mut inbox.waiting), std::mem::take(&mut inbox.scoring))
        };
        self.stop_scores(scoring);
        let begun = self.running.drain(..).chain(self.set_aside.drain(..));
        let sinks = waiting.into_iter().map(|j| j.sink).chain(begun.map(|r| r.sink));
        for sink in sinks {
            finish(sink, Err(EngineError::Stopped));
        }
    }

    /// Notes for the statistics what runs now.
    fn tell(&self) {
        self.shared.running.store(self.running.len() + self.scoring.len(), Ordering::Relaxed);
        let used = self.blocks_taken().min(self.blocks_max);
        self.shared.cache_used.store(1000 * used / self.blocks_max.max(1), Ordering::Relaxed);
    }

    /// Waits for work, takes new weights and new sequences in. False = the engine ends.
    fn collect(&mut self) -> bool {
        let shared = Arc::clone(&self.shared);
        let mut inbox = shared.lock();
        loop {
            if inbox.closed {
                return false;
            }
            if let Some((prepared, version)) = inbox.swap.take() {
                // The scores of one sequence come from one version, so running ones start again.
                self.put_scores_back(&mut inbox.scoring, 0);
                // Requests arrive meanwhile, as the copy to a GPU takes a while.
                drop(inbox);
                self.set_aside_for_swap();
                self.runner.swap(prepared);
                self.policy_version = version;
                shared.policy_version.store(version, Ordering::Relaxed);
                inbox = shared.lock();
                continue;
            }
            self.resume();
            // A sequence is scored however many answers wait.
            if !self.answers_are_next || inbox.waiting.is_empty() {
                self.admit_scores(&mut inbox.scoring, 1);
            }
            self.admit(&mut inbox.waiting);
            if inbox.waiting.is_empty() {
                self.admit_scores(&mut inbox.scoring, (self.opts.max_batch / 2).max(1));
            }
            if !self.running.is_empty() || !self.scoring.is_empty() {
                self.tell();
                return true;
            }
            shared.wake.wait(&mut inbox);
        }
    }

    /// Resumes sequences that were set aside, as far as there is room.
    fn resume(&mut self) {
        while let Some(r) = self.set_aside.last()
            && self.has_room(&r.tokens, r.tokens.len())
            && let Some(slot) = self.free_slots.pop()
            && let Some(mut r) = self.set_aside.pop()
        {
            r.slot = slot;
            r.computed = self.runner.open(slot, &r.tokens);
            r.opened_at_version = self.policy_version;
            self.running.push(r);
        }
    }

    /// Opens sequences while there are slots and memory. A sequence waits while another one computes its prefix.
    fn admit(&mut self, waiting: &mut VecDeque<Job>) {
        let mut at = 0;
        while at < waiting.len() && !self.free_slots.is_empty() && self.set_aside.is_empty() {
            if self.prefix_is_coming(&waiting[at].prompt) {
                at += 1;
                continue;
            }
            let prompt = &waiting[at].prompt;
            if !self.has_room(prompt, prompt.len()) {
                break;
            }
            let (Some(job), Some(slot)) = (waiting.remove(at), self.free_slots.pop()) else { break };
            let computed = self.runner.open(slot, &job.prompt);
            self.shared.cached_tokens.fetch_add(computed as u64, Ordering::Relaxed);
            self.answers_are_next = false;
            let sampler = Sampler::new(job.sampling, &job.prompt);
            self.running.push(Running {
                slot,
                prompt_len: job.prompt.len(),
                tokens: job.prompt,
                computed,
                planned: 0,
                generated: 0,
                max_tokens: job.max_tokens,
                opened_at_version: self.policy_version,
                sampler,
                draw: None,
                grammar: Grammar::new(job.constraint),
                held: None,
                drawn: None,
                sink: job.sink,
            });
        }
    }

    /// Whether a running sequence will soon have a longer prefix of `prompt` than is remembered now.
    fn prefix_is_coming(&self, prompt: &[u32]) -> bool {
        if !self.runner.shares_prefixes() || prompt.len() <= BLOCK {
            return false;
        }
        let end = self.runner.known(prompt) + BLOCK;
        end < prompt.len()
            && self.running.iter().any(|r| {
                r.in_prompt()
                    && r.opened_at_version == self.policy_version
                    && r.prompt_len > end
                    && r.prompt()[..end] == prompt[..end]
            })
    }

    /// Shares the pass's tokens out: one for each decoding sequence, and a chunk to the prompts.
    fn plan(&mut self) {
        self.set_the_youngest_aside();
        self.plan_scores();
        let (decoding, prompts): (Vec<_>, Vec<_>) = self.running.iter_mut().partition(|r| r.decodes());
        let room = self.opts.max_batch_tokens.saturating_sub(decoding.len()).max(1);
        for r in decoding {
            // A sequence with held logits has no tokens left to compute.
            r.planned = r.tokens.len() - r.computed;
        }
        let left: Vec<_> = prompts.iter().map(|r| r.computed..r.tokens.len()).collect();
        for (r, planned) in prompts.into_iter().zip(self.prompt_chunks.plan(&left, room, 1)) {
            r.planned = planned;
        }
        if self.running.iter().all(|r| r.planned == 0)
            && let Some(first) = self.running.first_mut()
        {
            first.grammar.wait();
        }
    }

    /// Runs one forward pass and draws a token for each sequence that is due.
    fn step(&mut self) -> Result<(), EngineError> {
        let Self { runner, pool, running, found, vocab, policy_version, prompt_chunks, .. } = self;
        let (vocab, policy_version) = (*vocab, *policy_version);
        pool.install(|| {
            for r in running.iter_mut() {
                let draws = runner.draws() && r.wanted() && matches!(r.grammar, Grammar::Free);
                r.draw = if draws { r.sampler.plain() } else { None };
            }
            let planned = || running.iter().filter(|r| r.planned > 0);
            let mut segments: Vec<Segment<'_>> = planned().map(Running::segment).collect();
            // A GPU is waited for only when something is read from it, and the pass must be timed.
            if !matches!(runner, Runner::Cpu(_))
                && !segments.iter().any(|s| s.wanted)
                && let Some(last) = segments.last_mut()
            {
                last.wanted = true;
            }
            let started = Instant::now();
            if !segments.is_empty() {
                runner.forward(&segments, found)?;
            }
            if planned().any(|r| !r.decodes()) {
                prompt_chunks.note(planned().map(|r| r.computed..r.computed + r.planned), started.elapsed());
            }
            let mut drawn = found.drawn.drain(..);
            let mut rows = found.logits.chunks_exact(vocab);
            let mut due: Vec<(&mut Running, u64, Cow<'_, [f32]>)> = Vec::with_capacity(running.len());
            for r in running.iter_mut() {
                if r.wanted()
                    && let Some(draw) = drawn.next().flatten()
                {
                    let is_finite = draw.logprob.is_finite();
                    let drawn = Drawn { draw, forced: false };
                    let broken = EngineError::NonFiniteLogits { policy_version };
                    r.drawn = Some((policy_version, if is_finite { Ok(drawn) } else { Err(broken) }));
                    continue;
                }
                let row = match r.wanted() {
                    true => rows.next().map(|row| (policy_version, Cow::Borrowed(row))),
                    false => r.held.take().map(|(version, row)| (version, Cow::Owned(row))),
                };
                match row {
                    Some((version, row)) if r.grammar.is_ready() => due.push((r, version, row)),
                    Some((version, row)) => r.held = Some((version, row.into_owned())),
                    None => {}
                }
            }
            let per_task = par::rows_per_chunk(due.len());
            par::chunks_mut(&mut due, per_task, |_, chunk| {
                for (r, version, row) in chunk {
                    r.drawn = Some((*version, r.grammar.draw(&mut r.sampler, row, *version)));
                }
            });
            Ok(())
        })
    }

    /// Updates the counts, hands tokens out, and removes sequences that ended.
    fn deliver(&mut self) {
        let (mut prompt_tokens, mut generated) = (0u64, 0u64);
        let mut kept = Vec::with_capacity(self.running.len());
        for mut r in std::mem::take(&mut self.running) {
            let was_in_prompt = r.in_prompt();
            if !r.decodes() {
                prompt_tokens += r.planned as u64;
            }
            r.computed += r.planned;
            // After each chunk, so that others with the same beginning need not wait for the end of a long prompt.
            if was_in_prompt && r.planned > 0 {
                self.runner.remember(r.slot, r.prompt());
            }
            let fate = match r.drawn.take() {
                Some((version, drawn)) => {
                    generated += 1;
                    hand_out(&mut r, drawn, version)
                }
                None => Fate::Goes,
            };
            if !matches!(fate, Fate::Goes) {
                self.close(r.slot);
            }
            match fate {
                Fate::Goes => kept.push(r),
                Fate::Gone => {}
                Fate::Ends(result) => finish(r.sink, result),
            }
        }
        self.running = kept;
        self.shared.prompt_tokens.fetch_add(prompt_tokens, Ordering::Relaxed);
        self.shared.generated_tokens.fetch_add(generated, Ordering::Relaxed);
    }

    fn close(&mut self, slot: usize) {
        self.runner.close(slot);
        self.free_slots.push(slot);
    }

    /// Drops the whole batch after a failed pass.
    fn fail_all(&mut self, what: &str) {
        tracing::error!(what, sequences = self.running.len(), "forward pass failed");
        for r in std::mem::take(&mut self.running) {
            self.close(r.slot);
            finish(r.sink, Err(EngineError::Internal { what: what.to_owned() }));
        }
    }
}

/// The message of a panic.
fn in_words(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|s| (*s).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_default()
}

/// Gives a drawn token to its sink. Returns the sequence's next state.
fn hand_out(r: &mut Running, drawn: Result<Drawn, EngineError>, policy_version: u64) -> Fate {
    let Drawn { draw, forced } = match drawn {
        Ok(drawn) => drawn,
        Err(e) => return Fate::Ends(Err(e)),
    };
    r.tokens.push(draw.id);
    r.generated += 1;
    let stop = r.sampler.params().stop_token_ids.contains(&draw.id);
    let Draw { id, logprob, sampling_logprob, masked_logprob, top } = draw;
    let token = SampledToken { id, logprob, sampling_logprob, masked_logprob, policy_version, forced, top };
    // A panic of a sink counts as a caller that is gone; the engine serves the others.
    let listening = catch_unwind(AssertUnwindSafe(|| r.sink.token(token))).unwrap_or(false);
    if !listening {
        Fate::Gone
    } else if stop {
        Fate::Ends(Ok(FinishReason::Stop))
    } else if r.generated >= r.max_tokens {
        Fate::Ends(Ok(FinishReason::Length))
    } else {
        r.grammar.advance(id);
        Fate::Goes
    }
}

/// Tells a sink the end. A panic of the sink is ignored.
fn finish(sink: Box<dyn TokenSink>, result: Result<FinishReason, EngineError>) {
    if catch_unwind(AssertUnwindSafe(|| sink.finish(result))).is_err() {
        tracing::warn!("a token sink panicked in finish");
    }
}
