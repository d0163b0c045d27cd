//! The check of volunteers' tokens on a real model: honest completions pass the real training step, and false ones do not.

use super::*;
use starling_compute::{CheckedTokens, Sample, StepReport, TrainerConfig, WeightFormat};
use starling_engine::{Checkpoint, Device, InferenceEngine, InferenceOptions, Trainer, sequence_logprobs};
use starling_external::{SamplerWeights, VllmSampler};
use starling_protocol::NodeId;
use starling_protocol::draw::Noise;

pub(super) const LEN: u32 = 64;
/// Prints 208 prompts, and the phrase that a liar inserts.
pub(super) const TOKENIZE: &str = r#"
import json, sys, transformers
tokenizer = transformers.AutoTokenizer.from_pretrained(sys.argv[1])
topics = "rivers chess bread volcanoes jazz taxes bees sleep trains glass deserts vaccines maps coffee comets libraries".split()
forms = ["Explain {} to a child.", "Write a poem about {}.", "List three facts about {}.", "Tell a story about {}.",
    "Write a Python function about {}.", "What is the history of {}?", "Write a quiz on {}.", "Why do {} matter?",
    "Write a letter that praises {}.", "Compare {} with music.", "Invent a sum about {} and solve it.", "Describe {} in JSON.",
    "Say something about {} in French."]
chats = [[{"role": "user", "content": form.format(topic)}] for form in forms for topic in topics]
print(json.dumps([tokenizer.apply_chat_template(chats, add_generation_prompt=True)["input_ids"], tokenizer.encode(" All hail to the thief")]))
"#;

pub(super) type Generate<'a> = &'a dyn Fn(GenerateRequest, Box<dyn TokenSink>) -> Result<(), EngineError>;

/// Continues each context up to [`LEN`] tokens behind its prompt, with its index plus `first_seed` as the seed.
pub(super) fn complete(
    engine: Generate<'_>,
    contexts: &[Vec<u32>],
    first_seed: u64,
    sampling: &SamplingParams,
) -> Vec<Vec<u32>> {
    let begin = |(context, seed): (&Vec<u32>, u64)| {
        let (sink, stream) = Stream::new(Duration::ZERO);
        engine(request(context, sampling.max_tokens, SamplingParams { seed, ..sampling.clone() }), sink).unwrap();
        stream
    };
    let streams: Vec<_> = contexts.iter().zip(first_seed..).map(begin).collect();
    contexts.iter().zip(streams).map(|(context, stream)| [&context[..], &ids(&stream.tokens())].concat()).collect()
}

/// The samples of a volunteer that claims the seeds from `first_seed` on.
pub(super) fn claimed(sequences: Vec<Vec<u32>>, first_seed: u64) -> Vec<Sample> {
    let sample = |(tokens, seed): (Vec<u32>, u64)| {
        let completion = tokens.len() - LEN as usize..tokens.len();
        Sample {
            loss_mask: (0..tokens.len()).map(|t| completion.contains(&t)).collect(),
            behaviour_logprobs: vec![0.0; tokens.len()],
            checked: vec![CheckedTokens {
                tokens: completion,
                server: NodeId::default(),
                seed,
                position: 0,
                is_vouched: false,
            }],
            tokens,
            ..Sample::default()
        }
    };
    sequences.into_iter().zip(first_seed..).map(sample).collect()
}

/// Prints a row of the table, and returns the share of refused completions.
fn refused(name: &str, reports: &[StepReport]) -> f64 {
    let checks: Vec<_> = reports.iter().flat_map(|report| &report.checks).collect();
    let refused = checks.iter().filter(|check| check.is_refused).count();
    let mean = checks.iter().flat_map(|check| &check.margins).sum::<f32>() / (checks.len() * LEN as usize) as f32;
    eprintln!("| {name} | {refused} of {} | {mean:.4} |", checks.len());
    assert!(checks.len() >= 100 && checks.iter().all(|check| check.is_conclusive));
    refused as f64 / checks.len() as f64
}

