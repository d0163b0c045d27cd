//! Memory that a GPU has, and that other programs left free.

/// One twentieth of the budget is never allocated, because the driver allocates from it too.
const RESERVE_SHARE: u64 = 20;

/// Bytes of a GPU's own memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryBytes {
    pub total: u64,
    /// What this process may still take; all of it where the driver does not tell.
    pub free: u64,
    /// What this process has; 0 where the driver does not tell.
    pub held: u64,
}

impl MemoryBytes {
    /// Whether `bytes` more stay within the budget. A driver that does not report its memory has no known limit.
    pub(super) fn has_room_for(self, bytes: u64) -> bool {
        self.total == 0 || bytes + (self.free + self.held) / RESERVE_SHARE <= self.free
    }
}

/// Asks the driver about the largest device-local heap, which holds our buffers. A card without Resizable BAR has a
/// second one of 256 MiB. Returns zeros if the driver is older than Vulkan 1.1.
#[cfg(not(target_os = "macos"))]
pub(super) fn of(adapter: &wgpu::Adapter) -> MemoryBytes {
    use ash::vk;
    // SAFETY: the adapter is only asked, and lives as long as the borrow.
    let Some(adapter) = (unsafe { adapter.as_hal::<wgpu::hal::api::Vulkan>() }) else { return MemoryBytes::default() };
    let instance = adapter.shared_instance();
    if instance.instance_api_version() < vk::API_VERSION_1_1 {
        return MemoryBytes::default();
    }
    let mut budget = vk::PhysicalDeviceMemoryBudgetPropertiesEXT::default();
    let mut properties = vk::PhysicalDeviceMemoryProperties2::default().push_next(&mut budget);
    // SAFETY: the instance has this function since 1.1, and a driver passes over a structure that it does not know.
    unsafe {
        let instance = instance.raw_instance();
        instance.get_physical_device_memory_properties2(adapter.raw_physical_device(), &mut properties);
    }
    let heaps = properties.memory_properties;
    let own = heaps.memory_heaps.iter().zip(budget.heap_budget.iter().zip(&budget.heap_usage));
    let own = own.take(heaps.memory_heap_count as usize);
    let own = own.filter(|(heap, _)| heap.flags.contains(vk::MemoryHeapFlags::DEVICE_LOCAL));
    match own.max_by_key(|(heap, _)| heap.size) {
        None => MemoryBytes::default(),
        Some((heap, (0, _))) => MemoryBytes { total: heap.size, free: heap.size, held: 0 },
        Some((heap, (budget, usage))) => MemoryBytes {
            total: heap.size,
            free: budget.saturating_sub(*usage).min(heap.size),
            held: heap.size.min(*usage),
        },
    }
}

/// The share of the unified memory that Metal recommends for one process.
#[cfg(target_os = "macos")]
pub(super) fn of(adapter: &wgpu::Adapter) -> MemoryBytes {
    use objc2_metal::{MTLCopyAllDevices, MTLDevice};
    let name = adapter.get_info().name;
    let device = MTLCopyAllDevices().to_vec().into_iter().find(|device| device.name().to_string() == name);
    device.map_or_else(MemoryBytes::default, |device| {
        let (total, held) = (device.recommendedMaxWorkingSetSize(), device.currentAllocatedSize() as u64);
        MemoryBytes { total, free: total.saturating_sub(held), held }
    })
}
