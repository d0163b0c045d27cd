//! From the lines of a formula to its program. The syntax is that of Python's expressions.

use super::program::{
    COMPARISON, FUNCTIONS, Function, Input, Line, NOT, Node, OPERATORS, Operation, Program, REDUCTIONS, SIGN,
};
use super::tokens::{Token, TokenKind, is_name_character, split};
use super::{Kind, LINES_MAX, Lines, NAME_LEN_BYTES_MAX, NESTING_MAX, OPERATIONS_MAX, SyntaxError, TEXT_LEN_BYTES_MAX};
use std::collections::BTreeMap;

const KEYWORDS: [&str; 5] = ["and", "or", "not", "inf", "metric"];
const EXPECTED_FUNCTION: &str = "one of the functions exp, log, sqrt, abs, sigmoid, tanh, detach, isnan, min, max, clip, where, \
                                 mean, sum and std";

type TokensByLine<'a> = BTreeMap<&'a str, Vec<Token<'a>>>;

pub(super) fn compile(kind: &'static Kind, lines: &Lines) -> Result<Program, SyntaxError> {
    check_size_and_names(kind, lines)?;
    let tokens: TokensByLine<'_> = lines.0.iter().map(|(name, text)| (name.as_str(), split(text))).collect();
    let mut program = Program { kind, nodes: Vec::new(), lines: Vec::new(), output: 0 };
    for name in in_order(&tokens)? {
        let node = Parser { program: &mut program, name, tokens: &tokens[name], depth: 0 }.line()?;
        program.lines.push(Line { name: name.to_owned(), node });
        if name == kind.output {
            program.output = node;
        }
    }
    Ok(program)
}

fn check_size_and_names(kind: &Kind, Lines(lines): &Lines) -> Result<(), SyntaxError> {
    let refuse = |expected, got| Err(SyntaxError { line: None, expected, got });
    if lines.len() > LINES_MAX {
        return refuse("at most 64 lines", lines.len().to_string());
    }
    let len: usize = lines.values().map(String::len).sum();
    if len > TEXT_LEN_BYTES_MAX {
        return refuse("at most 16384 bytes in all lines", len.to_string());
    }
    for name in lines.keys() {
        let begins_well = name.starts_with(|first: char| !first.is_ascii_digit());
        if !begins_well || name.len() > NAME_LEN_BYTES_MAX || !name.chars().all(is_name_character) {
            let shown: String = name.chars().take(NAME_LEN_BYTES_MAX).collect();
            let expected = "names of up to 64 ASCII letters, digits and underscores that begin with no digit";
            return refuse(expected, format!("{shown:?}"));
        }
        if KEYWORDS.contains(&name.as_str()) || kind.inputs.iter().any(|input| input.name() == *name) {
            return refuse("lines whose names are not those of inputs or keywords", format!("a line named `{name}`"));
        }
    }
    if !lines.contains_key(kind.output) {
        return refuse(kind.expected_output, format!("the lines {:?}", lines.keys()));
    }
    Ok(())
}

/// The names of the lines, each after those that it reads. Tables of TOML and JSON have no order of their own.
fn in_order<'a>(lines: &TokensByLine<'a>) -> Result<Vec<&'a str>, SyntaxError> {
    let mut ordered: Vec<&str> = Vec::new();
    let mut path: Vec<&str> = Vec::new();
    while let Some(name) = path.pop().or_else(|| lines.keys().copied().find(|name| !ordered.contains(name))) {
        // A name before a bracket is a function, so a line may be called `mean`.
        let read = lines[name].windows(2).filter(|pair| pair[1].text != "(").map(|pair| pair[0].text);
        let mut read_lines = read.filter(|text| lines.contains_key(text));
        let Some(needed) = read_lines.find(|line| !ordered.contains(line)) else {
            ordered.push(name);
            continue;
        };
        path.push(name);
        if let Some(start) = path.iter().position(|line| *line == needed) {
            return Err(SyntaxError {
                line: Some(needed.to_owned()),
                expected: "lines that do not depend on themselves; give each new value a name of its own",
                got: format!("the cycle {} -> {needed}", path[start..].join(" -> ")),
            });
        }
        path.push(needed);
    }
    Ok(ordered)
}

