
// The bits of an f32, rounded to bf16: to the nearest, and between two to the even one.
fn rounded(bits: u32) -> u32 {
    // The carry would turn some NaNs into zero.
    if (bits & 0x7fffffffu) > 0x7f800000u { return (bits | 0x400000u) & 0xffff0000u; }
    return (bits + 0x7fffu + ((bits >> 16u) & 1u)) & 0xffff0000u;
}
