//! A model's weights: named tensors in a fixed order, in memory or in files, and the adapters on them. Cheap to clone.

mod layout;
mod param;
mod shared;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use candle_core::{DType, Device, Tensor};
use parking_lot::Mutex;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use safetensors::tensor::Dtype;
use starling_protocol::files::NamedFiles;
use starling_protocol::job::WeightDtype;

pub(crate) use layout::FileLayout;
pub(crate) use param::{Param, Part};
pub(crate) use shared::{Form, interned};
use shared::{Made, Shared};

use crate::params::{fused_spans, split};
use crate::train::lora::Adapters;
use starling_checkpoint::CheckpointError;
use starling_checkpoint::LlamaConfig;
use starling_checkpoint::tensor_files::{EMBEDDINGS, OUTPUT, SINGLE_FILE, StoredTensor, TensorFiles};
use starling_compute::TrainError;

/// A base of tensors by their Hugging Face names, with or without adapters, which stay unmerged.
///
/// Clones share the base, and what engines and trainers have packed or uploaded from it, as long as one of them holds
/// that.
#[derive(Clone, Debug)]
pub struct Weights {
    base: Arc<Base>,
    adapters: Option<Arc<Adapters>>,
    /// See [`Weights::keeping`].
    kept: Option<Arc<Mutex<Vec<Arc<Made>>>>>,
}

/// A reference to a base that does not keep it alive.
#[derive(Debug)]
pub(crate) struct WeakBase(Weak<Base>);

impl WeakBase {
    /// Whether it is held, and its files have not changed.
    pub(crate) fn is_intact(&self) -> bool {
        self.0
            .upgrade()
            .is_some_and(|base| matches!(&base.source, Source::Files { files, .. } if files.check().is_ok()))
    }

    pub(crate) fn upgrade(&self) -> Option<Weights> {
        Some(Weights { base: self.0.upgrade()?, adapters: None, kept: None })
    }
}

#[derive(Debug)]
struct Base {
    source: Source,
    /// Whether values count as rounded to bf16.
    rounds: bool,
    shared: Shared,
}

/// The tensors in the order of [`LlamaConfig::tensor_shapes`].
#[derive(Debug)]
enum Source {
    Memory(Vec<(String, Tensor)>),
    Files { files: TensorFiles, tensors: Vec<(String, StoredTensor)> },
}

impl Weights {
    /// Fresh weights, the same for the same seed on every machine.
    ///
    /// Embeddings from N(0, 0.02²); linear layers from N(0, 2 / (5 · fan_in)) ("small init", arXiv:1910.05895), the two
    /// that write to the residual stream divided by sqrt(2 · layers) (GPT-2); norms are 1, biases 0.
    ///
    /// # Errors
    /// `Field` for an inconsistent configuration, `Tensor` if the device has no room.
    pub fn random(cfg: &LlamaConfig, device: &Device, seed: u64) -> Result<Self, CheckpointError> {
        cfg.validate()?;
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut tensors = Vec::new();
        for (name, shape) in cfg.tensor_shapes() {
            let count = shape.iter().product();
            let data = if shape.len() == 1 {
                vec![if name.ends_with(".bias") { 0.0 } else { 1f32 }; count]
            } else {
                normal(&mut rng, count, init_std(cfg, &name, &shape))
            };
            tensors.push((name, Tensor::from_vec(data, shape, device)?));
        }
        Ok(Self::from_ordered(tensors))
    }

    /// Weights that stay in their files, in F32, F16 or BF16. Only names and shapes are checked here: values are read
    /// when an engine or a trainer packs them.
    ///
    /// # Errors
    /// `SafetensorsFile` or `Json` for a broken file, `Changed`; `MissingTensor`, `UnexpectedTensor`, `Shape`, `Dtype`
    /// for what does not fit.
    pub fn from_files(cfg: &LlamaConfig, files: &NamedFiles) -> Result<Self, CheckpointError> {
        cfg.validate()?;
        let files = TensorFiles::open(files)?;
        let names = cfg.tensor_shapes().into_iter().map(|(name, _)| name);
        let tensors = names.zip(files.model_tensors(cfg)?).collect();
        Ok(Self::new(Source::Files { files, tensors }, false))
    }

