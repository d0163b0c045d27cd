//! One contract for the built-in engine, and the real vLLM, llama.cpp and PyTorch. A second built-in engine says what the
//! numbers must be.

use super::*;
use starling_checkpoint::LlamaConfig;
use starling_compute::{Grammars, ScoreRequest};
use starling_engine::{Device, InferenceEngine, InferenceOptions, Weights};
use starling_external::{SamplerWeights, VllmSampler};
use starling_protocol::penalties::Penalties;

const END: u32 = 257;
const VOCAB: u32 = 264;

/// Nats that the two engines may differ by in f32. llama.cpp's Vulkan backend multiplies in f16 even then: its
/// `ggml_vk_mul_mat_q_f16` converts every operand that is not contiguous, such as the KV cache.
fn tolerance() -> f32 {
    llama_cpp::vulkan_tolerance().unwrap_or(1e-3)
}

/// One version of the model, for either engine.
#[derive(Clone)]
struct Version {
    number: u64,
    files: SamplerWeights,
}

trait Engine {
    fn generate(&self, request: GenerateRequest, sink: Box<dyn TokenSink>) -> Result<(), EngineError>;
    fn score(&self, tokens: &[u32], top: u8) -> Result<TokenScores, EngineError>;
    fn swap(&self, version: &Version);

    fn start(&self, request: GenerateRequest) -> Stream {
        let (sink, stream) = Stream::new(Duration::ZERO);
        self.generate(request, sink).unwrap();
        stream
    }
}

impl Engine for InferenceEngine {
    fn generate(&self, request: GenerateRequest, sink: Box<dyn TokenSink>) -> Result<(), EngineError> {
        self.generate(request, sink)
    }

    fn score(&self, tokens: &[u32], top: u8) -> Result<TokenScores, EngineError> {
        scores(|sink| self.score(ScoreRequest { tokens: tokens.to_vec(), top }, sink))
    }

    fn swap(&self, version: &Version) {
        self.swap_weights(version.weights(), version.number).unwrap();
    }
}

impl Engine for VllmSampler {
    fn generate(&self, request: GenerateRequest, sink: Box<dyn TokenSink>) -> Result<(), EngineError> {
        self.generate(request, sink)
    }

    fn score(&self, tokens: &[u32], top: u8) -> Result<TokenScores, EngineError> {
        scores(|sink| self.score(ScoreRequest { tokens: tokens.to_vec(), top }, sink))
    }

    fn swap(&self, version: &Version) {
        self.swap_weights(&version.files, version.number).unwrap();
    }
}

impl Engine for Arc<dyn starling_compute::Engine> {
    fn generate(&self, request: GenerateRequest, sink: Box<dyn TokenSink>) -> Result<(), EngineError> {
        self.as_ref().generate(request, sink)
    }

    fn score(&self, tokens: &[u32], top: u8) -> Result<TokenScores, EngineError> {
        scores(|sink| self.as_ref().score(ScoreRequest { tokens: tokens.to_vec(), top }, sink))
    }

    fn swap(&self, Version { number, files }: &Version) {
        llama_cpp::swap(self.as_ref(), files.base.weights(), files.adapters.clone(), *number).unwrap();
    }
}

fn config() -> LlamaConfig {
    LlamaConfig::from_json(&embedded("config.json")).unwrap()
}

impl Version {
    fn new(python: &Python, number: u64, factor: f32) -> Self {
        let base = model_dir(python, &weights(|name| Some(if name.contains("proj") { factor } else { 1.0 })));
        Self { number, files: SamplerWeights { base, adapters: None } }
    }

    /// With adapters and the probe that a trainer would publish with them.
    fn with_adapters(&self, number: u64, size: f32) -> Self {
        let with = |probe| Self {
            number,
            files: SamplerWeights { adapters: Some(adapters(4, size, probe)), ..self.files.clone() },
        };
        let scores = Engine::score(&with(None).built_in(), &Probe::tokens(VOCAB as usize), 1).unwrap();
        with(Some(Probe { logprobs: scores.logprobs[1..].to_vec() }))
    }

