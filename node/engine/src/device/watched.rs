//! The memory of a GPU on which another engine computes.

use crate::gpu::vulkan::{GpuAdapter, MemoryBytes, find};

/// A GPU that is only asked for its memory, which takes none of it.
#[derive(Debug)]
pub struct WatchedGpu(GpuAdapter);

impl WatchedGpu {
    /// The GPU that its driver calls `name`. Of several equal cards it is the one with the number `index`, or the first.
    #[must_use]
    pub fn find(name: &str, index: Option<usize>) -> Option<Self> {
        let named = find().into_iter().enumerate().filter(|(_, adapter)| adapter.name == name);
        named.min_by_key(|(number, _)| Some(*number) != index).map(|(_, adapter)| Self(adapter))
    }

    #[must_use]
    pub fn memory(&self) -> MemoryBytes {
        self.0.memory()
    }
}
