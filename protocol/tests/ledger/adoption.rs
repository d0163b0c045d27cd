//! Leases and groups that a leader takes over from the one before it, and from branches that lost.

use super::support::{self, ALICE, BOB, claim, ledger, next_ledger, renew, rollout, rollout_by, spec};
use starling_protocol::assignment::{Assignment, EvalPhase, Purpose};
use starling_protocol::control::JobState;
use starling_protocol::job::EvaluateSpec;
use starling_protocol::ledger::{Admission, Ledger, LoadedTasks, Surplus};
use starling_protocol::{EpisodeId, GroupId, JobId, Lineage, NodeId, PolicyVersion, Term, Timestamp};

#[test]
fn an_earlier_terms_rollout_is_adopted_with_its_group() {
    let mut old = ledger(spec());
    let a = claim(&mut old, ALICE, 1).remove(0);
    let mut r = rollout(&a, 1.0);
    r.rollout.group.term = Term(2);
    let mut l = ledger(spec());
    assert_eq!(l.handle_rollout(r.clone()), Admission::Accepted);
    let early = claim(&mut l, BOB, 1);
    assert_ne!(early[0].group, r.rollout.group, "who runs the other episode may still renew it");
    let late = l.handle_claim(Timestamp(500), BOB, 1, 0, &[]).assignments;
    assert_eq!(late[0].group, r.rollout.group, "then the broken group is completed first");
}

#[test]
fn a_leader_that_starts_over_in_its_term_draws_new_ids_and_adopts_its_own_groups() {
    let mut before = ledger(spec()).counting_from(1 << 20);
    let given = claim(&mut before, ALICE, 3);
    let mut after = ledger(spec()).counting_from(2 << 20);
    assert_eq!(after.handle_rollout(rollout(&given[0], 1.0)), Admission::Accepted);
    assert_eq!((after.accepted(), after.adopted_groups()), (1, 1));
    after.handle_timeout(Timestamp(0));
    let again = after.handle_claim(Timestamp(500), BOB, 8, 0, &[]).assignments;
    assert_eq!(again[0].group, given[0].group, "the adopted group is completed first");
    let groups = |list: &[Assignment]| list.iter().map(|a| a.group).collect::<std::collections::BTreeSet<_>>();
    assert_eq!(groups(&again).intersection(&groups(&given)).count(), 1);
    assert!(again.iter().all(|a| given.iter().all(|b| a.episode != b.episode)), "no id is given out twice");
}

#[test]
fn leases_go_on_with_the_next_leader_when_their_holders_renew_them() {
    let mut old = ledger(spec());
    let given = claim(&mut old, ALICE, 3);
    let mut l = next_ledger(spec());
    assert_eq!(renew(&mut l, 10, ALICE, &[&given[0], &given[1], &given[2]]), []);
    assert_eq!((l.running(), l.adopted_groups(), l.counts().adopted), (3, 2, 3));
    assert_eq!(renew(&mut l, 500, ALICE, &[&given[0], &given[2]]), [], "an ordinary renewal from now on");
    // The place of a lease that nobody renewed runs out, and is given out again in its group.
    let again = l.handle_claim(Timestamp(1010), BOB, 1, 0, &[]).assignments;
    assert_eq!((again[0].group, again[0].attempt), (given[0].group, 2));
    // Their rollouts count as if nothing had happened.
    for (who, a) in [(ALICE, &given[0]), (BOB, &again[0])] {
        assert_eq!(l.handle_rollout(rollout_by(who, a, 1.0)), Admission::Accepted);
    }
    assert_eq!(l.whole_groups(), 1);
}

