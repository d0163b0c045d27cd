//! The real libllama beyond the contract: its families, its KV cache and its failures.

use super::*;
use crate::common::imported;
use starling_compute::{
    ComputeError, Engine, ModelSize, ModelWeights, Outlook, ScoreRequest, TrainerOptions, WeightFiles,
};
use starling_engine::{Device, InferenceOptions, LocalCompute, SharedBases};
use starling_llama::{DeviceChoice, Gpu, LlamaOptions, LlamaSampler, Preference, Runtime, WithLlama};
use starling_protocol::PolicyVersion;
use starling_protocol::manifest::Manifest;
use std::process::Command;

/// With this variable, the tests compute on the first Vulkan device and allow so many nats.
pub(super) fn vulkan_tolerance() -> Option<f32> {
    std::env::var("STARLING_TEST_LLAMA_VULKAN").ok().map(|nats| nats.parse().unwrap())
}

pub(super) fn options(directory: &Path) -> Option<LlamaOptions> {
    let device = vulkan_tolerance().map_or(DeviceChoice::Cpu, |_| DeviceChoice::Vulkan(0));
    let runtime =
        Runtime { program: crate::common::starling(), device, ..Runtime::new(starling_fixtures::llama_cpp()?) };
    Some(LlamaOptions {
        runtime,
        engine_directory: directory.into(),
        dtype: WeightDtype::F32,
        cache_bytes: None,
        aborts: Default::default(),
    })
}

pub(super) fn stored(files: &NamedFiles) -> ModelWeights {
    WeightFiles::new(Manifest::of(files["model.safetensors"].bytes()), files.clone()).into()
}

pub(super) fn start(options: &LlamaOptions, config: &[u8], files: &NamedFiles) -> LlamaSampler {
    LlamaSampler::start(options, config, &stored(files), PolicyVersion(1), None).unwrap()
}

pub(super) fn swap(
    sampler: &dyn Engine,
    files: &NamedFiles,
    adapters: Option<Arc<[u8]>>,
    version: u64,
) -> Result<(), ComputeError> {
    sampler.swap_weights(&ModelWeights { adapters, ..stored(files) }, PolicyVersion(version))
}

pub(super) fn begin(sampler: &dyn Engine, prompt: &[u32], max_tokens: u32, seed: u64) -> Stream {
    let (sink, stream) = Stream::new(Duration::ZERO);
    sampler.generate(request(prompt, max_tokens, SamplingParams { seed, ..SamplingParams::default() }), sink).unwrap();
    stream
}

fn score(sampler: &dyn Engine, tokens: &[u32], top: u8) -> TokenScores {
    scores(|sink| sampler.score(ScoreRequest { tokens: tokens.into(), top }, sink)).unwrap()
}

/// Runs a group on one prompt, whose tokens must have the scores that they get without a prefix cache.
pub(super) fn group(sampler: &dyn Engine, prompt: &[u32], size: u64, len: u32, tolerance: f32) -> Vec<Vec<u32>> {
    let streams: Vec<_> = (0..size).map(|seed| begin(sampler, prompt, len, seed)).collect();
    let check = |tokens: Vec<SampledToken>| {
        let (sequence, drawn) =
            ([prompt, &ids(&tokens)].concat(), tokens.iter().map(|it| it.logprob).collect::<Vec<_>>());
        let distance = Probe::distance(&drawn, &score(sampler, &sequence, 1).logprobs[prompt.len()..]);
        assert!(tokens.len() == len as usize && distance < tolerance, "{distance}");
        sequence
    };
    streams.into_iter().map(Stream::tokens).collect::<Vec<_>>().into_iter().map(check).collect()
}

#[test]
fn a_group_computes_its_prompt_once_and_a_full_cache_only_delays() {
    let directory = tempfile::tempdir().unwrap();
    let Some(options) = options(directory.path()) else { return };
    // The least cache holds 512 tokens.
    let options = LlamaOptions { cache_bytes: Some(1), ..options };
    let (sampler, prompt) =
        (start(&options, &embedded("config.json"), &weights(|_| Some(1.0))), Vec::from_iter(1..201));
    let streams = [0, 1, 2, 3].map(|seed| begin(&sampler, &prompt, 10, seed));
    let turns = streams.map(|stream| [&prompt[..], &ids(&stream.tokens())].concat());
    assert_eq!((sampler.stats().prompt_tokens, sampler.stats().cached_tokens), (200, 3 * 199));
    turns
        .into_iter()
        .zip(1..)
        .for_each(|(turn, id)| drop(begin(&sampler, &[turn, vec![id; 5]].concat(), 1, 0).tokens()));
    // The last drawn token is computed with the next turn, once for equal completions.
    assert!((200 + 4 * 5..=200 + 4 * 6).contains(&sampler.stats().prompt_tokens));
    // More sequences than slots, and more tokens than the cache holds.
    group(&sampler, &prompt[100..], 20, 60, 1e-3);
}

