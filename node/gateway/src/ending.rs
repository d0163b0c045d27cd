//! Ends of episodes: their rollouts are sealed and held, or the episodes are given up. An episode of several models
//! ends as a whole.

use crate::api::openai_responses::ResponseStore;
use crate::backend::SealError;
use crate::episode::{Episode, Stage};
use crate::gateway::{AbortError, EndError, Gateway};
use crate::http::Replies;
use crate::message_log::MessageLog;
use starling_protocol::assignment::Purpose;
use starling_protocol::cause::{AbortKind, Cause};
use starling_protocol::collection::CALLERS_SET;
use starling_protocol::episode::{EpisodeEnd, EpisodeOutcome};
use starling_protocol::ids::{NAME_LEN_BYTES_MAX, TaskRef};
use starling_protocol::reward::Reward;
use starling_protocol::rollout::{CAUSE_LEN_BYTES_MAX, Rollout};
use starling_protocol::timeline::TimelineTree;
use starling_protocol::{EpisodeId, RolloutId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The metric for an episode's tool calls that could not be parsed.
const UNPARSED_METRIC: &str = "tools/unparsed";

/// An episode with its role in the whole one; `None` for the whole one itself.
type Member<'a> = (Option<&'a str>, &'a Arc<Episode>);

impl Gateway {
    /// Ends an episode: its rollout is sealed and held durably when this returns. A second end gets the first one's
    /// rollout, whatever its reward. Once begun it completes even if the returned future is dropped.
    ///
    /// # Errors
    /// [`EndError`]; the episode stays open for a correct end, unless it was aborted or its lease was lost.
    pub async fn end(
        &self,
        episode: EpisodeId,
        outcome: impl Into<EpisodeOutcome>,
        metrics: BTreeMap<String, f64>,
    ) -> Result<RolloutId, EndError> {
        self.end_task(episode, outcome.into(), metrics, None).await
    }

    pub(crate) async fn end_task(
        &self,
        id: EpisodeId,
        outcome: EpisodeOutcome,
        metrics: BTreeMap<String, f64>,
        task_id: Option<&str>,
    ) -> Result<RolloutId, EndError> {
        let episode = self.whole(id).ok_or(EndError::Unknown(id))?;
        let task_id = episode.task_run(task_id)?;
        if let Some((field, got)) = outcome.reward.not_finite() {
            return Err(EndError::NotFinite { field, got: got.into() });
        }
        let metrics = metrics
            .into_iter()
            .map(|(name, v)| finite(v, || format!("metrics.{name}")).map(|v| (name, v)))
            .collect::<Result<BTreeMap<_, _>, _>>()?;
        let turn = Arc::clone(&episode.ending).lock_owned().await;
        let gateway = self.clone();
        let sealing = tokio::spawn(async move {
            let result = gateway.seal(&episode, task_id, outcome, metrics).await;
            drop(turn);
            result
        });
        match sealing.await {
            Ok(result) => result,
            Err(e) => Err(SealError::Storage(format!("sealing failed: {e}")).into()),
        }
    }

    /// The episode with this id, or the whole one that it takes part in.
    fn whole(&self, id: EpisodeId) -> Option<Arc<Episode>> {
        let episodes = self.0.episodes();
        let episode = episodes.get(id)?;
        episode.part_of.map_or(Some(episode), |id| episodes.get(id))
    }

    async fn seal(
        &self,
        episode: &Arc<Episode>,
        task_id: String,
        EpisodeOutcome { reward, unscored, masked, end, mut cause, metric_weights }: EpisodeOutcome,
        metrics: BTreeMap<String, f32>,
    ) -> Result<RolloutId, EndError> {
        let backend = &self.0.backend;
        let id = episode.id();
        match &episode.state().stage {
            Stage::Open | Stage::Ending => {}
            Stage::Ended(rollout) => return Ok(*rollout),
            Stage::Aborted(cause) => return Err(EndError::Aborted { episode: id, cause: cause.clone() }),
        }
        let learners = episode.roles.learners().map(|(role, learner)| (Some(role), learner));
        let members: Vec<Member<'_>> = std::iter::once((None, episode)).chain(learners).collect();
        // I9: the lease may have run out while the agent worked, and another client has the episode now.
        if !self.has_all_leases(episode) {
            self.give_up(episode, "the lease was lost").await;
            return Err(EndError::LeaseLost(id));
        }
        let (played, mut rollouts) = self.records(&members, &reward)?;
        let end = match episode.reached_limit() {
            Some(EpisodeEnd::PromptTooLong) => Some(EpisodeEnd::PromptTooLong),
            // An agent sees that its completion was cut off, but not that the context did it.
            Some(EpisodeEnd::Context) if end == Some(EpisodeEnd::MaxTokens) => Some(EpisodeEnd::Context),
            limit => end.or(limit).filter(|end| *end != EpisodeEnd::Done),
        };
        cause.truncate(cause.floor_char_boundary(CAUSE_LEN_BYTES_MAX));
        for rollout in &mut rollouts {
            rollout.cause.clone_from(&cause);
            rollout.unscored = unscored;
            rollout.masked = masked;
            rollout.end = Some(end.unwrap_or(rollout.end()));
        }
        for (_, member) in &members {
            member.closed.send_replace(true);
        }
        let task = format!("{}/{task_id}", episode.assignment.task.set);
        if let Some((own, others)) = rollouts.split_first_mut() {
            own.task.id = task_id;
            own.metrics.extend(metrics);
            own.metric_weights = metric_weights;
            for other in others {
                let cut = task.ceil_char_boundary(task.len().saturating_sub(NAME_LEN_BYTES_MAX));
                other.task = TaskRef { set: CALLERS_SET.into(), index: 0, id: task[cut..].to_owned() };
            }
        }
        // I4: without `replication` durable copies the episode opens again, and its end is not acknowledged.
        match backend.seal(rollouts).await {
            Ok(ids) => {
                tracing::debug!(episode = %id, rollouts = ?ids, reward = reward.value(), "episode ended");
                for (member, rollout) in played.iter().zip(&ids) {
                    self.close(member, Stage::Ended(*rollout));
                }
                for (_, idle) in members.iter().filter(|(_, m)| !played.iter().any(|p| p.id() == m.id())) {
                    let cause = "the episode made no call to its model".to_owned();
                    self.close(idle, Stage::Aborted(cause.clone()));
                    backend.abort(&idle.assignment, cause).await;
                }
                ids.first().copied().ok_or_else(|| SealError::Storage("no rollout came of it".into()).into())
            }
            Err(e @ SealError::LeaseLost(_)) => {
                self.give_up(episode, &e.to_string()).await;
                Err(e.into())
            }
            Err(e) => {
                tracing::warn!(episode = %id, error = %e, "episode's end is not acknowledged");
                for (_, member) in members {
                    member.state().stage = Stage::Open;
                    member.closed.send_replace(false);
                }
                Err(e.into())
            }
        }
    }

    /// Closes the episode for calls, and makes the rollouts of its own model and of those that were called, each with
    /// its episode. Changes nothing if the reward does not fit the turns.
    fn records(&self, members: &[Member<'_>], reward: &Reward) -> Result<(Vec<Arc<Episode>>, Vec<Rollout>), EndError> {
        let backend = &self.0.backend;
        let now = backend.now();
        // All other code locks one state at a time, so the order does not matter.
        let mut states: Vec<_> = members.iter().map(|(_, member)| member.state()).collect();
        let Some((_, whole)) = members.first() else { return Ok((Vec::new(), Vec::new())) };
        // An abort may have come first.
        if let Some(Stage::Aborted(cause)) = states.first().map(|state| &state.stage) {
            return Err(EndError::Aborted { episode: whole.id(), cause: cause.clone() });
        }
        let mut parts = Vec::with_capacity(members.len());
        for ((role, _), state) in members.iter().zip(&states) {
            if role.is_some() && state.tree.turns() == 0 {
                parts.push(None);
                continue;
            }
            let refused = |(expected, got)| EndError::Reward { expected, got };
            let part = reward.part(*role, &whole.assignment.roles).map_err(refused)?;
            part.check(&state.tree.agents()).map_err(refused)?;
            parts.push(Some(part));
        }
        let ids: Vec<_> = members.iter().zip(&parts).filter(|(_, p)| p.is_some()).map(|((_, m), _)| m.id()).collect();
        let (mut played, mut rollouts) = (Vec::new(), Vec::new());
        for (((_, member), state), part) in members.iter().zip(&mut states).zip(parts) {
            state.stage = Stage::Ending;
            let Some(reward) = part else { continue };
            let mut rollout = Rollout::begin(&member.assignment, backend.node(), member.agent.clone(), member.started);
            rollout.ended = *state.ended.get_or_insert(now);
            state.tree.fill(&mut rollout);
            rollout.message_log = state.log.compressed();
            rollout.metrics.extend(state.history.unparsed_calls.map(|calls| (UNPARSED_METRIC.into(), calls as f32)));
            rollout.output.clone_from(&state.output);
            rollout.reward = reward;
            rollout.ended_with = ids.iter().filter(|id| **id != member.id()).copied().collect();
            played.push(Arc::clone(member));
            rollouts.push(rollout);
        }
        Ok((played, rollouts))
    }

    /// Whether an episode whose agent has failed or is silent has reached a limit, and is to be ended without a reward.
    ///
    /// A training task with an overlong first prompt is retried, so that the leader parks it and shows the cause.
    pub(crate) fn ends_without_reward(&self, id: EpisodeId) -> bool {
        self.whole(id).is_some_and(|episode| {
            episode.reached_limit().is_some_and(|end| end.is_limit() || episode.assignment.purpose != Purpose::Train)
        })
    }

    /// The end with which an episode counts after this `failure` of its agent, an error or a timeout. Without one, the
    /// model cannot have caused the failure: the leader has been told its `cause`, and the caller aborts the episode.
    pub async fn end_after_failure(&self, id: EpisodeId, failure: EpisodeEnd, cause: Cause) -> Option<EpisodeEnd> {
        let episode = self.whole(id).filter(|episode| episode.state().stage == Stage::Open)?;
        if self.ends_without_reward(id) {
            return episode.reached_limit();
        }
        let is_of_model = episode.may_blame_model();
        let limit = episode.limit_of_crash().filter(|_| failure == EpisodeEnd::Error);
        if is_of_model && limit.is_some() {
            return limit;
        }
        if self.0.backend.blame_volunteers(id).await {
            return None;
        }
        if !is_of_model {
            self.0.backend.report_failure(id, AbortKind::Agent, cause).await;
        }
        is_of_model.then_some(failure)
    }

    /// Gives an episode up. Running calls end with an error. A second abort changes nothing.
    ///
    /// # Errors
    /// [`AbortError`] when it is not known or has ended.
    pub async fn abort(&self, id: EpisodeId, cause: impl Into<String>) -> Result<(), AbortError> {
        let cause = cause.into();
        let episode = self.whole(id).ok_or(AbortError::Unknown(id))?;
        {
            let mut state = episode.state();
            match &state.stage {
                Stage::Open => state.stage = Stage::Aborted(cause.clone()),
                Stage::Aborted(_) => return Ok(()),
                Stage::Ending | Stage::Ended(_) => return Err(AbortError::Ended(episode.id())),
            }
        }
        tracing::debug!(episode = %episode.id(), cause, "episode aborted");
        self.give_up(&episode, &cause).await;
        Ok(())
    }

    /// Closes an episode without a rollout, and gives back its leases.
    async fn give_up(&self, episode: &Arc<Episode>, cause: &str) {
        let backend = &self.0.backend;
        for member in std::iter::once(episode).chain(episode.roles.learners().map(|(_, learner)| learner)) {
            self.close(member, Stage::Aborted(cause.to_owned()));
            backend.abort(&member.assignment, cause.to_owned()).await;
        }
    }

    /// Closes an episode for good and frees its tokens.
    fn close(&self, episode: &Arc<Episode>, stage: Stage) {
        {
            let mut state = episode.state();
            state.stage = stage;
            state.tree = TimelineTree::default();
            state.log = MessageLog::default();
            state.images.clear();
            state.responses = ResponseStore::default();
            state.replies = Replies::default();
            state.output = String::new();
            state.secrets = Arc::default();
        }
        episode.closed.send_replace(true);
        self.0.episodes().over(episode.id(), self.0.backend.now());
        self.forget();
    }

    /// Forgets episodes that have been over for long enough.
    pub(crate) fn forget(&self) {
        let config = &self.0.config;
        let since = self.0.backend.now() - config.ended_kept_for;
        self.0.episodes().forget(config.ended_kept, since);
    }
}

fn finite(value: f64, field: impl Fn() -> String) -> Result<f32, EndError> {
    #[expect(clippy::cast_possible_truncation, reason = "an overflow becomes infinite and is refused")]
    let narrow = value as f32;
    if narrow.is_finite() { Ok(narrow) } else { Err(EndError::NotFinite { field: field(), got: value }) }
}
