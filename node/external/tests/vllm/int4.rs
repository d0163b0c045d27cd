//! SmolLM2-135M in 4 bits: honest volunteers on the shared base pass the trainer's check, and one that quantizes alone does not.

use super::volunteers::{Generate, LEN, TOKENIZE, claimed, complete};
use super::*;
use crate::common::imported;
use starling_checkpoint::LlamaConfig;
use starling_compute::{Engine, ScoreRequest, TrainerConfig};
use starling_engine::{Device, InferenceEngine, InferenceOptions, Trainer, Weights, sequence_logprobs};
use starling_external::{SamplerWeights, VllmSampler};
use starling_protocol::Timestamp;
use starling_protocol::volunteers::Pool;

#[test]
#[ignore = "takes minutes: `make acceptance` runs it"]
fn volunteers_pass_on_the_shared_base_and_not_on_their_own() {
    let directory = tempfile::tempdir().unwrap();
    let (python, mut settings) =
        crate::common::python(directory.path()).zip(llama_cpp::options(directory.path())).unwrap();
    let model = std::env::var("STARLING_TEST_SMOLLM2").unwrap();
    let printed = std::process::Command::new(python.program()).args(["-c", TOKENIZE, &model]).output().unwrap();
    let (prompts, _): (Vec<Vec<u32>>, Vec<u32>) = serde_json::from_slice(&printed.stdout).unwrap();
    let prompts: Vec<_> = prompts.into_iter().step_by(6).take(32).collect();
    let ((json, files), (_, original)) = (imported(model.as_ref(), true), imported(model.as_ref(), false));
    let config = LlamaConfig::from_json(&json).unwrap();
    let [base, original] = [&files, &original].map(|files| Weights::from_files(&config, files).unwrap());
    let of_layer = |i| {
        [("self_attn.v_proj", [192, 576]), ("mlp.down_proj", [576, 1536])]
            .map(|(name, shape)| (format!("model.layers.{i}.{name}"), shape))
    };
    let sized = |size| adapters_on(&(0..30).flat_map(of_layer).collect::<Vec<_>>(), 8, size, None);
    let (adapters, plain) = (sized(0.1), SamplingParams { max_tokens: LEN, ..SamplingParams::default() });
    let adapted = base.with_adapters(&config, &adapters).unwrap();
    let lora = starling_checkpoint::lora::published_spec(&adapters).ok();
    let trainer_of = |weights| {
        Trainer::new(
            config.clone(),
            weights,
            TrainerConfig { lora: lora.clone(), ..TrainerConfig::default() },
            Device::Cpu,
        )
        .unwrap()
    };
    let mut trainer = trainer_of(&base);
    trainer.load_adapters(&adapters).unwrap();
    let mut passes =
        |name: &str,
         engine: Generate<'_>,
         score: &dyn Fn(ScoreRequest, Box<dyn ScoreSink>) -> Result<(), EngineError>| {
            let sequences = complete(engine, &prompts, 0, &plain);
            // A missing adapter could pass the check of the draws.
            let [near, far, probe] =
                [(&adapted, &sequences[0]), (&base, &sequences[0]), (&adapted, &Probe::tokens(config.vocab_size))].map(
                    |(weights, tokens)| {
                        let found = scores(|sink| score(ScoreRequest { tokens: tokens.clone(), top: 1 }, sink))
                            .unwrap()
                            .logprobs;
                        let expected = sequence_logprobs(&config, weights, &Device::Cpu, tokens).unwrap();
                        Probe::distance(&found[1..], &expected[expected.len() + 1 - tokens.len()..])
                    },
                );
            let checks = trainer.step(&claimed(sequences, 0)).unwrap().checks;
            let refused = checks.iter().filter(|check| check.is_refused || !check.is_conclusive).count();
            let margin = checks.iter().flat_map(|check| &check.margins).sum::<f32>() / (32 * LEN) as f32;
            eprintln!(
                "{name}: {refused} of 32 refused, mean margin {margin:.4}; {near:.3} nats from the trainer, {far:.3} from its base, probe {probe:.3}"
            );
            assert!(
                checks.len() == 32 && refused == 0 && margin < 0.01 && 2.0 * near < far && probe < Probe::TOLERANCE
            );
        };

    settings.dtype = WeightDtype::Bf16;
    let llama = llama_cpp::start(&settings, &json, &files);
    let resident_mib = |version: u16| {
        llama_cpp::swap(&llama, &files, Some(sized(0.1 * f32::from(version) / 22.0)), version.into()).unwrap();
        let pages = std::fs::read_to_string(format!("/proc/{}/statm", llama.process_id())).unwrap();
        pages.split(' ').nth(1).unwrap().parse::<i64>().unwrap() / 256
    };
    let resident: Vec<_> = (2..=22).map(resident_mib).collect();
    eprintln!("twenty swaps add {} MiB", resident[20] - resident[0]);
    assert!(resident[20] - resident[0] < 50);
    passes("llama.cpp", &|r, s| llama.generate(r, s), &|r, s| llama.score(r, s));

    let placement = Placement { devices: Devices::Cpu(1), dtype: WeightDtype::Bf16, threads: 1 };
    let settings = SamplerOptions {
        placement,
        max_lora_rank: 8,
        batch: batch(32),
        memory: SamplerMemory::KvCache(256 << 20),
        ..options(&python)
    };
    let stored = ModelDir::create(&python, &[("config.json".into(), json)].into(), &files).unwrap();
    let vllm = VllmSampler::start(settings, &SamplerWeights { base: stored, adapters: Some(adapters) }, 0).unwrap();
    passes("vLLM", &|r, s| vllm.generate(r, s), &|r, s| vllm.score(r, s));

    let own =
        InferenceEngine::spawn(config.clone(), base.clone(), 0, InferenceOptions::default(), Device::Cpu).unwrap();
    let checks = trainer_of(&original)
        .step(&claimed(complete(&|r, s| own.generate(r, s), &prompts[..15], 0, &plain), 0))
        .unwrap()
        .checks;
    let mut pool = Pool::default();
    let completions = 1 + checks.iter().position(|check| pool.handle_check(Timestamp(0), check)).unwrap();
    eprintln!("a volunteer that quantizes by itself is suspended within {} tokens", completions * LEN as usize);
}
