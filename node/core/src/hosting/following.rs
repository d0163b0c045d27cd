//! Where a server learns a model's versions: an invited one from its replica of the log, an untrusted one by asking.
//!
//! The log names every job's tasks, held-out ones included, and the optimizer's state, so untrusted servers stay outside
//! the model's group.

use super::Hosting;
use super::loading::FETCH_AGAIN;
use super::supervisor::Event;
use crate::models::LeaderError;
use crate::services::Services;
use crate::watch;
use starling_protocol::control::{ModelState, Reference};
use starling_protocol::manifest::Manifest;
use starling_protocol::roster::Level;
use starling_protocol::status::ModelStatus;
use starling_protocol::volunteers::{ExcludedCalls, VolunteerState, VolunteerStatus};
use starling_protocol::wire::{Ask, LeaderReply};
use starling_protocol::{JobId, ModelName, Timestamp};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// How often a server outside the group looks whether its duty has changed.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Pause between two questions to a group that does not know [`Ask::NextVersion`], or did not reply.
const ASK_AGAIN: Duration = Duration::from_secs(1);
/// The pause after a file could not be fetched, which is logged each time.
const HOLD_AGAIN: Duration = Duration::from_secs(30);

/// What a server does for a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Duty {
    /// It is in the model's group: it serves, holds replicas, and may come to lead.
    Member,
    /// It is untrusted, and only serves.
    Guest,
}

/// This server's duty for `model`, which it has had as `present` so far.
fn duty(services: &Services, model: &ModelName, present: Option<Duty>) -> Option<Duty> {
    match services.groups.level_for(model, services.node()) {
        Level::Owner | Level::Invited => services.groups.state(model).map(|_| Duty::Member),
        Level::Stranger if !services.groups.may_serve(model) => None,
        Level::Stranger => {
            let announced = services.models.get(model)?;
            // The next job may trust it too.
            let stays = present == Some(Duty::Guest) && announced.running_job.is_none();
            (announced.strangers().may_serve() || stays).then_some(Duty::Guest)
        }
        Level::ShutOut => None,
    }
}

/// Returns once this server's duty is another than `present`.
async fn until_changed(services: &Services, model: &ModelName, present: Option<Duty>) {
    let mut levels = services.authorization.watch();
    while duty(services, model, present) == present {
        if present != Some(Duty::Member) || levels.changed().await.is_err() {
            sleep(LOOK_EVERY).await;
        }
    }
}

impl Hosting {
    /// This node's state and tokens as a volunteer for `model`, and the calls that volunteers could not take.
    pub(crate) fn as_volunteer(&self, model: &ModelName) -> Option<(VolunteerStatus, ExcludedCalls)> {
        self.as_volunteer.lock().get(model).cloned()
    }

    fn note_as_volunteer(&self, model: &ModelName, status: VolunteerStatus, excluded: ExcludedCalls, now: Timestamp) {
        let before = self.as_volunteer.lock().insert(model.clone(), (status, excluded));
        match status.state {
            same if before.is_some_and(|(before, _)| before.state == same) => {}
            VolunteerState::Suspended => tracing::error!(%model, "this volunteer is {}", status.describe(now)),
            _ => tracing::info!(%model, "this volunteer is {}", status.describe(now)),
        }
    }

    /// Serves the newest version of `model` whenever this node may. Never returns.
    pub(crate) async fn serve(self: Arc<Self>, model: ModelName) {
        let (services, groups) = (&self.services, &self.services.groups);
        loop {
            let present = duty(services, &model, None);
            let following = async {
                match (present, groups.state(&model)) {
                    (Some(Duty::Member), Some(state)) => {
                        let files = self.hold_files(&model, state.clone(), jobs_files);
                        futures::join!(self.follow(&model, Duty::Member, state), files);
                    }
                    (Some(Duty::Guest), _) => {
                        let (versions, state) = watch::channel(Arc::default());
                        tokio::select! {
                            biased;
                            () = ask_for_versions(&self, services, &model, versions) => {}
                            () = self.follow(&model, Duty::Guest, state) => {}
                        }
                    }
                    _ => std::future::pending().await,
                }
            };
            let has_changed = tokio::select! {
                biased;
                () = until_changed(services, &model, present) => true,
                () = Box::pin(following) => false,
            };
            self.tell(&model, Event::Unfollowed).await;
            if present.is_some() {
                groups.published().set(&model, None);
            }
            if !has_changed {
                sleep(ASK_AGAIN).await;
            }
        }
    }

    /// Tells the supervisor of the model and of each new state, until their sender is gone.
    async fn follow(&self, model: &ModelName, duty: Duty, mut states: watch::Receiver<Arc<ModelState>>) {
        let Services { groups, models, blobs, .. } = &self.services;
        if !groups.may_serve(model) {
            self.tell(model, Event::Excluded).await;
        }
        // A model's name stands for one architecture, so its configuration is read once.
        let config = loop {
            let Ok(now) = states.wait_for(|state| state.weights.is_some() && !state.dropped).await else { return };
            let error = match now.files.get("config.json") {
                Some(file) => match blobs.fetch(file, &models.sources_of(model)).await {
                    Ok(config) => break Arc::new(config),
                    Err(error) => error.to_string(),
                },
                None => "model file config.json: missing".to_owned(),
            };
            tracing::warn!(%model, %error, "cannot serve yet, trying again");
            sleep(FETCH_AGAIN).await;
        };
        self.tell(model, Event::Followed { duty, config, states: states.clone() }).await;
        while states.changed().await.is_ok() {
            self.note_change(model).await;
        }
    }

