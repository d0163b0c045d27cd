//! What a client requires of the servers of a job with `strangers = "checked"`, before the agent reads their tokens.

use super::Inner;
use crate::runtime::spawn;
use starling_protocol::volunteers::{Fault, Volunteers};
use starling_protocol::wire::{Ask, Generate, JobAsk, TokenFrame};
use starling_protocol::{ModelName, NodeId, PolicyVersion};
use std::collections::BTreeSet;

/// Why a volunteer's tokens are not passed on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unusable {
    /// Their version is too old to train on, which is not held against the volunteer.
    Stale(PolicyVersion),
    Fault(Fault),
}

/// Checks the next `frames` of a volunteer. `before` is the completion's last token so far with its version, and `newest`
/// the model's announced version.
pub(super) fn check_frames(
    (list, newest): (&Volunteers, PolicyVersion),
    request: &Generate,
    mut before: Option<(u32, PolicyVersion)>,
    frames: &[TokenFrame],
) -> Result<(), Unusable> {
    for frame in frames {
        let has_stopped = before.is_some_and(|(id, _)| request.stop_token_ids.contains(&id));
        let mut ids = frame.top.iter().map(|(id, _)| *id).chain([frame.id]);
        let is_known =
            frame.top.len() <= usize::from(request.top_logprobs) && ids.all(|id| u64::from(id) < list.vocab_size);
        // A forced token does not train, and only the leader's replay of a grammar shows whether it was forced.
        if !is_known || (frame.forced && request.grammar.is_none()) || has_stopped {
            return Err(Unusable::Fault(Fault::Token));
        }
        if before.is_none_or(|(_, version)| frame.version < version) && list.is_stale(frame.version, newest) {
            return Err(Unusable::Stale(frame.version));
        }
        before = Some((frame.id, frame.version));
    }
    Ok(())
}

impl Inner {
    /// Names a volunteer in this node's status and to the leader. If its tokens have reached the agent without a receipt,
    /// nobody can check them: the episode `is_spoiled`, and loses its lease so that it is run again.
    pub(super) fn report_volunteer(&self, request: &Generate, server: NodeId, fault: Fault, is_spoiled: bool) {
        let (core, model, spoiled) = (self.core.clone(), request.model.clone(), is_spoiled.then_some(request.episode));
        let continued = (!is_spoiled).then_some(request.episode);
        let then = if is_spoiled { ", and the episode is run again" } else { "" };
        tracing::warn!(%model, volunteer = %server.short(), "a volunteer failed: {fault}{then}");
        core.invited().note(server, &format!("generate for {model}"), &fault.to_string());
        self.leases.note(&[], &[], spoiled.as_slice());
        drop(spawn(async move {
            if let Err(error) =
                core.ask_leader(&model, Ask::Job(JobAsk::VolunteerFailed { server, fault, spoiled, continued })).await
            {
                tracing::debug!(%model, %error, "the leader did not hear of a volunteer's fault");
            }
        }));
    }

    /// Gives back an episode in which a volunteer's tokens have lost their receipt through another server's failure.
    pub(super) fn give_up_unchecked(&self, request: &Generate) {
        if self.leases.get(request.episode).is_some() {
            self.leases.note(&[], &[], &[request.episode]);
            let (core, model) = (self.core.clone(), request.model.clone());
            let episodes = vec![(request.episode, "a volunteer's tokens cannot be checked".to_owned())];
            drop(spawn(async move { drop(core.ask_leader(&model, Ask::Job(JobAsk::Abort { episodes })).await) }));
        }
    }

    /// Tells the leader that an agent failed after the tokens of `volunteers`. Returns whether one of them is not accepted:
    /// the failure then counts against neither the task nor the agent, or any new key could have them parked or withdrawn.
    pub(super) async fn blame_volunteers(&self, model: &ModelName, volunteers: &BTreeSet<NodeId>) -> bool {
        for &server in volunteers {
            let ask = Ask::Job(JobAsk::VolunteerFailed { server, fault: Fault::Agent, spoiled: None, continued: None });
            if let Err(error) = self.core.ask_leader(model, ask).await {
                tracing::debug!(%model, %error, "the leader did not hear of a volunteer's fault");
            }
        }
        let list = self.core.models().get(model).and_then(|announced| announced.volunteers).unwrap_or_default();
        volunteers.iter().any(|server| !list.accepted.contains(server))
    }
}
