//! The entries of a model's log.

use super::{EvaluationCompleted, JobEnd, ModelFiles, Refusal, StepCommitted};
use crate::checkpoint::CheckpointKind;
use crate::codec::Text;
use crate::deployment::{BundleId, OrderError, SignedOrder, Withdrawal};
use crate::gate::GateDecision;
use crate::ids::{JobId, ModelName, NodeId, PolicyVersion, Term};
use crate::job::JobSpec;
use crate::lineage::Branch;
use crate::manifest::Manifest;
use crate::meeting::BranchMerge;
use crate::pin::PinnedVersion;
use crate::promotion::Promotion;
use crate::resume::ResumePoint;
use crate::roster::{Credential, Roster, RosterError, SignedDecision};
use crate::signed::Verifier;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// One entry of a model's log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ControlEntry {
    /// The group's first entry: where the model starts from.
    ModelCreated {
        /// The model's name in the mesh, which stays taken even after the model is dropped.
        model: ModelName,
        /// The weights of version 0.
        weights: Manifest,
        /// Tokenizer, configuration and templates, by file name.
        files: ModelFiles,
        /// Who may do what for the model. Empty in logs of former releases: see [`ControlEntry::RosterFounded`].
        roster: Roster,
        /// The training that a copy can resume.
        fork: Option<Box<ResumePoint>>,
    },
    /// A job was submitted. Jobs of a model run one after another.
    JobSubmitted {
        /// The job's id, [`JobSpec::id`].
        job: JobId,
        /// The job's settings, checked by the node that submitted it.
        spec: Box<JobSpec>,
        /// Time of submission on the submitting node's clock.
        at: Timestamp,
    },
    /// An optimizer step, which moves the model's version.
    StepCommitted(Box<StepCommitted>),
    /// The scores of a finished evaluation.
    EvaluationCompleted(EvaluationCompleted),
    /// A job's last entry: the next one begins.
    JobEnded {
        /// The job that ends.
        job: JobId,
        /// Whether its steps are done or someone stopped it.
        end: JobEnd,
        /// The node at which somebody stopped it.
        by: Option<NodeId>,
    },
    /// A deployer changes what the model's clients run.
    AgentOrdered(Box<SignedOrder>),
    /// The leader found that a deployed agent fails.
    AgentWithdrawn {
        /// The bundle that clients no longer run.
        bundle: BundleId,
        /// Time and cause of the withdrawal.
        withdrawal: Withdrawal,
    },
    /// The leader found that a canary does well: all new episodes run it.
    AgentPromoted {
        /// The canary.
        bundle: BundleId,
    },
    /// An operator chose the servers that host the model.
    ModelMoved {
        /// The chosen servers; empty: all.
        servers: BTreeSet<NodeId>,
    },
    /// An operator gives the model up. No entry after it has an effect.
    ModelDropped,
    /// The optimizer's state after a step lies on enough nodes. That takes longer than the step, which does not wait.
    OptimizerStateKept {
        /// The version that the step made.
        version: PolicyVersion,
        /// The state.
        state: Manifest,
        /// Nodes that hold it durably.
        holders: Vec<NodeId>,
    },
    /// Who may do what for a model of a release that knew no difference.
    RosterFounded {
        /// The first roster.
        roster: Roster,
    },
    /// The leader takes in a node that showed an invitation.
    Admitted {
        /// The newcomer.
        node: NodeId,
        /// What it showed; replicas check it again.
        credential: Box<Credential>,
        /// When it did, on the leader's clock.
        at: Timestamp,
    },
    /// An owner names others, or shuts somebody out. Leaders log it as [`ControlEntry::DecidedLate`], and did not before
    /// release 0.7.0.
    Decided(Box<SignedDecision>),
    /// An owner's decision, which holds even if invited nodes have revoked invitations of their own since it was signed.
    DecidedLate(Box<SignedDecision>),
    /// The later steps of a model of release 0.2.0 name their weights as files. Its first leader logs this.
    ModelUpgraded,
    /// A version is kept under a name, or no longer.
    VersionPinned {
        /// The pin's name.
        name: String,
        /// `None` removes the pin.
        pin: Option<Box<PinnedVersion>>,
    },
    /// The leader stops a job that no server could train.
    JobFailed {
        /// The job that ends.
        job: JobId,
        /// The cause in words.
        cause: String,
    },
    /// The leader takes over what only a branch has that lost against this one.
    BranchMerged(Box<BranchMerge>),
    /// An owner deletes a version that was set aside.
    SetAsideDeleted {
        /// Its [name](crate::set_aside::SetAside::name).
        name: String,
    },
    /// The leader keeps the current version, if that is [due](super::ModelState::due_checkpoint).
    CheckpointKept {
        /// The current version.
        version: PolicyVersion,
        /// Why it is kept.
        kind: CheckpointKind,
    },
    /// Says who has stopped a job. Only logs of release 0.6.0 have it, behind the job's end.
    StopRecorded {
        /// The stopped job.
        job: JobId,
        /// The node at which somebody stopped it.
        by: NodeId,
    },
    /// The leader begins a job, before its first episode.
    JobStarted {
        /// The job, which must be the first that is not over.
        job: JobId,
        /// The record of its first version, if the model serves other weights than those that the job names.
        restart: Option<Box<StepCommitted>>,
        /// The nodes that hold the optimizer state which the job takes over; empty if there is none, or it is lost.
        optimizer_holders: Vec<NodeId>,
    },
    /// A run that is over is deleted with all that it keeps.
    RunDeleted {
        /// One of its jobs.
        job: JobId,
    },
    /// A served model adopts weights.
    VersionPromoted(Box<Promotion>),
    /// The leader has decided on an evaluated version, and has promoted it if it passed.
    GateDecided {
        /// The job that made the version.
        job: JobId,
        /// The decision.
        decision: GateDecision,
    },
}

