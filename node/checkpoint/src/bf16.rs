//! Rounding to bfloat16, with equal bits on every CPU.

/// Rounds to the nearest bfloat16, ties to even; NaN stays NaN.
#[inline(always)]
pub fn bf16_bits(v: f32) -> u16 {
    let bits = v.to_bits();
    // Without branches or checks, so that loops over it are vectorised.
    let rounded = bits.wrapping_add(0x7fff).wrapping_add(bits >> 16 & 1);
    (if v.is_nan() { bits | 0x40_0000 } else { rounded } >> 16) as u16
}

/// `v` rounded to bf16, as f32.
#[inline(always)]
pub fn round_to_bf16(v: f32) -> f32 {
    f32::from_bits(u32::from(bf16_bits(v)) << 16)
}

/// The master weight behind one that was `published` in bf16: the `remembered` one if that rounds to it. Another one
/// comes from another step, and the published one counts.
#[must_use]
#[inline]
pub fn master_weight(published: f32, remembered: f32) -> f32 {
    if round_to_bf16(remembered).to_bits() == published.to_bits() { remembered } else { published }
}
