//! Claims: a client renews its leases and asks for more episodes.

use super::Ledger;
use super::state::groups::OpenGroup;
use super::state::leases::{Lease, LeaseTarget};
use super::state::tasks::TaskPlace;
use crate::assignment::{Assignment, HeldLease, Purpose, environment_seed};
use crate::codec::encode;
use crate::collection::no_task;
use crate::ids::{EpisodeId, GroupId, Hash, NodeId, TaskRef};
use crate::role::{RoleSpec, Roles};
use crate::roster::Strangers;
use crate::sampling::Sampling;
use crate::time::Timestamp;
use crate::wire::WaitReason;
use std::time::Duration;

/// The most episodes in one reply to a claim.
pub const CLAIM_MAX: usize = 256;
/// A reply gets no more episodes once their tasks have so many bytes, and as many again may come with a block. A reply
/// that is longer than [`CALL_LEN_BYTES_MAX`](crate::wire::CALL_LEN_BYTES_MAX) would never arrive, and its leases would
/// take slots for nothing.
pub(super) const CLAIM_TASKS_LEN_BYTES_MAX: usize = 1 << 20;
/// The most episodes of an evaluation that run at once.
pub(super) const EVAL_RUNNING_MAX: usize = 512;

/// The ledger's reply to a claim.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClaimReply {
    /// The newly leased episodes.
    pub assignments: Vec<Assignment>,
    /// The episodes that the client named as running, and that are no longer leased to it.
    pub revoked: Vec<EpisodeId>,
    /// Why there are fewer assignments than the client wanted.
    pub wait: Option<WaitReason>,
}

/// The client that claims episodes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claimant {
    pub(super) client: NodeId,
    pub(super) is_untrusted: bool,
}

impl Claimant {
    pub(super) fn invited(client: NodeId) -> Self {
        Self { client, is_untrusted: false }
    }
}

/// The parts of an assignment that depend on the slot which its episode takes.
struct TakenSlot {
    group: GroupId,
    attempt: u32,
    purpose: Purpose,
    due_after_steps: u64,
    /// The seed of a lost episode that this one repeats.
    lost_seed: Option<u64>,
}

/// Whether a client that got this reason would have run more episodes if slots had been free.
pub(super) fn lacks_slots(reason: &WaitReason) -> bool {
    matches!(reason, WaitReason::QuotaFull { .. } | WaitReason::EvaluationFull)
}

impl Ledger {
    /// Renews the `running` leases of an invited client, takes over those that a former leader gave it, and leases up to
    /// `want` more episodes to it. `block_size` of the running episodes have not begun: see [`Ledger::handle_reserve`].
    pub fn handle_claim(
        &mut self,
        now: Timestamp,
        client: NodeId,
        want: usize,
        block_size: usize,
        running: &[HeldLease],
    ) -> ClaimReply {
        self.claim(now, Claimant::invited(client), want, block_size, running)
    }

    pub(super) fn claim(
        &mut self,
        now: Timestamp,
        claimant: Claimant,
        want: usize,
        block_size: usize,
        running: &[HeldLease],
    ) -> ClaimReply {
        self.expire_leases(now);
        let mut reply = ClaimReply::default();
        for held in running {
            if !self.renew(now, claimant.client, held) {
                reply.revoked.push(held.episode);
            }
        }
        if want == 0 {
            reply.revoked.extend(self.end_late_second_runs(now, claimant.client, running));
        }
        let mut tasks_len_bytes = 0;
        while reply.assignments.len() < want.min(CLAIM_MAX) && tasks_len_bytes < CLAIM_TASKS_LEN_BYTES_MAX {
            let assignment = match self.next_target(now) {
                Ok(target) => Ok(self.lease(now, claimant, target)),
                Err(reason) => self.lease_second_run_of_straggler(now, claimant).ok_or(reason),
            };
            match assignment {
                Ok(assignment) => {
                    tasks_len_bytes += if assignment.has_long_task() { 0 } else { assignment.task_len_bytes as usize };
                    reply.assignments.push(assignment);
                }
                Err(reason) => {
                    reply.wait = Some(reason);
                    break;
                }
            }
        }
        self.clients.note_claim(now, claimant.client, block_size as u64, reply.wait.as_ref().is_some_and(lacks_slots));
        reply
    }

