//! The calls of Starling's byte-level model.

use super::object::{Object, Step};
use super::{Gap, Piece, ToolCallParser, content};

/// The special token `<|call|>`, then `name{"argument":…}` up to the next call or the end of the answer.
#[derive(Debug, Default)]
pub struct EmbeddedFormat(State);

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

/// Whether `head` begins a call: a name, a brace, and a valid character after it; `None` while that is open.
fn is_call(head: &str) -> Option<bool> {
    let name_len = head.find(|c: char| !(c.is_ascii_alphanumeric() || "_-.".contains(c)))?;
    let Some(arguments) = head[name_len..].strip_prefix('{').filter(|_| name_len > 0) else { return Some(false) };
    let first = arguments.trim_start().chars().next()?;
    Some(first == '"' || first == '}')
}

impl EmbeddedFormat {
    /// Adds the arguments in `text` to `out`, and returns the text after them.
    fn arguments<'a>(&mut self, text: &'a str, out: &mut Vec<Piece>) -> &'a str {
        let State::Arguments(object) = &mut self.0 else { return text };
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
                self.0 = State::Behind(Gap::default());
            }
            Step::Broken => self.0 = State::Text,
        }
        rest
    }
}

impl ToolCallParser for EmbeddedFormat {
    fn text(&mut self, text: &str, out: &mut Vec<Piece>) {
        match &mut self.0 {
            State::Text => content(text, out),
            State::Head(head) => {
                head.push_str(text);
                match is_call(head) {
                    None => {}
                    Some(false) => {
                        content(&format!("{CALL_TOKEN}{head}"), out);
                        self.0 = State::Text;
                    }
                    Some(true) => {
                        let head = std::mem::take(head);
                        let (name, arguments) = head.split_at(head.find('{').unwrap_or(0));
                        out.push(Piece::Call(name.to_owned()));
                        self.0 = State::Arguments(Object::default());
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
                    self.0 = State::Text;
                }
            }
        }
    }

    fn special(&mut self, token: &str, out: &mut Vec<Piece>) {
        if token == CALL_TOKEN {
            self.finish(out);
            self.0 = State::Head(String::new());
        }
    }

    fn finish(&mut self, out: &mut Vec<Piece>) {
        if let State::Head(head) = std::mem::take(&mut self.0) {
            content(&format!("{CALL_TOKEN}{head}"), out);
        }
    }
}
