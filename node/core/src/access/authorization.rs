//! The level of each node for each model, as far as this node knows, and the requests that it denied.
//!
//! The logs of this node's own groups give the rosters of their models, and [`crate::models`] asks for the others. While
//! the mesh has no model, the [`InterimRoster`] counts.

use crate::watch::{self};
use parking_lot::Mutex;
use starling_protocol::control::ModelState;
use starling_protocol::planted::{self, Bug};
use starling_protocol::record::NodeRecord;
use starling_protocol::roster::{Credential, InterimRoster, Level, Member, Roster, RosterError, SignedDecision};
use starling_protocol::signed::Verifier;
use starling_protocol::{Hash, ModelName, NodeId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Most models that a node knows, with their rosters and groups. Their list takes 400 bytes each, and must fit a call.
pub(crate) const MODELS_MAX: usize = 2048;
/// Refused attempts that are remembered, each kind of each node once.
const REFUSALS_MAX: usize = 64;

/// What a node brings when it starts.
#[derive(Clone, Debug, Default)]
pub struct Invitation {
    /// Nodes whose word counts before a model is known: those that the ticket names, or this node alone if it begins a
    /// mesh. `None`, in the folder of a former release: everybody's.
    pub trusted: Option<BTreeSet<NodeId>>,
    /// The invitation by which this node came.
    pub credential: Option<Credential>,
    /// The node that began the mesh, if it is known: it owns the first model, whoever brings that.
    pub founder: Option<NodeId>,
    /// What the node's last run knew, if the mesh had no model then.
    pub interim: Option<InterimRoster>,
    /// Whether the mesh had a model when the node last ran.
    pub had_models: bool,
}

/// An attempt that was refused to a node without a say.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// Who tried.
    pub from: NodeId,
    /// What it tried, as a verb with its object: `end a job`.
    pub what: String,
    /// Why not.
    pub why: String,
    pub times: u64,
    /// The last time.
    pub at: Timestamp,
}

/// See the module's documentation.
pub struct Authorization {
    node: NodeId,
    has_invitation: bool,
    known: Mutex<AuthorizationState>,
    refusals: Mutex<Vec<Refusal>>,
    /// Grows with every change of who has a say.
    changed: watch::Sender<u64>,
}

#[derive(Default)]
struct AuthorizationState {
    /// Counts while `rosters` is empty. `None` in the directory of a former release, where every node counts.
    interim: Option<InterimRoster>,
    /// The rosters of the models that were not dropped.
    rosters: BTreeMap<ModelName, Arc<Roster>>,
    /// The id and revision of each roster as this node's log last had it.
    logged: BTreeMap<ModelName, (Hash, u64)>,
    /// Of each model, the newest decision of an owner that its log has not shown yet.
    early: BTreeMap<ModelName, Early>,
}

/// A decision that an owner told this node, and whom it shuts out.
struct Early {
    decision: SignedDecision,
    shut_out: BTreeSet<NodeId>,
}

impl AuthorizationState {
    /// The rosters that count: those of the models, or else the interim one.
    fn counting(&self) -> impl Iterator<Item = &Roster> {
        let interim = self.interim.iter().filter(|_| self.rosters.is_empty()).map(InterimRoster::roster);
        self.rosters.values().map(Arc::as_ref).chain(interim)
    }

    fn level_for(&self, model: &ModelName, roster: &Roster, node: NodeId) -> Level {
        let is_out = self.early.get(model).is_some_and(|e| e.shut_out.contains(&node));
        if is_out { Level::ShutOut } else { roster.level(node) }
    }
}

impl std::fmt::Debug for Authorization {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Authorization")
    }
}

impl Authorization {
    /// What `node` knows when it starts with `invitation`.
    #[must_use]
    pub fn new(node: NodeId, invitation: &Invitation) -> Arc<Self> {
        let mut interim = invitation.interim.clone();
        if let Some(named) = &invitation.trusted {
            interim.get_or_insert_default().add(invitation.founder, named.iter().copied());
        }
        let known = AuthorizationState { interim, ..AuthorizationState::default() };
        Arc::new(Self {
            node,
            has_invitation: invitation.credential.is_some(),
            known: Mutex::new(known),
            refusals: Mutex::default(),
            changed: watch::channel(0).0,
        })
    }

    /// What `node` may do for `model`; for one without a known roster, what it may do anywhere.
    #[must_use]
    pub fn level_for(&self, model: &ModelName, node: NodeId) -> Level {
        {
            let known = self.known.lock();
            if let Some(roster) = known.rosters.get(model) {
                return known.level_for(model, roster, node);
            }
        }
        self.level(node)
    }

