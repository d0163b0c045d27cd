//! The operations of a step, as calls of the worker.

use super::calls::Call;
use super::link::CallError;
use super::passes::{PassLimits, Round, SmallerPasses};
use super::{Probe, TorchTrainer};
use starling_compute::train::driver::{BatchPart, Policy, SampleLimits, TokenScore, TrainableModel, Update};
use starling_compute::train::loss::LossSums;
use starling_compute::{Sample, TrainError};
use std::time::{Duration, Instant};

/// A worker whose passes are slower hangs. Any real CPU or GPU is ten times as fast.
const CPU_FLOPS_PER_S: u64 = 1_000_000_000;
const GPU_FLOPS_PER_S: u64 = 500_000_000_000;

impl TorchTrainer {
    /// The probe of the current weights.
    pub(super) fn probe(&mut self) -> Result<Probe, TrainError> {
        self.link.check()?;
        if let Some(probe) = &self.probe {
            return Ok(probe.clone());
        }
        let tokens = Probe::tokens(self.base.shape().vocab_size);
        let sample = Sample { loss_mask: (0..tokens.len()).map(|t| t > 0).collect(), tokens, ..Sample::default() };
        let logprobs = self.logprobs(Policy::Current, &[sample])?.concat();
        if let Some(wrong) = logprobs.iter().find(|l| !l.is_finite()) {
            return Err(self.link.lose(format_args!("the weights give the log-probability {wrong}")));
        }
        Ok(self.probe.insert(Probe { logprobs }).clone())
    }

    /// The ranks may share the CPU, and they gather all weights over the network.
    fn round_patience(&self, round: &Round) -> Duration {
        let shape = self.base.shape();
        let attention = |width| 2 * (shape.layers * shape.hidden_size * width) as u64;
        let flops = round
            .0
            .iter()
            .map(|pass| (8 * (self.parameters + attention(pass.width))).saturating_mul(pass.tokens() as u64));
        let flops = flops.fold(0, u64::saturating_add);
        let speed = if self.placement.devices.is_cpu() { CPU_FLOPS_PER_S } else { GPU_FLOPS_PER_S };
        self.patience() + Duration::from_secs(flops / speed)
    }

    /// Runs `work` over `samples`. If it lacks memory, it runs again with smaller passes, which later steps keep. Where
    /// that cannot help, the error has [`Self::step`] begin anew.
    fn within_memory<T>(
        &mut self,
        samples: &[Sample],
        mut work: impl FnMut(&mut Self, &[Round]) -> Result<T, CallError>,
    ) -> Result<T, TrainError> {
        let had_gradient = self.has_gradient;
        let may_pack = self.packs_images || samples.iter().all(|sample| sample.images.is_empty());
        loop {
            let rounds = PassLimits { packing: self.limits.packing.filter(|_| may_pack), ..self.limits }.cut(samples);
            self.smaller = self.limits.smaller(&rounds);
            let text = match work(self, &rounds) {
                Err(CallError::OutOfMemory(text)) => text,
                outcome => return outcome.map_err(|e| self.link.give_up(e)),
            };
            let SmallerPasses { tokens, bytes } = self.smaller;
            let leaves_out = bytes != self.limits.bytes;
            let is_hopeless = self.limits.always_checkpoints && tokens == self.limits.tokens && !leaves_out;
            if is_hopeless || leaves_out && bytes < self.least_bytes {
                return Err(self.link.give_up(CallError::OutOfMemory(text)));
            }
            let what = if leaves_out { "samples as long as this one are left out" } else { "passes are halved" };
            tracing::warn!(tokens, "PyTorch ran out of memory, so {what}: {text}");
            (self.limits.tokens, self.limits.bytes, self.limits.always_checkpoints) = (tokens, bytes, true);
            self.clear_gradient()?;
            // What a failed pass has added to the gradient cannot be told from that of earlier calls.
            if leaves_out || had_gradient {
                self.has_new_limits = true;
                return Err(TrainError::Unsupported { why: format!("PyTorch ran out of memory ({text})") });
            }
        }
    }

    pub(super) fn keep_weights_if_due(&mut self) -> Result<(), TrainError> {
        if self.is_keeping_due.take() == Some(true) { self.keep_weights() } else { Ok(()) }
    }

