//! Where a completion runs: its first server, and its moves to faster ones.
//!
//! This module gathers the facts, and [`routing`] decides by them. To move, the completion stops at its server, which
//! signs for the tokens so far. The next server continues the same draw, so all tokens train.

use super::Generation;
use super::state::State;
use crate::client::Inner;
use crate::client::attempt::Attempt;
use crate::client::routing::{self, Demand, RunningCompletion, ServerSnapshot};
use crate::client::server_stats::{Candidate, OpenStream};
use crate::client::servers::PermittedServers;
use starling_protocol::assignment::Purpose;
use starling_protocol::node_status::Slowness;
use starling_protocol::planted::{self, Bug};
use starling_protocol::rollout::MOVES_MAX;
use starling_protocol::volunteers::Volunteers;
use starling_protocol::wire::Generate;
use starling_protocol::{NodeId, PolicyVersion};
use std::time::Duration;
use tokio::time::Instant;

/// The shortest time between two searches for a faster server.
const SEARCH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// A completion is expected to go on for as many tokens as it has, and for at least so many.
const EXPECTED_TOKENS_MIN: usize = 32;
/// Only so many of a completion's first moves may serve to measure an idle server.
const PROBING_MOVES_MAX: usize = 2;
/// In a shared step all servers may train, and a completion must not go from one to the next for ever.
const REDIRECTIONS_MAX: u32 = 2;
/// The largest share of the recent completions that one unchecked, untrusted server gets. A liar computes nothing, so
/// speed alone would give it all of them.
const UNCHECKED_SHARE_MAX: f64 = 0.75;
/// Running completions move to it only below this share, or it would get those of the other servers after all.
const UNCHECKED_MOVE_SHARE_MAX: f64 = 0.5;

/// A server that was chosen for an attempt.
pub(super) struct Target {
    pub(super) server: NodeId,
    /// The job's list of volunteers, if the server is one of them.
    pub(super) as_volunteer: Option<Volunteers>,
}

/// The server to which a completion moves once it has its receipt.
pub(super) struct Destination {
    /// Counts as load there already, or all completions would choose the same server.
    reserved: OpenStream,
    as_volunteer: Option<Volunteers>,
}

/// When a completion next looks for a faster server.
pub(super) struct MoveTimer {
    next_search_at: Instant,
    /// The number of moves before a first token. Each doubles the time until the next search, so that some server
    /// finishes the prefill.
    abandoned_prefills: u32,
    /// The number of servers that the completion has left at once, because they trained.
    redirections: u32,
    /// Whether the server has just sent a frame, and so can be expected to answer a request for its receipt.
    is_server_heard: bool,
}

impl MoveTimer {
    pub(super) fn new(now: Instant) -> Self {
        Self { next_search_at: now, abandoned_prefills: 0, redirections: 0, is_server_heard: false }
    }

    pub(super) fn note_attempt_opened(&mut self, now: Instant) {
        self.next_search_at = now + SEARCH_INTERVAL_MIN * (1 << self.abandoned_prefills.min(12));
    }

    pub(super) fn note_server_heard(&mut self) {
        self.is_server_heard = true;
    }

    /// Whether the server has sent a frame since the last call.
    pub(super) fn take_server_heard(&mut self) -> bool {
        std::mem::take(&mut self.is_server_heard)
    }
}

impl Inner {
    /// Adds to `request` what follows from its episode's lease.
    pub(super) fn apply_lease(&self, request: &mut Generate) {
        let Some(lease) = self.leases.get(request.episode).filter(|lease| lease.assignment.model == request.model)
        else {
            return;
        };
        // Another branch may never get as many steps.
        let branch = self.core.models().get(&request.model).map(|announced| u64::from(announced.branch.mark()));
        if branch == Some(lease.assignment.term.mark()) && !planted::has(Bug::SampleWithAnyVersion) {
            request.oldest_version = lease.assignment.oldest_version;
        }
        if lease.assignment.purpose == Purpose::Train {
            request.priority = u32::try_from(lease.assignment.due_after_steps + 1).unwrap_or(u32::MAX);
        }
        request.can_move = true;
    }

    pub(super) fn newest_version(&self, request: &Generate) -> PolicyVersion {
        self.core.models().get(&request.model).map(|announced| announced.version).unwrap_or_default()
    }
}

impl Generation {
    /// The best server that has no attempt of this completion yet.
    pub(super) fn choose_server(&self) -> Option<Target> {
        let permitted = self.inner.permitted_servers(&self.request);
        let lease = self.inner.leases.get(self.request.episode);
        // An episode that has left a slow or failing volunteer on trial does not go back there.
        let has_moved = lease.as_ref().is_some_and(|lease| lease.has_moved);
        let may_try =
            |server: &NodeId| !has_moved && !self.has_attempt_at(*server) && self.losses.failures_of(*server) == 0;
        let cached_at = lease.and_then(|lease| lease.server);
        let best = || routing::choose(&self.candidates(&permitted), self.demand(), cached_at);
        let server = permitted.on_trial.filter(may_try).or_else(best)?;
        Some(self.target(server, permitted))
    }

    pub(super) fn can_move(&self) -> bool {
        self.request.can_move && self.output.receipts() < MOVES_MAX
    }

