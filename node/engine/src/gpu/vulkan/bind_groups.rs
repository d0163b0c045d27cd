//! The bind groups of a GPU. Each decoded token runs the same shaders on the same buffers, so they are made once.

use parking_lot::Mutex;
use std::collections::HashMap;

use super::kernels::Kernel;

/// Most bind groups that are kept. A layer with adapters needs about 100 to serve and train, so this suffices for
/// several models of 40 layers. At about 1 KiB each they take 16 MiB.
const GROUPS_MAX: usize = 1 << 14;

#[derive(Debug, Default)]
pub(super) struct BindGroups(Mutex<HashMap<(Kernel, Vec<wgpu::Buffer>), wgpu::BindGroup>>);

#[expect(clippy::mutable_key_type, reason = "buffers are hashed by their identity")]
impl BindGroups {
    /// The bind group of a shader with these buffers, which `make` creates if there is none yet.
    pub(super) fn get(
        &self,
        kernel: Kernel,
        buffers: Vec<wgpu::Buffer>,
        make: impl FnOnce(&[wgpu::Buffer]) -> wgpu::BindGroup,
    ) -> wgpu::BindGroup {
        let groups = &mut *self.0.lock();
        if groups.len() >= GROUPS_MAX {
            groups.clear();
        }
        groups.entry((kernel, buffers)).or_insert_with_key(|(_, buffers)| make(buffers)).clone()
    }

    /// Drops the bind groups of a buffer, which would keep its memory allocated.
    pub(super) fn forget(&self, buffer: &wgpu::Buffer) {
        self.0.lock().retain(|(_, buffers), _| !buffers.contains(buffer));
    }
}
