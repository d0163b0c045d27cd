//! Images for vLLM, which expands their placeholders itself, and would expand the tokens of an expanded one again.

use serde::{Serialize, Serializer};
use starling_compute::PromptImages;
use starling_protocol::image::Image;

/// An image in a request. It always has the file, as one that has left vLLM's cache would end the engine.
#[derive(Debug)]
pub(super) struct ContentPart<'a>(pub(super) &'a Image);

impl Serialize for ContentPart<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let url = format!("data:{};base64,{}", self.0.media_type(), data_encoding::BASE64.encode(self.0.bytes()));
        // The `uuid` is the key in vLLM's caches.
        serializer.collect_map([("type", "image_url"), ("url", &url), ("uuid", &self.0.id().hash.to_string())])
    }
}

/// `tokens` with one placeholder for the span of each image.
pub(super) fn collapsed(tokens: &[u32], images: &PromptImages, placeholder: u32) -> Vec<u32> {
    let mut tokens = tokens.to_vec();
    for (span, _) in images.iter().rev() {
        tokens.splice(span.tokens(), [placeholder]);
    }
    tokens
}
