//! Devices: their choice, their description, and the speeds that they reach, which bound generation and training.

#[cfg_attr(not(feature = "cuda"), path = "no_cuda.rs")]
mod cuda;
mod measure;
mod watched;

use std::str::FromStr;
use std::sync::Arc;

use candle_core::Device;
use starling_checkpoint::LlamaConfig;
use starling_compute::{GpuError, UnusedGpu};
use starling_machine::memory;
use starling_protocol::job::WeightDtype;
use starling_protocol::lora::LoraSpec;
use starling_protocol::record::DeviceRecord;
use sysinfo::{CpuRefreshKind, RefreshKind, System};

pub use watched::WatchedGpu;

use crate::error::DeviceError;
use crate::gpu::plan::{self, Trained};
use crate::gpu::self_test::{self, Numerics};
pub use crate::gpu::vulkan::MemoryBytes;
use crate::gpu::vulkan::{GpuAdapter, Kind, Vulkan, find, lack};
use crate::gpu::{Gpu as _, rates};
use crate::kernels::{Arithmetic, simd_level};
use crate::par;
pub use measure::measure;
pub(crate) use measure::{best_of, flops_per_s, to_f64};
use starling_compute::WeightFormat;

/// The device that a user asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeviceChoice {
    /// The first CUDA device where this build and this machine have one, else the fastest kind of GPU that computes
    /// rightly through Vulkan, else the processor.
    #[default]
    Auto,
    Cpu,
    /// The CUDA device of this number.
    Cuda(usize),
    /// The Vulkan device of this number, be it software.
    Vulkan(usize),
}

impl FromStr for DeviceChoice {
    type Err = DeviceError;
    fn from_str(s: &str) -> Result<Self, DeviceError> {
        let number = |name: &str| match s.strip_prefix(name)? {
            "" => Some(0),
            rest => rest.strip_prefix(':')?.parse().ok(),
        };
        match s {
            "auto" => Some(Self::Auto),
            "cpu" => Some(Self::Cpu),
            _ => number("cuda").map(Self::Cuda).or_else(|| number("vulkan").map(Self::Vulkan)),
        }
        .ok_or_else(|| DeviceError::Unknown { got: s.chars().take(80).collect() })
    }
}

/// What models compute on: a device of candle's, or a GPU through Vulkan beside the processor.
///
/// Each clone is another user of the device: one for which a GPU has no room computes on the processor, and the others
/// go on.
#[derive(Debug)]
pub struct ComputeDevice {
    tensors: Device,
    gpu: Option<Arc<OpenGpu>>,
    /// GPUs that `auto` found and did not take.
    refused: Option<UnusedGpu>,
}

/// A GPU that passed the self-test.
#[derive(Debug)]
pub(crate) struct OpenGpu {
    pub(crate) vulkan: Arc<Vulkan>,
    /// Place, name and driver.
    name: String,
    numerics: Numerics,
    /// Rate of a matrix product in f32, measured when the GPU was opened.
    flops_per_s: f64,
}

impl Clone for ComputeDevice {
    fn clone(&self) -> Self {
        let gpu = self.gpu.as_ref().map(|gpu| {
            Arc::new(OpenGpu { vulkan: Arc::new(gpu.vulkan.for_another()), name: gpu.name.clone(), ..**gpu })
        });
        Self { tensors: self.tensors.clone(), gpu, refused: self.refused.clone() }
    }
}

impl From<Device> for ComputeDevice {
    fn from(tensors: Device) -> Self {
        Self { tensors, gpu: None, refused: None }
    }
}

impl From<&Device> for ComputeDevice {
    fn from(tensors: &Device) -> Self {
        tensors.clone().into()
    }
}

impl From<&Self> for ComputeDevice {
    fn from(device: &Self) -> Self {
        device.clone()
    }
}

impl ComputeDevice {
    /// Where tensors live.
    #[must_use]
    pub fn tensors(&self) -> &Device {
        &self.tensors
    }

    /// Whether the processor computes; so it does once a GPU has failed.
    #[must_use]
    pub fn is_cpu(&self) -> bool {
        self.gpu().is_none() && self.tensors.is_cpu()
    }

