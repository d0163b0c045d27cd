//! The routes below [`PREFIX`], each with the types of its input, its response and its path parameter.

use crate::checkpoint::CheckpointFiles;
use crate::types::agents::{AgentsChange, AgentsQuery, AgentsReport};
use crate::types::dashboard::{LinkRequest, LinkResponse};
use crate::types::doctor::Diagnosis;
use crate::types::episode_export::{EpisodePage, EpisodePageRequest};
use crate::types::feedback::{FeedbackReport, ForgetRequest, RateRequest, Rated};
use crate::types::jobs::{
    JobChecked, JobDeleted, JobList, JobStopped, JobsQuery, ResumeRequest, StepList, StepsQuery, StoredChunk,
    Submission, SubmitReport,
};
use crate::types::members::{MemberList, MembersChanged, MembersQuery, MembersRequest, TicketQuery, TicketResponse};
use crate::types::models::{
    CheckpointQuery, ExportRequest, Exported, ModelChange, ModelChanged, ModelDetails, ModelList, ModelQuery, Reopened,
};
use crate::types::nodes::{ConnectRequest, Connection, NodeList, PauseRequest, PauseStatus};
use crate::types::preview::{Preview, PreviewRequest};
use crate::types::rollouts::{RolloutDetails, RolloutList, RolloutPrefix, RolloutsQuery};
use crate::types::status::Status;
use reqwest::Method;
use schemars::JsonSchema;
use serde::Serialize;
use starling_protocol::feedback::Forgotten;
use starling_protocol::manifest::Manifest;
use starling_protocol::node_status::DrainReport;
use starling_protocol::{JobId, ModelName};
use starling_storage::stat::StoreStat;
use std::borrow::Cow;
use std::fmt::Display;
use std::marker::PhantomData;

/// The path that all control routes begin with.
pub const PREFIX: &str = "/starling/v1";

/// A route with the input `I` and the response `O`. `P` is the parameter in its path, if it has one.
#[derive(Debug)]
pub struct Route<I, O, P = ()> {
    pub method: Method,
    /// The path below [`PREFIX`], in axum's syntax: `{name}` is one segment and `{*name}` is all the rest.
    pub path: Cow<'static, str>,
    types: PhantomData<fn(P, I) -> O>,
}

impl<I, O, P: Display> Route<I, O, P> {
    /// The route with its path parameter filled in.
    #[must_use]
    pub fn at(self, parameter: &P) -> Route<I, O> {
        let (before, rest) = self.path.split_once('{').unwrap_or((&self.path, ""));
        let after = rest.split_once('}').map_or("", |(_name, after)| after);
        Route { method: self.method.clone(), path: format!("{before}{parameter}{after}").into(), types: PhantomData }
    }
}

/// An input in the URL's query string.
#[derive(Debug)]
pub struct Query<T>(PhantomData<T>);

/// An input that is a JSON body.
#[derive(Debug)]
pub struct Body<T>(PhantomData<T>);

/// An input that is a tar archive, gzipped or not, with `agent.toml` in it.
#[derive(Debug)]
pub struct Archive;

/// An input that is a chunk of a task set.
#[derive(Debug)]
pub struct Chunk;

/// The way in which a route takes its input: `()` for none, [`Query`], [`Body`], [`Archive`] or [`Chunk`].
pub trait Input {
    /// The value that the caller passes and the handler receives.
    type Value;

    /// Adds `value` to a request.
    ///
    /// # Errors
    /// When the value cannot be encoded.
    fn encode(value: &Self::Value, request: &mut reqwest::Request) -> anyhow::Result<()>;
}

impl Input for () {
    type Value = ();

    fn encode((): &(), _: &mut reqwest::Request) -> anyhow::Result<()> {
        Ok(())
    }
}

impl<T: Serialize> Input for Query<T> {
    type Value = T;

