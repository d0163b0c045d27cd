//! The control routes about recorded calls.

use crate::error::AdminError;
use crate::node::Node;
use axum::http::StatusCode;
use futures::future::join_all;
use starling_api::types::feedback::{FeedbackReport, ForgetRequest, RateRequest, Rated, ServedModel};
use starling_core::NodeCore;
use starling_protocol::ModelName;
use starling_protocol::feedback::{CallCounts, Forgotten, Rater, Rating, RatingError, RecordingId};
use starling_protocol::status::ModelStatus;
use std::collections::BTreeSet;

impl From<RatingError> for AdminError {
    fn from(error: RatingError) -> Self {
        Self::new(StatusCode::from_u16(error.http_status()).unwrap_or(StatusCode::BAD_REQUEST), error)
    }
}

pub(super) async fn rate(node: Node, RateRequest { ids, reward, metrics }: RateRequest) -> Result<Rated, AdminError> {
    let rating = Rating { reward, metrics };
    rating.check(ids.len())?;
    node.feedback.rate(&Rater::Operator, &RecordingId::of_responses(&ids)?, &rating).await?;
    Ok(Rated { rated: ids.len() })
}

pub(super) async fn forget(node: Node, request: ForgetRequest) -> Result<Forgotten, AdminError> {
    Ok(node.feedback.forget(Rater::Operator, &request.user, &request.skip).await?)
}

/// This node's own status of a model if it is in the model's group, and otherwise a member's.
async fn status_of(core: &NodeCore, model: &ModelName) -> ModelStatus {
    let own = core.model_status(model);
    if own.member { own } else { core.status_at_group(model).await.unwrap_or(own) }
}

/// The served models that this node knows of by itself.
fn served_models(core: &NodeCore) -> BTreeSet<ModelName> {
    let known = core.models().list();
    let named = known.iter().filter_map(|it| Some(&it.feedback.as_ref()?.served));
    let promoted = known.iter().map(|it| &it.model);
    let promoted = promoted
        .filter(|model| core.groups().state(model).is_some_and(|it| it.borrow().promotions.current().is_some()));
    named.chain(promoted).cloned().collect()
}

/// Whether a report would have anything to show, and this node may ask for it.
pub(crate) fn has_served_models(node: &Node) -> bool {
    let has_any = !node.feedback.counts().is_empty() || !served_models(&node.core).is_empty();
    has_any && node.core.invited().has(node.core.node())
}

pub(super) async fn report(node: &Node) -> FeedbackReport {
    let (core, counts) = (&node.core, node.feedback.mesh_counts().await);
    let (known, mut names) = (core.models().running(), served_models(core));
    names.extend(counts.applications.values().flat_map(|application| application.models.keys().cloned()));
    let describe = async |model: ModelName| {
        let trained = known.iter().find(|it| it.feedback.as_ref().is_some_and(|feedback| feedback.served == model));
        let mut gate = None;
        if let Some(trained) = trained {
            let job = status_of(core, &trained.model).await.jobs.into_iter().find(|job| job.end.is_none());
            gate = job.and_then(|mut job| job.gate.decisions.pop());
        }
        let mut calls = CallCounts::default();
        counts.applications.values().filter_map(|it| it.models.get(&model)).for_each(|own| calls += own);
        let promotions = status_of(core, &model).await.promotions;
        let (job, is_suspended) = (trained.and_then(|it| it.running_run), promotions.is_suspended);
        ServedModel { model, job, gate, is_suspended, versions: promotions.versions, calls }
    };
    let models = join_all(names.into_iter().filter(|model| !core.models().is_dropped(model)).map(describe)).await;
    FeedbackReport { models, applications: counts.applications, unreachable: counts.unreachable }
}
