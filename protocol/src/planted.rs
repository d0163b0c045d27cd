//! Bugs planted on purpose, to prove that the simulator's checkers see them.
//!
//! Without the feature `planted-bugs` none of this exists in a binary: [`has`] is a constant. With it, a thread may
//! plant one bug for the runs that follow on it.

/// A way to break a promise on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bug {
    /// A holder answers a Put before its disk has synced.
    AcknowledgeBeforePersist,
    /// A deposed leader's step is passed on to the new leader, and the log takes it.
    SkipFencing,
    /// A leader marks a batch as consumed when it begins to train on it.
    ConsumeBeforeCommit,
    /// A gateway acknowledges an episode with one holder fewer than was promised.
    ForgetHolder,
    /// The quota counts timelines instead of episodes.
    CountTimelines,
    /// A restarted voter does not remember its last vote.
    ForgetVote,
    /// Log entries are not synced before they are acknowledged.
    LoseLogTail,
    /// Rollouts are admitted whatever versions sampled them.
    AdmitStale,
    /// Receipts are not verified.
    SkipReceipts,
    /// A claim that is repeated in a later term gets an episode that another client has leased.
    ReissueEpisode,
    /// A node that joins a greater branch keeps the marks of what only its own branch consumed.
    KeepOldMarks,
    /// The rollouts of an episode of several models are stored one after the other.
    EndOneByOne,
    /// Groups that come back to a new leader take no place in the order of the tasks.
    RepeatTasks,
    /// Leases do not run out, and no episode is run a second time: tasks of lost clients stay undone.
    KeepLeases,
    /// Every node counts as invited, and nobody asks for leases and receipts: so it was before there were rosters.
    TrustEverybody,
    /// Whoever is or was invited to any model is believed and served for all models, and delays owners' decisions.
    TrustInvited,
    /// Untrusted nodes get every chunk and status, fill the leader's queue, and are heard as Raft learners.
    ServeStrangers,
    /// Volunteers' tokens reach the trainer as those of invited servers do.
    SkipTokenCheck,
    /// A timeline whose tokens fail the check gets its gradient all the same.
    TrainRefused,
    /// Volunteers get completions whose draws no trainer can repeat.
    AskVolunteersAnything,
    /// A step takes whichever groups are whole first.
    OvertakeSlowGroups,
    /// Servers sample an episode with versions that will be stale in its step.
    SampleWithAnyVersion,
    /// A leader proposes a step without asking another node to hold its weights.
    SkipSecondReplica,
    /// A leader names a second replica of a step's weights without sending them there.
    NameEmptyReplica,
    /// The parts of a lost contributor count as computed.
    DropLostParts,
    /// The parts of a sum that the leader has added are computed once more.
    RepeatAddedParts,
    /// A contributor does not load the adapters of later steps.
    ContributeAtOldAdapters,
    /// A leader asks volunteers for parts of the gradient.
    AskVolunteersForParts,
    /// Of two branches that meet, the greater one goes on, however few steps it has.
    IgnoreTraining,
    /// The newest weights of a branch that ends are not set aside.
    SetNothingAside,
    /// Nodes take two models of one name for the same.
    TakeNameForModel,
}

impl Bug {
    /// Every bug, in the order of definition.
    pub const ALL: [Self; 31] = [
        Self::AcknowledgeBeforePersist,
        Self::SkipFencing,
        Self::ConsumeBeforeCommit,
        Self::ForgetHolder,
        Self::CountTimelines,
        Self::ForgetVote,
        Self::LoseLogTail,
        Self::AdmitStale,
        Self::SkipReceipts,
        Self::ReissueEpisode,
        Self::KeepOldMarks,
        Self::EndOneByOne,
        Self::RepeatTasks,
        Self::KeepLeases,
        Self::TrustEverybody,
        Self::TrustInvited,
        Self::ServeStrangers,
        Self::SkipTokenCheck,
        Self::TrainRefused,
        Self::AskVolunteersAnything,
        Self::OvertakeSlowGroups,
        Self::SampleWithAnyVersion,
        Self::SkipSecondReplica,
        Self::NameEmptyReplica,
        Self::DropLostParts,
        Self::RepeatAddedParts,
        Self::ContributeAtOldAdapters,
        Self::AskVolunteersForParts,
        Self::IgnoreTraining,
        Self::SetNothingAside,
        Self::TakeNameForModel,
    ];
}

#[cfg(feature = "planted-bugs")]
std::thread_local! {
    static PLANTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

/// Plants `bug` on this thread in place of the former one; `None` plants nothing.
#[cfg(feature = "planted-bugs")]
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

/// Whether the bug is planted on this thread.
#[cfg(feature = "planted-bugs")]
#[must_use]
pub fn has(bug: Bug) -> bool {
    PLANTED.get() == Some(bug)
}

/// Whether the bug is planted on this thread: never.
#[cfg(not(feature = "planted-bugs"))]
#[must_use]
pub const fn has(_bug: Bug) -> bool {
    false
}
