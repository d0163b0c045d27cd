//! Admission: whether a rollout that came in counts.

use super::leases::{Lease, LeaseTarget};
use super::{AcceptedRollout, Ledger};
use crate::assignment::Purpose;
use crate::consumed::CONSUMED_STEPS_KEPT;
use crate::ids::{EpisodeId, GroupId, PolicyVersion};
use crate::planted::{self, Bug};
use crate::rollout::{Rollout, VerifiedRollout};

/// The token sequences that a model can be trained on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModelLimits {
    /// Token ids are below this.
    pub vocab_size: usize,
    /// Most tokens of a timeline.
    pub context_len: usize,
}

impl Default for ModelLimits {
    fn default() -> Self {
        Self { vocab_size: usize::MAX, context_len: usize::MAX }
    }
}

impl ModelLimits {
    /// Finds what the trainer would refuse, together with the rest of its batch.
    fn check(self, rollout: &Rollout) -> Result<(), String> {
        let Self { vocab_size, context_len } = self;
        for (i, timeline) in rollout.timelines.one_by_one().enumerate() {
            let wrong = |field: &str, expected: &str, got: &dyn std::fmt::Display| {
                Err(format!("field `timelines[{i}].{field}`: expected {expected}, got {got}"))
            };
            if let Some((at, id)) = timeline.tokens.iter().enumerate().find(|(_, id)| **id as usize >= vocab_size) {
                return wrong(&format!("tokens[{at}]"), &format!("an id below {vocab_size}"), id);
            }
            if timeline.tokens.len() > context_len {
                return wrong("tokens", &format!("at most {context_len} tokens"), &timeline.tokens.len());
            }
            if timeline.loss_mask.first() == Some(&true) {
                return wrong("loss_mask[0]", "false, as nothing predicts the first token", &true);
            }
        }
        Ok(())
    }
}

/// The ledger's decision on a rollout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The rollout counts for a step or an evaluation.
    Accepted,
    /// The rollout is valid but of no use, for this reason.
    Ignored(Surplus),
    /// The rollout is of another job, or has impossible contents; the text names them.
    Invalid(String),
}

/// The reason why a valid rollout is of no use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Surplus {
    /// The ledger has the rollout already.
    Known,
    /// A step consumed the rollout.
    Consumed,
    /// The episode was late, and its other run came first.
    Outrun,
    /// The rollout's group is full, or is being trained.
    GroupFull,
    /// The rollout's group was trained on, grew too old, or its job is over.
    GroupClosed,
    /// A trained token is older than the job's `staleness_max` allows, or the rollout's age cannot be told.
    Stale,
    /// The rollout's evaluation is over, or its place in it is taken.
    EvaluationOver,
    /// The lease of the untrusted node that ran the episode has reached its signed end.
    LeaseEnded,
}

impl Ledger {
    /// Decides on a verified rollout. Any node may deliver it, and more than once.
    pub fn handle_rollout(&mut self, v: VerifiedRollout) -> Admission {
        let gateway = v.rollout.gateway;
        let admission = self.admit(v);
        match &admission {
            Admission::Accepted => {
                self.counts.accepted += 1;
                self.note_merit(gateway);
                self.outcomes.note_accepted();
            }
            Admission::Ignored(_) => self.counts.ignored += 1,
            Admission::Invalid(_) => self.counts.invalid += 1,
        }
        admission
    }

    pub(super) fn admit(&mut self, v: VerifiedRollout) -> Admission {
        let r = &v.rollout;
        if r.job != self.job.job || r.model != self.job.spec.model {
            return Admission::Invalid(format!("rollout of job {}, expected {}", r.job, self.job.job));
        }
        // I3: holders list a rollout until they know that a step consumed it. Admitted again, it would be in a second
        // batch.
        if self.consumed.contains_key(&v.id) {
            return Admission::Ignored(Surplus::Consumed);
        }
        // I3: delivered twice, or sealed twice by its holder, an episode must not fill two places: in a group, in the
        // next one of its task, or under two tasks that a caller names.
        if let Some((first, _)) = self.ended.get(&r.episode) {
            return match *first == v.id {
                true => Admission::Ignored(Surplus::Known),
                false => Admission::Invalid(format!("a second rollout of episode {}", r.episode)),
            };
        }
        let versions = r.timelines.versions().map(|(version, _)| version);
        // I5: no client can have sampled a version that is not committed. A false one would make the rollout seem
        // fresh.
        if let Some(newest) = versions.filter(|v| self.lineage.contains(*v)).max()
            && newest > self.version
        {
            return Admission::Invalid(format!("sampled by version {newest}, the newest is {}", self.version));
        }
        // I5: tokens of a branch that went another way have no staleness.
        let orphaned = r.timelines.trained_versions().any(|v| !self.lineage.contains(v));
        let holder = self.leases.get(&r.episode).map(|lease| lease.holder);
        if let Some(holder) = holder.filter(|holder| *holder != r.gateway) {
            return Admission::Invalid(format!("{} sealed episode {}, which {holder} runs", r.gateway, r.episode));
        }
        // I9: whoever needs no lease could fill every place. The signed one names group and task, so a former leader's
        // group is opened again as that leader opened it. Only rollouts of former releases show none.
        let is_leased = holder.is_some() || v.leased_by().is_some() || planted::has(Bug::TrustEverybody);
        let needs_none = v.is_of_former_release && self.is_adopted(&r.group);
        if !is_leased && !needs_none {
            return Admission::Invalid(format!("no leader of this model leased episode {}", r.episode));
        }
        if holder.is_none() && r.episode.lease_end().is_some_and(|end| end <= self.now) {
            return Admission::Ignored(Surplus::LeaseEnded);
        }
        self.allowances.redeem(r.episode, r.gateway);
        // Only this run's lease ends here. Another run of the episode goes on until this one is found to count.
        let lease = self.release(r.episode);
        if let Err(why) = self.limits.check(r) {
            return Admission::Invalid(why);
        }
        if let Some(lease) = &lease {
            self.note_pace(lease, r);
        }
        if orphaned && !planted::has(Bug::AdmitStale) {
            return Admission::Ignored(Surplus::Stale);
        }
        match r.purpose {
            Purpose::Eval { phase, greedy, slot } => self.admit_eval(v, phase, greedy, slot),
            Purpose::Train if self.may_be_consumed(&v, lease.as_ref()) => Admission::Ignored(Surplus::Stale),
            Purpose::Train if self.job.spec.has_callers_tasks() => self.admit_of_caller(v, lease.is_some()),
            Purpose::Train => self.admit_train(v, lease),
        }
    }

