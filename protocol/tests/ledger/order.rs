//! Each pass over a set takes every task once, in the job's order, whoever leads and whatever is lost on the way.

use super::support::{self, ALICE, BOB, claim, renew, rollout, spec};
use starling_protocol::assignment::{Assignment, HeldLease};
use starling_protocol::control::{Applied, ControlEntry, JobEnd, JobState, ModelState};
use starling_protocol::job::JobSpec;
use starling_protocol::ledger::{Admission, ClaimReply, Ledger, Surplus, TrainingBatch};
use starling_protocol::manifest::Manifest;
use starling_protocol::mix::SetProgress;
use starling_protocol::resume::Resumed;
use starling_protocol::rollout::VerifiedRollout;
use starling_protocol::run::Start;
use starling_protocol::task::TaskOrder;
use starling_protocol::{JobId, NodeId, PolicyVersion, Term, Timestamp};
use std::collections::BTreeMap;

/// A job as its log has it, the number of tasks in each set, and the tasks that it trained.
struct Job {
    state: JobState,
    tasks: Vec<u32>,
    term: u64,
    /// Tasks of each step, by set.
    trained: Vec<Vec<(usize, u32)>>,
}

impl Job {
    fn new(mut spec: JobSpec, tasks: &[u32]) -> Self {
        spec.tasks.truncate(tasks.len());
        let state = JobState::new(JobId([9; 16]), spec, Timestamp(0));
        Self { state, tasks: tasks.to_vec(), term: 0, trained: Vec::new() }
    }

    /// The ledger of the next leader.
    fn lead(&mut self, now: u64) -> Ledger {
        let sets = self.tasks.iter().map(|n| support::tasks("t", *n));
        self.term += 1;
        let version = PolicyVersion(self.state.started.map_or(0, |start| start.version) + self.state.steps);
        let mut ledger = Ledger::new(self.state.clone(), Term(self.term), version, sets.collect());
        ledger.handle_timeout(Timestamp(now));
        ledger
    }

    fn commit(&mut self, ledger: &mut Ledger, batch: &TrainingBatch) {
        let set = |name: &str| self.state.spec.tasks.iter().position(|t| t.name == name).expect("a set of this name");
        self.trained.push(batch.groups.iter().map(|g| (set(&g.task.set), g.task.index)).collect());
        self.state.steps += 1;
        self.state.sets.clone_from(&batch.sets);
        self.state.note_outcomes(&batch.outcomes);
        ledger.handle_committed(batch.next, &batch.consumed());
    }

    /// The first `n` tasks of a set's order.
    fn order(&self, set: usize, n: usize) -> Vec<u32> {
        let mut order = TaskOrder::new(self.state.spec.seed + set as u64, self.tasks[set]);
        (0..n as u64).map(|place| order.nth(place)).collect()
    }

    fn trained_of(&self, set: usize) -> Vec<u32> {
        self.trained.iter().flatten().filter(|(of, _)| *of == set).map(|(_, task)| *task).collect()
    }
}

/// Two episodes of one group come in, and its step is committed.
fn step_on(job: &mut Job, ledger: &mut Ledger, group: &[Assignment]) {
    for (a, reward) in group.iter().zip([0.0, 1.0]) {
        assert_eq!(ledger.handle_rollout(rollout(a, reward)), Admission::Accepted);
    }
    let batch = ledger.take_batch().expect("a whole group");
    job.commit(ledger, &batch);
}

