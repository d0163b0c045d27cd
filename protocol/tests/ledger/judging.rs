//! Groups wait for their judges' scores before they train.

use super::support::{ALICE, claim, ledger, rollout, spec};
use starling_protocol::Hash;
use starling_protocol::job::{CollectionRule, EvaluateSpec, JobSpec};
use starling_protocol::judge::{JudgeSpec, JudgedBy, Judging};
use starling_protocol::ledger::Admission;

fn judged_spec() -> JobSpec {
    let judge = |name: &str| JudgeSpec { name: name.into(), weight: 0.5, by: JudgedBy::Program(name.into()) };
    JobSpec { judging: Judging { reward_weight: 1.0, judges: vec![judge("kind"), judge("short")] }, ..spec() }
}

#[test]
fn a_group_trains_once_its_judges_were_heard() {
    let mut l = ledger(JobSpec { collection: CollectionRule::InformativeGroups, ..judged_spec() });
    // All episodes earn the same, so that only the judges' scores differ.
    for a in claim(&mut l, ALICE, 4) {
        assert!(l.handle_rollout(rollout(&a, 1.0)) == Admission::Accepted && l.take_batch().is_none());
    }
    let (first, second) = (l.take_unjudged().unwrap(), l.take_unjudged().unwrap());
    assert!(l.take_unjudged().is_none() && first.rollouts.len() == 2);
    let task = &first.rollouts[0].rollout.task;
    assert_eq!(
        (first.task.set, first.task.is_heldout, first.task.index),
        (usize::from(task.set == "b"), false, task.index)
    );
    assert_eq!(l.quota(), 8, "a group that is judged is not replaced");
    l.handle_judged(&first, Some(vec![vec![1.0, 0.0], vec![0.5, 0.5]]));
    l.handle_judged(&second, Some(vec![vec![1.0, 1.0], vec![0.0, -1.0]]));
    assert!(l.take_batch().is_none(), "the first group's scores come to the same");
    for (a, reward) in claim(&mut l, ALICE, 2).iter().zip([0.0, 1.0]) {
        l.handle_rollout(rollout(a, reward));
    }
    let third = l.take_unjudged().unwrap();
    l.handle_judged(&third, Some(vec![vec![0.0, 0.0]; 2]));
    let batch = l.take_batch().unwrap();
    let rewards: Vec<f32> = batch.groups.iter().flat_map(|g| &g.rollouts).map(|r| r.rollout.reward.value()).collect();
    assert_eq!(rewards[..4], [1.5, 1.5, 2.0, 0.5]);
    assert_eq!(batch.scores()[3], [0.0, -1.0]);
    assert_eq!(batch.scores().len(), batch.consumed().len());
}

#[test]
fn what_no_judge_can_score_is_run_again() {
    let mut l = ledger(judged_spec());
    for a in claim(&mut l, ALICE, 2) {
        l.handle_rollout(rollout(&a, 1.0));
    }
    let group = l.take_unjudged().unwrap();
    l.handle_judged(&group, None);
    assert_eq!((l.accepted(), l.counts().unjudged), (0, 2));
    l.handle_judged(&group, Some(vec![vec![0.0, 0.0]; 2]));
    assert_eq!(l.accepted(), 0, "what comes too late changes nothing");
    assert_eq!(claim(&mut l, ALICE, 8).len(), 8, "its places are free");
}

/// A group that was given up may come again, from holders of its rollouts, with fewer of them.
#[test]
fn scores_of_other_episodes_do_not_count() {
    let mut l = ledger(judged_spec());
    for a in claim(&mut l, ALICE, 4) {
        l.handle_rollout(rollout(&a, 1.0));
    }
    let groups = [l.take_unjudged().unwrap(), l.take_unjudged().unwrap()];
    for group in &groups {
        let mut other = group.clone();
        other.rollouts[0].id = Hash([0; 32]);
        l.handle_judged(&other, Some(vec![vec![9.0, 9.0]; 2]));
        l.handle_judged(&other, None);
    }
    assert!(l.take_batch().is_none() && l.accepted() == 4);
    groups.iter().for_each(|group| l.handle_judged(group, Some(vec![vec![0.0, 0.0]; 2])));
    assert_eq!(l.take_batch().unwrap().scores(), [[0.0, 0.0]; 4]);
}

#[test]
fn evaluations_are_judged_one_by_one() {
    let evaluate = EvaluateSpec { at_start: true, samples: 1, ..EvaluateSpec::default() };
    let mut l = ledger(JobSpec { evaluate, ..judged_spec() });
    let given = claim(&mut l, ALICE, 8);
    assert_eq!(given.len(), 2, "one of each set");
    for a in &given {
        assert_eq!(l.handle_rollout(rollout(a, 1.0)), Admission::Accepted);
    }
    assert!(claim(&mut l, ALICE, 8).is_empty() && l.finished_evaluation().is_none());
    let (first, second) = (l.take_unjudged().unwrap(), l.take_unjudged().unwrap());
    l.handle_judged(&first, Some(vec![vec![1.0, 0.0]]));
    l.handle_judged(&second, None);
    let again = claim(&mut l, ALICE, 8);
    assert_eq!(again.len(), 1, "what was not scored is run again");
    l.handle_rollout(rollout(&again[0], 0.0));
    let third = l.take_unjudged().unwrap();
    l.handle_judged(&third, Some(vec![vec![0.0, 0.0]]));
    let scores = l.finished_evaluation().unwrap().scores;
    assert_eq!((scores["a"].mean, scores["b"].mean), (1.5, 0.0));
}
