//! The choice of the next leader: a node whose steps would be clearly shorter or that leads fewer jobs, or any fit one
//! when the leader leaves or cannot commit.
//!
//! Sans-IO: [`Tenures`] remembers who led and how long that lasted, [`best_successor`] decides. Every member keeps its own
//! [`Tenures`], so that a new leader knows which nodes not to ask.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use starling_protocol::{NodeId, PolicyVersion};

/// A device must be so many times as fast as the leader's. A change costs an election, a load of the weights and
/// moments, and a pipeline that starts empty, some seconds in all; and two short measurements of one device differ by
/// some tens of percent when it also serves. At 1.5 the gain is beyond both.
const CLEARLY_BETTER: f64 = 1.5;
/// A tenure that ends after fewer steps was a short one.
const SHORT_TENURE_STEPS: u64 = 3;
/// A node is not asked again for so long after a short tenure: about what a restart takes, so that one crash costs
/// little.
const BARRED_MIN: Duration = Duration::from_secs(60);
/// The time doubles with each short tenure in a row, up to this limit.
const BARRED_MAX: Duration = Duration::from_secs(3600);

/// Times of publishing that differ by less count as equal, since a busy disk makes such differences.
const PUBLISHING_NOISE_S: f64 = 2.0;
/// A voter whose uplink is unknown is tried if the leader publishes for this long, and for most of its steps' time.
const TRIAL_PUBLISHING_S: f64 = 10.0;
const TRIAL_GAIN: f64 = 4.0;
/// A leader is judged by the best of its last three steps, once it has made two.
const STEPS_JUDGED: std::ops::RangeInclusive<usize> = 2..=3;
/// A former leader's times are forgotten after so many steps, since its link may have changed.
const COSTS_KEPT_STEPS: u64 = 1000;

/// Why a leader looks for a successor.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Occasion<'a> {
    /// No step is running. Only a leader that leaves, pauses or has other jobs hands over.
    Idle,
    /// It has just committed a step, so that every tenure has at least one.
    Committed(&'a StepCosts),
    /// Its attempts to commit keep failing.
    Stuck,
}

#[derive(Clone, Copy, Debug)]
struct StepCost {
    step: u64,
    training: Duration,
    publishing: Duration,
}

/// The last steps of each leader of a job, the newest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct StepCosts(BTreeMap<NodeId, VecDeque<StepCost>>);

impl StepCosts {
    /// Notes a step whose new weights went to a second node, unless it is known.
    pub(crate) fn note(&mut self, leader: NodeId, step: u64, training: Duration, publishing: Duration) {
        let steps = self.0.entry(leader).or_default();
        if steps.front().is_none_or(|newest| newest.step < step) {
            steps.push_front(StepCost { step, training, publishing });
            steps.truncate(*STEPS_JUDGED.end());
        }
        self.0.retain(|_, steps| steps[0].step + COSTS_KEPT_STEPS > step);
    }

    /// The time in which `leader` usually stores new weights and has a second node hold them.
    pub(crate) fn publishing(&self, leader: NodeId) -> Option<Duration> {
        let steps = self.0.get(&leader).filter(|steps| STEPS_JUDGED.contains(&steps.len()))?;
        steps.iter().map(|step| step.publishing).min()
    }

    /// Whether `node` is known to take longer than `leader` to publish a step.
    fn publishes_slower(&self, node: NodeId, leader: NodeId) -> bool {
        let seconds = |node| self.publishing(node).unwrap_or_default().as_secs_f64();
        seconds(node) >= seconds(leader) + PUBLISHING_NOISE_S
    }

