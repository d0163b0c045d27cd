//! Which of the permitted servers gets a completion: the one with the lowest expected time for a token.

use super::pace::Pace;
use super::speed::Speed;
use parking_lot::Mutex;
use starling_protocol::wire::Delay;
use starling_protocol::{NodeId, PolicyVersion};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// An episode leaves the server that has its prefix in the KV cache only for one that is so many times as fast.
const AFFINITY: f64 = 1.5;
/// It must also save this many seconds more than the other server's prefill takes: the times of very short completions
/// are mostly noise.
const NOISE_S: f64 = 0.5;
/// A running completion moves only to a server that is so many times as fast.
const MOVE_GAIN: f64 = 2.0;
/// The status names a server that a completion leaves, if another is so many times as fast.
const NAMED_GAIN: f64 = 10.0;
/// Streams that a server gets before it is measured, while measured ones can be had.
const PROBES: u32 = 2;
/// For so long a server's report holds that it trains or loads weights.
const HELD_FOR: Duration = Duration::from_secs(5);
/// A completion leaves a server that trains only for one that would have had so many tokens since the training began.
/// Fewer are not worth two prefills and the check of the whole timeline.
const WORTHWHILE_TOKENS: u32 = 256;

/// What this node knows of a server from its own streams.
#[derive(Clone, Copy, Debug, Default)]
struct ServerStats {
    pace: Pace,
    speed: Speed,
    /// The smoothed time until a first token, for each token of a prompt that was new to it.
    prefill: Option<Duration>,
    /// The seconds of a token before a hold, after which `speed` begins anew.
    before_hold: Option<f64>,
    /// When and why it last held up a completion.
    held: Option<(Instant, Delay)>,
    /// The time of its first report of training since its last token.
    trains_since: Option<Instant>,
    /// The newest version of its tokens, which its record shows only later.
    version: PolicyVersion,
    /// The model's newest version, and the tokens that the server has sent since that is so.
    taken: (PolicyVersion, u64),
}

impl ServerStats {
    /// The time for a token at which another server is as good as this one, if it trains.
    fn while_training(&self, demand: Demand) -> Option<f64> {
        let since = self.trains_since.filter(|_| self.held.is_some_and(|(at, _)| at.elapsed() < HELD_FOR))?;
        // The first report comes after a second.
        Some((1.0 + since.elapsed().as_secs_f64()) / f64::from(demand.max_tokens.clamp(1, WORTHWHILE_TOKENS)))
    }
}

/// A server that may take a completion.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) server: NodeId,
    /// How often it has failed this completion.
    pub(super) failures: u32,
    /// The version in its record.
    pub(super) version: PolicyVersion,
    /// See [`starling_protocol::volunteers::Volunteers::credit`].
    pub(super) credit: Option<u64>,
}

/// What a completion needs of a server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demand {
    pub(super) oldest: PolicyVersion,
    /// The model's version.
    pub(super) newest: PolicyVersion,
    /// The tokens that another server would have to compute again.
    pub(super) cached_len: usize,
    pub(super) max_tokens: u32,
}

/// A candidate as it stands now.
struct Rated {
    server: NodeId,
    /// Failures, and whether it lacks the version or is out of credit. These count before any speed.
    flaws: (u32, bool),
    is_ready: bool,
    is_unknown: bool,
    open: u32,
    /// With one more stream.
    per_token: Option<f64>,
}

/// Streams of one model that this node has open, and how fast each server was.
#[derive(Clone, Debug, Default)]
pub(super) struct Servers(Arc<Mutex<BTreeMap<NodeId, ServerStats>>>);

impl Servers {
    fn stats(&self, server: NodeId) -> ServerStats {
        let mut stats = self.0.lock().get(&server).copied().unwrap_or_default();
        stats.speed.advance(Instant::now());
        stats
    }

