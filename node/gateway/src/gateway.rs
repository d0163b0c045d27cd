//! Begin, end and abort of episodes; the HTTP routes and the agent runner share them.

use crate::api::openai_responses::ResponseStore;
use crate::backend::{Backend, BackendError, ClaimError, ClaimRequest, SealError};
use crate::episode::{Episode, EpisodeOptions, EpisodeTable, Stage};
use crate::http::{ApiKey, KeyLimits, KeyUse, hash};
use crate::learning::Recorder;
use crate::one_to_many::Judge;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use starling_protocol::assignment::Assignment;
use starling_protocol::episode::{EpisodeEnd, EpisodeOutcome};
use starling_protocol::rollout::OUTPUT_LEN_BYTES_MAX;
use starling_protocol::roster::Level;
use starling_protocol::secrets::Secrets;
use starling_protocol::{EpisodeId, EpisodeKey, Hash, JobId, RolloutId, Timestamp};
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Semaphore;

const LEASE_LOST: &str = "the lease was lost";

/// Settings of the service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GatewayConfig {
    /// URL at which agents of this machine reach the routes, `/v1` included.
    pub base_url: String,
    /// Whether callers outside an episode are answered. Their calls are not recorded. Meant for a service that only
    /// this machine reaches.
    pub open_inference: bool,
    /// Bearer token for beginning episodes and listing all of them; `None`: any caller may.
    pub http_token: Option<String>,
    /// Bearer token of the routes that submit jobs and control the node; `None`: nobody may.
    pub admin_token: Option<String>,
    /// Keys that may read the metrics and nothing else.
    pub metrics_keys: Vec<String>,
    /// Limits of each episode's key.
    pub episode_limits: KeyLimits,
    /// Further keys, for callers outside episodes; they work even if callers without a key are refused.
    pub keys: Vec<ApiKey>,
    /// Longest request body. One of Anthropic's API may be four times as long, and then takes four places among the
    /// calls. Worst case in memory: twice this times [`GatewayConfig::in_flight_max`].
    pub body_len_bytes_max: usize,
    /// Longest time until a body is complete: 8 MiB in a minute are 1.1 Mbit/s.
    pub body_time_max: Duration,
    /// Most calls that are answered at a time; more are refused, not queued.
    pub in_flight_max: usize,
    /// Longest time without a token or a report of progress before a call fails.
    pub frame_timeout: Duration,
    /// Longest silence of a stream before a sign of life, so that proxies and clients do not give up on it.
    pub heartbeat: Duration,
    /// Most bytes of stored conversations for `previous_response_id`: in each episode, and outside all episodes.
    pub responses_len_bytes_max: usize,
    /// Longest silence of an agent before [`Gateway::reap`] gives its episode back.
    pub episode_idle_max: Duration,
    /// Time for which an ended episode is remembered, so that a repeated end gets the same answer and a late call
    /// learns how its episode ended.
    pub ended_kept_for: Duration,
    /// Most remembered episodes, of some 2 KiB each.
    pub ended_kept: usize,
}

impl Default for GatewayConfig {
    fn default() -> Self {
        Self {
            base_url: "http://127.0.0.1:10086/v1".into(),
            open_inference: true,
            http_token: None,
            admin_token: None,
            metrics_keys: Vec::new(),
            episode_limits: KeyLimits::default(),
            keys: Vec::new(),
            body_len_bytes_max: 8 << 20,
            body_time_max: Duration::from_secs(60),
            in_flight_max: 1024,
            frame_timeout: Duration::from_secs(300),
            heartbeat: Duration::from_secs(15),
            responses_len_bytes_max: 16 << 20,
            episode_idle_max: Duration::from_secs(900),
            ended_kept_for: Duration::from_secs(900),
            ended_kept: 4096,
        }
    }
}

/// An episode that was begun here.
#[derive(Clone, Debug)]
pub struct EpisodeHandle {
    /// The lease, with the task to run.
    pub assignment: Assignment,
    /// The key for the agent's calls.
    pub key: EpisodeKey,
    /// URL for the agent's calls.
    pub base_url: String,
}

