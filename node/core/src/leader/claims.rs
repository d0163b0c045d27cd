//! Who gets episodes of the job, how many, and which leases of former leaders go on.

use super::{INTAKE_QUEUE, Leader, OpenJob};
use crate::access::permissions::Denied;
use starling_protocol::assignment::{Assignment, HeldLease, SignedLease};
use starling_protocol::control::{JobEnd, ModelState};
use starling_protocol::ledger::{CLAIM_MAX, ClaimReply, Ledger};
use starling_protocol::planted::{self, Bug};
use starling_protocol::roster::Level;
use starling_protocol::script::JobAgents;
use starling_protocol::wire::{AgentCode, JobAsk, LeaderReply, RolloutAnnouncement, WaitReason};
use starling_protocol::{EpisodeId, JobId, NodeId, Timestamp};
use std::time::Duration;
use tokio::time::Instant;

/// Pause of a node that gets no episodes until an owner lets it in, and of one of which nothing is known yet.
const KEPT_OUT: (Duration, Duration) = (Duration::from_secs(5), Duration::from_millis(100));

/// What a client asks for, see [`starling_protocol::wire::JobAsk::Claim`].
pub(super) struct Claim {
    pub(super) want: u32,
    pub(super) ahead: u32,
    pub(super) block: Vec<SignedLease>,
    pub(super) running: Vec<SignedLease>,
    pub(super) code: AgentCode,
    pub(super) time_limit_s: Option<u32>,
}

impl Leader {
    /// The reply to a node that lacks the permission to work for the job. It loses the leases that it still has.
    pub(crate) fn on_denied(&self, ask: JobAsk, denied: &Denied) -> LeaderReply {
        let why = if denied.why.level == Level::ShutOut { WaitReason::ShutOut } else { WaitReason::NoStrangers };
        let running = match ask {
            JobAsk::Claim { running, block, .. } => [running, block].concat(),
            JobAsk::ClaimForTask | JobAsk::ClaimGroup(_) | JobAsk::ClaimForRatings { .. } => Vec::new(),
            JobAsk::Collection { .. } => return LeaderReply::Collection(Err(why)),
            JobAsk::Announce { .. }
            | JobAsk::Abort { .. }
            | JobAsk::AgentFailed { .. }
            | JobAsk::TaskLine { .. }
            | JobAsk::VolunteerFailed { .. } => {
                return LeaderReply::Refused(denied.to_string());
            }
        };
        let revoked: Vec<EpisodeId> = running.iter().map(|lease| lease.held.episode).collect();
        for episode in &revoked {
            self.with_ledger(|ledger| ledger.handle_abort(denied.why.node, *episode));
        }
        let retry_ms = millis(if denied.is_pending { KEPT_OUT.1 } else { KEPT_OUT.0 });
        LeaderReply::Assigned { assignments: Vec::new(), revoked, wait: Some(why), retry_ms, agents: None }
    }

    /// Queues announced rollouts. A full queue drops them, and the leader then lists what the holders have.
    pub(super) fn on_announce(
        &self,
        from: NodeId,
        state: &ModelState,
        ledger: &mut Ledger,
        mut rollouts: Vec<RolloutAnnouncement>,
    ) {
        if self.slots_of_stranger(state, from).is_some() && !planted::has(Bug::ServeStrangers) {
            // Untrusted nodes share half of the queue, do not put off the listing, and name invited holders only.
            let room = self.intake.capacity().saturating_sub(INTAKE_QUEUE / 2);
            rollouts.truncate(ledger.handle_announcements(from, rollouts.len().min(room)));
            let invited = &self.context.services.invited;
            rollouts.iter_mut().for_each(|a| a.holders.retain(|holder| invited.has_for(&self.model, *holder)));
        } else {
            *self.announced.lock() = Instant::now();
        }
        rollouts.into_iter().for_each(|a| drop(self.intake.try_send(a)));
    }

