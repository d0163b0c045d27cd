//! Ratings and other requests about recorded calls. Any invited node takes them, and passes them to the gateway that has
//! the call.

use super::{Feedback, RECLAIM_FORGOTTEN_WITHIN, RecordingsError};
use crate::runtime::blocking;
use futures::StreamExt;
use starling_protocol::NodeId;
use starling_protocol::feedback::{
    ApplicationCounts, CallState, Forgotten, Rater, Rating, RatingError, RecordingId, user_hash,
};
use starling_protocol::wire::ModelsCall;
use starling_protocol::wire::feedback::{FeedbackCall, FeedbackReply};
use starling_storage::{Batch, Durability};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A rating can overtake its call on the way to the disk, and waits so long for it.
const WRITTEN_WITHIN: Duration = Duration::from_secs(1);
const REPLY_WITHIN: Duration = Duration::from_secs(5);
const ASKED_AT_ONCE: usize = 64;

/// The counts of all gateways together.
#[derive(Clone, Debug, Default)]
pub struct MeshCounts {
    pub applications: BTreeMap<String, ApplicationCounts>,
    /// The invited nodes whose calls are missing from them.
    pub unreachable: Vec<NodeId>,
}

impl Feedback {
    /// Gives `rating` to the calls `ids`, and returns once it is on their gateways' disks.
    ///
    /// # Errors
    /// [`RatingError`]. Then no call has got the rating, unless one of several gateways failed at the last moment.
    pub async fn rate(&self, rater: &Rater, ids: &[RecordingId], rating: &Rating) -> Result<(), RatingError> {
        rating.check(ids.len())?;
        let mut places = BTreeMap::<NodeId, Vec<usize>>::new();
        for (index, id) in ids.iter().enumerate() {
            places.entry(self.gateway_of(*id).ok_or(RatingError::Unknown { index })?).or_default().push(index);
        }
        for only_checks in (places.len() > 1).then_some(true).into_iter().chain([false]) {
            for (gateway, places) in &places {
                let ids = places.iter().map(|index| ids[*index]).collect();
                let call = FeedbackCall::Rate { rater: rater.clone(), ids, rating: rating.clone(), only_checks };
                if let Err(mut refusal) = self.ask(*gateway, call).await {
                    refusal.index_mut().into_iter().for_each(|index| *index = places.get(*index).copied().unwrap_or(0));
                    return Err(refusal);
                }
            }
        }
        Ok(())
    }

    /// What has become of a call, and its reward.
    ///
    /// # Errors
    /// [`RatingError`]
    pub async fn state(&self, rater: Rater, id: RecordingId) -> Result<(CallState, Option<f32>), RatingError> {
        let gateway = self.gateway_of(id).ok_or(RatingError::Unknown { index: 0 })?;
        match self.ask(gateway, FeedbackCall::State { rater, id }).await? {
            FeedbackReply::State(state, reward) => Ok((state, reward)),
            _ => Err(RatingError::Unavailable(format!("{} answers another question", gateway.short()))),
        }
    }

    /// Deletes the calls of `user` on every invited node. Those whose ids begin with one of `skipped` need not respond.
    ///
    /// # Errors
    /// [`RatingError::Unavailable`] with the nodes that did not respond. The others have deleted the calls.
    pub async fn forget(&self, rater: Rater, user: &str, skipped: &[String]) -> Result<Forgotten, RatingError> {
        if let Some(got) = skipped.iter().find(|id| id.len() < 8) {
            let (field, expected) = ("skip".into(), "at least 8 digits of a node's id".into());
            return Err(RatingError::Field { field, expected, got: format!("{got:?}") });
        }
        let (mut forgotten, mut unreachable) = (Forgotten::default(), Vec::new());
        for (node, reply) in self.ask_all(FeedbackCall::Forget { rater, user: user_hash(user) }).await {
            match reply {
                Ok(FeedbackReply::Forgotten(there)) => {
                    forgotten.deleted += there.deleted;
                    forgotten.sealed += there.sealed;
                }
                _ if skipped.iter().any(|id| node.to_string().starts_with(id)) => {}
                _ => unreachable.push(node.short()),
            }
        }
        if unreachable.is_empty() {
            return Ok(forgotten);
        }
        Err(RatingError::Unavailable(format!(
            "{forgotten}. These invited nodes did not respond, and may have more of the user's calls: {}. Repeat the request \
             when they are back, and name spare keys and nodes that are gone for good in `skip`",
            unreachable.join(", ")
        )))
    }

    /// The counts of every invited node that responds.
    pub async fn mesh_counts(&self) -> MeshCounts {
        let mut sum = MeshCounts::default();
        for (node, reply) in self.ask_all(FeedbackCall::Counts).await {
            match reply {
                Ok(FeedbackReply::Counts(there)) => {
                    there.into_iter().for_each(|(name, counts)| *sum.applications.entry(name).or_default() += &counts);
                }
                _ => sum.unreachable.push(node),
            }
        }
        sum
    }

