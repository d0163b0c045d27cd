//! Which server gets a completion, and when a running completion moves to another one.
//!
//! These are pure functions of [snapshots](ServerSnapshot) of the servers: they take no lock and read no clock.
//! [`super::server_stats`] makes the snapshots from this node's own measurements.

use super::prefill::PrefillTime;
use super::speed::Speed;
use starling_protocol::{NodeId, PolicyVersion};
use std::time::Duration;

/// An episode leaves the server that has its prefix in the KV cache only for one that is so many times as fast.
const CACHE_AFFINITY: f64 = 1.5;
/// Leaving must also save this many seconds more than the other server's prefill takes, because the times of very short
/// completions are mostly noise.
const NOISE_S: f64 = 0.5;
/// A running completion moves only to a server that is so many times as fast.
const MOVE_GAIN: f64 = 2.0;
/// A running prefill is given up once another server could have done it so many times.
const PREFILL_GAIN: u32 = 4;
/// The number of streams that an unmeasured server gets at once, so that it is measured.
const PROBE_STREAMS: u32 = 2;
/// A completion leaves a server that trains only for one that would have sampled so many tokens since the training
/// began. Fewer tokens are not worth two prefills and the check of the whole timeline.
const WORTHWHILE_TOKENS: u32 = 256;
/// A server whose device also trains counts as so many times slower, since its completions delay the step for everybody.
const SHARED_DEVICE_FACTOR: f64 = 8.0;

/// What a client knows of one server at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct ServerSnapshot {
    pub(super) server: NodeId,
    /// How often the server has failed the completion that is being routed.
    pub(super) failures: u32,
    /// The number of steps of the newest version that the server is known to have.
    pub(super) version_steps: u64,
    /// Whether the server has recently reported that it loads weights.
    pub(super) is_loading: bool,
    /// For how long the server has been reporting that it trains.
    pub(super) training_for: Option<Duration>,
    /// Whether the server has just said that its device trains too.
    pub(super) shares_device: bool,
    /// Whether it is an untrusted server that has all the work that it may get for now.
    pub(super) is_out_of_credit: bool,
    pub(super) speed: Speed,
    /// The seconds of a token before the server last trained or loaded weights, after which `speed` began anew.
    pub(super) former_token_s: Option<f64>,
    pub(super) prefill: PrefillTime,
    /// The usual seconds until a stream has its first frame.
    pub(super) first_frame_s: f64,
}

/// What a completion needs of a server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demand {
    /// The oldest version that may sample the completion.
    pub(super) oldest_version: PolicyVersion,
    /// The number of tokens that a server without the prefix has to prefill.
    pub(super) context_len: usize,
    pub(super) max_tokens: u32,
}

/// A completion that runs on a server, and may move.
#[derive(Clone, Copy, Debug)]
pub(super) struct RunningCompletion {
    pub(super) server: ServerSnapshot,
    /// Whether the server holds the completion back, because it trains or loads weights.
    pub(super) is_held: bool,
    /// For how long the server has been prefilling, if it has not finished.
    pub(super) prefilling_for: Option<Duration>,
    /// The number of tokens that are expected still to come.
    pub(super) remaining_tokens: usize,
    /// Whether the completion may be used to measure an idle server.
    pub(super) may_probe: bool,
}

/// What counts against a server before its speed does. The derived order compares `failures` first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Penalty {
    failures: u32,
    /// Whether the server is out of credit, or still loads the version that the completion needs.
    is_unavailable: bool,
}

impl ServerSnapshot {
    fn has_version_for(&self, demand: Demand) -> bool {
        self.version_steps >= demand.oldest_version.steps()
    }

    fn penalty(&self, demand: Demand) -> Penalty {
        // A server's record shows its version late, so the server counts as behind only once it has said so itself.
        let is_behind = self.is_loading && !self.has_version_for(demand);
        Penalty { failures: self.failures, is_unavailable: is_behind || self.is_out_of_credit }
    }

    /// Whether a running completion may move here. One failure may have been a stall, and must not tie the completion
    /// to a slow server.
    fn can_take_over(&self, demand: Demand) -> bool {
        self.failures <= 1 && !self.is_out_of_credit && self.has_version_for(demand) && self.training_for.is_none()
    }

    fn needs_measuring(&self) -> bool {
        self.speed.is_unknown() && self.training_for.is_none() && !self.shares_device
    }

    /// If the server trains, the seconds per token at which another server is as good as this one.
    fn token_s_while_training(&self, demand: Demand) -> Option<f64> {
        // The first report of training comes after a second.
        let waited_s = 1.0 + self.training_for?.as_secs_f64();
        Some(waited_s / f64::from(demand.max_tokens.clamp(1, WORTHWHILE_TOKENS)))
    }

    /// The seconds that a token is expected to take if the server gets one more stream; `None` if it is not measured.
    fn expected_token_s(&self, demand: Demand) -> Option<f64> {
        let factor = if self.shares_device { SHARED_DEVICE_FACTOR } else { 1.0 };
        self.token_s_while_training(demand).or_else(|| Some(factor * self.speed.per_token(self.speed.open + 1)?))
    }

