//! The leader's record of volunteers: who is on trial, accepted or suspended.

use super::{
    ACCELERATED_TRIAL_ONE_IN, Contribution, Fault, Suspension, TRIAL_TOKENS, TokenCheck, VolunteerState,
    VolunteerStatus, Volunteers, cumulate,
};
use crate::ids::NodeId;
use crate::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A volunteer is suspended once its margins exceed the allowance by so many nats.
const SUSPENDED_ABOVE: f32 = 20.0;
/// What a fault counts that an honest volunteer may have too. Five in a row suspend it, and 90 good tokens make up for one.
const MISHAP: f32 = 4.5;
/// So many failed episodes in a row suspend a volunteer. Agents fail on honest completions too.
const AGENT_FAILURES_MAX: u32 = 20;
const SUSPENSION: Duration = Duration::from_secs(600);
/// What a short completion counts in a trial, which would otherwise take hundreds of episodes.
const TRIAL_TOKENS_MIN: u64 = 16;
/// A volunteer gets at most so many times its checked tokens from a client in one step.
const CREDIT_FACTOR: u64 = 8;
const ON_TRIAL_MAX: u64 = 4;
/// Accelerated trials have a place for each of a step's episodes that they get, within these bounds.
const ON_ACCELERATED_TRIAL_MIN: u64 = 16;
const ON_ACCELERATED_TRIAL_MAX: u64 = 64;
/// After so long a volunteer on trial makes room for those that wait, so that silent ones cannot keep all places.
const TRIAL_TURN: Duration = Duration::from_secs(120);
/// Their ids fill half of a gossip message: 256 × 33 bytes.
const ACCEPTED_MAX: usize = 256;
/// Volunteers that are remembered, at 150 bytes each.
const KNOWN_MAX: usize = 1024;

/// See the module's documentation.
#[derive(Clone, Debug, Default)]
pub struct Pool {
    known: BTreeMap<NodeId, Volunteer>,
    /// Whether more servers would make the job faster.
    needs_servers: bool,
    step_episodes: u64,
}

#[derive(Clone, Debug)]
struct Volunteer {
    status: VolunteerStatus,
    /// The cumulative sum over all its tokens.
    sum: f32,
    /// Episodes with its tokens that agents have failed since one ended.
    agent_failures: u32,
    /// When it began to wait for a trial, or its turn began.
    since: Timestamp,
    /// When it was last charged for a broken stream.
    departed: Option<Timestamp>,
}

impl Pool {
    fn entry(&mut self, node: NodeId, now: Timestamp) -> &mut Volunteer {
        let (state, tokens) = (VolunteerState::Away, Contribution::default());
        let status = VolunteerStatus { node, state, trial_tokens_left: TRIAL_TOKENS, suspension: None, tokens };
        self.known.entry(node).or_insert(Volunteer { status, sum: 0.0, agent_failures: 0, since: now, departed: None })
    }

    /// Begins a term or a job, with the volunteers that the last announcement accepted and with the job's tokens so far.
    pub fn begin(&mut self, now: Timestamp, accepted: &[NodeId], tokens: &BTreeMap<NodeId, Contribution>) {
        self.known.values_mut().for_each(|volunteer| volunteer.status.tokens = Contribution::default());
        for node in accepted {
            let status = &mut self.entry(*node, now).status;
            if status.suspension.is_none() {
                status.trial_tokens_left = 0;
            }
        }
        self.handle_step(now, tokens);
    }

    /// Adds the tokens of a committed step.
    pub fn handle_step(&mut self, now: Timestamp, tokens: &BTreeMap<NodeId, Contribution>) {
        for (node, more) in tokens {
            self.entry(*node, now).status.tokens += *more;
        }
    }

    /// Takes what the trainer found. Returns whether that suspends the volunteer.
    pub fn handle_check(&mut self, now: Timestamp, check: &TokenCheck) -> bool {
        // Unsigned tokens can count against a volunteer, but never for it. They may also be an invited server's.
        if check.is_vouched && !(check.is_refused && self.known.contains_key(&check.server)) {
            return false;
        }
        let volunteer = self.entry(check.server, now);
        if !check.is_conclusive || volunteer.status.suspension.is_some() {
            return false;
        }
        if check.margins.iter().any(|margin| volunteer.charge(now, *margin, Fault::Draw)) {
            return true;
        }
        let passed = if check.is_refused { 0 } else { (check.margins.len() as u64).max(TRIAL_TOKENS_MIN) };
        volunteer.status.trial_tokens_left = volunteer.status.trial_tokens_left.saturating_sub(passed);
        false
    }

    /// Takes a fault that a client or the leader saw. Returns whether that suspends the volunteer.
    pub fn handle_fault(&mut self, now: Timestamp, server: NodeId, fault: Fault) -> bool {
        let Some(volunteer) = self.known.get_mut(&server).filter(|it| it.status.suspension.is_none()) else {
            return false;
        };
        let nats = match fault {
            Fault::Agent if volunteer.agent_failures + 1 < AGENT_FAILURES_MAX => {
                volunteer.agent_failures += 1;
                return false;
            }
            Fault::Draw | Fault::Token | Fault::Receipt | Fault::Agent => f32::INFINITY,
            Fault::Version | Fault::Stream => MISHAP,
        };
        volunteer.charge(now, nats, fault)
    }

