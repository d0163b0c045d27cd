//! Who may do what for a model. It stands in the model's log, and changes by its entries only.
//!
//! Owners name owners and invited nodes, and shut nodes out. Invited nodes vote, lead, submit and end jobs, deploy, and
//! hold copies that count; they invite others by grants. Everybody else is a stranger, who has a say in nothing. Nobody
//! rises by behaving well: a patient attacker would.
//!
//! ```text
//! ticket ─ grant, secret key ─▶ Credential, in the newcomer's record ─▶ `Admitted`, logged by the leader ─▶ Roster
//! owner ─▶ SignedDecision ─▶ `Decided` ─▶ Roster
//! ```

mod decision;
mod grant;
mod interim;
mod merge;
mod trust;

pub use decision::{Change, Decision, SignedDecision, Whom};
pub use grant::{Credential, Grant, SignedGrant};
pub use interim::InterimRoster;
pub use trust::{Distrust, Strangers};

use crate::ids::{GrantId, Hash, ModelName, NodeId};
use crate::planted::{self, Bug};
use crate::time::Timestamp;
use crate::words::count;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Most invited nodes: at 100 bytes each, the roster fits into a call four times.
pub const MEMBERS_MAX: usize = 8192;
/// Most owners: people, and their spare keys.
pub const OWNERS_MAX: usize = 64;
/// Most nodes that are remembered as shut out, and most grants. Those that came first are forgotten: a node is a
/// stranger then, and an old grant has expired.
const REMEMBERED_MAX: usize = 4096;

/// What a node may do for a model; each level may do all that lower ones may.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    /// Nothing at all: nobody talks with it.
    ShutOut,
    /// It may run agents and answer calls where a job allows that, and has a say in nothing.
    #[default]
    Stranger,
    /// It may vote, lead, submit and end jobs, deploy agents, hold copies that count, and invite.
    Invited,
    /// It may also name owners, and shut others out.
    Owner,
}

impl std::fmt::Display for Level {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::ShutOut => "shut out",
            Self::Stranger => "stranger",
            Self::Invited => "invited",
            Self::Owner => "owner",
        })
    }
}

/// How an invited node came.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Member {
    /// Who invited it: an owner by name, or whoever gave the grant.
    pub by: NodeId,
    /// The grant that it showed; `None`: an owner named it, or it was there when the roster began.
    pub grant: Option<GrantId>,
    /// When the log took it in.
    pub since: Timestamp,
}

/// A grant by which somebody came, or that was ended early. Others leave no trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct GrantUse {
    /// Who gave it.
    pub by: NodeId,
    /// Nodes that came by it.
    pub uses: u32,
    /// When it ends by itself; the end of time for one that was ended before anybody came by it.
    pub expires: Timestamp,
    /// Whether it lets in nobody any more, whatever it says.
    pub ended: bool,
}

/// Who may do what for a model, equal on every replica after the same entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Roster {
    /// Tells this roster from all others, so that no decision counts for another model or mesh.
    pub id: Hash,
    /// Decisions so far. A new one names this number, so that none counts twice and none undoes what its author had
    /// not seen.
    pub decisions: u64,
    /// Changes so far, newcomers included: who has a copy sees by it whether it is the newest.
    pub revision: u64,
    /// Nodes and spare keys.
    pub owners: BTreeSet<NodeId>,
    /// Invited nodes that are no owners.
    pub members: BTreeMap<NodeId, Member>,
    /// Grants that were used or ended.
    pub grants: BTreeMap<GrantId, GrantUse>,
    /// Nodes that were shut out, and when.
    pub shut_out: BTreeMap<NodeId, Timestamp>,
    /// The number of the newest decisions that no owner made: invited nodes revoked their own invitations. They do not
    /// outdate an owner's decision.
    #[serde(default)]
    pub decisions_of_members: u64,
}

