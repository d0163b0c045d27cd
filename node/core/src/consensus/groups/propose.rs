//! Entries into the log, reads behind it, and handing leadership over.

use crate::access::permissions::Action;
use openraft::ReadPolicy;
use openraft::errors::{ClientWriteError, ForwardReason, LinearizableReadError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::raft::linearizable_read::LinearizerOption;
use starling_protocol::codec::Verbatim;
use starling_protocol::control::{Applied, ControlEntry, ModelState};
use starling_protocol::pin;
use starling_protocol::planted::{self, Bug};
use starling_protocol::promotion::PromotionKind;
use starling_protocol::roster::{RosterError, SignedDecision};
use starling_protocol::run::Run;
use starling_protocol::wire::LeaderReply;
use starling_protocol::{ModelName, NodeId, Term};
use tokio::time::{Instant, sleep, timeout};

use super::Groups;
use super::group::Group;
use crate::consensus::errors::{ProposalRefusal, ProposeError, ReadError};
use crate::consensus::log::type_config::LogPayload;
use crate::consensus::rules::state::Event;

/// Longest entry: with the log's frame it must fit a call. The manifest of a single file of 64 GiB takes 2 MiB.
const ENTRY_LEN_BYTES_MAX: usize = 4 << 20;

impl Groups {
    /// Logs `entry` if this node leads, and returns what the state machine made of it.
    ///
    /// Not cancel-safe: dropped, its outcome is unknown.
    ///
    /// # Errors
    /// [`ProposeError`]
    pub async fn propose(&self, model: &ModelName, entry: ControlEntry) -> Result<Applied, ProposeError> {
        let group = self.group(model).ok_or_else(|| ProposeError::NoGroup(model.clone()))?;
        self.wake_and_await_leader(&group).await;
        self.write(&group, Verbatim::new(entry)).await
    }

    /// Answers a node that asks for an entry in the log.
    pub async fn on_propose(&self, from: NodeId, model: &ModelName, entry: Verbatim<ControlEntry>) -> LeaderReply {
        let Some(group) = self.group(model) else { return LeaderReply::NotLeader(None) };
        // A decision is an owner's, whoever brings it. A leader that it shuts out may keep it back: so every voter heeds
        // it, and whoever leads next logs it.
        if let ControlEntry::Decided(decision) = &*entry {
            if let Err(why) = entry.check_signature(self.membership.verifier()) {
                self.authorization.refuse(from, format!("decide about {model}"), &why, self.membership.now());
                return LeaderReply::Refused(why.to_string());
            }
            if !group.leadership.get().is_self {
                self.authorization.note(model, &group.state.get());
                match self.authorization.heed(model, decision) {
                    Ok(true) => group.tell(Event::UpkeepNeeded).await,
                    Ok(false) => {}
                    Err(why) => return LeaderReply::Refused(why.to_string()),
                }
            }
        }
        let leader = group.leadership.get().leader.filter(|leader| *leader != self.node);
        if leader.is_some() {
            return LeaderReply::NotLeader(leader); // who knows best who has a say
        }
        if let Err(why) = self.check_proposer(from, &group, &entry) {
            return LeaderReply::Refused(why.to_string());
        }
        let written = match &*entry {
            ControlEntry::Decided(decision) => {
                let logged = self.log_decision(&group, decision.clone()).await;
                // Other quiet groups may be waiting for their turn.
                group.tell(Event::DecisionLogged).await;
                logged
            }
            _ => self.write(&group, entry).await,
        };
        match written {
            Ok(Applied::Yes | Applied::Already) => LeaderReply::Done,
            Ok(Applied::Refused(why)) => LeaderReply::Refused(why.to_string()),
            Err(ProposeError::NotLeader(hint)) => LeaderReply::NotLeader(hint),
            Err(e) => LeaderReply::Refused(e.to_string()),
        }
    }

    /// Whether the log would take `entry` from `from`, which has the permission; an entry that would be refused must not fill the log.
    ///
    /// # Errors
    /// The rule, and what helps.
    fn check_proposer(&self, from: NodeId, group: &Group, entry: &ControlEntry) -> Result<(), ProposalRefusal> {
        let (model, state) = (&group.model, group.state.get());
        let refuse = |action: Action, why: ProposalRefusal| {
            self.authorization.refuse(from, action.describe(model.as_str()), &why, self.membership.now());
            Err(why)
        };
        match entry {
            // The sender may not have checked the job; an invalid one would stay in the log, and every leader would fail
            // on it.
            ControlEntry::JobSubmitted { spec, .. } => Ok(spec.validate()?),
            ControlEntry::Decided(decision) => self.check_decision(from, group, decision),
            // Release 0.6.0 gave these names, and each new one would replace the oldest.
            ControlEntry::VersionPinned { name, pin: Some(_) } if pin::is_automatic(name) => {
                Err(ProposalRefusal::ReservedPin(name.clone()))
            }
            // The rest cannot be undone.
            _ if state.roster.owners.contains(&from) || planted::has(Bug::TrustEverybody) => Ok(()),
            ControlEntry::ModelDropped => refuse(Action::DropModel, ProposalRefusal::OwnersOnly("drops it")),
            ControlEntry::VersionPromoted(it)
                if matches!(it.served.kind, PromotionKind::Owner | PromotionKind::Rollback) =>
            {
                refuse(Action::PromoteVersion, ProposalRefusal::OwnersOnly("promotes a version or rolls it back"))
            }
            ControlEntry::SetAsideDeleted { .. } => {
                refuse(Action::PinVersion, ProposalRefusal::OwnersOnly("deletes versions that were set aside"))
            }
            ControlEntry::VersionPinned { name, pin: None }
                if state.pins.get(name).is_none_or(|pin| pin.pinned_by != Some(from)) =>
            {
                refuse(Action::PinVersion, ProposalRefusal::OwnersOnly("removes a pin that this node did not set"))
            }
            ControlEntry::RunDeleted { job } if state.run(*job).is_some_and(|run| !is_own(&state, &run, from)) => {
                refuse(
                    Action::EndJob,
                    ProposalRefusal::OwnersOnly("deletes a job that another node submitted or pinned"),
                )
            }
            _ if from == self.node || state.may_deploy(from) => Ok(()),
            ControlEntry::ModelMoved { .. } => refuse(Action::MoveModel, ProposalRefusal::DeployersOnly),
            _ => Ok(()),
        }
    }

    /// Whether the group can carry out an owner's decision and go on.
    fn check_decision(&self, from: NodeId, group: &Group, decision: &SignedDecision) -> Result<(), ProposalRefusal> {
        let mut roster = group.state.get().roster.clone();
        if let Err(why) = roster.decide(decision) {
            // Two owners may decide at the same time.
            if !matches!(why, RosterError::Outdated { .. }) {
                self.authorization.refuse(from, format!("decide about {}", group.model), &why, self.membership.now());
            }
            return Err(why.into());
        }
        let metrics = group.metrics();
        if metrics.membership_config.membership().nodes().any(|(node, _)| roster.has(*node)) {
            return Ok(());
        }
        Err(ProposalRefusal::NoServerLeft(group.model.clone()))
    }

    /// As [`Groups::propose`], but only while this node is the leader of `term`: the check and the append are one
    /// step, so an entry of an earlier term is never logged in a later one.
    ///
    /// A quorum that is silent is waited for as long as the term lasts: the entry stays in the log of its leader, which
    /// offers it again. Callers drop the future when [`LeaderView::term`](crate::consensus::LeaderView::term) has grown.
    ///
    /// # Errors
    /// [`ProposeError`]
    pub async fn propose_as(
        &self,
        model: &ModelName,
        term: Term,
        entry: ControlEntry,
    ) -> Result<Applied, ProposeError> {
        let group = self.group(model).ok_or_else(|| ProposeError::NoGroup(model.clone()))?;
        self.wake_and_await_leader(&group).await;
        if matches!(entry, ControlEntry::StepCommitted(_) | ControlEntry::JobStarted { restart: Some(_), .. }) {
            group.closed.run_until_cancelled(group.unpaused()).await.ok_or(ProposeError::NotLeader(None))?;
        }
        self.append(&group, Some(term), Verbatim::new(entry)).await
    }

    /// As [`Groups::linearizable_barrier`], but a quiet group first elects a leader.
    pub(crate) async fn catch_up(&self, model: &ModelName) -> Result<(), ReadError> {
        let group = self.group(model).ok_or_else(|| ReadError::NoGroup(model.clone()))?;
        self.wake_and_await_leader(&group).await;
        self.linearizable_barrier(model).await
    }

    pub(super) async fn write(&self, group: &Group, entry: Verbatim<ControlEntry>) -> Result<Applied, ProposeError> {
        let after = self.config.propose_timeout;
        let appended = timeout(after, self.append(group, None, entry)).await;
        appended
            .unwrap_or_else(|_elapsed| Err(ProposeError::Unknown { after, reason: self.facts(group).why_no_quorum() }))
    }

    async fn append(
        &self,
        group: &Group,
        term: Option<Term>,
        entry: Verbatim<ControlEntry>,
    ) -> Result<Applied, ProposeError> {
        if !group.is_empty() && !self.is_authorized(group, self.node) {
            return Err(ProposeError::NotLeader(None)); // it was shut out while it led
        }
        let got = entry.bytes().len();
        if got > ENTRY_LEN_BYTES_MAX {
            return Err(ProposeError::TooLong { got, max: ENTRY_LEN_BYTES_MAX });
        }
        let began = Instant::now();
        let unknown = |reason: String| ProposeError::Unknown { after: began.elapsed(), reason };
        let outcome = loop {
            let (responder, done) = ProgressResponder::complete_only();
            let mut request = group.raft.write(LogPayload(entry.clone())).responder(responder);
            // I6: a leader that was deposed after it made the entry may lead again in a later term. openraft appends
            // only in the term that is asked for, so the old entry is refused and not logged under the new term.
            if let Some(term) = term {
                request = request.with_leader(term.0);
            }
            request.await.map_err(|fatal| unknown(fatal.to_string()))?;
            match done.await.map_err(|_dropped| unknown("the group stopped".into()))? {
                // openraft's lease does not grow with the distance, so it lapses between two acknowledgements.
                Err(ClientWriteError::ForwardToLeader(forward))
                    if forward.reason == ForwardReason::LeaseExpired && group.leadership.get().is_self =>
                {
                    sleep(self.config.heartbeat / 10).await;
                }
                outcome => break outcome,
            }
        };
        match outcome {
            Ok(response) => Ok(response.data),
            Err(ClientWriteError::ForwardToLeader(forward)) => match forward.leader_id {
                None if group.leadership.get().wait.is_some() => {
                    Err(ProposeError::NoQuorum(self.facts(group).why_no_quorum()))
                }
                leader => Err(ProposeError::NotLeader(leader)),
            },
            Err(error @ ClientWriteError::LogEntryDiscarded(_)) => Err(unknown(error.to_string())),
            // All other errors belong to changes of membership.
            Err(error) => Err(unknown(error.to_string())),
        }
    }

    /// Waits until this node has applied everything that was committed before the call, and knows by a quorum's
    /// word that it still leads.
    ///
    /// # Errors
    /// [`ReadError`]
    pub async fn linearizable_barrier(&self, model: &ModelName) -> Result<(), ReadError> {
        let group = self.group(model).ok_or_else(|| ReadError::NoGroup(model.clone()))?;
        // A leader that starts its run again may have logged a step whose outcome it does not know. It must see that step,
        // or it would train a second successor to the same version (I2).
        let logged = group.metrics().last_log_index;
        let limit = self.config.propose_timeout;
        let by_quorum = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(self.facts(&group).lease());
        match timeout(limit, group.raft.ensure_linearizable(by_quorum)).await {
            Ok(Ok(_)) => {
                let applied = group.raft.wait(Some(limit)).applied_index_at_least(logged, "all that was logged").await;
                applied.map(drop).map_err(|_late| ReadError::NoQuorum(self.facts(&group).why_no_quorum()))
            }
            Err(_elapsed) => Err(ReadError::NoQuorum(self.facts(&group).why_no_quorum())),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(f)))) => {
                Err(ReadError::NotLeader(f.leader_id))
            }
            Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) => {
                Err(ReadError::NoQuorum(self.facts(&group).why_no_quorum()))
            }
            Ok(Err(RaftError::Fatal(_))) => Err(ReadError::NoGroup(model.clone())),
        }
    }

    /// Asks `to` to lead instead of this node. It does when its log is complete; look at [`Groups::leadership`].
    ///
    /// # Errors
    /// [`ReadError`] when this node does not lead.
    pub async fn transfer(&self, model: &ModelName, to: NodeId) -> Result<(), ReadError> {
        let group = self.group(model).ok_or_else(|| ReadError::NoGroup(model.clone()))?;
        let view = group.leadership.get();
        if !view.is_self {
            return Err(ReadError::NotLeader(view.leader));
        }
        group.raft.trigger().transfer_leader(to).await.map_err(|_stopped| ReadError::NoGroup(model.clone()))
    }
}

/// Whether `node` has submitted all jobs of `run`, and set all its pins.
fn is_own(state: &ModelState, run: &Run<'_>, node: NodeId) -> bool {
    let mut pins = state.pins_of(run).into_iter().filter(|name| !pin::is_automatic(name));
    run.jobs().all(|job| job.spec.submitted_by == Some(node))
        && pins.all(|name| state.pins.get(&name).is_some_and(|pin| pin.pinned_by == Some(node)))
}