impl Text for ControlEntry {}

impl ControlEntry {
    /// The node that the entry names as its author, and that alone may propose it.
    #[must_use]
    pub fn author(&self) -> Option<NodeId> {
        match self {
            Self::JobSubmitted { spec, .. } => spec.submitted_by,
            Self::JobEnded { by, .. } => *by,
            Self::VersionPinned { pin: Some(pin), .. } => pin.pinned_by,
            _ => None,
        }
    }

    /// The record of the version that the entry makes, if it is applied in `log_term`.
    #[must_use]
    pub fn into_step(self, log_term: Term) -> Option<StepCommitted> {
        match self {
            Self::VersionPromoted(promotion) => promotion.step(log_term),
            Self::StepCommitted(step) | Self::JobStarted { restart: Some(step), .. } => Some(*step),
            _ => None,
        }
    }

    /// Whether both entries set the same pin, or the model's servers, so that the later one replaces the earlier one.
    /// All other commands can be repeated without harm.
    #[must_use]
    pub fn sets_same_as(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::ModelMoved { .. }, Self::ModelMoved { .. }) => true,
            (Self::VersionPinned { name, .. }, Self::VersionPinned { name: other, .. }) => name == other,
            _ => false,
        }
    }

    /// Checks the signature of an entry that has one.
    ///
    /// # Errors
    /// [`OrderError::NotSigned`] or [`RosterError::NotSigned`]; the entry must not be applied.
    pub fn check_signature(&self, verifier: &dyn Verifier) -> Result<(), Refusal> {
        match self {
            Self::AgentOrdered(signed) if !signed.is_authentic(verifier) => {
                Err(OrderError::NotSigned(signed.by()).into())
            }
            Self::Admitted { node, credential, .. } if !credential.is_authentic(*node, verifier) => {
                Err(RosterError::NotSigned(credential.grant.by()).into())
            }
            Self::Decided(signed) | Self::DecidedLate(signed) if !signed.is_authentic(verifier) => {
                Err(RosterError::NotSigned(signed.by()).into())
            }
            _ => Ok(()),
        }
    }

    /// The entry as a new branch, opened at `fork`, takes it over from the log of the branch before. Steps beyond the
    /// fork get the new branch's numbers, since another part of the group may have logged others under the old ones.
    #[must_use]
    pub fn taken_over(self, fork: PolicyVersion, before: &Branch, branch: &Branch) -> Self {
        let renumber = |v: PolicyVersion| {
            let beyond = v > fork && v.mark() == u64::from(before.mark());
            if beyond { branch.version(v.steps()) } else { v }
        };
        let renumbered = |step: Box<StepCommitted>| {
            Box::new(StepCommitted { parent: renumber(step.parent), version: renumber(step.version), ..*step })
        };
        match self {
            Self::StepCommitted(step) => Self::StepCommitted(renumbered(step)),
            Self::JobStarted { job, restart, optimizer_holders } => {
                Self::JobStarted { job, restart: restart.map(renumbered), optimizer_holders }
            }
            Self::EvaluationCompleted(e) => {
                Self::EvaluationCompleted(EvaluationCompleted { version: renumber(e.version), ..e })
            }
            Self::OptimizerStateKept { version, state, holders } => {
                Self::OptimizerStateKept { version: renumber(version), state, holders }
            }
            Self::VersionPinned { name, pin } => {
                let pin = pin.map(|pin| Box::new(PinnedVersion { version: renumber(pin.version), ..*pin }));
                Self::VersionPinned { name, pin }
            }
            Self::CheckpointKept { version, kind } => Self::CheckpointKept { version: renumber(version), kind },
            Self::VersionPromoted(mut promotion) => {
                promotion.parent = renumber(promotion.parent);
                promotion.served.version = renumber(promotion.served.version);
                Self::VersionPromoted(promotion)
            }
            Self::GateDecided { job, decision } => {
                Self::GateDecided { job, decision: GateDecision { version: renumber(decision.version), ..decision } }
            }
            other => other,
        }
    }
}