    /// Renews one lease. Returns whether the client may go on with the episode.
    fn renew(&mut self, now: Timestamp, client: NodeId, held: &HeldLease) -> bool {
        match self.leases.get(held.episode) {
            Some(lease) if lease.client == client => {
                self.leases.renew(held.episode, now);
                true
            }
            // I9: the episode is leased to another node, which alone may go on with it.
            Some(_) => false,
            // I9: a lease that is not known here may be a former leader's. `adopt` refuses one that ended in this term,
            // since its slot may be leased to another node.
            None => self.adopt(now, client, held),
        }
    }

    /// Renews the lease of a client that fetches its task, which may take longer than a lease lasts. Returns the task,
    /// or `None` if the client has no such lease.
    pub fn handle_task_request(&mut self, now: Timestamp, client: NodeId, episode: EpisodeId) -> Option<TaskPlace> {
        self.expire_leases(now);
        if episode.lease_end().is_some_and(|end| end <= now) {
            return None;
        }
        let task = self.leased_task(client, episode)?;
        self.leases.renew(episode, now);
        Some(task)
    }

    /// Whether the client has a lease on the episode.
    #[must_use]
    pub fn is_held(&self, client: NodeId, episode: EpisodeId) -> bool {
        self.leases.get_of(client, episode).is_some()
    }

    /// The task of an episode that is leased to the client; `None` for all others, and if the caller brings the task.
    #[must_use]
    pub fn leased_task(&self, client: NodeId, episode: EpisodeId) -> Option<TaskPlace> {
        self.task_of(self.leases.get_of(client, episode)?.target)
    }

    /// The task of a slot; `None` if the caller brings it.
    pub(super) fn task_of(&self, target: LeaseTarget) -> Option<TaskPlace> {
        match target {
            LeaseTarget::Group(id) => self.groups.get(id).map(OpenGroup::task_place),
            LeaseTarget::Eval(slot) => Some(self.evaluation.as_ref()?.slot(slot)?.task),
            LeaseTarget::Caller => None,
        }
    }

    /// The name of [that task](Ledger::task_of), or the name that stands for a caller's task.
    pub(super) fn task_ref_of(&self, target: LeaseTarget) -> TaskRef {
        self.task_of(target).and_then(|task| self.tasks.task_ref(task)).unwrap_or_else(no_task)
    }

    /// The slot for the next episode. It opens a group if no open one has a free slot.
    pub(super) fn next_target(&mut self, now: Timestamp) -> Result<LeaseTarget, WaitReason> {
        if self.job.spec.supervised {
            return Err(WaitReason::Supervised);
        }
        if let Some(evaluation) = &self.evaluation {
            if self.leases.len() >= EVAL_RUNNING_MAX {
                return Err(WaitReason::EvaluationFull);
            }
            return evaluation.first_free_slot().map(LeaseTarget::Eval).ok_or(WaitReason::EvaluationFull);
        }
        if self.has_trained_all_steps() {
            return Err(WaitReason::NoJob);
        }
        if self.job.spec.feedback.is_some() {
            return Err(WaitReason::TasksOfFeedback);
        }
        if self.job.spec.has_callers_tasks() {
            return self.check_room_for_caller().map(|()| LeaseTarget::Caller);
        }
        // Groups with a free slot come first, so that a crash delays its own group and not the batch after it.
        if let Some(id) = self.groups.first_with_free_slot(self.reserves_adopted_slots(now)) {
            return Ok(LeaseTarget::Group(id));
        }
        let have = self.accepted() + self.running() - self.second_runs();
        let max = self.quota_in_use();
        if have + self.group_size() as u64 > max {
            return Err(WaitReason::QuotaFull { have, max });
        }
        if self.has_all_groups() {
            return Err(WaitReason::QuotaFull { have, max: have });
        }
        Ok(LeaseTarget::Group(self.open_group(now)))
    }

