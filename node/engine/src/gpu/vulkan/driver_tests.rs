//! What real drivers do and a software driver does not, through [`super::fake_driver`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use candle_core::Device;
use starling_checkpoint::LlamaConfig;
use starling_checkpoint::examples::tiny_config;
use starling_compute::{GpuError, Sample, TrainerConfig};
use starling_protocol::job::WeightDtype;

use super::Vulkan;
use super::fake_driver::{FakeDriver, MIB, State, state};
use super::queue::STAGING_BYTES;
use crate::cpu::model::Holding;
use crate::device::open_gpu;
use crate::gpu::cases::Case;
use crate::gpu::cases_back::BackCase;
use crate::gpu::generate::GpuRunner;
use crate::gpu::matrix::written;
use crate::gpu::model::GpuModel;
use crate::gpu::ops::Layout;
use crate::gpu::{Gpu, plan};
use crate::infer::kv::Room;
use crate::infer::runner;
use crate::kernels::attention::AttentionShape;
use crate::packing::Segment;
use crate::testing::{published, varied_weights};
use crate::train::Trainer;
use starling_compute::draw::PlainDraw;

const MIB_WORDS: usize = 1 << 18;

/// Waits for what another thread does.
fn until(what: &str, reached: impl Fn() -> bool) {
    let begun = Instant::now();
    while !reached() {
        assert!(begun.elapsed() < Duration::from_secs(60), "timed out until {what}: {:?}", *state());
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn a_card_without_resizable_bar_allocates_up_to_the_budget_of_its_large_heap() {
    let Some(driver) = FakeDriver::new(State::card(1024 * MIB)) else { return };
    let gpu = Vulkan::open(&driver.adapter).unwrap();
    assert_eq!(gpu.memory().total, 1024 * MIB);
    // Each is larger than the budget of the BAR window.
    let words = gpu.longest().min(300 * MIB_WORDS);
    let mut buffers: Vec<_> = (0..900 * MIB_WORDS / words).map(|_| gpu.alloc(words).unwrap()).collect();
    assert_eq!(gpu.alloc(words).unwrap_err(), GpuError::OutOfMemory { asked_bytes: 4 * words as u64 });
    // A dropped buffer is still allocated while a write to it is pending.
    gpu.write(&buffers.pop().unwrap(), 0, &[1]).unwrap();
    gpu.alloc(words).unwrap();
    assert_eq!(gpu.fault(), None);
}

#[test]
fn a_driver_that_is_not_conformant_is_offered_to_the_self_test() {
    let Some(driver) = FakeDriver::new(State { conformant: false, ..State::card(8192 * MIB) }) else { return };
    assert!(!open_gpu(0, &driver.adapter, 0).unwrap().is_cpu());
}

#[test]
fn uploads_take_a_bounded_amount_of_staging_memory_and_none_when_the_budget_is_read() {
    let Some(driver) = FakeDriver::new(State::card(1024 * MIB)) else { return };
    let gpu = Vulkan::open(&driver.adapter).unwrap();
    // A model of 320 MiB, none of whose matrices reaches the bound alone.
    let matrices: Vec<_> = (0..40).map(|i| written(&gpu, &vec![i; 8 * MIB_WORDS]).unwrap()).collect();
    // The allocator rounds up to its blocks, of up to 64 MiB.
    let peak_bytes = state().peak_bytes;
    assert!(peak_bytes <= (320 + 64) * MIB + STAGING_BYTES as u64, "{} MiB", peak_bytes / MIB);
    plan::check(&gpu, &tiny_config(), 0, 1).unwrap();
    let planned_with = state().allocated_bytes();
    gpu.trim();
    assert_eq!(planned_with, state().allocated_bytes());
    for (i, matrix) in (0..).zip(&matrices) {
        assert_eq!(gpu.read(matrix, 8 * MIB_WORDS - 1..8 * MIB_WORDS).unwrap(), [i]);
    }
}

#[test]
fn a_write_that_is_longer_than_the_staging_memory_arrives_whole() {
    let Some(driver) = FakeDriver::new(State::card(1024 * MIB)) else { return };
    let gpu = Vulkan::open(&driver.adapter).unwrap();
    let mut words = vec![0; STAGING_BYTES / 4 + 2];
    let end = words.len();
    words[end - 4..].copy_from_slice(&[1, 2, 3, 4]);
    let memory = gpu.alloc(end + 1).unwrap();
    gpu.write(&memory, 1, &words).unwrap();
    assert_eq!(gpu.read(&memory, end - 4..end + 1).unwrap(), [0, 1, 2, 3, 4]);
}

/// Training stays deterministic although the cuts depend on a measured speed.
#[test]
fn a_slow_gpu_gets_more_submissions_and_computes_the_same_bits() {
    let Some(driver) = FakeDriver::new(State::card(8192 * MIB)) else { return };
    let fast = Vulkan::open(&driver.adapter).unwrap();
    let shape = AttentionShape { heads: 6, kv_heads: 2, head_dim: 8 };
    // A trunk, a fork from it, and a fork that sees two separate ranges of the trunk's first tile of keys.
    let segments = vec![
        Segment { prefix: Vec::new(), rows: 0..37 },
        Segment { prefix: std::iter::once(0..21).collect(), rows: 37..61 },
        Segment { prefix: vec![0..5, 9..14, 37..50], rows: 61..70 },
        Segment { prefix: Vec::new(), rows: 70..90 },
    ];
    let (layout, kv) = (Layout::F32, WeightDtype::F32);
    for case in [
        Case::Attend { sequences: vec![(250, 100), (3, 9)], shape, kv },
        Case::Back(BackCase::Attend { segments, shape, kv }),
        Case::Product { rows: 400, inner: 96, columns: 97, layout, bias: true, add: true },
        Case::Back(BackCase::Inputs { rows: 400, inner: 96, columns: 99, layout, beside: 7, add: true }),
        Case::Back(BackCase::Weights { rows: 100, inner: 70, columns: 400, beside: 7, layout }),
    ] {
        let run = |gpu: &Vulkan| {
            let before = state().submissions;
            let out = case.run(gpu, &case.load(gpu).unwrap()).unwrap();
            (out.into_iter().map(f32::to_bits).collect::<Vec<_>>(), state().submissions - before)
        };
        let (whole, few) = run(&fast);
        for flops_per_s in [1.0, 1e7] {
            let mut slow = fast.for_another();
            slow.set_speed(flops_per_s);
            let (cut, many) = run(&slow);
            assert!(many >= few + 5, "{case:?}: {many} submissions instead of {few}");
            assert!(cut == whole, "{case:?} has other bits at {flops_per_s} FLOP/s");
        }
    }
}

#[test]
fn a_sampler_waits_for_one_submission_of_a_trainer_and_not_for_its_pass() {
    let Some(driver) = FakeDriver::new(State::card(8192 * MIB)) else { return };
    let mut trainer = Vulkan::open(&driver.adapter).unwrap();
    let product = |rows| Case::Product { rows, inner: 64, columns: 64, layout: Layout::F32, bias: false, add: false };
    // One product of 192 rows fills a submission.
    trainer.set_speed(20.0 * 192.0 * 64.0 * 64.0);
    let sampler = trainer.for_another();
    let (pass, token) = (product(192), product(1));
    let (activations, row) = (pass.load(&trainer).unwrap(), token.load(&sampler).unwrap());
    let expected = token.run(&sampler, &row).unwrap();

    let start = state().submissions;
    state().stalled_after = Some(start);
    let training = std::thread::spawn(move || pass.repeat(&trainer, &activations, 20));
    until("the trainer waits", || state().stalled_waits > 0);
    assert_eq!(state().submissions, start + 1);
    let sampling = std::thread::spawn(move || token.run(&sampler, &row));
    until("the sampler has submitted its product and its read", || state().submissions == start + 3);
    state().stalled_after = Some(start + 1);
    until("the trainer has submitted again", || state().submissions == start + 4);
    state().stalled_after = Some(start + 3);
    until("the sampler has its result", || sampling.is_finished());
    assert_eq!(sampling.join().unwrap().unwrap(), expected);
    assert_eq!(state().submissions, start + 4);
    state().stalled_after = None;
    training.join().unwrap().unwrap();
    assert_eq!(state().submissions, start + 23);
}

#[test]
fn a_device_that_is_lost_during_any_wait_is_an_error_for_all_users() {
    type Wait = fn(&Vulkan) -> Result<(), GpuError>;
    let waits: [Wait; 4] = [
        |gpu| gpu.read(&gpu.alloc(1)?, 0..1).map(drop),
        |gpu| written(gpu, &vec![0; STAGING_BYTES / 4 + 1]).map(drop),
        |gpu| (0..2).try_for_each(|_| gpu.clear(&gpu.alloc(1)?)),
        |gpu| {
            gpu.trim();
            gpu.alloc(1).map(drop)
        },
    ];
    for (i, wait) in waits.into_iter().enumerate() {
        let Some(driver) = FakeDriver::new(State { lost_at: Some(1), ..State::card(8192 * MIB) }) else { return };
        let mut gpu = Vulkan::open(&driver.adapter).unwrap();
        gpu.set_speed(1.0);
        let other = gpu.for_another();
        let memory = other.alloc(1).unwrap();
        assert!(matches!(wait(&gpu), Err(GpuError::Lost { .. })), "wait {i}");
        assert!(matches!(other.read(&memory, 0..1), Err(GpuError::Lost { .. })), "wait {i}");
    }
}

#[test]
fn a_step_during_which_the_driver_loses_the_device_is_computed_again_on_the_cpu() {
    let Some(driver) = FakeDriver::new(State::card(8192 * MIB)) else { return };
    let device = open_gpu(0, &driver.adapter, 0).unwrap();
    let cfg = tiny_config();
    let weights = varied_weights(&cfg, 3);
    let samples = [Sample {
        tokens: (0..20).collect(),
        loss_mask: (0..20).map(|t| t > 0).collect(),
        behaviour_logprobs: vec![-4.0; 20],
        advantage: 1.0,
        ..Sample::default()
    }];
    let mut on_gpu = Trainer::new(cfg.clone(), &weights, TrainerConfig::default(), &device).unwrap();
    let mut on_cpu = Trainer::new(cfg, &weights, TrainerConfig::default(), Device::Cpu).unwrap();
    // In the middle of the step, which clears the gradient of each tensor and reads its new weights.
    let start = state().submissions;
    state().lost_at = Some(start + 40);
    on_gpu.step(&samples).unwrap();
    on_cpu.step(&samples).unwrap();
    assert!(matches!(device.fault(), Some(GpuError::Lost { .. })) && device.is_cpu());
    assert_eq!(published(&on_gpu), published(&on_cpu));
}

#[test]
fn only_an_integrated_gpu_is_limited_by_main_memory_and_takes_from_it() {
    let cfg = LlamaConfig { vocab_size: 1 << 20, ..tiny_config() };
    let more_than_main_memory = usize::try_from(starling_machine::memory().total_bytes / 4).unwrap();
    for integrated in [false, true] {
        let Some(driver) = FakeDriver::new(State { integrated, ..State::card(1 << 50) }) else { return };
        let gpu = Vulkan::open(&driver.adapter).unwrap();
        assert_eq!(plan::check(&gpu, &cfg, more_than_main_memory, 1).is_err(), integrated);
        let per_parameter = |trained| plan::main_memory_bytes(&gpu, &cfg, trained) / cfg.parameter_count();
        let expected = if integrated { [20, 4] } else { [0, 0] };
        assert_eq!([plan::Trained::Weights, plan::Trained::Adapters { parameters: 100 }].map(per_parameter), expected);
    }
}

#[test]
fn a_decoded_token_takes_one_submission_and_no_new_bind_group() {
    let Some(driver) = FakeDriver::new(State::card(8192 * MIB)) else { return };
    let (gpu, cfg) = (Arc::new(Vulkan::open(&driver.adapter).unwrap()), tiny_config());
    let model = GpuModel::new(&*gpu, &cfg, &varied_weights(&cfg, 3).params(&cfg).unwrap(), Holding::F32).unwrap();
    let mut runner = GpuRunner::new(gpu, Arc::new(model), 2, Room { blocks: 16 }, WeightDtype::Bf16).unwrap();
    (0..2).for_each(|slot| assert_eq!(runner.slots.open(slot, &[1]), 0));
    let mut step = |draw| {
        let counts = || {
            let state = state();
            (state.submissions, state.bind_groups)
        };
        let (before, segments) =
            (counts(), [0, 1].map(|slot| runner::Segment { slot, tokens: &[1], wanted: true, draw }));
        runner.forward(&segments, &mut runner::PassOutput::default()).unwrap();
        let after = counts();
        (after.0 - before.0, after.1 - before.1)
    };
    let draw = Some(PlainDraw { inverse_temperature: 1.0, noise: starling_protocol::draw::Noise::at(1, 0) });
    assert!(step(draw).1 > 10);
    for _ in 0..5 {
        assert_eq!([step(draw), step(None)], [(1, 0); 2]);
    }
}

#[test]
fn a_bind_group_does_not_keep_dropped_memory_allocated() {
    let Some(driver) = FakeDriver::new(State::card(1024 * MIB)) else { return };
    let gpu = Vulkan::open(&driver.adapter).unwrap();
    let case = Case::Norm { rows: 1, width: 4 };
    let mut memory = case.load(&gpu).unwrap();
    memory[0] = gpu.alloc(100 * MIB_WORDS).unwrap();
    case.run(&gpu, &memory).unwrap();
    let before = state().allocated_bytes();
    drop(memory);
    gpu.trim();
    assert!(state().allocated_bytes() + 100 * MIB <= before);
}
