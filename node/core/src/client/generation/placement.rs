//! Where a completion runs: its first server, and its moves to faster ones.
//!
//! To move, the completion stops at its server, which signs for the tokens so far. The next one draws on from there,
//! so that all tokens train.

use super::Generation;
use crate::client::Inner;
use crate::client::routing::{Candidate, Demand, OpenStream};
use crate::client::servers::Candidates;
use starling_protocol::node_status::Slowness;
use starling_protocol::planted::{self, Bug};
use starling_protocol::rollout::{MOVES_MAX, Receipt, SignedPart, TurnReceipt};
use starling_protocol::volunteers::Volunteers;
use starling_protocol::wire::{Generate, POOL_REVISION};
use starling_protocol::{NodeId, PolicyVersion};
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

/// Shortest time between two searches for a faster server.
pub(super) const REVIEW_MIN: Duration = Duration::from_secs(1);
/// A completion is expected to go on for as many tokens as it has, and for at least so many.
const EXPECTED_TOKENS_MIN: usize = 32;
/// A prefill is given up once another server could have done it so many times.
const PREFILL_GAIN: u32 = 4;

/// The server to which a completion moves once it has its receipt.
pub(super) struct Destination {
    /// Counts as load there already, or all completions would choose the same server.
    reserved: OpenStream,
    as_volunteer: Option<Volunteers>,
}

/// The receipts of consecutive parts of a completion.
#[derive(Default)]
pub(super) struct Receipts {
    covered: Range<usize>,
    parts: Vec<SignedPart>,
}

impl Receipts {
    /// Adds the receipt for `tokens`. If unsigned tokens lie before them, the earlier parts no longer count.
    pub(super) fn add(&mut self, tokens: Range<usize>, receipt: Receipt) {
        if self.covered.end != tokens.start {
            (self.covered.start, self.parts) = (tokens.start, Vec::new());
        }
        self.covered.end = tokens.end;
        self.parts.push(SignedPart { len: u32::try_from(tokens.len()).unwrap_or(u32::MAX), receipt });
    }

    /// The receipt of a completion that ends after `len` tokens.
    pub(super) fn finish(mut self, len: usize) -> Option<TurnReceipt> {
        let last = self.parts.pop().filter(|_| self.covered.end == len)?;
        Some(TurnReceipt {
            unreceipted_len: u32::try_from(self.covered.start).ok()?,
            receipt: last.receipt,
            earlier: self.parts,
        })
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
        // Only its server knows when a grammar is complete.
        request.can_move = request.grammar.is_none() && self.readers_below(&request.model, POOL_REVISION).is_empty();
    }

    pub(super) fn newest_version(&self, request: &Generate) -> PolicyVersion {
        self.core.models().get(&request.model).map(|announced| announced.version).unwrap_or_default()
    }
}

impl Generation {
    fn demand(&self) -> Demand {
        Demand {
            oldest: self.request.oldest_version,
            newest: self.inner.newest_version(&self.request),
            cached_len: self.request.prompt.len() + self.tokens.len(),
            max_tokens: self.request.max_tokens,
        }
    }

    /// The permitted servers that are not `busy` with the completion.
    fn options(&self, permitted: &Candidates, busy: &[NodeId]) -> Vec<Candidate> {
        let versions = self.inner.core.models().versions_of(&self.request.model);
        let candidate = |&server: &NodeId| Candidate {
            server,
            failures: self.failures.get(&server).copied().unwrap_or(0),
            version: versions.get(&server).copied().unwrap_or_default(),
            credit: permitted.volunteers.as_ref().and_then(|list| list.credit_of(server)),
        };
        permitted.others.iter().filter(|server| !busy.contains(server)).map(candidate).collect()
    }

    fn list_for(&self, server: NodeId, permitted: Candidates) -> Option<Volunteers> {
        permitted.volunteers.filter(|_| !self.inner.core.invited().has_for(&self.request.model, server))
    }

    /// The best server that is not `busy` with the completion, with the job's list if it is a volunteer.
    pub(super) fn choose(&self, busy: &[NodeId]) -> Option<(NodeId, Option<Volunteers>)> {
        let permitted = self.inner.candidates(&self.request);
        let (home, has_moved) = self
            .inner
            .leases
            .get(self.request.episode)
            .map(|lease| (lease.server, lease.has_moved))
            .unwrap_or_default();
        // An episode that has left a slow volunteer on trial does not go back there.
        let is_due = |server: &NodeId| !has_moved && !busy.contains(server) && !self.failures.contains_key(server);
        let best = || self.servers.choose(&self.options(&permitted, busy), self.demand(), home);
        let server = permitted.first.filter(is_due).or_else(best)?;
        Some((server, self.list_for(server, permitted)))
    }

    pub(super) fn can_move(&self) -> bool {
        self.request.can_move && self.receipts.parts.len() < MOVES_MAX
    }

    /// Begins a move if another server is much faster.
    pub(super) fn review_server(&mut self) {
        let ([attempt], now) = (&self.attempts[..], Instant::now()) else { return };
        // The last move is kept for a server that pauses, and the two before it for leaving a slow one.
        let moves = self.receipts.parts.len();
        let kept = match (attempt.stream.is_held, attempt.begun) {
            (true, _) => 3,
            (false, true) => 1,
            (false, false) => 0,
        };
        let may_move = self.request.can_move && moves + kept < MOVES_MAX;
        if now < self.review_at && !attempt.stream.is_held || !may_move || self.complete().is_some() {
            return;
        }
        self.review_at = now + REVIEW_MIN.max((now - attempt.opened_at) / 4);
        let (from, len, permitted) = (attempt.server, self.tokens.len(), self.inner.candidates(&self.request));
        let (mut options, mut demand) = (self.options(&permitted, &[from]), self.demand());
        if attempt.is_prefilling {
            // An unfinished prefill is weighed here instead of against the remaining tokens.
            let context_len = std::mem::take(&mut demand.cached_len);
            options.retain(|it| {
                self.servers
                    .prefill_time(it.server, context_len)
                    .is_some_and(|time| PREFILL_GAIN * time < now - attempt.opened_at)
            });
        }
        let expected = len.max(EXPECTED_TOKENS_MIN).min(self.request.max_tokens as usize - len);
        let Some(to) = self.servers.faster_than(&attempt.stream, &options, demand, expected, moves < 2) else {
            return;
        };
        tracing::debug!(from = %from.short(), to = %to.short(), tokens = len, "a completion moves to a faster server");
        if !attempt.stream.is_held && self.servers.is_very_slow(from) {
            self.inner.slow_servers.note(from, Slowness::SlowTokens);
        }
        if permitted.first == Some(from) && !attempt.stream.is_held {
            self.inner.leases.note_moved(self.request.episode);
        }
        self.restarts += u32::from(!attempt.begun && !attempt.stream.is_held);
        self.stop(u32::MAX);
        self.destination =
            Some(Destination { reserved: self.servers.count(to), as_volunteer: self.list_for(to, permitted) });
    }

    /// Goes on at the destination of a move, if there is one.
    pub(super) fn arrive(&mut self) {
        if let Some(Destination { reserved, as_volunteer }) = self.destination.take() {
            self.stop = None;
            self.open(reserved.server, as_volunteer);
        }
    }
}
