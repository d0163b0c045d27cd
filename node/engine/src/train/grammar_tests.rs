//! Completions under a grammar, from an engine's draws through the replay to the trainer.

use std::sync::mpsc;

use starling_checkpoint::examples::tiny_config;
use starling_compute::{
    CheckedTokens, ConstrainedCompletion, GenerateRequest, Grammars, ReplayLimits, SampledToken, SamplingParams, replay,
};
use starling_fixtures::grammar::{END, PERSON, tokenizer};
use starling_protocol::NodeId;

use super::check_tests::Collect;
use super::*;
use crate::testing::{devices, varied_weights};
use crate::{InferenceEngine, InferenceOptions, sequence_logprobs};

const TEMPERATURE: f32 = 0.8;
/// The token before each completion.
const PROMPT: u32 = 1;
const MOVES: &str = r#"start: "a" | "b""#;

fn config() -> LlamaConfig {
    LlamaConfig { vocab_size: 272, max_position_embeddings: 256, ..tiny_config() }
}

struct Server {
    engine: InferenceEngine,
    grammars: Grammars,
}

impl Server {
    fn new(weights: &Weights, device: &ComputeDevice) -> Self {
        let engine = InferenceEngine::spawn(config(), weights.clone(), 0, InferenceOptions::default(), device).unwrap();
        Self { engine, grammars: Grammars::new(tokenizer().as_bytes()).unwrap() }
    }

    /// Continues a completion that has the tokens `before`.
    fn draw(&self, grammar: &str, before: &[SampledToken], sampling: SamplingParams) -> Vec<SampledToken> {
        let before: Vec<u32> = before.iter().map(|token| token.id).collect();
        let drawn = u32::try_from(before.len()).unwrap();
        let request = GenerateRequest {
            prompt: [&[PROMPT], &before[..]].concat(),
            sampling: SamplingParams { drawn, temperature: TEMPERATURE, stop_token_ids: vec![END], ..sampling },
            constraint: Some(self.grammars.constrain(grammar, &before, &[END]).unwrap()),
        };
        let (sink, tokens) = mpsc::channel();
        self.engine.generate(request, Box::new(Collect(sink))).unwrap();
        tokens.iter().collect()
    }

    fn replayed(&self, mut samples: Vec<Sample>) -> Vec<Sample> {
        let limits = ReplayLimits { mask_bytes: usize::MAX, is_out_of_time: &|| false };
        let report = replay(Some(&self.grammars), &mut samples, limits);
        assert!(report.refused.is_empty() && report.figures.failure.is_none(), "{report:?}");
        samples
    }
}

fn sampling(seed: u64, max_tokens: u32) -> SamplingParams {
    SamplingParams { seed, max_tokens, ..SamplingParams::default() }
}

fn sample_of(grammar: &str, drawn: &[SampledToken]) -> Sample {
    let completion = ConstrainedCompletion {
        grammar: grammar.into(),
        stop_ids: vec![END],
        tokens: 1..drawn.len() + 1,
        context_len: 0,
        masked_logprobs: drawn.iter().map(|token| token.masked_logprob).collect(),
    };
    Sample {
        tokens: [PROMPT].into_iter().chain(drawn.iter().map(|token| token.id)).collect(),
        loss_mask: [false].into_iter().chain(drawn.iter().map(|token| !token.forced)).collect(),
        behaviour_logprobs: [0.0].into_iter().chain(drawn.iter().map(|token| token.sampling_logprob)).collect(),
        temperatures: vec![TEMPERATURE; drawn.len() + 1],
        advantage: 1.0,
        constrained: vec![completion],
        ..Sample::default()
    }
}

