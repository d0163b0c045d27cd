//! The work for a claim does not grow with the number of leases.

use super::support::{ALICE, BOB, ledger, renew, rollout, spec};
use starling_protocol::assignment::Assignment;
use starling_protocol::collection::CollectionRule;
use starling_protocol::job::JobSpec;
use starling_protocol::ledger::{Admission, Ledger};
use starling_protocol::{NodeId, Timestamp};

const STRANGER: NodeId = NodeId([3; 32]);

/// A ledger with so many leases and room for 40 more. One episode of each set has ended, so others can be late.
fn with_leases(leases: u32, collection: CollectionRule) -> (Ledger, Vec<Assignment>) {
    let sizes = JobSpec { steps: 100, groups_per_step: leases / 4 + 10, group_size: 4, staleness_max: 0, ..spec() };
    let mut l = ledger(JobSpec { collection, lease_ttl_ms: 1_000_000, ..sizes });
    let mut given: Vec<_> =
        (0..leases / 4).flat_map(|_| l.handle_claim(Timestamp(0), ALICE, 4, 0, &[]).assignments).collect();
    assert_eq!(l.running(), u64::from(leases));
    l.handle_timeout(Timestamp(1000));
    for set in ["a", "b"] {
        let mut came = rollout(&given.remove(given.iter().position(|a| a.task.set == set).unwrap()), 1.0);
        came.rollout.ended = Timestamp(1000);
        assert_eq!(l.handle_rollout(came), Admission::Accepted);
    }
    (l, given)
}

/// For each kind of claim, the number of episodes that it got, and of the rows that it read.
fn work(leases: u32, collection: CollectionRule) -> Vec<(&'static str, usize, u64)> {
    let (mut l, given) = with_leases(leases, collection);
    let mut all = Vec::new();
    let mut count = |l: &mut Ledger, kind, claim: &dyn Fn(&mut Ledger) -> usize| {
        let before = l.rows_read();
        all.push((kind, claim(l), l.rows_read() - before));
    };
    let (now, late) = (Timestamp(1000), Timestamp(60_000));
    count(&mut l, "new", &|l| l.handle_claim(now, BOB, 8, 0, &[]).assignments.len());
    count(&mut l, "renewal", &|l| renew(l, now.0, ALICE, &[&given[0], &given[50]]).len());
    count(&mut l, "group", &|l| l.handle_group_claim(now, BOB).unwrap().len());
    count(&mut l, "stranger", &|l| l.handle_untrusted_claim(now, STRANGER, 8, 8, &[]).assignments.len());
    assert!(l.handle_abort(ALICE, given[60].episode));
    count(&mut l, "replacement", &|l| l.handle_claim(now, BOB, 1, 0, &[]).assignments.len());
    count(&mut l, "rest", &|l| l.handle_claim(now, BOB, 100, 0, &[]).assignments.len());
    count(&mut l, "refused", &|l| l.handle_claim(now, BOB, 8, 0, &[]).assignments.len());
    count(&mut l, "refused group", &|l| l.handle_group_claim(now, BOB).map_or(0, |given| given.len()));
    l.handle_timeout(late);
    count(&mut l, "second runs", &|l| l.handle_claim(late, BOB, 8, 0, &[]).assignments.len());
    all
}

#[test]
fn a_claim_reads_as_many_rows_among_ten_thousand_leases_as_among_a_hundred() {
    for collection in [CollectionRule::Groups, CollectionRule::InformativeGroups] {
        let [few, many] = [100, 10_000].map(|leases| work(leases, collection));
        eprintln!("{collection:?}: {many:?}");
        assert_eq!(few.iter().map(|(_, got, _)| *got).collect::<Vec<_>>(), [8, 0, 4, 8, 1, 20, 0, 0, 8]);
        assert_eq!(few, many);
    }
}
