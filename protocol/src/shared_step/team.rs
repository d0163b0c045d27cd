//! Which servers the leader asks for parts. A server that trains samples nothing meanwhile, so it asks only as many as
//! keep training from being the job's limit.

use super::{NoPart, Pace, Throughput};
use crate::ids::NodeId;
use std::collections::{BTreeMap, VecDeque};

const CONTRIBUTORS_MAX: usize = 16;
const RECENT_STEPS: usize = 6;
/// One more server is recruited while the leader waits for episodes for less than this share of the time.
const RECRUIT_BELOW: f64 = 0.1;
/// Below this share, the number of servers that train doubles.
const DOUBLE_BELOW: f64 = 0.02;
/// The slowest one is released while the leader waits for more than this share.
const RELEASE_ABOVE: f64 = 0.3;
/// Above this share of unused capacity, the leader waits for long episodes and not for servers. A contributor is then
/// not missed as a sampler, and a shorter step lets the next episodes begin sooner.
const SERVERS_IDLE_ABOVE: f64 = 0.25;
/// The two shares above while the servers are so idle.
const RECRUIT_IDLE_BELOW: f64 = 0.5;
const RELEASE_IDLE_ABOVE: f64 = 0.8;
/// Steps that the leader computes alone in less time are not shared.
const SHARED_STEP_S_MIN: f64 = 1.0;
/// A first step that would take longer is shared with every server, before anything is measured. Recruiting them step by
/// step would take a third of a short job.
pub(super) const LONG_STEP_S: f64 = 20.0;
/// The longest pause of a server that keeps failing, in steps.
const PAUSE_STEPS_MAX: u64 = 64;

/// An invited server that could compute parts.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    /// The server.
    pub server: NodeId,
    /// The speed of its device by its own measurement, as a multiple of the leader's.
    pub relative_speed: f64,
}

/// The times of a committed step.
#[derive(Clone, Copy, Debug, Default)]
pub struct StepTimes {
    /// The wait for the batch.
    pub waited_s: f64,
    /// Training and the commit.
    pub worked_s: f64,
    /// The part of the commit in which a second node got the adapters, which are as large as a sum.
    pub published_s: f64,
    /// The whole batch's [cost](super::PartShape::cost).
    pub cost: f64,
    /// The leader's own share of the gradient.
    pub own: Throughput,
    /// See [`crate::ledger::Ledger::servers_idle_share`].
    pub servers_idle_share: f64,
}

/// What came of asking a server for parts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Outcome {
    /// Its sum is in the step.
    Added {
        /// Its parts.
        throughput: Throughput,
        /// The time to fetch its sum.
        transfer_s: f64,
    },
    /// Nothing of it is in the step.
    NoPart(NoPart),
}

#[derive(Debug)]
struct Member {
    pace: Pace,
    /// Why it had no part in the last step.
    no_part: Option<NoPart>,
    /// The step from which on it may be recruited again; `None` while it is recruited.
    rests_until: Option<u64>,
    /// Consecutive steps in which it was asked and computed nothing.
    idle_steps: usize,
    /// Pauses since its last sum. Each doubles the next one.
    pauses: u32,
}

/// The contributors of one job in one term.
#[derive(Debug, Default)]
pub struct Team {
    steps: u64,
    /// Newest first.
    recent: VecDeque<StepTimes>,
    own: Throughput,
    members: BTreeMap<NodeId, Member>,
}

impl Team {
    /// What the leader expects of itself.
    #[must_use]
    pub fn own_pace(&self) -> Pace {
        Pace { throughput: self.own, transfer_s: 0.0, is_measured: true }
    }

    /// The servers to ask in the next step.
    pub fn contributors(&self) -> impl Iterator<Item = (NodeId, Pace)> {
        self.members.iter().filter(|(_, it)| it.rests_until.is_none()).map(|(server, it)| (*server, it.pace))
    }

    /// Why `server` computed no part of the last step, if it did not.
    #[must_use]
    pub fn no_part(&self, server: NodeId) -> Option<NoPart> {
        self.members.get(&server).map_or(Some(NoPart::NotNeeded), |member| member.no_part)
    }

