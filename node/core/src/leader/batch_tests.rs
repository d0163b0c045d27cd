use super::*;
use starling_compute::{Grammars, ReplayLimits, replay};
use starling_fixtures::grammar::{END, tokenizer};
use starling_protocol::algorithm::Preset;
use starling_protocol::assignment::Purpose;
use starling_protocol::credit::credits;
use starling_protocol::ledger::RolloutGroup;
use starling_protocol::reward::Reward;
use starling_protocol::rollout::{
    Draw, FinishReason, Grammar, GrammarPosition, MaskedLogprobs, Receipt, Rollout, SignedPart, TemperedLogprobs,
    Timeline, Turn, TurnReceipt,
};
use starling_protocol::signed::Signature;
use starling_protocol::{EpisodeId, GroupId, Hash, JobId, ModelName, NodeId, PolicyVersion, TaskRef, Term, Timestamp};

fn timeline(len: u32, trained: u32, version: u64) -> Timeline {
    let mask = |t: u32| t >= len - trained;
    Timeline {
        tokens: (0..len).collect(),
        loss_mask: (0..len).map(mask).collect(),
        behaviour_logprobs: (0..len).map(|t| if mask(t) { -1.0 } else { 0.0 }).collect(),
        policy_versions: (0..len).map(|t| PolicyVersion(if mask(t) { version } else { 0 })).collect(),
        images: Vec::new(),
    }
}

fn turn(timeline: u32, prompt_len: u32, completion_len: u32) -> Turn {
    Turn {
        timeline,
        prompt_len,
        completion_len,
        finish: FinishReason::Stop,
        temperature: 1.0,
        duration_ms: 1,
        receipt: None,
        fork_cause: None,
        agent: "main".into(),
        grammar: None,
    }
}

/// `turn` with a receipt for this seed and these tempered logprobs.
fn signed(turn: Turn, seed: u64, tempered: Option<Vec<f32>>) -> Turn {
    let receipt = Receipt {
        signature: Signature { signer: NodeId([0; 32]), bytes: vec![] },
        draw: Draw { seed, temperature: turn.temperature, ..Draw::default() },
        tempered: tempered.map(|logprobs| Box::new(TemperedLogprobs { logprobs, signature: vec![] })),
        masked: None,
        vouched_for: None,
    };
    Turn { receipt: Some(TurnReceipt { unreceipted_len: 0, earlier: Vec::new(), receipt }), ..turn }
}

fn rollout(n: u8, reward: f32, timelines: Vec<Timeline>, turns: Vec<Turn>) -> AcceptedRollout {
    let rollout = Rollout {
        recorded: None,
        job: JobId([1; 16]),
        model: ModelName::new("m").unwrap(),
        episode: EpisodeId([n; 16]),
        group: GroupId { term: Term(1), seq: 0 },
        task: TaskRef { set: "s".into(), index: 0, id: "t".into() },
        purpose: Purpose::Train,
        lease_term: Term(1),
        gateway: NodeId([0; 32]),
        agent: "test".into(),
        bundle: None,
        timelines: timelines.into(),
        turns,
        reward: reward.into(),
        metrics: BTreeMap::new(),
        output: String::new(),
        ended_with: Vec::new(),
        started: Timestamp(0),
        ended: Timestamp(1),
        lease_seed: 0,
        unscored: false,
        end: None,
        masked: false,
        grammars: Vec::new(),
        excluded_calls: Default::default(),
        message_log: Vec::new(),
        cause: String::new(),
        metric_weights: Default::default(),
        lease: None,
    };
    AcceptedRollout { id: Hash::of(&[n]), rollout, scores: Vec::new(), oldest_version: PolicyVersion(3) }
}

