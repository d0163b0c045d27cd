//! What this node has measured of a model's servers on its own streams. [`super::routing`] decides by it.

use super::pace::Pace;
use super::prefill::PrefillTime;
use super::routing::ServerSnapshot;
use super::speed::Speed;
use parking_lot::Mutex;
use starling_protocol::wire::Delay;
use starling_protocol::{NodeId, PolicyVersion};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The status names a server that a completion leaves, if another one is so many times as fast.
const VERY_SLOW_FACTOR: f64 = 10.0;
/// A server's report that it trains or loads weights is believed for this long.
const HOLD_VALID_FOR: Duration = Duration::from_secs(5);
/// The same for a report that its device also trains. Asking again costs only a round trip.
const SHARED_DEVICE_VALID_FOR: Duration = Duration::from_secs(1);
/// Each open stream takes so many tokens of a volunteer's credit in advance, or a burst of requests would exceed it.
const RESERVED_TOKENS: u32 = 128;
/// A server's share of the recent attempts is taken over about so many.
const SHARE_WINDOW: f64 = 32.0;
/// Servers come and go, so the measurements of one that was not used for this long are dropped (I11).
const FORGOTTEN_AFTER: Duration = Duration::from_secs(600);

/// A server's report that it holds a completion back.
#[derive(Clone, Copy, Debug)]
struct Hold {
    reported_at: Instant,
    reason: Delay,
}

/// The tokens that a server has sent since the model reached one version.
#[derive(Clone, Copy, Debug, Default)]
struct TokensInStep {
    model_version: PolicyVersion,
    count: u64,
}

/// The measurements of one server. Fields without a comment are described in [`ServerSnapshot`].
#[derive(Clone, Copy, Debug, Default)]
struct Measurements {
    pace: Pace,
    speed: Speed,
    prefill: PrefillTime,
    former_token_s: Option<f64>,
    last_hold: Option<Hold>,
    /// The time of its first report of training since its last token.
    training_since: Option<Instant>,
    /// The version of its newest tokens, which its record shows only later.
    version: PolicyVersion,
    tokens_in_step: TokensInStep,
    /// When it last said that its device also trains, and the model's version then. The next version ends that training.
    shared_device: Option<(Instant, PolicyVersion)>,
    /// Its share of this node's recent attempts.
    share: f64,
    updated_at: Option<Instant>,
}

/// What is known of a server apart from this node's measurements.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) server: NodeId,
    /// How often it has failed the completion that is being routed.
    pub(super) failures: u32,
    /// The version in its record.
    pub(super) version: PolicyVersion,
    /// See [`starling_protocol::volunteers::Volunteers::credit`].
    pub(super) credit: Option<u64>,
    /// Of the completion that is being routed.
    pub(super) max_tokens: u32,
    /// The share of this node's recent attempts at which it gets no more, if it has such a limit.
    pub(super) share_max: Option<f64>,
}

impl Candidate {
    /// A server against which nothing counts.
    pub(super) fn new(server: NodeId) -> Self {
        Self { server, failures: 0, version: PolicyVersion::default(), credit: None, max_tokens: 0, share_max: None }
    }
}

/// The measurements of all servers of one model, which all completions of that model share.
#[derive(Clone, Debug, Default)]
pub(super) struct ServerStats(Arc<Mutex<BTreeMap<NodeId, Measurements>>>);

impl ServerStats {
    fn get(&self, server: NodeId, now: Instant) -> Measurements {
        let mut measured = self.0.lock().get(&server).copied().unwrap_or_default();
        measured.speed.advance(now);
        measured
    }

    fn update(&self, server: NodeId, change: impl FnOnce(&mut Measurements)) {
        let mut all = self.0.lock();
        let now = Instant::now();
        if !all.contains_key(&server) {
            all.retain(|_, it| it.speed.open > 0 || it.updated_at.is_some_and(|at| now - at < FORGOTTEN_AFTER));
        }
        let measured = all.entry(server).or_default();
        measured.updated_at = Some(now);
        change(measured);
    }

    /// Notes that a completion begins or goes on at `server`.
    pub(super) fn note_attempt(&self, server: NodeId) {
        self.0.lock().values_mut().for_each(|measured| measured.share *= 1.0 - 1.0 / SHARE_WINDOW);
        self.update(server, |measured| measured.share += 1.0 / SHARE_WINDOW);
    }

    /// Notes a report of [`Delay::SharedDevice`], which came while the model is at `model_version`.
    pub(super) fn note_shared_device(&self, server: NodeId, model_version: PolicyVersion) {
        let now = Instant::now();
        self.update(server, |measured| {
            measured.shared_device = Some((now, model_version));
            // The completion will probably leave without a token. The server must not look slow or outdated for that, or it
            // would get no work after its training either.
            measured.speed.excuse_silence(now);
            measured.version = measured.version.max(model_version);
        });
    }

