//! Deployed agents: the orders that deployers sign, and the state that these add up to in the model's log.
//!
//! ```text
//! SignedOrder ─▶ log ─▶ Deployments ─▶ Offer, with each answer to a claim ─▶ the bundle of an episode, as it begins
//! rollouts, failures ─▶ Trials, in the leader's memory ─▶ withdrawn or promoted, by an entry of the log
//! ```

mod offers;
mod report;
mod trials;

pub use report::{BundleReport, BundleStatus, DeploymentsReport};
pub use trials::{Failure, Tally, Trials, Verdict};

use crate::assignment::{Assignment, Purpose};
use crate::codec::{self, DecodeError, Text, Verbatim, encode};
use crate::ids::{Hash, JobId, ModelName, NAME_LEN_BYTES_MAX, NodeId};
use crate::manifest::{Manifest, ManifestError};
use crate::signed::{Domain, Signature, Signer, Verifier};
use crate::time::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub use crate::ids::BundleId;

/// Longest archive, packed: programs, not data sets. All that are kept take up to eight times as much.
pub const ARCHIVE_LEN_BYTES_MAX: u64 = 64 << 20;
/// Most bundles that a model keeps: the current one, and those that a rollback can return to.
const KEPT_MAX: usize = 8;
/// Longest cause of a withdrawal: the end of a traceback.
const WHY_LEN_BYTES_MAX: usize = 4 << 10;

/// An agent's program with its files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Bundle {
    /// Name for people; the address alone tells bundles apart.
    pub name: String,
    /// The packed files, which spread over the mesh as weights do.
    pub archive: Manifest,
}

impl Bundle {
    /// The archive's hash, under which rollouts and orders name the bundle.
    #[must_use]
    pub fn id(&self) -> BundleId {
        self.archive.hash
    }
}

/// A deployer's change of what clients run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// New episodes run this bundle.
    Deploy {
        /// The new bundle.
        bundle: Bundle,
        /// Share of the groups, of 100, that run it until it is promoted; 100: all at once.
        percent: u8,
    },
    /// New episodes run an earlier bundle again; what came after it is withdrawn.
    Rollback {
        /// The bundle to return to; `None`: the one before the current.
        to: Option<BundleId>,
    },
    /// New episodes run this bundle until it is unpinned, whatever its failures and whoever deploys.
    Pin {
        /// The bundle to keep; `None`: the current one.
        bundle: Option<BundleId>,
    },
    /// Ends a pin; the bundle stays.
    Unpin,
}

/// A change with the model and the state that it is meant for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The model whose clients are to follow it.
    pub model: ModelName,
    /// The [`Deployments::revision`] that the deployer saw. An order for another revision is refused: so none counts
    /// twice, and none undoes what its author had not seen.
    pub revision: u64,
    /// Time of the order on the deployer's clock.
    pub at: Timestamp,
    /// The change that takes effect when the log has it.
    pub change: Change,
}

/// First byte of an order that can grow. A plain one begins with the length of the model's name, which is never 0.
const ORDER_MARK: &[u8] = &[0];

impl Text for Order {
    fn write(&self) -> Vec<u8> {
        [ORDER_MARK, &encode(self)].concat()
    }
    fn write_bare(&self) -> Vec<u8> {
        codec::bare::encode(self)
    }
    fn read(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::read_marked("agent order", ORDER_MARK, bytes)
    }
}

/// An order with its deployer's signature, which clients check themselves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedOrder {
    /// The signed text, as the deployer wrote it.
    pub order: Verbatim<Order>,
    /// Signature of the deployer's node.
    pub signature: Signature,
}

impl SignedOrder {
    /// Signs `order`.
    #[must_use]
    pub fn seal(order: Order, signer: &dyn Signer) -> Self {
        let order = Verbatim::new(order);
        let signature = Signature::new(signer, Domain::AgentOrder, order.bytes());
        Self { order, signature }
    }
    /// The node that signed, hence the deployer.
    #[must_use]
    pub fn by(&self) -> NodeId {
        self.signature.signer
    }
    /// Whether the signature is valid for this order.
    #[must_use]
    pub fn is_authentic(&self, verifier: &dyn Verifier) -> bool {
        self.signature.verifies(verifier, Domain::AgentOrder, self.order.bytes())
    }
    /// The new bundle, if the order deploys one.
    #[must_use]
    pub fn bundle(&self) -> Option<&Bundle> {
        match &self.order.change {
            Change::Deploy { bundle, .. } => Some(bundle),
            Change::Rollback { .. } | Change::Pin { .. } | Change::Unpin => None,
        }
    }
}