    /// The agents that `from` runs at once, if it is a stranger whom the job sets limits.
    pub(super) fn slots_of_stranger(&self, state: &ModelState, from: NodeId) -> Option<u32> {
        let services = &self.context.services;
        let is_limited = state.running_job().is_some_and(|job| job.spec.strangers.are_limited());
        let is_stranger = is_limited && services.groups.level_for(&self.model, from) == Level::Stranger;
        is_stranger.then(|| services.membership.of_record(from, |r| r.agent_slots).unwrap_or_default())
    }

    /// Answers a claim of episodes.
    pub(super) fn on_claim(
        &self,
        (now, from): (Timestamp, NodeId),
        state: &ModelState,
        open: Option<&mut OpenJob>,
        claim: Claim,
    ) -> LeaderReply {
        let is_deployed = claim.code == AgentCode::Deployed;
        let agents = if is_deployed { self.agent_offer().map(Box::new) } else { None };
        let begun: Vec<EpisodeId> = claim.running.iter().map(|lease| lease.held.episode).collect();
        let stocked = claim.block.len();
        let held: Vec<SignedLease> = claim.running.into_iter().chain(claim.block).collect();
        let Some(open) = open else {
            // Leases of the former term go on: the ledger takes them over when they are renewed once it is there. Those
            // of a job that was stopped do not: their clients have others to run.
            let (revoked, wait) = (stopped(state, &held), Some(self.why_closed()));
            return LeaderReply::Assigned { assignments: Vec::new(), revoked, wait, retry_ms: 0, agents };
        };
        if is_deployed {
            open.trials.note_runner(now, from);
        }
        let job = open.ledger.job();
        let is_of_script = job.spec.agents() == JobAgents::OfScript;
        let is_jobs_code = claim.code == AgentCode::OfJob(job.job) || agents.is_some();
        let held_back = if job.spec.has_callers_tasks() {
            Some(WaitReason::TasksOfCallers)
        } else if is_of_script && !is_jobs_code && claim.want > 0 {
            Some(WaitReason::OfScript)
        } else {
            (is_deployed && agents.is_none()).then_some(WaitReason::NoAgent)
        };
        let want = if held_back.is_some() { 0 } else { claim.want as usize };
        let (running, mut revoked) = self.renewable(&open.ledger, from, held);
        let ClaimReply { assignments, revoked: lost, wait } = match self.slots_of_stranger(state, from) {
            Some(slots) => open.ledger.handle_untrusted_claim(now, from, slots, want, &running),
            None => {
                let running: Vec<HeldLease> = running.iter().map(|lease| lease.held.clone()).collect();
                let mut reply = open.ledger.handle_claim(now, from, want, stocked, &running);
                // A node's other agents would keep a block alive after its script has ended.
                if reply.assignments.len() == want.min(CLAIM_MAX) && held_back.is_none() && !is_of_script {
                    let ahead = (claim.ahead as usize).min(CLAIM_MAX);
                    reply.assignments.extend(open.ledger.handle_reserve(now, from, ahead, stocked));
                }
                reply
            }
        };
        running.iter().for_each(|lease| open.ledger.note_seed(lease.held.episode, lease.seed));
        begun.iter().for_each(|episode| open.ledger.note_begun(from, *episode));
        if let Some(seconds) = claim.time_limit_s
            && self.context.services.groups.level_for(&self.model, from) >= Level::Invited
        {
            for episode in begun {
                open.ledger.note_running(from, episode, Duration::from_secs(seconds.into()));
            }
        }
        revoked.extend(lost);
        let wait = held_back.or(wait);
        if !matches!(wait, Some(WaitReason::TasksOfCallers | WaitReason::EvaluationOfInvited | WaitReason::OfScript)) {
            self.note_claimed();
        }
        // The pause is for the whole node, on which the job's script may run too.
        let retry_ms =
            wait.as_ref().filter(|why| **why != WaitReason::OfScript).map_or(0, |_| millis(open.ledger.retry_after()));
        LeaderReply::Assigned { assignments, revoked, wait, retry_ms, agents }
    }

