//! A program's values for all rows at once, and its derivatives in reverse mode.

use super::program::{Function, Input, Operation, Program, REDUCTIONS};
use super::{FormulaFault, LineSums};

/// The values of a node: one for each row, or a single one that holds for all.
#[derive(Clone, Debug, Default)]
pub(super) struct Column(Vec<f64>);

impl Column {
    pub(super) fn at(&self, row: usize) -> f64 {
        self.0.get(row).or(self.0.first()).copied().unwrap_or_default()
    }

    fn add_at(&mut self, row: usize, more: f64) {
        let last = self.0.len() - 1;
        self.0[row.min(last)] += more;
    }
}

/// The values of all nodes for one or more rows.
pub(super) struct Evaluation<'a> {
    program: &'a Program,
    rows: usize,
    columns: Vec<Column>,
}

impl<'a> Evaluation<'a> {
    /// Computes the program for `rows`, which is not empty. Only the result must be finite.
    pub(super) fn of<Row>(
        program: &'a Program,
        rows: &[Row],
        read: impl Fn(&Row, &Input) -> Result<f64, FormulaFault>,
    ) -> Result<Self, FormulaFault> {
        let mut all = Self { program, rows: rows.len(), columns: Vec::with_capacity(program.nodes.len()) };
        for node in &program.nodes {
            let values = match &node.operation {
                Operation::Constant(number) => vec![*number],
                Operation::Input(input) => rows.iter().map(|row| read(row, input)).collect::<Result<_, _>>()?,
                Operation::Apply(function, operands) => {
                    let len = operands.iter().map(|operand| all.columns[*operand].0.len()).max().unwrap_or_default();
                    (0..len).map(|row| function.value(all.operands(operands, row))).collect()
                }
                Operation::Reduce(reduction, operand) => vec![reduction.value(&all.of_all_rows(*operand))],
            };
            all.columns.push(Column(values));
        }
        match all.first_not_finite(program.output) {
            Some(row) => Err(all.explain(row)),
            None => Ok(all),
        }
    }

    pub(super) fn result(&self, row: usize) -> f64 {
        self.columns[self.program.output].at(row)
    }

    /// The sums of the lines that are metrics: all but the result, constants, and those that begin with an underscore.
    pub(super) fn line_sums(&self) -> LineSums {
        let Program { kind, nodes, lines, .. } = self.program;
        let metrics = lines
            .iter()
            .filter(|line| line.name != kind.output && !line.name.starts_with('_') && nodes[line.node].varies);
        let sum = |node: usize| (0..self.rows).map(|row| self.columns[node].at(row)).sum();
        LineSums(metrics.map(|line| (line.name.clone(), (sum(line.node), self.rows as u64))).collect())
    }

    /// The derivatives by `inputs` of the sum of the results, each of which is multiplied by its row's weight.
    pub(super) fn differentiate<const N: usize>(
        &self,
        weights: impl Iterator<Item = f64>,
        inputs: [Input; N],
    ) -> Result<[Column; N], FormulaFault> {
        let Program { nodes, output, .. } = self.program;
        let zeros = |column: &Column| Column(vec![0.0; column.0.len()]);
        let mut adjoints: Vec<Column> = self.columns.iter().map(zeros).collect();
        weights.enumerate().for_each(|(row, weight)| adjoints[*output].add_at(row, weight));
        for (index, node) in nodes.iter().enumerate().rev().filter(|(_, node)| node.has_gradient) {
            let (earlier, own) = adjoints.split_at_mut(index);
            // Without a derivative from above nothing is passed on. An overflow in a branch that `where` does not take
            // would otherwise give 0 times infinity.
            for (row, adjoint) in own[0].0.iter().enumerate().filter(|(_, adjoint)| **adjoint != 0.0) {
                let mut pass_on = |operand: usize, at: usize, derivative: f64| {
                    if nodes[operand].has_gradient {
                        if !(adjoint * derivative).is_finite() {
                            let operation = self.show(index, at);
                            return Err(self.fault(index, at, format!("has no finite derivative at {operation}")));
                        }
                        earlier[operand].add_at(at, adjoint * derivative);
                    }
                    Ok(())
                };
                let value = self.columns[index].at(row);
                match &node.operation {
                    Operation::Constant(_) | Operation::Input(_) => {}
                    Operation::Apply(function, operands) => {
                        let derivatives = function.derivatives(self.operands(operands, row), value);
                        for (operand, derivative) in operands.iter().zip(derivatives) {
                            pass_on(*operand, row, derivative)?;
                        }
                    }
                    Operation::Reduce(reduction, operand) => {
                        let derivatives = reduction.derivatives(&self.of_all_rows(*operand), value);
                        for (at, derivative) in derivatives.into_iter().enumerate() {
                            pass_on(*operand, at, derivative)?;
                        }
                    }
                }
            }
        }
        let of_input = |input: Input| self.program.node_of(&input).map(|node| std::mem::take(&mut adjoints[node]));
        Ok(inputs.map(of_input).map(Option::unwrap_or_default))
    }

