//! Who said what in a rollout: its tokens cut into messages again, for people.
//!
//! What the model sampled is known exactly, from the turns. Who spoke in between is told by how the chat template opens a
//! message of each role, which a few sample conversations show.

use super::tools::{ThoughtTags, channels, gemma};
use super::{ChatFormat, Function, Piece, TemplateContext, TemplateValue, ToolCallParser, ToolFormat};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use starling_protocol::Hash;
use starling_protocol::rollout::{FinishReason, Timeline, Turn};
use std::borrow::Cow;
use std::ops::Range;

/// Stands for a message's own text while the sample conversations are printed.
const MARK: &str = "starlingspeaker";
/// Stands for the texts before it.
const BEFORE: &str = "starlingbefore";
/// What a template writes that opens no message of a role that it has: a list of tools, for example.
const TEMPLATE: &str = "system";
/// Stands for an image in a text, which is all that judges get of it.
pub(crate) const IMAGE: &str = "[image]";

/// A message as the model saw or wrote it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TranscriptMessage {
    /// `system`, `user`, `assistant` or `tool`.
    pub role: Cow<'static, str>,
    /// The turn in which the model sampled it; `None` for what it was given, answers of others' among them.
    pub turn: Option<usize>,
    /// The text.
    pub content: String,
    /// What the model thought first.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reasoning: String,
    /// The functions that it called.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tool_calls: Vec<TranscriptCall>,
    /// The hashes of its images, for each of which `content` has `[image]`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<Hash>,
}

/// A tool call.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TranscriptCall {
    /// The function.
    pub name: String,
    /// Its arguments, in the model's own spelling.
    pub arguments: String,
}

/// Tokens between special ones as text, a special one, or those of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Special(u32),
    Text(String),
    Image(Hash),
}

/// How a template opens the messages of a role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Opening {
    role: &'static str,
    parts: Vec<Part>,
    /// What it writes behind a message's text, before the token that ends it.
    close: String,
}

impl Opening {
    /// What is left of `parts` behind this opening, if they begin with it: how many parts it took, and of the next, which is
    /// text then, so many bytes. One without special tokens only counts where a message may begin.
    fn matches(&self, parts: &[Part], may_begin: bool) -> Option<(usize, usize)> {
        if matches!(self.parts[0], Part::Text(_)) && !may_begin {
            return None;
        }
        let (last, first) = self.parts.split_last()?;
        let rest = parts.strip_prefix(first)?;
        match (last, rest.first()?) {
            (Part::Special(own), Part::Special(other)) if own == other => Some((self.parts.len(), 0)),
            (Part::Text(own), Part::Text(text)) if text.starts_with(own) => Some((first.len(), own.len())),
            // The line break before an opening of plain text belongs to the last message, so the first one lacks it.
            (Part::Text(own), Part::Text(text)) if first.is_empty() && text.starts_with(own.trim_start()) => {
                Some((0, own.trim_start().len()))
            }
            // Nothing but white space may follow an opening before the next special token.
            (Part::Text(own), Part::Text(text)) if own.trim() == text.trim() => Some((first.len(), text.len())),
            _ => None,
        }
    }
}

impl ChatFormat {
    /// The messages of each timeline of a rollout of this model.
    #[must_use]
    pub fn transcript(&self, timelines: &[Timeline], turns: &[Turn]) -> Vec<Vec<TranscriptMessage>> {
        let openings = self.openings.get_or_init(|| self.openings());
        let of = |(i, timeline): (usize, &Timeline)| {
            let mut messages = Vec::new();
            let mut at = 0;
            for (turn, span) in sampled(timelines, turns, i) {
                self.given(self.parts_with_images(timeline, at..span.start), openings, &mut messages);
                // What opens an answer is nobody's message.
                messages.pop_if(|m: &mut TranscriptMessage| m.turn.is_none() && m.role == "assistant" && m.is_bare());
                let prompt = &timeline.tokens[..span.start];
                let is_stopped = timeline.tokens[span.clone()].last().is_some_and(|id| self.stop_ids().contains(id));
                let opens_next = is_stopped && !self.has_end_token && span.end < timeline.tokens.len();
                at = span.end - usize::from(opens_next);
                let finish = Some(turns[turn].finish);
                let message = self.answer(&self.parts(&timeline.tokens[span]), prompt, finish);
                messages.push(TranscriptMessage { turn: Some(turn), ..message });
            }
            self.given(self.parts_with_images(timeline, at..timeline.tokens.len()), openings, &mut messages);
            if openings.is_empty() {
                // The model completes texts, which come from whoever asks it.
                messages.iter_mut().filter(|m| m.role == TEMPLATE).for_each(|m| m.role = "user".into());
            }
            messages
        };
        timelines.iter().enumerate().map(of).collect()
    }

