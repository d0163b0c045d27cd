//! What a client is given to run: one episode under a lease.

use crate::codec::encode;
use crate::episode::EpisodeBudget;
use crate::ids::{BundleId, EpisodeId, GroupId, Hash, JobId, ModelName, NodeId, PolicyVersion, TaskRef, Term};
use crate::role::Roles;
use crate::sampling::Sampling;
use crate::signed::{Domain, Signature, SignedMessage, Verifier};
use crate::task::TASK_LINE_INLINE_BYTES_MAX;
use crate::time::Timestamp;
use crate::timeline::HistoryRule;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// When in a job an evaluation takes place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum EvalPhase {
    /// Before the first step.
    Start,
    /// After this many steps.
    Step(u64),
    /// After the last step.
    End,
}

/// Whether an episode trains or evaluates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    /// Its rollout may be trained on.
    Train,
    /// Its rollout is only scored.
    Eval {
        /// Which of the job's evaluations it belongs to.
        phase: EvalPhase,
        /// At temperature 0 rather than with the job's sampling.
        greedy: bool,
        /// Place in the evaluation's plan.
        slot: u32,
    },
}

/// A lease as its holder renews it, complete enough for a new leader to take over a lease that its predecessor gave.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldLease {
    /// The leased episode.
    pub episode: EpisodeId,
    /// The job that gave the task.
    pub job: JobId,
    /// The group that its rollout belongs to; the default id for evaluation.
    pub group: GroupId,
    /// Counts the runs of one place in a group, from 0: a replacement has the next number.
    pub attempt: u32,
    /// The task that it runs, by its place in the set.
    pub task: TaskRef,
    /// Whether its rollout trains.
    pub purpose: Purpose,
}

impl From<&Assignment> for HeldLease {
    fn from(a: &Assignment) -> Self {
        Self {
            episode: a.episode,
            job: a.job,
            group: a.group,
            attempt: a.attempt,
            task: a.task.clone(),
            purpose: a.purpose,
        }
    }
}

/// One leased episode. The node that claimed it holds the lease until `lease_expires`; each claim renews it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Assignment {
    /// The job that gave the task.
    pub job: JobId,
    /// The model that the job trains, and that answers the agent's calls.
    pub model: ModelName,
    /// Id of this run; a replacement has an id of its own.
    pub episode: EpisodeId,
    /// The group that its rollout belongs to; the default id for evaluation.
    pub group: GroupId,
    /// Counts the runs of one place in the group, from 0: a replacement has the next number.
    pub attempt: u32,
    /// The task, by its place in the set.
    pub task: TaskRef,
    /// The task's line, a JSON object, as it stands in the set. Empty until the leader's node has read it, and for
    /// [a long one](Assignment::has_long_task).
    pub task_line: String,
    /// Whether the rollout trains.
    pub purpose: Purpose,
    /// Version that was committed when the leader gave the lease.
    pub policy_version: PolicyVersion,
    /// The term whose leader gave the lease: the fencing token.
    pub term: Term,
    /// Seed of the episode's sampling, which differs in every episode.
    pub seed: u64,
    /// Defaults of the agent's requests; in a greedy evaluation they replace what a request asks for.
    pub sampling: Sampling,
    /// When a call continues an earlier call's timeline.
    pub timelines: HistoryRule,
    /// When the lease ends unless it is renewed, on the leader's clock.
    pub lease_expires: Timestamp,
    /// The lease's length in milliseconds, so that a holder can time renewals without the leader's clock.
    pub lease_ttl_ms: u64,
    /// Nodes that must hold the rollout before the episode's end is acknowledged.
    pub replication: u8,
    /// The deployed agent that runs it, chosen as it begins; `None`: the client has an agent of its own.
    pub bundle: Option<BundleId>,
    /// Models that take part in the episode, besides the job's own.
    pub roles: Roles,
    /// The leader's signature over [`Lease::body`], which the rollout shows. Empty until the leader's node signs.
    pub signature: Option<Signature>,
    /// Length of the task's line in its set; 0 if the caller brings the task.
    pub task_len_bytes: u32,
    /// The oldest version whose tokens will be fresh enough in the episode's step.
    #[serde(default)]
    pub oldest_version: PolicyVersion,
    /// Whether a teacher scores its tokens, which rules out images.
    #[serde(default)]
    pub has_teacher: bool,
    /// The turns and tokens that the episode may use.
    #[serde(default)]
    pub budget: EpisodeBudget,
    /// See [`Assignment::environment_seed`]; `None` if the caller brings the task.
    #[serde(default)]
    pub environment_seed: Option<u32>,
    /// The number of the model's steps before the one that is to train the episode.
    #[serde(default)]
    pub due_after_steps: u64,
}

/// The environment seed that follows from `source`. It fits a signed 32-bit integer, which every environment takes.
/// Evaluations get the upper half of that range, so that they never play a seed that was trained on.
pub(crate) fn environment_seed(is_evaluation: bool, source: &impl Serialize) -> u32 {
    let hash = Hash::of(&encode(&("starling/environment-seed/1", source)));
    let random = u32::from_le_bytes(std::array::from_fn(|at| hash.0[at]));
    random >> 2 | u32::from(is_evaluation) << 30
}

