//! Recorded calls, their ratings, and the models that are served to applications.

use crate::terminal::plain;
use crate::units::{short, show_bytes, show_length, show_time};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_protocol::feedback::{ApplicationCounts, CallCounts, RefusedRatings};
use starling_protocol::gate::GateDecision;
use starling_protocol::promotion::{PromotionKind, ServedVersion};
use starling_protocol::words::count;
use starling_protocol::{JobId, ModelName, NodeId, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;

/// The most versions of a model that the text names.
const VERSIONS_SHOWN: usize = 8;

/// A rating of calls.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RateRequest {
    /// The ids of the responses, at most 256.
    pub ids: Vec<String>,
    /// Higher is better.
    pub reward: f32,
    /// At most 32 further figures, which do not train.
    #[serde(default)]
    pub metrics: BTreeMap<String, f32>,
}

/// A rating that is stored.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Rated {
    /// The number of calls that have it.
    pub rated: usize,
}

/// A user whose calls are to be deleted.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ForgetRequest {
    /// What the calls had in `user`, `safety_identifier` or `metadata.user_id`.
    pub user: String,
    /// Invited nodes or spare keys that need not respond, each by at least 8 digits of its id.
    #[serde(default)]
    pub skip: Vec<String>,
}

/// The calls and ratings of all gateways, and the models that learn from them.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct FeedbackReport {
    pub models: Vec<ServedModel>,
    /// The counts by the name of the key that made the calls.
    pub applications: BTreeMap<String, ApplicationCounts>,
    /// The invited nodes that did not respond, whose calls are missing from the counts.
    pub unreachable: Vec<NodeId>,
}

/// A model that is served to applications.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ServedModel {
    pub model: ModelName,
    /// The running job that trains on its calls. Without one, nothing is recorded.
    pub job: Option<JobId>,
    /// The newest decision of that job's gate.
    pub gate: Option<GateDecision>,
    /// Whether the gate promotes nothing, because an owner has rolled back and not promoted since.
    pub is_suspended: bool,
    /// Its newest 64 versions, ascending. Empty if none of its servers responds.
    pub versions: Vec<ServedVersion>,
    /// The sum over all applications.
    pub calls: CallCounts,
}

/// Where a version's weights are from and how they scored, in words.
#[must_use]
pub fn describe_version(version: &ServedVersion) -> String {
    let source = version.source.as_ref().map(|at| format!("step {} of job {}", at.step, at.job.short()));
    let how = match version.kind {
        PromotionKind::First => "",
        PromotionKind::Gate => ", promoted by the gate",
        PromotionKind::Owner => ", promoted by an owner",
        PromotionKind::Rollback => ", restored by a rollback",
    };
    let score = version.score.map(|score| format!(", held-out score {:.3}", score.mean)).unwrap_or_default();
    format!("{}{how}{score}", source.as_deref().unwrap_or("its first weights"))
}

/// What has become of calls, in words.
#[must_use]
pub fn describe_calls(calls: &CallCounts, now: Timestamp) -> String {
    let CallCounts { waiting, rated, sealed, trained, .. } = calls;
    let mut text = format!("{}, {}", count(calls.calls, "call"), count(calls.ratings, "rating"));
    if let Some(mean) = calls.rating_age_ms.checked_div(calls.ratings) {
        text += &format!(" after {} on average", show_length(Duration::from_millis(mean)));
    }
    if calls.defaulted > 0 {
        text += &format!(", {} with the reward of `unrated`", calls.defaulted);
    }
    text += &format!("; {waiting} wait for a rating, {} for a step, {trained} trained", rated + sealed);
    let dropped = calls.dropped.iter().map(|(cause, calls)| (*calls, format!("dropped ({})", cause.name())));
    let lost = [(calls.evicted, "evicted before a rating".into()), (calls.not_recorded, "not recorded".into())];
    text.extend(dropped.chain(lost).filter(|(calls, _)| *calls > 0).map(|(calls, what)| format!(", {calls} {what}")));
    text.extend(
        calls.due_since.map(|due| format!("; the oldest final rating has waited {}", show_length(now.since(due)))),
    );
    text
}

/// One line for each application and model, and one for an application's ratings that came too late.
#[must_use]
pub fn describe_applications(applications: &BTreeMap<String, ApplicationCounts>, now: Timestamp) -> Vec<String> {
    let of_application = |(name, counts): (&String, &ApplicationCounts)| {
        let (name, RefusedRatings { expired, evicted, sealed }) = (plain(name), counts.refused);
        let mut lines: Vec<_> = counts
            .models
            .iter()
            .map(|(model, calls)| format!("application {name}, model {model}: {}", describe_calls(calls, now)))
            .collect();
        lines.extend((expired + evicted + sealed > 0).then(|| {
            format!("application {name} rated too late: {expired} calls had expired, {evicted} were evicted, {sealed} were sealed")
        }));
        lines
    };
    applications.iter().flat_map(of_application).collect()
}

impl FeedbackReport {
    /// The report for people.
    #[must_use]
    pub fn text(&self, now: Timestamp) -> String {
        if self.models.is_empty() && self.unreachable.is_empty() {
            return "no model is served to applications yet; a job with `tasks = \"feedback\"` names one in `serve`"
                .into();
        }
        let mut lines: Vec<String> = self.models.iter().flat_map(|model| model.lines()).collect();
        lines.extend(describe_applications(&self.applications, now));
        let size_bytes = self.applications.values().map(|counts| counts.size_bytes).sum();
        lines.push(format!("the recordings take {}", show_bytes(size_bytes)));
        if !self.unreachable.is_empty() {
            let nodes: Vec<String> = self.unreachable.iter().map(short).collect();
            lines.push(format!("calls on these nodes are not counted, as they did not respond: {}", nodes.join(", ")));
        }
        lines.join("\n")
    }
}

impl ServedModel {
    fn lines(&self) -> Vec<String> {
        let model = &self.model;
        let mut lines = vec![match self.job {
            Some(job) => format!("{model} learns from ratings through job {}", job.short()),
            None => format!("{model} has no running job, so its calls are not recorded"),
        }];
        lines.extend(self.gate.map(|decision| format!("  {decision}")));
        lines.extend(
            self.is_suspended.then(|| format!("  promotion is suspended until `starling model promote {model}`")),
        );
        for version in self.versions.iter().rev().take(VERSIONS_SHOWN) {
            let ratings = self.calls.versions.get(&version.version).copied().unwrap_or_default();
            let mean =
                ratings.mean().map(|mean| format!("; mean rating {mean:.3} of {}", count(ratings.ratings, "call")));
            let (number, at) = (version.version, show_time(version.at));
            lines.push(format!("  v{number} since {at}: {}{}", describe_version(version), mean.unwrap_or_default()));
        }
        lines
    }
}
