//! Steps wait for their groups, for a bounded time, and run no further ahead than pays.

use super::support::{ALICE, BOB, claim, ledger, next_ledger, renew, rollout, spec};
use starling_protocol::Timestamp;
use starling_protocol::assignment::Assignment;
use starling_protocol::job::JobSpec;
use starling_protocol::ledger::{Admission, Bottleneck, Ledger};
use starling_protocol::rollout::{FinishReason, Turn};
use std::collections::VecDeque;

/// Steps of one group of two episodes, all of one set.
fn small(staleness_max: u32) -> JobSpec {
    let mut spec = JobSpec {
        steps: 1000,
        groups_per_step: 1,
        group_size: 2,
        staleness_max,
        lease_ttl_ms: 86_400_000,
        straggler_timeout_s: Some(60),
        ..spec()
    };
    spec.tasks[0].weight = 0.0.into();
    spec
}

fn end(l: &mut Ledger, episodes: &[Assignment]) {
    episodes.iter().for_each(|a| assert_eq!(l.handle_rollout(rollout(a, 1.0)), Admission::Accepted));
}

/// Commits a step if there is a batch, and returns its task.
fn step(l: &mut Ledger) -> Option<u32> {
    let batch = l.take_batch()?;
    l.handle_committed(batch.next, &batch.consumed());
    Some(batch.groups[0].task.index)
}

#[test]
fn a_quick_group_overtakes_no_slow_one_also_under_the_next_leader() {
    let mut first = ledger(small(1));
    let given = claim(&mut first, ALICE, 4);
    for mut l in [first, next_ledger(small(1))] {
        end(&mut l, &given[2..]);
        assert_eq!(step(&mut l), None);
        assert_eq!(renew(&mut l, 1000, ALICE, &[&given[0], &given[1]]), []);
        l.handle_timeout(Timestamp(59_000));
        assert_eq!(step(&mut l), None);
        end(&mut l, &given[..2]);
        assert_eq!([step(&mut l), step(&mut l)], [0, 2].map(|i| Some(given[i].task.index)));
        let oldest: Vec<u64> = claim(&mut l, ALICE, 4).iter().map(|a| a.oldest_version.steps()).collect();
        assert_eq!(oldest, [1, 1, 2, 2]);
    }
}

#[test]
fn an_episode_that_never_ends_delays_one_step_by_the_timeout_and_is_counted() {
    for spec in [small(0), small(1), JobSpec { steps: 1, ..small(1) }] {
        let mut l = ledger(spec.clone());
        let given = claim(&mut l, ALICE, 4);
        end(&mut l, &given[1..]);
        l.handle_timeout(Timestamp(59_999));
        assert_eq!((step(&mut l), claim(&mut l, ALICE, 4)), (None, Vec::new()));
        l.handle_timeout(Timestamp(60_000));
        step(&mut l);
        let named = l.longest_straggler().unwrap();
        assert_eq!((&named.task, named.client, named.is_overdue), (&given[0].task.id, ALICE, true));
        let others = claim(&mut l, ALICE, 4);
        end(&mut l, &others);
        assert!(step(&mut l).is_some_and(|task| task != given[0].task.index));
        if spec.steps > 1 {
            assert_eq!((l.counts().given_up, l.counts().stale_dropped), (1, 1));
            assert_eq!(claim(&mut l, ALICE, 1)[0].task, given[0].task, "the task keeps its turn");
        }
    }
}

#[test]
fn a_task_that_times_out_three_times_is_parked_unless_its_episodes_never_left_a_block() {
    for has_begun in [true, false] {
        let mut l = ledger(JobSpec { groups_per_step: 4, ..small(1) });
        let (mut now_ms, mut held, mut turns) = (0, Vec::<Assignment>::new(), 0);
        while turns < 5 && l.parked().next().is_none() {
            assert!(now_ms < 10_000_000, "the task has had {turns} turns");
            let block = l.handle_reserve(Timestamp(now_ms), ALICE, 2, 0);
            // The seed tells a new attempt from the same task in a later pass.
            if held.first().is_none_or(|slow| slow.environment_seed == block[0].environment_seed) {
                block.iter().filter(|_| has_begun).for_each(|a| l.note_begun(ALICE, a.episode));
                (held, turns) = (block, turns + 1);
            } else {
                end(&mut l, &block);
            }
            while step(&mut l).is_none() {
                assert!(now_ms < 10_000_000, "no batch is complete");
                now_ms += 61_000;
                renew(&mut l, now_ms, ALICE, &[&held[0], &held[1]]);
                l.handle_timeout(Timestamp(now_ms));
                let others = l.handle_claim(Timestamp(now_ms), ALICE, 2, 0, &[]).assignments;
                end(&mut l, &others);
            }
        }
        let parked: Vec<_> = l.parked().map(|parked| &parked.task).collect();
        assert_eq!((parked, turns), if has_begun { (vec![&held[0].task.id], 3) } else { (Vec::new(), 5) });
    }
}

