//! Calls under `/learn`, which are answered like any other outside an episode, and recorded so that they can be rated.

use crate::answer::CompletionReader;
use crate::api::{ApiError, IgnoredFields};
use crate::gateway::Inner;
use crate::message_log::{LoggedPrompt, MessageLog};
use async_trait::async_trait;
use starling_protocol::feedback::{
    CallState, CallTokens, FeedbackSpec, Forgotten, Rater, Rating, RatingError, Recording, RecordingId,
};
use starling_protocol::timeline::{CanonicalMessage, TimelineTree, TurnInfo};
use starling_protocol::wire::Generate;
use starling_protocol::{Hash, ModelName, Timestamp};

/// Makes a recording. It compresses the conversation, for which no answer should wait.
pub type MakeRecording = Box<dyn FnOnce() -> Recording + Send>;

/// A call that will be recorded once it is answered. Dropping it records nothing.
pub struct OpenRecording {
    pub id: RecordingId,
    pub settings: FeedbackSpec,
    /// Returns at once.
    pub store: Box<dyn FnOnce(MakeRecording) + Send + Sync>,
}

impl std::fmt::Debug for OpenRecording {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OpenRecording").field("id", &self.id).finish_non_exhaustive()
    }
}

/// The node's recordings of applications' calls.
#[async_trait]
pub trait Recorder: Send + Sync + 'static {
    /// Gives an id to a call that is about to be answered. It must not wait for anything.
    ///
    /// # Errors
    /// Why the call is not recorded, in words.
    fn begin(&self, application: &str, model: &ModelName) -> Result<OpenRecording, String>;

    /// Rates calls of any gateway, durably.
    async fn rate(&self, rater: Rater, ids: Vec<RecordingId>, rating: Rating) -> Result<(), RatingError>;

    /// What has become of a call, and its reward.
    async fn state(&self, rater: Rater, id: RecordingId) -> Result<(CallState, Option<f32>), RatingError>;

    /// Deletes a user's calls on all gateways but those whose ids begin with one of `skipped`.
    async fn forget(&self, rater: Rater, user: String, skipped: Vec<String>) -> Result<Forgotten, RatingError>;
}

impl Inner {
    pub(crate) fn recorder(&self) -> Result<&dyn Recorder, ApiError> {
        let missing = || RatingError::Unavailable("this node records no calls".into());
        Ok(&**self.recorder.get().ok_or_else(missing)?)
    }
}

/// The sender of a request under `/learn`.
#[derive(Clone, Debug)]
pub(crate) struct Application {
    pub(crate) name: String,
    /// The hashes of the ids by which the request names its end user.
    pub(crate) users: Vec<Hash>,
}

/// An application's call that is being answered.
pub(crate) struct LearnedCall {
    application: Application,
    recording: OpenRecording,
    /// `None` for a prompt that is no conversation.
    logged: Option<LoggedPrompt>,
    started: Timestamp,
}

/// Whether a call is recorded for a rating.
pub(crate) enum Learning {
    /// It has not asked for that, or is stored already.
    No,
    Recorded(Box<LearnedCall>),
    Refused(String),
}

impl Learning {
    /// Gives `request`, which asks for so many `choices`, the episode for which its servers sign.
    pub(crate) fn begin(
        inner: &Inner,
        application: &Application,
        (request, choices): (&mut Generate, u32),
        logged: Option<LoggedPrompt>,
    ) -> Self {
        let opened = match inner.recorder() {
            _ if choices != 1 => Err("a rating is for one completion, so `n` must be 1".into()),
            _ if !request.images.is_empty() => Err("it has images".into()),
            Ok(recorder) => recorder.begin(&application.name, &request.model),
            Err(error) => Err(error.message),
        };
        opened.map_or_else(Self::Refused, |recording| {
            request.episode = recording.id.episode;
            let (application, started) = (application.clone(), inner.backend.now());
            Self::Recorded(Box::new(LearnedCall { application, recording, logged, started }))
        })
    }

    /// The id of a recorded call. The reason why one is not recorded becomes a warning.
    pub(crate) fn id(&self, temperature: f32, warnings: &mut IgnoredFields) -> Option<RecordingId> {
        match self {
            Self::No => None,
            Self::Refused(why) => {
                warnings.note("this call is not recorded", why);
                None
            }
            Self::Recorded(call) => {
                if temperature == 0.0 {
                    warnings.note("temperature", "at 0 the model tries nothing new, so it learns little from ratings");
                }
                Some(call.recording.id)
            }
        }
    }

    /// Stores the call with its complete `answer`.
    pub(crate) fn finish(
        &mut self,
        request: &Generate,
        answer: &mut CompletionReader,
        info: TurnInfo,
        ended: Timestamp,
    ) {
        let Self::Recorded(call) = std::mem::replace(self, Self::No) else { return };
        let LearnedCall { application: Application { name, users }, recording, logged, started } = *call;
        let OpenRecording { id, settings, store } = recording;
        let (prompt, message, version) = (request.prompt.clone(), answer.logged(), answer.version.unwrap_or_default());
        let mut sampled = std::mem::take(&mut answer.sampled);
        sampled.grammar = request.stored_grammar();
        store(Box::new(move || {
            // No later call continues this one, so the tree needs no messages by which to recognize it.
            let (mut tree, mut log, nothing) =
                (TimelineTree::default(), MessageLog::default(), CanonicalMessage::default());
            let plan = tree.begin_call(Hash::default(), &[]);
            tree.end_call(&plan, &prompt, sampled, &nothing, info);
            let logged = logged.and_then(|logged| log.add_prompt(logged));
            log.add_turn(logged.map(|logged| (logged, message)));
            let ((timelines, turns), grammars) = (tree.timelines(), tree.grammars().to_vec());
            let tokens = CallTokens { timelines, turns, grammars, message_log: log.compressed(), started, ended };
            Recording { id, application: name, users, settings, version, tokens }
        }));
    }
}