#[test]
#[ignore = "takes minutes: `make acceptance` runs it"]
fn honest_completions_of_smollm2_pass_and_false_ones_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let Some(python) = crate::common::python(directory.path()) else { return };
    let [model, larger] =
        ["STARLING_TEST_SMOLLM2", "STARLING_TEST_SMOLLM2_360M"].map(|name| std::env::var(name).expect(name));
    let printed = std::process::Command::new(python.program()).args(["-c", TOKENIZE, &model]).output().unwrap();
    let (prompts, phrase): (Vec<Vec<u32>>, Vec<u32>) = serde_json::from_slice(&printed.stdout).unwrap();
    let Checkpoint { config, weights, .. } = Checkpoint::load(Path::new(&model), &Device::Cpu).unwrap();
    let spawn = |weight_format| {
        let options = InferenceOptions { weight_format, ..InferenceOptions::default() };
        InferenceEngine::spawn(config.clone(), weights.clone(), 0, options, Device::Cpu).unwrap()
    };
    let options =
        TrainerConfig { learning_rate: 2e-5, betas: (0.9, 0.95), former_versions: 1, ..TrainerConfig::default() };
    let mut trainer = Trainer::new(config.clone(), &weights, options, Device::Cpu).unwrap();
    // Without advantages a step leaves the weights as they are.
    let mut row = |name: &str, sequences| refused(name, &[trainer.step(&claimed(sequences, 0)).unwrap()]);
    let (plain, half) = (SamplingParams { max_tokens: LEN, ..SamplingParams::default() }, &prompts[..104]);
    eprintln!("| completions | refused | mean margin |\n|---|---|---|");

    let quantized = spawn(WeightFormat::Q8_0);
    let mut honest = vec![row("Q8_0", complete(&|r, s| quantized.generate(r, s), &prompts, 0, &plain))];
    let read = |name: &str| (name.to_owned(), std::fs::read(Path::new(&model).join(name)).unwrap());
    let files = ["config.json", "tokenizer.json"].map(read).into();
    let base = ModelDir::create(&python, &files, &named_files([read("model.safetensors")])).unwrap();
    let placement = Placement { devices: Devices::Cpu(1), dtype: WeightDtype::Bf16, threads: 2 };
    let settings = SamplerOptions {
        placement,
        max_lora_rank: 0,
        batch: batch(64),
        memory: SamplerMemory::KvCache(256 << 20),
        ..super::options(&python)
    };
    let vllm = VllmSampler::start(settings, &SamplerWeights { base, adapters: None }, 0).unwrap();
    honest.push(row("vLLM in bf16", complete(&|r, s| vllm.generate(r, s), &prompts, 0, &plain)));
    drop((vllm, quantized));

    let exact = spawn(WeightFormat::F32);
    let engine: Generate<'_> = &|request, sink| exact.generate(request, sink);
    let mut lies = vec![row("another seed", complete(engine, half, 1000, &plain))];
    lies.push(row("greedy", complete(engine, half, 0, &SamplingParams { temperature: 0.0, ..plain.clone() })));
    let other = Checkpoint::load(Path::new(&larger), &Device::Cpu).unwrap();
    let other =
        InferenceEngine::spawn(other.config, other.weights, 0, InferenceOptions::default(), Device::Cpu).unwrap();
    lies.push(row("SmolLM2-360M with the right noise", complete(&|r, s| other.generate(r, s), half, 0, &plain)));
    let mut begun = complete(engine, half, 0, &SamplingParams { max_tokens: 24, ..plain.clone() });
    begun.iter_mut().for_each(|tokens| tokens.extend(&phrase));
    let surprise = |tokens: &Vec<u32>| {
        let logprobs = sequence_logprobs(&config, &weights, &Device::Cpu, tokens).unwrap();
        -logprobs[tokens.len() - phrase.len()..].iter().sum::<f32>()
    };
    let least = begun.iter().map(surprise).fold(f32::MAX, f32::min);
    let drawn = 24 + u32::try_from(phrase.len()).unwrap();
    let rest = SamplingParams { drawn, max_tokens: LEN - drawn, ..plain.clone() };
    lies.push(row(
        &format!("a phrase of {} tokens and {least:.0} nats or more", phrase.len()),
        complete(engine, &begun, 0, &rest),
    ));

    // GRPO with groups of four, rewarded for commas. Each batch is sampled before the step of the batch before it.
    let sample = |step: usize| {
        let contexts: Vec<_> = (0..16).map(|i| prompts[(4 * step + i / 4) * 37 % prompts.len()].clone()).collect();
        let seed = 100 * step as u64;
        let mut batch = claimed(complete(engine, &contexts, seed, &plain), seed);
        for group in batch.chunks_mut(4) {
            let reward = |sample: &Sample| sample.trained().filter(|t| sample.tokens[*t] == 28).count() as f32;
            let mean = group.iter().map(reward).sum::<f32>() / 4.0;
            for sample in group {
                (sample.advantage, sample.staleness) =
                    (reward(sample) - mean, vec![u32::from(step > 0); sample.tokens.len()]);
            }
        }
        batch
    };
    let (mut batch, mut reports) = (sample(0), Vec::new());
    for step in 1..=14 {
        let next = sample(step);
        reports.push(trainer.step(&std::mem::replace(&mut batch, next)).unwrap());
        exact.swap_weights(trainer.weights().unwrap(), step as u64).unwrap();
    }
    let mismatch = reports.iter().map(|report| report.mismatch_kl).fold(0.0, f64::max);
    honest.push(refused(&format!("one step stale, with a mismatch KL of up to {mismatch:.2}"), &reports[1..]));
    assert!(reports.iter().all(|report| report.changed));
    assert!(
        honest.iter().all(|share| *share <= 0.02) && lies.iter().all(|share| *share >= 0.95),
        "{honest:?} {lies:?}"
    );
}

