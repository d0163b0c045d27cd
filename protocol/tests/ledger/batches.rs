//! From a claim to a batch: leases, the quota, whole groups, evaluations.

use super::support::{ALICE, BOB, claim, ledger, renew, rollout, rollout_by, spec};
use starling_protocol::assignment::{EvalPhase, Purpose};
use starling_protocol::credit::Credit;
use starling_protocol::job::{CollectionRule, EvaluateSpec, JobSpec};
use starling_protocol::ledger::{Admission, ClaimReply, ModelLimits, Surplus};
use starling_protocol::rollout::{FinishReason, Timeline, Turn};
use starling_protocol::wire::WaitReason;
use starling_protocol::{JobId, PolicyVersion, Timestamp};

#[test]
fn the_quota_holds_claims_back_and_says_so() {
    let mut l = ledger(spec());
    let ClaimReply { assignments: given, wait, .. } = l.handle_claim(Timestamp(0), ALICE, 100, 0, &[]);
    assert_eq!(given.len(), 8, "(η + 1)·B = 2 · 2 · 2");
    assert_eq!(wait, Some(WaitReason::QuotaFull { have: 8, max: 8 }));
}

#[test]
fn an_aborted_episode_is_replaced_in_its_own_group() {
    let mut l = ledger(spec());
    let given = claim(&mut l, ALICE, 2);
    assert!(!l.handle_abort(BOB, given[0].episode), "only the holder may give it up");
    assert!(l.handle_abort(ALICE, given[0].episode));
    let again = claim(&mut l, BOB, 1);
    assert_eq!((again[0].group, again[0].attempt), (given[0].group, 2));
    assert_ne!(again[0].episode, given[0].episode);
}

#[test]
fn a_lease_that_is_not_renewed_runs_out_and_the_late_rollout_still_counts_once() {
    let mut l = ledger(spec());
    let given = claim(&mut l, ALICE, 2);
    let revoked = renew(&mut l, 500, ALICE, &[&given[0]]);
    assert!(revoked.is_empty());
    assert_eq!(l.poll_timeout(), Some(Timestamp(1000)), "the other one was not renewed");
    l.handle_timeout(Timestamp(1000));
    let revoked = renew(&mut l, 1001, ALICE, &[&given[1]]);
    assert_eq!(revoked, vec![given[1].episode]);
    let late = rollout(&given[1], 1.0);
    assert_eq!(l.handle_rollout(late.clone()), Admission::Accepted);
    assert_eq!(l.handle_rollout(late), Admission::Ignored(Surplus::Known));
}

#[test]
fn a_batch_is_whole_groups_with_advantages_and_is_consumed_once() {
    let mut l = ledger(spec());
    let given = claim(&mut l, ALICE, 8);
    for (i, a) in given.iter().enumerate() {
        assert!(l.take_batch().is_none() || i >= 4);
        let reward = if i % 2 == 0 { 1.0 } else { 0.0 };
        assert_eq!(l.handle_rollout(rollout(a, reward)), Admission::Accepted);
        if i == 3 {
            let batch = l.take_batch().unwrap();
            assert_eq!(batch.groups.len(), 2);
            let advantages = batch.groups[0].advantages.clone().unwrap();
            let of = |credit| if let Credit::Episode(a) = credit { a } else { panic!("{credit:?}") };
            assert!((advantages.into_iter().map(of).sum::<f32>()).abs() < 1e-6);
            assert!(l.take_batch().is_none(), "one batch at a time");
            l.handle_committed(PolicyVersion(1), &batch.consumed());
            let again = rollout(&given[0], 1.0);
            assert_eq!(l.handle_rollout(again), Admission::Ignored(Surplus::Consumed));
        }
    }
    assert_eq!(l.version(), PolicyVersion(1));
}

#[test]
fn groups_with_equal_rewards_do_not_count_where_informative_ones_are_asked_for() {
    let mut spec = spec();
    spec.collection = CollectionRule::InformativeGroups;
    let mut l = ledger(spec);
    for a in claim(&mut l, ALICE, 4) {
        l.handle_rollout(rollout(&a, 1.0));
    }
    assert!(l.take_batch().is_none());
    let rest = claim(&mut l, ALICE, 4);
    for (i, a) in rest.iter().enumerate() {
        l.handle_rollout(rollout(a, if i % 2 == 0 { 1.0 } else { 0.0 }));
    }
    let batch = l.take_batch().unwrap();
    assert_eq!(batch.groups.iter().filter(|g| g.advantages.is_some()).count(), 2);
    assert_eq!(batch.groups.len(), 4, "the others are used up along with them");
}

