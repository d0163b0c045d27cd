//! A formula as a list of operations, and the value and the derivatives of each operation. Derivatives at kinks are
//! PyTorch's.

use super::Kind;

/// The argument of `exp` counts as at most this, like the built-in objectives' log-ratios.
const EXP_ARGUMENT_MAX: f64 = 20.0;

/// What a formula can read.
#[derive(Clone, Debug, PartialEq)]
pub enum Input {
    /// The token's log-probability under the trained weights.
    Logp,
    /// The entropy of the token's distribution under the trained weights.
    Entropy,
    /// The token's log-probability under the job's `old_policy`.
    OldLogp,
    /// The token's log-probability under the weights that sampled it.
    SamplerLogp,
    /// The token's log-probability under the job's first weights.
    RefLogp,
    /// The token's advantage.
    Advantage,
    /// The number of steps since the token was sampled.
    Staleness,
    /// The episode's reward.
    Reward,
    /// The tokens of the episode's completions.
    Length,
    /// 1 if a completion of the episode reached its token limit, and otherwise 0.
    Truncated,
    /// A number that the episode reported.
    Metric {
        /// Its name.
        name: String,
        /// Its value in an episode that did not report it.
        default: Option<f64>,
    },
}

impl Input {
    /// The input as formulas write it.
    pub(super) fn name(&self) -> String {
        let name = match self {
            Self::Logp => "logp",
            Self::Entropy => "entropy",
            Self::OldLogp => "old_logp",
            Self::SamplerLogp => "sampler_logp",
            Self::RefLogp => "ref_logp",
            Self::Advantage => "advantage",
            Self::Staleness => "staleness",
            Self::Reward => "reward",
            Self::Length => "length",
            Self::Truncated => "truncated",
            Self::Metric { name, .. } => return format!("metric({name:?})"),
        };
        name.to_owned()
    }
}

/// An operation on the values of one row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Function {
    Negate,
    Not,
    Exp,
    Log,
    Sqrt,
    Abs,
    Sigmoid,
    Tanh,
    Detach,
    IsNan,
    Add,
    Subtract,
    Multiply,
    Divide,
    Power,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Equal,
    NotEqual,
    And,
    Or,
    Min,
    Max,
    Clip,
    Where,
}

/// The functions that are called by name, each with its number of arguments.
pub(super) const FUNCTIONS: [(&str, Function, usize); 12] = [
    ("exp", Function::Exp, 1),
    ("log", Function::Log, 1),
    ("sqrt", Function::Sqrt, 1),
    ("abs", Function::Abs, 1),
    ("sigmoid", Function::Sigmoid, 1),
    ("tanh", Function::Tanh, 1),
    ("detach", Function::Detach, 1),
    ("isnan", Function::IsNan, 1),
    ("min", Function::Min, 2),
    ("max", Function::Max, 2),
    ("clip", Function::Clip, 3),
    ("where", Function::Where, 3),
];

/// The operators between two values, each with its precedence, which is Python's.
pub(super) const OPERATORS: [(&str, Function, u8); 13] = [
    ("or", Function::Or, 1),
    ("and", Function::And, 2),
    ("<", Function::Less, COMPARISON),
    ("<=", Function::LessOrEqual, COMPARISON),
    (">", Function::Greater, COMPARISON),
    (">=", Function::GreaterOrEqual, COMPARISON),
    ("==", Function::Equal, COMPARISON),
    ("!=", Function::NotEqual, COMPARISON),
    ("+", Function::Add, 5),
    ("-", Function::Subtract, 5),
    ("*", Function::Multiply, 6),
    ("/", Function::Divide, 6),
    ("**", Function::Power, 8),
];
pub(super) const NOT: u8 = 3;
pub(super) const COMPARISON: u8 = 4;
pub(super) const SIGN: u8 = 7;

/// An operation on all rows: the tokens of an episode, or the episodes of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reduction {
    Mean,
    Sum,
    /// The sample standard deviation, which is 0 for one row.
    Std,
    Min,
    Max,
}