/// Why an episode did not begin. Its leases were given back.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BeginError {
    /// No episode could be leased.
    #[error(transparent)]
    Claim(#[from] ClaimError),
    /// The model's templates or tokenizer are missing.
    #[error("the model's chat format is not available: {0}")]
    Format(#[from] BackendError),
}

/// Why an end was refused. The episode stays open except where the variant says otherwise.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum EndError {
    /// The episode was never begun here, or is long over.
    #[error("episode {0} is not known here")]
    Unknown(EpisodeId),
    /// The number is not finite as f32. The caller's fault.
    #[error("field `{field}`: expected a finite 32-bit number, got {got}")]
    NotFinite {
        /// `reward` or `metrics.<name>`.
        field: String,
        got: f64,
    },
    /// The reward has numbers for other turns or agents than the episode has. The caller's fault.
    #[error("field `reward`: expected {expected}, got {got}")]
    Reward { expected: String, got: String },
    /// The caller names another task than the assignment's.
    #[error("field `task_id`: this episode's task is {expected:?}, got {got:?}")]
    WrongTask { expected: String, got: String },
    /// The caller brought the task and does not name it. The caller's fault.
    #[error("field `task_id`: expected the id of the task that was run, 1 to 128 bytes, got {len_bytes}")]
    TaskUnnamed {
        /// Length of the name that the caller gave.
        len_bytes: usize,
    },
    /// The episode was aborted, for this reason.
    #[error("episode {episode} was aborted: {cause}")]
    Aborted { episode: EpisodeId, cause: String },
    /// Another client has the lease; the episode is over here.
    #[error("the lease of episode {0} was lost; the episode is given to another")]
    LeaseLost(EpisodeId),
    /// The end is not acknowledged. Unless the lease is lost, the same end may be sent again.
    #[error(transparent)]
    Seal(#[from] SealError),
}

/// Why an abort was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AbortError {
    /// The episode was never begun here, or is long over.
    #[error("episode {0} is not known here")]
    Unknown(EpisodeId),
    /// The rollout is sealed or being sealed.
    #[error("episode {0} has ended")]
    Ended(EpisodeId),
}

/// An episode as `GET /v1/episodes` shows it; never its key.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct EpisodeInfo {
    pub episode: EpisodeId,
    /// `open`, `ending`, `ended` or `aborted`.
    pub state: &'static str,
    /// The sealed rollout, once it is acknowledged.
    pub rollout: Option<RolloutId>,
    pub cause: Option<String>,
    pub job: JobId,
    pub model: starling_protocol::ModelName,
    /// The episode in which this one takes a role; both begin and end together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub part_of: Option<EpisodeId>,
    pub task_id: String,
    pub purpose: starling_protocol::assignment::Purpose,
    /// Name of the agent's program, or of the caller.
    pub agent: String,
    /// Number of recorded calls.
    pub turns: usize,
    /// Number of timelines so far.
    pub timelines: usize,
    /// Number of running calls.
    pub in_flight: u32,
    /// Whether a call is running, also one to a role that learns.
    pub awaits_model: bool,
    /// Whether the latest call was accepted and then got no completion.
    pub last_call_failed: bool,
    /// Whether a failure of the agent would count against the model now.
    pub may_blame_model: bool,
    /// The limit as which a crash of the agent would count now.
    pub limit: Option<EpisodeEnd>,
    /// Milliseconds since the epoch.
    pub started: Timestamp,
    /// Milliseconds since the epoch.
    pub last_activity: Timestamp,
}

pub(crate) struct Inner {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) config: GatewayConfig,
    pub(crate) in_flight: Arc<Semaphore>,
    /// Permits for requests whose bodies are read before their route; as many as calls may be answered at a time.
    pub(crate) arriving: Arc<Semaphore>,
    /// The judge of answers to applications, see [`crate::one_to_many`].
    pub(crate) judge: OnceLock<Arc<dyn Judge>>,
    pub(crate) recorder: OnceLock<Arc<dyn Recorder>>,
    /// The level of this node in the mesh; without it, the node counts as invited.
    pub(crate) level: OnceLock<Box<dyn Fn() -> Level + Send + Sync>>,
    /// Keys outside episodes, by hash.
    pub(crate) keys: HashMap<Hash, Arc<KeyUse>>,
    /// Stored conversations of callers outside an episode.
    pub(crate) responses: Mutex<ResponseStore>,
    /// Turns true when the node is about to close its connections.
    pub(crate) stopped: tokio::sync::watch::Sender<bool>,
    episodes: Mutex<EpisodeTable>,
}

