//! Prompts that are shown before their answers, with the logprobs of their own tokens if the caller wants them:
//! evaluations score given texts in this way. Scoring samples nothing and is recorded nowhere.

use super::logprobs::Logprobs;
use super::request::Options;
use super::response::{Choice, Completion, Usage, finish_reason};
use crate::api::sse::data;
use crate::api::{ApiError, new_id};
use crate::backend::BackendError;
use crate::call::Caller;
use crate::gateway::Gateway;
use crate::request::Prompt;
use crate::settings::Settings;
use crate::target::Target;
use crate::text::{ChatFormat, Detokenizer};
use axum::Json;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use starling_protocol::penalties::Penalties;
use starling_protocol::rollout::FinishReason;
use starling_protocol::wire::Scores;
use std::sync::Arc;

/// Most tokens whose logprobs one response may hold: about 100 bytes each.
const SCORED_MAX: usize = 1 << 18;

/// A prompt in the form in which its answers show it.
#[derive(Debug, Clone)]
pub(super) struct Echo {
    pub(super) text: String,
    /// Logprobs of its tokens, with the length of the text in characters.
    pub(super) logprobs: Option<(Logprobs, usize)>,
}

/// The prompts of a request as the model gets them.
pub(super) struct Prompts {
    pub(super) ids: Vec<Vec<u32>>,
    /// For a prompt that came as text: the text, and the number of tokens that were put before it.
    texts: Vec<Option<(String, usize)>>,
    scores: Vec<Scores>,
}

impl Prompts {
    /// Encodes the prompts. Ids stay as they are. A text gets the tokens that the model's texts begin with, unless
    /// `begins` is false.
    pub(super) fn new(target: &Target, prompts: Vec<Prompt<'_>>, begins: bool) -> Result<Self, ApiError> {
        let (mut ids, mut texts) = (Vec::new(), Vec::new());
        for prompt in prompts {
            let text = if let Prompt::Text(text) = &prompt { Some(text.to_string()) } else { None };
            let own = target.encode(prompt)?;
            let mut all = if begins && text.is_some() { target.format.beginning_of(&own)? } else { Vec::new() };
            texts.push(text.map(|text| (text, all.len())));
            all.extend(own);
            ids.push(all);
        }
        Ok(Self { ids, texts, scores: Vec::new() })
    }

    /// Computes the logprobs of the prompts' tokens, if each prompt fits into the context with `answer_len` tokens
    /// more. If one does not, its answer fails and has the reason.
    async fn score(&mut self, gateway: &Gateway, target: &Target, top: u8, answer_len: usize) -> Result<(), ApiError> {
        let context = target.format.context_len();
        if self.ids.iter().any(|ids| ids.is_empty() || ids.len() + answer_len > context) {
            return Ok(());
        }
        let tokens: usize = self.ids.iter().map(Vec::len).sum();
        if tokens > SCORED_MAX {
            let expected =
                format!("at most {SCORED_MAX} tokens together where their logprobs are asked for, not {tokens}");
            return Err(ApiError::invalid("prompt", &expected));
        }
        let backend = &gateway.0.backend;
        let scores = self.ids.iter().map(|ids| backend.score(&target.model, ids, top.max(1)));
        self.scores = futures::future::try_join_all(scores).await.map_err(|e| match e {
            // No server of the mesh can score, so another attempt does not help.
            BackendError::Failed(why) => ApiError::field("unsupported_parameter", "logprobs", why),
            e => e.into(),
        })?;
        Ok(())
    }

    fn show(&self, format: &ChatFormat, options: &Options) -> Vec<Echo> {
        let one = |(i, ids): (usize, &Vec<u32>)| {
            // Tokens that the caller did not write are not shown: places refer to its text, and to its own count of
            // tokens.
            let (text, from) = self.texts[i].clone().unwrap_or_else(|| (format.decode_all(ids), 0));
            let logprobs = self.scores.get(i).zip(options.logprobs).map(|(scores, n)| {
                let (mut logprobs, mut offset) = (Logprobs::new(n), 0);
                logprobs.add_prompt(format, ids, scores, from, &mut offset);
                (logprobs, offset)
            });
            Echo { text, logprobs }
        };
        self.ids.iter().enumerate().map(one).collect()
    }
}

