//! Grammars under an engine with random weights.

use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use candle_core::Device;
use serde_json::Value;
use starling_checkpoint::LlamaConfig;
use starling_checkpoint::examples::tiny_config;
use starling_compute::{
    Constraint, EngineError, FinishReason, GenerateRequest, Grammars, SampledToken, SamplingParams, TokenSink,
};
use starling_fixtures::grammar::{END, PERSON, text, tokenizer};
use starling_protocol::penalties::Penalties;

use crate::infer::{InferenceEngine, InferenceOptions};
use crate::score::sequence_logprobs;
use crate::weights::Weights;

fn grammars() -> Grammars {
    Grammars::new(tokenizer().as_bytes()).unwrap()
}

fn config() -> LlamaConfig {
    LlamaConfig { vocab_size: 272, max_position_embeddings: 256, ..tiny_config() }
}

fn weights() -> Weights {
    Weights::random(&config(), &Device::Cpu, 3).unwrap()
}

fn engine() -> InferenceEngine {
    InferenceEngine::spawn(config(), weights(), 1, InferenceOptions::default(), Device::Cpu).unwrap()
}

struct Collect(Vec<SampledToken>, mpsc::Sender<(Vec<SampledToken>, Result<FinishReason, EngineError>)>);

impl TokenSink for Collect {
    fn token(&mut self, t: SampledToken) -> bool {
        self.0.push(t);
        true
    }
    fn finish(self: Box<Self>, r: Result<FinishReason, EngineError>) {
        let _ = self.1.send((self.0, r));
    }
}

type CompletionReceiver = Receiver<(Vec<SampledToken>, Result<FinishReason, EngineError>)>;

fn ask(
    engine: &InferenceEngine,
    prompt: &[u32],
    sampling: SamplingParams,
    constraint: Option<Constraint>,
) -> CompletionReceiver {
    let (done, answer) = mpsc::channel();
    let request = GenerateRequest { prompt: prompt.to_vec(), sampling, constraint };
    engine.generate(request, Box::new(Collect(Vec::new(), done))).unwrap();
    answer
}

fn wait(answer: &CompletionReceiver) -> (Vec<SampledToken>, FinishReason) {
    let (tokens, finish) = answer.recv_timeout(Duration::from_secs(30)).unwrap();
    (tokens, finish.unwrap())
}

fn sampling(seed: u64) -> SamplingParams {
    SamplingParams { seed, stop_token_ids: vec![END], max_tokens: 100, ..SamplingParams::default() }
}

#[test]
fn random_weights_answer_by_the_schema_among_free_neighbours() {
    let (engine, grammars) = (engine(), grammars());
    let prompt = [1, 2, 3];
    let free: Vec<CompletionReceiver> = (0..8).map(|seed| ask(&engine, &prompt, sampling(seed), None)).collect();
    let bound: Vec<CompletionReceiver> = (0..24)
        .map(|seed| {
            let constraint = grammars.constrain(PERSON, &[], &[END]).unwrap();
            ask(&engine, &prompt, sampling(seed), Some(constraint))
        })
        .collect();
    let mut seen = std::collections::BTreeSet::new();
    for answer in &bound {
        let (tokens, finish) = wait(answer);
        assert_eq!(finish, FinishReason::Stop);
        let ids: Vec<u32> = tokens.iter().map(|t| t.id).collect();
        let value: Value = serde_json::from_str(&text(&ids)).unwrap();
        assert!(value["name"] == "Ada" || value["name"] == "Alan", "{value}");
        assert!(value["ok"].is_boolean() && value.as_object().unwrap().len() == 2, "{value}");
        seen.insert(value.to_string());
    }
    assert!(seen.len() > 2, "{seen:?}");
    // Neighbours in the batch get the tokens that they get alone.
    for (seed, answer) in (0..).zip(&free) {
        assert_eq!(wait(answer).0, wait(&ask(&engine, &prompt, sampling(seed), None)).0);
    }
}

