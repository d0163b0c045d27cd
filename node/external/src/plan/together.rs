//! One plan for several bases and trainers on the same devices.
//!
//! Each base has one vLLM, on the devices that it would take alone, and at most with the KV cache that it would have
//! alone. Trainers compute one at a time, so the memory for activations counts once.

use super::serving::Serving;
use super::sizes::{HOST_PROCESSES_BYTES, PROCESS_BYTES, Sizes};
use super::{Arrangement, LONG_TOKENS, Plan, PlanInput, Sharing, USEFUL_TOKENS};
use starling_protocol::job::TrainerSpec;

/// The weights that some models share, and the trainers of their jobs.
#[derive(Clone, Debug)]
pub struct BaseInput<'a> {
    /// Its `trainer` is not read. All bases have the same machine.
    pub input: PlanInput<'a>,
    pub trainers: Vec<&'a TrainerSpec>,
}

/// The part of one base.
#[derive(Clone, Debug, PartialEq)]
pub struct BasePlan {
    pub serving: Plan,
    /// One for each of [`BaseInput::trainers`].
    pub trainers: Vec<Plan>,
}

struct Base<'a> {
    input: PlanInput<'a>,
    trainers: &'a [&'a TrainerSpec],
    sizes: Sizes<'a>,
    serving: Serving<'a>,
    alone: Plan,
}

/// One way to divide the devices.
struct Layout {
    /// The trainers' devices, with nothing on them yet.
    place: Arrangement,
    /// Whether a trainer that waits keeps only its CUDA context there.
    trainers_leave: bool,
    /// The length of a sample for which each trainer must have room.
    sample_tokens: usize,
    least_cache: CacheSize,
    most_cache: CacheSize,
}

#[derive(Clone, Copy)]
enum CacheSize {
    Useful,
    DefaultStep,
    AsAlone,
}

fn total(bytes: impl Iterator<Item = u64>) -> u64 {
    bytes.fold(0, u64::saturating_add)
}

impl BasePlan {
    /// The plans in the order of `bases`, of which the earlier ones get spare memory first. `None` if they do not fit.
    #[must_use]
    pub fn together(bases: &[BaseInput<'_>]) -> Option<Vec<Self>> {
        let bases: Vec<Base<'_>> = bases.iter().map(Base::new).collect::<Option<_>>()?;
        match &bases[..] {
            [] => Some(Vec::new()),
            [only] if only.trainers.len() <= 1 => {
                let trained = only.trainers.iter().map(|spec| {
                    let plan = Plan::without_remedies(PlanInput { trainer: Some(spec), ..only.input });
                    plan.ok().filter(|plan| plan.cannot_train.is_none())
                });
                let trainers: Vec<Plan> = trained.collect::<Option<_>>()?;
                let cache_bytes = trainers.first().unwrap_or(&only.alone).kv_cache_bytes;
                Some(vec![Self { serving: only.with_cache(cache_bytes)?, trainers }])
            }
            all => layouts(all).iter().find_map(|layout| layout.plan(all)),
        }
    }
}

impl<'a> Base<'a> {
    fn new(base: &'a BaseInput<'a>) -> Option<Self> {
        let input = PlanInput { trainer: None, ..base.input };
        let whole = Sizes::new(&input);
        let serving = Serving::new(&input, &whole);
        let sizes = whole.divided_by(serving.tensor_parallel_size());
        Some(Self { input, trainers: &base.trainers, sizes, serving, alone: Plan::without_remedies(input).ok()? })
    }

    fn cache_bytes(&self, size: CacheSize) -> u64 {
        let bytes = match size {
            CacheSize::Useful => self.sizes.kv_cache(2 * USEFUL_TOKENS),
            CacheSize::DefaultStep => self.sizes.default_step_cache(),
            CacheSize::AsAlone => u64::MAX,
        };
        // The operator's choice holds for every base.
        if self.input.cache_bytes.is_some() { self.alone.kv_cache_bytes } else { bytes.min(self.alone.kv_cache_bytes) }
    }

