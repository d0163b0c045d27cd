//! State that a change of leader keeps, and the reasons for which leadership moves: optimizer moments, computed steps,
//! drains, better devices.

mod devices;
mod engines;
mod on_demand;
mod quiet;
mod stalls;
mod weights;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use starling_checkpoint::lora::{MergePrecision, merge_files};
use starling_checkpoint::{Architecture, LlamaConfig};
use starling_compute::{
    Compute, ComputeError, Engine, EngineError, GenerateRequest, ModelSize, ModelWeights, Saved, StepInput, StepReport,
    StepTrainer, Stepped, TokenSink, TrainerConfig, TrainerStart, TrainingMemory,
};
use starling_core::maintenance::MaintenanceConfig;
use starling_core::runtime::spawn;
use starling_engine::{Device, Trainer, Weights};
use starling_protocol::assignment::Assignment;
use starling_protocol::control::{ControlEntry, JobEnd, ModelState};
use starling_protocol::job::{JobSpec, TrainerSpec, WeightDtype};
use starling_protocol::lora::{LoraSpec, LoraTarget};
use starling_protocol::manifest::{Content, Layout, Manifest};
use starling_protocol::record::{Fitness, NodeRecord, Pause, Role};
use starling_protocol::rollout::{Draw, FinishReason, Receipt, Rollout, Sampled, Timeline, Turn, TurnReceipt};
use starling_protocol::wire::{AgentCode, Ask, JobAsk, LeaderReply};
use starling_protocol::{Hash, JobId, NodeId, PolicyVersion, RolloutId, Timestamp};
use starling_storage::blobs::{has_blob, is_held, missing_chunks};
use starling_storage::files::FilesWriter;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::common::{TestKey, id, job_spec, model, put_weights};
use crate::holders::{JOB, World};
use devices::{Bounded, SlowToFree, device, failing_device, real_device, small_device};

const SECOND: Duration = Duration::from_secs(1);
const SECOND_JOB: JobId = JobId([8; 16]);

fn tiny() -> LlamaConfig {
    LlamaConfig {
        architecture: Architecture::Llama,
        rope_scaling: None,
        vocab_size: 16,
        hidden_size: 8,
        intermediate_size: 16,
        num_hidden_layers: 1,
        num_attention_heads: 2,
        num_key_value_heads: 1,
        head_dim: 4,
        rms_norm_eps: 1e-5,
        rope_theta: 10_000.0,
        max_position_embeddings: 64,
        tie_word_embeddings: true,
        bos_token_id: None,
        eos_token_ids: Vec::new(),
    }
}

/// Servers with these devices and a client, who know each other and have a model with a job.
async fn world(devices: Vec<Arc<dyn Compute>>, moments_every: u64, config: MaintenanceConfig) -> World {
    world_that_trains(TrainerSpec::default(), devices, moments_every, config).await
}

async fn world_that_trains(
    trainer: TrainerSpec,
    devices: Vec<Arc<dyn Compute>>,
    moments_every: u64,
    config: MaintenanceConfig,
) -> World {
    world_in(Layout::Files, trainer, devices, moments_every, config).await
}

async fn world_in(
    layout: Layout,
    trainer: TrainerSpec,
    devices: Vec<Arc<dyn Compute>>,
    moments_every: u64,
    config: MaintenanceConfig,
) -> World {
    let mut world = World::new();
    world.config = config;
    for (n, device) in (1..).zip(devices) {
        world.start_with(id(n), Role::Server, device).await;
    }
    world.start(id(99), Role::Client).await;
    world.settle().await;
    let creator = world.core(id(1));
    let weights = Weights::random(&tiny(), &Device::Cpu, 7).unwrap().to_safetensors().unwrap();
    let files = BTreeMap::from([("config.json".to_owned(), tiny().to_json().into_bytes())]);
    let weights = world.as_node(id(1), put_weights(&creator, &weights, layout)).await;
    world.as_node(id(1), creator.create_model(&model(), weights, files)).await.unwrap();
    let lines = b"{\"id\":\"a\"}\n{\"id\":\"b\"}\n".to_vec();
    let train = world.as_node(id(1), creator.blobs().put(lines)).await.unwrap();
    world.as_node(id(1), creator.place_on_second(&model(), train.hash, vec![train.clone()])).await.unwrap();
    let spec = JobSpec { seed: 1, optimizer_state_every: moments_every, trainer, ..job_spec(train) };
    let entry = ControlEntry::JobSubmitted { job: JOB, spec: Box::new(spec), at: Timestamp(1) };
    world
        .until("the model is known", 20 * SECOND, |w| leader(w).is_some() && creator.models().get(&model()).is_some())
        .await;
    world.as_node(id(1), world.core(id(1)).models().propose(&model(), entry)).await.unwrap();
    world
}

