//! A running `vllm serve`: what its models share, and whether it still works.

use super::client::{Choice, Client, Metrics};
use super::slots::{AdapterSlots, SlotHolder};
use super::{SamplerError, SamplerOptions};
use crate::Process;
use parking_lot::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

/// Time between two looks at the process, and between two reports to a request that waits.
pub(super) const TICK: Duration = Duration::from_millis(500);

/// One load of weights, as requests name it.
#[derive(Debug)]
pub(super) struct Route {
    /// The name of the adapter or of the base.
    pub(super) model: String,
    /// Keeps what other loads have left in the prefix cache out of reach.
    pub(super) cache_salt: String,
    /// What vLLM must report as the version of its base.
    pub(super) base_version: String,
    /// Once this is cancelled, its requests hang up and continue on the next route.
    pub(super) closed: CancellationToken,
    /// `None` for the base, which needs no slot.
    pub(super) slot: Option<SlotHolder>,
}

#[derive(Debug)]
pub(super) struct Server {
    pub(super) client: Client,
    process: Process,
    /// Cancelled when it fails or is dropped. The tokens of its tenants are its children.
    pub(super) stopped: CancellationToken,
    cause: OnceLock<String>,
    /// Requests that vLLM has now.
    pub(super) running: AtomicUsize,
    /// Grows whenever the engine shows that it computes.
    heartbeats: AtomicU64,
    /// The number of models that it serves.
    pub(super) tenants: AtomicUsize,
    /// A permit for each request that runs.
    pub(super) batch: Semaphore,
    adapter_slots: AdapterSlots,
    /// Whether a grammar has written the file with the bytes of each token.
    pub(super) has_vocabulary: Mutex<bool>,
    pub(super) metrics: Mutex<Metrics>,
}

impl Server {
    pub(super) fn new(client: Client, process: Process, options: &SamplerOptions) -> Self {
        Self {
            client,
            process,
            stopped: options.retired.child_token(),
            cause: OnceLock::new(),
            running: AtomicUsize::new(0),
            heartbeats: AtomicU64::new(0),
            tenants: AtomicUsize::new(0),
            batch: Semaphore::new(options.batch.sequences),
            adapter_slots: AdapterSlots::new(options.adapter_slots),
            has_vocabulary: Mutex::new(false),
            metrics: Mutex::default(),
        }
    }

    /// Ends vLLM and all requests.
    pub(super) fn stop(&self) {
        self.stopped.cancel();
        self.process.kill();
    }

    /// Ends vLLM for this cause, unless it has ended for another, and returns the error to show.
    pub(super) fn fail(&self, cause: impl ToString) -> SamplerError {
        let exited = self.process.exit_status().map(|status| format!("vLLM has ended ({status})"));
        self.cause.get_or_init(|| exited.unwrap_or_else(|| cause.to_string()));
        self.stop();
        SamplerError::Failed(self.failure().unwrap_or_default())
    }

    pub(super) fn failure(&self) -> Option<String> {
        let (cause, lines) = (self.cause.get()?, self.process.last_lines());
        Some(if lines.is_empty() { cause.clone() } else { format!("{cause}. Its last lines:\n{}", lines.join("\n")) })
    }

    /// Waits until vLLM's batch has room for the adapter of `route`, and keeps that while the result lives.
    pub(super) async fn slot_for(&self, route: &Route) -> Option<Arc<OwnedSemaphorePermit>> {
        self.adapter_slots.take(route.slot.as_ref()?).await
    }

    pub(super) fn heartbeats(&self) -> u64 {
        self.heartbeats.load(Relaxed)
    }

    /// Notes that a request got tokens or scores.
    pub(super) fn heard(&self) {
        self.heartbeats.fetch_add(1, Relaxed);
    }

    /// Checks the end of a completion for the weights that vLLM says it came from.
    pub(super) fn check_version(&self, route: &Route, choice: &Choice) -> Result<(), SamplerError> {
        let reported: Vec<&str> = choice.weight_versions.iter().flatten().map(|span| span.version.as_str()).collect();
        if reported == [&route.base_version] {
            return Ok(());
        }
        Err(self.fail(format_args!("vLLM sampled from the weights {reported:?} instead of {:?}", route.base_version)))
    }

    /// Fails when the process ends, or when it has requests and computes nothing for `stall_limit`. `/health` answers
    /// even when the engine hangs.
    pub(super) async fn watch(&self, stall_limit: Duration) {
        // Ticks are counted, so neither a suspended machine looks like a stall, nor does a pause between requests hide one.
        let (mut heartbeats, mut silence) = (self.heartbeats(), Duration::ZERO);
        while self.stopped.run_until_cancelled(tokio::time::sleep(TICK)).await.is_some() {
            if heartbeats != self.heartbeats() {
                (heartbeats, silence) = (self.heartbeats(), Duration::ZERO);
            } else if self.running.load(Relaxed) > 0 {
                silence += TICK;
            }
            if self.process.exit_status().is_some() {
                self.fail("vLLM has ended");
            } else if silence > stall_limit {
                self.fail(format_args!("vLLM is stuck: it has requests, and computed no token for {stall_limit:?}"));
            }
        }
        self.process.kill();
    }

    /// Keeps the metrics up to date. A long prompt gives no token for a while, but each of its chunks fills the cache.
    pub(super) async fn follow_metrics(&self) {
        let mut heartbeats = self.heartbeats();
        loop {
            tokio::time::sleep(TICK).await;
            let has_worked = std::mem::replace(&mut heartbeats, self.heartbeats()) != heartbeats;
            let may_change = has_worked || self.running.load(Relaxed) > 0 || self.metrics.lock().cache_used > 0.0;
            if may_change
                && let Ok(metrics) = self.client.metrics().await
                && std::mem::replace(&mut *self.metrics.lock(), metrics).cache_used < metrics.cache_used
            {
                self.heartbeats.fetch_add(1, Relaxed);
            }
        }
    }
}
