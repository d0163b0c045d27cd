//! Which server has which part of one step. Each part is in the step's gradient exactly once.

use super::team::LONG_STEP_S;
use crate::ids::NodeId;
use crate::planted::{self, Bug};
use std::collections::BTreeMap;
use std::time::Duration;

/// A contributor is given up once it has taken so many times as long as expected.
const LATE_FACTOR: f64 = 3.0;
/// Added to every deadline, for round trips and for a sampler that has to go to sleep first.
const GRACE_S: f64 = 5.0;

/// What a part asks of a server.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct PartShape {
    /// The work, in tokens that go through a forward and a backward pass.
    pub cost: f64,
    /// The computed tokens of its longest sample.
    pub longest_tokens: u64,
    /// The number of former versions that its volunteers' tokens are checked against.
    pub former_versions: u32,
    /// Whether only the leader may compute it.
    pub is_local: bool,
}

/// What a contributor's trainer can take.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Ability {
    /// The computed tokens of the longest sample that fits into its memory.
    pub longest_tokens: u64,
    /// The number of consecutive former versions that it has loaded.
    pub former_versions: u32,
}

/// An amount of work and the time that it took. Their sums weigh each measurement by its size.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Throughput {
    /// As [`PartShape::cost`].
    pub cost: f64,
    /// The time.
    pub seconds: f64,
}

impl Throughput {
    pub(super) fn seconds_for(self, cost: f64) -> f64 {
        cost * self.seconds.max(1e-6) / self.cost.max(1e-6)
    }

    /// These measurements at half their weight, with a `newer` one.
    pub(super) fn followed_by(self, newer: Self) -> Self {
        Self { cost: self.cost / 2.0 + newer.cost, seconds: self.seconds / 2.0 + newer.seconds }
    }
}

/// What the leader expects of a server.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Pace {
    /// Its speed on parts.
    pub throughput: Throughput,
    /// The time to fetch its sum; 0 for the leader.
    pub transfer_s: f64,
    /// Whether these were measured in a shared step, and are no estimates.
    pub is_measured: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PartState {
    Open,
    /// The server computes it, or has it in a sum that the leader has not added yet.
    Held(NodeId),
    /// It is in the leader's gradient.
    Added,
}

#[derive(Debug)]
struct Worker {
    before: Pace,
    ability: Ability,
    /// When it got its first part.
    begun_s: Option<f64>,
    /// When it finished its last part, or got its first one.
    heard_s: f64,
    computed_cost: f64,
    cost_under_way: f64,
}

impl Worker {
    fn new(before: Pace, ability: Ability) -> Self {
        Self { before, ability, begun_s: None, heard_s: 0.0, computed_cost: 0.0, cost_under_way: 0.0 }
    }

    fn of_this_step(&self) -> Throughput {
        Throughput { cost: self.computed_cost, seconds: self.begun_s.map_or(0.0, |begun_s| self.heard_s - begun_s) }
    }

    fn seconds_for(&self, cost: f64) -> f64 {
        self.before.throughput.followed_by(self.of_this_step()).seconds_for(cost)
    }

    /// When its sum would be with the leader if it got no further part.
    fn done_at(&self, now_s: f64) -> f64 {
        now_s.max(self.heard_s + self.seconds_for(self.cost_under_way)) + self.before.transfer_s
    }
}

/// The parts of one step. Times are seconds since the step began.
#[derive(Debug)]
pub struct PartTable {
    leader: NodeId,
    parts: Vec<(PartShape, PartState)>,
    /// The servers that take parts now.
    workers: BTreeMap<NodeId, Worker>,
}

impl PartTable {
    /// All parts are open, and only the leader takes any.
    #[must_use]
    pub fn new(parts: impl IntoIterator<Item = PartShape>, leader: NodeId, pace: Pace) -> Self {
        let takes_all = Ability { longest_tokens: u64::MAX, former_versions: u32::MAX };
        let parts = parts.into_iter().map(|shape| (shape, PartState::Open)).collect();
        Self { leader, parts, workers: [(leader, Worker::new(pace, takes_all))].into() }
    }

    /// Adds a contributor that has loaded the step's adapters.
    pub fn join(&mut self, server: NodeId, pace: Pace, ability: Ability) {
        self.workers.insert(server, Worker::new(pace, ability));
    }

