//! One shared step at the leader: it feeds its own trainer and the contributors from one table of parts.

use super::messages::{PartsAsk, PartsCall, PartsFailure, PartsReply, VersionWeights};
use crate::leader::Leader;
use futures::future::join_all;
use futures::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use starling_compute::train::batch::BatchSize;
use starling_compute::train::parts::{PackedSamples, Part};
use starling_compute::train::shared::{GradientSum, PartReport, Work};
use starling_protocol::codec::{decode, encode};
use starling_protocol::shared_step::{Ability, NoPart, Outcome, Pace, PartTable, Throughput};
use starling_protocol::wire::{CALL_LEN_BYTES_MAX, Service};
use starling_protocol::{JobId, NodeId, Term};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

/// A contributor has its next part while it computes one.
const PARTS_UNDER_WAY: usize = 2;
const PIECES_UNDER_WAY: usize = 4;
/// Pieces have 1 MiB, and adapters at most a few hundred.
const PIECES_MAX: usize = 4096;
/// For a call that computes no part. Four pieces in this time need 0.6 Mbit/s.
const CALL_LIMIT: Duration = Duration::from_secs(60);
/// How often membership is asked whether a contributor is still alive, and a busy one is asked again.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// What the servers have done for a step so far.
#[derive(Debug, Default)]
pub(super) struct Progress {
    pub(super) own: Throughput,
    pub(super) outcomes: BTreeMap<NodeId, Outcome>,
    /// The cause of each failure among the outcomes.
    pub(super) causes: BTreeMap<NodeId, String>,
    /// The reports of the parts that are in the leader's gradient, by their place in the batch.
    pub(super) reports: BTreeMap<usize, (NodeId, PartReport)>,
}

pub(super) struct SharedStep {
    pub(super) leader: Arc<Leader>,
    pub(super) term: Term,
    pub(super) job: JobId,
    pub(super) attempt: u64,
    /// The version that is trained, and those before it.
    pub(super) versions: Vec<VersionWeights>,
    pub(super) planned: BatchSize,
    pub(super) parts: Vec<Part>,
    pub(super) table: Mutex<PartTable>,
    /// To the leader's own trainer.
    pub(super) queue: mpsc::Sender<Work>,
    pub(super) progress: Arc<Mutex<Progress>>,
    /// Signals that a contributor's parts were added, or are open again.
    pub(super) changed: Notify,
    pub(super) begun: Instant,
}

/// A contributor's sum with what it is of.
struct Contribution {
    sum: GradientSum,
    reports: BTreeMap<usize, PartReport>,
    outcome: Outcome,
}

impl SharedStep {
    /// Returns once the leader's trainer has all that it needs for the update, or has failed.
    pub(super) async fn run(self, contributors: Vec<(NodeId, Pace)>) {
        let starting = contributors.iter().map(|(server, _)| (*server, Outcome::NoPart(NoPart::Starting)));
        self.progress.lock().outcomes.extend(starting);
        let others = async {
            join_all(contributors.into_iter().map(|(server, pace)| self.with_contributor(server, pace))).await;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            _trainer_failed = self.compute_own_parts() => {}
            () = others => {}
        }
    }

    fn now_s(&self) -> f64 {
        self.begun.elapsed().as_secs_f64()
    }

    /// `None` if the trainer has failed, which then reports the cause itself.
    async fn compute_own_parts(&self) -> Option<()> {
        let node = self.leader.context.services.node();
        while !self.table.lock().is_complete() {
            let Some(index) = self.table.lock().assign(node, self.now_s()) else {
                self.changed.notified().await;
                continue;
            };
            let (done, report) = oneshot::channel();
            self.queue.send(Work::Part { samples: self.parts[index].samples.clone(), done }).await.ok()?;
            let report = report.await.ok()?;
            self.table.lock().note_computed(node, index, self.now_s());
            self.progress.lock().reports.insert(index, (node, report));
        }
        let mut total = Box::<PartReport>::default();
        {
            let mut progress = self.progress.lock();
            progress.own = self.table.lock().throughput(node);
            progress.reports.values().for_each(|(_, report)| total.add(report));
        }
        self.queue.send(Work::End(total)).await.ok()
    }

    async fn with_contributor(&self, server: NodeId, pace: Pace) {
        let given_up = async {
            while self.leader.context.services.membership.is_live(server) {
                if self.table.lock().is_overdue(server, self.now_s()) {
                    return "its sum was so late that the leader computed its parts";
                }
                sleep(LOOK_EVERY).await;
            }
            "it no longer answers"
        };
        let contribution = tokio::select! {
            biased;
            contribution = self.contribution_of(server, pace) => contribution,
            cause = given_up => Err(PartsFailure::passing(cause)),
        };
        // Nothing may interrupt this: a sum that the trainer has got counts, whatever becomes of its server.
        let outcome = match contribution {
            Ok(Some(contribution)) => self.add(server, contribution).await,
            Ok(None) => Ok(Outcome::NoPart(NoPart::TooSlow)),
            Err(failure) => Err(failure),
        };
        let mut progress = self.progress.lock();
        let outcome = outcome.unwrap_or_else(|PartsFailure { kind, cause }| {
            self.table.lock().note_lost(server, kind == NoPart::WrongSum);
            progress.causes.insert(server, cause);
            Outcome::NoPart(kind)
        });
        progress.outcomes.insert(server, outcome);
        self.changed.notify_one();
    }