#[test]
fn an_adopted_lease_has_one_holder_and_comes_over_once() {
    let mut old = ledger(spec());
    let given = claim(&mut old, ALICE, 2);
    let mut l = next_ledger(spec());
    assert_eq!(renew(&mut l, 10, ALICE, &[&given[0]]), []);
    assert_eq!(renew(&mut l, 20, BOB, &[&given[0]]), [given[0].episode], "I9: one lease an episode");
    assert!(l.handle_abort(ALICE, given[0].episode));
    assert_eq!(renew(&mut l, 30, ALICE, &[&given[0]]), [given[0].episode], "what was given up does not come back");
    // Nor does a lease whose rollout came in already: its holder has not heard of that yet.
    assert_eq!(l.handle_rollout(rollout(&given[1], 1.0)), Admission::Accepted);
    assert_eq!(renew(&mut l, 40, ALICE, &[&given[1]]), [given[1].episode]);
    assert_eq!(l.running(), 0);
}

#[test]
fn nobody_invents_work_by_renewing_it() {
    let mut old = ledger(spec());
    let good = claim(&mut old, ALICE, 1).remove(0);
    let refused = |change: &dyn Fn(&mut Assignment)| {
        let mut l = next_ledger(spec());
        let mut a = good.clone();
        change(&mut a);
        assert_eq!(renew(&mut l, 10, ALICE, &[&a]), [a.episode], "{a:?}");
        assert_eq!((l.running(), l.adopted_groups()), (0, 0));
    };
    refused(&|a| a.job = JobId([8; 16]));
    refused(&|a| a.task.id = "other".into());
    refused(&|a| a.task.set = "other".into());
    refused(&|a| a.task.index = 9);
    refused(&|a| a.group = GroupId { term: Term(3), seq: 1 << 20 });
    refused(&|a| a.group.term = Term(4));
    refused(&|a| a.purpose = Purpose::Eval { phase: EvalPhase::Start, greedy: false, slot: 0 });
    // Groups of many names are reported: the task has one turn, whatever is renewed.
    let mut l = next_ledger(spec());
    let invented: Vec<Assignment> = (0..50u8)
        .map(|i| Assignment {
            episode: EpisodeId([i; 16]),
            group: GroupId { term: Term(3), seq: u64::from(i) },
            ..good.clone()
        })
        .collect();
    let revoked = renew(&mut l, 10, BOB, &invented.iter().collect::<Vec<_>>());
    assert_eq!((revoked.len(), l.adopted_groups(), l.running()), (48, 1, 2), "one group of two");
}

#[test]
fn a_task_that_the_jobs_order_has_not_come_to_is_not_adopted() {
    // One set of 100 tasks: the predecessor opened at most 4 groups behind the last step.
    let mut wide = spec();
    wide.tasks.truncate(1);
    let tasks = || vec![support::tasks("t", 100)];
    let job = JobState::new(JobId([9; 16]), wide, Timestamp(0));
    let mut old = Ledger::new(job.clone(), Term(3), PolicyVersion(0), tasks());
    let given = old.handle_claim(Timestamp(0), ALICE, 8, 0, &[]).assignments;
    let mut l = Ledger::new(job, Term(4), PolicyVersion(0), tasks());
    assert_eq!(renew(&mut l, 1, ALICE, &given.iter().collect::<Vec<_>>()), []);
    let opened: Vec<u32> = given.iter().map(|a| a.task.index).collect();
    let elsewhere = (0..100u32).find(|i| !opened.contains(i)).unwrap();
    let mut l = next_ledger_of(&l);
    let mut a = given[0].clone();
    (a.task.index, a.task.id) = (elsewhere, format!("t{elsewhere}"));
    assert_eq!(renew(&mut l, 1, ALICE, &[&a]), [a.episode]);
    assert_eq!(renew(&mut l, 1, ALICE, &[&given[0]]), []);
}

/// A ledger of the same job and tasks as [`a_task_that_the_jobs_order_has_not_come_to_is_not_adopted`]'s, a term later.
fn next_ledger_of(l: &Ledger) -> Ledger {
    let tasks = vec![support::tasks("t", 100)];
    Ledger::new(l.job().clone(), Term(5), PolicyVersion(0), tasks)
}

