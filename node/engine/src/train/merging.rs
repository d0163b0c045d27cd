//! Published adapters on their way into the matrices of their base: `W + (alpha / rank) · B · A`, with equal bits on
//! every processor.

use std::collections::BTreeMap;

use starling_protocol::job::WeightDtype;

use super::lora::{factor_name, scale};
use super::published_adapters::description;
use crate::error::TrainError;
use crate::kernels::low_rank::add_low_rank;
use crate::tensor_files::{Dtype, StoredTensor, TensorFiles};

/// The precision of merged weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergePrecision {
    /// Every tensor gets the type that the adapters' description names. Release 951351b merges so, and checks the hash
    /// of the result.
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
    pub(crate) fn new(base: &TensorFiles, adapters: &[u8], precision: MergePrecision) -> Result<Self, TrainError> {
        let described =
            description(adapters)?.ok_or_else(|| refused("adapters", "a description of adapters", "none"))?;
        let (rank, scale) = (described.lora.rank as usize, scale(&described.lora));
        let file = TensorFiles::from_bytes(adapters.to_vec())?;
        let mut left: BTreeMap<_, _> = file.iter().map(|factor| (factor.name.clone(), factor)).collect();
        let mut factors = BTreeMap::new();
        for matrix in base.iter() {
            let [a, b] = ["A", "B"].map(|factor| factor_name(matrix.name.trim_end_matches(".weight"), factor));
            if let (true, &[outputs, inputs]) = (left.contains_key(&a), matrix.shape.as_slice()) {
                let a = values(&a, left.remove(&a), [rank, inputs])?;
                let b = values(&b, left.remove(&b), [outputs, rank])?;
                factors.insert(matrix.name.clone(), Factors { a, b, rank, scale });
            }
        }
        if let Some(name) = left.into_keys().next() {
            return Err(refused(&name, "a matrix of the weights that it belongs to", "none"));
        }
        let dtype = if described.merged == WeightDtype::Bf16 { Dtype::BF16 } else { Dtype::F32 };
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

fn values(name: &str, factor: Option<&StoredTensor>, shape: [usize; 2]) -> Result<Vec<f32>, TrainError> {
    let got = factor.map_or_else(|| "none".to_owned(), |factor| format!("{:?}", factor.shape));
    let factor = factor.filter(|factor| factor.shape == shape);
    let values = factor.ok_or_else(|| refused(name, &format!("a matrix {shape:?}"), &got))?.to_f32()?;
    if values.iter().all(|v| v.is_finite()) {
        Ok(values)
    } else {
        Err(refused(name, "finite values", "NaN or infinity"))
    }
}

fn refused(field: &str, expected: &str, got: &str) -> TrainError {
    TrainError::Adapters { field: field.into(), expected: expected.into(), got: got.into() }
}
