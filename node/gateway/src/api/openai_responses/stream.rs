//! The events of a response: every item is announced, filled and closed, and all events are numbered.

use super::response::{Shape, message_item, prefix, reasoning_item, reasoning_part, status, text_part};
use super::store::After;
use crate::answer::{Block, CompletionReader};
use crate::api::ApiError;
use crate::api::sse::{Renderer, event};
use crate::call::Calls;
use serde_json::{Value, json};

pub(super) struct ResponseStream {
    shape: Shape,
    after: Option<After>,
    sequence: u64,
    /// Number of closed items.
    closed: usize,
    /// Number of sent bytes of the open item; `None` if none is open.
    open: Option<usize>,
}

impl ResponseStream {
    pub(super) fn new(shape: Shape, after: After) -> Self {
        Self { shape, after: Some(after), sequence: 0, closed: 0, open: None }
    }

    /// Sends an event with its name and number.
    fn send(&mut self, name: &str, mut body: Value, out: &mut Vec<u8>) {
        body["type"] = name.into();
        body["sequence_number"] = self.sequence.into();
        self.sequence += 1;
        event(out, name, &body);
    }

    /// Announces the next item, and its part for text.
    fn open(&mut self, block: &Block, out: &mut Vec<u8>) {
        let (index, id) = (self.closed, self.shape.ids.get(self.closed, prefix(block)));
        let (item, part) = match block {
            Block::Text(_) => (message_item(&id, None, "in_progress"), Some(text_part(""))),
            Block::Reasoning(_) => (reasoning_item(&id, None, "in_progress"), Some(reasoning_part(""))),
            Block::Call(call) => (self.shape.call_item(&id, call, "", "in_progress"), None),
        };
        self.send("response.output_item.added", json!({ "output_index": index, "item": item }), out);
        if let Some(part) = part {
            let part = json!({ "item_id": id, "output_index": index, "content_index": 0, "part": part });
            self.send("response.content_part.added", part, out);
        }
        self.open = Some(0);
    }

    /// Sends the new part of the open item.
    fn grow(&mut self, block: &Block, out: &mut Vec<u8>) {
        let (text, sent) = (block.text(), self.open.unwrap_or(0));
        if text.len() > sent {
            let mut body =
                json!({ "item_id": self.shape.ids.get(self.closed, prefix(block)), "output_index": self.closed });
            body["delta"] = text[sent..].into();
            let name = match block {
                Block::Text(_) => {
                    (body["content_index"], body["logprobs"]) = (0.into(), json!([]));
                    "response.output_text.delta"
                }
                Block::Reasoning(_) => {
                    body["content_index"] = 0.into();
                    "response.reasoning_text.delta"
                }
                Block::Call(_) => "response.function_call_arguments.delta",
            };
            self.send(name, body, out);
            self.open = Some(text.len());
        }
    }

    /// Closes the open item, whose block is `block`.
    fn close(&mut self, answer: &CompletionReader, block: &Block, out: &mut Vec<u8>) {
        let (index, id) = (self.closed, self.shape.ids.get(self.closed, prefix(block)));
        let of_item = json!({ "item_id": id, "output_index": index });
        let with = |more: Value| {
            let mut body = of_item.clone();
            if let (Some(body), Value::Object(more)) = (body.as_object_mut(), more) {
                body.extend(more);
            }
            body
        };
        match block {
            Block::Text(text) => {
                let body = with(json!({ "content_index": 0, "text": text, "logprobs": [] }));
                self.send("response.output_text.done", body, out);
                let body = with(json!({ "content_index": 0, "part": text_part(text) }));
                self.send("response.content_part.done", body, out);
            }
            Block::Reasoning(text) => {
                let body = with(json!({ "content_index": 0, "text": text }));
                self.send("response.reasoning_text.done", body, out);
                let body = with(json!({ "content_index": 0, "part": reasoning_part(text) }));
                self.send("response.content_part.done", body, out);
            }
            Block::Call(call) => {
                let (_, name) = self.shape.of_caller(call);
                let body = with(json!({ "name": name, "arguments": call.arguments }));
                self.send("response.function_call_arguments.done", body, out);
            }
        }
        // An answer without any block is shown as an empty message.
        let item = match answer.blocks.get(index) {
            Some(_) => self.shape.item(answer, index),
            None => message_item(&id, Some(""), status(answer)),
        };
        self.send("response.output_item.done", json!({ "output_index": index, "item": item }), out);
        self.open = None;
        self.closed += 1;
    }
}

impl Renderer for ResponseStream {
    fn begin(&mut self, _: &Calls, out: &mut Vec<u8>) {
        for name in ["response.created", "response.in_progress"] {
            let response = self.shape.in_progress();
            self.send(name, json!({ "response": response }), out);
        }
    }

    fn more(&mut self, calls: &mut Calls, out: &mut Vec<u8>) {
        let (_, answer) = calls.single();
        while let Some(block) = answer.blocks.get(self.closed) {
            if self.open.is_none() {
                self.open(block, out);
            }
            self.grow(block, out);
            // The last item may still grow.
            if self.closed + 1 == answer.blocks.len() && !block.is_complete() {
                return;
            }
            self.close(answer, block, out);
        }
    }

    fn finish(&mut self, calls: &mut Calls, out: &mut Vec<u8>) {
        let (_, answer) = calls.single();
        let nothing = Block::Text(String::new());
        if answer.blocks.is_empty() {
            self.open(&nothing, out);
        }
        if self.open.is_some() {
            self.close(answer, answer.blocks.last().unwrap_or(&nothing), out);
        }
        // The conversation is stored before the last event, after which a client may refer to this response.
        if let Some(after) = self.after.take() {
            after.keep(answer, &self.shape);
        }
        let response = self.shape.complete(calls);
        let name = if response["status"] == "incomplete" { "response.incomplete" } else { "response.completed" };
        self.send(name, json!({ "response": response }), out);
    }

    fn fail(&mut self, calls: &Calls, error: &ApiError, out: &mut Vec<u8>) {
        let response = self.shape.failed(calls, error);
        self.send("response.failed", json!({ "response": response }), out);
    }
}