    fn weights(&self) -> Weights {
        let base = Weights::from_files(&config(), self.files.base.weights()).unwrap();
        self.files.adapters.as_ref().map_or(base.clone(), |adapters| base.with_adapters(&config(), adapters).unwrap())
    }

    fn built_in(&self) -> InferenceEngine {
        let options = InferenceOptions { threads: 1, ..InferenceOptions::default() };
        InferenceEngine::spawn(config(), self.weights(), self.number, options, Device::Cpu).unwrap()
    }

    /// Checks that `tokens` after `prompt` have this version's number and log-probabilities.
    #[track_caller]
    fn assert_drew(&self, prompt: &[u32], tokens: &[SampledToken], temperature: f32) {
        // The nine least likely tokens are left out of the sum, and weigh nothing.
        let scores = Engine::score(&self.built_in(), &[prompt, &ids(tokens)].concat(), 255).unwrap();
        for (token, at) in tokens.iter().zip(prompt.len()..) {
            let (logprob, top) = (scores.logprobs[at], &scores.top[at * 255..][..255]);
            let tempered = logprob / temperature - top.iter().map(|t| (t.1 / temperature).exp()).sum::<f32>().ln();
            assert_eq!(token.policy_version, self.number);
            assert!((token.logprob - logprob).abs() < tolerance(), "{token:?} at {at}: expected {logprob}");
            assert!((token.sampling_logprob - tempered).abs() < tolerance(), "{token:?} at {at}: expected {tempered}");
            assert_close(&token.top, &top[..token.top.len()]);
        }
    }
}

#[track_caller]
fn assert_close(got: &[(u32, f32)], expected: &[(u32, f32)]) {
    assert_eq!(got.len(), expected.len());
    for (a, b) in got.iter().zip(expected) {
        // In f16, tokens that nearly tie change places.
        let is_same = a.0 == b.0 || llama_cpp::vulkan_tolerance().is_some();
        assert!(is_same && (a.1 - b.1).abs() < tolerance(), "expected {b:?}, got {a:?}");
    }
}

fn text(text: &str) -> Vec<u32> {
    text.bytes().map(u32::from).collect()
}

fn seeded(seed: u64, temperature: f32) -> SamplingParams {
    SamplingParams { seed, temperature, ..SamplingParams::default() }
}

fn both_logprobs_are_over_the_whole_vocabulary(engine: &dyn Engine, version: &Version) {
    let prompt = text("the quick brown ");
    let penalties = Penalties { presence: 1.0, frequency: 0.5, repetition: 1.3 };
    let cases = [
        seeded(1, 1.0),
        SamplingParams { top_logprobs: 3, ..seeded(2, 1.0) },
        seeded(3, 0.7),
        seeded(4, 0.0),
        SamplingParams { top_k: 5, top_p: 0.9, min_p: 0.01, top_logprobs: 20, ..seeded(5, 0.7) },
        SamplingParams { penalties, logit_bias: vec![(120, 8.0), (9999, 1.0)], top_logprobs: 1, ..seeded(6, 0.7) },
        SamplingParams { top_p: 0.5, ..seeded(7, 1.0) },
    ];
    for (stream, sampling) in cases.map(|sampling| (engine.start(request(&prompt, 8, sampling.clone())), sampling)) {
        let (tokens, end) = stream.rest();
        assert_eq!((tokens.len(), end.unwrap()), (8, FinishReason::Length));
        assert!(tokens.iter().all(|token| token.top.len() == usize::from(sampling.top_logprobs) && !token.forced));
        assert!(tokens.iter().all(|token| token.masked_logprob.is_none()));
        version.assert_drew(&prompt, &tokens, if sampling.is_greedy() { 1.0 } else { sampling.temperature });
    }
}