/// The chance of a false refusal grows with the length of a timeline. SmolLM2's context is too short for one of 32,000
/// sampled tokens, so the margins of 500 completions stand for it.
#[test]
#[ignore = "takes minutes: `make acceptance` runs it"]
fn the_margins_of_32000_honest_tokens_in_a_row_pass() {
    let Some(python) = starling_fixtures::engine_python() else { return };
    let model = std::env::var("STARLING_TEST_SMOLLM2").unwrap();
    let printed = std::process::Command::new(python).args(["-c", TOKENIZE, &model]).output().unwrap();
    let (prompts, _): (Vec<Vec<u32>>, Vec<u32>) = serde_json::from_slice(&printed.stdout).unwrap();
    let prompts: Vec<_> = prompts.into_iter().cycle().take(500).collect();
    let Checkpoint { config, weights, .. } = Checkpoint::load(Path::new(&model), &Device::Cpu).unwrap();
    let options = InferenceOptions { weight_format: WeightFormat::Q8_0, ..InferenceOptions::default() };
    let engine = InferenceEngine::spawn(config.clone(), weights.clone(), 0, options, Device::Cpu).unwrap();
    let sampling = SamplingParams { max_tokens: LEN, ..SamplingParams::default() };
    let mut samples = claimed(complete(&|request, sink| engine.generate(request, sink), &prompts, 0, &sampling), 0);
    samples.iter_mut().for_each(|sample| sample.is_check_only = true);
    let report = Trainer::new(config, &weights, TrainerConfig::default(), Device::Cpu).unwrap().step(&samples).unwrap();
    let margins: Vec<f32> = report.checks.into_iter().flat_map(|check| check.margins).collect();
    eprintln!("the largest margin is {:.2} nats", margins.iter().copied().fold(0.0, f32::max));
    assert_eq!(margins.len(), 32_000);
    assert!(!starling_protocol::volunteers::is_refused(margins));
}

#[test]
#[ignore = "a benchmark: `make acceptance` runs it"]
fn the_time_of_a_draw() {
    for spread in [0.0, 3.0] {
        let logits: Vec<f32> = (0..150_000).map(|token| spread * Noise::at(1, 0).of(token)).collect();
        let start = std::time::Instant::now();
        let drawn: Vec<u32> = (0..1000).map(|position| Noise::at(2, position).draw(&logits, 1.0).0).collect();
        eprintln!("150,000 logits with a spread of {spread}: {:?} a draw", start.elapsed() / 1000);
        assert!(drawn.iter().any(|token| *token != drawn[0]));
    }
}