    /// The seconds that a completion must save to be worth prefilling `context_len` tokens here.
    fn move_cost_s(&self, context_len: usize) -> f64 {
        NOISE_S + self.prefill.of(context_len).unwrap_or_default().as_secs_f64()
    }
}

/// The best server for a new completion. `cached_at` is the server that has the episode's prefix in its KV cache.
pub(super) fn choose(candidates: &[ServerSnapshot], demand: Demand, cached_at: Option<NodeId>) -> Option<NodeId> {
    let least_penalty = candidates.iter().map(|server| server.penalty(demand)).min()?;
    let eligible = candidates.iter().filter(|server| server.penalty(demand) == least_penalty);
    if let Some(cached) = eligible.clone().find(|server| Some(server.server) == cached_at)
        && !eligible.clone().any(|other| is_worth_leaving_cache(cached, other, demand))
    {
        return cached_at;
    }
    let cost_s = |server: &ServerSnapshot| {
        if server.needs_measuring() && server.speed.open < PROBE_STREAMS {
            0.0
        } else {
            server.expected_token_s(demand).unwrap_or(f64::INFINITY)
        }
    };
    let tie_break = |server: &ServerSnapshot| (server.speed.open, server.server);
    let best = eligible.min_by(|a, b| cost_s(a).total_cmp(&cost_s(b)).then(tie_break(a).cmp(&tie_break(b))))?;
    Some(best.server)
}

fn is_worth_leaving_cache(cached: &ServerSnapshot, other: &ServerSnapshot, demand: Demand) -> bool {
    let Some(cached_token_s) = cached.expected_token_s(demand) else { return false };
    let Some(other_token_s) = other.expected_token_s(demand) else { return false };
    let saved_s = (cached_token_s - other_token_s) * f64::from(demand.max_tokens);
    cached_token_s > CACHE_AFFINITY * other_token_s && saved_s >= other.move_cost_s(demand.context_len)
}

/// The server that should take a new completion in place of the `present` one, whose device trains; `None` if none is
/// better. `has_prefix` says whether the present server has the episode's prefix in its KV cache.
pub(super) fn redirection(
    present: ServerSnapshot,
    has_prefix: bool,
    candidates: &[ServerSnapshot],
    demand: Demand,
) -> Option<NodeId> {
    let free = candidates.iter().filter(|server| server.can_take_over(demand) && !server.shares_device);
    let servers: Vec<_> = free.copied().chain([present]).collect();
    choose(&servers, demand, has_prefix.then_some(present.server)).filter(|server| *server != present.server)
}

