//! What a run keeps until it is deleted.

use super::{Run, Weights, placed};
use crate::checkpoint::{Checkpoint, CheckpointKind};
use crate::control::{Applied, JobState, ModelState, Refusal};
use crate::ids::{Hash, JobId};
use crate::job::TaskSetSpec;
use crate::lineage::Lineage;
use crate::manifest::Manifest;
use crate::pin::PinnedVersion;
use crate::resume::ResumePoint;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The files of a run. While it is the model's current one, the model's state has its newest version and checkpoints.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RunResults {
    /// Its first, best and last versions, its peak, and those of `keep_every`.
    pub versions: Vec<Checkpoint>,
    /// Its reference policy, or the base of its adapters.
    pub reference: Option<Manifest>,
    /// The task sets of its jobs.
    pub tasks: Vec<Manifest>,
}

impl RunResults {
    fn needed(&self) -> impl Iterator<Item = &Manifest> {
        let versions = self.versions.iter().filter(|kept| kept.kind != CheckpointKind::Peak);
        versions.flat_map(|kept| kept.weights.manifests()).chain(&self.reference).chain(&self.tasks)
    }

    /// What nodes keep only within their quota.
    fn history(&self) -> impl Iterator<Item = &Manifest> {
        let peaks = self.versions.iter().filter(|kept| kept.kind == CheckpointKind::Peak);
        let states = self.versions.iter().filter_map(|kept| kept.optimizer_state.as_ref());
        peaks.flat_map(|kept| kept.weights.manifests()).chain(states.map(|(_, state)| state))
    }

    fn add(&mut self, new: Checkpoint) {
        if new.kind == CheckpointKind::Recent {
            return;
        }
        let is_rival = |old: &Checkpoint| old.kind == new.kind && new.kind != CheckpointKind::Periodic;
        if !self.versions.iter().any(|old| is_rival(old) && new.kind == CheckpointKind::Peak && !new.beats(old)) {
            self.versions.retain(|old| !is_rival(old));
            self.versions.push(new);
        }
    }
}

/// A run that had ended in a branch that lost a [meeting](crate::meeting). Its versions are not in the model's chain.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CarriedRun {
    /// Its jobs.
    pub jobs: Vec<JobState>,
    /// The history in which its versions are numbered.
    pub lineage: Lineage,
    /// Its files.
    pub results: RunResults,
    /// A blob with the summaries of its steps.
    pub steps: Option<Manifest>,
}

impl CarriedRun {
    pub(super) fn run(&self) -> Option<Run<'_>> {
        let jobs = placed(self.jobs.iter(), 0).into_iter().next()?;
        Some(Run { jobs, lineage: &self.lineage, results: Some(&self.results), chain: None })
    }
}

impl<'a> Run<'a> {
    pub(super) fn is_current(&self) -> bool {
        self.chain.and_then(ModelState::serving_job).is_some_and(|job| self.trains() && self.has(job.job))
    }

    /// Those of earlier jobs have the texts of their episodes' tasks. Release 0.6.0 has let go of them.
    pub(super) fn task_sets(&self) -> Vec<Manifest> {
        let jobs = self.jobs().filter(|job| job.started.is_some()).chain([self.current_job()]);
        let sets = jobs.flat_map(|job| &job.spec.tasks).flat_map(TaskSetSpec::manifests);
        sets.map(|set| (set.hash, set.clone())).collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// The versions that it keeps without a pin, each with its step.
    pub fn checkpoints(&self) -> impl Iterator<Item = (u64, &'a Checkpoint)> {
        let filed = self.results.into_iter().flat_map(|results| &results.versions);
        // Release 0.6.0 kept the checkpoints of all runs in one list.
        let is_listed = |state: &&ModelState| self.is_current() || state.results.is_empty();
        let listed = self.chain.filter(is_listed).into_iter().flat_map(|state| &state.checkpoints);
        filed.chain(listed).filter_map(|kept| Some((self.step_of(kept.weights.version)?, kept)))
    }

    pub(super) fn checkpoint_at(&self, kind: CheckpointKind, step: u64) -> Option<Checkpoint> {
        Some(Checkpoint::new(kind, self.version_of(step)?, self.weights_of(step)?))
    }

    /// The pins of its versions, each with its name and step.
    pub fn pins(&self) -> impl Iterator<Item = (&'a String, u64)> {
        let pins = self.chain.into_iter().flat_map(|state| state.pins.iter());
        pins.filter_map(|(name, pin)| Some((name, self.step_of(pin.version)?)))
    }

    /// The weights at `step`, if the model's state names them. Nodes also keep the few newest versions.
    #[must_use]
    pub fn weights_of(&self, step: u64) -> Option<Weights> {
        let is_wanted = |pin: &&PinnedVersion| self.step_of(pin.version) == Some(step);
        let own = self.results.into_iter().flat_map(|results| &results.versions).map(|kept| &kept.weights);
        let served = self.chain.and_then(ModelState::current_version);
        let found =
            own.chain(&served).chain(self.chain.into_iter().flat_map(ModelState::named_versions)).find(is_wanted);
        found.map(Weights::from).or_else(|| self.first_weights().filter(|_| step == self.first_step()))
    }

    /// A run of release 0.6.0 has its first weights only as its reference, or as the model's source.
    fn first_weights(&self) -> Option<Weights> {
        let state = self.chain?;
        let reference = state.reference.as_ref().filter(|it| it.job == self.id() && self.first_job().steps > 0);
        let source = state.source().filter(|_| self.version_of(self.first_step()).is_some_and(|it| it.steps() == 0));
        reference.filter(|_| self.first_step() == 0).map(|it| &it.weights).or(source).cloned().map(Weights::from)
    }

    /// The weights with which its policy is compared, or on which its adapters lie.
    #[must_use]
    pub fn reference(&self) -> Option<&'a Manifest> {
        match self.chain.filter(|_| self.is_current()) {
            Some(state) => state.reference.as_ref().filter(|_| self.last_step() > 0).map(|it| &it.weights),
            None => self.results?.reference.as_ref(),
        }
    }

