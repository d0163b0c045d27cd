//! One answer of a call: from sampled tokens to text, tool calls and logprobs.

use crate::api::ApiError;
use crate::backend::GenerateStream;
use crate::message_log::{LoggedCall, LoggedMessage};
use crate::request::{Prompt, canonical_answer};
use crate::settings::{Settings, tool_name};
use crate::text::{ChatFormat, Detokenizer, Function, Piece, PlainText, StopScanner, Thinking, ToolCallParser};
use axum::http::StatusCode;
use serde::Serialize;
use serde_json::Value;
use starling_protocol::PolicyVersion;
use starling_protocol::rollout::{FinishReason, TurnReceipt};
use starling_protocol::timeline::{CanonicalMessage, Completion};
use starling_protocol::wire::TokenFrame;
use std::borrow::Cow;
use std::sync::Arc;

/// What a request says about the parts of its answers.
#[derive(Debug, Default)]
pub(crate) struct Parsing {
    /// Whether the prompt is a conversation; the completion of any other prompt is plain text.
    is_chat: bool,
    /// The tools that may be called, each with whether it is strict. Without any, calls are not looked for.
    tools: Vec<(Value, bool)>,
    /// Whether the caller turned reasoning off.
    pub(crate) no_thinking: bool,
}

impl Parsing {
    pub(crate) fn of(prompt: &Prompt<'_>, settings: &Settings) -> Self {
        let Prompt::Chat(chat) = prompt else { return Self::default() };
        let callable = chat.tools.iter().filter(|tool| settings.may_call(tool_name(tool)));
        let tools = callable.map(|tool| (tool.clone(), chat.strict.contains(tool_name(tool)))).collect();
        Self { is_chat: true, tools, no_thinking: chat.thinking == Some(false) }
    }

    pub(crate) fn has_tools(&self) -> bool {
        !self.tools.is_empty()
    }

    pub(crate) fn functions(&self) -> Vec<Function<'_>> {
        let functions = self.tools.iter().map(|(tool, strict)| Function {
            name: tool_name(tool),
            parameters: tool["function"].get("parameters").filter(|schema| schema.is_object()),
            strict: *strict,
        });
        functions.collect()
    }

    /// How the completion of the ids `prompt` begins.
    pub(crate) fn thinking(&self, format: &ChatFormat, prompt: &[u32]) -> Thinking {
        if self.is_chat { format.thinking_after(prompt) } else { Thinking::Never }
    }

    /// A parser for one completion of the ids `prompt`.
    pub(crate) fn parser(&self, format: &ChatFormat, prompt: &[u32]) -> Box<dyn ToolCallParser> {
        let functions = Some(self.functions()).filter(|all| !all.is_empty());
        if self.is_chat { format.parser(functions.as_deref(), prompt) } else { Box::new(PlainText) }
    }
}

/// A part of an answer, in the order in which the model wrote them. Two texts never follow each other, and only the
/// last part may grow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Block {
    Reasoning(String),
    Text(String),
    Call(ToolCall),
}

/// A sampled tool call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ToolCall {
    /// The id by which the agent refers to the call.
    pub(crate) id: String,
    pub(crate) name: String,
    /// A JSON object in the model's own spelling, or the beginning of one while the call is not complete.
    pub(crate) arguments: String,
    pub(crate) complete: bool,
}

impl ToolCall {
    /// Whether its arguments break off, or are no JSON.
    pub(crate) fn is_broken(&self) -> bool {
        !self.complete && serde_json::from_str::<serde::de::IgnoredAny>(&self.arguments).is_err()
    }
}

impl Block {
    /// The part of the block that may grow.
    pub(crate) fn text(&self) -> &str {
        match self {
            Self::Reasoning(text) | Self::Text(text) | Self::Call(ToolCall { arguments: text, .. }) => text,
        }
    }

    /// Whether no later token can change the block.
    pub(crate) fn is_complete(&self) -> bool {
        matches!(self, Self::Call(call) if call.complete)
    }
}

#[derive(Debug)]
pub(crate) struct CompletionEnd {
    pub(crate) finish: FinishReason,
    pub(crate) receipt: Option<TurnReceipt>,
}

#[derive(Debug)]
pub(crate) struct CompletionReader {
    pub(crate) stream: GenerateStream,
    pub(crate) format: Arc<ChatFormat>,
    detokenizer: Detokenizer,
    stops: StopScanner,
    parser: Box<dyn ToolCallParser>,
    logprobs: bool,
    wants_ids: bool,
    one_call: bool,
    /// Whether the answer was stopped here: later tokens do not count.
    stopped: bool,
    pub(crate) sampled: Completion,
    pieces: Vec<Piece>,
    pub(crate) blocks: Vec<Block>,
    /// Logprobs of the tokens since they were last taken out, or since the start.
    pub(crate) token_logprobs: Vec<TokenLogprob>,
    /// Logprob of the token that ended the answer, which is not shown.
    pub(crate) end_logprob: Option<TokenLogprob>,
    pub(crate) completion_len: usize,
    /// Number of tokens before the thoughts were closed; used only if the model thought.
    thinking_len: usize,
    /// Ids of the tokens since they were last taken out, or since the start; empty unless the caller wants them.
    pub(crate) token_ids: Vec<u32>,
    /// The version that sampled the last token.
    pub(crate) version: Option<PolicyVersion>,
    pub(crate) end: Option<CompletionEnd>,
}

