//! This machine's first Vulkan driver behind a layer that imitates real GPUs: their heaps, their queue and their loss.
//! The layer lies below wgpu, so wgpu takes the paths that it takes with such a driver.

use ash::vk;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_char};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use super::{GpuAdapter, adapters, find, instance_descriptor};

pub(super) const MIB: u64 = 1 << 20;
/// The part of VRAM that the host can map without Resizable BAR.
const BAR_BYTES: u64 = 256 * MIB;
/// What the desktop leaves of it. It is less than the software driver's longest buffer, of 128 MiB.
const BAR_BUDGET_BYTES: u64 = 120 * MIB;

/// The imitated GPU, and what was asked of it.
#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) integrated: bool,
    pub(super) conformant: bool,
    /// Size and budget of the large heap, from which everything is allocated.
    pub(super) vram_bytes: u64,
    pub(super) allocations: BTreeMap<vk::DeviceMemory, u64>,
    pub(super) peak_bytes: u64,
    /// The number of submissions, which is also the index of the newest one.
    pub(super) submissions: u64,
    /// The number of descriptor sets that were written: one for each new bind group.
    pub(super) bind_groups: u64,
    /// Submissions after this one do not finish.
    pub(super) stalled_after: Option<u64>,
    /// The number of waits for such a submission.
    pub(super) stalled_waits: u64,
    /// The device is lost during the wait for this submission or for a later one.
    pub(super) lost_at: Option<u64>,
    pub(super) lost: bool,
}

impl State {
    /// A discrete card without Resizable BAR.
    pub(super) fn card(vram_bytes: u64) -> Self {
        Self { conformant: true, vram_bytes, ..Self::default() }
    }

    pub(super) fn allocated_bytes(&self) -> u64 {
        self.allocations.values().sum()
    }
}

/// Vulkan's functions take no context, so there is one state, and tests take turns.
static STATE: LazyLock<Mutex<State>> = LazyLock::new(Mutex::default);
static TURN: Mutex<()> = Mutex::new(());
/// The driver's own functions that the layer replaces.
static REAL: Mutex<BTreeMap<CString, unsafe extern "system" fn()>> = Mutex::new(BTreeMap::new());
// SAFETY: the library is the system's own, which wgpu loads as well.
static LOADER: LazyLock<ash::Entry> = LazyLock::new(|| unsafe { ash::Entry::load() }.unwrap());

pub(super) fn state() -> MutexGuard<'static, State> {
    STATE.lock()
}

/// One test's use of the layer. Devices must be dropped before it.
pub(super) struct FakeDriver {
    pub(super) adapter: GpuAdapter,
    _turn: MutexGuard<'static, ()>,
}

impl FakeDriver {
    /// Looks for the imitated GPU as [`find`] does, or notes that the calling test was skipped.
    pub(super) fn new(gpu: State) -> Option<Self> {
        if find().is_empty() {
            starling_fixtures::skip("no Vulkan device: scripts/vulkan.sh brings one");
            return None;
        }
        let turn = TURN.lock();
        *state() = gpu;
        let wgpu::InstanceDescriptor { flags, memory_budget_thresholds: thresholds, .. } = instance_descriptor();
        let version = vk::API_VERSION_1_3;
        // SAFETY: the layer passes every call on to the loader, and wgpu gets the extensions that it asks for.
        let instance = unsafe {
            let entry = ash::Entry::from_static_fn(ash::StaticFn { get_instance_proc_addr });
            let extensions = wgpu::hal::vulkan::Instance::desired_extensions(&entry, version, flags).unwrap();
            let names: Vec<_> = extensions.iter().map(|name| name.as_ptr()).collect();
            let application = vk::ApplicationInfo::default().api_version(version);
            let info = vk::InstanceCreateInfo::default().application_info(&application).enabled_extension_names(&names);
            let raw = entry.create_instance(&info, None).unwrap();
            let instance = wgpu::hal::vulkan::Instance::from_raw(
                entry, raw, version, 0, None, extensions, flags, thresholds, false, None,
            );
            wgpu::Instance::from_hal::<wgpu::hal::api::Vulkan>(instance.unwrap())
        };
        let adapter = adapters(&instance).into_iter().next().expect("wgpu hides the GPU");
        Some(Self { adapter, _turn: turn })
    }
}

impl Drop for FakeDriver {
    fn drop(&mut self) {
        // The threads of a test that failed can end.
        state().stalled_after = None;
    }
}

