//! Each operator's difference from the processor and its rate, for `starling bench operators`.

use std::fmt;

use starling_compute::GpuError;
use starling_protocol::job::WeightDtype;

use super::cases::Case;
use super::cases_back::BackCase;
use super::ops::{Layout, place_words};
use super::rates::seconds;
use super::reference::Reference;
use super::vulkan::{Vulkan, find};
use crate::device::to_f64;
use crate::kernels::attention::AttentionShape;
use crate::packing::Segment;

/// One operator on one device.
#[derive(Clone, Debug, PartialEq)]
pub struct OperatorSpeed {
    /// Place and name.
    pub device: String,
    /// The operator with its shape.
    pub operator: String,
    /// Largest difference from the processor's result, as a part of the largest value.
    pub difference: f64,
    pub unit: &'static str,
    pub rate: f64,
    /// The rate of the processor's kernels in the caller's threads. It counts copies of operands, too.
    pub processor: f64,
}

/// Shapes of a model of half a billion parameters, at one token, at some, and at many.
fn cases() -> Vec<Case> {
    let shape = AttentionShape { heads: 14, kv_heads: 2, head_dim: 64 };
    let (hidden, inner, layout, kv) = (896, 4864, Layout::F32, WeightDtype::F32);
    [
        Case::Rows { rows: 64, width: hidden, table: 4096, layout: Layout::F32 },
        Case::Norm { rows: 64, width: hidden },
        Case::Product { rows: 1, inner: hidden, columns: 2 * inner, layout, bias: false, add: false },
        Case::Product { rows: 1, inner: hidden, columns: 2 * inner, layout: Layout::Bf16, bias: false, add: false },
        Case::Product { rows: 1, inner: hidden, columns: 2 * inner, layout: Layout::Q8, bias: false, add: false },
        Case::Product { rows: 16, inner, columns: hidden, layout, bias: false, add: true },
        Case::Product { rows: 128, inner: hidden, columns: 1152, layout, bias: true, add: false },
        Case::Heads { rows: 64, shape, norms: false, kv },
        Case::Attend { sequences: vec![(1023, 1); 8], shape, kv },
        Case::Attend { sequences: vec![(0, 256)], shape, kv },
        Case::Swiglu { rows: 64, inner },
        Case::Logprob { rows: 8, vocab: 1 << 16 },
        Case::Draw { rows: 8, vocab: 1 << 16 },
    ]
    .into_iter()
    .chain(back_cases(shape, hidden, inner).map(Case::Back))
    .collect()
}

/// What training adds, for 128 tokens.
fn back_cases(shape: AttentionShape, hidden: usize, inner: usize) -> impl Iterator<Item = BackCase> {
    let (rows, layout) = (128, Layout::F32);
    let segments = vec![Segment { prefix: Vec::new(), rows: 0..rows }];
    [
        BackCase::Inputs { rows, inner: hidden, columns: 1152, layout, beside: 0, add: false },
        BackCase::Weights { rows, inner: hidden, columns: 1152, beside: 0, layout: Layout::F32 },
        BackCase::Norm { rows, width: hidden },
        BackCase::Attend { segments, shape, kv: WeightDtype::F32 },
        BackCase::Heads { rows, shape, norms: false },
        BackCase::Swiglu { rows, inner },
        BackCase::Logprob { rows: 8, vocab: 1 << 16 },
        BackCase::Columns { rows, width: hidden },
        BackCase::Gather { rows, width: hidden, layout: Layout::F32 },
        BackCase::Squares { words: hidden * inner },
        BackCase::Round { words: hidden * inner, halves: true },
        BackCase::AdamW { words: hidden * inner },
    ]
    .into_iter()
}

