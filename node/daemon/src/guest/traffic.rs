//! The node's traffic of the last 30 days, which `--traffic` limits.

use super::totals_file;
use parking_lot::Mutex;
use starling_api::data_dir::DataDir;
use starling_api::types::machine::{TRAFFIC_DAYS, TrafficStatus};
use starling_protocol::Timestamp;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

const FILE: &str = "traffic.json";
const DAY_MS: u64 = 86_400_000;
/// The totals are saved after this time or after a hundredth of the limit, so a crash loses no more than either.
const SAVE_EVERY: Duration = Duration::from_secs(60);

/// The refusal of a transfer.
pub(crate) const LIMIT_REACHED: &str = "this node has reached its traffic limit";

#[derive(Debug, Default)]
pub(crate) struct TrafficMeter {
    limit_bytes: Option<u64>,
    /// The bytes that are not yet in `days`.
    recent_bytes: AtomicU64,
    /// The sum of `days`.
    earlier_bytes: AtomicU64,
    is_saved_as_exhausted: AtomicBool,
    days: Mutex<Days>,
}

#[derive(Debug, Default)]
struct Days {
    /// The bytes of each day, by the number of days since 1970 in UTC.
    bytes: BTreeMap<u64, u64>,
    saved_at: Timestamp,
}

impl Days {
    /// Forgets the days that no longer count, and returns the sum of the others.
    fn sum_at(&mut self, now: Timestamp) -> u64 {
        self.bytes.retain(|day, _| day.abs_diff(now.0 / DAY_MS) < TRAFFIC_DAYS);
        self.bytes.values().fold(0, |sum, bytes| sum.saturating_add(*bytes))
    }
}

impl TrafficMeter {
    pub(crate) fn load(data: &DataDir, limit_bytes: Option<u64>, now: Timestamp) -> Self {
        let mut days = Days { bytes: totals_file::load(data, FILE), saved_at: now };
        Self { limit_bytes, earlier_bytes: days.sum_at(now).into(), days: days.into(), ..Self::default() }
    }

    pub(crate) fn add(&self, bytes: u64) {
        self.recent_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn status(&self) -> TrafficStatus {
        let bytes = self.recent_bytes.load(Ordering::SeqCst).saturating_add(self.earlier_bytes.load(Ordering::SeqCst));
        TrafficStatus { bytes, limit_bytes: self.limit_bytes }
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.limit_bytes.is_some_and(|limit| self.status().bytes >= limit)
    }

    /// Blocks.
    pub(super) fn save_if_due(&self, data: &DataDir, now: Timestamp) {
        let is_large = self.limit_bytes.is_some_and(|limit| self.recent_bytes.load(Ordering::Relaxed) > limit / 100);
        let is_old = Duration::from_millis(now.0.abs_diff(self.days.lock().saved_at.0)) >= SAVE_EVERY;
        if is_large || is_old || self.is_exhausted() != self.is_saved_as_exhausted.load(Ordering::Relaxed) {
            self.save(data, now);
        }
    }

    /// Blocks.
    pub(super) fn save(&self, data: &DataDir, now: Timestamp) {
        let mut days = self.days.lock();
        let recent = self.recent_bytes.load(Ordering::Relaxed);
        let today = days.bytes.entry(now.0 / DAY_MS).or_default();
        *today = today.saturating_add(recent);
        // In this order no reader misses bytes.
        self.earlier_bytes.store(days.sum_at(now), Ordering::SeqCst);
        self.recent_bytes.fetch_sub(recent, Ordering::SeqCst);
        self.is_saved_as_exhausted.store(self.is_exhausted(), Ordering::Relaxed);
        days.saved_at = now;
        if recent > 0 {
            totals_file::save(data, FILE, &days.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_count_for_thirty_days_across_restarts_and_a_damaged_file_is_set_aside() {
        let directory = tempfile::tempdir().unwrap();
        let data = DataDir::open(Some(directory.path())).unwrap();
        let day = |number: u64| Timestamp((20_000 + number) * DAY_MS);
        let meter = TrafficMeter::load(&data, Some(100), day(0));
        for (number, bytes) in [(0, 70), (10, 30)] {
            assert!(!meter.is_exhausted());
            meter.add(bytes);
            meter.save_if_due(&data, day(number));
        }
        let restarted = TrafficMeter::load(&data, Some(100), day(29));
        assert!(restarted.is_exhausted());
        restarted.save_if_due(&data, day(30));
        assert_eq!(restarted.status().bytes, 30);

        std::fs::write(directory.path().join(FILE), "{\"2").unwrap();
        assert_eq!(TrafficMeter::load(&data, None, day(30)).status().bytes, 0);
        assert_eq!(std::fs::read(directory.path().join("traffic.damaged")).unwrap(), b"{\"2");
    }
}
