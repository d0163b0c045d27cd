//! One request of an application, answered in several episodes: the answers are scored, the best one goes back, and all
//! of them are trained on.
//!
//! ```text
//! request ─▶ as many episodes as a group has ─▶ the same call in each ─▶ judge ─▶ the best answer ─▶ application
//!                                                                              └▶ an end for each, with its reward
//! ```
//!
//! The call goes to the routes of `/v1` unchanged, with each episode's key in turn, so it is parsed, refused, recorded
//! and answered as any other. If no job trains on it, or the next batches have no room, the model answers once, and a
//! header tells the application why.

mod judge;
mod verdict;

pub use judge::{Candidate, Judge, JudgeError, ModelJudge};
pub use verdict::{asked_again, number_in, winner_in};

use crate::api::{ApiError, anthropic};
use crate::backend::ClaimRequest;
use crate::call::Caller;
use crate::gateway::{EndError, EpisodeHandle, Gateway};
use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderName, HeaderValue, StatusCode, header, request, response};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use futures::future::join_all;
use serde_json::Value;
use starling_protocol::reward::Reward;
use starling_protocol::{EpisodeId, ModelName};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tower::ServiceExt;

/// Path under which the routes of `/v1` are repeated here.
const PREFIX: &str = "/one-to-many";
/// Header with the number of episodes that answered.
const EPISODES: HeaderName = HeaderName::from_static("starling-episodes");
/// Header with the reward of the returned answer.
const REWARD: HeaderName = HeaderName::from_static("starling-reward");
/// Pause before an end is tried again that too few nodes hold; with the number of attempts, as long as an agent would
/// try.
const END_AGAIN: Duration = Duration::from_secs(1);
const ENDS_MAX: u32 = 60;

/// The routes of this module; `calls` are the routes of `/v1` that ask a model.
pub(crate) fn router<S: Clone + Send + Sync + 'static>(gateway: Gateway, calls: Router) -> Router<S> {
    let one_to_many = OneToMany { gateway, calls };
    let mut router = Router::new();
    for path in ["/v1/chat/completions", "/v1/completions", "/v1/responses", "/v1/messages"] {
        router = router.route(&format!("{PREFIX}{path}"), post(ask));
    }
    router.with_state(one_to_many)
}

#[derive(Clone)]
struct OneToMany {
    gateway: Gateway,
    calls: Router,
}

/// An application's call.
struct Ask {
    parts: request::Parts,
    body: Value,
    streams: bool,
}

/// The whole answer of one episode.
struct Answered {
    parts: response::Parts,
    body: Bytes,
}

async fn ask(State(one_to_many): State<OneToMany>, request: Request) -> Response {
    let headers = request.headers().clone();
    let messages = request.uri().path().ends_with("/messages");
    match one_to_many.answer(request).await {
        Ok(response) => response,
        Err(e) if messages => anthropic::refuse(e, &headers),
        Err(e) => e.into_response(),
    }
}

impl OneToMany {
    async fn answer(self, request: Request) -> Result<Response, ApiError> {
        let (mut parts, body) = request.into_parts();
        let Some(judge) = self.gateway.0.judge.get().cloned() else {
            let message = "this node scores no completions: start it with --judge or --judge-model";
            return Err(ApiError::new(StatusCode::NOT_FOUND, "no_judge", message));
        };
        if let Caller::Episode(..) = self.gateway.caller(&parts.headers)? {
            let message = "an episode's key is for one episode; an application has a key of its own";
            return Err(ApiError::new(StatusCode::FORBIDDEN, "wrong_key", message));
        }
        let body = self.gateway.body(body).await?;
        let path = parts.uri.path().trim_start_matches(PREFIX).parse();
        parts.uri = path.map_err(|e| ApiError::new(StatusCode::BAD_REQUEST, "invalid_path", format!("{e}")))?;
        // The route refuses a body that is no object.
        let Ok(body @ Value::Object(_)) = serde_json::from_slice(&body) else {
            return Ok(self.forward(parts, body).await);
        };
        if body.get("n").is_some_and(|n| !n.is_null() && *n != 1) {
            return Err(ApiError::unsupported("n", "one completion is returned, the best of several"));
        }
        let streams = body["stream"] == true;
        let ask = Ask { parts, body, streams };
        let place = self.gateway.key_use(&ask.parts.headers).map(|key| key.call()).transpose()?;
        let group = match self.open(&ask, place).await {
            Ok(group) => group,
            Err(why) => {
                let body = ask.body.to_string();
                let mut response = self.forward(ask.parts, body.into()).await;
                let headers = response.headers_mut();
                headers.insert(EPISODES, HeaderValue::from_static("0"));
                let why: String = why.chars().filter(|c| c.is_ascii() && !c.is_control() && *c != '"').collect();
                if let Ok(warning) = format!("299 starling \"not trained on: {why}\"").parse() {
                    headers.insert(header::WARNING, warning);
                }
                return Ok(response);
            }
        };
        let heartbeat = self.gateway.0.config.heartbeat;
        let (streams, names_events) = (ask.streams, ask.parts.uri.path().ends_with("/messages"));
        let best = Box::pin(group.best(self.calls, ask, judge));
        if streams { Ok(patiently(best, heartbeat, names_events).await) } else { Ok(best.await.into_response()) }
    }

