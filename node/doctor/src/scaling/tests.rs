//! The plans of `docs/operations/scaling.md`, against arithmetic that uses none of the planner's code.

use super::*;
use serde_json::json;

const GIB: u64 = 1 << 30;
const VOCABULARY: u64 = 151_936;
const CONTEXT: u64 = 40_960;

/// A Qwen3 with 8 key-value heads of 128 values, and the parameters of its published checkpoint.
#[derive(Clone, Copy)]
struct Qwen3 {
    hidden: u64,
    intermediate: u64,
    layers: u64,
    heads: u64,
    is_tied: bool,
    parameters: u64,
}

const QWEN3_4B: Qwen3 =
    Qwen3 { hidden: 2560, intermediate: 9728, layers: 36, heads: 32, is_tied: true, parameters: 4_022_468_096 };
const QWEN3_8B: Qwen3 =
    Qwen3 { hidden: 4096, intermediate: 12_288, layers: 36, heads: 32, is_tied: false, parameters: 8_190_735_360 };
const QWEN3_32B: Qwen3 =
    Qwen3 { hidden: 5120, intermediate: 25_600, layers: 64, heads: 64, is_tied: false, parameters: 32_762_123_264 };

/// What a GPU of this nominal size has free.
fn free(gib: u64) -> u64 {
    gib * GIB - 4 * GIB / 5
}

/// A CUDA context, and NCCL's buffers where processes work together.
fn process(processes: u64) -> u64 {
    if processes > 1 { GIB + GIB / 2 } else { GIB }
}

impl Qwen3 {
    fn plans(self, options: &[&str]) -> anyhow::Result<ModelPlans> {
        let config = json!({
            "model_type": "qwen3", "vocab_size": VOCABULARY, "hidden_size": self.hidden, "intermediate_size": self.intermediate,
            "num_hidden_layers": self.layers, "num_attention_heads": self.heads, "num_key_value_heads": 8, "head_dim": 128,
            "max_position_embeddings": CONTEXT, "rms_norm_eps": 1e-6, "rope_theta": 1e6, "tie_word_embeddings": self.is_tied,
            "torch_dtype": "bfloat16",
        });
        let directory = tempfile::tempdir()?;
        let file = directory.path().join("config.json");
        std::fs::write(&file, config.to_string())?;
        let args = RunArgs::parse(&[options, &["--model", &format!("m={}", file.display())]].concat())?;
        let gpus = described_gpus(&args).context("the GPUs are described")?;
        Ok(plans(args, directory.path(), &gpus, None)?.remove(0))
    }

    /// The parameters of adapters on all linear layers: the rank times both sides of each matrix.
    fn adapters(self, rank: u64) -> u64 {
        rank * (7 * self.hidden + 2 * 128 * (self.heads + 8) + 3 * self.intermediate) * self.layers
    }

    /// A rank without activations.
    fn trainer(self, work: Work, ranks: u64) -> u64 {
        let trained = if work == Work::Lora { self.adapters(16) } else { self.parameters };
        // Weights in bf16; master weights, gradient and two moments in f32.
        let share = (2 * self.parameters + 4 * 4 * trained) / ranks;
        let embeddings = VOCABULARY * self.hidden * if self.is_tied { 1 } else { 2 };
        let gathered = embeddings + 2 * ((self.parameters - embeddings) / self.layers);
        // Gathered and copied out; in full fine-tuning also the gradient, and its copy in f32.
        let gathered_bytes = gathered * if work == Work::Lora { 2 + 2 } else { 2 + 2 + 2 + 4 };
        process(ranks) + share + if ranks > 1 { gathered_bytes } else { 0 }
    }

    fn longest_sample(self, activation_bytes: u64) -> u64 {
        let (usable, logits, held) = (activation_bytes / 10 * 9, 24 << 26, 2 * self.hidden * (self.layers + 8));
        let backward = 2 * (6 * self.hidden + 7 * self.intermediate + 3 * 128 * self.heads);
        ((usable - logits) / held).min(usable / (held + backward)).min(CONTEXT)
    }
}

