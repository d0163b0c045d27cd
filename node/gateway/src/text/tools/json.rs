//! Answers that are tool calls without tags: those of Llama 3 and Mistral, and of models without a form of their own.

use super::object::Calls;
use super::{Piece, ToolCallParser, content};

/// An answer in the form `{"name": …, "arguments": {…}}`, a list of such objects, or several with a semicolon between
/// them. Only offered functions are calls: any other object is an answer in JSON.
#[derive(Debug)]
pub struct JsonFormat {
    names: Vec<String>,
    state: State,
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
        Self { names, state: State::Start(String::new()) }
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
                    let loose = calls.finish(out);
                    content(&loose, out);
                    content(&text[taken..], out);
                    self.state = State::Text;
                }
            }
            State::Text => content(text, out),
        }
    }

    fn special(&mut self, token: &str, out: &mut Vec<Piece>) {
        if token == PYTHON_TAG || token == MISTRAL_TAG {
            self.finish(out);
            self.state = State::Start(String::new());
        }
    }

    fn finish(&mut self, out: &mut Vec<Piece>) {
        match std::mem::replace(&mut self.state, State::Text) {
            State::Start(space) => content(&space, out),
            State::Calls(mut calls) => {
                let loose = calls.finish(out);
                content(&loose, out);
            }
            State::Text => {}
        }
    }
}
