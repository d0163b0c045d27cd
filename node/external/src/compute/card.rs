//! The plan for all models on the node's devices, and which running vLLM stands for which of its bases.

use crate::{BasePlan, Plan};
use parking_lot::Mutex;
use starling_protocol::{Hash, ModelName};
use std::sync::{Arc, Weak};
use tokio_util::sync::CancellationToken;

/// The models that share one vLLM.
#[derive(Clone, Debug)]
pub(super) struct PlannedBase {
    /// As [`starling_compute::ModelNeed::base`].
    pub(super) key: Option<Hash>,
    pub(super) models: Vec<ModelName>,
    /// The models of [`BasePlan::trainers`].
    pub(super) trained: Vec<ModelName>,
    pub(super) max_lora_rank: u32,
    pub(super) plan: BasePlan,
}

/// The memory that a vLLM has from the beginning of its start.
#[derive(Debug)]
pub(super) struct Booking {
    pub(super) plan: Plan,
    pub(super) max_lora_rank: u32,
    /// Cancelled when the vLLM does not suit the plan any more, which ends it.
    pub(super) retired: CancellationToken,
    /// That of the planned base for which it has stood last.
    key: Mutex<Option<Hash>>,
    members: Mutex<Vec<Weak<Member>>>,
}

/// A model's part in a booking.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) booking: Arc<Booking>,
    model: Option<ModelName>,
    /// Cancelled when the model must leave this vLLM.
    pub(super) outdated: CancellationToken,
}

#[derive(Debug, Default)]
pub(super) struct Card {
    pub(super) bases: Vec<PlannedBase>,
    bookings: Vec<Weak<Booking>>,
}

impl Booking {
    pub(super) fn new(plan: Plan, max_lora_rank: u32, key: Option<Hash>) -> Arc<Self> {
        let retired = CancellationToken::new();
        Arc::new(Self { plan, max_lora_rank, retired, key: Mutex::new(key), members: Mutex::default() })
    }

    pub(super) fn add(self: Arc<Self>, model: Option<ModelName>) -> Arc<Member> {
        let member = Arc::new(Member { outdated: self.retired.child_token(), booking: self.clone(), model });
        let mut members = self.members.lock();
        members.retain(|member| member.strong_count() > 0);
        members.push(Arc::downgrade(&member));
        member
    }

    fn members(&self) -> Vec<Arc<Member>> {
        self.members.lock().iter().filter_map(Weak::upgrade).filter(|it| !it.outdated.is_cancelled()).collect()
    }

    fn serves(&self, base: &PlannedBase) -> bool {
        self.members().iter().any(|member| member.is_of(base))
    }

    fn fits_into(&self, base: &PlannedBase) -> bool {
        // The files of a new version may have a shorter header.
        self.plan.sampler_bytes <= base.plan.serving.sampler_bytes + (1 << 20)
            && self.max_lora_rank >= base.max_lora_rank
    }
}

impl Member {
    fn is_of(&self, base: &PlannedBase) -> bool {
        self.model.as_ref().is_some_and(|model| base.models.contains(model))
    }
}

impl Card {
    /// Takes a new plan, and retires the vLLMs that do not suit it.
    pub(super) fn replace(&mut self, bases: Vec<PlannedBase>) {
        let mut unserved: Vec<&PlannedBase> = bases.iter().collect();
        for booking in self.bookings.iter().filter_map(Weak::upgrade) {
            let mut key = booking.key.lock();
            // If its models part ways, those that keep their base stay.
            let own = (0..unserved.len()).filter(|index| booking.serves(unserved[*index]));
            let own = own.min_by_key(|index| unserved[*index].key != *key);
            // A restart takes minutes, so it is worth it only for a much larger KV cache.
            let suits = |base: &PlannedBase| {
                booking.fits_into(base) && base.plan.serving.kv_cache_bytes / 2 <= booking.plan.kv_cache_bytes
            };
            let Some(index) = own.filter(|index| suits(unserved[*index])) else {
                booking.retired.cancel();
                continue;
            };
            let base = unserved.remove(index);
            *key = base.key;
            booking.members().iter().filter(|member| !member.is_of(base)).for_each(|member| member.outdated.cancel());
        }
        self.bases = bases;
    }

    /// Adds `model` to the vLLM of its base if that `is_running`, or else to a new booking. `None` if it is not planned.
    pub(super) fn book(
        &mut self,
        model: &ModelName,
        is_running: impl Fn(&Arc<Booking>) -> bool,
    ) -> Option<Arc<Member>> {
        self.bookings.retain(|booking| booking.upgrade().is_some_and(|booking| is_running(&booking)));
        let base = self.bases.iter().find(|base| base.models.contains(model))?;
        let booking = self.booking_of(base).unwrap_or_else(|| {
            let booking = Booking::new(base.plan.serving.clone(), base.max_lora_rank, base.key);
            self.bookings.push(Arc::downgrade(&booking));
            booking
        });
        Some(booking.add(Some(model.clone())))
    }

    fn booking_of(&self, base: &PlannedBase) -> Option<Arc<Booking>> {
        self.bookings.iter().filter_map(Weak::upgrade).find(|booking| booking.serves(base))
    }

    pub(super) fn plan_of_trainer(&self, model: &ModelName) -> Option<Plan> {
        let mut all = self.bases.iter().flat_map(|base| base.trained.iter().zip(&base.plan.trainers));
        all.find(|(own, _)| *own == model).map(|(_, plan)| plan.clone())
    }

    /// Whether the plan `with` one more model takes nothing of use from those `without` it, and restarts no vLLM.
    pub(super) fn costs_nothing(&self, without: &[PlannedBase], with: &[PlannedBase]) -> bool {
        let has_trainers = with.iter().any(|base| !base.trained.is_empty());
        with.iter().all(|after| {
            let running_fits = self.booking_of(after).map(|booking| booking.fits_into(after));
            let Some(before) = without.iter().find(|before| after.models.contains(&before.models[0])) else {
                return running_fits != Some(false);
            };
            let keeps_cache = before.plan.serving.kv_cache_bytes <= after.plan.serving.kv_cache_bytes;
            let serves_as_well = match running_fits {
                Some(true) => keeps_cache || !has_trainers,
                Some(false) => keeps_cache && before.max_lora_rank == after.max_lora_rank,
                None => keeps_cache,
            };
            let mut trainers = after.plan.trainers.iter().zip(&before.plan.trainers);
            serves_as_well && trainers.all(|(after, before)| after.trains_as_well_as(before))
        })
    }
}
