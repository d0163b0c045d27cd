//! Task sets: their shares, their own settings, and tasks that nobody can do.

use super::support::{self, ALICE, claim, ledger, rollout, spec};
use starling_protocol::advantage::AdvantageRule;
use starling_protocol::assignment::Assignment;
use starling_protocol::cause::AbortKind;
use starling_protocol::control::JobState;
use starling_protocol::credit::Credit;
use starling_protocol::job::{JobSpec, Sampling, SetSettings, TaskSetSpec};
use starling_protocol::ledger::{Admission, Ledger};
use starling_protocol::mix::{Ramp, TaskWeight};
use starling_protocol::{JobId, PolicyVersion, Term, Timestamp};

#[test]
fn groups_are_opened_in_proportion_to_the_weights() {
    let mut spec = spec();
    spec.groups_per_step = 40;
    let mut l = ledger(spec);
    let given = claim(&mut l, ALICE, 80);
    let of_b = given.iter().filter(|a| a.task.set == "b").count();
    assert_eq!((given.len(), of_b), (80, 60));
    // The share is exact over a window as well, not only in the end.
    assert_eq!(given[..8].iter().filter(|a| a.task.set == "b").count(), 6);
}

/// Three sets of which one takes ten times as long as another, and one fails two episodes of five.
#[test]
fn each_set_has_its_scheduled_share_however_slow_or_broken_it_is() {
    let ramp = |from, to| TaskWeight::Linear(Ramp { from, to, start: 0, end: None });
    let weights = [("fast", ramp(1.0, 0.0)), ("slow", ramp(0.0, 1.0)), ("failing", TaskWeight::Constant(0.5))];
    let set =
        |(name, weight): &(&str, _)| TaskSetSpec { name: (*name).into(), weight: *weight, ..spec().tasks[0].clone() };
    let (steps, groups) = (40, 16);
    let spec = JobSpec { steps, groups_per_step: groups, tasks: weights.iter().map(set).collect(), ..spec() };
    let tasks = vec![support::tasks("", 50); 3];
    let job = JobState::new(JobId([9; 16]), spec, Timestamp(0));
    let mut l = Ledger::new(job, Term(3), PolicyVersion(0), tasks);
    let mut running: Vec<(u64, Assignment)> = Vec::new();
    let mut trained: Vec<[u32; 3]> = Vec::new();
    for now in 0.. {
        if l.is_done() {
            break;
        }
        assert!(now < 20_000, "{trained:?}");
        running.extend(claim(&mut l, ALICE, 64).into_iter().map(|a| {
            let takes = if a.task.set == "slow" { 50 } else { 5 };
            (now + takes, a)
        }));
        for (_, a) in running.extract_if(.., |(ends, _)| *ends <= now) {
            if a.task.set == "failing" && a.seed % 5 < 2 {
                assert_eq!(l.handle_failure(ALICE, a.episode, AbortKind::Agent, &"it broke".into()), None);
                l.handle_abort(ALICE, a.episode);
            } else {
                assert_eq!(l.handle_rollout(rollout(&a, (a.seed % 2) as f32)), Admission::Accepted);
            }
        }
        let Some(batch) = l.take_batch() else { continue };
        trained.push(
            weights.map(|(name, _)| u32::try_from(batch.groups.iter().filter(|g| g.task.set == name).count()).unwrap()),
        );
        l.handle_committed(batch.next, &batch.consumed());
    }
    assert_eq!(trained.len(), 40);
    for (first, window) in trained.windows(10).enumerate() {
        for set in 0..3 {
            let share = f64::from(window.iter().map(|counts| counts[set]).sum::<u32>()) / f64::from(10 * groups);
            let weight = |step: u64, set: usize| weights[set].1.at(step, steps, 0.0);
            let due = |step| weight(step, set) / (0..3).map(|set| weight(step, set)).sum::<f64>();
            let due = (first as u64..first as u64 + 10).map(due).sum::<f64>() / 10.0;
            assert!((share - due).abs() < 0.02, "steps {first} to {}: set {set} has {share}, due {due}", first + 9);
        }
    }
}

#[test]
fn a_set_has_its_own_sampling_rule_and_scale() {
    let mut spec = spec();
    let sampling = Sampling { max_tokens: 7, ..spec.sampling };
    spec.tasks[0].own = SetSettings { advantage: Some(AdvantageRule::MeanOnly), scale: 0.5, sampling: Some(sampling) };
    let own = spec.tasks[0].name.clone();
    let mut l = ledger(spec.clone());
    let mut batch = None;
    while batch.is_none() {
        for (i, a) in claim(&mut l, ALICE, 100).into_iter().enumerate() {
            assert_eq!(a.sampling.max_tokens, if a.task.set == own { 7 } else { spec.sampling.max_tokens });
            // Half of each group's episodes earn 1.
            assert_eq!(l.handle_rollout(rollout(&a, (i % 2) as f32)), Admission::Accepted);
        }
        batch = l.take_batch();
    }
    for group in batch.unwrap().groups {
        let Some(credits) = group.advantages else { continue };
        let Credit::Episode(first) = credits[0] else { panic!("{credits:?}") };
        let rewards: Vec<f32> = group.rollouts.iter().map(|r| r.rollout.reward.value()).collect();
        let mean = rewards.iter().sum::<f32>() / rewards.len() as f32;
        let count = rewards.len() as f32;
        let deviation = (mean * (1.0 - mean) * count / (count - 1.0)).sqrt() + 1e-4;
        let expected = if group.task.set == own { 0.5 * (rewards[0] - mean) } else { (rewards[0] - mean) / deviation };
        assert!((first - expected).abs() < 1e-4, "{}: {first}, expected {expected}", group.task.set);
    }
}

#[test]
fn a_task_that_no_agent_can_do_is_parked_and_its_set_held_back() {
    let mut l = ledger(spec());
    let fail = |l: &mut Ledger, set: &str| loop {
        let given = claim(l, ALICE, 100);
        for a in given {
            if a.task.set != set {
                assert_ne!(l.handle_rollout(rollout(&a, (a.seed % 2) as f32)), Admission::Invalid(String::new()));
                continue;
            }
            if let Some(parked) = l.handle_failure(ALICE, a.episode, AbortKind::Agent, &"no such tool".into()).cloned()
            {
                return parked;
            }
            l.handle_abort(ALICE, a.episode);
        }
        if let Some(batch) = l.take_batch() {
            l.handle_step_failed();
            drop(batch);
        }
    };
    let parked = fail(&mut l, "b");
    assert_eq!((parked.set.as_str(), parked.failures, parked.cause.as_str()), ("b", 14, "no such tool"));
    assert_eq!(l.suspended_sets().count(), 0);
    let others = [fail(&mut l, "b"), fail(&mut l, "b")];
    assert!(others.iter().all(|p| p.task != parked.task), "the set went on: {others:?}");
    assert_eq!(l.suspended_sets().collect::<Vec<_>>(), ["b"]);
    // The step takes groups of the other set, and one group goes on trying.
    let batch = loop {
        let given = claim(&mut l, ALICE, 100);
        assert!(given.iter().filter(|a| a.task.set == "b").count() <= 2);
        for a in given.iter().filter(|a| a.task.set == "a") {
            l.handle_rollout(rollout(a, (a.seed % 2) as f32));
        }
        if let Some(batch) = l.take_batch() {
            break batch;
        }
    };
    assert!(batch.groups.iter().all(|g| g.task.set == "a"));
}