#[test]
fn a_crash_or_a_failed_probe_ends_the_sampler_and_leaves_its_requests_to_others() {
    let directory = tempfile::tempdir().unwrap();
    let Some(options) = options(directory.path()) else { return };
    let (config, files) = (embedded("config.json"), weights(|_| Some(1.0)));
    let (sampler, (sink, stream)) = (start(&options, &config, &files), Stream::new(Duration::from_millis(20)));
    sampler.generate(request(&[1], 500, SamplingParams::default()), sink).unwrap();
    stream.token();
    // SAFETY: `kill` takes numbers, and this test has started the process.
    unsafe { libc::kill(sampler.process_id().cast_signed(), libc::SIGKILL) };
    assert!(stream.rest().1.unwrap_err().is_retryable());
    assert!(sampler.failure().unwrap().contains("its process has ended"));

    let written = || {
        std::fs::read_dir(directory.path().join("gguf"))
            .unwrap()
            .map(|it| it.unwrap().metadata().unwrap().modified().unwrap())
            .collect::<Vec<_>>()
    };
    let (before, sampler) = (written(), start(&options, &config, &files));
    assert_eq!(written(), before, "a restart writes no file");
    let ignored = adapters_on(&[("model.embed_tokens".into(), [264, 128])], 4, 0.05, None);
    assert!(swap(&sampler, &files, Some(ignored), 2).unwrap_err().to_string().contains("llama.cpp would ignore"));
    let error =
        swap(&sampler, &files, Some(adapters(4, 0.05, Some(Probe { logprobs: vec![-1.0; 23] }))), 2).unwrap_err();
    assert!(error.to_string().contains("differ from those in the trainer") && sampler.failure().is_some(), "{error}");

    let mut cached = std::fs::read_dir(directory.path().join("gguf")).unwrap().map(|it| it.unwrap().path());
    let file = cached.find(|path| path.extension().is_some_and(|it| it == "gguf")).unwrap();
    let whole = std::fs::read(&file).unwrap();
    std::fs::write(&file, [&whole[..whole.len() - 4], &[0; 4]].concat()).unwrap();
    drop(start(&options, &config, &files));
    assert!(std::fs::read(file).unwrap() == whole, "a damaged file is written again");
}

#[test]
fn another_build_is_refused_by_name() {
    let directory = tempfile::tempdir().unwrap();
    let runtime = Runtime { program: crate::common::starling(), ..Runtime::new(directory.path().into()) };
    assert!(runtime.gpu().unwrap_err().to_string().contains("expected its shared libraries in"));
    std::fs::write(directory.path().join("old.c"), "const char *ggml_version(void) { return \"0.9.4\"; }").unwrap();
    for name in ["libggml-base.so", "libggml.so", "libllama.so"] {
        assert!(
            Command::new("cc")
                .args(["-shared", "-fPIC", "old.c", "-o", name])
                .current_dir(&directory)
                .status()
                .unwrap()
                .success()
        );
    }
    let error = runtime.gpu().unwrap_err().to_string();
    assert!(
        ["expected build b", "with ggml 0.9.4", starling_llama::INSTALL_COMMAND].iter().all(|it| error.contains(it)),
        "{error}"
    );
}

