//! SWIM: claims in; claims, events and targets out. Every time is measured from this node's start.
//!
//! Das, Gupta, Motivala, "SWIM: Scalable Weakly-consistent Infection-style Process Group Membership Protocol", DSN
//! 2002, with Lifeguard's changes (see `health`).

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashMap;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use starling_protocol::record::SignedRecord;
use starling_protocol::{NodeId, Timestamp};

use crate::directory::Directory;
use crate::health::{Health, Suspicion};
use crate::oddities::{Apart, Oddities};
use crate::records::{SharedRecords, VerifiedRecord};
use crate::state::Version;
use crate::subjects::Subjects;
use crate::table::{Row, Table};
use crate::wire::{News, Rows};

/// Largest lead of a claim's incarnation over this node's clock. Claims further ahead are ignored: else one false claim
/// could bar a node for good.
const AHEAD_MAX: Duration = Duration::from_secs(24 * 3600);
/// Most nodes that are probed out of turn because a table differs; further ones come up when tables are compared again.
const DOUBTED_MAX: usize = 64;
/// Joins a second that are answered with the whole table: at 10,000 nodes 20 a second are 10 MB/s.
const JOINS_PER_S: f64 = 20.0;
const JOINS_BURST: f64 = 50.0;

/// One probe in so many goes to any member: then no few nodes can hide that another one died. In a minute, with the
/// usual period, and the only one for which a steady mesh dials.
const ANYONE_EVERY: u64 = 128;

/// A node came or went, in this node's view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberEvent {
    /// The node answers.
    Joined(NodeId),
    /// The node left, or no member reached it for the suspicion time.
    Left(NodeId),
}

/// The mesh's members in this node's view.
#[derive(Debug)]
pub struct Swim {
    pub(crate) node: NodeId,
    /// Start of this run, by the clock as it is now.
    started: Timestamp,
    suspicion: Duration,
    /// The states and records of all known nodes.
    pub table: Table,
    health: Health,
    rng: ChaCha8Rng,
    /// Places of rows with tellings left, the newest news first.
    queue: VecDeque<u32>,
    /// Suspicions by place. The map is never iterated, so its order does not matter.
    suspicions: HashMap<u32, Suspicion>,
    /// Times at which suspicions are due for a look, in milliseconds since the start: each at or before its deadline.
    deadlines: BinaryHeap<Reverse<(u64, u32)>>,
    /// Live members in the order of probing, and some that died meanwhile.
    order: Vec<u32>,
    next: usize,
    subjects: Subjects,
    /// Number of probes so far of members whose turn it was.
    turns: u64,
    doubted: VecDeque<NodeId>,
    joins: (f64, Duration),
    events: Vec<MemberEvent>,
    oddities: Oddities,
    leaving: bool,
}