    fn parts(&self, ids: &[u32]) -> Vec<Part> {
        let mut parts = Vec::new();
        for run in ids.chunk_by(|a, b| self.special(*a).is_none() && self.special(*b).is_none()) {
            match run {
                [id] if self.special(*id).is_some() => parts.push(Part::Special(*id)),
                text => parts.push(Part::Text(self.decode(text))),
            }
        }
        parts
    }

    fn parts_with_images(&self, timeline: &Timeline, mut rest: Range<usize>) -> Vec<Part> {
        let mut parts = Vec::new();
        for (span, hash) in timeline.images.iter().map(|span| (span.tokens(), span.image.hash)) {
            if rest.start <= span.start && span.end <= rest.end {
                parts.extend(self.parts(&timeline.tokens[rest.start..span.start]));
                parts.push(Part::Image(hash));
                rest.start = span.end;
            }
        }
        parts.extend(self.parts(&timeline.tokens[rest]));
        parts
    }

    /// Learns them from sample conversations; a role that the template refuses has none.
    fn openings(&self) -> Vec<Opening> {
        let say = |role: &str, text: &str| json!({ "role": role, "content": text });
        let call = json!({ "type": "function", "id": "call00000", "function": { "name": "f", "arguments": {} } });
        let calls = json!({ "role": "assistant", "content": "", "tool_calls": [call] });
        let result = json!({ "role": "tool", "name": "f", "tool_call_id": "call00000", "content": MARK });
        let (asked, answered) = (say("user", BEFORE), say("assistant", BEFORE));
        let samples = [
            ("system", vec![say("system", MARK), asked.clone()]),
            ("user", vec![asked.clone(), answered, say("user", MARK)]),
            // Some templates open the last message with a reasoning block, which is no part of the opening.
            ("assistant", vec![asked.clone(), say("assistant", MARK), asked.clone()]),
            ("tool", vec![asked, calls, result]),
        ];
        let mut openings: Vec<_> =
            samples.into_iter().filter_map(|(role, messages)| self.opening(role, &messages)).collect();
        // Where roles are written out, the one of the system is written so too, whatever else the template says there, as
        // today's date.
        if let Some(opening) = openings.iter().find_map(Opening::of_system) {
            openings.retain(|o| o.role != "system");
            openings.push(opening);
        }
        if self.tool_format == ToolFormat::Gemma4 {
            // The opening of Gemma 4's results goes on with the function's name, which no sample can show.
            openings.push(Opening { role: "tool", parts: vec![Part::Text("response:".into())], close: String::new() });
        }
        // A template may give results as a user's message with a tag of its own: the longest one that fits is meant.
        openings.sort_by_key(|o| std::cmp::Reverse((o.parts.len(), o.text_len())));
        openings
    }

    fn opening(&self, role: &'static str, messages: &[serde_json::Value]) -> Option<Opening> {
        let messages: Vec<_> = messages.iter().map(TemplateValue::from_serialize).collect();
        let text = self.render_full(&messages, &TemplateContext::default(), false).ok()?;
        let (before, after) = text.split_once(MARK)?;
        let close = match self.parts(&self.encode(after).ok()?).into_iter().next() {
            Some(Part::Text(text)) => text.trim().to_owned(),
            _ => String::new(),
        };
        let frame = before.rsplit_once(BEFORE).map_or(before, |(_, frame)| frame);
        // An earlier answer may get an empty reasoning block, which a prompt does not end with.
        let tags = self.thought_tags;
        let without_block = tags.before_empty_thinking(frame).or(frame.strip_suffix(tags.close));
        let frame = without_block.filter(|_| !self.has_end_token).map_or(frame, str::trim_end);
        let mut parts = self.parts(&self.encode(frame).ok()?);
        let ends = |part: &Part| matches!(part, Part::Special(id) if self.stop_ids().contains(id));
        let begins = |part: &Part| matches!(part, Part::Special(id) if self.begins_texts(*id));
        let last = parts.iter().rposition(|part| ends(part) || begins(part));
        let end = last.map_or(0, |at| at + usize::from(self.has_end_token || begins(&parts[at])));
        parts.drain(..end);
        if let [Part::Text(space), _, ..] = &parts[..]
            && space.trim().is_empty()
        {
            parts.remove(0);
        }
        let says_something = parts.iter().any(|p| !matches!(p, Part::Text(text) if text.trim().is_empty()));
        says_something.then_some(Opening { role, parts, close })
    }

