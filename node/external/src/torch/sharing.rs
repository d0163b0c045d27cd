//! PyTorch in a shared step.

use super::TorchTrainer;
use super::calls::{Call, Part};
use starling_checkpoint::lora::AdapterLayout;
use starling_compute::TrainError;
use starling_compute::train::driver::TrainableModel;
use starling_compute::train::shared::{self, GradientSum, SharedWork, SharingModel};
use starling_protocol::job::WeightDtype;
use starling_protocol::shared_step::Ability;

impl TorchTrainer {
    /// Keeps the current adapters as a former version, and loads the next ones. It needs no GPU.
    ///
    /// # Errors
    /// `Checkpoint` if they are not those of this job; `Lost`, `Stopped`.
    pub fn follow(&mut self, adapters: Option<&[u8]>) -> Result<Ability, TrainError> {
        let Some(adapters) = adapters else { return Ok(shared::ability_of(self)) };
        let values = self.adapters.as_ref().map(|layout| layout.read(adapters)).transpose()?.unwrap_or_default();
        self.keep_weights()?;
        self.probe = None;
        self.write_all(Part::Master, &values)?;
        Ok(shared::ability_of(self))
    }

    /// A contributor's side of a shared step, with its sum rounded to `dtype`.
    ///
    /// # Errors
    /// As [`shared::contribute`].
    pub fn contribute(&mut self, work: &mut SharedWork, dtype: WeightDtype) -> Result<GradientSum, TrainError> {
        let config = self.config.clone();
        let values = shared::contribute(self, &config, work)?;
        GradientSum::of(self, &values, dtype)
    }

    fn write_all(&mut self, part: Part, values: &[Vec<f32>]) -> Result<(), TrainError> {
        let mut tensors = values.iter().enumerate();
        tensors.try_for_each(|(tensor, values)| self.call(&Call::Write { tensor, part }, bytemuck::cast_slice(values)))
    }
}

impl SharingModel for TorchTrainer {
    fn adapter_layout(&self) -> Option<AdapterLayout> {
        self.adapters.clone()
    }

    fn gradient(&mut self) -> Result<Vec<Vec<f32>>, TrainError> {
        self.has_gradient = true;
        self.read_all(Part::Gradient)
    }

    fn set_gradient(&mut self, values: Vec<Vec<f32>>) -> Result<(), TrainError> {
        self.has_gradient = true;
        self.write_all(Part::Gradient, &values)
    }
}
