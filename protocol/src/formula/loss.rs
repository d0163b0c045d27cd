//! The formula of a token's loss.

use super::evaluate::{Evaluation, short};
use super::program::{Input, Operation};
use super::{Compiled, FormulaFault, Kind, LineSums, Lines};
use crate::field::{JobError, need};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

static KIND: Kind = Kind {
    output: "loss",
    inputs: &[
        Input::Logp,
        Input::Entropy,
        Input::OldLogp,
        Input::SamplerLogp,
        Input::RefLogp,
        Input::Advantage,
        Input::Staleness,
    ],
    expected_name: "the name of a line, or one of logp, entropy, old_logp, sampler_logp, ref_logp, advantage and staleness",
    expected_output: "a line named `loss`, which is the result",
    row: "a token",
};

const FIELD: &str = "algorithm.objective.formula";

/// Twice the largest derivative of a built-in objective. Beyond it the gradient's norm could overflow, which would look
/// like a broken trainer.
const MAGNITUDE_MAX: f64 = 1e15;

/// Named lines, of which `loss` is the loss of one trained token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(from = "Lines", into = "Lines")]
#[schemars(!from, !into)]
pub struct LossFormula(#[schemars(with = "BTreeMap<String, String>")] pub(super) Arc<Compiled>);

impl From<Lines> for LossFormula {
    fn from(lines: Lines) -> Self {
        Self(Arc::new(Compiled::new(&KIND, lines)))
    }
}

impl From<LossFormula> for Lines {
    fn from(formula: LossFormula) -> Self {
        formula.0.lines.clone()
    }
}

/// What a [`LossFormula`] knows of a token; [`Input`] describes the fields. Each is a value of its own, so that
/// `old_logp` has no gradient even where it equals `logp`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "the variants of `Input` have it")]
pub struct TokenInputs {
    pub logp: f32,
    pub entropy: f32,
    pub old_logp: f32,
    pub sampler_logp: f32,
    pub ref_logp: f32,
    pub advantage: f32,
    pub staleness: f32,
    /// The factor of this token's loss, by the job's correction. Formulas cannot read it.
    pub weight: f32,
}

/// A token's weighted loss, and the derivatives of the episode's summed loss by this token's inputs.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct TokenLoss {
    /// The line `loss`, times [`TokenInputs::weight`].
    pub value: f32,
    /// The derivative by `logp`.
    pub by_logp: f32,
    /// The derivative by `entropy`.
    pub by_entropy: f32,
}

impl LossFormula {
    /// Whether any line reads `input`.
    #[must_use]
    pub fn reads(&self, input: &Input) -> bool {
        self.0.program.as_ref().is_ok_and(|program| program.node_of(input).is_some())
    }

    /// Whether a token's loss or metrics depend on the other tokens of its episode.
    #[must_use]
    pub fn has_reductions(&self) -> bool {
        let nodes = self.0.program.iter().flat_map(|program| &program.nodes);
        nodes.into_iter().any(|node| matches!(node.operation, Operation::Reduce(..)))
    }

    /// Each line as `name = expression`, after the lines that it reads.
    #[must_use]
    pub fn printed(&self) -> Vec<String> {
        self.0.printed()
    }

    pub(crate) fn validate(&self) -> Result<(), JobError> {
        let program = self.0.validate(FIELD)?;
        need(
            program.nodes[program.output].has_gradient,
            &format!("{FIELD}.loss"),
            "a loss that depends on `logp` or `entropy`, outside of detach and comparisons",
            "one that has no gradient",
        )
    }

    /// The loss of each token. With [reductions](Self::has_reductions), `tokens` must be all of one episode.
    ///
    /// # Errors
    /// The line and the inputs at which a loss or a derivative is not finite, or too large.
    pub fn differentiate(&self, tokens: &[TokenInputs]) -> Result<(Vec<TokenLoss>, LineSums), FormulaFault> {
        if tokens.is_empty() {
            return Ok(Default::default());
        }
        let evaluation = Evaluation::of(self.0.program()?, tokens, |token, input| Ok(token.read(input).into()))?;
        let weights = tokens.iter().map(|token| f64::from(token.weight));
        let [by_logp, by_entropy] = evaluation.differentiate(weights, [Input::Logp, Input::Entropy])?;
        let of_token = |(row, token): (usize, &TokenInputs)| {
            #[expect(clippy::cast_possible_truncation, reason = "the bound is within f32")]
            let bounded = |what: &str, number: f64| match number.abs() <= MAGNITUDE_MAX {
                true => Ok(number as f32),
                false => Err(evaluation.fault_of_result(row, format!("has the {what} {}, beyond 1e15", short(number)))),
            };
            Ok(TokenLoss {
                value: bounded("value", evaluation.result(row) * f64::from(token.weight))?,
                by_logp: bounded("derivative", by_logp.at(row))?,
                by_entropy: bounded("derivative", by_entropy.at(row))?,
            })
        };
        Ok((tokens.iter().enumerate().map(of_token).collect::<Result<_, _>>()?, evaluation.line_sums()))
    }

    /// What a trial on usual inputs finds wrong. It is only a warning, since the job's own inputs may differ.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let mut has_gradient = false;
        for advantage in [-1.5, 0.0, 0.75] {
            for (drift, staleness) in [(0.0, 0.0), (-0.3, 1.0), (0.1, 1.0), (0.5, 2.0)] {
                let token = |logp: f32| TokenInputs {
                    logp,
                    entropy: 0.1 - logp,
                    old_logp: logp * (1.0 + drift),
                    sampler_logp: logp * (1.0 + drift),
                    ref_logp: logp * (1.0 + 1.5 * drift),
                    advantage,
                    staleness,
                    weight: 1.0,
                };
                match self.differentiate(&[-0.01, -0.7, -4.0].map(token)) {
                    Ok((losses, _)) => {
                        has_gradient |= losses.iter().any(|it| it.by_logp != 0.0 || it.by_entropy != 0.0)
                    }
                    Err(fault) => return Some(format!("in a trial, {fault}; such a token would end the job")),
                }
            }
        }
        (!has_gradient)
            .then(|| "the loss formula had a gradient of 0 for all trial inputs, and may train nothing".into())
    }
}

impl TokenInputs {
    pub(super) fn read(&self, input: &Input) -> f32 {
        match input {
            Input::Logp => self.logp,
            Input::Entropy => self.entropy,
            Input::OldLogp => self.old_logp,
            Input::SamplerLogp => self.sampler_logp,
            Input::RefLogp => self.ref_logp,
            Input::Advantage => self.advantage,
            Input::Staleness => self.staleness,
            Input::Reward | Input::Length | Input::Truncated | Input::Metric { .. } => f32::NAN,
        }
    }
}
