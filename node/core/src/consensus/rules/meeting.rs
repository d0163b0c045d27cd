//! What a member knows about other branches, and what it does in one round of a meeting with them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use starling_protocol::meeting::BranchSummary;
use starling_protocol::{Branch, NodeId};
use tokio::time::Instant;

/// How long a loser commits no step after it last heard from the winner. It outlasts a call's timeout and an election.
const PAUSE: Duration = Duration::from_secs(10);

/// A node that is in another branch of the same model.
#[derive(Debug)]
pub(crate) struct Rival {
    pub(crate) node: NodeId,
    pub(crate) summary: BranchSummary,
}

impl Rival {
    pub(crate) fn leads(&self) -> bool {
        self.summary.leader == Some(self.node)
    }

    /// Whether its branch comes after that of `own` in the fixed order of branches.
    pub(crate) fn is_greater(&self, own: &BranchSummary) -> bool {
        self.summary.lineage.branch > own.lineage.branch
    }
}

#[derive(Clone, Debug)]
pub(crate) enum MeetingEvent {
    /// An invited node seems to be in another branch.
    RivalFound(NodeId),
    /// It is dead, has no history, or is in this branch.
    RivalGone(NodeId),
    /// This node, as its branch's leader, has compared the two branches.
    Compared {
        rival: NodeId,
        may_invite: bool,
    },
    /// This branch must commit no step for a while.
    Pause,
    /// This node has begun to fetch weights, which the text names.
    Fetching(String),
    WeightsFetched(Branch),
    /// This node is ready to join the branch with this summary, or none.
    ReadyFor(Option<Arc<BranchSummary>>),
}

/// What one run of a group knows about other branches.
#[derive(Clone, Debug, Default)]
pub(crate) struct Meeting {
    /// Invited nodes that seem to be in another branch, each with whether this branch may invite it now.
    pub(crate) rivals: BTreeMap<NodeId, bool>,
    paused_until: Option<Instant>,
    /// The branch whose weights this node has fetched. Once is enough, as a slow link would never catch up with its steps.
    pub(crate) fetched: Option<Branch>,
    pub(crate) ready_for: Option<Arc<BranchSummary>>,
    /// What the meeting waits for, in words.
    pub(crate) wait: Option<String>,
}

impl Meeting {
    pub(super) fn note(&mut self, now: Instant, event: MeetingEvent) {
        match event {
            MeetingEvent::RivalFound(node) => {
                self.rivals.entry(node).or_default();
            }
            MeetingEvent::RivalGone(node) => drop(self.rivals.remove(&node)),
            MeetingEvent::Compared { rival, may_invite } => drop(self.rivals.insert(rival, may_invite)),
            MeetingEvent::Pause => self.paused_until = Some(now + PAUSE),
            MeetingEvent::Fetching(wait) => self.wait = Some(wait),
            MeetingEvent::WeightsFetched(branch) => self.fetched = Some(branch),
            MeetingEvent::ReadyFor(winner) => self.ready_for = winner,
        }
    }

    pub(crate) fn has_rivals(&self) -> bool {
        !self.rivals.is_empty()
    }

    /// Whether `node` is in another branch that it cannot leave yet.
    pub(crate) fn is_unsettled(&self, node: NodeId) -> bool {
        self.rivals.get(&node) == Some(&false)
    }

    pub(crate) fn paused_until(&self, now: Instant) -> Option<Instant> {
        self.paused_until.filter(|until| *until > now)
    }
}

/// What a member does in one round.
#[derive(Debug)]
pub(crate) enum Round<'a> {
    /// It prepares to join the branch that this rival leads.
    Leave(&'a Rival),
    /// It opens a generation above all rivals if [`may_open_generation`] holds once their newest weights are fetched.
    /// Otherwise it stays.
    ClaimGeneration,
    /// It stays in its branch. A leader takes in the rivals that have lost.
    Stay,
}

/// The round of `node`, whose summary is `own`. `lacks_leader` says that its branch has had no leader for a while.
pub(crate) fn round<'a>(node: NodeId, own: &BranchSummary, lacks_leader: bool, rivals: &'a [Rival]) -> Round<'a> {
    let winners = rivals.iter().filter(|it| it.leads() && it.is_greater(own) && it.summary.wins_against(own));
    if let Some(winner) = winners.max_by_key(|winner| winner.summary.lineage.branch) {
        return Round::Leave(winner);
    }
    let speaks_for_branch = own.leader.map_or(lacks_leader, |leader| leader == node);
    if own.can_lead && speaks_for_branch && rivals.iter().any(|rival| needs_generation(own, rival)) {
        return Round::ClaimGeneration;
    }
    Round::Stay
}

/// Whether `rival` has lost, and cannot join this branch unless a new generation is opened. A node moves only to a greater
/// branch, and only when that branch's leader invites it.
fn needs_generation(own: &BranchSummary, rival: &Rival) -> bool {
    let cannot_join = if own.leader.is_some() {
        rival.is_greater(own)
    } else {
        // A member that only lacks its branch's weights is no reason to cut the wait for a quorum short.
        let is_shorter = rival.summary.logged.as_ref().map(|logged| logged.version.steps()) < own.steps();
        rival.leads() || rival.is_greater(own) && is_shorter
    };
    cannot_join && own.wins_against(&rival.summary)
}

pub(crate) fn may_open_generation(own: &BranchSummary, rivals: &[Rival]) -> bool {
    rivals.iter().any(|rival| needs_generation(own, rival)) && wins_against_all(own, rivals)
}

/// Whether `own` wins against every rival that could go on. A follower may lag, so its leader must be among them.
pub(crate) fn wins_against_all(own: &BranchSummary, rivals: &[Rival]) -> bool {
    rivals.iter().all(|rival| {
        let summary = &rival.summary;
        let is_current = summary.leader.is_none_or(|leader| rivals.iter().any(|other| other.node == leader));
        let could_go_on = summary.can_lead || summary.leader.is_some();
        is_current && (own.wins_against(summary) || !could_go_on)
    })
}