impl Inner {
    pub(crate) fn episodes(&self) -> MutexGuard<'_, EpisodeTable> {
        self.episodes.lock()
    }
}

/// The HTTP service for agents. Clones share one state.
#[derive(Clone)]
pub struct Gateway(pub(crate) Arc<Inner>);

impl fmt::Debug for Gateway {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gateway").field("config", &self.0.config).finish_non_exhaustive()
    }
}

impl Gateway {
    #[must_use]
    pub fn new(backend: Arc<dyn Backend>, config: GatewayConfig) -> Self {
        let places = || Arc::new(Semaphore::new(config.in_flight_max.min(Semaphore::MAX_PERMITS)));
        let (in_flight, arriving) = (places(), places());
        let (responses, episodes) = (Mutex::default(), Mutex::default());
        let keys = config.keys.iter().map(|k| (hash(&k.key), Arc::new(KeyUse::new(k.limits)))).collect();
        let (judge, recorder, level) = Default::default();
        let stopped = tokio::sync::watch::Sender::new(false);
        Self(Arc::new(Inner {
            backend,
            config,
            in_flight,
            arriving,
            judge,
            recorder,
            level,
            keys,
            responses,
            stopped,
            episodes,
        }))
    }

    /// Ends all streams with an error that says that the node stops, while they can still be written.
    pub fn end_streams(&self) {
        self.0.stopped.send_replace(true);
    }

    /// Sets the judge that scores answers to applications; only the first one counts.
    pub fn judged_by(&self, judge: Arc<dyn Judge>) {
        let _ = self.0.judge.set(judge);
    }

    /// Sets where the calls under `/learn` are recorded; later calls have no effect.
    pub fn recorded_by(&self, recorder: Arc<dyn Recorder>) {
        let _already = self.0.recorder.set(recorder);
    }

    /// Sets how the routes learn this node's level in the mesh; later calls have no effect.
    pub fn set_level(&self, level: impl Fn() -> Level + Send + Sync + 'static) {
        let _already = self.0.level.set(Box::new(level));
    }

    /// The HTTP routes under `/v1`.
    pub fn router(&self) -> axum::Router {
        crate::http::router(self.clone())
    }

    /// The routes that ask a model or describe it: for sandboxed programs, which nobody vouches for.
    pub fn model_router(&self) -> axum::Router {
        crate::http::model_router(self.clone())
    }

    /// Leases an episode and opens it.
    ///
    /// # Errors
    /// [`BeginError`] when there is none.
    pub async fn begin(&self, filter: ClaimRequest, agent: impl Into<String>) -> Result<EpisodeHandle, BeginError> {
        self.begin_as(filter, agent, EpisodeOptions::default()).await
    }

    pub(crate) async fn begin_as(
        &self,
        filter: ClaimRequest,
        agent: impl Into<String>,
        options: EpisodeOptions,
    ) -> Result<EpisodeHandle, BeginError> {
        let assignment = self.0.backend.claim(filter).await?;
        self.open(assignment, agent, options).await
    }

    /// Leases a group, and opens all of its episodes or none.
    pub(crate) async fn begin_group(
        &self,
        job: JobId,
        agent: &str,
        options: EpisodeOptions,
    ) -> Result<Vec<EpisodeHandle>, BeginError> {
        let mut leased = self.0.backend.claim_group(job).await?.into_iter();
        // An episode is silent while the others of its group take their turns.
        let idle_max = self.0.config.episode_idle_max.checked_mul(u32::try_from(leased.len()).unwrap_or(1));
        let mut opened = Vec::new();
        while let Some(assignment) = leased.next() {
            match self.open(assignment, agent, EpisodeOptions { idle_max, ..options }).await {
                Ok(handle) => opened.push(handle),
                Err(why) => {
                    self.abort_all(&opened, &why.to_string()).await;
                    for unopened in leased {
                        self.0.backend.abort(&unopened, why.to_string()).await;
                    }
                    return Err(why);
                }
            }
        }
        Ok(opened)
    }