#[test]
fn only_a_resume_with_the_same_tasks_and_seed_goes_on_where_a_job_has_stopped() {
    let spec = JobSpec { steps: 10, groups_per_step: 1, staleness_max: 1, ..spec() };
    // Each job is stopped after three steps, while another group is open.
    let run = |mut job: Job| {
        let mut ledger = job.lead(0);
        let (mut given, order) = (Vec::new(), job.order(0, 9));
        for _ in 0..3 {
            given.extend(claim(&mut ledger, ALICE, 4));
            // The group that was open at the stop is not the first to be given out again.
            given.sort_by_key(|it| order.iter().position(|task| *task == it.task.index));
            step_on(&mut job, &mut ledger, &given.drain(..2).collect::<Vec<_>>());
        }
        assert!(!given.is_empty());
        job.state.end = Some(JobEnd::Stopped);
        job
    };
    let first = run(Job::new(spec.clone(), &[1000])).state;
    let resumed = Resumed { model: spec.model.clone(), job: first.job, version: PolicyVersion(3), steps: 3 };
    let resume = JobSpec { resumes: Some(resumed), start: Some(Box::new(Start::LastStep)), ..spec.clone() };
    let mut other_tasks = resume.clone();
    other_tasks.tasks[0].train = Manifest::of(b"other tasks");
    for (next, start) in [(resume.clone(), 3), (spec, 0), (JobSpec { seed: 2, ..resume }, 0), (other_tasks, 0)] {
        let mut job = Job::new(next, &[1000]);
        job.state.job = JobId([8; 16]);
        let jobs = [first.clone(), job.state.clone()].into_iter().collect();
        let mut model = ModelState { jobs, version: PolicyVersion(3), ..ModelState::default() };
        let started = ControlEntry::JobStarted { job: job.state.job, restart: None, optimizer_holders: Vec::new() };
        assert_eq!(model.apply(Term(1), &started), Applied::Yes);
        let job = run(Job { state: model.jobs[1].clone(), ..job });
        assert_eq!(job.trained_of(0), job.order(0, 6)[start..start + 3]);
    }
}

#[test]
fn a_leader_that_dies_within_a_group_changes_nothing_of_the_order() {
    let mut job = Job::new(JobSpec { steps: 12, groups_per_step: 1, staleness_max: 0, ..spec() }, &[4]);
    let mut ledger = job.lead(0);
    while job.state.steps < 12 {
        let given = claim(&mut ledger, ALICE, 2);
        if [4, 8].contains(&job.state.steps) {
            // One of its episodes has ended and one runs.
            ledger = job.lead(0);
            assert_eq!(ledger.handle_rollout(rollout(&given[0], 0.0)), Admission::Accepted);
            assert_eq!(renew(&mut ledger, 10, ALICE, &[&given[1]]), []);
            assert_eq!(ledger.handle_rollout(rollout(&given[0], 0.0)), Admission::Ignored(Surplus::Known));
            assert_eq!(ledger.handle_rollout(rollout(&given[1], 1.0)), Admission::Accepted);
            let batch = ledger.take_batch().expect("a whole group");
            job.commit(&mut ledger, &batch);
        } else {
            step_on(&mut job, &mut ledger, &given);
        }
    }
    assert_eq!(job.trained_of(0), job.order(0, 12));
}

#[test]
fn places_that_a_dead_leader_opened_and_nobody_returned_are_opened_again() {
    let mut job = Job::new(JobSpec { steps: 20, lease_ttl_ms: 60_000, straggler_timeout_s: Some(1), ..spec() }, &[50]);
    let mut ledger = job.lead(0);
    let given = claim(&mut ledger, ALICE, 8);
    // Of four groups the second and the fourth come in and train.
    for a in given.iter().filter(|a| [1, 3].contains(&(given.iter().position(|b| b.group == a.group).unwrap() / 2))) {
        ledger.handle_rollout(rollout(a, (a.seed % 2) as f32));
    }
    ledger.set_time(Timestamp(5000));
    let batch = ledger.take_batch().expect("two groups");
    job.commit(&mut ledger, &batch);
    let order = job.order(0, 6);
    assert_eq!(job.trained_of(0), [order[1], order[3]]);
    // No client reports to the next leader. While one may still come, it gives out tasks that are surely new, and the
    // others after that.
    let mut ledger = job.lead(100);
    let early = ledger.handle_claim(Timestamp(200), BOB, 4, 0, &[]).assignments;
    assert_eq!([early[0].task.index, early[2].task.index], [order[4], order[5]]);
    let late = ledger.handle_claim(Timestamp(7_000), BOB, 4, 0, &[]).assignments;
    assert_eq!([late[0].task.index, late[2].task.index], [order[0], order[2]]);
    // A client that comes back after all finds the task's new group, in which a newer run gives way.
    let back = &given[0];
    assert_eq!(renew(&mut ledger, 7_100, ALICE, &[back]), []);
    assert_eq!(ledger.handle_rollout(rollout(back, 1.0)), Admission::Accepted, "its episode is as good as another");
    assert_eq!((ledger.running(), ledger.accepted()), (7, 1), "and one of the others is surplus");
}

