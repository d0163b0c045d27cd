//! The rules for two branches of a model that meet: which one goes on, and what it takes over from the other.
//!
//! Both sides compute the same answers from two [`BranchSummary`]s. See "When branches meet" in
//! `docs/internals/consensus.md`.

use crate::codec::encode;
use crate::control::{Applied, ControlEntry, JobEnd, JobState, ModelState, Refusal};
use crate::ids::{JobId, NodeId, PolicyVersion, Term};
use crate::job::JobSpec;
use crate::lineage::{Branch, Lineage};
use crate::pin::{self, PinnedVersion};
use crate::planted::{self, Bug};
use crate::roster::Roster;
use crate::run::{CarriedRun, Run};
use crate::set_aside::{SET_ASIDE_MAX, SetAside};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A summary, and the entry that takes over from it, must fit into a message. This is room for some hundred runs.
const RUNS_LEN_BYTES_MAX: usize = 1 << 20;

/// A branch as one of its members has it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct BranchSummary {
    /// The branch with those that it came out of.
    pub lineage: Lineage,
    /// The newest version in the member's log. A dropped model has none.
    pub logged: Option<PinnedVersion>,
    /// The newest version whose weights the member stores. Training could go on only from there, so this one is compared.
    pub stored: Option<PinnedVersion>,
    /// The pins by name.
    pub pins: BTreeMap<String, PinnedVersion>,
    /// The pins whose weights the member does not store. The members that store them have them set aside.
    pub pins_elsewhere: BTreeSet<String>,
    /// What earlier meetings set aside.
    pub set_aside: Vec<SetAside>,
    /// The names of set-aside versions that an owner has deleted.
    pub set_aside_deleted: BTreeSet<String>,
    /// Who may do what for the model.
    pub roster: Roster,
    /// The jobs in the order of submission.
    pub jobs: Vec<(JobId, JobProgress)>,
    /// The newest runs that are over, as many as `RUNS_LEN_BYTES_MAX` allows.
    pub ended_runs: Vec<CarriedRun>,
    /// The numbers of the versions that are the starts of jobs, and no steps.
    pub restarts: Vec<u64>,
    /// Whether the model was dropped.
    pub dropped: bool,
    /// The leader that the member hears.
    pub leader: Option<NodeId>,
    /// Whether the member could lead.
    pub can_lead: bool,
    /// The branch for which the member will leave its own as soon as it is invited.
    pub ready_for: Option<Branch>,
}

/// What another branch has to know about a job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum JobProgress {
    /// It runs or waits.
    Unfinished(Box<UnfinishedJob>),
    /// A user has stopped it.
    Stopped,
    /// It has finished or failed, which says nothing about the other branch.
    Ended,
    /// A user has deleted its run.
    Deleted,
}

/// A job as another branch would submit it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct UnfinishedJob {
    /// Its settings.
    pub spec: JobSpec,
    /// The time of its submission.
    pub at: Timestamp,
    /// If it resumes a run, the settings by which a branch that lacks the run repeats all of it.
    pub whole_run: Option<JobSpec>,
    /// The earlier jobs of its run, of which the other branch may know only the first few.
    pub earlier: Vec<JobId>,
}

impl UnfinishedJob {
    /// Its settings in a branch whose newest job of the run is `earlier`.
    fn spec_after(&self, earlier: Option<JobId>) -> JobSpec {
        let Some(earlier) = earlier else { return self.whole_run.as_ref().unwrap_or(&self.spec).clone() };
        let mut spec = self.spec.clone();
        spec.resumes.iter_mut().for_each(|resumed| resumed.job = earlier);
        spec
    }
}

impl JobProgress {
    fn of(job: &JobState, run: Option<&Run<'_>>) -> Self {
        // A resume begins with a stop, which must not take effect alone.
        let has_finished = run.is_some_and(|run| run.current_job().end == Some(JobEnd::Finished));
        match job.end {
            _ if job.is_deleted => Self::Deleted,
            None => {
                let whole_run = run.filter(|run| run.id() != job.job).map(|run| {
                    let JobSpec { start, resumes, origin, warm_start, .. } = run.first_job().spec.clone();
                    let steps = job.spec.planned_steps().saturating_sub(run.first_step());
                    JobSpec { start, resumes, origin, warm_start, steps, ..job.spec.clone() }
                });
                let earlier =
                    run.into_iter().flat_map(Run::jobs).map(|it| it.job).take_while(|it| *it != job.job).collect();
                Self::Unfinished(Box::new(UnfinishedJob { spec: job.spec.clone(), at: job.at, whole_run, earlier }))
            }
            Some(JobEnd::Stopped) if job.failure.is_none() && !has_finished => Self::Stopped,
            Some(_) => Self::Ended,
        }
    }
}

