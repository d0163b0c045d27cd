use std::cell::Cell;
use std::time::Instant;

use starling_fixtures::grammar::{END, tokenizer};
use starling_protocol::NodeId;

use super::*;
use crate::CheckedTokens;

/// Its first token is `name`, `na` or `n`, though the text is forced.
const GRAMMAR: &str = r#"start: "name=" ("a" | "b")"#;
const NAME: u32 = 260;
const COMPLETION: [u32; 4] = [NAME, b'=' as u32, b'a' as u32, END];
const UNLIMITED: ReplayLimits<'_> = ReplayLimits { mask_bytes: usize::MAX, is_out_of_time: &|| false };

fn grammars() -> Grammars {
    Grammars::new(tokenizer().as_bytes()).unwrap()
}

/// A completion behind a prompt of one token. Only its third token is not marked as forced.
fn sample_of(grammar: &str, completion: &[u32]) -> Sample {
    let len = completion.len() + 1;
    let constrained = ConstrainedCompletion {
        grammar: grammar.into(),
        stop_ids: vec![completion[completion.len() - 1]],
        tokens: 1..len,
        context_len: 0,
        masked_logprobs: vec![Some(-0.5); completion.len()],
    };
    Sample {
        tokens: [&[0], completion].concat(),
        loss_mask: (0..len).map(|at| at == 3).collect(),
        behaviour_logprobs: vec![-4.0; len],
        constrained: vec![constrained],
        ..Sample::default()
    }
}

/// One volunteer sampled the first two tokens, and another the rest.
fn of_volunteers(sample: Sample) -> Sample {
    let part = |tokens, server, position| CheckedTokens { tokens, server, seed: 0, position, is_vouched: false };
    Sample { checked: vec![part(1..3, NodeId([1; 32]), 0), part(3..5, NodeId([2; 32]), 2)], ..sample }
}

fn allowed(sample: &Sample, at: usize) -> Vec<u32> {
    (0..300).filter(|token| sample.mask(at).unwrap().allows(*token)).collect()
}

#[test]
fn every_token_with_a_choice_trains_under_a_mask_that_the_batch_has_once() {
    let mut samples = vec![sample_of(GRAMMAR, &COMPLETION), of_volunteers(sample_of(GRAMMAR, &COMPLETION))];
    let report = replay(Some(&grammars()), &mut samples, UNLIMITED);
    assert_eq!(report.figures, StepGrammar { masked_tokens: 4, distinct_masks: 2, ..StepGrammar::default() });
    assert_eq!(report.refused, []);
    for sample in &samples {
        assert_eq!(sample.loss_mask, [false, true, false, true, false]);
        assert_eq!([allowed(sample, 1), allowed(sample, 3)], [vec![110, NAME, 261], vec![97, 98]]);
    }
    assert_eq!(samples[0].behaviour_logprobs[1..], [-0.5; 4]);
    assert_eq!(samples[1].behaviour_logprobs[1..], [0.0; 4], "a volunteer's claims are not used");
    assert!(std::ptr::eq(samples[0].mask(3).unwrap().words(), samples[1].mask(3).unwrap().words()));
}

#[test]
fn a_volunteer_that_ignores_the_grammar_or_marks_a_free_token_as_forced_is_refused() {
    let honest = of_volunteers(sample_of(GRAMMAR, &COMPLETION));
    let mut ignoring = honest.clone();
    ignoring.tokens[3] = u32::from(b'c');
    let mut marking = honest.clone();
    marking.loss_mask[3] = false;
    for lie in [ignoring, marking] {
        let mut samples = vec![lie, honest.clone()];
        let report = replay(Some(&grammars()), &mut samples, UNLIMITED);
        assert_eq!((samples.len(), report.figures.masked_tokens, report.figures.failed_replays), (1, 2, 0));
        let [innocent, liar] = &report.refused[..] else { panic!("{report:?}") };
        assert!(innocent.is_refused && !innocent.is_conclusive && liar.is_refused && liar.is_conclusive);
        assert_eq!((liar.server, &liar.margins[..]), (NodeId([2; 32]), &[f32::INFINITY, 0.0][..]));
    }
}