#[test]
fn a_group_that_has_stood_in_is_replaced_while_its_step_trains() {
    let mut l = ledger(small(1));
    let given = claim(&mut l, ALICE, 4);
    end(&mut l, &given[1..]);
    l.handle_timeout(Timestamp(60_000));
    let batch = l.take_batch().unwrap();
    let replacement = l.handle_claim(Timestamp(60_000), ALICE, 4, 0, &[]).assignments;
    assert_eq!(replacement.len(), 2);
    end(&mut l, &replacement);
    l.handle_committed(batch.next, &batch.consumed());
    assert_eq!(step(&mut l), Some(replacement[0].task.index));
}

#[test]
fn an_episode_that_is_lost_with_its_client_runs_once_more_with_its_seed() {
    let mut l = ledger(JobSpec { lease_ttl_ms: 1000, ..small(0) });
    let seeds = [0, 1000, 2000].map(|ms| l.handle_claim(Timestamp(ms), BOB, 1, 0, &[]).assignments[0].seed);
    assert!(seeds[0] == seeds[1] && seeds[1] != seeds[2]);
}

/// The depth and the bottleneck after 20 minutes with 10 s of training. An episode needs `work_s` of one of the 32 places
/// in the batch of one of `servers`.
fn settled(staleness_max: u32, work_s: f64, servers: u32) -> (u32, Option<Bottleneck>) {
    let mut l = ledger(JobSpec { straggler_timeout_s: None, group_size: 32, ..small(staleness_max) });
    l.note_served(&vec![u64::MAX; servers as usize]);
    let (mut running, mut training) = (VecDeque::new(), None);
    for now in (0..1200).map(|second| Timestamp(1000 * second)) {
        let held: Vec<_> = running.iter().map(|(a, ..): &(Assignment, _, _)| a.into()).collect();
        let given = l.handle_claim(now, ALICE, 100, 0, &held).assignments;
        let share = (f64::from(32 * servers) / running.len() as f64).min(1.0);
        running.iter_mut().for_each(|(.., left)| *left -= share);
        running.extend(given.into_iter().map(|a| (a, now, work_s)));
        while let Some((a, started, _)) = running.pop_front_if(|(.., left)| *left <= 0.0) {
            let mut came = rollout(&a, 1.0);
            (came.rollout.started, came.rollout.ended) = (started, now);
            came.rollout.turns.push(Turn {
                grammar: None,
                timeline: 0,
                prompt_len: 1,
                completion_len: 1,
                finish: FinishReason::Stop,
                temperature: 1.0,
                duration_ms: (now.0 - started.0).try_into().unwrap(),
                receipt: None,
                fork_cause: None,
                agent: "main".into(),
            });
            assert_eq!(l.handle_rollout(came), Admission::Accepted);
        }
        if let Some((_, next, consumed)) = training.take_if(|(until, ..): &mut (u64, _, Vec<_>)| *until <= now.0) {
            l.handle_committed(next, &consumed);
        }
        training = training.or_else(|| l.take_batch().map(|batch| (now.0 + 10_000, batch.next, batch.consumed())));
    }
    (l.depth(), l.bottleneck())
}

#[test]
fn the_depth_grows_only_as_far_as_it_makes_steps_quicker() {
    assert_eq!(settled(8, 5.0, 100), (1, Some(Bottleneck::Training)));
    // Five suffice. The depth can rise once more before a rise takes effect, and falls for a try now and then.
    let many_servers = settled(8, 45.0, 100);
    assert!(matches!(many_servers, (4..=6, Some(Bottleneck::Training))), "{many_servers:?}");
    assert_eq!(settled(2, 45.0, 100).0, 2);
    let one_server = settled(8, 45.0, 1);
    assert!(matches!(one_server, (..=2, Some(Bottleneck::Generation))), "{one_server:?}");
}

#[test]
fn whole_groups_of_later_steps_do_not_count_for_the_next_one() {
    let mut l = ledger(small(1));
    let given = claim(&mut l, ALICE, 4);
    end(&mut l, &given[2..]);
    assert_eq!((l.whole_groups(), l.groups_of_next_step()), (1, 0));
    end(&mut l, &given[..2]);
    assert_eq!(l.groups_of_next_step(), 1);
}

#[test]
fn episodes_of_a_models_first_steps_know_their_step() {
    let given = claim(&mut ledger(small(1)), ALICE, 4);
    let due: Vec<_> = given.iter().map(|a| (a.oldest_version.steps(), a.due_after_steps)).collect();
    assert_eq!(due, [(0, 0), (0, 0), (0, 1), (0, 1)]);
}