fn settings_that_leave_no_choice_give_the_same_tokens(engine: &dyn Engine, version: &Version) {
    let (prompt, reference) = (text("aaaa bbbb aaaa "), version.built_in());
    let penalized = |presence, frequency, repetition, drawn| SamplingParams {
        penalties: Penalties { presence, frequency, repetition },
        drawn,
        ..seeded(0, 0.0)
    };
    let cases = [
        seeded(0, 0.0),
        SamplingParams { top_k: 1, ..seeded(1, 3.0) },
        SamplingParams { top_p: 1e-4, ..seeded(2, 3.0) },
        SamplingParams { min_p: 1.0, ..seeded(3, 3.0) },
        SamplingParams { logit_bias: vec![(7, 100.0)], ..seeded(4, 1.0) },
        penalized(-2.0, 0.0, 1.0, 0),
        penalized(0.0, -2.0, 1.0, 10),
        penalized(2.0, 2.0, 1.0, 15),
        penalized(0.0, 0.0, 0.1, 0),
        penalized(0.0, 0.0, 9.0, 0),
    ];
    for (stream, sampling) in cases.map(|sampling| (engine.start(request(&prompt, 8, sampling.clone())), sampling)) {
        let expected = reference.start(request(&prompt, 8, sampling.clone())).tokens();
        assert_eq!(ids(&stream.tokens()), ids(&expected), "{sampling:?}");
    }
}

fn a_seed_gives_the_same_tokens_in_every_engine_and_after_a_cut(engine: &dyn Engine, version: &Version) {
    let (prompt, reference) = (text("#@ "), version.built_in());
    let penalties = Penalties { presence: 2.0, frequency: 1.0, repetition: 1.0 };
    let cases =
        [seeded(u64::MAX, 1.0), SamplingParams { penalties, ..seeded(1 << 63, 3.0) }, seeded(5, 3.0), seeded(6, 3.0)];
    let firsts = cases.clone().map(|sampling| engine.start(request(&prompt, 8, sampling))).map(|s| ids(&s.tokens()));
    assert_ne!(firsts[2], firsts[3]);
    assert_eq!(firsts, cases.clone().map(|sampling| ids(&reference.start(request(&prompt, 8, sampling)).tokens())));
    let again = cases.into_iter().zip(&firsts).map(|(sampling, first)| {
        let cut = request(&[&prompt, &first[..4]].concat(), 4, SamplingParams { drawn: 4, ..sampling.clone() });
        (engine.start(request(&prompt, 8, sampling)), engine.start(cut), first)
    });
    for (whole, cut, first) in again.collect::<Vec<_>>() {
        assert_eq!((&ids(&whole.tokens()), &ids(&cut.tokens())[..]), (first, &first[4..]));
    }
}

fn completions_end_at_stop_tokens_and_at_the_context(engine: &dyn Engine) {
    let only = |id, stop_token_ids| SamplingParams { logit_bias: vec![(id, 100.0)], stop_token_ids, ..seeded(0, 1.0) };
    let cases = [
        (request(&[1], 5, only(7, vec![9999, 7])), 1, FinishReason::Stop),
        (request(&[1], 3, only(END, vec![])), 3, FinishReason::Length),
        (request(&[1; 510], 9, seeded(0, 1.0)), 2, FinishReason::Length),
    ];
    for (stream, len, reason) in cases.map(|(request, len, reason)| (engine.start(request), len, reason)) {
        let (tokens, end) = stream.rest();
        assert_eq!((tokens.len(), end.unwrap()), (len, reason));
    }
    let refusal = |prompt: &[u32], temperature| {
        engine.generate(request(prompt, 1, seeded(0, temperature)), Stream::new(Duration::ZERO).0).unwrap_err()
    };
    assert!(matches!(refusal(&[], 1.0), EngineError::EmptyPrompt));
    assert!(matches!(refusal(&[1; 512], 1.0), EngineError::TooLong { limit: 511, .. }));
    assert!(matches!(refusal(&[VOCAB], 1.0), EngineError::TokenOutOfRange { .. }));
    assert!(matches!(refusal(&[1], -1.0), EngineError::InvalidOption { field: "temperature", .. }));
}

