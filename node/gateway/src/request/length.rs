//! Refuses a conversation that cannot fit before its template is rendered, which copies the text a dozen times.

use super::{Chat, INTRODUCED, Role};
use crate::text::{ChatFormat, FormatError};
use std::borrow::Cow;

/// Up to this length rendering is cheap, and only the rendered text is judged.
const CHEAP_LEN_BYTES: usize = 1 << 20;

impl Chat<'_> {
    /// Counts only what templates print: they may drop reasoning, and the white space around a text.
    pub(crate) fn check_len(&self, format: &ChatFormat, tokens_max: usize) -> Result<(), FormatError> {
        let tools = self.tools.iter().filter(|tool| tool.get(INTRODUCED).is_none());
        let mut texts: Vec<Cow<'_, str>> = tools.map(|tool| tool["function"].to_string().into()).collect();
        let prints_system = format.tool_support(!texts.is_empty()).system;
        for message in self.messages.iter().filter(|message| prints_system || message.role != Role::System) {
            let mut text = &*message.text;
            while let Some((_, answer)) = format.thought_tags().split(text).filter(|_| message.role == Role::Assistant)
            {
                text = answer;
            }
            texts.push(text.trim().into());
            texts.extend(message.calls.iter().map(|call| call.arguments.to_string().into()));
        }
        if texts.iter().map(|text| text.len()).sum::<usize>() <= CHEAP_LEN_BYTES {
            return Ok(());
        }
        format.check_len(&texts, tokens_max)
    }
}