fn batch(rule: starling_protocol::advantage::AdvantageRule) -> TrainingBatch {
    // Three turns in two timelines, the second turn on top of the first; a plain episode; one that trains nothing.
    let edited = Turn { fork_cause: Some("history edited at message 1".into()), ..turn(1, 4, 2) };
    let forked =
        rollout(1, 1.0, vec![timeline(10, 4, 4), timeline(6, 2, 3)], vec![turn(0, 4, 2), turn(0, 8, 2), edited]);
    let plain = rollout(2, 0.0, vec![timeline(5, 2, 5)], vec![turn(0, 3, 2)]);
    let silent = rollout(3, 0.0, vec![timeline(5, 0, 0)], vec![turn(0, 3, 2)]);
    let dull = rollout(4, 0.5, vec![timeline(5, 1, 2)], vec![turn(0, 4, 1)]);
    let groups = [vec![forked, plain, silent], vec![dull.clone(), AcceptedRollout { id: Hash::of(b"5"), ..dull }]];
    batch_of(rule, groups.into())
}

fn batch_of(rule: starling_protocol::advantage::AdvantageRule, groups: Vec<Vec<AcceptedRollout>>) -> TrainingBatch {
    let records: Vec<Vec<&Rollout>> = groups.iter().map(|g| g.iter().map(|r| &r.rollout).collect()).collect();
    let advantages = credits(&rule, &records).unwrap().0;
    let group = |(i, (rollouts, advantages)): (u64, (Vec<AcceptedRollout>, Option<Vec<Credit>>))| RolloutGroup {
        id: GroupId { term: Term(1), seq: i },
        task: rollouts[0].rollout.task.clone(),
        rollouts,
        advantages,
    };
    let groups = (0..).zip(groups.into_iter().zip(advantages)).map(group).collect();
    TrainingBatch {
        version: PolicyVersion(5),
        next: PolicyVersion(6),
        groups,
        sets: vec![],
        outcomes: Vec::new(),
        advantage_lines: Default::default(),
    }
}

#[test]
fn samples_carry_their_episode_and_how_old_each_token_is() {
    let algorithm = Preset::DrGrpo.spec(24);
    let samples = samples_of(&batch(algorithm.advantage.clone()), &algorithm, &Unproven::new());
    let facts: Vec<_> = samples.iter().map(|s| (s.episode, s.tokens.len())).collect();
    assert_eq!(facts, [(Some(0), 10), (Some(0), 6), (Some(1), 5)], "the dull group and what trains nothing stay out");
    assert!((samples[0].advantage - 2.0 / 3.0).abs() < 1e-6 && (samples[2].advantage + 1.0 / 3.0).abs() < 1e-6);
    assert_eq!(samples[0].staleness, [0, 0, 0, 0, 0, 0, 1, 1, 1, 1]);
    assert_eq!(samples[1].staleness, [0, 0, 0, 0, 2, 2]);
    assert_eq!(samples[2].staleness, [0; 5]);
}

#[test]
fn what_follows_the_last_trained_token_is_left_out() {
    let mut groups = vec![
        rollout(1, 1.0, vec![timeline(5, 2, 5)], vec![turn(0, 3, 2)]),
        rollout(2, 0.0, vec![timeline(5, 2, 5)], vec![turn(0, 3, 2)]),
    ];
    let t = &mut groups[0].rollout.timelines[0];
    t.tokens.push(u32::MAX);
    t.loss_mask.push(false);
    t.behaviour_logprobs.push(0.0);
    t.policy_versions.push(PolicyVersion(0));
    let algorithm = Preset::Grpo.spec(24);
    let samples = samples_of(&batch_of(algorithm.advantage.clone(), vec![groups]), &algorithm, &Unproven::new());
    for s in &samples {
        let lens = [s.tokens.len(), s.loss_mask.len(), s.behaviour_logprobs.len(), s.staleness.len()];
        assert_eq!((lens, s.tokens[4]), ([5; 4], 4));
    }
    assert_eq!(samples.len(), 2);
}

