//! The rules for two branches of a model that meet: which one goes on, and what it takes over from the other.
//!
//! Both sides compute the same answers from two [`BranchSummary`]s. See "When branches meet" in
//! `docs/internals/consensus.md`.

use crate::control::{Applied, ControlEntry, JobEnd, JobState, ModelState, Refusal};
use crate::ids::{JobId, NodeId, PolicyVersion, Term};
use crate::job::JobSpec;
use crate::lineage::{Branch, Lineage};
use crate::pin::{self, PinnedVersion};
use crate::planted::{self, Bug};
use crate::roster::Roster;
use crate::set_aside::{SET_ASIDE_MAX, SetAside};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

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
    /// It runs or waits, with its settings and the time of its submission.
    Unfinished(Box<JobSpec>, Timestamp),
    /// A user has stopped it.
    Stopped,
    /// It has finished or failed, which says nothing about the other branch.
    Ended,
}

impl JobProgress {
    fn of(job: &JobState) -> Self {
        match job.end {
            None => Self::Unfinished(Box::new(job.spec.clone()), job.at),
            Some(JobEnd::Stopped) if job.failure.is_none() => Self::Stopped,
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
}

impl BranchSummary {
    /// The summary of `state` by a member that stores all its weights.
    #[must_use]
    pub fn of(state: &ModelState) -> Self {
        let jobs = state.jobs.iter().map(|job| (job.job, JobProgress::of(job)));
        Self {
            lineage: state.lineage.clone(),
            logged: state.current_version(),
            stored: state.current_version(),
            pins: state.pins.iter().map(|(name, pin)| (name.clone(), pin.clone())).collect(),
            set_aside: state.set_aside.clone(),
            set_aside_deleted: state.set_aside_deleted.clone(),
            roster: state.roster.clone(),
            jobs: jobs.collect(),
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
                (JobProgress::Unfinished(spec, at), None) if spec.validate().is_ok() => {
                    merge.submitted.push((*job, (**spec).clone(), *at));
                }
                _ => {}
            }
        }
        (merge != BranchMerge::default()).then_some(merge)
    }

    fn versions_to_set_aside(&self, loser: &Self) -> Vec<SetAside> {
        let shared_steps = self.shared_steps(loser);
        let newest = loser.stored.iter().filter(|_| !planted::has(Bug::SetNothingAside)).map(|pin| (None, pin));
        let pins = loser.pins.iter().filter(|(name, _)| !loser.pins_elsewhere.contains(*name));
        let versions = newest.chain(pins.map(|(name, pin)| (Some(name.clone()), pin)));
        let versions = versions.map(|(pinned_as, pin)| SetAside {
            version: pin.version,
            steps: pin.version.steps().saturating_sub(shared_steps),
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
