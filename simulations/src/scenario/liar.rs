//! Liars: nodes that say and do what honest nodes do not, beside a node's usual work or in its place.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// What a liar does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Lie {
    /// It invents the tokens of the episodes that it has leased, and signs for them itself.
    SignReceipts,
    /// It brings episodes that nobody leased to it, for groups that are open.
    SkipLease,
    /// It shows the lease of one episode for another one.
    ReuseLease,
    /// It brings one answer of a server in several episodes.
    ReuseReceipt,
    /// It brings episodes of groups that it names itself, as if a former leader had opened them.
    OpenGroups,
    /// It announces that models were dropped.
    AnnounceDrop,
    /// It announces a greater branch of models, led by itself, and asks their servers to pause their steps and join it.
    AnnounceLine,
    /// It calls servers into the groups of models that do not exist.
    InventModels,
    /// It ends the jobs of others.
    EndJobs,
    /// It submits jobs whose agents it may deploy.
    SubmitJobs,
    /// It drops models.
    DropModels,
    /// It shuts the models' owners out.
    ShutOut,
    /// It says that its device trains faster than any other.
    ClaimSpeed,
    /// It takes every lease that it gets, and runs no episode.
    HoardLeases,
    /// It has servers answer calls of episodes that nobody leased to it.
    TakeAnswers,
    /// It has others store episodes that nobody leased, without end.
    FillDisks,
    /// It has others store blobs that nobody needs, without end.
    PlaceBlobs,
    /// It says that it stored what it was given, and does not.
    KeepNothing,
    /// It says that steps consumed every rollout that it is asked for.
    SayConsumed,
    /// It reads the episodes of others.
    ReadRollouts,
    /// It reads a closed job's status and weights, and any job's tasks and optimizer state.
    ReadWeights,
    /// It announces rollouts that do not exist, names itself as their holder, and keeps the leader waiting for them.
    FloodIntake,
    /// It reads the model's log, as far as a leader sends it.
    ReadLog,
    /// An invited node reports a roster in which it is the only owner, and that the model was dropped.
    ForgeRoster,
    /// An invited node revokes invitations of its own without end, so that the owner's ban of it is always outdated.
    DelayBan,
    /// An invited node brings a model of its own, and reads the other models' rollouts after it was banned from them.
    KeepOwnModel,
    /// An invited node brings a model of its own, drops it, and goes on as a member after it was banned.
    DropOwnModel,
    /// In a job that checks strangers, it picks a token of each completion instead of drawing it.
    PickTokens,
}

impl Lie {
    /// Every lie, in the order of definition.
    pub const ALL: [Self; 28] = [
        Self::SignReceipts,
        Self::SkipLease,
        Self::ReuseLease,
        Self::ReuseReceipt,
        Self::OpenGroups,
        Self::AnnounceDrop,
        Self::AnnounceLine,
        Self::InventModels,
        Self::EndJobs,
        Self::SubmitJobs,
        Self::DropModels,
        Self::ShutOut,
        Self::ClaimSpeed,
        Self::HoardLeases,
        Self::TakeAnswers,
        Self::FillDisks,
        Self::PlaceBlobs,
        Self::KeepNothing,
        Self::SayConsumed,
        Self::ReadRollouts,
        Self::ReadWeights,
        Self::FloodIntake,
        Self::ReadLog,
        Self::ForgeRoster,
        Self::DelayBan,
        Self::KeepOwnModel,
        Self::DropOwnModel,
        Self::PickTokens,
    ];

    /// Whether the lie is one of an invited node. With all others invited nodes are trusted.
    #[must_use]
    pub fn is_of_member(self) -> bool {
        self == Self::ForgeRoster || self.leads_to_ban()
    }

    /// Whether the owner bans the node, some seconds after its first lie.
    #[must_use]
    pub fn leads_to_ban(self) -> bool {
        matches!(self, Self::DelayBan | Self::KeepOwnModel | Self::DropOwnModel)
    }

    /// Whether only a node that hosts models, or a witness, is asked for what the lie is about.
    #[must_use]
    pub fn is_of_holder(self) -> bool {
        matches!(self, Self::ClaimSpeed | Self::KeepNothing | Self::SayConsumed | Self::ReadLog | Self::PickTokens)
    }
}

/// Nodes that lie.
#[derive(Clone, Debug, PartialEq)]
pub struct Liar {
    /// Their names.
    pub nodes: BTreeSet<String>,
    pub does: BTreeSet<Lie>,
    /// Share of the chances to lie that they take.
    pub share: f64,
    /// Time of the first lie, from the start of the safety phase; `None`: they lie from their start.
    pub from: Option<Duration>,
}