    /// The GPU that is not used, or not for all models, if there is one.
    #[must_use]
    pub fn unused_gpu(&self) -> Option<UnusedGpu> {
        let Some(OpenGpu { vulkan, name, .. }) = self.gpu.as_deref() else { return self.refused.clone() };
        let unused =
            |fault: GpuError, what| UnusedGpu { why: format!("{name}: {what}{fault}"), lacks_room: fault.lacks_room() };
        let failed = vulkan.fault().map(|fault| unused(fault, ""));
        failed.or_else(|| vulkan.lacks().map(|lack| unused(lack, "a model computes on the CPU, as ")))
    }

    /// The memory of the GPU now; `None` without one in use.
    #[must_use]
    pub fn gpu_memory(&self) -> Option<MemoryBytes> {
        self.gpu().map(|gpu| gpu.vulkan.memory())
    }

    /// Bytes of main memory that an integrated GPU takes to serve and train a model, in addition to the host's copies;
    /// 0 for other devices.
    #[must_use]
    pub fn gpu_main_memory_bytes(&self, model: &LlamaConfig, lora: Option<&LoraSpec>) -> u64 {
        let trained = Trained::of(model, lora);
        self.gpu().map_or(0, |gpu| plan::main_memory_bytes(&gpu.vulkan, model, trained))
    }

    /// Gives the GPU's memory that nothing uses any more back at once.
    pub fn trim_gpu(&self) {
        if let Some(gpu) = self.gpu() {
            gpu.vulkan.trim();
        }
    }

    /// What went wrong with the GPU, if it was in use.
    pub(crate) fn fault(&self) -> Option<GpuError> {
        self.gpu.as_ref()?.vulkan.fault()
    }

    /// The device for a user that had no room on the GPU, or found it broken: the processor computes for it.
    #[must_use]
    pub fn without_gpu(&self, why: &GpuError) -> Self {
        let other = self.clone();
        if let Some(gpu) = other.gpu() {
            gpu.vulkan.give_up(why);
        }
        other
    }

    /// Destroys the GPU's device, as a driver may do at any time.
    #[cfg(test)]
    pub(crate) fn lose_gpu(&self) {
        self.gpu.as_ref().unwrap().vulkan.lose();
    }

    /// The GPU, unless it has failed.
    pub(crate) fn gpu(&self) -> Option<&Arc<OpenGpu>> {
        self.gpu.as_ref().filter(|gpu| gpu.vulkan.fault().is_none())
    }
}

impl DeviceChoice {
    /// The memory of the Vulkan device that is named, or of the card that `auto` tries first. Nothing is opened for it.
    #[must_use]
    pub fn vulkan_memory(self) -> Option<MemoryBytes> {
        match self {
            Self::Vulkan(ordinal) => find().get(ordinal).map(GpuAdapter::memory),
            Self::Auto if cuda::count() == 0 => {
                find().iter().find(|gpu| gpu.kind == Kind::Discrete).map(GpuAdapter::memory)
            }
            Self::Auto | Self::Cpu | Self::Cuda(_) => None,
        }
    }

    /// Opens the device. A GPU is compared with the processor first, which takes some tenths of a second.
    ///
    /// # Errors
    /// `NoCuda`, `Absent`, `Cuda` or `Gpu` for a device that this build or this machine does not have, or that computes
    /// wrongly.
    pub fn open(self) -> Result<ComputeDevice, DeviceError> {
        self.open_nicely(0)
    }

    /// [`DeviceChoice::open`], where a driver that computes on the processor does so with this niceness.
    ///
    /// # Errors
    /// As [`DeviceChoice::open`].
    pub fn open_nicely(self, nice: i32) -> Result<ComputeDevice, DeviceError> {
        match self {
            Self::Cpu => Ok(Device::Cpu.into()),
            Self::Cuda(ordinal) => Ok(cuda::open(ordinal)?.into()),
            Self::Vulkan(ordinal) => {
                let found = find();
                let absent = DeviceError::Absent { kind: "Vulkan", ordinal, count: found.len() };
                Ok(open_gpu(ordinal, found.get(ordinal).ok_or(absent)?, nice)?)
            }
            Self::Auto if cuda::count() > 0 => Ok(cuda::open(0)?.into()),
            Self::Auto => Ok(best_gpu()),
        }
    }
}

