//! Packed samples against samples in rows of their own.

use super::*;
use starling_compute::train::driver;

/// Two groups and some other samples, among them one that is there twice and one that another continues.
fn groups(seed: u32) -> Vec<Sample> {
    let mut batch = [group(seed, 24, [3, 12, 7, 1]), batch(seed), group(seed + 1, 19, [8, 8, 20])].concat();
    let mut shorter = batch[1].clone();
    shorter.loss_mask[30..].fill(false);
    batch.extend([shorter, Sample { advantage: 0.4, ..batch[2].clone() }]);
    batch
}

fn packed_gradients_equal_padded_ones(family: &str, lora: Option<LoraSpec>, ranks: usize) {
    let directory = tempfile::tempdir().unwrap();
    let Some(python) = crate::common::python(directory.path()) else { return };
    let mut make = python.command(&CPU);
    make.arg("-B").arg(repository().join("tests/python/tiny_models.py")).arg(directory.path().join("base")).arg(family);
    assert!(make.status().unwrap().success());
    let (config_json, weights) = read_model(&directory.path().join("base"));
    let base = model_dir(&python, &config_json, &weights);
    // Without momentum the first moment is the last gradient. The weights hardly move, so both trainers keep the same.
    let config = TrainerConfig {
        betas: (0.0, 0.999),
        learning_rate: 1e-12,
        micro_batch_tokens: 128,
        gradient_checkpointing: lora.is_some(),
        ..options(lora, WeightDtype::F32)
    };
    let [mut packed, mut padded] = [(true, ranks), (false, 1)].map(|(share_prefixes, ranks)| {
        let config = TrainerConfig { share_prefixes, ..config.clone() };
        let start = TorchStart { reference: Some(base.clone()), ..start(&python, &base, &config) };
        TorchTrainer::start(on_ranks(ranks, start)).unwrap()
    });
    for (seed, preset) in (0..).zip(Preset::ALL) {
        let config = TrainerConfig { algorithm: preset.spec(16), ..config.clone() };
        let batch = sampled(&mut padded, groups(seed));
        let [found, expected] = [&mut packed, &mut padded].map(|trainer| {
            assert!(driver::step(trainer, &config, &batch).unwrap().changed);
            values(&state_of(trainer), "m.")
        });
        let error = relative_error(&found, &expected, &[]);
        eprintln!("{family} on {ranks} ranks, {preset:?}: {error:.1e}");
        assert!(error < 1e-4, "{preset:?}: {error}");
    }
    let [shared, none] = [packed, padded].map(|mut trainer| trainer.step(&groups(0)).unwrap().tokens_shared);
    assert!(shared > 120 && none == 0, "{shared} and {none}");
}

#[test]
fn all_presets_get_the_same_gradients_of_all_weights_with_sliding_windows() {
    packed_gradients_equal_padded_ones("gemma4", None, 1);
}

#[test]
fn all_presets_get_the_same_gradients_of_adapters_on_two_ranks() {
    packed_gradients_equal_padded_ones("gemma4_wrapped", Some(all_linear()), 2);
}

#[test]
fn a_trainer_whose_packed_samples_see_each_other_pads_them() {
    let directory = tempfile::tempdir().unwrap();
    let leak = "PrefixTree._visibility = lambda self, window: lambda row, head, query, key: key <= query";
    let Some(python) = patched_python(directory.path(), "prefix_tree.py", leak) else { return };
    let ((config_json, weights), config) = (llama(), TrainerConfig::default());
    let mut trainer =
        TorchTrainer::start(start(&python, &model_dir(&python, &config_json, &weights), &config)).unwrap();
    let (ours, theirs) = (builtin(&weights, &config).step(&groups(0)).unwrap(), trainer.step(&groups(0)).unwrap());
    assert!(theirs.tokens_shared == 0 && (theirs.grad_norm / ours.grad_norm - 1.0).abs() < 1e-3, "{ours:?} {theirs:?}");
}

fn run_script(name: &str) {
    let directory = tempfile::tempdir().unwrap();
    let Some(python) = crate::common::python(directory.path()) else { return };
    let output = python.command(&CPU).arg("-B").arg(repository().join("tests/python").join(name)).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn flex_attention_computes_what_sdpa_does_and_leaves_its_work_to_it_when_it_fails() {
    run_script("packed_attention.py");
}

#[test]
fn compiled_log_probabilities_are_right_and_move_few_bytes() {
    run_script("fused_logprobs.py");
}

#[test]
fn a_gradient_that_is_read_while_offloaded_returns_to_the_device() {
    run_script("offloaded_gradient.py");
}
