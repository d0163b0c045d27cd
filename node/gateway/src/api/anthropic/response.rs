//! The message object of a complete answer.

use super::thoughts::Thoughts;
use crate::answer::{Block, CompletionReader};
use crate::call::{Call, Calls};
use crate::request::parse_arguments;
use serde::Serialize;
use serde_json::Value;
use serde_json::value::RawValue;
use starling_protocol::rollout::FinishReason;

#[derive(Debug, Serialize)]
pub(super) struct Message<'a> {
    pub(super) id: &'a str,
    #[serde(rename = "type")]
    pub(super) kind: &'static str,
    pub(super) role: &'static str,
    pub(super) model: &'a str,
    pub(super) content: Vec<ContentBlock<'a>>,
    pub(super) stop_reason: Option<&'static str>,
    pub(super) stop_sequence: Option<&'a str>,
    pub(super) usage: Usage,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct ContentBlock<'a> {
    #[serde(rename = "type")]
    pub(super) kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) text: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) thinking: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) signature: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) name: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) input: Option<Input<'a>>,
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Input<'a> {
    /// The input as the model wrote it.
    Sampled(&'a RawValue),
    /// The complete part of an input that was cut off, as clients read the end of a stream.
    Part(Value),
}

/// Signature of every block of thoughts. This API's clients send it back, and no code here checks it.
pub(super) const SIGNATURE: &str = "unsigned";

#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Usage {
    pub(super) input_tokens: usize,
    /// Unknown here: only the serving node knows how much of a prompt is in its cache.
    pub(super) cache_creation_input_tokens: Option<usize>,
    pub(super) cache_read_input_tokens: Option<usize>,
    pub(super) output_tokens: usize,
    pub(super) output_tokens_details: OutputDetails,
}

#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct OutputDetails {
    pub(super) thinking_tokens: usize,
}

impl Usage {
    pub(super) fn of(calls: &Calls) -> Self {
        let (input_tokens, output_tokens) = calls.usage();
        Self {
            input_tokens,
            cache_creation_input_tokens: None,
            cache_read_input_tokens: None,
            output_tokens,
            output_tokens_details: OutputDetails { thinking_tokens: calls.reasoning_len() },
        }
    }
}

/// A call's id in this API's form.
pub(super) fn tool_use_id(id: &str) -> String {
    format!("toolu_{}", id.strip_prefix("call_").unwrap_or(id))
}

pub(super) fn text_block(text: &str) -> ContentBlock<'_> {
    ContentBlock { kind: "text", text: Some(text), ..ContentBlock::default() }
}

pub(super) fn thinking_block<'a>(text: &'a str, signature: &'static str) -> ContentBlock<'a> {
    let (thinking, signature) = (Some(text), Some(signature));
    ContentBlock { kind: "thinking", thinking, signature, ..ContentBlock::default() }
}

pub(super) fn tool_use_block<'a>(id: &str, name: &'a str, input: Input<'a>) -> ContentBlock<'a> {
    ContentBlock {
        kind: "tool_use",
        id: Some(tool_use_id(id)),
        name: Some(name),
        input: Some(input),
        ..ContentBlock::default()
    }
}

/// The key under which Anthropic's manual wraps arguments that are no JSON.
pub(super) const INVALID_JSON: &str = "INVALID_JSON";

/// Agents run the calls of an answer that `ends_with_calls`, so there a part of the arguments must not pass for all.
fn content_block(block: &Block, thoughts: Thoughts, ends_with_calls: bool) -> ContentBlock<'_> {
    match block {
        Block::Text(text) => text_block(text),
        Block::Reasoning(_) if thoughts == Thoughts::Omitted => thinking_block("", SIGNATURE),
        Block::Reasoning(text) => thinking_block(text, SIGNATURE),
        Block::Call(call) => {
            let sampled = serde_json::from_str(&call.arguments).map(Input::Sampled);
            let input = sampled.unwrap_or_else(|_| match ends_with_calls {
                true => Input::Part(serde_json::json!({ INVALID_JSON: call.arguments })),
                false => Input::Part(parse_arguments(&call.arguments)),
            });
            tool_use_block(&call.id, &call.name, input)
        }
    }
}

/// Whether the caller does not see a block.
pub(super) fn is_hidden(block: &Block, thoughts: Thoughts) -> bool {
    thoughts == Thoughts::Hidden && matches!(block, Block::Reasoning(_))
}

/// Cause of the answer's end, with the stop sequence if there was one.
pub(super) fn stop<'a>(call: &Call, answer: &'a CompletionReader) -> (Option<&'static str>, Option<&'a str>) {
    let stop_sequence = answer.stop_string();
    let reason = answer.finish().map(|finish| match finish {
        FinishReason::Stop if stop_sequence.is_some() => "stop_sequence",
        FinishReason::Stop => "end_turn",
        FinishReason::Length if call.shortened_by.is_some() => "model_context_window_exceeded",
        FinishReason::Length => "max_tokens",
        // The SDKs complete streamed arguments that break off, and the call would run with a part of them.
        FinishReason::ToolCalls if call.settings.is_streamed && answer.calls().any(|it| it.is_broken()) => "end_turn",
        FinishReason::ToolCalls => "tool_use",
    });
    (reason, stop_sequence.filter(|_| reason == Some("stop_sequence")))
}

pub(super) fn whole<'a>(id: &'a str, calls: &'a Calls, thoughts: Thoughts) -> Message<'a> {
    let (call, answer) = calls.single();
    let shown = answer.blocks.iter().filter(|block| !is_hidden(block, thoughts));
    let ends_with_calls = answer.finish() == Some(FinishReason::ToolCalls);
    let mut content: Vec<_> = shown.map(|block| content_block(block, thoughts, ends_with_calls)).collect();
    if content.is_empty() && !answer.blocks.is_empty() {
        // An answer that was cut during its thoughts still has a first block.
        content.push(text_block(""));
    }
    let (stop_reason, stop_sequence) = stop(call, answer);
    Message {
        id,
        kind: "message",
        role: "assistant",
        model: call.model.as_str(),
        content,
        stop_reason,
        stop_sequence,
        usage: Usage::of(calls),
    }
}
