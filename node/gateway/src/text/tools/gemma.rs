//! Calls as Gemma 4 writes them: `<|tool_call>call:NAME{key:<|"|>text<|"|>,n:3}<tool_call|>`. The arguments are like
//! JSON, but keys have no quotes, and strings stand between special tokens, with nothing escaped.

use super::parameters::Spelling;
use super::xml::{Miss, NAME_LEN_BYTES_MAX, after};
use super::{Gap, Piece, ToolCallParser, content_after};
use crate::text::stop::partial_suffix;
use serde_json::Value;

pub(in crate::text) const OPEN: &str = "<|tool_call>";
/// The text of a call before the function's name.
pub(in crate::text) const HEAD: &str = "<|tool_call>call:";
pub(in crate::text) const CLOSE: &str = "<tool_call|>";
pub(in crate::text) const QUOTE: &str = "<|\"|>";
/// Opens a tool's result within the model's turn. The model samples it after its calls, where it ends the completion.
pub(in crate::text) const RESULT_OPEN: &str = "<|tool_response>";
/// The characters that cannot be part of a key without quotes.
const KEY_ENDS: [char; 8] = [':', ',', '{', '}', '[', ']', '<', '"'];
/// The depth to which JSON parsers usually read.
const DEPTH_MAX: usize = 128;

/// A key as the model would write it, with its colon.
pub(in crate::text) fn write_key(key: &str) -> String {
    let is_bare = (1..=NAME_LEN_BYTES_MAX).contains(&key.len()) && !key.contains(KEY_ENDS) && key.trim() == key;
    if is_bare { format!("{key}:") } else { format!("{}:", Value::from(key)) }
}

/// A value as the model would write it.
pub(in crate::text) fn write(value: &Value) -> String {
    match value {
        Value::String(text) if !text.contains(QUOTE) => format!("{QUOTE}{text}{QUOTE}"),
        Value::Array(items) => format!("[{}]", items.iter().map(write).collect::<Vec<_>>().join(",")),
        Value::Object(map) => {
            let mut members: Vec<_> = map.iter().collect();
            members.sort_by_cached_key(|(key, _)| key.to_lowercase());
            let members: Vec<_> = members.into_iter().map(|(key, value)| write_key(key) + &write(value)).collect();
            format!("{{{}}}", members.join(","))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value.to_string(),
    }
}

/// Parses Gemma 4's calls into JSON arguments, as they arrive. It also reads keys and strings in JSON's quotes, in which
/// a grammar enforces what it cannot in the model's own.
#[derive(Debug, Default)]
pub struct GemmaFormat {
    /// Text whose meaning depends on what follows.
    held: String,
    state: State,
    /// The closing brackets of the objects and arrays that are open.
    open: Vec<char>,
    /// White space after a call, which belongs to the format.
    gap: Option<Gap>,
}

#[derive(Clone, Copy, Debug, Default)]
enum State {
    #[default]
    Text,
    /// After an opening bracket or a comma. The comma is passed on only if a member follows it.
    Member {
        comma: bool,
    },
    Value,
    String,
    AfterValue,
    /// After the arguments, whose closing tag is still to come.
    End,
}

/// The text before the first of `ends`, and the text from there on.
fn word<'a>(text: &'a str, ends: &[char]) -> Result<(&'a str, &'a str), Miss> {
    match text.find(ends) {
        Some(len @ 1..=NAME_LEN_BYTES_MAX) => Ok(text.split_at(len)),
        None if text.len() <= NAME_LEN_BYTES_MAX => Err(Miss::Incomplete),
        _ => Err(Miss::Other),
    }
}

/// The JSON string with which `text` begins, and the text after it.
fn json_string(text: &str) -> Result<(String, &str), Miss> {
    let mut strings = serde_json::Deserializer::from_str(text).into_iter();
    match strings.next() {
        Some(Ok(string)) => Ok((string, &text[strings.byte_offset()..])),
        Some(Err(error)) if !error.is_eof() => Err(Miss::Other),
        _ => Err(Miss::Incomplete),
    }
}

/// The name of the function whose call begins `text`, and the text after the brace that opens its arguments.
fn head(text: &str) -> Result<(&str, &str), Miss> {
    let (name, rest) = word(after(text, HEAD)?, &['{', '<', '\n'])?;
    Ok((name, after(rest, "{")?))
}

/// The key with which `text` begins, and the text after its colon.
fn key(text: &str) -> Result<(String, &str), Miss> {
    let (key, rest) = match after(text, QUOTE) {
        Ok(rest) => word(rest, &['<']).and_then(|(key, rest)| Ok((key.to_owned(), after(rest, QUOTE)?)))?,
        Err(Miss::Incomplete) => return Err(Miss::Incomplete),
        Err(Miss::Other) if text.starts_with('"') => json_string(text)?,
        Err(Miss::Other) => word(text, &KEY_ENDS).map(|(key, rest)| (key.trim_end().to_owned(), rest))?,
    };
    Ok((key, after(rest.trim_start(), ":")?))
}

