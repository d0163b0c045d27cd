//! Behaviour of the engine as its callers see it.

use std::sync::mpsc;
use std::time::Duration;

use candle_core::Device;
use half::bf16;
use starling_checkpoint::examples::{tiny_config, tiny_configs};
use starling_compute::{FinishReason, SampledToken, SamplingParams};

use super::*;
use crate::cpu::model::Matrix;
use crate::device::DeviceChoice;
use crate::kernels::rounded::{Code, Rounded};
use crate::score::{logprobs_on, logprobs_with, sequence_logprobs};
use crate::testing::{self, varied_weights};

type Outcome = (Vec<SampledToken>, Option<Result<FinishReason, EngineError>>);

struct Collect {
    tokens: Vec<SampledToken>,
    most: usize,
    done: mpsc::Sender<Outcome>,
}

impl TokenSink for Collect {
    fn token(&mut self, t: SampledToken) -> bool {
        self.tokens.push(t);
        self.tokens.len() < self.most
    }

    fn finish(self: Box<Self>, r: Result<FinishReason, EngineError>) {
        let _ = self.done.send((self.tokens, Some(r)));
    }
}

fn engine(opts: InferenceOptions) -> InferenceEngine {
    engine_on(&Device::Cpu.into(), opts)
}

fn engine_on(device: &ComputeDevice, opts: InferenceOptions) -> InferenceEngine {
    let cfg = tiny_config();
    let weights = Weights::random(&cfg, &Device::Cpu, 3).unwrap();
    InferenceEngine::spawn(cfg, weights, 1, opts, device.clone()).unwrap()
}

fn start(engine: &InferenceEngine, prompt: &[u32], sampling: SamplingParams) -> mpsc::Receiver<Outcome> {
    let (done, rx) = mpsc::channel();
    let sink = Collect { tokens: Vec::new(), most: usize::MAX, done };
    engine.generate(GenerateRequest { prompt: prompt.to_vec(), sampling, constraint: None }, Box::new(sink)).unwrap();
    rx
}

fn wait(rx: &mpsc::Receiver<Outcome>) -> (Vec<SampledToken>, FinishReason) {
    let (tokens, result) = rx.recv_timeout(Duration::from_secs(30)).unwrap();
    (tokens, result.unwrap().unwrap())
}

fn prompt(len: u32, salt: u32) -> Vec<u32> {
    (0..len).map(|i| (i * 5 + salt * 3 + 1) % 64).collect()
}

fn seeded(seed: u64, max_tokens: u32) -> SamplingParams {
    SamplingParams { seed, max_tokens, ..SamplingParams::default() }
}

#[test]
fn a_seeded_request_gives_the_same_bits_alone_in_a_crowd_and_in_small_chunks() {
    testing::devices().iter().for_each(same_bits_in_a_crowd);
}

fn same_bits_in_a_crowd(device: &ComputeDevice) {
    let engine = |opts| engine_on(device, opts);
    let alone = wait(&start(&engine(InferenceOptions::default()), &prompt(37, 1), seeded(7, 40))).0;
    assert_eq!(alone.len(), 40);
    for opts in [
        InferenceOptions { threads: 1, ..InferenceOptions::default() },
        InferenceOptions { max_batch: 5, max_batch_tokens: 9, threads: 3, nice: 1, ..InferenceOptions::default() },
        InferenceOptions { max_batch: 40, max_batch_tokens: 64, ..InferenceOptions::default() },
    ] {
        let crowd = engine(opts);
        // Some requests share the prompt's prefix.
        let others: Vec<_> = (0..20).map(|i| start(&crowd, &prompt(30 + i, i % 3), seeded(u64::from(i), 25))).collect();
        let rx = start(&crowd, &prompt(37, 1), seeded(7, 40));
        assert_eq!(wait(&rx).0, alone);
        for rx in &others {
            wait(rx);
        }
        let again = wait(&start(&crowd, &prompt(37, 1), seeded(7, 40))).0;
        assert_eq!(again, alone, "with the prompt's prefix remembered");
    }
}

