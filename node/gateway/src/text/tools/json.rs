//! Answers that are tool calls without tags: those of Llama 3 and Mistral, and of models without a form of their own.

use super::object::Calls;
use super::{Piece, ToolCallParser, content};

/// An answer in the form `{"name": …, "arguments": {…}}`, a list of such objects, or several with a semicolon between
/// them. Only offered functions are calls: any other object is an answer in JSON.
#[derive(Debug)]
pub struct JsonFormat {
    names: Vec<String>,
    state: State,
    /// Whether a tag has announced a call that has not come.
    awaits_call: bool,
    has_refused_call: bool,
}

#[derive(Debug)]
enum State {
    /// Only white space, or a part of [`MISTRAL_TAG`], came so far.
    Start(String),
    Calls(Box<Calls>),
    Text,
}

/// Token that Llama 3 may write before a call.
pub(crate) const PYTHON_TAG: &str = "<|python_tag|>";
/// Token that Mistral's models write before a list of calls.
pub(crate) const MISTRAL_TAG: &str = "[TOOL_CALLS]";

impl JsonFormat {
    /// A parser for calls of these functions.
    #[must_use]
    pub fn new(names: Vec<String>) -> Self {
        Self { names, state: State::Start(String::new()), awaits_call: false, has_refused_call: false }
    }

    fn end_calls(&mut self, out: &mut Vec<Piece>) {
        let State::Calls(mut calls) = std::mem::replace(&mut self.state, State::Text) else { return };
        let loose = calls.finish(out);
        content(&loose, out);
        let names = |name: &String| loose.contains(&format!("\"{name}\""));
        self.has_refused_call |= loose.contains("\"name\"") && self.names.iter().any(names);
        self.awaits_call &= !calls.any;
    }
}

impl ToolCallParser for JsonFormat {
    fn text(&mut self, text: &str, out: &mut Vec<Piece>) {
        match &mut self.state {
            State::Start(space) => {
                space.push_str(text);
                let text = std::mem::take(space);
                let begun = text.trim_start();
                if MISTRAL_TAG.starts_with(begun) {
                    *space = text;
                } else if begun.starts_with(['{', '[']) {
                    // Some tokenizers have no special token for the tag.
                    let rest = begun.strip_prefix(MISTRAL_TAG).unwrap_or(begun);
                    self.awaits_call |= rest.len() < begun.len();
                    let before = &text[..text.len() - rest.len()];
                    self.state = State::Calls(Box::new(Calls::of(self.names.clone(), before)));
                    self.text(rest, out);
                } else {
                    content(&text, out);
                    self.state = State::Text;
                }
            }
            State::Calls(calls) => {
                let taken = calls.push(text, out);
                if taken < text.len() {
                    self.end_calls(out);
                    content(&text[taken..], out);
                }
            }
            State::Text => content(text, out),
        }
    }

    fn special(&mut self, token: &str, out: &mut Vec<Piece>) {
        if token == PYTHON_TAG || token == MISTRAL_TAG {
            self.finish(out);
            (self.state, self.awaits_call) = (State::Start(String::new()), true);
        }
    }

    fn finish(&mut self, out: &mut Vec<Piece>) {
        if let State::Start(space) = &self.state {
            content(space, out);
        }
        self.end_calls(out);
        self.has_refused_call |= self.awaits_call;
    }

    fn has_refused_call(&self) -> bool {
        self.has_refused_call
    }
}
