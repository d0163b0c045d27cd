//! The model that a request asks, and the ids of its prompt.

use crate::api::error::Overlong;
use crate::api::{ApiError, IgnoredFields, images};
use crate::call::{Caller, refuse_closed};
use crate::episode::{Episode, InFlight};
use crate::expansion::Expansions;
use crate::gateway::Inner;
use crate::learning::Application;
use crate::message_log::LoggedPrompt;
use crate::request::{Chat, Conversation, Prompt};
use crate::role_bindings::RoleTarget;
use crate::text::{ChatFormat, FormatError};
use axum::http::StatusCode;
use starling_protocol::assignment::Purpose;
use starling_protocol::episode::EpisodeEnd;
use starling_protocol::image::ImageSpan;
use starling_protocol::job::Sampling;
use starling_protocol::timeline::{CallPlan, CanonicalMessage};
use starling_protocol::wire::FRAME_LEN_BYTES_MAX;
use starling_protocol::{Hash, ModelName};
use std::sync::Arc;

pub(crate) const NO_IMAGES: &str =
    "the model takes no images; SmolVLM, Qwen3.5 and Gemma 4 do, if they are imported with their processors";
/// Root of the timelines of prompts that are no conversation.
const RAW_ROOT: &[u8] = b"starling: a prompt without a chat template";
/// `Generate::tokens_max` without a grammar and images: no longer prompt reaches a server, whatever the context is.
const PROMPT_LEN_MAX: usize = (FRAME_LEN_BYTES_MAX - (4 << 10)) / 5;

#[derive(Debug)]
pub(crate) struct Recording {
    pub(crate) in_flight: InFlight,
    pub(crate) agent: String,
    pub(crate) plan: CallPlan,
    pub(crate) new_prompt: Vec<u32>,
    /// `None` for a prompt that is no conversation.
    pub(crate) logged: Option<LoggedPrompt>,
    pub(crate) closed: tokio::sync::watch::Receiver<bool>,
}

pub(crate) struct Prepared {
    pub(crate) prompt: Vec<u32>,
    pub(crate) spans: Vec<ImageSpan>,
    pub(crate) recording: Option<Recording>,
}

/// The model that a request asks, with the job's defaults for sampling.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    caller: Caller,
    /// The episode that waits for a frozen model, whose calls it does not record.
    pub(crate) waiting: Option<Arc<Episode>>,
    pub(crate) model: ModelName,
    pub(crate) format: Arc<ChatFormat>,
    pub(crate) defaults: Sampling,
    pub(crate) greedy: bool,
    /// Whether prompts are only counted, and so may exceed the context.
    only_counts: bool,
}

impl Target {
    /// The model called `name`. In an episode it must be one of the episode's, by the name of the model or of its role.
    pub(crate) async fn find(inner: &Inner, caller: Caller, name: &str) -> Result<Self, ApiError> {
        if let Caller::Episode(e, agent) = caller {
            let a = &e.assignment;
            let greedy = matches!(a.purpose, Purpose::Eval { greedy: true, .. });
            let e = match e.target(name) {
                Some(RoleTarget::Learner(learner)) => {
                    e.state().last_activity = inner.backend.now();
                    Arc::clone(learner)
                }
                Some(RoleTarget::Frozen(model)) => {
                    e.state().last_activity = inner.backend.now();
                    let (model, format) = (model.clone(), inner.backend.chat_format(model).await?);
                    let (defaults, waiting) = (a.sampling, Some(Arc::clone(&e)));
                    return Ok(Self {
                        caller: Caller::Open,
                        waiting,
                        model,
                        format,
                        defaults,
                        greedy,
                        only_counts: false,
                    });
                }
                // Another route passes a service's requests on before they come here.
                Some(RoleTarget::Service { .. }) => {
                    return Err(ApiError::invalid("model", "a model of the mesh: a service takes no such request"));
                }
                None if e.is_own(name) || e.options.any_model => e,
                None => {
                    let models = e.models().join(", ");
                    let message = format!(
                        "`model`: this episode has {models}, got {name:?}; name it in the job's `roles`, or in Python call the agent within `episode.redirect()`"
                    );
                    let error = ApiError::field("model_not_found", "model", message);
                    return Err(ApiError { status: StatusCode::NOT_FOUND, ..error });
                }
            };
            let (model, format, defaults) = (e.assignment.model.clone(), Arc::clone(&e.format), e.assignment.sampling);
            let caller = Caller::Episode(e, agent);
            return Ok(Self { caller, waiting: None, model, format, defaults, greedy, only_counts: false });
        }
        let model = ModelName::new(name).map_err(|e| ApiError::invalid("model", e.expected))?;
        let format = inner.backend.chat_format(&model).await?;
        Ok(Self {
            caller,
            waiting: None,
            model,
            format,
            defaults: Sampling::default(),
            greedy: false,
            only_counts: false,
        })
    }