/// Why the roster does not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum RosterError {
    /// The signature or the proof does not verify.
    #[error("the invitation or decision is not signed by {0}")]
    NotSigned(NodeId),
    /// The grant's giver has no say.
    #[error("the invitation was given by {by}, who is {level} here: ask an owner for a new `starling ticket`")]
    NoGiver {
        /// Who gave the grant.
        by: NodeId,
        /// What that node is now.
        level: Level,
    },
    /// The grant's time is over.
    #[error("the invitation ended {}: ask for a new `starling ticket`", ended(*.expired, *.now))]
    Expired {
        /// End of the grant.
        expired: Timestamp,
        /// When it was shown.
        now: Timestamp,
    },
    /// As many nodes as it allows came by the grant.
    #[error("the invitation was for {}, and as many came by it: ask for a new `starling ticket`", count(*uses, "node"))]
    UsedUp {
        /// Nodes that it let in.
        uses: u32,
    },
    /// Somebody ended the grant.
    #[error("invitation {0} was revoked: ask an owner for a new `starling ticket`")]
    Revoked(GrantId),
    /// An owner shut the node out.
    #[error("{0} was shut out by an owner")]
    ShutOut(NodeId),
    /// Only owners decide this.
    #[error("{by} is {level} here, and only an owner decides this: {}", named(.owners))]
    NotOwner {
        /// Who decided.
        by: NodeId,
        /// What that node is.
        level: Level,
        /// Who could decide it.
        owners: Vec<NodeId>,
    },
    /// The decision was made for another model, or another mesh.
    #[error("the decision is for another model's members")]
    OtherRoster,
    /// Another decision came first.
    #[error(
        "another decision came first (expected number {expected}, got {got}): look at `starling member list`, and decide again"
    )]
    Outdated {
        /// The roster's number of decisions.
        expected: u64,
        /// The number that the author saw.
        got: u64,
    },
    /// Nobody could decide anything any more.
    #[error("{0} is the only owner: name another one first")]
    LastOwner(NodeId),
    /// No place is left.
    #[error("there are {max} already: shut some out first")]
    Full {
        /// The limit.
        max: u64,
    },
    /// A decision of a newer release.
    #[error("the decision is of a newer release: update the model's servers")]
    Newer,
}

fn ended(at: Timestamp, now: Timestamp) -> String {
    let ago = now.since(at).as_secs();
    match ago {
        0..120 => format!("{ago} s ago"),
        120..7200 => format!("{} min ago", ago / 60),
        _ => format!("{} h ago", ago / 3600),
    }
}

fn named(owners: &[NodeId]) -> String {
    let named: Vec<_> = owners.iter().take(4).map(NodeId::short).collect();
    format!("{}{}", named.join(", "), if owners.len() > 4 { ", …" } else { "" })
}

impl Roster {
    /// The id of the model that this roster was founded for. Each creation founds its own.
    #[must_use]
    pub fn model_id(&self) -> Option<crate::ModelId> {
        self.id.0.first_chunk().copied().map(crate::ModelId).filter(|_| !self.is_empty())
    }

    /// The first roster of `model`, made at `at`.
    #[must_use]
    pub fn founded(
        model: &ModelName,
        at: Timestamp,
        owners: BTreeSet<NodeId>,
        invited: impl IntoIterator<Item = NodeId>,
    ) -> Self {
        let by = owners.first().copied().unwrap_or_default();
        let id = Hash::of(&crate::codec::encode(&(model, at, &owners)));
        let member = Member { by, grant: None, since: at };
        let members = invited.into_iter().filter(|n| !owners.contains(n)).take(MEMBERS_MAX);
        let members = members.map(|n| (n, member)).collect();
        Self { id, revision: 1, owners, members, ..Self::default() }
    }

