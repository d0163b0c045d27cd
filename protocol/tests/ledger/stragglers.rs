//! Late episodes and their second runs.

use super::support::{ALICE, BOB, claim, ledger, renew, rollout, rollout_by, spec};
use starling_protocol::assignment::Assignment;
use starling_protocol::cause::AbortKind;
use starling_protocol::job::{EvaluateSpec, JobSpec, TaskSetSpec};
use starling_protocol::ledger::{Admission, ClaimReply, Ledger, Surplus};
use starling_protocol::wire::WaitReason;
use starling_protocol::{NodeId, Timestamp};

/// A claim right after the leader has looked for stragglers.
fn claim_at(l: &mut Ledger, ms: u64, who: NodeId, want: usize) -> ClaimReply {
    l.handle_timeout(Timestamp(ms));
    l.handle_claim(Timestamp(ms), who, want, 0, &[])
}

/// A ledger with 8 places, all taken by [`ALICE`]; an episode of each group came in after 4 s, so others are late after
/// 12 s.
fn ledger_with_stragglers() -> (Ledger, Vec<Assignment>) {
    let equal = |set| TaskSetSpec { weight: 1.0.into(), ..set };
    let mut l = ledger(JobSpec {
        lease_ttl_ms: 1_000_000,
        staleness_max: 0,
        group_size: 4,
        tasks: spec().tasks.into_iter().map(equal).collect(),
        ..spec()
    });
    let given = claim(&mut l, ALICE, 8);
    l.handle_timeout(Timestamp(4000));
    for a in [&given[0], &given[4]] {
        let mut came = rollout(a, 1.0);
        came.rollout.ended = Timestamp(4000);
        assert_eq!(l.handle_rollout(came), Admission::Accepted);
    }
    (l, given)
}

#[test]
fn a_late_episode_is_run_once_more_where_others_wait_for_it() {
    let (mut l, given) = ledger_with_stragglers();
    let ClaimReply { assignments: early, wait, .. } = claim_at(&mut l, 11_000, BOB, 1);
    assert!(early.is_empty() && wait == Some(WaitReason::QuotaFull { have: 8, max: 8 }), "{early:?} {wait:?}");
    let own = claim_at(&mut l, 12_000, ALICE, 1).assignments;
    assert!(own.is_empty(), "Bob waits for work, and is not who was slow");
    let ClaimReply { assignments: second, wait, .. } = claim_at(&mut l, 12_000, BOB, 100);
    assert_eq!((second.len(), l.running(), l.second_runs(), l.counts().hedged), (6, 12, 6, 6));
    assert_eq!(wait, Some(WaitReason::QuotaFull { have: 8, max: 8 }), "each runs twice at most, and takes one place");

    // The second run is the same episode over again, and the rollout that comes first counts.
    let of = |seed| given.iter().find(|a| a.seed == seed).expect("a first run with this seed");
    let (won, lost) = (&second[0], &second[1]);
    assert_eq!((won.group, &won.task), (of(won.seed).group, &of(won.seed).task));
    assert_eq!(l.handle_rollout(rollout_by(BOB, won, 0.5)), Admission::Accepted);
    assert_eq!(renew(&mut l, 12_000, ALICE, &[of(won.seed)]), [of(won.seed).episode]);
    assert_eq!(l.handle_rollout(rollout(of(won.seed), 0.5)), Admission::Ignored(Surplus::Outrun));
    assert_eq!(l.handle_rollout(rollout(of(lost.seed), 0.5)), Admission::Accepted);
    assert_eq!(renew(&mut l, 12_000, BOB, &[lost]), [lost.episode]);
    assert_eq!((l.accepted(), l.running(), l.second_runs()), (4, 8, 4));
}

