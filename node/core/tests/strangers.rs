//! What strangers may do with copies, answers and episodes, and what they are refused by name.

use crate::client::compute;
#[allow(dead_code, reason = "each test uses a part")]
use crate::common::create_model;

use crate::common::{TestKey, id, job_spec, model};
use crate::holders::{JOB, World, seal};
use compute::{Control, FakeCompute};
use starling_compute::Compute;
use starling_core::client::{Claimed, Client, ClientConfig, CompletionEvent, GenerationError};
use starling_protocol::assignment::{Assignment, Purpose};
use starling_protocol::codec::{decode, encode};
use starling_protocol::control::{ControlEntry, JobEnd};
use starling_protocol::job::{EvaluateSpec, JobSpec, Sampling};
use starling_protocol::manifest::Manifest;
use starling_protocol::penalties::Penalties;
use starling_protocol::record::Role;
use starling_protocol::rollout::{OUTPUT_LEN_BYTES_MAX, ROLLOUT_LEN_BYTES_MAX, Rollout, SealedRollout, Timeline};
use starling_protocol::roster::Strangers;
use starling_protocol::signed::{Domain, Signature};
use starling_protocol::volunteers::Fault;
use starling_protocol::wire::{BlobCall, BlobReply, CALL_LEN_BYTES_MAX, Generate, RolloutCall, RolloutReply, Service};
use starling_protocol::{EpisodeId, JobId, PolicyVersion, RolloutId, Timestamp};
use starling_storage::consumed::mark_consumed;
use starling_storage::{Batch, Durability, Store};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
/// Neither invited nor believed.
pub(crate) const STRANGER: u8 = 50;

/// Two invited holders, a stranger that says it is one too, and an invited gateway.
async fn world_with_a_stranger(role: Role) -> World {
    let mut world = World::new();
    for n in [1, 2] {
        world.start(id(n), role).await;
    }
    world.start_stranger(id(STRANGER), role, Arc::new(FakeCompute::default())).await;
    world.start(id(99), Role::Client).await;
    world.settle().await;
    // Until then a node that knows nobody may have come just now.
    sleep(5 * SECOND).await;
    world
}

/// Asks node 1 as `from` would, whatever its own program thinks of it.
async fn asks_for_rollouts(world: &World, from: u8, call: &RolloutCall) -> RolloutReply {
    let transport = world.core(id(from)).transport().clone();
    let reply = transport.call(id(1), Service::Rollouts, encode(call).into(), SECOND);
    decode("reply", &world.as_node(id(from), reply).await.unwrap(), CALL_LEN_BYTES_MAX).unwrap()
}

