//! Adapters as a step publishes them.

use candle_core::{Device, Tensor};
use starling_checkpoint::LlamaConfig;
use starling_checkpoint::lora::{check_spec, published_spec};
use starling_compute::TrainError;
use starling_protocol::job::WeightDtype;

use super::Trainer;
use super::dtype::masters;
use super::lora::{Adapters, LoraLayout};
use crate::tensors::to_host;

impl Adapters {
    /// Reads published adapters of a model.
    pub(crate) fn read(cfg: &LlamaConfig, bytes: &[u8]) -> Result<Self, TrainError> {
        let layout = LoraLayout::new(cfg, &published_spec(bytes)?);
        Ok(Self { values: layout.shaped(layout.in_files().read(bytes)?, &Device::Cpu)?, layout })
    }
}

fn on_host(values: &[Tensor]) -> Result<Vec<Vec<f32>>, TrainError> {
    values.iter().map(|value| Ok(to_host(value, "adapter")?)).collect()
}

impl Trainer {
    /// The adapters as they are published, for [`crate::Weights::with_adapters`]; `None` without adapters. Equal adapters give equal bytes.
    ///
    /// # Errors
    /// `Tensor` if the values cannot be read from the device.
    pub fn published_adapters(&self) -> Result<Option<Vec<u8>>, TrainError> {
        let Some(adapters) = &self.adapters else { return Ok(None) };
        let values = on_host(&super::values(&self.slots))?;
        Ok(Some(adapters.layout.in_files().publish(self.options.adapter_dtype, self.options.dtype, &values, &[])?))
    }

    /// Starts from what former jobs have trained on a 4-bit base, which is also the reference policy.
    ///
    /// # Errors
    /// `Adapters` or `Safetensors`.
    pub fn continue_adapters(&mut self, former: &[u8]) -> Result<(), TrainError> {
        let Some(frozen) = &self.adapters else { return Ok(()) };
        let values =
            frozen.layout.shaped(frozen.layout.in_files().continuing(former, self.options.seed)?, &self.device)?;
        self.reference = Some(frozen.base.with_adapters(&self.cfg, former)?);
        self.slots.iter_mut().zip(values).for_each(|(slot, value)| slot.value = value);
        Ok(())
    }

    /// Goes on from published adapters. What rounding took from them comes from the optimizer's state, if that was
    /// loaded before: where it rounds to the published value, its own one counts.
    ///
    /// # Errors
    /// `Adapters` or `Safetensors`; nothing has changed then.
    pub fn load_adapters(&mut self, bytes: &[u8]) -> Result<(), TrainError> {
        let published = Adapters::read(&self.cfg, bytes)?;
        check_spec(self.options.lora.as_ref(), &published.layout.spec)?;
        let mut values = Vec::new();
        for (value, slot) in published.values.iter().zip(&self.slots) {
            let value = value.to_device(&self.device)?;
            let rounds = self.options.adapter_dtype == WeightDtype::Bf16;
            values.push(if rounds { masters(&value, &slot.value)? } else { value });
        }
        self.slots.iter_mut().zip(values).for_each(|(slot, value)| slot.value = value);
        Ok(())
    }
}
