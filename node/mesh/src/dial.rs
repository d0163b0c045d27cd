//! Attempts to connect: the peers being dialled, the callers that wait for them, and the time of the next attempt.

use libp2p::Multiaddr;
use libp2p::swarm::ConnectionId;
use starling_protocol::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Callers that may wait for one connection; as many as may have a call or a stream in flight, see `Limits`.
const WAITERS_MAX: usize = 192;
/// Limit for identify on a new connection: three round trips of a second, and two lost packets.
const IDENTIFY_LIMIT: Duration = Duration::from_secs(8);
/// Longest an attempt may last: a silent address (4 s), looking the peer up (10 s), the handshakes (16 s), identify.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(40);
/// First and longest pause before a bootstrap node is dialled again.
const BOOTSTRAP_BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));
/// First and longest pause before a peer of a former connection is dialled again.
const PEER_BACKOFF: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(300));
/// The least time between warnings about one unreachable bootstrap node, which callers may dial many times a second.
const WARNING_PAUSE: Duration = Duration::from_secs(60);

/// A connection that ended sooner was closed by a peer that had no room for it.
const BRIEF: Duration = Duration::from_secs(10);

/// A caller that waits for a connection.
pub(crate) type Waiter = oneshot::Sender<Result<(), String>>;

/// The stage of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Dialling the addresses of the book.
    Dialling,
    /// Asking other peers for its addresses, which are dialled next.
    Searching,
    /// Dialling the addresses that other peers gave.
    DiallingFound,
    /// Connected; identify has not told the peer's mesh yet.
    Identifying(Instant),
}

/// One attempt to connect to a peer.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub(crate) stage: Stage,
    pub(crate) started: Instant,
    /// The dial that runs; others, by Kademlia, may run too.
    pub(crate) dial: Option<ConnectionId>,
    pub(crate) dialled: Vec<Multiaddr>,
    /// The addresses of all its dials.
    pub(crate) tried: BTreeSet<Multiaddr>,
    /// Whether it dials from a new port instead of the listening one.
    pub(crate) from_new_port: bool,
    /// Whether it began again because a connection that it had not dialled closed.
    pub(crate) has_restarted: bool,
    /// Addresses tried, each with the cause of its failure, in order.
    pub(crate) failures: Vec<(String, String)>,
    waiters: Vec<Waiter>,
}

impl Attempt {
    /// All addresses tried, with their causes, as one text.
    pub(crate) fn reason(&self) -> String {
        if self.failures.is_empty() {
            return "no address is known, and no connected peer could be asked for one".into();
        }
        let parts: Vec<_> = self.failures.iter().map(|(address, why)| format!("{address}: {why}")).collect();
        parts.join("; ")
    }

    /// The addresses of `addresses` that have not failed yet.
    pub(crate) fn untried(&self, addresses: &[Multiaddr]) -> Vec<Multiaddr> {
        let failed = |a: &Multiaddr| self.failures.iter().any(|(text, _)| *text == a.to_string());
        addresses.iter().filter(|a| !failed(a)).cloned().collect()
    }

    pub(crate) fn add_failure(&mut self, address: String, why: String) {
        if !self.failures.iter().any(|(a, w)| *a == address && *w == why) {
            self.failures.push((address, why));
        }
    }
}

/// The next attempt at a peer, and the pause after it.
#[derive(Clone, Copy, Debug)]
struct Retry {
    at: Instant,
    pause: Duration,
}

/// All attempts, and the peers to try again.
#[derive(Debug, Default)]
pub(crate) struct Dials {
    attempts: BTreeMap<NodeId, Attempt>,
    retries: BTreeMap<NodeId, Retry>,
    bootstrap: BTreeSet<NodeId>,
    /// Unreachable bootstrap nodes, with the time of the last warning about each.
    warned: BTreeMap<NodeId, Instant>,
    /// Connected peers, with the time at which they said who they are.
    connected: BTreeMap<NodeId, Instant>,
}

impl Dials {
    pub(crate) fn new(bootstrap: impl IntoIterator<Item = NodeId>) -> Self {
        Self { bootstrap: bootstrap.into_iter().collect(), ..Self::default() }
    }

    pub(crate) fn bootstrap(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.bootstrap.iter().copied()
    }

    pub(crate) fn add_bootstrap(&mut self, node: NodeId) {
        self.bootstrap.insert(node);
    }

    pub(crate) fn is_bootstrap(&self, node: NodeId) -> bool {
        self.bootstrap.contains(&node)
    }

    /// Whether a failure to reach `node` now deserves a warning, which is then counted as given.
    pub(crate) fn take_warning(&mut self, node: NodeId, now: Instant) -> bool {
        let is_due = self.is_bootstrap(node) && self.warned.get(&node).is_none_or(|last| now >= *last + WARNING_PAUSE);
        if is_due {
            self.warned.insert(node, now);
        }
        is_due
    }

