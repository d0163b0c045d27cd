//! Deployed agents as the leader sees them: the offer to clients, the results of each agent, and the verdict on it.

use super::{Leader, OpenJob};
use starling_protocol::cause::{AbortKind, Cause};
use starling_protocol::control::ControlEntry;
use starling_protocol::deployment::{BundleId, DeploymentsReport, Failure, Offer, Trials, Verdict, Withdrawal};
use starling_protocol::episode::EpisodeEnd;
use starling_protocol::mix::ParkedTask;
use starling_protocol::{EpisodeId, NodeId, Timestamp};

impl Leader {
    /// The agents that clients are told to run.
    pub(super) fn agent_offer(&self) -> Option<Offer> {
        let original = self.model.original();
        let state = |model| self.context.services.groups.state(model).map(|state| state.get());
        state(&self.model)?.agent_offer(state(&original).as_deref())
    }

    /// Notes that an agent failed an episode, as a client reports it. Only the lease's holder is heard. How often it
    /// happens to a task and to an agent shows which of the two is hopeless.
    pub(super) fn on_agent_failed(
        &self,
        open: &mut OpenJob,
        (now, node): (Timestamp, NodeId),
        episode: EpisodeId,
        bundle: Option<BundleId>,
        kind: AbortKind,
        cause: &Cause,
    ) {
        let Some(state) =
            self.context.services.groups.state(&self.model).filter(|_| open.ledger.is_held(node, episode))
        else {
            return;
        };
        if let Some(parked) = open.ledger.handle_failure(node, episode, kind, cause) {
            let ParkedTask { set, task, failures, .. } = parked;
            tracing::warn!(model = %self.model, set, task, failures, %cause, "a task is parked: agents go on failing it");
        }
        self.progress.notify_one();
        let Some(bundle) = bundle else { return };
        let failure = Failure { node, at: now, cause: cause.to_string() };
        match kind {
            AbortKind::Agent => {}
            AbortKind::Client => return open.trials.note_failure_of_client(bundle, failure),
            AbortKind::Environment => return,
        }
        tracing::info!(
            model = %self.model, bundle = %bundle.short(), episode = %episode.short(), node = %node.short(), %cause,
            "a deployed agent failed"
        );
        open.trials.note_failed(bundle, failure, &state.get().agents);
    }

    /// Notes the reward of an episode that a deployed agent ran on `node`, or its `failure`.
    pub(super) fn note_agent_ended(
        &self,
        bundle: BundleId,
        node: NodeId,
        reward: f32,
        failure: Option<(EpisodeEnd, Cause)>,
    ) {
        let state = self.context.services.groups.state(&self.model);
        let mut open = self.open.lock();
        let Some((open, state)) = open.as_mut().zip(state) else { return };
        let Some((end, cause)) = failure else { return open.trials.note_ended(bundle, reward) };
        let failure = Failure { node, at: self.now(), cause: cause.to_string() };
        open.trials.note_failed_after_completion(bundle, end, failure, &state.get().agents);
        self.progress.notify_one();
    }

    /// The entry that the log should have about a deployed agent by now, if any.
    pub(super) fn agent_verdict(&self) -> Option<ControlEntry> {
        let state = self.context.services.groups.state(&self.model)?.get();
        let open = self.open.lock();
        Some(match open.as_ref()?.trials.verdict(&state.agents)? {
            Verdict::Withdraw { bundle, why } => {
                tracing::warn!(model = %self.model, bundle = %bundle.short(), %why, "a deployed agent is withdrawn");
                let withdrawal = Withdrawal { at: (self.context.services.clock)(), why };
                ControlEntry::AgentWithdrawn { bundle, withdrawal }
            }
            Verdict::Promote { bundle } => {
                tracing::info!(model = %self.model, bundle = %bundle.short(), "a canary gets all episodes");
                ControlEntry::AgentPromoted { bundle }
            }
        })
    }

    /// The deployed agents, with the results that this leader saw.
    #[must_use]
    pub fn deployments(&self) -> DeploymentsReport {
        let Some(state) = self.context.services.groups.state(&self.model) else { return DeploymentsReport::default() };
        let state = state.get();
        let open = self.open.lock();
        let none = Trials::default();
        let trials = open.as_ref().map_or(&none, |o| &o.trials);
        DeploymentsReport::new(&state.agents, state.deployers(), trials)
    }
}