fn sequences_are_scored(engine: &dyn Engine, version: &Version) {
    let reference = version.built_in();
    for (tokens, top) in [(text("a"), 0), (text("hello there"), 3), (text("0123456789abcdef").repeat(32), 1)] {
        let (got, expected) = (engine.score(&tokens, top).unwrap(), Engine::score(&reference, &tokens, top).unwrap());
        let with_ids = |scores: &TokenScores| tokens.iter().copied().zip(scores.logprobs.clone()).collect::<Vec<_>>();
        assert_close(&with_ids(&got), &with_ids(&expected));
        assert_close(&[got.top, got.next].concat(), &[expected.top, expected.next].concat());
        assert_eq!(got.policy_version, version.number);
    }
    assert!(matches!(engine.score(&[1; 513], 1), Err(EngineError::TooLong { limit: 512, .. })));
}

fn a_grammar_is_followed_and_adds_the_logprob_under_its_mask(engine: &dyn Engine, version: &Version) {
    let (prompt, grammars) = (text("say "), Grammars::new(&embedded("tokenizer.json")).unwrap());
    // The stop token is not the model's own end.
    let start = |begun: &[u32], sampling| {
        let constraint = grammars.constrain(r#"start: "n=" /[0-9]{3}/ <|call|>"#, begun, &[261]).unwrap();
        let sampling = SamplingParams { stop_token_ids: vec![261], drawn: begun.len().try_into().unwrap(), ..sampling };
        engine.start(GenerateRequest {
            constraint: Some(constraint),
            ..request(&[&prompt, begun].concat(), 20, sampling)
        })
    };
    let shaped = SamplingParams { top_k: 3, logit_bias: vec![(55, 4.0)], top_logprobs: 2, ..seeded(9, 1.5) };
    let cases = [seeded(9, 1.0), seeded(9, 0.7), seeded(9, 0.0), shaped];
    let completions = cases.map(|sampling| (start(&[], sampling.clone()), sampling)).map(|(stream, sampling)| {
        let (tokens, end) = stream.rest();
        let drawn = ids(&tokens);
        assert_eq!((&drawn[..2], &drawn[5..], end.unwrap()), (&text("n=")[..], &[262, 261][..], FinishReason::Stop));
        assert!(drawn[2..5].iter().all(|id| text("0123456789").contains(id)));
        assert_eq!(tokens.iter().map(|t| t.forced).collect::<Vec<_>>(), [true, true, false, false, false, true, true]);
        let temperature = if sampling.is_greedy() { 1.0 } else { sampling.temperature };
        version.assert_drew(&prompt, &tokens, temperature);
        let reference = version.built_in();
        for (at, token) in tokens.iter().enumerate() {
            let tempered = |id: u32| {
                let scores = Engine::score(&reference, &[&prompt, &drawn[..at], &[id]].concat(), 1).unwrap();
                f64::from(scores.logprobs[prompt.len() + at] / temperature)
            };
            let allowed = if token.forced { vec![token.id] } else { text("0123456789") };
            let expected = tempered(token.id) - allowed.into_iter().map(|id| tempered(id).exp()).sum::<f64>().ln();
            let error = f64::from(token.masked_logprob.unwrap()) - expected;
            assert!(error.abs() < tolerance().into(), "{token:?} at {at}: expected {expected}");
        }
        drawn
    });
    assert_eq!(ids(&start(&completions[1][..3], seeded(9, 0.7)).tokens()), completions[1][3..]);
}

/// The prompt is longer than a block of the prefix cache, which must not serve it to the next version.
fn each_version_computes_its_own_prompt(engine: &dyn Engine, versions: &[&Version]) {
    let prompt = text("a prompt that is cached. ").repeat(6);
    for version in versions {
        engine.swap(version);
        version.assert_drew(&prompt, &engine.start(request(&prompt, 2, seeded(1, 0.7))).tokens(), 0.7);
    }
}

fn a_completion_continues_with_new_weights(engine: &dyn Engine, old: &Version, new: &Version) {
    let (sink, stream) = Stream::new(Duration::from_millis(20));
    let sampling = SamplingParams { recomputes_after_swap: true, ..seeded(1, 0.7) };
    engine.generate(request(&text("go "), 500, sampling), sink).unwrap();
    let mut before = vec![stream.token(), stream.token()];
    engine.swap(new);
    while before.last().unwrap().policy_version == old.number {
        before.push(stream.token());
    }
    let after = vec![before.pop().unwrap(), stream.token(), stream.token()];
    old.assert_drew(&text("go "), &before, 0.7);
    new.assert_drew(&[text("go "), ids(&before)].concat(), &after, 0.7);
}

/// Returns the last version.
fn contract(engine: &dyn Engine, python: &Python, first: &Version) -> Version {
    both_logprobs_are_over_the_whole_vocabulary(engine, first);
    settings_that_leave_no_choice_give_the_same_tokens(engine, first);
    a_seed_gives_the_same_tokens_in_every_engine_and_after_a_cut(engine, first);
    completions_end_at_stop_tokens_and_at_the_context(engine);
    sequences_are_scored(engine, first);
    a_grammar_is_followed_and_adds_the_logprob_under_its_mask(engine, first);
    let (weak, strong, other) =
        (first.with_adapters(2, 0.02), first.with_adapters(3, 0.05), Version::new(python, 5, 0.9));
    let renumbered = Version { number: 4, ..strong.clone() };
    each_version_computes_its_own_prompt(engine, &[first, &weak, &strong, &renumbered, &other]);
    let last = Version::new(python, 6, 1.1).with_adapters(6, 0.05);
    a_completion_continues_with_new_weights(engine, &other, &last);
    last
}

#[test]
fn the_built_in_engine_keeps_the_contract() {
    let directory = tempfile::tempdir().unwrap();
    let python = Python::new("unused".into(), directory.path()).unwrap();
    let first = Version::new(&python, 1, 1.0);
    contract(&first.built_in(), &python, &first);
}

#[test]
fn llama_cpp_keeps_the_contract() {
    let directory = tempfile::tempdir().unwrap();
    let Some(options) = llama_cpp::options(directory.path()) else { return };
    let python = Python::new("unused".into(), directory.path()).unwrap();
    let first = Version::new(&python, 1, 1.0);
    let sampler: Arc<dyn starling_compute::Engine> =
        Arc::new(llama_cpp::start(&options, &embedded("config.json"), first.files.base.weights()));
    contract(&sampler, &python, &first);
}

#[test]
fn pytorch_keeps_the_contract() {
    let directory = tempfile::tempdir().unwrap();
    let Some(options) = pytorch::options(directory.path()) else { return };
    let (python, first) = (options.python.clone(), Version::new(&options.python, 1, 1.0));
    let sampler: Arc<dyn starling_compute::Engine> = Arc::new(pytorch::start(options, first.files.base.weights()));
    contract(&sampler, &python, &first);
}

#[test]
fn vllm_keeps_the_contract() {
    let directory = tempfile::tempdir().unwrap();
    // No socket's path fits below this directory.
    let Some(python) = crate::common::python(&directory.path().join("deep".repeat(30))) else { return };
    let first = Version::new(&python, 1, 1.0);
    let sampler = VllmSampler::start(options(&python), &first.files, 1).unwrap();
    let pinned = include_str!("../../requirements.txt").lines().find_map(|line| line.strip_prefix("vllm==")).unwrap();
    assert_eq!(sampler.name(), format!("vllm {pinned}"));
    assert_eq!(sampler.numeric_class(), format!("vllm-{}-cpu-f32", pinned.rsplit_once('.').unwrap().0));
    let last = contract(&sampler, &python, &first);

    sampler.process().sleep().unwrap();
    let (waiting, next) = (sampler.start(request(&[1, 2], 2, seeded(1, 1.0))), last.with_adapters(7, 0.02));
    sampler.swap(&next);
    assert_eq!(waiting.until(Delay::Training), []);
    sampler.process().wake().unwrap();
    next.assert_drew(&[1, 2], &waiting.tokens(), 1.0);
    let stats = sampler.stats();
    assert!(stats.policy_version == 7 && stats.generated_tokens > 200 && stats.prompt_tokens > 1000, "{stats:?}");

    // Three models have only two slots for their adapters, and a fourth brings broken ones.
    let versions = [(11, 0.03), (12, 0.04)].map(|(number, size)| last.with_adapters(number, size));
    let others = [0, 1].map(|index| sampler.process().add(&versions[index].files, 11 + index as u64).unwrap());
    let all = [(&sampler, &next), (&others[0], &versions[0]), (&others[1], &versions[1])];
    let streams = all.map(|(model, version)| (model.start(request(&[1, 2], 12, seeded(1, 1.0))), version));
    for (size, cause) in [(f32::NAN, "got NaN"), (1e20, "expected values within"), (1e4, "the probe failed")] {
        let broken = Some(adapters(4, size, Some(Probe { logprobs: vec![0.0; 23] })));
        let error = sampler.process().add(&SamplerWeights { adapters: broken, ..next.files.clone() }, 1).unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
    streams.into_iter().for_each(|(stream, version)| version.assert_drew(&[1, 2], &stream.tokens(), 1.0));
    drop(others);

    // vLLM loads an adapter on this matrix, and does not apply it.
    let ignored = adapters_on(&[("model.embed_tokens".into(), [264, 128])], 4, 0.05, None);
    let error = sampler.swap_weights(&SamplerWeights { adapters: Some(ignored), ..next.files }, 8).unwrap_err();
    assert!(error.to_string().contains("vLLM ignores adapters on model.embed_tokens"), "{error}");
    assert!(sampler.failure().is_some());
}

/// For models of `tests/python/tiny_models.py`, whose directories `STARLING_TEST_SAMPLER_MODELS` lists as `PATH` does.
#[test]
#[ignore = "starts vLLM for each model: `make acceptance` runs it"]
fn other_families_sample_and_take_adapters() {
    for path in std::env::split_paths(&std::env::var_os("STARLING_TEST_SAMPLER_MODELS").unwrap()) {
        let directory = tempfile::tempdir().unwrap();
        let Some(python) = crate::common::python(directory.path()) else { return };
        let read = |name: &str| (name.to_owned(), std::fs::read(path.join(name)).unwrap());
        let (name, file) = read("model.safetensors");
        let tensors = SafeTensors::deserialize(&file).unwrap().tensors().into_iter();
        let is_linear = |name: &str| {
            name.contains("proj") && !["experts", "vis", "router"].iter().any(|other| name.contains(other))
        };
        let layers = tensors.filter(|(name, view)| is_linear(name) && view.shape().len() == 2);
        let layers: Vec<_> =
            layers.map(|(name, view)| (name.replace(".weight", ""), [view.shape()[0], view.shape()[1]])).collect();
        let base = ModelDir::create(&python, &[read("config.json")].into(), &named_files([(name, file)])).unwrap();
        let mut options = options(&python);
        options.placement.dtype = WeightDtype::Bf16;
        let sampler = VllmSampler::start(options, &SamplerWeights { base: base.clone(), adapters: None }, 1).unwrap();
        let prompt = text("a prompt");
        let plain = sampler.start(request(&prompt, 6, seeded(1, 0.7))).tokens();
        let distance = || {
            let scores = Engine::score(&sampler, &[&prompt[..], &ids(&plain)].concat(), 1).unwrap();
            plain.iter().zip(&scores.logprobs[prompt.len()..]).map(|(a, b)| (a.logprob - b).abs()).sum::<f32>() / 6.0
        };
        let alone = distance();
        sampler.swap_weights(&SamplerWeights { base, adapters: Some(adapters_on(&layers, 4, 0.2, None)) }, 2).unwrap();
        let adapted = distance();
        eprintln!(
            "{}: scores differ from draws by {alone}, with {} adapters by {adapted}",
            path.display(),
            layers.len()
        );
        assert!(alone < 0.1 && adapted > 0.1);
        assert_eq!(sampler.start(request(&prompt, 3, seeded(1, 1.0))).tokens()[2].policy_version, 2);
    }
}

#[test]
fn the_fused_kernels_give_the_test_vectors_and_the_draws_of_pytorch() {
    let Some(python) = starling_fixtures::engine_python() else { return };
    let script = starling_fixtures::repository().join("tests/python/draw_kernels.py");
    let output = std::process::Command::new(python).arg("-B").arg(script).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