    /// The roster of a new model in a mesh that has this one: the same people, and `creator` among its owners.
    #[must_use]
    pub fn for_model(&self, model: &ModelName, at: Timestamp, creator: NodeId) -> Self {
        let mut roster = self.clone();
        roster.members.remove(&creator);
        roster.owners.insert(creator);
        roster.id = Hash::of(&crate::codec::encode(&(model, at, &roster.owners)));
        (roster.decisions, roster.decisions_of_members, roster.revision) = (0, 0, 1);
        roster
    }

    /// The roster as `node` may see it. An untrusted node must know whose word counts and which invitations have ended,
    /// but not who invited whom.
    #[must_use]
    pub fn shown_to(&self, node: NodeId) -> Self {
        let mut roster = self.clone();
        if !self.has(node) {
            let unknown = Member { by: NodeId::default(), grant: None, since: Timestamp(0) };
            roster.members.values_mut().for_each(|member| *member = unknown);
            roster.grants.values_mut().for_each(|grant| grant.by = unknown.by);
        }
        roster
    }

    /// The invited nodes that joined with `grant`, and those that they have invited since.
    #[must_use]
    pub fn joined_with(&self, grant: GrantId) -> BTreeMap<NodeId, Member> {
        let mut found = BTreeMap::new();
        loop {
            let came = |member: &Member| member.grant == Some(grant) || found.contains_key(&member.by);
            let all: BTreeMap<_, _> = self.members.iter().filter(|(_, m)| came(m)).map(|(n, m)| (*n, *m)).collect();
            if all.len() == found.len() {
                return all;
            }
            found = all;
        }
    }

    /// Keeps only the nodes that `other` has too, and bans those that `other` bans.
    pub fn restrict_to(&mut self, other: &Self) {
        self.owners.retain(|node| other.owners.contains(node));
        self.members.retain(|node, _| other.has(*node));
        self.shut_out.extend(&other.shut_out);
    }

    /// Whether this roster is `earlier` with nothing but further invited nodes. Every invited node can invite, so one
    /// node's report of such a change gives it no power that it did not have.
    #[must_use]
    pub fn extends(&self, earlier: &Self) -> bool {
        let admitted = (self.members.len() as u64).checked_sub(earlier.members.len() as u64);
        let ended =
            |roster: &Self| roster.grants.iter().filter(|(_, g)| g.ended).map(|(id, _)| *id).collect::<Vec<_>>();
        (self.id, self.decisions) == (earlier.id, earlier.decisions)
            && admitted.and_then(|admitted| earlier.revision.checked_add(admitted)) == Some(self.revision)
            && (&self.owners, &self.shut_out) == (&earlier.owners, &earlier.shut_out)
            && earlier.members.keys().all(|node| self.members.contains_key(node))
            && !self.shut_out.keys().any(|node| self.members.contains_key(node))
            && ended(self) == ended(earlier)
    }

    /// Whether `change` is in force.
    #[must_use]
    pub fn shows(&self, change: &Change) -> bool {
        let decision = Decision { roster: self.id, number: self.decisions, at: Timestamp(0), change: change.clone() };
        self.clone().carry_out(&decision, NodeId::default()) == Ok(false)
    }

    /// Whether the model is of a former release, and nobody has been named yet.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }

    /// What `node` may do.
    #[must_use]
    pub fn level(&self, node: NodeId) -> Level {
        if self.owners.contains(&node) {
            Level::Owner
        } else if self.members.contains_key(&node) || planted::has(Bug::TrustEverybody) {
            Level::Invited
        } else if self.shut_out.contains_key(&node) {
            Level::ShutOut
        } else {
            Level::Stranger
        }
    }

    /// Whether `node` has a say: it is invited, or an owner.
    #[must_use]
    pub fn has(&self, node: NodeId) -> bool {
        self.level(node) >= Level::Invited
    }