/// The fastest kind of GPU that computes rightly, or the processor with the reasons against each.
fn best_gpu() -> ComputeDevice {
    let mut found: Vec<_> = find().into_iter().enumerate().filter(|(_, gpu)| gpu.kind != Kind::Software).collect();
    // Stable, so the driver's order decides between equals.
    found.sort_by_key(|(_, gpu)| std::cmp::Reverse(gpu.kind));
    let (mut refused, mut lacks_room) = (Vec::new(), false);
    for (ordinal, gpu) in found {
        match open_gpu(ordinal, &gpu, 0) {
            Ok(device) => return device,
            Err(e) => {
                lacks_room |= e.lacks_room();
                refused.push(format!("vulkan:{ordinal} {}: {e}", gpu.name));
            }
        }
    }
    let refused = (!refused.is_empty()).then(|| UnusedGpu { why: refused.join("; "), lacks_room });
    ComputeDevice { tensors: Device::Cpu, gpu: None, refused }
}

/// Opens a GPU, tests it and measures its speed.
pub(crate) fn open_gpu(ordinal: usize, found: &GpuAdapter, nice: i32) -> Result<ComputeDevice, GpuError> {
    let open = || {
        let mut vulkan = Vulkan::open(found)?;
        let numerics = self_test::run(&vulkan)?;
        let flops_per_s = rates::flops_per_s(&vulkan)?;
        vulkan.set_speed(flops_per_s);
        let name = format!("vulkan:{ordinal} {}, {}", found.name, found.driver);
        Ok::<_, GpuError>(OpenGpu { vulkan: Arc::new(vulkan.for_another()), name, numerics, flops_per_s })
    };
    let gpu = match found.kind {
        // The driver's threads get the niceness of the one that opens it.
        Kind::Software => std::thread::scope(|scope| {
            let opening = scope.spawn(|| {
                par::set_nice(nice);
                open()
            });
            opening.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        }),
        _ => open(),
    }?;
    if !gpu.numerics.batch_invariant {
        tracing::warn!(
            "{}: the last bits of results depend on the batch, so a seed may not reproduce a completion",
            gpu.name
        );
    }
    Ok(ComputeDevice { tensors: Device::Cpu, gpu: Some(Arc::new(gpu)), refused: None })
}

/// Whether a Vulkan driver offers a GPU that is not software. Nothing is opened for it.
#[must_use]
pub fn vulkan_finds_gpu() -> bool {
    find().iter().any(|gpu| gpu.kind != Kind::Software)
}

/// Why `auto` finds no GPU on a machine that may have one, in words.
#[must_use]
pub fn no_gpu() -> String {
    lack()
}

/// A device's description, with its free memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probe {
    /// The part for the node's record.
    pub record: DeviceRecord,
    /// Bytes of memory that no process used.
    pub memory_free_bytes: u64,
}

/// Describes a device without measuring it.
///
/// # Errors
/// `Cuda` when its driver does not answer.
pub fn probe(device: &ComputeDevice) -> Result<Probe, DeviceError> {
    if let Some(gpu) = device.gpu() {
        let memory = gpu.vulkan.memory();
        let record = DeviceRecord { name: gpu.name.clone(), memory_bytes: memory.total, ..DeviceRecord::default() };
        return Ok(Probe { record, memory_free_bytes: memory.free });
    }
    if !device.tensors.is_cpu() {
        return cuda::probe(&device.tensors);
    }
    let system = System::new_with_specifics(RefreshKind::nothing().with_cpu(CpuRefreshKind::nothing()));
    let brand = system.cpus().first().map(|c| c.brand().trim()).filter(|b| !b.is_empty());
    let memory = memory();
    let record = DeviceRecord {
        name: format!("cpu {}", brand.unwrap_or(std::env::consts::ARCH)),
        memory_bytes: memory.total_bytes,
        ..DeviceRecord::default()
    };
    Ok(Probe { record, memory_free_bytes: memory.free_bytes })
}

