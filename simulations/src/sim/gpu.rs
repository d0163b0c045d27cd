//! The time that a GPU takes. Speed 1 has the estimates for an RTX 4090 with a 4B model and LoRA.
//!
//! All sequences advance by one token in a pass. Prefill and training hold up the passes, and a sequence waits while the
//! KV cache has no room for it, or for one that is ahead of it in the queue.
//! A running sequence computes its context again when it changes to new weights, and after a turn of the trainer.

use parking_lot::Mutex;
use starling_compute::{GenerateRequest, Sample, TokenSink};
use starling_protocol::wire::Delay;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Seconds of a pass, and those that each sequence adds.
const PASS_S: (f64, f64) = (0.0103, 0.000_68);
const PREFILL_TOKENS_PER_S: f64 = 14_000.0;
const TRAIN_TOKENS_PER_S: f64 = 4000.0;
const KV_TOKENS: usize = 100_000;
/// A sampler takes so many seconds to leave its GPU to the trainer and to come back.
const TURN_S: f64 = 4.0;
/// Tokens a second with a full KV cache, and as many tokens of prefill.
pub(crate) const TOKENS_PER_S: f64 = 934.0;
/// Tokens are sent in bursts, so that episodes of real length are cheap to simulate.
const BURST: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Gpu {
    speed: f64,
    /// See [`crate::scenario::Device::gpu_scale`].
    scale: u32,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    running: u32,
    free_tokens: usize,
    /// The sequences that wait for room, by their priority and then by their arrival, each with the tokens that it needs.
    waiting: BTreeMap<(u32, u64), (usize, oneshot::Sender<()>)>,
    arrivals: u64,
    /// The sum of all times without passes, and the end of the last.
    stalled: Duration,
    stalled_until: Instant,
    trains_until: Instant,
    /// The number of the trainer's turns so far.
    turns: u64,
    /// Finished sequences whose keys and values are still there, newest first.
    cached: VecDeque<Vec<u32>>,
}

/// A sequence in the batch.
pub(super) struct Sequence<'a> {
    gpu: &'a Gpu,
    pub(super) tokens: Vec<u32>,
    /// The part of the next token that is done.
    progress: f64,
    /// [`State::turns`] when its context was computed.
    turns: u64,
    _room: Room<'a>,
}

/// Tokens of the KV cache, or a place in the queue for them.
struct Room<'a> {
    gpu: &'a Gpu,
    place: (u32, u64),
    tokens: usize,
}

impl Drop for Room<'_> {
    fn drop(&mut self) {
        let mut state = self.gpu.state.lock();
        if state.waiting.remove(&self.place).is_none() {
            state.free_tokens += self.tokens;
        }
        state.admit_waiting();
    }
}

impl State {
    fn admit_waiting(&mut self) {
        while let Some(first) = self.waiting.first_entry().filter(|first| first.get().0 <= self.free_tokens) {
            let (tokens, admitted) = first.remove();
            self.free_tokens -= tokens;
            let _has_left = admitted.send(());
        }
    }
}

impl Gpu {
    pub(crate) fn new(speed: f64, scale: u32) -> Self {
        let now = Instant::now();
        let state = State {
            running: 0,
            free_tokens: KV_TOKENS / scale as usize,
            waiting: BTreeMap::new(),
            arrivals: 0,
            stalled: Duration::ZERO,
            stalled_until: now,
            trains_until: now,
            turns: 0,
            cached: VecDeque::new(),
        };
        Self { speed, scale, state: Mutex::new(state) }
    }

    /// Holds up the passes for so many seconds at speed 1. Returns the end.
    fn stall(&self, seconds: f64) -> Instant {
        let (mut state, takes) = (self.state.lock(), Duration::from_secs_f64(seconds / self.speed));
        state.stalled += takes;
        state.stalled_until = state.stalled_until.max(Instant::now()) + takes;
        state.stalled_until
    }

    /// A clock that stands still while no passes run.
    fn clock(&self) -> Instant {
        let state = self.state.lock();
        state.stalled_until.max(Instant::now()) - state.stalled
    }

    /// Takes the time of a step. If a sample has stale tokens of volunteers, each version that sampled some of its checked
    /// tokens costs a forward pass up to the last of them.
    pub(super) async fn train(&self, samples: &[Sample], slowness: f64) {
        let cost = |sample: &Sample| {
            let mut last_of_age = BTreeMap::new();
            for token in sample.checked.iter().flat_map(|claim| claim.tokens.clone()) {
                last_of_age.extend(sample.staleness.get(token).map(|age| (*age, token)));
            }
            let is_checked_ahead = sample.is_check_only || last_of_age.keys().any(|age| *age > 0);
            let checked = if is_checked_ahead { last_of_age.values().sum() } else { 0 };
            let trained = if sample.is_check_only { 0 } else { sample.tokens.len() };
            trained as f64 / TRAIN_TOKENS_PER_S + checked as f64 / PREFILL_TOKENS_PER_S
        };
        let end = self.stall(slowness * samples.iter().map(cost).sum::<f64>());
        self.state.lock().trains_until = end;
        sleep_until(end).await;
    }

