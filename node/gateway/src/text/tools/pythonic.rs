//! Calls in Python's syntax, as LFM2 and OLMo 3 write them: `name(key='text', n=3)` between two tags.
//!
//! A value is what Python reads. Some of LFM's templates do not escape quotes, so where Python reads none, what follows a
//! quote tells whether it ends the string. Calls are therefore passed on when their closing tag has arrived.

use super::format::spaced;
use super::literal::{self, after_space, closing_quotes};
use super::parameters::Parameters;
use super::{Gap, Piece, ToolCallParser, content_after, whole_call};
use crate::text::Function;
use crate::text::stop::partial_suffix;
use serde_json::Value;
use std::collections::HashMap;

/// The text around and between the calls of one family of models.
#[derive(Debug)]
pub(in crate::text) struct CallList {
    pub(in crate::text) open: &'static str,
    pub(in crate::text) close: &'static str,
    /// The brackets inside the tags, or nothing.
    pub(in crate::text) brackets: (&'static str, &'static str),
    pub(in crate::text) separator: &'static str,
}

pub(super) const LFM: CallList =
    CallList { open: "<|tool_call_start|>", close: "<|tool_call_end|>", brackets: ("[", "]"), separator: ", " };
pub(super) const OLMO: CallList =
    CallList { open: "<function_calls>", close: "</function_calls>", brackets: ("", ""), separator: "\n" };

/// The most closing tags at which one list of calls is tried, as each try reads it from its start.
const TRIES_MAX: usize = 64;

impl CallList {
    /// Calls as the model would write them.
    pub(super) fn write(&self, calls: &[(&str, &Value)]) -> String {
        let call = |(name, arguments): &(&str, &Value)| {
            let arguments = arguments.as_object().into_iter().flatten();
            let arguments: Vec<_> = arguments.map(|(key, value)| format!("{key}={}", spaced(value))).collect();
            format!("{name}({})", arguments.join(", "))
        };
        let calls: Vec<_> = calls.iter().map(call).collect();
        [self.open, self.brackets.0, &calls.join(self.separator), self.brackets.1, self.close].concat()
    }
}

#[derive(Debug)]
pub(super) struct PythonicFormat {
    list: &'static CallList,
    functions: HashMap<String, Parameters>,
    /// The text from an opening tag on, or what may become one.
    held: String,
    /// The length of `held` that has no closing tag which ends valid calls.
    searched: usize,
    tries: usize,
    gap: Option<Gap>,
}

impl PythonicFormat {
    pub(super) fn new(list: &'static CallList, functions: &[Function<'_>]) -> Self {
        let functions = functions.iter().map(|f| (f.name.to_owned(), Parameters::of(f))).collect();
        Self { list, functions, held: String::new(), searched: 0, tries: 0, gap: None }
    }
}

impl ToolCallParser for PythonicFormat {
    fn text(&mut self, text: &str, out: &mut Vec<Piece>) {
        let CallList { open, close, .. } = *self.list;
        self.held.push_str(text);
        loop {
            let start = self.held.find(open).unwrap_or_else(|| self.held.len() - partial_suffix(&self.held, open));
            content_after(&mut self.gap, self.held.drain(..start).as_str(), out);
            if !self.held.starts_with(open) || self.tries == TRIES_MAX {
                return;
            }
            let Some(end) = self.held[self.searched..].find(close).map(|at| self.searched + at) else {
                self.searched = self.held.len() - partial_suffix(&self.held, close);
                return;
            };
            self.searched = end + close.len();
            self.tries += 1;
            // If these are no calls, the closing tag may be a part of a string.
            if let Some(calls) = parse_calls(&self.held[open.len()..end], &self.functions) {
                out.extend(calls.into_iter().flat_map(|(name, arguments)| whole_call(name, arguments)));
                self.held.drain(..std::mem::take(&mut self.searched));
                (self.tries, self.gap) = (0, Some(Gap::default()));
            }
        }
    }

    fn special(&mut self, token: &str, out: &mut Vec<Piece>) {
        if token == self.list.open || token == self.list.close {
            self.text(token, out);
        }
    }

