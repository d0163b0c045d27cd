//! Calls in Python's syntax, as LFM2 and OLMo 3 write them: `name(key='text', n=3)` between two tags.
//!
//! Some of LFM's templates do not escape quotes, so only what follows a quote tells whether it ends a string. Calls are
//! therefore passed on when their closing tag has arrived.

use super::format::spaced;
use super::{Gap, Piece, ToolCallParser, content_after, whole_call};
use crate::text::stop::partial_suffix;
use serde_json::Value;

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
    /// The text from an opening tag on, or what may become one.
    held: String,
    /// The length of `held` that has no closing tag which ends valid calls.
    searched: usize,
    gap: Option<Gap>,
}

impl PythonicFormat {
    pub(super) fn new(list: &'static CallList) -> Self {
        Self { list, held: String::new(), searched: 0, gap: None }
    }
}

impl ToolCallParser for PythonicFormat {
    fn text(&mut self, text: &str, out: &mut Vec<Piece>) {
        let CallList { open, close, .. } = *self.list;
        self.held.push_str(text);
        loop {
            let start = self.held.find(open).unwrap_or_else(|| self.held.len() - partial_suffix(&self.held, open));
            content_after(&mut self.gap, self.held.drain(..start).as_str(), out);
            if !self.held.starts_with(open) {
                return;
            }
            let Some(end) = self.held[self.searched..].find(close).map(|at| self.searched + at) else {
                self.searched = self.held.len() - partial_suffix(&self.held, close);
                return;
            };
            self.searched = end + close.len();
            // If these are no calls, the closing tag may be a part of a string.
            if let Some(calls) = parse_calls(&self.held[open.len()..end]) {
                out.extend(calls.into_iter().flat_map(|(name, arguments)| whole_call(name, arguments)));
                self.held.drain(..std::mem::take(&mut self.searched));
                self.gap = Some(Gap::default());
            }
        }
    }

    fn special(&mut self, token: &str, out: &mut Vec<Piece>) {
        if token == self.list.open || token == self.list.close {
            self.text(token, out);
        }
    }

    fn finish(&mut self, out: &mut Vec<Piece>) {
        self.searched = 0;
        content_after(&mut self.gap, &std::mem::take(&mut self.held), out);
    }
}

/// The name and the JSON arguments of each call in a list, or on lines of their own. `None` unless all are valid.
pub(in crate::text) fn parse_calls(text: &str) -> Option<Vec<(String, String)>> {
    let text = text.trim();
    let mut rest = text.strip_prefix('[').and_then(|list| list.strip_suffix(']')).unwrap_or(text);
    let mut calls = Vec::new();
    while calls.is_empty() || !rest.is_empty() {
        let (name, arguments) = name_before('(', rest)?;
        rest = arguments;
        let mut members = Vec::new();
        while !rest.starts_with(')') {
            let (key, value) = name_before('=', rest)?;
            let (json, after) = parse_value(value)?;
            serde_json::from_str::<Value>(&json).ok()?;
            members.push(format!("{}: {json}", Value::from(key)));
            rest = after_comma(after);
        }
        calls.push((name.to_owned(), format!("{{{}}}", members.join(", "))));
        rest = after_comma(&rest[1..]);
    }
    Some(calls)
}

fn after_comma(text: &str) -> &str {
    let text = text.trim_start();
    text.strip_prefix(',').unwrap_or(text).trim_start()
}

/// The name with which `text` begins, if `sign` follows it, and the text after that sign.
fn name_before(sign: char, text: &str) -> Option<(&str, &str)> {
    let (name, rest) = text.split_at(text.find(['=', ',', '(', ')', '\'', '"'])?);
    let rest = rest.strip_prefix(sign)?;
    (!name.trim().is_empty()).then(|| (name.trim(), rest.trim_start()))
}

/// The value with which `text` begins as JSON, and the text after it.
fn parse_value(text: &str) -> Option<(String, &str)> {
    if text.starts_with(['\'', '"']) {
        let end = closing_quotes(text).find(|at| follows_argument(&text[at + 1..]))?;
        return Some((json_string(&text[1..end]), &text[end + 1..]));
    }
    let mut depth = 0_usize;
    let mut at = 0;
    loop {
        match text.as_bytes().get(at)? {
            b'\'' | b'"' => at += closing_quotes(&text[at..]).next()?,
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth = depth.checked_sub(1)?,
            b',' | b')' if depth == 0 => return Some((python_to_json(text[..at].trim_end())?, &text[at..])),
            _ => {}
        }
        at += 1;
    }
}

/// Whether `text` begins with the next argument, or with the end of a call.
fn follows_argument(text: &str) -> bool {
    match after_comma(text).strip_prefix(')').map(after_comma) {
        Some(next) => next.is_empty() || name_before('(', next).is_some(),
        None => text.trim_start().starts_with(',') && name_before('=', after_comma(text)).is_some(),
    }
}

/// The positions at which the quote that begins `text` recurs without a backslash.
fn closing_quotes(text: &str) -> impl Iterator<Item = usize> {
    let bytes = text.as_bytes();
    let mut is_escaped = false;
    (1..bytes.len()).filter(move |at| {
        let closes = !is_escaped && bytes[*at] == bytes[0];
        is_escaped = !is_escaped && bytes[*at] == b'\\';
        closes
    })
}

/// The JSON string for the text between the quotes of a Python string. An unknown escape keeps its backslash.
fn json_string(text: &str) -> String {
    let mut json = String::from('"');
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        let rest = characters.as_str();
        let has_digits = |len: usize| rest.get(1..=len).is_some_and(|it| it.bytes().all(|b| b.is_ascii_hexdigit()));
        match (character, rest.chars().next()) {
            ('\\', Some('\'')) => json.push('\''),
            ('\\', Some('x')) if has_digits(2) => json.push_str("\\u00"),
            ('\\', Some('u')) if has_digits(4) => json.push_str("\\u"),
            ('\\', Some(next @ ('"' | '\\' | '/' | 'b' | 'f' | 'n' | 'r' | 't'))) => json.extend(['\\', next]),
            ('\\' | '"' | ..' ', _) => {
                let quoted = Value::from(character.to_string()).to_string();
                json.push_str(&quoted[1..quoted.len() - 1]);
                continue;
            }
            _ => {
                json.push(character);
                continue;
            }
        }
        characters.next();
    }
    json + "\""
}

/// Respells a Python literal as JSON, without checking its structure. Templates that print a value with `{{ value }}`
/// teach their models `True`, `None` and `['a']`.
pub(super) fn python_to_json(text: &str) -> Option<String> {
    let words = [("True", "true"), ("False", "false"), ("None", "null")];
    let mut json = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let len = if let Some((python, word)) = words.into_iter().find(|(python, _)| rest.starts_with(python)) {
            json.push_str(word);
            python.len()
        } else if first == '\'' || first == '"' {
            let end = closing_quotes(rest).next()?;
            json.push_str(&json_string(&rest[1..end]));
            end + 1
        } else {
            json.push(first);
            first.len_utf8()
        };
        rest = &rest[len..];
    }
    Some(json)
}
