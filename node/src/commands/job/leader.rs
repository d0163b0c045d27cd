//! The leader's report of its work, as a node's status of the model has it.

use starling_api::client::AdminClient;
use starling_api::routes;
use starling_api::terminal::plain;
use starling_api::types::models::{ModelDetails, ModelQuery};
use starling_protocol::ModelName;

/// A model's status on this node, with its leader's report.
pub(super) async fn details(client: &AdminClient, model: &ModelName) -> anyhow::Result<ModelDetails> {
    client.call(routes::MODEL.at(model), &ModelQuery { at_leader: true }).await
}

/// The leader's current work, or what it waits for.
pub(super) fn doing(model: &ModelDetails) -> String {
    // The reason for which the leader does not answer tells more than this node's own work.
    let wait = model.local.replica.as_ref().and_then(|replica| replica.wait.as_ref());
    let texts = [model.at_leader_error.as_ref(), model.activity().map(|activity| &activity.doing), wait];
    texts.into_iter().flatten().find(|text| !text.is_empty()).map(|text| plain(text)).unwrap_or_default()
}

/// Consecutive failed episodes, as their leader counts them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Failures {
    /// Failures since the last accepted episode.
    pub(super) count: u64,
    /// The number of failures, and the newest failed episode.
    pub(super) head: String,
    /// Cause of the newest failure, in short.
    pub(super) cause: String,
    /// The cause with the end of the program's output.
    pub(super) full_cause: String,
}

impl Failures {
    /// `None` if no episode failed, or the leader does not say.
    pub(super) fn read(model: &ModelDetails) -> Option<Self> {
        let failures = model.ledger()?.failures.as_ref().filter(|failures| failures.count > 0)?;
        let (count, newest) = (failures.count, &failures.newest);
        let episodes =
            if count == 1 { "1 episode has failed".into() } else { format!("{count} episodes in a row have failed") };
        let (task, set, client) = (plain(&newest.task), plain(&newest.set), newest.client.short());
        let head = format!("{episodes}; the newest, task {task} of {set} on client {client}");
        let full_cause = if newest.full_cause.is_empty() { &newest.cause } else { &newest.full_cause };
        Some(Self { count, head, cause: plain(&newest.cause), full_cause: plain(full_cause) })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use starling_api::types::models::{LeaderReport, ModelView};
    use starling_protocol::status::{Activity, ModelStatus};

    fn activity(doing: &str) -> Activity {
        Activity { doing: doing.into(), ..Activity::default() }
    }

    /// A member's details of a model whose leader was not asked.
    pub(crate) fn follower(doing: &str, wait: Option<&str>) -> ModelDetails {
        let status = ModelStatus {
            member: true,
            activity: activity(doing),
            wait: wait.map(str::to_owned),
            ..ModelStatus::default()
        };
        ModelDetails {
            local: ModelView::new("m".parse().unwrap(), status),
            at_leader: None,
            at_leader_error: None,
            dropped: false,
        }
    }

    #[test]
    fn the_leader_speaks_where_it_was_asked() {
        let local = follower("following 0123", None);
        assert_eq!(doing(&local), "following 0123");
        let asked = ModelDetails {
            at_leader: Some(LeaderReport { activity: activity("collecting"), ..LeaderReport::default() }),
            ..local.clone()
        };
        assert_eq!(doing(&asked), "collecting");
        assert_eq!(doing(&follower("", Some("no leader yet"))), "no leader yet");
        assert_eq!(doing(&ModelDetails { at_leader_error: Some("it is silent".into()), ..local }), "it is silent");
        assert_eq!(Failures::read(&asked), None);
    }
}
