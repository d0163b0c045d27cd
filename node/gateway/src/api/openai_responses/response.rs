//! The response object and its items.

use super::request::Echo;
use crate::answer::{Block, CompletionReader, ToolCall};
use crate::api::{ApiError, new_id};
use crate::call::Calls;
use serde_json::{Value, json};
use starling_protocol::rollout::FinishReason;
use std::cell::RefCell;

/// The parts that all snapshots of a response have in common.
pub(super) struct Shape {
    pub(super) id: String,
    created: u64,
    model: String,
    temperature: f32,
    top_p: f32,
    parallel_tool_calls: bool,
    echo: Echo,
    pub(super) ids: Ids,
}

/// The ids of the items, one for each block of the answer, made when first asked for.
#[derive(Debug, Default)]
pub(super) struct Ids(RefCell<Vec<String>>);

impl Ids {
    pub(super) fn get(&self, index: usize, prefix: &str) -> String {
        let mut ids = self.0.borrow_mut();
        while ids.len() <= index {
            ids.push(new_id(""));
        }
        format!("{prefix}{}", ids[index])
    }
}

pub(super) fn text_part(text: &str) -> Value {
    json!({ "type": "output_text", "text": text, "annotations": [], "logprobs": [] })
}

pub(super) fn reasoning_part(text: &str) -> Value {
    json!({ "type": "reasoning_text", "text": text })
}

pub(super) fn reasoning_item(id: &str, text: Option<&str>, status: &str) -> Value {
    let content: Vec<Value> = text.map(reasoning_part).into_iter().collect();
    json!({ "id": id, "type": "reasoning", "status": status, "summary": [], "content": content })
}

pub(super) fn message_item(id: &str, text: Option<&str>, status: &str) -> Value {
    let content: Vec<Value> = text.map(text_part).into_iter().collect();
    json!({ "id": id, "type": "message", "status": status, "role": "assistant", "content": content })
}

/// `completed`, or `incomplete` for an answer that was cut or failed on the way.
pub(super) fn status(answer: &CompletionReader) -> &'static str {
    match answer.finish() {
        Some(FinishReason::Stop | FinishReason::ToolCalls) => "completed",
        Some(FinishReason::Length) | None => "incomplete",
    }
}

/// Start of an item's id.
pub(super) fn prefix(block: &Block) -> &'static str {
    match block {
        Block::Text(_) => "msg_",
        Block::Reasoning(_) => "rs_",
        Block::Call(_) => "fc_",
    }
}

impl Shape {
    pub(super) fn new(id: String, echo: Echo, calls: &Calls) -> Self {
        let (call, _) = calls.single();
        Self {
            id,
            created: call.created,
            model: call.model.to_string(),
            temperature: call.sampling.temperature,
            top_p: call.sampling.top_p,
            parallel_tool_calls: call.settings.parallel_tool_calls,
            echo,
            ids: Ids::default(),
        }
    }

    /// The namespace and the name that the caller knows a called function by.
    pub(super) fn of_caller<'a>(&'a self, call: &'a ToolCall) -> (Option<&'a str>, &'a str) {
        self.echo.names.of_caller(&call.name)
    }

    /// The item of a call with the given part of its arguments.
    pub(super) fn call_item(&self, id: &str, call: &ToolCall, arguments: &str, status: &str) -> Value {
        let (namespace, name) = self.of_caller(call);
        let mut item = json!({
            "id": id, "type": "function_call", "status": status, "call_id": call.id, "name": name, "arguments": arguments,
        });
        if let Some(namespace) = namespace {
            item["namespace"] = namespace.into();
        }
        item
    }

    /// The item of a closed block. If the answer was cut, its last item is incomplete.
    pub(super) fn item(&self, answer: &CompletionReader, index: usize) -> Value {
        let block = &answer.blocks[index];
        let last = index + 1 == answer.blocks.len();
        let status = if last && !block.is_complete() { status(answer) } else { "completed" };
        let id = self.ids.get(index, prefix(block));
        match block {
            Block::Text(text) => message_item(&id, Some(text), status),
            Block::Reasoning(text) => reasoning_item(&id, Some(text), status),
            Block::Call(call) => self.call_item(&id, call, &call.arguments, status),
        }
    }

    /// The items of a complete answer; one empty message if it has none. If the answer was cut, its last item is
    /// incomplete.
    pub(super) fn output(&self, answer: &CompletionReader) -> Vec<Value> {
        if answer.blocks.is_empty() {
            return vec![message_item(&self.ids.get(0, "msg_"), Some(""), status(answer))];
        }
        (0..answer.blocks.len()).map(|i| self.item(answer, i)).collect()
    }

    fn object(&self, status: &str, output: Vec<Value>) -> Value {
        let echo = &self.echo;
        json!({
            "id": self.id, "object": "response", "created_at": self.created, "status": status, "background": false,
            "error": null, "incomplete_details": null, "instructions": echo.instructions,
            "max_output_tokens": echo.max_output_tokens, "max_tool_calls": null, "model": self.model, "output": output,
            "parallel_tool_calls": self.parallel_tool_calls, "previous_response_id": echo.previous_response_id,
            "prompt_cache_key": echo.prompt_cache_key, "reasoning": { "effort": echo.effort, "summary": null },
            "safety_identifier": echo.safety_identifier, "service_tier": "default", "store": echo.store,
            "temperature": self.temperature, "text": { "format": echo.format },
            "tool_choice": echo.tool_choice, "tools": echo.tools, "top_logprobs": 0, "top_p": self.top_p,
            "truncation": "disabled", "usage": null, "user": echo.user, "metadata": echo.metadata,
        })
    }

    /// The response before its end.
    pub(super) fn in_progress(&self) -> Value {
        self.object("in_progress", Vec::new())
    }

    /// The response after its end: `completed` or `incomplete`.
    pub(super) fn complete(&self, calls: &Calls) -> Value {
        let (_, answer) = calls.single();
        let status = status(answer);
        let mut object = self.object(status, self.output(answer));
        if status == "incomplete" {
            object["incomplete_details"] = json!({ "reason": "max_output_tokens" });
        }
        let (input, output) = calls.usage();
        // Only the serving node knows how much of the prompt was in its cache, but OpenAI's SDK requires the numbers.
        object["usage"] = json!({
            "input_tokens": input, "output_tokens": output, "total_tokens": input + output,
            "input_tokens_details": { "cached_tokens": 0, "cache_write_tokens": 0 },
            "output_tokens_details": { "reasoning_tokens": calls.reasoning_len() },
        });
        object
    }

    /// The response after a failure on the way.
    pub(super) fn failed(&self, calls: &Calls, error: &ApiError) -> Value {
        let (_, answer) = calls.single();
        let begun = if answer.blocks.is_empty() { Vec::new() } else { self.output(answer) };
        let mut object = self.object("failed", begun);
        object["error"] = json!({ "code": "server_error", "message": format!("{}: {}", error.code, error.message) });
        object
    }
}