/// Why an order changes nothing. Only the deployer can correct it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum OrderError {
    /// The signature is not the deployer's.
    #[error("the order is not signed by {0}")]
    NotSigned(NodeId),
    /// The order is for another model.
    #[error("the order is for model {0}")]
    OtherModel(ModelName),
    /// Nobody may deploy before there is a job.
    #[error("the model has no job yet, and a job names who may deploy")]
    NoJob,
    /// The job does not trust the deployer.
    #[error("node {by} may not deploy for this job, only {}; `deployers` in its job file names them", list(.trusted))]
    NotTrusted {
        /// The node that signed the order.
        by: NodeId,
        /// The nodes that the job trusts.
        trusted: Vec<NodeId>,
    },
    /// Another change came first. Look at the deployments and order again.
    #[error("the deployments were changed meanwhile: the order is for revision {got}, they are at {expected}")]
    Outdated {
        /// The revision of the model's state.
        expected: u64,
        /// The revision that the order names.
        got: u64,
    },
    /// A pinned bundle stays until it is unpinned.
    #[error("bundle {} is pinned; `starling agent pin --release` lets others take its place", .0.short())]
    Pinned(BundleId),
    /// The model does not keep this bundle, or no longer.
    #[error("bundle {} is not among those that this model keeps; `starling agent list` shows them", .0.short())]
    Unknown(BundleId),
    /// No earlier bundle is left to go back to.
    #[error("there is no earlier bundle to go back to")]
    NothingBefore,
    /// A field is out of range.
    #[error("field `{field}`: expected {expected}, got {got}")]
    Field {
        /// Path of the field.
        field: String,
        /// The range that is allowed.
        expected: String,
        /// The order's number.
        got: u64,
    },
    /// The archive's manifest contradicts itself.
    #[error("{0}")]
    Archive(String),
}

impl From<ManifestError> for OrderError {
    fn from(e: ManifestError) -> Self {
        Self::Archive(e.to_string())
    }
}

fn list(nodes: &[NodeId]) -> String {
    if nodes.is_empty() { "nobody".into() } else { nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ") }
}

/// Time and cause of a bundle's end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Withdrawal {
    /// On the clock of the leader that found the failures, or of the deployer that rolled back.
    pub at: Timestamp,
    /// The cause in words, with the newest failure if that was the reason.
    pub why: String,
}

/// Episodes of one bundle that steps consumed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Trained {
    /// Number of consumed episodes.
    pub episodes: u64,
    /// Sum of their rewards.
    pub reward_sum: f64,
}

/// A bundle that the model keeps, current or not.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Deployed {
    /// Hash of its archive.
    pub id: BundleId,
    /// The deployer's signed order, which clients get with the bundle.
    pub order: SignedOrder,
    /// Time and cause of its withdrawal; `None` while it may run.
    pub withdrawn: Option<Withdrawal>,
    /// Consumed episodes since it was first deployed.
    pub trained: Trained,
    /// The script's job for which it was last deployed, if any.
    #[serde(default)]
    pub script_job: Option<JobId>,
}

/// A bundle that runs a share of the groups first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Canary {
    /// The bundle on trial.
    pub bundle: BundleId,
    /// Its share of the groups, of 100.
    pub percent: u8,
}

/// The deployed agents of a model, as its log says.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Deployments {
    /// Grows by one with every change.
    pub revision: u64,
    /// The bundle that runs new episodes.
    pub current: Option<BundleId>,
    /// The bundle that runs a share of the groups until it is promoted or withdrawn.
    pub canary: Option<Canary>,
    /// Whether the current bundle stays, whatever its failures and whoever deploys.
    pub pinned: bool,
    /// Bundles in the order in which they were deployed, the newest last.
    pub kept: Vec<Deployed>,
}

impl Deployments {
    /// The kept bundle with this address.
    #[must_use]
    pub fn get(&self, bundle: BundleId) -> Option<&Deployed> {
        self.kept.iter().find(|d| d.id == bundle)
    }

