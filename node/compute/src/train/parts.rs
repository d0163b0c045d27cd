//! A batch, cut into the parts that the servers of a shared step compute, and a part's samples as they travel.

use super::batch::{episodes, used};
use super::checks::oldest_checked;
use crate::{CheckedTokens, Sample, TokenMask};
use serde::{Deserialize, Serialize};
use starling_protocol::shared_step::PartShape;
use starling_protocol::wire::CALL_LEN_BYTES_MAX;
use std::collections::{HashMap, HashSet};

/// With so many parts, servers finish within a few percent of each other.
const PARTS: usize = 64;
/// Smaller parts would make passes that use even a CPU badly.
const PART_TOKENS_MIN: usize = 256;
/// Episodes with a common prefix stay together until their part has so many times the usual size.
const SHARED_PREFIX_FACTOR: usize = 4;
/// The most bytes of a token in a message: its id, its mask's index and its staleness, a flag and three numbers.
const TOKEN_BYTES_MAX: usize = 3 * 5 + 1 + 3 * 4;
/// A forward pass alone takes this share of the time of a forward and a backward pass.
const FORWARD_COST: f64 = 0.3;

/// Whole episodes of a batch.
#[derive(Clone, Debug)]
pub struct Part {
    pub samples: Vec<Sample>,
    pub shape: PartShape,
}

/// The work of training on `samples`, as [`PartShape::cost`].
#[must_use]
pub fn cost_of(samples: &[Sample]) -> f64 {
    let passes = |sample: &Sample| 1.0 + FORWARD_COST * f64::from(oldest_checked(sample).min(2));
    samples.iter().map(|sample| used(&sample.loss_mask).max(1) as f64 * passes(sample)).sum()
}

/// Returns the episodes that stay with the leader, and the parts of the rest in the batch's order. Only the leader has
/// fetched the images, and samples that are only checked are too few to be worth sending.
#[must_use]
pub fn cut(batch: Vec<Sample>) -> (Vec<Sample>, Vec<Part>) {
    let tokens_of = |samples: &[Sample]| samples.iter().map(|sample| sample.tokens.len()).sum::<usize>();
    let largest = CALL_LEN_BYTES_MAX / TOKEN_BYTES_MAX / 2;
    let usual = (tokens_of(&batch) / PARTS).clamp(PART_TOKENS_MIN, largest / SHARED_PREFIX_FACTOR);
    let (mut own, mut parts) = (Vec::new(), Vec::<Vec<Sample>>::new());
    let (ranges, mut samples) = (episodes(&batch), batch.into_iter());
    for range in ranges {
        let mut episode: Vec<Sample> = samples.by_ref().take(range.len()).collect();
        let has_room = |part: &&mut Vec<Sample>| {
            let is_related = part.last().is_some_and(|last| has_long_common_prefix(last, &episode[0]));
            tokens_of(part) + tokens_of(&episode) / 2 < if is_related { SHARED_PREFIX_FACTOR * usual } else { usual }
        };
        if episode.iter().any(|sample| sample.is_check_only || !sample.images.is_empty()) {
            own.append(&mut episode);
        } else if let Some(part) = parts.last_mut().filter(has_room) {
            part.append(&mut episode);
        } else {
            parts.push(episode);
        }
    }
    (own, parts.into_iter().map(|samples| Part { shape: shape_of(&samples), samples }).collect())
}

/// Whether computing the two apart would repeat a quarter of the second.
fn has_long_common_prefix(first: &Sample, second: &Sample) -> bool {
    4 * first.tokens.iter().zip(&second.tokens).take_while(|(a, b)| a == b).count() >= second.tokens.len()
}

fn shape_of(samples: &[Sample]) -> PartShape {
    let masks: HashSet<&TokenMask> = samples.iter().flat_map(|sample| sample.masks.iter().flatten()).collect();
    let word_bytes = |word: &u32| if *word == 0 { 1 } else { 5 };
    let of_masks: usize = masks.iter().flat_map(|mask| mask.words()).map(word_bytes).sum();
    let of_sample = |sample: &Sample| 64 + TOKEN_BYTES_MAX * sample.tokens.len() + 64 * sample.checked.len();
    PartShape {
        cost: cost_of(samples),
        longest_tokens: samples.iter().map(|sample| used(&sample.loss_mask) as u64).max().unwrap_or_default(),
        former_versions: samples.iter().map(oldest_checked).max().unwrap_or_default(),
        is_local: 1024 + of_masks + samples.iter().map(of_sample).sum::<usize>() > CALL_LEN_BYTES_MAX,
    }
}

/// The samples of a part in a message, with each distinct mask once.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PackedSamples {
    masks: Vec<Vec<u32>>,
    samples: Vec<PackedSample>,
}