    /// Whether whole steps would be clearly shorter under `candidate` than under `leader`, whose device has the speed `own`.
    fn favour(&self, candidate: &Candidate, leader: NodeId, own: Option<u32>) -> bool {
        let has_better_device = clearly_better(candidate.speed, own);
        let (Some(own), Some(speed)) = (own, candidate.speed) else { return false };
        let its_publishing_s = self.publishing(candidate.node).map(|time| time.as_secs_f64());
        let Some(publishing_s) = self.publishing(leader).map(|time| time.as_secs_f64()) else {
            return has_better_device && its_publishing_s.is_none_or(|seconds| seconds < PUBLISHING_NOISE_S);
        };
        let training_s = self.0[&leader].iter().map(|step| step.training).max().unwrap_or_default().as_secs_f64();
        let its_training_s = training_s * f64::from(own) / f64::from(speed);
        let gain = |its_publishing_s: f64| (training_s + publishing_s) / (its_training_s + its_publishing_s);
        match its_publishing_s {
            None => has_better_device || publishing_s >= TRIAL_PUBLISHING_S && gain(0.0) >= TRIAL_GAIN,
            Some(seconds) if (seconds - publishing_s).abs() < PUBLISHING_NOISE_S => has_better_device,
            Some(seconds) => gain(seconds) >= CLEARLY_BETTER,
        }
    }
}

/// Past leaders, as one member saw them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tenures {
    /// The last known leader, and the version at which it began to lead.
    now: Option<(NodeId, PolicyVersion)>,
    /// Nodes that are not asked for now: until when, and the number of short tenures in a row. Only nodes that led have
    /// an entry: few.
    short: BTreeMap<NodeId, (Duration, u32)>,
    /// Times that another node took the lead.
    pub(crate) changes: u64,
}

impl Tenures {
    /// Notes who leads at `now` (on any clock that does not go back) while `version` is the newest committed one. A
    /// leader that is lost and elected again continues its tenure.
    pub(crate) fn note(&mut self, now: Duration, leader: Option<NodeId>, version: PolicyVersion) {
        let Some(leader) = leader else { return };
        match self.now {
            Some((current, _)) if current == leader => return,
            Some((former, since)) if version.steps().saturating_sub(since.steps()) < SHORT_TENURE_STEPS => {
                let times = self.short.get(&former).map_or(0, |(_, times)| *times);
                let time = BARRED_MIN.saturating_mul(1 << times.min(16)).min(BARRED_MAX);
                self.short.insert(former, (now + time, times + 1));
            }
            Some((former, _)) => drop(self.short.remove(&former)),
            None => {}
        }
        self.changes += u64::from(self.now.is_some());
        self.now = Some((leader, version));
    }

    /// Whether `node` lost the leadership so soon that it is not asked again yet.
    pub(crate) fn is_barred(&self, now: Duration, node: NodeId) -> bool {
        self.short.get(&node).is_some_and(|(until, _)| now < *until)
    }
}

/// A voter that may be asked to lead: it lives, its device is large enough, its log is complete, and it does not leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) node: NodeId,
    /// Training tokens a second, once measured.
    pub(crate) speed: Option<u32>,
    /// Whether the node has been alive without a break, and its disk takes writes.
    pub(crate) steady: bool,
    /// Whether its last tenure was too short, or failed.
    pub(crate) barred: bool,
    /// The running jobs that it leads.
    pub(crate) jobs: u32,
}

/// The other running jobs of a leader.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OtherJobs {
    pub(crate) all: u32,
    /// Those that were submitted earlier. Only they make a job move, or all jobs would leave a busy leader at once.
    pub(crate) older: u32,
}

/// The part of a device's speed that a job gets beside `others`.
fn share_of(speed: Option<u32>, others: u32) -> Option<u32> {
    speed.map(|speed| speed / (others + 1))
}

/// Whether a device of `speed` is so much faster than one of `leader` that leadership should move to it.
pub(crate) fn clearly_better(speed: Option<u32>, leader: Option<u32>) -> bool {
    speed.zip(leader).is_some_and(|(speed, leader)| f64::from(speed) >= CLEARLY_BETTER * f64::from(leader))
}

