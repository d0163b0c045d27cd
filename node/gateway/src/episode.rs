//! An episode on this gateway: its lease, its key, its timeline tree.

use crate::api::ApiError;
use crate::api::openai_responses::ResponseStore;
use crate::call_history::CallHistory;
use crate::gateway::EndError;
use crate::http::{KeyLimits, KeyUse, Replies};
use crate::message_log::MessageLog;
use crate::role_bindings::{RoleBindings, RoleTarget};
use crate::room::{Need, Reserved};
use crate::text::ChatFormat;
use parking_lot::{Mutex, MutexGuard};
use starling_protocol::assignment::Assignment;
use starling_protocol::episode::EpisodeEnd;
use starling_protocol::ids::NAME_LEN_BYTES_MAX;
use starling_protocol::image::Images;
use starling_protocol::role::RoleSpec;
use starling_protocol::secrets::Secrets;
use starling_protocol::timeline::TimelineTree;
use starling_protocol::{EpisodeId, EpisodeKey, RolloutId, Timestamp};
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

pub(crate) use starling_protocol::secrets::EPISODE_KEY_PREFIX as KEY_PREFIX;

/// A key of 32 random bytes in hexadecimal, which nobody can guess.
pub(crate) fn new_key() -> EpisodeKey {
    let bytes: [u8; 32] = rand::random();
    EpisodeKey(format!("{KEY_PREFIX}{}", starling_protocol::Hash(bytes)))
}

/// State of an episode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Calls are answered.
    Open,
    /// Its rollout is being stored.
    Ending,
    /// The rollout is held durably, and the end is acknowledged.
    Ended(RolloutId),
    /// It ended without a rollout, for this reason.
    Aborted(String),
}

impl Stage {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Ending => "ending",
            Self::Ended(_) => "ended",
            Self::Aborted(_) => "aborted",
        }
    }
}

/// What differs between the ways to begin an episode.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct EpisodeOptions {
    /// Longest silence between two calls; `None`: the gateway's setting.
    pub(crate) idle_max: Option<Duration>,
    /// Whether calls may name any model, and get the episode's.
    pub(crate) any_model: bool,
    /// The hash of the name under which a program began it, and can abort it without its key.
    pub(crate) worker: Option<starling_protocol::Hash>,
}

#[derive(Debug)]
pub(crate) struct EpisodeState {
    pub(crate) stage: Stage,
    pub(crate) tree: TimelineTree,
    pub(crate) log: MessageLog,
    /// Those of its calls, which the holders of its rollout will fetch.
    pub(crate) images: Images,
    /// Time of the first end, kept so that an end that is tried again seals the same bytes.
    pub(crate) ended: Option<Timestamp>,
    pub(crate) last_activity: Timestamp,
    pub(crate) reserved: Reserved,
    pub(crate) history: CallHistory,
    /// Conversations that `previous_response_id` can continue.
    pub(crate) responses: ResponseStore,
    /// Answers to calls that may be sent again.
    pub(crate) replies: Replies,
    /// The end of the agent program's output.
    pub(crate) output: String,
    /// What its client has given the agent, and no prompt may contain.
    pub(crate) secrets: Arc<Secrets>,
}

#[derive(Debug)]
pub(crate) struct Episode {
    pub(crate) assignment: Assignment,
    pub(crate) key: EpisodeKey,
    pub(crate) key_use: Arc<KeyUse>,
    pub(crate) agent: String,
    pub(crate) options: EpisodeOptions,
    /// The models behind its other roles.
    pub(crate) roles: RoleBindings,
    /// The episode in which this one takes a role: both begin and end together, and share that one's key.
    pub(crate) part_of: Option<EpisodeId>,
    pub(crate) format: Arc<ChatFormat>,
    pub(crate) started: Timestamp,
    pub(crate) calls: AtomicU64,
    pub(crate) in_flight: AtomicU32,
    /// Turns true when no further call may be recorded; running calls watch it.
    pub(crate) closed: watch::Sender<bool>,
    /// Held by the end that seals; further ends wait and get its result.
    pub(crate) ending: Arc<tokio::sync::Mutex<()>>,
    state: Mutex<EpisodeState>,
}

