//! Follows the steps of one running job.

use super::alarms::Alarms;
use super::pace::{Pace, STEPS_KEPT};
use crate::notify::EventKind;
use starling_api::types::status::JobProgress;
use starling_api::units::show_length;
use starling_core::NodeCore;
use starling_protocol::roster::Level;
use starling_protocol::status::Blocker;
use starling_protocol::wire::ModelAnnouncement;
use starling_protocol::{JobId, ModelName, PolicyVersion, Timestamp};
use std::time::Duration;

#[derive(Debug)]
pub(super) struct JobWatch {
    pub(super) id: JobId,
    /// Known once a member of the model's group has given its status.
    pub(super) name: Option<String>,
    /// False for a job that only evaluates.
    pub(super) has_steps: bool,
    pub(super) pace: Pace,
    alarms: Alarms,
    /// The model's version at the last look, and the time of that look.
    seen: Option<(PolicyVersion, Timestamp)>,
}

impl JobWatch {
    pub(super) fn new(id: JobId, pace: Pace) -> Self {
        Self { id, name: None, has_steps: true, pace, alarms: Alarms::default(), seen: None }
    }

    /// Takes in the steps up to the announced version, and returns what has happened.
    pub(super) async fn look(
        &mut self,
        core: &NodeCore,
        known: &ModelAnnouncement,
        wants_alarms: bool,
        now: Timestamp,
    ) -> Vec<(EventKind, String)> {
        let (was_stalled, silence) = (self.pace.is_stalled(), self.pace.silence(now));
        let alarms = self.read_steps(core, known, wants_alarms, now).await;
        let mut events: Vec<_> = alarms.into_iter().map(|text| (EventKind::Alarm, text)).collect();
        // Users rate less at night, which is no stall.
        if known.blocker == Some(Blocker::Ratings) && known.leader.is_some_and(|(it, _)| core.membership().is_live(it))
        {
            self.pace.wake(now);
        }
        if self.has_steps && known.running_job == Some(self.id) {
            self.pace.judge(now);
        }
        match (was_stalled, self.pace.is_stalled()) {
            (false, true) => events.push((EventKind::Stalled, self.describe(now))),
            (true, false) => {
                events.push((EventKind::Recovered, format!("training goes on after {}", show_length(silence))));
            }
            _ => {}
        }
        events
    }

    /// Returns the alarms that have begun.
    async fn read_steps(
        &mut self,
        core: &NodeCore,
        known: &ModelAnnouncement,
        wants_alarms: bool,
        now: Timestamp,
    ) -> Vec<String> {
        let before = self.seen.replace((known.version, now));
        let new = known.version.steps().saturating_sub(before.map_or(0, |(version, _)| version.steps()));
        let new = u32::try_from(new).unwrap_or(u32::MAX).min(STEPS_KEPT);
        let is_catching_up = self.pace.is_catching_up(now);
        let mut steps = Vec::new();
        if new > 0 && (is_catching_up || wants_alarms) && may_read_history(core, &known.model) {
            // Without the records the steps are timed here, and an alarm that lasts is in the next step too.
            let from = PolicyVersion(known.version.0 - u64::from(new - 1));
            steps = core.steps(&known.model, from).await.unwrap_or_default();
            steps.retain(|step| Some(step.job) == known.running_run && step.version <= known.version);
        }
        // The leader's clock may differ from this node's, so it only dates steps that this node may have missed.
        if is_catching_up && !steps.is_empty() {
            steps.iter().for_each(|step| self.pace.note_step(step.at.min(now)));
        } else if let Some((_, looked)) = before {
            (1..=new).for_each(|step| self.pace.note_step(looked + now.since(looked) * step / new));
        }
        let history = if before.is_none() { steps.len().saturating_sub(1) } else { 0 };
        let news = steps.iter().skip(history).filter(|_| wants_alarms);
        news.flat_map(|step| self.alarms.note(&step.metrics)).collect()
    }

    fn describe(&self, now: Timestamp) -> String {
        let silence = show_length(self.pace.silence(now));
        let age = match self.pace.last_step() {
            Some(_) => format!("the last step was {silence} ago"),
            None => format!("this node has seen no step for {silence}"),
        };
        let usual = self.pace.usual_step().map(|usual| show_length(usual + Duration::from_millis(999)));
        let usual = usual.map(|usual| format!(", and steps usually take up to {usual}")).unwrap_or_default();
        format!("{}{age}{usual}", if self.pace.is_stalled() { "training has stalled: " } else { "" })
    }

    pub(super) fn to_api(&self, model: &ModelName, now: Timestamp) -> JobProgress {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        JobProgress {
            model: model.clone(),
            job: self.id,
            last_step_age_ms: self.pace.last_step().map(|at| ms(now.since(at))),
            usual_step_ms: self.pace.usual_step().map(ms),
            stalled: self.pace.is_stalled(),
            text: self.describe(now),
        }
    }
}

/// Asking without the right to would fill the members' lists of refused requests.
pub(super) fn may_read_history(core: &NodeCore, model: &ModelName) -> bool {
    core.invited().level_for(model, core.node()) >= Level::Invited
}