    /// Every invited node may have recorded calls. An owner that is down cannot be told from a spare key.
    fn gateways(&self) -> BTreeSet<NodeId> {
        let rosters = self.core.authorization().rosters();
        let invited = rosters.values().flat_map(|roster| roster.members.keys().chain(&roster.owners));
        // A node records as soon as it shows its invitation, and the rosters follow seconds later.
        let newcomers = self.core.membership().newcomers().into_iter().filter(|node| self.core.invited().has(*node));
        invited.copied().chain(newcomers).chain([self.core.node()]).collect()
    }

    fn gateway_of(&self, id: RecordingId) -> Option<NodeId> {
        let own = Some(self.core.node()).filter(|node| id.is_of(*node));
        own.or_else(|| self.gateways().into_iter().find(|node| id.is_of(*node)))
    }

    async fn ask_all(&self, call: FeedbackCall) -> Vec<(NodeId, Result<FeedbackReply, RatingError>)> {
        let asked = self.gateways().into_iter().map(|node| {
            let call = call.clone();
            async move { (node, self.ask(node, call).await) }
        });
        futures::stream::iter(asked.collect::<Vec<_>>()).buffered(ASKED_AT_ONCE).collect().await
    }

    async fn ask(&self, gateway: NodeId, call: FeedbackCall) -> Result<FeedbackReply, RatingError> {
        let silent = |why: &dyn std::fmt::Display| {
            RatingError::Unavailable(format!("the call is on node {}, which does not respond: {why}", gateway.short()))
        };
        let reply = if gateway == self.core.node() {
            self.on_call(call).await
        } else if self.core.membership().is_live(gateway) {
            let reply = self.core.question_within(gateway, &ModelsCall::Feedback(call), REPLY_WITHIN).await;
            reply.map_err(|error| silent(&error))?.feedback.ok_or_else(|| silent(&"it is starting"))?
        } else {
            return Err(silent(&"it is down or cut off"));
        };
        if let FeedbackReply::Refused(why) = reply { Err(why) } else { Ok(reply) }
    }

    /// Serves a request about this node's own recordings.
    pub(crate) async fn on_call(&self, call: FeedbackCall) -> FeedbackReply {
        let unavailable = |error: RecordingsError| FeedbackReply::Refused(RatingError::Unavailable(error.to_string()));
        self.serve(call).await.unwrap_or_else(unavailable)
    }

    async fn serve(&self, call: FeedbackCall) -> Result<FeedbackReply, RecordingsError> {
        let now = (self.core.clock())();
        let reply = match call {
            FeedbackCall::Rate { rater, ids, rating, only_checks } => {
                if let Err(why) = rating.check(ids.len()).and(self.until_written(&ids).await) {
                    return Ok(FeedbackReply::Refused(why));
                }
                let rate =
                    self.with(move |it| Ok((it.rate((&rater, &ids, &rating), !only_checks, now)?, it.store().clone())));
                let (outcome, store) = rate.await?;
                if outcome.is_ok() && !only_checks {
                    // Ratings that come together share this sync, and no other call waits for it.
                    blocking(move || store.write(Batch::new(), Durability::Synced)).await??;
                }
                outcome.map(|()| FeedbackReply::Rated)
            }
            FeedbackCall::State { rater, id } => match self.until_written(&[id]).await {
                Ok(()) => {
                    let found = self.with(move |recordings| recordings.state(&rater, id, now)).await?;
                    found.map(|(state, reward)| FeedbackReply::State(state, reward))
                }
                Err(why) => Err(why),
            },
            FeedbackCall::Forget { rater, user } => {
                // A call that has just been answered may be on its way to the disk. One that is still being answered comes
                // after this request.
                let unwritten: Vec<_> = self.shared.lock().unwritten.iter().copied().collect();
                let _still_answering = self.until_written(&unwritten).await;
                let forgotten = self.with(move |recordings| recordings.forget(&rater, user)).await?;
                if forgotten != Forgotten::default() {
                    self.reclaim_within(RECLAIM_FORGOTTEN_WITHIN);
                }
                Ok(FeedbackReply::Forgotten(forgotten))
            }
            FeedbackCall::Counts => Ok(FeedbackReply::Counts(self.refresh_counts().await?)),
        };
        Ok(reply.unwrap_or_else(FeedbackReply::Refused))
    }

    async fn until_written(&self, ids: &[RecordingId]) -> Result<(), RatingError> {
        let deadline = Instant::now() + WRITTEN_WITHIN;
        while ids.iter().any(|id| self.shared.lock().unwritten.contains(id)) {
            if Instant::now() >= deadline {
                return Err(RatingError::Unavailable("the call is still being answered".into()));
            }
            sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }
}
