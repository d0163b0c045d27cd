//! The memory of NVIDIA GPUs through NVML, which needs no CUDA context and so takes none of it.

use crate::Gpu;
use crate::cuda::WSL_LIBRARIES;
use nvml_wrapper::Nvml;
use nvml_wrapper::enums::device::UsedGpuMemory;
use std::collections::BTreeMap;
use std::sync::LazyLock;

static NVML: LazyLock<Option<Nvml>> = LazyLock::new(|| {
    let names = ["libnvidia-ml.so.1".to_owned(), format!("{WSL_LIBRARIES}/libnvidia-ml.so.1")];
    names.iter().find_map(|name| Nvml::builder().lib_path(name.as_ref()).init().ok())
});

/// A GPU whose memory is watched.
#[derive(Debug)]
pub struct WatchedNvidiaGpu {
    uuid: String,
}

/// One reading of a GPU's memory.
#[derive(Debug)]
pub struct NvidiaMemory {
    pub total_bytes: u64,
    pub free_bytes: u64,
    /// The bytes of each process by its id. WSL2 reports none, and a container may get the ids of its host.
    pub by_process: BTreeMap<u32, u64>,
}

impl WatchedNvidiaGpu {
    /// `None` if NVML is missing or does not report the memory of `gpu`.
    #[must_use]
    pub fn find(gpu: &Gpu) -> Option<Self> {
        let uuid = gpu.uuid.clone()?;
        NVML.as_ref()?.device_by_uuid(uuid.as_str()).ok()?.memory_info().ok()?;
        Some(Self { uuid })
    }

    /// `None` if the driver fails, or if a process's memory has changed during the reading.
    #[must_use]
    pub fn memory(&self) -> Option<NvidiaMemory> {
        let device = NVML.as_ref()?.device_by_uuid(self.uuid.as_str()).ok()?;
        let read_processes = || -> BTreeMap<u32, u64> {
            let lists = [device.running_compute_processes(), device.running_graphics_processes()];
            let known = lists.into_iter().flatten().flatten().filter_map(|process| match process.used_gpu_memory {
                UsedGpuMemory::Used(bytes) => Some((process.pid, bytes)),
                UsedGpuMemory::Unavailable => None,
            });
            known.collect()
        };
        let by_process = read_processes();
        let memory = device.memory_info().ok()?;
        let is_consistent = read_processes() == by_process;
        is_consistent.then_some(NvidiaMemory { total_bytes: memory.total, free_bytes: memory.free, by_process })
    }
}
