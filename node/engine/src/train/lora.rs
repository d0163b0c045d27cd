//! Low-rank adapters (Hu et al., arXiv:2106.09685): their places, their first values, and the weights that they make.
//!
//! They stay unmerged: sampler, scorer and trainer compute `W·x + (alpha / rank) · B · (A·x)` with the same kernels, on
//! one frozen base.

use std::ops::Range;

use candle_core::{Device, Result, Tensor};
use starling_checkpoint::LlamaConfig;
use starling_checkpoint::lora::{AdapterLayout, add_low_rank, scale};
use starling_protocol::lora::LoraSpec;

use crate::params::fused_spans;
use crate::tensors::to_host;
use crate::weights::Param;

/// One adapted matrix: a Hugging Face tensor, which is a range of rows in a fused parameter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AdaptedModule {
    /// Name of the tensor's module, such as `model.layers.N.self_attn.q_proj`.
    pub(crate) name: String,
    /// First row in the fused parameter.
    pub(crate) row: usize,
    /// Rows of the matrix.
    pub(crate) outputs: usize,
    /// Columns of the matrix.
    pub(crate) inputs: usize,
}

/// Adapters of one model, in the order of its tensors. Their values are a separate list `A, B, A, B, …`.
#[derive(Clone, Debug)]
pub(crate) struct LoraLayout {
    pub(crate) spec: LoraSpec,
    pub(crate) modules: Vec<AdaptedModule>,
    /// For each fused parameter, the range of its modules.
    pub(crate) by_param: Vec<Range<usize>>,
}

/// Adapters with their values.
#[derive(Debug)]
pub(crate) struct Adapters {
    pub(crate) layout: LoraLayout,
    /// `A, B, A, B, …` in f32.
    pub(crate) values: Vec<Tensor>,
}

impl LoraLayout {
    /// The modules that `spec` names.
    pub(crate) fn new(cfg: &LlamaConfig, spec: &LoraSpec) -> Self {
        let mut shapes = cfg.tensor_shapes().into_iter();
        let (mut modules, mut by_param) = (Vec::new(), Vec::new());
        for span in fused_spans(cfg) {
            let (mut row, first) = (0, modules.len());
            for (name, shape) in shapes.by_ref().take(span) {
                let module = name.strip_suffix(".weight").filter(|_| shape.len() == 2);
                let wanted = |m: &&str| {
                    spec.is_all_linear() && m.contains(".layers.")
                        || spec.targets.iter().any(|t| m.rsplit('.').next() == Some(t.name()))
                };
                if let Some(name) = module.filter(wanted) {
                    modules.push(AdaptedModule { name: name.to_owned(), row, outputs: shape[0], inputs: shape[1] });
                }
                row += shape[0];
            }
            by_param.push(first..modules.len());
        }
        Self { spec: spec.clone(), modules, by_param }
    }

    /// [`scale`] of these adapters.
    pub(crate) fn scale(&self) -> f32 {
        scale(&self.spec)
    }

    /// Columns of `B`, rows of `A`.
    pub(crate) fn rank(&self) -> usize {
        self.spec.rank as usize
    }

    /// The same adapters without their places in fused parameters.
    pub(crate) fn in_files(&self) -> AdapterLayout {
        AdapterLayout::new(&self.spec, self.modules.iter().map(|m| (m.name.clone(), [m.outputs, m.inputs])))
    }

    /// PEFT's names and the shapes of all values, in order.
    pub(crate) fn tensors(&self) -> Vec<(String, Vec<usize>)> {
        self.in_files().tensors()
    }

    /// Number of values in all adapters.
    pub(crate) fn parameter_count(&self) -> u64 {
        self.modules.iter().map(|m| (self.rank() * (m.inputs + m.outputs)) as u64).sum()
    }

    /// [`AdapterLayout::fresh`] on a device.
    pub(crate) fn start(&self, seed: u64, device: &Device) -> Result<Vec<Tensor>> {
        self.shaped(self.in_files().fresh(seed), device)
    }

    pub(super) fn shaped(&self, values: Vec<Vec<f32>>, device: &Device) -> Result<Vec<Tensor>> {
        values
            .into_iter()
            .zip(self.tensors())
            .map(|(values, (_, shape))| Tensor::from_vec(values, shape, device))
            .collect()
    }
}

impl Adapters {
    /// The same values in memory of their own.
    pub(crate) fn copy(&self) -> Result<Self> {
        Ok(Self { layout: self.layout.clone(), values: self.values.iter().map(Tensor::copy).collect::<Result<_>>()? })
    }

    /// All adapters of a fused parameter of `rows` rows as one pair `[down, up]`, so that two products apply them;
    /// `None` if it has none. `down` stacks their `A`, and `up` has their scaled `B` in its diagonal blocks.
    pub(crate) fn factors(&self, param: usize, rows: usize) -> Result<Option<[Param; 2]>> {
        let (range, rank, scale) = (self.layout.by_param[param].clone(), self.layout.rank(), self.layout.scale());
        let Some(first) = self.layout.modules[range.clone()].first() else { return Ok(None) };
        let width = range.len() * rank;
        let (mut down, mut up) = (Vec::new(), vec![0f32; rows * width]);
        for (block, i) in range.enumerate() {
            down.extend(to_host(&self.values[2 * i], "adapter")?);
            let own_rows = up[self.layout.modules[i].row * width..].chunks_exact_mut(width);
            for (out, b) in own_rows.zip(to_host(&self.values[2 * i + 1], "adapter")?.chunks_exact(rank)) {
                out[block * rank..].iter_mut().zip(b).for_each(|(out, b)| *out = scale * b);
            }
        }
        let param = |values, dims| Param::of(&Tensor::from_vec(values, dims, &Device::Cpu)?);
        Ok(Some([param(down, (width, first.inputs))?, param(up, (rows, width))?]))
    }

