//! Episodes for callers that bring their tasks, or that score a whole group at once.

use super::pending::{AwaitedPeer, Pending};
use super::{Claimed, Client, describe, other_question};
use starling_protocol::collection::CollectionStatus;
use starling_protocol::wire::{Ask, JobAsk, LeaderReply, WaitReason};
use starling_protocol::{JobId, ModelName, PolicyVersion};

/// The progress of a batch is not known.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CollectionError {
    /// The leader says that there is no batch of callers' tasks.
    #[error("{}", describe(model, reason))]
    None { model: ModelName, reason: WaitReason },
    /// The leader cannot be asked now.
    #[error("{0}")]
    NoAnswer(String),
}

impl Client {
    /// Claims one episode of `model` whose task the caller brings. It is renewed and given back like any other, also if
    /// the caller goes away before there is an answer.
    pub async fn claim_for_task(&self, model: &ModelName) -> Claimed {
        let (this, model) = (self.clone(), model.clone());
        self.to_the_end(async move { this.ask_once(&model, JobAsk::ClaimForTask).await }).await
    }

    /// Claims all episodes of one group of `job`, of which only the first has the task's line.
    pub async fn claim_group(&self, job: JobId) -> Claimed {
        let announced = self.core().models().list().into_iter().find(|a| a.running_job == Some(job));
        match announced.filter(|a| a.leader.is_some()).map(|a| a.model) {
            Some(model) => {
                let this = self.clone();
                self.to_the_end(async move { this.ask_once(&model, JobAsk::ClaimGroup(job)).await }).await
            }
            None => Claimed { wait: Some(format!("the leader of job {job} is not known yet")), ..Claimed::default() },
        }
    }

    async fn ask_once(&self, model: &ModelName, ask: JobAsk) -> Claimed {
        if let Some(why) = self.core().refuses_work() {
            return Claimed { wait: Some(why.into()), ..Claimed::default() };
        }
        let inner = &self.0;
        let what = format!("{model}: no answer yet from its leader, which was asked for an episode");
        let _asking = Pending::new(inner, AwaitedPeer::Leader, what);
        let reply = inner.core.ask_leader(model, Ask::Job(ask)).await;
        match reply {
            Ok(LeaderReply::Assigned { assignments, wait, .. }) => {
                inner.leases.note(&assignments, &[], &[]);
                Claimed { assignments, wait: wait.map(|w| describe(model, &w)), renewed: true, ..Claimed::default() }
            }
            Ok(_) => Claimed { wait: Some(other_question(model)), ..Claimed::default() },
            Err(e) => Claimed { wait: Some(e.to_string()), ..Claimed::default() },
        }
    }

    /// Progress of the next batch of callers' tasks. `agreeing` are clients of this node that agree that the step after
    /// `version` begins; a new leader does not know of it until it is said again.
    ///
    /// # Errors
    /// [`CollectionError`].
    pub async fn collection(
        &self,
        model: &ModelName,
        version: PolicyVersion,
        agreeing: Vec<String>,
    ) -> Result<Box<CollectionStatus>, CollectionError> {
        let ask = Ask::Job(JobAsk::Collection { version, agreeing });
        match self.core().ask_leader(model, ask).await {
            Ok(LeaderReply::Collection(Ok(status))) => Ok(status),
            Ok(LeaderReply::Collection(Err(reason))) => Err(CollectionError::None { model: model.clone(), reason }),
            Ok(_) => Err(CollectionError::NoAnswer(other_question(model))),
            Err(e) => Err(CollectionError::NoAnswer(e.to_string())),
        }
    }
}