    /// Gives back episodes that were just opened, which no agent can have ended.
    pub(crate) async fn abort_all(&self, opened: &[EpisodeHandle], cause: &str) {
        for handle in opened {
            let _ = self.abort(handle.assignment.episode, cause).await;
        }
    }

    /// The open episodes that were begun under the name `worker`.
    pub(crate) fn open_of_worker(&self, worker: &str) -> Vec<Arc<Episode>> {
        let worker = Some(hash(worker));
        let mut episodes = self.0.episodes().all();
        episodes.retain(|episode| episode.options.worker == worker && episode.state().stage == Stage::Open);
        episodes
    }

    /// Aborts the open episodes that were begun under the name `worker`, and returns their number.
    pub async fn abort_worker(&self, worker: &str, cause: &str) -> usize {
        let aborts: Vec<_> =
            self.open_of_worker(worker).iter().map(|episode| self.abort(episode.id(), cause)).collect();
        futures::future::join_all(aborts).await.into_iter().flatten().count()
    }

    /// Opens an episode that the node has leased already. The caller watches its agent, so the episode may be silent for
    /// any time, as during a long tool call.
    ///
    /// # Errors
    /// [`BeginError::Format`] when its model's templates cannot be had; the lease is given back.
    pub async fn begin_with(
        &self,
        assignment: Assignment,
        agent: impl Into<String>,
    ) -> Result<EpisodeHandle, BeginError> {
        self.open(assignment, agent, EpisodeOptions { idle_max: Some(Duration::MAX), ..EpisodeOptions::default() })
            .await
    }

    async fn open(
        &self,
        assignment: Assignment,
        agent: impl Into<String>,
        options: EpisodeOptions,
    ) -> Result<EpisodeHandle, BeginError> {
        let backend = &self.0.backend;
        let agent = agent.into();
        let format = match backend.chat_format(&assignment.model).await {
            Ok(format) => format,
            Err(e) => {
                backend.abort(&assignment, format!("chat format: {e}")).await;
                return Err(e.into());
            }
        };
        let roles = match self.bind_roles(&assignment, &agent).await {
            Ok(roles) => roles,
            Err(e) => {
                backend.abort(&assignment, e.to_string()).await;
                return Err(e);
            }
        };
        let learners: Vec<_> = roles.learners().map(|(_, episode)| Arc::clone(episode)).collect();
        let episode = Episode::new(assignment, agent, format, backend.now(), self.0.config.episode_limits);
        let episode = Arc::new(episode.with(options, roles));
        let handle = EpisodeHandle {
            assignment: episode.assignment.clone(),
            key: episode.key.clone(),
            base_url: self.0.config.base_url.clone(),
        };
        tracing::debug!(episode = %episode.id(), agent = %episode.agent, "episode began");
        let mut episodes = self.0.episodes();
        learners.into_iter().chain([episode]).for_each(|episode| episodes.insert(episode));
        Ok(handle)
    }

    /// Stores the end of the agent program's output with its rollout. Does nothing for an episode that is over.
    pub fn note_output(&self, episode: EpisodeId, mut output: String) {
        let cut = output.len().saturating_sub(OUTPUT_LEN_BYTES_MAX);
        output.drain(..output.ceil_char_boundary(cut));
        if let Some(episode) = self.0.episodes().get(episode) {
            episode.state().output = output;
        }
    }

    /// Has these `secrets` redacted in the episode's prompts, which its rollout stores.
    pub fn keep_out(&self, episode: EpisodeId, secrets: Arc<Secrets>) {
        if let Some(episode) = self.0.episodes().get(episode) {
            episode.state().secrets = secrets;
        }
    }

    /// Whether the episode has a call under way to a model of the mesh.
    #[must_use]
    pub fn awaits_model(&self, episode: EpisodeId) -> bool {
        self.0.episodes().get(episode).is_some_and(|episode| episode.awaits_model())
    }

    /// Whether a model has answered the episode's agent.
    #[must_use]
    pub fn has_completions(&self, episode: EpisodeId) -> bool {
        let episode = self.0.episodes().get(episode);
        episode.is_some_and(|episode| episode.has_completions())
    }

