//! Questions to any node about the mesh and its models: this node's answers, and what it asks others. People look at
//! every node, and what one does not hold it asks of another.

use crate::NodeCore;
use crate::blobs::BlobError;
use crate::consensus::ReadError;
use crate::runtime::{Stopped, blocking};
use bytes::Bytes;
use starling_protocol::codec::{DecodeError, decode, encode};
use starling_protocol::job::JobSpec;
use starling_protocol::roster::{Roster, RosterError};
use starling_protocol::step::{StepCommitted, StepSummary};
use starling_protocol::wire::{CALL_LEN_BYTES_MAX, HAVE_MAX, ModelsCall, ModelsReply, Service, Unreached};
use starling_protocol::{JobId, ModelName, NodeId, PolicyVersion, RolloutId, Timestamp};
use starling_storage::{StoreError, consumed, steps};
use starling_transport::{CallError, InboundError};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Limit of a question: a person waits for the answer.
const ASK_LIMIT: Duration = Duration::from_secs(2);
/// Members of a group that are asked one after the other.
const MEMBERS_ASKED: usize = 3;
/// Length of the steps in an answer, some 250 of them: at 1 Mbit/s they arrive within half of [`ASK_LIMIT`].
const STEPS_LEN_BYTES: usize = 128 << 10;
/// Answers that make up a model's steps: 64 MiB.
const ANSWERS_MAX: usize = 512;

