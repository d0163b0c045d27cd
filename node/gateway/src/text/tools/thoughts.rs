//! Reasoning before the answer: `<think>…</think>`.

use super::{Gap, Piece, ToolCallParser};
use crate::text::stop::partial_suffix;

/// Separates the text between the tags from the answer, which another parser reads.
#[derive(Debug)]
pub struct Thoughts {
    state: State,
    answer: Box<dyn ToolCallParser>,
}

#[derive(Debug)]
enum State {
    /// Only white space, or a part of the opening tag, came so far.
    Before(String),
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

pub(crate) const OPEN: &str = "<think>";
pub(crate) const CLOSE: &str = "</think>";

impl State {
    fn inside() -> Self {
        Self::Inside { held: String::new(), gap: Gap::default(), begun: false }
    }
}

impl Thoughts {
    /// A parser whose answers `answer` reads; with `opened`, the prompt has the opening tag already.
    #[must_use]
    pub fn new(opened: bool, answer: Box<dyn ToolCallParser>) -> Self {
        Self { state: if opened { State::inside() } else { State::Before(String::new()) }, answer }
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
        match &mut self.state {
            State::Before(held) => {
                held.push_str(text);
                let begun = held.trim_start();
                if let Some(rest) = begun.strip_prefix(OPEN) {
                    let rest = rest.to_owned();
                    self.state = State::inside();
                    self.text(&rest, out);
                } else if !OPEN.starts_with(begun) {
                    let held = std::mem::take(held);
                    self.state = State::CompletionReader;
                    self.answer.text(&held, out);
                }
            }
            State::Inside { held, gap, begun } => {
                held.push_str(text);
                if let Some(at) = held.find(CLOSE) {
                    reason(&held[..at], gap, begun, out);
                    let rest = held.split_off(at + CLOSE.len());
                    self.state = State::Behind(Gap::default());
                    self.text(&rest, out);
                } else {
                    let certain = held.len() - partial_suffix(held, CLOSE);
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
            State::Before(_) if token == OPEN => self.text(token, out),
            State::Inside { .. } if token == CLOSE => self.text(token, out),
            State::Inside { .. } => {}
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

    fn finish(&mut self, out: &mut Vec<Piece>) {
        match std::mem::replace(&mut self.state, State::CompletionReader) {
            State::Before(held) => self.answer.text(&held, out),
            State::Inside { held, mut gap, mut begun } => reason(&held, &mut gap, &mut begun, out),
            State::Behind(_) | State::CompletionReader => {}
        }
        self.answer.finish(out);
    }
    fn is_thinking(&self) -> bool {
        matches!(&self.state, State::Inside { held, .. } if held.is_empty())
    }
}
