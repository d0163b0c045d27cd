//! The course of a job, step by step, as its node reports it.

use super::series::Sample;
use serde::Serialize;
use starling_api::step_notices::{self, Learned};
use starling_api::types::jobs::Job;
use starling_protocol::control::EvaluationCompleted;
use starling_protocol::step::{StepMetrics, StepSummary};
use starling_protocol::{Term, Timestamp};
use std::collections::{BTreeMap, BTreeSet};

/// The tag of a supervised job's loss.
pub(crate) const LOSS: &str = "train/loss";
const TEACHER_KL: &str = "train/teacher_kl";

/// A committed step. `steps.json` is a list of them.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Step {
    /// Its number in the job, from 1.
    pub(crate) step: u64,
    /// The number by which commands take its weights, which is the step's.
    pub(crate) version: u64,
    /// The leader's term.
    pub(crate) term: u64,
    /// When it was committed, in seconds since the job was submitted.
    pub(crate) at_s: f64,
    /// Mean reward of each task set.
    pub(crate) reward: BTreeMap<String, f64>,
    /// All metrics that the leader reported.
    pub(crate) metrics: StepMetrics,
}

impl Step {
    /// A step from a node's list of steps; `submitted` is the time of the job's submission.
    pub(crate) fn read(summary: &StepSummary, submitted: Timestamp) -> Self {
        let reward = summary.metrics.reward.iter().filter(|(_, mean)| mean.is_finite());
        Self {
            step: summary.step,
            version: summary.step,
            term: summary.term.0,
            at_s: summary.at.since(submitted).as_secs_f64(),
            reward: reward.map(|(set, mean)| (set.clone(), *mean)).collect(),
            metrics: summary.metrics.clone(),
        }
    }

    /// Whether it trained on transcripts.
    pub(crate) fn is_supervised(&self) -> bool {
        self.metrics.episodes.is_empty() && self.metrics.reward.is_empty() && self.metrics.timelines > 0
    }

    /// The number of its groups, if their size is known.
    pub(crate) fn groups(&self, group_size: Option<u64>) -> Option<u64> {
        step_notices::groups(&self.metrics, group_size)
    }

    /// The source from which the step learned.
    pub(crate) fn learned(&self, group_size: Option<u64>) -> Learned {
        Learned::of(&self.metrics, group_size)
    }
}

/// One of the means of [`StepMetrics::series`] over a job.
#[derive(Clone, Debug, Default)]
pub(crate) struct Means {
    pub(crate) steps: Vec<Sample>,
    /// One for each evaluation of each task set.
    pub(crate) held_out: Vec<Sample>,
}

/// A job's course.
#[derive(Clone, Debug, Default)]
pub(crate) struct JobHistory {
    /// Committed steps, ascending.
    pub(crate) steps: Vec<Step>,
    /// Number of steps that the job is to have.
    pub(crate) of: u64,
    /// Episodes in each of its groups; `None` if callers bring the tasks, or the node does not say.
    pub(crate) group_size: Option<u64>,
    /// Finished evaluations, in order.
    pub(crate) evaluations: Vec<EvaluationCompleted>,
}

impl JobHistory {
    /// The course from a job and the steps of its model, as a node lists them.
    pub(crate) fn read(job: &Job, steps: &[StepSummary]) -> Self {
        let of_job = steps.iter().filter(|step| step.job == job.job);
        Self {
            steps: of_job.map(|step| Step::read(step, job.submitted)).collect(),
            of: job.of,
            group_size: job.group_size.map(u64::from),
            evaluations: job.evaluations.clone(),
        }
    }

    /// Whether the job trains on transcripts, as far as its steps and evaluations tell.
    pub(crate) fn is_supervised(&self) -> bool {
        let mut scores = self.evaluations.iter().flat_map(|e| e.scores.values());
        self.steps.iter().any(Step::is_supervised) || scores.any(|score| score.loss.is_some())
    }

    /// The names of all task sets with a reward.
    pub(crate) fn sets(&self) -> Vec<&str> {
        let trained = self.steps.iter().flat_map(|s| s.reward.keys());
        let evaluated = self.evaluations.iter().flat_map(|e| &e.scores).filter(|(_, score)| score.loss.is_none());
        let evaluated = evaluated.map(|(set, _)| set);
        let all: BTreeSet<&str> = trained.chain(evaluated).map(String::as_str).collect();
        all.into_iter().collect()
    }

    /// The training reward of a set.
    pub(crate) fn rewards(&self, set: &str) -> Vec<Sample> {
        let of = |s: &Step| {
            let episodes = s.metrics.episodes.get(set).copied().unwrap_or(1);
            s.reward.get(set).map(|value| Sample { step: s.step, value: *value, episodes })
        };
        self.steps.iter().filter_map(of).collect()
    }