    /// Leases a whole group. The limits of untrusted nodes count single episodes, so these get one.
    pub(super) fn on_claim_group(
        &self,
        (now, from): (Timestamp, NodeId),
        state: &ModelState,
        open: Option<&mut OpenJob>,
        job: JobId,
    ) -> LeaderReply {
        match open.filter(|open| open.ledger.job().job == job) {
            Some(open) if self.slots_of_stranger(state, from).is_none() => {
                self.note_claimed();
                let given = open.ledger.handle_group_claim(now, from);
                let (assignments, wait) = given.map_or_else(|why| (Vec::new(), Some(why)), |given| (given, None));
                LeaderReply::Assigned { assignments, revoked: Vec::new(), wait, retry_ms: 0, agents: None }
            }
            open => {
                let one = Claim {
                    want: 1,
                    ahead: 0,
                    block: Vec::new(),
                    running: Vec::new(),
                    code: AgentCode::OfJob(job),
                    time_limit_s: None,
                };
                self.on_claim((now, from), state, open, one)
            }
        }
    }

    /// Leases one episode to a caller that brings its task; else says why not.
    pub(super) fn on_claim_for_task(
        &self,
        (now, from): (Timestamp, NodeId),
        state: &ModelState,
        open: Option<&mut OpenJob>,
    ) -> (Vec<Assignment>, Option<WaitReason>) {
        let Some(open) = open.filter(|open| open.ledger.job().spec.has_callers_tasks()) else {
            return (Vec::new(), Some(self.why_no_callers()));
        };
        self.note_claimed();
        let reply = match self.slots_of_stranger(state, from) {
            Some(slots) => open.ledger.handle_untrusted_claim(now, from, slots, 1, &[]),
            None => open.ledger.handle_claim(now, from, 1, 0, &[]),
        };
        (reply.assignments, reply.wait)
    }

    /// The leases among `running` that `from` has of this leader, or that a former one signed for it; and all others.
    fn renewable(
        &self,
        ledger: &Ledger,
        from: NodeId,
        running: Vec<SignedLease>,
    ) -> (Vec<SignedLease>, Vec<EpisodeId>) {
        let services = &self.context.services;
        let verifier = services.membership.verifier();
        let is_new = |lease: &SignedLease| !ledger.is_held(from, lease.held.episode);
        let signed = running.iter().filter(|lease| is_new(lease)).map(|lease| lease.signed(&self.model, from));
        let all_authentic = verifier.verify_all(&signed.collect::<Vec<_>>());
        let (mut renewed, mut lost) = (Vec::new(), Vec::new());
        for lease in running {
            if !is_new(&lease) {
                renewed.push(lease);
            } else if !all_authentic && !lease.is_authentic(&self.model, from, verifier) {
                // I9: whoever hears of an episode could claim it from a new leader before its holder does.
                let what = format!("renew leases of {}", self.model);
                services.invited.note(from, &what, "no leader gave them to this node");
                lost.push(lease.held.episode);
            } else if services.groups.level_for(&self.model, lease.signature.signer) < Level::Invited {
                lost.push(lease.held.episode);
            } else {
                renewed.push(lease);
            }
        }
        (renewed, lost)
    }
}

/// The episodes of `held` whose job was stopped.
fn stopped(state: &ModelState, held: &[SignedLease]) -> Vec<EpisodeId> {
    let was_stopped =
        |l: &&SignedLease| state.jobs.iter().any(|j| j.job == l.held.job && j.end == Some(JobEnd::Stopped));
    held.iter().filter(was_stopped).map(|l| l.held.episode).collect()
}

fn millis(pause: Duration) -> u32 {
    u32::try_from(pause.as_millis()).unwrap_or(u32::MAX)
}
