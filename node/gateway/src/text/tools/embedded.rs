//! The calls of Starling's byte-level model, and those of Mistral's newer models.

use super::object::{Object, Step};
use super::{Gap, MISTRAL_TAG, Piece, ToolCallParser, content};

/// The special token `<|call|>`, then `name{"argument":…}` up to the next call or the end of the answer.
#[derive(Debug)]
pub struct EmbeddedFormat {
    /// The special token that begins a call.
    token: &'static str,
    state: State,
}

impl Default for EmbeddedFormat {
    fn default() -> Self {
        Self { token: CALL_TOKEN, state: State::Text }
    }
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Text,
    /// The text after the token, which may still turn out to be no call.
    Head(String),
    Arguments(Object),
    /// White space after a call.
    Behind(Gap),
}

pub(crate) const CALL_TOKEN: &str = "<|call|>";
/// The special token between the name and the arguments in Mistral's calls.
pub(crate) const MISTRAL_ARGUMENTS: &str = "[ARGS]";

/// Whether `head` begins a call: a name, a brace, and a valid character after it; `None` while that is open.
fn is_call(head: &str) -> Option<bool> {
    let name_len = head.find(|c: char| !(c.is_ascii_alphanumeric() || "_-.".contains(c)))?;
    let Some(arguments) = head[name_len..].strip_prefix('{').filter(|_| name_len > 0) else { return Some(false) };
    let first = arguments.trim_start().chars().next()?;
    Some(first == '"' || first == '}')
}

impl EmbeddedFormat {
    /// A parser for `[TOOL_CALLS]name[ARGS]{…}`. It skips the second tag like any other special token.
    pub(super) fn mistral() -> Self {
        Self { token: MISTRAL_TAG, state: State::Text }
    }

    /// Adds the arguments in `text` to `out`, and returns the text after them.
    fn arguments<'a>(&mut self, text: &'a str, out: &mut Vec<Piece>) -> &'a str {
        let State::Arguments(object) = &mut self.state else { return text };
        let mut step = Step::Open;
        let mut len = 0;
        for byte in text.bytes() {
            step = object.step(byte, |_, _, _| true);
            len += usize::from(step != Step::Broken);
            if step != Step::Open {
                break;
            }
        }
        let (arguments, rest) = text.split_at(len);
        if !arguments.is_empty() {
            out.push(Piece::Arguments(arguments.to_owned()));
        }
        match step {
            Step::Open => {}
            Step::Complete => {
                out.push(Piece::CallEnd);
                self.state = State::Behind(Gap::default());
            }
            Step::Broken => self.state = State::Text,
        }
        rest
    }
}

impl ToolCallParser for EmbeddedFormat {
    fn text(&mut self, text: &str, out: &mut Vec<Piece>) {
        match &mut self.state {
            State::Text => content(text, out),
            State::Head(head) => {
                head.push_str(text);
                match is_call(head) {
                    None => {}
                    Some(false) => {
                        content(&format!("{}{head}", self.token), out);
                        self.state = State::Text;
                    }
                    Some(true) => {
                        let head = std::mem::take(head);
                        let (name, arguments) = head.split_at(head.find('{').unwrap_or(0));
                        out.push(Piece::Call(name.to_owned()));
                        self.state = State::Arguments(Object::default());
                        let rest = self.arguments(arguments, out);
                        if !rest.is_empty() {
                            self.text(rest, out);
                        }
                    }
                }
            }
            State::Arguments(_) => {
                let rest = self.arguments(text, out);
                if !rest.is_empty() {
                    self.text(rest, out);
                }
            }
            State::Behind(gap) => {
                if let Some(text) = gap.push(text) {
                    content(&text, out);
                    self.state = State::Text;
                }
            }
        }
    }

    fn special(&mut self, token: &str, out: &mut Vec<Piece>) {
        if token == self.token {
            self.finish(out);
            self.state = State::Head(String::new());
        }
    }

    fn finish(&mut self, out: &mut Vec<Piece>) {
        if let State::Head(head) = std::mem::take(&mut self.state) {
            content(&format!("{}{head}", self.token), out);
        }
    }
}
