//! The node behind its gateway: a [`Client`] of the mesh with the chat formats of its models.

use crate::metrics::{self, Episodes};
use crate::serving::model_loading::Arrivals;
use crate::serving::services::Services;
use async_trait::async_trait;
use axum::response::Response;
use futures::stream;
use parking_lot::Mutex;
use starling_core::NodeCore;
use starling_core::client::{Claimed, Client, Generation, GenerationError};
use starling_gateway::text::ChatFormat;
use starling_gateway::{
    Backend, BackendError, ClaimError, ClaimRequest, CompletionEvent, GenerateStream, ModelInfo, SealError,
};
use starling_protocol::assignment::Assignment;
use starling_protocol::cause::{AbortKind, Cause};
use starling_protocol::image::Image;
use starling_protocol::rollout::Rollout;
use starling_protocol::wire::{Generate, Scores};
use starling_protocol::{EpisodeId, JobId, ModelName, NodeId, PolicyVersion, RolloutId, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::{OnceCell, mpsc};

#[derive(Debug)]
pub struct NodeBackend {
    client: Client,
    formats: PerModel<ChatFormat>,
    services: Services,
    arrivals: Arrivals,
    episodes: Arc<Episodes>,
}

starling_send_sync::checked_send_sync!(NodeBackend: client, formats, services, arrivals, episodes);

impl NodeBackend {
    /// The id that the episodes of `job` carry now, which changes with each resume.
    fn running_submission(&self, job: JobId, model: Option<&ModelName>) -> Result<JobId, ClaimError> {
        let mut running =
            self.core().models().list().into_iter().filter(|it| model.is_none_or(|model| *model == it.model));
        let found = running.find(|it| [it.running_job, it.running_run].contains(&Some(job)));
        found.and_then(|it| it.running_job).ok_or(ClaimError::NoJob(job))
    }

    /// A backend over `client`, with `services` outside the mesh. Requests for a model of `arrivals` wait for it a
    /// while.
    #[must_use]
    pub fn new(client: Client, services: Services, arrivals: Arrivals) -> Arc<Self> {
        Arc::new(Self { client, formats: PerModel::default(), services, arrivals, episodes: Arc::default() })
    }

    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// What became of this node's episodes.
    pub(crate) fn episodes(&self) -> &Episodes {
        &self.episodes
    }

    fn core(&self) -> &Arc<NodeCore> {
        self.client.core()
    }

    /// The claimed episodes, at least one, with the task's line in the first. After an error they have been given back.
    async fn with_line(&self, claimed: Claimed, job: Option<JobId>) -> Result<Vec<Assignment>, ClaimError> {
        let Claimed { mut assignments, wait, .. } = claimed;
        let no_episode = || ClaimError::Wait(wait.unwrap_or_else(|| "the leader gave no reason".into()));
        let first = assignments.first_mut().ok_or_else(no_episode)?;
        let checked = match job {
            // A model's next job may have begun meanwhile.
            Some(job) if first.job != job => Err(ClaimError::NoJob(job)),
            _ if first.has_long_task() => {
                let line = self.client.long_task(first.episode).await;
                line.map(|line| first.task_line = line).map_err(|why| ClaimError::Wait(why.to_string()))
            }
            _ => Ok(()),
        };
        if let Err(why) = &checked {
            for assignment in &assignments {
                self.client.abort(assignment, why.to_string()).await;
            }
        }
        checked.map(|()| assignments)
    }

    async fn fetch_format(&self, model: &ModelName) -> Result<Arc<ChatFormat>, BackendError> {
        if self.core().models().get(model).is_none() && self.core().groups().state(model).is_none() {
            return Err(self.absent(model));
        }
        let files = crate::serving::model_files::fetch(self.core(), model).await.map_err(BackendError::Unavailable)?;
        crate::serving::model_files::chat_format(&files).map_err(|e| BackendError::Failed(e.to_string()))
    }
}

/// A value for each model, made once and kept. A caller that waits for one model's value delays no other model.
#[derive(Debug)]
struct PerModel<T>(Mutex<BTreeMap<ModelKey, Cell<T>>>);

/// After a drop, a name can come to mean another model, with another tokenizer.
type ModelKey = (ModelName, Option<starling_protocol::ModelId>);

type Cell<T> = Arc<OnceCell<Arc<T>>>;

impl<T> Default for PerModel<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> PerModel<T> {
    /// The model's value, made by `make` if there is none yet. Callers that come meanwhile wait for it; if `make`
    /// fails, the next caller tries again, and the model is not remembered.
    async fn get_or_make<E>(
        &self,
        model: &ModelKey,
        make: impl Future<Output = Result<Arc<T>, E>>,
    ) -> Result<Arc<T>, E> {
        let cells = || self.0.lock();
        let cell = cells().entry(model.clone()).or_default().clone();
        let made = cell.get_or_try_init(|| make).await.cloned();
        if made.is_err() {
            let mut cells = cells();
            // Two references, the map's and this call's, mean that no other caller waits for the value.
            if cells.get(model).is_some_and(|c| c.get().is_none() && Arc::ptr_eq(c, &cell) && Arc::strong_count(c) == 2)
            {
                cells.remove(model);
            }
        }
        made
    }
}

/// An answer, and the handle by which the gateway stops it.
struct CompletionStream {
    generation: Generation,
    stops: mpsc::Receiver<u32>,
    times: metrics::CompletionTimer,
}

impl CompletionStream {
    async fn next(&mut self) -> Option<Result<CompletionEvent, BackendError>> {
        loop {
            tokio::select! {
                biased;
                Some(keep) = self.stops.recv() => self.generation.stop(keep),
                event = self.generation.next() => {
                    if let Some(Ok(CompletionEvent::Tokens(tokens))) = &event {
                        self.times.tokens(tokens.len());
                    }
                    return event.map(|event| event.map_err(backend_error));
                }
            }
        }
    }
}

fn backend_error(e: GenerationError) -> BackendError {
    match e {
        GenerationError::NoModel(model) => BackendError::NoModel(model),
        GenerationError::Dropped(model) => BackendError::Dropped(model),
        GenerationError::Grammar(reason) => BackendError::Grammar(reason),
        GenerationError::Image(reason) => BackendError::Image(reason),
        GenerationError::Refused(_) => BackendError::Failed(e.to_string()),
        GenerationError::NoServer { .. } | GenerationError::Silent { .. } | GenerationError::Overdue { .. } => {
            BackendError::Unavailable(e.to_string())
        }
    }
}

#[async_trait]
impl Backend for NodeBackend {
    fn node(&self) -> NodeId {
        self.core().node()
    }

    fn now(&self) -> Timestamp {
        (self.core().clock())()
    }

    async fn claim(&self, filter: ClaimRequest) -> Result<Assignment, ClaimError> {
        let models: Vec<ModelName> = filter.model.into_iter().collect();
        if let Some(m) = models.first()
            && self.core().models().get(m).is_none()
        {
            return Err(self.arrivals.why_not_yet(m).map_or_else(|| ClaimError::NoModel(m.clone()), ClaimError::Wait));
        }
        let job = filter.job.map(|job| self.running_submission(job, models.first())).transpose()?;
        let claimed = match models.first().filter(|_| filter.brings_task) {
            Some(model) => self.client.claim_for_task(model).await,
            None if filter.brings_task => return Err(ClaimError::NeedsModel),
            None => self.client.claim_one(&models, job).await,
        };
        Ok(self.with_line(claimed, job).await?.swap_remove(0))
    }

    async fn claim_group(&self, job: JobId) -> Result<Vec<Assignment>, ClaimError> {
        let job = self.running_submission(job, None)?;
        self.with_line(self.client.claim_group(job).await, Some(job)).await
    }

    async fn group_size(&self, model: &ModelName) -> Result<usize, ClaimError> {
        // This status takes part in no agreement, so its version means nothing.
        let status = self.client.collection(model, PolicyVersion(0), Vec::new()).await;
        status.map(|status| status.group_size as usize).map_err(|e| ClaimError::Wait(e.to_string()))
    }

    async fn generate(&self, request: Generate) -> Result<GenerateStream, BackendError> {
        self.episodes.calls(request.episode, &request.model);
        let times = metrics::CompletionTimer::new(self.episodes.clone(), request.model.clone());
        let generation = self.client.generate(request).await.map_err(backend_error)?;
        let (stop, stops) = mpsc::channel(1);
        let answer = CompletionStream { generation, stops, times };
        let events = stream::unfold(answer, |mut a| async move { a.next().await.map(|e| (e, a)) });
        Ok(GenerateStream::new(events, move |keep| {
            let _ = stop.try_send(keep);
        }))
    }

    async fn score(&self, model: &ModelName, tokens: &[u32], top: u8) -> Result<Scores, BackendError> {
        self.client.score(model, tokens, top).await.map_err(backend_error)
    }

    async fn expand_image(&self, model: &ModelName, image: &Arc<Image>) -> Result<Arc<[u32]>, BackendError> {
        self.client.expand_image(model, image).await.map_err(backend_error)
    }

    async fn seal(&self, rollouts: Vec<Rollout>) -> Result<Vec<RolloutId>, SealError> {
        let ended: Vec<metrics::Ended> = rollouts.iter().map(Into::into).collect();
        let sealed = self.client.seal_together(rollouts).await;
        if sealed.is_ok() {
            ended.into_iter().for_each(|ended| self.episodes.acknowledged(ended));
        }
        sealed
    }

    async fn report_failure(&self, episode: EpisodeId, kind: AbortKind, cause: Cause) {
        if kind == AbortKind::Agent {
            self.episodes.fails(episode);
        }
        self.client.report_failure(episode, kind, cause).await;
    }

    async fn blame_volunteers(&self, episode: EpisodeId) -> bool {
        self.client.blame_volunteers(episode).await
    }

    async fn abort(&self, assignment: &Assignment, cause: String) {
        let is_leased = self.still_leased(assignment.episode);
        self.episodes.given_back(assignment.episode, &assignment.model, is_leased);
        self.client.abort(assignment, cause).await;
    }

    fn still_leased(&self, episode: EpisodeId) -> bool {
        self.client.lease(episode).is_some()
    }

    fn models(&self) -> Vec<ModelInfo> {
        let known = self.core().models().list();
        known.into_iter().map(|a| ModelInfo { name: a.model, version: a.version, created: Timestamp(0) }).collect()
    }

    fn absent(&self, model: &ModelName) -> BackendError {
        let not_yet = self.arrivals.why_not_yet(model);
        not_yet.map_or_else(|| BackendError::NoModel(model.clone()), BackendError::Unavailable)
    }

    async fn chat_format(&self, model: &ModelName) -> Result<Arc<ChatFormat>, BackendError> {
        // The check is not in `fetch_format`, where each caller would wait anew behind those before it.
        if self.core().models().servers_of(model).is_empty() {
            self.arrivals.wait_a_while(model).await.map_err(BackendError::Unavailable)?;
        }
        let key = (model.clone(), self.core().models().id_of(model));
        self.formats.get_or_make(&key, self.fetch_format(model)).await
    }

    fn has_service(&self, name: &str) -> bool {
        self.services.has(name)
    }

    async fn call_service(&self, name: &str, path: &str, body: String) -> Result<Response, BackendError> {
        self.services.call(name, path, body).await.map_err(BackendError::Unavailable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};

    #[tokio::test]
    async fn a_model_whose_format_is_slow_keeps_nobody_from_another() {
        let formats: PerModel<u32> = PerModel::default();
        let (slow, fast) = ((ModelName::new("slow").unwrap(), None), (ModelName::new("fast").unwrap(), None));
        let got = tokio::select! {
            biased;
            _ = formats.get_or_make(&slow, pending::<Result<Arc<u32>, String>>()) => panic!("it never comes"),
            got = formats.get_or_make(&fast, ready(Ok::<_, String>(Arc::new(7)))) => got,
        };
        assert_eq!(got, Ok(Arc::new(7)));
        assert_eq!(formats.get_or_make(&fast, ready(Err("made twice".to_owned()))).await, Ok(Arc::new(7)));
    }

    #[tokio::test]
    async fn what_could_not_be_made_is_tried_again_and_not_remembered() {
        let formats: PerModel<u32> = PerModel::default();
        let model = (ModelName::new("m").unwrap(), None);
        assert_eq!(formats.get_or_make(&model, ready(Err("no"))).await, Err("no"));
        assert!(formats.0.lock().is_empty());
        assert_eq!(formats.get_or_make(&model, ready(Ok::<_, &str>(Arc::new(1)))).await, Ok(Arc::new(1)));
    }
}