#[test]
fn sequences_that_outgrow_the_memory_wait_for_each_other_and_lose_no_bit() {
    testing::devices().iter().for_each(outgrow_the_memory);
}

fn outgrow_the_memory(device: &ComputeDevice) {
    let engine = |opts| engine_on(device, opts);
    let layout = KvLayout::new(&tiny_config(), Arithmetic::F32);
    let alone: Vec<_> = (0..8)
        .map(|i| wait(&start(&engine(InferenceOptions::default()), &prompt(20, i), seeded(u64::from(i), 90))))
        .collect();
    // The longest sequence has 8 blocks, each of these grows to 7, and three are admitted by the length of their
    // prompts.
    for blocks in [0, 8, 12, 20] {
        let e = engine(InferenceOptions { cache_bytes: blocks * layout.block_bytes(), ..InferenceOptions::default() });
        let crowd: Vec<_> = (0..8).map(|i| start(&e, &prompt(20, i), seeded(u64::from(i), 90))).collect();
        for (rx, alone) in crowd.iter().zip(&alone) {
            assert_eq!(wait(rx), *alone, "{blocks} blocks");
        }
        let stats = e.stats();
        assert_eq!(stats.waiting, 0);
        assert!(stats.prompt_tokens > 8 * 20, "{blocks} blocks: none had to be computed again");
    }
}

#[test]
fn episodes_that_take_turns_and_fill_the_memory_compute_each_token_once() {
    for device in &testing::devices() {
        // Four episodes grow to seven blocks each.
        let cache_bytes = 28 * KvLayout::new(&tiny_config(), Arithmetic::F32).block_bytes();
        let e = engine_on(device, InferenceOptions { cache_bytes, ..InferenceOptions::default() });
        let turn = |len, episode| wait(&start(&e, &prompt(len, episode), seeded(1, 3)));
        for len in [33, 65, 97] {
            (0..4).for_each(|episode| drop(turn(len, episode)));
        }
        let last = turn(97, 0);
        // The counters follow the end of an answer, so only the last turn's may be missing.
        assert!(e.stats().prompt_tokens <= 4 * (97 + 2) + 1, "{:?}", e.stats());
        let running: Vec<_> = (4..10).map(|i| start(&e, &prompt(90, i), seeded(1, 30))).collect();
        running.iter().for_each(|rx| assert_eq!(wait(rx).0.len(), 30));
        let cached = e.stats().cached_tokens;
        assert_eq!(turn(97, 0), last);
        assert!(e.stats().cached_tokens - cached < 96, "running sequences took the memory");
    }
}

