//! The lasting facts of a model that the owner has been told. They are kept in a file, so that a restart repeats none,
//! and a node reports those that came about while it was off.

use crate::notify::{Event, EventKind};
use serde::{Deserialize, Serialize};
use starling_api::types::feedback::describe_version;
use starling_api::types::models::SetAsideVersion;
use starling_protocol::gate::Verdict;
use starling_protocol::promotion::{PromotionKind, ServedVersion};
use starling_protocol::status::{JobStatus, ModelStatus};
use starling_protocol::words::count;
use starling_protocol::{JobId, ModelName, PolicyVersion, Timestamp};
use std::collections::BTreeSet;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Reported {
    /// The jobs that this node has seen running.
    pub(super) running: BTreeSet<JobId>,
    ended: BTreeSet<JobId>,
    /// The names of versions that were set aside.
    set_aside: BTreeSet<String>,
    /// The newest version of a served model, or the newest one on which the gate has decided.
    gated: Option<PolicyVersion>,
}

impl Reported {
    /// The events that are new in `status`. A job that was over before the node's start at `started` is no news, unless
    /// the node had seen it running.
    pub(super) fn news(&mut self, model: &ModelName, status: &ModelStatus, started: Timestamp) -> Vec<Event> {
        let mut events = self.promotions(model, status, started);
        events.extend(self.gate_failures(model, status, started));
        for job in status.jobs.iter().filter(|job| job.end.is_some()) {
            if (self.running.remove(&job.current) || job.resumed_at >= started) && self.ended.insert(job.current) {
                events.push(Event::new(EventKind::JobEnded, model, Some(&job.name), &describe_end(job)));
            }
        }
        // A branch's newest version and its pins are set aside together, and make one event.
        let mut versions = SetAsideVersion::list(&status.set_aside);
        versions.retain(|version| self.set_aside.insert(version.name.clone()));
        if let Some(longest) = versions.iter().max_by_key(|version| version.steps) {
            let others = (versions.len() > 1).then(|| format!("; `starling status` lists {} more", versions.len() - 1));
            let text = format!("set aside {}{}", longest.describe(model), others.unwrap_or_default());
            events.push(Event::new(EventKind::SetAside, model, None, &text));
        }
        events
    }

    fn promotions(&mut self, model: &ModelName, status: &ModelStatus, started: Timestamp) -> Vec<Event> {
        let (versions, known) = (&status.promotions.versions, self.gated);
        self.gated = known.max(versions.last().map(|it| it.version));
        let new = versions.iter().filter(|it| known.map_or(it.at >= started, |known| it.version > known));
        let event = |version: &ServedVersion| {
            let kind = match version.kind {
                PromotionKind::First => return None,
                PromotionKind::Gate | PromotionKind::Owner => EventKind::Promoted,
                PromotionKind::Rollback => EventKind::RolledBack,
            };
            Some(Event::new(kind, model, None, &format!("v{} serves {}", version.version, describe_version(version))))
        };
        new.filter_map(event).collect()
    }

    fn gate_failures(&mut self, model: &ModelName, status: &ModelStatus, started: Timestamp) -> Vec<Event> {
        let (mut events, known) = (Vec::new(), self.gated);
        for job in &status.jobs {
            self.gated = self.gated.max(job.gate.decisions.last().map(|it| it.version));
            let new = job
                .gate
                .decisions
                .iter()
                .filter(|it| known.map_or(job.resumed_at >= started, |known| it.version > known));
            let held_back = new.filter(|it| matches!(it.verdict, Verdict::Failed | Verdict::Incomparable));
            events
                .extend(held_back.map(|it| Event::new(EventKind::GateFailed, model, Some(&job.name), &it.to_string())));
        }
        events
    }
}

fn describe_end(job: &JobStatus) -> String {
    let steps = format!("{} of {}", job.steps, count(job.of, "step"));
    match (&job.failure, &job.end) {
        (None, Some(end)) => format!("{end} after {steps}"),
        (cause, _) => format!("failed after {steps}: {}", cause.as_deref().unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_protocol::manifest::Manifest;
    use starling_protocol::set_aside::SetAside;

    #[test]
    fn what_a_meeting_sets_aside_is_reported_once_also_across_restarts() {
        let version = |steps| SetAside {
            version: PolicyVersion(5 + steps),
            steps,
            weights: Manifest::of(b"weights"),
            adapters: None,
            pinned_as: None,
        };
        let mut file = "{}".to_owned();
        let mut news = |steps: &[u64]| {
            let mut reported: Reported = serde_json::from_str(&file).unwrap();
            let status = ModelStatus { set_aside: steps.iter().copied().map(version).collect(), ..Default::default() };
            let events = reported.news(&"m".parse().unwrap(), &status, Timestamp(0));
            file = serde_json::to_string(&reported).unwrap();
            events.into_iter().map(|event| event.message).collect::<Vec<_>>()
        };
        let first = news(&[7, 2]);
        assert!(matches!(&first[..], [text] if text.contains("7 steps") && text.contains("1 more")), "{first:?}");
        // A node that does not reach the leader has an empty status in between.
        assert!(news(&[]).is_empty() && news(&[7, 2]).is_empty());
        let later = news(&[7, 2, 3]);
        assert!(matches!(&later[..], [text] if text.contains("3 steps") && !text.contains("more")), "{later:?}");
    }
}