impl CompletionReader {
    /// An answer from `stream`, which `parser` splits into blocks.
    pub(crate) fn new(
        stream: GenerateStream,
        format: Arc<ChatFormat>,
        parser: Box<dyn ToolCallParser>,
        settings: &Settings,
    ) -> Self {
        Self {
            stream,
            detokenizer: Detokenizer::new(Arc::clone(&format)),
            stops: StopScanner::new(settings.stops.clone()),
            parser,
            format,
            logprobs: settings.logprobs,
            wants_ids: settings.token_ids,
            one_call: !settings.parallel_tool_calls,
            stopped: false,
            sampled: Completion::default(),
            pieces: Vec::new(),
            blocks: Vec::new(),
            token_logprobs: Vec::new(),
            end_logprob: None,
            completion_len: 0,
            thinking_len: 0,
            token_ids: Vec::new(),
            version: None,
            end: None,
        }
    }

    /// The whole text, without thoughts and calls.
    pub(crate) fn text(&self) -> Cow<'_, str> {
        let mut texts = self.blocks.iter().filter_map(|block| match block {
            Block::Text(text) => Some(text.as_str()),
            Block::Reasoning(_) | Block::Call(_) => None,
        });
        let first = texts.next().unwrap_or_default();
        match texts.next() {
            None => Cow::Borrowed(first),
            Some(second) => Cow::Owned([first, second].into_iter().chain(texts).collect()),
        }
    }

    /// The model's thoughts before the answer; empty if it had none.
    pub(crate) fn reasoning(&self) -> &str {
        match self.blocks.first() {
            Some(Block::Reasoning(text)) => text,
            _ => "",
        }
    }

    /// Number of tokens up to the end of the thoughts.
    pub(crate) fn reasoning_len(&self) -> usize {
        if self.reasoning().is_empty() { 0 } else { self.thinking_len }
    }

    pub(crate) fn calls(&self) -> impl Iterator<Item = &ToolCall> {
        self.blocks.iter().filter_map(|block| match block {
            Block::Reasoning(_) | Block::Text(_) => None,
            Block::Call(call) => Some(call),
        })
    }

    fn has_calls(&self) -> bool {
        self.calls().next().is_some()
    }

    /// The number of calls in the finished answer that stayed text, or whose arguments are broken.
    pub(crate) fn unparsed_calls(&self) -> usize {
        let in_text = self.format.tool_format().opening().map_or(0, |opening| self.text().matches(opening).count());
        in_text + usize::from(self.parser.has_refused_call()) + self.calls().filter(|call| call.is_broken()).count()
    }

    /// The answer as the agent gets it.
    pub(crate) fn logged(&self) -> LoggedMessage {
        let call = |call: &ToolCall| LoggedCall::new(Some(call.id.clone()), call.name.clone(), call.arguments.clone());
        LoggedMessage {
            role: "assistant".into(),
            content: self.text().into_owned(),
            reasoning_content: Some(self.reasoning().to_owned()).filter(|text| !text.is_empty()),
            tool_calls: self.calls().map(call).collect(),
            ..LoggedMessage::default()
        }
    }

    /// Cause of the answer's end; `None` while it goes on.
    pub(crate) fn finish(&self) -> Option<FinishReason> {
        self.end.as_ref().map(|end| end.finish)
    }

    /// The stop string that ended it, if one did.
    pub(crate) fn stop_string(&self) -> Option<&str> {
        self.stops.found()
    }

    /// The form in which the timeline tree compares the answer with later requests.
    pub(crate) fn canonical(&self) -> CanonicalMessage<'_> {
        canonical_answer(self.text(), self.calls().map(|c| (c.name.as_str(), c.arguments.as_str())))
    }

    pub(crate) fn tokens(&mut self, tokens: Vec<TokenFrame>) -> Result<(), ApiError> {
        let format = Arc::clone(&self.format);
        let mut text = String::new();
        for token in tokens {
            if self.stopped {
                return Ok(());
            }
            // A turn with such a number could not be sealed, so the call fails instead of the whole episode.
            if !token.logprob.is_finite() || token.logprob > 1e-3 {
                let message = format!("the engine gave token {} the logprob {}", token.id, token.logprob);
                return Err(ApiError::new(StatusCode::BAD_GATEWAY, "engine_failed", message));
            }
            if token.forced {
                self.sampled.forced.push(u32::try_from(self.sampled.tokens.len()).unwrap_or(u32::MAX));
            }
            self.sampled.tokens.push(token.id);
            self.sampled.logprobs.push(token.logprob);
            self.sampled.versions.push(token.version);
            self.version = Some(token.version);
            self.completion_len += 1;
            if self.wants_ids {
                self.token_ids.push(token.id);
            }
            if format.stop_ids().binary_search(&token.id).is_ok() {
                self.parser.stop(&String::from_utf8_lossy(&format.token_bytes(token.id)));
                self.end_logprob = self.logprobs.then(|| token_logprob(&format, &token));
                continue;
            }
            if self.logprobs {
                self.token_logprobs.push(token_logprob(&format, &token));
            }
            text.clear();
            let mut found = false;
            if let Some(special) = format.special(token.id) {
                self.detokenizer.flush(&mut text);
                found = self.scan(&text);
                if !found {
                    let mut held = String::new();
                    self.stops.flush(&mut held);
                    self.parser.text(&held, &mut self.pieces);
                    self.parser.special(special, &mut self.pieces);
                }
            } else {
                self.detokenizer.push(token.id, &mut text);
                if !text.is_empty() {
                    found = self.scan(&text);
                }
            }
            self.collect();
            if self.parser.is_thinking() {
                self.thinking_len = self.completion_len;
            }
            if found || self.has_the_one_call() {
                self.stopped = true;
                self.stream.stop(u32::try_from(self.completion_len).unwrap_or(u32::MAX));
            }
        }
        Ok(())
    }

    /// Passes text through the stop strings to the parser. Returns whether a stop string was found.
    fn scan(&mut self, text: &str) -> bool {
        let mut certain = String::new();
        let found = self.stops.push(text, &mut certain);
        self.parser.text(&certain, &mut self.pieces);
        found
    }

    /// Whether the only wanted call is complete.
    fn has_the_one_call(&self) -> bool {
        self.one_call && matches!(self.blocks.last(), Some(Block::Call(call)) if call.complete)
    }

    /// Moves the parser's pieces into blocks.
    fn collect(&mut self) {
        for piece in std::mem::take(&mut self.pieces) {
            // An answer with one call ends with it: the text behind it is not shown.
            if self.has_the_one_call() {
                break;
            }
            match (piece, self.blocks.last_mut()) {
                (Piece::Content(text), Some(Block::Text(last))) => last.push_str(&text),
                (Piece::Reasoning(text), Some(Block::Reasoning(last))) => last.push_str(&text),
                (Piece::Content(text), _) => self.blocks.push(Block::Text(text)),
                (Piece::Reasoning(text), _) => self.blocks.push(Block::Reasoning(text)),
                (Piece::Call(name), _) => {
                    let id = format!("call_{:024x}", rand::random::<u128>() >> 32);
                    self.blocks.push(Block::Call(ToolCall { id, name, arguments: String::new(), complete: false }));
                }
                (Piece::Arguments(text), Some(Block::Call(last))) => last.arguments.push_str(&text),
                (Piece::CallEnd, Some(Block::Call(last))) => last.complete = true,
                (Piece::Arguments(_) | Piece::CallEnd, _) => {}
            }
        }
    }

    pub(crate) fn end(&mut self, finish: FinishReason, receipt: Option<TurnReceipt>) {
        if !self.stopped {
            let mut text = String::new();
            self.detokenizer.flush(&mut text);
            let found = self.scan(&text);
            if !found {
                text.clear();
                self.stops.flush(&mut text);
                self.parser.text(&text, &mut self.pieces);
            }
        }
        self.parser.finish(&mut self.pieces);
        self.collect();
        let cut = finish == FinishReason::Length && !self.stopped;
        // A stop string within a call ends the answer and leaves the call incomplete.
        let stopped_in_call = self.stop_string().is_some() && self.blocks.last().is_some_and(|b| !b.is_complete());
        let finish = match (cut, self.has_calls() && !stopped_in_call) {
            (true, _) => FinishReason::Length,
            (false, true) => FinishReason::ToolCalls,
            (false, false) => FinishReason::Stop,
        };
        self.end = Some(CompletionEnd { finish, receipt });
    }
}

/// The logprob of a token and of its likeliest alternatives, as in OpenAI's chat completions.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct TokenLogprob {
    #[serde(flatten)]
    pub(crate) token: Alternative,
    pub(crate) top_logprobs: Vec<Alternative>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Alternative {
    pub(crate) token: String,
    pub(crate) logprob: f32,
    pub(crate) bytes: Vec<u8>,
}

fn token_logprob(format: &ChatFormat, token: &TokenFrame) -> TokenLogprob {
    let alternative = |id: u32, logprob: f32| {
        let bytes = format.token_bytes(id).into_owned();
        // OpenAI's number for all but impossible tokens; JSON has no infinity.
        let logprob = if logprob.is_finite() { logprob } else { -9999.0 };
        Alternative { token: String::from_utf8_lossy(&bytes).into_owned(), logprob, bytes }
    };
    TokenLogprob {
        token: alternative(token.id, token.logprob),
        top_logprobs: token.top.iter().map(|&(id, logprob)| alternative(id, logprob)).collect(),
    }
}
