//! Copies of the optimizer's state, which follow their steps: the state is several times as long as what a step
//! publishes, and no step waits for it.
//!
//! One copy is on its way at a time, and the next is made of the first step after it that is due. So the newest whole
//! copy is behind by the steps between two copies and by those that were made meanwhile, [`BEHIND_MAX`] at most.
//! A paced job never waits, and makes copies as often as their cost allows. Training waits only for the copies at a
//! planned handover, at a checkpoint of `keep_every`, and at the end of a job.

use super::Leader;
use super::errors::TermError;
use super::loading::LoadedTrainer;
use super::placing::{Placement, place_on_second};
use crate::TransferError;
use crate::task::Task;
use parking_lot::Mutex;
use starling_compute::{ComputeError, Saved};
use starling_protocol::control::{Applied, ControlEntry, ModelState};
use starling_protocol::words::count;
use starling_protocol::{JobId, NodeId, PolicyVersion, Term};
use starling_storage::files::FilesWriter;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

/// Most steps that are made while a copy is on its way; the next one waits for its end. AdamW's second moments
/// remember a hundred steps and more, so a leader that starts with moments of so many steps ago soon has its own.
pub(super) const BEHIND_MAX: u64 = 32;

/// A paced job trains so many times as long as a copy took before it makes the next one. That is twice what keeps copies
/// within a tenth of its time, since the next one may be slower.
const PAUSE_PER_COPY: u32 = 20;

/// A state is so many times as long as the bf16 weights or adapters of its step: f32 values and two moments.
const STATE_PER_WEIGHTS: u32 = 6;

/// The longest time for which a handover waits for the last copy. Nothing trains meanwhile.
const LAST_COPY_LIMIT: Duration = Duration::from_secs(120);

/// The longest time for which a checkpoint or the end of a job waits for its copy.
pub(super) const SAVE_LIMIT: Duration = Duration::from_secs(600);

/// The state of a leader's copies.
#[derive(Debug, Default)]
pub(super) struct Copying {
    is_on: AtomicBool,
    task: Mutex<Option<Task<()>>>,
    /// Locked during a copy that training waits for.
    pub(super) last: tokio::sync::Mutex<()>,
    /// The time before which a paced job makes no copy.
    not_before: Mutex<Option<(JobId, Instant)>>,
}

impl Copying {
    fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Estimates the time of a job's first copy from that of publishing a step.
    pub(super) fn expect(&self, job: JobId, publishing: Duration) {
        let mut not_before = self.not_before.lock();
        if not_before.is_none_or(|(of, _)| of != job) {
            *not_before = Some((job, Instant::now() + publishing * STATE_PER_WEIGHTS * PAUSE_PER_COPY));
        }
    }

    /// Notes the end of a copy.
    fn note_ended(&self, took: Duration) {
        if let Some((_, not_before)) = &mut *self.not_before.lock() {
            *not_before = Instant::now() + took * PAUSE_PER_COPY;
        }
        self.is_on.store(false, Ordering::Relaxed);
    }

    /// Whether the state after the running job's step to `next` is to be copied.
    pub(super) fn is_due(&self, next: PolicyVersion, state: &ModelState) -> bool {
        let is_due = |(every, kept): (u64, u64)| every > 0 && next.steps() / every > kept / every;
        let is_paced = state.running_job().is_some_and(|job| job.spec.optimizer_state_paced);
        let is_early = is_paced && self.not_before.lock().is_some_and(|(_, at)| Instant::now() < at);
        !self.is_on() && !is_early && kept(state).is_some_and(is_due)
    }

    /// The reason why the next step has to wait, if the copies are too far behind.
    pub(super) fn holds_up(&self, state: &ModelState) -> Option<String> {
        let is_paced = state.running_job()?.spec.optimizer_state_paced;
        let (every, kept) = kept(state).filter(|_| self.is_on() && !is_paced)?;
        let behind = state.version.steps().saturating_sub(kept);
        (behind >= every + BEHIND_MAX).then(|| {
            let steps = count(behind, "step");
            format!("waiting for a second node to hold the optimizer's state, whose newest copy is {steps} old")
        })
    }
}

/// Steps between two copies for the running job, and the number of the step whose state the mesh keeps; for a job that
/// has no copy yet, of the one before its first.
fn kept(state: &ModelState) -> Option<(u64, u64)> {
    let job = state.running_job()?;
    let before_job = state.version.steps().saturating_sub(job.steps);
    let newest = state.optimizer_state.as_ref().map_or(0, |(version, _)| version.steps());
    Some((job.spec.optimizer_state_every, newest.max(before_job)))
}