#[test]
fn rewards_of_turns_reach_the_tokens_that_each_of_them_sampled() {
    let episode = |n, rewards: [f32; 2]| {
        let turns = [turn(0, 3, 2), turn(0, 7, 2)].map(|t| signed(t, 0, None));
        let mut t = timeline(9, 6, 4);
        t.loss_mask = vec![false, false, false, true, true, false, false, true, true];
        let mut r = rollout(n, 0.0, vec![t], turns.into());
        r.rollout.reward = Reward::Turns(rewards.into());
        r
    };
    let group = || vec![episode(1, [0.0, 1.0]), episode(2, [2.0, 0.0])];
    let algorithm = Preset::DrGrpo.spec(24);
    let samples = samples_of(&batch_of(algorithm.advantage.clone(), vec![group()]), &algorithm, &Unproven::new());
    // From the first turn on 1 against 2, from the second 1 against 0.
    assert_eq!(samples[0].token_advantages, [0.0, 0.0, 0.0, -0.5, -0.5, 0.0, 0.0, 0.5, 0.5]);
    assert_eq!(samples[1].token_advantages, [0.0, 0.0, 0.0, 0.5, 0.5, 0.0, 0.0, -0.5, -0.5]);
    let better = Preset::Supervised.spec(24);
    let samples = samples_of(&batch_of(algorithm.advantage.clone(), vec![group()]), &better, &Unproven::new());
    let trained: Vec<_> = samples.iter().map(|s| s.loss_mask.iter().position(|m| *m)).collect();
    assert_eq!(trained, [Some(7), Some(3)], "only what beats the group");
}

#[test]
fn supervised_training_sees_only_what_beats_its_group() {
    let algorithm = Preset::Supervised.spec(24);
    let samples = samples_of(&batch(algorithm.advantage.clone()), &algorithm, &Unproven::new());
    assert!(samples.len() == 2 && samples.iter().all(|s| s.advantage > 0.0));
}

#[test]
fn metrics_count_what_merging_saved_and_how_old_tokens_are() {
    let m = metrics_of(&batch(Preset::Grpo.spec(24).advantage), &StepReport { mfu: 0.5, ..StepReport::default() }, 64);
    assert_eq!((m.groups_uninformative, m.staleness_max), (1, 2));
    assert_eq!((m.timelines, m.fork_causes), (6, BTreeMap::from([("history edited".to_owned(), 1)])));
    // Timelines hold 16 + 5 + 5 tokens; call by call it would be (6 + 10 + 6) + 5 + 5.
    assert_eq!((m.tokens, m.tokens_saved), (26, 6));
    // Four tokens one version behind, two two behind, two fresh, and two of the dull group three behind.
    assert!((m.staleness_mean - (4.0 + 4.0 + 0.0 + 6.0) / 10.0).abs() < 1e-12, "{}", m.staleness_mean);
    assert!((m.mfu - 0.5).abs() < 1e-12);
    assert_eq!(m.episodes, BTreeMap::from([("s".to_owned(), 5)]));
}

fn metrics(groups: Vec<Vec<AcceptedRollout>>) -> StepMetrics {
    metrics_of(&batch_of(Preset::Grpo.spec(24).advantage, groups), &StepReport::default(), 64)
}

#[test]
fn each_turn_trains_at_the_temperature_of_its_signed_logprobs() {
    let algorithm = Preset::Grpo.spec(24);
    let batch = |last: f32| {
        let at = |temperature, prompt_len| Turn { temperature, ..turn(0, prompt_len, 2) };
        let turns = vec![
            signed(at(0.6, 1), 0, Some(vec![-0.5, -0.25])),
            // The gateway's word on the temperature does not count.
            Turn { temperature: 0.2, ..signed(at(1.3, 3), 0, Some(vec![-2.0, -3.0])) },
            signed(at(last, 5), 0, None),
        ];
        let episode = |n: u8| rollout(n, n.into(), vec![timeline(7, 6, 5)], turns.clone());
        batch_of(algorithm.advantage.clone(), vec![vec![episode(0), episode(1)]])
    };
    // The last turn is greedy, at temperature 1, or stored by release 0.2.0.
    for last in [0.0, 1.0, 0.6] {
        let sample = samples_of(&batch(last), &algorithm, &Unproven::new()).remove(0);
        assert_eq!(sample.temperatures, [1.0, 0.6, 0.6, 1.3, 1.3, 1.0, 1.0]);
        assert_eq!(sample.behaviour_logprobs, [0.0, -0.5, -0.25, -2.0, -3.0, -1.0, -1.0]);
    }
}

