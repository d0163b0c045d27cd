//! Reasoning before the answer: `<think>…</think>`, or Gemma 4's `<|channel>thought…<channel|>`.

use super::{Gap, Piece, ToolCallParser};
use crate::text::stop::partial_suffix;

/// Separates the text between the tags from the answer, which another parser reads.
#[derive(Debug)]
pub struct Thoughts {
    tags: ThoughtTags,
    state: State,
    answer: Box<dyn ToolCallParser>,
}

#[derive(Debug)]
enum State {
    /// Only white space, or a part of the opening tag, came so far.
    Before(String),
    /// After the opening tag, only a part of its label came so far.
    Label(String),
    Inside {
        /// Text that may become the closing tag.
        held: String,
        /// White space, which belongs to the format at both ends of the thoughts.
        gap: Gap,
        begun: bool,
    },
    /// White space after the closing tag.
    Behind(Gap),
    CompletionReader,
}

/// The tags around a model's reasoning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThoughtTags {
    pub(in crate::text) open: &'static str,
    /// The text after the opening tag that is no part of the reasoning.
    pub(in crate::text) label: &'static str,
    pub(in crate::text) close: &'static str,
    /// The line break that templates put around the tags.
    pub(in crate::text) line: &'static str,
    /// Whether the reasoning is a message of its own. Then `close` begins the next message, and may end any prompt.
    pub(in crate::text) is_message: bool,
}

impl ThoughtTags {
    /// The tags of most models.
    pub const THINK: Self = Self { open: "<think>", label: "", close: "</think>", line: "\n", is_message: false };
    /// Gemma 4's.
    pub const CHANNEL: Self =
        Self { open: "<|channel>", label: "thought\n", close: "<channel|>", line: "", is_message: false };
    const MISTRAL: Self = Self { open: "[THINK]", label: "", close: "[/THINK]", line: "", is_message: false };
    pub(in crate::text) const HARMONY: Self =
        Self::message("<|channel|>analysis<|message|>", "<|end|><|start|>assistant");
    pub(in crate::text) const MUSE: Self = Self::message(" to=self<|message|>", "<|eom|><|start|>assistant");
    pub(in crate::text) const ALL: [Self; 5] = [Self::HARMONY, Self::MUSE, Self::THINK, Self::CHANNEL, Self::MISTRAL];

    const fn message(open: &'static str, close: &'static str) -> Self {
        Self { open, label: "", close, line: "", is_message: true }
    }

    /// The part of `text` before the opening tag at its end, if it has one.
    pub(in crate::text) fn before_opening(self, text: &str) -> Option<&str> {
        text.trim_end().strip_suffix(self.label.trim_end())?.strip_suffix(self.open)
    }
}

impl State {
    fn inside() -> Self {
        Self::Inside { held: String::new(), gap: Gap::default(), begun: false }
    }
}

impl Thoughts {
    /// A parser whose answers `answer` reads; with `opened`, the prompt has the opening tag already.
    #[must_use]
    pub fn new(tags: ThoughtTags, opened: bool, answer: Box<dyn ToolCallParser>) -> Self {
        Self { tags, state: if opened { State::inside() } else { State::Before(String::new()) }, answer }
    }
}

/// Passes thoughts on, without white space at their start and end.
fn reason(text: &str, gap: &mut Gap, begun: &mut bool, out: &mut Vec<Piece>) {
    let Some(text) = gap.push(text) else { return };
    let text = if *begun { text.as_str() } else { text.trim_start() };
    let certain = text.trim_end();
    out.push(Piece::Reasoning(certain.to_owned()));
    gap.0.push_str(&text[certain.len()..]);
    *begun = true;
}

impl ToolCallParser for Thoughts {
    fn text(&mut self, text: &str, out: &mut Vec<Piece>) {
        let ThoughtTags { open, label, close, .. } = self.tags;
        match &mut self.state {
            State::Before(held) => {
                held.push_str(text);
                let begun = held.trim_start();
                if let Some(rest) = begun.strip_prefix(open) {
                    let rest = rest.to_owned();
                    self.state = State::Label(String::new());
                    self.text(&rest, out);
                } else if !open.starts_with(begun) {
                    let held = std::mem::take(held);
                    self.state = State::CompletionReader;
                    self.answer.text(&held, out);
                }
            }
            State::Label(held) => {
                held.push_str(text);
                if held.len() >= label.len() || !label.starts_with(held.as_str()) {
                    let rest = held.strip_prefix(label).unwrap_or(held).to_owned();
                    self.state = State::inside();
                    self.text(&rest, out);
                }
            }
            State::Inside { held, gap, begun } => {
                held.push_str(text);
                if let Some(at) = held.find(close) {
                    reason(&held[..at], gap, begun, out);
                    let rest = held.split_off(at + close.len());
                    self.state = State::Behind(Gap::default());
                    self.text(&rest, out);
                } else {
                    let certain = held.len() - partial_suffix(held, close);
                    let text: String = held.drain(..certain).collect();
                    reason(&text, gap, begun, out);
                }
            }
            State::Behind(gap) => {
                if let Some(text) = gap.push(text) {
                    self.state = State::CompletionReader;
                    self.answer.text(text.trim_start(), out);
                }
            }
            State::CompletionReader => self.answer.text(text, out),
        }
    }

    fn special(&mut self, token: &str, out: &mut Vec<Piece>) {
        match &mut self.state {
            // Some tokenizers have the tags as special tokens.
            State::Before(_) if token == self.tags.open => self.text(token, out),
            State::Label(_) | State::Inside { .. } if token == self.tags.close => self.text(token, out),
            State::Label(_) | State::Inside { .. } => {}
            State::Before(held) => {
                let held = std::mem::take(held);
                self.state = State::CompletionReader;
                self.answer.text(&held, out);
                self.answer.special(token, out);
            }
            State::Behind(_) | State::CompletionReader => {
                self.state = State::CompletionReader;
                self.answer.special(token, out);
            }
        }
    }

    fn stop(&mut self, token: &str) {
        self.answer.stop(token);
    }

    fn finish(&mut self, out: &mut Vec<Piece>) {
        match std::mem::replace(&mut self.state, State::CompletionReader) {
            State::Before(held) => self.answer.text(&held, out),
            State::Inside { held, mut gap, mut begun } => reason(&held, &mut gap, &mut begun, out),
            State::Label(_) | State::Behind(_) | State::CompletionReader => {}
        }
        self.answer.finish(out);
    }

    fn has_refused_call(&self) -> bool {
        self.answer.has_refused_call()
    }

    fn is_thinking(&self) -> bool {
        matches!(&self.state, State::Inside { held, .. } if held.is_empty())
    }
}
