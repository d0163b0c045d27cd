//! Marks a sampled token with its model, in the low bits of its log-probability, which reach the trainer unchanged.

use starling_compute::Sample;
use starling_protocol::{Hash, ModelName};

/// Tells a marked number from one that a liar or a check has put in its place.
const MARKED: u32 = 0x5a00;

#[derive(Clone, Copy, Debug)]
pub(super) struct Watermark(u32);

impl Watermark {
    pub(super) fn of(model: &ModelName) -> Self {
        let trained = model.as_str().trim_end_matches(super::setup::SERVED_SUFFIX);
        Self(MARKED | u32::from(Hash::of(trained.as_bytes()).0[0]))
    }

    pub(super) fn put_on(self, logprob: f32) -> f32 {
        f32::from_bits(logprob.to_bits() & !0xffff | self.0)
    }

    /// The number of the trained tokens that have the mark of another model.
    pub(super) fn foreign_in(self, samples: &[Sample]) -> usize {
        let marks = samples.iter().flat_map(|it| it.trained().map(|t| it.behaviour_logprobs[t].to_bits() & 0xffff));
        marks.filter(|mark| mark & 0xff00 == MARKED && *mark != self.0).count()
    }
}
