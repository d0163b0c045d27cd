//! Scores have the bits of the scorer that trainers and verifiers use.

use std::sync::mpsc;
use std::time::Duration;

use candle_core::Device;
use starling_checkpoint::examples::{tiny_config, tiny_configs};
use starling_compute::{FinishReason, SampledToken, SamplingParams, TokenScores};

use super::*;
use crate::score::sequence_logprobs;
use crate::testing::varied_weights;

type Scored = mpsc::Receiver<(&'static str, Result<TokenScores, EngineError>)>;
type Done = mpsc::Sender<(&'static str, Result<TokenScores, EngineError>)>;

struct Waiting(&'static str, Done);

impl ScoreSink for Waiting {
    fn is_waiting(&self) -> bool {
        true
    }
    fn finish(self: Box<Self>, r: Result<TokenScores, EngineError>) {
        let _ = self.1.send((self.0, r));
    }
}

/// Records the order in which answers end.
struct Answered(&'static str, Done);

impl TokenSink for Answered {
    fn token(&mut self, t: SampledToken) -> bool {
        t.logprob.is_finite()
    }
    fn finish(self: Box<Self>, r: Result<FinishReason, EngineError>) {
        r.unwrap();
        let _ = self.1.send((self.0, Ok(TokenScores::default())));
    }
}

fn engine(cfg: &LlamaConfig, opts: InferenceOptions) -> InferenceEngine {
    InferenceEngine::spawn(cfg.clone(), varied_weights(cfg, 3), 1, opts, Device::Cpu).unwrap()
}

fn start(e: &InferenceEngine, tokens: &[u32], top: u8) -> Scored {
    let (done, rx) = mpsc::channel();
    e.score(ScoreRequest { tokens: tokens.to_vec(), top }, Box::new(Waiting("score", done))).unwrap();
    rx
}

fn wait(rx: &Scored) -> TokenScores {
    rx.recv_timeout(Duration::from_secs(60)).unwrap().1.unwrap()
}

fn answer(e: &InferenceEngine, prompt: &[u32], max_tokens: u32, name: &'static str, done: &Done) {
    let sampling = SamplingParams { max_tokens, ..SamplingParams::default() };
    let request = GenerateRequest { prompt: prompt.to_vec(), sampling, constraint: None };
    e.generate(request, Box::new(Answered(name, done.clone()))).unwrap();
}

fn tokens(len: u32, salt: u32) -> Vec<u32> {
    (0..len).map(|i| if i < 50 { i * 5 % 64 } else { (i * 7 + salt) % 64 }).collect()
}

fn bits(logprobs: &[f32]) -> Vec<u32> {
    logprobs.iter().map(|l| l.to_bits()).collect()
}

#[test]
fn scores_are_the_trainers_bits_in_pieces_in_a_crowd_and_from_memory() {
    for cfg in tiny_configs() {
        let weights = varied_weights(&cfg, 3);
        for opts in [
            InferenceOptions::default(),
            InferenceOptions { max_batch: 5, max_batch_tokens: 9, threads: 3, ..InferenceOptions::default() },
            InferenceOptions { max_batch: 1, threads: 1, cache_bytes: 0, ..InferenceOptions::default() },
        ] {
            let e = engine(&cfg, opts);
            let (done, answered) = mpsc::channel();
            answer(&e, &tokens(20, 0), 40, "answer", &done);
            // Lengths from one token to the model's longest; most sequences begin alike.
            let all: Vec<_> = [1, 2, 16, 17, 64, 65, 70, 100, 128, 128].into_iter().zip(0..).collect();
            let running: Vec<_> = all.iter().map(|&(len, salt)| start(&e, &tokens(len, salt), 3)).collect();
            for (&(len, salt), rx) in all.iter().zip(&running) {
                let ids = tokens(len, salt);
                let scores = wait(rx);
                let want = sequence_logprobs(&cfg, &weights, &Device::Cpu, &ids).unwrap();
                assert_eq!(bits(&scores.logprobs), bits(&want), "{:?}, {len} tokens", cfg.architecture);
                assert_eq!((scores.top.len(), scores.next.len(), scores.policy_version), (3 * ids.len(), 3, 1));
                // The second time, and with fewer alternatives, whole blocks come from memory.
                let again = wait(&start(&e, &ids, 1));
                assert_eq!(bits(&again.logprobs), bits(&want));
                assert_eq!(again.top, scores.top.iter().copied().step_by(3).collect::<Vec<_>>());
                assert_eq!(again.next, scores.next[..1]);
            }
            assert_eq!(answered.recv_timeout(Duration::from_secs(60)).unwrap().0, "answer");
        }
    }
}

#[test]
fn the_likeliest_tokens_are_those_that_a_greedy_answer_takes() {
    let cfg = tiny_config();
    let e = engine(&cfg, InferenceOptions::default());
    let prompt = tokens(37, 0);
    struct Tokens(mpsc::Sender<SampledToken>);
    impl TokenSink for Tokens {
        fn token(&mut self, t: SampledToken) -> bool {
            self.0.send(t).is_ok()
        }
        fn finish(self: Box<Self>, r: Result<FinishReason, EngineError>) {
            r.unwrap();
        }
    }
    let (done, sampled) = mpsc::channel();
    let sampling = SamplingParams { temperature: 0.0, max_tokens: 20, top_logprobs: 4, ..SamplingParams::default() };
    let request = GenerateRequest { prompt: prompt.clone(), sampling, constraint: None };
    e.generate(request, Box::new(Tokens(done))).unwrap();
    let sampled: Vec<SampledToken> = sampled.iter().collect();
    let all: Vec<u32> = prompt.iter().copied().chain(sampled.iter().map(|t| t.id)).collect();
    let scores = wait(&start(&e, &all, 4));
    for (token, at) in sampled.iter().zip(prompt.len()..) {
        let top = &scores.top[at * 4..(at + 1) * 4];
        // Both are equal to the last bit: programs compare them to learn whether a token was the likeliest.
        assert_eq!((top[0].0, top[0].1.to_bits()), (token.id, scores.logprobs[at].to_bits()));
        assert_eq!(top.iter().map(|t| t.0).collect::<Vec<_>>(), token.top.iter().map(|t| t.0).collect::<Vec<_>>());
    }
    assert_eq!(wait(&start(&e, &prompt, 1)).next, [(sampled[0].id, sampled[0].logprob)]);
}

#[test]
fn what_begins_alike_is_computed_once() {
    let e = engine(&tiny_config(), InferenceOptions::default());
    let running: Vec<_> = (0..4).map(|salt| start(&e, &tokens(60, salt), 1)).collect();
    running.iter().for_each(|rx| drop(wait(rx)));
    // 50 tokens are common, 48 of them in whole blocks.
    assert_eq!(e.stats().prompt_tokens, 60 + 3 * 12);
}

#[test]
fn answers_go_on_beside_long_scores_and_scores_beside_many_answers() {
    let small = InferenceOptions { max_batch: 2, max_batch_tokens: 16, threads: 1, ..InferenceOptions::default() };
    let e = engine(&tiny_config(), small);
    let (done, order) = mpsc::channel();
    let score = |tokens: Vec<u32>, name| {
        e.score(ScoreRequest { tokens, top: 1 }, Box::new(Waiting(name, done.clone()))).unwrap();
    };
    // Two tokens a pass beside an answer: 64 passes for 128 tokens.
    answer(&e, &tokens(3, 0), 40, "short answer", &done);
    score(tokens(128, 0), "long score");
    let next = || order.recv_timeout(Duration::from_secs(60)).unwrap().0;
    assert_eq!([next(), next()], ["short answer", "long score"]);
    // However many answers arrive before a score, it is not the last to end.
    (0..20).for_each(|_| answer(&e, &tokens(3, 0), 60, "answer", &done));
    score(tokens(20, 1), "score");
    let place = (0..21).map(|_| next()).position(|name| name == "score").unwrap();
    assert!(place < 10, "{place}");
}

#[test]
fn scores_are_of_one_version_of_the_weights() {
    let cfg = tiny_config();
    let e = engine(&cfg, InferenceOptions { max_batch_tokens: 1, max_batch: 1, ..InferenceOptions::default() });
    let running: Vec<_> = (0..3).map(|salt| start(&e, &tokens(120, salt), 1)).collect();
    let other = varied_weights(&cfg, 8);
    e.swap_weights(other.clone(), 2).unwrap();
    for (rx, salt) in running.iter().zip(0..) {
        let scores = wait(rx);
        let weights = if scores.policy_version == 2 { &other } else { &varied_weights(&cfg, 3) };
        let want = sequence_logprobs(&cfg, weights, &Device::Cpu, &tokens(120, salt)).unwrap();
        assert_eq!(bits(&scores.logprobs), bits(&want), "version {}", scores.policy_version);
    }
    assert_eq!(wait(&start(&e, &tokens(120, 0), 1)).policy_version, 2);
}

#[test]
fn a_caller_that_is_gone_costs_no_pass_and_wrong_tokens_are_refused() {
    struct Gone;
    impl ScoreSink for Gone {
        fn is_waiting(&self) -> bool {
            false
        }
        fn finish(self: Box<Self>, _: Result<TokenScores, EngineError>) {
            panic!("nobody waits");
        }
    }
    let e = engine(&tiny_config(), InferenceOptions::default());
    let ask = |tokens: Vec<u32>| e.score(ScoreRequest { tokens, top: 1 }, Box::new(Gone));
    ask(tokens(100, 0)).unwrap();
    wait(&start(&e, &[1, 2, 3], 0));
    assert_eq!(e.stats().prompt_tokens, 3);
    assert!(matches!(ask(vec![]), Err(EngineError::EmptyPrompt)));
    assert!(matches!(ask(vec![1, 64]), Err(EngineError::TokenOutOfRange { index: 1, got: 64, .. })));
    assert!(matches!(ask(vec![1; 129]), Err(EngineError::TooLong { got: 129, limit: 128, .. })));
}