#[test]
fn auto_gives_llama_cpp_the_models_that_it_serves_better() {
    let builtin = |gib: u64| LocalCompute {
        device: Device::Cpu.into(),
        inference: InferenceOptions::default(),
        cache_is_chosen: false,
        trainer: TrainerOptions { threads: 1, nice: 0, micro_batch_tokens: 512 },
        memory_free_bytes: Some(gib << 30),
        bases: SharedBases::default(),
    };
    let options = LlamaOptions {
        runtime: Runtime::new("".into()),
        engine_directory: "".into(),
        dtype: WeightDtype::Bf16,
        cache_bytes: None,
        aborts: Default::default(),
    };
    let gpu = Gpu {
        backend: "vulkan".into(),
        name: "card".into(),
        total_bytes: 8 << 30,
        free_bytes: 7 << 30,
        shares_memory: false,
    };
    let [member, volunteer] = &[true, false].map(|may_train| Outlook { model: None, may_train, lora_rank: Some(16) });
    for (preference, other_gib, model, mb, outlook, expected) in [
        (Preference::BeforeBuiltin, 64, "qwen3-8b-int4", 6400, member, Some(true)),
        (Preference::BeforeBuiltin, 64, "qwen3.5-4b-int4", 3900, member, Some(true)),
        (Preference::BeforeBuiltin, 64, "qwen3-1.7b", 3400, member, Some(false)),
        (Preference::BeforeBuiltin, 64, "qwen3-1.7b", 3400, volunteer, Some(true)),
        (Preference::BeforeBuiltin, 64, "qwen3-8b", 16_400, volunteer, Some(false)),
        (Preference::BeforeBuiltin, 8, "qwen3-8b", 16_400, volunteer, None),
        (Preference::AfterVllm, 64, "qwen3-8b-int4", 6400, volunteer, Some(false)),
        (Preference::AfterVllm, 8, "qwen3-8b-int4", 6400, volunteer, Some(true)),
        (Preference::Always, 64, "qwen3-8b", 16_400, member, None),
    ] {
        let size = ModelSize {
            config: &crate::cuda_stub::config_of(model),
            weights_len_bytes: mb * 1_000_000,
            others_bytes: 0,
        };
        let found =
            WithLlama::new(Arc::new(builtin(other_gib)), preference, options.clone(), Some(&gpu)).serves(size, outlook);
        let found = found.inspect_err(|error| assert!(error.to_string().contains("model.quantize"), "{error}"));
        assert_eq!(found.ok(), expected, "{preference:?}, {model}");
    }
}

#[derive(serde::Deserialize)]
struct Reference {
    tokens: Vec<u32>,
    /// The log-probabilities of all tokens at each place, and those with one matrix's rows in another order.
    right: Vec<Vec<f32>>,
    permuted: Vec<Vec<f32>>,
}

/// transformers reads the stored 4-bit files itself, with the compressed-tensors package.
#[test]
fn each_family_agrees_with_transformers_in_16_and_in_4_bits() {
    let directory = tempfile::tempdir().unwrap();
    let Some((options, python)) = options(directory.path()).zip(starling_fixtures::engine_python()) else { return };
    let script = |action: &str| {
        let file = starling_fixtures::repository().join("tests/python/family_references.py");
        let output = Command::new(&python).arg("-B").arg(file).arg(action).arg(directory.path()).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    script("create");
    let families =
        ["llama3", "qwen2", "qwen3", "qwen3_5", "gemma4", "gemma4_wrapped"].map(|it| directory.path().join(it));
    for family in &families {
        let (config, files) = imported(family, true);
        std::fs::write(family.join("int4/config.json"), config).unwrap();
        std::fs::write(family.join("int4/model.safetensors"), files["model.safetensors"].bytes()).unwrap();
    }
    script("score");
    for (family, model) in families.iter().flat_map(|family| [(family, family.clone()), (family, family.join("int4"))])
    {
        let (config, files) = imported(&model, false);
        let sampler = start(&LlamaOptions { dtype: WeightDtype::Bf16, ..options.clone() }, &config, &files);
        let adapters = starling_checkpoint::lora::read_peft(&family.join("adapter"), WeightDtype::F32).unwrap();
        swap(&sampler, &files, Some(adapters.into()), 2).unwrap();
        let Reference { tokens, right, permuted } =
            serde_json::from_slice(&std::fs::read(model.join("reference")).unwrap()).unwrap();
        let found = score(&sampler, &tokens, 255).top;
        let [kl, of_permuted] = [right, permuted].map(|rows| {
            let places = found.chunks(255).skip(1).zip(&rows);
            places.flat_map(|(top, row)| top.iter().map(|(id, p)| p.exp() * (p - row[*id as usize]))).sum::<f32>()
                / rows.len() as f32
        });
        eprintln!("{}: KL {kl:.1e}, and {of_permuted:.1e} with a wrong permutation", model.display());
        assert!(kl < 1e-3 && of_permuted > 10.0 * kl);
        // Sliding windows and recurrent states are shared too.
        let sequences = group(&sampler, &tokens, 3, 6, 0.15);
        let before = sampler.stats().cached_tokens;
        group(&sampler, &[&sequences[1][..], &[5, 6]].concat(), 1, 6, 0.15);
        assert!(sampler.stats().cached_tokens > before + tokens.len() as u64);
    }
}