/// Tells of all that it hears, and makes each step of the engine slow in which it gets a token.
struct Watcher {
    name: &'static str,
    heard: mpsc::Sender<(&'static str, Option<Delay>)>,
    waits: bool,
}

impl TokenSink for Watcher {
    fn token(&mut self, _: SampledToken) -> bool {
        std::thread::sleep(Duration::from_millis(30));
        self.heard.send((self.name, None)).is_ok()
    }
    fn progress(&mut self, delay: Delay) -> bool {
        self.heard.send((self.name, Some(delay))).is_ok() && self.waits
    }
    fn finish(self: Box<Self>, _: Result<FinishReason, EngineError>) {}
}

#[test]
fn a_short_request_passes_a_long_prompt_and_those_that_wait_hear_why() {
    let e = engine(InferenceOptions { max_batch: 3, max_batch_tokens: 4, ..InferenceOptions::default() });
    let (heard, all) = mpsc::channel();
    for (name, prompt, max_tokens, waits) in [
        ("decoding", prompt(1, 0), 60, true),
        ("long", prompt(120, 1), 1, true),
        // It begins as the long one does.
        ("short", prompt(20, 1), 30, true),
        ("queued", prompt(20, 1), 1, true),
        ("gone", prompt(20, 1), 1, false),
    ] {
        let request = GenerateRequest { prompt, sampling: seeded(1, max_tokens), constraint: None };
        e.generate(request, Box::new(Watcher { name, heard: heard.clone(), waits })).unwrap();
    }
    drop(heard);
    let all: Vec<_> = all.iter().collect();
    let first_token = |name| all.iter().position(|heard| *heard == (name, None));
    assert!(first_token("short").unwrap() < first_token("long").unwrap(), "{all:?}");
    let computed = all.iter().filter_map(|heard| match heard {
        ("long", Some(Delay::Prefill { computed })) => Some(*computed),
        _ => None,
    });
    let computed: Vec<u32> = computed.collect();
    assert!(computed.len() > 1 && computed.is_sorted_by(|a, b| a < b), "{computed:?}");
    assert!(all.contains(&("queued", Some(Delay::Queued))) && first_token("queued").is_some());
    assert_eq!(all.iter().filter(|(name, _)| *name == "gone").collect::<Vec<_>>(), [&("gone", Some(Delay::Queued))]);
}

#[test]
fn waiting_requests_begin_in_the_order_of_their_priority() {
    /// Holds the engine up at its token until the sender of its channel is dropped.
    struct Blocking(mpsc::Receiver<()>);
    impl TokenSink for Blocking {
        fn token(&mut self, _: SampledToken) -> bool {
            self.0.recv().is_err()
        }
        fn finish(self: Box<Self>, _: Result<FinishReason, EngineError>) {}
    }
    let e = engine(InferenceOptions { max_batch: 1, ..InferenceOptions::default() });
    let request = |priority| GenerateRequest {
        prompt: prompt(4, 0),
        sampling: SamplingParams { priority, ..seeded(1, 1) },
        constraint: None,
    };
    let (release, released) = mpsc::channel();
    e.generate(request(0), Box::new(Blocking(released))).unwrap();
    let (heard, all) = mpsc::channel();
    for (name, priority) in [("later step", 8), ("next step", 7), ("evaluation", 0), ("next step again", 7)] {
        e.generate(request(priority), Box::new(Watcher { name, heard: heard.clone(), waits: true })).unwrap();
    }
    drop((release, heard));
    let order: Vec<_> = all.iter().filter(|(_, delay)| delay.is_none()).map(|(name, _)| name).collect();
    assert_eq!(order, ["evaluation", "next step", "next step again", "later step"]);
}

#[test]
fn an_answer_continued_by_another_engine_is_the_unbroken_one_bit_for_bit() {
    let sampling = SamplingParams { top_k: 30, top_p: 0.9, temperature: 0.8, top_logprobs: 3, ..seeded(7, 40) };
    let unbroken = wait(&start(&engine(InferenceOptions::default()), &prompt(37, 1), sampling.clone()));
    for lost in [1usize, 7, 39] {
        let other = engine(InferenceOptions { max_batch: 5, max_batch_tokens: 9, ..InferenceOptions::default() });
        let ids = unbroken.0[..lost].iter().map(|t| t.id);
        let behind: Vec<u32> = prompt(37, 1).into_iter().chain(ids).collect();
        let drawn = u32::try_from(lost).unwrap();
        let (rest, finish) =
            wait(&start(&other, &behind, SamplingParams { drawn, max_tokens: 40 - drawn, ..sampling.clone() }));
        assert_eq!((&rest[..], finish), (&unbroken.0[lost..], unbroken.1), "continued behind {lost} tokens");
    }
}

#[test]
fn scored_logprobs_are_the_sampled_ones_bit_for_bit() {
    testing::devices().iter().for_each(scored_as_sampled);
}

fn scored_as_sampled(device: &ComputeDevice) {
    for cfg in tiny_configs() {
        let weights = varied_weights(&cfg, 3);
        let e = InferenceEngine::spawn(cfg.clone(), weights.clone(), 1, InferenceOptions::default(), device);
        let p = prompt(21, 2);
        let (tokens, _) = wait(&start(&e.unwrap(), &p, seeded(5, 30)));
        let all: Vec<u32> = p.iter().copied().chain(tokens.iter().map(|t| t.id)).collect();
        let scored = logprobs_on(&cfg, &weights, device, &all).unwrap();
        assert_eq!(tokens.len(), 30);
        for (t, s) in tokens.iter().zip(&scored[p.len()..]) {
            assert!(t.logprob.to_bits() == s.to_bits(), "{:?}", cfg.architecture);
            assert_eq!(t.policy_version, 1);
        }
    }
}

/// Whatever computes, a model has the same logits.
#[test]
fn other_devices_agree_with_the_processor() {
    for cfg in tiny_configs() {
        let weights = varied_weights(&cfg, 3);
        let candle =
            Prepared::Device(Arc::new(device::DeviceWeights::new(&cfg, &weights, &testing::device()).unwrap()));
        compare_with_the_processor(&cfg, &weights, candle);
        for device in testing::devices().iter().skip(1) {
            let gpu = Prepared::new(&cfg, &weights, device, WeightFormat::F32, WeightDtype::F32).unwrap();
            compare_with_the_processor(&cfg, &weights, gpu);
        }
    }
}

fn compare_with_the_processor(cfg: &LlamaConfig, weights: &Weights, prepared: Prepared) {
    // Logits are of order 0.1 to 1 here; f32 sums of some dozens of terms differ by 1e-6.
    let is_close = |x: &[f32], y: &[f32]| x.len() == y.len() && x.iter().zip(y).all(|(x, y)| (x - y).abs() < 1e-5);
    let room = Room { blocks: 100 };
    let mut device = Runner::new(cfg, prepared, 3, room, WeightDtype::F32).unwrap();
    let cpu = Prepared::new(cfg, weights, &Device::Cpu.into(), WeightFormat::F32, WeightDtype::F32).unwrap();
    let mut cpu = Runner::new(cfg, cpu, 3, room, WeightDtype::F32).unwrap();
    let (a, b, c) = (prompt(20, 1), prompt(3, 2), prompt(33, 3));
    for r in [&mut device, &mut cpu] {
        (0..3).zip([&a, &b, &c]).for_each(|(slot, p)| assert_eq!(r.open(slot, p), 0));
    }
    let passes: [Vec<(usize, &[u32])>; 3] = [
        vec![(0, a.as_slice()), (2, &c[..10])],
        vec![(1, b.as_slice()), (0, &[5]), (2, &c[10..])],
        vec![(2, &[9]), (0, &[6]), (1, &[7])],
    ];
    for pass in passes {
        let segments: Vec<_> =
            pass.iter().map(|&(slot, tokens)| runner::Segment { slot, tokens, wanted: true, draw: None }).collect();
        let [x, y] = [&mut device, &mut cpu].map(|r| {
            let mut found = runner::PassOutput::default();
            r.forward(&segments, &mut found).unwrap();
            found.logits
        });
        assert_eq!(x.len(), segments.len() * 64);
        assert!(is_close(&x, &y), "{:?}", cfg.architecture);
    }
    // Scores are read from the residual stream, at every place.
    let [x, y] = [&mut device, &mut cpu].map(|r| {
        let (mut rows, mut logits) = (Vec::new(), Vec::new());
        r.residual(&[runner::Segment { slot: 1, tokens: &[8, 9, 10], wanted: false, draw: None }], &mut rows).unwrap();
        r.logits(&rows, &mut logits).unwrap();
        logits
    });
    assert!(x.len() == 3 * 64 && is_close(&x, &y), "{:?}", cfg.architecture);
}

#[test]
fn stop_tokens_are_emitted_and_end_the_sequence() {
    let e = engine(InferenceOptions::default());
    let all = wait(&start(&e, &prompt(4, 0), seeded(1, 30))).0;
    let stop = all[4].id;
    let first = all.iter().position(|t| t.id == stop).unwrap();
    let sampling = SamplingParams { stop_token_ids: vec![stop], ..seeded(1, 30) };
    let (tokens, reason) = wait(&start(&e, &prompt(4, 0), sampling));
    assert_eq!(reason, FinishReason::Stop);
    assert_eq!(tokens, all[..=first]);
}

#[test]
fn max_tokens_is_cut_to_the_room_behind_the_prompt() {
    let e = engine(InferenceOptions::default());
    let (tokens, reason) = wait(&start(&e, &prompt(120, 0), seeded(1, 1000)));
    assert_eq!((tokens.len(), reason), (8, FinishReason::Length));
}

#[test]
fn invalid_requests_are_refused_by_field() {
    let e = engine(InferenceOptions::default());
    let refuse = |prompt: Vec<u32>, sampling: SamplingParams| {
        let (done, _rx) = mpsc::channel();
        let sink = Collect { tokens: Vec::new(), most: 1, done };
        e.generate(GenerateRequest { prompt, sampling, constraint: None }, Box::new(sink)).unwrap_err()
    };
    assert!(matches!(refuse(vec![], seeded(0, 1)), EngineError::EmptyPrompt));
    assert!(matches!(refuse(vec![1, 64], seeded(0, 1)), EngineError::TokenOutOfRange { index: 1, got: 64, .. }));
    assert!(matches!(refuse(vec![1; 128], seeded(0, 1)), EngineError::TooLong { got: 128, limit: 127, .. }));
    for (field, sampling) in [
        ("temperature", SamplingParams { temperature: f32::NAN, ..seeded(0, 1) }),
        ("temperature", SamplingParams { temperature: -1.0, ..seeded(0, 1) }),
        ("top_p", SamplingParams { top_p: 0.0, ..seeded(0, 1) }),
        ("max_tokens", seeded(0, 0)),
    ] {
        assert!(refuse(vec![1], sampling).to_string().contains(field));
    }
}

#[test]
fn a_full_queue_is_busy_and_later_serves_everyone() {
    let e = engine(InferenceOptions {
        max_batch: 1,
        max_batch_tokens: 4,
        threads: 1,
        nice: 0,
        ..InferenceOptions::default()
    });
    let mut accepted = Vec::new();
    let mut busy = false;
    for i in 0..200 {
        let (done, rx) = mpsc::channel();
        let sink = Collect { tokens: Vec::new(), most: usize::MAX, done };
        let request = GenerateRequest { prompt: prompt(100, i), sampling: seeded(1, 20), constraint: None };
        match e.generate(request, Box::new(sink)) {
            Ok(()) => accepted.push(rx),
            Err(EngineError::Busy { waiting, limit }) => {
                assert_eq!((waiting, limit), (16, 16));
                busy = true;
                break;
            }
            Err(e) => panic!("{e}"),
        }
    }
    assert!(busy);
    accepted.iter().for_each(|rx| assert_eq!(wait(rx).0.len(), 20));
}

#[test]
fn new_weights_take_over_between_two_tokens() {
    testing::devices().iter().for_each(take_new_weights);
}

fn take_new_weights(device: &ComputeDevice) {
    let cfg = tiny_config();
    let e = engine_on(device, InferenceOptions::default());
    let (started, first_token) = mpsc::channel();
    struct Slow(Vec<u64>, mpsc::Sender<Vec<u64>>, mpsc::Sender<()>);
    impl TokenSink for Slow {
        fn token(&mut self, t: SampledToken) -> bool {
            self.0.push(t.policy_version);
            let _ = self.2.send(());
            std::thread::sleep(Duration::from_millis(2));
            true
        }
        fn finish(self: Box<Self>, r: Result<FinishReason, EngineError>) {
            r.unwrap();
            self.1.send(self.0).unwrap();
        }
    }
    let (done, rx) = mpsc::channel();
    let request = GenerateRequest { prompt: prompt(20, 0), sampling: seeded(1, 100), constraint: None };
    e.generate(request, Box::new(Slow(Vec::new(), done, started))).unwrap();
    first_token.recv().unwrap();
    e.swap_weights(Weights::random(&cfg, &Device::Cpu, 4).unwrap(), 2).unwrap();
    let versions = rx.recv_timeout(Duration::from_secs(30)).unwrap();
    assert!(versions.is_sorted() && versions[0] == 1 && versions[99] == 2, "{versions:?}");
    // The prompt's blocks belong to version 1: a later request must not see them.
    let (tokens, _) = wait(&start(&e, &prompt(20, 0), seeded(1, 5)));
    let ids: Vec<u32> = prompt(20, 0).into_iter().chain(tokens.iter().map(|t| t.id)).collect();
    let scored = logprobs_on(&cfg, &Weights::random(&cfg, &Device::Cpu, 4).unwrap(), device, &ids).unwrap();
    assert_eq!(tokens.iter().map(|t| t.logprob).collect::<Vec<_>>(), scored[20..]);
    let fresh = InferenceEngine::spawn(
        cfg.clone(),
        Weights::random(&cfg, &Device::Cpu, 4).unwrap(),
        2,
        InferenceOptions::default(),
        device.clone(),
    );
    assert_eq!(tokens, wait(&start(&fresh.unwrap(), &prompt(20, 0), seeded(1, 5))).0);
    let mut wrong = cfg;
    wrong.hidden_size += 8;
    assert!(e.swap_weights(Weights::random(&wrong, &Device::Cpu, 4).unwrap(), 3).is_err());
    assert_eq!(e.stats().policy_version, 2);
}

#[test]
fn broken_weights_end_the_sequence_with_an_error_and_the_engine_goes_on() {
    testing::devices().iter().for_each(meet_broken_weights);
}

fn meet_broken_weights(device: &ComputeDevice) {
    let cfg = tiny_config();
    let good = Weights::random(&cfg, &Device::Cpu, 3).unwrap();
    let broken = good.iter().map(|(n, t)| {
        let t = if n == "model.norm.weight" { (t * f64::NAN).unwrap() } else { t.clone() };
        (n.to_owned(), t)
    });
    let e = engine_on(device, InferenceOptions::default());
    e.swap_weights(Weights::from_ordered(broken.collect()), 9).unwrap();
    let (tokens, result) = start(&e, &prompt(4, 0), seeded(1, 5)).recv_timeout(Duration::from_secs(30)).unwrap();
    assert!(tokens.is_empty());
    assert!(matches!(result, Some(Err(EngineError::NonFiniteLogits { policy_version: 9 }))));
    e.swap_weights(good, 10).unwrap();
    assert_eq!(wait(&start(&e, &prompt(4, 0), seeded(1, 5))).0.len(), 5);
}

#[test]
fn a_caller_that_is_gone_or_panics_frees_its_slot() {
    let e = engine(InferenceOptions {
        max_batch: 1,
        max_batch_tokens: 8,
        threads: 1,
        nice: 0,
        ..InferenceOptions::default()
    });
    struct Panics;
    impl TokenSink for Panics {
        fn token(&mut self, _t: SampledToken) -> bool {
            panic!("a sink of a careless caller")
        }
        fn finish(self: Box<Self>, _r: Result<FinishReason, EngineError>) {}
    }
    e.generate(GenerateRequest { prompt: vec![1], sampling: seeded(0, 100), constraint: None }, Box::new(Panics))
        .unwrap();
    let (done, gone) = mpsc::channel();
    let sink = Collect { tokens: Vec::new(), most: 2, done };
    e.generate(GenerateRequest { prompt: vec![1], sampling: seeded(0, 100), constraint: None }, Box::new(sink))
        .unwrap();
    assert_eq!(wait(&start(&e, &[2], seeded(0, 3))).0.len(), 3);
    assert!(gone.recv_timeout(Duration::from_secs(30)).is_err(), "no call of finish, the sink is dropped");
}

#[test]
fn dropping_the_last_handle_stops_what_runs() {
    let e = engine(InferenceOptions {
        max_batch: 1,
        max_batch_tokens: 8,
        threads: 1,
        nice: 0,
        ..InferenceOptions::default()
    });
    let running: Vec<_> = (0..3).map(|i| start(&e, &prompt(3, i), seeded(1, 120))).collect();
    let other = e.clone();
    drop(e);
    assert_eq!(wait(&running[0]).0.len(), 120);
    drop(other);
    let (_, result) = running[2].recv_timeout(Duration::from_secs(30)).unwrap();
    assert!(matches!(result, Some(Err(EngineError::Stopped) | Ok(FinishReason::Length))));
}

#[test]
fn a_sequence_that_outgrows_a_gpu_is_left_to_other_servers() {
    let mut e = engine(InferenceOptions::default());
    let whole = wait(&start(&e, &prompt(20, 0), seeded(1, 30))).0;
    Arc::get_mut(&mut e.handle).unwrap().sequence_tokens = 32;
    assert_eq!(wait(&start(&e, &prompt(20, 0), seeded(1, 12))).0, whole[..12], "it just fits");
    let (tokens, end) = start(&e, &prompt(20, 0), seeded(1, 30)).recv_timeout(Duration::from_secs(30)).unwrap();
    assert_eq!(tokens, whole[..12]);
    assert!(matches!(&end, Some(Err(e @ EngineError::NoRoom { limit: 32 })) if e.is_retryable()), "{end:?}");
}

/// Its own device, as others use the tests' one.
#[test]
fn a_lost_gpu_ends_its_answers_and_a_new_engine_computes_on_the_processor() {
    if testing::devices().len() == 1 {
        return;
    }
    let device = DeviceChoice::Vulkan(0).open().unwrap();
    let e = engine_on(&device, InferenceOptions::default());
    let running = start(&e, &prompt(5, 0), seeded(1, 100));
    device.lose_gpu();
    let (_, result) = running.recv_timeout(Duration::from_secs(30)).unwrap();
    assert!(matches!(result, Some(Err(EngineError::Internal { .. }))), "{result:?}");
    assert!(e.has_failed() && device.is_cpu());
    let why = device.unused_gpu().unwrap().why;
    assert!(why.starts_with("vulkan:0 ") && why.contains("lost"), "{why}");
    let weights = Weights::random(&tiny_config(), &Device::Cpu, 4).unwrap();
    assert!(matches!(e.swap_weights(weights, 2), Err(EngineError::Gpu(_))));
    let next = engine_on(&device, InferenceOptions::default());
    let on_cpu = engine(InferenceOptions::default());
    let [next, on_cpu] = [next, on_cpu].map(|e| wait(&start(&e, &prompt(5, 0), seeded(1, 9))));
    assert_eq!(next, on_cpu);
}

/// The weights with which products by packed matrices compute.
fn rounded<C: Code>(weights: &Weights) -> Weights {
    let round = |(name, t): (&str, &candle_core::Tensor)| {
        let [n, k] = *t.dims() else { return (name.to_owned(), t.clone()) };
        let packed = Rounded::<C>::from_weight(&t.flatten_all().unwrap().to_vec1::<f32>().unwrap(), n, k);
        let mut values = vec![0f32; n * k];
        values.chunks_exact_mut(k).enumerate().for_each(|(i, row)| packed.row(i, row));
        (name.to_owned(), candle_core::Tensor::from_vec(values, (n, k), &Device::Cpu).unwrap())
    };
    Weights::from_ordered(weights.iter().map(round).collect())
}

#[test]
fn weights_that_bf16_holds_are_held_in_it_and_give_the_same_bits() {
    for cfg in tiny_configs() {
        let weights = rounded::<bf16>(&varied_weights(&cfg, 5));
        for (weights, halved) in [(&weights, true), (&varied_weights(&cfg, 5), false)] {
            let Prepared::Cpu(model) =
                Prepared::new(&cfg, weights, &Device::Cpu.into(), WeightFormat::F32, WeightDtype::F32).unwrap()
            else {
                panic!("not the CPU's");
            };
            assert_eq!(matches!(model.head, Matrix::Bf16(..)), halved);
            assert_eq!(matches!(model.layers[0].qkv, Matrix::Bf16(..)), halved);
        }
        let engine =
            InferenceEngine::spawn(cfg.clone(), weights.clone(), 1, InferenceOptions::default(), Device::Cpu).unwrap();
        let rxs: Vec<_> = (0..11).map(|i| start(&engine, &prompt(37 + i, i), seeded(u64::from(i), 20))).collect();
        for (i, rx) in (0..).zip(rxs) {
            let tokens = wait(&rx).0;
            let ids: Vec<u32> = prompt(37 + i, i).into_iter().chain(tokens.iter().map(|t| t.id)).collect();
            let scored = sequence_logprobs(&cfg, &weights, &Device::Cpu, &ids).unwrap();
            let sampled: Vec<f32> = tokens.iter().map(|t| t.logprob).collect();
            assert_eq!(sampled, scored[scored.len() - sampled.len()..], "{:?}", cfg.architecture);
        }
    }
}

#[test]
fn generation_from_rounded_weights_has_the_logprobs_of_a_bf16_trainer_with_these_weights() {
    for (device, cfg) in
        testing::devices().iter().flat_map(|device| tiny_configs().into_iter().map(move |c| (device, c)))
    {
        let exact = varied_weights(&cfg, 5);
        for (weight_format, rounded) in
            [(WeightFormat::Bf16, rounded::<bf16>(&exact)), (WeightFormat::Q8_0, rounded::<i8>(&exact))]
        {
            let name = (weight_format, cfg.architecture, device.is_cpu());
            let options = InferenceOptions { weight_format, ..InferenceOptions::default() };
            let engine = InferenceEngine::spawn(cfg.clone(), exact.clone(), 1, options, device).unwrap();
            let check = |weights: &Weights| {
                let answers = if device.is_cpu() { 11 } else { 3 };
                let start = |i| start(&engine, &prompt(37 + i, i), seeded(u64::from(i), 20));
                let rxs: Vec<_> = (0..answers).map(start).collect();
                for (i, rx) in (0..).zip(rxs) {
                    let tokens = wait(&rx).0;
                    let ids: Vec<u32> = prompt(37 + i, i).into_iter().chain(tokens.iter().map(|t| t.id)).collect();
                    let scored = logprobs_with(&cfg, weights, device, WeightDtype::Bf16, &ids).unwrap();
                    let sampled: Vec<f32> = tokens.iter().map(|t| t.logprob).collect();
                    let own = &scored[scored.len() - sampled.len()..];
                    // A CPU quantizes the activations too.
                    let allowed = if weight_format == WeightFormat::Q8_0 && device.is_cpu() { 0.1 } else { 0.0 };
                    assert!(
                        sampled.iter().zip(own).all(|(a, b)| (a - b).abs() <= allowed),
                        "{name:?}: {sampled:?} {own:?}"
                    );
                    // The unrounded weights differ a little.
                    let unrounded = logprobs_on(&cfg, &exact, device, &ids).unwrap();
                    assert_ne!(unrounded, scored, "{name:?}");
                    assert!(unrounded.iter().zip(&scored).all(|(a, b)| (a - b).abs() < 0.3), "{name:?}");
                }
            };
            check(&rounded);
            // New weights are rounded to the same format.
            engine.swap_weights(exact.clone(), 2).unwrap();
            check(&rounded);
        }
    }
    assert!("q4".parse::<WeightFormat>().is_err());
}