    /// Begins a move if another server is much faster.
    pub(super) fn move_if_worthwhile(&mut self) {
        let State::Streaming { primary: attempt, hedge: None } = &self.state else { return };
        let now = Instant::now();
        let is_held = attempt.stream.is_held();
        let is_search_due = is_held || now >= self.move_timer.next_search_at;
        if !is_search_due || !self.has_moves_left(attempt) || self.finish_reason().is_some() {
            return;
        }
        let age = now - attempt.opened_at;
        self.move_timer.next_search_at = now + SEARCH_INTERVAL_MIN.max(age / 4);
        let from = attempt.server;
        let len = self.output.len();
        let permitted = self.inner.permitted_servers(&self.request);
        let running = RunningCompletion {
            server: self.stats.snapshot(Candidate::new(from), self.inner.newest_version(&self.request)),
            is_held,
            prefilling_for: attempt.prefilling_since.map(|since| now - since),
            remaining_tokens: len.max(EXPECTED_TOKENS_MIN).min(self.request.max_tokens as usize - len),
            may_probe: self.output.receipts() < PROBING_MOVES_MAX,
        };
        let Some(to) = routing::destination(running, &self.candidates(&permitted), self.demand()) else { return };
        tracing::debug!(from = %from.short(), to = %to.short(), tokens = len, "a completion moves to a faster server");
        // A server that holds a completion back is busy with something else, and not slow.
        if !is_held {
            if self.stats.is_very_slow(from) {
                self.inner.slow_servers.note(from, Slowness::SlowTokens);
            }
            if permitted.on_trial == Some(from) {
                self.inner.leases.note_moved(self.request.episode);
            }
            self.move_timer.abandoned_prefills += u32::from(!attempt.has_begun);
        }
        let as_volunteer = self.target(to, permitted).as_volunteer;
        self.state.begin_move(len, Destination { reserved: self.stats.count_stream(to), as_volunteer });
    }

    /// The server has answered the request by saying that it trains. Chooses again with that knowledge, which is free
    /// before the first token.
    pub(super) fn avoid_training_server(&mut self) {
        let State::Streaming { primary: attempt, hedge: None } = &self.state else { return };
        if attempt.has_begun || attempt.as_volunteer.is_some() || self.move_timer.redirections >= REDIRECTIONS_MAX {
            return;
        }
        let permitted = self.inner.permitted_servers(&self.request);
        let present = self.stats.snapshot(Candidate::new(attempt.server), self.inner.newest_version(&self.request));
        let has_prefix =
            self.inner.leases.get(self.request.episode).is_some_and(|it| it.server == Some(attempt.server));
        let Some(to) = routing::redirection(present, has_prefix, &self.candidates(&permitted), self.demand()) else {
            return;
        };
        self.move_timer.redirections += 1;
        let as_volunteer = self.target(to, permitted).as_volunteer;
        self.state.begin_move(self.output.len(), Destination { reserved: self.stats.count_stream(to), as_volunteer });
    }

    /// Goes on at the destination of a move.
    pub(super) fn arrive(&mut self, Destination { reserved, as_volunteer }: Destination) {
        self.open_attempt(Target { server: reserved.server(), as_volunteer });
    }

    /// A completion has [`MOVES_MAX`] moves. The last one is reserved for a server that pauses, and the two before it
    /// for leaving a slow server. A move before the first token brings no receipt, and so uses none of them.
    fn has_moves_left(&self, attempt: &Attempt) -> bool {
        let reserved_moves = if attempt.stream.is_held() { 3 } else { usize::from(attempt.has_begun) };
        self.request.can_move && self.output.receipts() + reserved_moves < MOVES_MAX
    }

    fn has_attempt_at(&self, server: NodeId) -> bool {
        self.state.attempts().any(|attempt| attempt.server == server)
    }

    fn demand(&self) -> Demand {
        Demand {
            oldest_version: self.request.oldest_version,
            context_len: self.request.prompt.len() + self.output.len(),
            max_tokens: self.request.max_tokens,
        }
    }

    /// Snapshots of the permitted servers that have no attempt of this completion.
    fn candidates(&self, permitted: &PermittedServers) -> Vec<ServerSnapshot> {
        let versions = self.inner.core.models().versions_of(&self.request.model);
        let model_version = self.inner.newest_version(&self.request);
        let share_max =
            if self.state.attempts().next().is_some() { UNCHECKED_MOVE_SHARE_MAX } else { UNCHECKED_SHARE_MAX };
        let snapshot = |&server: &NodeId| {
            let candidate = Candidate {
                server,
                failures: self.losses.failures_of(server),
                version: versions.get(&server).copied().unwrap_or_default(),
                credit: permitted.volunteers.as_ref().and_then(|volunteers| volunteers.credit_of(server)),
                max_tokens: self.request.max_tokens,
                share_max: permitted.with_limited_share.contains(&server).then_some(share_max),
            };
            self.stats.snapshot(candidate, model_version)
        };
        permitted.others.iter().filter(|server| !self.has_attempt_at(**server)).map(snapshot).collect()
    }

    fn target(&self, server: NodeId, permitted: PermittedServers) -> Target {
        let is_invited = || self.inner.core.invited().has_for(&self.request.model, server);
        Target { server, as_volunteer: permitted.volunteers.filter(|_| !is_invited()) }
    }
}
