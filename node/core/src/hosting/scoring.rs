//! Answers to [`ScoringCall`]s.

use super::generation::NO_VISION;
use super::{Hosting, until_paused};
use crate::pause::PAUSED;
use starling_compute::{EngineError, ScoreRequest, ScoreSink, TokenScores};
use starling_protocol::image::ImageId;
use starling_protocol::wire::{SCORED_TOP_MAX, Scores, ScoringCall, ScoringReply};
use starling_protocol::{ModelName, NodeId, PolicyVersion};
use tokio::sync::oneshot;

/// Hands a result to the task that awaits it, and knows when there is none.
struct Sink(oneshot::Sender<Result<TokenScores, EngineError>>);

impl ScoreSink for Sink {
    fn is_waiting(&self) -> bool {
        !self.0.is_closed()
    }
    fn finish(self: Box<Self>, r: Result<TokenScores, EngineError>) {
        let _gone = self.0.send(r);
    }
}

fn refused(retryable: bool, reason: impl ToString) -> ScoringReply {
    ScoringReply::Refused { retryable, reason: reason.to_string(), is_full: false }
}

impl Hosting {
    /// Serves a [`starling_protocol::wire::Service::Scoring`] call. Dropping the future ends the computing.
    pub(crate) async fn on_score(&self, caller: NodeId, call: ScoringCall, refusal: Option<&str>) -> ScoringReply {
        if let Some(why) = refusal {
            return refused(true, why);
        }
        let reply = async {
            match call {
                ScoringCall::Score { model, tokens, from, top } => {
                    self.score(&model, tokens, from as usize, top).await.map(ScoringReply::Scores)
                }
                ScoringCall::ExpandImage { model, image } => {
                    self.expand(caller, &model, image).await.map(ScoringReply::ImageTokens)
                }
            }
        };
        tokio::select! {
            biased;
            () = until_paused(self.paused.receiver()) => refused(true, PAUSED),
            reply = reply => reply.unwrap_or_else(|refused| refused),
        }
    }

    async fn expand(&self, caller: NodeId, model: &ModelName, image: ImageId) -> Result<Vec<u32>, ScoringReply> {
        let _place = if self.services.invited.has_for(model, caller) { None } else { self.places.take(caller).await };
        let image = self.services.rollouts.image(image, &[caller]).await.map_err(|e| refused(true, e))?;
        let is_served = self.get(model).is_some();
        self.note_request(model, is_served).await;
        let hosted = self.get(model).ok_or_else(|| refused(true, self.not_served(model)))?;
        let tokens = hosted.engine.vision().ok_or_else(|| refused(true, NO_VISION))?.expand(image);
        drop(hosted);
        tokens
            .await
            .unwrap_or(Err(EngineError::Stopped))
            .map_err(|e| refused(!matches!(e, EngineError::Image { .. }), e))
    }

    async fn score(&self, model: &ModelName, tokens: Vec<u32>, from: usize, top: u8) -> Result<Scores, ScoringReply> {
        // A call without tokens only asks for the model to be loaded.
        let is_served = !tokens.is_empty() && self.get(model).is_some();
        self.note_request(model, is_served).await;
        if tokens.is_empty() {
            return Err(refused(false, "field `tokens`: expected at least one, got none"));
        }
        if !(1..=SCORED_TOP_MAX).contains(&top) {
            return Err(refused(false, format!("field `top`: expected 1 to {SCORED_TOP_MAX}, got {top}")));
        }
        if from > tokens.len() {
            return Err(refused(false, format!("field `from`: expected at most {}, got {from}", tokens.len())));
        }
        let hosted = self.get(model).ok_or_else(|| refused(true, self.not_served(model)))?;
        let (done, scores) = oneshot::channel();
        hosted.engine.score(ScoreRequest { tokens, top }, Box::new(Sink(done))).map_err(|e| ScoringReply::Refused {
            retryable: e.is_retryable(),
            reason: e.to_string(),
            is_full: matches!(e, EngineError::Busy { .. }),
        })?;
        let scores = scores.await.map_err(|_dropped| refused(true, "the engine stopped"))?;
        // A failed engine must be gone before its successor starts.
        drop(hosted);
        if scores.is_err() {
            self.note_change(model).await;
        }
        let TokenScores { mut logprobs, mut top, next, policy_version } = scores.map_err(|e| refused(true, e))?;
        let per_token = top.len() / logprobs.len().max(1);
        let to = logprobs.len().min(from + Scores::places_max(u8::try_from(per_token).unwrap_or(u8::MAX)));
        top.truncate(to * per_token);
        top.drain(..from * per_token);
        logprobs.truncate(to);
        logprobs.drain(..from);
        Ok(Scores { version: PolicyVersion(policy_version), logprobs, top, next })
    }
}