/// Adds the nodes of one line to the program.
struct Parser<'a> {
    program: &'a mut Program,
    name: &'a str,
    /// Those that are not read yet. The last one is never taken away.
    tokens: &'a [Token<'a>],
    depth: usize,
}

impl<'a> Parser<'a> {
    fn line(mut self) -> Result<usize, SyntaxError> {
        let node = self.expression(0)?;
        self.expect("", "an operator or the end of the line")?;
        Ok(node)
    }

    fn take(&mut self) -> Token<'a> {
        let token = self.tokens[0];
        if token.kind != TokenKind::End {
            self.tokens = &self.tokens[1..];
        }
        token
    }

    fn take_if(&mut self, text: &str) -> bool {
        let is_there = self.tokens[0].text == text;
        if is_there {
            self.take();
        }
        is_there
    }

    fn expect(&mut self, text: &str, expected: &'static str) -> Result<(), SyntaxError> {
        if self.take_if(text) { Ok(()) } else { Err(self.unexpected(self.tokens[0], expected)) }
    }

    fn error(&self, expected: &'static str, got: String) -> SyntaxError {
        SyntaxError { line: Some(self.name.to_owned()), expected, got }
    }

    fn unexpected(&self, token: Token<'_>, expected: &'static str) -> SyntaxError {
        let advice = advice_for(token.text).map(|advice| format!("; {advice}")).unwrap_or_default();
        self.error(expected, token.describe() + &advice)
    }

    /// Reads operators as long as their precedence is above `level`.
    fn expression(&mut self, level: u8) -> Result<usize, SyntaxError> {
        if self.depth == NESTING_MAX {
            let got = format!("more, by {}", self.tokens[0].describe());
            return Err(self.error("at most 64 levels of nesting; move a part into a line of its own", got));
        }
        self.depth += 1;
        let mut left = self.operand()?;
        let mut previous_level = 0;
        while let Some(&(_, function, own_level)) =
            OPERATORS.iter().find(|(symbol, _, own_level)| *symbol == self.tokens[0].text && *own_level > level)
        {
            let token = self.take();
            if own_level == COMPARISON && previous_level == COMPARISON {
                return Err(self.unexpected(token, "`and` between two comparisons, as in `a < x and x < b`"));
            }
            // `a ** b ** c` is `a ** (b ** c)`.
            let right = self.expression(own_level - u8::from(function == Function::Power))?;
            left = self.add(Operation::Apply(function, vec![left, right]))?;
            previous_level = own_level;
        }
        self.depth -= 1;
        Ok(left)
    }

    fn operand(&mut self) -> Result<usize, SyntaxError> {
        let token = self.take();
        match (token.kind, token.text) {
            (TokenKind::Number(number), _) => self.add(Operation::Constant(number)),
            (_, "inf") => self.add(Operation::Constant(f64::INFINITY)),
            (_, "+") => self.expression(SIGN),
            (_, "-") => self.prefixed(Function::Negate, SIGN),
            (_, "not") => self.prefixed(Function::Not, NOT),
            (_, "(") => {
                let node = self.expression(0)?;
                self.expect(")", "an operator or `)`")?;
                Ok(node)
            }
            (TokenKind::Name, _) if self.tokens[0].text == "(" => self.call(token),
            (TokenKind::Name, _) => self.named(token),
            _ => Err(self.unexpected(token, "a number, a name or `(`")),
        }
    }

    fn prefixed(&mut self, function: Function, level: u8) -> Result<usize, SyntaxError> {
        let operand = self.expression(level)?;
        self.add(Operation::Apply(function, vec![operand]))
    }

    fn named(&mut self, token: Token<'_>) -> Result<usize, SyntaxError> {
        if let Some(line) = self.program.lines.iter().find(|line| line.name == token.text) {
            return Ok(line.node);
        }
        match self.program.kind.inputs.iter().find(|input| input.name() == token.text) {
            Some(input) => self.add(Operation::Input(input.clone())),
            None => Err(self.unexpected(token, self.program.kind.expected_name)),
        }
    }

    fn call(&mut self, name: Token<'_>) -> Result<usize, SyntaxError> {
        self.take();
        if name.text == "metric" && self.program.kind.inputs.contains(&Input::Reward) {
            return self.metric();
        }
        let function = FUNCTIONS.iter().find(|(known, ..)| *known == name.text);
        let reduction = REDUCTIONS.iter().find(|(known, _)| *known == name.text);
        if function.is_none() && reduction.is_none() {
            return Err(self.unexpected(name, EXPECTED_FUNCTION));
        }
        let mut arguments = vec![self.expression(0)?];
        while self.take_if(",") {
            arguments.push(self.expression(0)?);
        }
        self.expect(")", "an operator, `,` or `)`")?;
        let expected = match (function, reduction, arguments.as_slice()) {
            (_, Some((_, reduction)), [argument]) => return self.add(Operation::Reduce(*reduction, *argument)),
            (Some((_, function, count)), ..) if *count == arguments.len() => {
                return self.add(Operation::Apply(*function, arguments));
            }
            (Some((_, Function::Clip, _)), ..) => "clip(x, low, high), where a bound may be -inf or inf",
            (Some((_, Function::Where, _)), ..) => "where(condition, if_true, if_false)",
            (Some(_), Some(_), _) => "one argument or two",
            _ => "one argument",
        };
        Err(self
            .error(expected, format!("{} for {}", crate::words::count(arguments.len(), "argument"), name.describe())))
    }

    fn metric(&mut self) -> Result<usize, SyntaxError> {
        const EXPECTED: &str = "metric(\"name\"), or metric(\"name\", default) with a number as the default";
        let quoted = self.take();
        if quoted.kind != TokenKind::Quoted {
            return Err(self.unexpected(quoted, EXPECTED));
        }
        let mut default = None;
        if self.take_if(",") {
            let sign = if self.take_if("-") { -1.0 } else { 1.0 };
            let token = self.take();
            let TokenKind::Number(number) = token.kind else { return Err(self.unexpected(token, EXPECTED)) };
            default = Some(sign * number);
        }
        self.expect(")", EXPECTED)?;
        let name = quoted.text[1..quoted.text.len() - 1].to_owned();
        self.add(Operation::Input(Input::Metric { name, default }))
    }

    /// Equal operations share one node.
    fn add(&mut self, operation: Operation) -> Result<usize, SyntaxError> {
        let nodes = &self.program.nodes;
        if let Some(same) = nodes.iter().position(|node| node.operation == operation) {
            return Ok(same);
        }
        if nodes.len() == OPERATIONS_MAX {
            return Err(self.error("at most 256 distinct numbers, inputs and operations in all lines", "more".into()));
        }
        let (has_gradient, varies) = match &operation {
            Operation::Constant(_) => (false, false),
            Operation::Input(input) => (matches!(input, Input::Logp | Input::Entropy), true),
            Operation::Apply(function, operands) => {
                let passes = |(position, operand): (usize, &usize)| {
                    function.passes_gradient(position) && nodes[*operand].has_gradient
                };
                (operands.iter().enumerate().any(passes), operands.iter().any(|operand| nodes[*operand].varies))
            }
            Operation::Reduce(_, operand) => (nodes[*operand].has_gradient, true),
        };
        let line = self.program.lines.len();
        self.program.nodes.push(Node { operation, line, has_gradient, varies });
        Ok(self.program.nodes.len() - 1)
    }
}

