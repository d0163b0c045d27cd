//! The tokens that stand for an image. Only the model's own processor knows them, so an invited server is asked.

use super::generation::GenerationError;
use super::{Client, Inner};
use crate::permits::Permits;
use parking_lot::Mutex;
use starling_protocol::image::{Image, ImageId};
use starling_protocol::wire::{ScoringCall, ScoringReply};
use starling_protocol::{ModelName, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) const VISION_ENGINE: &str = "only vLLM does, which `starling engine install` installs";
/// At up to 16,384 tokens each, 64 MiB.
const KNOWN_MAX: usize = 1024;

/// What an image's tokens follow from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Geometry {
    Size([usize; 2]),
    Of(ImageId),
}

type Key = (ModelName, Geometry);

#[derive(Debug, Default)]
pub(super) struct Expansions {
    known: Mutex<BTreeMap<Key, Arc<[u32]>>>,
    asking: Permits<Key, 1>,
}

impl Client {
    /// The tokens that replace the placeholder of `image`. Requests and rollouts may name the image from now on, for as
    /// long as the caller keeps it.
    ///
    /// # Errors
    /// [`GenerationError`].
    pub async fn expand_image(&self, model: &ModelName, image: &Arc<Image>) -> Result<Arc<[u32]>, GenerationError> {
        let (inner, Expansions { known, asking }) = (&*self.0, &self.0.expansions);
        inner.core.rollouts().offer_image(image);
        let key = (model.clone(), image.upright_size().map_or(Geometry::Of(image.id()), Geometry::Size));
        let _only = asking.take(key.clone()).await;
        if let Some(tokens) = known.lock().get(&key) {
            return Ok(tokens.clone());
        }
        let read = |reply| match reply {
            ScoringReply::ImageTokens(tokens) if !tokens.is_empty() => Some(Arc::<[u32]>::from(tokens)),
            _ => None,
        };
        let _place = inner.scorers.places.acquire().await;
        let call = ScoringCall::ExpandImage { model: model.clone(), image: image.id() };
        let tokens = inner.ask_any_server(model, &call, read).await.map_err(|error| match error {
            GenerationError::Refused(reason) => GenerationError::Image(reason),
            other => other,
        })?;
        let mut known = known.lock();
        if known.len() == KNOWN_MAX {
            known.clear();
        }
        Ok(known.entry(key).or_insert(tokens).clone())
    }
}

impl Inner {
    pub(super) fn takes_images(&self, model: &ModelName, server: NodeId) -> bool {
        let takes =
            self.core.membership().of_record(server, |r| r.models.iter().any(|m| m.model == *model && m.takes_images));
        takes == Some(true)
    }
}