    /// Whether the leader alone computes even the largest of the recent batches too quickly to share them.
    #[must_use]
    pub fn are_steps_short(&self) -> bool {
        !self.recent.is_empty() && self.recent.iter().all(|step| self.own.seconds_for(step.cost) < SHARED_STEP_S_MIN)
    }

    /// Recruits for a term's first step, of this `cost`, if it is long by the leader's own measurement of its device.
    pub fn prepare_first_step(&mut self, cost: f64, own_cost_per_s: f64, candidates: &[Candidate]) {
        let own = Throughput { cost: own_cost_per_s, seconds: 1.0 };
        if self.steps == 0 && self.members.is_empty() && own.seconds_for(cost) > LONG_STEP_S {
            self.own = own;
            (0..CONTRIBUTORS_MAX).for_each(|_| self.recruit(candidates, 0.0));
        }
    }

    /// Takes the measurements of a step. The first step of a term waits for all its episodes and warms the trainer up,
    /// so it does not count.
    pub fn note_step(&mut self, times: StepTimes, outcomes: &BTreeMap<NodeId, Outcome>) {
        self.steps += 1;
        if self.steps > 1 {
            self.own = if times.own.cost > 0.0 { self.own.followed_by(times.own) } else { self.own };
            self.recent.push_front(times);
            self.recent.truncate(RECENT_STEPS);
        }
        for (server, outcome) in outcomes {
            if let Some(member) = self.members.get_mut(server) {
                member.note(*outcome, self.steps);
            }
        }
    }

    /// Recruits servers or releases one, and forgets those that are no `candidates` any more, unless they rest.
    pub fn adjust(&mut self, candidates: &[Candidate]) {
        let is_candidate = |server: &NodeId| candidates.iter().any(|candidate| candidate.server == *server);
        let steps = self.steps;
        self.members.retain(|server, it| is_candidate(server) || it.rests_until.is_some_and(|until| until > steps));
        let Some(newest) = self.recent.front().copied().filter(|_| self.own.cost > 0.0) else { return };
        let waited_s: f64 = self.recent.iter().map(|step| step.waited_s).sum();
        let waiting_share = waited_s / (waited_s + self.recent.iter().map(|step| step.worked_s).sum::<f64>());
        let are_servers_idle = newest.servers_idle_share > SERVERS_IDLE_ABOVE;
        let recruit_below = if are_servers_idle { RECRUIT_IDLE_BELOW } else { RECRUIT_BELOW };
        let release_above = if are_servers_idle { RELEASE_IDLE_ABOVE } else { RELEASE_ABOVE };
        if waiting_share.min(self.waiting_share_without_slowest()) > release_above || self.are_steps_short() {
            let recruited = self.members.values_mut().filter(|member| member.rests_until.is_none());
            if let Some(slowest) = recruited.max_by(|a, b| slowness(&a.pace).total_cmp(&slowness(&b.pace))) {
                (slowest.rests_until, slowest.no_part) = (Some(steps), Some(NoPart::NotNeeded));
            }
        } else if waiting_share < recruit_below {
            // A job may need only a few dozen steps, and must not spend them on recruiting.
            let contributors = self.contributors().count();
            let more = if waiting_share < DOUBLE_BELOW { contributors + 1 } else { 1 };
            (0..more.min(CONTRIBUTORS_MAX - contributors)).for_each(|_| self.recruit(candidates, newest.published_s));
        }
    }

    /// The share of the recent steps that the leader would have waited with the present team less its slowest contributor.
    /// The measured share is mostly that of larger teams, so by itself it would release one server after the other until
    /// none is left.
    fn waiting_share_without_slowest(&self) -> f64 {
        let mut paces: Vec<Pace> = self.contributors().map(|(_, pace)| pace).collect();
        paces.sort_by(|a, b| slowness(a).total_cmp(&slowness(b)));
        paces.pop();
        paces.push(self.own_pace());
        let cost_per_s: f64 = paces.iter().map(|pace| slowness(pace).recip()).sum();
        let work_s: f64 = self.recent.iter().map(|step| step.cost / cost_per_s + step.published_s).sum();
        1.0 - work_s / self.recent.iter().map(|step| step.waited_s + step.worked_s).sum::<f64>()
    }

