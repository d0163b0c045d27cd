//! Starts the runs of a group: the first one, the one after a failed write, and the one in another branch.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use starling_protocol::control::ModelState;
use starling_protocol::{Lineage, ModelName, NodeId, Term};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::Groups;
use super::group::{Group, Raft};
use super::quiet::FEW_GROUPS;
use super::supervisor::{EVENTS_MAX, Supervisor};
use crate::access::authorization::MODELS_MAX;
use crate::consensus::errors::GroupError;
use crate::consensus::log::disk::Disk;
use crate::consensus::log::log_store::LogStore;
use crate::consensus::log::state_machine::StateMachine;
use crate::consensus::log::type_config::Seat;
use crate::consensus::rpc::acknowledged::Acknowledged;
use crate::consensus::rpc::incoming::Incoming;
use crate::consensus::rpc::network::Network;
use crate::consensus::rules::facts::needs_no_leader;
use crate::consensus::rules::state::GroupState;
use crate::consensus::view::LeaderView;
use crate::runtime::blocking;
use crate::watch::{Sender, channel};

/// How often a disk that failed is tried again; it must take writes once before this node stands again.
const PROBE_EVERY: Duration = Duration::from_secs(5);

impl Groups {
    /// Opens every group that the store knows, and returns their models.
    ///
    /// # Errors
    /// [`GroupError`] of the first that does not open; the ones before it are open then.
    pub async fn open_existing(self: &Arc<Self>) -> Result<Vec<ModelName>, GroupError> {
        let store = self.store.clone();
        let models = blocking(move || starling_storage::raft_log::groups(&store))
            .await
            .unwrap_or_else(|_stopped| Ok(Vec::new()));
        let models = models.map_err(GroupError::List)?;
        for model in &models {
            self.open_as(model, None, &Lineage::default(), models.len() > FEW_GROUPS).await?;
        }
        Ok(models)
    }

    /// Opens the group, in the branch that the store has it in, or in `lineage` if this node was not in it yet.
    pub(super) async fn open(
        self: &Arc<Self>,
        model: &ModelName,
        inviter: Option<NodeId>,
        lineage: &Lineage,
    ) -> Result<Arc<Group>, GroupError> {
        self.open_as(model, inviter, lineage, false).await
    }

    /// With `may_be_quiet`, a group that has nothing to do starts quiet. Members that are awake will wake it.
    async fn open_as(
        self: &Arc<Self>,
        model: &ModelName,
        inviter: Option<NodeId>,
        lineage: &Lineage,
        may_be_quiet: bool,
    ) -> Result<Arc<Group>, GroupError> {
        let _one_at_a_time = self.opening.lock().await;
        if let Some(group) = self.group(model) {
            return Ok(group);
        }
        if self.groups.lock().len() >= MODELS_MAX {
            return Err(GroupError::TooMany { model: model.clone(), max: MODELS_MAX });
        }
        let disk = Disk::new(Arc::new(self.store.clone()), model.clone());
        let store_failed = |source| GroupError::Store { model: model.clone(), source };
        let lineage = lineage.clone();
        let own = (self.node, Seat { store: self.store_id });
        let seat = move |disk: &Disk| disk.settle_salvage(own).and_then(|()| disk.seat(inviter, &lineage));
        disk.run(seat).await.map_err(store_failed)?;
        let (leadership, _) = channel(LeaderView::default());
        let (state, _) = channel(Arc::default());
        self.run(model, leadership, state, may_be_quiet).await
    }

    /// Starts the group over after its run ended with an error; readers keep their feeds.
    ///
    /// Boxed, because the supervisor of the new run may call this too.
    fn reopen<'a>(self: &'a Arc<Self>, ended: &'a Group) -> BoxFuture<'a, Result<(), GroupError>> {
        Box::pin(async move {
            let _one_at_a_time = self.opening.lock().await;
            if ended.closed.is_cancelled() {
                return Ok(()); // it changed its branch meanwhile, and runs
            }
            ended.disk.retire().await;
            self.run(&ended.model, ended.leadership.clone(), ended.state.clone(), false).await?;
            ended.closed.cancel();
            Ok(())
        })
    }