    /// Gives `server` the longest open part that it can take, unless that would delay the step. The leader first takes
    /// the parts that no contributor can.
    pub fn assign(&mut self, server: NodeId, now_s: f64) -> Option<usize> {
        let worker = self.workers.get(&server)?;
        let is_leader = server == self.leader;
        // One part shows the speed of a server and of its uplink, and costs little if its sum does not come in time.
        // A long step would cost more if it waited for that measurement.
        if !is_leader && !worker.before.is_measured && worker.begun_s.is_some() && self.whole_step_s() <= LONG_STEP_S {
            return None;
        }
        let others_done_s = self.done_without(server, now_s);
        let is_in_time = |shape: &PartShape| {
            let done_at = |worker: &Worker| worker.done_at(now_s) + worker.seconds_for(shape.cost);
            let others = self.workers.iter().filter(|(other, _)| **other != server && self.can_take(**other, shape));
            let soonest_other_s = others.map(|(_, other)| done_at(other)).fold(f64::INFINITY, f64::min);
            done_at(worker) <= others_done_s.max(soonest_other_s)
        };
        let is_shared = |shape: &PartShape| self.workers.keys().any(|it| *it != server && self.can_take(*it, shape));
        let (index, shape) = self
            .open()
            .filter(|(_, shape)| is_leader || self.can_take(server, shape) && is_in_time(shape))
            .min_by(|(_, a), (_, b)| is_shared(a).cmp(&is_shared(b)).then(b.cost.total_cmp(&a.cost)))?;
        self.parts[index].1 = PartState::Held(server);
        let worker = self.workers.get_mut(&server)?;
        if worker.cost_under_way == 0.0 {
            // The time in which the leader had nothing to do says nothing about its speed.
            worker.begun_s = Some(now_s - worker.of_this_step().seconds);
            worker.heard_s = now_s;
        }
        worker.cost_under_way += shape.cost;
        Some(index)
    }

    /// How long `server` may take from now for the parts that it has under way. An unmeasured server gets the time in
    /// which the leader would compute the whole step.
    #[must_use]
    pub fn patience(&self, server: NodeId) -> Duration {
        let Some(worker) = self.workers.get(&server) else { return Duration::ZERO };
        let least_s = if worker.before.is_measured { 0.0 } else { self.whole_step_s() };
        seconds((LATE_FACTOR * worker.seconds_for(worker.cost_under_way)).max(least_s) + GRACE_S)
    }

    /// Whether the leader should compute the parts of `server` itself, because it has been idle for as long as all missing
    /// parts would take it. It cannot begin sooner and take the first result, since a sum cannot be divided.
    #[must_use]
    pub fn is_overdue(&self, server: NodeId, now_s: f64) -> bool {
        let leader = &self.workers[&self.leader];
        let holds_parts = |node| self.parts.iter().any(|(_, state)| *state == PartState::Held(node));
        let missing = self.parts.iter().filter(|(_, state)| *state != PartState::Added);
        let alone_s = leader.seconds_for(missing.map(|(shape, _)| shape.cost).sum());
        holds_parts(server) && !holds_parts(self.leader) && now_s - leader.heard_s > alone_s.max(GRACE_S)
    }

    /// Notes that `server` has computed a part. The leader's own parts are in its gradient at once.
    pub fn note_computed(&mut self, server: NodeId, part: usize, now_s: f64) {
        let (shape, state) = &mut self.parts[part];
        let Some(worker) = self.workers.get_mut(&server).filter(|_| *state == PartState::Held(server)) else { return };
        worker.computed_cost += shape.cost;
        worker.cost_under_way = (worker.cost_under_way - shape.cost).max(0.0);
        worker.heard_s = now_s;
        if server == self.leader {
            *state = PartState::Added;
        }
    }

    /// What `server` has computed in this step, and in what time.
    #[must_use]
    pub fn throughput(&self, server: NodeId) -> Throughput {
        self.workers.get(&server).map(Worker::of_this_step).unwrap_or_default()
    }

    /// Notes that a contributor takes no further part, as its sum is being fetched.
    pub fn close(&mut self, server: NodeId) {
        self.workers.retain(|other, _| *other != server || *other == self.leader);
    }

    /// Notes that the leader has added the sum of all parts that `server` holds.
    pub fn note_added(&mut self, server: NodeId) {
        let added = if planted::has(Bug::RepeatAddedParts) { PartState::Open } else { PartState::Added };
        self.held_by(server).for_each(|(_, state)| *state = added);
    }

    /// Opens all parts of a contributor again, whose sum must never be added. With `keeps_local` only the leader takes
    /// them, so that it finds out whether the parts or the server were at fault.
    pub fn note_lost(&mut self, server: NodeId, keeps_local: bool) {
        self.close(server);
        for (shape, state) in self.held_by(server) {
            shape.is_local |= keeps_local;
            *state = if planted::has(Bug::DropLostParts) { PartState::Added } else { PartState::Open };
        }
    }

