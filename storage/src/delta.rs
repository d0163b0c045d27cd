//! The patches of [`DeltaManifest`](starling_protocol::manifest::DeltaManifest): new weights as the difference to old
//! ones, or as adapters on them. The first byte tells which.
//!
//! A difference is lossless, and compressed by zstd:
//!
//! - Where few weights change, as with bf16, it has their places and differences (`sparse.rs`).
//! - Else it is the XOR of both. After an optimizer step most bits of a float keep their value, first of all sign and
//!   exponent, so the XOR is largely zero there. The bytes are laid out by their place in the float (all first bytes,
//!   then all second ones and so on), which puts the zeros side by side.

use crate::sparse;
use starling_protocol::Hash;
use starling_protocol::manifest::{Manifest, ManifestError};

/// Bytes of one float.
const LANES: usize = 4;
/// A fast level, on noise-like input no worse than higher ones.
const LEVEL: i32 = 1;
/// First byte of a patch that brings adapters; that of a zstd frame, as the XOR is, is 0x28.
const ADAPTERS: u8 = b'A';
/// First byte of a patch with the places and differences of changed weights.
const CHANGES: u8 = b'C';
/// Such a patch is made if at most one weight in so many changes.
const CHANGES_PER_WEIGHT_MAX: usize = 8;
/// Adapters are packed as bf16.
const ADAPTER_LANES: usize = 2;
/// Most that adapters are longer than their patch: fresh ones, half of them zeros, are three times as long.
const ADAPTERS_PER_PATCH_BYTE: u64 = 64;

/// A delta does not lead to the weights. Nothing was stored; fetch the full chunks instead.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeltaError {
    /// The base is not the one that the delta was made against.
    #[error("delta: its base has hash {expected}, got bytes with hash {got}")]
    WrongBase {
        /// Hash of the base that the delta was made against.
        expected: Hash,
        /// Hash of the base that was given.
        got: Hash,
    },
    /// The patch is no zstd stream of the length that it must have.
    #[error("delta: the patch does not unpack to {expected} bytes: {reason}")]
    BadPatch {
        /// Length of the new weights.
        expected: u64,
        /// The decoder's error, or the length that came.
        reason: String,
    },
    /// The result is not what the manifest describes: the sender's fault.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// The delta could not be made.
    #[error("delta: zstd: {0}")]
    Compress(&'static str),
}

/// The patch that leads from `base` to `new`. The lengths may differ.
///
/// # Errors
/// [`DeltaError::Compress`], which only a lack of memory brings about.
pub fn encode(base: &[u8], new: &[u8]) -> Result<Vec<u8>, DeltaError> {
    let weights = new.len() / 2;
    let alike = base.len() == new.len() && new.len().is_multiple_of(2);
    if alike && sparse::changed(base, new) <= weights / CHANGES_PER_WEIGHT_MAX {
        return compress(vec![CHANGES], &sparse::encode(base, new));
    }
    compress(Vec::new(), &to_planes(new, base, LANES))
}

/// The patch that brings `adapters`, the file that a trainer published.
///
/// # Errors
/// As [`encode`].
pub fn encode_adapters(adapters: &[u8]) -> Result<Vec<u8>, DeltaError> {
    compress(vec![ADAPTERS], &to_planes(adapters, &[], ADAPTER_LANES))
}

/// Whether a patch that begins with `bytes` brings adapters.
#[must_use]
pub fn brings_adapters(bytes: &[u8]) -> bool {
    bytes.first() == Some(&ADAPTERS)
}

/// The file that [`encode_adapters`] packed.
///
/// # Errors
/// [`DeltaError::BadPatch`] for a patch of another kind or a broken one.
pub fn decode_adapters(patch: &[u8]) -> Result<Vec<u8>, DeltaError> {
    let bad = |expected, reason: &str| DeltaError::BadPatch { expected, reason: reason.into() };
    let packed = patch.strip_prefix(&[ADAPTERS]).ok_or_else(|| bad(0, "it brings no adapters"))?;
    let len = content_len(packed).map_err(|reason| bad(0, &reason))?;
    // A false length would make this node allocate for nothing.
    let most = (1 << 20) + ADAPTERS_PER_PATCH_BYTE * patch.len() as u64;
    if len > most {
        return Err(bad(most, &format!("its frame announces {len}")));
    }
    Ok(from_planes(&decompress(packed, len)?, &[], ADAPTER_LANES))
}

/// Appends the compressed `planes` to `patch`.
fn compress(mut patch: Vec<u8>, planes: &[u8]) -> Result<Vec<u8>, DeltaError> {
    let head = patch.len();
    patch.resize(head + zstd_safe::compress_bound(planes.len()), 0);
    let len = zstd_safe::compress(&mut patch[head..], planes, LEVEL)
        .map_err(|code| DeltaError::Compress(zstd_safe::get_error_name(code)))?;
    patch.truncate(head + len);
    Ok(patch)
}