    async fn forward(&self, parts: request::Parts, body: Bytes) -> Response {
        call(&self.calls, Request::from_parts(parts, Body::from(body))).await
    }

    /// Opens an episode for each place of a group, all or none.
    async fn open(&self, ask: &Ask, place: Option<OwnedSemaphorePermit>) -> Result<Group, String> {
        let model: ModelName = ask.body["model"].as_str().unwrap_or_default().parse().map_err(|e| format!("{e}"))?;
        let size = self.gateway.0.backend.group_size(&model).await.map_err(|e| e.to_string())?;
        let (gateway, task) = (self.gateway.clone(), crate::api::new_id("ask-"));
        let mut group = Group { gateway, task, episodes: Vec::new(), _place: place };
        let filter = || ClaimRequest { model: Some(model.clone()), job: None, brings_task: true };
        let begun = (0..size).map(|_| self.gateway.begin(filter(), "one-to-many"));
        let mut refused = None;
        for begun in join_all(begun).await {
            match begun {
                Ok(episode) => group.episodes.push(episode),
                Err(e) => refused = Some(e.to_string()),
            }
        }
        refused.map_or(Ok(group), Err)
    }
}

impl Gateway {
    /// The model's last answer in an episode, with special tokens except the one that ended it.
    fn last_answer(&self, episode: EpisodeId) -> Option<String> {
        let episode = self.0.episodes().get(episode)?;
        let (timelines, turns) = episode.state().tree.timelines();
        let turn = turns.last()?;
        let from = turn.prompt_len as usize;
        let tokens = timelines.get(turn.timeline as usize)?.tokens.get(from..from + turn.completion_len as usize)?;
        let format = &episode.format;
        let shown = tokens.iter().filter(|id| format.stop_ids().binary_search(id).is_err());
        let bytes: Vec<u8> = shown.flat_map(|id| format.token_bytes(*id).into_owned()).collect();
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }
}

async fn call(calls: &Router, request: Request) -> Response {
    let answered: Result<Response, Infallible> = calls.clone().oneshot(request).await;
    answered.unwrap_or_else(|never| match never {})
}

/// Open episodes of one task. Dropping the group aborts those that have not ended.
struct Group {
    gateway: Gateway,
    task: String,
    episodes: Vec<EpisodeHandle>,
    /// Permit of the application's key for this call.
    _place: Option<OwnedSemaphorePermit>,
}

impl Drop for Group {
    fn drop(&mut self) {
        for episode in self.episodes.drain(..) {
            let gateway = self.gateway.clone();
            tokio::spawn(async move {
                // An episode that is over already stays as it is.
                let _ = gateway.abort(episode.assignment.episode, "its answer is of no use to anyone").await;
            });
        }
    }
}

impl Group {
    /// Answers in all episodes, and returns the best answer while their ends are still stored.
    async fn best(mut self, calls: Router, ask: Ask, judge: Arc<dyn Judge>) -> Answered {
        let asked = self.episodes.iter().zip(0_u64..).map(|(episode, i)| attempt(&calls, &ask, episode, i));
        let mut answers = join_all(asked).await;
        let scored = self.score(&ask.body, &answers, &*judge).await;
        let rewards = match scored {
            Ok(rewards) => rewards,
            Err(why) => {
                tracing::warn!(task = %self.task, %why, "completions are returned without a reward, and \
                    not trained on");
                // The first successful answer, or a refusal if there is none.
                let first = answers.iter().position(|a| a.parts.status.is_success()).unwrap_or(0);
                return answers.swap_remove(first);
            }
        };
        let best = (0..rewards.len()).max_by(|a, b| rewards[*a].total_cmp(&rewards[*b]).then(b.cmp(a))).unwrap_or(0);
        let mut answer = answers.swap_remove(best);
        let headers = &mut answer.parts.headers;
        headers.insert(EPISODES, rewards.len().into());
        // As the rollout has it.
        if let Ok(reward) = Reward::from(rewards[best]).to_string().parse() {
            headers.insert(REWARD, reward);
        }
        for (episode, reward) in std::mem::take(&mut self.episodes).into_iter().zip(rewards) {
            tokio::spawn(end(self.gateway.clone(), episode.assignment.episode, reward, self.task.clone()));
        }
        answer
    }

