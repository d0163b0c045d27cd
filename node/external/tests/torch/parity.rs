//! PyTorch against the built-in trainer on a tiny Llama. Before each step one of them takes over the other's files.

use super::*;
use starling_compute::StepReport;
use starling_compute::train::driver;
use starling_external::Probe;
use starling_protocol::algorithm::{AlgorithmSpec, Bounds, KlEstimator, ReferenceKl};

/// In f32 most steps agree within 6e-5, and the worst one within 5e-4. Other CPUs round otherwise.
const ROUNDING: f64 = 2e-3;

struct Pair {
    torch: TorchTrainer,
    builtin: Trainer,
    config: TrainerConfig,
    _directory: tempfile::TempDir,
}

impl Pair {
    /// The built-in trainer makes two steps, and PyTorch starts from its files.
    fn start(config: TrainerConfig, computes_in: WeightDtype) -> Option<Self> {
        let directory = tempfile::tempdir().unwrap();
        let python = crate::common::python(directory.path())?;
        let (config_json, first) = llama();
        let mut builtin = builtin(&first, &config);
        assert!((0..2).all(|seed| builtin.supervised_step(&batch(seed)).unwrap().changed));
        let adapters = builtin.published_adapters().unwrap();
        let mut files = Files::new();
        builtin.write_weights(&mut files).unwrap();
        let base = if adapters.is_some() { first.clone() } else { named_files(files) };
        let torch = TorchTrainer::start(TorchStart {
            placement: Placement { dtype: computes_in, ..CPU },
            reference: adapters.is_none().then(|| model_dir(&python, &config_json, &first)),
            adapters: adapters.map(Into::into),
            optimizer_state: Some(Arc::new(builtin.optimizer_state().unwrap())),
            ..start(&python, &model_dir(&python, &config_json, &base), &config)
        });
        let mut pair = Self { torch: torch.unwrap(), builtin, config, _directory: directory };
        assert!(state_of(&mut pair.torch) == pair.builtin.optimizer_state().unwrap());
        Some(pair)
    }

    /// A new built-in trainer with these options starts from PyTorch's files.
    fn hand_back(&mut self, config: TrainerConfig) {
        let adapters = self.torch.published_adapters().unwrap();
        let files = if adapters.is_some() { llama().1 } else { named_files(weights_of(&mut self.torch)) };
        let state = state_of(&mut self.torch);
        self.builtin = builtin(&files, &config);
        self.builtin.load_optimizer_state(&state).unwrap();
        adapters.inspect(|adapters| self.builtin.load_adapters(adapters).unwrap());
        assert!(self.builtin.optimizer_state().unwrap() == state);
        self.config = config;
    }

    /// The built-in trainer's f32 values of what is trained, and PyTorch's.
    fn masters(&mut self) -> [Vec<f32>; 2] {
        if self.config.lora.is_none() && self.config.dtype == WeightDtype::F32 {
            let ours = self.builtin.weights().unwrap().to_safetensors().unwrap();
            return [values(&ours, ""), values(&weights_of(&mut self.torch)["model.safetensors"], "")];
        }
        let prefix = if self.config.lora.is_some() { "base_model." } else { "model." };
        [self.builtin.optimizer_state().unwrap(), state_of(&mut self.torch)].map(|state| values(&state, prefix))
    }

    /// Both make a step. Their reports, moments and updates must agree within `tolerance`.
    fn step(&mut self, seed: u32, tolerance: f64) -> StepReport {
        let (batch, [before, _]) = (sampled(&mut self.torch, batch(seed)), self.masters());
        self.config.measured_episodes = 2;
        self.builtin.set_measured_episodes(2);
        let ours = self.builtin.step(&batch).unwrap();
        let theirs = driver::step(&mut self.torch, &self.config, &batch).unwrap();
        let case = format!("{:?}, {} minibatches", self.config.algorithm.preset, self.config.minibatches);
        let counts = |r: &StepReport| (r.changed, r.tokens, r.trained_tokens, r.ratios_out_of_range, r.left_out);
        assert!(ours.changed && counts(&ours) == counts(&theirs), "{case}: {ours:?} {theirs:?}");
        let figures = |r: &StepReport| {
            let shares = [r.clip_fraction, r.masked_fraction, r.correction_weight];
            [[r.loss, r.grad_norm, r.entropy], [r.mismatch_kl, r.reference_kl, r.learning_rate], shares].concat()
        };
        let is_near = |(a, b): (&f64, f64)| (a - b).abs() <= tolerance * a.abs().max(1.0);
        assert!(figures(&ours).iter().zip(figures(&theirs)).all(is_near), "{case}: {ours:?} {theirs:?}");
        let update_kls = [&ours, &theirs].map(|report| report.update_kl.unwrap());
        assert!(
            (update_kls[0] - update_kls[1]).abs() <= 10.0 * tolerance * update_kls[0] + 1e-6,
            "{case}: {update_kls:?}"
        );
        let states = [self.builtin.optimizer_state().unwrap(), state_of(&mut self.torch)];
        let [m, v] = ["m.", "v."].map(|part| relative_error(&values(&states[1], part), &values(&states[0], part), &[]));
        let [after, their_after] = self.masters();
        let update = relative_error(&their_after, &after, &before);
        eprintln!(
            "{case}: norm {:.3}, first moment {m:.1e}, second moment {v:.1e}, update {update:.1e}",
            ours.grad_norm
        );
        assert!(m < tolerance && v < tolerance && update < tolerance, "{case}");
        ours
    }
}