#[test]
fn an_evaluations_leases_go_on_too() {
    let mut spec = spec();
    spec.evaluate = EvaluateSpec { at_start: true, samples: 4, greedy: 2, pass_reward: 1.0, ..EvaluateSpec::default() };
    let mut old = ledger(spec.clone());
    let given = claim(&mut old, ALICE, 3);
    let mut l = next_ledger(spec);
    assert_eq!(renew(&mut l, 10, ALICE, &[&given[0], &given[2]]), []);
    let mut wrong = given[1].clone();
    wrong.task.index += 1;
    assert_eq!(renew(&mut l, 10, ALICE, &[&wrong]), [wrong.episode]);
    let rest = claim(&mut l, BOB, 100);
    assert_eq!(rest.len(), 10, "two of twelve places run already");
    assert!(rest.iter().all(|a| a.purpose != given[0].purpose && a.purpose != given[2].purpose));
}

/// A ledger at step 2 of a branch that came out of generation 0 after step 1.
fn ledger_of_a_branch(opener: NodeId) -> (Ledger, Lineage) {
    let lineage = Lineage::default().opened(PolicyVersion(1), 0, 1, opener).expect("generation 1");
    let l = ledger(spec());
    let tasks =
        |set: &str| LoadedTasks { train: support::index(set, 0..5, 11), heldout: support::index(set, 5..8, 11) };
    let term = Term(lineage.branch.first_term().0 + 2);
    let at = lineage.next(PolicyVersion(1));
    (Ledger::new(l.job().clone(), term, at, vec![tasks("a"), tasks("b")]).of_branch(lineage.clone()), lineage)
}

#[test]
fn staleness_is_counted_in_steps_across_the_fork_and_orphans_are_stale() {
    let (mut l, lineage) = ledger_of_a_branch(ALICE);
    let other = Lineage::default().opened(PolicyVersion(1), 0, 1, BOB).unwrap();
    // Rollouts of an old leader's groups: sampled one step ago, before the fork; two steps ago; by a step beyond the
    // fork; by another branch; by a version that does not exist yet.
    let admitted = |l: &mut Ledger, n: u64, version: PolicyVersion| {
        let mut a = claim(&mut ledger(spec()).counting_from(n << 20), ALICE, 1).remove(0);
        a.policy_version = version;
        l.handle_rollout(rollout(&a, 1.0))
    };
    assert_eq!(admitted(&mut l, 1, PolicyVersion(1)), Admission::Accepted);
    assert_eq!(admitted(&mut l, 2, lineage.branch.version(2)), Admission::Accepted);
    assert_eq!(admitted(&mut l, 3, PolicyVersion(0)), Admission::Ignored(Surplus::Stale));
    assert_eq!(admitted(&mut l, 4, PolicyVersion(2)), Admission::Ignored(Surplus::Stale));
    assert_eq!(admitted(&mut l, 5, other.branch.version(2)), Admission::Ignored(Surplus::Stale));
    assert!(matches!(admitted(&mut l, 6, lineage.branch.version(3)), Admission::Invalid(_)));
    assert_eq!(l.next_version(), lineage.branch.version(3));
}

#[test]
fn groups_of_a_branch_that_lost_are_adopted_whatever_their_terms() {
    let branches =
        [ALICE, BOB].map(|n| (n, Lineage::default().opened(PolicyVersion(1), 0, 1, n).unwrap().branch.first_term()));
    let (winner, loser) =
        if branches[0].1 < branches[1].1 { (branches[0], branches[1]) } else { (branches[1], branches[0]) };
    let (mut l, lineage) = ledger_of_a_branch(winner.0);
    let mut a = claim(&mut ledger(spec()), ALICE, 1).remove(0);
    a.group.term = Term(loser.1.0 + 7);
    a.policy_version = lineage.branch.version(2);
    assert_eq!(l.handle_rollout(rollout(&a, 1.0)), Admission::Accepted);
    // A group of a later term of its own branch was not opened by this leader.
    a.group.term = Term(winner.1.0 + 7);
    assert!(matches!(l.handle_rollout(rollout(&a, 2.0)), Admission::Invalid(_)));
}

