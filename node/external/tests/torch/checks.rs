//! PyTorch checks volunteers' tokens as the built-in trainer does.

use super::*;
use starling_compute::{CheckedTokens, StepReport, TokenMask};
use starling_protocol::NodeId;

/// A batch whose tokens nobody drew, so that all of them have margins.
fn claimed(seed: u32, staleness: u32) -> Vec<Sample> {
    let claim = |sample: Sample| {
        let len = sample.tokens.len();
        let checked = vec![CheckedTokens {
            tokens: 6..len,
            server: NodeId([1; 32]),
            seed: u64::MAX - 5,
            position: 2,
            is_vouched: false,
        }];
        // The mask is shorter than the vocabulary, and allows the ids of the token's parity.
        let mask = |token: &u32| (!token.is_multiple_of(3)).then(|| TokenMask::new(&[0x5555_5555 << (token % 2); 4]));
        let masks = sample.tokens.iter().map(mask).collect();
        Sample { checked, masks, staleness: vec![staleness; len], episode: None, ..sample }
    };
    batch(seed).into_iter().filter(|sample| sample.tokens.len() > 6).map(claim).collect()
}

fn margins(report: &StepReport) -> Vec<f32> {
    report.checks.iter().flat_map(|check| check.margins.clone()).collect()
}

fn margins_agree(ranks: usize, lora: Option<LoraSpec>) {
    let directory = tempfile::tempdir().unwrap();
    let Some(python) = crate::common::python(directory.path()) else { return };
    let algorithm = Preset::Supervised.spec(16);
    let config =
        TrainerConfig { algorithm, former_versions: 2, learning_rate: 1e-3, ..options(lora, WeightDtype::F32) };
    let (config_json, weights) = llama();
    let base = model_dir(&python, &config_json, &weights);
    let mut ours = builtin(&weights, &config);
    let adapters = ours.published_adapters().unwrap().map(Into::into);
    let mut theirs =
        TorchTrainer::start(on_ranks(ranks, TorchStart { adapters, ..start(&python, &base, &config) })).unwrap();
    let first = margins(&builtin(&weights, &config).step(&claimed(0, 0)).unwrap());
    // Only the second step changes the weights.
    for (batch, is_of_first) in [(claimed(0, 0), true), (batch(1), true), (claimed(0, 2), true), (claimed(0, 0), false)]
    {
        let (ours, theirs) = (ours.step(&batch).unwrap(), theirs.step(&batch).unwrap());
        assert_eq!((ours.changed, ours.trained_tokens), (theirs.changed, theirs.trained_tokens));
        if ours.checks.is_empty() {
            continue;
        }
        assert!(theirs.checks.iter().all(|check| check.is_refused && check.is_conclusive) && !theirs.changed);
        let error = largest_difference(&margins(&ours), &margins(&theirs));
        let moved = largest_difference(&first, &margins(&theirs));
        assert!(error < 0.02 && (moved < 0.02) == is_of_first, "{error}, {moved}");
    }
}

#[test]
fn margins_under_current_and_former_weights_are_the_built_in_trainers() {
    margins_agree(1, Some(all_linear()));
    margins_agree(2, None);
}