    /// The same base with the adapters that [`crate::Trainer::published_adapters`] wrote, in place of any that it has.
    ///
    /// # Errors
    /// `Adapters` if they do not fit the model, `Safetensors` for broken bytes, `Weights` if the base does not fit `cfg`.
    pub fn with_adapters(&self, cfg: &LlamaConfig, published_adapters: &[u8]) -> Result<Self, TrainError> {
        self.check(cfg)?;
        Ok(self.adapted(Some(Adapters::read(cfg, published_adapters)?)))
    }

    /// Reads one safetensors file with F32, F16 or BF16 tensors into memory, as f32; every tensor of the model must be there.
    ///
    /// # Errors
    /// `Safetensors` for broken bytes; `MissingTensor`, `UnexpectedTensor`, `Shape`, `Dtype` for what does not fit.
    pub fn from_safetensors(cfg: &LlamaConfig, bytes: &[u8], device: &Device) -> Result<Self, CheckpointError> {
        let file = TensorFiles::from_bytes(bytes.to_vec()).map_err(|e| match e {
            CheckpointError::SafetensorsFile { source, .. } => source.into(),
            other => other,
        })?;
        let mut tensors = Vec::new();
        for (stored, (name, shape)) in file.model_tensors(cfg)?.into_iter().zip(cfg.tensor_shapes()) {
            tensors.push((name, Tensor::from_vec(stored.to_f32()?, shape, device)?));
        }
        Ok(Self::from_ordered(tensors))
    }

    fn new(source: Source, rounds: bool) -> Self {
        Self { base: Arc::new(Base { source, rounds, shared: Shared::default() }), adapters: None, kept: None }
    }

    /// Puts tensors that match `cfg.tensor_shapes()` in name and order together.
    pub(crate) fn from_ordered(tensors: Vec<(String, Tensor)>) -> Self {
        Self::new(Source::Memory(tensors), false)
    }

    /// A view of a trainer's fused master weights as rounded to `dtype`. It copies nothing, and so must be dropped
    /// before the next update.
    pub(crate) fn of_masters(cfg: &LlamaConfig, fused: &[Tensor], dtype: WeightDtype) -> candle_core::Result<Self> {
        Ok(Self::new(Source::Memory(split(cfg, fused)?), dtype == WeightDtype::Bf16))
    }

    /// The same base with other adapters, or with none.
    pub(crate) fn adapted(&self, adapters: Option<Adapters>) -> Self {
        Self { adapters: adapters.map(Arc::new), ..self.clone() }
    }

    pub(crate) fn downgrade(&self) -> WeakBase {
        WeakBase(Arc::downgrade(&self.base))
    }

    pub(crate) fn adapters(&self) -> Option<&Adapters> {
        self.adapters.as_deref()
    }

    /// The same weights, which no later update of a trainer changes, and which hold no packed copy.
    pub(crate) fn snapshot(&self) -> Result<Self, CheckpointError> {
        let Some(adapters) = self.adapters() else { return Ok(Self::from_ordered(self.tensors()?)) };
        Ok(Self { kept: None, ..self.adapted(Some(adapters.copy()?)) })
    }

    /// The safetensors file of these weights in F32, with adapters merged: equal weights give equal bytes.
    ///
    /// # Errors
    /// `Tensor` if the values cannot be read from the device, `Changed` if not from their files.
    pub fn to_safetensors(&self) -> Result<Vec<u8>, CheckpointError> {
        self.serialize(DType::F32)
    }

    /// The safetensors file in F32 or BF16 (rounded to nearest even).
    pub(crate) fn serialize(&self, dtype: DType) -> Result<Vec<u8>, CheckpointError> {
        let mut files = BTreeMap::new();
        let dtype = if dtype == DType::BF16 { Dtype::BF16 } else { Dtype::F32 };
        self.write(&FileLayout::single(self.shapes().len()), dtype, &mut files)?;
        Ok(files.remove(SINGLE_FILE).unwrap_or_default())
    }