/// What node 1 refused the stranger, with the reasons.
fn refused(world: &World) -> BTreeMap<String, String> {
    let refusals = world.core(id(1)).authorization().refusals();
    assert!(refusals.iter().all(|r| r.from == id(STRANGER)), "{refusals:?}");
    refusals.into_iter().map(|r| (r.what, r.why)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_strangers_copies_do_not_count() {
    let mut world = world_with_a_stranger(Role::Witness).await;
    let ids = world.acknowledge(0..100).await;
    assert!(ids.iter().all(|r| world.holders_of(*r) == [id(1), id(2)]));
    world.kill(id(2));
    sleep(world.config.grace + 60 * SECOND).await;
    assert!(ids.iter().all(|r| world.holders_of(*r) == [id(1)]), "nobody relies on the stranger");
    world.start(id(3), Role::Witness).await;
    world.until("an invited one takes them", 60 * SECOND, |w| w.fewest_copies(&ids) == 2).await;
    assert_eq!(refused(&world), BTreeMap::new(), "the stranger's own program knows its place");
}

/// The stranger's rollout of an episode that `leader` leased to it, different for each `n`.
fn leased(episode: u8, n: u32, leader: u8, bytes: usize) -> SealedRollout {
    let mut rollout: Rollout = starling_protocol::rollout::read_rollout(&seal(n, TestKey(id(STRANGER))).bytes).unwrap();
    (rollout.turns, rollout.timelines) = Default::default();
    rollout.episode = EpisodeId([episode; 16]);
    let tokens = vec![n; bytes / 10];
    rollout.timelines.push(Timeline {
        loss_mask: vec![false; tokens.len()],
        behaviour_logprobs: vec![0.0; tokens.len()],
        policy_versions: vec![PolicyVersion(0); tokens.len()],
        tokens,
        images: Vec::new(),
    });
    let lease = starling_protocol::assignment::Lease {
        job: rollout.job,
        model: &rollout.model,
        episode: rollout.episode,
        group: rollout.group,
        task: &rollout.task,
        purpose: rollout.purpose,
        term: rollout.lease_term,
        seed: rollout.lease_seed,
        holder: rollout.gateway,
    };
    rollout.lease = Some(Signature::new(&TestKey(id(leader)), Domain::Lease, &lease.body()));
    rollout.output = "x".repeat(OUTPUT_LEN_BYTES_MAX.min(bytes / 10));
    rollout.seal(&TestKey(id(STRANGER))).unwrap()
}

fn put(sealed: &[&SealedRollout]) -> RolloutCall {
    RolloutCall::Put(sealed.iter().map(|s| s.bytes.clone().into()).collect())
}

#[tokio::test(start_paused = true)]
async fn a_stranger_stores_only_what_it_ran_under_a_lease_and_only_so_much() {
    let world = world_with_a_stranger(Role::Witness).await;
    let asks = async |sealed: &[&SealedRollout]| asks_for_rollouts(&world, STRANGER, &put(sealed)).await;
    let why = |reply: RolloutReply| if let RolloutReply::Refused(why) = reply { why } else { panic!("{reply:?}") };

    let others = seal(1, TestKey(id(99)));
    assert!(why(asks(&[&others]).await).contains("a stranger stores its own episodes alone"));
    let unleased = seal(2, TestKey(id(STRANGER)));
    assert!(why(asks(&[&unleased]).await).contains("that a leader leased to it"));
    let self_leased = leased(1, 0, STRANGER, 100);
    assert!(why(asks(&[&self_leased]).await).contains("is not invited"));

    let (good, again) = (leased(1, 1, 2, 3 << 20), leased(1, 2, 2, 3 << 20));
    assert_eq!(asks(&[&good, &unleased]).await, RolloutReply::Stored(vec![good.id]), "the good one counts");
    assert_eq!(asks(&[&good]).await, RolloutReply::Stored(vec![good.id]), "a repeated put takes nothing more");
    assert!(good.bytes.len() + again.bytes.len() > ROLLOUT_LEN_BYTES_MAX, "the test is about something");
    assert!(why(asks(&[&again]).await).contains("4 MiB"));
    let next = leased(2, 2, 2, 3 << 20);
    assert_eq!(asks(&[&next]).await, RolloutReply::Stored(vec![next.id]), "another episode has a share of its own");

    let refused = refused(&world);
    assert_eq!(refused.keys().collect::<Vec<_>>(), ["store this rollout"]);
    assert!(refused["store this rollout"].contains("starling ticket"), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn a_stranger_reads_its_own_rollouts_alone_and_has_nobody_hold_anything() {
    let world = world_with_a_stranger(Role::Witness).await;
    let others = world.acknowledge(0..3).await;
    let own = leased(1, 1, 2, 100);
    asks_for_rollouts(&world, STRANGER, &put(&[&own])).await;

    let all: Vec<RolloutId> = others.iter().copied().chain([own.id]).collect();
    let reply = asks_for_rollouts(&world, STRANGER, &RolloutCall::Get(all.clone())).await;
    assert_eq!(reply, RolloutReply::Bodies(vec![own.bytes.into()]));
    for call in [RolloutCall::Have(all.clone()), RolloutCall::List { job: JOB, after: None, limit: 9, only: None }] {
        assert!(matches!(asks_for_rollouts(&world, STRANGER, &call).await, RolloutReply::Refused(_)), "{call:?}");
        assert!(!matches!(asks_for_rollouts(&world, 99, &call).await, RolloutReply::Refused(_)), "{call:?}");
    }

    let hold = |from: u8| {
        let (core, manifest) = (world.core(id(from)), Manifest::of(&[from]));
        let call = BlobCall::Hold { manifests: vec![manifest], from: id(from), delta: None };
        let world = &world;
        async move {
            world.as_node(id(from), core.blobs().put(vec![from])).await.unwrap();
            let reply = core.transport().call(id(1), Service::Blobs, encode(&call).into(), 5 * SECOND);
            decode::<BlobReply>("reply", &world.as_node(id(from), reply).await.unwrap(), CALL_LEN_BYTES_MAX).unwrap()
        }
    };
    assert!(matches!(hold(STRANGER).await, BlobReply::Refused(why) if why.contains("only invited nodes may")));
    assert_eq!(hold(2).await, BlobReply::Held);
    let tried = ["ask which rollouts are here", "have others hold weights and files", "read rollouts of others"];
    assert_eq!(refused(&world).into_keys().collect::<Vec<_>>(), tried);
}

/// Invited servers 1 to 3 and the stranger, a server too, with a model and a job that takes strangers' work or not.
pub(crate) struct Training {
    pub(crate) world: World,
    pub(crate) controls: BTreeMap<u8, Arc<Control>>,
}

impl Training {
    pub(crate) async fn start(strangers: Strangers, stranger: Role) -> Self {
        let mut world = World::new();
        let mut controls = BTreeMap::new();
        for (n, role) in [(1, Role::Server), (2, Role::Server), (3, Role::Server), (STRANGER, stranger)] {
            let control: Arc<Control> = Arc::default();
            let device: Arc<dyn Compute> = Arc::new(FakeCompute(control.clone()));
            match n {
                STRANGER => world.start_stranger(id(n), role, device).await,
                _ => world.start_with(id(n), role, device).await,
            }
            controls.insert(n, control);
        }
        world.start(id(99), Role::Client).await;
        world.settle().await;
        let creator = world.core(id(1));
        let files = [("config.json", "{}"), ("tokenizer.json", compute::TOKENIZER)];
        let files = files.map(|(name, text)| (name.to_owned(), text.as_bytes().to_vec())).into();
        world.as_node(id(1), create_model(&creator, &model(), b"weights".to_vec(), files)).await.unwrap();
        let lines = b"{\"id\":\"a\"}\n{\"id\":\"b\"}\n".to_vec();
        let train = world.as_node(id(1), creator.blobs().put(lines.clone())).await.unwrap();
        for n in 2..=3 {
            world.as_node(id(n), world.core(id(n)).blobs().put(lines.clone())).await.unwrap();
        }
        let sampling = Sampling { max_tokens: 4, ..Sampling::default() };
        let spec = JobSpec { strangers, sampling, groups_per_step: 8, optimizer_state_every: 0, ..job_spec(train) };
        let training = Self { world, controls };
        let serves = |w: &World, n: u8| w.core(id(n)).models().servers_of(&model()).len() >= 3;
        training.world.until("it is served", 60 * SECOND, |w| serves(w, 99) && serves(w, STRANGER)).await;
        training.propose(ControlEntry::JobSubmitted { job: JOB, spec: Box::new(spec), at: Timestamp(1) }).await;
        let knows = |w: &World, n: u8| {
            w.core(id(n)).models().get(&model()).is_some_and(|a| a.running_job.is_some() && a.leader.is_some())
        };
        training.world.until("the job is known", 60 * SECOND, |w| knows(w, 99) && knows(w, STRANGER)).await;
        training
    }

    pub(crate) async fn propose(&self, entry: ControlEntry) {
        let core = self.world.core(id(1));
        self.world.as_node(id(1), core.models().propose(&model(), entry)).await.unwrap();
    }

    pub(crate) fn client(&self, n: u8) -> Client {
        Client::new(self.world.core(id(n)), ClientConfig::default())
    }

    /// Claims `want` episodes until there is an answer of the open job.
    pub(crate) async fn claim(&self, client: &Client, want: usize) -> Claimed {
        loop {
            let claimed = self.world.as_node(client.core().node(), client.claim(&[], want, &[])).await;
            if !claimed.wait.as_ref().is_some_and(|wait| wait.contains("catches up")) {
                return claimed;
            }
            sleep(SECOND / 10).await;
        }
    }

    /// The tokens of an answer from the mesh.
    async fn answer(&self, client: &Client, request: Generate) -> Result<usize, GenerationError> {
        let work = async {
            let (mut generation, mut tokens) = (client.generate(request).await?, 0);
            while let Some(event) = generation.next().await {
                if let CompletionEvent::Tokens(frames) = event? {
                    tokens += frames.len();
                }
            }
            Ok(tokens)
        };
        self.world.as_node(client.core().node(), work).await
    }

    fn begun(&self, n: u8) -> usize {
        self.controls[&n].begun.load(Ordering::Relaxed)
    }

    /// What the invited servers refused the stranger.
    fn refusals(&self) -> Vec<String> {
        let of = |n: u8| self.world.core(id(n)).authorization().refusals();
        let mut all: Vec<_> = (1..=3).flat_map(of).inspect(|r| assert_eq!(r.from, id(STRANGER))).collect();
        all.sort_by(|a, b| a.what.cmp(&b.what));
        all.dedup_by(|a, b| a.what == b.what);
        all.into_iter().map(|r| r.what).collect()
    }
}

pub(crate) fn request(episode: Option<&Assignment>, call: u32, max_tokens: u32) -> Generate {
    Generate {
        model: model(),
        prompt: vec![7, 8, 9],
        temperature: 1.0,
        top_p: 1.0,
        top_k: 0,
        min_p: 0.0,
        penalties: Penalties::default(),
        logit_bias: Vec::new(),
        grammar: None,
        seed: 1,
        drawn: 0,
        max_tokens,
        stop_token_ids: Vec::new(),
        top_logprobs: 0,
        episode: episode.map_or_else(EpisodeId::default, |a| a.episode),
        call,
        lease: episode.and_then(Assignment::signed_lease).map(Box::new),
        oldest_version: Default::default(),
        can_move: false,
        priority: 0,
        is_buffered: false,
        images: Vec::new(),
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_that_takes_nothing_from_strangers_gives_them_neither_episodes_nor_answers() {
    let training = Training::start(Strangers::Off, Role::Client).await;
    let client = training.client(STRANGER);
    let claimed = training.claim(&client, 1).await;
    assert!(claimed.assignments.is_empty());
    assert!(claimed.wait.unwrap().contains("starling ticket"));
    let got = training.answer(&client, request(None, 0, 4)).await;
    assert!(matches!(&got, Err(GenerationError::Refused(why)) if why.contains("starling ticket")), "{got:?}");
    let scores = training.world.as_node(id(STRANGER), client.score(&model(), &[1, 2], 1)).await;
    assert!(matches!(&scores, Err(GenerationError::Refused(why)) if why.contains("starling ticket")), "{scores:?}");
    assert_eq!(training.refusals(), ["ask tiny for completions", "have tiny score texts"]);
    assert_eq!(training.answer(&training.client(99), request(None, 0, 4)).await, Ok(4), "others are served as before");
}

#[tokio::test(start_paused = true)]
async fn a_trusted_stranger_gets_a_few_episodes_and_answers_for_these_alone() {
    let training = Training::start(Strangers::Trusted, Role::Client).await;
    let client = training.client(STRANGER);
    let claimed = training.claim(&client, 20).await;
    assert_eq!(claimed.assignments.len(), 8);
    assert!(claimed.wait.unwrap().contains("at most 8 episodes"));
    assert_eq!(training.claim(&training.client(99), 12).await.assignments.len(), 12);

    let leased = &claimed.assignments[0];
    assert_eq!(training.answer(&client, request(Some(leased), 0, 4)).await, Ok(4));
    assert_eq!(training.answer(&client, request(Some(leased), 1, 100)).await, Ok(8), "twice the job's longest");
    assert_eq!(training.refusals(), [""; 0]);
    let other = request(Some(leased), 2, 4);
    let other = Generate { episode: EpisodeId([9; 16]), ..other };
    for unleased in [request(None, 0, 4), other] {
        let got = training.answer(&client, unleased).await;
        assert!(matches!(&got, Err(GenerationError::Refused(why)) if why.contains("that it leased")), "{got:?}");
    }
    // A lease is its holder's.
    let thief = training.client(99);
    assert_eq!(training.answer(&thief, request(Some(leased), 3, 4)).await, Ok(4), "who is invited needs none");
    assert_eq!(training.refusals(), ["ask tiny for completions"]);
}

#[tokio::test(start_paused = true)]
async fn a_server_works_on_four_answers_of_a_stranger_at_a_time() {
    let training = Training::start(Strangers::Trusted, Role::Client).await;
    let client = training.client(STRANGER);
    let leased = training.claim(&client, 1).await.assignments.remove(0);
    training.controls.values().for_each(|control| control.silent.store(true, Ordering::Relaxed));
    let asked = (0..20).map(|call| training.answer(&client, request(Some(&leased), call, 4)));
    let all = timeout(SECOND, futures::future::join_all(asked)).await;
    assert!(all.is_err(), "the servers are silent");
    assert_eq!([1, 2, 3].map(|n| training.begun(n)), [4, 4, 4]);
    training.controls.values().for_each(|control| control.silent.store(false, Ordering::Relaxed));
    assert_eq!(training.answer(&client, request(Some(&leased), 21, 4)).await, Ok(4), "the places are free again");
}

#[tokio::test(start_paused = true)]
async fn strangers_servers_answer_only_while_a_job_trusts_them() {
    let training = Training::start(Strangers::Trusted, Role::Server).await;
    let serving = |w: &World| w.core(id(99)).models().servers_of(&model()).contains(&id(STRANGER));
    training.world.until("the stranger serves", 60 * SECOND, serving).await;
    let trusting =
        Client::new(training.world.core(id(99)), ClientConfig { trusts_strangers: true, ..ClientConfig::default() });
    let (careful, sandboxing) = (training.client(99), training.client(99));
    // Whether the stranger generates some of eight completions.
    let is_asked = async |client: &Client, episode: Option<&Assignment>| {
        let before = training.begun(STRANGER);
        let asked = (0..8).map(|call| training.answer(client, request(episode, call, 4)));
        assert!(futures::future::join_all(asked).await.iter().all(|got| *got == Ok(4)));
        training.begun(STRANGER) > before
    };
    let episode = training.claim(&trusting, 1).await.assignments.remove(0);
    assert!(is_asked(&trusting, Some(&episode)).await, "the job trusts it");
    assert!(!is_asked(&trusting, None).await, "an application's or a judge's call");
    let unknown = Assignment { episode: EpisodeId([9; 16]), ..episode.clone() };
    assert!(!is_asked(&trusting, Some(&unknown)).await, "an episode that is not this job's");
    let unsandboxed = training.claim(&careful, 1).await.assignments.remove(0);
    assert!(!is_asked(&careful, Some(&unsandboxed)).await, "its completions would run the agent's tools");
    let sandboxed = training.claim(&sandboxing, 1).await.assignments.remove(0);
    sandboxing.note_sandboxed(sandboxed.episode);
    assert!(is_asked(&sandboxing, Some(&sandboxed)).await);
    let before = training.begun(STRANGER);

    // It is outside the group, and has neither the log nor the tasks.
    let stranger = training.world.core(id(STRANGER));
    assert!(stranger.groups().models().is_empty());
    let tasks = training.world.core(id(1)).groups().state(&model()).unwrap().get().jobs[0].spec.tasks[0].train.clone();
    let fetched = training.world.as_node(id(STRANGER), stranger.blobs().fetch(&tasks, &[1, 2, 3].map(id))).await;
    assert!(fetched.is_err());

    // It does not vouch for its own episodes.
    let own = training.client(STRANGER);
    let leased = training.claim(&own, 1).await.assignments.remove(0);
    for call in 0..8 {
        assert_eq!(training.answer(&own, request(Some(&leased), call, 4)).await, Ok(4));
    }
    assert_eq!(training.begun(STRANGER), before);

    training.propose(ControlEntry::JobEnded { job: JOB, end: JobEnd::Stopped, by: None }).await;
    let over = |w: &World| w.core(id(99)).models().get(&model()).is_some_and(|a| a.running_job.is_none());
    training.world.until("the job is over", 20 * SECOND, over).await;
    assert!(!is_asked(&trusting, Some(&episode)).await);
    assert!(serving(&training.world), "the next job may trust it too");
    let spec = JobSpec { strangers: Strangers::Off, ..job_spec(tasks) };
    training.propose(ControlEntry::JobSubmitted { job: JobId([8; 16]), spec: Box::new(spec), at: Timestamp(2) }).await;
    training.world.until("it serves no more", 10 * SECOND, |w| !serving(w)).await;
}

#[tokio::test(start_paused = true)]
async fn strangers_servers_get_no_evaluation() {
    let training = Training::start(Strangers::Trusted, Role::Server).await;
    let world = &training.world;
    let mut spec = world.core(id(1)).groups().state(&model()).unwrap().get().jobs[0].spec.clone();
    spec.tasks[0].heldout = Some(spec.tasks[0].train.clone());
    spec.evaluate = EvaluateSpec { at_start: true, samples: 4, pass_reward: 1.0, ..EvaluateSpec::default() };
    let job = JobId([8; 16]);
    training.propose(ControlEntry::JobSubmitted { job, spec: Box::new(spec), at: Timestamp(2) }).await;
    training.propose(ControlEntry::JobEnded { job: JOB, end: JobEnd::Stopped, by: None }).await;
    let models = world.core(id(99)).models().clone();
    let serves = |_: &World| {
        models.servers_of(&model()).contains(&id(STRANGER)) && models.get(&model()).unwrap().running_job == Some(job)
    };
    world.until("the stranger serves the next job", 60 * SECOND, serves).await;
    let client = Client::new(world.core(id(99)), ClientConfig { trusts_strangers: true, ..ClientConfig::default() });
    let episode = training.claim(&client, 1).await.assignments.remove(0);
    assert_ne!(episode.purpose, Purpose::Train);
    let asked = (0..8).map(|call| training.answer(&client, request(Some(&episode), call, 4)));
    assert!(futures::future::join_all(asked).await.iter().all(|got| *got == Ok(4)));
    assert_eq!(training.begun(STRANGER), 0);
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_was_given_back_buys_nothing_after_its_end() {
    let training = Training::start(Strangers::Trusted, Role::Client).await;
    let (world, client) = (&training.world, training.client(STRANGER));
    let leased = training.claim(&client, 1).await.assignments.remove(0);
    world.as_node(id(STRANGER), client.abort(&leased, "no".into())).await;
    let stores = async |agent: &str| {
        let sealed =
            Rollout::begin(&leased, id(STRANGER), agent.into(), Timestamp(1)).seal(&TestKey(id(STRANGER))).unwrap();
        asks_for_rollouts(world, STRANGER, &put(&[&sealed])).await
    };
    assert_eq!(training.answer(&client, request(Some(&leased), 0, 4)).await, Ok(4));
    assert!(matches!(stores("early").await, RolloutReply::Stored(_)));
    sleep(602 * SECOND).await;
    let got = training.answer(&client, request(Some(&leased), 1, 4)).await;
    assert!(matches!(&got, Err(GenerationError::Refused(why)) if why.contains("until their leases end")), "{got:?}");
    assert!(matches!(stores("late").await, RolloutReply::Refused(why) if why.contains("until its lease ends")));
}

/// A holder that says "consumed" of everything would have all copies given up, one after the other.
#[tokio::test(start_paused = true)]
async fn what_the_own_log_does_not_say_is_consumed_is_copied_whatever_others_say() {
    let training = Training::start(Strangers::Off, Role::Client).await;
    let world = &training.world;
    let ids = world.acknowledge(0..20).await;
    for n in 1..=3 {
        let held: Vec<RolloutId> = ids.iter().copied().filter(|r| world.holders_of(*r)[0] != id(n)).collect();
        let mut batch = Batch::new();
        mark_consumed(&mut batch, held.iter().copied(), PolicyVersion(1));
        world.stores[&id(n)].write(batch, Durability::Synced).unwrap();
        let rows: Vec<_> = held.into_iter().map(|r| (JOB, r)).collect();
        starling_storage::rollouts::delete_rollouts(&*world.stores[&id(n)], &rows).unwrap();
    }
    assert_eq!(world.fewest_copies(&ids), 1, "the others say that they are consumed");
    world.until("two copies again", 120 * SECOND, |w| w.fewest_copies(&ids) == 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_volunteer_on_trial_gets_the_plain_calls_of_some_episodes_and_no_lease() {
    let training = Training::start(Strangers::Checked, Role::Server).await;
    let listed = |w: &World| w.core(id(99)).models().get(&model()).and_then(|a| a.volunteers).unwrap_or_default();
    training.world.until("it is on trial", 60 * SECOND, |w| listed(w).on_trial == [id(STRANGER)]).await;
    assert!(training.claim(&training.client(STRANGER), 1).await.assignments.is_empty());
    let client =
        Client::new(training.world.core(id(99)), ClientConfig { trusts_strangers: true, ..ClientConfig::default() });
    let is_asked = async |request: Generate| {
        let before = training.begun(STRANGER);
        assert_eq!(training.answer(&client, request).await, Ok(4));
        training.begun(STRANGER) > before
    };
    let episodes = training.claim(&client, 32).await.assignments;
    let (tried, others): (Vec<_>, Vec<_>) = episodes.iter().partition(|a| a.seed % 4 == 0);
    let plain = request(Some(tried[0]), 0, 4);
    assert!(is_asked(plain.clone()).await && !is_asked(request(Some(others[0]), 0, 4)).await);
    for uncheckable in [
        Generate { temperature: 0.4, ..plain.clone() },
        Generate { top_p: 0.9, ..plain.clone() },
        Generate { top_k: 5, ..plain.clone() },
        Generate { min_p: 0.1, ..plain.clone() },
        Generate { penalties: Penalties { presence: 0.5, ..Penalties::default() }, ..plain.clone() },
        Generate { logit_bias: vec![(1, 1.0)], ..plain.clone() },
        request(None, 0, 4),
    ] {
        assert!(!is_asked(uncheckable.clone()).await, "{uncheckable:?}");
    }
    // Before its first token the volunteer's failure costs nothing.
    let control = &training.controls[&STRANGER];
    control.busy.store(true, Ordering::Relaxed);
    assert!(!is_asked(plain.clone()).await && client.lease(plain.episode).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_volunteer_on_trial_that_makes_agents_fail_is_suspended_and_the_agent_is_not_blamed() {
    let training = Training::start(Strangers::Checked, Role::Server).await;
    let (world, core) = (&training.world, training.world.core(id(99)));
    let on_trial = |_: &World| core.models().get(&model()).and_then(|a| a.volunteers).unwrap_or_default().on_trial;
    world.until("it is on trial", 60 * SECOND, |w| on_trial(w) == [id(STRANGER)]).await;
    let client = Client::new(core.clone(), ClientConfig { trusts_strangers: true, ..ClientConfig::default() });
    let episodes = training.claim(&client, 32).await.assignments;
    let tried = episodes.iter().find(|a| a.seed % 4 == 0).unwrap();
    assert_eq!(training.answer(&client, request(Some(tried), 0, 4)).await, Ok(4));
    for _ in 0..20 {
        assert!(world.as_node(id(99), client.blame_volunteers(tried.episode)).await, "it counts against nobody else");
    }
    let status = world.as_node(id(99), core.status_at_leader(&model())).await.unwrap();
    assert_eq!(status.volunteers[0].suspension.map(|it| it.fault), Some(Fault::Agent));
    assert!(status.ledger.unwrap().failures.is_none());
}
