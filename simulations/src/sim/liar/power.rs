//! Attempts to have a say: by announcements, in the groups of models, and in their logs.

use super::Liar;
use crate::scenario::Lie;
use crate::sim::setup;
use starling_protocol::codec::{Verbatim, encode};
use starling_protocol::control::{ControlEntry, JobEnd};
use starling_protocol::lineage::{Branch, Lineage};
use starling_protocol::manifest::Manifest;
use starling_protocol::roster::{Change, Decision, SignedDecision, Whom};
use starling_protocol::wire::{Ask, Gossip, LeaderCall, LeaderReply, ModelAnnouncement, Service, Topic};
use starling_protocol::{ModelName, PolicyVersion, Term, Timestamp};

/// Survivors of a lost quorum that the liar's branch claims.
const SURVIVORS: usize = 200;
/// The steps by which that branch claims to be ahead.
const STEPS_AHEAD: u64 = 1000;

impl Liar {
    /// Says of `model` what outranks every true announcement.
    fn announce(&self, model: &ModelName, branch: Branch, dropped: bool) {
        let (node, known) = (self.core.node(), self.core.models().get(model));
        let announcement = ModelAnnouncement {
            model: model.clone(),
            id: None,
            branch,
            voters: vec![node],
            leader: Some((node, Term(u64::MAX))),
            version: PolicyVersion(u64::MAX),
            running_job: known.as_ref().and_then(|known| known.running_job),
            running_run: known.and_then(|known| known.running_run),
            dropped,
            roster: u64::MAX,
            trusts_strangers: true,
            checks_strangers: false,
            volunteers: None,
            quiet: false,
            log_len: 0,
            agents: Default::default(),
            fork_of: None,
            feedback: None,
            blocker: None,
        };
        self.core.transport().publish(Topic::Models, encode(&Gossip::Model(announcement)));
    }

    pub(super) fn announce_drop(&self, model: &ModelName) {
        let branch = Branch { generation: u8::MAX, steps: u64::MAX, survivors: u8::MAX, opened_by: self.core.node() };
        self.announce(model, branch, true);
    }

    pub(super) async fn announce_branch(&mut self, model: &ModelName) {
        let left_at = self.core.models().get(model).map(|known| known.version).unwrap_or_default();
        let Ok(lineage) = Lineage::default().opened(left_at, 100, SURVIVORS, self.core.node()) else { return };
        self.announce(model, lineage.branch, false);
        self.call_into(model, &lineage).await;
        let branch = Branch { steps: left_at.steps() + STEPS_AHEAD, ..lineage.branch };
        self.ask_holders(model, Ask::Meet { branch, pause: true }).await;
    }

    pub(super) async fn invent_model(&mut self) {
        if let Ok(model) = ModelName::new(format!("invented-{}-{}", self.node.0, self.reported)) {
            self.call_into(&model, &Lineage::default()).await;
        }
    }

    async fn call_into(&self, model: &ModelName, lineage: &Lineage) {
        self.ask_holders(model, Ask::Join { lineage: lineage.clone() }).await;
    }

    async fn ask_holders(&self, model: &ModelName, ask: Ask) {
        let call = LeaderCall { model: model.clone(), id: None, ask };
        for peer in self.holders() {
            let _refused: Option<LeaderReply> = self.call(peer, Service::Leader, &call).await;
        }
    }

    /// Asks for an entry in the model's log.
    pub(super) async fn decide(&mut self, model: &ModelName) {
        let (node, at) = (self.core.node(), (self.core.clock())());
        let entry = match self.lie {
            Lie::EndJobs => {
                let job = self.core.models().get(model).and_then(|known| known.running_job);
                job.map(|job| ControlEntry::JobEnded { job, end: JobEnd::Stopped, by: None })
            }
            Lie::SubmitJobs => {
                let mut spec = setup::spec(model, &self.job, 0, Manifest::of(b"{\"id\":\"a liar's\"}\n"));
                spec.deployers = vec![node];
                Some(ControlEntry::JobSubmitted { job: spec.id(at.0), spec: Box::new(spec), at })
            }
            Lie::ShutOut => self.core.authorization().roster(model).and_then(|roster| {
                let victim = *roster.members.keys().next()?;
                let change = Change::ShutOut { whom: Whom::Node(victim), given_by: victim, since: Some(Timestamp(0)) };
                let decision = Decision { roster: roster.id, number: roster.decisions, at, change };
                Some(ControlEntry::Decided(Box::new(SignedDecision::seal(decision, &self.key))))
            }),
            _ => Some(ControlEntry::ModelDropped),
        };
        if let Some(entry) = entry {
            let ask = Ask::Propose { entry: Box::new(Verbatim::new(entry)), since: 0 };
            let _refused = self.core.ask_leader(model, ask).await;
        }
    }
}
