//! Rendering of the new part of a conversation, as history keeps its ids.

use super::tools::gemma;
use super::{ChatFormat, FormatError, TemplateContext, TemplateValue, ToolFormat};
use serde_json::json;

/// Text that is put after an answer's own text while a conversation is printed, to find the start of its frame.
pub(super) const MARK: &str = "starlingprobe";

impl ChatFormat {
    /// Whether these tokens contain the end of thoughts.
    pub(crate) fn has_thoughts(&self, ids: &[u32]) -> bool {
        let text = || ids.iter().flat_map(|id| self.token_bytes(*id).into_owned()).collect::<Vec<u8>>();
        let tags = self.thought_tags;
        self.thinks && String::from_utf8_lossy(&text()).contains(if tags.is_message { tags.open } else { tags.close })
    }

    /// The token with which the model asks for the results of its calls, if it is not the usual end of its turn.
    pub(crate) fn result_opening(&self) -> Option<u32> {
        self.tokenizer.token_to_id(self.tool_format.result_opening()?)
    }

    /// Renders the part after the first `known` messages, the last of which is an answer that ended with the sampled
    /// token `last`, up to the start of the next answer. It includes the rest of the old answer's frame, which the
    /// model did not sample. `None` when the template prints the known messages differently now that more follow, for
    /// instance without earlier thoughts: then no history can be kept.
    ///
    /// # Errors
    /// [`FormatError::Render`] when the template refuses the conversation.
    pub fn render_suffix(
        &self,
        messages: &[TemplateValue],
        context: &TemplateContext,
        known: usize,
        last: Option<u32>,
    ) -> Result<Option<String>, FormatError> {
        // Some templates print results only after their calls. They may drop the text beside the calls, or move it behind
        // the results. History has that text where it was sampled.
        let keeps_calls = |message: &TemplateValue| {
            self.tool_format.results_need_calls() && message.get_attr("tool_calls").is_ok_and(|calls| calls.is_true())
        };
        let mut marked = messages.to_vec();
        for message in marked[..known].iter_mut().filter(|message| keeps_calls(message)) {
            *message = with_field(message, "content", "".into(), &[]);
        }
        let answer = &marked[known - 1].clone();
        marked[known - 1] = if keeps_calls(answer) { with_marked_call(answer) } else { with_mark(answer) };
        let before = &marked[..known - 1];
        let Ok(all) = self.render_full(&marked, context, true) else {
            // The error is reported only if the template refuses the conversation itself: it may also have failed for
            // want of the calls that `with_mark` removed.
            return self.render_full(messages, context, true).map(|_| None);
        };
        // The known part is the answer's prompt and then the answer. A template may print an answer differently when no
        // message follows, so the answer is not compared with its print at the end.
        let Ok(prompt) = self.render_full(before, context, true) else { return Ok(None) };
        // An empty reasoning block at the prompt's end stands where the template prints an answer's reasoning later.
        // It stays in history if the template prints it again, or would print reasoning there.
        let stem = self.thought_tags.before_empty_thinking(&prompt);
        let rest = all.strip_prefix(&prompt);
        let has_no_reasoning = stem.is_some() && rest.is_some();
        let Some((output, frame)) = rest.or_else(|| all.strip_prefix(stem?)).and_then(|rest| rest.split_once(MARK))
        else {
            return Ok(None);
        };
        let dense = |text: &str| text.chars().filter(|c| !c.is_whitespace()).collect::<String>();
        let (output, text, thoughts) =
            (dense(output), dense(&field(answer, "content")), dense(&field(answer, "reasoning_content")));
        if !output.ends_with(&text) || !(has_no_reasoning || output.contains(&thoughts)) {
            return Ok(None);
        }
        let Some(frame) = (if keeps_calls(answer) { self.after_call(frame) } else { Some(frame) }) else {
            return Ok(None);
        };
        // Whichever end token was sampled takes the place of the template's, but results cannot do without their opening.
        let has_ended = last.is_some_and(|id| self.stop_ids.contains(&id));
        let after_end = |id: &u32| frame.trim_start().strip_prefix(&self.tokenizer.id_to_token(*id)?);
        let is_replaced = |id: &&u32| has_ended && (Some(**id) != self.result_opening() || Some(**id) == last);
        let rest = self.stop_ids.iter().filter(is_replaced).find_map(after_end);
        Ok(Some(rest.unwrap_or(frame).to_owned()))
    }

    /// The part of `text` after the call within whose arguments it begins.
    fn after_call<'a>(&self, text: &'a str) -> Option<&'a str> {
        if self.tool_format == ToolFormat::Gemma4 {
            return Some(text.split_once(gemma::CLOSE)?.1);
        }
        let stops = self.stop_ids.iter().filter_map(|id| text.find(&self.tokenizer.id_to_token(*id)?));
        Some(&text[stops.min()?..])
    }
}

fn field(message: &TemplateValue, name: &str) -> String {
    message.get_attr(name).ok().and_then(|v| v.as_str().map(str::to_owned)).unwrap_or_default()
}

/// `message` with another value for one field, and without the fields `removed`.
pub(super) fn with_field(message: &TemplateValue, name: &str, value: TemplateValue, removed: &[&str]) -> TemplateValue {
    let keys = message.try_iter().into_iter().flatten();
    let kept = keys.filter(|key| key.as_str().is_none_or(|key| key != name && !removed.contains(&key)));
    let kept = kept.map(|key| {
        let value = message.get_item(&key).unwrap_or_default();
        (key, value)
    });
    kept.chain([(name.into(), value)]).collect()
}

/// The answer with a mark after its text, and without calls, which would follow it.
fn with_mark(answer: &TemplateValue) -> TemplateValue {
    with_field(answer, "content", (field(answer, "content") + MARK).into(), &["tool_calls"])
}

/// The answer with a mark in place of its last call's arguments.
fn with_marked_call(answer: &TemplateValue) -> TemplateValue {
    let mut calls: Vec<_> =
        answer.get_attr("tool_calls").and_then(|calls| calls.try_iter()).into_iter().flatten().collect();
    if let Some(call) = calls.last_mut() {
        let arguments = TemplateValue::from_serialize(json!({ MARK: 0 }));
        let function = with_field(&call.get_attr("function").unwrap_or_default(), "arguments", arguments, &[]);
        *call = with_field(call, "function", function, &[]);
    }
    with_field(answer, "tool_calls", calls.into(), &[])
}
