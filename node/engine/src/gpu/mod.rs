//! Models on a GPU: one list of operators, the CPU's kernels as their reference, and Vulkan through wgpu.
//!
//! ```text
//! generate, train, optimizer ─▶ ops ─▶ reference   the CPU's kernels, which every device is compared with
//!                                  └─▶ vulkan      shaders/*.wgsl on any maker's GPU
//! ```
//!
//! [`known`] finds the weights that a GPU has already, so that sampler and trainer share them, and [`plan`] says what
//! fits beside them.
//!
//! A back end implements [`Gpu`]. It knows rows, places and paths, and nothing of requests.

pub(crate) mod adapters;
pub(crate) mod cases;
mod cases_back;
pub(crate) mod generate;
pub(crate) mod known;
pub(crate) mod layer;
pub(crate) mod matrix;
pub(crate) mod model;
mod operands;
pub(crate) mod ops;
pub(crate) mod optimizer;
pub(crate) mod paths;
pub(crate) mod plan;
#[cfg(test)]
mod plan_tests;
pub(crate) mod rates;
pub(crate) mod reference;
mod reference_back;
pub(crate) mod self_test;
pub(crate) mod sink;
pub(crate) mod speeds;
#[cfg(test)]
mod tests;
pub(crate) mod train;
mod train_back;
pub(crate) mod vulkan;

use std::ops::Range;

use starling_compute::GpuError;

use ops::{Memory, Op};

/// A device that computes the operators.
pub(crate) trait Gpu {
    type Memory: Memory;

    /// Most words of one allocation.
    fn longest(&self) -> usize;

    /// Memory of `words` words, which are zeros.
    fn alloc(&self, words: usize) -> Result<Self::Memory, GpuError>;

    /// Writes words to their place, before all that is run afterwards.
    fn write(&self, to: &Self::Memory, at: usize, words: &[u32]) -> Result<(), GpuError>;

    /// Fills memory with zeros.
    fn clear(&self, memory: &Self::Memory) -> Result<(), GpuError>;

    /// Copies all of `from` to the beginning of `to`.
    fn copy(&self, from: &Self::Memory, to: &Self::Memory) -> Result<(), GpuError>;

    /// Runs operators one after the other. Their faults may show in a later `read` only.
    fn run(&self, ops: &[Op<'_, Self::Memory>]) -> Result<(), GpuError>;

    /// The device is not used any more, for this reason.
    fn give_up(&self, why: &GpuError);

    /// Waits for all that was run, and reads. Whatever went wrong until now is an error here, so that no wrong number
    /// leaves the device.
    fn read(&self, from: &Self::Memory, words: Range<usize>) -> Result<Vec<u32>, GpuError>;

    /// [`Gpu::run`] and then [`Gpu::read`], which a device may do in one submission.
    fn run_and_read(
        &self,
        ops: &[Op<'_, Self::Memory>],
        from: &Self::Memory,
        words: Range<usize>,
    ) -> Result<Vec<u32>, GpuError> {
        self.run(ops)?;
        self.read(from, words)
    }
}
