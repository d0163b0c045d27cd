//! An opened GPU: its memory, its compiled shaders and its users.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_compute::GpuError;

use super::bind_groups::BindGroups;
use super::calls::{Call, PARTIAL_WORDS, WORD_WORK, submissions};
use super::kernels::Kernel;
use super::memory::{self, MemoryBytes};
use super::queue::Queue;
use super::{GpuAdapter, Kind, ready};
use crate::gpu::Gpu;
use crate::gpu::ops::{Memory, Op};

/// Bytes of the parameters that shaders take with each dispatch.
const PARAMS_BYTES: u32 = 32;
/// Buffers are a multiple of this long, as shaders read up to four words at once.
const ALIGN_WORDS: usize = 4;

/// How long after a lack of room new users get none: whoever met it tries again at once, and is to find another device.
const LACKS_FOR: Duration = Duration::from_secs(2);

/// An opened GPU, as one of its users has it: an engine, or a trainer.
pub(crate) struct Vulkan {
    adapter: wgpu::Adapter,
    device: wgpu::Device,
    queue: Queue,
    kind: Kind,
    limits: wgpu::Limits,
    pipelines: Arc<Mutex<HashMap<Kernel, Pipeline>>>,
    bind_groups: Arc<BindGroups>,
    /// The lack of room that this user met. It computes nothing here afterwards, and others go on.
    lack: Mutex<Option<Arc<GpuError>>>,
    /// The last lack of room that any user met.
    last_lack: Arc<Mutex<Option<MemoryShortage>>>,
    /// Room for the parts of attention, which all users share. It goes with the last one.
    partials: OnceLock<Arc<VulkanMemory>>,
    shared_partials: Arc<Mutex<Weak<VulkanMemory>>>,
}

starling_send_sync::checked_send_sync!(
    Vulkan: adapter, device, queue, kind, limits, pipelines, bind_groups, lack, last_lack, partials, shared_partials
);

/// A lack of room, which all have who could not compute for it.
#[derive(Clone)]
struct MemoryShortage {
    at: Instant,
    why: Arc<GpuError>,
}

/// Memory of a [`Vulkan`].
#[derive(Debug)]
pub(crate) struct VulkanMemory {
    buffer: wgpu::Buffer,
    words: usize,
    bind_groups: Arc<BindGroups>,
}

starling_send_sync::checked_send_sync!(VulkanMemory: buffer, words, bind_groups);

impl Drop for VulkanMemory {
    fn drop(&mut self) {
        self.bind_groups.forget(&self.buffer);
    }
}

#[derive(Clone)]
struct Pipeline {
    layout: wgpu::BindGroupLayout,
    pipeline: wgpu::ComputePipeline,
}

impl std::fmt::Debug for Vulkan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Vulkan").field("name", &self.adapter.get_info().name).finish_non_exhaustive()
    }
}

impl Memory for VulkanMemory {
    fn words(&self) -> usize {
        self.words
    }
}

impl Vulkan {
    /// Opens a GPU with all that its driver allows.
    pub(crate) fn open(found: &GpuAdapter) -> Result<Self, GpuError> {
        let adapter = found.adapter.clone();
        let limits = adapter.limits();
        let descriptor = wgpu::DeviceDescriptor {
            label: None,
            required_features: wgpu::Features::IMMEDIATES,
            required_limits: limits.clone(),
            // Small blocks: what is free goes back to other programs.
            memory_hints: wgpu::MemoryHints::MemoryUsage,
            ..wgpu::DeviceDescriptor::default()
        };
        let (device, queue) = ready(adapter.request_device(&descriptor))
            .map_err(|e| GpuError::Refused { what: format!("it does not open: {e}") })?;
        let (queue, kind) = (Queue::new(device.clone(), queue), found.kind);
        let (pipelines, last_lack, lack) = (Arc::default(), Arc::default(), Mutex::default());
        let (partials, shared_partials, bind_groups) = (OnceLock::new(), Arc::default(), Arc::default());
        Ok(Self {
            adapter,
            device,
            queue,
            kind,
            limits,
            pipelines,
            bind_groups,
            lack,
            last_lack,
            partials,
            shared_partials,
        })
    }

