//! The gate: whether the served model gets a version that has just been evaluated.

use crate::assignment::EvalPhase;
use crate::control::{EvaluationCompleted, JobState, ModelState};
use crate::feedback::HELDOUT_SET;
use crate::ids::PolicyVersion;
use crate::promotion::{HeldOutScore, Promotion, PromotionKind, ServedVersion};
use crate::run::Run;
use crate::status::ModelStatus;
use crate::time::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The decisions that a job keeps, so that whoever polls its status sees each.
const DECISIONS_KEPT: usize = 16;

/// What the gate has done with a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The job began with it. It is never promoted, and later versions are compared with it.
    Start,
    /// It has passed, and is served.
    Promoted,
    /// Its score is too low.
    Failed,
    /// It has passed, but an owner has rolled back and not promoted since.
    Suspended,
    /// It has passed within its job, but the served version has no score on the same tasks to compare it with.
    Incomparable,
}

/// The gate's decision on a version.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct GateDecision {
    /// The version of the trained model.
    pub version: PolicyVersion,
    /// The step that made it.
    pub step: u64,
    /// Its held-out score; null if no episode got a reward.
    pub score: Option<f64>,
    /// The best score less the margin.
    pub needed: Option<f64>,
    /// The outcome.
    pub verdict: Verdict,
}

impl fmt::Display for GateDecision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (step, needed) = (self.step, self.needed.unwrap_or_default());
        let Some(score) = self.score else {
            return write!(f, "step {step} is not served, because none of its held-out episodes got a reward");
        };
        write!(f, "step {step} scored {score:.3} on the held-out tasks")?;
        match self.verdict {
            Verdict::Start => f.write_str(" when the job began"),
            Verdict::Promoted => f.write_str(" and was promoted"),
            Verdict::Failed => write!(f, " and failed the gate, which needs {needed:.3}"),
            Verdict::Suspended => f.write_str(" and passed, but promotion is suspended after a rollback"),
            Verdict::Incomparable => f.write_str(
                " and passed, but the served version has no score on these tasks; the gate promotes again once an owner has \
                 run `starling model promote JOB@best`",
            ),
        }
    }
}

/// The decisions of a job's gate.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct GateHistory {
    /// The newest 16, ascending.
    pub decisions: Vec<GateDecision>,
    /// How many of the newest versions have failed in a row.
    pub failures: u32,
}

impl GateHistory {
    fn has(&self, version: PolicyVersion) -> bool {
        self.decisions.iter().any(|decision| decision.version == version)
    }

    /// Returns whether the decision is new.
    pub(crate) fn add(&mut self, decision: GateDecision) -> bool {
        if self.has(decision.version) {
            return false;
        }
        self.failures = if decision.verdict == Verdict::Failed { self.failures.saturating_add(1) } else { 0 };
        self.decisions.push(decision);
        self.decisions.drain(..self.decisions.len().saturating_sub(DECISIONS_KEPT));
        true
    }
}

impl JobState {
    /// Whether `evaluate.patience` versions in a row have failed the gate.
    #[must_use]
    pub fn has_failed_gate(&self) -> bool {
        (1..=self.gate.failures).contains(&self.spec.evaluate.patience)
    }

    fn held_out_mean(&self, evaluation: &EvaluationCompleted) -> Option<f64> {
        let score = evaluation.scores.get(HELDOUT_SET).filter(|it| it.samples > 0 || it.greedy_samples > 0)?;
        Some(score.compared_mean(self.limit_reward(HELDOUT_SET), true)).filter(|mean| mean.is_finite())
    }
}

impl Run<'_> {
    /// The newest held-out score of `step` in a job with a gate.
    #[must_use]
    pub fn held_out_score(&self, step: u64) -> Option<HeldOutScore> {
        self.jobs().rev().find_map(|job| {
            let evaluation = job.evaluations.iter().find(|it| job.step_of(it.phase) == step)?;
            Some(HeldOutScore { mean: job.held_out_mean(evaluation)?, scoring: job.spec.scoring_hash() })
        })
    }
}

impl ModelState {
    /// The running job and its evaluation of the current version, if the gate has not decided on that yet.
    #[must_use]
    pub fn awaits_gate(&self) -> Option<(&JobState, &EvaluationCompleted)> {
        let job = self.running_job().filter(|job| job.spec.feedback.is_some())?;
        let evaluation = job.evaluations.last().filter(|it| it.version == self.version && !job.gate.has(it.version))?;
        Some((job, evaluation))
    }

    /// The gate's decision on the version that [awaits](ModelState::awaits_gate) it, and the entry that the log of the
    /// `served` model must take first.
    #[must_use]
    pub fn gate(&self, served: &ModelStatus, now: Timestamp) -> Option<(GateDecision, Option<Promotion>)> {
        let (job, evaluation) = self.awaits_gate()?;
        let (run, margin, scoring) = (self.run(job.job)?, job.spec.feedback.as_ref()?.margin, job.spec.scoring_hash());
        let (source, score) = (run.at(job.run_steps()), job.held_out_mean(evaluation));
        let compared = run.comparisons().into_iter().find(|jobs| jobs.iter().any(|it| it.job == job.job))?;

        let current = served.promotions.current();
        let served_score = current.and_then(|it| it.score).filter(|it| it.scoring == scoring).map(|it| it.mean);
        let scores = compared.iter().flat_map(|it| it.evaluations.iter()).filter_map(|it| job.held_out_mean(it));
        // Comparing only with the served version would allow a slow decline, and only within the run would let a new run
        // replace a better version.
        let needed = scores.chain(served_score).reduce(f64::max).map(|best| best - margin);
        let first_step = compared.first()?.spec.steps_before();
        let is_of_comparison = |it: &ServedVersion| {
            it.source.as_ref().is_some_and(|source| source.job == run.id() && source.step >= first_step)
        };
        // A former leader may have promoted it, and not lived to log that.
        let was_promoted = |it: &ServedVersion| it.kind == PromotionKind::Gate && it.source.as_ref() == Some(&source);
        let was_promoted = served.promotions.versions.iter().any(was_promoted);
        let verdict = if evaluation.phase == EvalPhase::Start {
            Verdict::Start
        } else if was_promoted {
            Verdict::Promoted
        } else if score.is_none() || score < needed {
            Verdict::Failed
        } else if served.promotions.is_suspended {
            Verdict::Suspended
        } else if served_score.is_none() && !current.is_some_and(is_of_comparison) {
            Verdict::Incomparable
        } else {
            Verdict::Promoted
        };

        let decision = GateDecision { version: self.version, step: source.step, score, needed, verdict };
        let version = ServedVersion {
            version: PolicyVersion::default(),
            at: now,
            kind: PromotionKind::Gate,
            source: Some(source),
            score: score.map(|mean| HeldOutScore { mean, scoring }),
            dtype: job.spec.trainer.dtype,
        };
        let promotion = Promotion::new(served, version, (&self.current_version()?).into());
        let is_due = verdict == Verdict::Promoted && !was_promoted || !promotion.makes_version();
        Some((decision, is_due.then_some(promotion)))
    }
}