    fn tokens_max(&self) -> usize {
        if self.only_counts { self.format.text_tokens_max() } else { self.format.context_len().min(PROMPT_LEN_MAX) }
    }

    /// The error for a prompt that leaves no room for an answer. The caller's episode has reached a limit with it.
    pub(crate) fn refuse(&self, overlong: Overlong) -> ApiError {
        if let Some(episode) = self.episode().or(self.waiting.as_ref()) {
            episode.state().history.limit = Some(EpisodeEnd::Context);
        }
        ApiError::overlong(overlong)
    }

    fn failed(&self, error: FormatError) -> ApiError {
        match error {
            FormatError::TooLong { about, tokens_max } if !self.only_counts => {
                self.refuse(Overlong { prompt_len: about, is_estimate: true, context_len: tokens_max })
            }
            other => other.into(),
        }
    }

    fn episode(&self) -> Option<&Arc<Episode>> {
        if let Caller::Episode(episode, _) = &self.caller { Some(episode) } else { None }
    }

    pub(crate) fn application(&self) -> Option<&Application> {
        if let Caller::Application(application) = &self.caller { Some(application) } else { None }
    }

    /// Finds the tokens of a prompt's images, or takes the images out of it if the model cannot be given any.
    pub(crate) async fn images(
        &self,
        inner: &Inner,
        prompt: &mut Prompt<'_>,
        ignored_fields: &mut IgnoredFields,
    ) -> Result<Expansions, ApiError> {
        let Prompt::Chat(chat) = prompt else { return Ok(Expansions::default()) };
        let episode = self.episode();
        let refusal: fn(String) -> ApiError = match self.format.image_token() {
            None => |field| ApiError::unsupported(field, NO_IMAGES),
            Some(_) if episode.is_some_and(|it| it.assignment.has_teacher) => {
                |field| images::refusal(&field, "a job with a teacher takes no images")
            }
            Some(placeholder) => {
                let _waits = episode.or(self.waiting.as_ref()).cloned().map(InFlight::new);
                return Expansions::of(&*inner.backend, (&self.model, placeholder), chat, ignored_fields).await;
            }
        };
        chat.remove_images(refusal, ignored_fields).map(|()| Expansions::default())
    }

