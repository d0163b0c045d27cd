//! On-policy distillation: a teacher scores the tokens that the trained model sampled.
//!
//! Each token's advantage gains `weight · (ln π_teacher − ln μ)`, whose mean is the negated reverse KL divergence:
//! Agarwal et al., arXiv:2306.13649, with the per-token estimate of Lu et al., "On-Policy Distillation" (2025).

use crate::algorithm::Objective;
use crate::collection::CollectionRule;
use crate::field::{JobError, need};
use crate::formula::Input;
use crate::ids::ModelName;
use crate::job::JobSpec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The name, among the metrics of a step's rollouts, of the share of sequences that the teacher refused to score.
pub const UNSCORED_METRIC: &str = "teacher_unscored";

/// A job's teacher.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TeacherSpec {
    /// A model of the mesh with the trained model's vocabulary. Only invited servers score for it.
    pub model: ModelName,
    /// Factor of its term in a token's advantage.
    pub weight: f32,
    /// Whether rewards are only reported, and give no advantage.
    pub alone: bool,
    /// The tokens that end the trained model's completions, if the teacher ends its own with others. Starling sets it.
    #[serde(default)]
    pub student_ends: Vec<u32>,
    /// The tokens that end the teacher's completions in that case. Their probability counts for `student_ends`.
    #[serde(default)]
    pub teacher_ends: Vec<u32>,
}

impl TeacherSpec {
    pub(crate) fn validate(&self, job: &JobSpec) -> Result<(), JobError> {
        need(self.model != job.model, "teacher.model", "another model than the trained one", &self.model)?;
        need(self.weight > 0.0 && self.weight.is_finite(), "teacher.weight", "a finite number above 0", self.weight)?;
        let uses_advantages = job.trainer.algorithm.objective != Objective::Supervised;
        need(uses_advantages, "algorithm.objective", "one that weighs tokens by their advantages", "supervised")?;
        let reads_advantages = job.trainer.algorithm.loss_formula().is_none_or(|it| it.reads(&Input::Advantage));
        let expected = "a formula that reads `advantage`, which has the teacher's term";
        need(reads_advantages, "algorithm.objective.formula", expected, "one that does not")?;
        let keeps_groups = !self.alone || job.collection != CollectionRule::InformativeGroups;
        need(keeps_groups, "collection", "`groups`, as the teacher trains alone", "informative_groups")?;
        let has_kl = !self.alone || !job.evaluate.is_some() || job.evaluate.samples > 0;
        need(has_kl, "evaluate.samples", "sampled episodes, for the KL divergence from the teacher", 0)
    }
}
