//! The gradients of both trainers under a grammar, against `tests/python/masked_gradient.py`.

use super::families::{output, save};
use super::*;
use serde_json::json;
use starling_compute::{ConstrainedCompletion, Grammars, ReplayLimits, replay};
use starling_protocol::algorithm::{AlgorithmSpec, KlEstimator, Objective, ReferenceKl};

const PROMPT: &[u8] = b"say one thing: ";
const END: u32 = 257;
const CALL: u32 = 262;
const TEMPERATURE: f32 = 1.3;
const ADVANTAGES: [f32; 3] = [1.0, -0.7, 0.4];

const ENUM: &str = r#"start: %json {"enum": ["left", "leap", "right"]}"#;
const STRING: &str = r#"start: %json {"type": "string"}"#;
const TOOL: &str = r#"start: TEXT (<[262]> call)?
TEXT: /(?s:.*)/
call: %json {"type": "object", "properties": {"on": {"type": "boolean"}}, "required": ["on"],
    "additionalProperties": false, "x-guidance": {"whitespace_flexible": false, "key_separator": ": ?"}}"#;

struct Case {
    /// The name of the grammar in the script, which has its own form of it.
    pattern: &'static str,
    grammar: &'static str,
    /// `@` stands for the token that begins a call.
    completions: [&'static str; 3],
    /// Tokens of a server that was lost, and then those of one that signs no masked log-probabilities.
    moved: [usize; 2],
}

const CASES: [Case; 4] = [
    Case { pattern: "enum", grammar: ENUM, completions: [r#""left""#, r#""leap""#, r#""right""#], moved: [0, 0] },
    Case { pattern: "string", grammar: STRING, completions: [r#""a café""#, r#""a \"b\"""#, r#""""#], moved: [0, 0] },
    Case {
        pattern: "tool",
        grammar: TOOL,
        completions: [r#"so@{"on": true}"#, "no", r#"@{"on":false}"#],
        moved: [0, 0],
    },
    Case {
        pattern: "string",
        grammar: STRING,
        completions: [r#""café 1""#, r#""one\n2""#, r#""three""#],
        moved: [3, 2],
    },
];

impl Case {
    fn batch(&self, grammars: &Grammars) -> Vec<Sample> {
        let [lost, unsigned] = self.moved;
        let sample = |(text, advantage): (&str, f32)| {
            let bytes = PROMPT.iter().copied().chain(text.bytes());
            let tokens: Vec<u32> =
                bytes.map(|byte| if byte == b'@' { CALL } else { byte.into() }).chain([END]).collect();
            let len = tokens.len();
            let completion = ConstrainedCompletion {
                grammar: self.grammar.into(),
                stop_ids: vec![END],
                tokens: PROMPT.len()..len,
                context_len: lost,
                masked_logprobs: (0..=text.len()).map(|at| (at >= lost + unsigned).then_some(-1.0)).collect(),
            };
            Sample {
                tokens,
                loss_mask: (0..len).map(|at| at >= PROMPT.len() + lost).collect(),
                behaviour_logprobs: vec![-2.0; len],
                temperatures: vec![TEMPERATURE; len],
                advantage,
                constrained: vec![completion],
                ..Sample::default()
            }
        };
        let mut batch = self.completions.into_iter().zip(ADVANTAGES).map(sample).collect();
        let limits = ReplayLimits { mask_bytes: usize::MAX, is_out_of_time: &|| false };
        assert_eq!(replay(Some(grammars), &mut batch, limits).figures.failure, None);
        batch
    }
}

#[test]
fn gradients_under_a_grammar_are_those_of_masked_logits() {
    let directory = tempfile::tempdir().unwrap();
    let Some(python) = crate::common::python(directory.path()) else { return };
    let (config_json, reference) = llama();
    let mut warm = builtin(&reference, &options(None, WeightDtype::F32));
    warm.supervised_step(&batch(0)).unwrap();
    let mut files = Files::new();
    warm.write_weights(&mut files).unwrap();

    let grammars = Grammars::new(&std::fs::read(repository().join("node/embedded/tokenizer.json")).unwrap()).unwrap();
    let batches = CASES.map(|case| case.batch(&grammars));
    let cases = CASES.iter().zip(&batches).map(|(case, batch)| {
        let samples: Vec<_> = batch.iter().map(|sample| (&sample.tokens, sample.advantage)).collect();
        json!({ "pattern": case.pattern, "moved": case.moved, "prompt_len": PROMPT.len(), "samples": samples })
    });
    let saved = save(directory.path().join("policy"), &config_json, &files);
    let mut script = std::process::Command::new(starling_fixtures::engine_python().unwrap());
    script.arg(repository().join("tests/python/masked_gradient.py"));
    script.args([&saved, &repository().join("node/embedded")]).arg(cases.collect::<serde_json::Value>().to_string());
    output(script);

    let config = TrainerConfig {
        algorithm: AlgorithmSpec {
            objective: Objective::Reinforce,
            kl: ReferenceKl { estimator: KlEstimator::K2, coefficient: 0.2 },
            entropy_bonus: 0.3,
            ..AlgorithmSpec::default()
        },
        // The first moment is then the gradient, and the weights stay as they are.
        betas: (0.0, 0.999),
        learning_rate: 1e-30,
        max_grad_norm: 0.0,
        ..options(None, WeightDtype::F32)
    };
    let weights = named_files(files);
    let mut ours = builtin(&weights, &config);
    let reference = Some(model_dir(&python, &config_json, &reference));
    let start = TorchStart { reference, ..start(&python, &model_dir(&python, &config_json, &weights), &config) };
    let mut torch = TorchTrainer::start(on_ranks(2, start)).unwrap();
    for (index, batch) in batches.iter().enumerate() {
        let expected = values(&std::fs::read(saved.join(format!("gradient-{index}"))).unwrap(), "");
        assert!(ours.step(batch).unwrap().tokens_shared > 0);
        torch.step(batch).unwrap();
        let states = [ours.optimizer_state().unwrap(), state_of(&mut torch)];
        let errors = states.map(|state| relative_error(&values(&state, "m."), &expected, &[]));
        eprintln!("case {index}: errors of the built-in trainer and of PyTorch: {errors:?}");
        assert!(errors.iter().all(|error| *error < 1e-4));
    }
}