/// The server to which a running completion should move; `None` if it should stay.
pub(super) fn destination(running: RunningCompletion, candidates: &[ServerSnapshot], demand: Demand) -> Option<NodeId> {
    let present = running.server;
    let present_token_s = if running.is_held {
        MOVE_GAIN * present.token_s_while_training(demand).unwrap_or(f64::INFINITY)
    } else {
        present.speed.per_token(present.speed.open)?
    };
    // An unfinished prefill is weighed against the other server's prefill, and not against the remaining tokens.
    let context_len = if running.prefilling_for.is_some() { 0 } else { demand.context_len };
    let would_prefill_sooner = |server: &ServerSnapshot| {
        let Some(prefilling_for) = running.prefilling_for else { return true };
        server.prefill.of(demand.context_len).is_some_and(|time| PREFILL_GAIN * time < prefilling_for)
    };
    let eligible = candidates.iter().filter(|server| server.can_take_over(demand) && would_prefill_sooner(server));
    let saved_s = |token_s: f64| (present_token_s - token_s) * running.remaining_tokens as f64;
    let repays_prefill =
        |server: &ServerSnapshot, token_s: f64| running.is_held || saved_s(token_s) > server.move_cost_s(context_len);

    // A crowded server gives a stream to an idle one, which is measured by that.
    let is_crowded = running.is_held || present.speed.open > 2 * PROBE_STREAMS;
    let is_idle = |server: &ServerSnapshot| server.needs_measuring() && server.speed.open == 0;
    if running.may_probe
        && is_crowded
        && let Some(idle) = eligible.clone().find(|server| is_idle(server) && repays_prefill(server, 0.0))
    {
        return Some(idle.server);
    }
    let faster = eligible.filter_map(|server| {
        let former_token_s = server.former_token_s.filter(|_| server.speed.open < PROBE_STREAMS);
        let token_s = server.expected_token_s(demand).or(former_token_s)?;
        let is_worthwhile = MOVE_GAIN * token_s < present_token_s
            && saved_s(token_s) > server.first_frame_s
            && repays_prefill(server, token_s);
        is_worthwhile.then_some((server.server, token_s))
    });
    faster.min_by(|(_, a), (_, b)| a.total_cmp(b)).map(|(server, _)| server)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEMAND: Demand = Demand { oldest_version: PolicyVersion(0), context_len: 100, max_tokens: 1000 };

    /// A server that has sent so many tokens in a second on one stream.
    fn measured(number: u8, tokens_per_s: u32) -> ServerSnapshot {
        ServerSnapshot { speed: Speed::of_one_stream(tokens_per_s), ..unmeasured(number) }
    }

    fn unmeasured(number: u8) -> ServerSnapshot {
        ServerSnapshot {
            server: NodeId([number; 32]),
            failures: 0,
            version_steps: 0,
            is_loading: false,
            training_for: None,
            is_out_of_credit: false,
            speed: Speed::default(),
            former_token_s: None,
            prefill: PrefillTime::of_tokens_per_s(1000.0),
            shares_device: false,
            first_frame_s: 0.0,
        }
    }

    fn running_on(mut server: ServerSnapshot, streams: u32, remaining_tokens: usize) -> RunningCompletion {
        server.speed.open = streams;
        RunningCompletion { server, is_held: false, prefilling_for: None, remaining_tokens, may_probe: true }
    }

    fn chosen(servers: &[ServerSnapshot], demand: Demand, cached_at: Option<u8>) -> u8 {
        choose(servers, demand, cached_at.map(|number| NodeId([number; 32]))).unwrap().0[0]
    }

    #[test]
    fn a_burst_is_split_by_speed_and_an_episode_leaves_only_a_slow_server() {
        let mut servers = [measured(0, 100), measured(1, 80), measured(2, 10)];
        assert_eq!([0, 1, 2].map(|cached_at| chosen(&servers, DEMAND, Some(cached_at))), [0, 1, 0]);
        for _ in 0..28 {
            servers[usize::from(chosen(&servers, DEMAND, None))].speed.open += 1;
        }
        assert_eq!(servers.map(|server| server.speed.open), [16, 12, 0]);
        let moves = |from: usize| {
            destination(running_on(servers[from], servers[from].speed.open + 1, 100), &servers[..1], DEMAND)
        };
        assert_eq!([moves(1), moves(2)], [None, Some(servers[0].server)]);
    }

    #[test]
    fn an_episode_stays_if_its_prefill_elsewhere_takes_longer_than_it_saves() {
        let servers = [measured(0, 100), measured(1, 10)];
        // The fast server would save 9 s.
        let with_context = |context_len| chosen(&servers, Demand { context_len, max_tokens: 100, ..DEMAND }, Some(1));
        assert_eq!([5_000, 10_000].map(with_context), [0, 1]);
    }

    #[test]
    fn a_running_completion_moves_only_if_its_remaining_tokens_repay_the_prefill() {
        for other in [measured(0, 100), unmeasured(0)] {
            let moves = |(context_len, remaining_tokens)| {
                // With six streams, a token takes 0.2 s.
                let running = running_on(measured(1, 10), 6, remaining_tokens);
                destination(running, &[other], Demand { context_len, ..DEMAND }).is_some()
            };
            assert_eq!([(100, 2), (100, 32), (10_000, 32), (10_000, 100)].map(moves), [false, true, false, true]);
        }
    }

    #[test]
    fn a_prefill_is_given_up_once_another_server_could_have_done_it_four_times() {
        let demand = Demand { context_len: 10_000, ..DEMAND };
        let moves = |seconds| {
            let prefilling_for = Some(Duration::from_secs(seconds));
            let running = RunningCompletion { prefilling_for, ..running_on(measured(1, 10), 1, 32) };
            destination(running, &[measured(0, 100)], demand).is_some()
        };
        assert_eq!([39, 41].map(moves), [false, true]);
    }

    #[test]
    fn a_new_completion_leaves_a_device_that_trains_unless_the_others_train_too_or_are_far_slower() {
        let training = |server| ServerSnapshot { shares_device: true, ..server };
        let leaves = |other| redirection(training(measured(0, 100)), false, &[other], DEMAND).is_some();
        assert_eq!([measured(1, 50), training(measured(1, 200)), measured(1, 10)].map(leaves), [true, false, false]);
        let long = Demand { context_len: 32_000, max_tokens: 100, ..DEMAND };
        assert_eq!(redirection(training(measured(0, 100)), true, &[measured(1, 100)], long), None);
    }

    #[test]
    fn failures_count_before_availability_and_availability_before_speed() {
        let demand = Demand { oldest_version: PolicyVersion(1), ..DEMAND };
        let fast = measured(0, 100);
        let slow = measured(1, 10);
        assert_eq!(chosen(&[fast, slow], demand, None), 0, "a record that lags is no reason to avoid a server");
        for unavailable in
            [ServerSnapshot { is_loading: true, ..fast }, ServerSnapshot { is_out_of_credit: true, ..fast }]
        {
            assert_eq!(chosen(&[unavailable, slow], demand, Some(0)), 1);
            assert_eq!(chosen(&[unavailable, ServerSnapshot { failures: 1, ..slow }], demand, None), 0);
        }
    }

    #[test]
    fn a_completion_leaves_a_server_that_trains_once_another_would_have_had_256_tokens() {
        let moves = |seconds| {
            let trainer = ServerSnapshot { training_for: Some(Duration::from_secs(seconds)), ..measured(0, 100) };
            let running = RunningCompletion { is_held: true, ..running_on(trainer, 0, 100) };
            destination(running, &[measured(1, 10)], DEMAND).is_some()
        };
        assert_eq!([24, 25].map(moves), [false, true]);
    }
}