/// Prepares the shown prompts. Returns the whole response if no token has to be sampled for it: with `max_tokens` 0,
/// and for one greedy token outside an episode, which the scores already contain.
pub(super) async fn echo(
    gateway: &Gateway,
    caller: &Caller,
    target: &Target,
    settings: &Settings,
    options: &mut Options,
    prompts: &mut Prompts,
) -> Result<Option<Response>, ApiError> {
    let nothing = settings.max_tokens == Some(0);
    if let Some(top) = options.logprobs {
        prompts.score(gateway, target, top, usize::from(!nothing)).await?;
    }
    let echo = prompts.show(&target.format, options);
    let is_scored = !prompts.scores.is_empty();
    if nothing {
        let context = target.format.context_len();
        if let Some(len) = prompts.ids.iter().map(Vec::len).find(|len| !(1..=context).contains(len)) {
            let message = if len == 0 {
                "the prompt has no tokens".to_owned()
            } else {
                format!(
                    "This model's maximum context length is {context} tokens. However, your prompt has {len} tokens."
                )
            };
            return Err(ApiError::field("context_length_exceeded", "prompt", message));
        }
    } else if !(is_scored && !options.stream && matches!(caller, Caller::Open) && is_one_greedy_token(settings)) {
        options.echo = Some(echo);
        return Ok(None);
    }
    let mut choices = Vec::new();
    for (i, echo) in echo.into_iter().enumerate() {
        let mut choice = Choice {
            index: 0,
            text: echo.text,
            logprobs: echo.logprobs.as_ref().map(|(logprobs, _)| logprobs.clone()),
            finish_reason: Some(finish_reason(FinishReason::Length)),
            token_ids: settings.token_ids.then(Vec::new),
        };
        if !nothing && let Some(&(id, logprob)) = prompts.scores[i].next.first() {
            choice.token_ids.iter_mut().for_each(|ids| ids.push(id));
            if let (Some(logprobs), Some((_, mut offset))) = (&mut choice.logprobs, echo.logprobs) {
                logprobs.add_scored(&target.format, id, Some(logprob), &prompts.scores[i].next, &mut offset);
            }
            if target.format.stop_ids().binary_search(&id).is_ok() {
                choice.finish_reason = Some(finish_reason(FinishReason::Stop));
            } else if target.format.special(id).is_none() {
                let mut text = Detokenizer::new(Arc::clone(&target.format));
                text.push(id, &mut choice.text);
                text.flush(&mut choice.text);
            }
        }
        for _ in 0..settings.choices {
            choices.push(Choice { index: choices.len(), ..choice.clone() });
        }
    }
    let prompt_tokens = prompts.ids.iter().map(Vec::len).sum();
    let completion_tokens = if nothing { 0 } else { choices.len() };
    let version = prompts.scores.iter().map(|s| s.version).max();
    let id = new_id("cmpl-");
    let completion = Completion {
        id: &id,
        object: "text_completion",
        created: gateway.0.backend.now().0 / 1000,
        model: target.model.as_str(),
        system_fingerprint: version.map(|v| format!("starling-v{v}")),
        choices,
        usage: Some(Some(Usage::new(prompt_tokens, completion_tokens))),
    };
    Ok(Some(if options.stream { streamed(completion, options) } else { Json(completion).into_response() }))
}

/// Whether the answer is the likeliest token and nothing else.
fn is_one_greedy_token(settings: &Settings) -> bool {
    settings.temperature == Some(0.0)
        && settings.max_tokens == Some(1)
        && settings.choices == 1
        && settings.stops.is_empty()
        && settings.logit_bias.is_empty()
        && settings.penalties == Penalties::default()
}

/// The events of a response that is complete already, for callers that want a stream.
fn streamed(mut completion: Completion<'_>, options: &Options) -> Response {
    let mut out = Vec::new();
    let usage = completion.usage.take().filter(|_| options.include_usage);
    for choice in std::mem::take(&mut completion.choices) {
        completion.choices = vec![choice];
        completion.usage = usage.is_some().then_some(None);
        data(&mut out, &completion);
    }
    if usage.is_some() {
        (completion.choices, completion.usage) = (Vec::new(), usage);
        data(&mut out, &completion);
    }
    out.extend_from_slice(b"data: [DONE]\n\n");
    ([(header::CONTENT_TYPE, "text/event-stream")], out).into_response()
}