    /// I3: whether a step whose rollouts are forgotten may have consumed this one. Trained tokens tell a rollout's age.
    /// One without any is known to be new only by a lease that this ledger gave, or by a group that it opened.
    fn may_be_consumed(&self, v: &VerifiedRollout, lease: Option<&Lease>) -> bool {
        let is_of_own_group = !self.job.spec.has_callers_tasks() && !self.is_adopted(&v.rollout.group);
        let is_new = is_of_own_group || lease.is_some_and(|lease| !lease.is_adopted);
        self.job.steps > CONSUMED_STEPS_KEPT && !is_new && v.oldest_version().is_none()
    }

    pub(super) fn admit_train(&mut self, v: VerifiedRollout, lease: Option<Lease>) -> Admission {
        let of_lease =
            lease.as_ref().and_then(|lease| if let LeaseTarget::Group(id) = lease.place { Some(id) } else { None });
        let mut id = of_lease.unwrap_or(v.rollout.group);
        if !self.groups.contains_key(&id) {
            let adopted = self.is_adopted(&id);
            if !adopted && id.term == self.term && id.seq < self.group_seq {
                return Admission::Ignored(Surplus::GroupClosed);
            }
            if !adopted || lease.is_some() {
                return Admission::Invalid(format!("group {id:?} was not opened in term {}", self.term));
            }
            // The leader that opened the group is gone, and its rollouts are as good as any.
            let set = self.job.spec.tasks.iter().position(|t| t.name == v.rollout.task.set);
            let known = set.and_then(|s| self.tasks[s].train.get(v.rollout.task.index));
            if known.is_none_or(|t| t.id != v.rollout.task.id) {
                return Admission::Invalid(format!("unknown task {:?}", v.rollout.task));
            }
            if self.is_stale(v.oldest_version()) {
                return Admission::Ignored(Surplus::Stale);
            }
            // As many groups at most as the former leader's quota let it open.
            let has_room = self.adopted_groups() < self.quota();
            let Some(home) = has_room.then(|| self.home_of(id, &v.rollout.task)).flatten() else {
                return Admission::Ignored(Surplus::GroupClosed);
            };
            id = home;
        }
        let (size, stale) = (self.group_size(), self.is_stale(v.oldest_version()));
        let (in_training, version) = (self.training.contains(&id), self.version);
        let group = &self.groups[&id];
        if group.task != v.rollout.task {
            return Admission::Invalid(format!("task {:?}, its group has {:?}", v.rollout.task, group.task));
        }
        if group.outrun.contains(&v.rollout.episode) {
            return Admission::Ignored(Surplus::Outrun);
        }
        // A rollout that joined a group in training would be dropped with the group, untrained.
        if in_training || group.rollouts.len() >= size {
            return Admission::Ignored(Surplus::GroupFull);
        }
        // I5: a slow episode may be older than the bound although its lease was within the quota.
        if stale {
            self.counts.stale_dropped += 1;
            return Admission::Ignored(Surplus::Stale);
        }
        let oldest_version = v.oldest_version().unwrap_or(version);
        self.ended.insert(v.rollout.episode, (v.id, self.job.steps));
        let rival = lease.and_then(|lease| lease.rival);
        self.groups.update(&id, |group| {
            group.took = self.now.since(group.begun.unwrap_or(self.now));
            group.rollouts.insert(v.id, AcceptedRollout::new(v, oldest_version));
            group.outrun.extend(rival);
        });
        if let Some(rival) = rival {
            self.release(rival);
        }
        // A late rollout took the place of its replacement, whose run is surplus now.
        while let Some(surplus) = self.surplus_of(id) {
            self.release_place(surplus);
        }
        self.note_accepted(id);
        Admission::Accepted
    }

    /// An episode that runs for a group without a free place.
    fn surplus_of(&self, id: GroupId) -> Option<EpisodeId> {
        let group = self.groups.get(&id)?;
        let full = group.rollouts.len() + group.running.len() > self.group_size();
        group.running.last().filter(|_| full).copied()
    }

    pub(super) fn is_stale(&self, oldest: Option<PolicyVersion>) -> bool {
        !planted::has(Bug::AdmitStale)
            && oldest.is_some_and(|o| {
                let staleness = self.lineage.staleness(self.version, o);
                staleness.is_none_or(|s| s > u64::from(self.job.spec.staleness_max))
            })
    }
}