    /// Whether the holder of `credential` may come in at `now`. Looks at no signature.
    ///
    /// # Errors
    /// [`RosterError`], for the newcomer to read.
    pub fn admits(&self, node: NodeId, grant: &Grant, by: NodeId, now: Timestamp) -> Result<(), RosterError> {
        if self.shut_out.contains_key(&node) {
            return Err(RosterError::ShutOut(node));
        }
        if !self.has(by) {
            return Err(RosterError::NoGiver { by, level: self.level(by) });
        }
        let used = self.grants.get(&grant.id());
        if used.is_some_and(|g| g.ended) {
            return Err(RosterError::Revoked(grant.id()));
        }
        if now > grant.expires {
            return Err(RosterError::Expired { expired: grant.expires, now });
        }
        let uses = used.map_or(0, |g| g.uses);
        if uses >= grant.uses {
            return Err(RosterError::UsedUp { uses });
        }
        if self.members.len() >= MEMBERS_MAX {
            return Err(RosterError::Full { max: MEMBERS_MAX as u64 });
        }
        Ok(())
    }

    /// Takes in the node that shows a grant. `false`: it is in already.
    ///
    /// # Errors
    /// [`RosterError`]; then nothing has changed.
    pub(crate) fn admit(&mut self, node: NodeId, credential: &Credential, at: Timestamp) -> Result<bool, RosterError> {
        if self.has(node) {
            return Ok(false);
        }
        let (grant, by) = (&credential.grant.grant, credential.grant.by());
        self.admits(node, grant, by, at)?;
        let (id, expires) = (grant.id(), grant.expires);
        let used = self.grants.entry(id).or_insert(GrantUse { by, uses: 0, expires, ended: false });
        used.uses += 1;
        self.members.insert(node, Member { by, grant: Some(id), since: at });
        self.changed();
        Ok(true)
    }

    /// Records by which invitation `node` came, if the roster has the node without one, so that it can be revoked.
    fn note_invitation(&mut self, node: NodeId, credential: &Credential) {
        let Some(member) = self.members.get_mut(&node).filter(|member| member.grant.is_none()) else { return };
        let (by, grant) = (credential.grant.by(), &credential.grant.grant);
        (member.by, member.grant) = (by, Some(grant.id()));
        self.grants.entry(grant.id()).or_insert(GrantUse { by, uses: 0, expires: grant.expires, ended: false }).uses +=
            1;
    }

    /// Whether no owner has decided since the roster had `number` decisions.
    #[must_use]
    pub fn is_current(&self, number: u64) -> bool {
        (self.decisions.saturating_sub(self.decisions_of_members)..=self.decisions).contains(&number)
    }

    /// Carries out a new decision whose signature was checked. `false`: it is so already.
    ///
    /// # Errors
    /// [`RosterError`]; then nothing has changed.
    pub fn decide(&mut self, signed: &SignedDecision) -> Result<bool, RosterError> {
        let is_owner = self.level(signed.by()) == Level::Owner;
        let bans = matches!(signed.decision.change, Change::ShutOut { since: Some(_), .. });
        if bans && !is_owner && !planted::has(Bug::TrustEverybody) {
            return Err(self.not_owner(signed.by()));
        }
        let number = signed.decision.number;
        let is_late = is_owner && self.is_current(number) && !planted::has(Bug::TrustInvited);
        self.apply(signed, if is_late { self.decisions } else { number })
    }

    fn not_owner(&self, by: NodeId) -> RosterError {
        RosterError::NotOwner { by, level: self.level(by), owners: self.owners.iter().copied().collect() }
    }

