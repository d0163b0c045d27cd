//! Maintenance of a holder: it restores lost copies and deletes old data, a bounded piece at a time (I4).
//!
//! ```text
//! beat ─▶ who lives, who is gone for too long ─▶ sweep: a page of rollouts, or one manifest ─▶ copies sent
//!      └▶ collector: consumed rollouts, old weights, orphans                └▶ who answers for it: protocol::repair
//! ```
//!
//! A *sweep* goes once over everything that must lie on several nodes. After a change of membership it goes as fast as
//! [`MaintenanceConfig::urgent_beat`] allows, else one piece at each slow beat, which finds what no change announced:
//! copies that were lost on a disk, puts that failed.

mod collector;
mod drain;
mod manifests;
mod named;
mod rollouts;
mod sweep;

use crate::runtime::{blocking, spawn};
use crate::services::Services;
pub use collector::{Collected, Collector, CollectorView};
pub use drain::DrainError;
use parking_lot::Mutex;
use starling_protocol::control::ModelState;
use starling_protocol::node_status::MaintenanceStatus;
use starling_protocol::record::Intake;
use starling_protocol::repair::{Absences, Holders};
use starling_protocol::{ModelName, NodeId, Timestamp};
use starling_storage::Store;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use sweep::Sweep;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Copies of weights, optimizer states, files and task sets: what placing new weights aims at.
pub(crate) const BLOB_REPLICATION: usize = 2;
/// With less room than this a store is full: two of the longest rollouts.
const FULL_BELOW_BYTES: u64 = 8 << 20;
/// Room from which a full store is open again. Twice as much, so that it does not change at each put.
const OPEN_FROM_BYTES: u64 = 16 << 20;
/// An idle node waits one beat between two collections for so many models.
const MODELS_PER_BEAT: usize = 16;
/// Room of a store without a limit.
const UNLIMITED: u64 = u64::MAX;

/// Speed of the maintenance, and how long data is kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MaintenanceConfig {
    /// Between two pieces of work when nothing is wrong. Default 5 s: 512 rollouts and one manifest are checked then,
    /// so 40,000 rollouts take seven minutes.
    pub beat: Duration,
    /// Between two pieces after a change of membership. Default 200 ms: 2,560 rollouts a second are checked, and at
    /// most 16 MiB of them sent, 80 MiB/s.
    pub urgent_beat: Duration,
    /// A holder that is gone for longer is replaced. Default 30 s: most restarts are over by then, and copying what a
    /// node held for a reboot of it would be in vain. A node that starts waits as long before it copies anything.
    pub grace: Duration,
    /// How long a rollout is kept after a step consumed it or, if it cannot count any more, after its episode
    /// ended. Default one day, for people who look at rollouts.
    pub rollouts_kept: Duration,
    /// Committed versions whose weights are kept beside what a model's state names. Default 4.
    pub versions_kept: u64,
    /// How long a chunk must have been of no use before it is deleted. Default one hour: chunks of weights and files
    /// lie here before the log entry that names them.
    pub orphans_kept: Duration,
}

impl Default for MaintenanceConfig {
    fn default() -> Self {
        Self {
            beat: Duration::from_secs(5),
            urgent_beat: Duration::from_millis(200),
            grace: Duration::from_secs(30),
            rollouts_kept: Duration::from_secs(86_400),
            versions_kept: 4,
            orphans_kept: Duration::from_secs(3600),
        }
    }
}

/// The maintenance of one node.
pub struct Maintenance {
    services: Services,
    config: MaintenanceConfig,
    status: Mutex<MaintenanceStatus>,
    intake: Mutex<Intake>,
    is_out_of_traffic: AtomicBool,
    headroom_bytes: AtomicU64,
    drain: Mutex<drain::Drain>,
    wake: Notify,
}

impl std::fmt::Debug for Maintenance {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Maintenance").field("config", &self.config).finish_non_exhaustive()
    }
}

impl Maintenance {
    /// Starts the loop; must run inside a tokio runtime.
    pub(crate) fn start(services: Services, config: MaintenanceConfig, shutdown: CancellationToken) -> Arc<Self> {
        let this = Arc::new(Self {
            services,
            config,
            status: Mutex::default(),
            intake: Mutex::default(),
            headroom_bytes: AtomicU64::new(UNLIMITED),
            drain: Mutex::default(),
            is_out_of_traffic: AtomicBool::new(false),
            wake: Notify::new(),
        });
        drop(spawn(this.clone().run(shutdown)));
        this
    }

    /// Counts of the maintenance, and its present work.
    #[must_use]
    pub fn status(&self) -> MaintenanceStatus {
        self.status.lock().clone()
    }

    /// Whether this node takes more to hold, for its record.
    #[must_use]
    pub fn intake(&self) -> Intake {
        if self.is_draining() {
            Intake::Draining
        } else if self.is_out_of_traffic.load(Ordering::Relaxed) {
            Intake::Full
        } else {
            *self.intake.lock()
        }
    }

    /// A node that has reached its traffic limit reports itself as full, so that nobody sends it replicas.
    pub fn set_out_of_traffic(&self, is_out: bool) {
        self.is_out_of_traffic.store(is_out, Ordering::Relaxed);
    }

    /// Bytes that this node may still take, as of the last beat; `None` when nothing limits them.
    #[must_use]
    pub fn headroom_bytes(&self) -> Option<u64> {
        Some(self.headroom_bytes.load(Ordering::Relaxed)).filter(|b| *b != UNLIMITED)
    }