    /// Boxed: a run may start its successor, and openraft's start alone is a future of 16 KiB.
    fn run<'a>(
        self: &'a Arc<Self>,
        model: &'a ModelName,
        leadership: Sender<LeaderView>,
        state: Sender<Arc<ModelState>>,
        may_be_quiet: bool,
    ) -> BoxFuture<'a, Result<Arc<Group>, GroupError>> {
        Box::pin(self.scope.run(Box::pin(self.start_group(model, leadership, state, may_be_quiet))))
    }

    async fn start_group(
        self: &Arc<Self>,
        model: &ModelName,
        leadership: Sender<LeaderView>,
        state: Sender<Arc<ModelState>>,
        may_be_quiet: bool,
    ) -> Result<Arc<Group>, GroupError> {
        let refused = |e: &dyn std::fmt::Display| GroupError::Raft { model: model.clone(), reason: e.to_string() };
        let disk = Disk::new(Arc::new(self.store.clone()), model.clone());
        let store_failed = |source| GroupError::Store { model: model.clone(), source };
        let stored = disk.run(|d| Ok((d.lineage()?, d.inviter()?, d.vote()?))).await;
        let (lineage, inviter, vote) = stored.map_err(store_failed)?;
        let first_term = Term(vote.map_or(0, |vote| vote.leader_id.term));
        // I8: readers may look before the supervisor's first step.
        leadership.modify(|view| {
            view.term = view.term.max(first_term);
            false
        });
        let machine = StateMachine::open(disk.clone(), state.clone(), self.membership.clone());
        let machine = machine.await.map_err(store_failed)?;
        let is_quiet = may_be_quiet && needs_no_leader(&state.get());
        let config = Arc::new(self.config.raft(model, is_quiet).validate().map_err(|e| refused(&e))?);
        let (quiet, _) = channel(is_quiet);
        let (events, mailbox) = mpsc::channel(EVENTS_MAX);
        let closed = self.shutdown.child_token();
        let acknowledged = Acknowledged::default();
        let network = Network {
            transport: self.transport.clone(),
            model: model.clone(),
            branch: lineage.branch,
            store: self.store_id,
            invited: self.invited.clone(),
            outages: Default::default(),
            acknowledged: acknowledged.clone(),
            quiet: quiet.receiver(),
            closed: closed.clone(),
        };
        let raft = Raft::new(self.node, config, network, LogStore::new(disk.clone()), machine)
            .await
            .map_err(|e| refused(&e))?;
        if !is_quiet {
            tracing::info!(%model, version = %state.get().version, line = %lineage.branch, "group opened");
        }
        let (supervised, _) = channel(GroupState::new(Instant::now(), &self.config, inviter, is_quiet));
        let group = Arc::new(Group {
            model: model.clone(),
            lineage,
            first_term,
            raft,
            disk,
            incoming: Incoming::default(),
            acknowledged,
            events,
            supervised: supervised.receiver(),
            quiet: quiet.receiver(),
            closed,
            leadership,
            state,
        });
        self.groups.lock().insert(model.clone(), group.clone());
        let supervisor = Supervisor { groups: self.clone(), group: group.clone(), state: supervised, quiet };
        drop(self.scope.spawn(supervisor.run(mailbox)));
        Ok(group)
    }

    /// Waits until the disk takes writes again, and starts the group over.
    pub(super) async fn revive(self: &Arc<Self>, group: &Group) {
        loop {
            tokio::select! {
                biased;
                () = group.closed.cancelled() => return,
                () = sleep(PROBE_EVERY) => {}
            }
            if self.store.failing().is_some() {
                continue; // probed by `probe_disk`
            }
            match self.reopen(group).await {
                Ok(()) => return,
                Err(error) => tracing::warn!(model = %group.model, %error, "the group does not start over yet"),
            }
        }
    }

    /// Tries the disk again after a write has failed, for as long as the node runs.
    pub(super) async fn probe_disk(self: Arc<Self>) {
        loop {
            tokio::select! {
                biased;
                () = self.shutdown.cancelled() => return,
                () = sleep(PROBE_EVERY) => {}
            }
            if self.store.failing().is_some() {
                let store = self.store.clone();
                match blocking(move || store.probe()).await {
                    Ok(Ok(())) => tracing::info!("the store takes writes again"),
                    Ok(Err(error)) => tracing::debug!(%error, "the store still does not take writes"),
                    Err(_stopped) => return,
                }
            }
        }
    }

    /// Ends this run of the group, changes its branch by `change` in the store, and starts the next run in the branch
    /// that the store then has: the new one if the change succeeded, else the old one. Cancel-safe: a change that has
    /// begun is completed.
    pub(super) async fn change_branch<T: Send + 'static>(
        self: &Arc<Self>,
        group: &Arc<Group>,
        change: impl FnOnce(&Disk) -> io::Result<T> + Send + 'static,
    ) -> Result<T, GroupError> {
        let changed = self.scope.spawn(self.clone().change_branch_now(group.clone(), change));
        changed.await.unwrap_or_else(|_the_node_ends| Err(GroupError::Changed { model: group.model.clone() }))
    }

    async fn change_branch_now<T: Send + 'static>(
        self: Arc<Self>,
        group: Arc<Group>,
        change: impl FnOnce(&Disk) -> io::Result<T> + Send + 'static,
    ) -> Result<T, GroupError> {
        let _one_at_a_time = self.opening.lock().await;
        let model = group.model.clone();
        if !self.group(&model).is_some_and(|now| Arc::ptr_eq(&now, &group)) || group.closed.is_cancelled() {
            return Err(GroupError::Changed { model });
        }
        group.closed.cancel();
        group.disk.retire().await;
        let term = group.leadership.get().term;
        let wait = Some(format!("the group of {model} changes its line"));
        group.publish(LeaderView { term, wait, ..LeaderView::default() });
        if let Err(error) = group.raft.shutdown().await {
            tracing::debug!(%model, %error, "group did not stop in order");
        }
        let disk = Disk::new(Arc::new(self.store.clone()), model.clone());
        let changed = disk.run(change).await.map_err(|source| GroupError::Store { model: model.clone(), source });
        match self.run(&model, group.leadership.clone(), group.state.clone(), false).await {
            Ok(next) => self.pass_on_rivals(&group, &next).await,
            Err(error) => {
                tracing::warn!(%model, %error, "the group does not start over yet");
                drop(self.scope.spawn(self.clone().run_later(group)));
            }
        }
        changed
    }

    /// Starts a group over that could not be started at once, until it can.
    async fn run_later(self: Arc<Self>, ended: Arc<Group>) {
        loop {
            tokio::select! {
                biased;
                () = self.shutdown.cancelled() => return,
                () = sleep(PROBE_EVERY) => {}
            }
            let _one_at_a_time = self.opening.lock().await;
            match self.run(&ended.model, ended.leadership.clone(), ended.state.clone(), false).await {
                Ok(_) => return,
                Err(error) => tracing::warn!(model = %ended.model, %error, "the group does not start over yet"),
            }
        }
    }
}