#[test]
fn a_group_of_a_former_leader_is_opened_by_a_rollout_that_was_leased_for_it() {
    let mut a = claim(&mut ledger(spec()), ALICE, 1).remove(0);
    a.group.term = Term(2);
    let mut l = ledger(spec());
    let mut invented = rollout(&a, 1.0);
    invented.rollout.lease = None;
    assert!(matches!(l.handle_rollout(invented.clone()), Admission::Invalid(_)));
    // A release that signed no leases may have opened it, but not one that this leader opened.
    invented.is_of_former_release = true;
    assert_eq!(l.handle_rollout(invented), Admission::Accepted);
    let open = claim(&mut l, BOB, 1).remove(0);
    let mut guest = rollout(&Assignment { episode: EpisodeId([7; 16]), ..open }, 1.0);
    (guest.rollout.lease, guest.is_of_former_release) = (None, true);
    assert!(matches!(l.handle_rollout(guest), Admission::Invalid(_)));
    assert_eq!(l.accepted(), 1);
}

#[test]
fn an_episode_counts_from_its_holder_alone_and_fills_one_place_of_all_groups() {
    let mut l = ledger(spec());
    let given = claim(&mut l, BOB, 2);
    assert!(matches!(l.handle_rollout(rollout(&given[0], 1.0)), Admission::Invalid(_)), "it is leased to Bob");
    assert_eq!(l.running(), 2, "who goes on with it");
    assert_eq!(l.handle_rollout(rollout_by(BOB, &given[0], 1.0)), Admission::Accepted);
    assert_eq!(l.handle_rollout(rollout_by(BOB, &given[1], 0.0)), Admission::Accepted);
    // Sealed once more, with a better reward, for a group that nobody remembers.
    let mut again = rollout_by(BOB, &given[1], 1.0);
    again.rollout.group.term = Term(2);
    assert!(matches!(l.handle_rollout(again), Admission::Invalid(_)));
    assert_eq!((l.accepted(), l.adopted_groups()), (2, 0));
}

#[test]
fn an_older_run_displaces_its_replacement_for_as_long_as_its_lease_lasts() {
    for at_start in [false, true] {
        let mut spec = spec();
        spec.lease_ttl_ms = 120_000;
        spec.evaluate = EvaluateSpec { at_start, samples: 20, ..EvaluateSpec::default() };
        let older = claim(&mut ledger(spec.clone()), ALICE, 100);
        let older: Vec<_> = older.iter().collect();
        for (back_at, lasts) in [(12_000, true), (119_000, true), (121_000, false)] {
            let mut l = next_ledger(spec.clone());
            l.handle_timeout(Timestamp(0));
            let newer = l.handle_claim(Timestamp(7000), BOB, 100, 0, &[]).assignments;
            assert_eq!(newer.len(), older.len());
            let lost = [(ALICE, older.clone()), (BOB, newer.iter().collect())]
                .map(|(client, held)| renew(&mut l, back_at, client, &held).len());
            assert_eq!(lost, if lasts { [0, older.len()] } else { [older.len(), 0] }, "{at_start}, {back_at}");
        }
    }
}

#[test]
fn a_displaced_replacement_displaces_no_other() {
    let mut spec = spec();
    spec.group_size = 3;
    let older = claim(&mut ledger(spec.clone()), ALICE, 3);
    let mut l = next_ledger(spec);
    assert_eq!(renew(&mut l, 0, ALICE, &[&older[0]]), []);
    let [first, second] = [600, 700].map(|at| l.handle_claim(Timestamp(at), BOB, 1, 0, &[]).assignments.remove(0));
    assert_eq!(renew(&mut l, 800, ALICE, &[&older[1]]), []);
    assert_eq!(renew(&mut l, 900, BOB, &[&second, &first]), [second.episode]);
}
