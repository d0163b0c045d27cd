//! A job on rated calls: each application has its own baseline and its share of the room.

use super::support::{ALICE, rollout, spec};
use starling_protocol::assignment::Assignment;
use starling_protocol::control::JobState;
use starling_protocol::credit::Credit;
use starling_protocol::feedback::{FEEDBACK_SET, FeedbackSpec, RecordedCall};
use starling_protocol::job::{CollectionRule, JobSpec};
use starling_protocol::ledger::{Admission, Ledger};
use starling_protocol::{JobId, ModelName, PolicyVersion, TaskRef, Term, Timestamp};

fn served() -> ModelName {
    ModelName::new("served").expect("a valid name")
}

/// Its steps take four calls.
fn ledger() -> Ledger {
    let feedback = Some(Box::new(FeedbackSpec::new(served())));
    let spec = JobSpec { feedback, tasks: Vec::new(), collection: CollectionRule::Episodes, steps: 100, ..spec() };
    Ledger::new(JobState::new(JobId([9; 16]), spec, Timestamp(0)), Term(3), PolicyVersion(0), Vec::new())
}

fn claim(ledger: &mut Ledger, application: &str, want: usize) -> Vec<Assignment> {
    ledger.handle_ratings_claim(Timestamp(0), ALICE, application, want).assignments
}

fn seal(ledger: &mut Ledger, lease: &Assignment, application: &str, reward: f32) {
    seal_until(ledger, lease, (application, reward), Timestamp(1000));
}

fn seal_until(ledger: &mut Ledger, lease: &Assignment, (application, reward): (&str, f32), expires: Timestamp) {
    let mut verified = rollout(lease, reward);
    let (episode, leased_at) = (lease.episode, lease.policy_version);
    verified.rollout.task = TaskRef { set: FEEDBACK_SET.into(), index: 0, id: application.into() };
    verified.rollout.recorded =
        Some(Box::new(RecordedCall { model: served(), episode, source: None, leased_at, expires }));
    assert_eq!(ledger.handle_rollout(verified), Admission::Accepted);
}

#[test]
fn a_call_is_compared_with_those_of_its_application_in_its_batch() {
    let mut ledger = ledger();
    for (application, reward) in [("stars", 5.0), ("thumbs", 1.0), ("stars", 4.0), ("thumbs", 0.0), ("stars", 100.0)] {
        let leases = claim(&mut ledger, application, 1);
        seal(&mut ledger, &leases[0], application, reward);
    }
    let batch = ledger.take_batch().unwrap();
    let advantages: Vec<_> = batch.groups.iter().map(|group| group.advantages.clone().unwrap()).collect();
    let sum_and_size = |credits: &Vec<Credit>| match credits[..] {
        [Credit::Episode(a), Credit::Episode(b)] => (a + b, a.abs() > 0.4),
        _ => panic!("{credits:?}"),
    };
    assert_eq!(advantages.iter().map(sum_and_size).collect::<Vec<_>>(), [(0.0, true); 2]);
}

#[test]
fn a_batch_that_has_lost_a_call_takes_only_one_of_the_next() {
    let mut ledger = ledger();
    for (lease, number) in claim(&mut ledger, "shop", 8).iter().zip(0_u8..) {
        seal_until(&mut ledger, lease, ("shop", number.into()), Timestamp(if number == 0 { 10 } else { 1000 }));
    }
    ledger.handle_timeout(Timestamp(20));
    let batch = ledger.take_batch().unwrap();
    assert_eq!((batch.groups.len(), batch.consumed().len(), ledger.counts().stale_dropped), (1, 4, 1));
}

#[test]
fn an_application_with_a_backlog_leaves_half_the_room_to_one_that_waits() {
    let mut ledger = ledger();
    let leases = claim(&mut ledger, "busy", 100);
    assert_eq!((leases.len(), claim(&mut ledger, "quiet", 100).len()), (8, 0));
    leases.iter().zip(0_u8..).for_each(|(lease, reward)| seal(&mut ledger, lease, "busy", reward.into()));
    let batch = ledger.take_batch().unwrap();
    ledger.handle_committed(PolicyVersion(1), &batch.consumed());
    assert_eq!((claim(&mut ledger, "busy", 100).len(), claim(&mut ledger, "quiet", 100).len()), (0, 4));
}