    /// The state of a server now, while the model is at `model_version`.
    pub(super) fn snapshot(&self, candidate: Candidate, model_version: PolicyVersion) -> ServerSnapshot {
        let now = Instant::now();
        let measured = self.get(candidate.server, now);
        let hold = measured.last_hold.filter(|hold| now - hold.reported_at < HOLD_VALID_FOR);
        let tokens = measured.tokens_in_step;
        let received = if tokens.model_version == model_version { tokens.count } else { 0 };
        let reserved = u64::from(measured.speed.open) * u64::from(candidate.max_tokens.min(RESERVED_TOKENS));
        ServerSnapshot {
            server: candidate.server,
            failures: candidate.failures,
            version_steps: candidate.version.steps().max(measured.version.steps()),
            is_loading: hold.is_some_and(|hold| hold.reason == Delay::Loading),
            training_for: hold.and(measured.training_since).map(|since| now - since),
            is_out_of_credit: candidate.credit.is_some_and(|credit| received + reserved >= credit)
                || candidate.share_max.is_some_and(|share_max| measured.share >= share_max),
            speed: measured.speed,
            former_token_s: measured.former_token_s,
            prefill: measured.prefill,
            shares_device: measured
                .shared_device
                .is_some_and(|(at, version)| version == model_version && now - at < SHARED_DEVICE_VALID_FOR),
            first_frame_s: measured.pace.first_frame_s(),
        }
    }

    /// The server with the fewest `failures`, and then with the fewest streams.
    pub(super) fn least_busy(
        &self,
        servers: impl IntoIterator<Item = NodeId>,
        failures: &BTreeMap<NodeId, u32>,
    ) -> Option<NodeId> {
        let all = self.0.lock();
        let streams = |server: &NodeId| all.get(server).map_or(0, |measured| measured.speed.open);
        servers.into_iter().min_by_key(|server| (failures.get(server).copied().unwrap_or(0), streams(server), *server))
    }

    /// Whether `server` would be far slower than the fastest one if each had a single stream.
    pub(super) fn is_very_slow(&self, server: NodeId) -> bool {
        let own_token_s = self.get(server, Instant::now()).speed.per_token(1);
        let token_s = |measured: &Measurements| measured.speed.per_token(1).or(measured.former_token_s);
        let best_token_s = self.0.lock().values().filter_map(token_s).reduce(f64::min);
        own_token_s.zip(best_token_s).is_some_and(|(own, best)| own > VERY_SLOW_FACTOR * best)
    }

    /// Counts a stream to `server` for as long as the returned guard lives.
    pub(super) fn count_stream(&self, server: NodeId) -> OpenStream {
        self.add_streams(server, 1);
        OpenStream { server, stats: self.clone(), is_held: false }
    }

    fn add_streams(&self, server: NodeId, more: i32) {
        self.update(server, |Measurements { speed, .. }| {
            speed.advance(Instant::now());
            if speed.open == 0 && speed.is_unknown() {
                speed.fade();
            }
            speed.open = speed.open.saturating_add_signed(more);
        });
    }

    /// Notes `count` tokens of `version`, which came while the model is at `model_version`.
    pub(super) fn note_tokens(
        &self,
        server: NodeId,
        count: usize,
        version: PolicyVersion,
        model_version: PolicyVersion,
    ) {
        self.update(server, |measured| {
            measured.speed.note_tokens(Instant::now(), count);
            measured.version = version;
            measured.training_since = None;
            if measured.tokens_in_step.model_version != model_version {
                measured.tokens_in_step = TokensInStep { model_version, count: 0 };
            }
            measured.tokens_in_step.count += count as u64;
        });
    }

    /// Notes the time until the first token of a prompt with so many `tokens` that was new to the server.
    pub(super) fn note_prefill(&self, server: NodeId, took: Duration, tokens: usize) {
        self.update(server, |measured| measured.prefill.note(took, tokens));
    }

    /// Notes how long the server was silent before a frame, which `is_first` of its stream or not.
    pub(super) fn note_silence(&self, server: NodeId, is_first: bool, took: Duration) {
        self.update(server, |measured| measured.pace.sample(is_first, took));
    }

    /// How long the server may be silent before such a frame until another server is asked too.
    pub(super) fn silence_max(&self, server: NodeId, is_first: bool) -> Duration {
        self.0.lock().get(&server).map(|measured| measured.pace).unwrap_or_default().deadline(is_first)
    }
}