/// The length that a zstd frame names for its content.
fn content_len(frame: &[u8]) -> Result<u64, String> {
    match zstd_safe::get_frame_content_size(frame) {
        Ok(Some(len)) => Ok(len),
        Ok(None) => Err("its frame announces no length".into()),
        Err(_not_zstd) => Err("not a zstd frame".into()),
    }
}

/// The content of a frame that announces `len` bytes.
fn decompress(frame: &[u8], len: u64) -> Result<Vec<u8>, DeltaError> {
    let bad = |reason: String| DeltaError::BadPatch { expected: len, reason };
    let room = usize::try_from(len).map_err(|_too_long| bad("longer than this machine's memory".into()))?;
    let mut content = vec![0; room];
    let got = zstd_safe::decompress(&mut content[..], frame).map_err(|c| bad(zstd_safe::get_error_name(c).into()))?;
    if got == room { Ok(content) } else { Err(bad(format!("{got} bytes"))) }
}

/// The bytes of `full`, from the bytes of its base and a patch.
///
/// # Errors
/// [`DeltaError`] when the base is another one, or the patch does not lead to what `full` describes.
pub fn apply(base: &Manifest, base_bytes: &[u8], patch: &[u8], full: &Manifest) -> Result<Vec<u8>, DeltaError> {
    let got = Hash::of(base_bytes);
    if got != base.hash {
        return Err(DeltaError::WrongBase { expected: base.hash, got });
    }
    full.check()?;
    let bytes = apply_unchecked(base_bytes, patch, full.len_bytes)?;
    let got = Hash::of(&bytes);
    if got != full.hash {
        let (len_bytes, expected) = (bytes.len(), full.hash);
        return Err(ManifestError::WrongHash { len_bytes, expected, got }.into());
    }
    Ok(bytes)
}

/// The `len_bytes` that `patch` makes of `base`, for callers that check the result themselves.
///
/// # Errors
/// [`DeltaError::BadPatch`].
pub fn apply_unchecked(base: &[u8], patch: &[u8], len_bytes: u64) -> Result<Vec<u8>, DeltaError> {
    let bad = |reason: String| DeltaError::BadPatch { expected: len_bytes, reason };
    let changes = patch.strip_prefix(&[CHANGES]);
    // A false length would make this node allocate for nothing. Places and differences take three bytes a change, and
    // the places of a few never more than the weights.
    let len = content_len(changes.unwrap_or(patch)).map_err(bad)?;
    let is_right = if changes.is_some() { len <= (1 << 20) + 2 * len_bytes } else { len == len_bytes };
    if !is_right {
        return Err(bad(format!("its frame announces {len}")));
    }
    match changes {
        Some(changes) => sparse::apply(base, &decompress(changes, len)?).map_err(|e| bad(e.into())),
        None => Ok(from_planes(&decompress(patch, len)?, base, LANES)),
    }
}

/// `bytes` XOR `base` (zero beyond its end), the first byte of each float first, then the second ones.
fn to_planes(bytes: &[u8], base: &[u8], lanes: usize) -> Vec<u8> {
    let mut planes = Vec::with_capacity(bytes.len());
    for lane in 0..lanes {
        let base = base.iter().skip(lane).step_by(lanes).chain(std::iter::repeat(&0));
        planes.extend(bytes.iter().skip(lane).step_by(lanes).zip(base).map(|(a, b)| a ^ b));
    }
    planes
}

