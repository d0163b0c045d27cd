//! The plan of memory against what is allocated, by a device that computes nothing and counts.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use candle_core::{Device, Tensor};
use starling_checkpoint::LlamaConfig;
use starling_checkpoint::examples::tiny_config;
use starling_compute::GpuError;
use starling_compute::memory::usual_lora;
use starling_protocol::job::WeightDtype::{Bf16, F32};
use starling_protocol::lora::LoraSpec;

use super::Gpu;
use super::generate::GpuRunner;
use super::model::GpuModel;
use super::ops::{Memory, Op};
use super::optimizer::Optimizer;
use super::plan::{self, GpuPlan, Trained, Usable};
use super::train::GpuPass;
use crate::cpu::model::Holding;
use crate::infer::kv::Room;
use crate::infer::runner::{PassOutput, Segment};
use crate::kernels::attention::BLOCK;
use crate::packing::PackedSequences;
use crate::params::fuse;
use crate::testing::varied_weights;

/// Words that are allocated, and the most that were at a time.
#[derive(Default)]
struct Counting {
    now: Arc<AtomicUsize>,
    most: AtomicUsize,
}

struct Counted {
    words: usize,
    now: Arc<AtomicUsize>,
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.now.fetch_sub(self.words, Ordering::Relaxed);
    }
}

impl Memory for Counted {
    fn words(&self) -> usize {
        self.words
    }
}

impl Gpu for Counting {
    type Memory = Counted;

    fn longest(&self) -> usize {
        1 << 30
    }

    fn alloc(&self, words: usize) -> Result<Counted, GpuError> {
        let now = self.now.fetch_add(words, Ordering::Relaxed) + words;
        self.most.fetch_max(now, Ordering::Relaxed);
        Ok(Counted { words, now: Arc::clone(&self.now) })
    }

    fn write(&self, to: &Counted, at: usize, words: &[u32]) -> Result<(), GpuError> {
        assert!(at + words.len() <= to.words);
        Ok(())
    }

    fn clear(&self, _memory: &Counted) -> Result<(), GpuError> {
        Ok(())
    }

    fn copy(&self, from: &Counted, to: &Counted) -> Result<(), GpuError> {
        assert!(from.words <= to.words);
        Ok(())
    }

    fn run(&self, ops: &[Op<'_, Counted>]) -> Result<(), GpuError> {
        ops.iter().try_for_each(Op::check)
    }

    fn give_up(&self, _why: &GpuError) {}

    fn read(&self, _from: &Counted, words: Range<usize>) -> Result<Vec<u32>, GpuError> {
        Ok(vec![0; words.len()])
    }
}

/// Wide enough that lists of tokens count little, as in real models.
fn config() -> LlamaConfig {
    LlamaConfig { vocab_size: 2048, hidden_size: 256, intermediate_size: 768, head_dim: 64, ..tiny_config() }
}

fn params(cfg: &LlamaConfig) -> Vec<Tensor> {
    fuse(cfg, &varied_weights(cfg, 5), &Device::Cpu).unwrap()
}

fn assert_planned(planned: usize, gpu: &Counting) {
    let most = gpu.most.load(Ordering::Relaxed);
    let share = f64::from(u32::try_from(most).unwrap()) / f64::from(u32::try_from(planned).unwrap());
    assert!((0.95..=1.05).contains(&share), "{planned} words were planned, and {most} allocated");
}

#[test]
fn training_takes_what_is_planned_for_weights_optimizer_and_one_pass() {
    let (gpu, cfg) = (Counting::default(), config());
    let params = params(&cfg);
    let model =
        Arc::new(GpuModel::new(&gpu, &cfg, &varied_weights(&cfg, 5).params(&cfg).unwrap(), Holding::F32).unwrap());
    let mut optimizer = Optimizer::new(&gpu, Arc::clone(&model), &params, [&params, &params]).unwrap();
    assert_planned(plan::weights(&cfg) + plan::optimizer(&cfg), &gpu);
    let mut pass = GpuPass::new(&gpu, model, F32).unwrap();
    let tokens: Vec<u32> = (0..100).collect();
    let sample = |len: usize| (&tokens[..len], vec![true; len]);
    for lengths in [&[40, 70, 100][..], &[100, 100, 100, 77], &[20]] {
        let samples: Vec<_> = lengths.iter().map(|len| sample(*len)).collect();
        let batch = PackedSequences::new(samples.iter().map(|(tokens, mask)| (*tokens, mask.as_slice())));
        pass.logprobs(&batch).unwrap();
        pass.gradients(&batch, &vec![0.0; 2 * batch.rows.len()], &mut optimizer.sink).unwrap();
    }
    assert_planned(plan::weights(&cfg) + plan::optimizer(&cfg) + plan::trains(&cfg, 377, 373), &gpu);
}

#[test]
fn generation_takes_what_is_planned_for_weights_a_pass_and_pages() {
    for (kv, bytes) in [(F32, 4), (Bf16, 2)] {
        let (gpu, cfg) = (Arc::new(Counting::default()), config());
        let model = GpuModel::new(&*gpu, &cfg, &varied_weights(&cfg, 5).params(&cfg).unwrap(), Holding::F32).unwrap();
        let room = Room { blocks: 100 };
        let mut runner = GpuRunner::new(Arc::clone(&gpu), Arc::new(model), 12, room, kv).unwrap();
        let tokens: Vec<u32> = (0..128).collect();
        (0..12).for_each(|slot| assert_eq!(runner.slots.open(slot, &tokens), 0));
        for tokens in [&tokens[..100], &tokens[..20]] {
            let segment = |slot| Segment { slot, tokens, wanted: true, draw: None };
            runner.forward(&(0..12).map(segment).collect::<Vec<_>>(), &mut PassOutput::default()).unwrap();
        }
        // Twelve sequences of eight blocks, which is more than half of the room.
        let pages = 100 * BLOCK * cfg.num_hidden_layers * 2 * cfg.num_key_value_heads * cfg.head_dim * bytes / 4;
        assert_eq!(120_usize.div_ceil(BLOCK), 8);
        assert_planned(plan::weights(&cfg) + plan::generates(&cfg, 1024, 12) + pages, &gpu);
    }
}

#[test]
fn passes_are_halved_until_they_fit() {
    let cfg = config();
    let bytes = |tokens| 4 * (1000 + 2 * plan::trains(&cfg, tokens, tokens)) as u64;
    for (usable, fits) in [(bytes(4096), 4096), (bytes(4096) - 1, 2048), (bytes(600), 512), (bytes(64), 64)] {
        assert_eq!(plan::fitting(&cfg, usable, 1000, 4096), Some(fits));
    }
    assert_eq!(plan::fitting(&cfg, 0, 1000, 4096), None);
}

fn qwen3_600m() -> LlamaConfig {
    LlamaConfig::from_json(
        br#"{"model_type": "qwen3", "head_dim": 128, "hidden_size": 1024, "intermediate_size": 3072,
        "max_position_embeddings": 40960, "num_attention_heads": 16, "num_hidden_layers": 28, "num_key_value_heads": 8,
        "tie_word_embeddings": true, "vocab_size": 151936}"#,
    )
    .unwrap()
}