    /// Has a witness hold the files without which nobody could go on from its replica of the weights. Those of a model
    /// or a job that is older than the witness were never placed on it. Never returns.
    pub(crate) async fn witness(self: Arc<Self>, model: ModelName) {
        let files = |state: &ModelState| -> Vec<Manifest> {
            let of_model = state.files.values().filter(|_| !state.dropped).cloned();
            // A step places its base only if that is new.
            let has_replica = state.weights_holders.contains(&self.services.node());
            let base = state.reference.iter().filter(|_| has_replica).map(|base| base.weights.clone());
            of_model.chain(jobs_files(state)).chain(base).collect()
        };
        loop {
            if let Some(state) = self.services.groups.state(&model) {
                self.hold_files(&model, state, files).await;
            }
            sleep(ASK_AGAIN).await;
        }
    }

    /// Holds the `files` that `state` names: a node that hosts the model may have to lead it when all others are gone,
    /// and clients ask it for agents. A task set may take long, so the weights do not wait for this.
    async fn hold_files(
        &self,
        model: &ModelName,
        mut state: watch::Receiver<Arc<ModelState>>,
        files: impl Fn(&ModelState) -> Vec<Manifest>,
    ) {
        let mut held = BTreeSet::new();
        loop {
            let now = state.borrow_and_update().clone();
            let (mut missing, mut has_failed) = (files(&now), false);
            missing.retain(|file| !held.contains(&file.hash));
            for file in missing {
                match self.services.blobs.hold(&file, &self.services.models.sources_of(model)).await {
                    Ok(()) => drop(held.insert(file.hash)),
                    Err(error) => {
                        tracing::warn!(%model, %error, "this node does not hold a model's or a job's file yet");
                        has_failed = true;
                    }
                }
            }
            // Without a job the state may never change again.
            tokio::select! {
                biased;
                changed = state.changed() => if changed.is_err() { return },
                () = sleep(HOLD_AGAIN), if has_failed => {}
            }
        }
    }
}

fn jobs_files(state: &ModelState) -> Vec<Manifest> {
    state.task_sets().chain(state.agents.manifests()).cloned().collect()
}

/// Puts each newer state of `model` into `versions`, until the group refuses to tell it.
async fn ask_for_versions(
    hosting: &Hosting,
    services: &Services,
    model: &ModelName,
    versions: watch::Sender<Arc<ModelState>>,
) {
    loop {
        // A paused server needs no versions, and each reply takes some KB of its traffic.
        let _resumed = hosting.paused.receiver().wait_for(|is_paused| !is_paused).await.is_ok();
        let known = versions.get();
        let version = known.model.as_ref().map(|_| known.version);
        let mut reply = services.models.ask_leader(model, Ask::NextVersion { known: version }).await;
        let has_waited = reply.is_ok();
        if matches!(reply, Err(LeaderError::NoLeader { .. })) {
            reply = services.models.ask_leader(model, Ask::Status).await;
        }
        match reply {
            Err(LeaderError::Refused(why)) => return tracing::info!(%model, why, "the model is closed to this server"),
            Ok(LeaderReply::Status(status)) => {
                if let Some(own) = status.volunteers.iter().find(|volunteer| volunteer.node == services.node()) {
                    hosting.note_as_volunteer(model, *own, status.excluded_calls.clone(), (services.clock)());
                }
                let state = Arc::new(state_of(model, *status));
                // I8: the member that replied may lag. A lesser branch counts once the greater one has died out.
                let (branch, current) = (state.lineage.branch, services.models.get(model).map(|it| it.branch));
                let has_outlived = branch != known.lineage.branch && current == Some(branch);
                if has_outlived || (branch, state.version) >= (known.lineage.branch, known.version) {
                    services.groups.published().set(model, Some(state.clone()));
                    versions.replace(state);
                    if has_waited {
                        continue;
                    }
                }
            }
            Ok(_) | Err(_) => {}
        }
        sleep(ASK_AGAIN).await;
    }
}

/// As much of a model's state as serving needs.
fn state_of(model: &ModelName, status: ModelStatus) -> ModelState {
    let ModelStatus { version, lineage, weights, weights_delta, reference, files, servers, .. } = status;
    ModelState {
        model: Some(model.clone()),
        version: version.unwrap_or_default(),
        // Adapters lie on these weights, which the collector must keep.
        reference: reference.map(|weights| Reference { job: JobId::default(), weights, holders: Vec::new() }),
        lineage,
        weights,
        weights_delta,
        files,
        servers,
        ..ModelState::default()
    }
}
