//! Images in the tree of tokens. Different images have equal token ids, so the first token of each is replaced there by
//! a key that no vocabulary has, at which the tree branches.

use crate::image::{ImageId, ImageSpan};
use std::borrow::Cow;

const FIRST_KEY: u32 = 1 << 31;

/// By key: the image, the number of its tokens, and the first of them.
#[derive(Clone, Debug, Default)]
pub(super) struct ImageKeys(Vec<(ImageId, u32, u32)>);

impl ImageKeys {
    /// `tokens`, which follow `start` others, with a key for each of `spans`.
    pub(super) fn insert<'a>(&mut self, tokens: &'a [u32], start: usize, spans: &[ImageSpan]) -> Cow<'a, [u32]> {
        let mut keyed = Cow::Borrowed(tokens);
        for span in spans {
            let first = &mut keyed.to_mut()[span.tokens().start - start];
            let entry = (span.image, span.len, *first);
            if !self.0.contains(&entry) {
                self.0.push(entry);
            }
            *first = (FIRST_KEY..).zip(&self.0).find(|(_, known)| **known == entry).map_or(*first, |(key, _)| key);
        }
        keyed
    }

    /// The token ids and the images of a path through the tree.
    pub(super) fn resolve(&self, mut path: Vec<u32>) -> (Vec<u32>, Vec<ImageSpan>) {
        let mut spans = Vec::new();
        if !self.0.is_empty() {
            for (offset, token) in (0..).zip(&mut path) {
                if let Some(&(image, len, first)) = token.checked_sub(FIRST_KEY).and_then(|at| self.0.get(at as usize))
                {
                    spans.push(ImageSpan { offset, len, image });
                    *token = first;
                }
            }
        }
        (path, spans)
    }
}
