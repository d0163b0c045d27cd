//! 4-bit weights: symmetric integers with one scale for 32 weights of a row.
//!
//! They are stored as compressed-tensors' `pack-quantized`, which vLLM reads. The same numbers are llama.cpp's Q4_0.

mod config;

use std::collections::BTreeMap;

use half::f16;

use crate::bf16::round_to_bf16;
use crate::tensor_files::{Dtype, is_float};
pub use config::{KEY, declare, estimate, is_declared, section, undeclare};

/// Weights that share a scale.
pub const GROUP: usize = 32;
/// Bytes of a group with its scale.
pub(crate) const GROUP_BYTES: usize = GROUP / 2 + 2;

/// The linear layers that are quantized. Small ones, such as the gates of linear attention, would save nothing.
const LAYERS: [&str; 12] = [
    "q_proj",
    "k_proj",
    "v_proj",
    "o_proj",
    "qkv_proj",
    "gate_proj",
    "up_proj",
    "down_proj",
    "gate_up_proj",
    "in_proj_qkv",
    "in_proj_z",
    "out_proj",
];

/// Whether a tensor is the matrix of such a layer in the decoder, and consists of whole groups.
pub(crate) fn suits(name: &str, shape: &[usize]) -> bool {
    let layer = name.strip_suffix(".weight").and_then(|module| module.rsplit('.').next());
    matches!(shape, [_, columns] if columns.is_multiple_of(GROUP))
        && layer.is_some_and(|layer| LAYERS.contains(&layer))
        && !is_beside_decoder(name)
}

/// Whether a tensor belongs to a tower for images or sound, or to layers for speculative decoding.
pub(crate) fn is_beside_decoder(name: &str) -> bool {
    ["vision", "visual", "audio", "mtp."].iter().any(|part| name.contains(part))
}

/// 32 weights. Each is `(code - 8) * scale`, and the first of two codes is the low half of their byte.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Group {
    pub(crate) scale: f32,
    pub(crate) codes: [u8; GROUP / 2],
}

impl Group {
    /// Rounds to nearest. The weight of the largest magnitude becomes -8, as in Q4_0, so a scale may be negative. It is
    /// exact in both bf16 and f16, and infinite for weights that f16 cannot reach.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the code is clamped to 0..=15")]
    pub(crate) fn quantize(weights: &[f32; GROUP]) -> Self {
        let (least, most) = weights.iter().fold((0f32, 0f32), |(least, most), w| (least.min(*w), most.max(*w)));
        let scale = f16::from_f32(round_to_bf16(if -least > most { least } else { most } / -8.0)).to_f32();
        let inverse = if scale == 0.0 { 0.0 } else { scale.recip() };
        let codes = weights.map(|weight| (weight * inverse + 8.5).clamp(0.0, 15.0) as u8);
        Self::of_codes(scale, |i| codes[i])
    }

    fn of_codes(scale: f32, code: impl Fn(usize) -> u8) -> Self {
        Self { scale, codes: std::array::from_fn(|i| code(2 * i) | code(2 * i + 1) << 4) }
    }

    fn code(&self, index: usize) -> u8 {
        self.codes[index / 2] >> (index % 2 * 4) & 15
    }

    pub(crate) fn weights(&self) -> [f32; GROUP] {
        std::array::from_fn(|i| (f32::from(self.code(i)) - 8.0) * self.scale)
    }

    /// A block of Q4_0 has its scale in f16, and then weights `i` and `i + 16` in each byte.
    pub(crate) fn from_q4_0([low, high, bytes @ ..]: &[u8; GROUP_BYTES]) -> Self {
        Self::of_codes(f16::from_le_bytes([*low, *high]).to_f32(), |i| bytes[i % 16] >> (i / 16 * 4) & 15)
    }

    pub(crate) fn to_q4_0(self) -> [u8; GROUP_BYTES] {
        let scale = f16::from_f32(self.scale).to_le_bytes();
        std::array::from_fn(|at| if at < 2 { scale[at] } else { self.code(at - 2) | self.code(at + 14) << 4 })
    }
}

/// Replaces the three tensors of each packed matrix by one under the matrix's own name, which `matrix` makes of that
/// name, its shape, its codes and its scales. Tensors that do not fit each other or the `group_sizes` stay.
pub(crate) fn join<T>(
    tensors: &mut BTreeMap<String, T>,
    group_sizes: &[usize],
    about: fn(&T) -> (Dtype, &[usize]),
    matrix: impl Fn(String, Vec<usize>, &T, &T) -> T,
) {
    let joined = |(name, codes): (&String, &T)| {
        let name = name.strip_suffix("_packed").filter(|name| !tensors.contains_key(&format!("{name}_zero_point")))?;
        let scales = tensors.get(&format!("{name}_scale"))?;
        let ((Dtype::I32, &[rows @ 1..=usize::MAX, words]), (dtype, &[scaled_rows, groups])) =
            (about(codes), about(scales))
        else {
            return None;
        };
        let fits = is_float(dtype) && rows == scaled_rows && group_sizes.iter().any(|size| groups * size == 8 * words);
        fits.then(|| (name.to_owned(), matrix(name.to_owned(), vec![rows, 8 * words], codes, scales)))
    };
    for (name, matrix) in tensors.iter().filter_map(joined).collect::<Vec<_>>() {
        for part in ["packed", "scale", "shape"] {
            tensors.remove(&format!("{name}_{part}"));
        }
        tensors.insert(name, matrix);
    }
}
