//! All groups that this node takes part in.

mod branches;
mod consumed;
mod creation;
mod facts;
mod gate;
mod group;
mod handover;
mod lifecycle;
mod meeting;
mod pilot;
mod propose;
mod quiet;
mod repeats;
mod resign;
mod roster;
mod serve;
mod summary;
mod supervisor;
mod upkeep;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use starling_protocol::codec::{decode, encode};
use starling_protocol::control::ModelState;
use starling_protocol::record::Fitness;
use starling_protocol::wire::{Ask, CALL_LEN_BYTES_MAX, LeaderCall, LeaderReply, Service};
use starling_protocol::{Branch, Hash, Lineage, ModelId, ModelName, NodeId, StoreId};
use starling_transport::SharedTransport;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::config::GroupConfig;
use super::errors::MemberError;
use super::rules::sightings::Sightings;
use super::view::LeaderView;
use crate::access::authorization::Authorization;
use crate::access::invited::Invited;
use crate::blobs::Blobs;
use crate::disk_health::WatchedStore;
use crate::membership::Membership;
use crate::published::Published;
use crate::runtime::NodeScope;
use crate::watch::{Receiver, Sender, channel};
pub(crate) use gate::GROUPS_PER_INVITER_MAX;
use group::Group;

/// The store's id; drawn from `seed` if it is new. A store whose id cannot be read counts as a new one for this run:
/// this node's seats belong to another store then, which costs the seats and breaks no promise.
fn own_store_id(store: &WatchedStore, node: NodeId, seed: u64) -> StoreId {
    let drawn = Hash::of(&[&b"starling/store/1"[..], &node.0, &seed.to_le_bytes()].concat()).0;
    let mut fresh = [0; 16];
    fresh.copy_from_slice(&drawn[..16]);
    starling_storage::store_id::store_id(store, StoreId(fresh)).unwrap_or_else(|error| {
        tracing::error!(%error, "the store's id can be neither read nor written: this node keeps none of its seats");
        StoreId(fresh)
    })
}

/// All groups that this node takes part in. One for each model.
pub struct Groups {
    node: NodeId,
    /// The id of the store that this run uses.
    store_id: StoreId,
    transport: SharedTransport,
    store: WatchedStore,
    blobs: Blobs,
    membership: Arc<Membership>,
    authorization: Arc<Authorization>,
    invited: Invited,
    published: Published,
    config: GroupConfig,
    scope: NodeScope,
    groups: Mutex<BTreeMap<ModelName, Arc<Group>>>,
    /// Voters of each model in its greatest branch, as the mesh announces them.
    announced: Mutex<BTreeMap<ModelName, (Branch, Vec<NodeId>)>>,
    /// The fitness of this node's device for training each model.
    fitness: Mutex<BTreeMap<ModelName, Fitness>>,
    /// How long each node has been alive or gone, for the groups that are quiet and do not watch that themselves.
    sightings: Sender<Arc<Sightings>>,
    draining: AtomicBool,
    paused: AtomicBool,
    /// Start of this node, from which times without a date are counted.
    started: Instant,
    opening: tokio::sync::Mutex<()>,
    /// Held while an empty group is given to a model.
    reserving: tokio::sync::Mutex<()>,
    shutdown: CancellationToken,
}

starling_send_sync::checked_send_sync!(
    Groups: node, store_id, transport, store, membership, authorization, invited, published, config, scope, groups,
    announced, fitness, sightings, draining, paused, blobs, started, opening, reserving, shutdown
);

impl std::fmt::Debug for Groups {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Groups").field("models", &self.models()).finish_non_exhaustive()
    }
}

impl Groups {
    /// Starts without a group: see [`Groups::open_existing`]. Everything ends with `shutdown`.
    ///
    /// Inside a [`NodeScope`] the scope's generator decides the election timeouts, outside one of `seed`.
    #[must_use]
    pub fn start(
        transport: SharedTransport,
        (store, blobs): (WatchedStore, Blobs),
        (membership, authorization): (Arc<Membership>, Arc<Authorization>),
        config: GroupConfig,
        seed: u64,
        shutdown: CancellationToken,
    ) -> Arc<Self> {
        let node = transport.local();
        let groups = Arc::new(Self {
            node,
            store_id: own_store_id(&store, node, seed),
            transport,
            store,
            blobs,
            invited: Invited::new(membership.clone(), authorization.clone()),
            published: Published::default(),
            membership,
            authorization,
            config,
            scope: NodeScope::current().unwrap_or_else(|| NodeScope::new(seed)),
            groups: Mutex::new(BTreeMap::new()),
            announced: Mutex::new(BTreeMap::new()),
            fitness: Mutex::default(),
            sightings: channel(Arc::default()).0,
            draining: AtomicBool::new(false),
            paused: AtomicBool::new(false),
            started: Instant::now(),
            opening: tokio::sync::Mutex::new(()),
            reserving: tokio::sync::Mutex::new(()),
            shutdown,
        });
        drop(groups.scope.spawn(groups.clone().probe_disk()));
        drop(groups.scope.spawn(groups.clone().tend_quiet_groups()));
        groups
    }

