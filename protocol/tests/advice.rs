//! Which runs get which advice.

use crate::ledger::support::spec;
use starling_protocol::algorithm::Preset;
use starling_protocol::job::{JobSpec, ScheduleShape};
use starling_protocol::step::{Advice, AdviceWatch, StepMetrics};

/// The advice of 40 steps, each with the number of its step.
fn advice(spec: &JobSpec, metrics: impl Fn(u64) -> StepMetrics) -> Vec<(u64, Advice)> {
    let (mut watch, spec) = (AdviceWatch::default(), JobSpec { steps: 40, ..spec.clone() });
    let step = |done| StepMetrics { trained_tokens: 100, ..metrics(done) };
    (0..40).filter_map(|done| Some((done + 1, watch.observe(&spec, done, &step(done))?))).collect()
}

#[test]
fn lasting_clipping_is_named_once_where_it_removes_the_gradient() {
    let lasting = |_| StepMetrics { clip_fraction: 0.25, ..StepMetrics::default() };
    assert_eq!(advice(&spec(), lasting), [(5, Advice::Clipping { share: 0.25 })]);
    let brief = |done| StepMetrics { clip_fraction: if done == 1 { 0.7 } else { 0.03 }, ..StepMetrics::default() };
    assert_eq!(advice(&spec(), brief), []);
    for preset in [Preset::Gspo, Preset::Cispo] {
        let mut job = spec();
        job.trainer.algorithm = preset.spec(8);
        assert_eq!(advice(&job, lasting), []);
    }
}

#[test]
fn small_updates_are_named_only_if_the_reward_stays_flat() {
    let step = |done: u64, gain: f64, update_kl: f64| StepMetrics {
        reward: [("a".to_owned(), 0.1 + gain * done as f64 + 0.05 * (done % 2) as f64)].into(),
        update_kl: done.is_multiple_of(3).then_some(update_kl),
        ..StepMetrics::default()
    };
    assert_eq!(advice(&spec(), |done| step(done, 0.0, 1e-5)), [(20, Advice::SmallUpdates { update_kl: 1e-5 })]);
    assert_eq!(advice(&spec(), |done| step(done, 0.02, 1e-5)), []);
    assert_eq!(advice(&spec(), |done| step(done, 0.0, 5e-3)), []);

    let mut decaying = spec();
    decaying.trainer.schedule.shape = ScheduleShape::Linear;
    assert_eq!(advice(&decaying, |done| step(done, 0.0, 2.4e-4 * (1.0 - done as f64 / 40.0).powi(2))), []);
}