    /// The most that `node` may do for any model. An owner who shuts it out counts more than whoever has not heard of
    /// it.
    #[must_use]
    pub fn level(&self, node: NodeId) -> Level {
        let known = self.known.lock();
        if known.rosters.is_empty() {
            return match known.interim.as_ref().map_or(Level::Invited, |interim| interim.roster().level(node)) {
                Level::Stranger if node == self.node => Level::Invited,
                level => level,
            };
        }
        let levels = known.rosters.iter().map(|(model, roster)| known.level_for(model, roster, node));
        let (least, most) = levels.fold((Level::Owner, Level::ShutOut), |(a, b), l| (a.min(l), b.max(l)));
        if most == Level::Stranger && least == Level::ShutOut { Level::ShutOut } else { most }
    }

    /// Whether this node came with a public ticket, and is not invited to `model` or, without its roster, to any.
    #[must_use]
    pub fn is_outsider(&self, model: &ModelName) -> bool {
        let known = self.known.lock();
        let is_left_out = || known.counting().next().is_some() && !known.counting().any(|it| it.has(self.node));
        !self.has_invitation && known.rosters.get(model).map_or_else(is_left_out, |roster| !roster.has(self.node))
    }

    /// Whether `node` has a say anywhere.
    #[must_use]
    pub fn has(&self, node: NodeId) -> bool {
        self.level(node) >= Level::Invited
    }

    /// Takes a model's roster from this node's log, unless the known one is a later state of it.
    pub fn note(&self, model: &ModelName, state: &ModelState) {
        if state.dropped {
            return self.retire(model);
        }
        let roster = &state.roster;
        let (mut known, logged) = (self.known.lock(), (roster.id, roster.revision));
        if known.logged.get(model) == Some(&logged) {
            return;
        }
        known.logged.insert(model.clone(), logged);
        drop(known);
        self.take(model, roster, |old| {
            old.id != roster.id || old.decisions <= roster.decisions && !old.extends(roster)
        });
    }

    /// Takes a roster that one invited node reports, if it is the first of its model or only adds invited nodes.
    /// Returns `false` if it needs a confirmation.
    pub(crate) fn hear(&self, model: &ModelName, roster: &Roster) -> bool {
        let is_believed = |old: &Roster| {
            roster.extends(old)
                || planted::has(Bug::TrustInvited) && old.id == roster.id && old.revision < roster.revision
        };
        self.take(model, roster, is_believed);
        self.roster(model).is_none_or(|known| *known == *roster)
    }

    /// Takes a roster that an owner or a majority of the model's voters reports, unless it lacks a known decision.
    pub(crate) fn hear_confirmed(&self, model: &ModelName, roster: &Roster) {
        self.take(model, roster, |old| old.id != roster.id || old.decisions <= roster.decisions);
    }

    fn take(&self, model: &ModelName, roster: &Roster, replaces: impl FnOnce(&Roster) -> bool) {
        if roster.is_empty() {
            return; // of a former release, whose first leader is about to name somebody
        }
        {
            let mut known = self.known.lock();
            let is_news = match known.rosters.get(model) {
                Some(old) => **old != *roster && replaces(old),
                None => known.rosters.len() < MODELS_MAX,
            };
            if !is_news {
                return;
            }
            known.rosters.insert(model.clone(), Arc::new(roster.clone()));
            // This one is in the log now, or another owner's came first.
            let is_over =
                |e: &Early| !roster.is_current(e.decision.decision.number) || e.decision.decision.roster != roster.id;
            if known.early.get(model).is_some_and(is_over) {
                known.early.remove(model);
            }
        }
        self.report_change();
    }

    /// Forgets the roster of a model that was dropped: its log takes no decision any more, so it could keep a banned
    /// node in the mesh for ever. The members of the last model go on as the interim roster.
    pub(crate) fn retire(&self, model: &ModelName) {
        if planted::has(Bug::TrustInvited) {
            return;
        }
        {
            let mut known = self.known.lock();
            let Some(roster) = known.rosters.remove(model) else { return };
            known.early.remove(model);
            if known.rosters.is_empty() {
                known.interim.get_or_insert_default().succeed(&roster);
            }
        }
        self.report_change();
    }

    /// The interim roster, if it counts: no model is known.
    #[must_use]
    pub fn interim(&self) -> Option<InterimRoster> {
        let known = self.known.lock();
        known.interim.clone().filter(|_| known.rosters.is_empty())
    }

