//! Completions that consist of several messages, as gpt-oss and Muse write them. The header of each message says whether
//! it is reasoning, text for the user or a tool call.

use super::{Piece, ThoughtTags, ToolCallParser, XmlFormat, content};

pub(in crate::text) const START: &str = "<|start|>";
/// Ends a header.
pub(in crate::text) const MESSAGE: &str = "<|message|>";
pub(in crate::text) const CHANNEL: &str = "<|channel|>";
/// What precedes a function's name in the headers of gpt-oss.
pub(in crate::text) const TO_FUNCTION: &str = " to=functions.";
const ENDS: [&str; 4] = ["<|end|>", "<|eom|>", "<|call|>", START];

/// The headers of one family of models.
#[derive(Debug)]
pub(in crate::text) struct Headers {
    /// Of the last message, if it is no call.
    pub(in crate::text) answer: &'static str,
    /// Of text that announces calls.
    pub(in crate::text) preamble: &'static str,
    /// Ends a message and begins the next one.
    pub(in crate::text) next: &'static str,
}

pub(in crate::text) const HARMONY: Headers = Headers {
    answer: "<|channel|>final<|message|>",
    preamble: "<|channel|>commentary<|message|>",
    next: ThoughtTags::HARMONY.close,
};
pub(in crate::text) const MUSE: Headers =
    Headers { answer: " to=user<|message|>", preamble: " to=commentary<|message|>", next: ThoughtTags::MUSE.close };

/// A tool's result without the JSON quotes of gpt-oss's template, or the tags of Muse's.
pub(in crate::text) fn unwrapped_result(text: &str) -> String {
    let tagged = text.strip_suffix("\n</tool_output>").and_then(|rest| rest.split_once(">\n"));
    serde_json::from_str(text).unwrap_or_else(|_no_string| tagged.map_or(text, |(_, result)| result).to_owned())
}

/// What a message to a function contains.
#[derive(Debug)]
pub(in crate::text) enum CallBody {
    /// The request offers no tools, so the message is text.
    Text,
    /// The arguments. The header names the function.
    Json,
    Xml(XmlFormat),
}

#[derive(Debug)]
pub(in crate::text) struct ChannelFormat {
    call_body: CallBody,
    state: State,
    has_refused_call: bool,
}

#[derive(Debug)]
enum State {
    Header(String),
    Reasoning,
    Content,
    /// With the arguments so far.
    JsonCall(String),
    XmlCall,
}

/// The word after `mark` in a header.
fn word_after<'a>(mark: &str, header: &'a str) -> Option<&'a str> {
    header.split_once(mark)?.1.split(|c: char| c.is_whitespace() || c == '<').next()
}

impl ChannelFormat {
    pub(in crate::text) fn new(call_body: CallBody) -> Self {
        Self { call_body, state: State::Header(String::new()), has_refused_call: false }
    }

    /// gpt-oss names the recipient before or after the channel, and also makes calls in the channel of its reasoning.
    fn begin_message(&self, header: &str, out: &mut Vec<Piece>) -> State {
        match (word_after("to=", header), &self.call_body) {
            (Some("self"), _) => State::Reasoning,
            (None, _) if word_after(CHANNEL, header) == Some("analysis") => State::Reasoning,
            (Some("user" | "commentary" | "assistant" | ""), _) | (_, CallBody::Text) | (None, CallBody::Json) => {
                State::Content
            }
            (Some(recipient), CallBody::Json) => {
                out.push(Piece::Call(recipient.strip_prefix("functions.").unwrap_or(recipient).to_owned()));
                State::JsonCall(String::new())
            }
            (_, CallBody::Xml(_)) => State::XmlCall,
        }
    }
}

impl ToolCallParser for ChannelFormat {
    fn text(&mut self, text: &str, out: &mut Vec<Piece>) {
        match (&mut self.state, &mut self.call_body) {
            _ if text.is_empty() => {}
            (State::Header(header), _) => header.push_str(text),
            (State::Reasoning, _) => out.push(Piece::Reasoning(text.to_owned())),
            (State::JsonCall(arguments), _) => {
                arguments.push_str(text);
                out.push(Piece::Arguments(text.to_owned()));
            }
            (State::XmlCall, CallBody::Xml(parser)) => parser.text(text, out),
            (State::Content | State::XmlCall, _) => content(text, out),
        }
    }

    fn special(&mut self, token: &str, out: &mut Vec<Piece>) {
        if ENDS.contains(&token) {
            self.finish(out);
        }
        match (&mut self.state, &mut self.call_body) {
            (State::Header(header), _) if token == MESSAGE => {
                let header = std::mem::take(header);
                self.state = self.begin_message(&header, out);
            }
            (State::Header(header), _) => header.push_str(token),
            (State::XmlCall, CallBody::Xml(parser)) => parser.special(token, out),
            _ => {}
        }
    }

    fn finish(&mut self, out: &mut Vec<Piece>) {
        match (std::mem::replace(&mut self.state, State::Header(String::new())), &mut self.call_body) {
            // The model has answered without a header.
            (State::Header(text), _) if !text.contains("<|") && !text.starts_with(" to=") => content(&text, out),
            // The header of a call has ended without a message.
            (State::Header(text), CallBody::Json) if text.contains(TO_FUNCTION) => self.has_refused_call = true,
            (State::JsonCall(arguments), _) if serde_json::from_str::<serde::de::IgnoredAny>(&arguments).is_ok() => {
                out.push(Piece::CallEnd);
            }
            (State::XmlCall, CallBody::Xml(parser)) => parser.finish(out),
            _ => {}
        }
    }

    fn has_refused_call(&self) -> bool {
        self.has_refused_call
    }

    fn is_thinking(&self) -> bool {
        matches!(self.state, State::Reasoning)
    }
}
