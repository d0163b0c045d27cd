//! Blocks: episodes that clients have leased ahead.

use super::support::{ALICE, BOB, claim, ledger, ledger_of_long_tasks, next_ledger, renew, rollout, spec};
use starling_protocol::assignment::Assignment;
use starling_protocol::codec::encode;
use starling_protocol::job::{EvaluateSpec, JobSpec};
use starling_protocol::ledger::{Admission, ClaimReply};
use starling_protocol::wire::{CALL_LEN_BYTES_MAX, LeaderReply, WaitReason};
use starling_protocol::{NodeId, PolicyVersion, Timestamp};
use std::time::Duration;

/// The smallest quota that fills a step of the job with blocks to spare: 32 places, of which 8 may lie in blocks.
fn roomy() -> JobSpec {
    JobSpec { groups_per_step: 8, steps: 10, ..spec() }
}

#[test]
fn a_block_is_whole_groups_from_slack_and_counts_as_running() {
    let mut l = ledger(roomy());
    assert_eq!(l.quota(), 32);
    assert_eq!(claim(&mut l, ALICE, 4).len(), 4);
    let block = l.handle_reserve(Timestamp(0), ALICE, 5, 0);
    assert_eq!(block.len(), 6, "whole groups of two");
    assert!(block.chunks(2).all(|g| g[0].group == g[1].group && g[0].attempt == 0));
    assert_eq!((l.running(), l.leased_ahead()), (10, 6));
    // It has what it asked for, and all blocks together have a quarter of the quota.
    l.handle_claim(Timestamp(0), ALICE, 0, 6, &[]);
    assert!(l.handle_reserve(Timestamp(0), ALICE, 6, 6).is_empty());
    assert_eq!(l.handle_reserve(Timestamp(0), BOB, 100, 0).len(), 2);
    assert!(l.handle_reserve(Timestamp(0), ALICE, 100, 6).is_empty());
    // When a block's episodes begin, there is room for another block.
    l.handle_claim(Timestamp(0), ALICE, 0, 0, &[]);
    assert_eq!(l.handle_reserve(Timestamp(0), ALICE, 2, 0).len(), 2);
}

/// An answer that is too long never arrives, and its leases would hold their places until they run out.
#[test]
fn an_answer_is_no_longer_than_a_call_may_be() {
    let spec = JobSpec { groups_per_step: 256, steps: 10, ..spec() };
    for (len_bytes, least) in [(60 << 10, 16), (100, 256)] {
        let mut l = ledger_of_long_tasks(spec.clone(), len_bytes);
        let mut assignments = l.handle_claim(Timestamp(0), ALICE, 256, 0, &[]).assignments;
        assert!(assignments.len() >= least, "{}", assignments.len());
        assignments.extend(l.handle_reserve(Timestamp(0), ALICE, 256, 0));
        let running = l.running();
        assert_eq!(running, assignments.len() as u64, "nothing is leased that is not told");
        // The leader's node adds the lines.
        assignments.iter_mut().for_each(|a| a.task_line = " ".repeat(a.task_len_bytes as usize));
        let answer = LeaderReply::Assigned { assignments, revoked: vec![], wait: None, retry_ms: 0, agents: None };
        assert!(encode(&answer).len() < CALL_LEN_BYTES_MAX);
        assert!(!l.handle_claim(Timestamp(0), ALICE, 256, 0, &[]).assignments.is_empty(), "the next claim goes on");
    }
}

#[test]
fn clients_that_are_held_back_ask_the_later_the_more_they_are() {
    let mut l = ledger(roomy());
    assert_eq!(claim(&mut l, ALICE, 32).len(), 32);
    assert_eq!(l.retry_after(), Duration::ZERO);
    let crowd = |i: u16| NodeId([[0xcc; 2], i.to_be_bytes()].concat().repeat(8).try_into().unwrap());
    let mut last = Duration::ZERO;
    for i in 0..1000 {
        assert!(l.handle_claim(Timestamp(0), crowd(i), 1, 0, &[]).assignments.is_empty());
        assert!(l.retry_after() > last);
        last = l.retry_after();
    }
    assert_eq!(last, Duration::from_secs(2));
    // When leases have run out, one client of the crowd gets episodes, and clients that ask no more are forgotten.
    l.handle_timeout(Timestamp(5_000));
    assert_eq!(l.handle_claim(Timestamp(5_000), crowd(0), 1, 0, &[]).assignments.len(), 1);
    assert_eq!(l.retry_after(), Duration::ZERO);
}

