//! A gateway's part in learning from live traffic: it keeps the calls of applications, takes their ratings, and turns each
//! call whose reward is final into a rollout.
//!
//! Nothing that an answer waits for touches the disk or the network.

mod outcomes;
mod requests;
mod sealing;

pub use requests::MeshCounts;

use crate::NodeCore;
use crate::runtime::{Stopped, blocking, spawn};
use crate::watch;
use futures::TryFutureExt;
use parking_lot::Mutex;
use starling_protocol::feedback::{ApplicationCounts, FeedbackSpec, Recording, RecordingId};
use starling_protocol::ids::NAME_LEN_BYTES_MAX;
use starling_protocol::roster::Level;
use starling_protocol::{EpisodeId, ModelName};
use starling_storage::recordings::Recordings;
use starling_storage::{SharedStore, StoreError};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

const UPKEEP_EVERY: Duration = Duration::from_secs(1);
/// The most calls that are being answered or wait for the disk. More are not recorded.
const UNWRITTEN_MAX: usize = 4096;
/// Recording pauses with less room on the disk than this, so that the calls which are being answered still fit.
const DISK_ROOM_BYTES_MIN: u64 = 32 << 20;
/// Deleted calls stay in the store's files until a reclaim, which copies all others. It comes after this time at the latest.
const RECLAIM_WITHIN: Duration = Duration::from_secs(3600);
/// The same after a user was forgotten.
const RECLAIM_FORGOTTEN_WITHIN: Duration = Duration::from_secs(60);

/// Where a gateway keeps its recordings.
pub struct FeedbackConfig {
    /// Opens their store, and creates it if it is missing. Most nodes never need it.
    pub open_store: Box<dyn Fn() -> Result<SharedStore, StoreError> + Send + Sync>,
    /// Whether the store exists.
    pub has_store: bool,
    /// The size of all recordings together.
    pub quota_bytes: u64,
    /// The number of applications, each of which gets an equal share of the quota.
    pub applications: u64,
}

impl std::fmt::Debug for FeedbackConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FeedbackConfig").field("quota_bytes", &self.quota_bytes).finish_non_exhaustive()
    }
}

/// Why a call is answered without being recorded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotRecorded {
    #[error("no running job names this model in `serve`")]
    NoJob,
    #[error("only invited nodes record calls")]
    NotInvited,
    #[error("this key's share of --feedback-quota is full of calls that wait to be trained on")]
    QuotaFull,
    #[error("the name of its key in --http-keys must have 1 to 128 bytes")]
    KeyName,
    #[error("the gateway's disk is full, or too slow")]
    Disk,
}

