//! Whether vLLM serves several models at once, beside the job's trainer.

use super::job::JobTrainer;
use super::models::{self, Model};
use starling_daemon::config::settings::RunSettings;
use starling_external::{BaseInput, BasePlan, Gpu, Plan, PlanInput, check_config};
use starling_protocol::ModelName;

pub(super) const DO_NOT_FIT: &str = "the models do not fit together, so each waits while the others are in use, and a job that \
                                     needs several of them needs another server";

/// The parts that `models` and the job's teacher get of the node's own plan, if all have different weights. The result is
/// `None` for a single model, and empty if they do not fit.
pub(super) fn plans(
    settings: &RunSettings,
    models: &[Model],
    job: Option<&JobTrainer>,
    (gpus, host_free_bytes): (&[Gpu], u64),
) -> Option<Vec<(ModelName, Plan)>> {
    let teacher = job.and_then(|job| job.teacher.as_ref()).filter(|it| models.iter().all(|own| own.name != it.name));
    let teacher = teacher.and_then(|it| models::inspect(it.name.clone(), it.path.as_deref()?, it.quantize));
    let with_shape = |model| {
        let shape = check_config(Model::size(model).config).ok()?;
        settings.gpus.parallelism.check_model(&shape).is_ok().then_some((model, shape))
    };
    let all: Vec<_> = models.iter().chain(&teacher).filter_map(with_shape).collect();
    if all.len() < 2 {
        return None;
    }
    let bases = all.iter().map(|(model, shape)| BaseInput {
        input: PlanInput { host_free_bytes, ..model.plan_input(shape, settings, gpus) },
        trainers: job.iter().filter(|job| job.model == model.name).map(|job| &job.trainer).collect(),
    });
    let plans = BasePlan::together(&bases.collect::<Vec<_>>()).unwrap_or_default();
    let plans = plans.into_iter().map(|mut plan| plan.trainers.pop().unwrap_or(plan.serving));
    Some(all.iter().map(|(model, _)| model.name.clone()).zip(plans).collect())
}
