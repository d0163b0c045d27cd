//! Leases: the holder of each running episode, the time until which it has it, and the choice of the next episode.

use super::table::{Change, Index};
use super::{CLAIM_MAX, CLAIM_TASKS_LEN_BYTES_MAX, EVAL_RUNNING_MAX, Ledger, OpenGroup, TaskPlace};
use crate::assignment::{Assignment, HeldLease, Purpose};
use crate::collection::no_task;
use crate::ids::{EpisodeId, GroupId, NodeId, TaskRef};
use crate::planted::{self, Bug};
use crate::role::{RoleSpec, Roles};
use crate::sampling::Sampling;
use crate::time::Timestamp;
use crate::wire::WaitReason;
use std::collections::BTreeSet;
use std::time::Duration;

#[derive(Clone, Debug)]
pub(super) struct Lease {
    pub(super) holder: NodeId,
    pub(super) expires: Timestamp,
    pub(super) place: LeaseTarget,
    /// The time at which the lease was given or taken over.
    pub(super) since: Timestamp,
    /// The episode's seed, if it is known.
    pub(super) seed: Option<u64>,
    /// Whether the episode was late and got a second run.
    pub(super) hedged: bool,
    /// The episode's other run, for as long as both go on.
    pub(super) rival: Option<EpisodeId>,
    /// Whether a former leader gave it.
    pub(super) is_adopted: bool,
    /// Whether its seed is that of an episode which was lost.
    pub(super) is_repeated: bool,
    /// Whether the holder reported a failure and will give the episode up.
    pub(super) failed: bool,
    /// Whether the holder has no say here.
    pub(super) of_stranger: bool,
    /// Whether the holder is a stranger of whom no rollout has counted yet.
    pub(super) of_untried: bool,
    /// Whether the holder is a stranger who may take longer than usual, since the episode's first run did.
    pub(super) is_extended: bool,
}