#[test]
fn the_older_run_goes_on_where_a_new_leader_gave_its_place_out_too_early() {
    let mut job = Job::new(JobSpec { groups_per_step: 1, staleness_max: 0, ..spec() }, &[5]);
    let given = claim(&mut job.lead(0), ALICE, 2);
    let mut ledger = job.lead(0);
    let again = claim(&mut ledger, BOB, 2);
    assert_eq!(again[0].task, given[0].task);
    assert_eq!(renew(&mut ledger, 10, ALICE, &[&given[0], &given[1]]), []);
    assert_eq!(renew(&mut ledger, 20, BOB, &[&again[0], &again[1]]).len(), 2);
    assert_eq!(ledger.running(), 2);
}

#[test]
fn a_task_whose_episodes_grew_too_old_has_its_turn_again() {
    let mut job = Job::new(
        JobSpec { groups_per_step: 1, staleness_max: 1, steps: 9, straggler_timeout_s: Some(1), ..spec() },
        &[5],
    );
    let mut ledger = job.lead(0);
    let given = claim(&mut ledger, ALICE, 4);
    assert_eq!(ledger.handle_rollout(rollout(&given[0], 1.0)), Admission::Accepted);
    ledger.set_time(Timestamp(5000));
    step_on(&mut job, &mut ledger, &given[2..]);
    let next = claim(&mut ledger, ALICE, 2);
    step_on(&mut job, &mut ledger, &next);
    assert_eq!(ledger.counts().stale_dropped, 1);
    assert_eq!(claim(&mut ledger, ALICE, 1)[0].task, given[0].task);
}

#[test]
fn a_log_that_names_the_sets_alone_is_gone_on_with() {
    let mut job = Job::new(JobSpec { steps: 20, ..spec() }, &[50]);
    let mut ledger = job.lead(0);
    let given = claim(&mut ledger, ALICE, 8);
    given[..4].iter().for_each(|a| drop(ledger.handle_rollout(rollout(a, (a.seed % 2) as f32))));
    let batch = ledger.take_batch().expect("two groups");
    job.commit(&mut ledger, &batch);
    job.state.sets = vec![SetProgress { opened: 4, ..SetProgress::default() }];
    let mut ledger = job.lead(0);
    assert_eq!(renew(&mut ledger, 10, ALICE, &given[4..].iter().collect::<Vec<_>>()), []);
    let next = claim(&mut ledger, BOB, 1);
    assert_eq!(next[0].task.index, job.order(0, 5)[4]);
}

/// Draws from a seed.
struct Draw(u64);

impl Draw {
    fn below(&mut self, n: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % n
    }
}

/// Leaders and clients come and go, episodes are given up, announcements are late; a job ends all the same, and has
/// trained every task in its turn.
#[test]
fn every_pass_takes_every_task_once_for_any_seed() {
    for seed in 0..300 {
        let mut draw = Draw(seed);
        let staleness_max = u32::try_from(seed % 3).unwrap();
        let sizes: &[u32] = if seed % 2 == 0 { &[7] } else { &[5, 11] };
        let (steps, groups_per_step) = (24, 3);
        let spec = JobSpec { seed, steps, groups_per_step, staleness_max, lease_ttl_ms: 10_000, ..spec() };
        let mut job = Job::new(spec, sizes);
        let mut stored: Vec<VerifiedRollout> = Vec::new();
        let mut held: BTreeMap<NodeId, Vec<Assignment>> = BTreeMap::from([(ALICE, vec![]), (BOB, vec![])]);
        let mut now = 0;
        while job.state.steps < steps {
            let mut ledger = job.lead(now);
            stored.iter().for_each(|r| drop(ledger.handle_rollout(r.clone())));
            let until = now + 2_000 + draw.below(60_000);
            while now < until && job.state.steps < steps {
                assert!(now < 100_000_000, "seed {seed}: {:?}", job.trained);
                now += 200;
                for (who, running) in &mut held {
                    let free = usize::try_from(draw.below(4)).unwrap().saturating_sub(running.len());
                    let leases: Vec<HeldLease> = running.iter().map(HeldLease::from).collect();
                    let ClaimReply { assignments: given, revoked, .. } =
                        ledger.handle_claim(Timestamp(now), *who, free, 0, &leases);
                    running.retain(|a| !revoked.contains(&a.episode));
                    running.extend(given);
                    if running.is_empty() || draw.below(3) > 0 {
                        continue;
                    }
                    let a = running.remove(usize::try_from(draw.below(running.len() as u64)).unwrap());
                    if draw.below(10) == 0 {
                        ledger.handle_abort(*who, a.episode);
                        continue;
                    }
                    let r = rollout(&a, (a.seed % 2) as f32);
                    stored.push(r.clone());
                    // A rollout that is not announced is found when the mesh is quiet.
                    if draw.below(10) > 0 {
                        ledger.handle_rollout(r);
                    }
                }
                if draw.below(20) == 0 {
                    stored.iter().for_each(|r| drop(ledger.handle_rollout(r.clone())));
                }
                if let Some(batch) = ledger.take_batch() {
                    let consumed = batch.consumed();
                    stored.retain(|r| !consumed.contains(&r.id));
                    job.commit(&mut ledger, &batch);
                }
            }
            if draw.below(3) == 0 {
                held.insert(if draw.below(2) == 0 { ALICE } else { BOB }, Vec::new());
            }
        }
        for set in 0..sizes.len() {
            let (mut trained, before) = (job.trained_of(set), job.trained_of(set));
            let mut order = job.order(set, trained.len());
            if staleness_max == 0 {
                // Each step has the next tasks, whichever group was whole first.
                let mut at = 0;
                for step in &job.trained {
                    let of_step = step.iter().filter(|(of, _)| *of == set).count();
                    order[at..at + of_step].sort_unstable();
                    trained[at..at + of_step].sort_unstable();
                    at += of_step;
                }
            } else {
                order.sort_unstable();
                trained.sort_unstable();
            }
            assert_eq!(trained, order, "seed {seed}, set {set}: trained {before:?}");
        }
    }
}