/// The recordings cannot be read or written now.
#[derive(Debug, thiserror::Error)]
pub enum RecordingsError {
    #[error("the gateway's recordings: {0}")]
    Store(#[from] StoreError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// What a call needs to know before it is answered, and what the status shows.
#[derive(Default)]
struct Shared {
    /// The calls that have an id and are not stored yet.
    unwritten: BTreeSet<RecordingId>,
    full_applications: BTreeSet<String>,
    is_disk_full: bool,
    /// The calls that were not recorded and are not counted yet, by application and model.
    not_recorded: BTreeMap<(String, ModelName), u64>,
    counts: BTreeMap<String, ApplicationCounts>,
    reclaims_at: Option<Instant>,
}

/// The recordings of this node.
pub struct Feedback {
    core: Arc<NodeCore>,
    config: FeedbackConfig,
    recordings: Arc<tokio::sync::Mutex<Recordings>>,
    has_store: watch::Sender<bool>,
    shared: Mutex<Shared>,
}

starling_send_sync::checked_send_sync!(Feedback: core, config, recordings, has_store, shared);

impl std::fmt::Debug for Feedback {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Feedback")
    }
}

/// A call that will be recorded once it is answered. Dropping it records nothing.
#[derive(Debug)]
pub struct PendingRecording {
    feedback: Arc<Feedback>,
    application: String,
    pub id: RecordingId,
    pub settings: FeedbackSpec,
}

impl PendingRecording {
    /// Makes the recording and stores it, both in the background.
    pub fn store(self, make: impl FnOnce() -> Recording + Send + 'static) {
        spawn(async move {
            let (feedback, key) = (&self.feedback, (self.application.clone(), self.settings.served.clone()));
            let add =
                move |recordings: &mut Recordings| recordings.add(make()).map(|()| recordings.full_applications());
            match feedback.open().and_then(|()| feedback.with(add)).await {
                Ok(full) => feedback.shared.lock().full_applications = full,
                Err(error) => {
                    let mut shared = feedback.shared.lock();
                    *shared.not_recorded.entry(key).or_default() += 1;
                    if !std::mem::replace(&mut shared.is_disk_full, true) {
                        tracing::warn!(%error, "a call was answered and not recorded");
                    }
                }
            }
            drop(self);
        });
    }
}

impl Drop for PendingRecording {
    fn drop(&mut self) {
        self.feedback.shared.lock().unwritten.remove(&self.id);
    }
}

impl Feedback {
    /// Opens the recordings if there are any, and works on them until `shutdown`.
    ///
    /// # Errors
    /// When they cannot be read.
    pub async fn start(
        core: Arc<NodeCore>,
        config: FeedbackConfig,
        shutdown: CancellationToken,
    ) -> Result<Arc<Self>, RecordingsError> {
        let (recordings, has_store) = (Arc::new(Recordings::none().into()), watch::channel(false).0);
        let feedback = Arc::new(Self { core, config, recordings, has_store, shared: Mutex::default() });
        if feedback.config.has_store {
            feedback.open().await?;
            // The last run may have ended between a deletion and its reclaim.
            feedback.reclaim_within(RECLAIM_WITHIN);
        }
        feedback.core.feedback.get_or_init(|| Arc::downgrade(&feedback));
        let this = feedback.clone();
        spawn(shutdown.run_until_cancelled_owned(async move {
            let has_store = async { this.has_store.receiver().wait_for(|has_store| *has_store).await.is_ok() };
            let work = async {
                if has_store.await {
                    futures::join!(this.seal_always(), this.follow_outcomes());
                }
            };
            futures::join!(this.keep_up(), work);
        }));
        Ok(feedback)
    }

    async fn open(self: &Arc<Self>) -> Result<(), RecordingsError> {
        if self.has_store.get() {
            return Ok(());
        }
        let this = self.clone();
        self.with(move |recordings| {
            if !this.has_store.get() {
                let share_bytes = this.config.quota_bytes / this.config.applications.max(1);
                *recordings = Recordings::open((this.config.open_store)()?, share_bytes)?;
                this.has_store.replace(true);
            }
            Ok(())
        })
        .await
    }

    /// Runs `work` where it may block, in the order of the calls.
    async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Recordings) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, RecordingsError> {
        let mut recordings = self.recordings.clone().lock_owned().await;
        Ok(blocking(move || work(&mut recordings)).await??)
    }

    /// Gives an id to a call of `application` to `model` that is about to be answered. `episode` must be random.
    ///
    /// # Errors
    /// [`NotRecorded`]
    pub fn begin(
        self: &Arc<Self>,
        application: &str,
        model: &ModelName,
        episode: EpisodeId,
    ) -> Result<PendingRecording, NotRecorded> {
        let (core, node) = (&self.core, self.core.node());
        if core.invited().level_for(model, node) < Level::Invited {
            return Err(NotRecorded::NotInvited);
        }
        if !(1..=NAME_LEN_BYTES_MAX).contains(&application.len()) {
            return Err(NotRecorded::KeyName);
        }
        let mut jobs =
            core.models().matching(|it| !it.dropped && it.feedback.as_ref().is_some_and(|it| it.served == *model));
        let settings = *jobs.pop().and_then(|it| it.feedback).ok_or(NotRecorded::NoJob)?;
        let id = RecordingId::new(node, (core.clock())() + settings.keep(), episode);
        let mut shared = self.shared.lock();
        let is_quota_full = shared.full_applications.contains(application);
        if is_quota_full || shared.is_disk_full || shared.unwritten.len() >= UNWRITTEN_MAX {
            *shared.not_recorded.entry((application.to_owned(), model.clone())).or_default() += 1;
            return Err(if is_quota_full { NotRecorded::QuotaFull } else { NotRecorded::Disk });
        }
        shared.unwritten.insert(id);
        Ok(PendingRecording { feedback: self.clone(), application: application.to_owned(), id, settings })
    }

