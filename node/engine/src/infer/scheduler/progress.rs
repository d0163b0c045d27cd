//! Tells requests without a token that the engine works, and drops those whose callers are gone.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use starling_compute::TokenSink;
use starling_protocol::wire::Delay;

use super::{Running, Scheduler};

/// Shortest time between two reports: passes may take microseconds, and thousands of requests may wait.
const REPORT_EVERY: Duration = Duration::from_millis(250);

/// Whether the sink's caller still waits. A panic counts as a caller that is gone.
fn report(sink: &mut dyn TokenSink, delay: Delay) -> bool {
    catch_unwind(AssertUnwindSafe(|| sink.progress(delay))).unwrap_or(false)
}

impl Scheduler {
    /// To be called behind a pass.
    pub(super) fn report_progress(&mut self) {
        if self.reported.elapsed() < REPORT_EVERY {
            return;
        }
        self.reported = Instant::now();
        self.shared.lock().waiting.retain_mut(|job| report(&mut *job.sink, Delay::Queued));
        self.set_aside.retain_mut(|r| report(&mut *r.sink, Delay::Queued));
        self.shared.set_aside.store(self.set_aside.len(), std::sync::atomic::Ordering::Relaxed);
        let is_gone = |r: &mut Running| {
            let computed = u32::try_from(r.computed).unwrap_or(u32::MAX);
            !r.decodes() && !report(&mut *r.sink, Delay::Prefill { computed })
        };
        for r in self.running.extract_if(.., is_gone).collect::<Vec<_>>() {
            self.close(r.slot);
        }
    }
}
