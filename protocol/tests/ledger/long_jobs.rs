//! Jobs of more steps than a ledger remembers, and tasks that are too long for an assignment.

use super::support::{ALICE, BOB, claim, ledger, ledger_of_long_tasks, renew, rollout, spec, tasks};
use starling_protocol::assignment::Assignment;
use starling_protocol::control::CONSUMED_STEPS_KEPT;
use starling_protocol::job::JobSpec;
use starling_protocol::ledger::{Admission, Ledger, Surplus};
use starling_protocol::rollout::VerifiedRollout;
use starling_protocol::{Term, Timestamp};

fn without_tokens(a: &Assignment) -> VerifiedRollout {
    let mut v = rollout(a, 1.0);
    v.rollout.timelines.clear();
    v
}

/// Trains `steps` steps on the rollouts that `end` makes, and returns those.
fn train(l: &mut Ledger, steps: u64, end: impl Fn(&Assignment) -> VerifiedRollout) -> Vec<VerifiedRollout> {
    let mut ended = Vec::new();
    for _ in 0..steps {
        for a in claim(l, ALICE, 4) {
            ended.push(end(&a));
            assert_eq!(l.handle_rollout(end(&a)), Admission::Accepted);
        }
        let batch = l.take_batch().expect("a step's episodes have ended");
        l.handle_committed(batch.next, &batch.consumed());
    }
    ended
}

fn long_job() -> JobSpec {
    JobSpec { steps: 1000, ..spec() }
}

#[test]
fn a_ledger_does_not_grow_with_its_steps() {
    let mut l = ledger(long_job());
    train(&mut l, 100, |a| rollout(a, 1.0));
    let early = format!("{l:?}").len();
    train(&mut l, 300, |a| rollout(a, 1.0));
    let late = format!("{l:?}").len();
    assert!(late < early * 11 / 10, "{early} characters after 100 steps, {late} after 400");
}

#[test]
fn no_leader_admits_a_rollout_again_that_it_has_forgotten() {
    let ends: [fn(&Assignment) -> VerifiedRollout; 2] = [|a| rollout(a, 1.0), without_tokens];
    for end in ends {
        let mut l = ledger(long_job());
        let consumed = train(&mut l, 2 * CONSUMED_STEPS_KEPT, end);
        for v in &consumed {
            assert!(matches!(l.handle_rollout(v.clone()), Admission::Ignored(_)), "{:?}", v.rollout.group);
        }
        // The next leader's state has the rollouts of the newest steps only.
        let mut next = Ledger::new(l.job().clone(), Term(4), l.version(), vec![tasks("a", 5), tasks("b", 5)]);
        for v in &consumed[..consumed.len() / 2] {
            assert_eq!(next.handle_rollout(v.clone()), Admission::Ignored(Surplus::Stale));
        }
        train(&mut next, 2, end);
    }
}

#[test]
fn a_callers_rollout_without_tokens_is_consumed_once() {
    let of_caller = |a: &Assignment| {
        let mut v = without_tokens(a);
        v.rollout.task.id = "task".into();
        v
    };
    let job = ledger(long_job()).job().clone();
    let spec = JobSpec { tasks: Vec::new(), groups_per_step: 1, ..long_job() };
    let mut l = Ledger::new(starling_protocol::control::JobState { spec, ..job }, Term(3), Default::default(), vec![]);
    for v in train(&mut l, 2 * CONSUMED_STEPS_KEPT, of_caller) {
        assert!(matches!(l.handle_rollout(v), Admission::Ignored(_)));
    }
}

#[test]
fn only_its_holder_gets_a_long_task_and_keeps_the_lease_meanwhile() {
    let mut l = ledger_of_long_tasks(spec(), 60 << 20);
    let given = claim(&mut l, ALICE, 4);
    assert!(given.len() == 4 && given.iter().all(|a| a.has_long_task() && a.task_line.is_empty()));
    assert_eq!(l.handle_task_request(Timestamp(900), BOB, given[0].episode), None);
    let task = l.handle_task_request(Timestamp(900), ALICE, given[0].episode).unwrap();
    assert_eq!((task.is_heldout, task.index), (false, given[0].task.index));
    assert_eq!(renew(&mut l, 1500, ALICE, &[&given[0], &given[1]]), [given[1].episode]);
    assert_eq!(l.handle_task_request(Timestamp(1500), ALICE, given[1].episode), None, "its lease ran out");
}