    /// The fault of a result that is finite, but not usable.
    pub(super) fn fault_of_result(&self, row: usize, problem: String) -> FormulaFault {
        self.fault_in(self.program.kind.output, row, problem)
    }

    fn operands(&self, operands: &[usize], row: usize) -> [f64; 3] {
        std::array::from_fn(|position| operands.get(position).map_or(0.0, |operand| self.columns[*operand].at(row)))
    }

    fn of_all_rows(&self, node: usize) -> Vec<f64> {
        (0..self.rows).map(|row| self.columns[node].at(row)).collect()
    }

    fn first_not_finite(&self, node: usize) -> Option<usize> {
        self.columns[node].0.iter().position(|value| !value.is_finite())
    }

    /// Follows a result that is not finite back to the operation whose operands still were.
    fn explain(&self, mut row: usize) -> FormulaFault {
        let mut node = self.program.output;
        while let Some(cause) = self.cause_of(node, row) {
            (node, row) = cause;
        }
        self.fault(node, row, format!("computes {}, which is {}", self.show(node, row), self.columns[node].at(row)))
    }

    /// The operand, with its row, that has made the value of `node` NaN or infinite.
    fn cause_of(&self, node: usize, row: usize) -> Option<(usize, usize)> {
        let is_cause = |operand: &&usize| {
            let is_constant = matches!(self.program.nodes[**operand].operation, Operation::Constant(_));
            !is_constant && !self.columns[**operand].at(row).is_finite()
        };
        match &self.program.nodes[node].operation {
            Operation::Constant(_) | Operation::Input(_) => None,
            Operation::Apply(Function::Where, operands) => {
                let taken = if self.columns[operands[0]].at(row) == 0.0 { operands[2] } else { operands[1] };
                [operands[0], taken].iter().find(is_cause).map(|operand| (*operand, row))
            }
            Operation::Apply(_, operands) => {
                let has_nan = |operand: &&usize| self.columns[**operand].at(row).is_nan();
                let varying = operands.iter().filter(is_cause).find(|operand| self.program.nodes[**operand].varies);
                operands.iter().find(has_nan).or(varying).or(operands.iter().find(is_cause)).map(|it| (*it, row))
            }
            Operation::Reduce(_, operand) => self.first_not_finite(*operand).map(|row| (*operand, row)),
        }
    }

    fn show(&self, node: usize, row: usize) -> String {
        match &self.program.nodes[node].operation {
            Operation::Constant(number) => short(*number),
            Operation::Input(input) => input.name(),
            Operation::Apply(function, operands) => {
                function.show(&operands.iter().map(|operand| short(self.columns[*operand].at(row))).collect::<Vec<_>>())
            }
            Operation::Reduce(reduction, _) => {
                let name = REDUCTIONS.iter().find(|(_, known)| known == reduction).map_or("", |(name, _)| name);
                format!("the {name} of {} values", self.rows)
            }
        }
    }

    fn fault(&self, node: usize, row: usize, problem: String) -> FormulaFault {
        self.fault_in(&self.program.lines[self.program.nodes[node].line].name, row, problem)
    }

    fn fault_in(&self, line: &str, row: usize, problem: String) -> FormulaFault {
        let Program { kind, nodes, .. } = self.program;
        let mut inputs = Vec::new();
        for (node, column) in nodes.iter().zip(&self.columns) {
            if let Operation::Input(input) = &node.operation {
                inputs.push(format!("{} = {}", input.name(), short(column.at(row))));
            }
        }
        let inputs = if inputs.is_empty() { "any inputs".to_owned() } else { inputs.join(", ") };
        FormulaFault::NotFinite { output: kind.output, line: line.to_owned(), problem, row: kind.row, inputs }
    }
}

/// A number with four significant digits.
pub(super) fn short(number: f64) -> String {
    let rounded: f64 = format!("{number:.3e}").parse().unwrap_or(number);
    format!("{rounded:?}").trim_end_matches(".0").to_owned()
}