    /// Whether every part is in the leader's gradient.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.parts.iter().all(|(_, state)| *state == PartState::Added)
    }

    fn whole_step_s(&self) -> f64 {
        self.workers[&self.leader].seconds_for(self.parts.iter().map(|(shape, _)| shape.cost).sum())
    }

    fn open(&self) -> impl Iterator<Item = (usize, PartShape)> {
        let indexed = self.parts.iter().enumerate();
        indexed.filter_map(|(index, (shape, state))| (*state == PartState::Open).then_some((index, *shape)))
    }

    fn held_by(&mut self, server: NodeId) -> impl Iterator<Item = &mut (PartShape, PartState)> {
        self.parts.iter_mut().filter(move |(_, state)| *state == PartState::Held(server))
    }

    fn can_take(&self, server: NodeId, shape: &PartShape) -> bool {
        let Ability { longest_tokens, former_versions } = self.workers[&server].ability;
        server == self.leader
            || !shape.is_local && shape.longest_tokens <= longest_tokens && shape.former_versions <= former_versions
    }

    /// When the other servers would have computed and sent all open parts, if those could be divided at will.
    fn done_without(&self, server: NodeId, now_s: f64) -> f64 {
        let others = self.workers.iter().filter(|(other, _)| **other != server);
        let mut free: Vec<(f64, f64)> = others.map(|(_, it)| (it.done_at(now_s), 1.0 / it.seconds_for(1.0))).collect();
        free.sort_by(|a, b| a.0.total_cmp(&b.0));
        let mut work: f64 = self.open().map(|(_, shape)| shape.cost).sum();
        let (mut speed, mut done_s) = (0.0, f64::INFINITY);
        for (free_s, own_speed) in free {
            if free_s < done_s {
                work += own_speed * free_s;
                speed += own_speed;
                done_s = work / speed;
            }
        }
        done_s
    }
}

impl Pace {
    /// How long the leader waits for this server's sum; `None` before one was measured.
    #[must_use]
    pub fn transfer_patience(&self) -> Option<Duration> {
        self.is_measured.then(|| seconds(LATE_FACTOR * self.transfer_s + GRACE_S))
    }
}

