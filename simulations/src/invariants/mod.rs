//! The checkers, one for each property; numbers are those of `ARCHITECTURE.md`. Each checker sees every event.

mod checked_tokens;
mod ends_together;
mod i10_hashes;
mod i11_bounds;
mod i13_only_invited;
mod i14_training_kept;
mod i1_one_leader;
mod i2_version_chain;
mod i3_consumed_once;
mod i4_nothing_lost;
mod i5_fresh_and_verified;
mod i6_deposed_commits_nothing;
mod i7_convergence;
mod i8_never_back;
mod i9_one_lease;
mod named_waits;
mod own_episodes;
mod own_tokens;
mod parts_once;
mod second_replica;
mod steps_go_on;
mod tasks_in_order;
mod whole_groups;

use crate::event::{Event, NodeIx};
use crate::oracle::Oracle;
use crate::scenario::{Scenario, StrangersWork};
use crate::sim::TASKS;
use starling_protocol::RolloutId;
use starling_storage::AuditReport;
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;
use tasks_in_order::TasksInOrder;

/// The states that conflict, in words.
pub type Conflict = String;

/// A property of runs. I12 (same seed, same trace) is a property of pairs of runs: see `run::replays`.
pub trait Invariant: Send {
    /// The property's number and name.
    fn name(&self) -> &'static str;
    /// Checks an event, which `oracle` has taken in already.
    ///
    /// # Errors
    /// The states that conflict.
    fn on_event(&mut self, at: Duration, event: &Event, oracle: &Oracle) -> Result<(), Conflict>;
    /// Checks the end of the run.
    ///
    /// # Errors
    /// The states that conflict.
    fn at_end(&mut self, _end: &End<'_>, _oracle: &Oracle) -> Result<(), Conflict> {
        Ok(())
    }
}

/// State at the end of a run.
#[derive(Clone, Copy, Debug)]
pub struct End<'a> {
    /// Nodes with the server role that are up.
    pub servers: &'a [NodeIx],
    pub models: &'a [starling_protocol::ModelName],
    /// Steps committed by the time of the heal.
    pub steps_at_heal: u64,
    /// Whether the jobs of all models had committed every step by then.
    pub jobs_done: bool,
    /// Limit of the liveness phase.
    pub limit: Duration,
    /// Messages of the nodes that have not converged.
    pub message: &'a [(NodeIx, String)],
    /// Whether all nodes converged within the limit.
    pub converged: bool,
}

/// Properties that the audit of all disks found broken, each with the conflict.
#[must_use]
pub fn broken_on_disk(audit: &AuditReport, oracle: &Oracle) -> Vec<(&'static str, Conflict)> {
    fn found(property: &'static str, by: &[impl Debug]) -> Option<(&'static str, Conflict)> {
        (!by.is_empty()).then(|| (property, format!("the audit of all disks found {by:?}")))
    }
    let excused = |id: &&RolloutId| oracle.rollouts.get(*id).is_some_and(i4_nothing_lost::may_be_lost);
    let lost: Vec<_> = audit.lost.iter().filter(|id| !excused(id)).collect();
    let found = [
        found(i2_version_chain::NAME, &audit.forked_versions),
        found(i3_consumed_once::NAME, &audit.consumed_twice),
        found(i4_nothing_lost::NAME, &lost),
        found(i6_deposed_commits_nothing::NAME, &audit.deposed),
        found(ends_together::NAME, &audit.half_ended),
    ];
    found.into_iter().flatten().collect()
}

/// Every checker, for the scenario's run with this seed.
#[must_use]
pub fn all(scenario: &Scenario, seed: u64) -> Vec<Box<dyn Invariant>> {
    let job = &scenario.job;
    let staleness_max = u64::from(job.staleness_max);
    let (group_size, groups_per_step) = (job.group_size as usize, job.groups_per_step as usize);
    let only = crate::sim::model_names(job).into_iter().next().filter(|_| job.together);
    let (strangers, mut models) = (scenario.strangers(), crate::sim::model_names(job));
    models.extend(models.first().filter(|_| scenario.nodes.iter().any(|group| group.twin)).map(crate::sim::twin_name));
    let kept_out = if job.strangers == StrangersWork::Trusted { BTreeSet::new() } else { strangers.clone() };
    let steps = crate::sim::model_names(job).into_iter().enumerate().map(|(nth, model)| (model, job.steps_of(nth)));
    // The groups within the staleness bound, and as many that a change of leader left open.
    let open_max = 2 * (job.staleness_max as usize + 1) * groups_per_step;
    vec![
        Box::new(i1_one_leader::OneLeader::default()),
        Box::new(i2_version_chain::VersionChain),
        Box::new(i3_consumed_once::ConsumedOnce::default()),
        Box::new(i4_nothing_lost::NothingLost { steps: steps.collect() }),
        Box::new(i5_fresh_and_verified::FreshAndVerified { staleness_max, kept_out }),
        Box::new(i6_deposed_commits_nothing::DeposedCommitsNothing::default()),
        Box::new(i7_convergence::Convergence),
        Box::new(i8_never_back::NeverBack::default()),
        Box::new(i9_one_lease::OneLease::default()),
        Box::new(i10_hashes::Hashes),
        Box::new(i11_bounds::Bounds { strangers: strangers.clone() }),
        Box::new(i13_only_invited::OnlyInvited { strangers: strangers.clone(), banned: scenario.banned(), models }),
        Box::new(i14_training_kept::TrainingKept::default()),
        Box::new(own_episodes::OwnEpisodes { strangers }),
        Box::new(checked_tokens::CheckedTokens),
        Box::new(own_tokens::OwnTokens),
        Box::new(parts_once::PartsOnce),
        Box::new(second_replica::SecondReplica::new(scenario)),
        Box::new(ends_together::EndsTogether::default()),
        Box::new(named_waits::NamedWaits),
        Box::new(steps_go_on::StepsGoOn::new(scenario)),
        // This checker runs before that of the tasks' order, which relies on whole groups.
        Box::new(whole_groups::WholeGroups { group_size, groups_per_step, only: only.clone() }),
        Box::new(TasksInOrder::new(seed, TASKS, job.group_size, open_max, only)),
    ]
}