    /// The bundle that takes over when `bundle` is withdrawn: the newest before it that was not.
    #[must_use]
    pub fn before(&self, bundle: BundleId) -> Option<BundleId> {
        let at = self.kept.iter().position(|d| d.id == bundle)?;
        self.kept[..at].iter().rev().find(|d| d.withdrawn.is_none()).map(|d| d.id)
    }

    /// Archives that must not get lost.
    pub fn manifests(&self) -> impl Iterator<Item = &Manifest> {
        self.kept.iter().filter_map(|d| d.order.bundle()).map(|b| &b.archive)
    }

    /// The orders behind the current bundle and the canary, for clients.
    #[must_use]
    pub fn offer(&self) -> Option<Offer> {
        let order = |id| self.get(id).map(|d| d.order.clone());
        let canary = self.canary.and_then(|c| Some((order(c.bundle)?, c.percent)));
        Some(Offer { main: order(self.current?)?, canary })
    }

    /// Applies an order whose signature was checked; only `trusted` nodes may deploy. `false`: the change is in effect
    /// already.
    ///
    /// # Errors
    /// [`OrderError`]; then nothing has changed.
    pub fn apply(&mut self, signed: &SignedOrder, trusted: &[NodeId]) -> Result<bool, OrderError> {
        let Order { revision, at, change, .. } = &*signed.order;
        // A deployer's key signs for any model; only the job says whose agents its clients run.
        if !trusted.contains(&signed.by()) {
            return Err(OrderError::NotTrusted { by: signed.by(), trusted: trusted.to_vec() });
        }
        // A repeated order must not count as outdated: the first one raised the revision.
        if self.is_in_effect(change) {
            return Ok(false);
        }
        // Two deployers who saw the same state would undo each other's change.
        if *revision != self.revision {
            return Err(OrderError::Outdated { expected: self.revision, got: *revision });
        }
        if let (true, Change::Deploy { .. } | Change::Rollback { .. }, Some(current)) =
            (self.pinned, change, self.current)
        {
            return Err(OrderError::Pinned(current));
        }
        match change {
            Change::Deploy { bundle, percent } => {
                check(bundle, *percent)?;
                self.deploy(signed, bundle.id(), *percent);
            }
            Change::Rollback { to } => self.roll_back(*to, *at, signed.by())?,
            Change::Pin { bundle } => {
                let bundle = bundle.or(self.current).ok_or(OrderError::NothingBefore)?;
                let kept = self.kept.iter_mut().find(|d| d.id == bundle).ok_or(OrderError::Unknown(bundle))?;
                kept.withdrawn = None;
                (self.current, self.canary, self.pinned) = (Some(bundle), None, true);
            }
            Change::Unpin => self.pinned = false,
        }
        self.revision += 1;
        Ok(true)
    }

    /// Whether the change took effect earlier: the order was sent again after its answer was lost, or saved without a
    /// difference.
    fn is_in_effect(&self, change: &Change) -> bool {
        match change {
            Change::Deploy { bundle, percent } => {
                let canary = Canary { bundle: bundle.id(), percent: *percent };
                (self.current == Some(bundle.id()) && self.canary.is_none()) || self.canary == Some(canary)
            }
            Change::Rollback { to } => to.is_some() && self.current == *to && self.canary.is_none(),
            Change::Pin { bundle } => self.pinned && bundle.is_none_or(|b| self.current == Some(b)),
            Change::Unpin => !self.pinned,
        }
    }

    fn deploy(&mut self, signed: &SignedOrder, id: BundleId, percent: u8) {
        let trained = self.get(id).map(|d| d.trained).unwrap_or_default();
        self.kept.retain(|d| d.id != id);
        self.kept.push(Deployed { id, order: signed.clone(), withdrawn: None, trained, script_job: None });
        // The first bundle has no other to share the groups with.
        if percent < 100 && self.current.is_some_and(|current| current != id) {
            self.canary = Some(Canary { bundle: id, percent });
        } else {
            (self.current, self.canary) = (Some(id), None);
        }
        while self.kept.len() > KEPT_MAX {
            let Some(at) = self.kept.iter().position(|d| Some(d.id) != self.current) else { break };
            self.kept.remove(at);
        }
    }

