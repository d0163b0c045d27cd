//! Incremental parsing of JSON objects, and of tool calls in their form.

use super::Piece;
use actson::feeder::JsonFeeder;
use actson::{JsonEvent, JsonParser};
use serde_json::Value;
use std::fmt;

/// The next byte to read.
#[derive(Debug, Default)]
struct Next(Option<u8>);

impl JsonFeeder for Next {
    fn has_input(&self) -> bool {
        self.0.is_some()
    }
    fn is_done(&self) -> bool {
        false
    }
    fn next_input(&mut self) -> Option<u8> {
        self.0.take()
    }
}

/// Effect of a byte on an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The object continues.
    Open,
    /// The byte ends the object.
    Complete,
    /// The byte is invalid at this place.
    Broken,
}

/// A parser of one JSON object, byte by byte.
pub(super) struct Object {
    json: JsonParser<Next>,
    depth: usize,
}

impl fmt::Debug for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Object").field("depth", &self.depth).finish_non_exhaustive()
    }
}

impl Default for Object {
    fn default() -> Self {
        Self { json: JsonParser::new(Next::default()), depth: 0 }
    }
}

impl Object {
    /// Takes the next byte. `on` gets the event that it completes, with the depth of the enclosing object or list, and
    /// returns `false` to refuse it.
    pub(super) fn step(&mut self, byte: u8, mut on: impl FnMut(JsonEvent, usize, &str) -> bool) -> Step {
        self.json.feeder.0 = Some(byte);
        loop {
            let event = match self.json.next_event() {
                Ok(Some(JsonEvent::NeedMoreInput) | None) => return Step::Open,
                Ok(Some(event)) => event,
                Err(_) => return Step::Broken,
            };
            let opens = matches!(event, JsonEvent::StartObject | JsonEvent::StartArray);
            let closes = matches!(event, JsonEvent::EndObject | JsonEvent::EndArray);
            if self.depth == 0 && event != JsonEvent::StartObject {
                return Step::Broken;
            }
            self.depth -= usize::from(closes);
            let named = matches!(event, JsonEvent::FieldName | JsonEvent::ValueString);
            let Ok(text) = (if named { self.json.current_str() } else { Ok("") }) else { return Step::Broken };
            if !on(event, self.depth, text) {
                return Step::Broken;
            }
            self.depth += usize::from(opens);
            if self.depth == 0 {
                return Step::Complete;
            }
        }
    }
}