    /// Sizes the submissions of this user, and of those made from it, by the measured rate of matrix products.
    pub(crate) fn set_speed(&mut self, flops_per_s: f64) {
        self.queue.set_speed(flops_per_s);
    }

    /// Whether the device's memory is a part of main memory.
    pub(crate) fn uses_main_memory(&self) -> bool {
        matches!(self.kind, Kind::Software | Kind::Integrated)
    }

    /// What the users of one GPU have in common, and those of another do not.
    pub(crate) fn shared(&self) -> Weak<Mutex<Option<GpuError>>> {
        Arc::downgrade(&self.queue.fault)
    }

    /// The same GPU for another user.
    pub(crate) fn for_another(&self) -> Self {
        let lately = self.last_lack.lock().clone().filter(|lack| lack.at.elapsed() < LACKS_FOR).map(|lack| lack.why);
        Self {
            adapter: self.adapter.clone(),
            device: self.device.clone(),
            queue: self.queue.for_another(),
            kind: self.kind,
            limits: self.limits.clone(),
            pipelines: Arc::clone(&self.pipelines),
            bind_groups: Arc::clone(&self.bind_groups),
            lack: Mutex::new(self.lack.lock().clone().or(lately)),
            last_lack: Arc::clone(&self.last_lack),
            partials: OnceLock::new(),
            shared_partials: Arc::clone(&self.shared_partials),
        }
    }

    /// Why one of its users has no room here, as long as there is such a one.
    pub(crate) fn lacks(&self) -> Option<GpuError> {
        let last = self.last_lack.lock();
        last.as_ref().filter(|lack| Arc::strong_count(&lack.why) > 1).map(|lack| GpuError::clone(&lack.why))
    }

    fn partials(&self) -> Result<&VulkanMemory, GpuError> {
        if let Some(partials) = self.partials.get() {
            return Ok(partials);
        }
        let mut shared = self.shared_partials.lock();
        let partials = match shared.upgrade() {
            Some(partials) => partials,
            None => Arc::new(self.alloc(PARTIAL_WORDS)?),
        };
        *shared = Arc::downgrade(&partials);
        Ok(self.partials.get_or_init(|| partials))
    }

    /// Gives memory that nobody uses any more back to the driver.
    pub(crate) fn trim(&self) {
        // The device keeps a fault, and the next command returns it.
        let _fault = self.queue.flush();
    }

    /// The device's memory now.
    pub(crate) fn memory(&self) -> MemoryBytes {
        memory::of(&self.adapter)
    }

    /// The first fault, or this user's lack of room, if there was one. Nothing is computed after it.
    pub(crate) fn fault(&self) -> Option<GpuError> {
        let fault = self.queue.fault.lock().clone();
        fault.or_else(|| self.lack.lock().as_deref().cloned())
    }

    /// Ends the device, as a driver may do at any time.
    #[cfg(test)]
    pub(crate) fn lose(&self) {
        self.device.destroy();
        // wgpu tells of the loss when it is asked next.
        let _ended = self.device.poll(wgpu::PollType::Poll);
    }

    fn healthy(&self) -> Result<(), GpuError> {
        self.fault().map_or(Ok(()), Err)
    }

    /// Creates a buffer, or fails without harm to the device if the driver has no memory for it.
    fn buffer(&self, size: u64, usage: wgpu::BufferUsages) -> Result<wgpu::Buffer, GpuError> {
        let full = self.device.push_error_scope(wgpu::ErrorFilter::OutOfMemory);
        let descriptor = wgpu::BufferDescriptor { label: None, size, usage, mapped_at_creation: false };
        let buffer = self.device.create_buffer(&descriptor);
        match ready(full.pop()) {
            Some(_) => Err(GpuError::OutOfMemory { asked_bytes: size }),
            None => Ok(buffer),
        }
    }

    fn encoder(&self) -> wgpu::CommandEncoder {
        self.device.create_command_encoder(&wgpu::CommandEncoderDescriptor::default())
    }