pub(super) const REDUCTIONS: [(&str, Reduction); 5] = [
    ("mean", Reduction::Mean),
    ("sum", Reduction::Sum),
    ("std", Reduction::Std),
    ("min", Reduction::Min),
    ("max", Reduction::Max),
];

/// Operands are indexes of earlier nodes.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Operation {
    Constant(f64),
    Input(Input),
    Apply(Function, Vec<usize>),
    Reduce(Reduction, usize),
}

#[derive(Debug)]
pub(super) struct Node {
    pub(super) operation: Operation,
    /// The index of the first line that has this operation.
    pub(super) line: usize,
    /// Whether a derivative reaches `logp` or `entropy` through it.
    pub(super) has_gradient: bool,
    /// Whether it depends on any input.
    pub(super) varies: bool,
}

#[derive(Debug)]
pub(super) struct Line {
    pub(super) name: String,
    pub(super) node: usize,
}

/// Every node comes after its operands, and every line after the lines that it reads.
#[derive(Debug)]
pub(super) struct Program {
    pub(super) kind: &'static Kind,
    pub(super) nodes: Vec<Node>,
    pub(super) lines: Vec<Line>,
    /// The node of the result.
    pub(super) output: usize,
}

impl Program {
    pub(super) fn node_of(&self, input: &Input) -> Option<usize> {
        self.nodes.iter().position(|node| matches!(&node.operation, Operation::Input(read) if read == input))
    }
}

#[expect(clippy::float_cmp, reason = "a formula's comparisons and ties are exact, as PyTorch's are")]
impl Function {
    /// A NaN among the operands gives NaN, except in `isnan` and in the branch that `where` does not take.
    pub(super) fn value(self, [a, b, c]: [f64; 3]) -> f64 {
        if (self != Self::IsNan && a.is_nan()) || (self != Self::Where && (b.is_nan() || c.is_nan())) {
            return f64::NAN;
        }
        match self {
            Self::Negate => -a,
            Self::Not => f64::from(a == 0.0),
            Self::Exp => libm::exp(a.min(EXP_ARGUMENT_MAX)),
            Self::Log => libm::log(a),
            Self::Sqrt => a.sqrt(),
            Self::Abs => a.abs(),
            Self::Sigmoid => 1.0 / (1.0 + libm::exp(-a)),
            Self::Tanh => libm::tanh(a),
            Self::Detach => a,
            Self::IsNan => f64::from(a.is_nan()),
            Self::Add => a + b,
            Self::Subtract => a - b,
            Self::Multiply => a * b,
            Self::Divide => a / b,
            Self::Power => libm::pow(a, b),
            Self::Less => f64::from(a < b),
            Self::LessOrEqual => f64::from(a <= b),
            Self::Greater => f64::from(a > b),
            Self::GreaterOrEqual => f64::from(a >= b),
            Self::Equal => f64::from(a == b),
            Self::NotEqual => f64::from(a != b),
            Self::And => f64::from(a != 0.0 && b != 0.0),
            Self::Or => f64::from(a != 0.0 || b != 0.0),
            Self::Min => a.min(b),
            Self::Max => a.max(b),
            Self::Clip => a.max(b).min(c),
            Self::Where if a == 0.0 => c,
            Self::Where => b,
        }
    }