    /// `None` if the server got no part.
    async fn contribution_of(&self, server: NodeId, pace: Pace) -> Result<Option<Contribution>, PartsFailure> {
        let ability = self.prepare(server).await?;
        self.table.lock().join(server, pace, ability);
        let mut reports = BTreeMap::new();
        let mut under_way = FuturesUnordered::new();
        loop {
            while under_way.len() < PARTS_UNDER_WAY {
                let Some(index) = self.table.lock().assign(server, self.now_s()) else { break };
                let patience = self.table.lock().patience(server);
                under_way.push(self.compute_part(server, index, patience));
            }
            let Some((index, report)) = under_way.try_next().await? else { break };
            self.table.lock().note_computed(server, index, self.now_s());
            reports.insert(index, report);
        }
        let throughput = self.table.lock().throughput(server);
        self.table.lock().close(server);
        if reports.is_empty() {
            return Ok(None);
        }
        let (fetching, patience) = (Instant::now(), pace.transfer_patience().unwrap_or(Duration::MAX));
        let sum = timeout(patience, self.fetch_sum(server, &reports)).await;
        let sum =
            sum.map_err(|_late| PartsFailure::passing(format!("its sum did not come within {patience:.0?}")))??;
        let outcome = Outcome::Added { throughput, transfer_s: fetching.elapsed().as_secs_f64() };
        Ok(Some(Contribution { sum, reports, outcome }))
    }

    /// Waits for as long as the server's trainer takes to start. The step does not wait for it.
    async fn prepare(&self, server: NodeId) -> Result<Ability, PartsFailure> {
        loop {
            let ask = PartsAsk::Prepare { versions: self.versions.clone() };
            match timeout(CALL_LIMIT, self.call(server, ask, 2 * CALL_LIMIT)).await {
                Ok(Ok(PartsReply::Ready(ability))) => return Ok(ability),
                Ok(Err(PartsFailure { kind: NoPart::Starting, .. })) | Err(_) => sleep(LOOK_EVERY).await,
                Ok(reply) => return Err(unexpected(reply)),
            }
        }
    }

    async fn compute_part(
        &self,
        server: NodeId,
        index: usize,
        limit: Duration,
    ) -> Result<(usize, PartReport), PartsFailure> {
        let samples = &self.parts[index].samples;
        let ask = PartsAsk::Part {
            attempt: self.attempt,
            weights: self.versions[0].weights.hash,
            planned: self.planned,
            index,
            samples: PackedSamples::of(samples),
        };
        let report = match self.call(server, ask, limit).await {
            Ok(PartsReply::Computed(report)) => *report,
            reply => return Err(unexpected(reply)),
        };
        let size = BatchSize::of(samples);
        // Only a refused timeline may be missing.
        let is_whole = report.passed == size && report.sums.tokens == size.tokens as u64;
        let is_within = report.passed.tokens <= size.tokens
            && report.passed.episodes <= size.episodes
            && report.sums.tokens <= report.passed.tokens as u64;
        let counts_fit = is_whole || is_within && report.checks.iter().any(|check| check.is_refused);
        if !counts_fit || !report.sums.is_finite() {
            return Err(PartsFailure::new(NoPart::WrongSum, "its report is not that of its part"));
        }
        Ok((index, report))
    }

    async fn fetch_sum(
        &self,
        server: NodeId,
        reports: &BTreeMap<usize, PartReport>,
    ) -> Result<GradientSum, PartsFailure> {
        let attempt = self.attempt;
        let (weights, mut parts, pieces) = match self.call(server, PartsAsk::Finish { attempt }, CALL_LIMIT).await {
            Ok(PartsReply::Summed { weights, parts, pieces }) => (weights, parts, pieces),
            reply => return Err(unexpected(reply)),
        };
        parts.sort_unstable();
        if !parts.iter().eq(reports.keys()) {
            // A contributor begins a new sum if it has dropped the old one during a long silence.
            return Err(PartsFailure::passing("its sum is not that of the parts that it has computed"));
        }
        if weights != self.versions[0].weights.hash || pieces > PIECES_MAX {
            return Err(PartsFailure::new(NoPart::WrongSum, "its sum is not that of the step's adapters"));
        }
        let read = |piece| async move {
            match self.call(server, PartsAsk::Read { attempt, piece }, CALL_LIMIT).await {
                Ok(PartsReply::Piece(bytes)) => Ok(bytes.into_vec()),
                reply => Err(unexpected(reply)),
            }
        };
        stream::iter(0..pieces).map(read).buffered(PIECES_UNDER_WAY).try_collect().await.map(GradientSum)
    }

    async fn add(&self, server: NodeId, contribution: Contribution) -> Result<Outcome, PartsFailure> {
        let Contribution { sum, reports, outcome } = contribution;
        let (added, result) = oneshot::channel();
        let _trainer_failed = self.queue.send(Work::Sum { sum, added }).await;
        let result = result.await.map_err(|_gone| PartsFailure::passing("the leader's trainer has failed"))?;
        result.map_err(|why| PartsFailure::new(NoPart::WrongSum, why))?;
        self.progress.lock().reports.extend(reports.into_iter().map(|(index, report)| (index, (server, report))));
        self.table.lock().note_added(server);
        Ok(outcome)
    }

    async fn call(&self, server: NodeId, ask: PartsAsk, limit: Duration) -> Result<PartsReply, PartsFailure> {
        let call = PartsCall { model: self.leader.model.clone(), term: self.term, job: self.job, ask };
        let reply = self.leader.context.services.transport.call(server, Service::Parts, encode(&call).into(), limit);
        let reply = reply.await.map_err(|why| PartsFailure::new(NoPart::Failed, why))?;
        match decode("reply about parts", &reply, CALL_LEN_BYTES_MAX).map_err(PartsFailure::passing)? {
            PartsReply::Failed(failure) => Err(failure),
            reply => Ok(reply),
        }
    }
}

fn unexpected(reply: Result<PartsReply, PartsFailure>) -> PartsFailure {
    reply.err().unwrap_or_else(|| PartsFailure::passing("its reply is that of another call"))
}