impl Swim {
    /// A mesh of `node` alone, which starts at `started`. `suspicion` is the shortest time in which a suspect of a
    /// small mesh can object. Up to `subjects` members are probed in turn. `shared` holds records that other nodes of
    /// this process use too.
    #[must_use]
    pub fn new(
        node: NodeId,
        started: Timestamp,
        suspicion: Duration,
        seed: u64,
        subjects: usize,
        shared: Option<&SharedRecords>,
    ) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let version = Version::alive(started.0.max(1));
        let key = rng.random();
        let directory = shared.map_or_else(|| Arc::new(Directory::new(key)), SharedRecords::directory);
        let table = Table::of(node, version, directory);
        Self {
            node,
            started,
            suspicion,
            subjects: Subjects::new(&table, node, subjects),
            table,
            health: Health::default(),
            rng,
            queue: VecDeque::new(),
            suspicions: HashMap::new(),
            deadlines: BinaryHeap::new(),
            order: Vec::new(),
            next: 0,
            turns: 0,
            doubted: VecDeque::new(),
            joins: (JOINS_BURST, Duration::ZERO),
            events: Vec::new(),
            oddities: Oddities::default(),
            leaving: false,
        }
    }

    /// Takes the wall clock's time. The clock may have been wrong when this node started, so that other nodes ignored
    /// this one, or it them, until somebody set it right. A clock that goes wrong later changes nothing.
    pub fn set_clock(&mut self, now: Duration, wall: Timestamp) {
        let started = Timestamp(wall.0.saturating_sub(millis(now)));
        if started > self.started + AHEAD_MAX {
            self.started = started;
            self.oddities.forget_clocks();
            return;
        }
        let Some(at) = self.table.find(self.node).filter(|_| !self.leaving) else { return };
        let own = self.table.row(at).version.incarnation();
        if own > (wall + AHEAD_MAX).0 && self.oddities.apart(now).is_some_and(|apart| apart.ahead) {
            // All others refuse this incarnation while it lies ahead of their time.
            self.started = started;
            self.table.set_version(at, Version::alive(wall.0.max(1)), seconds(now));
            self.tell(at);
            self.oddities.forget_clocks();
        }
    }
    /// The highest incarnation that is believed now.
    fn latest(&self, now: Duration) -> u64 {
        (self.started + now + AHEAD_MAX).0
    }
    /// Peers whose clock was more than a day from this node's within the last minute: one side ignores the other.
    #[must_use]
    pub fn clocks_apart(&self, now: Duration) -> Option<Apart> {
        self.oddities.apart(now)
    }
    /// Whether another process runs with this node's identity: peers take each for the other, and reach neither for
    /// long.
    #[must_use]
    pub fn has_twin(&self, now: Duration) -> bool {
        self.oddities.has_twin(now)
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.table.get(self.node).map_or(0, |r| r.version.incarnation())
    }
    /// This node's random generator, for choices of the caller.
    pub fn rng(&mut self) -> &mut ChaCha8Rng {
        &mut self.rng
    }
    /// Nodes that came or went since the last call.
    pub fn drain_events(&mut self) -> Vec<MemberEvent> {
        std::mem::take(&mut self.events)
    }
    /// Whether there is news to spread.
    #[must_use]
    pub fn has_news(&self) -> bool {
        !self.queue.is_empty()
    }
    /// Records that this node is slow: its missing answers then say little about others.
    pub fn note_slow(&mut self) {
        self.health.worse(1);
    }
    /// Factor for the time limits of this node's own probes.
    #[must_use]
    pub fn patience(&self) -> u32 {
        self.health.multiplier()
    }

    /// Whether exactly this record is known already.
    #[must_use]
    pub fn knows(&self, signed: &SignedRecord) -> bool {
        self.table.record(signed.signature.signer).is_some_and(|k| k.signed == *signed)
    }
    /// Takes a verified record. Returns `false` when an equal or newer one is known, or there is no room.
    pub fn take(&mut self, now: Duration, known: Arc<VerifiedRecord>) -> bool {
        self.table.take(known, seconds(now))
    }
    /// Number of messages that a change goes into: ln n spreads it to all but about e⁻³ of a node, and comparing tables
    /// does the rest.
    fn tellings(&self) -> u8 {
        let n = self.table.live() as f64 + 1.0;
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "ln of at most 32,769 is 11")]
        let ln = n.ln().ceil() as u8;
        ln + 3
    }
    fn tell(&mut self, at: usize) {
        let times = self.tellings();
        if std::mem::replace(self.table.row_mut_tellings(at), times) == 0 {
            self.queue.push_front(place(at));
        }
    }

    /// News for `peer`. First comes a claim against the peer itself, so that it may object at once, or this node's time
    /// if the peer's is too far ahead; then at most `limit` changes, the newest first.
    pub fn news_for(&mut self, peer: NodeId, limit: usize) -> News {
        let mut reported = Vec::with_capacity(limit.min(self.queue.len()) + 1);
        if let Some(at) = self.table.find(peer) {
            let version = self.table.row(at).version;
            if version != version.settled() || !version.lives() {
                reported.push(place(at));
            }
        }
        for _ in 0..self.queue.len().min(limit) {
            let Some(slot) = self.queue.pop_front() else { break };
            if self.table.present(slot as usize).is_none() {
                continue; // replaced in a full table
            }
            let tellings = self.table.row_mut_tellings(slot as usize);
            *tellings = tellings.saturating_sub(1);
            if *tellings > 0 {
                self.queue.push_back(slot);
            }
            reported.push(slot);
        }
        let mut news = self.claims(&reported);
        if let Some(at) = self.oddities.ahead_since(peer) {
            // The claim is below the peer's incarnation, so it only shows the peer the difference between the clocks.
            news.claims.push(peer, Version::alive((self.started + at).0));
        }
        news
    }

    /// Claims about the nodes at these places.
    fn claims(&self, reported: &[u32]) -> News {
        let mut news = News { incarnation: self.incarnation(), ..News::default() };
        let places = self.table.places();
        for (i, slot) in reported.iter().enumerate() {
            let version = self.table.row(*slot as usize).version;
            news.claims.push(places.node(*slot as usize), version);
            if version.is_suspect()
                && let Some(suspicion) = self.suspicions.get(slot)
            {
                suspicion.accusers().iter().for_each(|a| news.accusers.push(i, places.node(*a as usize)));
            }
        }
        news
    }

    /// Takes news from a node, which is alive then.
    pub fn hear(&mut self, now: Duration, from: NodeId, news: &News) {
        self.hear_alive(now, from, news.incarnation);
        let found = self.table.find_all(news.claims.iter().map(|(node, _)| node), news.claims.len());
        // Accusers come in the order of their suspects; those out of order are ignored.
        let mut accusers = news.accusers.iter().peekable();
        for (i, ((node, version), at)) in news.claims.iter().zip(found).enumerate() {
            let mut accused = false;
            while let Some((_, accuser)) = accusers.next_if(|(claim, _)| *claim == i) {
                if version.is_suspect() {
                    self.apply(now, (node, at), version, accuser, false);
                    accused = true;
                }
            }
            if !accused {
                self.apply(now, (node, at), version, from, false);
            }
        }
    }

    /// Takes a sign of life from a node.
    pub(crate) fn hear_alive(&mut self, now: Duration, node: NodeId, incarnation: u64) {
        if incarnation > self.latest(now) {
            self.oddities.note_apart(now, node, apart_ms(self.started + now, incarnation));
        }
        self.apply(now, (node, None), Version::alive(incarnation), node, false);
    }

    /// Takes rows of another node's table. They may be old, so a row that calls a node dead is a reason to ask that
    /// node, not to believe it. Otherwise both sides of a healed partition would believe each other that they are all
    /// dead. Returns the place of each node, if it has one.
    pub(crate) fn hear_rows(&mut self, now: Duration, rows: &Rows) -> Vec<Option<usize>> {
        let mut found = self.table.find_all(rows.iter().map(|(node, ..)| node), rows.len());
        for ((node, version, _), at) in rows.iter().zip(&mut found) {
            self.apply(now, (node, *at), version.settled(), node, true);
            *at = at.or_else(|| self.table.find(node));
        }
        found
    }

    /// Takes a claim about a node, with its place if that is known.
    fn apply(
        &mut self,
        now: Duration,
        (node, found): (NodeId, Option<usize>),
        version: Version,
        accuser: NodeId,
        second_hand: bool,
    ) {
        if version.incarnation() > self.latest(now) {
            tracing::debug!(node = %node.short(), incarnation = version.incarnation(), "claim from the future");
            return;
        }
        if node == self.node {
            return self.defend(now, version, accuser);
        }
        let Some(at) = found.or_else(|| self.table.find(node)) else {
            return self.meet(now, node, version, accuser, second_hand);
        };
        let known = self.table.row(at).version;
        if version < known {
            return;
        }
        if version == known {
            // Other nodes know the change too, so it needs fewer tellings (feedback, Demers et al., PODC 1987, §1.4).
            let tellings = self.table.row_mut_tellings(at);
            *tellings = (*tellings).min(tellings.saturating_sub(1).max(1));
            if version.is_suspect() && !self.table.row(at).convicted {
                self.confirm(now, at, accuser);
            }
            return;
        }
        if second_hand && known.lives() && !version.lives() && !version.has_left() {
            if self.doubted.len() < DOUBTED_MAX && !self.doubted.contains(&node) {
                self.doubted.push_back(node);
            }
            return;
        }
        self.turn(now, at, version, accuser);
        if !second_hand {
            self.tell(at);
        }
    }

    /// Adds an accuser to a suspicion.
    fn confirm(&mut self, now: Duration, at: usize, accuser: NodeId) {
        let (now_ms, accuser) = (millis(now), self.table.find(accuser).map(place));
        let (Some(suspicion), Some(accuser)) = (self.suspicions.get_mut(&place(at)), accuser) else { return };
        if !suspicion.confirm(accuser) {
            return;
        }
        if suspicion.earliest_ms() <= now_ms {
            self.deadlines.push(Reverse((suspicion.deadline_ms, place(at)))); // it was looked at, and put off for longer
        }
        let convicted = suspicion.is_convicted();
        self.table.set_convicted(at, convicted);
        self.tell(at);
    }

    /// Adds a node that was unknown.
    fn meet(&mut self, now: Duration, node: NodeId, version: Version, accuser: NodeId, second_hand: bool) {
        let now_s = seconds(now);
        let Some(at) = self.table.insert(node, version.settled(), now_s) else {
            tracing::debug!(node = %node.short(), "not taken into the full table of members");
            return;
        };
        if version.lives() {
            self.welcome(at);
        }
        if version.is_suspect() {
            self.turn(now, at, version, accuser);
        }
        if !second_hand {
            self.tell(at);
        }
    }

    fn welcome(&mut self, at: usize) {
        self.events.push(MemberEvent::Joined(self.table.node(at)));
        if self.table.set_ordered(at, true) {
            return;
        }
        // The place in the order is random, so that not all members probe a new node at the same time.
        self.order.push(place(at));
        let last = self.order.len() - 1;
        let other = self.rng.random_range(0..=last);
        self.order.swap(last, other);
    }

    /// Moves a row to a later version, with its consequences.
    fn turn(&mut self, now: Duration, at: usize, version: Version, accuser: NodeId) {
        let (known, now_s) = (self.table.row(at).version, seconds(now));
        self.table.set_version(at, version, now_s);
        if version.is_suspect() {
            let accuser = self.table.find(accuser).map(place);
            let suspicion = Suspicion::new(millis(now), self.suspicion, self.table.live(), accuser);
            self.deadlines.push(Reverse((suspicion.earliest_ms(), place(at))));
            self.table.set_convicted(at, suspicion.is_convicted());
            self.suspicions.insert(place(at), suspicion);
        } else if known.is_suspect() {
            self.suspicions.remove(&place(at));
        }
        match (known.lives(), version.lives()) {
            (false, true) => self.welcome(at),
            (true, false) => self.events.push(MemberEvent::Left(self.table.node(at))),
            _ => {}
        }
    }

    /// Takes a claim about this node itself. If it is worse than the truth, a higher incarnation contradicts it.
    fn defend(&mut self, now: Duration, version: Version, accuser: NodeId) {
        let Some(at) = self.table.find(self.node) else { return };
        let own = self.table.row(at).version;
        let is_alive = version.lives() && !version.is_suspect();
        let believed = version.incarnation().saturating_add(u64::try_from(AHEAD_MAX.as_millis()).unwrap_or(u64::MAX));
        if is_alive && own.incarnation() > believed {
            self.oddities.note_apart(now, accuser, apart_ms(self.started + now, version.incarnation()));
        }
        if version <= own || self.leaving {
            return;
        }
        if is_alive {
            self.oddities.note_outbid(now);
        }
        if version.lives() {
            tracing::debug!(incarnation = version.incarnation(), "suspected by mistake");
        } else {
            tracing::warn!(incarnation = version.incarnation(), "declared dead by mistake, rejoining");
        }
        if version != version.settled() {
            self.health.worse(1); // others found this node slow
        }
        let now_s = seconds(now);
        self.table.set_version(at, Version::alive(version.incarnation() + 1), now_s);
        self.tell(at);
    }

    /// Time at which the next suspicion is due for a look.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        let Reverse((at_ms, _)) = self.deadlines.peek()?;
        Some(Duration::from_millis(*at_ms))
    }

    /// Declares suspects dead that did not object in time. `grace` is the further time that a distant one has.
    pub fn expire(&mut self, now: Duration, grace: impl Fn(NodeId) -> Duration) {
        let now_ms = millis(now);
        while let Some(Reverse((at_ms, slot))) = self.deadlines.peek().copied() {
            if at_ms > now_ms {
                return;
            }
            self.deadlines.pop();
            // A suspicion that is over needs no look, and a younger one has an entry of its own.
            let Some(suspicion) = self.suspicions.get(&slot).filter(|s| s.earliest_ms() <= at_ms) else { continue };
            let deadline_ms = suspicion.deadline_ms + millis(grace(self.table.node(slot as usize)));
            if deadline_ms > now_ms {
                self.deadlines.push(Reverse((deadline_ms, slot)));
                continue;
            }
            let version = self.table.row(slot as usize).version.dead();
            self.turn(now, slot as usize, version, self.node);
            self.tell(slot as usize);
        }
    }

    /// The next node to probe: a doubted one, or the next subject in the order, which is drawn anew after each round.
    pub fn next_target(&mut self) -> Option<(NodeId, Version)> {
        while let Some(node) = self.doubted.pop_front() {
            if let Some(row) = self.table.get(node).filter(|r| r.version.lives()) {
                return Some((node, row.version));
            }
        }
        while !self.order.is_empty() {
            if self.next >= self.order.len() {
                self.next = 0;
                for i in (1..self.order.len()).rev() {
                    let other = self.rng.random_range(0..=i);
                    self.order.swap(i, other);
                }
            }
            if self.next == 0 || self.subjects.are_outgrown(self.order.len()) {
                self.subjects.choose(&self.table, &self.order);
            }
            let at = self.order[self.next] as usize;
            let lives = self.table.present(at).filter(|r| r.version.lives()).map(|r| (self.table.node(at), r.version));
            let Some(target) = lives.filter(|(node, _)| *node != self.node) else {
                self.table.set_ordered(at, false);
                self.order.swap_remove(self.next);
                continue;
            };
            let is_due = self.is_due(at);
            self.next += 1;
            if is_due {
                self.turns += 1;
                return Some(target);
            }
        }
        None
    }
    /// Whether a member is probed when its turn comes in the order.
    fn is_due(&self, at: usize) -> bool {
        self.subjects.has(&self.table, at) || (self.turns + 1).is_multiple_of(ANYONE_EVERY)
    }
    /// The node that is most likely probed next.
    #[must_use]
    pub fn upcoming(&self) -> Option<NodeId> {
        let rest = self.order.get(self.next..)?.iter().map(|at| *at as usize);
        let lives = |at: &usize| self.table.present(*at).is_some_and(|r| r.version.lives());
        rest.filter(lives).find(|at| self.is_due(*at)).map(|at| self.table.node(at))
    }
    /// Up to `many` members who probe `target` in turn, besides this node; `None` where everyone does.
    #[must_use]
    pub fn observers(&self, target: NodeId, many: usize) -> Option<Vec<NodeId>> {
        self.subjects.observers(&self.table, &self.order, self.table.find(target)?, many)
    }
    /// Members to stay connected to: those who probe this node in turn, and those whom it probes. Empty where everyone
    /// probes everyone.
    #[must_use]
    pub fn neighbours(&self) -> Vec<NodeId> {
        let mut near = self.observers(self.node, self.subjects.most).unwrap_or_default();
        if !near.is_empty() {
            let subjects = self.order.iter().map(|at| *at as usize).filter(|at| self.subjects.has(&self.table, *at));
            near.extend(subjects.map(|at| self.table.node(at)));
        }
        near
    }
    /// Whether nodes wait to be probed out of turn.
    #[must_use]
    pub fn has_doubts(&self) -> bool {
        !self.doubted.is_empty()
    }

    /// Up to `want` different live members other than `except`, drawn evenly.
    pub fn some_live(&mut self, want: usize, except: NodeId) -> Vec<NodeId> {
        let mut chosen = Vec::with_capacity(want);
        for _ in 0..(4 * want + 4) {
            if chosen.len() == want || self.order.is_empty() {
                break;
            }
            let at = self.order[self.rng.random_range(0..self.order.len())] as usize;
            if self.table.present(at).is_some_and(|r| r.version.lives()) {
                let node = self.table.node(at);
                if node != except && !chosen.contains(&node) {
                    chosen.push(node);
                }
            }
        }
        chosen
    }

    /// A random node that was declared dead: it may only have been cut off.
    pub fn some_dead(&mut self) -> Option<NodeId> {
        if self.table.live() == self.table.len() {
            return None;
        }
        let dead = |r: &Row| !r.version.lives() && !r.version.has_left() && r.version.incarnation() > 0;
        self.table.some_row(|rows| self.rng.random_range(0..rows), dead)
    }

    /// Takes the result of a probe of `target`, whose version was `version` then. `silent_relays` were asked for help
    /// and did not answer.
    pub fn probed(&mut self, now: Duration, target: NodeId, version: Version, answered: bool, silent_relays: u32) {
        if answered {
            return self.health.better();
        }
        self.health.worse(silent_relays);
        let Some(row) = self.table.get(target) else { return };
        if row.version.settled() == version.settled() {
            self.apply(now, (target, None), row.version.max(version.suspect()), self.node, false);
        }
    }

    /// Whether one more node may get the whole table now.
    pub(crate) fn admits_join(&mut self, now: Duration) -> bool {
        let refill = now.saturating_sub(self.joins.1).as_secs_f64() * JOINS_PER_S;
        self.joins = ((self.joins.0 + refill).min(JOINS_BURST), now);
        let admits = self.joins.0 >= 1.0;
        if admits {
            self.joins.0 -= 1.0;
        }
        admits
    }

    /// Leaves the mesh: from now on this node's news says so.
    pub fn leave(&mut self, now: Duration) {
        self.leaving = true;
        if let Some(at) = self.table.find(self.node) {
            let (version, now_s) = (self.table.row(at).version.left(), seconds(now));
            self.table.set_version(at, version, now_s);
            self.tell(at);
        }
    }
}

fn seconds(since_start: Duration) -> u32 {
    u32::try_from(since_start.as_secs()).unwrap_or(u32::MAX)
}

fn millis(since_start: Duration) -> u64 {
    u64::try_from(since_start.as_millis()).unwrap_or(u64::MAX)
}

fn place(at: usize) -> u32 {
    u32::try_from(at).unwrap_or(u32::MAX) // below `ROWS_MAX`
}

/// Milliseconds by which `own` is ahead of `other`.
fn apart_ms(own: Timestamp, other: u64) -> i64 {
    let by = i64::try_from(own.0.abs_diff(other)).unwrap_or(i64::MAX);
    if own.0 < other { -by } else { by }
}