    fn encode(value: &T, request: &mut reqwest::Request) -> anyhow::Result<()> {
        request.url_mut().set_query(Some(&serde_urlencoded::to_string(value)?));
        Ok(())
    }
}

impl<T: Serialize> Input for Body<T> {
    type Value = T;

    fn encode(value: &T, request: &mut reqwest::Request) -> anyhow::Result<()> {
        request.headers_mut().insert(reqwest::header::CONTENT_TYPE, "application/json".try_into()?);
        *request.body_mut() = Some(serde_json::to_vec(value)?.into());
        Ok(())
    }
}

impl Input for Archive {
    type Value = bytes::Bytes;

    fn encode(value: &bytes::Bytes, request: &mut reqwest::Request) -> anyhow::Result<()> {
        *request.body_mut() = Some(value.clone().into());
        Ok(())
    }
}

impl Input for Chunk {
    type Value = bytes::Bytes;

    fn encode(value: &bytes::Bytes, request: &mut reqwest::Request) -> anyhow::Result<()> {
        Archive::encode(value, request)
    }
}

/// Visits every route: see [`each`].
pub(crate) trait Visitor {
    fn visit<I: crate::openapi::DescribedInput, O: JsonSchema, P: JsonSchema>(
        &mut self,
        route: Route<I, O, P>,
        summary: &str,
    );
}