    /// Copies of all tensors in f32 on the CPU, in the order of the forward pass, with adapters merged.
    ///
    /// # Errors
    /// As [`Weights::to_safetensors`].
    pub fn tensors(&self) -> Result<Vec<(String, Tensor)>, CheckpointError> {
        let mut tensors = Vec::new();
        for (i, (name, _)) in self.shapes().into_iter().enumerate() {
            tensors.push((name.to_owned(), self.merged(i)?.to_tensor(&Device::Cpu)?));
        }
        self.check_files()?;
        Ok(tensors)
    }

    /// The tensors of a base that lies in memory, in the order of the forward pass; none if it lies in files.
    /// [`Weights::tensors`] reads any weights.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Tensor)> {
        let tensors = if let Source::Memory(tensors) = &self.base.source { tensors.as_slice() } else { &[] };
        tensors.iter().map(|(n, t)| (n.as_str(), t))
    }

    /// Names and shapes of the base's tensors.
    fn shapes(&self) -> Vec<(&str, &[usize])> {
        match &self.base.source {
            Source::Memory(tensors) => tensors.iter().map(|(name, t)| (name.as_str(), t.dims())).collect(),
            Source::Files { tensors, .. } => tensors.iter().map(|(name, t)| (name.as_str(), &*t.shape)).collect(),
        }
    }

    /// Checks names, order and shapes against a configuration.
    pub(crate) fn check(&self, cfg: &LlamaConfig) -> Result<(), CheckpointError> {
        let mut own = self.shapes().into_iter();
        for (name, expected) in cfg.tensor_shapes() {
            match own.next().filter(|(its_name, _)| *its_name == name) {
                Some((_, got)) if got == expected => {}
                Some((_, got)) => return Err(CheckpointError::Shape { name, expected, got: got.to_vec() }),
                None => return Err(CheckpointError::MissingTensor { name, expected }),
            }
        }
        own.next().map_or(Ok(()), |(name, _)| Err(CheckpointError::UnexpectedTensor { name: name.to_owned() }))
    }

    /// Checks that no file has changed. Call it after reading values, and before using them.
    pub(crate) fn check_files(&self) -> Result<(), CheckpointError> {
        match &self.base.source {
            Source::Memory(_) => Ok(()),
            Source::Files { files, .. } => files.check(),
        }
    }

    /// The base's fused parameters, in the order of [`fused_spans`].
    pub(crate) fn params(&self, cfg: &LlamaConfig) -> Result<Vec<Param>, CheckpointError> {
        self.check(cfg)?;
        let mut places = 0..;
        fused_spans(cfg).into_iter().map(|span| self.stacked(places.by_ref().take(span))).collect()
    }

    /// The base's tensors at some places of the fixed order as one parameter.
    fn stacked(&self, places: impl IntoIterator<Item = usize>) -> Result<Param, CheckpointError> {
        let part = |i: usize| match &self.base.source {
            Source::Memory(tensors) => Part::host(&tensors[i].1),
            Source::Files { tensors, .. } => Ok(Part::Stored(tensors[i].1.clone())),
        };
        Ok(Param::new(places.into_iter().map(part).collect::<candle_core::Result<_>>()?, self.base.rounds))
    }

    /// The tensor at a place of the fixed order, with its adapter merged.
    fn merged(&self, place: usize) -> Result<Param, CheckpointError> {
        let base = self.stacked([place])?;
        Ok(match self.adapters() {
            Some(adapters) => adapters.merge(self.shapes()[place].0, base)?,
            None => base,
        })
    }
}

#[expect(clippy::cast_precision_loss, reason = "sizes are far below 2^52")]
fn init_std(cfg: &LlamaConfig, name: &str, shape: &[usize]) -> f64 {
    if name == EMBEDDINGS || name == OUTPUT {
        return 0.02;
    }
    let small = (0.4 / shape[1] as f64).sqrt();
    let residual = name.ends_with("o_proj.weight") || name.ends_with("down_proj.weight");
    if residual { small / (2.0 * cfg.num_hidden_layers as f64).sqrt() } else { small }
}

