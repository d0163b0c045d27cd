//! The images of a step. The frozen vision tower encodes each one once, and passes name its features by its hash.

use super::TorchTrainer;
use super::calls::{Call, Encoded};
use starling_compute::train::shared::SharedWork;
use starling_compute::{Sample, StepReport, TrainError};
use starling_protocol::image::{ImageId, ImageSpan, Images, PIXELS_MAX};
use starling_protocol::step::StepImages;
use std::collections::{BTreeMap, BTreeSet};

impl TorchTrainer {
    /// [`Self::step`] for samples with images. Those whose image is missing or unreadable, or has other tokens than the
    /// processor gives it, are left out. With `shared` it is the leader's side of a shared step.
    ///
    /// # Errors
    /// The same.
    pub fn step_with(
        &mut self,
        batch: &[Sample],
        images: &Images,
        shared: Option<&mut SharedWork>,
    ) -> Result<StepReport, TrainError> {
        let wanted: BTreeSet<ImageId> = batch.iter().flat_map(|sample| &sample.images).map(|span| span.image).collect();
        if wanted.is_empty() {
            return self.step_or_lead(batch, shared);
        }
        let (mut report, mut refused) =
            (StepImages { distinct: wanted.len() as u64, ..StepImages::default() }, BTreeMap::new());
        self.image_tokens.retain(|image, _| wanted.contains(image));
        for image in wanted.into_iter().filter(|image| !self.image_tokens.contains_key(image)).collect::<Vec<_>>() {
            match self.encode(image, images)? {
                Encoded::Tokens(tokens) => {
                    self.image_tokens.insert(image, tokens);
                    report.encoded += 1;
                }
                Encoded::Refused(why) => drop(refused.insert(image, why)),
            }
        }
        self.call::<()>(&Call::KeepImages { names: self.image_tokens.keys().map(|image| image.hash).collect() }, &[])?;
        let mut sound = Vec::new();
        for sample in batch {
            let differs = |span: &&ImageSpan| {
                self.image_tokens.get(&span.image).is_none_or(|own| sample.tokens.get(span.tokens()) != Some(own))
            };
            let Some(ImageSpan { image, .. }) = sample.images.iter().find(differs) else {
                sound.push(sample.clone());
                continue;
            };
            let why = refused.get(image).map_or("the processor expands it to other tokens", String::as_str);
            (report.left_out, report.cause) =
                (report.left_out + 1, Some(format!("image {}: {why}", image.hash.short())));
        }
        let step = self.step_or_lead(&sound, shared);
        Ok(StepReport { images: Some(report), ..step? })
    }

    fn encode(&mut self, id: ImageId, images: &Images) -> Result<Encoded, TrainError> {
        let Some(image) = images.get(&id) else { return Ok(Encoded::Refused("no holder has it".into())) };
        let call = Call::EncodeImage { name: id.hash, pixels_max: PIXELS_MAX };
        self.link.call(&call, image.bytes(), 3 * self.patience()).map_err(|e| self.link.give_up(e))
    }
}
