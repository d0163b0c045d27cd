//! The image parts of the three APIs. No URL is fetched, as that would give sandboxed agents a network.

use super::ApiError;
use super::fields::Object;
use crate::request::SentImage;
use parking_lot::Mutex;
use serde_json::Value;
use starling_protocol::image::{Image, ImageId};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// Agents send all their screenshots again with each turn, and the episodes of a group send the same ones.
static IN_MEMORY: Mutex<BTreeMap<ImageId, Weak<Image>>> = Mutex::new(BTreeMap::new());

/// The `type` of an image part in each API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ImagePart {
    Chat,
    Responses,
    Anthropic,
}

impl ImagePart {
    pub(crate) const ALL: [Self; 3] = [Self::Chat, Self::Responses, Self::Anthropic];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Chat => "image_url",
            Self::Responses => "input_image",
            Self::Anthropic => "image",
        }
    }

    /// Reads a part that stands behind `at` bytes of its message's text. An error counts only if the model takes images.
    pub(crate) fn read(self, at: usize, part: Object) -> SentImage {
        let (field, mut has_detail) = (part.path().to_owned(), false);
        let file = self.base64(part, &mut has_detail).and_then(|text| decode(&field, &text));
        SentImage { at, field, kind: self.name(), has_detail, file }
    }

    fn base64(self, mut part: Object, has_detail: &mut bool) -> Result<String, ApiError> {
        let (field, expected) = (part.path().to_owned(), "expected the image itself in base64");
        let not_inline =
            |got: &str| refusal(&field, format!("{expected}, got {got}, which this server does not fetch"));
        let url = match self {
            Self::Anthropic => {
                let mut source = Object::new(part.at("source"), part.need("source")?)?;
                return match source.need_text("type")?.as_str() {
                    "base64" => source.need_text("data"),
                    "url" => Err(not_inline("a URL")),
                    _ => Err(not_inline("another kind of source")),
                };
            }
            Self::Responses if part.take("file_id").is_some() => return Err(not_inline("a file's id")),
            Self::Responses => part.need_text("image_url")?,
            Self::Chat => match part.need("image_url")? {
                Value::String(url) => url,
                object => {
                    part = Object::new(part.at("image_url"), object)?;
                    part.need_text("url")?
                }
            },
        };
        *has_detail = part.take("detail").is_some_and(|detail| detail != "auto");
        match url.split_once(";base64,") {
            _ if !url.starts_with("data:") => Err(not_inline("a URL")),
            Some((_, text)) => Ok(text.to_owned()),
            None => Err(refusal(&field, format!("{expected}, got a data URL without `;base64,`"))),
        }
    }
}

pub(crate) fn refusal(field: &str, why: impl std::fmt::Display) -> ApiError {
    ApiError::field("invalid_image", field.to_owned(), format!("`{field}`: {why}"))
}

pub(crate) fn decode(field: &str, text: &str) -> Result<Arc<Image>, ApiError> {
    // The `base64` program breaks lines, and some encoders leave the padding out.
    let digits: String = text.trim_end().trim_end_matches('=').lines().collect();
    let bytes = data_encoding::BASE64_NOPAD.decode(digits.as_bytes());
    let bytes = bytes.map_err(|error| refusal(field, format!("expected base64, got a text with {error}")))?;
    let image = Arc::new(Image::new(bytes).map_err(|error| refusal(field, error))?);
    let mut known = IN_MEMORY.lock();
    Ok(known.get(&image.id()).and_then(Weak::upgrade).unwrap_or_else(|| {
        known.retain(|_, image| image.strong_count() > 0);
        known.insert(image.id(), Arc::downgrade(&image));
        image
    }))
}
