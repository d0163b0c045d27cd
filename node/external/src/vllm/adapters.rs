//! Adapters on their way to vLLM: checked against their base, and written as PEFT's files.

use super::SamplerError;
use crate::{ModelDir, Probe};
use safetensors::tensor::{Dtype, SafeTensors, TensorView};
use serde_json::json;
use starling_checkpoint::CheckpointError;
use starling_checkpoint::lora::{self, PeftAdapter};
use starling_checkpoint::tensor_files::TensorFiles;
use std::collections::{BTreeMap, BTreeSet};

/// Larger values of an adapter may overflow. A NaN that one model computes in vLLM reaches the requests of others.
const VALUE_MAX: f32 = 1e4;

/// The shapes of a model's tensors by name.
pub(super) type Shapes = BTreeMap<String, Vec<usize>>;

pub(super) fn shapes(model: &ModelDir) -> Result<Shapes, SamplerError> {
    Ok(TensorFiles::open(model.weights())?.iter().map(|tensor| (tensor.name.clone(), tensor.shape.clone())).collect())
}

/// The short names of a model's linear layers, without experts, their routers, embeddings and the output layer. The names
/// are a peer's and become arguments, so only plain words are returned.
pub(super) fn layers_beside_experts(shapes: &Shapes) -> BTreeSet<&str> {
    let is_other = |part: &str| {
        ["experts", "gate", "router", "shared_expert_gate", "lm_head"].contains(&part) || part.contains("embed")
    };
    let matrices = shapes.iter().filter(|(name, shape)| shape.len() == 2 && !name.split('.').any(is_other));
    let names = matrices.filter_map(|(name, _)| name.strip_suffix(".weight")?.rsplit('.').next());
    names.filter(|name| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')).collect()
}

/// The linear layers that have an adapter, each with its outputs and inputs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Layout(BTreeMap<String, [usize; 2]>);

#[derive(Debug)]
pub(super) struct Adapters {
    pub(super) files: PeftAdapter,
    pub(super) layout: Layout,
    pub(super) rank: u32,
    pub(super) probe: Option<Probe>,
}

fn factor_name(layer: &str, factor: char) -> String {
    format!("base_model.model.{layer}.lora_{factor}.weight")
}

impl Adapters {
    /// Reads published adapters. Each must have both factors, which must fit a matrix of the base.
    pub(super) fn read(published: &[u8], base: &Shapes) -> Result<Self, SamplerError> {
        let files = lora::peft_adapter(published, super::launch::BASE_MODEL)?;
        let files = files.ok_or_else(|| SamplerError::refused("adapters", "a description of adapters", "none"))?;
        let (_, header) = SafeTensors::read_metadata(published).map_err(CheckpointError::from)?;
        let factors: BTreeMap<_, _> = header.tensors().into_iter().map(|(name, info)| (name, &info.shape)).collect();
        let (mut layout, mut rank) = (Layout::default(), None);
        for name in factors.keys() {
            let layer = name
                .strip_prefix("base_model.model.")
                .and_then(|rest| rest.strip_suffix(".lora_A.weight").or_else(|| rest.strip_suffix(".lora_B.weight")));
            let matrix = layer.and_then(|layer| Some((layer, base.get(&format!("{layer}.weight"))?.as_slice())));
            let Some((layer, &[outputs, inputs])) = matrix else {
                return Err(SamplerError::refused(name, "the adapter of a matrix of the model", "no such matrix"));
            };
            let (a, b) = (factor_name(layer, 'A'), factor_name(layer, 'B'));
            let rank =
                *rank.get_or_insert_with(|| factors.get(&a).and_then(|a| a.first().copied()).unwrap_or(1).max(1));
            for (name, expected) in [(a, [rank, inputs]), (b, [outputs, rank])] {
                let got = factors.get(&name);
                if got.is_none_or(|got| **got != expected) {
                    let got = got.map_or_else(|| "none".into(), |shape| format!("{shape:?}"));
                    return Err(SamplerError::refused(name, format_args!("a matrix {expected:?}"), got));
                }
            }
            layout.0.insert(layer.to_owned(), [outputs, inputs]);
        }
        let rank = rank.and_then(|rank| u32::try_from(rank).ok());
        let rank = rank.ok_or_else(|| SamplerError::refused("adapters", "at least one adapter", "none"))?;
        check_values(published)?;
        Ok(Self { files, layout, rank, probe: Probe::of_file(published) })
    }
}

/// Infinity and NaN become numbers above all that f16 has.
fn magnitude_of_f16(bytes: [u8; 2]) -> f32 {
    f32::from_bits(u32::from(u16::from_le_bytes(bytes) & 0x7fff) << 13) * 2_f32.powi(127 - 15)
}

fn check_values(published: &[u8]) -> Result<(), SamplerError> {
    let is_wrong = |value: &f32| value.is_nan() || value.abs() > VALUE_MAX;
    for (name, factor) in SafeTensors::deserialize(published).map_err(CheckpointError::from)?.iter() {
        let bytes = factor.data();
        let wrong = match factor.dtype() {
            Dtype::F32 => bytes.as_chunks().0.iter().map(|value| f32::from_le_bytes(*value)).find(is_wrong),
            Dtype::BF16 => {
                bytes.as_chunks().0.iter().map(|&[low, high]| f32::from_le_bytes([0, 0, low, high])).find(is_wrong)
            }
            Dtype::F16 => bytes.as_chunks().0.iter().map(|value| magnitude_of_f16(*value)).find(is_wrong),
            other => return Err(SamplerError::refused(name, "F32, BF16 or F16", format_args!("{other:?}"))),
        };
        if let Some(value) = wrong {
            return Err(SamplerError::refused(name, format_args!("values within ±{VALUE_MAX}"), value));
        }
    }
    Ok(())
}

/// A layer's name without its numbers, such as `model.layers.*.mlp.up_proj`.
fn kind(layer: &str) -> String {
    let parts = layer.split('.').map(|part| if part.parse::<u32>().is_ok() { "*" } else { part });
    parts.collect::<Vec<_>>().join(".")
}

impl Layout {
    pub(super) fn kinds(&self) -> BTreeSet<String> {
        self.0.keys().map(|layer| kind(layer)).collect()
    }

    /// Adapters of rank 1 on all these layers. Those of the kind `strong` add several times their input's size to the
    /// output, and the others nothing.
    pub(super) fn trial(&self, strong: Option<&str>) -> Result<PeftAdapter, SamplerError> {
        // Random signs by a linear congruential generator (Knuth's constants).
        let mut state = 1u64;
        let mut signs = |count: usize, size: f32| -> Vec<u8> {
            let values = (0..count).map(|_| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                if state >> 63 == 0 { size } else { -size }
            });
            values.flat_map(f32::to_le_bytes).collect()
        };
        let mut factors = Vec::new();
        for (layer, &[outputs, inputs]) in &self.0 {
            let size = if strong == Some(&kind(layer)) { 4.0 } else { 0.0 };
            factors.push((factor_name(layer, 'A'), vec![1, inputs], signs(inputs, (inputs as f32).sqrt().recip())));
            factors.push((factor_name(layer, 'B'), vec![outputs, 1], signs(outputs, size)));
        }
        let views =
            factors.iter().map(|(name, shape, bytes)| Ok((name, TensorView::new(Dtype::F32, shape.clone(), bytes)?)));
        let weights = views.collect::<Result<Vec<_>, _>>().and_then(|views| safetensors::serialize(views, None));
        let targets: BTreeSet<_> = self.0.keys().filter_map(|layer| layer.rsplit('.').next()).collect();
        let config = json!({ "peft_type": "LORA", "r": 1, "lora_alpha": 1, "target_modules": targets }).to_string();
        Ok(PeftAdapter { config, weights: weights.map_err(CheckpointError::from)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nan_and_huge_values_are_refused_in_each_precision() {
        // The bits of -2, of a value above the limit, and of NaN.
        for (dtype, values) in [
            (Dtype::F32, [0xc000_0000_u32, 0xc700_0000, 0x7fc0_0000]),
            (Dtype::BF16, [0xc000, 0xc700, 0x7fc0]),
            (Dtype::F16, [0xc000, 0xf800, 0x7e00]),
        ] {
            let is_taken = values.map(u32::to_le_bytes).map(|bytes| {
                let factor = TensorView::new(dtype, vec![1], &bytes[..dtype.bitsize() / 8]).unwrap();
                check_values(&safetensors::serialize([("factor", factor)], None).unwrap()).is_ok()
            });
            assert_eq!(is_taken, [true, false, false], "{dtype:?}");
        }
    }

    #[test]
    fn no_expert_and_no_flag_is_a_target() {
        let layers =
            ["self_attn.q_proj", "mlp.shared_expert.up_proj", "mlp.experts.0.w1", "mlp.gate", "--trust-remote-code"];
        let shapes = layers.map(|layer| (format!("model.layers.0.{layer}.weight"), vec![2, 2])).into();
        assert_eq!(layers_beside_experts(&shapes), ["q_proj", "up_proj"].into());
    }
}
