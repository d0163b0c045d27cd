//! Episodes that reach a limit or fail count in steps, in scores and in the choice of the best version.

use super::support::{ALICE, claim, ledger, ledger_of_job, next_ledger, renew, rollout, spec};
use starling_protocol::JobId;
use starling_protocol::assignment::Assignment;
use starling_protocol::cause::AbortKind;
use starling_protocol::control::{JobState, ModelState};
use starling_protocol::credit::Credit;
use starling_protocol::episode::EpisodeEnd;
use starling_protocol::job::{EvaluateSpec, JobSpec};
use starling_protocol::ledger::{Admission, Ledger};
use starling_protocol::reward::Reward;
use starling_protocol::rollout::VerifiedRollout;
use starling_protocol::roster::Strangers;
use starling_protocol::step::EvalScore;
use starling_protocol::wire::episodes::StepBatch;
use std::collections::BTreeSet;

/// Steps of one group of two episodes of the set `b`.
fn small() -> JobSpec {
    let mut spec = JobSpec { steps: 20, groups_per_step: 1, group_size: 2, staleness_max: 0, ..spec() };
    spec.tasks[0].weight = 0.0.into();
    spec
}

/// Evaluates four episodes of each of the three held-out tasks, after every step.
fn evaluated() -> JobSpec {
    let evaluate = EvaluateSpec { at_start: true, every: 1, samples: 12, pass_reward: 1.0, ..EvaluateSpec::default() };
    JobSpec { evaluate, ..small() }
}

fn unscored(assignment: &Assignment, end: EpisodeEnd) -> VerifiedRollout {
    let mut verified = rollout(assignment, 0.0);
    verified.rollout.unscored = true;
    verified.rollout.end = Some(end);
    verified
}

fn fail(ledger: &mut Ledger, assignment: &Assignment, kind: AbortKind) {
    // A client repeats a report whose reply was lost.
    for _ in 0..2 {
        ledger.handle_failure(ALICE, assignment.episode, kind, &"it failed".into());
    }
    assert!(ledger.handle_abort(ALICE, assignment.episode));
}

/// Runs the evaluation that is due, and returns the score of the set `b`.
fn evaluate(ledger: &mut Ledger, mut run: impl FnMut(&Assignment) -> Result<VerifiedRollout, AbortKind>) -> EvalScore {
    while let Some(assignment) = claim(ledger, ALICE, 1).pop() {
        match run(&assignment) {
            Ok(verified) => assert_eq!(ledger.handle_rollout(verified), Admission::Accepted),
            Err(failure) => fail(ledger, &assignment, failure),
        }
    }
    let completed = ledger.finished_evaluation().expect("every slot is closed");
    ledger.handle_evaluated(completed.clone());
    completed.scores["b"].clone()
}

fn train(ledger: &mut Ledger, reward: f32) -> Vec<Assignment> {
    let given = claim(ledger, ALICE, 2);
    for assignment in &given {
        ledger.handle_rollout(rollout(assignment, reward));
    }
    let batch = ledger.take_batch().expect("a whole group");
    ledger.handle_committed(batch.next, &batch.consumed());
    given
}

#[test]
fn an_overflow_trains_with_0_after_an_earlier_outlier_unless_the_job_sets_a_reward() {
    for (limit_reward, earlier, expected) in [(None, 0.5, 0.0), (None, -3.0, 0.0), (Some(-1.0), -3.0, -1.0)] {
        let mut spec = small();
        spec.episode.limit_reward = limit_reward;
        let mut ledger = ledger(spec);
        train(&mut ledger, earlier);
        let given = claim(&mut ledger, ALICE, 2);
        fail(&mut ledger, &given[1], AbortKind::Environment);
        let retry = claim(&mut ledger, ALICE, 1);
        ledger.handle_rollout(unscored(&given[0], EpisodeEnd::Context));
        ledger.handle_rollout(rollout(&retry[0], 1.0));
        let group = ledger.take_batch().unwrap().groups.remove(0);
        let at = group.rollouts.iter().position(|it| it.rollout.episode == given[0].episode).unwrap();
        assert_eq!(group.rollouts[at].rollout.score(), Some(expected));
        assert!(matches!(group.advantages.unwrap()[at], Credit::Episode(..0.0)));
        let remark = ledger.take_episode_stats().remark().unwrap();
        assert_eq!(remark, "1 of 2 episodes overflowed the context");
    }
}

#[test]
fn an_overflow_trains_with_the_lowest_reward_of_its_group_which_the_step_logs() {
    let of_agents = Reward::Agents([("main".into(), -2.0), ("critic".into(), 8.0)].into());
    for other in [Reward::Episode(-2.0), Reward::Turns(vec![-3.0, 1.0]), of_agents] {
        let mut ledger = ledger(small());
        train(&mut ledger, -100.0);
        let given = claim(&mut ledger, ALICE, 2);
        let cut_off = unscored(&given[0], EpisodeEnd::Context);
        let mut scored = rollout(&given[1], 0.0);
        scored.rollout.reward = other;
        ledger.handle_rollout(cut_off.clone());
        ledger.handle_rollout(scored);
        let trained = ledger.take_batch().unwrap().groups.remove(0).rollouts;
        assert_eq!(trained.iter().find(|it| it.id == cut_off.id).unwrap().rollout.score(), Some(-2.0));
        let (lowest_rewards, limit_rewards) =
            (ledger.lowest_rewards_of_batch().clone(), ledger.limit_rewards_of_batch());
        let logged = StepBatch { lowest_rewards, limit_rewards, ..StepBatch::default() };
        let mut exported = cut_off.rollout.clone();
        logged.set_reward(cut_off.id, &mut exported, &small());
        assert_eq!(exported.score(), Some(-2.0));
    }
}

