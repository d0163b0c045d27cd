//! One snapshot of a group, from openraft's metrics and the members' records. Every decision is made from it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use starling_protocol::control::ModelState;
use starling_protocol::record::Fitness;
use starling_protocol::{ModelName, NodeId, Term};
use starling_transport::distance::delay;
use tokio::time::Instant;

use super::sightings::Sightings;
use crate::consensus::config::GroupConfig;

/// The least number of `voters` that is more than half of them.
#[must_use]
pub fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Whether a leader would have nothing to do for a model in this state.
pub(crate) fn needs_no_leader(state: &ModelState) -> bool {
    state.dropped || !state.roster.is_empty() && state.running_job().is_none()
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Status {
    #[default]
    Voter,
    Learner,
    Outside,
}

/// The roles in a node's record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Roles {
    #[default]
    Server,
    WitnessOnly,
    Neither,
    NoRecord,
}

/// How far a member's log has come. Only a leader knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Progress {
    #[default]
    Unknown,
    /// It has acknowledged so many entries to this leader.
    Acknowledged(u64),
    /// It lacks entries that it has acknowledged to this leader.
    GoneBack,
}

/// A member of the group, or a node that could become one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Member {
    pub(crate) status: Status,
    pub(crate) roles: Roles,
    pub(crate) is_live: bool,
    /// Its store is another or an older one than the group knows, so it has forgotten its votes.
    pub(crate) has_lost_store: bool,
    pub(crate) is_authorized: bool,
    /// It leaves the mesh, or the model was moved to other servers.
    pub(crate) leaves: bool,
    pub(crate) is_paused: bool,
    pub(crate) is_disk_full: bool,
    pub(crate) fitness: Fitness,
    pub(crate) round_trip: Duration,
    pub(crate) progress: Progress,
}

impl Member {
    /// Whether its replies count in the group.
    pub(crate) fn answers(&self) -> bool {
        self.is_live && !self.has_lost_store
    }

    pub(crate) fn log_len(&self) -> Option<u64> {
        match self.progress {
            Progress::Acknowledged(len) => Some(len),
            Progress::Unknown | Progress::GoneBack => None,
        }
    }
}

/// Why this node must not lead.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unfit {
    #[error("it is a witness")]
    Witness,
    #[error("only invited nodes vote and lead, and this one is not, or was shut out")]
    Unauthorized,
    #[error("it cannot train the model, and another server can")]
    TooSmall,
    #[error("its disk does not take writes: {0}")]
    Disk(String),
    #[error(
        "a round trip takes {measured}, and a leader needs replies within {limit:?}; give all servers a longer --election-timeout"
    )]
    TooDistant { measured: String, limit: Duration },
}

#[derive(Clone, Debug)]
pub(crate) struct GroupFacts<'a> {
    pub(crate) config: &'a GroupConfig,
    pub(crate) model: &'a ModelName,
    pub(crate) state: Arc<ModelState>,
    pub(crate) node: NodeId,
    pub(crate) now: Instant,
    /// The time since this node started, on which sightings and tenures are counted.
    pub(crate) uptime: Duration,
    /// It always has this node, the voters and `raft_leader`.
    pub(crate) members: BTreeMap<NodeId, Member>,
    pub(crate) role: ServerState,
    pub(crate) term: Term,
    /// openraft's leader, which may have been silent for long.
    pub(crate) raft_leader: Option<NodeId>,
    pub(crate) voted_for: NodeId,
    /// The time since a quorum last answered this node as the leader.
    pub(crate) quorum_age: Option<Duration>,
    pub(crate) log_len: u64,
    pub(crate) applied_len: u64,
    /// Whether a change of voters is between its two entries.
    pub(crate) is_joint: bool,
    pub(crate) is_membership_committed: bool,
    /// Why openraft has stopped, if it has.
    pub(crate) stopped: Option<String>,
    pub(crate) disk_failure: Option<String>,
    /// The sightings that the node keeps for all its quiet groups.
    pub(crate) quiet_sightings: Arc<Sightings>,
}

