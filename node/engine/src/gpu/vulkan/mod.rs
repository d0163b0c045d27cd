//! Any maker's GPU through Vulkan, or Metal on a Mac. Its library is loaded when a GPU is looked for: without it there is none.

mod bind_groups;
mod calls;
#[cfg(test)]
mod calls_tests;
mod device;
#[cfg(test)]
#[cfg(not(target_os = "macos"))]
mod driver_tests;
#[cfg(test)]
#[cfg(not(target_os = "macos"))]
mod fake_driver;
mod kernels;
mod memory;
mod queue;
#[cfg(test)]
mod shader_tests;

use starling_machine::{Os, remedy};
use std::pin::pin;
use std::task::{Context, Poll, Waker};

pub(crate) use device::{Vulkan, VulkanMemory};
pub use memory::MemoryBytes;

/// wgpu translates the same shaders for Metal, and the self-test decides whether their results are right.
const BACKEND: wgpu::Backends = match Os::CURRENT {
    Os::MacOs => wgpu::Backends::METAL,
    Os::Linux | Os::Windows => wgpu::Backends::VULKAN,
};

/// A GPU that a driver offers.
#[derive(Debug)]
pub(crate) struct GpuAdapter {
    adapter: wgpu::Adapter,
    /// The driver's name for it.
    pub(crate) name: String,
    /// The driver, with its version.
    pub(crate) driver: String,
    pub(crate) kind: Kind,
}

starling_send_sync::checked_send_sync!(GpuAdapter: adapter, name, driver, kind);

impl GpuAdapter {
    pub(crate) fn memory(&self) -> MemoryBytes {
        memory::of(&self.adapter)
    }
}

/// What a driver computes on, the fastest kind last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// The processor plays a GPU.
    Software,
    /// A part of the processor.
    Integrated,
    /// Hardware of another machine, or behind another interface.
    Virtual,
    /// A card with memory of its own.
    Discrete,
}

/// The GPUs of all Vulkan drivers, in the drivers' order.
pub(crate) fn find() -> Vec<GpuAdapter> {
    adapters(&wgpu::Instance::new(instance_descriptor()))
}

/// Sets none of wgpu's memory thresholds: it applies them to every device-local heap, so a card without Resizable BAR
/// would refuse buffers of 256 MiB.
fn instance_descriptor() -> wgpu::InstanceDescriptor {
    wgpu::InstanceDescriptor {
        backends: BACKEND,
        // The only driver for WSL2, Mesa's dzn, is not certified as conformant. The self-test decides instead.
        flags: wgpu::InstanceFlags::ALLOW_UNDERLYING_NONCOMPLIANT_ADAPTER,
        ..wgpu::InstanceDescriptor::new_without_display_handle()
    }
}

fn adapters(instance: &wgpu::Instance) -> Vec<GpuAdapter> {
    let adapters = ready(instance.enumerate_adapters(BACKEND));
    adapters
        .into_iter()
        .map(|adapter| {
            let info = adapter.get_info();
            let kind = match info.device_type {
                wgpu::DeviceType::Cpu => Kind::Software,
                wgpu::DeviceType::IntegratedGpu => Kind::Integrated,
                wgpu::DeviceType::DiscreteGpu => Kind::Discrete,
                wgpu::DeviceType::VirtualGpu | wgpu::DeviceType::Other => Kind::Virtual,
            };
            let driver = format!("{} {}", info.driver, info.driver_info).trim().to_owned();
            GpuAdapter { adapter, name: info.name, driver, kind }
        })
        .collect()
}

/// Why [`find`] finds nothing, in words.
pub(crate) fn lack() -> String {
    #[cfg(target_os = "macos")]
    let what = "no GPU was found, and Vulkan is not needed";
    #[cfg(not(target_os = "macos"))]
    // SAFETY: the library is the system's own, which `find` loads as well.
    let what = match unsafe { ash::Entry::load() } {
        Err(_) => "this machine has no Vulkan library",
        Ok(_) => "no Vulkan driver of this machine finds one",
    };
    format!("{what} ({})", remedy::VULKAN_DRIVER)
}

/// The result of a future that only a browser would have to wait for.
fn ready<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return result;
        }
        std::thread::yield_now();
    }
}