#[test]
fn without_a_replay_no_token_of_the_completion_trains() {
    let grammars = grammars();
    let asked = Cell::new(0);
    let is_out_of_time = &|| asked.replace(asked.get() + 1) > 2;
    let cases = [
        (ReplayFailure::Tokenizer, None, GRAMMAR, UNLIMITED),
        (ReplayFailure::Grammar, Some(&grammars), "start: missing", UNLIMITED),
        (ReplayFailure::Time, Some(&grammars), GRAMMAR, ReplayLimits { is_out_of_time, ..UNLIMITED }),
        (ReplayFailure::Memory, Some(&grammars), GRAMMAR, ReplayLimits { mask_bytes: 50, ..UNLIMITED }),
    ];
    for (failure, grammars, grammar, limits) in cases {
        let invited = sample_of(grammar, &COMPLETION);
        let mut samples = vec![invited.clone(), of_volunteers(invited)];
        let ReplayReport { figures, refused } = replay(grammars, &mut samples, limits);
        assert_eq!((samples, refused, figures.unmasked_tokens), (vec![], vec![], 0));
        let expected = format!("the grammar of 2 completions was not replayed ({failure}), so 8 tokens did not train");
        assert_eq!(figures.warning(), Some(expected));
    }
}

#[test]
fn a_volunteer_is_not_blamed_for_the_tokens_before_its_own() {
    let mut samples = vec![of_volunteers(sample_of(GRAMMAR, &COMPLETION))];
    samples[0].checked.remove(0);
    samples[0].tokens[2] = u32::from(b'?');
    let report = replay(Some(&grammars()), &mut samples, UNLIMITED);
    assert_eq!((report.figures.failure, report.refused, samples), (Some(ReplayFailure::Mismatch), vec![], vec![]));
}

#[test]
#[ignore = "a measurement: STARLING_TEST_TOKENIZER names the tokenizer.json of SmolLM2"]
fn time_to_replay_256_000_tokens() {
    const STOP: u32 = 2;
    let tokenizer = std::fs::read(std::env::var("STARLING_TEST_TOKENIZER").unwrap()).unwrap();
    let prose = std::fs::read_to_string(starling_fixtures::repository().join("ARCHITECTURE.md")).unwrap();
    let words: Vec<&str> = prose.split_whitespace().filter(|word| word.chars().all(char::is_alphabetic)).collect();
    let passages: Vec<String> = words.chunks(200).map(|words| words.join(" ")).collect();
    let moves = ["left", "right", "forward"].map(String::from).to_vec();
    for (schema, values) in [(r#"{"enum": ["left", "right", "forward"]}"#, moves), (r#"{"type": "string"}"#, passages)]
    {
        let grammar = format!(
            r#"start: %json {{"type": "object", "properties": {{"move": {schema}}}, "required": ["move"],
            "additionalProperties": false, "x-guidance": {{"whitespace_flexible": false, "key_separator": ": ?"}}}}"#
        );
        let grammars = Grammars::new(&tokenizer).unwrap();
        let trie = grammars.factory.tok_env().tok_trie();
        let mut samples = Vec::new();
        let mut tokens = 0;
        while tokens < 256_000 {
            let value = &values[samples.len() % values.len()];
            let mut completion = trie.greedy_tokenize(format!(r#"{{"move": "{value}"}}"#).as_bytes());
            completion.push(STOP);
            tokens += completion.len();
            samples.push(sample_of(&grammar, &completion));
        }
        let since = Instant::now();
        let figures = replay(Some(&grammars), &mut samples, UNLIMITED).figures;
        eprintln!("{schema}: {tokens} tokens in {:.1?}, {} distinct masks", since.elapsed(), figures.distinct_masks);
        assert_eq!(figures.failure, None);
    }
}
