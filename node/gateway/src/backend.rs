//! The node as the gateway sees it. The bench and the tests have backends of their own.

use crate::text::ChatFormat;
use async_trait::async_trait;
use axum::response::Response;
use futures::Stream;
use futures::stream::BoxStream;
use starling_protocol::assignment::Assignment;
use starling_protocol::cause::{AbortKind, Cause};
pub use starling_protocol::completion::CompletionEvent;
use starling_protocol::image::Image;
use starling_protocol::rollout::Rollout;
pub use starling_protocol::rollout::SealError;
use starling_protocol::wire::{Generate, Scores};
use starling_protocol::{EpisodeId, JobId, ModelName, NodeId, PolicyVersion, RolloutId, Timestamp};
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// Filter for the episode to lease; `None` in a field admits any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClaimRequest {
    pub model: Option<ModelName>,
    pub job: Option<JobId>,
    /// Whether the job's callers bring the tasks; otherwise it has task sets of its own.
    pub brings_task: bool,
}

/// Why there is no episode to run.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClaimError {
    /// None is free now, for this reason. Ask again.
    #[error("no episode to run now: {0}")]
    Wait(String),
    /// No such model on the mesh. The caller's fault.
    #[error("model {0} is not on the mesh: GET /v1/models lists those that are")]
    NoModel(ModelName),
    /// A caller that brings the task must say for which model. The caller's fault.
    #[error("field `model`: expected the model that trains on the caller's task, got none")]
    NeedsModel,
    /// No such job. The caller's fault.
    #[error("job {0} is not known")]
    NoJob(JobId),
}

/// Why a backend has no tokens to give.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackendError {
    /// No such model on the mesh. The caller's fault.
    #[error("model {0} is not on the mesh: GET /v1/models lists those that are")]
    NoModel(ModelName),
    /// The model was dropped during the call.
    #[error("model {0} was dropped, so the completion cannot go on")]
    Dropped(ModelName),
    /// No server can answer now. The same call may succeed later.
    #[error("{0}")]
    Unavailable(String),
    /// The serving node refuses the call's grammar, for this reason. The caller's fault.
    #[error("{0}")]
    Grammar(String),
    /// An image cannot be taken, for this reason. The caller's fault.
    #[error("{0}")]
    Image(String),
    /// The call failed and would fail again.
    #[error("{0}")]
    Failed(String),
}

/// A model of the mesh as `/v1/models` lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModelInfo {
    pub name: ModelName,
    /// The version that serves.
    pub version: PolicyVersion,
    /// When it joined the mesh.
    pub created: Timestamp,
}

/// The events of one answer. The backend replaces a server that is lost on the way. Dropping the stream cancels the
/// generation.
pub struct GenerateStream {
    events: BoxStream<'static, Result<CompletionEvent, BackendError>>,
    stop: Box<dyn FnMut(u32) + Send>,
}

impl GenerateStream {
    /// A stream of `events`, with the action behind [`GenerateStream::stop`].
    pub fn new(
        events: impl Stream<Item = Result<CompletionEvent, BackendError>> + Send + 'static,
        stop: impl FnMut(u32) + Send + 'static,
    ) -> Self {
        Self { events: Box::pin(events), stop: Box::new(stop) }
    }

    /// Ends the answer after its first `keep` tokens, all of which have been read from this stream.
    ///
    /// The backend owes one more [`CompletionEvent::End`] whose receipt covers those tokens and none behind them, also if
    /// the server had sampled further or had ended by itself before it heard of the stop. An `End` that was on its way
    /// already must not come out of this stream.
    pub fn stop(&mut self, keep: u32) {
        (self.stop)(keep);
    }
}

impl Stream for GenerateStream {
    type Item = Result<CompletionEvent, BackendError>;
    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.events.as_mut().poll_next(cx)
    }
}

impl fmt::Debug for GenerateStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GenerateStream(..)")
    }
}

/// The node behind the gateway.
#[async_trait]
pub trait Backend: Send + Sync + 'static {
    /// The node that seals the rollouts.
    fn node(&self) -> NodeId;
    fn now(&self) -> Timestamp;
    /// Leases one episode.
    async fn claim(&self, filter: ClaimRequest) -> Result<Assignment, ClaimError>;
    /// Leases the episodes of one group, at least one. Only the first needs to have the task's line.
    async fn claim_group(&self, job: JobId) -> Result<Vec<Assignment>, ClaimError> {
        Ok(vec![self.claim(ClaimRequest { job: Some(job), ..ClaimRequest::default() }).await?])
    }
    /// Episodes in a group of the job that trains `model` on callers' tasks.
    async fn group_size(&self, model: &ModelName) -> Result<usize, ClaimError>;
    /// Starts an answer on a server of the model.
    async fn generate(&self, request: Generate) -> Result<GenerateStream, BackendError>;
    /// Log-probabilities of `tokens`, each given those before it, and the `top` most likely ones at each place, at
    /// least one. Samples nothing.
    async fn score(&self, _model: &ModelName, _tokens: &[u32], _top: u8) -> Result<Scores, BackendError> {
        Err(BackendError::Unavailable("this node cannot compute the logprobs of a prompt".into()))
    }
    /// The tokens that replace the placeholder of `image`. Requests and rollouts may name the image from now on, for as
    /// long as the gateway keeps it.
    async fn expand_image(&self, _model: &ModelName, _image: &Arc<Image>) -> Result<Arc<[u32]>, BackendError> {
        Err(BackendError::Image("this node takes no images".into()))
    }
    /// Seals the records of one episode: its own first, then those of other models that learn from it. Returns their
    /// ids in order, once as many nodes as the assignment asks hold them durably, each node all or none. The gateway
    /// lets it run to its end even if the caller goes away.
    async fn seal(&self, rollouts: Vec<Rollout>) -> Result<Vec<RolloutId>, SealError>;
    /// Tells the leader why an episode has failed, which is given back next.
    async fn report_failure(&self, _episode: EpisodeId, _kind: AbortKind, _cause: Cause) {}
    /// Holds an agent's failure against the volunteers that sampled for it. Returns whether it counts against them alone.
    async fn blame_volunteers(&self, _episode: EpisodeId) -> bool {
        false
    }
    /// Gives back an episode that will not end here.
    async fn abort(&self, assignment: &Assignment, cause: String);
    /// Whether the episode's lease still belongs to this node.
    fn still_leased(&self, episode: EpisodeId) -> bool;
    /// The models of the mesh.
    fn models(&self) -> Vec<ModelInfo>;
    /// Why a model that is not among [`Backend::models`] cannot be asked for.
    fn absent(&self, model: &ModelName) -> BackendError {
        BackendError::NoModel(model.clone())
    }
    /// A model's templates and tokenizer, fetched once and kept.
    async fn chat_format(&self, model: &ModelName) -> Result<Arc<ChatFormat>, BackendError>;
    /// Whether the node has an address for a service outside the mesh.
    fn has_service(&self, _name: &str) -> bool {
        false
    }
    /// Passes a request of OpenAI's or Anthropic's API to a service, and its answer back as it comes.
    async fn call_service(&self, name: &str, _path: &str, _body: String) -> Result<Response, BackendError> {
        Err(BackendError::Unavailable(format!("this node is not configured with a service {name:?}")))
    }
}
