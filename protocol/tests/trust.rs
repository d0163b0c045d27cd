//! Which rollouts verify, and whose work trains a model.

use serde_bytes::Bytes;
use starling_fixtures::TestKey;
use starling_protocol::assignment::{EvalPhase, Lease, Purpose};
use starling_protocol::codec::{bare, decode, encode};
use starling_protocol::reward::Reward;
use starling_protocol::rollout::{
    Draw, ENVELOPE_MAGIC, FinishReason, Grammar, GrammarPosition, Receipt, Rollout, RolloutError, Sampled,
    SealedRollout, Timeline, Turn, TurnReceipt, VerifiedRollout, verify_rollout,
};
use starling_protocol::roster::{Distrust, Level, Strangers};
use starling_protocol::signed::{Domain, Signature};
use starling_protocol::{
    EpisodeId, GroupId, JobId, ModelName, NodeId, PolicyVersion, RolloutId, TaskRef, Term, Timestamp,
};
use std::collections::BTreeMap;

/// Runs the agent.
const GATEWAY: TestKey = TestKey(NodeId([1; 32]));
/// Answers its calls.
const SERVER: TestKey = TestKey(NodeId([2; 32]));
/// Leases the episode.
const LEADER: TestKey = TestKey(NodeId([3; 32]));

fn timeline() -> Timeline {
    Timeline {
        tokens: vec![5, 6, 7, 8],
        loss_mask: vec![false, false, true, true],
        behaviour_logprobs: vec![0.0, 0.0, -0.5, -0.25],
        policy_versions: vec![PolicyVersion(0), PolicyVersion(0), PolicyVersion(1), PolicyVersion(1)],
        images: Vec::new(),
    }
}

fn turn(receipt: Receipt) -> Turn {
    Turn {
        timeline: 0,
        prompt_len: 2,
        completion_len: 2,
        finish: FinishReason::Length,
        temperature: 1.0,
        duration_ms: 1,
        receipt: Some(TurnReceipt { unreceipted_len: 0, earlier: Vec::new(), receipt }),
        fork_cause: None,
        grammar: None,
        agent: "main".into(),
    }
}