/// The inverse of [`to_planes`].
fn from_planes(planes: &[u8], base: &[u8], lanes: usize) -> Vec<u8> {
    let mut bytes = vec![0; planes.len()];
    let mut rest = planes;
    for lane in 0..lanes {
        let (plane, after) = rest.split_at(planes.len().saturating_sub(lane).div_ceil(lanes));
        let base = base.iter().skip(lane).step_by(lanes).chain(std::iter::repeat(&0));
        for ((to, x), b) in bytes.iter_mut().skip(lane).step_by(lanes).zip(plane).zip(base) {
            *to = x ^ b;
        }
        rest = after;
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_fixtures::noise;

    /// Floats near 0.02 after a step of relative size 1e-3, as an optimizer makes it.
    fn step(n: usize) -> (Vec<u8>, Vec<u8>) {
        let drawn = noise(3, 2 * n);
        let old = |i: usize| 0.02 * (f32::from(drawn[i]) - 127.5) / 128.0;
        let new = |i: usize| old(i) * (1.0 + 1e-3 * (f32::from(drawn[n + i]) - 127.5) / 128.0);
        ((0..n).flat_map(|i| old(i).to_le_bytes()).collect(), (0..n).flat_map(|i| new(i).to_le_bytes()).collect())
    }

    #[test]
    fn a_patch_leads_from_the_base_to_the_new_weights_and_is_shorter() {
        let (old, new) = step(100_000);
        let patch = encode(&old, &new).unwrap();
        assert!(patch.len() < new.len() * 3 / 4, "{} of {} bytes", patch.len(), new.len());
        assert_eq!(apply(&Manifest::of(&old), &old, &patch, &Manifest::of(&new)).unwrap(), new);
    }

    #[test]
    fn lengths_may_differ_and_need_not_be_whole_floats() {
        for (old, new) in [(0, 0), (0, 7), (7, 0), (5, 9), (9, 5), (1023, 1025)] {
            let (old, new) = (noise(1, old), noise(2, new));
            let patch = encode(&old, &new).unwrap();
            assert_eq!(apply(&Manifest::of(&old), &old, &patch, &Manifest::of(&new)).unwrap(), new);
        }
    }

    /// Weights near 0.02 after a step that changes one in a hundred to its neighbour.
    #[test]
    fn few_changed_weights_take_less_than_one_in_a_hundred_bytes() {
        let (old, _) = step(200_000);
        let old: Vec<u8> = old.as_chunks::<4>().0.iter().flat_map(|[_, _, low, high]| [*low, *high]).collect();
        let mut new = old.clone();
        let drawn = noise(5, 4 * 200_000);
        for (weight, drawn) in new.as_chunks_mut::<2>().0.iter_mut().zip(drawn.as_chunks::<4>().0) {
            let drawn = u32::from_le_bytes(*drawn);
            if drawn.is_multiple_of(100) {
                let by = if drawn.is_multiple_of(200) { 1 } else { u16::MAX };
                *weight = u16::from_le_bytes(*weight).wrapping_add(by).to_le_bytes();
            }
        }
        let patch = encode(&old, &new).unwrap();
        assert!(patch.len() < new.len() / 120, "{} of {} bytes", patch.len(), new.len());
        assert_eq!(apply(&Manifest::of(&old), &old, &patch, &Manifest::of(&new)).unwrap(), new);
        for cut in [1, 9, patch.len() / 2, patch.len() - 1] {
            let err = apply(&Manifest::of(&old), &old, &patch[..cut], &Manifest::of(&new)).unwrap_err();
            assert!(matches!(err, DeltaError::BadPatch { .. }), "{cut}: {err}");
        }
    }

    #[test]
    fn adapters_come_out_as_they_went_in_and_a_difference_is_none() {
        for len in [0, 1, 7, 100_000] {
            let file = noise(1, len);
            let patch = encode_adapters(&file).unwrap();
            assert!(brings_adapters(&patch));
            assert_eq!(decode_adapters(&patch).unwrap(), file);
        }
        let (old, new) = step(1000);
        let difference = encode(&old, &new).unwrap();
        assert!(!brings_adapters(&difference) && decode_adapters(&difference).is_err());
        let mut greedy = encode_adapters(&vec![0; 100 << 20]).unwrap();
        let err = decode_adapters(&greedy).unwrap_err();
        assert!(err.to_string().contains("announces"), "{err}");
        greedy.truncate(9);
        assert!(decode_adapters(&greedy).is_err() && decode_adapters(b"A").is_err());
    }

    #[test]
    fn another_base_is_refused_with_both_hashes() {
        let (old, new) = step(1000);
        let patch = encode(&old, &new).unwrap();
        let err = apply(&Manifest::of(&old), &new, &patch, &Manifest::of(&new)).unwrap_err();
        assert_eq!(err, DeltaError::WrongBase { expected: Hash::of(&old), got: Hash::of(&new) });
    }

    #[test]
    fn a_patch_that_is_broken_short_or_of_something_else_is_refused() {
        let (old, new) = step(1000);
        let (base, full) = (Manifest::of(&old), Manifest::of(&new));
        let patch = encode(&old, &new).unwrap();
        for cut in [0, 1, 8, patch.len() / 2, patch.len() - 1] {
            let err = apply(&base, &old, &patch[..cut], &full).unwrap_err();
            assert!(matches!(err, DeltaError::BadPatch { .. }), "{cut}: {err}");
        }
        let err = apply(&base, &old, &noise(1, 500), &full).unwrap_err();
        assert!(matches!(err, DeltaError::BadPatch { .. }), "{err}");
        for other in [encode(&old, &old).unwrap(), encode(&old, &noise(2, old.len())).unwrap()] {
            let err = apply(&base, &old, &other, &full).unwrap_err();
            assert!(matches!(err, DeltaError::Manifest(ManifestError::WrongHash { .. })), "{err}");
        }
        let longer = encode(&old, &[new.clone(), vec![1]].concat()).unwrap();
        let err = apply(&base, &old, &longer, &full).unwrap_err();
        assert!(matches!(err, DeltaError::BadPatch { .. }), "{err}");
    }
}