#[test]
fn a_step_has_the_means_of_completions_metrics_and_the_parts_of_rewards() {
    let episode = |n, reward, metrics: &[(&str, f32)], turns| {
        let mut r = rollout(n, 0.0, vec![timeline(9, 2, 5)], turns);
        r.rollout.reward = reward;
        r.rollout.metrics = metrics.iter().map(|(name, value)| ((*name).to_owned(), *value)).collect();
        r
    };
    let cut = Turn { finish: FinishReason::Length, ..turn(0, 3, 6) };
    let group = vec![
        episode(1, Reward::Turns(vec![1.0, 0.5]), &[("ok", 1.0), ("calls", 3.0)], vec![turn(0, 1, 2), cut]),
        episode(2, Reward::Turns(vec![0.0]), &[("ok", 0.0), ("declare_client_active", 0.0)], vec![turn(0, 1, 1)]),
        episode(3, Reward::Agents([("main".into(), 0.25)].into()), &[], vec![turn(0, 1, 1)]),
    ];
    let want = RolloutStats {
        completions: 4,
        completion_length_mean: 2.5,
        truncated_fraction: 0.25,
        metrics: [("ok".into(), 0.5), ("calls".into(), 3.0)].into(),
        agent_rewards: [("main".into(), 0.25)].into(),
        turn_rewards: vec![0.5, 0.5],
    };
    assert_eq!(metrics(vec![group]).rollout_stats, Some(want));
}

/// A step that outgrew an entry of the log could never be committed.
#[test]
fn names_that_rollouts_invent_are_bounded_and_the_common_ones_stay() {
    let forked = |cause: String| Turn { fork_cause: Some(cause), ..turn(0, 3, 2) };
    let episode = |n: u8| {
        let names = || (0..63).map(|i| format!("{n} {i}")).chain(["x".repeat(129), "zeal".into()]);
        let mut r = rollout(n, 0.0, vec![timeline(5, 2, 5)], names().map(forked).collect());
        r.rollout.metrics = names().map(|name| (name, 1.0)).collect();
        r
    };
    let m = metrics(vec![(0..4).map(episode).collect()]);
    let means = m.rollout_stats.unwrap().metrics;
    assert!(means.len() == 64 && means.contains_key("zeal") && means.keys().all(|name| name.len() <= 128));
    assert_eq!((m.fork_causes.len(), m.fork_causes["zeal"]), (64, 4));
}

#[test]
fn equal_rewards_are_traced_to_the_setting_that_causes_them() {
    let group = |turn_of: &dyn Fn(u8) -> Turn| -> Vec<AcceptedRollout> {
        (0..4).map(|n| rollout(n, 0.0, vec![timeline(5, 2, 5)], vec![turn_of(n)])).collect()
    };
    let cut = |prompt_len| Turn { finish: FinishReason::Length, ..turn(0, prompt_len, 2) };
    let plain = || group(&|n| signed(turn(0, 3, 2), n.into(), None));
    let cases = [
        (group(&|_| Turn { temperature: 0.0, ..cut(3) }), "raise `sampling.temperature`"),
        (group(&|_| signed(turn(0, 3, 2), 7, None)), "remove `seed`"),
        (group(&|n| if n > 0 { cut(3) } else { turn(0, 3, 2) }), "raise `sampling.max_tokens`"),
        (group(&|_| cut(62)), "filled the model's context"),
    ];
    for (group, advice) in cases {
        let step = metrics(vec![group.clone(), group.clone(), plain()]);
        let told = step.equal_rewards_cause.expect("most groups share a cause").advice();
        assert!(told.contains(advice), "{told}");
        assert_eq!(metrics(vec![group, plain()]).equal_rewards_cause, None, "half of the groups are not most");
    }
    let few_cut = group(&|n| if n > 1 { cut(3) } else { turn(0, 3, 2) });
    assert_eq!(metrics(vec![few_cut]).equal_rewards_cause, None);
}