fn all_algorithms_agree(lora: Option<LoraSpec>, gradient_checkpointing: bool) {
    let config = TrainerConfig { gradient_checkpointing, ..options(lora, WeightDtype::F32) };
    let Some(mut pair) = Pair::start(config.clone(), WeightDtype::F32) else { return };
    assert!(pair.torch.numeric_class().starts_with("torch-2.") && pair.torch.numeric_class().ends_with("-cpu-f32"));
    pair.step(2, ROUNDING);
    let with_all_terms = AlgorithmSpec {
        kl: ReferenceKl { estimator: KlEstimator::K3, coefficient: 0.1 },
        outlier_guard: Some(Bounds { low: 0.01, high: 100.0 }),
        entropy_bonus: 0.3,
        ..Preset::Ppo.spec(16)
    };
    let mut clipped = 0;
    for (seed, algorithm) in (3..).zip(Preset::ALL.map(|preset| preset.spec(16)).into_iter().chain([with_all_terms])) {
        for minibatches in [1, 2] {
            // Without momentum the first moment is the last gradient.
            let (algorithm, betas) = (algorithm.clone(), (0.0, 0.999));
            pair.hand_back(TrainerConfig { algorithm, minibatches, betas, ..config.clone() });
            clipped += u32::from(pair.step(seed, ROUNDING).clip_fraction > 0.0);
        }
    }
    assert!(clipped >= 10, "{clipped}");
}

#[test]
fn all_algorithms_give_the_built_in_trainers_gradients_of_all_weights() {
    all_algorithms_agree(None, false);
}

#[test]
fn all_algorithms_give_the_built_in_trainers_gradients_of_adapters() {
    all_algorithms_agree(Some(all_linear()), true);
}

#[test]
fn master_weights_behind_bf16_move_both_ways() {
    let targets = vec![LoraTarget::DownProj, LoraTarget::VProj];
    for lora in [None, Some(LoraSpec { targets, ..all_linear() })] {
        let config = options(lora, WeightDtype::Bf16);
        let Some(mut pair) = Pair::start(config.clone(), WeightDtype::F32) else { return };
        pair.step(2, ROUNDING);
        pair.torch.offload().unwrap();
        pair.hand_back(config);
        pair.step(3, ROUNDING);
        let published = pair.torch.published_adapters().unwrap();
        let published = published.unwrap_or_else(|| weights_of(&mut pair.torch).remove("model.safetensors").unwrap());
        assert_eq!(Probe::of_file(&published).unwrap().logprobs.len(), Probe::tokens(264).len() - 1);
    }
}

/// The job's weights are f32, which the worker has rounded when it loaded them.
#[test]
fn passes_in_bf16_give_nearly_the_same_step_on_exact_master_weights() {
    let config = TrainerConfig { algorithm: Preset::Supervised.spec(16), ..options(None, WeightDtype::F32) };
    let Some(mut pair) = Pair::start(config, WeightDtype::Bf16) else { return };
    let [ours, theirs] = pair.masters();
    assert!(ours == theirs && pair.torch.numeric_class().ends_with("-cpu-bf16"));
    pair.step(2, 0.1);
}

/// PyTorch in f32 is the reference. On a CPU without BF16 instructions the built-in trainer multiplies in f32 too.
#[test]
fn the_built_in_gradient_in_bf16_is_nearer_to_the_exact_one_than_pytorchs_in_bf16() {
    for lora in [None, Some(all_linear())] {
        // Without momentum and clipping the first moment is the gradient.
        let (algorithm, betas, max_grad_norm) = (Preset::Supervised.spec(16), (0.0, 0.999), 0.0);
        let exact = TrainerConfig { algorithm, betas, max_grad_norm, ..options(lora, WeightDtype::Bf16) };
        let pairs = [WeightDtype::F32, WeightDtype::Bf16].map(|dtype| Pair::start(exact.clone(), dtype));
        let [Some(mut reference), Some(mut rounded)] = pairs else { return };
        reference.hand_back(TrainerConfig { multiplies_in_f32: false, ..exact });
        reference.builtin.step(&batch(2)).unwrap();
        let [expected, theirs] = [&mut reference.torch, &mut rounded.torch].map(|torch| {
            torch.step(&batch(2)).unwrap();
            values(&state_of(torch), "m.")
        });
        let ours = values(&reference.builtin.optimizer_state().unwrap(), "m.");
        let [ours, theirs] = [ours, theirs].map(|gradient| relative_error(&gradient, &expected, &[]));
        eprintln!("error of the gradient: built-in {ours:.1e}, PyTorch in bf16 {theirs:.1e}");
        assert!(ours < theirs, "{ours} against {theirs}");
    }
}