/// A question was answered neither from this node's store nor by another node. Nothing was changed; retryable.
#[derive(Debug, thiserror::Error)]
pub enum QuestionError {
    /// The call got no reply, or was refused.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The reply cannot be decoded.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The reply does not fit the question, which is the member's fault.
    #[error("{} answers another question", .member.short())]
    UnexpectedReply { member: NodeId },
    /// No member reported the steps; `failed` has the errors of those that were asked.
    #[error("nobody tells the steps of {model}: {}", bracketed(.failed))]
    StepsUnknown { model: ModelName, failed: Vec<Self> },
    /// No member reported which steps trained on the rollouts; `failed` has the errors of those that were asked.
    #[error("nobody says what trained {model}: {}", bracketed(.failed))]
    TrainedUnknown { model: ModelName, failed: Vec<Self> },
    /// No member reported the model's jobs; `failed` has the errors of those that were asked.
    #[error("no server of {model} reports its jobs: {}", bracketed(.failed))]
    HistoryUnknown { model: ModelName, failed: Vec<Self> },
    /// A member's reply about the model's runs does not fit the question.
    #[error("a server of {0} answers another question")]
    UnexpectedHistory(ModelName),
    /// The member does not lead, or has no quorum.
    #[error(transparent)]
    NotLatest(#[from] ReadError),
    /// The steps of a run from another branch cannot be fetched.
    #[error(transparent)]
    Blob(#[from] BlobError),
    /// The node is not in the model's group, or has not caught up.
    #[error("{} has no current replica of the model", .member.short())]
    NoReplica { member: NodeId },
    /// This node's store cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// This node is shutting down.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

fn bracketed(errors: &[QuestionError]) -> String {
    errors.iter().map(|error| format!("[{error}]")).collect::<Vec<_>>().join(" ")
}

/// The versions from `from` to `newest` whose steps the ascending `steps` lack. Versions jump where a branch begins, so
/// only a step's parent tells whether something is missing before it.
fn gaps(steps: &[StepSummary], from: PolicyVersion, newest: PolicyVersion) -> Vec<RangeInclusive<PolicyVersion>> {
    let starts = std::iter::once(from).chain(steps.iter().map(|step| PolicyVersion(step.version.0.saturating_add(1))));
    let ends = steps.iter().map(|step| step.parent).chain([newest]);
    starts.zip(ends).map(|(start, end)| start..=end).filter(|gap| !gap.is_empty()).collect()
}

/// Sorts `steps`, and removes those that the newest cannot descend from: a store may have those of a branch that ended.
fn keep_one_history(steps: &mut Vec<StepSummary>) {
    steps.sort_unstable_by_key(|step| std::cmp::Reverse(step.version));
    let mut parent = PolicyVersion(u64::MAX);
    steps.retain(|step| {
        let fits = step.version == parent || step.version < parent && step.version.steps() < parent.steps();
        if fits {
            parent = step.parent;
        }
        fits
    });
    steps.reverse();
}

impl NodeCore {
    /// The steps of `model` from the version `from` on, ascending. A node that is not in the model's group, or that got
    /// a snapshot in place of some steps, asks the members for those that it lacks. Each of them may have gaps too.
    /// Steps that no responding member has are left out.
    ///
    /// # Errors
    /// When neither this node nor a member that answers has any of them.
    pub async fn steps(&self, model: &ModelName, from: PolicyVersion) -> Result<Vec<StepSummary>, QuestionError> {
        self.steps_within(model, from..=PolicyVersion(u64::MAX)).await
    }

    pub(crate) async fn steps_within(
        &self,
        model: &ModelName,
        versions: RangeInclusive<PolicyVersion>,
    ) -> Result<Vec<StepSummary>, QuestionError> {
        // No step made version 0.
        let (from, to) = (PolicyVersion(1).max(*versions.start()), *versions.end());
        let announced = self.models().get(model).map(|known| known.version).unwrap_or_default();
        let applied = self.groups().state(model).map(|state| state.borrow().version);
        let lineage = self.groups().lineage(model);
        let (mut steps, _) = self.own_steps(model, from..=to, usize::MAX).await?;
        // A node outside the group hears of steps late, so it first asks for all that there are.
        let mut newest = applied.unwrap_or(PolicyVersion(u64::MAX));
        let mut failed = Vec::new();
        for member in self.models().group_of(model).into_iter().filter(|n| *n != self.node()) {
            for gap in gaps(&steps, from, newest.min(to)) {
                if let Err(error) = self.add_steps_of(member, model, gap, &mut steps).await {
                    failed.push(error);
                    break;
                }
                newest = applied.unwrap_or(announced);
            }
            steps.retain(|step| lineage.as_ref().is_none_or(|lineage| lineage.contains(step.version)));
            keep_one_history(&mut steps);
        }
        if steps.is_empty() && !failed.is_empty() {
            return Err(QuestionError::StepsUnknown { model: model.clone(), failed });
        }
        steps.retain(|step| step.job != JobId::default());
        Ok(steps)
    }

    /// Appends the steps within `gap` that `member` has.
    async fn add_steps_of(
        &self,
        member: NodeId,
        model: &ModelName,
        gap: RangeInclusive<PolicyVersion>,
        steps: &mut Vec<StepSummary>,
    ) -> Result<(), QuestionError> {
        let mut from = *gap.start();
        for _ in 0..ANSWERS_MAX {
            let answer = self.question(member, &ModelsCall::Steps { model: model.clone(), from }).await?;
            let last = answer.steps.last().map(|step| step.version);
            steps.extend(answer.steps.into_iter().filter(|step| gap.contains(&step.version)));
            match last {
                Some(last) if answer.has_more && last < *gap.end() => from = PolicyVersion(last.0 + 1),
                _ => break,
            }
        }
        Ok(())
    }

    /// What a job of `model` was submitted as, if this node or a member of the model's group knows it.
    pub async fn job(&self, model: &ModelName, job: JobId) -> Option<JobSpec> {
        if let Some(spec) = self.own_job(model, job) {
            return Some(spec);
        }
        let question = ModelsCall::Job { model: model.clone(), job };
        for member in self.models().group_of(model).into_iter().filter(|n| *n != self.node()).take(MEMBERS_ASKED) {
            if let Ok(ModelsReply { job: Some(spec), .. }) = self.question(member, &question).await {
                return Some(*spec);
            }
        }
        None
    }

    fn own_job(&self, model: &ModelName, job: JobId) -> Option<JobSpec> {
        let state = self.groups().state(model)?.get();
        state.all_jobs().find(|known| known.job == job).map(|known| known.spec.clone())
    }

    /// The version whose step trained on each of `rollouts`, of `model`, as this node or a member of its group knows.
    ///
    /// # Errors
    /// When neither can say it.
    pub async fn trained(
        &self,
        model: &ModelName,
        rollouts: Vec<RolloutId>,
    ) -> Result<Vec<Option<PolicyVersion>>, QuestionError> {
        if self.groups().state(model).is_some() {
            return self.consumed_here(rollouts).await;
        }
        let (asked, mut failed) = (rollouts.len(), Vec::new());
        let question = ModelsCall::Trained(rollouts);
        for member in self.models().group_of(model).into_iter().take(MEMBERS_ASKED) {
            match self.question(member, &question).await {
                Ok(answer) if answer.trained.len() == asked => return Ok(answer.trained),
                Ok(_) => failed.push(QuestionError::UnexpectedReply { member }),
                Err(error) => failed.push(error),
            }
        }
        Err(QuestionError::TrainedUnknown { model: model.clone(), failed })
    }

    /// The addresses at which `peer` does not reach others, with times by this node's clock.
    ///
    /// # Errors
    /// When it does not say.
    pub async fn unreached_by(&self, peer: NodeId) -> Result<Vec<Unreached>, QuestionError> {
        let answer = self.question(peer, &ModelsCall::Unreached).await?;
        let now = (self.clock())();
        let here = |there: Timestamp| now - answer.now.since(there);
        Ok(answer.unreached.into_iter().map(|u| Unreached { at: here(u.at), since: here(u.since), ..u }).collect())
    }

    /// Milliseconds by which this node's clock is ahead of `peer`'s; `None` if that does not answer.
    pub async fn ahead_of(&self, peer: NodeId) -> Option<i64> {
        let before = (self.clock())();
        let there = self.question(peer, &ModelsCall::List).await.ok()?.now;
        let after = (self.clock())();
        let here = before + after.since(before) / 2;
        Some(here.0.wrapping_sub(there.0).cast_signed())
    }

    pub(crate) async fn question(&self, peer: NodeId, question: &ModelsCall) -> Result<ModelsReply, QuestionError> {
        self.question_within(peer, question, ASK_LIMIT).await
    }

    pub(crate) async fn question_within(
        &self,
        peer: NodeId,
        question: &ModelsCall,
        limit: Duration,
    ) -> Result<ModelsReply, QuestionError> {
        let answer = self.transport().call(peer, Service::Models, encode(question).into(), limit).await?;
        Ok(decode("models reply", &answer, CALL_LEN_BYTES_MAX)?)
    }

    /// Serves a [`Service::Models`] call.
    pub(crate) async fn on_question(self: &Arc<Self>, from: NodeId, call: ModelsCall) -> Result<Bytes, InboundError> {
        let failed = |e: QuestionError| InboundError::Unavailable(e.to_string());
        let mut reply = ModelsReply { now: (self.clock())(), ..ModelsReply::default() };
        match call {
            ModelsCall::List => {
                reply.models = self.models().matching(|_| true);
                reply.decisions = self.authorization().interim().map(|i| i.decisions().to_vec()).unwrap_or_default();
            }
            ModelsCall::Decided(decision) => {
                let decided = match decision.is_authentic(&**self.verifier()) {
                    true => self.authorization().decide_interim(&decision),
                    false => Err(RosterError::NotSigned(decision.by())),
                };
                if let Err(why) = decided {
                    // A model's first announcement may cross the decision.
                    if why != RosterError::OtherRoster {
                        self.invited().note(from, "decide about members", &why.to_string());
                    }
                    return Err(InboundError::Unavailable(why.to_string()));
                }
            }
            ModelsCall::Roster(model) => {
                // A node outside the roster has only the copy for untrusted nodes, which a member must not take.
                let is_passed_on = |roster: &Arc<Roster>| roster.has(self.node()) || !roster.has(from);
                reply.roster = self.authorization().roster(&model).filter(is_passed_on).map(|it| it.shown_to(from));
            }
            ModelsCall::Steps { model, from: version } => {
                let reported =
                    self.own_steps(&model, version..=PolicyVersion(u64::MAX), STEPS_LEN_BYTES).await.map_err(failed)?;
                (reply.steps, reply.has_more) = reported;
            }
            ModelsCall::Job { model, job } => {
                reply.job = self.own_job(&model, job).map(Box::new);
            }
            ModelsCall::Trained(rollouts) if rollouts.len() > HAVE_MAX => {
                let why = format!("field `rollouts`: expected at most {HAVE_MAX}, got {}", rollouts.len());
                return Err(InboundError::Malformed(why));
            }
            // Who has the id of a rollout has had the rollout: strangers may know what became of theirs.
            ModelsCall::Trained(rollouts) => reply.trained = self.consumed_here(rollouts).await.map_err(failed)?,
            ModelsCall::Credit { model, after } => {
                reply.credit = self.credit_of(from, model, after).await.map_err(failed)?
            }
            ModelsCall::History { model, call, is_latest } => {
                reply.history = self.own_history(&model, call, is_latest).await.map_err(failed)?;
            }
            ModelsCall::Episodes { model, call } => {
                reply.episodes = self.on_episodes_call(model, call).await.map_err(failed)?
            }
            ModelsCall::Create(seed) => reply.refusal = self.on_create(from, *seed).await.err(),
            ModelsCall::Feedback(call) => {
                if let Some(feedback) = self.feedback.get().and_then(Weak::upgrade) {
                    reply.feedback = Some(feedback.on_call(call).await);
                }
            }
            ModelsCall::Unreached => {
                reply.unreached = self.missed();
            }
        }
        Ok(encode(&reply).into())
    }

    /// The steps in this node's store within `versions`, up to `len_bytes` of them, and whether there are more.
    async fn own_steps(
        &self,
        model: &ModelName,
        versions: RangeInclusive<PolicyVersion>,
        len_bytes: usize,
    ) -> Result<(Vec<StepSummary>, bool), QuestionError> {
        let Some(state) = self.groups().state(model).map(|state| state.get()) else { return Ok(Default::default()) };
        let (store, model) = (self.store().clone(), model.clone());
        let read = move || -> Result<_, StoreError> {
            let (mut found, mut len, mut version) = (Vec::new(), 0, *versions.start());
            let runs = state.runs();
            let run_of: BTreeMap<_, _> =
                runs.iter().flat_map(|run| run.jobs().map(move |job| (job.job, run))).collect();
            // The store may be a moment ahead of the state, which numbers the steps.
            let is_wanted = |step: &StepCommitted| step.version <= state.version.min(*versions.end());
            while let Some(step) = steps::first_from(&*store, &model, version)?.filter(is_wanted) {
                if len >= len_bytes {
                    return Ok((found, true));
                }
                version = PolicyVersion(step.version.0 + 1);
                let run = run_of.get(&step.job).copied();
                let step = StepSummary::new(step, run);
                len += encode(&step).len();
                found.push(step);
            }
            Ok((found, false))
        };
        Ok(blocking(read).await??)
    }

    pub(crate) async fn consumed_here(
        &self,
        rollouts: Vec<RolloutId>,
    ) -> Result<Vec<Option<PolicyVersion>>, QuestionError> {
        let store = self.store().clone();
        let read = move || rollouts.into_iter().map(|id| consumed::is_consumed(&*store, id)).collect();
        let found: Result<_, StoreError> = blocking(read).await?;
        Ok(found?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_fixtures::example_step;
    use starling_protocol::Branch;

    #[test]
    fn the_steps_of_two_branches_never_count_together() {
        let step = |version| StepSummary::new(example_step(version, Vec::new()), None);
        let branch = Branch { generation: 1, steps: 3, survivors: 1, opened_by: NodeId([1; 32]) };
        let forked = StepSummary { version: branch.version(4), ..step(4) };
        let mut steps = vec![step(5), forked, step(1), step(3), step(4)];
        keep_one_history(&mut steps);
        assert_eq!(steps.iter().map(|step| step.version.0).collect::<Vec<_>>(), [1, 3, branch.version(4).0]);
    }
}