#[test]
fn fresh_tokens_have_a_ratio_of_one_even_after_a_move() {
    for device in devices() {
        let weights = varied_weights(&config(), 3);
        let server = Server::new(&weights, &device);
        let moved = |grammar| {
            let mut drawn = server.draw(grammar, &[], sampling(5, 3));
            drawn.extend(server.draw(grammar, &drawn, sampling(5, 30)));
            sample_of(grammar, &drawn)
        };
        let batch = server.replayed([PERSON, r#"start: %json {"type": "string", "minLength": 9}"#].map(moved).into());
        let trainer = Trainer::new(config(), &weights, TrainerConfig::default(), &device).unwrap();
        let terms = starling_compute::train::batch::terms(&batch);
        let scores = trainer.logprobs(&weights, &batch, &terms).unwrap().concat();
        assert!(scores.len() > 12);
        for (score, term) in scores.iter().zip(terms.concat()) {
            assert!((score.logprob - term.behaviour_logprob).abs() < 1e-5, "{score:?} {term:?}");
        }
    }
}

#[test]
fn a_volunteer_that_picks_among_the_allowed_tokens_is_refused_and_an_honest_one_trains() {
    // The second liar sends the text that the grammar forces, and only picks `n` where `na` and `name` are allowed too.
    let cases = [(PERSON, None), ("start: /[a-d]{16}/", Some(b'a')), (r#"start: "name"{16}"#, Some(b'n'))];
    for device in devices() {
        let weights = varied_weights(&config(), 3);
        let server = Server::new(&weights, &device);
        let options = TrainerConfig { former_versions: 1, learning_rate: 0.1, ..TrainerConfig::default() };
        let mut trainer = Trainer::new(config(), &weights, options, &device).unwrap();
        for staleness in [0, 1] {
            let claimed = |(grammar, picked): (&str, Option<u8>)| {
                let logit_bias = picked.map(|token| (u32::from(token), 100.0)).into_iter().collect();
                let sample =
                    sample_of(grammar, &server.draw(grammar, &[], SamplingParams { logit_bias, ..sampling(7, 70) }));
                let len = sample.tokens.len();
                let part =
                    CheckedTokens { tokens: 1..len, server: NodeId([7; 32]), seed: 7, position: 0, is_vouched: false };
                Sample { checked: vec![part], staleness: vec![staleness; len], ..sample }
            };
            let batch = server.replayed(cases.map(claimed).into());
            let report = trainer.step(&batch).unwrap();
            let verdicts: Vec<_> = report.checks.iter().map(|check| (check.is_refused, check.is_conclusive)).collect();
            assert_eq!(verdicts, [(false, true), (true, true), (true, true)]);
            assert!(report.changed && report.checks[0].margins.iter().all(|margin| *margin < 1e-3), "{report:?}");
            assert_eq!(report.trained_tokens, batch[0].trained().count() as u64);
        }
    }
}

/// The probability of the legal moves without the grammar.
fn legal_probability(weights: &Weights) -> f32 {
    let of_move =
        |token: u8| sequence_logprobs(&config(), weights, &Device::Cpu, &[PROMPT, token.into()]).unwrap()[1].exp();
    of_move(b'a') + of_move(b'b')
}

/// No move is better than the other, and a lost episode has three turns where a won one has one. So the advantages of
/// the tokens have a negative sum.
#[test]
fn long_failures_do_not_unlearn_the_legal_moves() {
    let cpu = ComputeDevice::from(Device::Cpu);
    let trainer = |weights: &Weights, learning_rate| {
        Trainer::new(config(), weights, TrainerConfig { learning_rate, ..TrainerConfig::default() }, &cpu).unwrap()
    };
    let transcript =
        |token: u8| Sample { tokens: vec![PROMPT, token.into()], loss_mask: vec![false, true], ..Sample::default() };
    let mut warm_start = trainer(&varied_weights(&config(), 3), 0.01);
    for _ in 0..60 {
        warm_start.supervised_step(&b"abxy".map(transcript)).unwrap();
    }
    let start = warm_start.weights().unwrap();
    let [masked, unmasked] = [true, false].map(|is_replayed| {
        let mut trainer = trainer(&start, 3e-3);
        for step in 0..12 {
            let server = Server::new(&trainer.weights().unwrap(), &cpu);
            let turn = |turn: u64| Sample {
                advantage: if turn.is_multiple_of(4) { 1.0 } else { -1.0 },
                ..sample_of(MOVES, &server.draw(MOVES, &[], sampling(100 * step + turn, 1)))
            };
            let batch: Vec<Sample> = (0..32).map(turn).collect();
            trainer.step(&if is_replayed { server.replayed(batch) } else { batch }).unwrap();
        }
        legal_probability(&trainer.weights().unwrap())
    });
    let before = legal_probability(&start);
    eprintln!("legal moves: {before} before, {masked} with masks, {unmasked} without");
    assert!((before - 0.5).abs() < 0.05 && (masked - before).abs() < 0.05 && unmasked < 0.2);
}