    /// A reward for each answer.
    async fn score(&self, request: &Value, answers: &[Answered], judge: &dyn Judge) -> Result<Vec<f64>, String> {
        if let Some(failed) = answers.iter().find(|a| !a.parts.status.is_success()) {
            return Err(format!("a call was answered by {}", failed.parts.status));
        }
        let one = async |episode: &EpisodeHandle| {
            let text = self.gateway.last_answer(episode.assignment.episode).ok_or("a call was not recorded")?;
            let answer = Candidate { request, text: &text, task: &self.task };
            let reward = judge.score(&self.gateway, &answer).await.map_err(|e| e.to_string())?;
            if reward.is_finite() { Ok(reward) } else { Err(format!("expected a finite reward, got {reward}")) }
        };
        join_all(self.episodes.iter().map(one)).await.into_iter().collect()
    }
}

/// Makes the call in the `i`-th episode. A seed of the caller's counts up from one episode to the next, as equal seeds
/// would give equal answers.
async fn attempt(calls: &Router, ask: &Ask, episode: &EpisodeHandle, i: u64) -> Answered {
    let mut body = ask.body.clone();
    if let Some(seed) = body["seed"].as_i64() {
        body["seed"] = seed.wrapping_add_unsigned(i).into();
    }
    let mut parts = ask.parts.clone();
    parts.headers.remove("x-api-key");
    parts.headers.remove(header::CONTENT_LENGTH);
    if let Ok(key) = format!("Bearer {}", episode.key.0).parse() {
        parts.headers.insert(header::AUTHORIZATION, key);
    }
    let (parts, body) = call(calls, Request::from_parts(parts, Body::from(body.to_string()))).await.into_parts();
    // The bodies of these routes do not fail; a stream that broke off would come here as an empty body.
    let body = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
    Answered { parts, body }
}

async fn end(gateway: Gateway, episode: EpisodeId, reward: f64, task: String) {
    for _ in 0..ENDS_MAX {
        match gateway.end_task(episode, reward.into(), BTreeMap::new(), Some(&task)).await {
            Ok(_) => return,
            Err(EndError::Seal(crate::SealError::Storage(why))) => {
                tracing::debug!(%episode, %why, "the end of a completion is tried again");
                tokio::time::sleep(END_AGAIN).await;
            }
            Err(why) => return tracing::warn!(%episode, %why, "a completion is not trained on"),
        }
    }
    tracing::warn!(%episode, "a completion is not trained on: too few nodes hold it");
}

impl IntoResponse for Answered {
    fn into_response(self) -> Response {
        Response::from_parts(self.parts, Body::from(self.body))
    }
}

/// The response for a caller that reads a stream. If the answer comes within the first silence, it has its own status;
/// later ones follow signs of life.
async fn patiently(
    mut best: Pin<Box<impl Future<Output = Answered> + Send + 'static>>,
    silence: Duration,
    names_events: bool,
) -> Response {
    if let Ok(answer) = tokio::time::timeout(silence, &mut best).await {
        return answer.into_response();
    }
    let events = futures::stream::unfold(Some(best), move |best| async move {
        let mut best = best?;
        match tokio::time::timeout(silence, &mut best).await {
            Err(_silent) => {
                Some((Ok::<_, Infallible>(Bytes::from_static(b": the answers are compared\n\n")), Some(best)))
            }
            Ok(answer) if answer.parts.status.is_success() => Some((Ok(answer.body), None)),
            // The status is sent already. OpenAI's clients raise on an event with `error`, Anthropic's on one of that
            // name.
            Ok(answer) => {
                let name: &[u8] = if names_events { b"event: error\n" } else { b"" };
                Some((Ok([name, b"data: ", &answer.body[..], b"\n\n"].concat().into()), None))
            }
        }
    });
    let head = [
        (header::CONTENT_TYPE, "text/event-stream"),
        (header::CACHE_CONTROL, "no-cache"),
        (HeaderName::from_static("x-accel-buffering"), "no"),
    ];
    (head, Body::from_stream(events)).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The status has been sent by then. Anthropic's clients look at an event's name, OpenAI's at its data.
    #[tokio::test(start_paused = true)]
    async fn a_late_refusal_is_one_for_every_client() {
        for (names_events, expected) in [(false, "data: {}\n\n"), (true, "event: error\ndata: {}\n\n")] {
            let refusal = (StatusCode::BAD_REQUEST, "").into_response().into_parts().0;
            let best = Box::pin(async {
                tokio::time::sleep(Duration::from_millis(15)).await;
                Answered { parts: refusal, body: Bytes::from_static(b"{}") }
            });
            let response = patiently(best, Duration::from_millis(10), names_events).await;
            assert_eq!(response.status(), StatusCode::OK);
            let text = axum::body::to_bytes(response.into_body(), 1000).await.unwrap();
            assert_eq!(text, expected);
        }
    }
}