#[test]
fn a_long_episode_is_never_replaced_by_another_seed() {
    let (mut l, given) = ledger_with_stragglers();
    let first: Vec<_> = given[1..4].iter().chain(&given[5..]).collect();
    assert_eq!(renew(&mut l, 12_000, ALICE, &first), []);
    assert_eq!(claim_at(&mut l, 12_000, BOB, 9).assignments, [], "their holder is alive");
    renew(&mut l, 40_000, ALICE, &first);
    let second = claim_at(&mut l, 40_000, BOB, 9).assignments;
    assert!(second.len() == 6 && second.iter().all(|s| first.iter().any(|a| a.seed == s.seed)));
    renew(&mut l, 52_000, ALICE, &first);
    assert_eq!(renew(&mut l, 52_000, BOB, &second.iter().collect::<Vec<_>>()).len(), 6, "they give their slots back");
    assert_eq!(claim_at(&mut l, 500_000, BOB, 9).assignments, []);
    assert_eq!(l.handle_rollout(rollout(first[0], 0.5)), Admission::Accepted);
}

#[test]
fn a_second_run_takes_over_unless_the_agent_has_failed_the_first() {
    let (mut l, given) = ledger_with_stragglers();
    let second = claim_at(&mut l, 12_000, BOB, 6).assignments;
    let first: Vec<_> = second.iter().map(|s| given.iter().find(|a| a.seed == s.seed).unwrap()).collect();
    assert!(l.handle_abort(ALICE, first[0].episode) && l.handle_abort(BOB, second[1].episode));
    assert_eq!(claim_at(&mut l, 12_000, BOB, 9).assignments, []);
    for (who, a) in [(BOB, &second[0]), (ALICE, first[1])] {
        assert_eq!(l.handle_rollout(rollout_by(who, a, 0.5)), Admission::Accepted, "it has its place");
    }
    l.handle_failure(ALICE, first[2].episode, AbortKind::Agent, &"time limit".into());
    assert!(l.handle_abort(ALICE, first[2].episode) && !l.is_held(BOB, second[2].episode));
    let again = claim_at(&mut l, 12_000, BOB, 1).assignments;
    assert!(again[0].group == first[2].group && again[0].seed != first[2].seed);
}

#[test]
fn an_evaluation_does_not_wait_for_its_slowest_episode() {
    let evaluate = EvaluateSpec { at_start: true, samples: 2, greedy: 0, ..EvaluateSpec::default() };
    let mut l = ledger(JobSpec { lease_ttl_ms: 1_000_000, evaluate, ..spec() });
    let given = claim(&mut l, ALICE, 100);
    assert_eq!(given.len(), 4, "two of each set");
    l.handle_timeout(Timestamp(4000));
    for a in [&given[0], &given[2], &given[3]] {
        let mut came = rollout(a, 1.0);
        came.rollout.ended = Timestamp(4000);
        assert_eq!(l.handle_rollout(came), Admission::Accepted);
    }
    assert!(claim_at(&mut l, 9000, BOB, 1).assignments.is_empty());
    let second = claim_at(&mut l, 12_000, BOB, 9).assignments;
    assert_eq!(second.iter().map(|a| (a.seed, a.purpose)).collect::<Vec<_>>(), [(given[1].seed, given[1].purpose)]);
    assert_eq!(l.handle_rollout(rollout_by(BOB, &second[0], 0.0)), Admission::Accepted);
    assert_eq!(l.handle_rollout(rollout(&given[1], 1.0)), Admission::Ignored(Surplus::EvaluationOver));
    assert!(l.finished_evaluation().is_some());
}

#[test]
fn a_run_that_does_not_count_ends_no_other() {
    let (mut l, given) = ledger_with_stragglers();
    let second = claim_at(&mut l, 12_000, BOB, 1).assignments.remove(0);
    let first = given.iter().find(|a| a.seed == second.seed).expect("its first run");
    let mut lie = rollout_by(BOB, &second, 1.0);
    lie.rollout.task.id = "another".into();
    assert!(matches!(l.handle_rollout(lie), Admission::Invalid(_)));
    assert_eq!(renew(&mut l, 12_000, ALICE, &[first]), []);
    assert_eq!(l.handle_rollout(rollout(first, 0.5)), Admission::Accepted);
}
