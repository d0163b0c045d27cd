//! Liars: nodes that send what no honest node would. Their nodes' own logic runs beside it, unchanged.

mod episodes;
mod holder;
mod members;
mod power;
mod room;

pub(crate) use holder::Holder;
pub(crate) use members::{BANNED_AFTER, ban};

use super::key::SimKey;
use super::recorder::Recorder;
use super::setup::model_names;
use crate::event::{Event, Gauge, NodeIx};
use crate::scenario::{self, Job, Lie};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_core::NodeCore;
use starling_core::runtime::spawn;
use starling_protocol::assignment::Assignment;
use starling_protocol::codec::{decode, encode};
use starling_protocol::wire::{CALL_LEN_BYTES_MAX, Service};
use starling_protocol::{ModelName, NodeId};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time between two chances to tell a lie.
const BEAT: Duration = Duration::from_millis(500);
/// Limit of one call.
const LIMIT: Duration = Duration::from_secs(2);

/// The lies of one `[[liar]]`, which all of its nodes share.
#[derive(Debug)]
pub(crate) struct Lies {
    does: BTreeSet<Lie>,
    share: f64,
    begun: AtomicBool,
    /// When the owner saw its ban of these nodes in force.
    banned: OnceLock<Instant>,
}

impl Lies {
    pub(crate) fn of(liar: &scenario::Liar) -> Arc<Self> {
        let begun = AtomicBool::new(liar.from.is_none());
        Arc::new(Self { does: liar.does.clone(), share: liar.share, begun, banned: OnceLock::new() })
    }
    /// From now on they are told.
    pub(crate) fn begin(&self) {
        self.begun.store(true, Ordering::Relaxed);
    }
    /// Whether a liar that has a chance to tell `lie` does so; `draw` is from 0 to 1.
    pub(super) fn should_lie(&self, lie: Lie, draw: f64) -> bool {
        self.begun.load(Ordering::Relaxed) && self.does.contains(&lie) && draw < self.share
    }
    /// Whether the device of these nodes claims to be faster than it is.
    pub(crate) fn claims_speed(&self) -> bool {
        self.does.contains(&Lie::ClaimSpeed)
    }
}

/// A node that tells one of its lies, again and again.
struct Liar {
    lie: Lie,
    lies: Arc<Lies>,
    core: Arc<NodeCore>,
    node: NodeIx,
    key: SimKey,
    job: Arc<Job>,
    recorder: Recorder,
    rng: ChaCha8Rng,
    /// Episodes that it has leased and does not run.
    leases: Vec<Assignment>,
    /// How often it told its lie.
    reported: u32,
}

/// Starts the liar's tasks in its node's scope, one for each lie; they end with the node.
pub(crate) fn start(
    core: &Arc<NodeCore>,
    node: NodeIx,
    lies: &Arc<Lies>,
    seed: u64,
    job: &Arc<Job>,
    recorder: &Recorder,
) {
    for (lie, nth) in lies.does.iter().copied().zip(1..) {
        let liar = Liar {
            lie,
            lies: lies.clone(),
            core: core.clone(),
            node,
            key: SimKey(core.node()),
            job: job.clone(),
            recorder: recorder.clone(),
            rng: ChaCha8Rng::seed_from_u64(seed ^ (nth << 32)),
            leases: Vec::new(),
            reported: 0,
        };
        drop(spawn(liar.run()));
    }
}

impl Liar {
    async fn run(mut self) {
        let models = model_names(&self.job);
        loop {
            sleep(BEAT).await;
            let draw = self.rng.random_range(0.0..1.0);
            let model = &models[self.rng.random_range(0..models.len())];
            if self.lies.should_lie(self.lie, draw) {
                self.reported += 1;
                self.lie_about(model).await;
            }
        }
    }

    async fn lie_about(&mut self, model: &ModelName) {
        match self.lie {
            Lie::SignReceipts | Lie::SkipLease | Lie::ReuseLease | Lie::ReuseReceipt | Lie::OpenGroups => {
                self.bring_episode(model).await;
            }
            Lie::AnnounceDrop => self.announce_drop(model),
            Lie::AnnounceLine => self.announce_branch(model).await,
            Lie::InventModels => self.invent_model().await,
            Lie::EndJobs | Lie::SubmitJobs | Lie::DropModels | Lie::ShutOut => self.decide(model).await,
            Lie::HoardLeases => self.hoard(model).await,
            Lie::TakeAnswers => self.take_answer(model).await,
            Lie::FillDisks => self.fill_disks(model).await,
            Lie::PlaceBlobs => self.place_blob().await,
            Lie::ReadRollouts => self.read_rollouts(model).await,
            Lie::ReadWeights => self.read_weights(model).await,
            Lie::FloodIntake => self.flood_intake(model).await,
            Lie::ForgeRoster => self.forge_roster(model),
            Lie::DelayBan => self.delay_ban(model).await,
            Lie::KeepOwnModel | Lie::DropOwnModel => self.outlast_ban(model).await,
            // The node's device and its answers tell these.
            Lie::ClaimSpeed | Lie::PickTokens | Lie::KeepNothing | Lie::SayConsumed | Lie::ReadLog => {}
        }
    }

    /// Nodes that hold rollouts and weights, besides this one.
    fn holders(&self) -> Vec<NodeId> {
        let mut holders = self.core.membership().live_holders();
        holders.retain(|node| *node != self.core.node());
        holders
    }

    /// The answer of `peer`; `None` when it gives none.
    async fn call<T: DeserializeOwned>(&self, peer: NodeId, service: Service, call: &impl Serialize) -> Option<T> {
        let answer = self.core.transport().call(peer, service, encode(call).into(), LIMIT).await;
        decode("answer", &answer.ok()?, CALL_LEN_BYTES_MAX).ok()
    }

    /// Records that `peer` gave this node something without a lease.
    fn was_given(&self, peer: NodeId, number: usize) {
        if let Some(node) = self.recorder.index(peer) {
            let value = number as u64;
            self.recorder.record(Event::Gauge { node, gauge: Gauge::Unleased, value, limit: 0 });
        }
    }
}

/// Records that `node` served a liar that lacks the permission, or could not ban it.
fn record_unpermitted(recorder: &Recorder, node: NodeId) {
    if let Some(node) = recorder.index(node) {
        recorder.record(Event::Gauge { node, gauge: Gauge::Unpermitted, value: 1, limit: 0 });
    }
}
