//! The formula of an episode's advantage.

use super::evaluate::Evaluation;
use super::program::{Input, Operation};
use super::{Compiled, FormulaFault, Kind, LineSums, Lines};
use crate::field::JobError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

static KIND: Kind = Kind {
    output: "advantage",
    inputs: &[Input::Reward, Input::Length, Input::Truncated],
    expected_name: "the name of a line, or one of reward, length, truncated and metric(\"name\")",
    expected_output: "a line named `advantage`, which is the result",
    row: "an episode",
};

/// Named lines, of which `advantage` is the advantage of one episode within its group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(from = "Lines", into = "Lines")]
#[schemars(!from, !into)]
pub struct AdvantageFormula(#[schemars(with = "BTreeMap<String, String>")] Arc<Compiled>);

impl From<Lines> for AdvantageFormula {
    fn from(lines: Lines) -> Self {
        Self(Arc::new(Compiled::new(&KIND, lines)))
    }
}

impl From<AdvantageFormula> for Lines {
    fn from(formula: AdvantageFormula) -> Self {
        formula.0.lines.clone()
    }
}

/// What an [`AdvantageFormula`] knows of an episode.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct EpisodeInputs<'a> {
    /// The number that is compared within the group.
    pub reward: f32,
    /// The tokens of its completions.
    pub length: u64,
    /// Whether one of its completions reached its token limit.
    pub is_truncated: bool,
    /// What its agent or its reward functions reported.
    pub metrics: Option<&'a BTreeMap<String, f32>>,
}

impl From<f32> for EpisodeInputs<'_> {
    fn from(reward: f32) -> Self {
        Self { reward, ..Self::default() }
    }
}

impl EpisodeInputs<'_> {
    fn read(&self, input: &Input) -> Result<f64, FormulaFault> {
        match input {
            Input::Reward => Ok(self.reward.into()),
            Input::Length => Ok(self.length as f64),
            Input::Truncated => Ok(self.is_truncated.into()),
            Input::Metric { name, default } => {
                let reported = self.metrics.and_then(|metrics| metrics.get(name)).map(|value| f64::from(*value));
                reported.or(*default).ok_or_else(|| FormulaFault::MissingMetric { name: name.clone() })
            }
            _ => Ok(f64::NAN),
        }
    }
}

impl AdvantageFormula {
    /// Each line as `name = expression`, after the lines that it reads.
    #[must_use]
    pub fn printed(&self) -> Vec<String> {
        self.0.printed()
    }

    /// `field` is the key that has the formula.
    pub(crate) fn validate(&self, field: &str) -> Result<(), JobError> {
        self.0.validate(&format!("{field}.formula")).map(drop)
    }

    /// The advantage of each episode of a group.
    ///
    /// # Errors
    /// The line and the inputs at which an advantage is not finite, or a metric that an episode lacks.
    pub fn advantages(&self, group: &[EpisodeInputs<'_>]) -> Result<(Vec<f64>, LineSums), FormulaFault> {
        if group.is_empty() {
            return Ok(Default::default());
        }
        let evaluation = Evaluation::of(self.0.program()?, group, EpisodeInputs::read)?;
        Ok(((0..group.len()).map(|row| evaluation.result(row)).collect(), evaluation.line_sums()))
    }

    /// What a trial on usual groups finds wrong. It is only a warning, since the job's own rewards may differ.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let nodes = &self.0.program.as_ref().ok()?.nodes;
        let metrics_of = |value: f32| -> BTreeMap<String, f32> {
            let named = nodes.iter().filter_map(|node| match &node.operation {
                Operation::Input(Input::Metric { name, .. }) => Some((name.clone(), value)),
                _ => None,
            });
            named.collect()
        };
        let metrics = [0.25, 1.0, 0.5, 2.0].map(metrics_of);
        let mut has_advantage = false;
        // Unscored episodes can leave two. Rewards-to-go and penalties are negative.
        for rewards in [&[0.0, 1.0, 1.0, 0.5][..], &[0.0; 4], &[1.0; 4], &[0.0, 1.0], &[-1.0, 0.5, -0.5]] {
            let episode = |row: usize| EpisodeInputs {
                reward: rewards[row],
                length: 16 << (3 * row),
                is_truncated: row == 3,
                metrics: Some(&metrics[row]),
            };
            match self.advantages(&(0..rewards.len()).map(episode).collect::<Vec<_>>()) {
                Ok((advantages, _)) => has_advantage |= advantages.iter().any(|advantage| *advantage != 0.0),
                Err(fault) => {
                    return Some(format!(
                        "in a trial with the rewards {rewards:?}, {fault}; such a group would end the job"
                    ));
                }
            }
        }
        (!has_advantage).then(|| "the advantage formula gave 0 for all trial groups, and may train nothing".into())
    }
}
