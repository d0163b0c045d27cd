//! The images of a call, and the tokens that replace their placeholders in its prompt.

use crate::api::images::refusal;
use crate::api::{ApiError, IgnoredFields};
use crate::backend::{Backend, BackendError};
use crate::request::Chat;
use starling_protocol::ModelName;
use starling_protocol::image::{self, EPISODE_IMAGES_LEN_BYTES_MAX, Image, ImageSpan, Images, PROMPT_IMAGES_MAX};
use starling_protocol::timeline::CallPlan;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Servers can fetch the images for as long as this value lives.
#[derive(Debug, Default)]
pub(crate) struct Expansions {
    placeholder: u32,
    /// In the order of the conversation.
    images: Vec<(Arc<Image>, Arc<[u32]>)>,
}

impl Expansions {
    pub(crate) async fn of(
        backend: &dyn Backend,
        (model, placeholder): (&ModelName, u32),
        chat: &Chat<'_>,
        ignored_fields: &mut IgnoredFields,
    ) -> Result<Self, ApiError> {
        if let Some(sent) = chat.images().nth(PROMPT_IMAGES_MAX) {
            let count = chat.images().count();
            return Err(refusal(
                &sent.field,
                format!("expected at most {PROMPT_IMAGES_MAX} images in a prompt, got {count}"),
            ));
        }
        if let Some(sent) = chat.images().find(|sent| sent.has_detail) {
            ignored_fields.note(&sent.field, "`detail` has no effect, as the model's processor sets the resolution");
        }
        let mut images = Vec::new();
        for sent in chat.images().collect::<Vec<_>>() {
            let image = sent.file.clone()?;
            let tokens = backend.expand_image(model, &image).await.map_err(|error| match error {
                BackendError::Image(why) => refusal(&sent.field, why),
                other => other.into(),
            })?;
            images.push((image, tokens));
        }
        Ok(Self { placeholder, images })
    }

    /// Whether the model has sampled the placeholder in this history, which an engine would take for the next image.
    pub(crate) fn conflict_with(&self, plan: &CallPlan) -> bool {
        let count = |tokens: &[u32]| tokens.iter().filter(|token| **token == self.placeholder).count();
        let history = &plan.history_tokens;
        self.images.len() > plan.images.len()
            && count(history) > plan.images.iter().map(|span| count(&history[span.tokens()])).sum()
    }

    /// Expands the placeholders among `new` ids, which follow `start` others with the images in `spans`, and adds their spans.
    pub(crate) fn apply(&self, new: Vec<u32>, start: usize, spans: &mut Vec<ImageSpan>) -> Result<Vec<u32>, ApiError> {
        let images = self.images.get(spans.len()..).unwrap_or_default();
        if images.is_empty() {
            return Ok(new);
        }
        let texts: Vec<_> = new.split(|id| *id == self.placeholder).collect();
        let (expected, got) = (images.len(), texts.len() - 1);
        if got != expected {
            return Err(refusal(
                "messages",
                format!("expected the chat template to render {expected} images, got {got}"),
            ));
        }
        let mut ids = texts[0].to_vec();
        for ((image, tokens), text) in images.iter().zip(&texts[1..]) {
            spans.push(ImageSpan::new(start + ids.len()..start + ids.len() + tokens.len(), image.id()));
            ids.extend(tokens.iter().chain(*text));
        }
        Ok(ids)
    }

    /// Adds the images to those that an episode keeps until its end.
    pub(crate) fn keep_in(&self, of_episode: &mut Images) -> Result<(), ApiError> {
        let own: Images = self.images.iter().map(|(image, _)| (image.id(), image.clone())).collect();
        let got = image::total_len_bytes(own.keys().chain(of_episode.keys()).collect::<BTreeSet<_>>());
        if got > EPISODE_IMAGES_LEN_BYTES_MAX {
            let most = EPISODE_IMAGES_LEN_BYTES_MAX >> 20;
            return Err(refusal(
                "messages",
                format!("expected at most {most} MiB of images in an episode, got {got} bytes"),
            ));
        }
        of_episode.extend(own);
        Ok(())
    }
}