    fn pipeline(&self, kernel: Kernel) -> Pipeline {
        let mut pipelines = self.pipelines.lock();
        pipelines.entry(kernel).or_insert_with(|| self.compile(kernel)).clone()
    }

    fn compile(&self, kernel: Kernel) -> Pipeline {
        let source = wgpu::ShaderSource::Wgsl(kernel.source().into());
        let checks = wgpu::ShaderRuntimeChecks { force_loop_bounding: false, ..wgpu::ShaderRuntimeChecks::checked() };
        let descriptor = wgpu::ShaderModuleDescriptor { label: None, source };
        // SAFETY: every loop of our shaders counts up to a parameter or down to zero.
        let module = unsafe { self.device.create_shader_module_trusted(descriptor, checks) };
        let entries: Vec<_> = (0u32..)
            .zip(kernel.bindings())
            .map(|(binding, writes)| wgpu::BindGroupLayoutEntry {
                binding,
                visibility: wgpu::ShaderStages::COMPUTE,
                ty: wgpu::BindingType::Buffer {
                    ty: wgpu::BufferBindingType::Storage { read_only: !writes },
                    has_dynamic_offset: false,
                    min_binding_size: None,
                },
                count: None,
            })
            .collect();
        let layout =
            self.device.create_bind_group_layout(&wgpu::BindGroupLayoutDescriptor { label: None, entries: &entries });
        let pipeline_layout = self.device.create_pipeline_layout(&wgpu::PipelineLayoutDescriptor {
            label: None,
            bind_group_layouts: &[Some(&layout)],
            immediate_size: PARAMS_BYTES,
        });
        let pipeline = self.device.create_compute_pipeline(&wgpu::ComputePipelineDescriptor {
            label: None,
            layout: Some(&pipeline_layout),
            module: &module,
            entry_point: None,
            compilation_options: wgpu::PipelineCompilationOptions {
                zero_initialize_workgroup_memory: matches!(kernel, Kernel::Logprob | Kernel::Draw),
                ..wgpu::PipelineCompilationOptions::default()
            },
            cache: None,
        });
        Pipeline { layout, pipeline }
    }

    /// Submits the operators except for their last submission, which is returned with its work and can take more
    /// commands.
    fn record(&self, ops: &[Op<'_, VulkanMemory>]) -> Result<(wgpu::CommandEncoder, usize), GpuError> {
        let (mut calls, work_max) = (Vec::with_capacity(ops.len()), self.queue.work_max);
        for op in ops {
            op.check()?;
            Call::push(op, self.partials()?, work_max, &mut calls);
        }
        let mut last = None;
        for (calls, work) in submissions(&calls, work_max) {
            if let Some((encoder, work)) = last.take() {
                self.queue.submit(encoder, work)?;
            }
            let mut encoder = self.encoder();
            let mut pass = encoder.begin_compute_pass(&wgpu::ComputePassDescriptor::default());
            calls.iter().for_each(|call| self.encode(&mut pass, call));
            drop(pass);
            last = Some((encoder, work));
        }
        Ok(last.unwrap_or_else(|| (self.encoder(), 0)))
    }

    fn encode(&self, pass: &mut wgpu::ComputePass<'_>, call: &Call<'_, VulkanMemory>) {
        let Pipeline { layout, pipeline } = self.pipeline(call.kernel);
        let buffers = call.buffers.iter().map(|memory| memory.buffer.clone()).collect();
        let group = self.bind_groups.get(call.kernel, buffers, |buffers| {
            let entries: Vec<_> = (0u32..)
                .zip(buffers)
                .map(|(binding, buffer)| wgpu::BindGroupEntry { binding, resource: buffer.as_entire_binding() })
                .collect();
            self.device.create_bind_group(&wgpu::BindGroupDescriptor {
                label: None,
                layout: &layout,
                entries: &entries,
            })
        });
        pass.set_pipeline(&pipeline);
        pass.set_bind_group(0, &group, &[]);
        pass.set_immediates(0, bytemuck::cast_slice(&call.params));
        // Shaders number their workgroups along the first dimension, then along the second.
        let groups = u32::try_from(call.groups).unwrap_or(u32::MAX);
        let most = self.limits.max_compute_workgroups_per_dimension;
        pass.dispatch_workgroups(groups.min(most), groups.div_ceil(most), 1);
    }
}

fn longest_bytes(limits: &wgpu::Limits) -> u64 {
    limits.max_storage_buffer_binding_size.min(limits.max_buffer_size)
}

impl Gpu for Vulkan {
    type Memory = VulkanMemory;