#[test]
fn seeds_follow_from_the_job_s_seed_unless_untrusted_nodes_take_part() {
    let seeds = |seed, strangers, job: u8| {
        let spec = JobSpec { seed, strangers, ..evaluated() };
        let mut ledger = ledger_of_job(JobId([job; 16]), spec, 0);
        let mut seeds = Vec::new();
        for _ in 0..3 {
            evaluate(&mut ledger, |it| {
                seeds.push(it.seed);
                Ok(rollout(it, 1.0))
            });
            seeds.extend(train(&mut ledger, 1.0).iter().map(|it| it.seed));
        }
        assert_eq!(seeds.iter().collect::<BTreeSet<_>>().len(), seeds.len());
        seeds
    };
    assert_eq!(seeds(7, Strangers::Off, 1), seeds(7, Strangers::Off, 2));
    assert_ne!(seeds(7, Strangers::Off, 1)[0], seeds(8, Strangers::Off, 1)[0]);
    assert_ne!(seeds(7, Strangers::Trusted, 1)[0], seeds(7, Strangers::Trusted, 2)[0]);
}

#[test]
fn a_masked_end_keeps_its_reward_in_the_baseline() {
    let mut spec = small();
    spec.episode.mask = vec![EpisodeEnd::MaxTurns];
    let mut ledger = ledger(spec);
    let given = claim(&mut ledger, ALICE, 2);
    ledger.handle_rollout(unscored(&given[0], EpisodeEnd::MaxTurns));
    ledger.handle_rollout(rollout(&given[1], 1.0));
    let group = ledger.take_batch().unwrap().groups.remove(0);
    assert!(group.advantages.is_some());
    assert!(group.rollouts.iter().all(|it| it.rollout.masked == (it.rollout.episode == given[0].episode)));
}

#[test]
fn a_number_is_compared_with_a_list() {
    let mut ledger = ledger(small());
    let given = claim(&mut ledger, ALICE, 2);
    let mut listed = rollout(&given[0], 1.0);
    listed.rollout.reward = Reward::Turns(vec![0.0, 1.0]);
    ledger.handle_rollout(listed);
    ledger.handle_rollout(rollout(&given[1], -1.0));
    let group = ledger.take_batch().unwrap().groups.remove(0);
    for (accepted, credit) in group.rollouts.iter().zip(group.advantages.unwrap()) {
        let advantage = match credit {
            Credit::Episode(advantage) => advantage,
            Credit::Turns(advantages) => advantages[0],
        };
        assert!(advantage * accepted.rollout.reward.value() > 0.0);
    }
}

#[test]
fn a_score_counts_overflows_but_no_overlong_prompts_or_outages() {
    let score = evaluate(&mut ledger(evaluated()), |it| match (it.task.index, it.attempt) {
        (_, 0) => Err(AbortKind::Environment),
        (0, _) => Ok(rollout(it, 1.0)),
        (1, _) => Ok(unscored(it, EpisodeEnd::Context)),
        _ => Ok(unscored(it, EpisodeEnd::PromptTooLong)),
    });
    assert_eq!((score.samples, score.mean, score.stderr), (8, 0.5, Some(0.5)));
    let remark = "4 of 12 episodes overflowed the context, 4 had an overlong first prompt";
    assert_eq!(score.remarks().collect::<String>(), remark);
}

#[test]
fn pass_all_is_the_chance_that_every_one_of_k_episodes_passes() {
    let mut tried = BTreeSet::new();
    let score = evaluate(&mut ledger(evaluated()), |it| Ok(rollout(it, f32::from(!tried.insert(it.task.id.clone())))));
    // C(3, k) / C(4, k)
    assert_eq!(score.pass_all, [(1, 0.75), (2, 0.5), (4, 0.0)].into());
}

#[test]
fn crashes_and_timeouts_lower_the_score_and_never_pass() {
    for (right, limit_reward, mean) in [(1.0, None, 0.5), (10.0, None, 5.0), (-1.0, Some(-3.0), -2.0), (0.0, None, 0.0)]
    {
        let mut spec = evaluated();
        (spec.episode.limit_reward, spec.evaluate.pass_reward) = (limit_reward, right);
        let mut ends = [None, Some(EpisodeEnd::Error), None, Some(EpisodeEnd::Timeout)].into_iter().cycle();
        let score = evaluate(&mut ledger(spec), |it| {
            Ok(ends.next().flatten().map_or_else(|| rollout(it, right), |end| unscored(it, end)))
        });
        assert!(score.samples == 12 && (score.mean - mean).abs() + (score.pass_at[&1] - 0.5).abs() < 1e-9, "{score:?}");
        assert_eq!(score.remarks().collect::<String>(), "3 of 12 episodes timed out, 3 failed with an agent error");
    }
}