    fn recruit(&mut self, candidates: &[Candidate], transfer_s: f64) {
        let with_pace = |candidate: &Candidate| {
            let member = self.members.get(&candidate.server);
            if member.is_some_and(|member| member.rests_until.is_none_or(|until| until > self.steps)) {
                return None;
            }
            // An estimate weighs so little that the first part replaces it.
            let throughput = Throughput { cost: candidate.relative_speed, seconds: self.own.seconds_for(1.0) };
            let measured = member.map(|member| member.pace).filter(|pace| pace.is_measured);
            Some((candidate.server, measured.unwrap_or(Pace { throughput, transfer_s, is_measured: false })))
        };
        let fastest = candidates.iter().filter_map(with_pace).min_by(|a, b| slowness(&a.1).total_cmp(&slowness(&b.1)));
        if let Some((server, pace)) = fastest {
            let pauses = self.members.get(&server).map_or(0, |member| member.pauses);
            let no_part = Some(NoPart::Starting);
            self.members.insert(server, Member { pace, no_part, rests_until: None, idle_steps: 0, pauses });
        }
    }
}

fn slowness(pace: &Pace) -> f64 {
    pace.throughput.seconds_for(1.0)
}

impl Member {
    fn note(&mut self, outcome: Outcome, steps: u64) {
        let reason = match outcome {
            Outcome::Added { throughput, transfer_s } => {
                let former_s = if self.pace.is_measured { self.pace.transfer_s } else { transfer_s };
                let throughput = self.pace.throughput.followed_by(throughput);
                self.pace = Pace { throughput, transfer_s: (former_s + transfer_s) / 2.0, is_measured: true };
                (self.no_part, self.idle_steps, self.pauses) = (None, 0, 0);
                return;
            }
            Outcome::NoPart(reason) => reason,
        };
        self.no_part = Some(reason);
        self.idle_steps += 1;
        match reason {
            // PyTorch may take many steps to start.
            NoPart::Starting => {}
            NoPart::TooSlow if self.idle_steps < RECENT_STEPS => {}
            NoPart::WrongSum => self.rests_until = Some(u64::MAX),
            _ => {
                self.pauses += 1;
                self.rests_until = Some(steps + 2_u64.saturating_pow(self.pauses).min(PAUSE_STEPS_MAX));
                // Its device or its link may be another by then.
                self.pace.is_measured = false;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidates(speeds: &[f64]) -> Vec<Candidate> {
        (1..)
            .zip(speeds)
            .map(|(number, speed)| Candidate { server: NodeId([number; 32]), relative_speed: *speed })
            .collect()
    }

    /// Makes steps of 100 tokens, and returns the contributors after them.
    fn after(team: &mut Team, steps: usize, (waited_s, worked_s): (f64, f64), servers: &[Candidate]) -> Vec<u8> {
        for _ in 0..steps {
            let own = Throughput { cost: 100.0, seconds: worked_s };
            team.note_step(
                StepTimes { waited_s, worked_s, published_s: 0.1, cost: 100.0, own, servers_idle_share: 0.0 },
                &BTreeMap::new(),
            );
            team.adjust(servers);
        }
        team.contributors().map(|(server, _)| server.0[0]).collect()
    }

    #[test]
    fn the_fastest_are_recruited_while_training_is_the_limit_and_the_slowest_released_first() {
        let (mut team, servers) = (Team::default(), candidates(&[0.5, 2.0, 1.0]));
        assert_eq!(after(&mut team, 1, (100.0, 10.0), &servers), [0; 0]);
        assert_eq!(after(&mut team, 2, (0.5, 10.0), &servers), [2, 3]);
        assert_eq!(after(&mut team, 1, (0.5, 10.0), &servers).len(), 3);
        assert_eq!(after(&mut team, 20, (2.5, 10.0), &servers).len(), 3);
        assert_eq!(after(&mut team, 1, (30.0, 10.0), &servers), [2, 3]);
        assert_eq!(team.no_part(servers[0].server), Some(NoPart::NotNeeded));
        assert_eq!(after(&mut Team::default(), 50, (0.0, 10.0), &candidates(&[1.0; 30])).len(), CONTRIBUTORS_MAX);
        assert_eq!(after(&mut Team::default(), 50, (0.0, 0.9), &servers), [0; 0]);
    }

    #[test]
    fn only_a_long_first_step_is_shared_with_every_server() {
        let contributors = |cost| {
            let mut team = Team::default();
            team.prepare_first_step(cost, 100.0, &candidates(&[1.0; 7]));
            team.contributors().count()
        };
        assert_eq!([1000.0, 3000.0].map(contributors), [0, 7]);
    }

    #[test]
    fn the_team_doubles_while_the_leader_never_waits() {
        let (mut team, servers) = (Team::default(), candidates(&[1.0; 30]));
        let sizes = [(); 7].map(|()| after(&mut team, 1, (0.0, 10.0), &servers).len());
        assert_eq!(sizes, [0, 1, 3, 7, 15, CONTRIBUTORS_MAX, CONTRIBUTORS_MAX]);
    }

    #[test]
    fn the_team_settles_at_a_size_that_keeps_up_with_the_samplers() {
        let mut team = Team::default();
        let mut sizes = Vec::new();
        for _ in 0..60 {
            // A batch is sampled in 32 s, and one server would train on it for 64 s.
            let size = team.contributors().count();
            let worked_s = 64.0 / (size + 1) as f64;
            let own = Throughput { cost: worked_s, seconds: worked_s };
            let waited_s = (32.0 - worked_s).max(0.0);
            let step = StepTimes { waited_s, worked_s, published_s: 0.0, cost: 64.0, own, servers_idle_share: 0.0 };
            team.note_step(step, &BTreeMap::new());
            team.adjust(&candidates(&[1.0; 7]));
            sizes.push(size);
        }
        assert_eq!(sizes[20..], [2; 40]);
    }

    #[test]
    fn a_leader_that_waits_recruits_only_servers_that_are_idle() {
        let contributors = |servers_idle_share| {
            let mut team = Team::default();
            let own = Throughput { cost: 100.0, seconds: 10.0 };
            let step =
                StepTimes { waited_s: 6.0, worked_s: 10.0, published_s: 0.1, cost: 100.0, own, servers_idle_share };
            for _ in 0..10 {
                team.note_step(step, &BTreeMap::new());
                team.adjust(&candidates(&[1.0; 3]));
            }
            team.contributors().count()
        };
        assert_eq!([0.1, 0.5].map(contributors), [0, 3]);
    }

    #[test]
    fn a_failure_rests_a_server_for_ever_longer_and_a_wrong_sum_for_the_term() {
        let (mut team, servers) = (Team::default(), candidates(&[1.0]));
        after(&mut team, 2, (0.0, 10.0), &servers);
        let mut rest_after = |reason| {
            team.note_step(StepTimes::default(), &[(servers[0].server, Outcome::NoPart(reason))].into());
            (1..200).find(|_| !after(&mut team, 1, (0.0, 10.0), &servers).is_empty())
        };
        let rests = [NoPart::Failed, NoPart::Failed, NoPart::Failed, NoPart::WrongSum].map(&mut rest_after);
        assert_eq!(rests, [Some(2), Some(4), Some(8), None]);
        assert_eq!(team.no_part(servers[0].server), Some(NoPart::WrongSum));
    }

    #[test]
    fn servers_that_come_and_go_are_forgotten() {
        let mut team = Team::default();
        for step in 0..5000_u32 {
            let server = NodeId(*blake3::hash(&step.to_le_bytes()).as_bytes());
            after(&mut team, 1, (0.0, 10.0), &[Candidate { server, relative_speed: 1.0 }]);
            team.note_step(StepTimes::default(), &[(server, Outcome::NoPart(NoPart::Failed))].into());
            assert!(team.members.len() <= 3 && team.recent.len() <= RECENT_STEPS);
        }
    }
}