    /// Notes a broken stream in an episode that was `leased` then. Returns whether it is another fault: a departure breaks
    /// the streams of all running episodes, and counts once.
    pub fn note_departure(&mut self, now: Timestamp, server: NodeId, leased: Option<Timestamp>) -> bool {
        let Some(volunteer) = self.known.get_mut(&server) else { return true };
        let is_new = volunteer.departed.is_none() || leased > volunteer.departed;
        if is_new {
            volunteer.departed = Some(now);
        }
        is_new
    }

    /// Notes that an agent has ended an episode with tokens of `server`.
    pub fn handle_ended(&mut self, server: NodeId) {
        self.known.entry(server).and_modify(|volunteer| volunteer.agent_failures = 0);
    }

    /// Sets whether more servers would make the job faster.
    pub fn set_needs_servers(&mut self, needs_servers: bool) {
        self.needs_servers = needs_servers;
    }

    /// Sets the number of episodes in a full step.
    pub fn set_step_episodes(&mut self, episodes: u64) {
        self.step_episodes = episodes;
    }

    /// A liar wastes the episodes of its trial and returns with a new key, so any suspension ends the acceleration.
    fn accelerates_trials(&self) -> bool {
        self.needs_servers && self.statuses().all(|status| status.suspension.is_none())
    }

    /// Gives each volunteer its state. `serving` are those that serve the model now.
    pub fn update(&mut self, now: Timestamp, serving: &BTreeSet<NodeId>) {
        for node in serving {
            self.entry(*node, now);
        }
        let accelerated =
            (self.step_episodes / ACCELERATED_TRIAL_ONE_IN).clamp(ON_ACCELERATED_TRIAL_MIN, ON_ACCELERATED_TRIAL_MAX);
        let on_trial_max = if self.accelerates_trials() { accelerated } else { ON_TRIAL_MAX };
        let mut queue: Vec<&mut Volunteer> = Vec::new();
        for volunteer in self.known.values_mut() {
            let status = &mut volunteer.status;
            let has_served_time = status.suspension.take_if(|suspension| suspension.until <= now).is_some();
            let turn_is_over = status.state == VolunteerState::OnTrial && now.since(volunteer.since) >= TRIAL_TURN;
            if has_served_time || turn_is_over {
                (status.state, volunteer.since) = (VolunteerState::Waiting, now);
            }
            match (status.suspension, serving.contains(&status.node)) {
                (Some(_), _) => status.state = VolunteerState::Suspended,
                (None, false) => status.state = VolunteerState::Away,
                (None, true) => queue.push(volunteer),
            }
        }
        // Whoever has a place keeps it, and a new key starts at the end of the queue.
        let has_place = |v: &Volunteer| matches!(v.status.state, VolunteerState::OnTrial | VolunteerState::Accepted);
        queue.sort_by_key(|v| (v.status.state != VolunteerState::Accepted, !has_place(v), v.since));
        let (mut accepted, mut on_trial) = (0..ACCEPTED_MAX, 0..on_trial_max);
        for volunteer in queue {
            let place = match volunteer.status.trial_tokens_left {
                0 => accepted.next().map(|_| VolunteerState::Accepted),
                _ => on_trial.next().map(|_| VolunteerState::OnTrial),
            };
            if place.is_some() && !has_place(volunteer) {
                volunteer.since = now;
            }
            volunteer.status.state = place.unwrap_or(VolunteerState::Waiting);
        }
        self.forget_the_least();
    }

    /// Keys are free, so those that have given least are forgotten first (I11).
    fn forget_the_least(&mut self) {
        let Some(surplus) = self.known.len().checked_sub(KNOWN_MAX) else { return };
        let mut all: Vec<&Volunteer> = self.known.values().collect();
        all.sort_by_key(|Volunteer { status, since, .. }| {
            let has_place = matches!(status.state, VolunteerState::OnTrial | VolunteerState::Accepted);
            (has_place, status.tokens.trained, status.state == VolunteerState::Waiting, std::cmp::Reverse(*since))
        });
        let forgotten: Vec<NodeId> = all[..surplus].iter().map(|volunteer| volunteer.status.node).collect();
        for node in forgotten {
            self.known.remove(&node);
        }
    }

    /// The list for clients.
    #[must_use]
    pub fn announce(&self, vocab_size: usize, staleness_max: u32) -> Volunteers {
        let all = |state| self.statuses().filter(|it| it.state == state).map(|it| it.node).collect();
        let (accepted, on_trial) = (all(VolunteerState::Accepted), all(VolunteerState::OnTrial));
        let checked = self.statuses().filter(|it| it.state == VolunteerState::Accepted).map(|it| it.tokens.trained);
        // Rounded, so that the announcement does not change with every step.
        let credit = checked.map(|tokens| CREDIT_FACTOR << tokens.max(TRIAL_TOKENS).ilog2()).collect();
        Volunteers {
            accepted,
            on_trial,
            vocab_size: vocab_size as u64,
            staleness_max,
            credit,
            accelerates_trials: self.accelerates_trials(),
        }
    }

    /// All volunteers, by id.
    pub fn statuses(&self) -> impl Iterator<Item = VolunteerStatus> {
        self.known.values().map(|volunteer| volunteer.status)
    }
}

impl Volunteer {
    /// Adds to its sum. Returns whether that suspends it.
    fn charge(&mut self, now: Timestamp, nats: f32, fault: Fault) -> bool {
        self.sum = cumulate(self.sum, nats);
        if self.sum <= SUSPENDED_ABOVE {
            return false;
        }
        (self.sum, self.agent_failures) = (0.0, 0);
        self.status.state = VolunteerState::Suspended;
        self.status.suspension = Some(Suspension { fault, until: now + SUSPENSION });
        self.status.trial_tokens_left = TRIAL_TOKENS;
        true
    }
}
