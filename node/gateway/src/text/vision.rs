//! The placeholder that a vision-language model's template writes for an image.

use super::suffix::{MARK, with_field};
use super::{ChatFormat, FormatError, TemplateContext, TemplateValue};
use serde::Serialize;
use serde_json::{Value, json};
use std::borrow::Cow;

/// Two noncharacters, at which a text is cut before it is tokenized. They keep a placeholder in a message from being one.
const BREAK: &str = "\u{fdd0}\u{fdd1}";

#[derive(Debug)]
pub(super) struct Vision {
    token: u32,
    placeholder: String,
    /// Whether the template renders a content only if it is a list.
    needs_parts: bool,
    drops_images_of_results: bool,
}

impl ChatFormat {
    /// How the template treats images, if the model has this placeholder for them and the template writes it.
    pub(super) fn probe_vision(&self, token: u32) -> Option<Vision> {
        let placeholder = self.tokenizer.id_to_token(token)?;
        let writes = |text: &str, messages: &[&Value]| {
            let messages: Vec<_> = messages.iter().map(TemplateValue::from_serialize).collect();
            self.render_full(&messages, &TemplateContext::default(), true)
                .is_ok_and(|all| all.matches(text).count() == 1)
        };
        let (image, asked) = (json!([{ "type": "image" }]), json!({ "role": "user", "content": MARK }));
        let call = json!({ "type": "function", "id": "call00000", "function": { "name": "f", "arguments": {} } });
        let calls = json!({ "role": "assistant", "content": "", "tool_calls": [call] });
        let result = json!({ "role": "tool", "tool_call_id": "call00000", "content": image });
        let (needs_parts, drops_images_of_results) =
            (!writes(MARK, &[&asked]), !writes(&placeholder, &[&asked, &calls, &result]));
        let takes_images = writes(&placeholder, &[&json!({ "role": "user", "content": image })]);
        takes_images.then_some(Vision { token, placeholder, needs_parts, drops_images_of_results })
    }

    /// The placeholder of an image, if the model takes images.
    #[must_use]
    pub fn image_token(&self) -> Option<u32> {
        self.vision.as_ref().map(|vision| vision.token)
    }

    pub(crate) fn drops_images_of_results(&self) -> bool {
        self.vision.as_ref().is_some_and(|vision| vision.drops_images_of_results)
    }

    /// A caller's value for the template, in which the placeholder is plain text.
    pub(crate) fn template_value(&self, value: impl Serialize) -> TemplateValue {
        let broken = self.vision.as_ref().and_then(|Vision { placeholder, .. }| {
            let json = serde_json::to_string(&value).ok().filter(|json| json.contains(placeholder))?;
            let (first, rest) = placeholder.split_at(placeholder.ceil_char_boundary(1));
            serde_json::from_str::<Value>(&json.replace(placeholder, &[first, BREAK, rest].concat())).ok()
        });
        broken.map_or_else(|| TemplateValue::from_serialize(value), TemplateValue::from_serialize)
    }

    /// The ids of a text that has a break.
    pub(super) fn encode_broken(&self, text: &str) -> Option<Result<Vec<u32>, FormatError>> {
        let pieces = (self.vision.is_some() && text.contains(BREAK)).then(|| text.split(BREAK))?;
        Some(pieces.map(|piece| self.encode_whole(piece)).collect::<Result<Vec<_>, _>>().map(|ids| ids.concat()))
    }

    /// The messages with each text as a list of one part, if the template needs that.
    pub(super) fn with_parts<'a>(&self, messages: &'a [TemplateValue]) -> Cow<'a, [TemplateValue]> {
        let listed = |message: &TemplateValue| match message.get_attr("content").unwrap_or_default().as_str() {
            Some(text) => with_field(
                message,
                "content",
                TemplateValue::from_serialize([json!({ "type": "text", "text": text })]),
                &[],
            ),
            None => message.clone(),
        };
        match &self.vision {
            Some(Vision { needs_parts: true, .. }) => messages.iter().map(listed).collect(),
            _ => messages.into(),
        }
    }
}
