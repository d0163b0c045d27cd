//! Rendering of the new part of a conversation, as history keeps its ids.

use super::thinking::before_empty_thinking;
use super::tools::THINK_CLOSE;
use super::{ChatFormat, FormatError, TemplateContext, TemplateValue};

/// Text that is put after an answer's own text while a conversation is printed, to find the start of its frame.
pub(super) const MARK: &str = "starlingprobe";

impl ChatFormat {
    /// Whether these tokens contain the end of thoughts.
    pub(crate) fn has_thoughts(&self, ids: &[u32]) -> bool {
        let text = || ids.iter().flat_map(|id| self.token_bytes(*id).into_owned()).collect::<Vec<u8>>();
        self.thinks && String::from_utf8_lossy(&text()).contains(THINK_CLOSE)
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
        let (before, answer) = (&messages[..known - 1], &messages[known - 1]);
        let mut marked = messages.to_vec();
        marked[known - 1] = with_mark(answer);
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
        let stem = before_empty_thinking(&prompt);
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
        // Whichever end token was sampled takes the place of the template's.
        let has_ended = last.is_some_and(|id| self.stop_ids.contains(&id));
        let after_end = |id: &u32| frame.trim_start().strip_prefix(&self.tokenizer.id_to_token(*id)?);
        let rest = self.stop_ids.iter().filter(|_| has_ended).find_map(after_end);
        Ok(Some(rest.unwrap_or(frame).to_owned()))
    }
}

fn field(message: &TemplateValue, name: &str) -> String {
    message.get_attr(name).ok().and_then(|v| v.as_str().map(str::to_owned)).unwrap_or_default()
}

/// The answer with a mark after its text, and without calls, which would follow it.
fn with_mark(answer: &TemplateValue) -> TemplateValue {
    let keys = answer.try_iter().into_iter().flatten();
    let kept = keys.filter(|key| !matches!(key.as_str(), Some("content" | "tool_calls")));
    let kept = kept.map(|key| {
        let value = answer.get_item(&key).unwrap_or_default();
        (key, value)
    });
    kept.chain([("content".into(), TemplateValue::from(field(answer, "content") + MARK))]).collect()
}
