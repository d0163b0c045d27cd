//! Every request of a peer with the one permission that it needs, and the check of that permission.
//!
//! [`crate::Dispatch`] passes a request to its service only after [`Groups::permit`]. The `match` in
//! [`Request::action`] names every kind of request, so a new one does not compile without an [`Action`].

use crate::consensus::{Groups, RaftFrame};
use crate::leader::PartsCall;
use bytes::Bytes;
use starling_protocol::codec::{DecodeError, decode};
use starling_protocol::control::ControlEntry;
use starling_protocol::permission::{Permission, Unauthorized};
use starling_protocol::planted::{self, Bug};
use starling_protocol::roster::Strangers;
use starling_protocol::wire::{
    Ask, BlobCall, CALL_LEN_BYTES_MAX, JobAsk, LeaderCall, ModelsCall, RolloutCall, ScoringCall, Service,
};
use starling_protocol::{ModelName, NodeId};

macro_rules! actions {
    ($($(#[doc = $doc:literal])* $name:ident: $permission:ident, $phrase:literal;)*) => {
        /// What a peer asks for, as far as permissions tell requests apart.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Action {
            $($(#[doc = $doc])* $name,)*
        }

        impl Action {
            /// Every action, in the order of the table in `docs/operations/security.md`.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The permission that the action needs.
            #[must_use]
            pub fn permission(self) -> Permission {
                match self {
                    $(Self::$name => Permission::$permission,)*
                }
            }

            /// The action in words, for `subject`: the model's name, or words that stand for one.
            #[must_use]
            pub fn describe(self, subject: &str) -> String {
                match self {
                    $(Self::$name => $phrase,)*
                }
                .replace("{}", subject)
            }
        }
    };
}

actions! {
    Membership: Connect, "take part in membership";
    ListModels: Connect, "list models and their rosters";
    /// A banned leader saves the others the wait for their election timeout.
    HandOver: Connect, "hand over the leadership of {}";
    /// A decision counts by its signature, whoever brings it.
    Decide: Connect, "pass on a signed decision about members";
    StoreRollouts: Participate, "store rollouts";
    ReadRollouts: Participate, "read rollouts";
    AskTrained: Participate, "ask which step trained on a rollout";
    AskCredit: Participate, "ask for its own token counts";
    GiveBack: Participate, "give back its episodes of {}";
    ReadStatus: Serve, "read the status of {}";
    ReadChunks: Serve, "read weights and files";
    RunEpisodes: Work, "run episodes of {}";
    AnnounceRollouts: Work, "announce rollouts of {}";
    Generate: Work, "ask {} for completions";
    Score: Member, "have {} score texts";
    ReportVolunteer: Member, "report a volunteer of {}";
    ListRollouts: Member, "ask which rollouts are here";
    ListChunks: Member, "ask which chunks are here";
    PlaceChunks: Member, "have others hold weights and files";
    ReadHistory: Member, "read the steps and job settings of {}";
    ReadUnreached: Member, "ask which nodes are unreachable";
    AnnounceModel: Member, "announce models";
    CallIntoGroup: Member, "call this node into a group";
    Survey: Member, "survey the group of {}";
    Resign: Member, "give up its vote for {}";
    Stand: Member, "be elected leader of {}";
    Lead: Member, "lead {}";
    CreateModel: Member, "create {}";
    SubmitJob: Member, "submit a job for {}";
    EndJob: Member, "end a job of {}";
    DeployAgent: Member, "deploy an agent for {}";
    MoveModel: Member, "move {}";
    DropModel: Member, "drop {}";
    PinVersion: Member, "pin a version of {}";
    PromoteVersion: Member, "promote a version of {}";
    SealRatings: Member, "bring rated calls for {}";
    ReachRecordings: Member, "rate, count or forget recorded calls";
    /// The server also checks that the caller leads the current term.
    GiveParts: Member, "have others compute gradients of {}";
    LogAsLeader: Lead, "speak for the leader of {}";
}

/// A decoded call of a peer.
#[derive(Debug)]
pub enum Request {
    /// A SWIM frame, which membership decodes itself.
    Membership(Bytes),
    Raft(Box<RaftFrame>),
    Rollouts(RolloutCall),
    Blobs(BlobCall),
    Leader(LeaderCall),
    Scoring(ScoringCall),
    Models(ModelsCall),
    Parts(Box<PartsCall>),
}

impl Request {
    /// Decodes the `body` of a call to `service`.
    ///
    /// # Errors
    /// [`DecodeError`]
    pub fn decode(service: Service, body: &Bytes) -> Result<Self, DecodeError> {
        Ok(match service {
            Service::Swim => Self::Membership(body.clone()),
            Service::Raft => Self::Raft(decode("Raft call", body, CALL_LEN_BYTES_MAX)?),
            Service::Rollouts => Self::Rollouts(decode("rollout call", body, CALL_LEN_BYTES_MAX)?),
            Service::Blobs => Self::Blobs(decode("blob call", body, CALL_LEN_BYTES_MAX)?),
            Service::Leader => Self::Leader(decode("leader call", body, CALL_LEN_BYTES_MAX)?),
            Service::Scoring => Self::Scoring(decode("scoring call", body, CALL_LEN_BYTES_MAX)?),
            Service::Models => Self::Models(decode("models call", body, CALL_LEN_BYTES_MAX)?),
            Service::Parts => Self::Parts(decode("call about parts", body, CALL_LEN_BYTES_MAX)?),
        })
    }

    /// The request's action, and the model whose roster decides it. A request that names no model needs the permission
    /// for any, and its service gives out only the data of the models for which the peer has it.
    #[must_use]
    pub fn action(&self) -> (Action, Option<&ModelName>) {
        match self {
            Self::Membership(_) => (Action::Membership, None),
            Self::Raft(frame) => (frame.action(), Some(frame.model())),
            Self::Rollouts(RolloutCall::Put(_)) => (Action::StoreRollouts, None),
            Self::Rollouts(RolloutCall::Get(_) | RolloutCall::GetImage { .. }) => (Action::ReadRollouts, None),
            Self::Rollouts(RolloutCall::List { .. } | RolloutCall::Have(_)) => (Action::ListRollouts, None),
            Self::Blobs(BlobCall::Get(_) | BlobCall::Offer { .. }) => (Action::ReadChunks, None),
            Self::Blobs(BlobCall::Hold { .. }) => (Action::PlaceChunks, None),
            Self::Blobs(BlobCall::Have(_)) => (Action::ListChunks, None),
            Self::Leader(LeaderCall { model, ask, .. }) => (action_of(ask), Some(model)),
            Self::Scoring(ScoringCall::Score { model, .. }) => (Action::Score, Some(model)),
            Self::Scoring(ScoringCall::ExpandImage { model, .. }) => (Action::Generate, Some(model)),
            Self::Models(ModelsCall::List | ModelsCall::Roster(_)) => (Action::ListModels, None),
            Self::Models(
                ModelsCall::Steps { model, .. }
                | ModelsCall::Job { model, .. }
                | ModelsCall::Episodes { model, .. }
                | ModelsCall::History { model, .. },
            ) => (Action::ReadHistory, Some(model)),
            // A copy gives its creator the original's weights.
            Self::Models(ModelsCall::Create(seed)) => {
                (Action::CreateModel, seed.copy_of.as_ref().or(Some(&seed.model)))
            }
            Self::Models(ModelsCall::Trained(_)) => (Action::AskTrained, None),
            Self::Models(ModelsCall::Credit { model, .. }) => (Action::AskCredit, Some(model)),
            Self::Models(ModelsCall::Feedback(_)) => (Action::ReachRecordings, None),
            Self::Models(ModelsCall::Unreached) => (Action::ReadUnreached, None),
            Self::Models(ModelsCall::Decided(_)) => (Action::Decide, None),
            Self::Parts(call) => (Action::GiveParts, Some(&call.model)),
        }
    }
}

fn action_of(ask: &Ask) -> Action {
    match ask {
        Ask::Status | Ask::NextVersion { .. } | Ask::LeaseClock | Ask::Evaluations { .. } => Action::ReadStatus,
        Ask::Job(
            JobAsk::Claim { .. }
            | JobAsk::ClaimForTask
            | JobAsk::ClaimGroup(_)
            | JobAsk::Collection { .. }
            | JobAsk::TaskLine { .. },
        ) => Action::RunEpisodes,
        Ask::Job(JobAsk::ClaimForRatings { .. }) => Action::SealRatings,
        Ask::Job(JobAsk::Announce { .. }) => Action::AnnounceRollouts,
        Ask::Job(JobAsk::Abort { .. } | JobAsk::AgentFailed { .. }) => Action::GiveBack,
        Ask::Job(JobAsk::VolunteerFailed { .. }) => Action::ReportVolunteer,
        Ask::Join { .. } => Action::CallIntoGroup,
        Ask::Survey | Ask::Meet { .. } | Ask::StepsOfRun(_) => Action::Survey,
        Ask::Resign => Action::Resign,
        Ask::Propose { entry, .. } => match &***entry {
            ControlEntry::ModelCreated { .. } => Action::CreateModel,
            // I13: whoever submits a job names who deploys programs to all clients.
            ControlEntry::JobSubmitted { .. } => Action::SubmitJob,
            ControlEntry::JobEnded { .. } | ControlEntry::RunDeleted { .. } => Action::EndJob,
            ControlEntry::AgentOrdered(_) => Action::DeployAgent,
            ControlEntry::ModelMoved { .. } => Action::MoveModel,
            ControlEntry::ModelDropped => Action::DropModel,
            ControlEntry::VersionPinned { .. } | ControlEntry::SetAsideDeleted { .. } => Action::PinVersion,
            ControlEntry::VersionPromoted(_) => Action::PromoteVersion,
            ControlEntry::Decided(_) => Action::Decide,
            // I6: steps are fenced by their leader's term, and only the leader itself proposes them. What is true of a
            // job, an agent or a newcomer is for the leader to find, too.
            ControlEntry::StepCommitted(_)
            | ControlEntry::EvaluationCompleted(_)
            | ControlEntry::OptimizerStateKept { .. }
            | ControlEntry::CheckpointKept { .. }
            | ControlEntry::JobStarted { .. }
            | ControlEntry::JobFailed { .. }
            | ControlEntry::GateDecided { .. }
            | ControlEntry::BranchMerged(_)
            | ControlEntry::AgentWithdrawn { .. }
            | ControlEntry::AgentPromoted { .. }
            | ControlEntry::RosterFounded { .. }
            | ControlEntry::Admitted { .. }
            | ControlEntry::ModelUpgraded
            | ControlEntry::StopRecorded { .. }
            | ControlEntry::DecidedLate(_) => Action::LogAsLeader,
        },
    }
}

/// A request lacks its permission.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} may not {action}{}: {why}", .why.node.short(), if *.is_pending { " yet" } else { "" })]
pub struct Denied {
    /// The action in words.
    pub action: String,
    pub why: Unauthorized,
    /// Whether the peer's invitation, or the roster that has it, may still be on its way here. Retryable then.
    pub is_pending: bool,
}

impl Groups {
    /// Checks that `from` has the permission for `action`, for `model` or for any, and records a denial for the status.
    ///
    /// # Errors
    /// [`Denied`]
    pub fn permit(&self, from: NodeId, action: Action, model: Option<&ModelName>) -> Result<(), Denied> {
        let permission = action.permission();
        let is_own = from == self.node() && permission != Permission::Lead;
        if permission == Permission::Connect || is_own || is_planted(action) {
            return Ok(());
        }
        let level = model.map_or_else(|| self.invited().level(from), |model| self.level_for(model, from));
        if permission.is_granted(level, Strangers::Off) || permission.is_granted(level, self.strangers(model)) {
            return Ok(());
        }
        let is_pending = permission != Permission::Lead
            && (self.invited().is_new(from) || action == Action::CallIntoGroup && self.lacks_roster(model));
        let action = action.describe(model.map_or("", ModelName::as_str));
        let denied = Denied { action, why: Unauthorized { node: from, level, permission }, is_pending };
        if !is_pending {
            self.invited().note(from, &denied.action, &denied.why.to_string());
        }
        Err(denied)
    }
}

fn is_planted(action: Action) -> bool {
    match action {
        Action::LogAsLeader => planted::has(Bug::SkipFencing),
        Action::ReadStatus | Action::ReadChunks | Action::AnnounceRollouts => planted::has(Bug::ServeStrangers),
        _ => false,
    }
}