impl Assignment {
    /// The seed for the agent's environment. It is equal within a group, new in the task's next group, and the same for
    /// each slot of every evaluation.
    #[must_use]
    pub fn environment_seed(&self) -> u32 {
        self.environment_seed.unwrap_or_else(|| match self.purpose {
            Purpose::Eval { slot, .. } => environment_seed(true, &slot),
            Purpose::Train if self.group == GroupId::default() => environment_seed(false, &self.seed),
            Purpose::Train => environment_seed(false, &(self.group.term, self.group.seq)),
        })
    }

    /// Whether the holder has to fetch the task's line: [`JobAsk::TaskLine`](crate::wire::JobAsk::TaskLine).
    #[must_use]
    pub fn has_long_task(&self) -> bool {
        self.task_len_bytes as usize > TASK_LINE_INLINE_BYTES_MAX
    }

    /// The lease for those who want to see it; `None` before its leader's node has signed.
    #[must_use]
    pub fn signed_lease(&self) -> Option<SignedLease> {
        let signature = self.signature.clone()?;
        Some(SignedLease { held: self.into(), term: self.term, seed: self.seed, signature })
    }

    /// What the leader signs when it gives the episode to `holder`.
    #[must_use]
    pub fn lease(&self, holder: NodeId) -> Lease<'_> {
        Lease {
            job: self.job,
            model: &self.model,
            episode: self.episode,
            group: self.group,
            task: &self.task,
            purpose: self.purpose,
            term: self.term,
            seed: self.seed,
            holder,
        }
    }
}

/// The part of an assignment that its leader vouches for: this node was to run this episode, and no other one.
#[derive(Clone, Copy, Debug)]
pub struct Lease<'a> {
    /// The job that gave the task.
    pub job: JobId,
    /// The model that the job trains.
    pub model: &'a ModelName,
    /// The leased run.
    pub episode: EpisodeId,
    /// The group that its rollout belongs to.
    pub group: GroupId,
    /// The task; without an id where the caller brings it.
    pub task: &'a TaskRef,
    /// Whether the rollout trains.
    pub purpose: Purpose,
    /// The term whose leader signs.
    pub term: Term,
    /// Seed of the episode's sampling.
    pub seed: u64,
    /// The node that runs it.
    pub holder: NodeId,
}

/// A lease with its leader's signature, as its holder shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedLease {
    /// The lease's contents.
    pub held: HeldLease,
    /// The term whose leader signed.
    pub term: Term,
    /// Seed of the episode's sampling.
    pub seed: u64,
    /// The leader's signature over [`Lease::body`].
    pub signature: Signature,
}

impl SignedLease {
    /// Whether its signer leased this episode of `model` to `holder`.
    #[must_use]
    pub fn is_authentic(&self, model: &ModelName, holder: NodeId, verifier: &dyn Verifier) -> bool {
        self.signature.verifies(verifier, Domain::Lease, &self.body(model, holder))
    }

    /// The signature for an episode of `model` that `holder` runs, as [`Verifier::verify_all`] takes it.
    #[must_use]
    pub fn signed(&self, model: &ModelName, holder: NodeId) -> SignedMessage<'_> {
        self.signature.of(Domain::Lease, &self.body(model, holder))
    }

    fn body(&self, model: &ModelName, holder: NodeId) -> Vec<u8> {
        let HeldLease { episode, job, group, task, purpose, .. } = &self.held;
        let lease = Lease {
            job: *job,
            model,
            episode: *episode,
            group: *group,
            task,
            purpose: *purpose,
            term: self.term,
            seed: self.seed,
            holder,
        };
        lease.body()
    }
}

impl Lease<'_> {
    /// The bytes that are signed.
    #[must_use]
    pub fn body(&self) -> Vec<u8> {
        // A tuple of plain values: structs may have other bytes in a later release.
        let (group, task) = ((self.group.term, self.group.seq), (&self.task.set, self.task.index, &self.task.id));
        let purpose = match self.purpose {
            Purpose::Train => None,
            Purpose::Eval { phase, greedy, slot } => Some((phase, greedy, slot)),
        };
        encode(&(self.job, self.model, self.episode, group, task, purpose, (self.term, self.seed, self.holder)))
    }
}

/// The end of an untrusted node's lease is part of its episode's id: eight random bytes, the end in seconds, and a
/// checksum of both. Every signature over a lease covers the id, and with it that end.
impl EpisodeId {
    /// This id for a lease that ends at `end`, by the leader's clock, or within the second after it.
    #[must_use]
    pub fn ending_at(mut self, end: Timestamp) -> Self {
        let seconds = u32::try_from(end.0.div_ceil(1000)).unwrap_or(u32::MAX);
        self.0[8..12].copy_from_slice(&seconds.to_be_bytes());
        let checksum = Hash::of(&self.0[..12]);
        self.0[12..].copy_from_slice(&checksum.0[..4]);
        self
    }

    /// The time after which the episode's lease is void, however often it was renewed; `None` if it has no such end.
    #[must_use]
    pub fn lease_end(self) -> Option<Timestamp> {
        let seconds = u32::from_be_bytes([self.0[8], self.0[9], self.0[10], self.0[11]]);
        let end = Timestamp(u64::from(seconds) * 1000);
        (self.ending_at(end) == self).then_some(end)
    }
}
