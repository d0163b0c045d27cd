//! Images in messages, and their form for chat templates.

use super::{Chat, Message, Role};
use crate::api::content::{TEXT_ONLY, no_text};
use crate::api::{ApiError, IgnoredFields};
use serde_json::{Value, json};
use starling_protocol::image::Image;
use std::sync::Arc;

/// An image part of a request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct SentImage {
    /// The bytes of its message's text that stand before it.
    pub(crate) at: usize,
    /// The part's path in the request, and its `type`.
    pub(crate) field: String,
    pub(crate) kind: &'static str,
    /// Whether the caller has asked for a resolution.
    pub(crate) has_detail: bool,
    pub(crate) file: Result<Arc<Image>, ApiError>,
}

impl Message<'_> {
    pub(crate) fn prepend(&mut self, text: &str) {
        self.text.to_mut().insert_str(0, text);
        self.images.iter_mut().for_each(|image| image.at += text.len());
    }

    /// Adds the content of `other` on a new line.
    pub(super) fn append(&mut self, mut other: Self) {
        other.prepend(&format!("{}\n", self.text));
        self.text = other.text;
        self.images.append(&mut other.images);
    }

    /// The content in the form of transformers' templates.
    pub(super) fn parts(&self) -> Vec<Value> {
        let text = |text: &str| (!text.is_empty()).then(|| json!({ "type": "text", "text": text }));
        let (mut parts, mut from) = (Vec::new(), 0);
        for image in &self.images {
            parts.extend(text(&self.text[std::mem::replace(&mut from, image.at)..image.at]));
            parts.push(json!({ "type": "image" }));
        }
        parts.extend(text(&self.text[from..]));
        parts
    }
}

impl Chat<'_> {
    pub(crate) fn images(&self) -> impl Iterator<Item = &SentImage> {
        self.messages.iter().flat_map(|message| &message.images)
    }

    /// For a model that cannot be given images: those of tools become notes, and a user's is refused.
    pub(crate) fn remove_images(
        &mut self,
        refusal: impl Fn(String) -> ApiError,
        ignored_fields: &mut IgnoredFields,
    ) -> Result<(), ApiError> {
        for message in &mut self.messages {
            let mut inserted = 0;
            for SentImage { at, field, kind, .. } in std::mem::take(&mut message.images) {
                if message.role != Role::Tool {
                    return Err(refusal(format!("{field}.type")));
                }
                ignored_fields.note(field, TEXT_ONLY);
                let note = no_text(kind);
                message.text.to_mut().insert_str(at + inserted, &note);
                inserted += note.len();
            }
        }
        Ok(())
    }

    /// Moves the images of tools into the user's next message, for templates that render only those.
    pub(super) fn move_images_of_results(&mut self) {
        let (mut moved, mut rest) = (Vec::new(), std::mem::take(&mut self.messages).into_iter().peekable());
        while let Some(mut message) = rest.next() {
            if message.role == Role::Tool {
                moved.extend(message.images.drain(..).map(|image| SentImage { at: 0, ..image }));
            }
            self.messages.push(message);
            if !moved.is_empty() && rest.peek().is_none_or(|next| next.role != Role::Tool) {
                let mut user =
                    rest.next_if(|next| next.role == Role::User).unwrap_or_else(|| Message::new(Role::User, ""));
                user.images.splice(..0, moved.drain(..));
                self.messages.push(user);
            }
        }
    }
}