/// Returns the layer's replacement of a function, or the function itself.
unsafe fn replace(name: *const c_char, function: vk::PFN_vkVoidFunction) -> vk::PFN_vkVoidFunction {
    // SAFETY: Vulkan's callers pass a C string.
    let name = unsafe { CStr::from_ptr(name) }.to_bytes();
    let name = name.strip_suffix(b"KHR").unwrap_or(name);
    let replacement = match name {
        b"vkGetDeviceProcAddr" => get_device_proc_addr as *const (),
        b"vkGetPhysicalDeviceProperties" => properties as *const (),
        b"vkGetPhysicalDeviceProperties2" => properties2 as *const (),
        b"vkGetPhysicalDeviceMemoryProperties2" => memory_properties2 as *const (),
        b"vkAllocateMemory" => allocate_memory as *const (),
        b"vkFreeMemory" => free_memory as *const (),
        b"vkUpdateDescriptorSets" => update_descriptor_sets as *const (),
        b"vkQueueSubmit" => queue_submit as *const (),
        b"vkWaitSemaphores" => wait_semaphores as *const (),
        b"vkGetSemaphoreCounterValue" => semaphore_counter_value as *const (),
        _ => return function,
    };
    REAL.lock().insert(CString::new(name).unwrap(), function?);
    // SAFETY: the caller casts it back to the signature that the name has.
    Some(unsafe { std::mem::transmute::<*const (), unsafe extern "system" fn()>(replacement) })
}

/// The driver's own function, whose type must be `F`.
unsafe fn real<F>(name: &CStr) -> F {
    let function = REAL.lock()[name];
    // SAFETY: `F` is a function pointer too.
    unsafe { std::mem::transmute_copy(&function) }
}

unsafe extern "system" fn get_instance_proc_addr(
    instance: vk::Instance,
    name: *const c_char,
) -> vk::PFN_vkVoidFunction {
    // SAFETY: the arguments are the caller's.
    unsafe { replace(name, LOADER.get_instance_proc_addr(instance, name)) }
}

unsafe extern "system" fn get_device_proc_addr(device: vk::Device, name: *const c_char) -> vk::PFN_vkVoidFunction {
    // SAFETY: the arguments are the caller's.
    unsafe { replace(name, real::<vk::PFN_vkGetDeviceProcAddr>(c"vkGetDeviceProcAddr")(device, name)) }
}

/// Finds a structure in a chain of extensions.
unsafe fn extension<'a, T: vk::TaggedStructure>(chain: *mut std::ffi::c_void) -> Option<&'a mut T> {
    // SAFETY: each structure of a chain begins with its type and the address of the next one.
    unsafe {
        let mut next = chain.cast::<vk::BaseOutStructure<'_>>();
        while next.as_ref()?.s_type != T::STRUCTURE_TYPE {
            next = (*next).p_next;
        }
        next.cast::<T>().as_mut()
    }
}

unsafe extern "system" fn properties(gpu: vk::PhysicalDevice, out: *mut vk::PhysicalDeviceProperties) {
    use vk::PhysicalDeviceType as Type;
    // SAFETY: the arguments are the caller's.
    unsafe {
        real::<vk::PFN_vkGetPhysicalDeviceProperties>(c"vkGetPhysicalDeviceProperties")(gpu, out);
        (*out).device_type = if state().integrated { Type::INTEGRATED_GPU } else { Type::DISCRETE_GPU };
    }
}

unsafe extern "system" fn properties2(gpu: vk::PhysicalDevice, out: *mut vk::PhysicalDeviceProperties2<'_>) {
    // SAFETY: the arguments are the caller's.
    unsafe {
        real::<vk::PFN_vkGetPhysicalDeviceProperties2>(c"vkGetPhysicalDeviceProperties2")(gpu, out);
        if let Some(driver) = extension::<vk::PhysicalDeviceDriverProperties<'_>>((*out).p_next) {
            driver.conformance_version.major = state().conformant.into();
        }
    }
}