/// See [`ServerStats::count_stream`].
#[derive(Debug)]
pub(super) struct OpenStream {
    server: NodeId,
    stats: ServerStats,
    is_held: bool,
}

impl OpenStream {
    pub(super) fn server(&self) -> NodeId {
        self.server
    }

    pub(super) fn is_held(&self) -> bool {
        self.is_held
    }

    /// Notes that the server trains, or lacks the weights. That says nothing about its speed, so the stream stops
    /// counting.
    pub(super) fn hold(&mut self, reason: Delay) {
        if !std::mem::replace(&mut self.is_held, true) {
            self.stats.add_streams(self.server, -1);
        }
        let now = Instant::now();
        self.stats.update(self.server, |measured| {
            measured.last_hold = Some(Hold { reported_at: now, reason });
            if reason == Delay::Training {
                measured.training_since.get_or_insert(now);
            }
            if measured.speed.open == 0 {
                // The estimate includes the silence before the report, so the best estimate so far is kept.
                let token_s = std::mem::take(&mut measured.speed).per_token(1);
                measured.former_token_s = token_s.into_iter().chain(measured.former_token_s).reduce(f64::min);
            }
        });
    }

    pub(super) fn resume(&mut self) {
        if std::mem::take(&mut self.is_held) {
            self.stats.add_streams(self.server, 1);
        }
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        if !self.is_held {
            self.stats.add_streams(self.server, -1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: PolicyVersion = PolicyVersion(0);

    fn candidate(number: u8) -> Candidate {
        Candidate { credit: Some(100), max_tokens: 50, ..Candidate::new(NodeId([number; 32])) }
    }

    /// Servers 0, 1 and 2, which have sent 150, 80 and 10 tokens in a second.
    async fn measured() -> ServerStats {
        let stats = ServerStats::default();
        let streams = [0, 1, 2].map(|number| stats.count_stream(candidate(number).server));
        tokio::time::sleep(Duration::from_secs(1)).await;
        for (stream, tokens) in streams.iter().zip([150, 80, 10]) {
            stats.note_tokens(stream.server(), tokens, FIRST, FIRST);
        }
        stats
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_is_very_slow_below_a_tenth_of_the_best_speed() {
        let stats = measured().await;
        assert_eq!([0, 1, 2].map(|number| stats.is_very_slow(candidate(number).server)), [false, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_volunteer_is_out_of_credit_until_the_next_step() {
        let stats = measured().await;
        assert_eq!([0, 1].map(|number| stats.snapshot(candidate(number), FIRST).is_out_of_credit), [true, false]);
        assert!(!stats.snapshot(candidate(0), PolicyVersion(1)).is_out_of_credit);
    }

    #[tokio::test(start_paused = true)]
    async fn open_streams_use_credit_before_their_tokens_come() {
        let stats = ServerStats::default();
        let streams = [0, 0].map(|number| stats.count_stream(candidate(number).server));
        assert!(stats.snapshot(candidate(0), FIRST).is_out_of_credit);
        drop(streams);
        assert!(!stats.snapshot(candidate(0), FIRST).is_out_of_credit);
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_has_only_reported_its_training_is_tried_again_after_it() {
        let stats = ServerStats::default();
        let stream = stats.count_stream(candidate(0).server);
        tokio::time::sleep(Duration::from_secs(2)).await;
        stats.note_shared_device(stream.server(), PolicyVersion(7));
        drop(stream);
        assert!(stats.snapshot(candidate(0), PolicyVersion(7)).shares_device);
        let after = stats.snapshot(candidate(0), PolicyVersion(8));
        assert!(!after.shares_device && after.speed.is_unknown() && after.version_steps == 7);
    }

    #[tokio::test(start_paused = true)]
    async fn servers_that_have_left_are_forgotten() {
        let stats = ServerStats::default();
        let _running = stats.count_stream(candidate(0).server);
        for number in 1..=200 {
            drop(stats.count_stream(candidate(number).server));
            tokio::time::sleep(FORGOTTEN_AFTER / 10).await;
        }
        assert_eq!(stats.0.lock().len(), 11);
    }

    #[tokio::test(start_paused = true)]
    async fn a_report_of_training_lapses_unless_it_is_repeated() {
        let stats = measured().await;
        let mut stream = stats.count_stream(candidate(0).server);
        for _ in 0..2 {
            stream.hold(Delay::Training);
            tokio::time::sleep(Duration::from_secs(4)).await;
        }
        let snapshot = stats.snapshot(candidate(0), FIRST);
        assert_eq!((snapshot.training_for, snapshot.speed.open), (Some(Duration::from_secs(8)), 0));
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(stats.snapshot(candidate(0), FIRST).training_for, None);
    }
}
