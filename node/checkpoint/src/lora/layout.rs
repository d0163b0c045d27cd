//! The adapters of a model of any architecture: their names, their shapes and their first values.

use std::collections::BTreeMap;

use rand::{Rng as _, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::json;
use starling_protocol::job::WeightDtype;
use starling_protocol::lora::LoraSpec;

use super::published::{ADAPTERS, Published, check_spec, refused};
use crate::error::CheckpointError;
use crate::tensor_files::{Dtype, SafetensorsWriter, TensorSpec};

/// The adapted matrices of a model.
#[derive(Clone, Debug)]
pub struct AdapterLayout {
    spec: LoraSpec,
    matrices: Vec<(String, [usize; 2])>,
}

impl AdapterLayout {
    /// `matrices` has the checkpoint's name of each adapted matrix without `.weight`, and its shape.
    pub fn new(spec: &LoraSpec, matrices: impl IntoIterator<Item = (String, [usize; 2])>) -> Self {
        Self { spec: spec.clone(), matrices: matrices.into_iter().collect() }
    }

    /// The names and shapes of the factors: `A` and `B` of each matrix. All lists of values have this order.
    #[must_use]
    pub fn tensors(&self) -> Vec<(String, Vec<usize>)> {
        let rank = self.spec.rank as usize;
        let factors = |(name, [outputs, inputs]): &(String, [usize; 2])| {
            [(factor_name(name, "A"), vec![rank, *inputs]), (factor_name(name, "B"), vec![*outputs, rank])]
        };
        self.matrices.iter().flat_map(factors).collect()
    }

    /// `A` uniform in ±1/√in (Kaiming with a slope of √5, as PEFT has it), `B` zero: the model starts as it was. Equal
    /// seeds give equal bits everywhere.
    #[must_use]
    pub fn fresh(&self, seed: u64) -> Vec<Vec<f32>> {
        let (mut rng, rank) = (ChaCha8Rng::seed_from_u64(seed), self.spec.rank as usize);
        let factors = |(_, [outputs, inputs]): &(String, [usize; 2])| {
            [uniform(&mut rng, rank * inputs, *inputs), vec![0.0; outputs * rank]]
        };
        self.matrices.iter().flat_map(factors).collect()
    }

    /// Fresh adapters that compute what the published ones of a `former` job do, which may have a lower rank, another
    /// scale and fewer matrices.
    ///
    /// # Errors
    /// `Adapters` or `Safetensors` if they are broken, or do not fit into these.
    pub fn continuing(&self, former: &[u8], seed: u64) -> Result<Vec<Vec<f32>>, CheckpointError> {
        let (mut former, mut values) = (Published::read(former)?, self.fresh(seed));
        let spec = &former.description.lora;
        let (rank, own_rank, factor) = (spec.rank as usize, self.spec.rank as usize, scale(spec) / scale(&self.spec));
        if rank > own_rank {
            return Err(refused(
                "rank",
                format!("at least {rank}, as the model's adapters have"),
                own_rank.to_string(),
            ));
        }
        for ((name, [outputs, inputs]), [a, b]) in self.matrices.iter().zip(values.as_chunks_mut().0) {
            if former.has(&factor_name(name, "A")) {
                a[..rank * inputs].copy_from_slice(&former.take(&factor_name(name, "A"), &[rank, *inputs])?);
                let rows = former.take(&factor_name(name, "B"), &[*outputs, rank])?;
                for (own, row) in b.chunks_mut(own_rank).zip(rows.chunks(rank)) {
                    own.iter_mut().zip(row).for_each(|(own, value)| *own = value * factor);
                }
            }
        }
        former.finish().map(|()| values)
    }

    /// The values in published adapters. Those from PEFT describe themselves as `all-linear` whichever matrices they
    /// adapt, and get zeros for the others.
    ///
    /// # Errors
    /// `Adapters` or `Safetensors` if they are broken, or have another layout.
    pub fn read(&self, bytes: &[u8]) -> Result<Vec<Vec<f32>>, CheckpointError> {
        let mut published = Published::read(bytes)?;
        check_spec(Some(&self.spec), &published.description.lora)?;
        let mut values = Vec::new();
        for factors in self.tensors().chunks(2) {
            let is_unadapted = self.spec.is_all_linear() && factors.iter().all(|(name, _)| !published.has(name));
            for (name, shape) in factors {
                values.push(if is_unadapted {
                    vec![0.0; shape.iter().product()]
                } else {
                    published.take(name, shape)?
                });
            }
        }
        published.finish().map(|()| values)
    }

    /// The adapters as they are published in `dtype`, for weights in `merged`, with more entries of `metadata`.
    /// Equal arguments give equal bytes.
    ///
    /// # Errors
    /// `Write` if `values` do not have the lengths of [`AdapterLayout::tensors`].
    pub fn publish(
        &self,
        dtype: WeightDtype,
        merged: WeightDtype,
        values: &[Vec<f32>],
        metadata: &[(&str, &str)],
    ) -> Result<Vec<u8>, CheckpointError> {
        let dtype = if dtype == WeightDtype::Bf16 { Dtype::BF16 } else { Dtype::F32 };
        let specs = self.tensors().into_iter().map(|(name, shape)| TensorSpec { name, dtype, shape });
        let description = json!({ "lora": self.spec, "merged": merged }).to_string();
        let writer = SafetensorsWriter::new(specs, &[&[(ADAPTERS, description.as_str())], metadata].concat());
        let mut files = BTreeMap::new();
        writer.write(&mut files, ADAPTERS, |i, out| out.write_f32(&values[i]))?;
        Ok(files.remove(ADAPTERS).unwrap_or_default())
    }
}

/// `alpha / rank` as f32.
#[expect(clippy::cast_possible_truncation, reason = "f32 is the arithmetic's precision")]
pub fn scale(spec: &LoraSpec) -> f32 {
    spec.scale() as f32
}

/// PEFT's name of the factor `A` or `B` of a module.
pub(crate) fn factor_name(module: &str, factor: &str) -> String {
    format!("base_model.model.{module}.lora_{factor}.weight")
}

/// Values in ±1/√`inputs` from 53-bit uniforms.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    reason = "f64 to f32 rounding is the purpose; 53 bits fit"
)]
fn uniform(rng: &mut ChaCha8Rng, count: usize, inputs: usize) -> Vec<f32> {
    let bound = 1.0 / (inputs as f64).sqrt();
    let mut draw = || (rng.next_u64() >> 11) as f64 / (1u64 << 53) as f64;
    (0..count).map(|_| ((2.0 * draw() - 1.0) * bound) as f32).collect()
}