    fn add_round(&mut self, part: BatchPart<'_>, round: &Round, sums: &mut LossSums) -> Result<(), CallError> {
        let (passes, patience) = (&round.messages(part.samples()), self.round_patience(round));
        let checkpointing = round.0.iter().map(|pass| self.limits.checkpoints(pass)).collect();
        let offloading = round.0.iter().any(|pass| self.limits.offloads(pass));
        self.has_gradient = true;
        let start = Instant::now();
        let rows =
            self.link.numbers(&Call::Forward { passes, checkpointing, offloading }, 3 * round.targets(), patience)?;
        self.pass_time += start.elapsed();
        let mut derivatives = Vec::with_capacity(rows.len());
        for (sample, rows) in round.split(&TokenScore::of_rows(&rows)) {
            derivatives.extend(part.derivatives(sample, rows, sums)?);
        }
        let start = Instant::now();
        self.link.call::<()>(&Call::Backward, bytemuck::cast_slice(&derivatives), patience)?;
        self.pass_time += start.elapsed();
        Ok(())
    }
}

impl TrainableModel for TorchTrainer {
    fn limits(&self) -> SampleLimits {
        let shape = self.base.shape();
        SampleLimits {
            vocab_size: shape.vocab_size,
            context_len: shape.context_len,
            activation_bytes: self.limits.bytes,
        }
    }

    fn pass_bytes(&self, tokens: usize) -> u64 {
        self.limits.sample_bytes(tokens)
    }

    fn scores(&mut self, policy: Policy, batch: &[Sample]) -> Result<Vec<Vec<TokenScore>>, TrainError> {
        let (of_reference, age) = (policy == Policy::Reference, if let Policy::Former(age) = policy { age } else { 0 });
        if of_reference && self.reference.is_none() && self.adapters.is_none() {
            return Err(Policy::no_reference());
        }
        self.within_memory(batch, |trainer, rounds| {
            let mut scores = vec![Vec::new(); batch.len()];
            for round in rounds {
                let (passes, patience) = (&round.messages(batch), trainer.round_patience(round));
                let rows = trainer.link.numbers(
                    &Call::Logprobs { passes, of_reference, age },
                    3 * round.targets(),
                    patience,
                )?;
                round.split(&TokenScore::of_rows(&rows)).for_each(|(i, rows)| scores[i] = rows.to_vec());
            }
            Ok(scores)
        })
    }

    fn former_versions(&self) -> usize {
        self.former_versions
    }

    fn keep_weights(&mut self) -> Result<(), TrainError> {
        if let Some(is_due) = &mut self.is_keeping_due {
            *is_due = true;
            return Ok(());
        }
        let (versions, before) = (self.config.former_versions, std::mem::take(&mut self.former_versions));
        if versions > 0 {
            self.call::<()>(&Call::Keep { versions }, &[])?;
            self.former_versions = versions.min(before + 1);
        }
        Ok(())
    }

    fn clear_gradient(&mut self) -> Result<(), TrainError> {
        self.has_gradient = false;
        self.call(&Call::Clear, &[])
    }

    fn add_gradient(&mut self, part: BatchPart<'_>) -> Result<LossSums, TrainError> {
        self.within_memory(part.samples(), |trainer, rounds| {
            let mut sums = LossSums::default();
            rounds.iter().try_for_each(|round| trainer.add_round(part, round, &mut sums))?;
            trainer.tokens_shared +=
                rounds.iter().flat_map(|round| &round.0).map(|pass| pass.shared as u64).sum::<u64>();
            Ok(sums)
        })
    }

    fn gradient_norm(&mut self) -> Result<f64, TrainError> {
        Ok(self.call::<Option<f64>>(&Call::Norm, &[])?.unwrap_or(f64::NAN))
    }

    fn apply_gradient(&mut self, update: &Update) -> Result<(), TrainError> {
        self.keep_weights_if_due()?;
        let [of_vectors, of_matrices] =
            [1, 2].map(|dimensions| update.scalars(self.updates + 1, dimensions).map(f64::from));
        let is_finite = of_vectors.iter().chain(&of_matrices).all(|scalar| scalar.is_finite());
        let call = Call::Update { of_vectors, of_matrices, may_overflow: update.may_overflow };
        if !(is_finite && self.call::<bool>(&call, &[])?) {
            return Err(TrainError::NonFinite { what: "AdamW's update", got: f64::INFINITY });
        }
        (self.updates, self.probe, self.has_gradient) = (self.updates + 1, None, false);
        Ok(())
    }
}