/// Ends with the copy, whatever becomes of it.
struct OnItsWay(Arc<Leader>, Instant);

impl Drop for OnItsWay {
    fn drop(&mut self) {
        self.0.copying.note_ended(self.1.elapsed());
    }
}

/// The state while the trainer writes it.
type Written = oneshot::Receiver<Result<FilesWriter, ComputeError>>;

impl Leader {
    /// Copies the state after `version`, a committed step, to a second node and tells the log. Returns at once.
    pub(super) fn copy_state(self: &Arc<Self>, (term, version): (Term, PolicyVersion), written: Written) {
        self.copying.is_on.store(true, Ordering::Relaxed);
        let on_its_way = OnItsWay(self.clone(), Instant::now());
        *self.copying.task.lock() = Some(Task::spawn(async move {
            let leader = &on_its_way.0;
            let copied = tokio::select! {
                biased;
                () = leader.context.shutdown.cancelled() => return,
                copied = async { copy(leader, (term, version), until_written(written).await?, None).await } => copied,
            };
            if let Err(why) = copied {
                tracing::warn!(model = %leader.model, %version, %why, "the optimizer's state was not kept");
            }
            // A step may wait for it.
            let leader = leader.clone();
            drop(on_its_way);
            leader.progress.notify_one();
        }));
    }

    /// Ends the `trainer`, which stands at the committed version, and copies its state for the `next` leader.
    pub(super) async fn copy_last_state(&self, term: Term, state: &ModelState, trainer: LoadedTrainer, next: NodeId) {
        let _last = self.copying.last.lock().await;
        self.doing("copying the optimizer's state for the next leader");
        let written = async move { self.write_state(&trainer).await };
        self.copy_now((term, state), written, Some(next), LAST_COPY_LIMIT).await;
    }

    pub(super) async fn write_state(&self, loaded: &LoadedTrainer) -> Result<FilesWriter, TermError> {
        until_written(loaded.trainer.save(Saved::OptimizerState, self.context.services.blobs.writer())).await
    }

    /// Copies the `written` state as that of the committed version, unless that takes longer than `limit`.
    pub(super) async fn copy_now(
        &self,
        (term, state): (Term, &ModelState),
        written: impl Future<Output = Result<FilesWriter, TermError>>,
        next_leader: Option<NodeId>,
        limit: Duration,
    ) {
        let (model, version) = (&self.model, state.version);
        if self.usual_publishing().is_some_and(|usual| usual * STATE_PER_WEIGHTS > limit) {
            return tracing::warn!(%model, %version, ?limit, "the optimizer's state would take too long to copy");
        }
        // An earlier copy would only compete for the uplink.
        drop(self.copying.task.lock().take());
        let copied = async { copy(self, (term, version), written.await?, next_leader).await };
        match timeout(limit, Box::pin(copied)).await {
            Ok(Ok(())) => {}
            Ok(Err(why)) => tracing::warn!(%model, %version, %why, "the optimizer's state was not kept"),
            Err(_late) => tracing::warn!(%model, %version, ?limit, "the optimizer's state took too long to copy"),
        }
    }

    /// Whether the state of the current version is being saved, or will be because its job has just been stopped.
    pub(crate) fn is_saving(&self, state: &ModelState) -> bool {
        let led = self.with_ledger(|ledger| ledger.job().job);
        let is_stopped = state.jobs.iter().any(|job| Some(job.job) == led && job.end.is_some());
        is_stopped || self.copying.last.try_lock().is_err()
    }
}

async fn until_written(written: Written) -> Result<FilesWriter, TermError> {
    written.await.map_err(|_gone| TermError::TrainerEnded)?.map_err(TermError::TrainerFails)
}

