//! vLLM, started as a node starts it.

use super::limits::{CARDS_GB, Limit, record};
use super::*;
use crate::vllm::{Stream, adapters_on, embedded, request};
use starling_compute::{
    Compute, Engine, GenerateRequest, Grammars, Outlook, SamplingParams, TrainerOptions, WeightFiles,
};
use starling_external::{
    Devices, ExternalCompute, ExternalOptions, Installation, ModelDir, ModelFiles, Placement, SamplerMemory,
    SamplerOptions, SamplerWeights, Versions, VllmFlags, VllmSampler,
};
use starling_protocol::PolicyVersion;
use starling_protocol::manifest::Manifest;
use starling_protocol::record::DeviceRecord;
use std::collections::BTreeSet;
use std::time::Duration;

impl Card {
    fn serve(&self, gpu: Gpu, flags: &[&str]) -> Arc<dyn Engine> {
        let options = ExternalOptions {
            parallelism: Parallelism::default(),
            dtype: WeightDtype::Bf16,
            cache_bytes: None,
            vllm_flags: VllmFlags::new(&flags.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap(),
            trainer: TrainerOptions { threads: 2, nice: 0, micro_batch_tokens: 8192 },
            host_free_bytes: HOST_BYTES,
        };
        let [python, vllm, torch, transformers, peft] = <[String; 5]>::default();
        let installation = Installation {
            python: self.python.clone(),
            gpus: vec![gpu],
            driver: starling_external::WHEEL_CUDA,
            warnings: Vec::new(),
            versions: Versions { python, vllm, torch, transformers, peft },
            architectures: Vec::new(),
        };
        let mut files = ModelFiles::from([("tokenizer.json".into(), embedded("tokenizer.json"))]);
        for name in ["config.json", "tokenizer.json", "tokenizer_config.json", "processor_config.json"] {
            files.extend(std::fs::read(self.directory.path().join(name)).map(|bytes| (name.into(), bytes)));
        }
        let manifest = Manifest { len_bytes: self.weights_len_bytes, ..Manifest::of(&[]) };
        let (weights, outlook) =
            (WeightFiles::new(manifest, self.weights.clone()), Outlook { may_train: true, ..Outlook::default() });
        let compute = ExternalCompute::new(options, installation, &mut DeviceRecord::default());
        compute.start_engine(&files, &weights.into(), PolicyVersion(1), outlook).unwrap()
    }
}

/// Runs so many completions together. All their tokens are 0, which is the byte 0 in the tokenizer.
fn complete(engine: &dyn Engine, count: u32, sampling: &SamplingParams, has_grammar: bool) {
    let (grammars, tokens) = (Grammars::new(&embedded("tokenizer.json")).unwrap(), 16 + count / 2);
    let start = |number| {
        let constraint = has_grammar.then(|| grammars.constrain(r"start: /[\x00a-z]+/", &[], &[261]).unwrap());
        let (sink, stream) = Stream::new(Duration::ZERO);
        engine
            .generate(GenerateRequest { constraint, ..request(&[7, number, 9], tokens, sampling.clone()) }, sink)
            .unwrap();
        stream
    };
    let streams: Vec<_> = (0..count).map(start).collect();
    streams.into_iter().for_each(|stream| assert_eq!(stream.tokens().len(), tokens as usize));
}

fn drawn() -> SamplingParams {
    SamplingParams { temperature: 0.7, ..SamplingParams::default() }
}

fn serves_on_its_smallest_card(model: &str) -> Card {
    let weights_len_bytes = Card::new(model, 8, 89).weights_len_bytes;
    let (card_gb, plan) =
        CARDS_GB.into_iter().find_map(|gb| Some((gb, plan(model, weights_len_bytes, gb, None, true).ok()?))).unwrap();
    let card = Card::new(model, card_gb, 89);
    let engine = card.serve(gpu(card_gb), &[]);
    complete(&*engine, 8, &drawn(), false);
    let cache = card
        .events()
        .into_iter()
        .find_map(|event| if let Event::Started(it) = event { Some(it) } else { None })
        .unwrap();
    eprintln!(
        "{model} on {card_gb} GB: {plan}; vLLM has measured {} MiB of KV cache",
        (cache.blocks * cache.block_bytes) >> 20
    );
    record(model, Limit { weights_len_bytes, card_gb, cache });
    card
}

#[test]
#[ignore = "needs the CUDA stub: `make acceptance` runs it"]
fn qwen3_1_7b_serves_on_its_smallest_card_and_starts_again_with_less_memory() {
    // vLLM measures the context here, and finds a shorter one the second time.
    compiles_nothing(
        &serves_on_its_smallest_card("qwen3-1.7b"),
        Gpu { free_bytes: gpu(8).free_bytes - (300 << 20), ..gpu(8) },
    );
}

#[test]
#[ignore = "needs the CUDA stub: `make acceptance` runs it"]
fn qwen3_4b_serves_on_its_smallest_card() {
    serves_on_its_smallest_card("qwen3-4b");
}

#[test]
#[ignore = "needs the CUDA stub: `make acceptance` runs it"]
fn qwen3_8b_serves_on_its_smallest_card() {
    serves_on_its_smallest_card("qwen3-8b");
}

#[test]
#[ignore = "needs the CUDA stub: `make acceptance` runs it"]
fn qwen3_5_4b_serves_on_its_smallest_card() {
    serves_on_its_smallest_card("qwen3.5-4b");
}

#[test]
#[ignore = "needs the CUDA stub: `make acceptance` runs it"]
fn qwen3_8b_in_4_bits_serves_on_12_gb() {
    let card = serves_on_its_smallest_card("qwen3-8b-int4");
    assert!(plan("qwen3-8b-int4", card.weights_len_bytes, 12, None, true).is_ok());
}

/// The kernels and graphs in the engines' caches.
fn compiled(directory: &Path, found: &mut BTreeSet<PathBuf>) {
    for path in std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() { compiled(&path, found) } else { found.extend([path]) }
    }
}

