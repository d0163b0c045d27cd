//! How many episodes a stranger gets, and for how long.

use super::support::{ALICE, BOB, claim, ledger, rollout, rollout_by, spec};
use starling_fixtures::TestKey;
use starling_protocol::assignment::{Assignment, SignedLease};
use starling_protocol::job::{EvaluateSpec, JobSpec};
use starling_protocol::ledger::{Admission, ClaimReply, Ledger, Surplus};
use starling_protocol::roster::Strangers;
use starling_protocol::signed::{Domain, Signature};
use starling_protocol::wire::WaitReason;
use starling_protocol::{EpisodeId, GroupId, NodeId, Term, Timestamp};

/// Room for many episodes, whose leases last longer than any test.
fn wide() -> JobSpec {
    JobSpec { lease_ttl_ms: 10_000_000, groups_per_step: 50, group_size: 4, ..spec() }
}

fn shown(a: &Assignment) -> SignedLease {
    let signature = Signature::new(&TestKey(NodeId([3; 32])), Domain::Lease, &a.lease(BOB).body());
    Assignment { signature: Some(signature), ..a.clone() }.signed_lease().expect("it is signed")
}

fn asks(l: &mut Ledger, at: u64, want: usize, held: &[Assignment]) -> (Vec<Assignment>, Vec<EpisodeId>, u64) {
    let held: Vec<SignedLease> = held.iter().map(shown).collect();
    let ClaimReply { assignments: given, revoked, wait } =
        l.handle_untrusted_claim(Timestamp(at), BOB, 64, want, &held);
    let max = if let Some(WaitReason::StrangerFull { max }) = wait { max } else { 0 };
    (given, revoked, max)
}

#[test]
fn a_stranger_runs_eight_episodes_and_twice_as_many_with_each_32_that_counted() {
    let mut l = ledger(wide());
    let (mut held, revoked, max) = asks(&mut l, 0, 100, &[]);
    assert_eq!((held.len(), revoked, max), (8, vec![], 8));
    assert_eq!(asks(&mut l, 0, 100, &held).0, []);
    assert_eq!(claim(&mut l, ALICE, 100).len(), 100, "others have no such limit");
    let mut most = Vec::new();
    for ended in 1..=96 {
        assert_eq!(l.handle_rollout(rollout_by(BOB, &held.remove(0), 1.0)), Admission::Accepted);
        let (given, revoked, max) = asks(&mut l, 0, 100, &held);
        assert_eq!(revoked, []);
        held.extend(given);
        if ended % 32 == 0 {
            most.push((held.len(), max));
        }
    }
    assert_eq!(most, [(16, 16), (32, 32), (64, 64)]);
    let few = l.handle_untrusted_claim(Timestamp(0), BOB, 2, 1, &[]);
    assert_eq!(few.wait, Some(WaitReason::StrangerFull { max: 8 }), "what it says of its slots lowers the limit only");
}

#[test]
fn a_stranger_loses_an_episode_for_good_after_ten_minutes_however_often_it_renews() {
    let mut l = ledger(wide());
    let held = asks(&mut l, 0, 2, &[]).0;
    assert_eq!(asks(&mut l, 599_999, 0, &held).1, []);
    let lost: Vec<EpisodeId> = held.iter().map(|a| a.episode).collect();
    assert_eq!(asks(&mut l, 600_000, 0, &held).1, lost);
    assert_eq!((l.running(), l.counts().expired), (0, 2));
    assert_eq!(asks(&mut l, 600_001, 0, &held).1, lost, "they do not come back");
    let again = claim(&mut l, ALICE, 2);
    assert_eq!(again[0].group, held[0].group, "others have the places");
}

#[test]
fn where_the_usual_time_is_known_a_stranger_has_four_times_as_long() {
    let mut l = ledger(wide());
    let first = claim(&mut l, ALICE, 1).remove(0);
    let held = asks(&mut l, 0, 2, &[]).0;
    l.handle_timeout(Timestamp(5000));
    let mut came = rollout(&first, 1.0);
    came.rollout.ended = Timestamp(5000);
    assert_eq!(l.handle_rollout(came), Admission::Accepted);
    assert_eq!(asks(&mut l, 19_999, 0, &held).1, []);
    assert_eq!(asks(&mut l, 20_000, 0, &held).1.len(), 2);
}