    fn rate(&self, candidate: &Candidate, demand: Demand) -> Rated {
        let stats @ ServerStats { speed, version, taken, held, .. } = self.stats(candidate.server);
        let training = stats.while_training(demand);
        let lag = demand.oldest.steps().saturating_sub(candidate.version.steps().max(version.steps()));
        // Records come late, so a server counts as behind only once it has said so.
        let is_held = held.is_some_and(|(at, why)| at.elapsed() < HELD_FOR && why == Delay::Loading && lag > 0);
        let is_spent = taken.0 == demand.newest && candidate.credit.is_some_and(|credit| taken.1 >= credit);
        Rated {
            server: candidate.server,
            flaws: (candidate.failures, is_held || is_spent),
            is_ready: lag == 0 && training.is_none(),
            is_unknown: speed.is_unknown() && training.is_none(),
            open: speed.open,
            per_token: training.or(speed.per_token(speed.open + 1)),
        }
    }

    /// The seconds that leaving a KV cache for `server` must save.
    fn move_cost_s(&self, server: NodeId, demand: Demand) -> f64 {
        NOISE_S + self.prefill_time(server, demand.cached_len).unwrap_or_default().as_secs_f64()
    }

    /// The best server for a completion whose prefix `home` has computed.
    pub(super) fn choose(&self, candidates: &[Candidate], demand: Demand, home: Option<NodeId>) -> Option<NodeId> {
        let mut rated: Vec<Rated> = candidates.iter().map(|candidate| self.rate(candidate, demand)).collect();
        let least = rated.iter().map(|it| it.flaws).min()?;
        rated.retain(|it| it.flaws == least);
        let is_good_enough = |time: f64| {
            rated.iter().filter_map(|it| Some((it.server, it.per_token?))).all(|(server, other)| {
                time <= AFFINITY * other
                    || (time - other) * f64::from(demand.max_tokens) < self.move_cost_s(server, demand)
            })
        };
        if rated.iter().any(|it| Some(it.server) == home && it.per_token.is_none_or(is_good_enough)) {
            return home;
        }
        let cost =
            |it: &Rated| if it.is_unknown && it.open < PROBES { 0.0 } else { it.per_token.unwrap_or(f64::INFINITY) };
        let order =
            |a: &Rated, b: &Rated| cost(a).total_cmp(&cost(b)).then((a.open, a.server).cmp(&(b.open, b.server)));
        rated.into_iter().min_by(order).map(|it| it.server)
    }

    /// The server with the fewest `failures`, and then with the fewest streams.
    pub(super) fn least_busy(
        &self,
        servers: impl IntoIterator<Item = NodeId>,
        failures: &BTreeMap<NodeId, u32>,
    ) -> Option<NodeId> {
        servers
            .into_iter()
            .min_by_key(|server| (failures.get(server).copied().unwrap_or(0), self.stats(*server).speed.open, *server))
    }

    /// A server that would have `tokens` more so much sooner than `from` that it pays to compute the prefix again.
    pub(super) fn faster_than(
        &self,
        from: &OpenStream,
        candidates: &[Candidate],
        demand: Demand,
        tokens: usize,
        may_probe: bool,
    ) -> Option<NodeId> {
        let stats @ ServerStats { speed, .. } = self.stats(from.server);
        let present = if from.is_held {
            MOVE_GAIN * stats.while_training(demand).unwrap_or(f64::INFINITY)
        } else {
            speed.per_token(speed.open)?
        };
        let rated = candidates.iter().map(|candidate| self.rate(candidate, demand));
        // One failure may have been a stall, and must not tie the completion to a slow server.
        let ready: Vec<Rated> = rated.filter(|it| matches!(it.flaws, (..=1, false)) && it.is_ready).collect();
        let saved_s = |time: f64| (present - time) * tokens as f64;
        let repays_prefill =
            |server: NodeId, time: f64| from.is_held || saved_s(time) > self.move_cost_s(server, demand);
        let pays = |&(server, time): &(NodeId, f64)| {
            MOVE_GAIN * time < present
                && saved_s(time) > self.stats(server).pace.first_frame_s()
                && repays_prefill(server, time)
        };
        let remembered = |it: &Rated| self.stats(it.server).before_hold.filter(|_| it.open < PROBES);
        let measured = ready.iter().filter_map(|it| Some((it.server, it.per_token.or_else(|| remembered(it))?)));
        let best = measured.filter(pays).min_by(|a, b| a.1.total_cmp(&b.1)).map(|(server, _)| server);
        // A crowded server gives a stream to an idle one, which is measured by that.
        let idle = ready.iter().find(|it| it.is_unknown && it.open == 0 && repays_prefill(it.server, 0.0));
        idle.filter(|_| may_probe && (from.is_held || speed.open > 2 * PROBES)).map(|it| it.server).or(best)
    }