#[test]
#[ignore = "needs the CUDA stub: `make acceptance` runs it"]
fn a_decode_step_costs_little_more_than_in_plain_vllm_and_a_second_start_compiles_nothing() {
    let (model, gb) = ("qwen3-0.6b", 32);
    let card = Card::new(model, gb, 89);
    let plan = plan(model, card.weights_len_bytes, gb, None, true).unwrap();
    assert!(plan.gpu_share.is_none(), "a trainer runs beside it: {plan}");
    let engine = card.serve(gpu(gb), &[]);
    let _of_warm_up = card.events();
    // The launches, syncs and memory of a usual step in which all of them decode.
    let measure = |count: u32, sampling: &SamplingParams, has_grammar| {
        complete(&*engine, count, sampling, has_grammar);
        let steps = card.events().into_iter().filter_map(|event| match event {
            Event::Decoded { requests, launches, syncs, peak_bytes } if requests == count as usize => {
                assert!(peak_bytes <= plan.sampler_bytes, "{peak_bytes} bytes: {plan}");
                Some((launches, syncs, peak_bytes >> 20))
            }
            _ => None,
        });
        let mut steps: Vec<_> = steps.collect();
        steps.sort_unstable();
        steps[steps.len() / 2]
    };
    // vLLM's own sampler takes a greedy request, and has one kernel less for it than for any other.
    let plain = SamplingParams { temperature: 0.0, ..drawn() };
    let truncated = SamplingParams { top_p: 0.9, top_k: 20, ..drawn() };
    let [one, many] = [1, 256].map(|count| {
        let found = [(&plain, false), (&drawn(), false), (&drawn(), true), (&truncated, true)]
            .map(|(it, grammar)| measure(count, it, grammar));
        eprintln!(
            "{count} requests, (launches, syncs, MiB) for plain, drawn, with a grammar, and truncated too: {found:?}"
        );
        assert!(found.iter().all(|(launches, ..)| 2 * launches <= 3 * found[0].0));
        found.map(|(_, syncs, _)| syncs)
    });
    eprintln!("{plan}");
    assert_eq!(one, many);
    drop(engine);
    compiles_nothing(&card, gpu(gb));
}

fn compiles_nothing(card: &Card, gpu: Gpu) {
    let cached = || {
        let mut found = BTreeSet::new();
        compiled(&card.python.scratch().with_file_name("home"), &mut found);
        found
    };
    let before = cached();
    complete(&*card.serve(gpu, &[]), 3, &drawn(), true);
    assert_eq!(cached().difference(&before).collect::<Vec<_>>(), [""; 0].map(Path::new));
    assert!(before.len() > 100, "{before:?}");
}

#[test]
#[ignore = "needs the CUDA stub: `make acceptance` runs it"]
fn a_plan_that_vllm_refuses_gives_way_to_a_smaller_one() {
    let card = Card::new("qwen3-0.6b", 32, 89);
    // That holds 28,000 tokens of a context of 40,960.
    let engine = card.serve(gpu(32), &["--enforce-eager", "--kv-cache-memory-bytes=3221225472"]);
    complete(&*engine, 2, &drawn(), false);
    let refused = engine.generate(request(&vec![1; 21_000], 1, drawn()), Stream::new(Duration::ZERO).0);
    assert!(matches!(refused, Err(starling_compute::EngineError::NoRoom { limit: 20_480 })), "{refused:?}");
}

#[test]
#[ignore = "needs the CUDA stub: `make acceptance` runs it"]
fn a_sampler_that_takes_turns_frees_its_gpu_and_wakes_with_a_new_adapter() {
    let (model, gb) = ("qwen3-1.7b", 8);
    let card = Card::new(model, gb, 89);
    let plan = plan(model, card.weights_len_bytes, gb, None, true).unwrap();
    let options = SamplerOptions {
        python: card.python.clone(),
        placement: Placement { devices: Devices::Gpus(vec![0]), dtype: WeightDtype::Bf16, threads: 1 },
        memory: SamplerMemory::Share(plan.gpu_share.unwrap()),
        context_len: plan.context_len,
        batch: plan.batch,
        max_lora_rank: 16,
        adapter_slots: 2,
        retired: Default::default(),
        sleeps: true,
        flags: VllmFlags::default(),
    };
    let base =
        ModelDir::create(&card.python, &[("config.json".into(), card.config.clone())].into(), &card.weights).unwrap();
    let sampler = VllmSampler::start(options, &SamplerWeights { base: base.clone(), adapters: None }, 1).unwrap();
    sampler.process().sleep().unwrap();
    let Some(Event::Offloaded { used_bytes, .. }) = card.events().pop() else { panic!("it has slept") };
    eprintln!("vLLM keeps {} MiB while it sleeps", used_bytes >> 20);
    assert!(used_bytes < 512 << 20, "the plan counts 1 GiB, with the CUDA context");
    let adapters = Some(adapters_on(&[("model.layers.0.self_attn.v_proj".into(), [1024, 2048])], 16, 0.1, None));
    sampler.swap_weights(&SamplerWeights { base, adapters }, 2).unwrap();
    sampler.process().wake().unwrap();
    let (sink, stream) = Stream::new(Duration::ZERO);
    sampler.generate(request(&[7, 8, 9], 20, drawn()), sink).unwrap();
    assert_eq!(stream.tokens().iter().map(|token| token.policy_version).collect::<Vec<_>>(), [2; 20]);
}
