//! The users of a job on rated calls, and the promise that they rely on: a call trains at most once, and every rating that
//! was acknowledged trains or is dropped with a cause.

use super::agent::{complete, plain_request};
use super::recorder::Recorder;
use crate::event::{Event, NodeIx};
use parking_lot::Mutex;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use starling_core::NodeCore;
use starling_core::client::{Client, ClientConfig};
use starling_core::feedback::{Feedback, FeedbackConfig, RecordingsError};
use starling_core::runtime::spawn;
use starling_protocol::feedback::{CallState, CallTokens, Rater, Rating, Recording, RecordingId};

use starling_protocol::rollout::read_rollout;
use starling_protocol::timeline::{CanonicalMessage, TimelineTree};
use starling_protocol::{EpisodeId, Hash, ModelName, RolloutId};
use starling_storage::{Batch, Durability, Family, FileOp, MemoryStore, Op, SharedStore, Store, StoreError, passes_on};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

const PROMISE: &str = "a rating trains once, or is dropped with a cause";
const APPLICATIONS: [&str; 2] = ["shop", "help desk"];
/// The mean time between two calls at one gateway.
const CALL_EVERY: Duration = Duration::from_millis(200);
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// A rating is for one of so many newest calls, so some calls get none, and some get several, also after they were sealed.
const RATED_OF_NEWEST: usize = 16;

/// What the users know about their calls.
#[derive(Clone, Debug, Default)]
pub(crate) struct Calls(Arc<Mutex<CallTable>>);

#[derive(Debug, Default)]
struct CallTable {
    answered: Vec<RecordingId>,
    calls: BTreeMap<RecordingId, Call>,
    /// The end of the faults. Ratings that come later fill the last batches, and need not train before the run ends.
    is_healed: bool,
}

#[derive(Debug)]
struct Call {
    gateway: NodeIx,
    /// The rewards that were sent, with or without an answer.
    rewards: Vec<f32>,
    /// Whether a rating was acknowledged, and the call's outcome is not known yet.
    is_owed: bool,
    rollout: Option<RolloutId>,
}

impl Calls {
    pub(crate) fn heal(&self) {
        self.0.lock().is_healed = true;
    }

    /// A rating is on one disk until it is sealed, so nothing is promised about those of a lost disk.
    pub(crate) fn lose_disk(&self, gateway: NodeIx) {
        self.0.lock().calls.retain(|_, call| call.gateway != gateway);
    }

    fn owed(&self, by: impl Fn(NodeIx) -> bool) -> Vec<RecordingId> {
        self.0.lock().calls.iter().filter(|(_, call)| call.is_owed && by(call.gateway)).map(|(id, _)| *id).collect()
    }

    /// Whether the gateways that are `up` have told the outcome of all ratings from before the heal.
    pub(crate) fn are_settled(&self, is_up: impl Fn(NodeIx) -> bool) -> bool {
        self.owed(is_up).is_empty()
    }

    pub(crate) fn check_settled(&self, is_up: impl Fn(NodeIx) -> bool, recorder: &Recorder) {
        if let owed @ [first, ..] = &self.owed(is_up)[..] {
            recorder.violate(PROMISE, format!("{} rated calls, such as {first}, have no outcome", owed.len()));
        }
    }
}

/// A gateway's store of recordings, which shows the checkers each rollout that is sealed.
#[derive(Debug)]
pub(crate) struct RecordingsDisk {
    pub(crate) store: MemoryStore,
    node: NodeIx,
    calls: Calls,
    recorder: Recorder,
}

impl RecordingsDisk {
    pub(crate) fn new(node: NodeIx, calls: Calls, recorder: Recorder) -> Self {
        Self { store: MemoryStore::new(), node, calls, recorder }
    }

    /// The disk that takes this one's place.
    pub(crate) fn lose(&self) -> Self {
        self.calls.lose_disk(self.node);
        Self::new(self.node, self.calls.clone(), self.recorder.clone())
    }

    fn note_sealed(&self, call: &[u8], envelope: &[u8]) -> Option<()> {
        let (call, sealed, rollout) =
            (RecordingId::from_bytes(call)?, read_rollout(envelope).ok()?, RolloutId::of(envelope));
        let (node, episode, oldest) = (self.node, sealed.episode, sealed.recorded.as_ref().map(|call| call.leased_at));
        let (model, reward) = (sealed.model.clone(), sealed.score()?);
        self.recorder.record(Event::Sealed {
            node,
            rollout,
            episode,
            model,
            oldest,
            forged: false,
            ended_with: Vec::new(),
            task: 0,
        });
        let mut known = self.calls.0.lock();
        let Call { rollout: former, rewards, .. } = known.calls.get_mut(&call)?;
        if former.replace(rollout).is_some() || !rewards.contains(&reward) {
            self.recorder.violate(PROMISE, format!("call {call} was sealed again, or with {reward} for {rewards:?}"));
        }
        Some(())
    }

    /// The gateway deletes its envelope, so the rollout's holders must keep it from now on.
    fn note_handed_over(&self, call: &[u8]) -> Option<()> {
        let rollout = self.calls.0.lock().calls.get(&RecordingId::from_bytes(call)?)?.rollout?;
        let holders: Vec<_> =
            self.recorder.oracle(|it| Some(it.rollouts.get(&rollout)?.durable.iter().copied().collect()))?;
        let promised = u32::try_from(holders.len().min(2)).ok()?;
        self.recorder.record(Event::Acknowledged { node: self.node, rollout, holders, promised });
        Some(())
    }
}

