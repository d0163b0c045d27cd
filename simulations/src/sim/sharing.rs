//! The modelled trainer in a shared step.
//!
//! A modelled gradient is the list of its samples' hashes, with the hash of the weights at which it was computed. The
//! leader's trainer reports what the step's gradient consists of, and `invariants::parts_once` judges that.

use super::checks::Checker;
use super::compute::{SimTrainer, hash_of_weights};
use crate::event::Event;
use crate::scenario::ContributorFault;
use starling_compute::train::batch::BatchSize;
use starling_compute::train::shared::{self, GradientSum, PartReport, SharedWork, Work};
use starling_compute::{ComputeError, ModelWeights, Sample, SharingTrainer, StepInput, Stepped, TrainError};
use starling_core::runtime::spawn;
use starling_memory_network::STAND_IN_LEN_BYTES;
use starling_protocol::Hash;
use starling_protocol::codec::{decode, encode};
use starling_protocol::shared_step::Ability;
use std::collections::BTreeSet;
use tokio::sync::oneshot;
use tokio::time::sleep_until;

#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Gradient {
    weights: Hash,
    samples: Vec<Hash>,
    trained_tokens: usize,
    is_poisoned: bool,
    is_nan: bool,
    outdated_sums: usize,
}

impl Gradient {
    fn add(&mut self, mut other: Self) -> Result<(), TrainError> {
        if other.is_nan {
            return Err(TrainError::NonFinite { what: "sum of gradients", got: f64::NAN });
        }
        self.outdated_sums += usize::from(self.weights != other.weights);
        self.samples.append(&mut other.samples);
        self.trained_tokens += other.trained_tokens;
        self.is_poisoned |= other.is_poisoned;
        Ok(())
    }
}

fn failed(why: TrainError) -> ComputeError {
    ComputeError::External(why.into())
}

fn in_background<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> oneshot::Receiver<T> {
    let (answer, done) = oneshot::channel();
    drop(spawn(async move { drop(answer.send(work.await)) }));
    done
}

impl SimTrainer {
    async fn begin_turn(&self) -> Gradient {
        sleep_until(self.life.ready_at).await;
        if let Some(gpu) = &self.compute.gpu {
            gpu.take_turn().await;
        }
        Gradient { weights: hash_of_weights(&self.inner.lock().weights), ..Gradient::default() }
    }

    async fn add_part(
        &self,
        gradient: &mut Gradient,
        samples: &[Sample],
        add: impl FnOnce(&mut Checker) -> Result<PartReport, TrainError>,
    ) -> Result<PartReport, ComputeError> {
        self.take_time(samples).await?;
        let checker = &mut self.inner.lock().checker;
        checker.current = gradient.weights;
        let report = add(checker).map_err(failed)?;
        gradient.samples.extend(samples.iter().map(|sample| Hash::of(&encode(&(sample.episode, &sample.tokens)))));
        gradient.trained_tokens += BatchSize::of(samples).tokens;
        gradient.is_poisoned |= checker.is_poisoned;
        Ok(report)
    }

    async fn lead_step(self, input: StepInput, mut work: SharedWork) -> Result<Stepped, ComputeError> {
        let (planned, config) = (work.planned, self.inner.lock().checker.config.clone());
        let mut gradient = self.begin_turn().await;
        let own = &input.samples;
        let mut total =
            self.add_part(&mut gradient, own, |model| shared::add_part(model, &config, planned, own)).await?;
        loop {
            match work.queue.recv().await.ok_or_else(|| failed(TrainError::Stopped))? {
                Work::Part { samples, done } => {
                    let add = |model: &mut Checker| shared::add_part(model, &config, planned, &samples);
                    drop(done.send(self.add_part(&mut gradient, &samples, add).await?));
                }
                Work::Sum { sum, added } => {
                    let other =
                        decode("sum", &sum.0[0], usize::MAX).map_err(|why| ComputeError::External(why.into()))?;
                    drop(added.send(gradient.add(other)));
                }
                Work::End(of_parts) => break total.add(&of_parts),
            }
        }
        let samples: BTreeSet<Hash> = gradient.samples.iter().copied().collect();
        self.compute.recorder.record(Event::Summed {
            node: self.compute.node,
            planned_tokens: planned.tokens,
            tokens: gradient.trained_tokens,
            repeated_samples: gradient.samples.len() - samples.len(),
            outdated_sums: gradient.outdated_sums,
        });
        let report = {
            let checker = &mut self.inner.lock().checker;
            checker.is_poisoned |= gradient.is_poisoned;
            shared::finish(checker, &config, planned, total).map_err(failed)?
        };
        Ok(self.update(&encode(&samples), report.trained_tokens, Some(report)))
    }

    async fn sum_parts(self, mut work: SharedWork) -> Result<GradientSum, ComputeError> {
        let (planned, config) = (work.planned, self.inner.lock().checker.config.clone());
        let mut gradient = self.begin_turn().await;
        let fault = self.compute.device.contributor_fault;
        gradient.is_nan = fault == Some(ContributorFault::NotFinite);
        while let Work::Part { samples, done } = work.queue.recv().await.ok_or_else(|| failed(TrainError::Stopped))? {
            let add = |model: &mut Checker| shared::add_contributed_part(model, &config, planned, &samples);
            drop(done.send(self.add_part(&mut gradient, &samples, add).await?));
            if fault == Some(ContributorFault::OutOfMemory) {
                return Err(failed(TrainError::Lost { why: "out of memory".into() }));
            }
        }
        let stand_ins = (0..self.compute.adapter_mib).map(|_| vec![0; STAND_IN_LEN_BYTES]);
        Ok(GradientSum(std::iter::once(encode(&gradient)).chain(stand_ins).collect()))
    }
}

impl SharingTrainer for SimTrainer {
    fn lead(&self, input: StepInput, work: SharedWork) -> oneshot::Receiver<Result<Stepped, ComputeError>> {
        in_background(self.clone().lead_step(input, work))
    }

    fn follow(&self, weights: ModelWeights) -> oneshot::Receiver<Result<Ability, ComputeError>> {
        let trainer = self.clone();
        in_background(async move {
            sleep_until(trainer.life.ready_at).await;
            let mut state = trainer.inner.lock();
            let former = hash_of_weights(&std::mem::replace(&mut state.weights, weights.base.first().to_vec()));
            state.checker.step(former, &[]).map_err(failed)?;
            Ok(shared::ability_of(&state.checker))
        })
    }

    fn contribute(&self, work: SharedWork) -> oneshot::Receiver<Result<GradientSum, ComputeError>> {
        in_background(self.clone().sum_parts(work))
    }
}