/// What the winner of a meeting still has to take over from the loser.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct BranchMerge {
    /// The versions to set aside.
    pub set_aside: Vec<SetAside>,
    /// The loser's roster, if [`Roster::merge`] takes anything from it.
    pub roster: Option<Roster>,
    /// Unfinished jobs that only the loser has. They start again, behind the winner's jobs.
    pub submitted: Vec<(JobId, JobSpec, Timestamp)>,
    /// Jobs that a user stopped on the loser's side.
    pub stopped: Vec<JobId>,
    /// Whether the model was dropped on the loser's side.
    pub dropped: bool,
    /// Runs that are over, and that only the loser has.
    pub runs: Vec<CarriedRun>,
    /// Jobs whose runs a user deleted on the loser's side.
    pub deleted: Vec<JobId>,
}

impl BranchSummary {
    /// The summary of `state` by a member that stores all its weights.
    #[must_use]
    pub fn of(state: &ModelState) -> Self {
        let runs = state.runs();
        let run_of: BTreeMap<_, _> = runs.iter().flat_map(|run| run.jobs().map(move |job| (job.job, run))).collect();
        let jobs = state.all_jobs().map(|job| (job.job, JobProgress::of(job, run_of.get(&job.job).copied())));
        let mut room = RUNS_LEN_BYTES_MAX;
        let mut ended_runs = state.ended_runs();
        ended_runs.retain(|run| room.checked_sub(encode(run).len()).map(|left| room = left).is_some());
        Self {
            lineage: state.lineage.clone(),
            logged: state.current_version(),
            stored: state.current_version(),
            pins: state.pins.iter().map(|(name, pin)| (name.clone(), pin.clone())).collect(),
            set_aside: state.set_aside.clone(),
            set_aside_deleted: state.set_aside_deleted.clone(),
            roster: state.roster.clone(),
            jobs: jobs.collect(),
            ended_runs,
            restarts: state
                .jobs
                .iter()
                .filter_map(|job| job.started)
                .filter(|it| it.restarted)
                .map(|it| it.version)
                .collect(),
            dropped: state.dropped,
            ..Self::default()
        }
    }

    /// The number of steps from which this member could go on; `None` if it stores no weights.
    #[must_use]
    pub fn steps(&self) -> Option<u64> {
        self.stored.as_ref().map(|stored| stored.version.steps())
    }

    /// Whether this branch goes on when it meets `other`. Of two different branches, exactly one does.
    #[must_use]
    pub fn wins_against(&self, other: &Self) -> bool {
        if planted::has(Bug::IgnoreTraining) {
            return self.lineage.branch > other.lineage.branch;
        }
        // Both have the steps before the fork, so the one with more steps in all has more since the fork.
        let rank = |side: &Self, against: &Self| {
            let is_banned = side.roster.lacks_ban(&against.roster, side.lineage.branch.opened_by);
            (!is_banned, side.steps(), side.lineage.branch)
        };
        rank(self, other) > rank(other, self)
    }

    /// Whether `version` belongs to this branch's history.
    #[must_use]
    pub fn has(&self, version: PolicyVersion) -> bool {
        self.lineage.contains(version) && version.steps() <= self.logged_version().steps()
    }

    fn logged_version(&self) -> PolicyVersion {
        self.logged.as_ref().map(|logged| logged.version).unwrap_or_default()
    }

    /// The number of steps that both histories have.
    fn shared_steps(&self, other: &Self) -> u64 {
        let ends = |side: &Self| side.lineage.forks.iter().copied().chain([side.logged_version()]).collect::<Vec<_>>();
        let shared = ends(self).into_iter().chain(ends(other)).filter(|end| self.has(*end) && other.has(*end));
        shared.map(|end| end.steps()).max().unwrap_or_default()
    }

    /// The steps that lead from one version's number to another's.
    fn steps_between(&self, from: u64, to: u64) -> u64 {
        let restarts = self.restarts.iter().filter(|at| from < **at && **at <= to).count();
        to.saturating_sub(from).saturating_sub(restarts as u64)
    }

    /// What this branch must log before `loser` may leave its own; `None` if nothing.
    #[must_use]
    pub fn merge_of(&self, loser: &Self) -> Option<BranchMerge> {
        if self.dropped {
            return None;
        }
        let mut merge = BranchMerge {
            set_aside: self.versions_to_set_aside(loser),
            roster: self.roster.clone().merge(&loser.roster).then(|| loser.roster.clone()),
            dropped: loser.dropped,
            ..BranchMerge::default()
        };
        let own_jobs: BTreeMap<_, _> = self.jobs.iter().map(|(job, progress)| (job, progress)).collect();
        for (job, progress) in &loser.jobs {
            match (progress, own_jobs.get(job)) {
                (JobProgress::Stopped, Some(JobProgress::Unfinished(..))) => merge.stopped.push(*job),
                (JobProgress::Unfinished(unfinished), None) => {
                    let is_known =
                        |it: &&JobId| own_jobs.contains_key(it) || merge.submitted.iter().any(|new| new.0 == **it);
                    let earlier = unfinished.earlier.iter().rfind(is_known);
                    // A deletion wins over a resume.
                    if earlier.is_none_or(|earlier| own_jobs.get(earlier) != Some(&&JobProgress::Deleted)) {
                        let spec = unfinished.spec_after(earlier.copied());
                        merge.submitted.extend(spec.validate().is_ok().then_some((*job, spec, unfinished.at)));
                    }
                }
                (JobProgress::Deleted, Some(own)) if **own != JobProgress::Deleted => merge.deleted.push(*job),
                _ => {}
            }
        }
        let is_new = |run: &&CarriedRun| run.jobs.iter().all(|job| !own_jobs.contains_key(&job.job));
        merge.runs = loser.ended_runs.iter().rev().filter(is_new).filter(|run| !run.jobs.is_empty()).cloned().collect();
        (merge != BranchMerge::default()).then_some(merge)
    }

