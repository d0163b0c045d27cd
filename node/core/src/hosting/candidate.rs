//! A model that this server could load, and the claim that follows from its state and its requests.

use super::admission::{Admitted, Claim, Demand, JobClaim, LOADED_MAX, Training};
use super::fitness::trainer_of;
use super::following::Duty;
use super::model::Phase;
use crate::services::Services;
use crate::watch;
use starling_checkpoint::processor;
use starling_compute::{Compute, DevicePermit, ModelNeed, Outlook};
use starling_protocol::codec::encode;
use starling_protocol::control::{JobState, ModelState};
use starling_protocol::judge::{JudgeModel, JudgedBy};
use starling_protocol::manifest::Content;
use starling_protocol::role::RoleSpec;
use starling_protocol::{Hash, JobId, ModelName, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// A client that waits for a model asks again within this time.
const AWAITED_FOR: Duration = Duration::from_secs(10);
/// A model is needed for so long after a request.
const RECENT_FOR: Duration = Duration::from_secs(60);
/// The small files that an engine reads, besides those of a processor.
const ENGINE_FILES: [&str; 4] = ["config.json", "generation_config.json", "tokenizer.json", "tokenizer_config.json"];

/// A trainer that has memory.
pub(super) struct Trainer {
    job: Option<JobId>,
    /// The sender is the trainer's [`DevicePermit`].
    pub(super) ended: oneshot::Receiver<()>,
}

pub(super) struct Candidate {
    model: ModelName,
    pub(super) duty: Duty,
    config: Arc<Vec<u8>>,
    pub(super) states: watch::Receiver<Arc<ModelState>>,
    /// The state that `need`, `unfit` and `job` describe.
    pub(super) state: Arc<ModelState>,
    /// `None` until the model has weights.
    pub(super) need: Option<ModelNeed>,
    pub(super) unfit: Option<String>,
    job: Option<(JobId, JobClaim)>,
    /// Whether it is loaded while there is room, also if nothing needs it.
    pub(super) is_kept: bool,
    /// Whether this server now works for another job, and only lets the model's completions end.
    pub(super) is_reassigned: bool,
    /// The rank of the adapters that were opened last.
    pub(super) adapter_rank: Option<u32>,
    /// When a job or a request last needed it.
    pub(super) used_at: Option<Instant>,
    requested_at: Option<Instant>,
    /// Whether the last request could not be served.
    pub(super) is_awaited: bool,
    /// The reply to a trainer that asks for memory at this moment.
    pub(super) trainer_request: Option<oneshot::Sender<DevicePermit>>,
    pub(super) trainer: Option<Trainer>,
}

impl Candidate {
    pub(super) fn new(
        model: ModelName,
        duty: Duty,
        config: Arc<Vec<u8>>,
        states: watch::Receiver<Arc<ModelState>>,
        services: &Services,
    ) -> Self {
        Self {
            model,
            duty,
            config,
            states,
            state: Arc::default(),
            need: None,
            unfit: None,
            job: None,
            is_kept: has_few_models(services),
            is_reassigned: false,
            adapter_rank: None,
            used_at: None,
            requested_at: None,
            is_awaited: false,
            trainer_request: None,
            trainer: None,
        }
    }

    /// Takes in the model's newest state, and returns whether it is new.
    pub(super) fn refresh(&mut self, compute: &dyn Compute) -> bool {
        let (state, had_job) = (self.states.get(), self.job.is_some());
        if Arc::ptr_eq(&state, &self.state) {
            return false;
        }
        self.describe(&state, compute);
        self.state = state;
        if had_job && self.job.is_none() {
            self.used_at = Some(Instant::now());
        }
        true
    }

    fn describe(&mut self, state: &ModelState, compute: &dyn Compute) {
        let base = state.made_by_adapters().map(|made| &made.base).or(state.weights.as_ref());
        let Some(base) = base.filter(|_| !state.dropped) else {
            (self.need, self.unfit, self.job) = (None, None, None);
            return;
        };
        let same_size = self.need.take().filter(|need| need.weights_len_bytes == base.len_bytes);
        let files = ENGINE_FILES.iter().chain(&processor::FILES).map(|name| state.files.get(*name).map(|it| it.hash));
        let need = ModelNeed {
            outlook: Outlook {
                model: Some(self.model.clone()),
                may_train: self.duty == Duty::Member,
                lora_rank: trainer_of(state).lora.map(|lora| lora.rank),
            },
            config: self.config.clone(),
            weights_len_bytes: base.len_bytes,
            served_bytes: same_size.as_ref().map_or(base.len_bytes, |need| need.served_bytes),
            base: can_share_base(state).then(|| Hash::of(&encode(&(base.hash, files.collect::<Vec<_>>())))),
            trainer: None,
            is_idle: false,
        };
        if same_size.is_none() {
            let why = compute.check_fit(need.size(), None).err();
            self.unfit = why.map(|why| format!("this server cannot serve the model: {why}"));
        }
        if same_size.is_none() || self.job_id() != state.running_job().map(|job| job.job) {
            self.job = state.running_job().map(|job| (job.job, claim_of(job, &need, compute)));
        }
        self.need = Some(need);
    }

    fn job_id(&self) -> Option<JobId> {
        self.job.as_ref().map(|(id, _)| *id)
    }

    /// Returns whether it is the first request in a row that could not be served.
    pub(super) fn note_request(&mut self, is_served: bool) -> bool {
        self.requested_at = Some(Instant::now());
        self.used_at = self.requested_at;
        !std::mem::replace(&mut self.is_awaited, !is_served) && !is_served
    }

    /// Answers the trainer that asks for memory, if one does.
    pub(super) fn answer_trainer(&mut self, has_room: bool) {
        if let Some(reply) = self.trainer_request.take().filter(|_| has_room) {
            let (permit, ended) = oneshot::channel::<()>();
            self.trainer = Some(Trainer { job: self.job_id(), ended });
            let _is_gone = reply.send(Arc::new(permit));
        }
    }

    /// Whether its trainer still has memory that is now meant for other models.
    pub(super) fn is_trainer_departing(&self, services: &Services, admitted: &Admitted) -> bool {
        let is_displaced = || admitted.waits.contains_key(&self.model) && self.is_led_here(services);
        self.trainer.as_ref().is_some_and(|trainer| trainer.job != self.job_id() || is_displaced())
    }

    /// Whether the mesh wants this server to serve the model.
    pub(super) fn is_chosen(&self, services: &Services) -> bool {
        match self.duty {
            Duty::Member => services.groups.serves(services.node(), &self.state),
            Duty::Guest => services.groups.is_chosen(services.node(), &self.state.servers),
        }
    }

    fn is_led_here(&self, services: &Services) -> bool {
        services.groups.leadership(&self.model).is_some_and(|view| view.borrow().leader == Some(services.node()))
    }

    pub(super) fn claim(&mut self, services: &Services, phase: &Phase) -> Claim {
        let has_requests = phase.hosted().is_some_and(|hosted| hosted.engine.queue() > 0);
        let is_within = |time| self.requested_at.is_some_and(|at| at.elapsed() < time);
        let is_awaited = self.is_awaited && is_within(AWAITED_FOR);
        let demand = if phase.is_admitted() && (is_awaited || has_requests && self.requested_at.is_some()) {
            Demand::Busy
        } else if is_awaited {
            Demand::Awaited
        } else if !self.is_kept {
            Demand::None
        } else if is_within(RECENT_FOR) {
            Demand::Recent
        } else {
            Demand::Idle
        };
        let is_served = self.unfit.is_none() && services.groups.may_serve(&self.model) && self.is_chosen(services);
        let is_assigned = self.job.is_none() || services.is_assigned(&self.model);
        self.is_reassigned = !is_assigned && has_requests;
        let mut need = self.need.clone().filter(|_| is_served && (is_assigned || self.is_reassigned));
        if let Some(ModelNeed { outlook, .. }) = &mut need {
            outlook.lora_rank = outlook.lora_rank.max(self.adapter_rank);
        }
        Claim { model: self.model.clone(), need, demand, job: self.job_claim(services, phase) }
    }

    fn job_claim(&self, services: &Services, phase: &Phase) -> Option<JobClaim> {
        if self.duty == Duty::Guest {
            // An untrusted server knows no more of a job than that it runs, and stays with the one that it serves.
            return services.models.get(&self.model)?.running_job.map(|_| JobClaim {
                label: format!("the job of {}", self.model),
                submitted: Timestamp(u64::MAX - u64::from(phase.is_admitted())),
                partners: Vec::new(),
                helpers: Vec::new(),
                served: None,
                trainer: None,
                training: Training::Elsewhere,
            });
        }
        let (id, claim) = self.job.as_ref()?;
        let training = if self.trainer.as_ref().is_some_and(|trainer| trainer.job == Some(*id)) {
            Training::Running
        } else if self.is_led_here(services) {
            Training::Due
        } else if self.trainer_request.is_some() {
            Training::Offered
        } else {
            Training::Elsewhere
        };
        Some(JobClaim { training, ..claim.clone() })
    }
}

/// Whether the mesh has so few models that a server loads them before anything asks for them.
fn has_few_models(services: &Services) -> bool {
    let exists = |model: &ModelName| services.groups.state(model).is_some_and(|state| !state.borrow().dropped);
    services.groups.models().into_iter().filter(exists).nth(LOADED_MAX).is_none()
        && services.models.list().len() <= LOADED_MAX
}

/// A job that trains all weights, or merges the adapters of the one before it, is going to replace the base.
fn can_share_base(state: &ModelState) -> bool {
    let has_adapters = state.made_by_adapters().is_some();
    let replaces = |job: &JobState| {
        job.spec.trainer.lora.is_none() || has_adapters && job.started.is_some() && job.begins_afresh()
    };
    // The versions of former releases may be opened with their adapters merged.
    let may_be_merged = has_adapters && state.weights.as_ref().is_some_and(|it| it.content != Content::Adapted);
    !may_be_merged && !state.running_job().is_some_and(|job| job.spec.steps > 0 && replaces(job))
}

fn claim_of(job: &JobState, need: &ModelNeed, compute: &dyn Compute) -> JobClaim {
    let mut partners = Vec::new();
    let mut helpers: Vec<_> = job.spec.teacher.iter().map(|teacher| teacher.model.clone()).collect();
    for role in job.spec.roles.values() {
        match role {
            RoleSpec::Learns(model) => partners.push(model.clone()),
            RoleSpec::Frozen(model) => helpers.push(model.clone()),
            RoleSpec::Own | RoleSpec::Service { .. } => {}
        }
    }
    for judge in &job.spec.judging.judges {
        if let JudgedBy::Rubric(JudgeModel::Mesh(model), _) | JudgedBy::Compare(JudgeModel::Mesh(model), _) = &judge.by
        {
            helpers.push(model.clone());
        }
    }
    let trainer = job.spec.trainer_spec();
    let fits_alone = compute.training_memory(need.size(), &trainer).is_ok_and(|memory| memory.fits());
    JobClaim {
        label: format!("job {} of {}", job.spec.name, job.spec.model),
        submitted: job.at,
        partners,
        helpers,
        served: job.spec.feedback.as_ref().map(|feedback| feedback.served.clone()),
        trainer: fits_alone.then_some(trainer),
        training: Training::Elsewhere,
    }
}