impl Store for RecordingsDisk {
    passes_on!(disk => disk.store);

    fn change_file(&self, op: FileOp<'_>) -> Result<(), StoreError> {
        self.store.change_file(op)
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), StoreError> {
        for op in batch.ops() {
            match op {
                Op::Put(Family::Rollouts, call, body) => self.note_sealed(call, body),
                Op::Delete(Family::Rollouts, call) => self.note_handed_over(call),
                _ => None,
            };
        }
        self.store.write(batch, durability)
    }
}

/// Starts a node's recordings, and users who call `served` through it and rate the calls of any gateway.
pub(crate) async fn start(
    core: &Arc<NodeCore>,
    disk: Arc<RecordingsDisk>,
    (served, seed): (ModelName, u64),
    shutdown: CancellationToken,
) -> Result<(), RecordingsError> {
    let store: SharedStore = disk.clone();
    let open_store = Box::new(move || Ok(store.clone()));
    let config = FeedbackConfig { open_store, has_store: true, quota_bytes: 1 << 30, applications: 2 };
    let feedback = Feedback::start(core.clone(), config, shutdown).await?;
    let users = Arc::new(Users { client: Client::new(core.clone(), ClientConfig::default()), feedback, disk, served });
    drop(spawn(users.clone().check_outcomes()));
    drop(spawn(async move {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        loop {
            sleep(CALL_EVERY.mul_f64(rng.random_range(0.0..2.0))).await;
            let (users, mut rng) = (users.clone(), ChaCha8Rng::from_rng(&mut rng));
            drop(spawn(async move {
                users.call(&mut rng).await?;
                users.rate(&mut rng).await
            }));
        }
    }));
    Ok(())
}

struct Users {
    client: Client,
    feedback: Arc<Feedback>,
    disk: Arc<RecordingsDisk>,
    served: ModelName,
}

impl Users {
    async fn call(&self, rng: &mut ChaCha8Rng) -> Option<()> {
        let (application, clock) = (*APPLICATIONS.choose(rng)?, self.client.core().clock());
        let pending = self.feedback.begin(application, &self.served, EpisodeId(rng.random())).ok()?;
        let (id, started, prompt) = (pending.id, clock(), vec![1, 2, rng.random_range(0..256)]);
        let request = plain_request(self.served.clone(), id.episode, prompt.clone(), (rng.random(), 8));
        let (answer, info) = complete(&self.client, request).await?;

        let (mut tree, version) = (TimelineTree::default(), *answer.versions.last()?);
        let plan = tree.begin_call(Hash::default(), &[]);
        tree.end_call(&plan, &prompt, answer, &CanonicalMessage::default(), info);
        let (timelines, turns) = tree.timelines();
        let tokens = CallTokens { timelines, turns, started, ended: clock(), ..CallTokens::default() };
        let (application, settings) = (application.to_owned(), pending.settings.clone());
        pending.store(move || Recording { id, application, users: Vec::new(), settings, version, tokens });
        let mut known = self.disk.calls.0.lock();
        known.answered.push(id);
        known.calls.insert(id, Call { gateway: self.disk.node, rewards: Vec::new(), is_owed: false, rollout: None });
        Some(())
    }

    async fn rate(&self, rng: &mut ChaCha8Rng) -> Option<()> {
        let (calls, reward) = (&self.disk.calls.0, *[-1.0, 0.5, 3.0].choose(rng)?);
        let id = *calls.lock().answered.rchunks(RATED_OF_NEWEST).next()?.choose(rng)?;
        calls.lock().calls.get_mut(&id)?.rewards.push(reward);
        self.feedback.rate(&Rater::Operator, &[id], &Rating { reward, ..Rating::default() }).await.ok()?;
        let mut known = calls.lock();
        let is_owed = !known.is_healed;
        let call = known.calls.get_mut(&id)?;
        call.is_owed |= is_owed;
        Some(())
    }

    /// Compares what the gateway says about its rated calls with the log. Never returns.
    async fn check_outcomes(self: Arc<Self>) {
        let RecordingsDisk { node, calls, recorder, .. } = &*self.disk;
        loop {
            sleep(LOOK_EVERY).await;
            for id in calls.owed(|gateway| gateway == *node) {
                let state = self.feedback.state(Rater::Operator, id).await.map(|(state, _)| state);
                let mut known = calls.0.lock();
                let Some(call) = known.calls.get_mut(&id) else { continue };
                let consumed_by =
                    recorder.oracle(|oracle| Some(oracle.rollouts.get(&call.rollout?)?.consumed_by.clone()));
                let is_true = match &state {
                    Ok(CallState::Rated | CallState::Sealed) => continue,
                    Ok(CallState::Trained(version)) => consumed_by.as_ref().is_some_and(|by| by.contains(version)),
                    Ok(CallState::Dropped(_)) => consumed_by.as_ref().is_none_or(|by| by.is_empty()),
                    Ok(CallState::Waiting) | Err(_) => false,
                };
                call.is_owed = false;
                if !is_true {
                    recorder.violate(PROMISE, format!("rated call {id} is {state:?}; the log says {consumed_by:?}"));
                }
            }
        }
    }
}