    /// The means over the rollouts of steps and evaluations, by the tags that `job export` gives them.
    pub(crate) fn means(&self) -> BTreeMap<String, Means> {
        let samples = |step: u64, series: Vec<(&'static str, String, f64)>| {
            series
                .into_iter()
                .map(move |(group, name, value)| (format!("{group}/{name}"), Sample { step, value, episodes: 1 }))
        };
        let mut all = BTreeMap::<String, Means>::new();
        for (tag, sample) in self.steps.iter().flat_map(|s| samples(s.step, s.metrics.series())) {
            all.entry(tag).or_default().steps.push(sample);
        }
        for s in &self.steps {
            for (tag, value) in
                [(LOSS, s.is_supervised().then_some(s.metrics.loss)), (TEACHER_KL, s.metrics.teacher_kl)]
            {
                if let Some(value) = value {
                    all.entry(tag.into()).or_default().steps.push(Sample { step: s.step, value, episodes: 1 });
                }
            }
        }
        for e in &self.evaluations {
            for (tag, value) in e.scores.values().flat_map(|it| [(LOSS, it.loss), (TEACHER_KL, it.teacher_kl)]) {
                if let Some(value) = value {
                    all.entry(tag.into()).or_default().held_out.push(Sample { step: e.step, value, episodes: 1 });
                }
            }
            for (tag, sample) in e.scores.values().flat_map(|score| samples(e.step, score.series())) {
                all.entry(tag).or_default().held_out.push(sample);
            }
        }
        // Most kinds of ends never occur in a job, and need no chart.
        all.retain(|tag, means| {
            let is_of_episodes = ["ends/", "episode/", "grammar/"].iter().any(|group| tag.starts_with(group));
            !is_of_episodes || means.steps.iter().chain(&means.held_out).any(|sample| sample.value > 0.0)
        });
        all
    }

    /// The number of the last committed step; 0 before the first.
    pub(crate) fn last(&self) -> u64 {
        self.steps.last().map_or(0, |s| s.step)
    }

    /// Terms with the first and last step of each, in order.
    pub(crate) fn terms(&self) -> Vec<(Term, u64, u64)> {
        let same = self.steps.chunk_by(|a, b| a.term == b.term);
        same.filter_map(|of| Some((Term(of.first()?.term), of.first()?.step, of.last()?.step))).collect()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use serde_json::{Value, json};
    use starling_api::examples;

    /// Default metrics with the fields of `changed` in their place.
    pub(crate) fn metrics(changed: &Value) -> StepMetrics {
        let mut all = json!(StepMetrics::default());
        all.as_object_mut().unwrap().extend(changed.as_object().unwrap().clone());
        serde_json::from_value(all).unwrap()
    }

    /// Step `number` with such metrics.
    pub(crate) fn step(number: u64, changed: &Value) -> Step {
        Step::read(&StepSummary { metrics: metrics(changed), ..examples::step(1, number) }, Timestamp(0))
    }

    /// A task set's name, and its reward at a share of the job's way.
    type Set = (&'static str, fn(f64) -> f64);

    /// A job of `steps` steps on `sets`, each with its reward at a share of the way; a reward that is not a number is
    /// left out.
    pub(crate) fn history(steps: u64, sets: &[Set]) -> JobHistory {
        let job = Job { of: steps, group_size: Some(8), submitted: Timestamp(1000), ..examples::job(1, "a") };
        let step = |i: u64| {
            let way = i as f64 / steps as f64;
            let known = || sets.iter().map(|(name, at)| (*name, at(way))).filter(|(_, reward)| reward.is_finite());
            let reward: BTreeMap<&str, f64> = known().collect();
            let episodes: BTreeMap<&str, u64> = known().map(|(name, _)| (name, 64)).collect();
            let metrics = metrics(&json!({
                "reward": reward, "episodes": episodes, "trained_tokens": 900, "timelines": 64, "groups_uninformative": i % 4,
                "collect_ms": 1200, "train_ms": 500, "replicate_ms": 100, "entropy": null, "mismatch_kl": 0.001,
            }));
            StepSummary {
                term: Term(1 + u64::from(i > steps / 2)),
                at: Timestamp(1000 + 2000 * i),
                metrics,
                ..examples::step(1, i)
            }
        };
        JobHistory::read(&job, &(1..=steps).map(step).collect::<Vec<_>>())
    }

    #[test]
    fn a_step_says_what_it_learned_from() {
        let step = |metrics: Value| step(1, &metrics);
        let equal = json!({ "episodes": { "a": 24, "b": 8 }, "groups_uninformative": 4, "timelines": 32 });
        assert_eq!(step(equal.clone()).learned(Some(8)), Learned::AllEqual);
        assert_eq!(step(equal.clone()).learned(None), Learned::AllEqual);
        assert_eq!(step(equal).learned(Some(4)), Learned::LeftOut, "half of the groups had something to teach");
        assert_eq!(
            step(json!({ "episodes": { "a": 8 }, "groups_uninformative": 1 })).learned(Some(8)),
            Learned::NoCalls
        );
        assert_eq!(step(json!({ "trained_tokens": 5, "timelines": 8 })).learned(Some(8)), Learned::FromGroups);
    }

    #[test]
    fn a_course_has_the_steps_of_its_job_alone() {
        let job = Job { submitted: Timestamp(5000), ..examples::job(2, "b") };
        let step = |job: u8, version: u64, term: u64| {
            let metrics = metrics(&json!({ "reward": { "x": null } }));
            StepSummary {
                step: version - u64::from(job - 1),
                term: Term(term),
                at: Timestamp(5000 + 500 * version),
                metrics,
                ..examples::step(job, version)
            }
        };
        let got = JobHistory::read(&job, &[step(1, 1, 1), step(2, 2, 1), step(2, 3, 1), step(2, 4, 3)]);
        assert_eq!(
            got.steps.iter().map(|s| (s.step, s.version, s.at_s)).collect::<Vec<_>>(),
            [(1, 1, 1.0), (2, 2, 1.5), (3, 3, 2.0)]
        );
        assert_eq!(got.terms(), [(Term(1), 1, 2), (Term(3), 3, 3)]);
        assert!(got.sets().is_empty(), "a reward that is no number is none");
    }
}