    /// The steps of which an optimizer state is named.
    pub fn optimizer_states(&self) -> impl Iterator<Item = (u64, &'a Manifest)> {
        let newest = self.chain.filter(|_| self.is_current()).and_then(|state| state.optimizer_state.as_ref());
        let states = self.checkpoints().filter_map(|(_, kept)| kept.optimizer_state.as_ref()).chain(newest);
        states.filter_map(|(version, state)| Some((self.step_of(*version).filter(|step| *step > 0)?, state)))
    }

    pub(super) fn optimizer_state_at(&self, step: u64) -> Option<(u64, &'a Manifest)> {
        self.optimizer_states().filter(|(of, _)| *of <= step).max_by_key(|(of, _)| *of)
    }

    /// What is kept of the training up to `step`; `None` at step 0. The places in the task sets and the steered rate are
    /// the newest of the job that took the step, since only the step's record has the earlier ones.
    #[must_use]
    pub fn resume_point(&self, step: u64) -> Option<ResumePoint> {
        let job = self.job_of(step).filter(|_| step > 0)?;
        let mut source =
            JobState { steps: step - job.spec.steps_before(), evaluations: Default::default(), ..job.clone() };
        source.spec.start = None;
        let state = self.optimizer_state_at(step);
        Some(ResumePoint {
            source,
            version: self.version_of(step)?,
            adapters: None,
            optimizer_state: state.map(|(_, state)| state.clone()),
            optimizer_age: state.map_or(0, |(of, _)| step - of),
            reference: self.reference().cloned(),
        })
    }

    /// Whether it is a [`CarriedRun`].
    #[must_use]
    pub fn is_carried(&self) -> bool {
        self.chain.is_none()
    }

    /// All files that it keeps. The newest version is left out while the model serves it.
    fn manifests(&self) -> Vec<&'a Manifest> {
        let filed = self.results.into_iter().flat_map(|results| results.needed().chain(results.history()));
        let listed = self.checkpoints().flat_map(|(_, kept)| kept.manifests());
        let pins = self.chain.into_iter().flat_map(|state| state.pins.iter()).map(|(_, pin)| pin);
        let pinned = pins.filter(|pin| self.has_made(pin.version)).flat_map(PinnedVersion::manifests);
        filed.chain(listed).chain(pinned).chain(self.optimizer_states().map(|(_, state)| state)).collect()
    }
}

impl ModelState {
    /// The files that runs keep, and that must not get lost.
    pub(crate) fn manifests_of_results(&self) -> impl Iterator<Item = &Manifest> {
        self.results.values().chain(self.carried.iter().map(|run| &run.results)).flat_map(RunResults::needed)
    }

    pub(super) fn results_mut(&mut self) -> &mut BTreeMap<JobId, RunResults> {
        Arc::make_mut(&mut self.results)
    }

    /// The versions of the chain that are kept for any reason, besides the newest ones.
    pub(super) fn named_versions(&self) -> impl Iterator<Item = &PinnedVersion> {
        let checkpoints = self.results.values().flat_map(|results| &results.versions).chain(&self.checkpoints);
        checkpoints.map(|kept| &kept.weights).chain(self.pins.iter().map(|(_, pin)| pin)).chain(&self.promotions.kept)
    }

