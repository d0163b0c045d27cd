//! What the leader is doing or waiting for, as a sentence for the status.

use super::JobRun;
use crate::leader::words;
use starling_compute::TrainerHealth;
use starling_protocol::ledger::Ledger;
use starling_protocol::words::Quotes;

impl JobRun<'_> {
    pub(super) fn report_progress(&self) {
        let view = self.leader.context.services.groups.leadership(&self.leader.model).map(|v| v.borrow().clone());
        if let Some(view) = view.filter(|v| !v.is_self) {
            let why = view.wait.unwrap_or_else(|| "no quorum answers".into());
            self.leader.doing(format!("the leader (Raft term {}) cannot continue: {why}", self.term));
            return;
        }
        let trains = self.training.as_ref().map(|t| t.batch.next).or(self.preparing.as_ref().map(|p| p.batch.next));
        let callers = if trains.is_none() { self.leader.who_begins(&self.job.spec) } else { String::new() };
        let notices: String = self
            .warnings
            .notices()
            .chain(self.trainer_notice())
            .chain(self.scoring_notice())
            .chain(self.preparing_notice())
            .chain(self.scorer.trouble())
            .chain(self.sharing.notices())
            .map(|notice| format!("; {notice}"))
            .collect();
        let sentence = |ledger: &Ledger, quotes| {
            words::progress(ledger, trains, quotes) + &self.pending_scores.waits(quotes) + &callers + &notices
        };
        if let Some((whole, redacted)) =
            self.leader.with_ledger(|l| (sentence(l, Quotes::Shown), sentence(l, Quotes::Hidden)))
        {
            self.leader.doing_with_quotes(whole, redacted);
        }
    }

    /// What the trainer is doing, while it cannot take a step.
    fn trainer_notice(&self) -> Option<String> {
        match (self.trainer_health(), self.leader.context.hosting.trainer_failure(&self.leader.model)) {
            (None, _) if self.spec.steps == 0 => None,
            (None, _) => Some("the trainer is loading the previous job's result".into()),
            (Some(TrainerHealth::Starting(what)), Some(why)) => Some(format!("{what}, after it failed: {why}")),
            (Some(TrainerHealth::Starting(what)), None) => Some(what),
            (Some(TrainerHealth::Ready | TrainerHealth::Lost(_)), _) => None,
        }
    }

    fn preparing_notice(&self) -> Option<String> {
        if self.preparing.as_ref()?.is_replaying {
            return Some("computing the batch's token masks for constrained decoding".into());
        }
        let mut rollouts = self.preparing.as_ref()?.batch.groups.iter().flat_map(|group| &group.rollouts);
        rollouts.any(|it| !it.rollout.timelines.images().is_empty()).then(|| "fetching the images of its batch".into())
    }

    /// The model whose log-probabilities the job waits for, if it waits for any.
    fn scoring_notice(&self) -> Option<String> {
        let teacher = self.source.scoring_model();
        let waits = self.held_out.is_waiting()
            || (teacher.is_some() && self.preparing.as_ref().is_some_and(|it| !it.is_replaying));
        let model = waits.then(|| teacher.unwrap_or(&self.leader.model))?;
        let invited = &self.leader.context.services.invited;
        let servers = self.leader.context.services.models.servers_of(model);
        Some(match servers.into_iter().any(|server| invited.has_for(model, server)) {
            true => format!("{model} scores the tokens"),
            false => format!("waiting for an invited server of {model}, to score the tokens"),
        })
    }
}