/// Dynamic sampling: groups without a gradient are replaced, so that the step trains on as many groups as were asked
/// for, even where the first `(η + 1)·B` episodes have next to none.
#[test]
fn groups_without_a_gradient_are_replaced_beyond_the_quota() {
    let mut spec = spec();
    spec.collection = CollectionRule::InformativeGroups;
    let mut l = ledger(spec);
    for a in claim(&mut l, ALICE, 100) {
        l.handle_rollout(rollout(&a, 1.0));
    }
    assert_eq!((l.accepted(), l.quota()), (8, 16), "(η + 1)·B, and as much again for the four dull groups");
    assert!(l.take_batch().is_none());
    let replacements = claim(&mut l, ALICE, 100);
    assert_eq!(replacements.len(), 8);
    for (i, a) in replacements.iter().enumerate() {
        l.handle_rollout(rollout(a, if i % 2 == 0 { 1.0 } else { 0.0 }));
    }
    let batch = l.take_batch().unwrap();
    assert_eq!(batch.groups.iter().filter(|g| g.advantages.is_some()).count(), 2);
    l.handle_committed(PolicyVersion(1), &batch.consumed());
    assert_eq!((l.accepted(), l.quota()), (4, 8), "the dull ones are gone, and their room with them");
}

#[test]
fn a_model_that_always_succeeds_does_not_wait_for_ever() {
    let mut spec = spec();
    spec.collection = CollectionRule::InformativeGroups;
    let mut l = ledger(spec);
    let mut episodes = 0;
    let batch = loop {
        let given = claim(&mut l, ALICE, 100);
        assert!(!given.is_empty(), "neither work nor a batch after {episodes} episodes");
        episodes += given.len();
        for a in given {
            l.handle_rollout(rollout(&a, 1.0));
        }
        if let Some(batch) = l.take_batch() {
            break batch;
        }
    };
    assert_eq!(episodes, 8 + 4 * 4, "the quota, and four steps' worth of replacements");
    assert!(batch.groups.iter().all(|g| g.advantages.is_none()));
}

#[test]
fn a_rollout_from_the_future_or_of_another_job_is_invalid() {
    let mut l = ledger(spec());
    let given = claim(&mut l, ALICE, 1);
    let mut ahead = rollout(&given[0], 1.0);
    ahead.rollout.timelines[0].policy_versions[1] = PolicyVersion(5);
    assert!(matches!(l.handle_rollout(ahead), Admission::Invalid(_)));
    let mut foreign = rollout(&given[0], 1.0);
    foreign.rollout.job = JobId([1; 16]);
    assert!(matches!(l.handle_rollout(foreign), Admission::Invalid(_)));
}

#[test]
fn an_evaluation_comes_first_and_its_scores_have_intervals() {
    let mut spec = spec();
    spec.evaluate = EvaluateSpec { at_start: true, samples: 4, greedy: 2, pass_reward: 1.0, ..EvaluateSpec::default() };
    let mut l = ledger(spec);
    let given = claim(&mut l, ALICE, 100);
    assert_eq!(given.len(), 12, "2 sets of 4 sampled and 2 greedy");
    for a in &given {
        let Purpose::Eval { phase, greedy, slot } = a.purpose else { panic!("expected an evaluation") };
        assert_eq!((phase, a.sampling.temperature == 0.0), (EvalPhase::Start, greedy));
        assert!(l.finished_evaluation().is_none());
        let reward = if slot % 2 == 0 { 1.0 } else { 0.0 };
        assert_eq!(l.handle_rollout(rollout(a, reward)), Admission::Accepted);
    }
    let done = l.finished_evaluation().unwrap();
    let score = &done.scores["a"];
    assert_eq!((score.samples, score.greedy_samples), (4, 2));
    // The tasks' means are 0.5, 0 and 1. python: scipy.stats.t.ppf(0.975, 4) * scipy.stats.sem([0.5, 0, 1, 0, 1]) -> 0.6208
    assert!((score.mean - 0.5).abs() < 1e-9 && (score.ci95 - 0.6208).abs() < 2e-3, "{score:?}");
    assert_eq!(score.pass_at, [(1, 0.5)].into(), "three tasks, of which the first was tried twice");
    l.handle_evaluated(done);
    assert!(matches!(claim(&mut l, ALICE, 1)[0].purpose, Purpose::Train));
}