    pub(crate) fn get_mut(&mut self, node: NodeId) -> Option<&mut Attempt> {
        self.attempts.get_mut(&node)
    }

    pub(crate) fn is_dialling(&self, node: NodeId) -> bool {
        self.attempts.contains_key(&node)
    }

    /// Adds a waiter to the attempt that runs for `node`, or begins one: then the caller must dial.
    pub(crate) fn begin(&mut self, node: NodeId, waiter: Option<Waiter>, now: Instant) -> bool {
        let fresh = !self.attempts.contains_key(&node);
        let attempt = self.attempts.entry(node).or_insert_with(|| Attempt {
            stage: Stage::Dialling,
            started: now,
            dial: None,
            dialled: Vec::new(),
            tried: BTreeSet::new(),
            from_new_port: false,
            has_restarted: false,
            failures: Vec::new(),
            waiters: Vec::new(),
        });
        if let Some(waiter) = waiter {
            attempt.waiters.retain(|w| !w.is_closed());
            if attempt.waiters.len() < WAITERS_MAX {
                attempt.waiters.push(waiter);
            } else {
                let _ = waiter.send(Err(format!("{WAITERS_MAX} callers wait for this connection already")));
            }
        }
        fresh
    }

    /// Stops looking for a peer that left the mesh. A bootstrap node is still dialled, at the longest pause: it may come back
    /// and reach nobody by itself.
    pub(crate) fn let_go(&mut self, node: NodeId, now: Instant) {
        self.retries.remove(&node);
        if self.is_bootstrap(node) {
            let pause = BOOTSTRAP_BACKOFF.1;
            self.retries.insert(node, Retry { at: now + pause, pause });
        }
    }

    /// Leaves a peer whose connection closed alone for the longest pause, unless a caller asks for it.
    pub(crate) fn rest(&mut self, node: NodeId, now: Instant) {
        let pause = PEER_BACKOFF.1;
        self.retries.insert(node, Retry { at: now + pause, pause });
    }

    /// Ends the attempt: the peer is connected and of this mesh.
    pub(crate) fn succeed(&mut self, node: NodeId, now: Instant) {
        self.connected.entry(node).or_insert(now);
        self.warned.remove(&node);
        self.retries.entry(node).and_modify(|retry| retry.at = now);
        if let Some(attempt) = self.attempts.remove(&node) {
            attempt.waiters.into_iter().for_each(|w| drop(w.send(Ok(()))));
        }
    }

    /// Notes that the last connection to a peer has closed. After a brief one the peer is left alone for a while, and longer
    /// each time: those for whom a full node has no room would push each other out without end.
    pub(crate) fn on_closed(&mut self, node: NodeId, now: Instant) {
        let Some(since) = self.connected.remove(&node) else { return };
        if now.saturating_duration_since(since) < BRIEF {
            self.back_off(node, now);
        } else if self.retries.get(&node).is_some_and(|retry| retry.at <= now) {
            self.retries.remove(&node);
        }
    }

    /// Returns the pause until `node` is dialled again: twice the last one.
    fn back_off(&mut self, node: NodeId, now: Instant) -> Duration {
        let (first, longest) = if self.is_bootstrap(node) { BOOTSTRAP_BACKOFF } else { PEER_BACKOFF };
        let pause = self.retries.get(&node).map_or(first, |r| (r.pause * 2).min(longest));
        self.retries.insert(node, Retry { at: now + pause, pause });
        pause
    }

    /// Ends an attempt for which no address is left. Returns the cause, and the pause until the next attempt.
    pub(crate) fn fail(&mut self, node: NodeId, now: Instant) -> Option<(String, Duration)> {
        let attempt = self.attempts.remove(&node)?;
        let reason = attempt.reason();
        attempt.waiters.into_iter().for_each(|w| drop(w.send(Err(reason.clone()))));
        let pause = self.back_off(node, now);
        Some((reason, pause))
    }

    /// Tries a peer again soon that answered and had no room for long enough.
    pub(crate) fn hurry(&mut self, node: NodeId, now: Instant) {
        if let Some(retry) = self.retries.get_mut(&node).filter(|retry| retry.pause > PEER_BACKOFF.0) {
            *retry = Retry { at: now + PEER_BACKOFF.0, pause: PEER_BACKOFF.0 };
        }
    }

    /// Whether `node` may be dialled again without a caller that asks for it, after at most the pause `longest`.
    pub(crate) fn is_due(&self, node: NodeId, longest: Duration, now: Instant) -> bool {
        let is_over = |r: &Retry| r.at <= now + r.pause.saturating_sub(longest);
        !self.attempts.contains_key(&node) && self.retries.get(&node).is_none_or(is_over)
    }

