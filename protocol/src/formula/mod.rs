//! A job's own loss and advantages, as named lines of arithmetic.
//!
//! A formula is data in the job's log entry, so every leader computes the same and no server runs a user's code.
//! `parse` turns its lines into a `program`, which `evaluate` computes and differentiates. `loss` and `advantage` are
//! the two kinds, each with its inputs.

mod advantage;
mod evaluate;
mod loss;
mod parse;
mod program;
mod tokens;

pub use advantage::{AdvantageFormula, EpisodeInputs};
pub use loss::{LossFormula, TokenInputs, TokenLoss};
pub use program::Input;

use crate::field::JobError;
use program::Program;
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeMap;

/// The most lines of a formula.
pub const LINES_MAX: usize = 64;
/// The longest name of a line.
pub const NAME_LEN_BYTES_MAX: usize = 64;
/// The most text of all lines together.
pub const TEXT_LEN_BYTES_MAX: usize = 16 << 10;
/// The most distinct numbers, inputs and operations. Each takes 16 bytes for every token of one episode, so 128 MiB in
/// all for an episode of 32,768 trained tokens.
pub const OPERATIONS_MAX: usize = 256;
/// The deepest nesting of brackets and operators within a line, which bounds the parser's stack.
pub const NESTING_MAX: usize = 64;

/// The expressions of a formula by their names, as the job file has them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct Lines(pub BTreeMap<String, String>);

impl<'de> Deserialize<'de> for Lines {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "expected an expression in quotes, or a number")]
        enum Line {
            Expression(String),
            Number(f64),
        }
        if !deserializer.is_human_readable() {
            return BTreeMap::deserialize(deserializer).map(Self);
        }
        let as_text = |(name, line)| match line {
            Line::Expression(text) => (name, text),
            Line::Number(number) => (name, format!("{number:?}")),
        };
        Ok(Self(BTreeMap::<String, Line>::deserialize(deserializer)?.into_iter().map(as_text).collect()))
    }
}

impl<const N: usize> From<[(&str, &str); N]> for Lines {
    fn from(lines: [(&str, &str); N]) -> Self {
        Self(lines.into_iter().map(|(name, text)| (name.to_owned(), text.to_owned())).collect())
    }
}

/// What tells the two kinds of formulas apart.
#[derive(Debug)]
struct Kind {
    /// The name of the line that is the result.
    output: &'static str,
    inputs: &'static [Input],
    /// What an error expects in place of an unknown name.
    expected_name: &'static str,
    /// What an error expects of a formula that lacks its result.
    expected_output: &'static str,
    /// What one row of values belongs to, with its article.
    row: &'static str,
}

/// Lines with their program. Decoding never fails, since a replica must keep a job whose formula it cannot compute.
#[derive(Debug)]
struct Compiled {
    lines: Lines,
    program: Result<Program, SyntaxError>,
}

impl PartialEq for Compiled {
    fn eq(&self, other: &Self) -> bool {
        self.lines == other.lines
    }
}

impl Eq for Compiled {}

impl Compiled {
    fn new(kind: &'static Kind, lines: Lines) -> Self {
        Self { program: parse::compile(kind, &lines), lines }
    }

    fn program(&self) -> Result<&Program, FormulaFault> {
        self.program.as_ref().map_err(|error| FormulaFault::Unreadable(error.clone()))
    }

    fn validate(&self, field: &str) -> Result<&Program, JobError> {
        self.program.as_ref().map_err(|SyntaxError { line, expected, got }| JobError {
            field: line.as_ref().map_or_else(|| field.to_owned(), |line| format!("{field}.{line}")),
            expected,
            got: got.clone(),
        })
    }

    /// Each line as `name = expression`, after the lines that it reads.
    fn printed(&self) -> Vec<String> {
        let names: Vec<&String> = match &self.program {
            Ok(program) => program.lines.iter().map(|line| &line.name).collect(),
            Err(_) => self.lines.0.keys().collect(),
        };
        names.into_iter().map(|name| format!("{name} = {}", self.lines.0[name])).collect()
    }
}

/// A formula cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected {expected}, got {got}")]
pub struct SyntaxError {
    /// The name of the line; `None` if the formula as a whole is at fault.
    pub line: Option<String>,
    /// What would be right.
    pub expected: &'static str,
    /// What is there, with its column.
    pub got: String,
}

/// A formula cannot be computed. Every leader would find the same, so the job ends.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormulaFault {
    /// Only a formula that a newer release has submitted gets this far.
    #[error("this release cannot read the job's formula: {0}")]
    Unreadable(SyntaxError),
    /// A value or a derivative is NaN, infinite or too large.
    #[error("line `{line}` of the {output} formula {problem}, for {row} with {inputs}")]
    NotFinite {
        /// `loss` or `advantage`.
        output: &'static str,
        /// The line in which it arose.
        line: String,
        /// The operation with its operands and its result.
        problem: String,
        /// `a token` or `an episode`.
        row: &'static str,
        /// The formula's inputs there.
        inputs: String,
    },
    /// An episode lacks a metric that the formula reads.
    #[error(
        "the advantage formula reads metric({name:?}), which an episode did not report: report it in every episode, or \
         give it a default, as in metric({name:?}, 0)"
    )]
    MissingMetric {
        /// The metric's name.
        name: String,
    },
}

/// The sum and the count of each named line's values, so that the parts of a batch add up.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LineSums(BTreeMap<String, (f64, u64)>);

impl LineSums {
    /// Adds the sums of another part.
    pub fn add(&mut self, other: &Self) {
        for (name, (more, values)) in &other.0 {
            let (sum, count) = self.0.entry(name.clone()).or_default();
            *sum += more;
            *count += values;
        }
    }

    /// The mean of each line.
    #[must_use]
    pub fn means(&self) -> BTreeMap<String, f64> {
        self.0.iter().map(|(name, (sum, count))| (name.clone(), sum / *count as f64)).collect()
    }
}

#[cfg(test)]
mod tests;