fn arguments(json: impl Into<String>, out: &mut Vec<Piece>) {
    out.push(Piece::Arguments(json.into()));
}

impl GemmaFormat {
    /// Parses the next part of `text`, and returns the rest.
    fn step<'a>(&mut self, text: &'a str, out: &mut Vec<Piece>) -> Result<&'a str, Miss> {
        let dense = text.trim_start();
        match self.state {
            State::Text => self.in_text(text, out),
            State::String => {
                let end = text.find(QUOTE);
                let len = end.unwrap_or_else(|| text.len() - partial_suffix(text, QUOTE));
                if end.is_none() && len == 0 {
                    return Err(Miss::Incomplete);
                }
                let json = Spelling::Text.json(&text[..len]);
                arguments(&json[1..json.len() - usize::from(end.is_none())], out);
                self.state = if end.is_some() { State::AfterValue } else { State::String };
                Ok(&text[end.map_or(len, |end| end + QUOTE.len())..])
            }
            _ if dense.is_empty() => Err(Miss::Incomplete),
            State::Member { .. } | State::AfterValue if self.open.last().is_some_and(|c| dense.starts_with(*c)) => {
                arguments(&dense[..1], out);
                self.open.pop();
                self.state = if self.open.is_empty() { State::End } else { State::AfterValue };
                Ok(&dense[1..])
            }
            State::Member { comma } => {
                let key = (self.open.last() == Some(&'}')).then(|| key(dense)).transpose()?;
                out.extend(comma.then(|| Piece::Arguments(", ".into())));
                out.extend(key.as_ref().map(|(key, _)| Piece::Arguments(format!("{}: ", Value::from(key.as_str())))));
                self.state = State::Value;
                Ok(key.map_or(dense, |(_, rest)| rest))
            }
            State::Value => self.value(dense, out),
            State::AfterValue => after(dense, ",").inspect(|_| self.state = State::Member { comma: true }),
            State::End => {
                let rest =
                    after(dense, CLOSE).or_else(|miss| if miss == Miss::Other { Ok(text) } else { Err(miss) })?;
                out.push(Piece::CallEnd);
                (self.state, self.gap) = (State::Text, Some(Gap::default()));
                Ok(rest)
            }
        }
    }

    fn in_text<'a>(&mut self, text: &'a str, out: &mut Vec<Piece>) -> Result<&'a str, Miss> {
        let mut starts = text.match_indices('<').map(|(at, _)| at);
        let at = starts.find(|at| head(&text[*at..]) != Err(Miss::Other)).unwrap_or(text.len());
        if at > 0 {
            content_after(&mut self.gap, &text[..at], out);
            return Ok(&text[at..]);
        }
        let (name, rest) = head(text)?;
        out.extend([Piece::Call(name.to_owned()), Piece::Arguments("{".into())]);
        (self.state, self.open, self.gap) = (State::Member { comma: false }, vec!['}'], None);
        Ok(rest)
    }

    fn value<'a>(&mut self, text: &'a str, out: &mut Vec<Piece>) -> Result<&'a str, Miss> {
        let (json, state, rest) = match text.as_bytes()[0] {
            b'{' | b'[' if self.open.len() == DEPTH_MAX => return Err(Miss::Other),
            bracket @ (b'{' | b'[') => {
                self.open.push(if bracket == b'{' { '}' } else { ']' });
                (text[..1].to_owned(), State::Member { comma: false }, &text[1..])
            }
            b'<' => ("\"".to_owned(), State::String, after(text, QUOTE)?),
            b'"' => json_string(text).map(|(text, rest)| (Value::from(text).to_string(), State::AfterValue, rest))?,
            _ => {
                let (literal, rest) = word(text, &[',', '}', ']', '<'])?;
                (Spelling::UNKNOWN.json(literal.trim_end()), State::AfterValue, rest)
            }
        };
        arguments(json, out);
        self.state = state;
        Ok(rest)
    }
}

impl ToolCallParser for GemmaFormat {
    fn text(&mut self, text: &str, out: &mut Vec<Piece>) {
        let mut held = std::mem::take(&mut self.held);
        held.push_str(text);
        let mut rest = held.as_str();
        loop {
            match self.step(rest, out) {
                Ok(after) => rest = after,
                // The call stays incomplete, like one whose JSON breaks off.
                Err(Miss::Other) => self.state = State::Text,
                Err(Miss::Incomplete) => break,
            }
        }
        held.drain(..held.len() - rest.len());
        self.held = held;
    }

    fn special(&mut self, token: &str, out: &mut Vec<Piece>) {
        if [OPEN, CLOSE, QUOTE].contains(&token) {
            self.text(token, out);
        }
    }

    fn finish(&mut self, out: &mut Vec<Piece>) {
        let held = std::mem::take(&mut self.held);
        match std::mem::take(&mut self.state) {
            State::Text => content_after(&mut self.gap, &held, out),
            State::End => out.push(Piece::CallEnd),
            State::Member { .. } | State::Value | State::String | State::AfterValue => {}
        }
    }
}
