//! The completion object of complete answers.

use super::logprobs::Logprobs;
use super::request::Options;
use crate::answer::{CompletionReader, TokenLogprob};
use crate::call::Calls;
use serde::Serialize;
use starling_protocol::rollout::FinishReason;

#[derive(Debug, Serialize)]
pub(super) struct Completion<'a> {
    pub(super) id: &'a str,
    pub(super) object: &'static str,
    pub(super) created: u64,
    pub(super) model: &'a str,
    pub(super) system_fingerprint: Option<String>,
    pub(super) choices: Vec<Choice>,
    /// `Some(None)` prints null: usage was asked for and comes in a stream's last chunk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) usage: Option<Option<Usage>>,
}

#[derive(Debug, Clone, Serialize)]
pub(super) struct Choice {
    pub(super) index: usize,
    pub(super) text: String,
    pub(super) logprobs: Option<Logprobs>,
    pub(super) finish_reason: Option<&'static str>,
    /// vLLM's field for `return_token_ids`: the sampled ids, with the stop token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) token_ids: Option<Vec<u32>>,
}

/// Usage without the number of thought tokens, which a chat's usage has: here thoughts are text like any other.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Usage {
    prompt_tokens: usize,
    completion_tokens: usize,
    total_tokens: usize,
}

impl Usage {
    pub(super) fn new(prompt_tokens: usize, completion_tokens: usize) -> Self {
        Self { prompt_tokens, completion_tokens, total_tokens: prompt_tokens + completion_tokens }
    }

    pub(super) fn of(calls: &Calls) -> Self {
        let (prompt_tokens, completion_tokens) = calls.usage();
        Self::new(prompt_tokens, completion_tokens)
    }
}

/// This API's word for the cause; it has none for tool calls.
pub(super) fn finish_reason(finish: FinishReason) -> &'static str {
    match finish {
        FinishReason::Length => "length",
        FinishReason::Stop | FinishReason::ToolCalls => "stop",
    }
}

/// Logprob of the token that ended an answer. After a prompt's logprobs it is listed too: programs that score prompts
/// ask for one token more, and leave the last place out, whatever it is.
pub(super) fn end_logprob(answer: &CompletionReader) -> &[TokenLogprob] {
    answer.end_logprob.as_slice()
}

pub(super) fn whole<'a>(id: &'a str, calls: &'a Calls, options: &Options) -> Completion<'a> {
    let mut choices = Vec::new();
    for (prompt, call) in calls.list.iter().enumerate() {
        for answer in &call.answers {
            let mut text = answer.text().into_owned();
            let echo = options.echo.as_ref().and_then(|e| e.get(prompt));
            if let Some(echo) = echo {
                text.insert_str(0, &echo.text);
            }
            let logprobs = options.logprobs.map(|n| {
                let scored = echo.and_then(|e| e.logprobs.clone());
                let is_scored = scored.is_some();
                let (mut logprobs, mut offset) = scored.unwrap_or_else(|| (Logprobs::new(n), 0));
                logprobs.add_answer(&answer.token_logprobs, &mut offset);
                if is_scored {
                    logprobs.add_answer(end_logprob(answer), &mut offset);
                }
                logprobs
            });
            choices.push(Choice {
                index: choices.len(),
                text,
                logprobs,
                finish_reason: Some(answer.finish().map_or("stop", finish_reason)),
                token_ids: call.settings.token_ids.then(|| answer.token_ids.clone()),
            });
        }
    }
    let call = &calls.list[0];
    Completion {
        id,
        object: "text_completion",
        created: call.created,
        model: call.model.as_str(),
        system_fingerprint: calls.fingerprint(),
        choices,
        usage: Some(Some(Usage::of(calls))),
    }
}