#[test]
fn a_masked_rollout_gives_no_sample_and_stays_in_the_baseline() {
    let algorithm = Preset::DrGrpo.spec(24);
    let mut group: Vec<_> =
        (0..2).map(|n| rollout(n, n.into(), vec![timeline(5, 2, 5)], vec![turn(0, 3, 2)])).collect();
    group[0].rollout.masked = true;
    let samples = samples_of(&batch_of(algorithm.advantage.clone(), vec![group]), &algorithm, &Unproven::new());
    assert_eq!(samples.iter().map(|sample| sample.advantage).collect::<Vec<_>>(), [0.5]);
}

/// One token each is from a server that was lost, one of release 0.4.0, a current one, and a volunteer for which the
/// client vouches. The last is `n`, whose text is forced.
#[test]
fn a_grammar_is_replayed_across_the_servers_of_a_completion() {
    let grammar = Grammar { source: r#"start: /[ab][cd][ef]/ "name""#.into(), stop_token_ids: vec![END] };
    let old = signed(turn(0, 1, 4), 9, None).receipt.unwrap().receipt;
    let start = GrammarPosition { grammar: grammar.id(), drawn: 2 };
    let masked = Some(Box::new(MaskedLogprobs { start, logprobs: vec![-0.25], signature: vec![] }));
    let earlier = [old.clone(), Receipt { masked, ..old.clone() }].map(|receipt| SignedPart { len: 1, receipt }).into();
    let server = NodeId([7; 32]);
    let receipt =
        Some(TurnReceipt { unreceipted_len: 1, earlier, receipt: Receipt { vouched_for: Some(server), ..old } });
    let moved = Turn { grammar: Some(0), receipt, ..turn(0, 1, 4) };
    let mut timeline = Timeline { tokens: b"?acen".map(u32::from).into(), ..timeline(5, 3, 4) };
    timeline.loss_mask[4] = false;
    let episode = |n: u8| {
        let mut accepted = rollout(n, n.into(), vec![timeline.clone()], vec![moved.clone()]);
        accepted.rollout.grammars = vec![grammar.clone()];
        accepted
    };
    let algorithm = Preset::Grpo.spec(24);
    let batch = batch_of(algorithm.advantage.clone(), vec![vec![episode(0), episode(1)]]);
    let mut samples = samples_of(&batch, &algorithm, &Unproven::new());
    let limits = ReplayLimits { mask_bytes: usize::MAX, is_out_of_time: &|| false };
    let report = replay(Some(&Grammars::new(tokenizer().as_bytes()).unwrap()), &mut samples, limits);

    let sample = &samples[0];
    assert_eq!(sample.loss_mask, [false, false, true, true, true]);
    assert_eq!(sample.behaviour_logprobs, [0.0, 0.0, -1.0, -0.25, 0.0]);
    assert_eq!(sample.staleness, [0, 0, 1, 1, 1]);
    assert_eq!(sample.checked, [CheckedTokens { tokens: 4..5, server, seed: 9, position: 3, is_vouched: true }]);
    let allowed = |at| sample.mask(at).map(|mask| (0..300).filter(|token| mask.allows(*token)).collect::<Vec<_>>());
    assert_eq!([2, 3, 4].map(allowed), [None, Some(vec![101, 102]), Some(vec![110, 260, 261])]);
    let report = StepReport { grammar: report.figures, ..StepReport::default() };
    let figures = metrics_of(&batch, &report, 64).grammar.unwrap();
    assert_eq!((figures.completions, figures.masked_tokens, figures.unmasked_tokens), (2, 4, 2));
    assert!((figures.allowed_probability.unwrap() - (-0.75f64).exp()).abs() < 1e-9);
    assert_eq!(samples_of(&batch, &Preset::Supervised.spec(24), &Unproven::new()).len(), 1);
}