    /// Whether the free slots of a former leader's groups are reserved for its clients, which may still run those
    /// episodes. They are reserved only while other groups are due, so that no task is taken before its turn.
    fn reserves_adopted_slots(&self, now: Timestamp) -> bool {
        if !self.adoption.is_in_grace_period(now) {
            return false;
        }
        let set = self.mix.next_set(&self.job, &self.groups);
        let open_or_free = self.groups.counting_towards_steps(set) + self.orders[set].free().len() as u64;
        open_or_free < self.mix.groups_due(&self.job, set, self.depth())
    }

    /// Opens the group of the next task.
    pub(super) fn open_group(&mut self, now: Timestamp) -> GroupId {
        let set = self.mix.next_set(&self.job, &self.groups);
        let skips_adoptable = self.reserves_adopted_slots(now);
        let next = self.orders[set].take_next(skips_adoptable);
        let place = TaskPlace { set, is_heldout: false, index: next.task_index };
        let task = self.tasks.task_ref(place).unwrap_or_else(no_task);
        let group = self.new_group(task, set, next.position, next.rank);
        self.insert_group(OpenGroup { timed_out_groups: next.timed_out_groups, ..group })
    }

    pub(super) fn insert_group(&mut self, group: OpenGroup) -> GroupId {
        let id = self.ids.next_group();
        self.groups.insert(id, group);
        id
    }

    /// Leases a new episode for `target`.
    pub(super) fn lease(&mut self, now: Timestamp, claimant: Claimant, target: LeaseTarget) -> Assignment {
        let task = self.task_of(target);
        let set = task.map(|task| task.set);
        let (mut episode, new_seed) = self.ids.next_episode(&self.job);
        let mut extension = None;
        if claimant.is_untrusted {
            extension = self.lease_extension(claimant.client, target);
            episode = episode.ending_at(now + self.untrusted_lease_length(set) + extension.unwrap_or_default());
        }
        let slot = self.take_slot(now, target, episode);
        let looks_adoptable = match target {
            LeaseTarget::Group(id) => self.ids.is_of_former_leader(id),
            LeaseTarget::Eval(_) => true,
            LeaseTarget::Caller => false,
        };
        if looks_adoptable {
            self.adoption.note_leased(now, episode);
        }
        let seed = slot.lost_seed.or_else(|| self.repeatable_seed(&slot)).unwrap_or(new_seed);
        let lease = Lease {
            seed: Some(seed),
            repeats_lost_seed: slot.lost_seed.is_some(),
            is_extended: extension.is_some(),
            ..Lease::new(claimant.client, target, set, now)
        };
        self.leases.insert(episode, lease);
        self.counts.assigned += 1;

        let spec = &self.job.spec;
        let line = task.and_then(|task| self.tasks.line(task));
        Assignment {
            job: self.job.job,
            model: spec.model.clone(),
            episode,
            group: slot.group,
            attempt: slot.attempt,
            task: self.task_ref_of(target),
            // The leader fills the line in from the set's file.
            task_line: if line.is_some() { String::new() } else { "{}".into() },
            purpose: slot.purpose,
            policy_version: self.version,
            term: self.ids.term(),
            seed,
            sampling: self.sampling(set, slot.purpose),
            timelines: spec.timelines,
            has_teacher: spec.teacher.is_some(),
            budget: spec.episode.budget,
            environment_seed: self.environment_seed(target),
            lease_expires: now + Duration::from_millis(spec.lease_ttl_ms),
            lease_ttl_ms: spec.lease_ttl_ms,
            replication: spec.replication,
            bundle: None,
            roles: self.roles(),
            signature: None,
            task_len_bytes: line.map_or(0, |line| line.len_bytes),
            oldest_version: match slot.purpose {
                Purpose::Train => self.oldest_version_after(slot.due_after_steps),
                Purpose::Eval { .. } => self.version,
            },
            due_after_steps: slot.due_after_steps,
        }
    }

