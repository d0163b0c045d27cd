//! A step that several trainers share has the gradient of a step that one trainer makes alone.

use rand::{RngExt, SeedableRng};
use starling_checkpoint::examples::tiny_config;
use starling_compute::train::batch::BatchSize;
use starling_compute::train::shared::{GradientSum, PartReport, SharedWork, Work};
use starling_protocol::algorithm::{Aggregation, AlgorithmSpec, Objective, Preset};
use starling_protocol::formula::Lines;
use starling_protocol::lora::{LoraSpec, LoraTarget};
use tokio::sync::{mpsc, oneshot};

use super::check_tests::{claimed, sampled, trainer};
use super::*;
use crate::tensors::to_host;

fn options(algorithm: AlgorithmSpec) -> TrainerConfig {
    let lora = Some(LoraSpec { rank: 4, alpha: 64.0, targets: LoraTarget::ALL.to_vec() });
    let (adapter_dtype, learning_rate, former_versions) = (WeightDtype::F32, 0.02, 1);
    TrainerConfig { algorithm, lora, adapter_dtype, learning_rate, former_versions, ..TrainerConfig::default() }
}

/// Two versions of trained adapters, since `A` has no gradient while `B` is zero, and a batch for the second version.
/// The batch has fresh and stale samples of an invited server and of a volunteer, who lied once in each.
fn versions_and_batch() -> ([Vec<u8>; 2], Vec<Sample>) {
    let cpu = Device::Cpu.into();
    let mut trainer = trainer(&options(AlgorithmSpec::default()), &cpu);
    let warm_up = sampled(&trainer.weights().unwrap(), &cpu, 0);
    let mut batch = Vec::new();
    let versions = [1, 0].map(|staleness| {
        trainer.supervised_step(&warm_up).unwrap();
        let invited = sampled(&trainer.weights().unwrap(), &cpu, staleness);
        batch.extend(claimed(&invited, Some(staleness.into())));
        // With equal lengths, all aggregations would be the same.
        batch.extend(invited.into_iter().zip(4..).map(|(mut sample, untrained)| {
            sample.loss_mask[..2 * untrained].fill(false);
            sample
        }));
        trainer.published_adapters().unwrap().unwrap()
    });
    (versions, batch)
}

fn following(algorithm: &AlgorithmSpec, versions: &[Vec<u8>]) -> Trainer {
    let mut trainer = trainer(&options(algorithm.clone()), &Device::Cpu.into());
    trainer.set_reference(&crate::testing::varied_weights(&tiny_config(), 3)).unwrap();
    for adapters in versions {
        trainer.follow(Some(adapters)).unwrap();
    }
    trainer
}

/// Gives `parts` to the trainer that `compute` runs, then `sums`, and ends with `total` and the parts' reports.
fn feed<T>(
    (planned, parts, sums): (BatchSize, &[&[Sample]], Vec<GradientSum>),
    total: &mut PartReport,
    compute: impl FnOnce(&mut SharedWork) -> T,
) -> T {
    let (sender, queue) = mpsc::channel(1);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            for part in parts {
                let (done, report) = oneshot::channel();
                sender.blocking_send(Work::Part { samples: part.to_vec(), done }).ok()?;
                total.add(&report.blocking_recv().ok()?);
            }
            for sum in sums {
                let (added, result) = oneshot::channel();
                sender.blocking_send(Work::Sum { sum, added }).ok()?;
                result.blocking_recv().ok()?.unwrap();
            }
            sender.blocking_send(Work::End(Box::new(total.clone()))).ok()
        });
        compute(&mut SharedWork { planned, queue })
    })
}

/// After a first update, AdamW's first moment is a multiple of the gradient.
fn first_moment(trainer: &Trainer) -> Vec<f32> {
    trainer.slots.iter().flat_map(|slot| to_host(&slot.m, "first moment").unwrap()).collect()
}

fn algorithms() -> Vec<AlgorithmSpec> {
    let sapo = Lines::from([
        ("ratio", "exp(logp - old_logp)"),
        ("tau", "where(advantage > 0, 1.0, 1.05)"),
        ("drift", "mean(logp - sampler_logp)"),
        ("loss", "-sigmoid(tau * (ratio - 1)) * 4 / tau * advantage + 0.1 * drift ** 2"),
    ]);
    let formula = AlgorithmSpec { objective: Objective::Formula(sapo.into()), ..AlgorithmSpec::default() };
    let aggregations = [Aggregation::TokenMean, Aggregation::SequenceMean, Preset::DrGrpo.spec(20).aggregation];
    let formulas = aggregations.map(|aggregation| AlgorithmSpec { aggregation, ..formula.clone() });
    Preset::ALL.iter().map(|preset| preset.spec(20)).chain(formulas).collect()
}

