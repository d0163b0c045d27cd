//! Who has a say in the mesh, as far as this node knows, and what was refused to others.
//!
//! The logs of this node's own groups say it for their models. For others it asks a node that has a say. As long as no
//! model is known, those count that this node's ticket named, and whom they invited.

use crate::watch::{self};
use parking_lot::Mutex;
use starling_protocol::planted::{self, Bug};
use starling_protocol::record::NodeRecord;
use starling_protocol::roster::{Credential, Level, Roster, RosterError, SignedDecision};
use starling_protocol::signed::Verifier;
use starling_protocol::{GrantId, ModelName, NodeId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Most models that a node knows, with their rosters.
pub(crate) const MODELS_MAX: usize = 1024;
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
    known: Mutex<AuthorizationState>,
    refusals: Mutex<Vec<Refusal>>,
    /// Grows with every change of who has a say.
    changed: watch::Sender<u64>,
}

#[derive(Default)]
struct AuthorizationState {
    trusted: Option<BTreeSet<NodeId>>,
    founder: Option<NodeId>,
    /// Nodes that were let in by each grant while no model was known.
    guests: BTreeMap<GrantId, u32>,
    rosters: BTreeMap<ModelName, Arc<Roster>>,
    /// Of each model, the newest decision of an owner that its log has not shown yet.
    early: BTreeMap<ModelName, Early>,
}

/// A decision that an owner told this node, and whom it shuts out.
struct Early {
    decision: SignedDecision,
    shut_out: BTreeSet<NodeId>,
}

impl AuthorizationState {
    fn level_for(&self, model: &ModelName, roster: &Roster, node: NodeId) -> Level {
        let is_out = self.early.get(model).is_some_and(|e| e.shut_out.contains(&node));
        if is_out { Level::ShutOut } else { roster.level(node) }
    }
}

/// A node may not do what only invited nodes may. The text names the rule and what helps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unauthorized {
    /// An owner shut the node out.
    #[error("{} was shut out by an owner, who alone can take it back: `starling member invite {node}`", .node.short())]
    ShutOut { node: NodeId },
    /// The node is not invited, as far as this node knows.
    #[error(
        "only invited nodes may, and {} is a stranger here: `starling join` it with a `starling ticket` of an invited node",
        .node.short()
    )]
    Stranger { node: NodeId },
}

impl Unauthorized {
    /// The refusal of `node`, whose `level` is too low.
    #[must_use]
    pub fn new(node: NodeId, level: Level) -> Self {
        match level {
            Level::ShutOut => Self::ShutOut { node },
            Level::Stranger | Level::Invited | Level::Owner => Self::Stranger { node },
        }
    }
}

impl std::fmt::Debug for Authorization {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Authorization")
    }
}

impl Authorization {
    #[must_use]
    pub fn new(node: NodeId, trusted: Option<BTreeSet<NodeId>>) -> Arc<Self> {
        let known = AuthorizationState { trusted, ..AuthorizationState::default() };
        Arc::new(Self { node, known: Mutex::new(known), refusals: Mutex::default(), changed: watch::channel(0).0 })
    }

