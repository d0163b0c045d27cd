//! A message's content: a text, a list of parts, or nothing.

use super::fields::{LEAVE_IT_OUT, Object, is_empty, objects};
use super::images::ImagePart;
use super::{ApiError, IgnoredFields};
use crate::request::{Message, Role};
use serde::de::{Deserializer, SeqAccess, Visitor};
use serde::{Deserialize, de};
use serde_json::{Value, json};
use std::borrow::Cow;
use std::fmt;

#[derive(Debug, PartialEq)]
pub(crate) enum Content<'a> {
    Text(Cow<'a, str>),
    Parts(Vec<Part>),
}

#[derive(Debug, PartialEq, Deserialize)]
pub(crate) struct Part {
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) text: Option<String>,
    image_url: Option<Value>,
}

impl<'de: 'a, 'a> Deserialize<'de> for Content<'a> {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        struct Either;
        impl<'de> Visitor<'de> for Either {
            type Value = Content<'de>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a text or a list of text parts")
            }
            fn visit_borrowed_str<E: de::Error>(self, s: &'de str) -> Result<Self::Value, E> {
                Ok(Content::Text(Cow::Borrowed(s)))
            }
            fn visit_str<E: de::Error>(self, s: &str) -> Result<Self::Value, E> {
                Ok(Content::Text(Cow::Owned(s.to_owned())))
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Self::Value, A::Error> {
                let mut parts = Vec::new();
                while let Some(part) = seq.next_element()? {
                    parts.push(part);
                }
                Ok(Content::Parts(parts))
            }
        }
        d.deserialize_any(Either)
    }
}

/// The text that the model reads instead of a non-text part in a tool's result. The caller cannot know in advance what
/// a tool returns, so a refusal would end the conversation for good.
pub(crate) fn no_text(kind: &str) -> String {
    format!("[{kind}: left out, since you can read text only]")
}

/// Reason in the warning about such a part.
pub(crate) const TEXT_ONLY: &str = "the model reads text only, and is told that something was left out";

/// A message of chat completions with these parts, `at` being the place of their list.
pub(crate) fn join_parts(
    role: Role,
    parts: Vec<Part>,
    at: &str,
    ignored_fields: &mut IgnoredFields,
) -> Result<Message<'static>, ApiError> {
    let mut message = Message::new(role, "");
    for (j, Part { kind, text, image_url }) in parts.into_iter().enumerate() {
        match text {
            Some(text) if kind == "text" => message.text.to_mut().push_str(&text),
            None if kind == "text" => return Err(ApiError::invalid(format!("{at}[{j}].text"), "a text")),
            _ => {
                let part = Object::new(format!("{at}[{j}]"), json!({ "image_url": image_url }))?;
                add_other(&mut message, &kind, part, ImagePart::Chat, ignored_fields)?;
            }
        }
    }
    Ok(message)
}

/// A message of the other APIs, whose content is a text, or a list of parts of the types `text` and `image`.
pub(crate) fn message(
    role: Role,
    path: &str,
    content: Value,
    (text, image): (&str, ImagePart),
    ignored_fields: &mut IgnoredFields,
) -> Result<Message<'static>, ApiError> {
    if !content.is_array() || !matches!(role, Role::User | Role::Tool) {
        return Ok(Message::new(role, text_or_parts(path, content, text)?));
    }
    let mut message = Message::new(role, "");
    for mut part in objects(path, content)? {
        match part.need_text("type")? {
            kind if kind == text => message.text.to_mut().push_str(&text_of(part)?),
            kind => add_other(&mut message, &kind, part, image, ignored_fields)?,
        }
    }
    Ok(message)
}

/// Adds a part that is no text.
fn add_other(
    message: &mut Message<'_>,
    kind: &str,
    part: Object,
    image: ImagePart,
    ignored_fields: &mut IgnoredFields,
) -> Result<(), ApiError> {
    match message.role {
        Role::User | Role::Tool if kind == image.name() => message.images.push(image.read(message.text.len(), part)),
        Role::Tool => {
            ignored_fields.note(part.path(), TEXT_ONLY);
            message.text.to_mut().push_str(&no_text(kind));
        }
        _ => {
            let why = format!("only text parts are, and {} parts of users and tools; this is {kind:?}", image.name());
            return Err(ApiError::unsupported(part.at("type"), &why));
        }
    }
    Ok(())
}

/// A text, or the joined texts of a list of parts whose `type` is `expected`.
pub(crate) fn text_or_parts(path: &str, value: Value, expected: &str) -> Result<String, ApiError> {
    let text = |mut part: Object| match part.need_text("type")? {
        kind if kind == expected => text_of(part),
        kind => Err(ApiError::unsupported(
            part.at("type"),
            &format!("only parts of type {expected} are, and this is {kind:?}"),
        )),
    };
    match value {
        Value::String(text) => Ok(text),
        Value::Array(_) => objects(path, value)?.into_iter().map(text).collect(),
        _ => Err(ApiError::invalid(path.to_owned(), "a text or a list of text parts")),
    }
}

fn text_of(mut part: Object) -> Result<String, ApiError> {
    let text = part.need_text("text")?;
    // Providers put these beside the text of an answer; some are marks for their caches.
    part.refuse("annotations", is_empty, LEAVE_IT_OUT)?;
    part.refuse("citations", is_empty, LEAVE_IT_OUT)?;
    part.ignore(&["logprobs", "cache_control", "prompt_cache_breakpoint"]);
    part.finish().map(|()| text)
}