    fn begins_texts(&self, id: u32) -> bool {
        self.named_tokens().iter().any(|(name, text)| name == "bos_token" && self.special(id) == Some(text))
    }

    /// Adds the messages that the model was given in `parts`.
    fn given(&self, mut parts: Vec<Part>, openings: &[Opening], messages: &mut Vec<TranscriptMessage>) {
        if self.tool_format.headers().is_some() {
            return self.given_with_headers(&parts, messages);
        }
        let (mut opened, mut own, mut may_begin, mut at) = (None, Vec::new(), true, 0);
        while at < parts.len() {
            let found = openings.iter().find_map(|o| Some((o, o.matches(&parts[at..], may_begin)?)));
            if let Some((next, (taken, bytes))) = found {
                self.add_given(opened, std::mem::take(&mut own), messages);
                (opened, may_begin) = (Some(next), false);
                at += taken;
                if let Some(Part::Text(text)) = parts.get_mut(at).filter(|_| bytes > 0) {
                    text.drain(..bytes);
                }
                continue;
            }
            let part = std::mem::replace(&mut parts[at], Part::Text(String::new()));
            at += 1;
            may_begin = matches!(&part, Part::Special(id) if self.stop_ids().contains(id) || self.begins_texts(*id));
            if may_begin {
                self.add_given(opened.take(), std::mem::take(&mut own), messages);
            } else {
                own.push(part);
            }
        }
        self.add_given(opened, own, messages);
    }

    /// The same for a format in which a header names the author of each message.
    fn given_with_headers(&self, parts: &[Part], messages: &mut Vec<TranscriptMessage>) {
        let is = |part: &Part, token: &str| matches!(part, Part::Special(id) if self.special(*id) == Some(token));
        for message in parts.split(|part| is(part, channels::START)) {
            let body = message.iter().position(|part| is(part, channels::MESSAGE));
            let (Some(Part::Text(author)), Some(body)) = (message.first(), body) else { continue };
            let (role, own) = match author.split(' ').next() {
                Some("assistant") => ("assistant", message),
                Some("system" | "developer") => ("system", &message[body..]),
                Some("user") => ("user", &message[body..]),
                _ => ("tool", &message[body..]),
            };
            self.add_given(Some(&Opening { role, parts: Vec::new(), close: String::new() }), own.to_vec(), messages);
            if let Some(result) = messages.last_mut().filter(|_| role == "tool") {
                result.content = channels::unwrapped_result(&result.content);
            }
        }
    }

    fn add_given(&self, opened: Option<&Opening>, mut parts: Vec<Part>, messages: &mut Vec<TranscriptMessage>) {
        let (role, close) = opened.map_or((TEMPLATE, ""), |opened| (opened.role, opened.close.as_str()));
        if role == "assistant" {
            messages.push(self.answer(&parts, &[], None));
            return;
        }
        let is_quote = |part: &Part| matches!(part, Part::Special(id) if self.special(*id) == Some(gemma::QUOTE));
        if let ("tool", Some(first), Some(last)) =
            (role, parts.iter().position(is_quote), parts.iter().rposition(is_quote))
        {
            let beside = parts[last..].iter().filter(|part| matches!(part, Part::Image(_)));
            parts = parts[first..last].iter().chain(beside).cloned().collect();
        }
        let mut images = Vec::new();
        let text = |part| match part {
            Part::Special(_) => None,
            Part::Text(text) => Some(text),
            Part::Image(hash) => {
                images.push(hash);
                Some(IMAGE.into())
            }
        };
        let content = parts.into_iter().filter_map(text).collect::<String>();
        let own = content.trim_end().strip_suffix(close).unwrap_or(&content);
        let content = own.trim_matches('\n').to_owned();
        if opened.is_some() || !content.trim().is_empty() {
            messages.push(TranscriptMessage { role: role.into(), content, images, ..TranscriptMessage::default() });
        }
    }

    /// An answer with its thoughts and calls apart.
    fn answer(&self, parts: &[Part], prompt: &[u32], finish: Option<FinishReason>) -> TranscriptMessage {
        // Some formats take only functions that were offered for calls. An answer that ended as a call is one of those.
        let names: Vec<_> = match finish {
            Some(FinishReason::ToolCalls) => parts.iter().flat_map(|part| called(part, self.tool_format())).collect(),
            _ => Vec::new(),
        };
        let functions: Vec<_> = names.iter().map(|name| Function { name, parameters: None, strict: false }).collect();
        self.parse_parts(self.parser(Some(&functions), prompt), parts)
    }