impl Episode {
    pub(crate) fn new(
        assignment: Assignment,
        agent: String,
        format: Arc<ChatFormat>,
        now: Timestamp,
        limits: KeyLimits,
    ) -> Self {
        let tree = TimelineTree::new(assignment.timelines);
        let history = CallHistory::new(assignment.budget);
        Self {
            assignment,
            key: new_key(),
            key_use: Arc::new(KeyUse::new(limits)),
            agent,
            options: EpisodeOptions::default(),
            roles: RoleBindings::default(),
            part_of: None,
            format,
            started: now,
            calls: AtomicU64::new(0),
            in_flight: AtomicU32::new(0),
            closed: watch::Sender::new(false),
            ending: Arc::default(),
            state: Mutex::new(EpisodeState {
                stage: Stage::Open,
                tree,
                log: MessageLog::default(),
                history,
                images: Images::new(),
                ended: None,
                last_activity: now,
                reserved: Reserved::default(),
                responses: ResponseStore::default(),
                replies: Replies::default(),
                output: String::new(),
                secrets: Arc::default(),
            }),
        }
    }

    pub(crate) fn with(self, options: EpisodeOptions, roles: RoleBindings) -> Self {
        Self { options, roles, ..self }
    }

    pub(crate) fn part_of(self, whole: EpisodeId) -> Self {
        Self { part_of: Some(whole), ..self }
    }

    /// The other model behind `name`; `None` if the name is that of the episode's own model.
    pub(crate) fn target(&self, name: &str) -> Option<&RoleTarget> {
        self.roles.named(name).filter(|_| !self.is_own(name))
    }

    /// Whether `name` is that of the episode's own model, or of its role.
    pub(crate) fn is_own(&self, name: &str) -> bool {
        name == self.assignment.model.as_str() || self.assignment.roles.get(name) == Some(&RoleSpec::Own)
    }

    /// Names that the agent may call: the episode's own model, and its roles.
    pub(crate) fn models(&self) -> Vec<String> {
        let roles = self.assignment.roles.keys().map(|role| format!("role {role:?}"));
        std::iter::once(format!("model {:?}", self.assignment.model.as_str())).chain(roles).collect()
    }

    pub(crate) fn awaits_model(&self) -> bool {
        self.in_flight.load(Ordering::Relaxed) > 0 || self.roles.learners().any(|(_, learner)| learner.awaits_model())
    }

    /// This episode, and those of its roles that learn.
    fn members(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.roles.learners().map(|(_, learner)| &**learner))
    }

    pub(crate) fn has_completions(&self) -> bool {
        self.members().any(|member| member.state().tree.turns() > 0)
    }

    /// The limit that the episode has run into, or [`EpisodeEnd::PromptTooLong`].
    pub(crate) fn reached_limit(&self) -> Option<EpisodeEnd> {
        let limit = self.members().find_map(|member| member.state().history.limit)?;
        if self.has_completions() {
            return Some(limit);
        }
        // The policy has done nothing yet.
        (limit == EpisodeEnd::Context).then_some(EpisodeEnd::PromptTooLong)
    }

    /// The limit as which a crash of the agent counts now. SDKs raise an exception at a completion that is cut off.
    pub(crate) fn limit_of_crash(&self) -> Option<EpisodeEnd> {
        let is_cut = || self.members().any(|member| member.state().history.is_cut_by_job) && self.may_blame_model();
        self.reached_limit().or_else(|| is_cut().then_some(EpisodeEnd::MaxTokens))
    }

    pub(crate) fn has_mesh_failed(&self) -> bool {
        self.members().any(|member| member.state().history.has_mesh_failed)
    }

    /// Whether a completion can be the reason why the agent has failed.
    pub(crate) fn may_blame_model(&self) -> bool {
        let was_just_answered = || self.members().any(|member| member.state().history.was_just_answered());
        self.has_completions() && !self.has_mesh_failed() && (!self.awaits_model() || was_just_answered())
    }

    pub(crate) fn id(&self) -> EpisodeId {
        self.assignment.episode
    }

    /// The id of the task that was run: the assignment's, or for a caller's task the one that the end names.
    pub(crate) fn task_run(&self, named: Option<&str>) -> Result<String, EndError> {
        let assigned = &self.assignment.task.id;
        let named = named.unwrap_or(assigned);
        if !assigned.is_empty() && named != assigned {
            return Err(EndError::WrongTask { expected: assigned.clone(), got: named.to_owned() });
        }
        if !(1..=NAME_LEN_BYTES_MAX).contains(&named.len()) {
            return Err(EndError::TaskUnnamed { len_bytes: named.len() });
        }
        Ok(named.to_owned())
    }

    /// Locks the state. Hold it for a few microseconds, and never across an await.
    pub(crate) fn state(&self) -> MutexGuard<'_, EpisodeState> {
        self.state.lock()
    }
}