async fn copy(
    leader: &Leader,
    (term, version): (Term, PolicyVersion),
    written: FilesWriter,
    next_leader: Option<NodeId>,
) -> Result<(), TermError> {
    let services = &leader.context.services;
    let state = services.blobs.finish(written).await?;
    match next_leader {
        Some(_) => services.blobs.prefer([&state]),
        None => services.blobs.defer(&state),
    }
    let refused = |peer: NodeId, why: TransferError| {
        tracing::info!(peer = %peer.short(), %why, "a holder did not take the optimizer's state");
    };
    let leads = || services.groups.leadership(&leader.model).is_some_and(|view| view.get().term == term);
    let may_retry = || leads().then_some(()).ok_or(TermError::Superseded);
    may_retry()?;
    let placement =
        Placement { manifests: vec![state.clone()], delta: None, preferred: next_leader.as_slice(), hedge_after: None };
    let holders = place_on_second((services, &leader.model), placement, may_retry, refused).await?;
    let entry = ControlEntry::OptimizerStateKept { version, state, holders };
    match services.groups.propose_as(&leader.model, term, entry).await? {
        Applied::Yes | Applied::Already => Ok(()),
        Applied::Refused(why) => Err(TermError::Refused(why)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_fixtures::job;
    use starling_protocol::job::JobSpec;
    use starling_protocol::manifest::Manifest;
    use starling_protocol::{JobId, ModelName, Timestamp};

    /// Takes `steps` steps, each copy being on its way for `takes` of them; returns the largest number of steps by which
    /// the newest whole copy was behind, and the number of steps that had to wait.
    fn run(every: u64, takes: u64, steps: u64) -> (u64, u64) {
        let mut state = ModelState::default();
        let spec = JobSpec { optimizer_state_every: every, ..job(ModelName::new("m").unwrap()) };
        let created = ControlEntry::ModelCreated {
            fork: None,
            model: spec.model.clone(),
            weights: Manifest::of(b"weights"),
            files: Default::default(),
            roster: Default::default(),
        };
        let job = ControlEntry::JobSubmitted { job: JobId([1; 16]), spec: Box::new(spec), at: Timestamp(0) };
        assert_eq!([created, job].map(|entry| state.apply(Term(1), &entry)), [Applied::Yes, Applied::Yes]);
        let (copying, mut on_its_way) = (Copying::default(), None);
        let (mut behind, mut waited) = (0, 0);
        for now in 0..steps {
            if let Some((version, _)) = on_its_way.take_if(|(_, since)| *since + takes <= now) {
                let kept = ControlEntry::OptimizerStateKept { version, state: Manifest::of(b""), holders: Vec::new() };
                assert_eq!(state.apply(Term(1), &kept), Applied::Yes);
                copying.is_on.store(false, Ordering::Relaxed);
            }
            if copying.holds_up(&state).is_some() {
                waited += 1;
                continue;
            }
            let next = PolicyVersion(state.version.0 + 1);
            if copying.is_due(next, &state) {
                copying.is_on.store(true, Ordering::Relaxed);
                on_its_way = Some((next, now));
            }
            state.version = next;
            state.jobs[0].steps += 1;
            behind = behind.max(next.0 - state.optimizer_state.as_ref().map_or(0, |(version, _)| version.0));
        }
        (behind, waited)
    }

    #[tokio::test(start_paused = true)]
    async fn copies_of_a_paced_job_take_at_most_a_tenth_of_its_time() {
        let second = Duration::from_secs(1);
        for (step, copy) in [(1, 6), (20, 6), (2, 12), (600, 6)] {
            let mut state = ModelState { model: ModelName::new("m").ok(), ..ModelState::default() };
            let spec = JobSpec { optimizer_state_paced: true, ..job(ModelName::new("m").unwrap()) };
            let job = JobId([1; 16]);
            state.apply(Term(1), &ControlEntry::JobSubmitted { job, spec: Box::new(spec), at: Timestamp(0) });
            let (copying, begun, mut copies) = (Copying::default(), Instant::now(), 0);
            for version in 1..=500 {
                tokio::time::advance(step * second).await;
                copying.expect(job, second);
                if copying.is_due(PolicyVersion(version), &state) {
                    tokio::time::advance(copy * second).await;
                    copying.note_ended(copy * second);
                    copies += 1;
                }
                assert!(copies * copy * second <= begun.elapsed() / 10, "steps of {step} s, copies of {copy} s");
            }
            assert!(copies * copy * second >= (begun.elapsed() / 40).min(499 * copy * second), "{copies} copies");
        }
    }

    #[test]
    fn copies_are_behind_by_the_steps_made_meanwhile_and_never_by_more_than_the_bound() {
        assert_eq!(run(1, 1, 100), (1, 0));
        assert_eq!(run(4, 1, 100), (4, 0));
        assert_eq!(run(1, 10, 100), (19, 0), "those of one copy's way, and of the next one's");
        assert_eq!(run(0, 1, 100), (100, 0), "none are wanted");
        for every in [1, 4] {
            let (behind, waited) = run(every, 50, 1000);
            assert!(behind == every + BEHIND_MAX && waited > 0, "{behind}, {waited}");
        }
    }
}