/// Box-Muller in f64 over 53-bit uniforms: the same bits on all machines whose `ln`, `sqrt`, `cos` agree.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    reason = "f64 to f32 rounding is the purpose; 53 bits fit"
)]
fn normal(rng: &mut ChaCha8Rng, count: usize, std: f64) -> Vec<f32> {
    use rand::Rng as _;
    let mut uniform = || (rng.next_u64() >> 11) as f64 / (1u64 << 53) as f64;
    let mut out = Vec::with_capacity(count + 1);
    while out.len() < count {
        let radius = (-2.0 * (1.0 - uniform()).ln()).sqrt() * std;
        let (sin, cos) = (std::f64::consts::TAU * uniform()).sin_cos();
        out.push((radius * cos) as f32);
        out.push((radius * sin) as f32);
    }
    out.truncate(count);
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use safetensors::SafeTensors;
    use safetensors::tensor::TensorView;
    use starling_checkpoint::examples::tiny_config;

    #[test]
    fn equal_weights_have_equal_bytes_and_come_back_bit_for_bit() {
        let cfg = tiny_config();
        let a = Weights::random(&cfg, &Device::Cpu, 7).unwrap();
        let bytes = a.to_safetensors().unwrap();
        let b = Weights::from_safetensors(&cfg, &bytes, &Device::Cpu).unwrap();
        assert_eq!(b.to_safetensors().unwrap(), bytes);
        assert_eq!(Weights::random(&cfg, &Device::Cpu, 7).unwrap().to_safetensors().unwrap(), bytes);
        assert_ne!(Weights::random(&cfg, &Device::Cpu, 8).unwrap().to_safetensors().unwrap(), bytes);
    }

    #[test]
    fn bf16_is_rounded_to_nearest_even_as_candle_does() {
        let cfg = tiny_config();
        let w = Weights::random(&cfg, &Device::Cpu, 7).unwrap();
        let back = Weights::from_safetensors(&cfg, &w.serialize(DType::BF16).unwrap(), &Device::Cpu).unwrap();
        for ((_, a), (_, b)) in w.iter().zip(back.iter()) {
            let a = a.to_dtype(DType::BF16).unwrap().to_dtype(DType::F32).unwrap();
            assert_eq!(
                a.flatten_all().unwrap().to_vec1::<f32>().unwrap(),
                b.flatten_all().unwrap().to_vec1::<f32>().unwrap()
            );
        }
    }

    #[test]
    fn missing_unexpected_and_misshapen_tensors_are_refused_by_name() {
        let cfg = tiny_config();
        let w = Weights::random(&cfg, &Device::Cpu, 7).unwrap();
        let bytes = w.to_safetensors().unwrap();
        let mut deeper = cfg.clone();
        deeper.num_hidden_layers += 1;
        let err = Weights::from_safetensors(&deeper, &bytes, &Device::Cpu).unwrap_err();
        assert!(matches!(err, CheckpointError::MissingTensor { ref name, .. } if name.contains("layers.2")), "{err}");
        let mut shallower = cfg.clone();
        shallower.num_hidden_layers -= 1;
        let err = Weights::from_safetensors(&shallower, &bytes, &Device::Cpu).unwrap_err();
        assert!(matches!(err, CheckpointError::UnexpectedTensor { .. }), "{err}");
        let mut wider = cfg;
        wider.intermediate_size += 1;
        let err = Weights::from_safetensors(&wider, &bytes, &Device::Cpu).unwrap_err();
        assert!(matches!(err, CheckpointError::Shape { .. }), "{err}");
        assert!(Weights::from_safetensors(&wider, &bytes[..40], &Device::Cpu).is_err());
    }

    #[test]
    fn integers_are_no_weights() {
        let cfg = tiny_config();
        let bytes = Weights::random(&cfg, &Device::Cpu, 7).unwrap().to_safetensors().unwrap();
        let file = SafeTensors::deserialize(&bytes).unwrap();
        let views = file.tensors().into_iter().map(|(name, view)| {
            let dtype = if name == "model.norm.weight" { Dtype::I32 } else { view.dtype() };
            (name, TensorView::new(dtype, view.shape().to_vec(), view.data()).unwrap())
        });
        let bytes = safetensors::serialize(views, None).unwrap();
        let e = Weights::from_safetensors(&cfg, &bytes, &Device::Cpu).unwrap_err().to_string();
        assert_eq!(e, "tensor `model.norm.weight`: expected F32, F16 or BF16, got I32");
    }
}