/// A running call. Dropping it frees its reserved room.
#[derive(Debug)]
pub(crate) struct InFlight {
    episode: Arc<Episode>,
    reserved: Reserved,
    /// The turns that it has taken from the episode's budget, until they are recorded.
    unanswered: u32,
}

impl InFlight {
    pub(crate) fn new(episode: Arc<Episode>) -> Self {
        episode.in_flight.fetch_add(1, Ordering::Relaxed);
        Self { episode, reserved: Reserved::default(), unanswered: 0 }
    }

    pub(crate) fn episode(&self) -> &Arc<Episode> {
        &self.episode
    }

    /// Reserves room for the call in the episode's budget and rollout. Returns the length that each of its answers may have.
    pub(crate) fn reserve(&mut self, mut need: Need) -> Result<u32, ApiError> {
        let mut state = self.episode.state();
        let completions = u32::try_from(need.answers).unwrap_or(u32::MAX);
        need.max_tokens = need.max_tokens.min(state.history.allowance(completions)?);
        let fitting = need.fit(&state.tree, state.reserved);
        let (max_tokens, room) = fitting.inspect_err(|_| state.history.limit = Some(EpisodeEnd::MaxTokens))?;
        state.history.note_accepted(completions);
        self.unanswered = completions;
        state.reserved = state.reserved + room;
        self.reserved = self.reserved + room;
        Ok(max_tokens)
    }

    pub(crate) fn note_answered(&mut self) {
        self.unanswered = 0;
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.episode.in_flight.fetch_sub(1, Ordering::Relaxed);
        let mut state = self.episode.state();
        state.reserved = state.reserved - self.reserved;
        if self.unanswered > 0 {
            state.history.note_unanswered(self.unanswered);
        }
    }
}

/// All episodes, and the last few that are over, so that a late call learns how its episode ended.
#[derive(Debug, Default)]
pub(crate) struct EpisodeTable {
    by_id: HashMap<EpisodeId, Arc<Episode>>,
    by_key: HashMap<String, EpisodeId>,
    /// Episodes that are over, with the time of their end, oldest first.
    over: VecDeque<(Timestamp, EpisodeId)>,
}

impl EpisodeTable {
    pub(crate) fn insert(&mut self, episode: Arc<Episode>) {
        self.by_key.insert(episode.key.0.clone(), episode.id());
        if let Some(old) = self.by_id.insert(episode.id(), episode) {
            self.by_key.remove(&old.key.0);
        }
    }

    pub(crate) fn get(&self, id: EpisodeId) -> Option<Arc<Episode>> {
        self.by_id.get(&id).cloned()
    }

    pub(crate) fn by_key(&self, key: &str) -> Option<Arc<Episode>> {
        self.by_id.get(self.by_key.get(key)?).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Episode>> {
        self.by_id.values().cloned().collect()
    }

    /// Notes that an episode is over since `now`.
    pub(crate) fn over(&mut self, id: EpisodeId, now: Timestamp) {
        self.over.push_back((now, id));
    }

    /// Forgets episodes that are over: the oldest beyond `keep`, and all that ended before `since`.
    pub(crate) fn forget(&mut self, keep: usize, since: Timestamp) {
        while self.over.len() > keep || self.over.front().is_some_and(|(ended, _)| *ended < since) {
            if let Some(old) = self.over.pop_front().and_then(|(_, id)| self.by_id.remove(&id)) {
                self.by_key.remove(&old.key.0);
            }
        }
    }
}
