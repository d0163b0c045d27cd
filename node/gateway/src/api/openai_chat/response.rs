//! The chat completion object, whole or in chunks.

use crate::answer::{CompletionReader, TokenLogprob, ToolCall};
use crate::call::Calls;
use crate::settings::Settings;
use serde::Serialize;
use starling_protocol::rollout::FinishReason;
use std::borrow::Cow;

#[derive(Debug, Serialize)]
pub(super) struct Completion<'a> {
    pub(super) id: &'a str,
    pub(super) object: &'static str,
    pub(super) created: u64,
    pub(super) model: &'a str,
    pub(super) system_fingerprint: Option<String>,
    pub(super) choices: Vec<Choice<'a>>,
    pub(super) usage: Usage,
    /// vLLM's field, like `token_ids`: filled only if `return_token_ids` asks for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) prompt_token_ids: Option<&'a [u32]>,
}

#[derive(Debug, Serialize)]
pub(super) struct Choice<'a> {
    pub(super) index: usize,
    pub(super) message: Message<'a>,
    pub(super) logprobs: Option<Logprobs<'a>>,
    pub(super) finish_reason: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) token_ids: Option<&'a [u32]>,
}

#[derive(Debug, Serialize)]
pub(super) struct Message<'a> {
    pub(super) role: &'static str,
    pub(super) content: Option<Cow<'a, str>>,
    pub(super) refusal: Option<()>,
    /// The model's thoughts before the answer, in the field of vLLM and SGLang, since OpenAI's API has none.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) reasoning_content: &'a str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) tool_calls: Vec<Call<'a>>,
}

#[derive(Debug, Serialize)]
pub(super) struct Call<'a> {
    /// Filled in chunks only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) index: Option<usize>,
    /// Filled in a call's first chunk only, like type and name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) id: Option<&'a str>,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub(super) kind: Option<&'static str>,
    pub(super) function: Function<'a>,
}

#[derive(Debug, Serialize)]
pub(super) struct Function<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) name: Option<&'a str>,
    pub(super) arguments: &'a str,
}

impl<'a> Call<'a> {
    /// A call with the given part of its arguments.
    pub(super) fn new(index: Option<usize>, call: &'a ToolCall, arguments: &'a str) -> Self {
        let function = Function { name: Some(&call.name), arguments };
        Self { index, id: Some(&call.id), kind: Some("function"), function }
    }

    /// The next part of the arguments of the call at `index`.
    pub(super) fn more(index: usize, arguments: &'a str) -> Self {
        Self { index: Some(index), id: None, kind: None, function: Function { name: None, arguments } }
    }
}

#[derive(Debug, Serialize)]
pub(super) struct Logprobs<'a> {
    pub(super) content: &'a [TokenLogprob],
    pub(super) refusal: Option<()>,
}

#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Usage {
    pub(super) prompt_tokens: usize,
    pub(super) completion_tokens: usize,
    pub(super) total_tokens: usize,
    completion_tokens_details: CompletionDetails,
}

/// OpenAI's field for cached prompt tokens is left out, as only the serving node knows them.
#[derive(Debug, Clone, Copy, Serialize)]
struct CompletionDetails {
    reasoning_tokens: usize,
}

impl Usage {
    pub(crate) fn of(calls: &Calls) -> Self {
        let (prompt_tokens, completion_tokens) = calls.usage();
        Self {
            prompt_tokens,
            completion_tokens,
            total_tokens: prompt_tokens + completion_tokens,
            completion_tokens_details: CompletionDetails { reasoning_tokens: calls.reasoning_len() },
        }
    }
}

pub(super) fn whole<'a>(id: &'a str, calls: &'a Calls) -> Completion<'a> {
    let (call, _) = calls.single();
    Completion {
        id,
        object: "chat.completion",
        created: call.created,
        model: call.model.as_str(),
        system_fingerprint: calls.fingerprint(),
        choices: call.answers.iter().enumerate().map(|(i, a)| choice(i, a, &call.settings)).collect(),
        usage: Usage::of(calls),
        prompt_token_ids: call.settings.token_ids.then(|| call.prompt()),
    }
}

fn choice<'a>(index: usize, answer: &'a CompletionReader, settings: &Settings) -> Choice<'a> {
    let text = answer.text();
    let tool_calls: Vec<_> = answer.calls().map(|call| Call::new(None, call, &call.arguments)).collect();
    Choice {
        index,
        message: Message {
            role: "assistant",
            content: (!text.is_empty() || tool_calls.is_empty()).then_some(text),
            refusal: None,
            reasoning_content: answer.reasoning(),
            tool_calls,
        },
        logprobs: settings.logprobs.then_some(Logprobs { content: &answer.token_logprobs, refusal: None }),
        finish_reason: answer.finish().map_or("stop", finish_reason),
        token_ids: settings.token_ids.then_some(&answer.token_ids),
    }
}

/// OpenAI's word for the cause.
pub(super) fn finish_reason(finish: FinishReason) -> &'static str {
    match finish {
        FinishReason::Stop => "stop",
        FinishReason::Length => "length",
        FinishReason::ToolCalls => "tool_calls",
    }
}

#[derive(Debug, Serialize)]
pub(super) struct Chunk<'a> {
    pub(super) id: &'a str,
    pub(super) object: &'static str,
    pub(super) created: u64,
    pub(super) model: &'a str,
    pub(super) system_fingerprint: Option<&'a str>,
    pub(super) choices: &'a [ChunkChoice<'a>],
    /// `Some(None)` prints null: usage was asked for and comes in the last chunk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) usage: Option<Option<Usage>>,
    /// Filled in the first chunk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) prompt_token_ids: Option<&'a [u32]>,
}

#[derive(Debug, Serialize)]
pub(super) struct ChunkChoice<'a> {
    pub(super) index: usize,
    pub(super) delta: Delta<'a>,
    pub(super) logprobs: Option<Logprobs<'a>>,
    pub(super) finish_reason: Option<&'static str>,
    /// Ids of the tokens since the last chunk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) token_ids: Option<&'a [u32]>,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Delta<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) role: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) content: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) reasoning_content: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) tool_calls: Option<[Call<'a>; 1]>,
}