    fn with_cache(&self, bytes: u64) -> Option<Plan> {
        if bytes == self.alone.kv_cache_bytes {
            return Some(self.alone.clone());
        }
        Plan::without_remedies(PlanInput { cache_bytes: Some(bytes), ..self.input }).ok()
    }
}

fn trainers<'a>(bases: &'a [Base<'a>]) -> impl Iterator<Item = (&'a Base<'a>, &'a TrainerSpec)> {
    bases.iter().flat_map(|base| base.trainers.iter().map(move |spec| (base, *spec)))
}

/// The layouts to try, in the order of [`Plan::new`].
fn layouts(bases: &[Base<'_>]) -> Vec<Layout> {
    let Some(widest) = bases.iter().min_by_key(|base| base.serving.rest.len()) else { return Vec::new() };
    let usual = |place, trainers_leave| Layout {
        place,
        trainers_leave,
        sample_tokens: USEFUL_TOKENS,
        least_cache: CacheSize::Useful,
        most_cache: CacheSize::AsAlone,
    };
    let beside = Arrangement::beside(&widest.input, &widest.serving, 0);
    // A 4-bit base trains on one GPU only.
    let Some((strictest, _)) = trainers(bases).max_by_key(|(base, _)| base.input.shape.is_int4) else {
        return vec![usual(beside, false)];
    };
    let parallelism = widest.input.parallelism;
    // Remote ranks join one trainer, and shards cannot leave their GPUs.
    let is_local = parallelism.remote.is_none();
    if !is_local && trainers(bases).count() > 1 {
        return Vec::new();
    }
    let separate = || Arrangement::separate(&strictest.input, &widest.serving.rest);
    let mut all: Vec<_> = separate().map(|place| usual(place, false)).collect();
    all.extend(separate().take(1).filter(|it| is_local && it.devices.processes() == 1).map(|place| usual(place, true)));
    if !all.is_empty() && parallelism.train_gpus.is_some() {
        return all;
    }
    all.push(Layout {
        sample_tokens: LONG_TOKENS,
        least_cache: CacheSize::DefaultStep,
        ..usual(beside.clone(), false)
    });
    if is_local && !beside.devices.is_cpu() && bases.iter().all(|base| base.input.may_train) {
        all.push(usual(Arrangement { sharing: Sharing::InTurns, ..beside.clone() }, true));
    }
    all.push(Layout { most_cache: CacheSize::DefaultStep, ..usual(beside, false) });
    all
}

impl Layout {
    fn plan(&self, bases: &[Base<'_>]) -> Option<Vec<BasePlan>> {
        let Base { input, serving, .. } = &bases[0];
        let is_on_cpu = self.place.devices.is_cpu();
        let host_bytes = self.host_bytes(bases);
        let keeps_versions = !is_on_cpu && trainers(bases).any(|(_, spec)| spec.former_versions > 0);
        if (self.trainers_leave || keeps_versions) && host_bytes > input.host_free_bytes {
            return None;
        }
        let waiting = |base: &Base<'_>, spec: &TrainerSpec| match self.trainers_leave {
            true => PROCESS_BYTES,
            false => self.place.trainer_bytes(&base.input, &base.sizes, spec),
        };
        let all_waiting = total(trainers(bases).map(|(base, spec)| waiting(base, spec)));
        let peaks = trainers(bases).map(|(base, spec)| {
            let own = self.place.needs(&base.input, &base.sizes, spec, self.sample_tokens);
            own.saturating_add(all_waiting - waiting(base, spec))
        });
        let peak = peaks.max().unwrap_or(0);
        let beside_samplers = match self.place.sharing {
            // All processes of both engines draw on one memory.
            _ if is_on_cpu => peak
                .saturating_add(1)
                .saturating_mul(self.place.devices.processes() as u64)
                .div_ceil(serving.processes()),
            Sharing::SideBySide => peak,
            Sharing::InTurns => all_waiting,
            Sharing::SeparateGpus | Sharing::ServeOnly => 0,
        };
        let free_bytes = bases.iter().map(|base| base.serving.free_bytes).min()?;
        let samplers = self.samplers(bases, free_bytes.checked_sub(beside_samplers)?)?;
        let of_samplers = match self.place.sharing {
            Sharing::SideBySide => {
                Arrangement::beside(input, serving, total(samplers.iter().map(|plan| plan.sampler_bytes))).held_bytes
            }
            Sharing::InTurns => PROCESS_BYTES * bases.len() as u64,
            Sharing::SeparateGpus | Sharing::ServeOnly => 0,
        };
        if of_samplers.saturating_add(peak) > self.place.free_bytes {
            return None;
        }
        let plans = bases.iter().zip(samplers).map(|(base, serving)| {
            let trained = base.trainers.iter().map(|spec| {
                let held_bytes = of_samplers + all_waiting - waiting(base, spec);
                let way = Arrangement { held_bytes, ..self.place.clone() };
                Plan {
                    trainer_limit_bytes: (!is_on_cpu).then(|| way.room() - PROCESS_BYTES),
                    trainer_leaves_gpu: self.trainers_leave,
                    ..serving.clone().trained_in(&way, &base.input, &base.sizes, spec, host_bytes)
                }
            });
            BasePlan { trainers: trained.collect(), serving }
        });
        Some(plans.collect())
    }

    /// Divides `free_bytes` of each device among the bases' samplers.
    fn samplers(&self, bases: &[Base<'_>], free_bytes: u64) -> Option<Vec<Plan>> {
        let mut caches: Vec<u64> = bases.iter().map(|base| base.cache_bytes(self.least_cache)).collect();
        let without_caches = bases.iter().map(|base| base.alone.sampler_bytes - base.alone.kv_cache_bytes);
        let mut spare_bytes = free_bytes.checked_sub(total(without_caches.chain(caches.iter().copied())))?;
        for size in [CacheSize::DefaultStep, self.most_cache] {
            for (base, cache) in bases.iter().zip(&mut caches) {
                let more = base.cache_bytes(size).saturating_sub(*cache).min(spare_bytes);
                *cache += more;
                spare_bytes -= more;
            }
        }
        bases.iter().zip(caches).map(|(base, bytes)| base.with_cache(bytes)).collect()
    }

    /// The main memory of all engines when they compute on GPUs.
    fn host_bytes(&self, bases: &[Base<'_>]) -> u64 {
        let sleeps = self.place.sharing == Sharing::InTurns;
        let of_samplers = bases.iter().map(|base| match sleeps {
            true => base.sizes.weights().saturating_mul(base.serving.replicas.len() as u64),
            false => 0,
        });
        let of_trainers = trainers(bases).map(|(base, spec)| {
            let offloaded = if self.trainers_leave { base.sizes.trainer(spec, 1) } else { 0 };
            offloaded.saturating_add(base.sizes.former_versions(spec))
        });
        total(of_samplers.chain(of_trainers).map(|bytes| bytes.saturating_add(HOST_PROCESSES_BYTES / 2)))
    }
}