    /// The ended jobs that only `loser` has, and that are not carried over: evaluations, jobs without a step, and those for
    /// which its summary has no room.
    #[must_use]
    pub fn jobs_lost(&self, loser: &Self) -> Vec<JobId> {
        let carried = loser.ended_runs.iter().flat_map(|run| &run.jobs).map(|job| job.job);
        let kept: BTreeSet<JobId> = self.jobs.iter().map(|(job, _)| *job).chain(carried).collect();
        let ended = loser.jobs.iter().filter(|(_, it)| matches!(it, JobProgress::Ended | JobProgress::Stopped));
        ended.map(|(job, _)| *job).filter(|job| !kept.contains(job)).collect()
    }

    fn versions_to_set_aside(&self, loser: &Self) -> Vec<SetAside> {
        let shared_steps = self.shared_steps(loser);
        let newest = loser.stored.iter().filter(|_| !planted::has(Bug::SetNothingAside)).map(|pin| (None, pin));
        let pins = loser.pins.iter().filter(|(name, _)| !loser.pins_elsewhere.contains(*name));
        let versions = newest.chain(pins.map(|(name, pin)| (Some(name.clone()), pin)));
        let versions = versions.map(|(pinned_as, pin)| SetAside {
            version: pin.version,
            steps: loser.steps_between(shared_steps, pin.version.steps()),
            weights: pin.weights.clone(),
            adapters: pin.adapters.clone(),
            pinned_as,
        });
        let mut needed: Vec<SetAside> =
            versions.filter(|it| !self.set_aside.iter().any(|kept| kept.supersedes(it))).collect();
        let kept_names: BTreeSet<String> = self.set_aside.iter().map(SetAside::name).collect();
        needed.extend(loser.set_aside.iter().filter(|it| !kept_names.contains(&it.name())).cloned());
        needed.retain(|it| !self.set_aside_deleted.contains(&it.name()) && !self.accounts_for(it));
        needed
    }

    /// Whether `candidate` is a version of this history that no user wants kept, or that has a pin here already.
    fn accounts_for(&self, candidate: &SetAside) -> bool {
        let is_named_by_user = candidate.pinned_as.as_deref().is_some_and(|name| !pin::is_automatic(name));
        let is_pinned =
            self.pins.iter().any(|(name, pin)| pin.version == candidate.version && !pin::is_automatic(name));
        self.has(candidate.version) && (is_pinned || !is_named_by_user)
    }
}

impl ModelState {
    pub(crate) fn apply_merge(&mut self, log_term: Term, merge: &BranchMerge) -> Result<Applied, Refusal> {
        if self.set_aside.len() + merge.set_aside.len() > SET_ASIDE_MAX {
            return Err(Refusal::TooMuchSetAside);
        }
        for version in &merge.set_aside {
            let name = version.name();
            if !self.set_aside_deleted.contains(&name) && self.set_aside.iter().all(|kept| kept.name() != name) {
                self.set_aside.push(version.clone());
            }
        }
        if let Some(roster) = &merge.roster {
            self.roster.merge(roster);
        }
        for (job, spec, at) in &merge.submitted {
            self.apply(log_term, &ControlEntry::JobSubmitted { job: *job, spec: Box::new(spec.clone()), at: *at });
        }
        for job in &merge.stopped {
            self.apply(log_term, &ControlEntry::JobEnded { job: *job, end: JobEnd::Stopped, by: None });
        }
        for run in &merge.runs {
            if !self.all_jobs().any(|known| run.jobs.iter().any(|job| job.job == known.job)) {
                self.carried.push(run.clone());
            }
        }
        for job in &merge.deleted {
            // The winner may have resumed the run since.
            for job in self.run(*job).iter().flat_map(Run::jobs).map(|job| job.job).collect::<Vec<_>>() {
                self.apply(log_term, &ControlEntry::JobEnded { job, end: JobEnd::Stopped, by: None });
            }
            self.apply(log_term, &ControlEntry::RunDeleted { job: *job });
        }
        if merge.dropped {
            self.apply(log_term, &ControlEntry::ModelDropped);
        }
        Ok(Applied::Yes)
    }

    /// Returns whether a version of this name was set aside.
    pub(crate) fn delete_set_aside(&mut self, name: &str) -> bool {
        let Some(index) = self.set_aside.iter().position(|kept| kept.name() == name) else { return false };
        self.set_aside.remove(index);
        self.set_aside_deleted.insert(name.to_owned());
        true
    }
}
