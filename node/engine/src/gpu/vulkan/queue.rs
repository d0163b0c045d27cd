//! A GPU's only queue, which runs the submissions of all users in order. Each user keeps little work in it, so that
//! a sampler never waits long for a trainer.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::{FairMutex, Mutex};
use starling_compute::GpuError;

/// Duration of a submission. Drivers reset a GPU after as little as 2 s, and the rest is a margin for estimates of
/// work and for other programs on the GPU.
const SUBMISSION_SECONDS: f64 = 0.1;
/// Work of a submission until the GPU's speed is measured: a third of a second at 200 GFLOP/s.
const UNMEASURED_WORK: usize = 1 << 35;
/// Most bytes of one user in staging buffers. wgpu copies each write into one, in VRAM if it can, and frees it only
/// after a later submission has finished.
pub(super) const STAGING_BYTES: usize = 64 << 20;
/// Longest wait in the driver. Nobody can submit meanwhile, because wgpu holds a lock.
const WAIT_SLICE: Duration = Duration::from_millis(1);

/// One user's handle of the queue.
pub(super) struct Queue {
    device: wgpu::Device,
    queue: wgpu::Queue,
    /// The device's first fault; nobody reads anything after it.
    pub(super) fault: Arc<Mutex<Option<GpuError>>>,
    /// Held while submitting or polling. wgpu fails an assertion if another thread retires a submission for which a
    /// wait has just timed out.
    turn: Arc<FairMutex<()>>,
    /// Most work of a submission, and of all unfinished submissions of one user: see [`super::calls::Call::work`].
    pub(super) work_max: usize,
    pending: Mutex<Pending>,
}

/// What a user has not waited for yet.
#[derive(Default)]
struct Pending {
    last: Option<wgpu::SubmissionIndex>,
    work: usize,
    staged_bytes: usize,
}

impl Queue {
    /// Takes over the queue and the error reports of a new device.
    pub(super) fn new(device: wgpu::Device, queue: wgpu::Queue) -> Self {
        let fault = Arc::new(Mutex::new(None));
        let refused = Arc::clone(&fault);
        device.on_uncaptured_error(Arc::new(move |e: wgpu::Error| {
            refused.lock().get_or_insert(GpuError::Refused { what: one_line(&e.to_string()) });
        }));
        let lost = Arc::clone(&fault);
        device.set_device_lost_callback(move |_reason, what| *lost.lock() = Some(GpuError::Lost { what }));
        Self { device, queue, fault, turn: Arc::default(), work_max: UNMEASURED_WORK, pending: Mutex::default() }
    }

    /// The same queue for another user.
    pub(super) fn for_another(&self) -> Self {
        Self {
            device: self.device.clone(),
            queue: self.queue.clone(),
            fault: Arc::clone(&self.fault),
            turn: Arc::clone(&self.turn),
            work_max: self.work_max,
            pending: Mutex::default(),
        }
    }

    /// Sizes submissions for a GPU that computes matrix products at this rate.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "rates are positive and below 2^64")]
    pub(super) fn set_speed(&mut self, flops_per_s: f64) {
        self.work_max = (flops_per_s / 2.0 * SUBMISSION_SECONDS) as usize;
    }

    /// Submits commands, after waiting for this user's earlier ones if together they would exceed `work_max`.
    pub(super) fn submit(&self, encoder: wgpu::CommandEncoder, work: usize) -> Result<wgpu::SubmissionIndex, GpuError> {
        // Finished before the wait, so that the GPU idles only for the submission itself.
        let commands = encoder.finish();
        let mut pending = self.pending.lock();
        if pending.work + work > self.work_max
            && let Some(last) = pending.last.take()
        {
            self.wait(&last)?;
            pending.work = 0;
        }
        pending.work += work;
        Ok(pending.last.insert(self.send(Some(commands))).clone())
    }

    /// Writes bytes before all that is submitted afterwards.
    pub(super) fn write(&self, to: &wgpu::Buffer, offset: usize, bytes: &[u8]) -> Result<(), GpuError> {
        for (i, part) in bytes.chunks(STAGING_BYTES).enumerate() {
            if self.pending.lock().staged_bytes + part.len() > STAGING_BYTES {
                self.flush()?;
            }
            self.queue.write_buffer(to, (offset + i * STAGING_BYTES) as u64, part);
            self.pending.lock().staged_bytes += part.len();
        }
        Ok(())
    }

    /// Waits for all writes and submissions so far, which frees staging buffers and the buffers that were dropped.
    pub(super) fn flush(&self) -> Result<(), GpuError> {
        *self.pending.lock() = Pending::default();
        self.wait(&self.send(None))
    }

    /// Submits commands that fill `host`, and returns its words. Later submissions of other users are not waited for.
    pub(super) fn read(
        &self,
        encoder: wgpu::CommandEncoder,
        work: usize,
        host: &wgpu::Buffer,
    ) -> Result<Vec<u32>, GpuError> {
        let index = self.submit(encoder, work)?;
        *self.pending.lock() = Pending::default();
        let (done, mapped) = mpsc::channel();
        host.map_async(wgpu::MapMode::Read, .., move |result| {
            let _gone = done.send(result);
        });
        self.wait(&index)?;
        // Callbacks run while `turn` is held, so this one has run, on whichever thread.
        mapped.try_recv().map_err(|e| self.lost(&e.to_string()))?.map_err(|e| self.lost(&e.to_string()))?;
        self.catching_loss(|| bytemuck::cast_slice(&host.get_mapped_range(..)).to_vec())
    }

    fn send(&self, commands: Option<wgpu::CommandBuffer>) -> wgpu::SubmissionIndex {
        let _turn = self.turn.lock();
        self.queue.submit(commands)
    }

    fn wait(&self, index: &wgpu::SubmissionIndex) -> Result<(), GpuError> {
        loop {
            let _turn = self.turn.lock();
            let wait = wgpu::PollType::Wait { submission_index: Some(index.clone()), timeout: Some(WAIT_SLICE) };
            match self.catching_loss(|| self.device.poll(wait))? {
                Ok(_) => return Ok(()),
                Err(wgpu::PollError::Timeout) => {}
                Err(e @ wgpu::PollError::WrongSubmissionIndex(..)) => return Err(self.lost(&e.to_string())),
            }
        }
    }

    /// Calls one of the two functions of wgpu that panic on a lost device: `poll` and `get_mapped_range`.
    fn catching_loss<T>(&self, call: impl FnOnce() -> T) -> Result<T, GpuError> {
        catch_unwind(AssertUnwindSafe(call))
            .map_err(|panic| self.lost(panic.downcast_ref::<String>().map_or("wgpu panicked", String::as_str)))
    }

    /// Gives up the device. A fault that wgpu has reported already is the cause, and is returned instead.
    fn lost(&self, what: &str) -> GpuError {
        self.fault.lock().get_or_insert_with(|| GpuError::Lost { what: one_line(what) }).clone()
    }
}

/// wgpu prints each cause of an error on a line of its own.
fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