    /// Whether `server` is far slower than the fastest one, if each had a single stream.
    pub(super) fn is_very_slow(&self, server: NodeId) -> bool {
        let own = self.stats(server).speed.per_token(1);
        let times = |stats: &ServerStats| stats.speed.per_token(1).or(stats.before_hold);
        let best = self.0.lock().values().filter_map(times).reduce(f64::min);
        own.zip(best).is_some_and(|(own, best)| own > NAMED_GAIN * best)
    }

    /// Counts a stream to `server` while the guard lives.
    pub(super) fn count(&self, server: NodeId) -> OpenStream {
        self.add_streams(server, 1);
        OpenStream { server, servers: self.clone(), is_held: false }
    }

    fn add_streams(&self, server: NodeId, more: i32) {
        let mut all = self.0.lock();
        let speed = &mut all.entry(server).or_default().speed;
        speed.advance(Instant::now());
        if speed.open == 0 && speed.is_unknown() {
            speed.fade();
        }
        speed.open = speed.open.saturating_add_signed(more);
    }

    /// Notes so many tokens of `version`, while the model is at `newest`.
    pub(super) fn note_tokens(&self, server: NodeId, count: usize, version: PolicyVersion, newest: PolicyVersion) {
        let mut all = self.0.lock();
        let stats = all.entry(server).or_default();
        stats.speed.note_tokens(Instant::now(), count);
        (stats.version, stats.trains_since) = (version, None);
        stats.taken = (newest, count as u64 + if stats.taken.0 == newest { stats.taken.1 } else { 0 });
    }

    pub(super) fn note_prefill(&self, server: NodeId, took: Duration, tokens: usize) {
        let (mut all, each) = (self.0.lock(), took.div_f64(tokens.max(1) as f64));
        let mean = &mut all.entry(server).or_default().prefill;
        *mean = Some(mean.map_or(each, |mean| (3 * mean + each) / 4));
    }

    pub(super) fn prefill_time(&self, server: NodeId, tokens: usize) -> Option<Duration> {
        Some(self.stats(server).prefill?.mul_f64(tokens as f64))
    }

    pub(super) fn sample(&self, server: NodeId, first: bool, took: Duration) {
        self.0.lock().entry(server).or_default().pace.sample(first, took);
    }

    pub(super) fn deadline(&self, server: NodeId, first: bool) -> Duration {
        self.0.lock().get(&server).map(|k| k.pace).unwrap_or_default().deadline(first)
    }
}

/// See [`Servers::count`].
#[derive(Debug)]
pub(super) struct OpenStream {
    pub(super) server: NodeId,
    servers: Servers,
    pub(super) is_held: bool,
}

impl OpenStream {
    /// Notes that the server trains, or lacks the weights. That says nothing about its speed, so the stream stops counting.
    pub(super) fn hold(&mut self, why: Delay) {
        if !std::mem::replace(&mut self.is_held, true) {
            self.servers.add_streams(self.server, -1);
        }
        let mut all = self.servers.0.lock();
        let stats = all.entry(self.server).or_default();
        stats.held = Some((Instant::now(), why));
        if why == Delay::Training {
            stats.trains_since.get_or_insert_with(Instant::now);
        }
        if stats.speed.open == 0 {
            // The silence before the report is in the estimate, so the best one is kept.
            let last = std::mem::take(&mut stats.speed).per_token(1);
            stats.before_hold = last.into_iter().chain(stats.before_hold).reduce(f64::min);
        }
    }