/// Numeric class of generation on `device`: within one, the same weights and the same draw give the same bits,
/// unless the class ends in `-batch-dependent`. `dtype` is the least precision that it may compute in.
#[must_use]
pub fn numeric_class(device: &ComputeDevice, format: WeightFormat, dtype: WeightDtype) -> String {
    match device.gpu() {
        // GPUs and drivers differ in how they round; those that gave the same bits in the self-test are one class.
        Some(gpu) => {
            let Numerics { fingerprint, batch_invariant } = gpu.numerics;
            let kv = if dtype == WeightDtype::Bf16 { "-kv-bf16" } else { "" };
            format!("vulkan-{format}{kv}-{fingerprint:08x}{}", if batch_invariant { "" } else { "-batch-dependent" })
        }
        None if device.tensors.is_cpu() => {
            // The number after `v` changes with the order in which the kernels add.
            let dot = if Arithmetic::of(dtype) == Arithmetic::F32 { "" } else { "bf16" };
            format!("cpu-{format}-v2-{}{dot}", simd_level().name())
        }
        None => format!("cuda-{format}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_choice_is_read_or_refused_by_name() {
        let read = |s: &str| s.parse::<DeviceChoice>();
        assert_eq!(read("auto").unwrap(), DeviceChoice::Auto);
        assert_eq!(read("cpu").unwrap(), DeviceChoice::Cpu);
        assert_eq!((read("cuda").unwrap(), read("cuda:3").unwrap()), (DeviceChoice::Cuda(0), DeviceChoice::Cuda(3)));
        assert_eq!(read("vulkan").unwrap(), DeviceChoice::Vulkan(0));
        assert_eq!(read("vulkan:1").unwrap(), DeviceChoice::Vulkan(1));
        for bad in ["", "gpu", "cuda:", "cuda:-1", "cuda:x", "cuda3", "vulkan:", "CPU"] {
            let e = read(bad).unwrap_err().to_string();
            assert!(e.contains("auto, cpu, cuda") && e.ends_with(&format!("got `{bad}`")), "{e}");
        }
    }

    #[test]
    fn what_is_not_there_is_refused() {
        let e = DeviceChoice::Cuda(99).open().unwrap_err();
        assert!(matches!(e, DeviceError::NoCuda | DeviceError::Absent { ordinal: 99, .. }), "{e}");
        let e = DeviceChoice::Vulkan(99).open().unwrap_err();
        assert!(matches!(e, DeviceError::Absent { kind: "Vulkan", ordinal: 99, .. }), "{e}");
    }

    /// Its own device, as others use the tests' one.
    #[test]
    fn a_model_that_has_no_room_on_a_gpu_leaves_it_to_others() {
        let device = match DeviceChoice::Vulkan(0).open() {
            Err(DeviceError::Absent { .. }) => return, // `testing::devices` tells of it
            opened => opened.unwrap(),
        };
        let (small, large) = (device.clone(), device.clone());
        large.gpu().unwrap().vulkan.give_up(&GpuError::OutOfMemory { asked_bytes: 7 });
        assert!(large.is_cpu() && large.fault().is_some());
        assert!(!small.is_cpu() && !device.is_cpu() && small.fault().is_none());
        let again = device.clone();
        assert!(again.is_cpu(), "the large one's next attempt");
        drop(large);
        let UnusedGpu { why, lacks_room } = device.unused_gpu().unwrap();
        assert!(why.contains("a model computes on the CPU, as the GPU's memory is full: 1 MiB"), "{why}");
        assert!(lacks_room);
        let class = |device| numeric_class(device, WeightFormat::F32, WeightDtype::F32);
        assert!(class(&device).starts_with("vulkan-f32-") && class(&again).starts_with("cpu-f32-"));
        drop(again);
        assert!(device.unused_gpu().is_none());
        std::thread::sleep(std::time::Duration::from_secs(2));
        assert!(!device.clone().is_cpu(), "the next model may have room");
    }

    #[test]
    fn the_numeric_class_of_a_gpu_shows_whether_results_depend_on_the_batch() {
        let Some(mut device) = crate::testing::devices().into_iter().nth(1) else { return };
        let mut class = |batch_invariant| {
            Arc::get_mut(device.gpu.as_mut().unwrap()).unwrap().numerics = Numerics { fingerprint: 7, batch_invariant };
            numeric_class(&device, WeightFormat::F32, WeightDtype::F32)
        };
        assert_eq!(class(true), "vulkan-f32-00000007");
        assert_eq!(class(false), "vulkan-f32-00000007-batch-dependent");
    }

    #[test]
    fn the_processor_says_what_it_is_and_reaches() {
        let cpu = Device::Cpu.into();
        let mut probe = probe(&cpu).unwrap();
        assert!(probe.record.name.starts_with("cpu ") && probe.record.compute_capability.is_none());
        assert!(probe.memory_free_bytes > 0 && probe.memory_free_bytes <= probe.record.memory_bytes);
        measure(&cpu, 2, &mut probe).unwrap();
        // Bounds between the slowest machine that runs this and more than any machine has.
        assert!((1 << 26..1 << 44).contains(&probe.record.bandwidth_bytes_per_s.unwrap()), "{probe:?}");
        assert!((1 << 26..1 << 50).contains(&probe.record.flops_per_s.unwrap()), "{probe:?}");
    }
}
