//! Parsers of tool calls in sampled text. A call is announced once its name and the beginning of its arguments are
//! there, and its arguments follow as they are sampled. Text that turns out to be no call before that stays text.
//!
//! ```text
//! tokens ─▶ stop strings ─▶ Thoughts (reasoning) ─▶ the parser of the model's ToolFormat ─▶ Piece…
//! ```

pub(super) mod channels;
pub(super) mod described;
mod embedded;
mod format;
pub(super) mod gemma;
mod hermes;
mod json;
mod literal;
mod object;
pub(super) mod parameters;
pub(super) mod pythonic;
#[cfg(test)]
mod tests;
mod thoughts;
pub(super) mod xml;

pub use embedded::EmbeddedFormat;
pub(crate) use embedded::{CALL_TOKEN, MISTRAL_ARGUMENTS};
pub use format::ToolFormat;
pub use gemma::GemmaFormat;
pub use hermes::HermesFormat;
pub(crate) use hermes::{CLOSE as CALL_CLOSE, OPEN as CALL_OPEN};
pub use json::JsonFormat;
pub(crate) use json::{MISTRAL_TAG, PYTHON_TAG};
pub(crate) use object::complete_part;
use std::fmt::Debug;
pub use thoughts::ThoughtTags;
pub use thoughts::Thoughts;
pub use xml::XmlFormat;

/// A part of an answer, or more of the part before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Piece {
    /// Text of the answer.
    Content(String),
    /// Text of the model's thoughts before the answer.
    Reasoning(String),
    /// Start of a tool call, with the function's name. The agent finds out whether the function exists.
    Call(String),
    /// The next part of the last call's arguments, a JSON object in the model's own spelling.
    Arguments(String),
    /// End of the last call, with its arguments and all that encloses them.
    CallEnd,
}

/// Splits one answer into pieces as it arrives. Each answer has a parser of its own.
pub trait ToolCallParser: Debug + Send {
    /// Takes the next text.
    fn text(&mut self, text: &str, out: &mut Vec<Piece>);
    /// Takes a special token, other than the one that ends the answer.
    fn special(&mut self, token: &str, out: &mut Vec<Piece>);
    /// Takes the stop token, if one ends the answer.
    fn stop(&mut self, _token: &str) {}
    /// Takes the end of the answer.
    fn finish(&mut self, out: &mut Vec<Piece>);
    /// Whether the finished answer has a call that stayed text, in a format whose calls have no
    /// opening that the text would show.
    fn has_refused_call(&self) -> bool {
        false
    }
    /// Whether the answer has only thoughts so far, with nothing that may close them.
    fn is_thinking(&self) -> bool {
        false
    }
}

fn content(text: &str, out: &mut Vec<Piece>) {
    if !text.is_empty() {
        out.push(Piece::Content(text.to_owned()));
    }
}

/// A call that has arrived as a whole.
fn whole_call(name: String, arguments: String) -> [Piece; 3] {
    [Piece::Call(name), Piece::Arguments(arguments), Piece::CallEnd]
}

/// White space that belongs to the answer only if other text follows it.
#[derive(Debug, Default)]
struct Gap(String);

impl Gap {
    /// `text` with the white space before it; `None` while there is only white space.
    fn push(&mut self, text: &str) -> Option<String> {
        self.0.push_str(text);
        if self.0.trim_start().is_empty() { None } else { Some(std::mem::take(&mut self.0)) }
    }
}

/// Content that may follow a call, whose `gap` ends with the first text.
fn content_after(gap: &mut Option<Gap>, text: &str, out: &mut Vec<Piece>) {
    match gap.as_mut().map(|gap| gap.push(text)) {
        None => content(text, out),
        Some(None) => {}
        Some(Some(text)) => {
            content(&text, out);
            *gap = None;
        }
    }
}

/// A parser for answers without tools: all text is content, special tokens are not shown.
#[derive(Debug)]
pub struct PlainText;

impl ToolCallParser for PlainText {
    fn text(&mut self, text: &str, out: &mut Vec<Piece>) {
        content(text, out);
    }
    fn special(&mut self, _: &str, _: &mut Vec<Piece>) {}
    fn finish(&mut self, _: &mut Vec<Piece>) {}
}
