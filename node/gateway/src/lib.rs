//! The text side of an episode: an HTTP service that speaks OpenAI's and Anthropic's APIs to agents and token ids to
//! the mesh.
//!
//! ```text
//! agent ── POST /v1/episodes ─────────▶ claim a lease, open a timeline tree, hand out a key
//! agent ── POST /v1/chat/completions ─▶ request ▶ plan (known prefix) ▶ prompt ids ▶ Backend::generate
//!          or /responses, /messages, …
//!       ◀── text, tool calls ────────── tokens ▶ detokenise ▶ stop strings ▶ tool parser; turn ▶ tree
//! agent ── POST /v1/episodes/…/end ───▶ tree ▶ Rollout ▶ Backend::seal ▶ RolloutId
//! ```
//!
//! The service sees its node as the trait [`Backend`]. The node merges [`Gateway::router`] with its other routes; the
//! agent runner uses [`Gateway::begin_with`], [`Gateway::end`] and [`Gateway::abort`] in process. Routes, fields and
//! errors: `docs/reference/http.md`.
#![forbid(unsafe_code)]

mod answer;
mod api;
mod ask;
mod backend;
mod call;
mod call_history;
mod ending;
mod episode;
mod expansion;
pub mod export;
mod gateway;
mod http;
mod learning;
mod message_log;
mod modelfile;
pub mod null;
mod one_to_many;
mod request;
mod role_bindings;
mod room;
mod settings;
pub mod supervised;
mod target;
pub mod text;

pub use api::agentjet;
pub use ask::AskError;
pub use backend::{
    Backend, BackendError, ClaimError, ClaimRequest, CompletionEvent, GenerateStream, ModelInfo, SealError,
};
pub use gateway::{AbortError, BeginError, EndError, EpisodeHandle, EpisodeInfo, Gateway, GatewayConfig};
pub use http::{ApiKey, KeyLimits, permissions, with_request_ids};
pub use learning::{MakeRecording, OpenRecording, Recorder};
pub use modelfile::modelfile;
pub use one_to_many::{Candidate, Judge, JudgeError, ModelJudge, asked_again, number_in, winner_in};