    /// [`Adapters::factors`] by operators that candle's autograd sees.
    pub(crate) fn factors_composed(&self, param: usize, rows: usize, device: &Device) -> Result<Option<[Tensor; 2]>> {
        let (mut down, mut up) = (Vec::new(), Vec::new());
        for i in self.layout.by_param[param].clone() {
            let m = &self.layout.modules[i];
            down.push(self.values[2 * i].to_device(device)?);
            let scaled = (self.values[2 * i + 1].to_device(device)? * f64::from(self.layout.scale()))?;
            up.push(scaled.pad_with_zeros(0, m.row, rows - m.row - m.outputs)?);
        }
        if down.is_empty() {
            return Ok(None);
        }
        Ok(Some([Tensor::cat(&down, 0)?, Tensor::cat(&up, 1)?.contiguous()?]))
    }

    /// The tensor `name` of a base with its adapter merged, if it has one.
    pub(crate) fn merge(&self, name: &str, base: Param) -> Result<Param> {
        let is_its = |m: &AdaptedModule| name.strip_suffix(".weight") == Some(&m.name);
        let Some(i) = self.layout.modules.iter().position(is_its) else { return Ok(base) };
        let (a, b) = (to_host(&self.values[2 * i], "adapter")?, to_host(&self.values[2 * i + 1], "adapter")?);
        let mut values = base.to_vec();
        add_low_rank(&mut values, &a, &b, self.layout.rank(), self.layout.scale());
        Param::of(&Tensor::from_vec(values, base.dims(), &Device::Cpu)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::varied_weights;
    use starling_checkpoint::examples::{tiny_config, tiny_configs};
    use starling_protocol::lora::LoraTarget;

    fn layout(targets: &[LoraTarget]) -> LoraLayout {
        LoraLayout::new(&tiny_config(), &LoraSpec { rank: 3, alpha: 6.0, targets: targets.to_vec() })
    }

    #[test]
    fn adapters_lie_on_the_rows_of_their_fused_parameter_under_pefts_names() {
        let l = layout(&[LoraTarget::VProj, LoraTarget::DownProj]);
        let names: Vec<_> = l.tensors().into_iter().map(|(n, s)| (n, s[0], s[1])).collect();
        let name = |n: &str| format!("base_model.model.model.layers.{n}.weight");
        assert_eq!(
            names[..2],
            [(name("0.self_attn.v_proj.lora_A"), 3, 32), (name("0.self_attn.v_proj.lora_B"), 16, 3)]
        );
        assert_eq!(names[3], (name("0.mlp.down_proj.lora_B"), 32, 3));
        assert_eq!(l.modules.len(), 4);
        // q has 32 rows, k has 16.
        assert_eq!(l.modules[0].row, 48);
        let adapted: Vec<_> = l.by_param.into_iter().enumerate().filter(|(_, range)| !range.is_empty()).collect();
        assert_eq!(adapted, [(2, 0..1), (6, 1..2), (8, 2..3), (12, 3..4)]);
    }

    #[test]
    fn fresh_adapters_change_nothing_are_bounded_and_follow_from_the_seed() {
        let (l, cfg) = (layout(&LoraTarget::ALL), tiny_config());
        let base = varied_weights(&cfg, 5);
        let start = |seed| l.start(seed, &Device::Cpu).unwrap();
        let host = |t: &Tensor| to_host(t, "").unwrap();
        let adapted = base.adapted(Some(Adapters { layout: l.clone(), values: start(1) }));
        assert!(adapted.to_safetensors().unwrap() == base.to_safetensors().unwrap());
        let a = host(&start(1)[0]);
        let bound = 1.0 / 32f32.sqrt();
        assert!(a.iter().all(|v| v.abs() <= bound) && a.iter().any(|v| v.abs() > 0.8 * bound));
        assert_eq!(a, host(&start(1)[0]));
        assert_ne!(a, host(&start(2)[0]));
        assert_ne!(a, host(&start(1)[2]));
    }

    #[test]
    fn the_factors_of_a_fused_parameter_are_the_same_by_own_code_and_by_candle() {
        for cfg in tiny_configs() {
            let targets = vec![LoraTarget::QProj, LoraTarget::VProj, LoraTarget::UpProj];
            let layout = LoraLayout::new(&cfg, &LoraSpec { rank: 3, alpha: 5.0, targets });
            let values = layout.start(1, &Device::Cpu).unwrap().iter().map(|t| (t + 0.25).unwrap()).collect();
            let adapters = Adapters { layout, values };
            for (i, param) in varied_weights(&cfg, 5).params(&cfg).unwrap().iter().enumerate() {
                let own = adapters.factors(i, param.dims()[0]).unwrap();
                let other = adapters.factors_composed(i, param.dims()[0], &Device::Cpu).unwrap();
                assert_eq!(own.is_some(), !adapters.layout.by_param[i].is_empty());
                assert_eq!(own.map(|f| f.map(|f| f.to_vec())), other.map(|f| f.map(|f| to_host(&f, "").unwrap())));
            }
        }
    }
}