#[test]
fn a_new_contributor_computes_a_jobs_first_step_without_getting_adapters() {
    let (algorithm, batch) = (AlgorithmSpec::default(), versions_and_batch().1);
    let batch: Vec<_> =
        batch.into_iter().filter(|it| it.checked.is_empty() && it.staleness.iter().all(|age| *age == 0)).collect();
    let [mut lone, mut contributor, mut leader] = [(); 3].map(|()| following(&algorithm, &[]));
    let (planned, mut total) = (BatchSize::of(&batch), PartReport::default());
    assert!(lone.step(&batch).unwrap().grad_norm > 0.0);
    assert_eq!(contributor.follow(None).unwrap().former_versions, 0);
    let sum = feed((planned, &[&batch], vec![]), &mut total, |work| contributor.contribute(work, WeightDtype::F32));
    feed((planned, &[], vec![sum.unwrap()]), &mut total, |work| leader.lead(&[], work)).unwrap();
    let largest = first_moment(&lone).into_iter().map(f32::abs).fold(0.0, f32::max);
    assert!(first_moment(&lone).iter().zip(first_moment(&leader)).all(|(a, b)| (a - b).abs() < 1e-4 * largest));
}

#[test]
fn random_parts_add_up_to_the_lone_gradient_for_every_preset_and_for_formulas() {
    let (versions, batch) = versions_and_batch();
    let planned = BatchSize::of(&batch);
    let mut rng = rand::rngs::StdRng::seed_from_u64(1);
    for algorithm in algorithms() {
        let mut lone = following(&algorithm, &versions);
        let expected = lone.step(&batch).unwrap();
        assert_eq!(expected.checks.iter().filter(|check| check.is_refused).count(), 2);
        for (dtype, tolerance) in [(WeightDtype::F32, 1e-4), (WeightDtype::Bf16, 5e-3)] {
            let parts: Vec<&[Sample]> = batch.chunk_by(|_, _| rng.random_bool(0.4)).collect();
            let of_server = |server: usize| parts.iter().copied().skip(server).step_by(3).collect::<Vec<_>>();
            let mut total = PartReport::default();
            let sums = [1, 2].map(|server| {
                let mut contributor = following(&algorithm, &versions);
                feed((planned, &of_server(server), vec![]), &mut total, |work| contributor.contribute(work, dtype))
            });
            let sums = sums.into_iter().map(Result::unwrap).collect();
            let mut leader = following(&algorithm, &versions);
            let got = feed((planned, &of_server(0), sums), &mut total, |work| leader.lead(&[], work)).unwrap();

            let squares = |(a, b): (f32, f32)| [f64::from(a - b).powi(2), f64::from(a).powi(2)];
            let pairs = first_moment(&lone).into_iter().zip(first_moment(&leader)).map(squares);
            let [distance, norm] = pairs.fold([0.0; 2], |sum, it| [sum[0] + it[0], sum[1] + it[1]]).map(f64::sqrt);
            let errors = [distance / norm, (got.grad_norm / expected.grad_norm - 1.0).abs()];
            eprintln!("{dtype:?}: {:.1e}", errors[0]);
            assert!(errors.iter().all(|error| *error < tolerance), "{algorithm:?} in {dtype:?}: {errors:?}");
            let refused = |report: &StepReport| report.checks.iter().filter(|check| check.is_refused).count();
            assert_eq!((got.trained_tokens, got.checks.len(), refused(&got)), (expected.trained_tokens, 8, 2));
            assert!((got.loss - expected.loss).abs() < 1e-4, "{got:?}\n{expected:?}");
            assert_eq!(got.loss_formula.len(), expected.loss_formula.len());
            assert!(expected.loss_formula.iter().all(|(name, mean)| (got.loss_formula[name] - mean).abs() < 1e-4));
        }
    }
}

#[test]
fn samples_that_are_only_checked_leave_the_denominator_of_a_shared_step() {
    let (versions, batch) = versions_and_batch();
    let algorithm = AlgorithmSpec::default();
    let check_only: Vec<_> = batch[..4].iter().map(|it| Sample { is_check_only: true, ..it.clone() }).collect();
    let expected = following(&algorithm, &versions).step(&batch[4..]).unwrap();
    let lead = |planned, parts: &[&[Sample]]| {
        let mut leader = following(&algorithm, &versions);
        feed((BatchSize::of(planned), parts, vec![]), &mut PartReport::default(), |work| leader.lead(&check_only, work))
    };
    assert!((lead(&batch, &[&batch[4..]]).unwrap().grad_norm / expected.grad_norm - 1.0).abs() < 1e-4);
    let empty = lead(&check_only, &[]).unwrap();
    assert_eq!((empty.changed, empty.loss, empty.checks.len()), (false, 0.0, 4));
}