    /// This node's counts by application, as of a second ago.
    #[must_use]
    pub fn counts(&self) -> BTreeMap<String, ApplicationCounts> {
        self.shared.lock().counts.clone()
    }

    /// The reasons why calls are not recorded now, in words.
    #[must_use]
    pub fn pauses(&self) -> Vec<String> {
        let shared = self.shared.lock();
        let full = shared.full_applications.iter().map(|application| {
            format!("calls of {application} are not recorded, because its share of --feedback-quota is full")
        });
        full.chain(shared.is_disk_full.then(|| "calls are not recorded, because the disk is full".into())).collect()
    }

    fn reclaim_within(&self, time: Duration) {
        let (mut shared, at) = (self.shared.lock(), Instant::now() + time);
        shared.reclaims_at = Some(shared.reclaims_at.map_or(at, |planned| planned.min(at)));
    }

    /// Deletes what has expired, gives the space back, and ends pauses. Never returns.
    async fn keep_up(self: &Arc<Self>) {
        let mut unreclaimed_bytes = 0;
        loop {
            sleep(UPKEEP_EVERY).await;
            let is_needed = self.has_store.get() || self.shared.lock().is_disk_full;
            if is_needed && let Err(error) = self.upkeep(&mut unreclaimed_bytes).await {
                tracing::debug!(%error, "the upkeep of recordings waits");
            }
        }
    }

    async fn upkeep(self: &Arc<Self>, unreclaimed_bytes: &mut u64) -> Result<(), RecordingsError> {
        let (now, opened) = ((self.core.clock())(), self.open().await);
        let (room, store) = self.with(|it| Ok((it.store().headroom_bytes()?, it.store().clone()))).await?;
        let is_disk_full = opened.is_err() || room.is_some_and(|room| room < DISK_ROOM_BYTES_MIN);
        self.shared.lock().is_disk_full = is_disk_full;
        opened?;
        let core = self.core.clone();
        self.with(move |recordings| recordings.follow_clock((core.clock())())).await?;
        self.refresh_counts().await?;
        while self.with(move |recordings| recordings.expire(now)).await? {}

        *unreclaimed_bytes += self.with(|recordings| Ok(recordings.take_unreclaimed_bytes())).await?;
        if *unreclaimed_bytes > 0 {
            let is_much = *unreclaimed_bytes > self.config.quota_bytes / 4;
            self.reclaim_within(if is_much { Duration::ZERO } else { RECLAIM_WITHIN });
        }
        if self.shared.lock().reclaims_at.take_if(|at| *at <= Instant::now()).is_some() {
            blocking(move || store.reclaim()).await??;
            *unreclaimed_bytes = 0;
        }
        Ok(())
    }

    async fn refresh_counts(&self) -> Result<BTreeMap<String, ApplicationCounts>, RecordingsError> {
        let (now, missed) = ((self.core.clock())(), std::mem::take(&mut self.shared.lock().not_recorded));
        let count = move |recordings: &mut Recordings| {
            for ((application, model), calls) in missed {
                recordings.count_not_recorded(&application, model, calls);
            }
            Ok((recordings.counts(now)?, recordings.full_applications()))
        };
        let (counts, full) = self.with(count).await?;
        let mut shared = self.shared.lock();
        (shared.counts, shared.full_applications) = (counts.clone(), full);
        Ok(counts)
    }
}