#[test]
fn a_long_episode_of_a_stranger_runs_again_with_its_seed_and_may_then_take_until_the_straggler_timeout() {
    for gives_up_first in [false, true] {
        let mut l = ledger(wide());
        let mut came = rollout_by(BOB, &asks(&mut l, 0, 1, &[]).0[0], 1.0);
        came.rollout.ended = Timestamp(5000);
        l.handle_timeout(Timestamp(5000));
        assert_eq!(l.handle_rollout(came), Admission::Accepted);
        let first = asks(&mut l, 5000, 1, &[]).0.remove(0);
        assert_eq!(first.episode.lease_end(), Some(Timestamp(25_000)));
        l.handle_timeout(Timestamp(25_000));
        assert!(!gives_up_first || l.handle_abort(BOB, first.episode));
        let again = asks(&mut l, 25_000, 1, &[]).0;
        assert_eq!((again[0].seed, again[0].episode.lease_end()), (first.seed, Some(Timestamp(645_000))));
        assert_eq!(asks(&mut l, 644_000, 0, &again).1, []);
        assert_eq!(l.handle_rollout(rollout_by(BOB, &again[0], 1.0)), Admission::Accepted);
    }
}

#[test]
fn a_stranger_brings_a_new_leader_as_many_leases_as_it_may_have() {
    let former = |n: u8| {
        let mut a = claim(&mut ledger(wide()).counting_from(u64::from(n) << 20), BOB, 1).remove(0);
        a.term = Term(2);
        a.group = GroupId { term: Term(2), seq: u64::from(n) };
        a
    };
    let held: Vec<Assignment> = (1..=10).map(former).collect();
    let mut l = ledger(wide());
    let (given, revoked, max) = asks(&mut l, 10, 5, &held);
    assert_eq!((given.len(), revoked.len(), max, l.running()), (0, 2, 8, 8));
}

#[test]
fn invited_nodes_alone_evaluate() {
    let evaluate = EvaluateSpec { at_start: true, samples: 4, pass_reward: 1.0, ..EvaluateSpec::default() };
    let mut l = ledger(JobSpec { evaluate, ..wide() });
    let ClaimReply { assignments: given, wait, .. } = l.handle_untrusted_claim(Timestamp(0), BOB, 64, 1, &[]);
    assert_eq!((given.len(), wait), (0, Some(WaitReason::EvaluationOfInvited)));
    assert_eq!(claim(&mut l, ALICE, 1).len(), 1);
}

#[test]
fn strangers_of_whom_nothing_has_counted_share_a_quarter_of_the_quota() {
    let mut l = ledger(wide());
    let quota = l.quota();
    assert!(!claim(&mut l, ALICE, 1).is_empty());
    let mut given = 0;
    for n in 100..200 {
        given += l.handle_untrusted_claim(Timestamp(0), NodeId([n; 32]), 64, 8, &[]).assignments.len() as u64;
    }
    assert_eq!(given, quota / 4, "one person may come as a hundred");
    assert!(!l.handle_claim(Timestamp(0), ALICE, 8, 0, &[]).assignments.is_empty(), "others go on");
}

#[test]
fn a_lease_that_was_given_back_counts_until_its_signed_end() {
    let mut l = ledger(wide());
    let held = asks(&mut l, 1500, 8, &[]).0;
    assert!(held.iter().all(|a| a.episode.lease_end() == Some(Timestamp(602_000))));
    assert!(
        claim(&mut l, ALICE, 100).iter().all(|a| a.episode.lease_end().is_none()),
        "invited nodes' leases have none"
    );
    assert!(held.iter().all(|a| l.handle_abort(BOB, a.episode)));
    assert_eq!(asks(&mut l, 2000, 8, &[]), (vec![], vec![], 8));
    assert_eq!(l.handle_rollout(rollout_by(BOB, &held[0], 1.0)), Admission::Accepted);
    let next = asks(&mut l, 601_999, 8, &[]).0;
    assert_eq!(next.len(), 1, "the one whose rollout came");
    assert_eq!(asks(&mut l, 602_000, 8, &next).0.len(), 7);
    assert_eq!(l.handle_rollout(rollout_by(BOB, &held[7], 1.0)), Admission::Ignored(Surplus::LeaseEnded));
}

#[test]
fn a_stranger_announces_two_rollouts_for_each_lease() {
    let mut l = ledger(wide());
    assert_eq!(l.handle_announcements(BOB, 512), 0);
    let held = asks(&mut l, 0, 3, &[]).0;
    asks(&mut l, 1, 0, &held);
    assert_eq!([1, 512, 1].map(|wanted| l.handle_announcements(BOB, wanted)), [1, 5, 0]);
}

#[test]
fn a_job_that_checks_strangers_needs_one_set_whose_draws_can_be_repeated() {
    let plain = spec().sampling;
    let mut spec = JobSpec { strangers: Strangers::Checked, ..spec() };
    spec.sampling.top_k = 5;
    assert_eq!(spec.validate().unwrap_err().field, "sampling");
    spec.tasks[1].own.sampling = Some(plain);
    spec.validate().unwrap();
}