#[test]
fn an_integrated_gpu_leaves_main_memory_for_the_copies_on_the_host() {
    let cfg = qwen3_600m();
    let trained = |main_gib: Option<u64>| {
        let usable = Usable { gpu_bytes: 21 << 30, main_bytes: main_gib.map(|gib| gib << 30) };
        let wanted = Room { blocks: 1 << 20 };
        GpuPlan::within(&cfg, F32, usable, 1 << 29, wanted, 4 * cfg.parameter_count()).map(|plan| plan.trained)
    };
    assert_eq!(trained(None), Ok(Some(Trained::Weights)));
    assert_eq!(trained(Some(40)), Ok(Some(Trained::Weights)));
    assert_eq!(trained(Some(21)), Ok(Some(Trained::of(&cfg, Some(&usual_lora())))));
    assert_eq!(trained(Some(10)), Ok(Some(Trained::of(&cfg, Some(&usual_lora())))));
    assert_eq!(trained(Some(5)), Ok(None));
    assert!(matches!(trained(Some(3)), Err(GpuError::OutOfMemory { .. })));
}

/// Keys and values of Qwen3-0.6B's whole context take 8.75 GiB.
#[test]
fn usual_cards_serve_a_model_whose_whole_context_they_do_not_hold() {
    let cfg = qwen3_600m();
    let card = |gib: u64| Usable { gpu_bytes: gib << 30, main_bytes: None };
    let (block_bytes, weights) = (plan::block_bytes(&cfg, F32), 4 * cfg.parameter_count());
    let within = |gib: u64| GpuPlan::within(&cfg, F32, card(gib), 1 << 29, Room { blocks: 1 << 20 }, weights);
    assert!(matches!(within(3), Err(GpuError::OutOfMemory { .. })));
    let cards = [
        (5, None),
        (6, Some(Trained::of(&cfg, Some(&usual_lora())))),
        (21, Some(Trained::Weights)),
        (70, Some(Trained::Weights)),
    ];
    for (gib, trained) in cards {
        let plan = within(gib).unwrap();
        assert_eq!(plan.trained, trained, "{gib} GiB: {plan}");
        assert!(plan.sequence_tokens >= 4096 && (plan.sequence_tokens == 40_960) == (gib == 70), "{gib} GiB: {plan}");
        let longest = plan.sequence_tokens.div_ceil(BLOCK);
        let pages = plan.room.blocks as u64 * block_bytes;
        let trainer = trained.map_or(0, |trained| 4 * plan::trainer(&cfg, trained, 64) as u64);
        assert!(plan.room.blocks >= 2 * longest && weights + trainer + pages <= gib << 30, "{gib} GiB: {plan}");
    }
}

#[test]
fn a_card_holds_twice_the_tokens_in_bf16() {
    let (cfg, card) = (qwen3_600m(), Usable { gpu_bytes: 70 << 30, main_bytes: None });
    let blocks = |kv| GpuPlan::within(&cfg, kv, card, 1 << 30, Room { blocks: 1 << 20 }, 0).unwrap().room.blocks;
    assert_eq!(blocks(Bf16) / 2, blocks(F32));
}

#[test]
fn the_room_for_adapters_grows_with_their_rank() {
    let cfg = tiny_config();
    let words = |rank| plan::trainer(&cfg, Trained::of(&cfg, Some(&LoraSpec { rank, ..usual_lora() })), 64);
    assert_eq!(words(128), 8 * words(16));
}
