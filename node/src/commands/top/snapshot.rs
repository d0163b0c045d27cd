//! What the node says, for one drawing.

use super::super::node::roles;
use super::keys::{Page, View};
use crate::report::history::JobHistory;
use starling_api::client::AdminClient;
use starling_api::routes;
use starling_api::step_follower::StepFollower;
use starling_api::types::jobs::{JobEntry, JobList, JobsQuery};
use starling_api::types::nodes::{NodeEntry, NodeList};
use starling_api::types::status::Status;
use starling_api::wall_clock;
use starling_protocol::Timestamp;

/// The answers, and the steps of the chosen job.
#[derive(Clone, Debug, Default)]
pub(super) struct Snapshot {
    pub(super) status: Status,
    pub(super) jobs: JobList,
    pub(super) nodes: NodeList,
    /// Of the chosen job, or of the running one.
    pub(super) steps: StepFollower,
    /// Why the newest look failed; the answers are older then.
    pub(super) lost: Option<String>,
    /// When the node was asked.
    pub(super) at: Timestamp,
}

impl Snapshot {
    /// Asks for what `view` shows; of the steps, only for those that `before` lacks.
    pub(super) async fn look(client: &AdminClient, view: &View, before: &Self) -> anyhow::Result<Self> {
        let (status, jobs, nodes) = futures::try_join!(
            client.fetch(routes::STATUS),
            client.call(routes::JOBS, JobsQuery::ALL),
            client.fetch(routes::NODES)
        )?;
        let mut snapshot = Self { status, jobs, nodes, at: wall_clock(), ..Self::default() };
        let chosen = match view.page {
            Page::Jobs => snapshot.jobs(view).get(view.row).copied(),
            Page::Now | Page::Mesh => snapshot.jobs.running().first().copied(),
        };
        if let Some(job) = chosen.and_then(JobEntry::known) {
            let mut steps = before.steps.clone();
            // The steps that were read stay while no server tells the newer ones.
            let _unknown = steps.update(client, job).await;
            snapshot.steps = steps;
        }
        Ok(snapshot)
    }

    /// The jobs that fit the filter, the newest first.
    pub(super) fn jobs(&self, view: &View) -> Vec<&JobEntry> {
        let fits = |job: &&JobEntry| {
            let (name, state) = (job.name().unwrap_or_default(), self.state_of(job));
            job.id().is_some_and(|id| view.fits(&format!("{name} {} {id} {state}", job.model())))
        };
        self.jobs.jobs.iter().rev().filter(fits).collect()
    }

    /// `running`, `waiting` behind another job of its model, or how the job ended.
    pub(super) fn state_of(&self, job: &JobEntry) -> String {
        match job.end() {
            Some(end) => end.to_string(),
            None if self.jobs.running().iter().any(|running| running.id() == job.id()) => "running".into(),
            None => "waiting".into(),
        }
    }

    /// The nodes that fit the filter.
    pub(super) fn nodes(&self, view: &View) -> Vec<&NodeEntry> {
        let fits =
            |node: &&NodeEntry| view.fits(&format!("{} {} {}", node.record.node, roles(node), node.record.device.name));
        self.nodes.nodes.iter().filter(fits).collect()
    }

    /// Number of rows from which the user chooses.
    pub(super) fn rows(&self, view: &View) -> usize {
        match view.page {
            Page::Now => 0,
            Page::Mesh => self.nodes(view).len(),
            Page::Jobs => self.jobs(view).len(),
        }
    }

    /// The course of the job whose steps these are.
    pub(super) fn history(&self) -> JobHistory {
        let id = self.steps.steps().first().map(|step| step.job);
        let job = self.jobs.known().find(|job| Some(job.job) == id);
        job.map(|job| JobHistory::read(job, self.steps.steps())).unwrap_or_default()
    }
}