    /// Notes who began the mesh.
    pub(crate) fn set_founder(&self, founder: Option<NodeId>) {
        self.known.lock().founder = founder;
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
            let counts = node == self.node || known.trusted.as_ref().is_none_or(|trusted| trusted.contains(&node));
            return if counts || planted::has(Bug::TrustEverybody) { Level::Invited } else { Level::Stranger };
        }
        let levels = known.rosters.iter().map(|(model, roster)| known.level_for(model, roster, node));
        let (least, most) = levels.fold((Level::Owner, Level::ShutOut), |(a, b), l| (a.min(l), b.max(l)));
        if most == Level::Stranger && least == Level::ShutOut { Level::ShutOut } else { most }
    }

    /// Whether `node` has a say anywhere.
    #[must_use]
    pub fn has(&self, node: NodeId) -> bool {
        self.level(node) >= Level::Invited
    }

    /// Takes a model's roster from this node's log, unless others told of a newer state of the same.
    pub fn note(&self, model: &ModelName, roster: &Roster) {
        self.take(model, roster, |old| old.id != roster.id);
    }

    /// Takes a model's roster from another node, unless it is older than the known one, or was never the same.
    pub fn hear(&self, model: &ModelName, roster: &Roster) {
        self.take(model, roster, |_| false);
    }

    fn take(&self, model: &ModelName, roster: &Roster, replaces: impl FnOnce(&Roster) -> bool) {
        if roster.is_empty() {
            return; // of a former release, whose first leader is about to name somebody
        }
        {
            let mut known = self.known.lock();
            let is_news = match known.rosters.get(model) {
                Some(old) => old.id == roster.id && old.revision < roster.revision || replaces(old),
                None => known.rosters.len() < MODELS_MAX,
            };
            if !is_news {
                return;
            }
            known.rosters.insert(model.clone(), Arc::new(roster.clone()));
            // This one is in the log now, or another one came first.
            let is_over =
                |e: &Early| e.decision.decision.number < roster.decisions || e.decision.decision.roster != roster.id;
            if known.early.get(model).is_some_and(is_over) {
                known.early.remove(model);
            }
        }
        self.report_change();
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
            if decision.decision.number < roster.decisions || known.early.contains_key(model) {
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
            let logged = known.rosters.values().flat_map(|r| r.shut_out.keys());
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

    /// While no model is known, lets in whoever shows an invitation by a node that counts already.
    pub(crate) fn welcome(&self, records: &[NodeRecord], now: Timestamp, verifier: &dyn Verifier) {
        let mut known = self.known.lock();
        let AuthorizationState { trusted: Some(trusted), guests, rosters, .. } = &mut *known else { return };
        if !rosters.is_empty() {
            return;
        }
        let mut came = 0;
        for (node, credential) in records.iter().filter_map(|r| Some((r.node, r.credential.as_ref()?))) {
            let grant = &credential.grant.grant;
            let by = credential.grant.by();
            if trusted.contains(&node) || !(trusted.contains(&by) || by == self.node) || now > grant.expires {
                continue;
            }
            let uses = guests.entry(grant.id()).or_default();
            if *uses < grant.uses && credential.is_authentic(node, verifier) {
                *uses += 1;
                trusted.insert(node);
                came += 1;
            }
        }
        drop(known);
        if came > 0 {
            self.report_change();
        }
    }

    /// The first roster of a new model: the people whom this node knows, and this node among its owners. `live` are the
    /// nodes that count if nobody was ever named.
    #[must_use]
    pub(crate) fn found(&self, model: &ModelName, now: Timestamp, live: &[NodeId]) -> Roster {
        let known = self.known.lock();
        // Models of one mesh have the same people; one that others keep to themselves is small.
        if let Some(roster) =
            known.rosters.values().max_by_key(|r| (r.has(self.node), r.owners.len() + r.members.len()))
        {
            return roster.for_model(model, now, self.node);
        }
        let invited = known.trusted.clone().unwrap_or_else(|| live.iter().copied().collect());
        let owners = known.founder.into_iter().chain([self.node]).collect();
        Roster::founded(model, now, owners, invited)
    }

    /// Nodes whose word counts after a restart, before any model is heard of: owners first, at most `max`.
    #[must_use]
    pub fn trusted(&self, max: usize) -> Option<BTreeSet<NodeId>> {
        let known = self.known.lock();
        if known.rosters.is_empty() {
            return known.trusted.clone();
        }
        let owners = known.rosters.values().flat_map(|r| r.owners.iter().copied());
        let members = known.rosters.values().flat_map(|r| r.members.keys().copied());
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
mod tests {
    use super::*;
    use starling_fixtures::{TestKey, record};
    use starling_protocol::record::Role;
    use starling_protocol::roster::{Change, Decision, Grant, SignedGrant, Whom};

    fn id(n: u8) -> NodeId {
        NodeId([n; 32])
    }

    fn guest(n: u8, by: u8, uses: u32) -> NodeRecord {
        let grant = Grant { key: id(90 + by), uses, expires: Timestamp(100) };
        let credential = Credential::new(SignedGrant::seal(grant, &TestKey(id(by))), &TestKey(id(90 + by)), id(n));
        NodeRecord { credential: Some(credential), ..record(id(n), Role::Client) }
    }

    #[test]
    fn before_there_is_a_model_those_count_whom_the_ticket_names_and_whom_they_invited() {
        let authorization = Authorization::new(id(1), Some(BTreeSet::from([id(2)])));
        let verifier = TestKey(id(1));
        assert!(authorization.has(id(1)) && authorization.has(id(2)) && !authorization.has(id(3)));
        authorization.welcome(&[guest(3, 2, 1), guest(4, 2, 1), guest(5, 9, 1)], Timestamp(100), &verifier);
        assert_eq!([3, 4, 5].map(|n| authorization.has(id(n))), [true, false, false], "one use; 9 counts for nothing");
        authorization.welcome(&[guest(6, 3, 1)], Timestamp(101), &verifier);
        assert!(!authorization.has(id(6)), "too late");
        authorization.welcome(&[guest(6, 3, 1)], Timestamp(50), &verifier);
        assert!(authorization.has(id(6)));
        // From the first model on, its log alone says it.
        let model = ModelName::new("m").unwrap();
        let roster = authorization.found(&model, Timestamp(1), &[]);
        assert_eq!(roster.owners, BTreeSet::from([id(1)]));
        assert_eq!(roster.members.keys().copied().collect::<Vec<_>>(), [id(2), id(3), id(6)]);
        authorization.note(&model, &Roster { members: BTreeMap::new(), ..roster });
        assert_eq!(authorization.level_for(&model, id(2)), Level::Stranger);
        assert_eq!(authorization.level(id(1)), Level::Owner);
    }

    #[test]
    fn in_the_folder_of_a_former_release_everybody_counts_until_a_roster_is_known() {
        let authorization = Authorization::new(id(1), None);
        assert!(authorization.has(id(7)));
        let model = ModelName::new("m").unwrap();
        let roster = Roster::founded(&model, Timestamp(1), BTreeSet::from([id(1)]), [id(2)]);
        authorization.note(&model, &roster);
        assert!(authorization.has(id(2)) && !authorization.has(id(7)));
        assert_eq!(authorization.trusted(8), Some(BTreeSet::from([id(1), id(2)])));
    }

    fn decision(roster: &Roster, change: Change, by: NodeId) -> SignedDecision {
        let (id, number) = (roster.id, roster.decisions);
        SignedDecision::seal(Decision { roster: id, number, at: Timestamp(2), change }, &TestKey(by))
    }

    #[test]
    fn a_roster_gives_way_to_newer_ones_of_its_own_and_to_this_nodes_log() {
        let (authorization, model) = (Authorization::new(id(1), None), ModelName::new("m").unwrap());
        let roster = |owner| Roster::founded(&model, Timestamp(1), BTreeSet::from([id(owner)]), [id(2)]);
        authorization.hear(&model, &Roster { revision: 5, ..roster(1) });
        authorization.hear(&model, &Roster { revision: 4, ..roster(1) });
        authorization.hear(&model, &Roster { revision: 9, ..roster(7) });
        let known = authorization.roster(&model).unwrap();
        assert_eq!((known.revision, known.owners.first()), (5, Some(&id(1))), "an older one, and one of others");
        authorization.note(&model, &Roster { revision: 4, ..roster(1) });
        assert_eq!(authorization.roster(&model).unwrap().revision, 5, "the log lags");
        authorization.note(&model, &roster(7));
        assert_eq!(authorization.level(id(7)), Level::Owner, "the log is in another branch");
    }

    #[test]
    fn an_owners_decision_counts_before_the_log_has_it_and_no_longer_once_another_came_first() {
        let (authorization, model) = (Authorization::new(id(1), None), ModelName::new("m").unwrap());
        let mut roster = Roster::founded(&model, Timestamp(1), BTreeSet::from([id(1)]), [id(2), id(3)]);
        authorization.note(&model, &roster);
        let out = |node| Change::ShutOut { whom: Whom::Node(node), given_by: node, since: None };
        let refused = authorization.heed(&model, &decision(&roster, out(id(2)), id(3)));
        assert!(matches!(refused, Err(RosterError::NotOwner { .. })), "{refused:?}");
        assert_eq!(authorization.heed(&model, &decision(&roster, out(id(2)), id(1))), Ok(true));
        assert_eq!(
            (authorization.level_for(&model, id(2)), authorization.level(id(2))),
            (Level::ShutOut, Level::ShutOut)
        );
        assert_eq!(authorization.shut_out(), BTreeSet::from([id(2)]));
        assert!(authorization.early(&model).is_some());
        let invite = Change::Invite { node: id(4) };
        roster.decide(&decision(&roster, invite, id(1))).unwrap();
        authorization.note(&model, &roster);
        assert_eq!(authorization.level(id(2)), Level::Invited);
        assert!(authorization.early(&model).is_none() && authorization.shut_out().is_empty());
    }

    #[test]
    fn refused_attempts_are_counted_and_bounded() {
        let authorization = Authorization::new(id(1), None);
        for n in 0..200_u8 {
            authorization.refuse(id(n), "end a job", "a stranger", Timestamp(n.into()));
        }
        authorization.refuse(id(199), "end a job", "a stranger", Timestamp(500));
        let refusals = authorization.refusals();
        assert_eq!(refusals.len(), REFUSALS_MAX);
        assert_eq!((refusals.last().unwrap().times, refusals.last().unwrap().at), (2, Timestamp(500)));
    }
}
