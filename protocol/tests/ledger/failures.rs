//! Episodes that fail, as the leader tells of them.

use super::support::{ALICE, BOB, claim, ledger, rollout, spec};
use starling_protocol::assignment::Assignment;
use starling_protocol::cause::{AbortKind, Cause};
use starling_protocol::episode::EpisodeEnd;
use starling_protocol::job::{EvaluateSpec, JobSpec};
use starling_protocol::ledger::{Admission, Ledger};

const TRACEBACK: &str = "Traceback (most recent call last):\n  File \"a.py\"\n\
                         ModuleNotFoundError: No module named 'gymnasium'";

/// Room for any number of episodes, which the tests end as they like.
fn roomy() -> JobSpec {
    JobSpec { groups_per_step: 256, ..spec() }
}

/// As a client does it: it says that the agent failed, and gives the episode up.
fn fail(l: &mut Ledger, episode: &Assignment) {
    let cause = Cause { reason: "agent exited with exit code 1".into(), stderr: TRACEBACK.into() };
    l.handle_failure(ALICE, episode.episode, AbortKind::Agent, &cause);
    assert!(l.handle_abort(ALICE, episode.episode));
}

fn fail_next(l: &mut Ledger) {
    let next = claim(l, ALICE, 1).remove(0);
    fail(l, &next);
}

fn end_next(l: &mut Ledger) {
    let next = claim(l, ALICE, 1).remove(0);
    assert_eq!(l.handle_rollout(rollout(&next, (next.seed % 2) as f32)), Admission::Accepted);
}

#[test]
fn an_agent_that_never_ends_an_episode_is_told_from_the_first_failure_on() {
    let mut l = ledger(roomy());
    assert_eq!(l.failures(), None);
    let first = claim(&mut l, ALICE, 1).remove(0);
    fail(&mut l, &first);
    let reported = l.failures().expect("nothing was accepted yet");
    assert_eq!((reported.count, reported.newest.client), (1, ALICE));
    assert_eq!((&reported.newest.set, &reported.newest.task), (&first.task.set, &first.task.id));
    assert_eq!(reported.newest.cause, "ModuleNotFoundError: No module named 'gymnasium'");
    assert_eq!(reported.newest.full_cause, format!("agent exited with exit code 1; stderr ends with: {TRACEBACK}"));
    (0..9).for_each(|_| fail_next(&mut l));
    assert_eq!(l.failures().map(|f| f.count), Some(10));
    end_next(&mut l);
    assert_eq!(l.failures(), None, "an episode was accepted");
}

#[test]
fn episodes_of_an_evaluation_fail_as_well() {
    let evaluate = EvaluateSpec { at_start: true, samples: 4, ..EvaluateSpec::default() };
    let mut l = ledger(JobSpec { evaluate, ..spec() });
    fail_next(&mut l);
    let reported = l.failures().expect("nothing was accepted yet");
    assert_eq!((reported.count, reported.newest.set.as_str(), reported.newest.task.as_str()), (1, "a", "a5"));
}

#[test]
fn an_agent_that_worked_is_told_once_its_failures_are_no_chance() {
    let mut l = ledger(roomy());
    (0..20).for_each(|_| end_next(&mut l));
    fail_next(&mut l);
    assert_eq!(l.failures(), None, "one in twenty");
    (0..2).for_each(|_| fail_next(&mut l));
    assert_eq!(l.failures().map(|f| f.count), Some(3), "three in a row of one that never failed");
}

#[test]
fn failures_now_and_then_are_a_share_and_no_alarm() {
    let mut l = ledger(roomy());
    for _ in 0..30 {
        fail_next(&mut l);
        end_next(&mut l);
        end_next(&mut l);
    }
    fail_next(&mut l);
    fail_next(&mut l);
    assert_eq!(l.failures(), None, "two in a row are usual here");
    let share = l.failing_share().expect("a third fails");
    assert_eq!((share.failed, share.of), (21, 64));
    (0..16).for_each(|_| end_next(&mut l));
    assert_eq!(l.failing_share(), None, "it is mended");
}

#[test]
fn what_is_given_back_unrun_is_no_failure_and_an_environment_that_is_away_is_one() {
    let mut l = ledger(roomy());
    let mut give_up = |kind: Option<AbortKind>, cause: &str| {
        let next = claim(&mut l, ALICE, 1).remove(0);
        for client in [BOB, ALICE, ALICE] {
            kind.inspect(|kind| assert_eq!(l.handle_failure(client, next.episode, *kind, &cause.into()), None));
        }
        assert!(!l.handle_abort(BOB, next.episode), "it is not his");
        assert!(l.handle_abort(ALICE, next.episode));
        l.failures().map(|f| (f.count, f.newest.cause))
    };
    assert_eq!(give_up(None, "the agent runner is shutting down"), None);
    let away = "no answer from localhost:8080";
    assert_eq!(give_up(Some(AbortKind::Environment), away), Some((1, away.to_owned())));
    for count in 2..100 {
        assert_eq!(give_up(Some(AbortKind::Client), "no space left"), Some((count, "no space left".to_owned())));
    }
}

#[test]
fn an_agent_that_always_crashes_at_the_answer_is_told_although_its_episodes_count() {
    let crash = |l: &mut Ledger, end| {
        let mut crashed = rollout(&claim(l, ALICE, 1)[0], 0.0);
        let rollout = &mut crashed.rollout;
        (rollout.unscored, rollout.end) = (true, Some(end));
        (rollout.cause, rollout.output) = ("agent exited with exit code 1".into(), TRACEBACK.into());
        assert_eq!(l.handle_rollout(crashed), Admission::Accepted);
        l.failures().map(|failures| failures.count)
    };
    let mut l = ledger(roomy());
    let ends = [EpisodeEnd::Error, EpisodeEnd::MaxTurns, EpisodeEnd::Timeout, EpisodeEnd::MaxTokens];
    assert_eq!(ends.map(|end| crash(&mut l, end)), [1, 1, 2, 3].map(Some));
    assert_eq!(l.failures().unwrap().newest.cause, "ModuleNotFoundError: No module named 'gymnasium'");
    end_next(&mut l);
    assert!((0..100).all(|_| crash(&mut l, EpisodeEnd::MaxTokens).is_none()), "a limit is no fault of a working agent");
}
