//! Published adapters on their way into the matrices of their base: `W + (alpha / rank) · B · A`, with equal bits on
//! every processor.

use std::collections::BTreeMap;

use starling_protocol::job::WeightDtype;

use super::layout::{factor_name, scale};
use super::low_rank::add_low_rank;
use super::published::{Description, Published};
use crate::error::CheckpointError;
use crate::tensor_files::{Dtype, TensorFiles};

/// The precision of merged weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergePrecision {
    /// Every tensor gets the type that the adapters' description names. Stored steps of release 0.2.0 name the hash
    /// of that result.
    Described,
    /// Every tensor keeps the type that it has in the base.
    Base,
}

/// Adapters that fit their base.
#[derive(Debug)]
pub(crate) struct Merging {
    /// The type to which all tensors are rounded, unless each keeps its own.
    pub(crate) dtype: Option<Dtype>,
    /// By the name of their matrix.
    factors: BTreeMap<String, Factors>,
}

#[derive(Debug)]
pub(crate) struct Factors {
    a: Vec<f32>,
    b: Vec<f32>,
    rank: usize,
    scale: f32,
}

impl Merging {
    pub(crate) fn new(base: &TensorFiles, adapters: &[u8], precision: MergePrecision) -> Result<Self, CheckpointError> {
        let mut published = Published::read(adapters)?;
        let Description { lora, merged } = &published.description;
        let (rank, scale) = (lora.rank as usize, scale(lora));
        let dtype = if *merged == WeightDtype::Bf16 { Dtype::BF16 } else { Dtype::F32 };
        let mut factors = BTreeMap::new();
        for matrix in base.iter() {
            let [a, b] = ["A", "B"].map(|factor| factor_name(matrix.name.trim_end_matches(".weight"), factor));
            if let (true, &[outputs, inputs]) = (published.has(&a), matrix.shape.as_slice()) {
                let a = published.take(&a, &[rank, inputs])?;
                let b = published.take(&b, &[outputs, rank])?;
                factors.insert(matrix.name.clone(), Factors { a, b, rank, scale });
            }
        }
        published.finish()?;
        Ok(Self { dtype: (precision == MergePrecision::Described).then_some(dtype), factors })
    }

    pub(crate) fn factors(&self, matrix: &str) -> Option<&Factors> {
        self.factors.get(matrix)
    }
}

impl Factors {
    /// Adds the adapter to whole rows of its matrix, from `first_row` on.
    pub(crate) fn add_to(&self, rows: &mut [f32], first_row: usize) {
        add_low_rank(rows, &self.a, &self.b[first_row * self.rank..], self.rank, self.scale);
    }
}