    /// Carries out a decision for the interim roster, whose signature was checked. Returns whether anything changed.
    ///
    /// # Errors
    /// [`RosterError`]; [`RosterError::OtherRoster`] if a model is known.
    pub(crate) fn decide_interim(&self, decision: &SignedDecision) -> Result<bool, RosterError> {
        let changed = {
            let AuthorizationState { interim, rosters, .. } = &mut *self.known.lock();
            interim.as_mut().filter(|_| rosters.is_empty()).ok_or(RosterError::OtherRoster)?.decide(decision)?
        };
        if changed {
            self.report_change();
        }
        Ok(changed)
    }

    /// Takes a decision that an owner tells this node itself, whose signature was checked: a leader that is shut out
    /// could keep it back from the log. Returns whether it is news.
    ///
    /// # Errors
    /// [`RosterError`]: the model's log would refuse it too.
    pub(crate) fn heed(&self, model: &ModelName, decision: &SignedDecision) -> Result<bool, RosterError> {
        {
            let mut known = self.known.lock();
            let Some(roster) = known.rosters.get(model).cloned() else { return Ok(false) };
            // Only owners get the one place: an invited node could occupy it to put off its own ban.
            let may_wait = roster.level(decision.by()) == Level::Owner || planted::has(Bug::TrustInvited);
            if !may_wait || !roster.is_current(decision.decision.number) || known.early.contains_key(model) {
                return Ok(false);
            }
            let mut next = (*roster).clone();
            next.decide(decision)?;
            let is_new = |node: &NodeId| roster.level(*node) != Level::ShutOut;
            let shut_out: BTreeSet<_> = next.shut_out.keys().copied().filter(is_new).collect();
            known.early.insert(model.clone(), Early { decision: decision.clone(), shut_out });
        }
        self.report_change();
        Ok(true)
    }

    /// The decision on `model` that is to be logged yet, as far as this node was told.
    pub(crate) fn early(&self, model: &ModelName) -> Option<SignedDecision> {
        self.known.lock().early.get(model).map(|e| e.decision.clone())
    }

    /// Forgets a decision that the log refused.
    pub(crate) fn forget_early(&self, model: &ModelName) {
        if self.known.lock().early.remove(model).is_some() {
            self.report_change();
        }
    }

    /// Nodes that an owner shut out, and that have a say nowhere.
    #[must_use]
    pub fn shut_out(&self) -> BTreeSet<NodeId> {
        let named: BTreeSet<NodeId> = {
            let known = self.known.lock();
            let logged = known.counting().flat_map(|r| r.shut_out.keys());
            logged.chain(known.early.values().flat_map(|e| &e.shut_out)).copied().collect()
        };
        named.into_iter().filter(|n| *n != self.node && self.level(*n) == Level::ShutOut).collect()
    }

    /// The newest roster of `model` that this node knows.
    #[must_use]
    pub fn roster(&self, model: &ModelName) -> Option<Arc<Roster>> {
        self.known.lock().rosters.get(model).cloned()
    }

    /// All rosters that this node knows.
    #[must_use]
    pub fn rosters(&self) -> BTreeMap<ModelName, Arc<Roster>> {
        self.known.lock().rosters.clone()
    }

    /// Whether no model's roster is known yet.
    pub(crate) fn knows_no_model(&self) -> bool {
        self.known.lock().rosters.is_empty()
    }

    /// The owners of `model`; for a model without a known roster, those of the interim roster.
    pub(crate) fn owners(&self, model: &ModelName) -> BTreeSet<NodeId> {
        let known = self.known.lock();
        let roster = known.rosters.get(model).map(Arc::as_ref).or(known.interim.as_ref().map(InterimRoster::roster));
        roster.map(|roster| roster.owners.clone()).unwrap_or_default()
    }

    /// Whether `node` may come in by `credential` at `now`, for `model` or for any. Looks at no signature.
    pub(crate) fn admits(
        &self,
        model: Option<&ModelName>,
        node: NodeId,
        credential: &Credential,
        now: Timestamp,
    ) -> bool {
        let admits = |roster: &Roster| roster.admits(node, &credential.grant.grant, credential.grant.by(), now).is_ok();
        let known = self.known.lock();
        match model.and_then(|model| known.rosters.get(model)) {
            Some(roster) => admits(roster),
            None => known.counting().any(admits),
        }
    }

    /// The models whose rosters have this node and not `node`.
    pub(crate) fn models_without(&self, node: NodeId) -> Vec<ModelName> {
        let known = self.known.lock();
        let lacks = |(model, roster): &(&ModelName, &Arc<Roster>)| {
            roster.has(self.node) && known.level_for(model, roster, node) < Level::Invited
        };
        known.rosters.iter().filter(lacks).map(|(model, _)| model.clone()).collect()
    }

