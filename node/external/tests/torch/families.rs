//! Models that only PyTorch trains: what it publishes must be the checkpoint's files, and load in transformers.

use super::*;
use starling_checkpoint::lora::{MergePrecision, merge_files, peft_adapter};
use starling_external::Probe;
use std::process::Command;

pub(super) fn output(mut command: Command) -> Vec<u8> {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

pub(super) fn save(directory: PathBuf, config_json: &[u8], files: &Files) -> PathBuf {
    std::fs::create_dir(&directory).unwrap();
    std::fs::write(directory.join("config.json"), config_json).unwrap();
    files.iter().for_each(|(name, bytes)| std::fs::write(directory.join(name), bytes).unwrap());
    directory
}

/// The names of the tensors that differ between two models with the same tensors in the same shards.
fn changed(base: &NamedFiles, files: &Files) -> Vec<String> {
    assert!(base.len() > 2 && base.keys().eq(files.keys()));
    let [base, new] = [base, &named_files(files.clone())].map(|files| TensorFiles::open(files).unwrap());
    let layout = |files: &TensorFiles| {
        files.iter().map(|t| (t.name.clone(), t.file.clone(), t.shape.clone())).collect::<Vec<_>>()
    };
    assert_eq!(layout(&base), layout(&new));
    let differing = base.iter().zip(new.iter()).filter(|(old, new)| old.to_f32().unwrap() != new.to_f32().unwrap());
    differing.map(|(old, _)| old.name.clone()).collect()
}

/// Packed into one row, a sample would see its neighbour through linear attention.
fn assert_samples_are_apart(trainer: &mut TorchTrainer) {
    let alone = trainer.logprobs(Policy::Current, &[sample(23, 1)]).unwrap();
    let among = trainer.logprobs(Policy::Current, &[sample(70, 0), sample(23, 1), sample(12, 2)]).unwrap();
    assert!(largest_difference(&alone[0], &among[1]) < 1e-4);
    // These are longer than Gemma's sliding window, and so is their common prefix.
    let group = group(0, 30, [9, 25, 2]);
    let together = trainer.logprobs(Policy::Current, &group).unwrap();
    for (sample, together) in group.into_iter().zip(together) {
        assert!(largest_difference(&trainer.logprobs(Policy::Current, &[sample]).unwrap()[0], &together) < 1e-4);
    }
}

/// Makes a step of adapters and one of all weights. Each of `adapted` is part of the name of an adapted matrix, each of
/// `only_full` of a tensor that trains without having an adapter, and each of `frozen` of one that never changes.
fn trains_and_publishes(family: &str, adapted: &[&str], only_full: &[&str], frozen: &[&str]) {
    let directory = tempfile::tempdir().unwrap();
    let Some(python) = crate::common::python(directory.path()) else { return };
    let (scripts, place) = (repository().join("tests/python"), |name: &str| directory.path().join(name));
    let mut make = python.command(&CPU);
    make.args(["-B", "-c", "import sys, tiny_models; tiny_models.write(*sys.argv[1:], shard_size='600KB')"]);
    make.arg(place("base")).arg(family).current_dir(&scripts);
    output(make);
    let (config_json, weights) = read_model(&place("base"));
    let base = model_dir(&python, &config_json, &weights);
    let has = |names: &[String], part: &&str| names.iter().any(|name| name.contains(part));
    let stored: Vec<_> = TensorFiles::open(&weights).unwrap().iter().map(|tensor| tensor.name.clone()).collect();
    assert!(frozen.iter().all(|part| has(&stored, part)));
    let config = TrainerConfig {
        algorithm: Preset::Supervised.spec(16),
        learning_rate: 3e-3,
        gradient_checkpointing: true,
        ..TrainerConfig::default()
    };

    let targets = if family == "phi3" { LoraTarget::ALL.to_vec() } else { all_linear().targets };
    let lora = TrainerConfig { lora: Some(LoraSpec { targets, ..all_linear() }), ..config.clone() };
    let mut trainer = TorchTrainer::start(start(&python, &base, &lora)).unwrap();
    let untrained = Probe::of_file(&trainer.published_adapters().unwrap().unwrap()).unwrap();
    let report = trainer.step(&[batch(0), group(1, 20, [5, 6])].concat()).unwrap();
    assert!(report.changed && (report.tokens_shared >= 20) == (family != "qwen3_5"), "{report:?}");
    assert_samples_are_apart(&mut trainer);
    let (adapters, mut merged) = (trainer.published_adapters().unwrap().unwrap(), Files::new());
    merge_files(&weights, &adapters, MergePrecision::Described, &mut merged).unwrap();
    let names = changed(&weights, &merged);
    assert!(adapted.iter().all(|part| has(&names, part)), "{names:?}");
    assert!(!only_full.iter().chain(frozen).any(|part| has(&names, part)), "{names:?}");
    std::fs::create_dir(place("peft")).unwrap();
    peft_adapter(&adapters, place("base").to_str().unwrap()).unwrap().unwrap().save(&place("peft")).unwrap();

    let full = TrainerConfig { dtype: WeightDtype::Bf16, ..config };
    let mut trainer = TorchTrainer::start(start(&python, &base, &full)).unwrap();
    assert_eq!(changed(&weights, &weights_of(&mut trainer)), [""; 0]);
    assert!(trainer.step(&batch(0)).unwrap().changed);
    let trained = weights_of(&mut trainer);
    let names = changed(&weights, &trained);
    assert!(adapted.iter().chain(only_full).all(|part| has(&names, part)), "{names:?}");
    assert!(!frozen.iter().any(|part| has(&names, part)), "{names:?}");

    // Two ranks load the same checkpoint without transformers' loader, and go on from one rank's state.
    let (state, trained_base) =
        (state_of(&mut trainer), model_dir(&python, &config_json, &named_files(trained.clone())));
    let next = TorchStart { optimizer_state: Some(Arc::new(state.clone())), ..start(&python, &trained_base, &full) };
    let mut next = TorchTrainer::start(on_ranks(2, next)).unwrap();
    assert!(state_of(&mut next) == state && changed(trained_base.weights(), &weights_of(&mut next)).is_empty());
    let [one, two] = [&mut trainer, &mut next]
        .map(|trainer| trainer.step(&batch(1)).map(|_| values(&state_of(trainer), "m.")).unwrap());
    let error = relative_error(&two, &one, &values(&state, "m."));
    assert!(error < 1e-4, "{error}");

    let mut score = python.command(&CPU);
    score.arg(scripts.join("transformers_logprobs.py")).arg(format!("{:?}", Probe::tokens(base.shape().vocab_size)));
    score.args([
        save(place("merged"), &config_json, &merged),
        place("peft"),
        save(place("full"), &config_json, &trained),
    ]);
    let found: [Vec<f32>; 3] = serde_json::from_slice(&output(score)).unwrap();
    for (found, file) in found.iter().zip([&adapters, &adapters, trained.values().next().unwrap()]) {
        let probe = Probe::of_file(file).unwrap();
        assert!(largest_difference(found, &probe.logprobs) < 2e-4, "{found:?} {probe:?}");
        assert!(largest_difference(found, &untrained.logprobs) > 0.02);
    }
}

#[test]
fn qwen3_5_trains_inside_its_wrapper() {
    let adapted = ["language_model.layers.0.linear_attn.in_proj_qkv", "self_attn.q_proj", "mlp.down_proj"];
    trains_and_publishes("qwen3_5", &adapted, &["lm_head", "conv1d", "embed_tokens"], &["visual"]);
}

#[test]
fn qwen3_moe_publishes_each_expert_by_itself() {
    trains_and_publishes("qwen3_moe", &["self_attn.o_proj"], &["experts.7.up_proj", "mlp.gate.", "lm_head"], &[]);
}

#[test]
fn gemma4_trains_inside_its_wrapper_with_capped_logits() {
    let adapted = ["language_model.layers.3.self_attn.q_proj", "per_layer_input_gate"];
    trains_and_publishes("gemma4_wrapped", &adapted, &["embed_tokens."], &["vision", "layer_scalar"]);
}

#[test]
fn phi3_needs_no_remote_code_and_the_default_targets_match_its_fused_layers() {
    trains_and_publishes("phi3", &["qkv_proj", "o_proj", "gate_up_proj", "down_proj"], &["lm_head"], &[]);
}