macro_rules! routes {
    ($(#[doc = $summary:literal] $name:ident: $method:ident $path:literal, $types:ty;)*) => {
        $(
            #[doc = $summary]
            pub const $name: $types = Route { method: Method::$method, path: Cow::Borrowed($path), types: PhantomData };
        )*

        pub(crate) fn each(visitor: &mut impl Visitor) {
            $(visitor.visit($name, $summary.trim());)*
        }
    };
}

routes! {
    /// The node's state, its current work and its waits.
    STATUS: GET "/status", Route<(), Status>;
    /// The nodes of the mesh.
    NODES: GET "/nodes", Route<(), NodeList>;
    /// The faults that the node finds in itself and its machine.
    DOCTOR: GET "/doctor", Route<(), Diagnosis>;
    /// Creates a ticket, with an invitation if this node is authorized to invite.
    TICKET: GET "/ticket", Route<Query<TicketQuery>, TicketResponse>;
    /// The owners, invited nodes and banned nodes of each model.
    MEMBERS: GET "/members", Route<Query<MembersQuery>, MemberList>;
    /// Invites a node, bans a node, revokes an invitation or names an owner.
    CHANGE_MEMBERS: POST "/members", Route<Body<MembersRequest>, MembersChanged>;
    /// The jobs of all models that the node knows.
    JOBS: GET "/jobs", Route<Query<JobsQuery>, JobList>;
    /// Submits a job.
    SUBMIT_JOB: POST "/jobs", Route<Body<Submission>, SubmitReport>;
    /// Checks a job by its models' configurations and tokenizers, before their weights are downloaded.
    CHECK_JOB: POST "/jobs/check", Route<Body<Submission>, JobChecked>;
    /// Tokenizes a job's rows without submitting it. No weights are read.
    PREVIEW_JOB: POST "/jobs/preview", Route<Body<PreviewRequest>, Preview>;
    /// Stores a chunk of a task set, so that a job can name the set without bringing it.
    STORE_TASK_CHUNK: POST "/tasks/chunks", Route<Chunk, StoredChunk>;
    /// Resumes a job, with its settings and its optimizer state.
    RESUME_JOB: POST "/jobs/{job}/resume", Route<Body<ResumeRequest>, SubmitReport, JobId>;
    /// Deletes a job that is over, with its weights, task sets, episodes and evaluations.
    DELETE_JOB: POST "/jobs/{job}/delete", Route<(), JobDeleted, JobId>;
    /// Stops a job.
    STOP_JOB: POST "/jobs/{job}/stop", Route<(), JobStopped, JobId>;
    /// The models of the mesh and their servers.
    MODELS: GET "/models", Route<(), ModelList>;
    /// A model's Raft group, version and jobs.
    MODEL: GET "/models/{*model}", Route<Query<ModelQuery>, ModelDetails, ModelName>;
    /// Moves, copies or drops a model, or pins, serves, promotes or rolls back a version. For a version, a job may stand in the model's place.
    CHANGE_MODEL: POST "/models/{*model}", Route<Body<ModelChange>, ModelChanged, ModelName>;
    /// The committed training steps of a model.
    STEPS: GET "/steps/{*model}", Route<Query<StepsQuery>, StepList, ModelName>;
    /// Exports a checkpoint to a directory on the node's machine.
    EXPORT: POST "/checkpoints/{*model}", Route<Body<ExportRequest>, Exported, ModelName>;
    /// Downloads a checkpoint as a tar archive.
    CHECKPOINT: GET "/checkpoints/{*model}", Route<Query<CheckpointQuery>, CheckpointFiles, ModelName>;
    /// Opens a new generation of a model that has lost its quorum permanently.
    REOPEN: POST "/reopen/{*model}", Route<(), Reopened, ModelName>;
    /// The served models with their versions, and the calls and ratings of all gateways.
    FEEDBACK: GET "/feedback", Route<(), FeedbackReport>;
    /// Rates recorded calls of any application.
    RATE: POST "/feedback/rate", Route<Body<RateRequest>, Rated>;
    /// Deletes an end user's recorded calls on all gateways.
    FORGET: POST "/feedback/forget", Route<Body<ForgetRequest>, Forgotten>;
    /// The agents that are deployed to a model's clients, with their results.
    AGENTS: GET "/agents", Route<Query<AgentsQuery>, AgentsReport>;
    /// Deploys, rolls back, pins or unpins an agent, signed by this node.
    CHANGE_AGENTS: POST "/agents", Route<Body<AgentsChange>, AgentsReport>;
    /// Stores an agent's archive, so that it can be deployed.
    STORE_BUNDLE: POST "/bundles", Route<Archive, Manifest>;
    /// The contents of the node's store, counted.
    STORE: GET "/store", Route<(), StoreStat>;
    /// Makes the node dial a member, now and after every restart.
    CONNECT: POST "/connect", Route<Body<ConnectRequest>, Connection>;
    /// The progress of the node's drain.
    DRAIN_STATUS: GET "/drain", Route<(), DrainReport>;
    /// Starts handing the node's replicas to other nodes.
    DRAIN: POST "/drain", Route<(), DrainReport>;
    /// Whether the node is paused, and the work that has not stopped yet.
    PAUSE_STATUS: GET "/pause", Route<(), PauseStatus>;
    /// Stops the mesh's computation on this machine.
    PAUSE: POST "/pause", Route<Body<PauseRequest>, PauseStatus>;
    /// Ends a pause.
    RESUME: POST "/resume", Route<(), PauseStatus>;
    /// The rollouts of a job in the node's store.
    ROLLOUTS: GET "/rollouts", Route<Query<RolloutsQuery>, RolloutList>;
    /// The next episodes of a job, from all nodes that store them.
    EXPORT_EPISODES: POST "/jobs/episodes", Route<Body<EpisodePageRequest>, EpisodePage>;
    /// One rollout with its messages.
    ROLLOUT: GET "/rollouts/{id}", Route<(), RolloutDetails, RolloutPrefix>;
    /// Creates a link to the dashboard, or revokes all links.
    DASHBOARD: POST "/dashboard", Route<Body<LinkRequest>, LinkResponse>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parameter_takes_its_place_in_the_path() {
        assert_eq!(STEPS.at(&"org/name".parse().unwrap()).path, "/steps/org/name");
        assert_eq!(STOP_JOB.at(&JobId([0xab; 16])).path, format!("/jobs/{}/stop", "ab".repeat(16)));
    }
}
