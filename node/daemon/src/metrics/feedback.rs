//! The calls that this node has recorded, and the versions of the served models whose groups it is in.

use super::page::{Labels, Part};
use crate::node::Node;
use starling_protocol::feedback::{CallCounts, VersionRatings};

/// The newest versions of a model that have series of their own.
const VERSIONS_SHOWN: usize = 5;

fn with(labels: &Labels, name: &'static str, value: impl ToString) -> Labels {
    labels.iter().cloned().chain([(name, value.to_string())]).collect()
}

pub(super) fn show(part: &mut Part<'_>, node: &Node) {
    let (applications, now) = (node.feedback.counts(), (node.core.clock())());
    let named: Vec<(Labels, _)> =
        applications.iter().map(|(name, it)| (vec![("application", name.clone())], it)).collect();
    let calls: Vec<(Labels, &CallCounts)> = (named.iter())
        .flat_map(|(labels, it)| it.models.iter().map(move |(model, calls)| (with(labels, "model", model), calls)))
        .collect();
    let each = |of: fn(&CallCounts) -> u64| calls.iter().map(move |(labels, calls)| (labels.clone(), of(calls)));
    part.counters("feedback_calls", "Calls that were recorded", each(|it| it.calls));
    let help = "Calls that were not recorded because the quota or the disk was full";
    part.counters("feedback_unrecorded_calls", help, each(|it| it.not_recorded));
    part.counters("feedback_evicted_calls", "Unrated calls that were deleted to make room", each(|it| it.evicted));
    part.counters("feedback_ratings", "Calls that have got a rating", each(|it| it.ratings));
    part.counters("feedback_defaulted_calls", "Calls that got the reward of unrated", each(|it| it.defaulted));
    part.counters("feedback_trained_calls", "Calls that a step has consumed", each(|it| it.trained));
    let help = "Sum of the times from an answer to its first rating";
    part.counters("feedback_rating_age_seconds", help, each(|it| it.rating_age_ms / 1000));
    let dropped = calls.iter().flat_map(|(labels, calls)| {
        calls.dropped.iter().map(move |(cause, calls)| (with(labels, "cause", cause.name()), *calls))
    });
    part.counters("feedback_dropped_ratings", "Calls with a reward that will never train", dropped);
    let refused = named.iter().flat_map(|(labels, it)| {
        let causes = [("expired", it.refused.expired), ("evicted", it.refused.evicted), ("sealed", it.refused.sealed)];
        causes.map(|(cause, ratings)| (with(labels, "cause", cause), ratings))
    });
    part.counters("feedback_refused_ratings", "Ratings that came too late", refused);
    let pending = calls.iter().flat_map(|(labels, it)| {
        let states = [("waiting", it.waiting), ("rated", it.rated), ("sealed", it.sealed)];
        states.map(|(state, calls)| (with(labels, "state", state), calls as f64))
    });
    part.gauges("feedback_pending_calls", "Calls that have not trained yet", pending);
    let backlog =
        calls.iter().map(|(labels, it)| (labels.clone(), it.due_since.map_or(0.0, |due| now.since(due).as_secs_f64())));
    part.gauges("feedback_backlog_seconds", "How long the oldest final rating has waited to be sealed", backlog);
    let sizes = named.iter().map(|(labels, it)| (labels.clone(), it.size_bytes as f64));
    part.gauges("feedback_size_bytes", "Size of the recordings", sizes);
    let means = calls.iter().flat_map(|(labels, it)| {
        let mean = move |(version, it): (_, &VersionRatings)| Some((with(labels, "version", version), it.mean()?));
        it.versions.iter().rev().take(VERSIONS_SHOWN).filter_map(mean)
    });
    part.gauges("feedback_mean_rating", "Mean reward of the calls that a served version has answered", means);
    show_served(part, node);
}

fn show_served(part: &mut Part<'_>, node: &Node) {
    let (mut scores, mut suspended, mut failures) = (Vec::new(), Vec::new(), Vec::new());
    for model in node.core.groups().models() {
        let Some(state) = node.core.groups().state(&model).map(|state| state.get()) else { continue };
        let (labels, promotions) = (vec![("model", model.to_string())], &state.promotions);
        let newest = promotions.versions.iter().rev().take(VERSIONS_SHOWN);
        scores.extend(newest.filter_map(|it| Some((with(&labels, "version", it.version), it.score?.mean))));
        suspended.extend(promotions.current().map(|_| (labels.clone(), f64::from(promotions.is_suspended))));
        let gated = state.running_job().filter(|job| job.spec.feedback.is_some());
        failures.extend(gated.map(|job| (labels, f64::from(job.gate.failures))));
    }
    part.gauges("served_heldout_score", "Held-out score of a served version", scores);
    part.gauges("promotion_suspended", "1 while a rollback keeps the gate from promoting", suspended);
    part.gauges("gate_failures", "Versions in a row that have failed the gate", failures);
}