    fn roll_back(&mut self, to: Option<BundleId>, at: Timestamp, by: NodeId) -> Result<(), OrderError> {
        let from = self.canary.map(|c| c.bundle).or(self.current).ok_or(OrderError::NothingBefore)?;
        let to = match to {
            Some(to) => to,
            // A canary's share goes back to the current bundle.
            None if self.canary.is_some() => self.current.ok_or(OrderError::NothingBefore)?,
            None => self.before(from).ok_or(OrderError::NothingBefore)?,
        };
        let place = self.kept.iter().position(|d| d.id == to).ok_or(OrderError::Unknown(to))?;
        self.kept[place].withdrawn = None;
        for later in self.kept[place + 1..].iter_mut().filter(|d| d.withdrawn.is_none()) {
            later.withdrawn = Some(Withdrawal { at, why: format!("rolled back by {by}") });
        }
        (self.current, self.canary) = (Some(to), None);
        Ok(())
    }

    /// Withdraws a bundle that the leader found failing. `false`: it does not run any more, or is pinned.
    pub fn withdraw(&mut self, bundle: BundleId, mut withdrawal: Withdrawal) -> bool {
        let is_canary = self.canary.is_some_and(|c| c.bundle == bundle);
        if self.pinned || !(is_canary || self.current == Some(bundle)) {
            return false;
        }
        if !is_canary {
            self.current = self.before(bundle).or_else(|| self.canary.take().map(|c| c.bundle));
        }
        self.canary.take_if(|c| c.bundle == bundle);
        withdrawal.why.truncate(withdrawal.why.floor_char_boundary(WHY_LEN_BYTES_MAX));
        if let Some(kept) = self.kept.iter_mut().find(|d| d.id == bundle) {
            kept.withdrawn = Some(withdrawal);
        }
        self.revision += 1;
        true
    }

    /// Gives all new episodes to a canary that the leader found good. `false`: it is no canary any more.
    pub fn promote(&mut self, bundle: BundleId) -> bool {
        if self.canary.is_none_or(|c| c.bundle != bundle) {
            return false;
        }
        (self.current, self.canary) = (Some(bundle), None);
        self.revision += 1;
        true
    }

    /// Counts the episodes that a step consumed of each bundle.
    pub fn note_trained(&mut self, of_step: &BTreeMap<BundleId, Trained>) {
        for kept in &mut self.kept {
            if let Some(more) = of_step.get(&kept.id) {
                kept.trained.episodes += more.episodes;
                kept.trained.reward_sum += more.reward_sum;
            }
        }
    }
}

fn check(bundle: &Bundle, percent: u8) -> Result<(), OrderError> {
    let field = |field: &str, expected: String, got| Err(OrderError::Field { field: field.into(), expected, got });
    if !(1..=100).contains(&percent) {
        return field("percent", "1 to 100".into(), percent.into());
    }
    if bundle.name.is_empty() || bundle.name.len() > NAME_LEN_BYTES_MAX {
        return field("name", format!("1 to {NAME_LEN_BYTES_MAX} bytes"), bundle.name.len() as u64);
    }
    let len = bundle.archive.len_bytes;
    if len == 0 || len > ARCHIVE_LEN_BYTES_MAX {
        return field("archive", format!("1 to {ARCHIVE_LEN_BYTES_MAX} bytes"), len);
    }
    Ok(bundle.archive.check()?)
}

/// The bundles that a client is to run, as the leader passes them on: signed orders, which the client checks itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The order whose bundle runs new episodes.
    pub main: SignedOrder,
    /// The order whose bundle runs a share of the groups, and that share of 100.
    pub canary: Option<(SignedOrder, u8)>,
}

impl Offer {
    /// The bundle that runs `episode`. All episodes of a group get the same one, unless it changed meanwhile: they are
    /// compared with each other, and a policy learns nothing from the difference between two agents.
    #[must_use]
    pub fn choose(&self, episode: &Assignment) -> Option<&Bundle> {
        let key = match episode.purpose {
            Purpose::Train => encode(&(episode.group.term, episode.group.seq)),
            Purpose::Eval { .. } => episode.episode.0.to_vec(),
        };
        let draw = Hash::of(&key).0[..8].iter().fold(0u64, |n, byte| n << 8 | u64::from(*byte)) % 100;
        match &self.canary {
            Some((canary, percent)) if draw < u64::from(*percent) => canary.bundle(),
            _ => self.main.bundle(),
        }
    }
}

#[cfg(test)]
mod tests;