/// The comparison above would notice the usual mistake of data parallelism.
#[test]
fn a_part_that_divides_by_its_own_size_gives_another_gradient() {
    let (versions, batch) = versions_and_batch();
    let [mut lone, mut leader, mut contributor] = [(); 3].map(|()| following(&AlgorithmSpec::default(), &versions));
    let (own, part) = batch.split_at(10);
    let mut total = PartReport::default();
    let sum =
        feed((BatchSize::of(part), &[part], vec![]), &mut total, |work| contributor.contribute(work, WeightDtype::F32));
    let got = feed((BatchSize::of(&batch), &[own], vec![sum.unwrap()]), &mut total, |work| leader.lead(&[], work));
    assert!((got.unwrap().grad_norm / lone.step(&batch).unwrap().grad_norm - 1.0).abs() > 0.05);
}

#[test]
fn a_sum_that_is_not_finite_is_refused_and_leaves_the_gradient_as_it_was() {
    let (versions, batch) = versions_and_batch();
    let [mut lone, mut leader, mut contributor] = [(); 3].map(|()| following(&AlgorithmSpec::default(), &versions));
    let planned = BatchSize::of(&batch);
    let contribute = |work: &mut SharedWork| contributor.contribute(work, WeightDtype::F32);
    let mut sum = feed((planned, &[&batch[10..]], vec![]), &mut PartReport::default(), contribute).unwrap();
    *sum.0.last_mut().unwrap().last_chunk_mut().unwrap() = f32::NAN.to_le_bytes();

    let (sender, queue) = mpsc::channel(2);
    let (added, result) = oneshot::channel();
    sender.try_send(Work::Sum { sum, added }).unwrap();
    sender.try_send(Work::End(Box::default())).unwrap();
    let shared = leader.lead(&batch, &mut SharedWork { planned, queue }).unwrap();
    assert!(result.blocking_recv().unwrap().is_err());
    assert!((shared.grad_norm / lone.step(&batch).unwrap().grad_norm - 1.0).abs() < 1e-5);
}

#[test]
fn a_contributor_without_the_version_that_drew_stale_tokens_takes_no_part_with_them() {
    let (versions, batch) = versions_and_batch();
    let options = TrainerConfig { former_versions: 0, ..options(AlgorithmSpec::default()) };
    let mut contributor = trainer(&options, &Device::Cpu.into());
    assert_eq!(contributor.follow(Some(&versions[1])).unwrap().former_versions, 0);
    let work = (BatchSize::of(&batch), &[&batch[..1]][..], vec![]);
    let outcome = feed(work, &mut PartReport::default(), |work| contributor.contribute(work, WeightDtype::F32));
    assert!(matches!(outcome, Err(TrainError::Sample { field: "staleness", .. })), "{outcome:?}");
}

#[test]
fn the_size_of_an_update_is_the_mismatch_that_it_causes_alone_and_in_a_shared_step() {
    let (versions, _) = versions_and_batch();
    let start = |measured_episodes| {
        let mut trainer = following(&AlgorithmSpec::default(), &versions);
        trainer.set_measured_episodes(measured_episodes);
        trainer
    };
    let (mut unmeasured, mut lone, mut leader) = (start(0), start(2), start(2));
    let batch = sampled(&lone.weights().unwrap(), &Device::Cpu.into(), 0);
    assert_eq!(unmeasured.step(&batch).unwrap().update_kl, None);
    let alone = lone.step(&batch).unwrap().update_kl.unwrap();
    assert_eq!(first_moment(&lone), first_moment(&unmeasured), "the measurement changes no update");

    let parts = (BatchSize::of(&batch), &[&batch[..1], &batch[1..]][..], vec![]);
    let shared = feed(parts, &mut PartReport::default(), |work| leader.lead(&[], work)).unwrap().update_kl.unwrap();
    // The inference engine has given these samples the log-probabilities of the weights before the update.
    let expected = unmeasured.step(&batch[..2]).unwrap().mismatch_kl;
    assert!(expected > 1e-4, "{expected}");
    assert!([alone, shared].iter().all(|got| (got / expected - 1.0).abs() < 1e-2), "{alone}, {shared}, {expected}");
}