fn servers(w: &World) -> Vec<NodeId> {
    (1..=9).map(id).filter(|n| w.is_running(*n)).collect()
}

fn leader(w: &World) -> Option<NodeId> {
    let leads = |n: &NodeId| w.core(*n).groups().leadership(&model()).is_some_and(|v| v.get().is_self);
    servers(w).into_iter().find(leads)
}

fn state(w: &World, node: NodeId) -> Arc<ModelState> {
    w.core(node).groups().state(&model()).unwrap().get()
}

/// The record of `assignment`; its id is above `above`, so that the order of a batch does not depend on chance.
fn seal(assignment: &Assignment, reward: f32, above: RolloutId) -> starling_protocol::rollout::SealedRollout {
    seal_with_first_token(1, assignment, reward, above)
}

fn seal_with_first_token(
    first: u32,
    assignment: &Assignment,
    reward: f32,
    above: RolloutId,
) -> starling_protocol::rollout::SealedRollout {
    let (key, version) = (TestKey(id(99)), assignment.policy_version);
    let step = u32::try_from(version.0 % 8).unwrap();
    let timeline = Timeline {
        tokens: vec![first, 2, 3 + step, 4 + u32::from(reward > 0.5)],
        loss_mask: vec![false, false, true, true],
        behaviour_logprobs: vec![0.0, 0.0, -2.5, -2.5],
        policy_versions: vec![PolicyVersion(0), PolicyVersion(0), version, version],
        images: Vec::new(),
    };
    let (t, model) = (&timeline, model());
    let sampled = Sampled {
        model: &model,
        prompt: &t.tokens[..2],
        tokens: &t.tokens[2..],
        logprobs: &t.behaviour_logprobs[2..],
        versions: &t.policy_versions[2..],
        images: &[],
    };
    let receipt = Receipt::new(&key, assignment.episode, Draw::default(), &sampled);
    let receipt = TurnReceipt { unreceipted_len: 0, earlier: Vec::new(), receipt };
    let turn = Turn {
        grammar: None,
        timeline: 0,
        prompt_len: 2,
        completion_len: 2,
        finish: FinishReason::Length,
        temperature: 1.0,
        duration_ms: 1,
        receipt: Some(receipt),
        fork_cause: None,
        agent: "main".into(),
    };
    let mut rollout = Rollout::begin(assignment, id(99), "test".into(), Timestamp(1));
    (rollout.timelines, rollout.turns, rollout.reward, rollout.ended) =
        (vec![timeline].into(), vec![turn], reward.into(), Timestamp(2));
    let mut sealed = (0..u16::MAX).map(|nonce| {
        rollout.metrics.insert("nonce".to_owned(), f32::from(nonce));
        rollout.clone().seal(&key).unwrap()
    });
    sealed.find(|s| s.id > above && s.id.0[0] < 240).unwrap()
}

/// Stops the running job and submits it again with another trainer.
async fn replace_job(w: &World, trainer: TrainerSpec, job: JobId) {
    let running = state(w, id(1)).running_job().unwrap().clone();
    let propose = async |entry| {
        w.as_node(id(1), w.core(id(1)).models().propose(&model(), entry)).await.unwrap();
    };
    propose(ControlEntry::JobEnded { job: running.job, end: JobEnd::Stopped, by: None }).await;
    let spec = Box::new(JobSpec { trainer, ..running.spec });
    propose(ControlEntry::JobSubmitted { job, spec, at: Timestamp(2) }).await;
    // The model's leader checks once a second which job runs.
    sleep(2 * SECOND).await;
}

fn lora() -> TrainerSpec {
    let lora = Some(LoraSpec { rank: 2, alpha: 4.0, targets: LoraTarget::ALL.to_vec() });
    TrainerSpec { lora, ..TrainerSpec::default() }
}