/// The tasks of 150 steps of 10 groups on 100 tasks, with a new leader after every `term_steps`. The rewards of a group
/// differ if `is_informative` says so of its task and step.
fn drawn(draw_by_difficulty: bool, term_steps: u64, is_informative: impl Fn(u32, u64) -> bool) -> Vec<u32> {
    let spec =
        JobSpec { steps: 150, groups_per_step: 10, group_size: 2, staleness_max: 0, draw_by_difficulty, ..spec() };
    let mut job = Job::new(spec, &[100]);
    let mut ledger = job.lead(0);
    for step in 0..150 {
        let episodes = claim(&mut ledger, ALICE, 20);
        if step % term_steps == 0 {
            ledger = job.lead(0);
            // The last group comes back first, so the new leader must tell which places before it were taken.
            assert_eq!(renew(&mut ledger, 0, ALICE, &episodes.iter().rev().collect::<Vec<_>>()), []);
        }
        for (a, reward) in episodes.iter().zip([0.0, 1.0].into_iter().cycle()) {
            let always = f32::from(a.task.index % 2 == 0);
            let reward = if is_informative(a.task.index, step) { reward } else { always };
            assert_eq!(ledger.handle_rollout(rollout(a, reward)), Admission::Accepted);
        }
        let batch = ledger.take_batch().expect("whole groups");
        job.commit(&mut ledger, &batch);
    }
    job.trained_of(0)
}

#[test]
fn drawing_by_difficulty_doubles_the_informative_groups_and_drops_no_task() {
    let varies = |task: u32, _| task.is_multiple_of(5);
    let (plain, tasks) = (drawn(false, 150, varies), drawn(true, 150, varies));
    let informative = |tasks: &[u32]| -> Vec<usize> {
        tasks.chunks(100).map(|epoch| epoch.iter().filter(|task| varies(**task, 0)).count()).collect()
    };
    eprintln!("informative groups of each 100: {:?}", informative(&tasks));
    assert_eq!((&tasks[..100], informative(&plain)), (&plain[..100], vec![20; 15]));
    assert!(informative(&tasks)[2..].iter().all(|count| *count >= 40));
    assert!(tasks.chunks(300).all(|window| (0..100).all(|task| window.contains(&task))));
    assert_eq!(drawn(true, 7, varies), tasks, "new leaders draw the same tasks");
}

#[test]
fn a_task_comes_in_every_epoch_again_once_its_rewards_differ() {
    let tasks = drawn(true, 150, |task, step| task == 3 && step >= 50);
    let count = |tasks: &[u32]| tasks.iter().filter(|task| **task == 3).count();
    assert!((2..=4).contains(&count(&tasks[200..500])) && count(&tasks[1200..]) >= 20, "{tasks:?}");
}