impl GroupFacts<'_> {
    pub(crate) fn own(&self) -> &Member {
        &self.members[&self.node]
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = (NodeId, &Member)> + Clone {
        self.members.iter().filter(|(_, member)| member.status == Status::Voter).map(|(node, member)| (*node, member))
    }

    /// The nodes whose rows satisfy `wanted`.
    pub(crate) fn nodes(&self, wanted: impl Fn(&Member) -> bool) -> BTreeSet<NodeId> {
        self.members.iter().filter(|(_, member)| wanted(member)).map(|(node, _)| *node).collect()
    }

    /// Whether more than half of the voters satisfy `counts`.
    pub(crate) fn has_majority(&self, counts: impl Fn(&Member) -> bool) -> bool {
        self.voters().filter(|(_, voter)| counts(voter)).count() >= majority(self.voters().count())
    }

    /// Whether the log names no member yet.
    pub(crate) fn is_empty(&self) -> bool {
        self.voters().next().is_none()
    }

    /// Whether this member has applied its whole log, and knows of no job or change of voters.
    pub(crate) fn is_idle(&self) -> bool {
        self.stopped.is_none() && self.applied_len == self.log_len && !self.is_joint && needs_no_leader(&self.state)
    }

    /// Whether every live member has acknowledged all that this leader has applied.
    pub(crate) fn is_replicated(&self) -> bool {
        self.members
            .values()
            .all(|member| !member.is_live || member.log_len().is_none_or(|len| len == self.applied_len))
    }

    /// Whether `node` is a live, authorized server that neither leaves nor pauses, and has room for the trainer. Where no
    /// device has room, any server may lead: it reports the lack, and the job can be ended.
    pub(crate) fn may_lead(&self, node: NodeId) -> bool {
        self.is_available(node) && !self.is_too_small(node)
    }

    fn is_available(&self, node: NodeId) -> bool {
        let member = &self.members[&node];
        let is_live_server = match node == self.node {
            true => !self.config.witness,
            false => member.is_live && matches!(member.roles, Roles::Server | Roles::NoRecord),
        };
        is_live_server && member.is_authorized && !member.leaves && !member.is_paused
    }

    /// Whether `node`'s device is too small for the trainer, and that of another voter is not.
    fn is_too_small(&self, node: NodeId) -> bool {
        self.members[&node].fitness == Fitness::TooSmall
            && self.voters().any(|(other, voter)| voter.fitness != Fitness::TooSmall && self.is_available(other))
    }

    /// Whether this node is to give the leadership to whoever can take it.
    pub(crate) fn gives_up_lead(&self) -> bool {
        self.own().leaves || self.own().is_paused
    }

    pub(crate) fn unfit(&self) -> Option<Unfit> {
        if self.config.witness {
            Some(Unfit::Witness)
        } else if !self.is_empty() && !self.own().is_authorized {
            Some(Unfit::Unauthorized)
        } else if self.is_too_small(self.node) {
            Some(Unfit::TooSmall)
        } else {
            self.disk_failure.clone().map(Unfit::Disk).or_else(|| self.too_distant())
        }
    }

    /// Whether the replies of `member` come in time for it to vote.
    pub(crate) fn is_near(&self, member: &Member) -> bool {
        member.round_trip <= self.config.round_trip_max()
    }

    fn too_distant(&self) -> Option<Unfit> {
        if self.is_empty() || self.has_majority(|voter| self.is_near(voter)) {
            return None;
        }
        // Whole seconds would hide the margin, and finer figures would change the reason all the time.
        let describe =
            |(node, voter): (NodeId, &Member)| format!("{:.1} s to {}", voter.round_trip.as_secs_f64(), node.short());
        let measured: Vec<String> = self.voters().filter(|(_, voter)| !self.is_near(voter)).map(describe).collect();
        Some(Unfit::TooDistant { measured: measured.join(" and "), limit: self.config.round_trip_max() })
    }

    /// The part of the round trip to `member` that the configured times do not allow for.
    fn delay_to(&self, member: &Member) -> Duration {
        delay(member.round_trip.min(self.config.round_trip_max()))
    }

    /// The longest delay to a voter.
    pub(crate) fn delay_of_voters(&self) -> Duration {
        self.voters().map(|(_, voter)| self.delay_to(voter)).max().unwrap_or_default()
    }

    /// How long a leader counts after the sending of a heartbeat that a quorum acknowledged, or on a follower after its
    /// arrival. openraft sends the next heartbeat only after the reply, so an acknowledgement is two round trips old
    /// when the next one comes.
    pub(crate) fn lease(&self) -> Duration {
        let delay = match self.raft_leader.filter(|leader| *leader != self.node) {
            Some(leader) => self.delay_to(&self.members[&leader]),
            None => self.delay_of_voters(),
        };
        self.config.election_timeout_max + 2 * delay
    }

    /// How many voters answer and which do not, for whoever waits for a quorum.
    pub(crate) fn why_no_quorum(&self) -> String {
        let (model, voters) = (self.model, self.voters().count());
        if self.is_empty() {
            return format!("waiting for the leader of {model} to bring its log");
        }
        let describe = |(node, voter): (NodeId, &Member)| {
            format!("{}{}", node.short(), if voter.is_live { " (lost its store)" } else { "" })
        };
        let missing: Vec<String> = self.voters().filter(|(_, voter)| !voter.answers()).map(describe).collect();
        let (alive, needed) = (voters - missing.len(), majority(voters));
        let missing = if missing.is_empty() { String::new() } else { format!("; missing: {}", missing.join(", ")) };
        let distant = self.too_distant().map(|why| format!("; {why}")).unwrap_or_default();
        format!("group of {model}: {alive} of {voters} voters are alive, {needed} must answer{missing}{distant}")
    }
}