    /// The files from which jobs are going to start, and the steps of carried runs.
    pub(crate) fn manifests_of_runs(&self) -> impl Iterator<Item = &Manifest> {
        // A job that was stopped before it began can be resumed, unless release 0.6.0 has let go of its tasks.
        let is_new = |job: &JobState| job.started.is_some() || job.spec.start.is_some();
        let new = self.jobs.iter().skip_while(move |job| !is_new(job)).filter(|job| !job.is_deleted && !self.dropped);
        let waiting = new.filter(|job| !job.has_begun() && (job.end.is_none() || job.spec.steps > 0));
        let starts = waiting.flat_map(|job| {
            let tasks = job.spec.tasks.iter().flat_map(TaskSetSpec::manifests);
            job.spec.start.iter().flat_map(|start| start.manifests()).chain(tasks)
        });
        let steps = self.carried.iter().filter_map(|run| run.steps.as_ref());
        self.source.iter().chain(starts).chain(steps)
    }

    /// The optimizer states and peaks of earlier runs, each with the time at which its run was last submitted. Nodes keep
    /// them within their quota, and nobody repairs them.
    pub fn history_manifests(&self) -> impl Iterator<Item = (Timestamp, &Manifest)> {
        let runs: Vec<_> = self.runs().into_iter().map(|run| (run.current_job().at, run.results)).collect();
        runs.into_iter()
            .flat_map(|(at, results)| results.into_iter().flat_map(RunResults::history).map(move |it| (at, it)))
    }

    /// For each run, the length of the files that nothing else of this model needs.
    #[must_use]
    pub fn freed_bytes(&self) -> BTreeMap<JobId, u64> {
        let mut keepers = BTreeMap::<Hash, (Option<JobId>, u64)>::new();
        let mut state = Cow::Borrowed(self);
        if self.results.is_empty() {
            state.to_mut().file_released_runs();
        }
        let runs = state.runs();
        let of_runs = runs.iter().flat_map(|run| run.manifests().into_iter().map(|it| (Some(run.id()), it)));
        for (run, manifest) in self.served_manifests().chain(&self.source).map(|it| (None, it)).chain(of_runs) {
            keepers.entry(manifest.hash).or_insert((run, manifest.len_bytes)).0.take_if(|first| Some(*first) != run);
        }
        let mut freed = BTreeMap::<JobId, u64>::new();
        for (run, len_bytes) in keepers.into_values().filter_map(|(run, len_bytes)| Some((run?, len_bytes))) {
            let sum = freed.entry(run).or_default();
            *sum = sum.saturating_add(len_bytes);
        }
        freed
    }

