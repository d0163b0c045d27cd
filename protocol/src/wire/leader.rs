//! Calls about one model to the members of its group: [`LeaderCall`] → [`LeaderReply`].

use crate::assignment::{Assignment, SignedLease};
use crate::cause::{AbortKind, Cause};
use crate::codec::Verbatim;
use crate::collection::CollectionStatus;
use crate::control::ControlEntry;
use crate::deployment::{BundleId, Offer};
use crate::ids::{EpisodeId, JobId, ModelId, ModelName, NodeId, PolicyVersion, RolloutId, StoreId, Term};
use crate::lineage::{Branch, Lineage};
use crate::meeting::BranchSummary;
use crate::status::ModelStatus;
use crate::time::Timestamp;
use crate::volunteers::Fault;
use serde::{Deserialize, Serialize};

/// Most rollouts in a [`JobAsk::Announce`]: 512 × 115 bytes with two holders each.
pub const ANNOUNCED_MAX: usize = 512;

/// A rollout that is stored, with its holders.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutAnnouncement {
    /// Hash of the sealed rollout.
    pub id: RolloutId,
    /// The job that gave the episode.
    pub job: JobId,
    /// Nodes that hold it durably.
    pub holders: Vec<NodeId>,
}

/// A call to any voter of a model. A voter answers itself or names the leader.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LeaderCall {
    /// The model that the call is about.
    pub model: ModelName,
    /// Its id, if the caller knows it. A member of another model of that name replies [`LeaderReply::OtherModel`].
    pub id: Option<ModelId>,
    /// The question or request.
    pub ask: Ask,
}

/// What is asked of a model's group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Ask {
    /// What is the state of the model? Any member answers.
    Status,
    /// To the leader, about the job that runs.
    Job(JobAsk),
    /// To the leader: put an entry into the model's log.
    Propose {
        /// The proposed entry; every replica checks its signature, if it has one.
        entry: Box<Verbatim<ControlEntry>>,
        /// The log's length when a command that may be repeated began, or 0. If the log has had the entry since then, it
        /// does not get it again.
        since: u64,
    },
    /// Take part in this branch of the model's group; a node in a lesser branch leaves that once both have met.
    Join {
        /// The sender's branch with its history.
        lineage: Lineage,
    },
    /// What do you know of the group, which has lost its quorum? See [`MemberState`].
    Survey,
    /// [`Ask::Status`], answered as soon as the model's version is another than `known`, or after some seconds. Servers
    /// outside the group follow the model by it.
    NextVersion {
        /// The newest version that the caller knows.
        known: Option<PolicyVersion>,
    },
    /// The time by the clock with which this member ends leases, see [`EpisodeId::lease_end`].
    LeaseClock,
    /// Send me the summary of your branch, and compare it with mine if that is another one.
    Meet {
        /// The caller's branch.
        branch: Branch,
        /// Whether the member is to commit no step for some seconds, because the caller is about to decide the meeting.
        pause: bool,
    },
    /// To the leader of two voters: I am stopping, so go on without my vote.
    Resign,
    /// Store the summaries of this run's steps as a blob, since your branch is going to end.
    StepsOfRun(JobId),
    /// Send me a page of this run's evaluations. Any member answers.
    Evaluations {
        /// The run.
        job: JobId,
        /// The number of evaluations before the page.
        skipped: usize,
    },
}

impl Ask {
    /// Whether the caller waits for a leader: a client that wants episodes, or a user's command.
    #[must_use]
    pub fn is_work(&self) -> bool {
        matches!(
            self,
            Self::Propose { .. }
                | Self::Job(
                    JobAsk::Claim { .. }
                        | JobAsk::ClaimForTask
                        | JobAsk::ClaimGroup(_)
                        | JobAsk::Collection { .. }
                        | JobAsk::ClaimForRatings { .. }
                )
        )
    }
}

/// What clients ask of the leader of a job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum JobAsk {
    /// Give me up to `want` episodes, and renew the leases of those that run here.
    Claim {
        /// Most new episodes in the answer.
        want: u32,
        /// Size that the caller's block should have: episodes leased and not begun.
        ahead: u32,
        /// The leases of the block, which are renewed too.
        block: Vec<SignedLease>,
        /// The leases of running episodes, to renew. A leader that did not give them takes them over where it can, if a
        /// former one signed them.
        running: Vec<SignedLease>,
        /// The code that is to run the new episodes.
        code: AgentCode,
        /// The caller's `--time-limit` in seconds, or 0 if it starts no agents.
        time_limit_s: Option<u32>,
    },
    /// Give me one episode whose task I bring.
    ClaimForTask,
    /// How far is the next batch of callers' tasks?
    Collection {
        /// The version that `agreeing` was said of.
        version: PolicyVersion,
        /// Clients of the caller's node that agree to begin the step after `version`.
        agreeing: Vec<String>,
    },
    /// These rollouts of episodes that ended lie durably on their holders: train on them. At most [`ANNOUNCED_MAX`].
    Announce {
        /// The rollouts with their holders.
        rollouts: Vec<RolloutAnnouncement>,
    },
    /// These episodes will not end here.
    Abort {
        /// The episodes, each with the cause in words.
        episodes: Vec<(EpisodeId, String)>,
    },
    /// An episode that the caller has leased has failed through no fault of the model.
    AgentFailed {
        /// The episode, whose lease the caller gives up next.
        episode: EpisodeId,
        /// The deployed agent that failed it; `None`: the client's own.
        bundle: Option<BundleId>,
        /// The cause in words.
        cause: Cause,
        /// Who is at fault.
        kind: AbortKind,
    },
    /// Send me a part of the task's line of an episode that I have leased, and renew that lease.
    TaskLine {
        /// The episode, whose assignment came [without its line](Assignment::has_long_task).
        episode: EpisodeId,
        /// Bytes of the line before the part.
        offset: u32,
        /// Most bytes of the part. The leader may send fewer.
        len_bytes: u32,
    },
    /// A volunteer did something wrong in a completion for the caller.
    VolunteerFailed {
        /// The volunteer.
        server: NodeId,
        /// What it did.
        fault: Fault,
        /// The episode that the caller gives up, because its agent has read tokens that no receipt covers.
        spoiled: Option<EpisodeId>,
        /// The episode, if it goes on with another server.
        continued: Option<EpisodeId>,
    },
    /// Give me all episodes of one group of this job. Only the first assignment has the task's line. An untrusted node
    /// gets a single episode.
    ClaimGroup(JobId),
    /// Give me episodes for calls whose ratings are final.
    ClaimForRatings {
        /// The job for which the caller has chosen the calls.
        job: JobId,
        /// The application that made them.
        application: String,
        /// Their number.
        want: u32,
    },
}