/// Leases `count` episodes as the client.
async fn lease(w: &World, count: usize) -> Vec<Assignment> {
    let client = w.core(id(99));
    let mut given: Vec<Assignment> = Vec::new();
    for _ in 0..600 {
        let want = u32::try_from(count - given.len()).unwrap();
        let claim = JobAsk::Claim {
            want,
            ahead: 0,
            block: Vec::new(),
            running: Vec::new(),
            code: AgentCode::Own,
            time_limit_s: None,
        };
        if let Ok(LeaderReply::Assigned { assignments, .. }) =
            w.as_node(id(99), client.ask_leader(&model(), Ask::Job(claim))).await
        {
            given.extend(assignments);
        }
        if given.len() == count {
            break;
        }
        sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(given.len(), count, "no episodes within a minute");
    given
}

/// Runs one group's two episodes, one rewarded, as the client, until all servers know of the step that consumed them;
/// returns one of their rollouts.
async fn run_group(w: &World) -> RolloutId {
    let (client, given) = (w.core(id(99)), lease(w, 2).await);
    let mut last = Hash([0; 32]);
    for (assignment, reward) in given.iter().zip([0.0, 1.0]) {
        let sealed = seal(assignment, reward, last);
        last = sealed.id;
        w.as_node(id(99), client.rollouts().replicate(&model(), assignment.job, sealed, 2)).await.unwrap();
    }
    // A server that is no member yet has no state.
    let consumed = |w: &World, n: NodeId| {
        let state = w.core(n).groups().state(&model());
        state.is_none_or(|s| s.get().consumed.contains_key(&last))
    };
    w.until("trained on", 60 * SECOND, |w| servers(w).iter().all(|n| consumed(w, *n))).await;
    last
}

/// Weights of versions 1 to 4; the leader dies for good after version 2 if it is to.
async fn train(trainer: TrainerSpec, moments_every: u64, interrupted: bool) -> Vec<Hash> {
    let devices = (1..=3).map(real_device).collect();
    let mut w = world_that_trains(trainer, devices, moments_every, MaintenanceConfig::default()).await;
    let mut weights = Vec::new();
    for step in 1..=4 {
        if interrupted && step == 3 {
            let old = leader(&w).unwrap();
            w.kill(old);
            w.until("another leads", 20 * SECOND, |w| leader(w).is_some()).await;
        }
        run_group(&w).await;
        let now = state(&w, servers(&w)[0]);
        assert_eq!(now.version, PolicyVersion(step));
        weights.push(now.weights.as_ref().unwrap().hash);
        // The optimizer's state follows its step.
        let kept = |w: &World, n: NodeId| {
            state(w, n).optimizer_state.as_ref().is_some_and(|(version, _)| *version == PolicyVersion(step))
        };
        if moments_every == 1 {
            w.until("it is kept", 10 * SECOND, |w| servers(w).iter().all(|n| kept(w, *n))).await;
        }
    }
    weights
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_goes_on_with_the_moments_of_the_old_one_bit_by_bit() {
    let train = |every, interrupted| train(TrainerSpec::default(), every, interrupted);
    let whole = train(1, false).await;
    assert_eq!(train(1, true).await, whole, "as if nothing had happened");
    // Without the moments the first steps are the same and the later ones differ.
    let without = train(0, true).await;
    assert_eq!(without[..2], whole[..2]);
    assert_ne!(without[2], whole[2]);
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_goes_on_with_the_adapters_of_the_old_one_bit_by_bit() {
    let whole = train(lora(), 1, false).await;
    assert_eq!(train(lora(), 1, true).await, whole, "as if nothing had happened");
    assert_ne!(train(TrainerSpec::default(), 1, false).await[0], whole[0]);
}

#[tokio::test(start_paused = true)]
async fn a_job_after_adapters_hands_out_episodes_while_its_trainer_loads() {
    let devices = (1..=3).map(|n| Arc::new(SlowToFree(real_device(n))) as Arc<dyn Compute>).collect();
    let w = world_that_trains(lora(), devices, 1, MaintenanceConfig::default()).await;
    run_group(&w).await;
    replace_job(&w, lora(), JobId([9; 16])).await;
    let leads = w.core(leader(&w).unwrap()).leader(&model()).unwrap();
    let doing = leads.activity().doing;
    assert!(doing.starts_with("collecting") && doing.contains("the trainer is loading"), "{doing}");
    // The batch is complete long before the trainer is there, and waits for it.
    run_group(&w).await;
    assert_eq!(state(&w, id(1)).version, PolicyVersion(2));
    assert!(!leads.activity().doing.contains("loading"), "{}", leads.activity().doing);
}

#[tokio::test(start_paused = true)]
async fn a_deposed_leaders_step_is_discarded_and_its_rollouts_train_again() {
    let config = MaintenanceConfig { orphans_kept: 20 * SECOND, ..MaintenanceConfig::default() };
    let w = world((1..=3).map(|n| device(n, 3 * SECOND)).collect(), 1, config).await;
    run_group(&w).await;
    let old = leader(&w).unwrap();
    // The weights that the next batch will give, as `FakeTrainer` computes them.
    let weights = state(&w, old).weights.clone().unwrap();
    let base = w.as_node(old, w.core(old).blobs().open(&weights, &[])).await.unwrap().first().to_vec();
    let discarded = Hash::of(&Hash::of(&[&old.0[..], &base[..]].concat()).0.repeat(64));
    let kept = |w: &World| w.stores.values().any(|s| has_blob(&**s, discarded).unwrap());
    // The leader is cut off while it trains, a moment before its step is done.
    let cut = async {
        sleep(Duration::from_millis(2500)).await;
        w.network.isolate(old);
        w.until("its step is computed", 2 * SECOND, kept).await;
        sleep(30 * SECOND).await;
        w.network.heal_all();
    };
    let (rollout, ()) = tokio::join!(run_group(&w), cut);
    let new = state(&w, old);
    assert_eq!(new.version, PolicyVersion(2));
    assert_ne!(new.version_term, state_term(&w, 1), "another leader's step");
    assert_eq!(new.consumed.get(&rollout), Some(PolicyVersion(2)), "the rollouts were trained on after all");
    let files = w.as_node(old, w.core(old).blobs().open(new.weights.as_ref().unwrap(), &servers(&w))).await.unwrap();
    assert_ne!(Hash::of(files.first()), discarded);
    w.until("its chunks are collected", 120 * SECOND, |w| !kept(w)).await;
}

/// The term that committed `version`, by the first server's own record.
fn state_term(w: &World, version: u64) -> starling_protocol::Term {
    let store = &*w.stores[&servers(w)[0]];
    starling_storage::steps::step(store, &model(), PolicyVersion(version)).unwrap().unwrap().term
}

fn seated(w: &World, node: NodeId) -> bool {
    leader(w).is_some_and(|l| w.core(l).groups().voters(&model()).contains(&node))
}

#[tokio::test(start_paused = true)]
async fn a_draining_leader_commits_its_step_hands_over_and_leaves_its_seat() {
    let w = world((1..=4).map(|n| device(n, 5 * SECOND)).collect(), 1, MaintenanceConfig::default()).await;
    w.until("three vote and one learns", 60 * SECOND, |w| {
        leader(w).is_some_and(|l| w.core(l).groups().voters(&model()).len() == 3)
    })
    .await;
    let old = leader(&w).unwrap();
    let drain = async {
        sleep(2 * SECOND).await; // the step takes 5 s
        w.as_node(old, async { w.core(old).drain() }).await.unwrap();
        sleep(SECOND).await;
        assert_eq!(leader(&w), Some(old), "it still trains");
        let report = w.core(old).drain_report(Vec::new());
        assert!(!report.done && report.waits.iter().any(|s| s.contains("another voter to lead")), "{report:?}");
    };
    tokio::join!(run_group(&w), drain);
    let step = starling_storage::steps::step(&*w.stores[&old], &model(), PolicyVersion(1)).unwrap().unwrap();
    assert!(step.holders.contains(&old), "its step counts: {:?}", step.holders);
    w.until("another leads", 10 * SECOND, |w| leader(w).is_some_and(|l| l != old)).await;
    w.until("its seat is another's", 60 * SECOND, |w| leader(w).is_some() && !seated(w, old)).await;
    assert_eq!(w.core(leader(&w).unwrap()).groups().voters(&model()).len(), 3);
    w.until("drained", 60 * SECOND, |w| w.core(old).drain_report(Vec::new()).done).await;
    assert!(w.core(old).drain_report(Vec::new()).votes_in.is_empty());
    run_group(&w).await;
}

/// Has `node` give no compute, or give it again.
async fn pause(w: &World, node: NodeId, begins: bool) {
    let pause = begins.then_some(Pause { since: Timestamp(7), until: None });
    w.as_node(node, async { w.core(node).pause(pause) }).await;
}

#[tokio::test(start_paused = true)]
async fn a_paused_leader_gives_its_step_up_at_once_and_another_trains_the_same_rollouts() {
    let w = world((1..=3).map(|n| device(n, 5 * SECOND)).collect(), 1, MaintenanceConfig::default()).await;
    w.until("three vote", 60 * SECOND, |w| leader(w).is_some_and(|l| w.core(l).groups().voters(&model()).len() == 3))
        .await;
    let old = leader(&w).unwrap();
    let paused = async {
        sleep(2 * SECOND).await; // the step takes 5 s
        pause(&w, old, true).await;
        w.until("its device is free", 2 * SECOND, |w| !w.core(old).computes()).await;
        w.until("another leads", 3 * SECOND, |w| leader(w).is_some_and(|l| l != old)).await;
    };
    tokio::join!(run_group(&w), paused);
    let reported = w.core(id(99)).membership().record(old).unwrap();
    assert_eq!((reported.paused.map(|p| p.since), reported.models.len()), (Some(Timestamp(7)), 0), "others know of it");
    run_group(&w).await;
    assert!(seated(&w, old) && leader(&w) != Some(old), "it votes, and does not lead");

    // With all others paused as well, the model waits and says why.
    for node in servers(&w) {
        pause(&w, node, true).await;
    }
    let doing = |w: &World, n| w.core(n).leader(&model()).unwrap().activity().doing;
    let says = |w: &World| servers(w).into_iter().any(|n| doing(w, n).contains("no other server can lead"));
    w.until("its leader says why nothing is trained", 20 * SECOND, says).await;
    for node in servers(&w) {
        pause(&w, node, false).await;
    }
    run_group(&w).await;
    let all_serve = |w: &World| servers(w).iter().all(|n| !w.core(*n).hosting().list().is_empty());
    w.until("all serve again", 10 * SECOND, all_serve).await;
}

/// Volunteers sleep at different times: the seats of a group may all belong to those who do.
#[tokio::test(start_paused = true)]
async fn a_newcomer_leads_when_all_voters_are_paused() {
    let mut w = world((1..=3).map(|n| device(n, SECOND)).collect(), 1, MaintenanceConfig::default()).await;
    run_group(&w).await;
    for node in servers(&w) {
        pause(&w, node, true).await;
    }
    w.start_with(id(4), Role::Server, device(4, SECOND)).await;
    w.until("the newcomer leads", 60 * SECOND, |w| leader(w) == Some(id(4))).await;
    run_group(&w).await;
}

#[tokio::test(start_paused = true)]
async fn leadership_moves_to_a_much_faster_device_that_joins_and_stays_there() {
    let mut w = world((1..=3).map(|n| device(n, 2 * SECOND)).collect(), 1, MaintenanceConfig::default()).await;
    run_group(&w).await;
    let fast = id(4);
    w.start_with(fast, Role::Server, device(4, SECOND / 2)).await;
    for _ in 0..20 {
        run_group(&w).await;
        sleep(3 * SECOND).await;
    }
    assert_eq!(leader(&w), Some(fast));
    let measured = Fitness::Trains { tokens_per_s: 512 };
    assert_eq!(w.core(fast).groups().fitness(&model()), measured);
    assert_eq!(w.core(id(1)).membership().record(fast).unwrap().models[0].fitness, measured);
    assert_eq!(w.core(fast).groups().voters(&model()).len(), 3, "it took a seat, and another gave one up");
    let terms = state(&w, fast).terms.len();
    for _ in 0..5 {
        run_group(&w).await;
    }
    assert_eq!((leader(&w), state(&w, fast).terms.len()), (Some(fast), terms), "and there it stays");
}

#[tokio::test(start_paused = true)]
async fn where_no_device_is_large_enough_the_leader_says_so_and_trains_what_fits() {
    let devices = (1..=3).map(small_device).collect();
    let w = world(devices, 1, MaintenanceConfig::default()).await;
    let doing =
        |w: &World| leader(w).map_or_else(String::new, |l| w.core(l).leader(&model()).unwrap().activity().doing);
    w.until("it is said", 30 * SECOND, |w| doing(w).contains("waiting for a server with more")).await;
    replace_job(&w, lora(), SECOND_JOB).await;
    run_group(&w).await;
    let measured = |w: &World, n| w.core(n).groups().fitness(&model()).tokens_per_s().is_some();
    w.until("all are measured", 60 * SECOND, |w| (1..=3).all(|n| measured(w, id(n)))).await;
}

/// Every start of a term would take up a faulty batch again.
#[tokio::test(start_paused = true)]
async fn a_batch_that_fails_twice_is_left_out_and_the_job_goes_on() {
    let failures = Arc::<AtomicU32>::default();
    let devices = (1..=2).map(|n| failing_device(n, SECOND, failures.clone())).collect();
    let w = world(devices, 1, MaintenanceConfig::default()).await;
    w.until("measured", 20 * SECOND, |w| {
        (1..=2).all(|n| w.core(id(n)).groups().fitness(&model()).tokens_per_s().is_some())
    })
    .await;
    let weights = |w: &World| state(w, id(1)).weights.clone();
    run_group(&w).await;
    let first = weights(&w);
    failures.store(1, Ordering::Relaxed);
    run_group(&w).await;
    let second = weights(&w);
    assert_ne!(second, first, "another try brought it");
    failures.store(2, Ordering::Relaxed);
    run_group(&w).await;
    assert_eq!((weights(&w), state(&w, id(1)).version), (second.clone(), PolicyVersion(3)));
    run_group(&w).await;
    assert_ne!(weights(&w), second);
}

#[tokio::test(start_paused = true)]
async fn a_trainer_that_always_fails_uses_up_one_batch_and_says_why_it_waits() {
    let failures = Arc::<AtomicU32>::default();
    let devices = vec![failing_device(1, SECOND, failures.clone()), small_device(2)];
    let w = world(devices, 1, MaintenanceConfig::default()).await;
    w.until("measured", 20 * SECOND, |w| w.core(id(1)).groups().fitness(&model()).tokens_per_s().is_some()).await;
    failures.store(u32::MAX, Ordering::Relaxed);
    run_group(&w).await;
    assert!(tokio::time::timeout(30 * SECOND, run_group(&w)).await.is_err());
    assert_eq!(state(&w, id(1)).version, PolicyVersion(1));
    let mut message = BTreeSet::new();
    for _ in 0..50 {
        message.insert(w.core(id(1)).leader(&model()).unwrap().activity().doing);
        sleep(Duration::from_millis(100)).await;
    }
    assert!(message.iter().any(|s| s.contains("the trainer fails: step: it is broken")), "{message:?}");
}

#[tokio::test(start_paused = true)]
async fn a_device_that_is_too_small_votes_and_does_not_lead() {
    let mut devices: Vec<_> = (1..=2).map(|n| device(n, SECOND)).collect();
    devices.push(small_device(3));
    let mut w = world(devices, 1, MaintenanceConfig::default()).await;
    w.until("it knows", 20 * SECOND, |w| w.core(id(3)).groups().fitness(&model()) == Fitness::TooSmall).await;
    w.until("one of the others leads", 20 * SECOND, |w| leader(w).is_some_and(|l| l != id(3))).await;
    for _ in 0..3 {
        run_group(&w).await;
        let old = leader(&w).unwrap();
        assert_ne!(old, id(3));
        w.kill(old);
        w.until("the other one leads", 30 * SECOND, |w| leader(w).is_some()).await;
        assert_ne!(leader(&w), Some(id(3)));
        w.start_with(old, Role::Server, device(old.0[0], SECOND)).await;
        w.settle().await;
    }
    assert!(w.core(leader(&w).unwrap()).groups().voters(&model()).contains(&id(3)));
}

#[tokio::test(start_paused = true)]
async fn a_token_beyond_the_vocabulary_costs_its_rollout_and_not_the_step() {
    let w = world(vec![real_device(1), real_device(2)], 1, MaintenanceConfig::default()).await;
    let first = state(&w, id(1)).weights.clone();
    let assignment = lease(&w, 1).await.remove(0);
    let sealed = seal_with_first_token(16, &assignment, 1.0, Hash([0; 32]));
    w.as_node(id(99), w.core(id(99)).rollouts().replicate(&model(), JOB, sealed, 2)).await.unwrap();
    let invalid = |w: &World| Some(w.core(leader(w)?).leader(&model())?.ledger_counts()?.invalid);
    w.until("it is refused", 20 * SECOND, |w| invalid(w) == Some(1)).await;
    run_group(&w).await;
    let now = state(&w, id(1));
    assert!(now.version == PolicyVersion(1) && now.consumed.len() == 2 && now.weights != first);
}