    fn longest(&self) -> usize {
        usize::try_from(longest_bytes(&self.limits) / 4).unwrap_or(usize::MAX)
    }

    fn alloc(&self, words: usize) -> Result<VulkanMemory, GpuError> {
        self.healthy()?;
        let size = 4 * words.max(1).next_multiple_of(ALIGN_WORDS) as u64;
        let limit_bytes = longest_bytes(&self.limits);
        if size > limit_bytes {
            return Err(GpuError::TooLong { asked_bytes: size, limit_bytes });
        }
        // Beyond the budget a driver may still allocate, and then moves buffers to main memory.
        if !self.memory().has_room_for(size) {
            self.queue.flush()?;
            if !self.memory().has_room_for(size) {
                return Err(GpuError::OutOfMemory { asked_bytes: size });
            }
        }
        let usage = wgpu::BufferUsages::STORAGE | wgpu::BufferUsages::COPY_DST | wgpu::BufferUsages::COPY_SRC;
        Ok(VulkanMemory { buffer: self.buffer(size, usage)?, words, bind_groups: Arc::clone(&self.bind_groups) })
    }

    fn write(&self, to: &VulkanMemory, at: usize, words: &[u32]) -> Result<(), GpuError> {
        if at + words.len() > to.words {
            return Err(GpuError::Operand {
                operator: "write",
                operand: "to",
                expected: at + words.len(),
                got: to.words,
            });
        }
        self.queue.write(&to.buffer, 4 * at, bytemuck::cast_slice(words))?;
        self.healthy()
    }

    fn clear(&self, memory: &VulkanMemory) -> Result<(), GpuError> {
        let mut encoder = self.encoder();
        encoder.clear_buffer(&memory.buffer, 0, None);
        self.queue.submit(encoder, memory.words * WORD_WORK)?;
        self.healthy()
    }

    fn copy(&self, from: &VulkanMemory, to: &VulkanMemory) -> Result<(), GpuError> {
        let mut encoder = self.encoder();
        encoder.copy_buffer_to_buffer(&from.buffer, 0, &to.buffer, 0, from.buffer.size());
        self.queue.submit(encoder, 2 * from.words * WORD_WORK)?;
        self.healthy()
    }

    fn run(&self, ops: &[Op<'_, VulkanMemory>]) -> Result<(), GpuError> {
        let (encoder, work) = self.record(ops)?;
        self.queue.submit(encoder, work)?;
        self.healthy()
    }

    fn give_up(&self, why: &GpuError) {
        if why.lacks_room() {
            let why = Arc::new(why.clone());
            *self.last_lack.lock() = Some(MemoryShortage { at: Instant::now(), why: Arc::clone(&why) });
            self.lack.lock().get_or_insert(why);
        } else {
            self.queue.fault.lock().get_or_insert_with(|| why.clone());
        }
    }

    fn read(&self, from: &VulkanMemory, words: Range<usize>) -> Result<Vec<u32>, GpuError> {
        self.run_and_read(&[], from, words)
    }

    fn run_and_read(
        &self,
        ops: &[Op<'_, VulkanMemory>],
        from: &VulkanMemory,
        words: Range<usize>,
    ) -> Result<Vec<u32>, GpuError> {
        let size = 4 * words.len() as u64;
        if words.is_empty() {
            return self.run(ops).map(|()| Vec::new());
        }
        let host = self.buffer(size, wgpu::BufferUsages::MAP_READ | wgpu::BufferUsages::COPY_DST)?;
        let (mut encoder, work) = self.record(ops)?;
        encoder.copy_buffer_to_buffer(&from.buffer, 4 * words.start as u64, &host, 0, size);
        let words = self.queue.read(encoder, work, &host)?;
        self.healthy().map(|()| words)
    }
}
