//! Number formats of the tensors in a GGUF.

use candle_core::quantized::GgmlDType;

/// Formats that are read.
pub(super) const READ: [GgmlDType; 13] = [
    GgmlDType::F32,
    GgmlDType::F16,
    GgmlDType::BF16,
    GgmlDType::Q8_0,
    GgmlDType::Q4_0,
    GgmlDType::Q4_1,
    GgmlDType::Q5_0,
    GgmlDType::Q5_1,
    GgmlDType::Q2K,
    GgmlDType::Q3K,
    GgmlDType::Q4K,
    GgmlDType::Q5K,
    GgmlDType::Q6K,
];

/// Formats that candle does not know, by their number in ggml.
const UNKNOWN: [(u32, &str); 20] = [
    (16, "IQ2_XXS"),
    (17, "IQ2_XS"),
    (18, "IQ3_XXS"),
    (19, "IQ1_S"),
    (20, "IQ4_NL"),
    (21, "IQ3_S"),
    (22, "IQ2_S"),
    (23, "IQ4_XS"),
    (24, "I8"),
    (25, "I16"),
    (26, "I32"),
    (27, "I64"),
    (28, "F64"),
    (29, "IQ1_M"),
    (34, "TQ1_0"),
    (35, "TQ2_0"),
    (39, "MXFP4"),
    (40, "NVFP4"),
    (41, "Q1_0"),
    (42, "Q2_0"),
];

/// Name of the format in candle's refusal of a header, if a format was the reason.
pub(super) fn unread(refusal: &str) -> Option<String> {
    let (_, rest) = refusal.split_once("unknown dtype for tensor ")?;
    let number: u32 = rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()?;
    let known = UNKNOWN.iter().find(|(n, _)| *n == number);
    // A number without a format in ggml is a sign of a broken file.
    known.map(|(_, name)| (*name).to_owned())
}
