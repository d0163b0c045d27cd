//! Maintenance of a holder: it restores lost copies and deletes old data, a bounded piece at a time (I4).
//!
//! ```text
//! beat ─▶ who lives, who is gone for too long ─▶ sweep: a page of rollouts, or one manifest ─▶ copies sent
//!      └▶ collector: the history, old weights, orphans                      └▶ who answers for it: protocol::repair
//! ```
//!
//! A *sweep* goes once over everything that must lie on several nodes. After a change of membership it goes as fast as
//! [`MaintenanceConfig::urgent_beat`] allows, else one piece at each slow beat, which finds what no change announced:
//! copies that were lost on a disk, puts that failed.

mod collector;
mod drain;
mod episodes;
mod manifests;
mod named;
mod quota;
mod released;
mod rollouts;
mod sweep;

use crate::runtime::{blocking, spawn};
use crate::services::Services;
pub use collector::{Collected, Collector, CollectorView, SPACE_FREED_WITHIN};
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
    /// The age at which a rollout moves into the history. It counts from the step that consumed the rollout or, if that
    /// cannot count any more, from the end of its episode. Default one day.
    pub history_after: Duration,
    /// The size of the history, with the optimizer states and peaks of earlier runs. Default 10 GiB.
    pub history_quota_bytes: u64,
    /// The age at which a rollout is deleted even if there is room. Default: none.
    pub rollouts_kept: Option<Duration>,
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
            history_after: Duration::from_secs(86_400),
            history_quota_bytes: 10 << 30,
            rollouts_kept: None,
            versions_kept: 4,
            orphans_kept: Duration::from_secs(3600),
        }
    }
}

impl MaintenanceConfig {
    /// The age up to which no holder deletes a rollout, so that a missing copy is a lost one.
    fn repaired_for(&self) -> Duration {
        self.rollouts_kept.map_or(self.history_after, |kept| kept.min(self.history_after))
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
    reclaim: Notify,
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
            reclaim: Notify::new(),
        });
        drop(spawn(shutdown.clone().run_until_cancelled_owned(this.clone().reclaim_when_asked())));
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
            if collected_at.is_none_or(|at| self.is_collection_due(&collector, at.elapsed())) {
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

    /// A reclaim of a large history takes minutes, in which repairs and deletions must go on.
    async fn reclaim_when_asked(self: Arc<Self>) {
        loop {
            self.reclaim.notified().await;
            let store = self.services.store.clone();
            if let Ok(Err(e)) = blocking(move || store.reclaim()).await {
                tracing::warn!(error = %e, "cannot free the disk space of what was deleted");
                self.report_trouble(Some(format!("freeing disk space: {e}")));
            }
        }
    }

    /// A collection reads what every model names, so it is rarer with many models while no job fills the disk and nothing
    /// waits for its deletion.
    fn is_collection_due(&self, collector: &Collector, since_last: Duration) -> bool {
        let beats = self.services.groups.models().len().div_ceil(MODELS_PER_BEAT);
        since_last >= self.config.beat
            && (since_last >= self.config.beat.saturating_mul(u32::try_from(beats).unwrap_or(u32::MAX))
                || *self.intake.lock() == Intake::Full
                || !self.services.models.running().is_empty()
                || collector.is_busy(&self.states()))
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
        if !self.services.invited.has(self.services.node()) {
            // An untrusted server learns of a drop only from the announcement.
            for model in self.services.models.reported().into_iter().filter(|it| it.dropped).map(|it| it.model) {
                if models.iter().all(|(known, _)| *known != model) {
                    let state = ModelState { model: Some(model.clone()), dropped: true, ..ModelState::default() };
                    models.push((model, Arc::new(state)));
                }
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
                if c.wants_reclaim {
                    self.reclaim.notify_one();
                }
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