    /// Attempts that take too long, with the cause to add.
    pub(crate) fn overdue(&self, now: Instant) -> Vec<(NodeId, &'static str)> {
        let cause = |a: &Attempt| match a.stage {
            Stage::Identifying(since) if now - since > IDENTIFY_LIMIT => {
                Some("connected, and the peer did not identify itself")
            }
            _ if now - a.started > ATTEMPT_LIMIT => Some("gave up after 40 s"),
            _ => None,
        };
        self.attempts.iter().filter_map(|(n, a)| Some((*n, cause(a)?))).collect()
    }

    /// Ends all attempts: the node shuts down.
    pub(crate) fn clear(&mut self) {
        self.attempts.clear();
        self.retries.clear();
        self.connected.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId([1; 32]);

    #[test]
    fn the_reason_lists_every_address_once_and_pauses_grow_to_their_bound() {
        let (mut dials, now) = (Dials::new([NODE]), Instant::now());
        let (waiter, mut answer) = oneshot::channel();
        assert!(dials.begin(NODE, Some(waiter), now));
        assert!(!dials.begin(NODE, None, now), "runs already");
        let attempt = dials.get_mut(NODE).unwrap();
        attempt.add_failure("/ip4/1.2.3.4/tcp/1".into(), "refused".into());
        attempt.add_failure("/ip4/1.2.3.4/tcp/1".into(), "refused".into());
        attempt.add_failure("/ip4/1.2.3.4/tcp/2".into(), "timeout".into());
        let (reason, mut pause) = dials.fail(NODE, now).unwrap();
        assert_eq!(reason, "/ip4/1.2.3.4/tcp/1: refused; /ip4/1.2.3.4/tcp/2: timeout");
        assert_eq!(answer.try_recv().unwrap().unwrap_err(), reason);
        assert!(!dials.is_due(NODE, Duration::MAX, now));
        assert!(dials.is_due(NODE, Duration::MAX, now + pause));
        for _ in 0..20 {
            dials.begin(NODE, None, now);
            let next = dials.fail(NODE, now).unwrap().1;
            assert!(next >= pause);
            pause = next;
        }
        assert_eq!(pause, BOOTSTRAP_BACKOFF.1);
        let second = Duration::from_secs(1);
        assert!(
            !dials.is_due(NODE, second, now) && dials.is_due(NODE, second, now + second),
            "a pause may be shortened"
        );
        dials.succeed(NODE, now);
        dials.on_closed(NODE, now + BRIEF);
        assert!(dials.is_due(NODE, Duration::MAX, now), "it was connected for long enough");
    }

    #[test]
    fn a_peer_without_room_is_left_alone_for_longer_each_time() {
        let (mut dials, mut now) = (Dials::new([NODE]), Instant::now());
        for pause in [BOOTSTRAP_BACKOFF.0, BOOTSTRAP_BACKOFF.0 * 2, BOOTSTRAP_BACKOFF.0 * 4] {
            dials.begin(NODE, None, now);
            dials.succeed(NODE, now);
            now += BRIEF / 2;
            dials.on_closed(NODE, now);
            assert!(
                !dials.is_due(NODE, Duration::MAX, now + pause / 2) && dials.is_due(NODE, Duration::MAX, now + pause)
            );
            now += pause;
        }
    }

    #[test]
    fn a_bootstrap_node_that_took_leave_is_dialled_now_and_then() {
        let (mut dials, now) = (Dials::new([NODE]), Instant::now());
        dials.let_go(NODE, now);
        assert!(!dials.is_due(NODE, Duration::MAX, now + BOOTSTRAP_BACKOFF.1 / 2));
        assert!(
            dials.is_due(NODE, Duration::MAX, now + BOOTSTRAP_BACKOFF.1),
            "it may be back and reach nobody by itself"
        );
    }

    #[test]
    fn an_unreachable_bootstrap_node_causes_one_warning_a_minute() {
        let (mut dials, now) = (Dials::new([NODE]), Instant::now());
        let warned: Vec<_> = (0..130).filter(|s| dials.take_warning(NODE, now + Duration::from_secs(*s))).collect();
        assert_eq!(warned, [0, 60, 120]);
        let later = now + Duration::from_secs(130);
        dials.succeed(NODE, later);
        assert!(dials.take_warning(NODE, later), "a new outage is reported at once");
        assert!(!dials.take_warning(NodeId([2; 32]), later), "other peers come and go");
    }

    #[test]
    fn an_attempt_that_hangs_is_overdue_with_a_cause() {
        let (mut dials, now) = (Dials::new([]), Instant::now());
        dials.begin(NODE, None, now);
        assert!(dials.overdue(now + IDENTIFY_LIMIT * 2).is_empty());
        dials.get_mut(NODE).unwrap().stage = Stage::Identifying(now);
        assert!(dials.overdue(now + IDENTIFY_LIMIT * 2)[0].1.contains("did not identify itself"));
    }
}
