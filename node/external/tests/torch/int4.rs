//! QLoRA: a packed base against the same weights expanded.

use super::*;
use crate::common::imported;
use starling_checkpoint::{Conversion, Precision};

/// Writes the bytes of the frozen parameters after each update, and offloads the activations of every pass.
const PATCH: &str = r#"
_update, _forward = Rank.update, Rank.forward
def update(self, **scalars):
    frozen = sum(p.nbytes for p in self.models[0].module.parameters() if not p.requires_grad)
    Path("frozen").write_text(str(frozen))
    return _update(self, **scalars)
Rank.update, Rank.forward = update, lambda self, samples, **_: _forward(self, samples, True, True)
"#;

fn frozen_bytes(directory: &Path) -> usize {
    std::fs::read_to_string(directory.join("home/frozen")).unwrap().parse().unwrap()
}

/// The first moment after one step is the gradient, scaled.
fn packed_equals_expanded(
    model: &Path,
    former_adapters: Option<Arc<[u8]>>,
) -> Option<(TorchTrainer, Vec<Sample>, tempfile::TempDir)> {
    let directory = tempfile::tempdir().unwrap();
    let python = patched_python(directory.path(), "rank.py", PATCH)?;
    let ((json, files), mut wide) = (imported(model, true), Files::new());
    let conversion = Conversion::new(&files, None, Precision::F32).unwrap();
    conversion.write(&mut wide).unwrap();
    let [(mut expanded, _, wide_bytes), (mut packed, samples, bytes)] =
        [(conversion.config_json(&json).unwrap(), named_files(wide)), (json, files)].map(|(json, files)| {
            let start =
                start(&python, &model_dir(&python, &json, &files), &options(Some(all_linear()), WeightDtype::F32));
            let mut trainer =
                TorchTrainer::start(TorchStart { former_adapters: former_adapters.clone(), ..start }).unwrap();
            let samples = sampled(&mut trainer, batch(1));
            assert!(trainer.step(&samples).unwrap().changed);
            (trainer, samples, frozen_bytes(directory.path()))
        });
    let error = relative_error(&values(&state_of(&mut packed), "m."), &values(&state_of(&mut expanded), "m."), &[]);
    eprintln!("{}: the gradients differ by {error:.1e}; {bytes} bytes against {wide_bytes}", model.display());
    assert!(error < 1e-5 && 2 * bytes < wide_bytes);
    Some((packed, samples, directory))
}

#[test]
fn a_packed_base_has_the_expanded_gradient_and_both_trainers_continue_former_adapters() {
    let model = repository().join("node/embedded");
    let (json, files) = imported(&model, true);
    let config = LlamaConfig::from_json(&json).unwrap();
    let trainer = |lora| {
        Trainer::new(
            config.clone(),
            &Weights::from_files(&config, &files).unwrap(),
            options(Some(lora), WeightDtype::F32),
            Device::Cpu,
        )
        .unwrap()
    };
    let mut warm = trainer(LoraSpec { rank: 2, alpha: 12.0, targets: vec![LoraTarget::KProj, LoraTarget::UpProj] });
    (0..3).for_each(|seed| drop(warm.supervised_step(&batch(seed)).unwrap()));
    let former = warm.published_adapters().unwrap().unwrap();
    let Some((mut torch, samples, _directory)) = packed_equals_expanded(&model, Some(former.clone().into())) else {
        return;
    };
    let mut builtin = trainer(all_linear());
    builtin.continue_adapters(&former).unwrap();
    // The job starts as the former one has ended, which is also its reference policy.
    assert!(builtin.step(&samples).unwrap().reference_kl.abs() < 1e-5);
    let [ours, theirs] = [builtin.step(&samples), torch.step(&samples)].map(|report| report.unwrap().reference_kl);
    assert!(ours.abs() > 1e-3 && (ours / theirs - 1.0).abs() < 0.01, "{ours} {theirs}");
}

#[test]
#[ignore = "takes minutes: `make acceptance` runs it"]
fn other_families_have_the_expanded_gradient_too() {
    let directory = tempfile::tempdir().unwrap();
    for family in ["qwen3_5", "gemma4_wrapped"] {
        let (mut write, model) =
            (std::process::Command::new(starling_fixtures::engine_python().unwrap()), directory.path().join(family));
        assert!(
            write
                .arg(repository().join("tests/python/tiny_models.py"))
                .arg(&model)
                .arg(family)
                .status()
                .unwrap()
                .success()
        );
        packed_equals_expanded(&model, None).unwrap();
    }
}

#[test]
#[ignore = "needs SmolLM2: `make acceptance` runs it"]
fn smollm2_takes_at_most_120_mb_in_the_store_and_in_the_trainer() {
    let directory = tempfile::tempdir().unwrap();
    let python = patched_python(directory.path(), "rank.py", PATCH).unwrap();
    let (json, files) = imported(std::env::var("STARLING_TEST_SMOLLM2").unwrap().as_ref(), true);
    let config = TrainerConfig { share_prefixes: false, ..options(Some(all_linear()), WeightDtype::F32) };
    let start = TorchStart {
        placement: Placement { dtype: WeightDtype::Bf16, ..CPU },
        ..start(&python, &model_dir(&python, &json, &files), &config)
    };
    assert!(TorchTrainer::start(start).unwrap().step(&[sample(9, 0)]).unwrap().changed);
    let bytes = [files["model.safetensors"].bytes().len(), frozen_bytes(directory.path())];
    eprintln!("stored, and in the trainer after a step: {bytes:?} bytes");
    assert!(bytes.iter().all(|bytes| *bytes <= 120_000_000));
}