#[test]
fn the_plans_for_4b_8b_and_32b_equal_the_arithmetic() {
    use Work::{Full, Lora};
    // The model; the count and size of its GPUs; replicas and their size; local and remote ranks; what can be trained.
    for (model, (count, gib), (replicas, size), (local, remote), trains) in [
        (QWEN3_4B, (2, 24), (1, 1), (1, 0), &[Lora][..]),
        (QWEN3_4B, (4, 48), (2, 1), (2, 0), &[Lora, Full]),
        (QWEN3_8B, (4, 24), (1, 2), (2, 0), &[Lora]),
        (QWEN3_8B, (8, 80), (4, 1), (4, 0), &[Lora, Full]),
        (QWEN3_32B, (8, 80), (2, 2), (4, 0), &[Lora]),
        (QWEN3_32B, (8, 80), (2, 2), (4, 16), &[Lora, Full]),
    ] {
        let (gpus, remote_ranks) = (format!("{count}x{gib}GB"), remote.to_string());
        let of_lan = ["--remote-ranks", &remote_ranks, "--rank-listen", "10.0.0.1:29500"];
        let found = model.plans(&[&["--gpus", &gpus], &of_lan[..if remote > 0 { 4 } else { 0 }]].concat()).unwrap();
        let [serving, training @ ..] = &found.plans[..] else { panic!("{found}") };
        let all: Vec<u32> = (0..count).collect();
        let (of_vllm, of_torch) = all.split_at(replicas * size);
        assert_eq!((found.parameters, training.len(), of_torch.len() as u64), (model.parameters, 2, local));
        assert_eq!(serving.gpus, of_vllm.chunks(size).collect::<Vec<_>>(), "{found}");
        assert_eq!((serving.bytes, serving.tokens as u64), (free(gib), CONTEXT), "{found}");
        for plan in training {
            let bytes = model.trainer(plan.work, local + remote);
            assert_eq!((plan.fits, bytes < free(gib)), (trains.contains(&plan.work), plan.fits), "{found}");
            if plan.fits {
                let expected = (vec![of_torch.to_vec()], bytes, model.longest_sample(free(gib) - bytes));
                assert_eq!((plan.gpus.clone(), plan.bytes, plan.tokens as u64), expected, "{found}");
            }
        }
    }
}

#[test]
fn what_does_not_fit_is_named_with_what_helps() {
    let full = QWEN3_8B.plans(&["--gpus", "8x48GB"]).unwrap().to_string();
    assert!(full.contains("Full fine-tuning: does not fit") && full.contains("fits with --train-gpus 5, or"), "{full}");
    let unserved = QWEN3_32B.plans(&["--gpus", "2x24GB"]).unwrap();
    assert!(!unserved.trains() && unserved.plans.len() == 1, "{unserved}");
    let refused = |options| QWEN3_8B.plans(options).unwrap_err().to_string();
    assert!(refused(&["--gpus", "8x80GB", "--tensor-parallel-size", "3"]).contains("32 attention heads, got 3"));
    assert!(refused(&["--gpus", "2x80GB", "--train-gpus", "2"]).contains("expected to divide 2 GPUs"));
}

#[test]
fn qwen3_8b_in_4_bits_is_served_on_8_gb_and_trained_on_12() {
    for (card, work, least) in [("8GB", Work::LlamaCpp, 8192), ("12GB", Work::Lora, 2048), ("16GB", Work::Lora, 8192)] {
        let found = QWEN3_8B.plans(&["--gpus", card, "--quantize", "int4"]).unwrap();
        assert!(found.plans.iter().any(|plan| plan.work == work && plan.tokens >= least), "{found}");
        assert_eq!(found.trains(), work == Work::Lora, "{found}");
    }
    let unquantized = QWEN3_8B.plans(&["--gpus", "12GB"]).unwrap().to_string();
    assert!(unquantized.contains("with `model.quantize = \"int4\"`"), "{unquantized}");
    let sharded = QWEN3_8B.plans(&["--gpus", "4x12GB", "--quantize", "int4", "--train-gpus", "2"]).unwrap_err();
    assert!(sharded.to_string().contains("expected one rank for a 4-bit base, got 2"), "{sharded}");
}