    fn finish(&mut self, out: &mut Vec<Piece>) {
        (self.searched, self.tries) = (0, 0);
        content_after(&mut self.gap, &std::mem::take(&mut self.held), out);
    }
}

/// The name and the JSON arguments of each call in a list, or on lines of their own. `None` unless all are valid.
fn parse_calls(text: &str, functions: &HashMap<String, Parameters>) -> Option<Vec<(String, String)>> {
    let text = Some(text.trim()).filter(|text| text.len() <= literal::LEN_BYTES_MAX)?;
    let mut rest = text.strip_prefix('[').and_then(|list| list.strip_suffix(']')).unwrap_or(text);
    let mut calls = Vec::new();
    while calls.is_empty() || !rest.is_empty() {
        let (name, arguments) = name_before('(', rest)?;
        rest = arguments;
        let mut members = Vec::new();
        while !rest.starts_with(')') {
            let (key, value) = name_before('=', rest)?;
            let whole = literal::first(value).filter(|(_, after)| after.starts_with([',', ')']));
            let (json, after) = whole.or_else(|| with_inner_quotes(value, functions.get(name)))?;
            members.push(format!("{}: {json}", Value::from(key)));
            rest = after_comma(after);
        }
        calls.push((name.to_owned(), format!("{{{}}}", members.join(", "))));
        rest = after_comma(&rest[1..]);
    }
    Some(calls)
}

fn after_comma(text: &str) -> &str {
    let text = after_space(text);
    after_space(text.strip_prefix(',').unwrap_or(text))
}

/// The name with which `text` begins, if `sign` follows it, and the text after that sign.
fn name_before(sign: char, text: &str) -> Option<(&str, &str)> {
    let text = after_space(text);
    let (name, rest) = text.split_at(text.find(['=', ',', '(', ')', '\'', '"'])?);
    let rest = rest.strip_prefix(sign)?;
    (!name.is_empty()).then(|| (name.trim_end(), after_space(rest)))
}

/// The string with which `text` begins as JSON, although it has quotes without a backslash, and the text after it.
fn with_inner_quotes<'a>(text: &'a str, parameters: Option<&Parameters>) -> Option<(String, &'a str)> {
    let (quote, text) = text.split_at_checked(1).filter(|(quote, _)| ["'", "\""].contains(quote))?;
    let after = &text[closing_quotes(text, quote).next()? + 1..];
    let next = after.trim_start();
    // Python would compute `'a' + 'b'` or `'a'.upper()`, so its text is not what the model meant.
    let is_method = next.strip_prefix('.').and_then(|rest| name_before('(', rest)).is_some();
    let is_operation = next.starts_with(['+', '*', '%', '[']) || next.starts_with("if ") || next.starts_with("or ");
    // In `a='x' b='y'`, the second argument would become a part of the first.
    let is_key = |(name, _): (&str, &str)| name.chars().all(|c| c.is_alphanumeric() || c == '_');
    let lacks_comma = next.len() < after.len() && name_before('=', next).is_some_and(is_key);
    let has_triple_quotes = text.starts_with(&quote.repeat(2));
    if is_method || is_operation || lacks_comma || has_triple_quotes {
        return None;
    }
    let end = closing_quotes(text, quote).find(|at| follows_argument(&text[at + 1..]))?;
    // In `a='x, b='y'`, a closing quote is missing, and `b` would become a part of `a`.
    let is_declared = |(name, _): (&str, &str)| parameters.is_some_and(|it| it.names().any(|known| known == name));
    if text[..end].split(',').skip(1).filter_map(|part| name_before('=', part)).any(is_declared) {
        return None;
    }
    Some((Value::from(literal::unescaped(&text[..end])?).to_string(), &text[end + 1..]))
}

/// Whether `text` begins with the next argument, or with the end of a call.
fn follows_argument(text: &str) -> bool {
    let text = text.trim_start();
    let after_comma = text.strip_prefix(',').map(str::trim_start);
    match after_comma.unwrap_or(text).strip_prefix(')').map(self::after_comma) {
        Some(next) => next.is_empty() || name_before('(', next).is_some(),
        None => after_comma.and_then(|next| name_before('=', next)).is_some(),
    }
}