/// Reports VRAM, main memory and the BAR window, as NVIDIA's driver does. The allocator asks by another function, and
/// sees the real heaps.
unsafe extern "system" fn memory_properties2(_: vk::PhysicalDevice, out: *mut vk::PhysicalDeviceMemoryProperties2<'_>) {
    use vk::MemoryPropertyFlags as Flags;
    let state = state();
    let (vram, host) = (vk::MemoryHeapFlags::DEVICE_LOCAL, vk::MemoryHeapFlags::empty());
    let heaps = [
        (state.vram_bytes, vram, Flags::DEVICE_LOCAL),
        (1 << 50, host, Flags::HOST_VISIBLE),
        (BAR_BYTES, vram, Flags::DEVICE_LOCAL | Flags::HOST_VISIBLE),
    ];
    // SAFETY: the caller passes a valid structure with a valid chain.
    let (memory, budget) = unsafe {
        (&mut (*out).memory_properties, extension::<vk::PhysicalDeviceMemoryBudgetPropertiesEXT<'_>>((*out).p_next))
    };
    (memory.memory_heap_count, memory.memory_type_count) = (3, 3);
    for (heap_index, (size, flags, property_flags)) in (0u32..).zip(heaps) {
        memory.memory_heaps[heap_index as usize] = vk::MemoryHeap { size, flags };
        memory.memory_types[heap_index as usize] = vk::MemoryType { property_flags, heap_index };
    }
    if let Some(budget) = budget {
        budget.heap_budget[..3].copy_from_slice(&heaps.map(|(size, ..)| size));
        budget.heap_budget[2] = BAR_BUDGET_BYTES;
        budget.heap_usage[0] = state.allocated_bytes();
    }
}

unsafe extern "system" fn allocate_memory(
    device: vk::Device,
    info: *const vk::MemoryAllocateInfo<'_>,
    allocator: *const vk::AllocationCallbacks<'_>,
    out: *mut vk::DeviceMemory,
) -> vk::Result {
    // SAFETY: the arguments are the caller's.
    unsafe {
        let result = real::<vk::PFN_vkAllocateMemory>(c"vkAllocateMemory")(device, info, allocator, out);
        if result == vk::Result::SUCCESS {
            let mut state = state();
            state.allocations.insert(*out, (*info).allocation_size);
            state.peak_bytes = state.peak_bytes.max(state.allocated_bytes());
        }
        result
    }
}

unsafe extern "system" fn free_memory(
    device: vk::Device,
    memory: vk::DeviceMemory,
    allocator: *const vk::AllocationCallbacks<'_>,
) {
    state().allocations.remove(&memory);
    // SAFETY: the arguments are the caller's.
    unsafe { real::<vk::PFN_vkFreeMemory>(c"vkFreeMemory")(device, memory, allocator) }
}

unsafe extern "system" fn update_descriptor_sets(
    device: vk::Device,
    write_count: u32,
    writes: *const vk::WriteDescriptorSet<'_>,
    copy_count: u32,
    copies: *const vk::CopyDescriptorSet<'_>,
) {
    state().bind_groups += 1;
    // SAFETY: the arguments are the caller's.
    unsafe {
        real::<vk::PFN_vkUpdateDescriptorSets>(c"vkUpdateDescriptorSets")(
            device,
            write_count,
            writes,
            copy_count,
            copies,
        );
    }
}

unsafe extern "system" fn queue_submit(
    queue: vk::Queue,
    count: u32,
    submits: *const vk::SubmitInfo<'_>,
    fence: vk::Fence,
) -> vk::Result {
    if state().lost {
        return vk::Result::ERROR_DEVICE_LOST;
    }
    state().submissions += 1;
    // SAFETY: the arguments are the caller's.
    unsafe { real::<vk::PFN_vkQueueSubmit>(c"vkQueueSubmit")(queue, count, submits, fence) }
}

/// wgpu waits for one timeline semaphore, whose value is the index of the last submission that has finished.
unsafe extern "system" fn wait_semaphores(
    device: vk::Device,
    info: *const vk::SemaphoreWaitInfo<'_>,
    timeout_ns: u64,
) -> vk::Result {
    // SAFETY: the caller passes a valid structure with one value.
    let (index, begun) = (unsafe { *(*info).p_values }, Instant::now());
    while state().stalled_after.is_some_and(|last| index > last) {
        state().stalled_waits += 1;
        if begun.elapsed() >= Duration::from_nanos(timeout_ns) {
            return vk::Result::TIMEOUT;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    let loses = state().lost_at.is_some_and(|first| index >= first);
    // The real driver has to finish before wgpu frees what a lost device was using.
    let timeout_ns = if loses { u64::MAX } else { timeout_ns };
    // SAFETY: the arguments are the caller's.
    let result = unsafe { real::<vk::PFN_vkWaitSemaphores>(c"vkWaitSemaphores")(device, info, timeout_ns) };
    let mut state = state();
    state.lost |= loses;
    if state.lost { vk::Result::ERROR_DEVICE_LOST } else { result }
}

unsafe extern "system" fn semaphore_counter_value(
    device: vk::Device,
    semaphore: vk::Semaphore,
    out: *mut u64,
) -> vk::Result {
    let state = state();
    if state.lost {
        return vk::Result::ERROR_DEVICE_LOST;
    }
    // SAFETY: the arguments are the caller's.
    unsafe {
        let result = real::<vk::PFN_vkGetSemaphoreCounterValue>(c"vkGetSemaphoreCounterValue")(device, semaphore, out);
        *out = (*out).min(state.stalled_after.unwrap_or(u64::MAX));
        result
    }
}