    /// Takes the time in which the sampler goes to sleep and wakes again, which discards its KV cache.
    pub(super) async fn take_turn(&self) {
        self.state.lock().turns += 1;
        self.clear_cache();
        let end = self.stall(TURN_S / f64::from(self.scale) * self.speed);
        self.state.lock().trains_until = end;
        sleep_until(end).await;
    }

    /// New weights make the cached prefixes useless.
    pub(super) fn clear_cache(&self) {
        self.state.lock().cached.clear();
    }

    fn trains(&self) -> bool {
        // The timer that ends one part of a step, and so begins the next one, may fire a millisecond late.
        Instant::now() < self.state.lock().trains_until + Duration::from_millis(2)
    }

    /// Waits for room, and queues the prefill. Returns the number of its tokens too, or `None` if the caller has left.
    pub(super) async fn admit(
        &self,
        GenerateRequest { prompt, sampling, .. }: &GenerateRequest,
        sink: &mut dyn TokenSink,
    ) -> Option<(Sequence<'_>, usize)> {
        let mean_len = (prompt.len() + sampling.max_tokens as usize / 2).min(KV_TOKENS / self.scale as usize);
        let (admit, mut admitted) = oneshot::channel();
        let room = {
            let mut state = self.state.lock();
            state.arrivals += 1;
            let place = (sampling.priority, state.arrivals);
            state.waiting.insert(place, (mean_len, admit));
            state.admit_waiting();
            Room { gpu: self, place, tokens: mean_len }
        };
        while timeout(3 * BURST, &mut admitted).await.is_err() {
            sink.progress(if self.trains() { Delay::Training } else { Delay::Queued }).then_some(())?;
        }
        while self.trains() {
            sleep(BURST).await;
            sink.progress(Delay::Training).then_some(())?;
        }
        let mut state = self.state.lock();
        let found = state.cached.iter().position(|cached| prompt.starts_with(cached));
        let new = prompt.len() - found.and_then(|at| state.cached.remove(at)).map_or(0, |cached| cached.len());
        let mut free = Some(state.free_tokens);
        state.cached.retain(|cached| {
            free = free.and_then(|free| free.checked_sub(cached.len()));
            free.is_some()
        });
        state.running += 1;
        let turns = state.turns;
        drop(state);
        self.stall(new as f64 / PREFILL_TOKENS_PER_S);
        Some((Sequence { gpu: self, tokens: prompt.clone(), progress: 0.0, turns, _room: room }, new))
    }
}

impl Sequence<'_> {
    /// Queues the prefill of its whole context if it `needs_new_weights`, or if a turn has discarded the KV cache. Returns
    /// the number of those tokens, or `None` if nothing is computed now.
    pub(super) fn recompute(&mut self, needs_new_weights: bool) -> Option<usize> {
        let turns = self.gpu.state.lock().turns;
        if self.gpu.trains() || (turns == self.turns && !needs_new_weights) {
            return None;
        }
        self.turns = turns;
        self.gpu.stall(self.tokens.len() as f64 / PREFILL_TOKENS_PER_S);
        Some(self.tokens.len())
    }

    /// Waits for a burst of at most `left` tokens. Returns their number, or why there are none.
    pub(super) async fn burst(&mut self, left: u32, slowness: f64) -> Result<u32, Delay> {
        let gpu = self.gpu;
        let (running, stalled_until) = {
            let state = gpu.state.lock();
            (state.running, state.stalled_until)
        };
        let (pass_s, from) = (slowness * (PASS_S.0 + PASS_S.1 * f64::from(running)) / gpu.speed, gpu.clock());
        sleep(BURST.min(stalled_until - Instant::now() + Duration::from_secs_f64(pass_s * f64::from(left)))).await;
        self.progress += (gpu.clock() - from).as_secs_f64() / pass_s;
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the tokens of one burst")]
        let done = (self.progress as u32).min(left);
        self.progress -= f64::from(done);
        match done {
            0 if gpu.trains() => Err(Delay::Training),
            0 => Err(Delay::Prefill { computed: 0 }),
            _ => Ok(done),
        }
    }
}

impl Drop for Sequence<'_> {
    fn drop(&mut self) {
        let mut state = self.gpu.state.lock();
        state.running -= 1;
        state.cached.push_front(std::mem::take(&mut self.tokens));
    }
}
