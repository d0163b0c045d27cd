//! Calls between tags, as Hermes, Qwen and SmolLM write them.

use super::object::Calls;
use super::{Gap, Piece, ToolCallParser, content_after};
use crate::text::stop::partial_suffix;

/// `<tool_call>{"name": …, "arguments": {…}}</tool_call>`, with one call or a list of them in it.
#[derive(Debug, Default)]
pub struct HermesFormat {
    /// Text that may become a tag.
    held: String,
    inside: Option<Calls>,
    /// White space after a call, which belongs to the format, not to the answer.
    gap: Option<Gap>,
    /// Whether the last call is complete while its tag is still open.
    ends: bool,
}

pub(crate) const OPEN: &str = "<tool_call>";
pub(crate) const CLOSE: &str = "</tool_call>";

impl HermesFormat {
    /// Passes on the pieces of calls; a call's end is held back until its tag ends.
    fn pass(&mut self, pieces: Vec<Piece>, out: &mut Vec<Piece>) {
        for piece in pieces {
            match piece {
                Piece::CallEnd => self.ends = true,
                piece => {
                    if matches!(piece, Piece::Call(_)) {
                        self.end_call(out);
                    }
                    out.push(piece);
                }
            }
        }
    }

    fn end_call(&mut self, out: &mut Vec<Piece>) {
        if std::mem::take(&mut self.ends) {
            out.push(Piece::CallEnd);
        }
    }

    /// Leaves the tag; `closed` if the closing tag was written.
    fn leave(&mut self, closed: bool, out: &mut Vec<Piece>) {
        let Some(mut calls) = self.inside.take() else { return };
        let mut pieces = Vec::new();
        let loose = calls.finish(&mut pieces);
        self.pass(pieces, out);
        self.end_call(out);
        if calls.any {
            self.gap = Some(Gap::default());
            content_after(&mut self.gap, &loose, out);
        } else {
            content_after(&mut self.gap, &format!("{OPEN}{loose}{}", if closed { CLOSE } else { "" }), out);
        }
    }
}

impl ToolCallParser for HermesFormat {
    fn text(&mut self, text: &str, out: &mut Vec<Piece>) {
        self.held.push_str(text);
        loop {
            if let Some(calls) = &mut self.inside {
                let mut pieces = Vec::new();
                let taken = calls.push(&self.held, &mut pieces);
                self.held.drain(..taken);
                self.pass(pieces, out);
                if CLOSE.starts_with(&self.held) && self.held != CLOSE {
                    return; // nothing, or a part of the tag
                }
                let closed = self.held.starts_with(CLOSE);
                self.leave(closed, out);
                self.held.drain(..if closed { CLOSE.len() } else { 0 });
            } else if let Some(at) = self.held.find(OPEN) {
                let rest = self.held.split_off(at + OPEN.len());
                let mut before = std::mem::replace(&mut self.held, rest);
                before.truncate(at);
                content_after(&mut self.gap, &before, out);
                self.inside = Some(Calls::default());
            } else {
                let certain = self.held.len() - partial_suffix(&self.held, OPEN);
                let text: String = self.held.drain(..certain).collect();
                content_after(&mut self.gap, &text, out);
                return;
            }
        }
    }

    fn special(&mut self, token: &str, out: &mut Vec<Piece>) {
        // Some tokenizers have the tags as special tokens.
        if token == OPEN || token == CLOSE {
            self.text(token, out);
        }
    }

    fn finish(&mut self, out: &mut Vec<Piece>) {
        self.leave(false, out);
        let rest = std::mem::take(&mut self.held);
        content_after(&mut self.gap, &rest, out);
    }
}
