//! A step waits for an agent that runs, and not for ever.

use super::support::{ALICE, claim, ledger, renew, rollout, spec};
use starling_protocol::Timestamp;
use starling_protocol::assignment::{Assignment, HeldLease};
use starling_protocol::job::JobSpec;
use starling_protocol::ledger::TrainingBatch;
use std::time::Duration;

const MINUTE_MS: u64 = 60_000;

/// Runs a day in which one episode in twelve takes 30 minutes, the others two, and training one. Returns the long episodes'
/// share among those trained over their share among those begun, and the trained episodes an hour.
fn day(reports_agents: bool) -> (f64, f64) {
    let spec =
        JobSpec { steps: 10_000, groups_per_step: 4, group_size: 8, staleness_max: 1, lease_ttl_ms: 30_000, ..spec() };
    let mut ledger = ledger(spec);
    let is_long = |seed: u64| seed.is_multiple_of(12);
    let mut running = Vec::<(Assignment, Timestamp)>::new();
    let mut training = None::<(TrainingBatch, Timestamp)>;
    let mut begun = Vec::new();
    let mut trained = Vec::new();
    for now in (0..24 * 60 * MINUTE_MS).step_by(5000).map(Timestamp) {
        let held: Vec<HeldLease> = running.iter().map(|(assignment, _)| assignment.into()).collect();
        let reply = ledger.handle_claim(now, ALICE, 256, 0, &held);
        for lease in held.iter().filter(|_| reports_agents) {
            ledger.note_running(ALICE, lease.episode, Duration::ZERO);
        }
        running.retain(|(assignment, _)| !reply.revoked.contains(&assignment.episode));
        begun.extend(reply.assignments.iter().map(|assignment| assignment.seed));
        running.extend(reply.assignments.into_iter().map(|assignment| (assignment, now)));
        let minutes = |assignment: &Assignment| if is_long(assignment.seed) { 30 } else { 2 };
        for (assignment, started) in
            running.extract_if(.., |(it, started)| now.0 - started.0 >= minutes(it) * MINUTE_MS)
        {
            let mut verified = rollout(&assignment, 1.0);
            verified.rollout.started = started;
            verified.rollout.ended = now;
            ledger.handle_rollout(verified);
        }
        ledger.handle_timeout(now);
        if let Some((batch, _)) = training.take_if(|(_, since)| now.0 - since.0 >= MINUTE_MS) {
            trained.extend(batch.groups.iter().flat_map(|group| &group.rollouts).map(|it| it.rollout.lease_seed));
            ledger.handle_committed(batch.next, &batch.consumed());
        }
        training = training.or_else(|| Some((ledger.take_batch()?, now)));
    }
    let counts = ledger.counts();
    assert_eq!(counts.given_up + counts.stale_dropped + counts.hedged == 0, reports_agents, "{counts:?}");
    // A second run has the seed of the first, and is the same episode.
    begun.sort_unstable();
    begun.dedup();
    let share = |seeds: &[u64]| seeds.iter().filter(|seed| is_long(**seed)).count() as f64 / seeds.len() as f64;
    (share(&trained) / share(&begun), trained.len() as f64 / 24.0)
}

#[test]
fn episodes_of_half_an_hour_train_as_often_as_short_ones() {
    let [unreported, reported] = [false, true].map(day);
    eprintln!("relative share and episodes an hour: {reported:.2?} with reports, {unreported:.2?} without");
    assert!(reported.0 >= 0.95 && unreported.0 < 0.8);
}

#[test]
fn an_agent_that_never_returns_is_named_and_delays_a_step_for_a_bounded_time() {
    for (straggler_timeout_s, time_limit_s, expected_minutes) in
        [(None, 0, 60), (None, 7200, 180), (Some(300), 7200, 5)]
    {
        let spec =
            JobSpec { groups_per_step: 1, group_size: 2, lease_ttl_ms: 2 * MINUTE_MS, straggler_timeout_s, ..spec() };
        let mut ledger = ledger(spec);
        let given = claim(&mut ledger, ALICE, 2);
        ledger.handle_rollout(rollout(&given[1], 1.0));
        let overdue_after = (1..1000).find(|minute| {
            renew(&mut ledger, minute * MINUTE_MS, ALICE, &[&given[0]]);
            ledger.note_running(ALICE, given[0].episode, Duration::from_secs(time_limit_s));
            assert!(ledger.take_batch().is_none());
            ledger.longest_straggler().is_some_and(|named| named.is_overdue && named.task == given[0].task.id)
        });
        assert_eq!(overdue_after, Some(expected_minutes));
    }
}
