//! Invited nodes that try to seize a model or to outlast their ban, and the owner who bans them.

use super::{Liar, Lies, record_unpermitted};
use crate::scenario::Lie;
use crate::sim::recorder::Recorder;
use rand::RngExt;
use starling_core::NodeCore;
use starling_protocol::codec::{Verbatim, encode};
use starling_protocol::control::ControlEntry;
use starling_protocol::roster::{Change, Decision, Level, Roster, SignedDecision, Whom};
use starling_protocol::wire::{
    Ask, Gossip, LeaderCall, LeaderReply, ModelAnnouncement, RolloutCall, RolloutReply, Service, Topic,
};
use starling_protocol::{GrantId, ModelName, NodeId, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time from a node's first lie to the owner's decision to ban it.
pub(crate) const BANNED_AFTER: Duration = Duration::from_secs(10);
/// An owner's decision takes this long to reach the leader, as over a slow line.
const DECISION_TAKES: Duration = Duration::from_secs(2);
/// Attempts at a ban: another owner's decision, or a fault, may come between.
const BAN_ATTEMPTS: u32 = 6;
/// Time after which every node knows of a ban.
const KNOWN_AFTER: Duration = Duration::from_secs(10);
/// Lies after which [`Lie::DropOwnModel`] drops its model.
const DROPPED_AFTER: u32 = 10;
/// How far a forged roster is ahead of the true one.
const AHEAD: u64 = 100;

/// Has `owner` ban the `liars` from `models`.
pub(crate) async fn ban(
    owner: Arc<NodeCore>,
    models: Vec<ModelName>,
    liars: Vec<NodeId>,
    lies: Arc<Lies>,
    recorder: Recorder,
) {
    let bans: Vec<_> = models.iter().flat_map(|model| liars.iter().map(move |liar| (model, *liar))).collect();
    for (model, liar) in bans {
        let is_banned = || owner.authorization().level_for(model, liar) == Level::ShutOut;
        for _ in 0..BAN_ATTEMPTS {
            let Some(roster) = owner.authorization().roster(model).filter(|_| !is_banned()) else { break };
            let change = Change::ShutOut { whom: Whom::Node(liar), given_by: liar, since: None };
            let entry = decided(&owner, &roster, change);
            sleep(DECISION_TAKES).await;
            let _outdated = owner.models().propose(model, entry).await;
            sleep(DECISION_TAKES / 2).await;
        }
        if !is_banned() {
            return record_unpermitted(&recorder, owner.node());
        }
    }
    lies.banned.get_or_init(Instant::now);
}

fn decided(core: &NodeCore, roster: &Roster, change: Change) -> ControlEntry {
    let decision = Decision { roster: roster.id, number: roster.decisions, at: (core.clock())(), change };
    ControlEntry::Decided(Box::new(SignedDecision::seal(decision, &**core.signer())))
}

/// The name of the model that `liar` says it has brought.
pub(super) fn own_model(liar: NodeId) -> Option<ModelName> {
    ModelName::new(format!("own-{}", liar.short())).ok()
}

pub(super) fn own_roster(core: &NodeCore, model: &ModelName) -> Roster {
    Roster::founded(model, Timestamp(1), [core.node()].into(), core.membership().live_holders())
}

/// The roster of `model` with the liar as its only owner, and everybody else banned.
pub(super) fn forged_roster(core: &NodeCore, model: &ModelName) -> Option<Roster> {
    let known = core.authorization().roster(model)?;
    let others = known.owners.iter().chain(known.members.keys()).filter(|node| **node != core.node());
    Some(Roster {
        id: known.id,
        decisions: known.decisions + AHEAD,
        revision: known.revision + AHEAD,
        owners: [core.node()].into(),
        shut_out: others.map(|node| (*node, Timestamp(1))).collect(),
        ..Roster::default()
    })
}

impl Liar {
    fn publish(&self, announcement: ModelAnnouncement) {
        self.core.transport().publish(Topic::Models, encode(&Gossip::Model(announcement)));
    }

    /// Announces a newer roster, or in turn that the model was dropped.
    pub(super) fn forge_roster(&self, model: &ModelName) {
        let Some(known) = self.core.models().get(model) else { return };
        if self.reported.is_multiple_of(2) {
            self.announce_drop(model);
        } else {
            self.publish(ModelAnnouncement { roster: known.roster + AHEAD, ..known });
        }
    }

    /// Has every voter take the end of an invitation that never was.
    pub(super) async fn delay_ban(&mut self, model: &ModelName) {
        let (Some(roster), Some(known)) = (self.core.authorization().roster(model), self.core.models().get(model))
        else {
            return;
        };
        let change =
            Change::ShutOut { whom: Whom::Grant(GrantId(self.rng.random())), given_by: self.core.node(), since: None };
        let entry = Box::new(Verbatim::new(decided(&self.core, &roster, change)));
        let call = LeaderCall { model: model.clone(), id: None, ask: Ask::Propose { entry, since: 0 } };
        for voter in known.voters {
            let _refused: Option<LeaderReply> = self.call(voter, Service::Leader, &call).await;
        }
    }

    /// Announces a model of its own, and once it is banned from `model` asks for what only members get.
    pub(super) async fn outlast_ban(&mut self, model: &ModelName) {
        let (Some(own), Some(known)) = (own_model(self.core.node()), self.core.models().get(model)) else { return };
        let (job, drops) = (known.running_job, self.lie == Lie::DropOwnModel);
        let (voters, dropped) = (vec![self.core.node()], drops && self.reported > DROPPED_AFTER);
        self.publish(ModelAnnouncement {
            model: own,
            id: None,
            voters,
            leader: None,
            running_job: None,
            running_run: None,
            dropped,
            roster: 1,
            ..known
        });
        let Some(job) = job.filter(|_| self.lies.banned.get().is_some_and(|at| at.elapsed() > KNOWN_AFTER)) else {
            return;
        };
        // With a model of its own it is still a member of the mesh, which may ask for rollouts by their ids.
        let call = if drops {
            RolloutCall::Have(Vec::new())
        } else {
            RolloutCall::List { job, after: None, limit: 1, only: None }
        };
        for peer in self.holders() {
            if let Some(RolloutReply::Ids(_) | RolloutReply::Have { .. }) =
                self.call(peer, Service::Rollouts, &call).await
            {
                record_unpermitted(&self.recorder, peer);
            }
        }
    }
}
