//! The sampler against the trainer on a real model.

use super::*;
use starling_compute::train::driver::{Policy, TrainableModel};
use starling_compute::{Sample, TrainerConfig};
use starling_external::{Devices, SamplerWeights, TorchStart, TorchTrainer, VllmSampler};

/// `<|im_start|>user\nTell me a story.<|im_end|>\n<|im_start|>assistant\n` for SmolLM2.
const PROMPT: [u32; 14] = [1, 4093, 198, 31530, 549, 253, 1977, 30, 2, 198, 1, 520, 9531, 198];

/// Eight completions of 24 tokens.
fn sample(sampler: &VllmSampler, temperature: f32) -> Vec<Sample> {
    let begin = |seed| {
        let (sink, stream) = Stream::new(Duration::ZERO);
        sampler
            .generate(request(&PROMPT, 24, SamplingParams { temperature, seed, ..Default::default() }), sink)
            .unwrap();
        stream
    };
    let finish = |(stream, advantage): (Stream, f32)| {
        let drawn = stream.tokens();
        let tokens = [&PROMPT[..], &ids(&drawn)].concat();
        Sample {
            loss_mask: (0..tokens.len()).map(|t| t >= PROMPT.len()).collect(),
            behaviour_logprobs: PROMPT.iter().map(|_| 0.0).chain(drawn.iter().map(|t| t.sampling_logprob)).collect(),
            temperatures: vec![temperature; tokens.len()],
            tokens,
            advantage,
            ..Sample::default()
        }
    };
    let streams: Vec<_> = (0..8).map(begin).collect();
    streams.into_iter().zip([1.0, -1.0].into_iter().cycle()).map(finish).collect()
}

#[test]
#[ignore = "takes minutes: `make acceptance` runs it"]
fn sampler_and_trainer_agree_on_smollm2_with_trained_adapters() {
    let directory = tempfile::tempdir().unwrap();
    let Some(python) = crate::common::python(directory.path()) else { return };
    let model = std::env::var("STARLING_TEST_SMOLLM2").expect("scripts/acceptance.sh sets the model's directory");
    let read = |name: &str| (name.to_owned(), std::fs::read(Path::new(&model).join(name)).unwrap());
    let files = ["config.json", "tokenizer.json"].map(read).into();
    let base = ModelDir::create(&python, &files, &named_files([read("model.safetensors")])).unwrap();
    for (dtype, limit) in [(WeightDtype::F32, 0.001), (WeightDtype::Bf16, 0.1)] {
        let placement = Placement { devices: Devices::Cpu(1), dtype, threads: 1 };
        let options = SamplerOptions { placement: placement.clone(), max_lora_rank: 16, ..options(&python) };
        let sampler = VllmSampler::start(options, &SamplerWeights { base: base.clone(), adapters: None }, 0).unwrap();
        let lora = Some(LoraSpec { rank: 16, alpha: 32.0, targets: vec![LoraTarget::AllLinear] });
        let config =
            TrainerConfig { lora, learning_rate: 3e-4, adapter_dtype: WeightDtype::Bf16, ..Default::default() };
        let (adapters, optimizer_state, reference, stop) = Default::default();
        let (python, base) = (python.clone(), base.clone());
        let start = TorchStart {
            python,
            placement,
            remote: None,
            memory_bytes: None,
            offload_bytes: 0,
            former_adapters: None,
            config,
            base: base.clone(),
            adapters,
            optimizer_state,
            reference,
            stop,
        };
        let mut trainer = TorchTrainer::start(start).unwrap();
        assert!(trainer.step(&sample(&sampler, 1.0)).unwrap().changed);
        let adapters = trainer.published_adapters().unwrap().map(Arc::from);
        sampler.swap_weights(&SamplerWeights { base, adapters }, 1).unwrap();
        for temperature in [1.0, 0.7] {
            let batch = sample(&sampler, temperature);
            let trained = trainer.logprobs(Policy::Current, &batch).unwrap().concat();
            let sampled = batch.iter().flat_map(|sample| &sample.behaviour_logprobs[PROMPT.len()..]);
            let mean = sampled.zip(&trained).map(|(a, b)| (a - b).abs()).sum::<f32>() / trained.len() as f32;
            eprintln!(
                "{dtype:?} at temperature {temperature}: a mean of {mean:.1e} nats over {} tokens",
                trained.len()
            );
            assert!(trained.len() == 8 * 24 && mean < limit);
        }
    }
}