impl Lease {
    pub(super) fn new(holder: NodeId, expires: Timestamp, place: LeaseTarget, since: Timestamp) -> Self {
        let (hedged, is_adopted, is_repeated, failed, of_stranger, of_untried, is_extended) = Default::default();
        Self {
            holder,
            expires,
            place,
            since,
            seed: None,
            hedged,
            rival: None,
            is_adopted,
            is_repeated,
            failed,
            of_stranger,
            of_untried,
            is_extended,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct LeaseIndex {
    by_expiry: BTreeSet<(Timestamp, EpisodeId)>,
    by_holder: BTreeSet<(NodeId, EpisodeId)>,
    /// The numbers of leases with these properties.
    pub(super) with_rival: u64,
    pub(super) of_invited: u64,
    pub(super) of_untried: u64,
}

impl Index<EpisodeId, Lease> for LeaseIndex {
    fn apply(&mut self, change: Change, episode: EpisodeId, lease: &Lease) {
        change.list(&mut self.by_expiry, (lease.expires, episode));
        change.list(&mut self.by_holder, (lease.holder, episode));
        change.count(&mut self.with_rival, lease.rival.is_some());
        change.count(&mut self.of_invited, !lease.of_stranger);
        change.count(&mut self.of_untried, lease.of_untried);
    }
}

/// The episodes of one node in a set that is sorted by node.
pub(super) fn episodes_of(all: &BTreeSet<(NodeId, EpisodeId)>, node: NodeId) -> impl Iterator<Item = EpisodeId> {
    all.range((node, EpisodeId([0; 16]))..=(node, EpisodeId([u8::MAX; 16]))).map(|(_, episode)| *episode)
}

#[derive(Clone, Copy, Debug)]
pub(super) enum LeaseTarget {
    Group(GroupId),
    Eval(usize),
    /// An episode whose caller brings the task.
    Caller,
}

impl Ledger {
    /// Renews the leases of `holder`, takes over those that a former leader gave it, and leases up to `want` more
    /// episodes to it.
    ///
    /// Returns the assignments, those of `running` that are no longer leased to `holder`, and the reason why there are
    /// fewer assignments than wanted. `stocked` of the running ones have not begun: see [`Ledger::handle_reserve`].
    pub fn handle_claim(
        &mut self,
        now: Timestamp,
        holder: NodeId,
        want: usize,
        stocked: usize,
        running: &[HeldLease],
    ) -> (Vec<Assignment>, Vec<EpisodeId>, Option<WaitReason>) {
        self.claim(now, (holder, false), want, stocked, running)
    }

    pub(super) fn claim(
        &mut self,
        now: Timestamp,
        (holder, of_stranger): (NodeId, bool),
        want: usize,
        stocked: usize,
        running: &[HeldLease],
    ) -> (Vec<Assignment>, Vec<EpisodeId>, Option<WaitReason>) {
        self.expire_leases(now);
        let expires = now + Duration::from_millis(self.job.spec.lease_ttl_ms);
        let mut revoked = Vec::new();
        for held in running {
            let goes_on = match self.leases.get(&held.episode) {
                Some(lease) if lease.holder == holder => {
                    self.leases.update(&held.episode, |lease| lease.expires = expires);
                    true
                }
                // I9: the episode is leased to another node, which alone may go on with it.
                Some(_) => false,
                // I9: a lease that is not known here may be a former leader's. `adopt` refuses one that ended in this
                // term, since its place may be leased to another node.
                None => self.adopt(holder, expires, held),
            };
            if !goes_on {
                revoked.push(held.episode);
            }
        }
        if want == 0 {
            revoked.extend(self.end_late_second_runs(now, holder, running));
        }
        let mut given = Vec::new();
        let mut wait = None;
        let tasks_len_bytes = |given: &[Assignment]| {
            given.iter().filter(|a| !a.has_long_task()).map(|a| a.task_len_bytes as usize).sum::<usize>()
        };
        while given.len() < want.min(CLAIM_MAX) && tasks_len_bytes(&given) < CLAIM_TASKS_LEN_BYTES_MAX {
            match self.next_place(now) {
                Ok(place) => given.push(self.lease(now, holder, place, of_stranger)),
                Err(reason) => {
                    match self.straggler(now, holder).and_then(|slow| self.hedge(now, holder, slow, of_stranger)) {
                        Some(second) => given.push(second),
                        None => {
                            wait = Some(reason);
                            break;
                        }
                    }
                }
            }
        }
        let refused = matches!(wait, Some(WaitReason::QuotaFull { .. } | WaitReason::EvaluationFull));
        self.note_claim(now, holder, stocked as u64, refused);
        (given, revoked, wait)
    }

    pub(super) fn next_place(&mut self, now: Timestamp) -> Result<LeaseTarget, WaitReason> {
        if self.job.spec.supervised {
            return Err(WaitReason::Supervised);
        }
        if let Some(e) = &self.evaluation {
            if self.leases.len() >= EVAL_RUNNING_MAX {
                return Err(WaitReason::EvaluationFull);
            }
            let free = e.slots.iter().position(|s| !s.is_taken() && s.running.is_none());
            return free.map(LeaseTarget::Eval).ok_or(WaitReason::EvaluationFull);
        }
        if self.job.steps >= self.job.spec.steps {
            return Err(WaitReason::NoJob);
        }
        if self.job.spec.has_callers_tasks() {
            let full = |(have, max)| WaitReason::QuotaFull { have, max };
            return self.room_for_caller().map(|()| LeaseTarget::Caller).map_err(full);
        }
        let size = self.group_size();
        // Groups that lack episodes come first, so that a crash delays its group and not the batch after it. Missing
        // episodes of a former leader's group may still run: their holders have time to renew first.
        if let Some(id) = self.groups.index().first_lacking(self.opens_others_first(now)) {
            return Ok(LeaseTarget::Group(id));
        }
        let (have, max) = (self.accepted() + self.running() - self.second_runs(), self.open_max());
        if have + size as u64 > max {
            return Err(WaitReason::QuotaFull { have, max });
        }
        if self.has_all_groups() {
            return Err(WaitReason::QuotaFull { have, max: have });
        }
        Ok(LeaseTarget::Group(self.open_group(now)))
    }

    /// Whether free places of a former leader's groups are kept for their clients: for a while, and only if other
    /// groups are due. No task is taken before its turn for that.
    fn opens_others_first(&self, now: Timestamp) -> bool {
        self.keeps_places(now) && self.has_more_to_open(self.next_set())
    }

    /// Opens the group of the next task.
    pub(super) fn open_group(&mut self, now: Timestamp) -> GroupId {
        let (set, kept) = (self.next_set(), self.opens_others_first(now));
        let (place, index) = self.orders[set].take_next(kept);
        let task = TaskRef {
            set: self.job.spec.tasks[set].name.clone(),
            index,
            id: self.tasks[set].train.get(index).map(|task| task.id.to_owned()).unwrap_or_default(),
        };
        let (turn, empty_groups) = self.orders[set].take_turn(place);
        self.insert_group(OpenGroup {
            turn,
            empty_groups,
            ..OpenGroup::new(task, place, self.oldest_version_for(set, turn))
        })
    }

    pub(super) fn insert_group(&mut self, group: OpenGroup) -> GroupId {
        let id = GroupId { term: self.term, seq: self.group_seq };
        self.group_seq += 1;
        self.groups.insert(id, group);
        id
    }

    pub(super) fn lease(
        &mut self,
        now: Timestamp,
        holder: NodeId,
        place: LeaseTarget,
        of_stranger: bool,
    ) -> Assignment {
        let seed = self.draw();
        let mut episode = [0; 16];
        episode.copy_from_slice(&seed[..16]);
        let episode = EpisodeId(episode);
        let extension = of_stranger.then(|| self.extension(holder, place)).flatten();
        let end = || now + self.longest(place) + extension.unwrap_or_default();
        let episode = if of_stranger { episode.ending_at(end()) } else { episode };
        let spec = &self.job.spec;
        let of_set = |set: usize| spec.tasks[set].own.sampling.unwrap_or(spec.sampling);
        let (mut sampling, mut lost_seed) = (spec.sampling, None);
        let oldest_version;
        let (group, attempt, task, line, purpose) = match place {
            LeaseTarget::Group(id) => {
                let set = self.set_index(&self.groups[&id].task.set);
                sampling = of_set(set);
                self.groups.update(&id, |g| {
                    // A second run takes no free place, and has the seed of the first.
                    if g.rollouts.len() + g.running.len() < spec.group_size as usize {
                        lost_seed = g.lost_seeds.pop();
                    }
                    g.running.insert(episode);
                    g.begun.get_or_insert(now);
                    g.attempts = g.attempts.saturating_add(1);
                });
                let g = &self.groups[&id];
                oldest_version = g.oldest_version;
                let line = self.tasks[set].train.get(g.task.index).map(|task| task.line);
                (id, g.attempts - 1, g.task.clone(), line, Purpose::Train)
            }
            LeaseTarget::Eval(slot) => {
                #[expect(clippy::expect_used, reason = "next_place returned a slot of the evaluation")]
                let e = self.evaluation.as_mut().expect("an evaluation runs");
                let s = &mut e.slots[slot];
                sampling = of_set(s.set);
                s.running = Some(episode);
                oldest_version = self.version;
                s.attempts = s.attempts.saturating_add(1);
                if s.greedy {
                    sampling = Sampling { temperature: 0.0, ..sampling };
                }
                let t = self.tasks[s.set].heldout.get(s.index);
                let name = self.job.spec.tasks[s.set].name.clone();
                let task = TaskRef { set: name, index: s.index, id: t.map(|t| t.id.to_owned()).unwrap_or_default() };
                let slot = u32::try_from(slot).unwrap_or(u32::MAX);
                let purpose = Purpose::Eval { phase: e.phase, greedy: s.greedy, slot };
                (GroupId::default(), s.attempts - 1, task, t.map(|t| t.line), purpose)
            }
            LeaseTarget::Caller => {
                let slack = u64::from(spec.staleness_max).saturating_sub((!self.training.is_empty()).into());
                oldest_version = self.lineage.back(self.version, slack);
                (GroupId::default(), 0, no_task(), None, Purpose::Train)
            }
        };
        let ttl = self.job.spec.lease_ttl_ms;
        let expires = now + Duration::from_millis(ttl);
        let seed = u64::from_le_bytes([seed[16], seed[17], seed[18], seed[19], seed[20], seed[21], seed[22], seed[23]]);
        let (seed, is_repeated) = (lost_seed.unwrap_or(seed), lost_seed.is_some());
        let lease = Lease::new(holder, expires, place, now);
        self.leases.insert(episode, Lease { seed: Some(seed), is_repeated, is_extended: extension.is_some(), ..lease });
        self.counts.assigned += 1;
        Assignment {
            job: self.job.job,
            model: self.job.spec.model.clone(),
            episode,
            group,
            attempt,
            task,
            task_line: if line.is_some() { String::new() } else { "{}".into() },
            purpose,
            policy_version: self.version,
            term: self.term,
            seed,
            sampling,
            timelines: self.job.spec.timelines,
            has_teacher: self.job.spec.teacher.is_some(),
            lease_expires: expires,
            lease_ttl_ms: ttl,
            replication: self.job.spec.replication,
            bundle: None,
            roles: self.roles(),
            signature: None,
            task_len_bytes: line.map_or(0, |line| line.len_bytes),
            oldest_version,
        }
    }

    fn roles(&self) -> Roles {
        let as_now = |role: &RoleSpec| match role {
            RoleSpec::Learns(model) if self.answering.contains(model) => RoleSpec::Frozen(model.clone()),
            other => other.clone(),
        };
        self.job.spec.roles.iter().map(|(name, role)| (name.clone(), as_now(role))).collect()
    }

    /// Draws an episode's id and seed. They follow from job, term and count: replays are exact (I12), and two leaders
    /// never draw the same, nor does one that starts over (see [`Ledger::counting_from`]), or one episode could have
    /// two holders (I9).
    pub(super) fn draw(&mut self) -> [u8; 32] {
        let mut h = blake3::Hasher::new();
        h.update(b"starling/episode/1").update(&self.job.job.0).update(&self.job.spec.seed.to_le_bytes());
        h.update(&self.term.0.to_le_bytes()).update(&self.episode_seq.to_le_bytes());
        self.episode_seq += 1;
        *h.finalize().as_bytes()
    }

    pub(super) fn set_index(&self, name: &str) -> usize {
        self.job.spec.tasks.iter().position(|t| t.name == name).unwrap_or(0)
    }

    pub(super) fn place_of(&self, task: &TaskRef, is_heldout: bool) -> TaskPlace {
        TaskPlace { set: self.set_index(&task.set), is_heldout, index: task.index }
    }

    /// The task of an episode that is leased to `holder`; `None` for all others, and if the caller brings the task.
    #[must_use]
    pub fn leased_task(&self, holder: NodeId, episode: EpisodeId) -> Option<TaskPlace> {
        match self.leases.get(&episode).filter(|lease| lease.holder == holder)?.place {
            LeaseTarget::Group(id) => Some(self.place_of(&self.groups.get(&id)?.task, false)),
            LeaseTarget::Eval(slot) => {
                let slot = self.evaluation.as_ref()?.slots.get(slot)?;
                Some(TaskPlace { set: slot.set, is_heldout: true, index: slot.index })
            }
            LeaseTarget::Caller => None,
        }
    }

    /// Renews the lease of a holder that fetches its task, which may take longer than a lease lasts. Returns the task,
    /// or `None` if `holder` has no such lease.
    pub fn handle_task_request(&mut self, now: Timestamp, holder: NodeId, episode: EpisodeId) -> Option<TaskPlace> {
        self.expire_leases(now);
        if episode.lease_end().is_some_and(|end| end <= now) {
            return None;
        }
        let task = self.leased_task(holder, episode)?;
        self.leases.update(&episode, |lease| lease.expires = now + Duration::from_millis(self.job.spec.lease_ttl_ms));
        Some(task)
    }

    /// Ends the lease. Its place becomes free, or stays with the episode's other run, which the returned lease still
    /// names.
    pub(super) fn release(&mut self, episode: EpisodeId) -> Option<Lease> {
        let lease = self.leases.remove(&episode)?;
        if let Some(rival) = lease.rival {
            self.leases.update(&rival, |rival| rival.rival = None);
        }
        match lease.place {
            LeaseTarget::Group(id) => {
                self.groups.update(&id, |g| {
                    if g.running.remove(&episode) {
                        g.running.extend(lease.rival);
                    }
                });
            }
            LeaseTarget::Eval(slot) => {
                if let Some(s) = self.evaluation.as_mut().and_then(|e| e.slots.get_mut(slot))
                    && s.running == Some(episode)
                {
                    s.running = lease.rival;
                }
            }
            LeaseTarget::Caller => {}
        }
        Some(lease)
    }

    /// Ends the lease and that of the episode's other run, so that their place is free.
    pub(super) fn release_place(&mut self, episode: EpisodeId) {
        if let Some(rival) = self.release(episode).and_then(|lease| lease.rival) {
            self.release(rival);
        }
    }

    /// Whether `holder` has a lease on the episode.
    #[must_use]
    pub fn is_held(&self, holder: NodeId, episode: EpisodeId) -> bool {
        self.leases.get(&episode).is_some_and(|l| l.holder == holder)
    }

    /// Takes back an episode that its holder gives up; its place is free for a replacement. `false` when `holder` had
    /// no lease on it.
    pub fn handle_abort(&mut self, holder: NodeId, episode: EpisodeId) -> bool {
        if !self.is_held(holder, episode) {
            return false;
        }
        self.allowances.forfeit(episode, holder);
        // Servers refuse its requests from then on, so the episode failed only because it is long.
        if episode.lease_end().is_some_and(|end| end <= self.now) {
            self.keep_seed(episode);
        }
        // A second run would fail in the same way, only later.
        if let Some(first) = self.release(episode).filter(|lease| lease.failed)
            && let Some(second) = first.rival
            && self.leases.get(&second).is_some_and(|second| second.since > first.since && second.seed == first.seed)
        {
            self.release(second);
        }
        self.counts.aborted += 1;
        true
    }

    /// Takes back an episode that has lost a volunteer's completion. Returns when it was leased.
    pub fn handle_spoiled(&mut self, holder: NodeId, episode: EpisodeId) -> Option<Timestamp> {
        let since = self.leases.get(&episode).filter(|lease| lease.holder == holder)?.since;
        self.keep_seed(episode);
        self.handle_abort(holder, episode).then_some(since)
    }

    /// Has the episode's replacement run with its seed. That happens once, since the seed may be the cause of the loss.
    fn keep_seed(&mut self, episode: EpisodeId) {
        if let Some(lease) = self.leases.get(&episode).filter(|lease| !lease.is_repeated && lease.rival.is_none())
            && let (LeaseTarget::Group(id), Some(seed)) = (lease.place, lease.seed)
            && self.groups.get(&id).is_some_and(|group| !group.lost_seeds.contains(&seed))
        {
            self.groups.update(&id, |group| group.lost_seeds.push(seed));
        }
    }

    /// Advances the ledger's clock.
    pub fn set_time(&mut self, now: Timestamp) {
        self.adoption.saw(now);
        self.now = self.now.max(now);
        self.idle_since.get_or_insert(now);
        self.count_time();
    }

    /// Does all that has to read every lease or client, so that no claim need do it. The leader calls it once a second.
    pub fn handle_timeout(&mut self, now: Timestamp) {
        self.expire_leases(now);
        self.forget_silent_clients(now);
        self.allowances.forget_ended(now);
        self.find_stragglers(now);
    }

    /// Ends the leases that ran out by `now`. Only then is an episode's place free for another node (I9).
    pub(super) fn expire_leases(&mut self, now: Timestamp) {
        self.set_time(now);
        while let Some(&(expires, episode)) = self.leases.index().by_expiry.first()
            && expires <= now
            && !planted::has(Bug::KeepLeases)
        {
            self.expire(episode);
        }
    }

    /// The episodes that are leased to `holder`.
    pub(super) fn held_by(&self, holder: NodeId) -> Vec<EpisodeId> {
        episodes_of(&self.leases.index().by_holder, holder).collect()
    }

    /// Ends a lease that ran out.
    pub(super) fn expire(&mut self, episode: EpisodeId) {
        self.keep_seed(episode);
        let lease = self.release(episode);
        lease.iter().for_each(|lease| self.allowances.forfeit(episode, lease.holder));
        let rival = lease.and_then(|lease| lease.rival);
        // The other run is as late as before, and may get a new second run.
        if let Some(rival) = rival {
            self.leases.update(&rival, |rival| (rival.hedged, rival.is_repeated) = (false, true));
        }
        self.counts.expired += 1;
    }

    /// The time at which the next lease runs out, for [`Ledger::handle_timeout`]; `None` without leases.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Timestamp> {
        self.leases.index().by_expiry.first().map(|(expires, _)| *expires)
    }
}