    /// The derivative by each operand, where the function has `value`.
    pub(super) fn derivatives(self, [a, b, c]: [f64; 3], value: f64) -> [f64; 3] {
        let of_one = |derivative| [derivative, 0.0, 0.0];
        match self {
            Self::Negate => of_one(-1.0),
            Self::Exp => of_one(value),
            Self::Log => of_one(1.0 / a),
            Self::Sqrt => of_one(0.5 / value),
            Self::Abs => of_one(f64::from(a > 0.0) - f64::from(a < 0.0)),
            Self::Sigmoid => of_one(value * (1.0 - value)),
            Self::Tanh => of_one(1.0 - value * value),
            Self::Add => [1.0, 1.0, 0.0],
            Self::Subtract => [1.0, -1.0, 0.0],
            Self::Multiply => [b, a, 0.0],
            Self::Divide => [1.0 / b, -value / b, 0.0],
            Self::Power => {
                let by_base = if b == 0.0 { 0.0 } else { b * libm::pow(a, b - 1.0) };
                let by_exponent = if a == 0.0 { 0.0 } else { value * libm::log(a) };
                [by_base, by_exponent, 0.0]
            }
            Self::Min | Self::Max if a == b => [0.5, 0.5, 0.0],
            Self::Min | Self::Max => [f64::from(value == a), f64::from(value == b), 0.0],
            Self::Clip if a > c || b > c => [0.0, 0.0, 1.0],
            Self::Clip => [f64::from(a >= b), f64::from(a < b), 0.0],
            Self::Where => [0.0, f64::from(a != 0.0), f64::from(a == 0.0)],
            Self::Not
            | Self::Detach
            | Self::IsNan
            | Self::Less
            | Self::LessOrEqual
            | Self::Greater
            | Self::GreaterOrEqual
            | Self::Equal
            | Self::NotEqual
            | Self::And
            | Self::Or => [0.0; 3],
        }
    }

    /// Whether the derivative by the operand at `position` can be other than 0.
    pub(super) fn passes_gradient(self, position: usize) -> bool {
        let is_logical = OPERATORS.iter().any(|(_, function, level)| *function == self && *level <= COMPARISON);
        !is_logical && !matches!((self, position), (Self::Not | Self::Detach | Self::IsNan, _) | (Self::Where, 0))
    }

    /// The function with these operands, as a formula writes it.
    pub(super) fn show(self, operands: &[String]) -> String {
        if let Some((name, ..)) = FUNCTIONS.iter().find(|(_, function, _)| *function == self) {
            return format!("{name}({})", operands.join(", "));
        }
        match OPERATORS.iter().find(|(_, function, _)| *function == self) {
            Some((symbol, ..)) => operands.join(&format!(" {symbol} ")),
            None => format!("{}({})", if self == Self::Not { "not " } else { "-" }, operands.concat()),
        }
    }
}

#[expect(clippy::float_cmp, reason = "the extreme is one of the values")]
impl Reduction {
    pub(super) fn value(self, values: &[f64]) -> f64 {
        let extreme = |function: Function| values.iter().copied().reduce(|a, b| function.value([a, b, 0.0]));
        match self {
            Self::Mean => mean(values),
            Self::Sum => values.iter().sum(),
            Self::Std => {
                let mean = mean(values);
                let squares: f64 = values.iter().map(|value| (value - mean) * (value - mean)).sum();
                (squares / values.len().saturating_sub(1).max(1) as f64).sqrt()
            }
            Self::Min => extreme(Function::Min).unwrap_or_default(),
            Self::Max => extreme(Function::Max).unwrap_or_default(),
        }
    }

    /// The derivative by each of `values`, whose reduction is `result`.
    pub(super) fn derivatives(self, values: &[f64], result: f64) -> Vec<f64> {
        let count = values.len() as f64;
        match self {
            Self::Mean => vec![1.0 / count; values.len()],
            Self::Sum => vec![1.0; values.len()],
            Self::Std if result == 0.0 => vec![0.0; values.len()],
            Self::Std => {
                let mean = mean(values);
                values.iter().map(|value| (value - mean) / ((count - 1.0) * result)).collect()
            }
            Self::Min | Self::Max => {
                let ties = values.iter().filter(|value| **value == result).count() as f64;
                values.iter().map(|value| f64::from(*value == result) / ties).collect()
            }
        }
    }
}

/// Exact for equal values. Otherwise rounding would give an advantage to a group of equal episodes, and AdamW would
/// scale that noise up to a whole update.
fn mean(values: &[f64]) -> f64 {
    let first = values.first().copied().filter(|first| first.is_finite()).unwrap_or_default();
    first + values.iter().map(|value| value - first).sum::<f64>() / values.len().max(1) as f64
}
