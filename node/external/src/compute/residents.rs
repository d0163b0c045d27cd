//! The engines that have memory on the node's devices. Trainers compute one at a time, and follow a new plan without a
//! restart, which would cost them their optimizer's state.

use super::card::Card;
use super::sampler::Replicas;
use super::turns::Samplers;
use crate::{Plan, Sharing, TorchTrainer};
use parking_lot::{FairMutex, Mutex};
use starling_compute::TrainError;
use starling_protocol::ModelName;
use std::sync::{Arc, Weak};

pub(super) const MOVED: &str = "the plan for this server's jobs has moved the trainer to other GPUs";

#[derive(Debug, Default)]
pub(super) struct Residents {
    /// Nothing blocks while this is locked.
    pub(super) card: Mutex<Card>,
    pub(super) samplers: Samplers<Replicas>,
    trainers: Mutex<Vec<Weak<ResidentTrainer>>>,
    /// Held by the trainer that computes. It is locked before the samplers' GPU, and that before a trainer's `torch`.
    turn: FairMutex<()>,
}

#[derive(Debug)]
pub(super) struct ResidentTrainer {
    model: Option<ModelName>,
    /// The plan that its memory follows.
    pub(super) plan: Mutex<Plan>,
    /// Once it is lost, the reason.
    pub(super) torch: Mutex<Result<TorchTrainer, String>>,
}

impl ResidentTrainer {
    pub(super) fn new(model: Option<ModelName>, plan: Plan) -> Arc<Self> {
        Arc::new(Self { model, plan: Mutex::new(plan), torch: Mutex::new(Err("PyTorch has not started".into())) })
    }
}

/// Frees what the trainer may not keep between its turns.
fn rest(torch: &mut TorchTrainer, plan: &Plan) -> Result<(), TrainError> {
    if plan.trainer_leaves_gpu {
        torch.offload()?;
    }
    torch.limit(plan.trainer_limit_bytes)
}

impl Residents {
    pub(super) fn add(&self, trainer: &Arc<ResidentTrainer>) {
        let mut trainers = self.trainers.lock();
        trainers.retain(|trainer| trainer.strong_count() > 0);
        trainers.push(Arc::downgrade(trainer));
    }

    /// The trainer's part of the card's plan. One that is not in it keeps what it has.
    fn plan_of(&self, trainer: &ResidentTrainer) -> Plan {
        let planned = trainer.model.as_ref().and_then(|model| self.card.lock().plan_of_trainer(model));
        planned.unwrap_or_else(|| trainer.plan.lock().clone())
    }

    /// Has all trainers follow the card's plan, which waits for a step under way if that has changed.
    pub(super) fn settle(&self) {
        let trainers: Vec<_> = self.trainers.lock().iter().filter_map(Weak::upgrade).collect();
        for trainer in trainers {
            let changed = || Some(self.plan_of(&trainer)).filter(|plan| *plan != *trainer.plan.lock());
            if changed().is_none() {
                continue;
            }
            let mut torch = trainer.torch.lock();
            // The plan may have changed again during that wait.
            let Some(plan) = changed() else { continue };
            let former = std::mem::replace(&mut *trainer.plan.lock(), plan.clone());
            let Ok(running) = &mut *torch else { continue };
            running.resize(&former, &plan);
            if plan.trainer != former.trainer {
                *torch = Err(MOVED.into());
            } else if let Err(error) = rest(running, &plan) {
                *torch = Err(error.to_string());
            } else if let Some(model) = &trainer.model {
                tracing::info!(%model, longest_sample = running.longest_sample(), "the plan has changed: {plan}");
            }
        }
    }

    /// Calls `work` in a turn of `trainer`, with the plan that it has then.
    pub(super) fn in_turn<T>(
        &self,
        trainer: &ResidentTrainer,
        work: impl FnOnce(&mut Result<TorchTrainer, String>, &Plan) -> T,
    ) -> T {
        let _turn = self.turn.lock();
        let run = |torch: &mut Result<TorchTrainer, String>| {
            let plan = trainer.plan.lock().clone();
            let done = work(torch, &plan);
            let trainers: usize = self.card.lock().bases.iter().map(|base| base.trained.len()).sum();
            // Its process must have left the GPU before the others go on.
            if (plan.trainer_leaves_gpu || trainers > 1)
                && let Ok(Err(error)) = torch.as_mut().map(|running| rest(running, &plan))
            {
                *torch = Err(error.to_string());
            }
            done
        };
        self.settle();
        let mut torch = trainer.torch.lock();
        if trainer.plan.lock().sharing != Sharing::InTurns {
            return run(&mut torch);
        }
        drop(torch);
        self.samplers.asleep(|| run(&mut trainer.torch.lock()))
    }
}
