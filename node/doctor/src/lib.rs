//! `starling doctor`: each check reads facts, and judges them apart from that, so that each fault can be made in a test.
//!
//! Before a start the command looks at the machine and the folder, as the node would find them. A node that runs
//! measures itself, as only it knows its limits, its connections and its store.

pub mod agent;
pub mod bundle;
mod clock;
mod device;
mod dialling;
mod disk;
mod engine;
pub mod guest;
mod http;
mod identity;
pub mod job;
mod limits;
mod link;
mod llama_cpp;
mod log;
mod memory;
mod models;
mod outside;
mod ports;
mod processor;
mod progress;
mod quorum;
mod reach;
mod redactor;
pub mod scaling;
mod services;
mod store;
pub mod target;
mod template;
mod together;
mod torch;
pub mod trial;
mod version;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use starling_api::data_dir::DataDir;
use starling_api::types::doctor::{Diagnosis, Outcome, Report};
use starling_api::types::waits::Reason;
use starling_core::runtime::blocking;
use starling_daemon::admin::Doctor;
use starling_daemon::config::args::RunArgs;
use starling_daemon::node::Node;
use starling_daemon::waits;
use starling_protocol::words::Quotes;
use std::sync::Arc;
use std::time::Duration;
use target::Target;
use tokio::time::timeout;

/// Longest time of a check. All run side by side, and the whole run takes at most five seconds.
const CHECK_LIMIT: Duration = Duration::from_millis(3500);
/// The exception is PyTorch without vLLM, whose device is tried if a model needs it. Importing it takes seconds.
const PYTORCH_LIMIT: Duration = Duration::from_mins(2);

const NO_NODE: &str = "no node runs here yet";

/// The handler of `GET /doctor` for a node that runs on `data` with the options `args`.
#[must_use]
pub fn of_running_node(data: DataDir, args: RunArgs) -> Doctor {
    Arc::new(move |node| examine(node, data.clone(), args.clone()).boxed())
}

async fn examine(node: Node, data: DataDir, args: RunArgs) -> anyhow::Result<Diagnosis> {
    let (target, refused) = blocking(move || Target::of_running(node, data, args)).await??;
    let names = |options: &[String]| options.iter().filter_map(|o| Some(o.split_once('=')?.0.to_owned())).collect();
    let (judges, services) = (names(&target.args.judge.judge), names(&target.args.agents.service));
    let mut report = check(&target).await;
    report.add("options", refused.into_iter().map(Outcome::Fault).collect());
    Ok(Diagnosis { report, judges, services })
}

/// Runs all checks at once.
pub async fn check(target: &Target) -> Report {
    let checks: [(&str, BoxFuture<'_, Vec<Outcome>>); _] = [
        ("version", aside(target, version::look)),
        ("identity", aside(target, identity::look)),
        ("clock", clock::look(target).boxed()),
        ("ports", ports::look(target).boxed()),
        ("reach", reach::look(target).boxed()),
        ("quorum", aside(target, quorum::look)),
        ("progress", aside(target, progress::look)),
        ("from outside", aside(target, outside::look)),
        ("link", link::look(target).boxed()),
        ("disk", aside(target, disk::look)),
        ("memory", aside(target, memory::look)),
        ("chat template", aside(target, template::look)),
        ("device", device::look(target).boxed()),
        ("engine", aside(target, engine::look)),
        ("PyTorch", aside(target, torch::look)),
        ("processor", aside(target, processor::look)),
        ("limits", aside(target, limits::look)),
        ("sensors", aside(target, guest::sensors)),
        ("agent", agent::look(target).boxed()),
        ("services", services::look(target).boxed()),
        ("store", aside(target, store::look)),
        ("HTTP", aside(target, http::look)),
    ];
    let in_time = checks.map(|(name, check)| async move {
        let limit = if name == "PyTorch" { PYTORCH_LIMIT } else { CHECK_LIMIT };
        let late = |_elapsed| vec![Outcome::NotMeasured(format!("no result within {limit:?}"))];
        (name, timeout(limit, check).await.unwrap_or_else(late))
    });
    let mut report = Report::default();
    for (name, outcomes) in join_all(in_time).await {
        report.add(name, outcomes);
    }
    report
}

/// The sentences of the node's waits for `reason`: faults that the node detects by itself are not detected again.
fn waits_for(node: &Node, reason: Reason) -> Vec<String> {
    let waits = waits::current(node).into_iter().filter(|wait| wait.reason == reason);
    waits.map(|wait| wait.text(Quotes::Hidden).to_owned()).collect()
}

/// A check that may block, on a thread of its own.
fn aside(target: &Target, look: fn(&Target) -> Vec<Outcome>) -> BoxFuture<'static, Vec<Outcome>> {
    let target = target.clone();
    let looked = async move {
        let looked = tokio::task::spawn_blocking(move || look(&target)).await;
        looked.unwrap_or_else(|failed| vec![Outcome::NotMeasured(format!("the check failed: {failed}"))])
    };
    looked.boxed()
}

#[cfg(test)]
pub(crate) mod tests {
    use starling_api::types::doctor::Outcome;

    /// The ids of the faults among `outcomes`.
    pub(crate) fn ids(outcomes: &[Outcome]) -> Vec<String> {
        let id = |outcome: &Outcome| match outcome {
            Outcome::Fault(finding) => Some(finding.id.clone()),
            Outcome::Fine(_) | Outcome::NotMeasured(_) | Outcome::Advice(_) => None,
        };
        outcomes.iter().filter_map(id).collect()
    }
}