#[test]
fn an_answer_that_moves_on_the_way_goes_on_under_the_same_grammar_and_penalties() {
    let (first, second, grammars) = (engine(), engine(), grammars());
    let prompt = [1, 2, 3];
    let penalties = Penalties { presence: 0.5, frequency: 0.7, repetition: 1.3 };
    let asked = SamplingParams { penalties, logit_bias: vec![(97, 3.0)], min_p: 0.01, ..sampling(5) };
    let grammar =
        r#"start: %json { "type": "array", "items": { "enum": ["a", "b", "cd"] }, "minItems": 6, "maxItems": 9 }"#;
    let begin = |answer: &[u32]| Some(grammars.constrain(grammar, answer, &[END]).unwrap());
    let whole = wait(&ask(&first, &prompt, asked.clone(), begin(&[]))).0;
    assert!(whole.len() > 12, "{whole:?}");
    for drawn in [1, 5, whole.len() - 1] {
        let ids: Vec<u32> = whole[..drawn].iter().map(|t| t.id).collect();
        let behind: Vec<u32> = prompt.iter().chain(&ids).copied().collect();
        let drawn_len = u32::try_from(drawn).unwrap();
        let rest = SamplingParams { drawn: drawn_len, max_tokens: 100 - drawn_len, ..asked.clone() };
        assert_eq!(wait(&ask(&second, &behind, rest, begin(&ids))).0, whole[drawn..], "behind {drawn} tokens");
    }
}

#[test]
fn whatever_shapes_the_draw_the_unmodified_logprob_is_the_trainers_bit_for_bit() {
    let (engine, grammars) = (engine(), grammars());
    let prompt = [4, 5, 6, 4];
    let penalties = Penalties { presence: 1.0, frequency: -0.5, repetition: 1.5 };
    let shaped = SamplingParams {
        penalties,
        logit_bias: vec![(u32::from(b'A'), 2.0), (7, -100.0)],
        min_p: 0.02,
        top_k: 50,
        top_p: 0.95,
        temperature: 0.7,
        ..sampling(11)
    };
    let constraint = grammars.constrain("start: /[A-Za-z ]{40,60}/", &[], &[END]).unwrap();
    let (tokens, _) = wait(&ask(&engine, &prompt, shaped, Some(constraint)));
    assert!(tokens.len() > 40);
    let ids: Vec<u32> = prompt.iter().copied().chain(tokens.iter().map(|t| t.id)).collect();
    let scored = sequence_logprobs(&config(), &weights(), &Device::Cpu, &ids).unwrap();
    let sampled: Vec<f32> = tokens.iter().map(|t| t.logprob).collect();
    assert_eq!(sampled, scored[scored.len() - sampled.len()..]);
    // Of all these settings, only the temperature reaches the log-probabilities that the trainer compares with.
    let context = ids.len() - tokens.len();
    let sample = starling_compute::Sample {
        loss_mask: (0..ids.len()).map(|t| t >= context).collect(),
        behaviour_logprobs: std::iter::repeat_n(0.0, context)
            .chain(tokens.iter().map(|t| t.sampling_logprob))
            .collect(),
        temperatures: vec![0.7; ids.len()],
        tokens: ids,
        ..starling_compute::Sample::default()
    };
    let mut trainer =
        crate::Trainer::new(config(), &weights(), starling_compute::TrainerConfig::default(), Device::Cpu).unwrap();
    let report = trainer.step(&[sample]).unwrap();
    assert!(report.mismatch_kl.abs() < 1e-12, "{report:?}");
}

#[test]
fn a_mask_that_is_late_holds_up_its_own_answer_only() {
    let (engine, grammars) = (engine(), grammars());
    let (release, gates) =
        (0..grammars.mask_threads().current_num_threads()).map(|_| mpsc::channel::<()>()).collect::<(Vec<_>, Vec<_>)>();
    for gate in gates {
        grammars.mask_threads().spawn(move || gate.recv().unwrap_or_default());
    }
    let constraint = grammars.constrain(PERSON, &[], &[END]).unwrap();
    let bound = ask(&engine, &[1, 2], sampling(1), Some(constraint));
    for seed in 0..3 {
        let (tokens, _) = wait(&ask(&engine, &[1, 2], SamplingParams { max_tokens: 20, ..sampling(seed) }, None));
        assert!(!tokens.is_empty());
    }
    assert!(bound.try_recv().is_err(), "its second token needs a mask");
    drop(release);
    assert_eq!(wait(&bound).1, FinishReason::Stop);
}
