//! Groups that one holder leases as a whole, and episodes without a score.

use super::support::{ALICE, BOB, claim, ledger, renew, rollout, rollout_by, spec};
use starling_protocol::assignment::Assignment;
use starling_protocol::credit::Credit;
use starling_protocol::job::{EvaluateSpec, JobSpec};
use starling_protocol::ledger::{Admission, Ledger, Surplus};
use starling_protocol::wire::WaitReason;
use starling_protocol::{NodeId, Timestamp};

fn of_three(groups_per_step: u32) -> JobSpec {
    JobSpec { group_size: 3, groups_per_step, staleness_max: 0, lease_ttl_ms: 60_000, ..spec() }
}

fn group(l: &mut Ledger, at: u64, who: NodeId) -> Vec<Assignment> {
    let given = l.handle_group_claim(Timestamp(at), who).unwrap();
    assert!(given.iter().all(|a| (a.group, &a.task) == (given[0].group, &given[0].task)));
    given
}

fn end(l: &mut Ledger, a: &Assignment, reward: Option<f32>) {
    let mut ended = rollout(a, reward.unwrap_or(0.0));
    ended.rollout.unscored = reward.is_none();
    ended.rollout.ended = Timestamp(100);
    assert_eq!(l.handle_rollout(ended), Admission::Accepted);
}

#[test]
fn a_whole_group_shares_no_episode_with_single_claims_and_stays_within_the_quota() {
    let mut l = ledger(of_three(2));
    let single = claim(&mut l, BOB, 1);
    let whole = group(&mut l, 0, ALICE);
    assert!(whole.len() == 3 && whole[0].group != single[0].group);
    assert_eq!(l.handle_group_claim(Timestamp(0), ALICE), Err(WaitReason::QuotaFull { have: 6, max: 6 }));
    assert_eq!(claim(&mut l, BOB, 9).len(), 2);
}

#[test]
fn a_group_whose_holder_died_between_two_ends_is_run_again_as_a_whole() {
    let mut l = ledger(of_three(1));
    let first = group(&mut l, 0, ALICE);
    end(&mut l, &first[0], Some(1.0));
    let second = group(&mut l, 61_000, BOB);
    assert_eq!((second.len(), &second[0].task, l.counts().ignored), (3, &first[0].task, 1));
    assert_eq!(l.handle_rollout(rollout(&first[1], 1.0)), Admission::Ignored(Surplus::GroupClosed));
    second.iter().for_each(|a| assert_eq!(l.handle_rollout(rollout_by(BOB, a, 0.0)), Admission::Accepted));
    assert!(l.take_batch().unwrap().groups[0].rollouts.iter().all(|r| r.rollout.gateway == BOB));
}

#[test]
fn a_late_group_gets_a_whole_second_run_on_another_node() {
    let mut l = ledger(of_three(4));
    let groups: Vec<_> = (0..4).map(|_| group(&mut l, 0, ALICE)).collect();
    let late = groups.iter().rfind(|group| group[0].task.set == "b").unwrap();
    l.handle_timeout(Timestamp(100));
    groups.iter().filter(|group| *group != late).flatten().for_each(|a| end(&mut l, a, Some(1.0)));
    l.handle_timeout(Timestamp(9000));
    assert!(l.handle_group_claim(Timestamp(9000), ALICE).is_err());
    let second = group(&mut l, 9000, BOB);
    assert_eq!((second.len(), second[0].group), (3, late[0].group));
    assert!(l.handle_group_claim(Timestamp(9000), BOB).is_err());
    second.iter().for_each(|a| assert_eq!(l.handle_rollout(rollout_by(BOB, a, 0.0)), Admission::Accepted));
    assert_eq!(renew(&mut l, 9000, ALICE, &late.iter().collect::<Vec<_>>()).len(), 3);
}

#[test]
fn an_unscored_episode_has_no_advantage_and_is_in_no_mean() {
    let evaluate = EvaluateSpec { at_start: true, samples: 9, greedy: 0, ..spec().evaluate };
    let mut l = ledger(JobSpec { evaluate, ..of_three(1) });
    let run = |l: &mut Ledger| {
        group(l, 0, ALICE).iter().zip([Some(-1.0), Some(-2.0), None]).for_each(|(a, reward)| end(l, a, reward));
    };
    (0..6).for_each(|_| run(&mut l));
    let evaluation = l.finished_evaluation().unwrap();
    assert_eq!((evaluation.scores["a"].samples, evaluation.scores["a"].mean), (6, -1.5));
    l.handle_evaluated(evaluation);
    run(&mut l);
    let trained = l.take_batch().unwrap().groups.remove(0);
    for (r, credit) in trained.rollouts.iter().zip(trained.advantages.unwrap()) {
        // TRL 1.20 gives ±0.70700675 and 0.
        let expected = r.rollout.score().map_or(0.0, |reward| (reward + 1.5) * 2.0 * 0.707_006_75);
        assert!(matches!(credit, Credit::Episode(got) if (got - expected).abs() < 1e-6), "{credit:?}");
    }
}