    /// The exact ids of a prompt, history as it was sampled.
    pub(crate) fn prepare(&self, inner: &Inner, prompt: Prompt<'_>, images: &Expansions) -> Result<Prepared, ApiError> {
        if let Prompt::Chat(chat) = &prompt {
            chat.check_len(&self.format, self.tokens_max()).map_err(|e| self.failed(e))?;
        }
        let Caller::Episode(episode, agent) = &self.caller else {
            let mut spans = Vec::new();
            return Ok(Prepared { prompt: images.apply(self.encode(prompt)?, 0, &mut spans)?, spans, recording: None });
        };
        let begin = |root, messages: &[CanonicalMessage<'_>]| {
            let mut state = episode.state();
            refuse_closed(episode, &state.stage)?;
            state.last_activity = inner.backend.now();
            images.keep_in(&mut state.images)?;
            Ok::<_, ApiError>(state.tree.begin_call(root, messages))
        };
        let logged = LoggedPrompt::of_prompt(&prompt);
        let (mut plan, new_prompt) = match prompt {
            Prompt::Chat(chat) => {
                let conversation = chat.conversation(&self.format);
                let mut plan = begin(conversation.context_hash, &conversation.canonical)?;
                if images.conflict_with(&plan) {
                    plan.discard_history("the model wrote the placeholder of an image");
                }
                let new_prompt = self.new_ids(&mut plan, &conversation)?;
                let new_prompt = images.apply(new_prompt, plan.history_tokens.len(), &mut plan.images)?;
                (plan, new_prompt)
            }
            raw => {
                let ids = self.encode(raw)?;
                let text: String = ids.iter().map(|id| format!("{id} ")).collect();
                let message = CanonicalMessage { role: "prompt".into(), text: text.into(), ..Default::default() };
                let mut plan = begin(Hash::of(RAW_ROOT), &[message])?;
                if plan.prompt_is_complete() {
                    (plan, Vec::new())
                } else {
                    plan.fork_cause = plan.fork_cause.map(|_| "another prompt".to_owned());
                    (plan, ids)
                }
            }
        };
        let mut prompt = std::mem::take(&mut plan.history_tokens);
        prompt.extend_from_slice(&new_prompt);
        let closed = episode.closed.subscribe();
        let in_flight = InFlight::new(Arc::clone(episode));
        Ok(Prepared {
            prompt,
            spans: plan.images.clone(),
            recording: Some(Recording { in_flight, agent: agent.clone(), plan, new_prompt, logged, closed }),
        })
    }

    /// The ids of the messages that the plan does not know yet.
    fn new_ids(&self, plan: &mut CallPlan, conversation: &Conversation<'_>) -> Result<Vec<u32>, ApiError> {
        if plan.prompt_is_complete() {
            return Ok(Vec::new());
        }
        let format = &self.format;
        let last = plan.history_tokens.last().copied();
        let suffix = match plan.known_messages {
            0 => None,
            known => {
                // History without thoughts cannot lack any.
                let thought = format.has_thoughts(&plan.history_tokens);
                let remembered = conversation.remembered(if thought { known } else { 0 });
                format.render_suffix(&remembered, &conversation.context, known, last)?
            }
        };
        if let Some(text) = suffix {
            return self.encode_text(&conversation.prompt(text));
        }
        plan.discard_history("template rewrites history");
        self.encode_all(conversation)
    }

    fn encode_all(&self, conversation: &Conversation<'_>) -> Result<Vec<u32>, ApiError> {
        let Conversation { messages, context, .. } = conversation;
        self.encode_text(&conversation.prompt(self.format.render_full(messages, context, true)?))
    }

    fn encode_text(&self, text: &str) -> Result<Vec<u32>, ApiError> {
        self.format.encode_within(text, self.tokens_max()).map_err(|e| self.failed(e))
    }

    /// The ids of a prompt that has no history.
    pub(crate) fn encode(&self, prompt: Prompt<'_>) -> Result<Vec<u32>, ApiError> {
        match prompt {
            Prompt::Chat(chat) => self.encode_all(&chat.conversation(&self.format)),
            Prompt::Text(text) => self.encode_text(&text),
            Prompt::Tokens(ids) if ids.len() > self.tokens_max() => {
                Err(self.refuse(Overlong { prompt_len: ids.len(), is_estimate: false, context_len: self.tokens_max() }))
            }
            Prompt::Tokens(ids) => {
                let unknown = ids.iter().enumerate().find(|(_, id)| !self.format.has_token(**id));
                match unknown {
                    None => Ok(ids),
                    Some((i, id)) => {
                        let expected = format!("ids of the model's vocabulary; {id} at place {i} is none");
                        Err(ApiError::invalid("prompt", &expected))
                    }
                }
            }
        }
    }

    /// Number of tokens that the engine would get for a conversation. Samples and records nothing.
    pub(crate) async fn count(
        &self,
        inner: &Inner,
        chat: Chat<'_>,
        ignored_fields: &mut IgnoredFields,
    ) -> Result<usize, ApiError> {
        let mut prompt = Prompt::Chat(chat);
        let images = self.images(inner, &mut prompt, ignored_fields).await?;
        Ok(Self { only_counts: true, ..self.clone() }.prepare(inner, prompt, &images)?.prompt.len())
    }
}