    /// Carries out a decision as the one with this `number`. Logs of release 0.2.0 are replayed through it, so it
    /// accepts all that they contain: there, invited nodes could ban their own guests.
    pub(crate) fn apply(&mut self, signed: &SignedDecision, number: u64) -> Result<bool, RosterError> {
        let (decision, by) = (&*signed.decision, signed.by());
        if decision.roster != self.id {
            return Err(RosterError::OtherRoster);
        }
        let level = self.level(by);
        let decides = match &decision.change {
            // Whoever gave a grant may end it.
            Change::ShutOut { whom: Whom::Grant(id), given_by, .. } if *given_by == by => {
                level >= Level::Invited && self.grants.get(id).is_none_or(|g| g.by == by)
            }
            _ => level == Level::Owner || planted::has(Bug::TrustEverybody),
        };
        if !decides {
            return Err(self.not_owner(by));
        }
        if number != self.decisions {
            return Err(RosterError::Outdated { expected: self.decisions, got: number });
        }
        let mut next = self.clone();
        let changed = next.carry_out(decision, by)?;
        if next.owners.is_empty() {
            return Err(RosterError::LastOwner(by));
        }
        if changed {
            next.decisions += 1;
            next.decisions_of_members = if level == Level::Owner { 0 } else { next.decisions_of_members + 1 };
            next.changed();
            *self = next;
        }
        Ok(changed)
    }

    fn carry_out(&mut self, decision: &Decision, by: NodeId) -> Result<bool, RosterError> {
        match &decision.change {
            Change::Own { node } => {
                if self.owners.len() >= OWNERS_MAX {
                    return Err(RosterError::Full { max: OWNERS_MAX as u64 });
                }
                self.members.remove(node);
                self.shut_out.remove(node);
                Ok(self.owners.insert(*node))
            }
            Change::Invite { node } => {
                if self.has(*node) {
                    return Ok(false);
                }
                if self.members.len() >= MEMBERS_MAX {
                    return Err(RosterError::Full { max: MEMBERS_MAX as u64 });
                }
                self.shut_out.remove(node);
                self.members.insert(*node, Member { by, grant: None, since: decision.at });
                Ok(true)
            }
            Change::ShutOut { whom: Whom::Node(node), since, .. } => {
                let is_new = self.level(*node) != Level::ShutOut;
                self.shut_out_with_guests(*node, *since, decision.at);
                Ok(is_new)
            }
            Change::ShutOut { whom: Whom::Grant(id), given_by, since } => {
                let used = self.grants.entry(*id).or_insert(GrantUse {
                    by: *given_by,
                    uses: 0,
                    expires: Timestamp(u64::MAX),
                    ended: false,
                });
                let is_new = !std::mem::replace(&mut used.ended, true);
                let came = |m: &Member| m.grant == Some(*id) && since.is_some_and(|since| m.since >= since);
                let guests: Vec<NodeId> = self.members.iter().filter(|(_, m)| came(m)).map(|(n, _)| *n).collect();
                for guest in &guests {
                    self.shut_out_with_guests(*guest, *since, decision.at);
                }
                Ok(is_new || !guests.is_empty())
            }
            Change::ShutOut { whom: Whom::Newer, .. } | Change::Newer => Err(RosterError::Newer),
        }
    }

    /// Shuts `node` out, and whoever came by its invitations from `since` on.
    fn shut_out_with_guests(&mut self, node: NodeId, since: Option<Timestamp>, at: Timestamp) {
        let mut next = vec![node];
        while let Some(node) = next.pop() {
            self.owners.remove(&node);
            self.members.remove(&node);
            self.shut_out.insert(node, at);
            let came = |m: &Member| m.by == node && since.is_some_and(|since| m.since >= since);
            next.extend(self.members.iter().filter(|(_, m)| came(m)).map(|(n, _)| *n));
        }
    }

    fn changed(&mut self) {
        self.revision += 1;
        self.forget_oldest();
    }

    fn forget_oldest(&mut self) {
        while self.shut_out.len() > REMEMBERED_MAX {
            let first = self.shut_out.iter().min_by_key(|(node, at)| (**at, **node)).map(|(node, _)| *node);
            first.map(|node| self.shut_out.remove(&node));
        }
        // Those that end first: of an expired grant nothing need be known.
        while self.grants.len() > REMEMBERED_MAX {
            let first = self.grants.iter().min_by_key(|(id, g)| (g.expires, **id)).map(|(id, _)| *id);
            first.map(|id| self.grants.remove(&id));
        }
    }
}

#[cfg(test)]
mod tests;
