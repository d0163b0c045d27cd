//! What users may expect of a model's runs. It remembers every version, and reads nothing from the model's state.

use super::training::{Method, Settings, merged, score, source, trained};
use starling_protocol::control::JobEnd;
use starling_protocol::manifest::Manifest;
use starling_protocol::run::Weights;
use starling_protocol::{Hash, JobId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Kind {
    #[default]
    Training,
    Evaluation,
    /// `model use`.
    Use,
}

#[derive(Clone, Debug, Default)]
pub(super) enum Begin {
    #[default]
    Served,
    Source,
    Weights(Weights),
    /// Where the run of this job has got to.
    WarmStart(JobId),
    /// The training of the job `parent`.
    Fork {
        parent: JobId,
        weights: Weights,
        reference: Option<Manifest>,
        optimizer: Option<Manifest>,
    },
}

#[derive(Clone, Debug)]
pub(super) struct Job {
    pub(super) id: JobId,
    pub(super) settings: Settings,
    /// The run's step at which it ends.
    pub(super) planned: u64,
    pub(super) end: Option<JobEnd>,
    pub(super) has_failed: bool,
    /// The step and the version's number at which it began.
    pub(super) began: Option<(u64, usize)>,
    /// The step, the score and the version's number of each evaluation.
    pub(super) scores: Vec<(u64, u8, usize)>,
    /// The number of the newest version that it has had.
    newest: usize,
    place_in_queue: usize,
}

impl Job {
    pub(super) fn new(id: JobId, settings: Settings, planned: u64) -> Self {
        let (end, has_failed, began, scores, newest, place_in_queue) = Default::default();
        Self { id, settings, planned, end, has_failed, began, scores, newest, place_in_queue }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Run {
    pub(super) kind: Kind,
    pub(super) begin: Begin,
    pub(super) origin: Option<(JobId, u64)>,
    pub(super) first_step: u64,
    pub(super) jobs: Vec<Job>,
    /// The weights of each step with the version's number, once the run has begun.
    pub(super) steps: BTreeMap<u64, (Weights, usize)>,
    pub(super) reference: Option<Manifest>,
    /// The optimizer state with which it must go on, and all that it has ever had, with their steps.
    pub(super) optimizer: Option<Manifest>,
    pub(super) optimizers: Vec<(u64, Manifest)>,
    pub(super) periodic: BTreeSet<u64>,
    /// The steps that it had let go of when a branch went back, and made them its last or best ones.
    pub(super) gone: BTreeSet<u64>,
    pub(super) is_carried: bool,
    pub(super) is_deleted: bool,
}

impl Run {
    pub(super) fn id(&self) -> JobId {
        self.jobs[0].id
    }

    pub(super) fn has(&self, job: JobId) -> bool {
        self.jobs.iter().any(|own| own.id == job)
    }

    pub(super) fn current_job(&self) -> &Job {
        self.jobs.iter().find(|job| job.end.is_none()).or(self.jobs.last()).unwrap()
    }

    pub(super) fn last_step(&self) -> u64 {
        self.steps.keys().next_back().copied().unwrap_or(self.first_step)
    }

    fn last_weights(&self) -> Option<Weights> {
        self.steps.get(&self.last_step()).filter(|_| !self.gone.contains(&self.last_step())).map(|it| it.0.clone())
    }

    /// The jobs, divided wherever the held-out tasks change.
    fn comparisons(&self) -> impl Iterator<Item = &[Job]> {
        self.jobs.chunk_by(|a, b| a.settings.heldout == b.settings.heldout)
    }

    pub(super) fn comparable_scores(&self) -> usize {
        let counts = self.comparisons().map(|jobs| jobs.iter().map(|job| job.scores.len()).sum());
        counts.filter(|count| *count > 0).last().unwrap_or_default()
    }

    pub(super) fn best_steps(&self) -> Vec<u64> {
        let best = |jobs: &[Job]| {
            let scores = jobs.iter().flat_map(|job| &job.scores);
            scores.min_by_key(|(step, score, _)| (u8::MAX - score, *step)).map(|(step, ..)| *step)
        };
        self.comparisons().filter_map(best).collect()
    }

    /// The steps whose weights it keeps without a pin.
    pub(super) fn kept_steps(&self) -> BTreeSet<u64> {
        let all = self.best_steps().into_iter().chain(self.periodic.clone()).chain([self.first_step, self.last_step()]);
        all.filter(|step| self.kind == Kind::Training && self.steps.contains_key(step) && !self.gone.contains(step))
            .collect()
    }
}

#[derive(Clone, Debug)]
pub(super) struct Reference {
    pub(super) runs: Vec<Run>,
    /// The weights of each version, with the run that made it.
    pub(super) versions: Vec<(Weights, Option<JobId>)>,
    pub(super) pins: BTreeMap<String, usize>,
    pub(super) source: Option<Manifest>,
    submitted: usize,
}

impl Reference {
    pub(super) fn new(weights: Weights) -> Self {
        Self { runs: Vec::new(), versions: vec![(weights, None)], pins: BTreeMap::new(), source: None, submitted: 0 }
    }

    pub(super) fn listed(&self) -> impl Iterator<Item = &Run> + Clone {
        self.runs.iter().filter(|run| !run.is_deleted)
    }

    pub(super) fn run(&self, job: JobId) -> Option<&Run> {
        self.listed().find(|run| run.has(job))
    }

    fn index_of(&self, job: JobId) -> Option<usize> {
        self.runs.iter().position(|run| run.has(job))
    }

    fn jobs(&self) -> impl Iterator<Item = (&Run, &Job)> {
        self.runs.iter().filter(|run| !run.is_carried).flat_map(|run| run.jobs.iter().map(move |job| (run, job)))
    }

    fn job_mut(&mut self, id: JobId) -> &mut Job {
        self.runs.iter_mut().flat_map(|run| &mut run.jobs).find(|job| job.id == id).unwrap()
    }

    pub(super) fn running(&self) -> Option<(&Run, &Job)> {
        self.jobs().filter(|(_, job)| job.end.is_none()).min_by_key(|(_, job)| job.place_in_queue)
    }

    /// The run that has last chosen the model's weights.
    pub(super) fn serving(&self) -> Option<&Run> {
        let begun = self.jobs().filter(|(run, job)| job.began.is_some() && run.kind != Kind::Evaluation);
        begun.max_by_key(|(_, job)| job.place_in_queue).map(|(run, _)| run)
    }

    pub(super) fn served(&self) -> &Weights {
        &self.versions.last().unwrap().0
    }

    pub(super) fn served_step(&self) -> Option<(JobId, u64)> {
        let run = self.serving().filter(|run| !run.is_deleted)?;
        if run.kind == Kind::Use { run.origin } else { Some((run.id(), run.last_step())) }
    }

    pub(super) fn submit(&mut self, run: Run, job: Job) {
        self.runs.push(run);
        self.queue(self.runs.len() - 1, job);
    }

    pub(super) fn resume(&mut self, run: JobId, job: Job) {
        self.queue(self.index_of(run).unwrap(), job);
    }

    fn queue(&mut self, run: usize, job: Job) {
        self.submitted += 1;
        self.runs[run].jobs.push(Job { place_in_queue: self.submitted, ..job });
    }

    /// The end of a run's first job is also that of its warm start.
    pub(super) fn end(&mut self, job: JobId, end: JobEnd) {
        self.job_mut(job).end.get_or_insert(end);
        let run = &self.runs[self.index_of(job).unwrap()];
        if let Begin::WarmStart(first) = run.begin
            && run.id() == job
            && self.index_of(first).is_some()
        {
            self.end(first, JobEnd::Stopped);
        }
    }

    /// The weights with which `run` begins or goes on, and its origin; `None` if they are gone.
    fn start_of(&self, run: &Run) -> Option<(Weights, Option<(JobId, u64)>)> {
        let served = Some((self.served().clone(), self.served_step()));
        match &run.begin {
            _ if !run.steps.is_empty() => Some((run.last_weights()?, run.origin)),
            Begin::Served => served,
            Begin::Source => Some((source().into(), None)),
            Begin::Weights(weights) if run.kind == Kind::Evaluation && weights != self.served() => None,
            Begin::Weights(weights) | Begin::Fork { weights, .. } => Some((weights.clone(), run.origin)),
            Begin::WarmStart(first) if self.serving().is_some_and(|serving| serving.has(*first)) => served,
            Begin::WarmStart(first) => match self.run(*first)? {
                first if first.steps.is_empty() => self.start_of(first),
                first => Some((first.last_weights()?, Some((first.id(), first.last_step())))),
            },
        }
    }

    /// Starts the next job. An optimizer state that `store` lacks is lost.
    pub(super) fn start(&mut self, store: &BTreeSet<Hash>) {
        let (run, job) = self.running().unwrap();
        let (job, index) = (job.id, self.index_of(job.id).unwrap());
        let Some((weights, origin)) = self.start_of(run) else {
            self.job_mut(job).has_failed = true;
            return self.end(job, JobEnd::Stopped);
        };
        if weights != *self.served() {
            self.versions.push((weights.clone(), Some(run.id())));
        }
        let (run, version) = (&mut self.runs[index], self.versions.len() - 1);
        if run.steps.is_empty() {
            run.steps.insert(run.first_step, (weights, version));
            run.origin = origin;
            if let Begin::Fork { reference, optimizer, .. } = &run.begin {
                (run.reference, run.optimizer) = (reference.clone(), optimizer.clone());
                run.optimizers.extend(optimizer.clone().map(|state| (run.first_step, state)));
            }
        }
        run.optimizer.take_if(|state| !store.contains(&state.hash));
        let (step, kind) = (run.last_step(), run.kind);
        let job = self.job_mut(job);
        (job.began, job.newest) = (Some((step, version)), version);
        // Another branch may have taken the steps of a resume already.
        if kind == Kind::Use || kind == Kind::Training && job.planned <= step {
            (job.end, job.planned) = (Some(JobEnd::Finished), step + u64::from(kind == Kind::Training));
        }
    }

    pub(super) fn score(&mut self) {
        let (run, job) = self.running().unwrap();
        let (id, step, version) = (job.id, run.last_step(), self.versions.len() - 1);
        assert!(!self.scored_steps().contains(&step), "step {step} is scored twice");
        let score = score(&run.steps[&step].0, &job.settings.heldout);
        self.job_mut(id).scores.push((step, score, version));
    }

    /// The steps whose scores compare with those of the running job.
    fn scored_steps(&self) -> Vec<u64> {
        let (run, job) = self.running().unwrap();
        let jobs = run.comparisons().find(|jobs| jobs.iter().any(|it| it.id == job.id)).unwrap();
        jobs.iter().flat_map(|job| &job.scores).map(|(step, ..)| *step).collect()
    }

    pub(super) fn step(&mut self) {
        let (run, job) = self.running().unwrap();
        let (id, settings, step, scored) = (job.id, job.settings.clone(), run.last_step(), self.scored_steps());
        let is_due = step > run.first_step && step.is_multiple_of(settings.evaluate_every);
        assert!(if is_due { scored.contains(&step) } else { !scored.is_empty() }, "step {step} lacks its score");
        let (index, version) = (self.index_of(id).unwrap(), self.versions.len());
        let run = &mut self.runs[index];
        let before = &run.steps[&step].0;
        if step == 0 {
            run.reference = (settings.method != Method::Full).then(|| merged(before));
        }
        let after = trained(before, settings.seed, run.reference.as_ref(), settings.method == Method::Lora);
        run.steps.insert(step + 1, (after.clone(), version));
        run.periodic.extend(settings.keep_every.filter(|every| (step + 1).is_multiple_of(*every)).map(|_| step + 1));
        self.versions.push((after, Some(run.id())));
        self.job_mut(id).newest = version;
    }

    pub(super) fn save_optimizer_state(&mut self, state: Manifest) {
        let index = self.index_of(self.running().unwrap().1.id).unwrap();
        let run = &mut self.runs[index];
        run.optimizers.push((run.last_step(), state.clone()));
        run.optimizer = Some(state);
    }

    pub(super) fn delete(&mut self, job: JobId) {
        let index = self.index_of(job).unwrap();
        for job in self.runs[index].jobs.clone().iter().filter(|job| job.end.is_none()) {
            self.end(job.id, JobEnd::Stopped);
        }
        self.runs[index].is_deleted = true;
        self.pins.retain(|_, version| self.versions[*version].1 != Some(self.runs[index].id()));
    }

    /// Gives up the versions after the one with the number `to`. Finished jobs that had one of them run again.
    pub(super) fn go_back(&mut self, to: usize) {
        self.versions.truncate(to + 1);
        self.pins.retain(|_, version| *version <= to);
        for run in self.runs.iter_mut().filter(|run| !run.is_carried) {
            for job in run.jobs.iter_mut().filter(|job| job.newest > to) {
                job.began.take_if(|(_, version)| *version > to);
                job.newest = if job.began.is_some() { to } else { 0 };
                run.optimizer = None;
                if run.kind != Kind::Evaluation && !run.is_deleted {
                    job.scores.retain(|(.., version)| *version <= to);
                    job.end.take_if(|end| *end == JobEnd::Finished);
                }
            }
            run.steps.retain(|_, (_, version)| *version <= to);
            run.periodic.retain(|step| run.steps.contains_key(step));
            run.gone.retain(|step| run.steps.contains_key(step));
            run.optimizers.retain(|(step, _)| run.steps.contains_key(step));
        }
    }

    pub(super) fn take_over(&mut self, loser: &Self) {
        let mut jobs: Vec<_> = loser.jobs().collect();
        jobs.sort_by_key(|(_, job)| job.place_in_queue);
        for (run, job) in jobs.iter().filter(|(_, job)| job.end.is_none()) {
            let again = Job::new(job.id, job.settings.clone(), job.planned);
            match run.jobs.iter().take_while(|it| it.id != job.id).find_map(|it| self.index_of(it.id)) {
                _ if self.index_of(job.id).is_some() => {}
                Some(own) if self.runs[own].is_deleted => {}
                Some(own) => self.queue(own, again),
                None => {
                    let Run { kind, begin, origin, first_step, .. } = (*run).clone();
                    self.submit(Run { kind, begin, origin, first_step, ..Run::default() }, again);
                }
            }
        }
        for (run, job) in jobs.iter().filter(|(_, job)| job.end == Some(JobEnd::Stopped) && !job.has_failed) {
            // A stop that was only a part of a resume must not take effect without it.
            let is_wanted = run.current_job().end != Some(JobEnd::Finished) && !run.is_deleted;
            if is_wanted && self.jobs().any(|(_, own)| own.id == job.id && own.end.is_none()) {
                self.end(job.id, JobEnd::Stopped);
            }
        }
        for run in &loser.runs {
            let has_results = run.last_step() > run.first_step && run.current_job().end.is_some();
            match run.jobs.iter().find(|job| self.index_of(job.id).is_some()) {
                Some(job) if run.is_deleted && self.run(job.id).is_some() => self.delete(job.id),
                None if has_results && !run.is_deleted => self.runs.push(Run { is_carried: true, ..run.clone() }),
                _ => {}
            }
        }
    }
}