/// The voter that `leader`, with a device of `own` speed, should ask to lead; `leaves` when it must not go on for long.
///
/// A leader that leaves takes the best voter there is. One that stays asks only a steady voter that did not lose the
/// leadership a short while ago.
pub(crate) fn best_successor(
    leader: NodeId,
    own: Option<u32>,
    others: OtherJobs,
    leaves: bool,
    occasion: Occasion<'_>,
    candidates: &[Candidate],
) -> Option<NodeId> {
    let own_share = share_of(own, others.all);
    let spreads_jobs = |h: &Candidate| {
        let is_fast_enough = !clearly_better(own, h.speed) || share_of(h.speed, h.jobs) >= own_share;
        h.jobs < others.older && h.speed.is_some() && own.is_some() && is_fast_enough
    };
    let has_time = |h: &Candidate| h.jobs <= others.all || clearly_better(share_of(h.speed, h.jobs), own_share);
    let is_better = |h: &Candidate| match occasion {
        Occasion::Idle => spreads_jobs(h),
        Occasion::Committed(costs) => {
            has_time(h) && costs.favour(h, leader, own) || spreads_jobs(h) && !costs.publishes_slower(h.node, leader)
        }
        Occasion::Stuck => true,
    };
    let wanted = |h: &&Candidate| leaves || h.steady && !h.barred && is_better(h);
    let worth = |h: &&Candidate| (h.steady, !h.barred, share_of(h.speed, h.jobs), std::cmp::Reverse(h.node));
    candidates.iter().filter(wanted).max_by_key(worth).map(|h| h.node)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn n(i: u8) -> NodeId {
        NodeId([i; 32])
    }
    fn of(i: u8, speed: u32) -> Candidate {
        Candidate { node: n(i), speed: Some(speed), steady: true, barred: false, jobs: 0 }
    }
    fn seconds(s: u64) -> Duration {
        Duration::from_secs(s)
    }
    fn successor(own: Option<u32>, leaves: bool, candidates: &[Candidate]) -> Option<NodeId> {
        best_successor(n(1), own, OtherJobs::default(), leaves, Occasion::Committed(&StepCosts::default()), candidates)
    }

    #[test]
    fn leadership_follows_whole_steps_and_not_the_device_alone() {
        let moves = |own_publishing_s, speed, its_publishing_s: Option<u64>| {
            let mut costs = StepCosts::default();
            for step in 1..=2 {
                costs.note(n(1), step + 2, seconds(20), seconds(own_publishing_s));
                its_publishing_s.into_iter().for_each(|s| costs.note(n(2), step, seconds(1), seconds(s)));
            }
            costs.favour(&of(2, speed), n(1), Some(100))
        };
        assert!(moves(5, 200, None) && moves(5, 200, Some(6)));
        assert!(!moves(5, 200, Some(70)), "its uplink costs more than its device gains");
        assert!(moves(70, 50, Some(5)) && !moves(70, 100, Some(60)));
        assert!(moves(70, 100, None) && !moves(30, 100, None), "an unknown uplink is tried only for a large gain");
    }

    #[test]
    fn leadership_moves_to_a_clearly_better_device_and_to_the_best_of_them() {
        assert_eq!(successor(Some(100), false, &[of(2, 149)]), None, "not clearly better");
        assert_eq!(successor(Some(100), false, &[of(2, 150)]), Some(n(2)));
        assert_eq!(
            successor(Some(100), false, &[of(2, 300), of(3, 400), of(4, 400)]),
            Some(n(3)),
            "ties to the lowest id"
        );
    }

    #[test]
    fn a_job_moves_to_the_server_that_leads_the_fewest() {
        let costs = StepCosts::default();
        let next = |all, older, candidates: &[Candidate]| {
            best_successor(n(1), Some(100), OtherJobs { all, older }, false, Occasion::Committed(&costs), candidates)
        };
        let busy = |speed| Candidate { jobs: 1, ..of(2, speed) };
        assert_eq!(next(2, 2, &[busy(110), of(3, 90)]), Some(n(3)));
        assert_eq!(next(2, 0, &[of(3, 100)]), None, "the oldest job stays");
        assert_eq!(next(1, 1, &[busy(100)]), None, "nothing is gained");
        assert_eq!(next(1, 1, &[of(3, 40)]), None, "half of this device is faster");
        assert_eq!(next(0, 0, &[busy(200)]), None, "half of that device is no faster");
        assert_eq!(next(0, 0, &[busy(300)]), Some(n(2)));
    }

    #[test]
    fn what_was_not_measured_is_not_better_and_a_leader_that_did_not_measure_itself_stays() {
        assert_eq!(successor(Some(1), false, &[Candidate { speed: None, ..of(2, 0) }]), None);
        assert_eq!(successor(None, false, &[of(2, 1000)]), None);
    }

    #[test]
    fn one_that_comes_and_goes_or_lost_the_leadership_a_moment_ago_is_not_asked() {
        assert_eq!(successor(Some(100), false, &[Candidate { steady: false, ..of(2, 900) }]), None);
        assert_eq!(successor(Some(100), false, &[Candidate { barred: true, ..of(2, 900) }]), None);
    }

    #[test]
    fn a_leader_that_leaves_takes_the_best_there_is() {
        let slow = of(2, 10);
        let unmeasured = Candidate { speed: None, ..of(3, 0) };
        let barred = Candidate { barred: true, ..of(4, 900) };
        let shaky = Candidate { steady: false, ..of(5, 900) };
        assert_eq!(successor(Some(100), true, &[slow, unmeasured, barred, shaky]), Some(n(2)));
        assert_eq!(successor(Some(100), true, &[unmeasured, barred, shaky]), Some(n(3)));
        assert_eq!(successor(Some(100), true, &[barred, shaky]), Some(n(4)));
        assert_eq!(successor(Some(100), true, &[shaky]), Some(n(5)));
        assert_eq!(successor(Some(100), true, &[]), None);
    }

    #[test]
    fn short_tenures_bar_a_node_for_longer_each_time_and_a_long_one_clears_it() {
        let mut tenures = Tenures::default();
        let v = PolicyVersion;
        tenures.note(seconds(0), Some(n(1)), v(0));
        tenures.note(seconds(100), Some(n(2)), v(10));
        assert!(!tenures.is_barred(seconds(100), n(1)), "ten steps are no short tenure");
        // Lost for a moment and back: one tenure.
        tenures.note(seconds(101), None, v(10));
        tenures.note(seconds(102), Some(n(2)), v(10));
        tenures.note(seconds(103), Some(n(1)), v(12));
        assert!(tenures.is_barred(seconds(103), n(2)) && tenures.is_barred(seconds(162), n(2)));
        assert!(!tenures.is_barred(seconds(163), n(2)));
        tenures.note(seconds(200), Some(n(2)), v(20));
        tenures.note(seconds(201), Some(n(1)), v(20));
        assert!(tenures.is_barred(seconds(320), n(2)) && !tenures.is_barred(seconds(321), n(2)), "twice as long");
        tenures.note(seconds(400), Some(n(2)), v(30));
        tenures.note(seconds(500), Some(n(1)), v(40));
        tenures.note(seconds(600), Some(n(2)), v(50));
        tenures.note(seconds(601), Some(n(1)), v(50));
        assert!(!tenures.is_barred(seconds(661), n(2)), "the long tenure cleared the two short ones");
    }

    /// Leadership comes to rest for any measurements: moved along by the rule alone, it never comes back to a node.
    #[test]
    fn leadership_never_goes_in_circles() {
        let all = [of(1, 100), of(2, 160), of(3, 155), of(4, 260), of(5, 250)];
        let (mut leader, mut seen) = (all[0], vec![n(1)]);
        while let Some(next) = {
            let others: Vec<_> = all.iter().copied().filter(|h| h.node != leader.node).collect();
            successor(leader.speed, false, &others)
        } {
            assert!(!seen.contains(&next), "{next} leads again");
            seen.push(next);
            leader = all[usize::from(next.0[0]) - 1];
        }
        assert_eq!(leader.node, n(4));
    }
}