    /// Gives up episodes whose lease is lost or whose agent has been silent for too long, and returns them; forgets
    /// those that were over long ago. The node calls it every few seconds.
    pub async fn reap(&self) -> Vec<EpisodeId> {
        let now = self.0.backend.now();
        let mut reaped = Vec::new();
        let episodes = self.0.episodes().all();
        // An episode of a role ends with the one that it takes part in.
        for episode in episodes.into_iter().filter(|e| e.part_of.is_none()) {
            let idle_max = episode.options.idle_max.unwrap_or(self.0.config.episode_idle_max);
            let idle = {
                let state = episode.state();
                if state.stage != Stage::Open {
                    continue;
                }
                now.since(state.last_activity)
            };
            let cause = if !self.has_all_leases(&episode) {
                LEASE_LOST.to_owned()
            } else if idle > idle_max && !episode.awaits_model() {
                if self.ends_without_reward(episode.id()) && episode.task_run(None).is_ok() {
                    // Storing may take long, and the caller renews all leases in the same loop.
                    let gateway = self.clone();
                    let id = episode.id();
                    tokio::spawn(async move {
                        if let Err(error) = gateway.end(id, EpisodeOutcome::UNSCORED, BTreeMap::new()).await {
                            let _already_over = gateway.abort(id, error.to_string()).await;
                        }
                    });
                    continue;
                }
                format!("no call for {} s", idle.as_secs())
            } else {
                continue;
            };
            if self.abort(episode.id(), cause).await.is_ok() {
                reaped.push(episode.id());
            }
        }
        self.forget();
        reaped
    }

    /// An episode is stored together with those of its learning roles, so it is over when any of them loses its lease.
    pub(crate) fn has_all_leases(&self, episode: &Episode) -> bool {
        let backend = &self.0.backend;
        backend.still_leased(episode.id()) && episode.roles.learners().all(|(_, role)| backend.still_leased(role.id()))
    }

    /// Episodes whose leases the node has to renew: open ones, and those whose rollout is being stored.
    #[must_use]
    pub fn running(&self) -> Vec<EpisodeId> {
        let all = self.0.episodes().all();
        all.iter().filter(|e| matches!(e.state().stage, Stage::Open | Stage::Ending)).map(|e| e.id()).collect()
    }

    /// Every episode that this gateway remembers, newest first.
    #[must_use]
    pub fn episodes(&self) -> Vec<EpisodeInfo> {
        let all = self.0.episodes().all();
        let mut list: Vec<EpisodeInfo> = all.iter().map(|e| info(self, e)).collect();
        list.sort_by_key(|e| std::cmp::Reverse((e.started, e.episode)));
        list
    }
}

pub(crate) fn info(gateway: &Gateway, episode: &Episode) -> EpisodeInfo {
    let last_call_failed = episode.has_mesh_failed();
    let (may_blame_model, limit) = (episode.may_blame_model(), episode.limit_of_crash());
    let is_leased = gateway.has_all_leases(episode);
    let state = episode.state();
    // Calls are refused as soon as the lease is lost, so the episode must not look open until `reap` aborts it.
    let stage = match &state.stage {
        Stage::Open if !is_leased => Stage::Aborted(LEASE_LOST.to_owned()),
        stage => stage.clone(),
    };
    let a = &episode.assignment;
    EpisodeInfo {
        episode: a.episode,
        state: stage.name(),
        rollout: if let Stage::Ended(id) = stage { Some(id) } else { None },
        cause: if let Stage::Aborted(cause) = stage { Some(cause) } else { None },
        job: a.job,
        model: a.model.clone(),
        part_of: episode.part_of,
        task_id: a.task.id.clone(),
        purpose: a.purpose,
        agent: episode.agent.clone(),
        turns: state.tree.turns(),
        timelines: state.tree.leaves(),
        in_flight: episode.in_flight.load(Ordering::Relaxed),
        awaits_model: episode.awaits_model(),
        last_call_failed,
        may_blame_model,
        limit,
        started: episode.started,
        last_activity: state.last_activity,
    }
}
