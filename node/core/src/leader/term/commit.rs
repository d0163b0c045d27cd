//! The commit of a step: its weights are stored, a second node holds them, and then the log takes the step.

use super::{Attempt, JobRun, Training, millis};
use crate::TransferError;
use crate::consensus::{Occasion, ProposeError};
use crate::leader::batch::{engines_of, judged_means, metrics_of};
use crate::leader::errors::TermError;
use crate::leader::handover::FailedAttempts;
use crate::leader::placing::{Placement, place_on_second};
use crate::leader::publish::Published;
use crate::leader::sharing::CommitTimes;
use crate::leader::volunteers::contributions;
use crate::leader::{BEAT, words};
use starling_compute::{Saved, StepReport, Stepped};
use starling_protocol::NodeId;
use starling_protocol::control::{Applied, ControlEntry, StepCommitted, StepMetrics};
use starling_protocol::manifest::{DeltaManifest, Manifest};
use starling_protocol::planted::{self, Bug};
use starling_protocol::shared_step::StepShares;
use starling_protocol::step::{EqualRewardsCause, UnusedEpisodes};
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Added to three times the usual time of publishing, before another node is asked to hold the weights too.
const HEDGE_AFTER_MIN: Duration = Duration::from_secs(2);

impl JobRun<'_> {
    /// Stores what a step has changed of the weights.
    async fn publish(&self, adapters: Option<Vec<u8>>, changed: bool) -> Result<Published, TermError> {
        let (services, loaded) = (&self.leader.context.services, self.trainer.as_ref().ok_or(TermError::NoStep)?);
        if let Some((adapters, base)) = adapters.zip(loaded.base.as_ref()) {
            return match self.published.clone().filter(|_| !changed) {
                Some(same) => Ok(same),
                None => Ok(Published::by_adapters(&services.blobs, adapters.into(), base).await?),
            };
        }
        let former = self.published.as_ref().map(|p| &p.weights).or(loaded.base.as_ref().map(|base| &base.manifest));
        let former = former.ok_or(TermError::NoWeights)?;
        if !changed {
            return Ok(Published::stored(former.clone()));
        }
        let written = loaded.trainer.save(Saved::Weights, services.blobs.writer()).await;
        let written = written.map_err(|_gone| TermError::TrainerEnded)?.map_err(TermError::TrainerFails)?;
        let is_alone = services.membership.live_holders().iter().all(|node| *node == services.node());
        Ok(Published::whole(&services.blobs, written, (!is_alone).then_some(former)).await?)
    }

    /// Stores the new weights, has a second node hold them, and only then proposes the step.
    pub(super) async fn commit(&mut self, t: Training, stepped: Stepped) -> Result<(), TermError> {
        let context = &self.leader.context;
        let train_ms = millis(t.since);
        let replicating = Instant::now();
        // Clients learn of suspensions with the announcement that the commit brings about.
        if !stepped.report.checks.is_empty() {
            self.leader.note_checks(&stepped.report.checks);
        }
        let model_state = || context.services.groups.state(&self.leader.model).map(|state| state.get());
        let before = model_state().ok_or(TermError::GroupClosed)?;
        let published = self.publish(stepped.adapters, stepped.report.changed).await?;
        let base = self.trainer.as_ref().and_then(|loaded| loaded.base.as_ref());
        let is_unlogged = |base: &Manifest| before.weights.as_ref() != Some(base);
        let is_first = self.published.is_none() && self.job.begins_afresh();
        let new_base = base.map(|it| it.manifest.clone()).filter(|it| self.base_is_new || is_first && is_unlogged(it));
        let (first, shortcut) = published.needed();
        let needed: Vec<_> = std::iter::once(first).chain(new_base.clone()).collect();
        context.services.blobs.prefer(needed.iter().chain(shortcut.as_ref().map(|d| &d.patch)));
        // I7: if the log named weights that lie on this disk alone, the death of this node would leave a version that
        // no server can load.
        let holders = self.place(needed, shortcut).await?;
        let single_replica = holders.len() == 1;
        let publishing = replicating.elapsed();
        let version = t.batch.next;
        let consumed = t.batch.consumed();
        let mut metrics =
            StepMetrics { train_ms, replicate_ms: millis(replicating), ..self.metrics(&t, &stepped.report) };
        self.add_figures_of_ledger(&mut metrics);
        self.sharing.add_shares(&t.batch, &mut metrics);
        let done_steps = self.done_steps();
        metrics.rate_factor = self.rate.note_step(&self.spec, done_steps, &stepped.report);
        self.warnings.observe(&self.spec, done_steps, &t, &mut metrics);
        let of_volunteers = metrics.volunteers.clone();
        let mut shares = StepShares::default();
        shares.add(&metrics);
        // I2, I3: the log takes the step only if `parent` is still the current version and no step consumed these
        // rollouts. Another leader may have committed its own step while this one was trained.
        let step = StepCommitted {
            job: self.job.job,
            term: self.term,
            parent: t.batch.version,
            version,
            weights: published.weights.clone(),
            weights_delta: published.delta.clone(),
            optimizer_state: None,
            holders,
            consumed: consumed.clone(),
            scores: t.batch.scores(),
            sets: t.batch.sets.clone(),
            outcomes: t.batch.outcomes.clone(),
            at: (context.services.clock)(),
            metrics,
            merged: new_base.filter(is_unlogged),
        };
        if stepped.report.changed {
            self.leader.note_cost(&step);
        }
        let facts = words::step(&step.metrics);
        self.propose(ControlEntry::StepCommitted(Box::new(step))).await?;
        tracing::info!(model = %self.leader.model, %version, "step committed: {facts}");
        self.leader.pool.lock().handle_step(self.leader.now(), &of_volunteers);
        if let Some(open) = &mut *self.leader.open.lock() {
            open.last_step = shares;
            open.single_replica = single_replica;
        }
        context.hosting.note_step(&self.leader.model).await;
        self.base_is_new = false;
        self.may_lack_checkpoint = true;
        self.state_has_changed |= stepped.report.changed;
        if let Some(loaded) = &mut self.trainer {
            loaded.base.take_if(|_| !published.has_adapters);
            if stepped.report.changed {
                self.leader.copying.expect(self.job.job, publishing);
                self.changed_at = Some(version);
            }
            if self.state_has_changed && self.leader.copying.is_due(version, &before) {
                let written = loaded.trainer.save(Saved::OptimizerState, context.services.blobs.writer());
                self.leader.copy_state((self.term, version), written);
                self.state_has_changed = false;
            }
        }
        let (waited, trained) = (Duration::from_millis(t.collect_ms), Duration::from_millis(train_ms));
        let times = CommitTimes { waited, trained, committed: replicating.elapsed() };
        self.sharing.note_committed(version, &published, times);
        self.published = Some(published);
        if t.attempt != Attempt::Skip {
            self.leader.skipped.store(false, Ordering::Relaxed);
        }
        // I3: the rollouts are consumed only now that the step is committed. After a failed proposal the term starts
        // again and reads from the log whether they were.
        self.leader.with_ledger(|l| {
            l.note_published(self.leader.now(), replicating.elapsed());
            l.handle_committed(version, &consumed);
        });
        self.leader.store_old_settled(&consumed).await?;
        self.collecting_since = Instant::now();
        Ok(())
    }

    fn metrics(&self, t: &Training, report: &StepReport) -> StepMetrics {
        let mut metrics = StepMetrics {
            engines: self.trainer.as_ref().map(|loaded| engines_of(&t.batch, loaded.trainer.name())),
            judges: judged_means(&t.batch, &self.spec.judging),
            volunteers: contributions(&t.batch, &t.volunteers, &report.checks),
            volunteer_names: self.leader.names_of(&t.volunteers),
            accepted_volunteers: self.leader.listed_volunteers().unwrap_or_default().accepted,
            collect_ms: t.collect_ms,
            ..metrics_of(&t.batch, report, self.limits.context_len)
        };
        let uninformative = t.batch.groups.iter().filter(|group| group.advantages.is_none());
        let uninformative: Vec<Vec<_>> =
            uninformative.map(|group| group.rollouts.iter().map(|accepted| &accepted.rollout).collect()).collect();
        metrics.equal_rewards_cause =
            EqualRewardsCause::with_policy(metrics.equal_rewards_cause, &uninformative, self.spec.evaluate.pass_reward);
        // The causes are about repeated runs of one task, which rated calls are not.
        metrics.equal_rewards_cause.take_if(|_| self.spec.feedback.is_some());
        if let Some(prepared) = &t.prepared {
            self.source.amend_metrics(prepared, &mut metrics);
        }
        metrics
    }

    /// Adds what limits the job, how the episodes ended, and which ones went unused since the last call.
    fn add_figures_of_ledger(&mut self, metrics: &mut StepMetrics) {
        if self.spec.supervised {
            return;
        }
        self.leader.with_ledger(|ledger| {
            metrics.bottleneck = ledger.bottleneck().filter(|_| self.spec.feedback.is_none());
            metrics.episode_stats = Some(ledger.take_episode_stats());
            metrics.lowest_rewards.clone_from(ledger.lowest_rewards_of_batch());
            metrics.limit_rewards = ledger.limit_rewards_of_batch();
            metrics.unused = Some(UnusedEpisodes::between(&self.logged_counts, ledger.counts()));
            self.logged_counts = ledger.counts().clone();
        });
    }

    /// Has a second node hold new weights. Waits, and reports it, while a live holder exists but none takes them.
    async fn place(&self, manifests: Vec<Manifest>, delta: Option<DeltaManifest>) -> Result<Vec<NodeId>, TermError> {
        let refused = |peer: NodeId, why: TransferError| {
            self.passed_over.lock().insert(peer);
            self.leader.doing(format!("placing new weights: {} does not take them: {why}", peer.short()));
            tracing::warn!(peer = %peer.short(), %why, "a holder did not take the new weights");
        };
        let services = &self.leader.context.services;
        // Whoever serves the model has its former weights, and needs the new ones anyway.
        let mut servers = services.models.servers_of(&self.leader.model);
        {
            // Servers that were slow or have failed are asked last, until that is true of all.
            let mut passed_over = self.passed_over.lock();
            servers.retain(|server| *server != services.node());
            passed_over.retain(|node| servers.contains(node));
            if passed_over.len() == servers.len() {
                passed_over.clear();
            }
            servers.retain(|server| !passed_over.contains(server));
        }
        let hedge_after = self.leader.usual_publishing().map(|usual| 3 * usual + HEDGE_AFTER_MIN);
        let placement = Placement { manifests, delta, preferred: &servers, hedge_after };
        let mut rounds = FailedAttempts::new();
        let may_retry = || match rounds.add() && self.leader.successor(Occasion::Stuck).is_some() {
            true => Err(TermError::Unplaced),
            false => Ok(()),
        };
        place_on_second((services, &self.leader.model), placement, may_retry, refused).await.map_err(|why| match why {
            TermError::Unplaced => why,
            _ => TermError::StepLost(Box::new(why)),
        })
    }

    pub(super) async fn propose(&self, entry: ControlEntry) -> Result<(), TermError> {
        if planted::has(Bug::SkipFencing) {
            return Ok(self.leader.context.services.models.propose(&self.leader.model, entry).await?);
        }
        let mut proposed = pin!(self.leader.context.services.groups.propose_as(&self.leader.model, self.term, entry));
        let outcome = loop {
            match timeout(BEAT, &mut proposed).await {
                Ok(outcome) => break outcome,
                Err(_elapsed) => {
                    let why = self.leader.context.services.groups.why_nothing_passes(&self.leader.model);
                    self.leader
                        .doing(format!("waiting for a majority of the voters to confirm the latest change: {why}"));
                }
            }
        };
        match outcome {
            Ok(Applied::Yes | Applied::Already) => Ok(()),
            Ok(Applied::Refused(why)) => Err(TermError::Refused(why)),
            Err(e @ ProposeError::Unknown { .. }) => Err(TermError::OutcomeUnknown(e)),
            Err(e) => Err(e.into()),
        }
    }
}