/// A day is beyond any step, and can still be added to an instant.
fn seconds(seconds: f64) -> Duration {
    Duration::from_secs_f64(seconds.min(86_400.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: NodeId = NodeId([0; 32]);
    const ABLE: Ability = Ability { longest_tokens: 1000, former_versions: 1 };

    fn pace(cost_per_s: f64, transfer_s: f64) -> Pace {
        Pace { throughput: Throughput { cost: 100.0 * cost_per_s, seconds: 100.0 }, transfer_s, is_measured: true }
    }

    fn part(cost: f64) -> PartShape {
        PartShape { cost, ..PartShape::default() }
    }

    /// Runs 64 parts of cost 1 on a leader of speed 1 and on contributors, of which each has a speed, a transfer time and
    /// a time at which it fails. Returns the time of the step, and the parts in each server's sum.
    fn run(contributors: &[(f64, f64, f64)]) -> (f64, Vec<Vec<usize>>) {
        let servers: Vec<_> = [(1.0, 0.0, f64::INFINITY)].iter().chain(contributors).copied().collect();
        let id = |server: usize| NodeId([u8::try_from(server).unwrap(); 32]);
        let mut table = PartTable::new([part(1.0); 64], LEADER, pace(1.0, 0.0));
        (1..servers.len()).for_each(|i| table.join(id(i), pace(servers[i].0, servers[i].1), ABLE));
        let mut sums = vec![Vec::new(); servers.len()];
        let mut computing: Vec<Option<(usize, f64)>> = vec![None; servers.len()];
        let mut arrives: Vec<Option<f64>> = vec![None; servers.len()];
        for tick in 0..100_000 {
            let now_s = f64::from(tick) / 100.0;
            for (i, (speed, transfer_s, fails_s)) in servers.iter().copied().enumerate() {
                if arrives[i].take_if(|at| *at <= now_s).is_some() {
                    table.note_added(id(i));
                    arrives[i] = Some(f64::INFINITY);
                } else if now_s >= fails_s && arrives[i] != Some(f64::INFINITY) {
                    table.note_lost(id(i), false);
                    (sums[i], computing[i], arrives[i]) = (Vec::new(), None, Some(f64::INFINITY));
                }
                if let Some((part, _)) = computing[i].take_if(|(_, until)| *until <= now_s) {
                    table.note_computed(id(i), part, now_s);
                    sums[i].push(part);
                }
                if computing[i].is_none() && arrives[i].is_none() {
                    computing[i] = table.assign(id(i), now_s).map(|part| (part, now_s + 1.0 / speed));
                    if computing[i].is_none() && i > 0 {
                        table.close(id(i));
                        arrives[i] = Some(now_s + transfer_s);
                    }
                }
            }
            if table.is_complete() {
                return (now_s, sums);
            }
        }
        panic!("the step did not end");
    }

    #[test]
    fn servers_finish_together_and_a_useless_one_gets_no_part() {
        let never = f64::INFINITY;
        // The leader computes for T seconds, and the others for T - 4 and T - 8: T = (64 + 4 + 4) / 2.5.
        let (took_s, sums) = run(&[(1.0, 4.0, never), (0.5, 8.0, never), (0.01, 0.0, never), (5.0, 70.0, never)]);
        assert!((28.8..30.5).contains(&took_s), "{took_s}");
        assert!(sums[3].is_empty() && sums[4].is_empty(), "{sums:?}");
    }

    #[test]
    fn each_part_is_added_once_whoever_fails_and_a_failure_costs_only_its_own_parts() {
        for seed in 0..300_u32 {
            let bytes = *blake3::hash(&seed.to_le_bytes()).as_bytes();
            let server = |it: &[u8]| (f64::from(it[0]) / 100.0 + 0.02, f64::from(it[1]) / 20.0, f64::from(it[2]) / 4.0);
            let contributors: Vec<_> = bytes.chunks_exact(3).take(seed as usize % 8).map(server).collect();
            let (took_s, sums) = run(&contributors);
            let mut all = sums.concat();
            all.sort_unstable();
            assert_eq!(all, (0..64).collect::<Vec<_>>(), "seed {seed}");
            let last_failure_s = contributors.iter().map(|it| it.2).filter(|at| *at < took_s).fold(0.0, f64::max);
            assert!(took_s <= 65.0 || took_s <= last_failure_s + 64.0, "seed {seed}: {took_s}");
        }
    }

    #[test]
    fn an_unmeasured_server_gets_one_part_which_an_idle_leader_takes_back() {
        let server = NodeId([1; 32]);
        let mut table = PartTable::new([part(6.0); 3], LEADER, pace(1.0, 0.0));
        table.join(server, Pace { is_measured: false, ..pace(6.0, 0.0) }, ABLE);
        assert_eq!(table.assign(server, 0.0), Some(0));
        table.note_computed(server, 0, 1.0);
        assert_eq!(table.assign(server, 1.0), None);
        table.close(server);
        for begun_s in [0.0, 6.0] {
            let own = table.assign(LEADER, begun_s).unwrap();
            assert!(!table.is_overdue(server, 1000.0), "the leader is busy");
            table.note_computed(LEADER, own, begun_s + 6.0);
        }
        assert_eq!([17.9, 18.1].map(|now_s| table.is_overdue(server, now_s)), [false, true]);
    }

    #[test]
    fn an_unmeasured_server_gets_several_parts_of_a_long_step() {
        let server = NodeId([1; 32]);
        let mut table = PartTable::new([part(8.0); 8], LEADER, pace(1.0, 0.0));
        table.join(server, Pace { is_measured: false, ..pace(1.0, 0.0) }, ABLE);
        assert_eq!([0, 1].map(|_| table.assign(server, 0.0)), [Some(0), Some(1)]);
    }

    #[test]
    fn a_contributor_gets_only_what_it_can_take_and_suspect_parts_go_to_the_leader() {
        let long = PartShape { longest_tokens: 1001, ..part(1.0) };
        let stale = PartShape { former_versions: 2, ..part(1.0) };
        let [first, second] = [1, 2].map(|number| NodeId([number; 32]));
        let mut table = PartTable::new([long, stale, part(9.0), part(8.0)], LEADER, pace(0.1, 0.0));
        table.join(first, pace(1.0, 0.0), ABLE);
        assert_eq!([LEADER, first, first, first].map(|it| table.assign(it, 0.0)), [Some(0), Some(2), Some(3), None]);
        table.note_lost(first, true);
        table.note_added(first);
        table.join(second, pace(1.0, 0.0), ABLE);
        assert_eq!([first, second, LEADER].map(|it| table.assign(it, 0.0)), [None, None, Some(2)]);
    }
}