#[test]
fn a_failure_ranks_below_a_finished_episode_whatever_that_one_earned() {
    for (right, end) in [(1.0, EpisodeEnd::Error), (0.0, EpisodeEnd::Timeout), (-1e9, EpisodeEnd::Error)] {
        let mut ledger = ledger(small());
        let given = claim(&mut ledger, ALICE, 2);
        ledger.handle_rollout(unscored(&given[0], end));
        ledger.handle_rollout(rollout(&given[1], right));
        let group = ledger.take_batch().unwrap().groups.remove(0);
        let at = group.rollouts.iter().position(|it| it.rollout.episode == given[0].episode).unwrap();
        assert_eq!(group.rollouts[at].rollout.score(), Some(right.min(0.0)));
        assert!(matches!(group.advantages.unwrap()[at], Credit::Episode(..0.0)), "{right}");
    }
}

fn best_step(job: &JobState) -> u64 {
    let model = ModelState { jobs: [job.clone()].into_iter().collect(), ..ModelState::default() };
    model.run(job.job).unwrap().best_step().unwrap()
}

#[test]
fn a_version_wins_neither_by_crashing_its_agent_nor_by_unscored_answers() {
    for (right, end) in [(1.0, EpisodeEnd::Error), (1.0, EpisodeEnd::Done), (-1.0, EpisodeEnd::Error)] {
        let mut ledger = ledger(evaluated());
        // Of twelve episodes, so many are right, and so many have no reward. The others are wrong.
        for (solved, failed) in [(1, 11), (7, if right > 0.0 { 0 } else { 5 }), (2, 10)] {
            let mut number = 0;
            evaluate(&mut ledger, |it| {
                number += 1;
                Ok(if number <= failed {
                    unscored(it, end)
                } else {
                    rollout(it, right * f32::from(number <= failed + solved))
                })
            });
            train(&mut ledger, right);
        }
        assert_eq!(best_step(ledger.job()), 1, "{right} {end:?}");
    }
}

#[test]
fn evaluations_that_were_stored_without_their_unscored_episodes_keep_their_best() {
    let mut ledger = ledger(evaluated());
    evaluate(&mut ledger, |it| Ok(rollout(it, 0.6)));
    train(&mut ledger, 1.0);
    evaluate(&mut ledger, |it| Ok(if it.task.index == 0 { rollout(it, 1.0) } else { unscored(it, EpisodeEnd::Done) }));
    let mut job = ledger.job().clone();
    assert_eq!(best_step(&job), 0);
    job.evaluations
        .to_mut()
        .iter_mut()
        .flat_map(|it| it.scores.values_mut())
        .for_each(|score| score.mean_with_unscored = None);
    assert_eq!(best_step(&job), 1);
}

#[test]
fn versions_are_compared_with_one_limit_reward() {
    let run = |reward| {
        move |it: &Assignment| {
            Ok(if it.task.index == 0 { unscored(it, EpisodeEnd::MaxTurns) } else { rollout(it, reward) })
        }
    };
    let mut ledger = ledger(evaluated());
    let first = evaluate(&mut ledger, run(0.5));
    train(&mut ledger, -9.0);
    let second = evaluate(&mut ledger, run(0.6));
    assert!(second.mean < first.mean);
    assert_eq!(best_step(ledger.job()), 1);
}

#[test]
fn a_renewal_that_crosses_an_abort_does_not_block_an_evaluation() {
    let mut ledger = ledger(evaluated());
    let given = claim(&mut ledger, ALICE, 100);
    fail(&mut ledger, &given[0], AbortKind::Agent);
    assert_eq!(renew(&mut ledger, 0, ALICE, &[&given[0]]), [given[0].episode]);
    assert_eq!(claim(&mut ledger, ALICE, 1)[0].purpose, given[0].purpose);
}

#[test]
fn a_group_shares_an_environment_seed_and_evaluations_repeat_theirs() {
    let first_seed = |mut ledger| claim(&mut ledger, ALICE, 1)[0].environment_seed();
    assert_eq!(first_seed(ledger(small())), first_seed(next_ledger(small())));
    let mut ledger = ledger(evaluated());
    let mut of_groups = BTreeSet::new();
    let mut of_evaluations = BTreeSet::new();
    for _ in 0..12 {
        evaluate(&mut ledger, |it| {
            of_evaluations.insert(it.environment_seed());
            Ok(rollout(it, 1.0))
        });
        let group = train(&mut ledger, 1.0);
        assert_ne!(group[0].seed, group[1].seed);
        of_groups.extend(group.iter().map(Assignment::environment_seed));
    }
    assert_eq!((of_groups.len(), of_evaluations.len()), (12, 24));
    assert!(of_groups.last() < of_evaluations.first());
}