    /// While no model is known, admits whoever shows a valid invitation.
    pub(crate) fn welcome(&self, records: &[NodeRecord], now: Timestamp, verifier: &dyn Verifier) {
        let mut known = self.known.lock();
        let AuthorizationState { interim: Some(interim), rosters, .. } = &mut *known else { return };
        if !rosters.is_empty() {
            return;
        }
        let mut shown: Vec<_> = records.iter().filter_map(|r| Some((r.node, r.credential.as_ref()?))).collect();
        // Members first: they have used their invitations before any newcomer can.
        shown.sort_by_key(|(node, _)| !interim.roster().has(*node));
        let mut is_changed = false;
        for (node, credential) in shown {
            if interim.would_admit(node, credential, now) && credential.is_authentic(node, verifier) {
                interim.admit(node, credential, now);
                is_changed = true;
            }
        }
        drop(known);
        if is_changed {
            self.report_change();
        }
    }

    /// The first roster of a new model: the members that this node knows, this node, and `creator` among its owners. `live`
    /// are the nodes that count if nobody was ever named.
    #[must_use]
    pub(crate) fn found(&self, model: &ModelName, creator: NodeId, now: Timestamp, live: &[NodeId]) -> Roster {
        let known = self.known.lock();
        // Models of one mesh have the same members; one that others keep to themselves is small.
        let Some(largest) = known.counting().max_by_key(|r| (r.has(self.node), r.owners.len() + r.members.len()))
        else {
            return Roster::founded(model, now, [creator].into(), live.iter().copied().chain([self.node]));
        };
        let mut roster = largest.clone();
        // A node that was banned from one model must not return, nor bring others, by a model of its own.
        for other in known.counting().filter(|other| other.has(self.node)) {
            if other.shut_out.keys().any(|node| largest.has(*node)) && !planted::has(Bug::TrustInvited) {
                roster.restrict_to(other);
            }
        }
        roster.shut_out.retain(|node, _| ![self.node, creator].contains(node));
        if !roster.has(self.node) {
            roster.members.insert(self.node, Member { by: creator, grant: None, since: now });
        }
        for member in roster.members.values_mut().filter(|member| member.since == Timestamp(0)) {
            // A ticket named it, and did not say who invited it.
            (member.by, member.since) = (roster.owners.first().copied().unwrap_or(self.node), now);
        }
        roster.for_model(model, now, creator)
    }

    /// Nodes whose word counts after a restart, before any model is heard of: owners first, at most `max`.
    #[must_use]
    pub fn trusted(&self, max: usize) -> Option<BTreeSet<NodeId>> {
        let known = self.known.lock();
        known.counting().next()?;
        let owners = known.counting().flat_map(|r| r.owners.iter().copied());
        let members = known.counting().flat_map(|r| r.members.keys().copied());
        let mut trusted = BTreeSet::new();
        for node in owners.chain(members) {
            if trusted.len() >= max {
                break;
            }
            trusted.insert(node);
        }
        Some(trusted)
    }

    /// Notes that `from` was refused to do `what`, for the status.
    pub fn refuse(&self, from: NodeId, what: impl Into<String>, why: impl ToString, at: Timestamp) {
        let (what, why) = (what.into(), why.to_string());
        let mut refusals = self.refusals.lock();
        if let Some(known) = refusals.iter_mut().find(|r| r.from == from && r.what == what) {
            (known.times, known.at, known.why) = (known.times + 1, at, why);
            // Whoever tries again and again must not fill the log.
            if known.times.is_power_of_two() {
                tracing::warn!(from = %from.short(), what, why = known.why, times = known.times, "refused");
            }
            return;
        }
        tracing::warn!(from = %from.short(), what, why, "refused");
        if refusals.len() >= REFUSALS_MAX
            && let Some(oldest) = (0..refusals.len()).min_by_key(|i| refusals[*i].at)
        {
            refusals.remove(oldest);
        }
        refusals.push(Refusal { from, what, why, times: 1, at });
    }

    /// What was refused lately, the newest last.
    #[must_use]
    pub fn refusals(&self) -> Vec<Refusal> {
        let mut refusals = self.refusals.lock().clone();
        refusals.sort_by_key(|r| r.at);
        refusals
    }

    /// Changes with who has a say.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.changed.receiver()
    }

    fn report_change(&self) {
        self.changed.modify(|n| {
            *n += 1;
            true
        });
    }
}

#[cfg(test)]
mod tests;
