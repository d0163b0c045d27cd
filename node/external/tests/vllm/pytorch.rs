//! The sampler on transformers beyond the contract: its plan, its KV cache and its failures.

use super::llama_cpp::{begin, group, stored, swap};
use super::*;
use starling_checkpoint::ModelShape;
use starling_compute::Engine;
use starling_external::{
    Parallelism, PlanInput, TorchDevice, TorchPlan, TorchSampler, TorchSamplerOptions, usual_trainer,
};
use starling_protocol::PolicyVersion;
use std::sync::atomic::Ordering;

fn device(dtype: &str, gpu: &serde_json::Value) -> TorchDevice {
    serde_json::from_value(json!({ "version": "2.13", "kind": "cpu", "gpu": gpu, "dtype": dtype, "dtype_reason": "" }))
        .unwrap()
}

fn plan(config: &[u8], weights_len_bytes: u64, device: &TorchDevice, host_gib: u64, losses: u32) -> TorchPlan {
    let input = PlanInput {
        shape: &ModelShape::from_json(config).unwrap(),
        weights_len_bytes,
        stored_dtype: None,
        dtype: device.dtype,
        trainer: Some(&usual_trainer()),
        may_train: true,
        gpus: &[],
        parallelism: Parallelism::default(),
        host_free_bytes: device.free_bytes(host_gib << 30),
        others_bytes: 0,
        cache_bytes: None,
    };
    TorchPlan::new(input, device, losses).unwrap()
}

pub(super) fn options(directory: &Path) -> Option<TorchSamplerOptions> {
    let device = device("f32", &json!(null));
    let plan = plan(&embedded("config.json"), 1 << 22, &device, 8, 0);
    let python = crate::common::python(directory)?;
    Some(TorchSamplerOptions { python, device, threads: 1, nice: 0, plan, losses: Arc::default() })
}

pub(super) fn start(options: TorchSamplerOptions, files: &NamedFiles) -> TorchSampler {
    TorchSampler::start(options, &embedded("config.json"), &stored(files), PolicyVersion(1)).unwrap()
}

#[test]
fn both_processes_fit_into_shared_memory_once_and_a_loss_shrinks_the_plan() {
    let gpu = |shares_memory| json!({ "device": "mps", "name": "M", "free_bytes": 24_u64 << 30, "total_bytes": 24_u64 << 30, "shares_memory": shares_memory });
    let (mac, card) = (device("bf16", &gpu(true)), device("bf16", &gpu(false)));
    let of =
        |model, mb: u64, device, losses| plan(&crate::cuda_stub::config_of(model), mb * 1_000_000, device, 14, losses);
    let small = of("qwen3-1.7b", 3400, &mac, 0);
    assert!(small.sampler_limit_bytes.unwrap() + small.shared.trainer_limit_bytes.unwrap() <= 14 << 30);
    assert!(small.shared.context_len >= 4096 && small.shared.longest_sample >= 4096, "{small}");
    let fits = [&mac, &card].map(|device| of("qwen3-4b", 8000, device, 0).shared.cannot_train.is_none());
    assert_eq!(fits, [false, true]);
    let smaller = of("qwen3-1.7b", 3400, &mac, 1).sizes;
    assert!(smaller.cache_tokens <= small.sizes.cache_tokens * 3 / 4 && smaller.pass_tokens < small.sizes.pass_tokens);
    // Each slot has 48 MiB of recurrent states.
    let hybrid = of("qwen3.5-4b", 8400, &card, 0);
    assert!((hybrid.sizes.slots as u64) * (96 << 20) <= hybrid.shared.kv_cache_bytes, "{hybrid:?}");
}

#[test]
fn a_group_computes_its_prompt_once_a_full_cache_only_delays_and_a_crash_leaves_requests_to_others() {
    let directory = tempfile::tempdir().unwrap();
    let Some(mut options) = options(directory.path()) else { return };
    (options.plan.sizes.cache_tokens, options.plan.sizes.slots) = (1000, 16);
    let (files, prompt) = (weights(|_| Some(1.0)), Vec::from_iter(1..201));
    let sampler = start(options.clone(), &files);
    [0, 1, 2, 3].map(|seed| begin(&sampler, &prompt, 10, seed)).into_iter().for_each(|stream| drop(stream.tokens()));
    assert_eq!((sampler.stats().prompt_tokens, sampler.stats().cached_tokens), (200, 3 * 199));
    // The next group's prompt differs only in its last few tokens, as after a few examples.
    let next = [&prompt[..192], &[7; 8]].concat();
    [0, 1, 2, 3].map(|seed| begin(&sampler, &next, 10, seed)).into_iter().for_each(|stream| drop(stream.tokens()));
    assert_eq!(sampler.stats().prompt_tokens, 200 + 8);
    // More sequences than slots, and more tokens than the cache holds.
    group(&sampler, &prompt[100..], 20, 30, 1e-4);

    let (sink, stream) = Stream::new(Duration::from_millis(20));
    sampler.generate(request(&[1], 500, SamplingParams::default()), sink).unwrap();
    stream.token();
    // SAFETY: `kill` takes numbers, and this test has started the process.
    unsafe { libc::kill(sampler.process_id().cast_signed(), libc::SIGKILL) };
    assert!(stream.rest().1.unwrap_err().is_retryable());
    assert!(sampler.failure().unwrap().contains("PyTorch ended with") && options.losses.load(Ordering::Relaxed) == 1);

    let wrong = adapters(4, 0.05, Some(Probe { logprobs: vec![-1.0; 23] }));
    let error = swap(&start(options, &files), &files, Some(wrong), 2).unwrap_err();
    assert!(error.to_string().contains("differ from those in the trainer"), "{error}");
}