#[test]
fn a_block_takes_nothing_that_another_client_could_begin_at_once() {
    let mut l = ledger(roomy());
    let mut all = claim(&mut l, ALICE, 23);
    assert_eq!(all.len(), 23);
    assert!(l.handle_reserve(Timestamp(0), BOB, 2, 0).is_empty(), "a quarter of the quota stays free");
    let ClaimReply { assignments: given, wait, .. } = l.handle_claim(Timestamp(0), BOB, 20, 0, &[]);
    assert_eq!((given.len(), wait), (9, Some(WaitReason::QuotaFull { have: 32, max: 32 })));
    // Bob's claim was held back. A step makes room, and for three seconds nobody gets a block.
    all.extend(given);
    for (i, a) in all.iter().take(16).enumerate() {
        assert_eq!(l.handle_rollout(rollout(a, if i % 2 == 0 { 0.0 } else { 1.0 })), Admission::Accepted);
    }
    let batch = l.take_batch().expect("eight whole groups");
    l.handle_committed(PolicyVersion(1), &batch.consumed());
    assert_eq!(l.running(), 16);
    assert!(l.handle_reserve(Timestamp(1), ALICE, 2, 0).is_empty());
    l.handle_timeout(Timestamp(3001));
    assert_eq!(l.handle_reserve(Timestamp(3001), ALICE, 2, 0).len(), 2);
}

#[test]
fn there_are_no_blocks_where_every_place_is_needed() {
    let fresh = JobSpec { staleness_max: 0, ..roomy() };
    assert!(ledger(fresh).handle_reserve(Timestamp(0), ALICE, 2, 0).is_empty());
    let last = JobSpec { steps: 1, ..roomy() };
    assert!(ledger(last).handle_reserve(Timestamp(0), ALICE, 2, 0).is_empty());
    let evaluated =
        JobSpec { evaluate: EvaluateSpec { at_start: true, samples: 1, ..EvaluateSpec::default() }, ..roomy() };
    assert!(ledger(evaluated).handle_reserve(Timestamp(0), ALICE, 2, 0).is_empty());
}

#[test]
fn a_block_ends_with_its_leases_and_is_taken_over_by_the_next_leader() {
    let mut l = ledger(roomy());
    let block = l.handle_reserve(Timestamp(0), ALICE, 8, 0);
    assert_eq!(block.len(), 8);
    assert!(l.handle_abort(ALICE, block[0].episode), "given back");
    l.handle_timeout(Timestamp(1000));
    assert_eq!(l.running(), 0);
    l.handle_claim(Timestamp(1000), BOB, 0, 0, &[]);
    assert_eq!(l.handle_reserve(Timestamp(1000), BOB, 8, 0).len(), 8, "a silent client's block does not count on");
    let mut next = next_ledger(roomy());
    assert!(renew(&mut next, 10, ALICE, &block.iter().collect::<Vec<_>>()).is_empty());
    assert_eq!(next.running(), 8);
}

/// Blocks, running and accepted episodes never exceed the quota, whatever clients claim, reserve, end, drop and forget.
#[test]
fn blocks_never_exceed_the_quota_for_any_seed() {
    for seed in 0..200_u64 {
        let mut l = ledger(roomy());
        let mut draw = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut next = |n: u64| {
            draw = draw.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (draw >> 33) % n
        };
        let mut held: Vec<(NodeId, Assignment)> = Vec::new();
        for step in 0..300 {
            let now = Timestamp(step * 40);
            let who = if next(2) == 0 { ALICE } else { BOB };
            let n = usize::try_from(next(10)).expect("small");
            match next(5) {
                0 => held.extend(l.handle_claim(now, who, n, n, &[]).assignments.into_iter().map(|a| (who, a))),
                1 | 2 => held.extend(l.handle_reserve(now, who, 2 * n, n).into_iter().map(|a| (who, a))),
                3 if !held.is_empty() => {
                    let (who, a) = held.swap_remove(n % held.len());
                    l.handle_abort(who, a.episode);
                }
                4 if !held.is_empty() => {
                    let (_, a) = held.swap_remove(n % held.len());
                    l.handle_rollout(rollout(&a, 1.0));
                }
                _ => l.handle_timeout(now),
            }
            let have = l.running() + l.accepted();
            assert!(have <= l.quota(), "seed {seed} step {step}: {have} of {}", l.quota());
        }
    }
}