    fn group(&self, model: &ModelName) -> Option<Arc<Group>> {
        self.groups.lock().get(model).cloned()
    }

    /// Models in whose groups this node is, ascending.
    #[must_use]
    pub fn models(&self) -> Vec<ModelName> {
        self.groups.lock().keys().cloned().collect()
    }
    /// Whether this node has a replica of the model, or is about to get one. A creation that ended before the first entry
    /// was logged leaves a group without a model, and any server may repeat it.
    #[must_use]
    pub fn has_replica(&self, model: &ModelName) -> bool {
        self.group(model).is_some_and(|group| {
            let metrics = group.metrics();
            group.state.get().model.is_some()
                || group.lineage != Lineage::default()
                || metrics.last_applied.map(|id| id.index) < metrics.last_log_index
                || group.inviter().is_some() && self.reservation(&group).is_some()
        })
    }
    /// The id of the model in this node's log.
    #[must_use]
    pub fn model_id(&self, model: &ModelName) -> Option<ModelId> {
        self.group(model)?.state.get().roster.model_id()
    }
    /// The model's state, as it changes.
    #[must_use]
    pub fn state(&self, model: &ModelName) -> Option<Receiver<Arc<ModelState>>> {
        self.group(model).map(|g| g.state.receiver())
    }
    /// The group's leader, as it changes.
    #[must_use]
    pub fn leadership(&self, model: &ModelName) -> Option<Receiver<LeaderView>> {
        self.group(model).map(|g| g.leadership.receiver())
    }
    /// The branch that this node is in, with those before it.
    #[must_use]
    pub fn lineage(&self, model: &ModelName) -> Option<Lineage> {
        self.group(model).map(|g| g.lineage.clone())
    }
    /// Voters, as this node knows them, ascending.
    #[must_use]
    pub fn voters(&self, model: &ModelName) -> Vec<NodeId> {
        self.group(model).map(|g| g.metrics().membership_config.voter_ids().collect()).unwrap_or_default()
    }
    /// The voters before a change that is under way. Until it is complete, a majority of them must answer, so a node that
    /// it promotes does not yet help the group to survive a failure.
    #[must_use]
    pub(crate) fn established_voters(&self, model: &ModelName) -> Vec<NodeId> {
        let first = |g: Arc<Group>| g.metrics().membership_config.membership().get_joint_config().first().cloned();
        self.group(model).and_then(first).into_iter().flatten().collect()
    }
    /// Learners, as this node knows them, ascending.
    #[must_use]
    pub fn learners(&self, model: &ModelName) -> Vec<NodeId> {
        self.group(model)
            .map(|g| g.metrics().membership_config.membership().non_write_voter_ids().collect())
            .unwrap_or_default()
    }

    /// Times that another node took the lead of the group, as this one saw it.
    #[must_use]
    pub fn leader_changes(&self, model: &ModelName) -> u64 {
        self.group(model).map_or(0, |g| g.read(|state| state.tenures.changes))
    }

    /// The reason why an entry of this node is not committed, as far as the node can see: for whoever waits.
    #[must_use]
    pub fn why_nothing_passes(&self, model: &ModelName) -> String {
        let Some(group) = self.group(model) else { return format!("this node is not in the group of {model}") };
        if group.read(|state| state.meeting.paused_until(Instant::now())).is_some() {
            return format!("steps are paused because this branch of {model} has met another one");
        }
        self.facts(&group).why_no_quorum()
    }

    /// Whether the disk refuses writes, so that this node's groups stand still.
    #[must_use]
    pub fn is_disk_failing(&self) -> bool {
        self.store.failing().is_some()
    }

    /// The store of this node's seats.
    #[must_use]
    pub fn store_id(&self) -> StoreId {
        self.store_id
    }

    async fn ask_member(&self, group: &Group, node: NodeId, ask: Ask) -> Result<LeaderReply, MemberError> {
        let body = encode(&LeaderCall { model: group.model.clone(), id: group.model_id(), ask }).into();
        let reply = self.transport.call(node, Service::Leader, body, self.config.propose_timeout).await?;
        match decode("leader reply", &reply, CALL_LEN_BYTES_MAX)? {
            LeaderReply::Refused(peer_text) => Err(MemberError::Refused { peer_text }),
            LeaderReply::OtherModel => Err(MemberError::OtherModel),
            reply => Ok(reply),
        }
    }

    /// Stops every group and waits until they are idle. The token does the same without waiting.
    pub async fn stop(&self) {
        let groups: Vec<_> = self.groups.lock().values().cloned().collect();
        for group in groups {
            if let Err(error) = group.raft.shutdown().await {
                tracing::debug!(model = %group.model, %error, "group did not stop in order");
            }
        }
    }
}