/// The complete part of an object that was cut off; `None` if it is no object.
pub(crate) fn complete_part(text: &str) -> Option<Value> {
    let mut object = Object::default();
    // The brackets that close the open objects and lists, and the length of the complete part.
    let mut open = Vec::new();
    let mut complete = None;
    for (i, byte) in text.bytes().enumerate() {
        let step = object.step(byte, |event, _, _| {
            match event {
                JsonEvent::FieldName => return true,
                JsonEvent::StartObject => open.push('}'),
                JsonEvent::StartArray => open.push(']'),
                JsonEvent::EndObject | JsonEvent::EndArray => drop(open.pop()),
                _ => {}
            }
            // Only the byte after a number shows its end.
            let number = matches!(event, JsonEvent::ValueInt | JsonEvent::ValueFloat);
            complete = Some((i + usize::from(!number), open.iter().rev().collect::<String>()));
            true
        });
        if step != Step::Open {
            break;
        }
    }
    let (end, closing) = complete?;
    serde_json::from_str(&format!("{}{closing}", &text[..end])).ok()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Key {
    Name,
    Arguments,
    Other,
}

/// A call in the form of one object: `{"name": …, "arguments": {…}}`, in this or another order; Llama says
/// `parameters`.
#[derive(Debug, Default)]
struct Call {
    object: Object,
    /// The object's text so far.
    text: String,
    key: Option<Key>,
    name: Option<String>,
    /// Start of the arguments in `text`, and their end once it is known.
    arguments: Option<(usize, Option<usize>)>,
    /// Length of the arguments that were shown; `None` before the call is announced.
    shown: Option<usize>,
}

impl Call {
    /// Takes text up to the end of the object. Returns the number of bytes, and the effect of the last one. With
    /// `names`, only these are functions, and an object with other fields is no call.
    fn push(&mut self, text: &str, names: Option<&[String]>, out: &mut Vec<Piece>) -> (usize, Step) {
        let before = self.text.len();
        let (mut taken, mut step) = (0, Step::Open);
        for (i, byte) in text.bytes().enumerate() {
            let at = before + i;
            let Self { object, key, name, arguments, .. } = self;
            step = object.step(byte, |event, depth, text| match (event, depth, *key) {
                (JsonEvent::FieldName, 1, _) => {
                    *key = Some(match text {
                        "name" => Key::Name,
                        "arguments" | "parameters" => Key::Arguments,
                        _ => Key::Other,
                    });
                    names.is_none() || *key != Some(Key::Other) || text == "type" || text == "id"
                }
                // A stream may have announced the call already, so a second name cannot replace the first.
                (JsonEvent::ValueString, 1, Some(Key::Name)) if name.is_some() && arguments.is_some() => false,
                (JsonEvent::ValueString, 1, Some(Key::Name)) if !text.is_empty() => {
                    let is_offered = names.is_none_or(|names| names.iter().any(|n| n == text));
                    *name = is_offered.then(|| text.to_owned());
                    is_offered
                }
                (JsonEvent::StartObject, 1, Some(Key::Arguments)) if arguments.is_none() => {
                    *arguments = Some((at, None));
                    true
                }
                (JsonEvent::EndObject, 1, Some(Key::Arguments)) => {
                    *arguments = arguments.map(|(start, _)| (start, Some(at + 1)));
                    true
                }
                (_, 1, Some(Key::Name | Key::Arguments)) => false,
                _ => true,
            });
            if step == Step::Broken {
                break;
            }
            taken = i + 1;
            if step == Step::Complete {
                break;
            }
        }
        self.text.push_str(&text[..taken]);
        self.show(out);
        if self.shown.is_none() && step == Step::Complete {
            step = Step::Broken;
        }
        (taken, step)
    }

    /// Announces the call once its arguments have more than their first brace, and passes on their new part.
    fn show(&mut self, out: &mut Vec<Piece>) {
        let (Some(name), Some((start, end))) = (&self.name, self.arguments) else { return };
        let to = end.unwrap_or(self.text.len());
        if self.shown.is_none() && self.text[start + 1..to].trim_start().is_empty() {
            return;
        }
        let from = *self.shown.get_or_insert_with(|| {
            out.push(Piece::Call(name.clone()));
            start
        });
        if to > from {
            out.push(Piece::Arguments(self.text[from..to].to_owned()));
            self.shown = Some(to);
        }
    }

    fn has_all_arguments(&self) -> bool {
        self.shown.is_some() && matches!(self.arguments, Some((_, Some(_))))
    }
}

/// Calls as objects: one, several with white space, commas or semicolons between them, or a list of them.
#[derive(Debug, Default)]
pub(super) struct Calls {
    /// The functions that exist; `None`: any name is a function.
    names: Option<Vec<String>>,
    call: Option<Call>,
    /// Text between calls, or of an object that is no call: it stays text unless a call follows.
    loose: String,
    pub(super) any: bool,
    over: bool,
}

impl Calls {
    /// Calls of these functions after the text `before`, which is dropped if a call follows.
    pub(super) fn of(names: Vec<String>, before: &str) -> Self {
        Self { names: Some(names), loose: before.to_owned(), ..Self::default() }
    }

    /// Takes text. Returns the length of the part that belongs to calls; if that is not all, the calls are over.
    pub(super) fn push(&mut self, text: &str, out: &mut Vec<Piece>) -> usize {
        let mut at = 0;
        while !self.over && at < text.len() {
            let rest = &text[at..];
            if let Some(call) = &mut self.call {
                let (taken, step) = call.push(rest, self.names.as_deref(), out);
                at += taken;
                if call.shown.is_some() {
                    self.any = true;
                    self.loose.clear();
                }
                // A call with complete arguments counts even if its last brace is missing.
                let whole = step == Step::Complete || call.has_all_arguments();
                if step != Step::Open {
                    if whole {
                        out.push(Piece::CallEnd);
                    } else if call.shown.is_none() {
                        self.loose.push_str(&call.text);
                    }
                    self.over = !whole;
                    self.call = None;
                }
                continue;
            }
            let gap = rest.find(|c: char| !(c.is_ascii_whitespace() || ",;[]".contains(c))).unwrap_or(rest.len());
            self.loose.push_str(&rest[..gap]);
            at += gap;
            if rest[gap..].starts_with('{') {
                self.call = Some(Call::default());
            } else if gap < rest.len() {
                self.over = true;
            }
        }
        at
    }

    /// Ends the parser. Returns the text that belongs to no call; a bracket that only closes the last call is dropped.
    pub(super) fn finish(&mut self, out: &mut Vec<Piece>) -> String {
        match self.call.take() {
            Some(call) if call.has_all_arguments() => out.push(Piece::CallEnd),
            Some(call) if call.shown.is_none() => self.loose.push_str(&call.text),
            _ => {}
        }
        self.over = true;
        let loose = std::mem::take(&mut self.loose);
        if self.any && loose.trim_matches([' ', '\t', '\n', '\r', ',', ';', ']']).is_empty() {
            String::new()
        } else {
            loose
        }
    }
}