#[test]
fn a_batch_waits_for_the_replacement_of_an_aborted_episode_even_if_the_quota_is_all_but_full() {
    // Without staleness the quota is one batch. Three episodes of four have ended, the last one was given up.
    let mut l = ledger(JobSpec { staleness_max: 0, ..spec() });
    let episodes = claim(&mut l, ALICE, 4);
    for a in &episodes[..3] {
        assert_eq!(l.handle_rollout(rollout(a, 0.5)), Admission::Accepted);
    }
    assert!(l.handle_abort(ALICE, episodes[3].episode));
    assert!(l.take_batch().is_none(), "one group lacks an episode");
    let again = claim(&mut l, BOB, 4);
    assert_eq!(again.len(), 1);
    assert_eq!(l.handle_rollout(rollout_by(BOB, &again[0], 1.0)), Admission::Accepted);
    let batch = l.take_batch().expect("two whole groups");
    assert_eq!(batch.consumed().len(), 4);
}

#[test]
fn a_rollout_that_the_trainer_would_refuse_is_refused_alone_and_its_episode_is_run_again() {
    type Fault = fn(&mut Timeline);
    let faults: [(Fault, &str); 3] = [
        (|t| t.tokens[0] = 16, "field `timelines[0].tokens[0]`: expected an id below 16, got 16"),
        (|t| t.tokens.push(15), "field `timelines[0].tokens`: expected at most 2 tokens, got 3"),
        (
            |t| t.loss_mask[0] = true,
            "field `timelines[0].loss_mask[0]`: expected false, as nothing predicts the first token, got true",
        ),
    ];
    for (fault, message) in faults {
        let limits = ModelLimits { vocab_size: 16, context_len: 2 };
        let mut l = ledger(JobSpec { staleness_max: 0, ..spec() }).within(limits);
        let episodes = claim(&mut l, ALICE, 4);
        let mut wrong = rollout(&episodes[0], 1.0);
        fault(&mut wrong.rollout.timelines[0]);
        let id = wrong.id;
        assert_eq!(l.handle_rollout(wrong), Admission::Invalid(message.into()));
        for a in episodes[1..].iter().chain(&claim(&mut l, ALICE, 4)) {
            assert_eq!(l.handle_rollout(rollout(a, 0.5)), Admission::Accepted);
        }
        let consumed = l.take_batch().expect("two whole groups").consumed();
        assert!(consumed.len() == 4 && !consumed.contains(&id));
    }
}

#[test]
fn an_evaluation_has_the_completion_lengths_and_metrics_of_its_sampled_episodes_or_else_of_the_greedy_ones() {
    for (samples, want) in [(4, (4, 10.0, 0.0, 0.25)), (0, (2, 30.0, 1.0, 1.0))] {
        let evaluate = EvaluateSpec { at_start: true, samples, greedy: 2, ..EvaluateSpec::default() };
        let mut l = ledger(JobSpec { evaluate, ..spec() });
        for a in claim(&mut l, ALICE, 100) {
            let is_greedy = a.sampling.temperature == 0.0;
            let mut v = rollout(&a, 1.0);
            v.rollout.metrics.insert("format_ok".into(), if is_greedy { 1.0 } else { 0.25 });
            v.rollout.turns.push(Turn {
                grammar: None,
                timeline: 0,
                prompt_len: 1,
                completion_len: if is_greedy { 30 } else { 10 },
                finish: if is_greedy { FinishReason::Length } else { FinishReason::Stop },
                temperature: a.sampling.temperature,
                duration_ms: 1,
                receipt: None,
                fork_cause: None,
                agent: "main".into(),
            });
            assert_eq!(l.handle_rollout(v), Admission::Accepted);
        }
        let done = l.finished_evaluation().unwrap();
        let s = done.scores["a"].rollout_stats.as_ref().unwrap();
        assert_eq!((s.completions, s.completion_length_mean, s.truncated_fraction, s.metrics["format_ok"]), want);
    }
}