/// The fields of [`Sample`] that a trainer reads, without images.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct PackedSample {
    tokens: Vec<u32>,
    loss_mask: Vec<bool>,
    behaviour_logprobs: Vec<f32>,
    temperatures: Vec<f32>,
    advantage: f32,
    token_advantages: Vec<f32>,
    staleness: Vec<u32>,
    episode: Option<u64>,
    checked: Vec<CheckedTokens>,
    /// Indexes into [`PackedSamples::masks`].
    masks: Vec<Option<u32>>,
}

impl PackedSamples {
    #[must_use]
    pub fn of(samples: &[Sample]) -> Self {
        let mut masks = Vec::new();
        let mut indexes = HashMap::new();
        let mut index_of = |mask: TokenMask| {
            *indexes.entry(mask).or_insert_with_key(|mask| {
                masks.push(mask.words().to_vec());
                u32::try_from(masks.len() - 1).unwrap_or(u32::MAX)
            })
        };
        let pack = |sample: Sample| {
            // A new field of `Sample` must be decided on here.
            let Sample {
                tokens,
                loss_mask,
                behaviour_logprobs,
                temperatures,
                advantage,
                token_advantages,
                staleness,
                episode,
                checked,
                masks,
                images: _,
                is_check_only: _,
                constrained: _,
            } = sample;
            let masks = masks.into_iter().map(|mask| mask.map(&mut index_of)).collect();
            PackedSample {
                tokens,
                loss_mask,
                behaviour_logprobs,
                temperatures,
                advantage,
                token_advantages,
                staleness,
                episode,
                checked,
                masks,
            }
        };
        let samples = samples.iter().cloned().map(pack).collect();
        Self { masks, samples }
    }

    /// A mask that the message lacks allows no token, so the trainer refuses its sample.
    #[must_use]
    pub fn unpack(self) -> Vec<Sample> {
        let masks: Vec<TokenMask> = self.masks.iter().map(|words| TokenMask::new(words)).collect();
        let mask = |index: u32| masks.get(index as usize).cloned().unwrap_or_else(|| TokenMask::new(&[]));
        let unpack = |packed: PackedSample| Sample {
            tokens: packed.tokens,
            loss_mask: packed.loss_mask,
            behaviour_logprobs: packed.behaviour_logprobs,
            temperatures: packed.temperatures,
            advantage: packed.advantage,
            token_advantages: packed.token_advantages,
            staleness: packed.staleness,
            episode: packed.episode,
            checked: packed.checked,
            masks: packed.masks.into_iter().map(|index| index.map(mask)).collect(),
            ..Sample::default()
        };
        self.samples.into_iter().map(unpack).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_protocol::codec;

    fn sample(episode: u32, prefix: u32, len: u32) -> Sample {
        Sample {
            tokens: (0..len).map(|t| if t < prefix { episode / 8 } else { 1000 + episode }).collect(),
            loss_mask: (0..len).map(|t| t >= prefix.max(1)).collect(),
            episode: Some(episode.into()),
            ..Sample::default()
        }
    }

    #[test]
    fn parts_have_whole_episodes_in_order_and_keep_long_prefixes_together() {
        let batch = |prefix| (0..256).map(|timeline| sample(timeline / 2, prefix, 500)).collect::<Vec<_>>();
        for (prefix, count) in [(20, 64), (400, 16)] {
            let (own, parts) = cut(batch(prefix));
            assert_eq!((own.len(), parts.len()), (0, count));
            assert!(parts.iter().all(|part| part.samples.len() % 2 == 0 && !part.shape.is_local));
            assert_eq!(parts.into_iter().flat_map(|part| part.samples).collect::<Vec<_>>(), batch(prefix));
        }
    }

    #[test]
    fn a_part_travels_whole_unless_it_exceeds_a_call() {
        for (len, is_local) in [(100_000, false), (160_000, true)] {
            let worst = Sample {
                tokens: vec![u32::MAX; len],
                loss_mask: vec![true; len],
                behaviour_logprobs: vec![-1.0; len],
                temperatures: vec![0.7; len],
                token_advantages: vec![2.0; len],
                staleness: vec![u32::MAX; len],
                masks: (0..100).cycle().take(len).map(|word| Some(TokenMask::new(&[word; 10]))).collect(),
                ..Sample::default()
            };
            let Part { samples, shape } = cut(vec![worst]).1.remove(0);
            assert_eq!(shape.is_local, is_local);
            if !is_local {
                let bytes = codec::encode(&PackedSamples::of(&samples));
                assert_eq!(
                    codec::decode::<PackedSamples>("part", &bytes, CALL_LEN_BYTES_MAX).unwrap().unpack(),
                    samples
                );
            }
        }
    }
}