    /// Gives each run of release 0.6.0 its own results. That release had one list of checkpoints for all runs, and what
    /// one run began with may be all that is left of another's last step.
    pub(crate) fn file_released_runs(&mut self) {
        if !self.results.is_empty() {
            return;
        }
        let runs = self.runs();
        let results_of = |run: &Run<'_>| {
            let mut results = RunResults::default();
            results.versions.extend(run.checkpoint_at(CheckpointKind::Base, run.first_step()));
            if run.is_current() {
                results.tasks = run.task_sets();
            } else {
                results.versions.extend(run.checkpoint_at(CheckpointKind::Last, run.last_step()));
                run.checkpoints().for_each(|(_, kept)| results.add(kept.clone()));
            }
            (results != RunResults::default()).then(|| (run.id(), results))
        };
        let results = runs.iter().filter(|run| run.trains() && !run.is_carried()).filter_map(results_of).collect();
        let current = runs.iter().filter(|run| run.is_current()).flat_map(Run::checkpoints);
        let checkpoints = current.map(|(_, kept)| kept.clone()).collect();
        (self.results, self.checkpoints) = (Arc::new(results), checkpoints);
    }

    /// Moves the newest version, the optimizer state and the checkpoints to the results of their run.
    pub(crate) fn file_current_run(&mut self) {
        if let Some(run) = self.runs().iter().find(|run| run.is_current()) {
            let mut results = run.results.cloned().unwrap_or_default();
            let newest = run.optimizer_state_at(run.last_step());
            let optimizer_state = newest.and_then(|(step, state)| Some((run.version_of(step)?, state.clone())));
            let last = run.checkpoint_at(CheckpointKind::Last, run.last_step());
            let listed = self.checkpoints.iter().filter(|kept| run.step_of(kept.weights.version).is_some()).cloned();
            let versions = listed.chain(run.checkpoint_at(CheckpointKind::Base, run.first_step()));
            versions.chain(last.map(|last| Checkpoint { optimizer_state, ..last })).for_each(|kept| results.add(kept));
            (results.reference, results.tasks) = (run.reference().cloned(), run.task_sets());
            let id = run.id();
            self.results_mut().insert(id, results);
        }
        self.checkpoints.clear();
        self.optimizer_state = None;
    }

    /// Keeps the current version if it is now a best one of the run of `job`, and lets go of the one that it beats.
    pub(crate) fn keep_best(&mut self, job: JobId) {
        let Some(run) = self.run(job).filter(|run| !run.is_carried() && run.results.is_some()) else { return };
        let best = |step| run.checkpoint_at(CheckpointKind::Best, step);
        let (id, best): (_, Vec<_>) = (run.id(), run.best_steps().into_iter().filter_map(best).collect());
        if run.results.iter().flat_map(|it| &it.versions).filter(|kept| kept.kind == CheckpointKind::Best).eq(&best) {
            return;
        }
        let versions = &mut self.results_mut().entry(id).or_default().versions;
        versions.retain(|kept| kept.kind != CheckpointKind::Best);
        versions.extend(best);
    }

    /// Keeps the last version of an earlier run that has lost its newest steps, if anything still names that.
    pub(super) fn keep_last(&mut self, id: JobId) {
        let Some(run) = self.run(id).filter(|run| !run.is_current()) else { return };
        let is_kept = run.results.into_iter().flat_map(|it| &it.versions).any(|kept| kept.kind == CheckpointKind::Last);
        if let Some(last) = run.checkpoint_at(CheckpointKind::Last, run.last_step()).filter(|_| !is_kept) {
            self.results_mut().entry(id).or_default().add(last);
        }
    }

    /// Whether the run of `job` was deleted.
    #[must_use]
    pub fn is_deleted(&self, job: JobId) -> bool {
        self.all_jobs().any(|it| it.job == job && it.is_deleted)
    }

    /// The jobs of the chain, and of carried runs.
    pub fn all_jobs(&self) -> impl Iterator<Item = &JobState> {
        self.jobs.iter().chain(self.carried.iter().flat_map(|run| &run.jobs))
    }

    /// The names of the pins that would be deleted with `run`.
    #[must_use]
    pub fn pins_of(&self, run: &Run<'_>) -> Vec<String> {
        let best = |name: &String| run.jobs().any(|job| *name == crate::pin::best_of(job.job));
        let own = self.pins.iter().filter(|(name, pin)| !run.is_carried() && run.has_made(pin.version) || best(name));
        own.map(|(name, _)| name.clone()).collect()
    }

    /// Applies [`ControlEntry::RunDeleted`](crate::control::ControlEntry::RunDeleted). The jobs stay without their contents,
    /// since the chain's numbers and meetings need them.
    pub(crate) fn delete_run(&mut self, job: JobId) -> Result<Applied, Refusal> {
        let Some(run) = self.run(job) else { return Ok(Applied::Already) };
        if run.current_job().end.is_none() {
            return Err(Refusal::NotOver(job));
        }
        let (id, is_current, pins) = (run.id(), run.is_current(), self.pins_of(&run));
        let jobs: Vec<JobId> = run.jobs().map(|job| job.job).collect();
        self.file_released_runs();
        if is_current {
            self.source = self.source().cloned();
            self.optimizer_state = None;
            let is_base = self.made_by_adapters().is_some();
            self.reference.take_if(|_| !is_base);
            self.checkpoints.clear();
        }
        pins.iter().try_for_each(|name| self.pins.set(name, None).map(drop))?;
        self.results_mut().remove(&id);
        for carried in self.carried.iter_mut().filter(|run| run.jobs.iter().any(|job| job.job == id)) {
            (carried.results, carried.steps) = Default::default();
        }
        let carried = self.carried.iter_mut().flat_map(|run| &mut run.jobs).filter(|job| jobs.contains(&job.job));
        for job in self.jobs.matching_mut(|job| jobs.contains(&job.job)).chain(carried) {
            job.is_deleted = true;
            (job.evaluations, job.difficulties, job.sets, job.spec.tasks, job.spec.script) = Default::default();
        }
        Ok(Applied::Yes)
    }

    /// The runs that are over, as another branch would keep them, the newest first.
    pub(crate) fn ended_runs(&self) -> Vec<CarriedRun> {
        let mut state = self.clone();
        state.file_released_runs();
        if state.current_run().is_some_and(|run| run.current_job().end.is_some()) {
            state.file_current_run();
        }
        let runs = state.runs();
        let ended =
            runs.iter().rev().filter(|run| run.trains() && !run.is_carried() && run.current_job().end.is_some());
        let carried = ended.filter_map(|run| {
            let has_starts = run.jobs().all(|job| job.started.is_some() || job.steps == 0);
            let results = run.results.filter(|_| has_starts && run.last_step() > run.first_step())?;
            let results = RunResults { tasks: run.task_sets(), ..results.clone() };
            let jobs = run.jobs().map(|job| JobState { difficulties: Vec::new(), ..job.clone() }).collect();
            Some(CarriedRun { jobs, lineage: self.lineage.clone(), results, steps: None })
        });
        let earlier = self.carried.iter().rev().filter(|run| run.jobs.iter().all(|job| !job.is_deleted));
        carried.chain(earlier.cloned()).collect()
    }
}