    /// The sampling seed that follows from the job's seed and the episode's place, so that a run can be repeated. The
    /// version is part of the place, so a job that continues another draws anew.
    ///
    /// There is none where untrusted nodes could foresee it, for a caller's task, and in a former leader's group, whose
    /// attempts this leader cannot count.
    fn repeatable_seed(&self, slot: &TakenSlot) -> Option<u64> {
        let spec = &self.job.spec;
        if !matches!(spec.strangers, Strangers::Off) {
            return None;
        }
        let place = match slot.purpose {
            Purpose::Eval { .. } => None,
            Purpose::Train => {
                let group = self.groups.get(slot.group).filter(|_| !self.ids.is_of_former_leader(slot.group))?;
                Some((group.set, group.position, group.timed_out_groups))
            }
        };
        // The run's step stands for the version, so that a run repeats whatever its model did before.
        let source = ("starling/episode-seed/1", spec.seed, self.job.run_steps(), slot.purpose, place, slot.attempt);
        let hash = Hash::of(&encode(&source));
        Some(u64::from_le_bytes(std::array::from_fn(|at| hash.0[at])))
    }

    /// A group's seed follows from its position in the order of tasks, which every leader knows.
    fn environment_seed(&self, target: LeaseTarget) -> Option<u32> {
        match target {
            LeaseTarget::Group(id) => {
                let group = self.groups.get(id)?;
                Some(environment_seed(false, &(self.job.spec.seed, group.set, group.position)))
            }
            LeaseTarget::Eval(slot) => Some(environment_seed(true, &slot)),
            LeaseTarget::Caller => None,
        }
    }

    /// Enters the episode as running in its group or its evaluation.
    fn take_slot(&mut self, now: Timestamp, target: LeaseTarget, episode: EpisodeId) -> TakenSlot {
        let group_size = self.group_size();
        let taken = match target {
            LeaseTarget::Group(id) => self.groups.update(id, |group| {
                // A second run takes no free slot, and gets the seed of the first run instead.
                let lost_seed = if group.taken_slots() < group_size { group.lost_seeds.pop() } else { None };
                group.running.insert(episode);
                group.begun_at.get_or_insert(now);
                group.attempts = group.attempts.saturating_add(1);
                TakenSlot {
                    group: id,
                    attempt: group.attempts - 1,
                    purpose: Purpose::Train,
                    due_after_steps: group.due_after_steps,
                    lost_seed,
                }
            }),
            LeaseTarget::Eval(number) => self.evaluation.as_mut().and_then(|evaluation| {
                let phase = evaluation.phase();
                let slot = evaluation.slot_mut(number)?;
                Some(TakenSlot {
                    group: GroupId::default(),
                    attempt: slot.begin(episode),
                    purpose: Purpose::Eval { phase, greedy: slot.is_greedy, slot: u32::try_from(number).ok()? },
                    due_after_steps: self.version.steps(),
                    lost_seed: None,
                })
            }),
            LeaseTarget::Caller => {
                let steps_in_training = u64::from(self.groups.has_batch());
                Some(TakenSlot {
                    group: GroupId::default(),
                    attempt: 0,
                    purpose: Purpose::Train,
                    due_after_steps: self.version.steps() + steps_in_training,
                    lost_seed: None,
                })
            }
        };
        #[expect(clippy::expect_used, reason = "every caller takes the target from an open group or the evaluation")]
        taken.expect("the slot of a new lease exists")
    }

    fn sampling(&self, set: Option<usize>, purpose: Purpose) -> Sampling {
        let spec = &self.job.spec;
        let sampling = set.and_then(|set| spec.tasks[set].own.sampling).unwrap_or(spec.sampling);
        match purpose {
            Purpose::Eval { greedy: true, .. } => Sampling { temperature: 0.0, ..sampling },
            Purpose::Eval { .. } | Purpose::Train => sampling,
        }
    }

    /// The job's roles, in which the models whose own jobs are done count as frozen.
    fn roles(&self) -> Roles {
        let as_now = |role: &RoleSpec| match role {
            RoleSpec::Learns(model) if self.finished_partners.contains(model) => RoleSpec::Frozen(model.clone()),
            other => other.clone(),
        };
        self.job.spec.roles.iter().map(|(name, role)| (name.clone(), as_now(role))).collect()
    }
}
