//! Whether a present server has the memory to train a job that was just submitted.

use super::CONFIG_WITHIN;
use crate::serving::model_files;
use starling_core::NodeCore;
use starling_protocol::ModelName;
use starling_protocol::job::TrainerSpec;
use starling_protocol::record::{Fitness, NodeRecord, Role};
use starling_protocol::wire::{Ask, LeaderReply};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Servers judge a job once it is in their log, and their records arrive within this time.
const JUDGED_WITHIN: Duration = Duration::from_secs(4);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The warning if no server can. The job waits for a larger one all the same.
pub(super) async fn warning(core: &NodeCore, model: &ModelName, trainer: &TrainerSpec) -> Option<String> {
    let own = match core.has(Role::Server) {
        true => Some(timeout(CONFIG_WITHIN, own_shortage(core, model, trainer)).await.ok()??),
        false => None,
    };
    let of_all = async {
        loop {
            let mut others = core.membership().live_records();
            others.retain(|it| {
                it.node != core.node() && it.roles.contains(&Role::Server) && core.invited().has_for(model, it.node)
            });
            if !others.is_empty() {
                sleep(LOOK_EVERY).await;
                if matches!(core.ask_leader(model, Ask::Status).await, Ok(LeaderReply::Status(it)) if it.ledger.is_some())
                {
                    return None;
                }
            }
            if let Some(shortages) = others.iter().map(|record| shortage_of(record, model)).collect::<Option<Vec<_>>>()
            {
                return own.clone().or(shortages.into_iter().next());
            }
        }
    };
    match timeout(JUDGED_WITHIN, of_all).await {
        Ok(why) => why.map(|why| format!("no present server can train this job, so it waits for a larger one: {why}")),
        Err(_elapsed) => own.map(|why| format!("this server cannot train the job, and no other has begun to: {why}")),
    }
}

async fn own_shortage(core: &NodeCore, model: &ModelName, trainer: &TrainerSpec) -> Option<String> {
    let config = model_files::fetch_one(core, model, "config.json").await.ok()?;
    let state = core.groups().state(model)?.get();
    let base = state.made_by_adapters().map(|made| &made.base).or(state.weights.as_ref())?;
    core.hosting().training_shortage(model, &config, base.len_bytes, trainer).map(|why| format!("training {why}"))
}

fn shortage_of(record: &NodeRecord, model: &ModelName) -> Option<String> {
    let hosted = record.models.iter().find(|hosted| hosted.model == *model && hosted.fitness == Fitness::TooSmall)?;
    Some(format!("on {}, {}", record.node.short(), hosted.cannot_train.as_ref()?))
}