/// Measures every operator on every Vulkan device. Takes some seconds, on a software device a minute.
///
/// # Errors
/// When a device fails. One that computes wrongly shows it by its differences.
pub fn operators() -> Result<Vec<OperatorSpeed>, GpuError> {
    let mut out = Vec::new();
    for (ordinal, found) in find().iter().enumerate() {
        let gpu = Vulkan::open(found)?;
        for case in cases() {
            let result = case.run(&gpu, &case.load(&gpu)?)?;
            let (work, unit) = case.work();
            out.push(OperatorSpeed {
                device: format!("vulkan:{ordinal} {}", found.name),
                operator: case.to_string(),
                difference: f64::from(case.difference(&result)?),
                unit,
                rate: to_f64(work) / seconds(&gpu, &case)? / 1e9,
                processor: to_f64(work) / seconds(&Reference, &case)? / 1e9,
            });
        }
    }
    Ok(out)
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, ", self.name())?;
        match self {
            Self::Rows { rows, width, .. } | Self::Norm { rows, width } => write!(f, "{rows} x {width}"),
            Self::Product { rows, inner, columns, layout, .. } => {
                let format = match layout {
                    Layout::Rows | Layout::F32 => "",
                    Layout::Bf16 => " in bf16",
                    Layout::Q8 => " in q8_0",
                };
                write!(f, "{rows} x {inner} x {columns}{format}")
            }
            Self::Heads { rows, shape, .. } => write!(f, "{rows} x {}", shape.qkv_len()),
            Self::Attend { sequences, .. } => {
                let (known, new) = sequences.first().copied().unwrap_or_default();
                write!(f, "{} x {new} tokens after {known}", sequences.len())
            }
            Self::Swiglu { rows, inner } => write!(f, "{rows} x {inner}"),
            Self::Logprob { rows, vocab } | Self::Draw { rows, vocab } => write!(f, "{rows} x {vocab}"),
            Self::Back(case) => match case {
                BackCase::Inputs { rows, inner, columns, .. } | BackCase::Weights { rows, inner, columns, .. } => {
                    write!(f, "{rows} x {inner} x {columns}")
                }
                BackCase::Norm { rows, width }
                | BackCase::Columns { rows, width }
                | BackCase::Gather { rows, width, .. }
                | BackCase::Swiglu { rows, inner: width }
                | BackCase::Logprob { rows, vocab: width } => write!(f, "{rows} x {width}"),
                BackCase::Heads { rows, shape, .. } => write!(f, "{rows} x {}", shape.qkv_len()),
                BackCase::Squares { words } | BackCase::Round { words, .. } | BackCase::AdamW { words } => {
                    write!(f, "{words} numbers")
                }
                BackCase::Attend { segments, .. } => {
                    write!(f, "{} tokens", segments.iter().map(|s| s.rows.len()).sum::<usize>())
                }
            },
        }
    }
}

impl Case {
    /// What one run moves or computes at least, and the unit of its rate by the billion.
    fn work(&self) -> (usize, &'static str) {
        let floats = match self {
            Self::Rows { rows, width, .. } | Self::Norm { rows, width } => 2 * rows * width,
            Self::Product { rows, inner, columns, .. } if *rows > 16 => {
                return (2 * rows * inner * columns, "GFLOP/s");
            }
            Self::Product { inner, columns, layout, .. } => layout.words(*columns, *inner),
            Self::Heads { rows, shape, .. } => 2 * rows * shape.qkv_len(),
            Self::Attend { sequences, shape, kv } => {
                sequences.iter().map(|(known, new)| known + new).sum::<usize>() * place_words(*shape, *kv)
            }
            Self::Swiglu { rows, inner } => 3 * rows * inner,
            Self::Logprob { rows, vocab } | Self::Draw { rows, vocab } => rows * vocab,
            Self::Back(case) => match case {
                BackCase::Inputs { rows, inner, columns, .. } | BackCase::Weights { rows, inner, columns, .. } => {
                    return (2 * rows * inner * columns, "GFLOP/s");
                }
                // Five products of half the square of queries and keys.
                BackCase::Attend { segments, shape, .. } => {
                    let squares = segments.iter().map(|s| s.rows.len().pow(2)).sum::<usize>();
                    return (5 * squares * shape.q_len(), "GFLOP/s");
                }
                BackCase::Norm { rows, width } => 5 * rows * width,
                BackCase::Heads { rows, shape, .. } => 2 * rows * shape.qkv_len(),
                BackCase::Swiglu { rows, inner } => 6 * rows * inner,
                BackCase::Logprob { rows, vocab } => 2 * rows * vocab,
                BackCase::Columns { rows, width } | BackCase::Gather { rows, width, .. } => rows * width,
                BackCase::Squares { words } => *words,
                BackCase::Round { words, .. } => words + words / 2,
                BackCase::AdamW { words } => 7 * words,
            },
        };
        (4 * floats, "GB/s")
    }
}