/// What to write in place of a word that users bring from Python or from papers.
fn advice_for(text: &str) -> Option<&'static str> {
    Some(match text {
        "if" | "else" | "?" => "write where(condition, if_true, if_false)",
        "^" | "pow" => "write a power as `x ** y`",
        "&" | "|" | "~" | "!" => "write `and`, `or` or `not`",
        "clamp" => "write clip(x, low, high)",
        "minimum" | "maximum" => "write min(a, b) or max(a, b)",
        "sg" | "stop_gradient" => "write detach(x)",
        "torch" | "np" | "math" => "write the function without its module, as in exp(x)",
        "quantile" | "topk" | "sort" | "median" | "cov" | "whiten" => STATISTICS_OF_BATCH,
        _ if text.starts_with("batch") => STATISTICS_OF_BATCH,
        "chosen_logp" | "rejected_logp" => "a formula cannot compare the tokens of two episodes, as DPO does",
        "logits" | "probs" | "softmax" | "log_softmax" => {
            "a formula knows only the sampled token's probability and the entropy, and not those of other tokens"
        }
        _ => return None,
    })
}

const STATISTICS_OF_BATCH: &str = "a formula cannot look at the whole batch: write mean, sum, std, min or max, which \
                                   range over one episode in a loss, and over one group in advantages";