    /// What `parser` finds in a whole completion.
    pub(super) fn parse(&self, parser: Box<dyn ToolCallParser>, ids: &[u32]) -> TranscriptMessage {
        self.parse_parts(parser, &self.parts(ids))
    }

    fn parse_parts(&self, mut parser: Box<dyn ToolCallParser>, parts: &[Part]) -> TranscriptMessage {
        let mut pieces = Vec::new();
        for part in parts {
            match part {
                Part::Text(text) => parser.text(text, &mut pieces),
                Part::Image(_) => parser.text(IMAGE, &mut pieces),
                Part::Special(id) if self.stop_ids().contains(id) => parser.stop(self.special(*id).unwrap_or_default()),
                Part::Special(id) => parser.special(self.special(*id).unwrap_or_default(), &mut pieces),
            }
        }
        parser.finish(&mut pieces);
        let mut message = TranscriptMessage { role: "assistant".into(), ..TranscriptMessage::default() };
        for piece in pieces {
            match (piece, message.tool_calls.last_mut()) {
                (Piece::Content(text), _) => message.content += &text,
                (Piece::Reasoning(text), _) => message.reasoning += &text,
                (Piece::Call(name), _) => message.tool_calls.push(TranscriptCall { name, arguments: String::new() }),
                (Piece::Arguments(text), Some(call)) => call.arguments += &text,
                (Piece::Arguments(_), None) | (Piece::CallEnd, _) => {}
            }
        }
        message
    }
}

impl Opening {
    /// The system's, after that of a user that has this word.
    fn of_system(&self) -> Option<Self> {
        let mut parts = self.parts.clone();
        let text = |part: &mut Part| if let Part::Text(text) = part { Some(std::mem::take(text)) } else { None };
        let at = parts.iter().position(|part| matches!(part, Part::Text(text) if text.trim() == "user"))?;
        let word = text(&mut parts[at])?;
        parts[at] = Part::Text(word.replace("user", "system"));
        (self.role == "user").then_some(Self { role: "system", parts, close: String::new() })
    }
    fn text_len(&self) -> usize {
        self.parts.iter().map(|part| if let Part::Text(text) = part { text.len() } else { 0 }).sum()
    }
}

impl TranscriptMessage {
    /// Whether nothing is said but that thoughts begin, or are over.
    fn is_bare(&self) -> bool {
        let text = self.content.replace(ThoughtTags::THINK.open, "").replace(ThoughtTags::THINK.close, "");
        text.trim().is_empty() && self.reasoning.is_empty() && self.tool_calls.is_empty()
    }
}

/// The names of the functions that a part of an answer may call.
fn called(part: &Part, format: ToolFormat) -> Vec<&str> {
    let Part::Text(text) = part else { return Vec::new() };
    match format.dialect().map(|dialect| dialect.function) {
        Some((before, behind)) => text.split(before).skip(1).filter_map(|rest| rest.split(behind).next()).collect(),
        None => text.split("\"name\"").skip(1).filter_map(|rest| rest.split('"').nth(1)).collect(),
    }
}

/// The turns whose answers lie in timeline `at`, with their places, in order. What timelines have in common is the model's in
/// each of them.
pub(crate) fn sampled(timelines: &[Timeline], turns: &[Turn], at: usize) -> Vec<(usize, Range<usize>)> {
    let tokens = &timelines[at].tokens;
    let common = |other: &[u32]| tokens.iter().zip(other).take_while(|(a, b)| a == b).count();
    let shared: Vec<usize> = timelines.iter().map(|other| common(&other.tokens)).collect();
    let span = |turn: &Turn| {
        let from = turn.prompt_len as usize;
        from..from.saturating_add(turn.completion_len as usize)
    };
    let lies_here =
        |(_, turn): &(usize, &Turn)| shared.get(turn.timeline as usize).is_some_and(|n| span(turn).end <= *n);
    let mut found: Vec<_> = turns.iter().enumerate().filter(lies_here).map(|(i, turn)| (i, span(turn))).collect();
    // Of answers at one place, the timeline's own stands for all.
    found.sort_by_key(|(i, span)| (span.start, turns[*i].timeline as usize != at, std::cmp::Reverse(span.end)));
    let mut end = 0;
    found.retain(|(_, span)| {
        let is_next = span.start >= end;
        end = if is_next { span.end } else { end };
        is_next
    });
    found
}