/// The code for which a client claims episodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AgentCode {
    /// An agent of the client's own, which knows nothing of the job.
    Own,
    /// The bundle that the leader offers. There are no episodes while it offers none.
    Deployed,
    /// A script or another program that names this job.
    OfJob(JobId),
}

/// Why a claim brought fewer episodes than wanted: whoever waits says for what.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WaitReason {
    /// No job of the model runs.
    NoJob,
    /// Enough episodes are running or waiting to be trained on.
    QuotaFull {
        /// Episodes that run or are accepted.
        have: u64,
        /// Most episodes that may run or be accepted.
        max: u64,
    },
    /// The leader has not applied its whole log yet.
    LeaderStarting,
    /// Every episode of an evaluation is leased.
    EvaluationFull,
    /// The job gives episodes only to callers that bring their tasks.
    TasksOfCallers,
    /// The job has tasks of its own.
    TasksOfJob {
        /// Whether a job with callers' tasks is queued behind it.
        queued: bool,
    },
    /// The caller runs deployed agents, and the model has none.
    NoAgent,
    /// The leader is paused, and no other server can lead.
    LeaderPaused,
    /// The caller is a stranger, and the job takes nothing from strangers.
    NoStrangers,
    /// The caller is a stranger, and runs as many episodes as one may.
    StrangerFull {
        /// Most episodes that it may run now; more once some of them counted.
        max: u64,
    },
    /// The caller was shut out by an owner.
    ShutOut,
    /// The caller is a stranger, and the job evaluates, which invited nodes alone do.
    EvaluationOfInvited,
    /// The job trains on transcripts, and has no episodes.
    Supervised,
    /// The job is a script's, and the caller would run other code.
    OfScript,
    /// The job trains on rated calls, and has episodes for agents only while it evaluates.
    TasksOfFeedback,
}

/// State of one member of a group that may have lost its quorum for good.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberState {
    /// The member's branch.
    #[serde(rename = "line")]
    pub branch: Branch,
    /// The newest version that the member applied.
    pub version: PolicyVersion,
    /// Term and index of the last entry in its log; nothing before the first.
    pub last: Option<(Term, u64)>,
    /// The leader whose heartbeats the member gets.
    pub leader: Option<NodeId>,
    /// Whether the member could lead a branch that it opens: a server whose disk takes writes.
    pub able: bool,
    /// Milliseconds until the member agrees to a new generation; `None` if it never does.
    pub willing_in_ms: Option<u64>,
    /// Whether a client, a command or a supervised job waits for a leader, as far as the member knows.
    pub has_work: bool,
}

/// Answers of a voter.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum LeaderReply {
    /// Answer to [`JobAsk::Claim`], [`JobAsk::ClaimGroup`] and [`JobAsk::ClaimForTask`].
    Assigned {
        /// Episodes to run, leased to the caller.
        assignments: Vec<Assignment>,
        /// Episodes of `running` that are no longer leased to the caller, who must stop them.
        revoked: Vec<EpisodeId>,
        /// Why there are fewer episodes than wanted; `None` if there are not.
        wait: Option<WaitReason>,
        /// Milliseconds after which another claim may bring more.
        retry_ms: u32,
        /// The deployed agents for the new episodes, if the caller asked for them.
        agents: Option<Box<Offer>>,
    },
    /// The call took effect.
    Done,
    /// The leader to ask instead; `None` when the voter knows none.
    NotLeader(Option<NodeId>),
    /// The entry was refused, or the call cannot be answered: the cause in words.
    Refused(String),
    /// Answer to [`Ask::Status`].
    Status(Box<ModelStatus>),
    /// Answer to [`Ask::Survey`]; `None` from a node that is not in the group.
    MemberState(Option<MemberState>),
    /// Answer to [`Ask::Join`]: the node takes part with this store.
    Joined {
        /// The node's store, to which the seat in the group belongs.
        store: StoreId,
    },
    /// Answer to [`JobAsk::Collection`]: the batch's progress, or why there is none.
    Collection(Result<Box<CollectionStatus>, WaitReason>),
    /// Answer to [`Ask::LeaseClock`].
    LeaseClock(Timestamp),
    /// Answer to [`JobAsk::TaskLine`].
    TaskLine(serde_bytes::ByteBuf),
    /// Answer to [`Ask::Meet`]; `None` from a node that has no history of the model.
    Summary(Option<Box<BranchSummary>>),
    /// Answer to [`Ask::StepsOfRun`].
    StepsOfRun(crate::manifest::Manifest),
    /// Answer to [`Ask::Evaluations`]; empty if the member has no further one.
    Evaluations(Vec<crate::control::EvaluationCompleted>),
    /// The node has a different model of that name.
    OtherModel,
}