fn with_sampled<T>(model: &ModelName, of: impl FnOnce(&Sampled<'_>) -> T) -> T {
    let Timeline { tokens, behaviour_logprobs, policy_versions, .. } = timeline();
    let (prompt, tokens) = tokens.split_at(2);
    of(&Sampled {
        model,
        prompt,
        tokens,
        logprobs: &behaviour_logprobs[2..],
        versions: &policy_versions[2..],
        images: &[],
    })
}

/// The receipt of `signer` for answer `call` of `episode`.
fn receipt(signer: TestKey, episode: EpisodeId, call: u32, model: &ModelName) -> Receipt {
    let draw = Draw { call, seed: 7, temperature: 1.0, numeric_class: "test".into() };
    with_sampled(model, |sampled| Receipt::new(&signer, episode, draw, sampled))
}

/// An episode of one turn, as its gateway seals it.
fn episode() -> Rollout {
    let (model, episode) = (ModelName::new("m").unwrap(), EpisodeId([4; 16]));
    let mut rollout = Rollout {
        recorded: None,
        job: JobId([9; 16]),
        model: model.clone(),
        episode,
        group: GroupId { term: Term(3), seq: 5 },
        task: TaskRef { set: "sums".into(), index: 1, id: "one".into() },
        purpose: Purpose::Train,
        lease_term: Term(3),
        gateway: GATEWAY.0,
        agent: "test".into(),
        bundle: None,
        timelines: vec![timeline()].into(),
        turns: vec![turn(receipt(SERVER, episode, 0, &model))],
        reward: Reward::Episode(1.0),
        metrics: BTreeMap::new(),
        output: String::new(),
        ended_with: Vec::new(),
        started: Timestamp(1),
        ended: Timestamp(2),
        lease_seed: 11,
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
    rollout.lease = Some(lease(&rollout, LEADER));
    rollout
}

/// The lease of a rollout as `leader` signs it for its gateway.
fn lease(r: &Rollout, leader: TestKey) -> Signature {
    let lease = Lease {
        job: r.job,
        model: &r.model,
        episode: r.episode,
        group: r.group,
        task: &r.task,
        purpose: r.purpose,
        term: r.lease_term,
        seed: r.lease_seed,
        holder: r.gateway,
    };
    Signature::new(&leader, Domain::Lease, &lease.body())
}

fn verified(rollout: &Rollout) -> Result<VerifiedRollout, RolloutError> {
    let sealed = rollout.seal(&TestKey(rollout.gateway)).unwrap();
    verify_rollout(sealed.id, &sealed.bytes, &GATEWAY)
}

/// The envelope that a release wrote whose leases were not signed, and whose receipts named no episode.
fn former_envelope(mut rollout: Rollout) -> Vec<u8> {
    rollout.lease = None;
    for turn in &mut rollout.turns {
        let receipt = &mut turn.receipt.as_mut().unwrap().receipt;
        let signer = TestKey(receipt.signature.signer);
        let body = with_sampled(&rollout.model, |sampled| sampled.former_body());
        *receipt = Receipt {
            masked: None,
            vouched_for: None,
            signature: Signature::new(&signer, Domain::Receipt, &body),
            draw: Draw::default(),
            tempered: None,
        };
    }
    let body = bare::encode(&rollout);
    let signature = Signature::new(&TestKey(rollout.gateway), Domain::Rollout, &body);
    bare::encode(&(ENVELOPE_MAGIC, 3_u16, Bytes::new(&body), signature))
}

fn former(rollout: Rollout) -> Result<VerifiedRollout, RolloutError> {
    let bytes = former_envelope(rollout);
    verify_rollout(RolloutId::of(&bytes), &bytes, &GATEWAY)
}

#[test]
fn an_honest_episode_verifies_and_names_who_leased_it() {
    let v = verified(&episode()).unwrap();
    assert_eq!((v.leased_by(), v.is_of_former_release), (Some(LEADER.0), false));
}

#[test]
fn a_rollout_keeps_its_messages_unless_they_do_not_fit() {
    for (len_bytes, kept) in [(1000, 1000), (4 << 20, 0)] {
        let rollout = Rollout { message_log: vec![7; len_bytes], ..episode() };
        assert_eq!(verified(&rollout).unwrap().rollout.message_log.len(), kept);
    }
}

#[test]
fn a_lease_is_of_use_to_its_holder_alone_and_for_this_episode_alone() {
    let refused = |change: &dyn Fn(&mut Rollout)| {
        let mut rollout = episode();
        rollout.turns.clear();
        rollout.timelines.clear();
        assert!(verified(&rollout).is_ok());
        change(&mut rollout);
        let got = verified(&rollout);
        assert!(matches!(got, Err(RolloutError::BadLease { signer, .. }) if signer == LEADER.0), "{got:?}");
    };
    refused(&|r| r.gateway = SERVER.0);
    refused(&|r| r.episode = EpisodeId([5; 16]));
    refused(&|r| r.group.seq += 1);
    refused(&|r| r.task.index += 1);
    refused(&|r| r.lease_seed += 1);
    refused(&|r| r.purpose = Purpose::Eval { phase: EvalPhase::Start, greedy: true, slot: 0 });
}

#[test]
fn a_receipt_counts_in_its_episode_once() {
    let mut other = episode();
    other.turns = vec![turn(receipt(SERVER, EpisodeId([5; 16]), 0, &other.model))];
    let got = verified(&other);
    assert!(matches!(got, Err(RolloutError::BadReceipt { turn: 0, signer, .. }) if signer == SERVER.0), "{got:?}");

    let mut twice = episode();
    twice.timelines.push(timeline());
    twice.turns.push(Turn { timeline: 1, ..twice.turns[0].clone() });
    let got = verified(&twice);
    assert!(matches!(&got, Err(RolloutError::Field { field, .. }) if field == "turns[1].receipt.draw.call"), "{got:?}");
    twice.turns[1] = Turn { timeline: 1, ..turn(receipt(SERVER, twice.episode, 1, &twice.model)) };
    assert!(verified(&twice).is_ok(), "the same answer, drawn twice");
}

/// [`episode`] sampled at `temperature`, by a server that found `logprobs` there.
fn tempered(temperature: f32, logprobs: &[f32]) -> Rollout {
    let mut rollout = episode();
    let draw = Draw { temperature, ..Draw::default() };
    let receipt = with_sampled(&rollout.model, |s| Receipt::with_tempered(&SERVER, rollout.episode, draw, s, logprobs));
    rollout.turns = vec![turn(receipt)];
    rollout
}

fn receipt_of(rollout: &mut Rollout) -> &mut Receipt {
    &mut rollout.turns[0].receipt.as_mut().unwrap().receipt
}

#[test]
fn tempered_logprobs_count_only_as_their_server_signed_them() {
    let honest = tempered(0.6, &[-0.25, -0.125]);
    assert_eq!(
        verified(&honest).unwrap().rollout.turns[0].parts().next().unwrap().1.tempered(),
        Some((0.6, [-0.25, -0.125].as_slice()))
    );
    let mut changed = honest.clone();
    receipt_of(&mut changed).tempered.as_mut().unwrap().logprobs[0] = -0.5;
    let mut moved = tempered(1.3, &[-0.75, -0.5]);
    receipt_of(&mut moved).tempered = receipt_of(&mut honest.clone()).tempered.take();
    let signed = [&[-0.25][..], &[-0.25, f32::NAN], &[-0.25, 0.5]].map(|logprobs| tempered(0.6, logprobs));
    for rollout in [changed, moved].into_iter().chain(signed) {
        let got = verified(&rollout);
        assert!(matches!(got, Err(RolloutError::BadReceipt { turn: 0, .. })), "{got:?}");
    }
    for temperature in [0.0, 0.001, 1.0] {
        assert_eq!(
            tempered(temperature, &[-0.5, -0.25]).turns[0].parts().next().unwrap().1.tempered(),
            None,
            "it trains at temperature 1"
        );
    }
}

/// [`episode`] under a grammar, by a server that began after `drawn` tokens and found `logprobs` under the masks.
fn masked(drawn: usize, logprobs: &[f32]) -> Rollout {
    let mut rollout = tempered(0.6, &[-0.25, -0.125]);
    let Rollout { model, episode, .. } = rollout.clone();
    rollout.grammars = vec![Grammar { source: "start: /[ab]/".into(), stop_token_ids: vec![8] }];
    rollout.turns[0].grammar = Some(0);
    let start = GrammarPosition { grammar: rollout.grammars[0].id(), drawn };
    with_sampled(&model, |sampled| receipt_of(&mut rollout).sign_masked(&SERVER, episode, sampled, start, logprobs));
    rollout
}

#[test]
fn masked_logprobs_count_only_for_the_grammar_that_their_server_signed_for() {
    let honest = masked(0, &[-0.125, 0.0]);
    assert_eq!(receipt_of(&mut verified(&honest).unwrap().rollout).masked(), Some((0.6, [-0.125, 0.0].as_slice())));
    let changed = |change: fn(&mut Rollout)| {
        let mut rollout = honest.clone();
        change(&mut rollout);
        rollout
    };
    for rollout in [
        changed(|it| it.grammars[0].source.push('+')),
        changed(|it| it.grammars[0].stop_token_ids.push(9)),
        changed(|it| it.turns[0].grammar = None),
        changed(|it| it.turns[0].grammar = Some(1)),
        masked(1, &[-0.125, 0.0]),
    ] {
        let error = rollout.seal(&GATEWAY).unwrap_err();
        assert!(matches!(&error, RolloutError::Field { field, .. } if field == "turns[0].grammar"), "{error}");
    }
    for rollout in [
        changed(|it| receipt_of(it).masked.as_mut().unwrap().logprobs[0] = -0.5),
        changed(|it| {
            it.grammars[0].source.push('+');
            receipt_of(it).masked.as_mut().unwrap().start.grammar = it.grammars[0].id();
        }),
        masked(0, &[-0.125]),
        masked(0, &[-0.125, f32::NAN]),
    ] {
        let got = verified(&rollout);
        assert!(matches!(got, Err(RolloutError::BadReceipt { turn: 0, .. })), "{got:?}");
    }
}

#[test]
fn tokens_that_are_marked_as_forced_count_for_the_staleness() {
    let mut rollout = masked(0, &[-0.125, 0.0]);
    rollout.timelines = vec![Timeline { loss_mask: vec![false; 4], ..timeline() }].into();
    assert_eq!(verified(&rollout).unwrap().oldest_version(), Some(PolicyVersion(1)));
}

#[test]
fn only_the_gateway_vouches_for_tokens_and_only_where_they_are_checked() {
    let vouched_by = |signer: TestKey| {
        let mut rollout = episode();
        let draw = Draw { temperature: 1.0, ..Draw::default() };
        let receipt = with_sampled(&rollout.model, |it| Receipt::vouch(&signer, SERVER.0, rollout.episode, draw, it));
        rollout.turns = vec![turn(receipt)];
        rollout
    };
    let honest = verified(&vouched_by(GATEWAY)).unwrap();
    let levels = |server| [(GATEWAY, Level::Invited), (SERVER, server)];
    let unchecked = Err(Distrust::Unchecked { turn: 0, server: SERVER.0 });
    assert_eq!(vouched(Strangers::Checked, &honest, levels(Level::Stranger)), Ok(()));
    assert_eq!(vouched(Strangers::Checked, &honest, levels(Level::ShutOut)), unchecked);
    assert_eq!(vouched(Strangers::Trusted, &honest, levels(Level::Invited)), unchecked);
    // Release 0.4.0 does not see the mark, and must not take the client for the server.
    let mut unmarked = vouched_by(GATEWAY);
    receipt_of(&mut unmarked).vouched_for = None;
    for rollout in [unmarked, vouched_by(SERVER)] {
        assert!(matches!(verified(&rollout), Err(RolloutError::BadReceipt { turn: 0, .. })));
    }
}

#[test]
fn a_receipt_still_verifies_after_an_older_release_dropped_its_tempered_and_masked_logprobs() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct OlderReceipt {
        signature: Signature,
        draw: Draw,
    }
    let mut rollout = masked(0, &[-0.125, 0.0]);
    let (older,): (OlderReceipt,) = decode("receipt", &encode(&(&*receipt_of(&mut rollout),)), 1000).unwrap();
    let body = with_sampled(&rollout.model, |sampled| sampled.body(rollout.episode, &older.draw));
    assert!(older.signature.verifies(&GATEWAY, Domain::Receipt, &body));
    *receipt_of(&mut rollout) = decode("receipt", &encode(&older), 1000).unwrap();
    assert_eq!(verified(&rollout).unwrap().rollout.turns[0].parts().next().unwrap().1.tempered(), None);
}

#[test]
fn rollouts_of_former_releases_verify_by_their_own_receipts() {
    let v = former(episode()).unwrap();
    assert_eq!((v.leased_by(), v.is_of_former_release), (None, true));
    assert_eq!(v.rollout.turns.len(), 1);
    // What such a rollout says of later fields is not read, so nobody gets around a check by an old envelope.
    let mut changed = former_envelope(episode());
    let at = changed.windows(4).position(|w| w == [5, 6, 7, 8]).unwrap();
    changed[at] = 6;
    assert!(verify_rollout(RolloutId::of(&changed), &changed, &GATEWAY).is_err());
}

/// What a job takes where the owner is the leader, and these nodes have these levels.
fn vouched(strangers: Strangers, v: &VerifiedRollout, levels: [(TestKey, Level); 2]) -> Result<(), Distrust> {
    let level_of = |node: NodeId| {
        let known = levels.into_iter().chain([(LEADER, Level::Owner)]);
        known.into_iter().find(|(key, _)| key.0 == node).map_or(Level::Stranger, |(_, level)| level)
    };
    strangers.vouch(v, level_of)
}

#[test]
fn a_job_trains_on_work_of_invited_nodes_and_on_that_of_strangers_if_it_says_so() {
    let v = verified(&episode()).unwrap();
    let invited = [(GATEWAY, Level::Invited), (SERVER, Level::Invited)];
    let strange = [(GATEWAY, Level::Stranger), (SERVER, Level::Stranger)];
    for job in [Strangers::Off, Strangers::Trusted, Strangers::Unsaid, Strangers::Newer] {
        assert_eq!(vouched(job, &v, invited), Ok(()), "{job:?}");
    }
    assert_eq!(vouched(Strangers::Trusted, &v, strange), Ok(()));
    assert_eq!(vouched(Strangers::Unsaid, &v, strange), Ok(()), "as before the update");
    let refused = Err(Distrust::Gateway { gateway: GATEWAY.0, level: Level::Stranger });
    assert_eq!(vouched(Strangers::Off, &v, strange), refused);
    assert_eq!(vouched(Strangers::Newer, &v, strange), refused);
    let shut_out = [(GATEWAY, Level::ShutOut), (SERVER, Level::Invited)];
    let refused = Err(Distrust::Gateway { gateway: GATEWAY.0, level: Level::ShutOut });
    assert_eq!(vouched(Strangers::Trusted, &v, shut_out), refused);
}

#[test]
fn receipts_count_from_servers_whose_word_counts_and_no_stranger_vouches_for_itself() {
    let v = verified(&episode()).unwrap();
    let strange_server = [(GATEWAY, Level::Invited), (SERVER, Level::Stranger)];
    let refused = Err(Distrust::Receipt { turn: 0, signer: SERVER.0, level: Level::Stranger });
    assert_eq!(vouched(Strangers::Off, &v, strange_server), refused);
    assert_eq!(vouched(Strangers::Trusted, &v, strange_server), Ok(()));

    let mut own = episode();
    own.turns = vec![turn(receipt(GATEWAY, own.episode, 0, &own.model))];
    let own = verified(&own).unwrap();
    let level = |level| [(GATEWAY, level), (SERVER, Level::Invited)];
    assert_eq!(vouched(Strangers::Off, &own, level(Level::Invited)), Ok(()), "a mesh of one's own machines");
    let refused = Err(Distrust::OwnReceipt { turn: 0, signer: GATEWAY.0 });
    assert_eq!(vouched(Strangers::Trusted, &own, level(Level::Stranger)), refused);
}

#[test]
fn without_a_lease_of_a_leader_no_episode_trains() {
    let invited = [(GATEWAY, Level::Invited), (SERVER, Level::Invited)];
    let mut rollout = episode();
    rollout.lease = None;
    let refused = Err(Distrust::NoLease { gateway: GATEWAY.0 });
    assert_eq!(vouched(Strangers::Trusted, &verified(&rollout).unwrap(), invited), refused);
    // Any key can sign a lease.
    rollout.lease = Some(lease(&rollout, TestKey(NodeId([8; 32]))));
    assert_eq!(vouched(Strangers::Trusted, &verified(&rollout).unwrap(), invited), refused);
}

#[test]
fn strangers_evaluate_nothing_but_jobs_that_never_knew_the_difference() {
    let mut rollout = episode();
    rollout.purpose = Purpose::Eval { phase: EvalPhase::Start, greedy: false, slot: 0 };
    rollout.lease = Some(lease(&rollout, LEADER));
    let v = verified(&rollout).unwrap();
    let level = |level| [(GATEWAY, level), (SERVER, Level::Invited)];
    assert_eq!(vouched(Strangers::Trusted, &v, level(Level::Invited)), Ok(()));
    let refused = Err(Distrust::Evaluation { gateway: GATEWAY.0 });
    assert_eq!(vouched(Strangers::Trusted, &v, level(Level::Stranger)), refused);
    assert_eq!(vouched(Strangers::Unsaid, &v, level(Level::Stranger)), Ok(()));
}

#[test]
fn unconsumed_rollouts_of_former_releases_train_if_an_invited_server_signed_for_them() {
    let v = former(episode()).unwrap();
    let levels = |server| [(GATEWAY, Level::Stranger), (SERVER, server)];
    assert_eq!(vouched(Strangers::Unsaid, &v, levels(Level::Invited)), Ok(()));
    let refused = Err(Distrust::Receipt { turn: 0, signer: SERVER.0, level: Level::Stranger });
    assert_eq!(vouched(Strangers::Unsaid, &v, levels(Level::Stranger)), refused);
    let mut mute = episode();
    mute.turns.clear();
    mute.timelines.clear();
    let refused = Err(Distrust::NoReceipt { gateway: GATEWAY.0 });
    assert_eq!(vouched(Strangers::Unsaid, &former(mute).unwrap(), levels(Level::Invited)), refused);
}

/// An episode of `turns` turns of which each begins a timeline: it has the prompt of the one before, and `step` more
/// tokens.
fn long_episode(turns: u32, step: u32) -> Rollout {
    let mut rollout = episode();
    (rollout.timelines, rollout.turns) = Default::default();
    for call in 0..turns {
        let prompt_len = (call + 1) * step;
        let len = prompt_len as usize + 2;
        let mut t = Timeline {
            tokens: (1000..1000 + prompt_len).chain([7, 8]).collect(),
            loss_mask: vec![false; len],
            behaviour_logprobs: vec![0.0; len],
            policy_versions: vec![PolicyVersion(0); len],
            images: Vec::new(),
        };
        let at = len - 2;
        t.loss_mask[at..].fill(true);
        t.behaviour_logprobs[at..].fill(-0.5);
        t.policy_versions[at..].fill(PolicyVersion(1));
        let (prompt, tokens) = t.tokens.split_at(at);
        let (logprobs, versions) = (&t.behaviour_logprobs[at..], &t.policy_versions[at..]);
        let sampled = Sampled { model: &rollout.model, prompt, tokens, logprobs, versions, images: &[] };
        let receipt = Receipt::new(&SERVER, rollout.episode, Draw { call, ..Draw::default() }, &sampled);
        rollout.turns.push(Turn { timeline: call, prompt_len, ..turn(receipt) });
        rollout.timelines.push(t);
    }
    rollout
}

/// The version of a sealed rollout's envelope, which follows the magic number.
fn version(sealed: &SealedRollout) -> u8 {
    sealed.bytes[ENVELOPE_MAGIC.len()]
}

#[test]
fn a_rollout_is_a_tree_where_that_saves_much() {
    for (turns, step, envelope) in [(5, 100, 4), (20, 640, 5), (50, 640, 5)] {
        let rollout = long_episode(turns, step);
        let sealed = rollout.seal(&GATEWAY).unwrap();
        assert_eq!(version(&sealed), envelope, "{turns} turns");
        let verified = verify_rollout(sealed.id, &sealed.bytes, &GATEWAY).unwrap();
        assert_eq!((&verified.rollout, verified.oldest_version()), (&rollout, Some(PolicyVersion(1))));
        if envelope == 5 {
            assert!(!verified.rollout.timelines.is_expanded());
            assert!(sealed.bytes.len() < (turns * (3 * step + 300)) as usize, "{}", sealed.bytes.len());
        }
    }
}

#[test]
fn a_tree_has_the_receipts_and_the_signature_of_its_own_tokens_only() {
    let verify = |bytes: &[u8]| verify_rollout(RolloutId::of(bytes), bytes, &GATEWAY).unwrap_err();
    let seal = |rollout: &Rollout| rollout.seal(&GATEWAY).unwrap();
    let mut forged = long_episode(20, 640);
    forged.timelines.iter_mut().skip(7).for_each(|t| t.tokens[3] = 9);
    assert!(matches!(verify(&seal(&forged).bytes), RolloutError::BadReceipt { turn: 7, .. }));
    let mut relabelled = seal(&long_episode(20, 640)).bytes;
    relabelled[ENVELOPE_MAGIC.len()] = 4;
    assert!(!verify(&relabelled).is_of_gateway());
}

#[test]
fn a_tree_that_would_take_too_long_to_verify_is_refused() {
    let mut rollout = long_episode(50, 640);
    let last = rollout.turns[49].clone();
    rollout.turns.resize(2200, last);
    let error = rollout.seal(&GATEWAY).unwrap_err();
    assert!(matches!(&error, RolloutError::Tree { field, .. } if field == "turns"), "{error}");
}

#[test]
fn every_part_of_a_moved_completion_needs_its_own_receipt_and_a_signer_that_counts() {
    const OTHER: TestKey = TestKey(NodeId([8; 32]));
    let moved = |signed_at: usize, len, seed| {
        let (mut rollout, t) = (episode(), timeline());
        let sign = |signer: TestKey, at: usize, seed| {
            let sampled = Sampled {
                model: &rollout.model,
                prompt: &t.tokens[..at],
                tokens: &t.tokens[at..=at],
                logprobs: &t.behaviour_logprobs[at..=at],
                versions: &t.policy_versions[at..=at],
                images: &[],
            };
            Receipt::new(&signer, rollout.episode, Draw { seed, temperature: 1.0, ..Draw::default() }, &sampled)
        };
        let earlier = vec![starling_protocol::rollout::SignedPart { len, receipt: sign(OTHER, signed_at, seed) }];
        rollout.turns[0].receipt = Some(TurnReceipt { unreceipted_len: 0, earlier, receipt: sign(SERVER, 3, 7) });
        rollout.seal(&GATEWAY).and_then(|sealed| verify_rollout(sealed.id, &sealed.bytes, &GATEWAY))
    };
    let (honest, level) =
        (moved(2, 1, 7).unwrap(), |node| if node == OTHER.0 { Level::Stranger } else { Level::Invited });
    assert_eq!([Strangers::Checked, Strangers::Off].map(|rule| rule.vouch(&honest, level).is_ok()), [true, false]);
    assert!(matches!(moved(1, 1, 7), Err(RolloutError::BadReceipt { .. })));
    for wrong in [moved(2, u32::MAX, 7), moved(2, 1, 8)] {
        assert!(wrong.unwrap_err().to_string().contains("turns[0].receipt.earlier"));
    }
}