    pub(super) fn resume(&mut self) {
        if std::mem::take(&mut self.is_held) {
            self.servers.add_streams(self.server, 1);
        }
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        if !self.is_held {
            self.servers.add_streams(self.server, -1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEMAND: Demand =
        Demand { oldest: PolicyVersion(0), newest: PolicyVersion(0), cached_len: 100, max_tokens: 1000 };

    /// Servers 0, 1 and 2, which have sent 100, 80 and 10 tokens in a second.
    async fn measured() -> (Servers, [Candidate; 3]) {
        let servers = Servers::default();
        let all =
            [0, 1, 2].map(|n| Candidate { server: NodeId([n; 32]), failures: 0, version: DEMAND.newest, credit: None });
        let _streams = all.map(|it| servers.count(it.server));
        tokio::time::sleep(Duration::from_secs(1)).await;
        for (it, tokens) in all.iter().zip([100, 80, 10]) {
            servers.note_tokens(it.server, tokens, it.version, DEMAND.newest);
        }
        (servers, all)
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_is_split_by_speed_and_an_episode_leaves_only_a_slow_server() {
        let (servers, all) = measured().await;
        assert_eq!(all.map(|home| servers.choose(&all, DEMAND, Some(home.server)).unwrap().0[0]), [0, 1, 0]);
        let burst: Vec<_> = (0..28).map(|_| servers.count(servers.choose(&all, DEMAND, None).unwrap())).collect();
        assert_eq!(all.map(|it| burst.iter().filter(|stream| stream.server == it.server).count()), [16, 12, 0]);
        let moves = |from: usize| servers.faster_than(&servers.count(all[from].server), &all[..1], DEMAND, 100, true);
        assert_eq!([moves(1), moves(2)], [None, Some(all[0].server)]);
        servers.note_tokens(all[0].server, 50, DEMAND.newest, DEMAND.newest);
        assert_eq!(all.map(|it| servers.is_very_slow(it.server)), [false, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_episode_stays_if_its_prefill_elsewhere_takes_longer_than_it_saves() {
        let (servers, all) = measured().await;
        all.iter().for_each(|it| servers.note_prefill(it.server, Duration::from_secs(1), 1000));
        // The fastest server would save about 8 s.
        let choose =
            |cached_len| servers.choose(&all, Demand { cached_len, max_tokens: 100, ..DEMAND }, Some(all[2].server));
        assert_eq!([5_000, 10_000].map(choose), [Some(all[0].server), Some(all[2].server)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_running_completion_moves_only_if_its_remaining_tokens_repay_the_prefill() {
        let (servers, [fast, _, slow]) = measured().await;
        let idle = Candidate { server: NodeId([3; 32]), ..fast };
        // With six streams, a token takes about 0.17 s.
        let crowd = [slow.server; 6].map(|server| servers.count(server));
        for to in [fast, idle] {
            servers.note_prefill(to.server, Duration::from_secs(1), 1000);
            let moves = |(cached_len, tokens)| {
                servers.faster_than(&crowd[0], &[to], Demand { cached_len, ..DEMAND }, tokens, true).is_some()
            };
            assert_eq!([(100, 2), (100, 32), (10_000, 32), (10_000, 100)].map(moves), [false, true, false, true]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_fastest_volunteer_waits_for_the_next_step_once_its_credit_is_used() {
        let (servers, mut all) = measured().await;
        all[0].credit = Some(100);
        assert_eq!(servers.choose(&all, DEMAND, Some(all[0].server)), Some(all[1].server));
        assert_eq!(servers.choose(&all, Demand { newest: PolicyVersion(1), ..DEMAND }, None), Some(all[0].server));
    }
}