    async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        self.services.rollouts.complete_index().await;
        let started = Instant::now();
        let mut members = self.services.membership.watch_holders();
        let mut absences = Absences::default();
        let mut sweep = Sweep::default();
        let mut collector = Collector::starting_at((self.services.clock)(), &self.config);
        let mut collected_at: Option<Instant> = None;
        // A node that has just started knows no other, and all others would seem to have lost everything.
        let ready = started + self.config.grace;
        loop {
            let now = Timestamp(0) + started.elapsed();
            if absences.handle_live(now, self.live_holders(), self.config.grace) {
                sweep.hurry();
            }
            self.measure().await;
            let leaving = self.is_draining();
            // A stranger's copies count for nothing, so it has none to look after and none to hand on.
            let counts = self.services.invited.has(self.services.node());
            if !counts {
                self.handle_swept(leaving, 0);
            }
            let waiting = !counts || (Instant::now() < ready && !leaving);
            if !waiting {
                sweep.step(&self, &self.holders(absences.away(), leaving), leaving).await;
            }
            if collected_at.is_none_or(|at| at.elapsed() >= self.collection_interval()) {
                collected_at = Some(Instant::now());
                collector = self.collect(collector).await;
            }
            self.status.lock().urgent = sweep.is_urgent();
            let pause = if sweep.is_urgent() && !waiting { self.config.urgent_beat } else { self.config.beat };
            let grace_ends = absences.poll_timeout(self.config.grace).map(|at| started + at.since(Timestamp(0)));
            let next = (Instant::now() + pause).min(grace_ends.unwrap_or(Instant::now() + pause));
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                changed = members.changed() => if changed.is_err() { return },
                () = self.wake.notified() => sweep.hurry(),
                () = tokio::time::sleep_until(next) => {}
            }
        }
    }

    /// A collection reads what every model names, so it is rarer with many models while no job fills the disk.
    fn collection_interval(&self) -> Duration {
        if *self.intake.lock() == Intake::Full || !self.services.models.running().is_empty() {
            return self.config.beat;
        }
        let beats = self.services.groups.models().len().div_ceil(MODELS_PER_BEAT).max(1);
        self.config.beat.saturating_mul(u32::try_from(beats).unwrap_or(u32::MAX))
    }

    fn live_holders(&self) -> BTreeSet<NodeId> {
        self.services.invited.holders().into_iter().collect()
    }

    fn holders(&self, away: BTreeSet<NodeId>, leaving: bool) -> Holders {
        let mut holders = Holders { away, ..Holders::default() };
        for (node, intake) in self.services.invited.of_holders(|r| Some((r.node, r.intake))) {
            match intake {
                // The own record may not say so yet.
                _ if leaving && node == self.services.node() => {}
                Intake::Open => drop(holders.open.insert(node)),
                Intake::Full => drop(holders.full.insert(node)),
                Intake::Draining => {}
            }
        }
        holders
    }

    /// Asks the store how much room there is.
    async fn measure(&self) {
        let store = self.services.store.clone();
        let room = match blocking(move || store.headroom_bytes()).await {
            Ok(Ok(room)) => room,
            Ok(Err(e)) => {
                tracing::warn!(error = %e, "cannot tell how much room the store has");
                return;
            }
            Err(_stopped) => return,
        };
        self.headroom_bytes.store(room.unwrap_or(UNLIMITED), Ordering::Relaxed);
        let mut intake = self.intake.lock();
        let before = *intake;
        match room {
            Some(bytes) if bytes < FULL_BELOW_BYTES => *intake = Intake::Full,
            Some(bytes) if bytes < OPEN_FROM_BYTES => {}
            _ => *intake = Intake::Open,
        }
        if *intake != before {
            tracing::warn!(room_bytes = room, intake = ?*intake, "the store's room changed what this node takes");
        }
    }

    /// The states of the models whose groups this node is in.
    fn states(&self) -> Vec<(ModelName, Arc<ModelState>)> {
        let groups = &self.services.groups;
        groups.models().into_iter().filter_map(|m| groups.state(&m).map(|s| (m, s.borrow().clone()))).collect()
    }

    async fn collect(&self, mut collector: Collector) -> Collector {
        let mut models = self.states();
        // Who does not know a model's state cannot tell what of it is of use.
        let mut complete =
            self.services.models.with_private().iter().all(|a| models.iter().any(|(m, _)| *m == a.model));
        // A node that has just left its branch has no state until the winner's snapshot names what was set aside.
        complete &= models.iter().all(|(_, state)| state.model.is_some());
        let mut superseded = Vec::new();
        for (model, state, earlier) in self.services.groups.published().models() {
            if !self.services.invited.has_for(&model, self.services.node()) {
                // An untrusted server has no log, and nobody places anything on it.
                complete |= !self.services.invited.has(self.services.node());
                models.push((model, state));
                superseded.extend(earlier);
            }
        }
        let known = CollectorView {
            models,
            superseded,
            in_use: self.services.blobs.in_use(),
            complete,
            now: (self.services.clock)(),
        };
        let (store, config) = (self.services.store.clone(), self.config.clone());
        let full = *self.intake.lock() == Intake::Full;
        let done = blocking(move || {
            let collected = collector.step(&*store, &known, &config, full);
            (collector, collected)
        })
        .await;
        let Ok((collector, collected)) = done else { return Collector::default() };
        match collected {
            Ok(c) => {
                let mut status = self.status.lock();
                status.rollouts_deleted += c.rollouts;
                status.blobs_deleted += c.blobs;
            }
            Err(e) => {
                tracing::warn!(error = %e, "cannot delete what is no longer needed");
                self.report_trouble(Some(format!("deleting: {e}")));
            }
        }
        collector
    }

    fn report_trouble(&self, trouble: Option<String>) {
        self.status.lock().trouble = trouble;
    }
}
