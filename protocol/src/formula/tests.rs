use super::*;
use crate::advantage::{AdvantageRule, batch_advantages};
use crate::algorithm::{AlgorithmSpec, Objective};
use crate::codec;

fn loss<const N: usize>(lines: [(&str, &str); N]) -> LossFormula {
    Lines::from(lines).into()
}

fn advantage(text: &str) -> AdvantageFormula {
    Lines::from([("advantage", text)]).into()
}

fn token(logp: f32, advantage: f32) -> TokenInputs {
    TokenInputs { logp, entropy: 1.0, old_logp: logp, sampler_logp: logp, advantage, weight: 1.0, ..Default::default() }
}

fn refusal<const N: usize>(lines: [(&str, &str); N]) -> String {
    loss(lines).validate().unwrap_err().to_string()
}

/// A seeded source of choices.
struct Choices(blake3::OutputReader);

impl Choices {
    fn new(seed: u64) -> Self {
        Self(blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof())
    }

    fn below(&mut self, bound: usize) -> usize {
        let mut byte = [0];
        self.0.fill(&mut byte);
        usize::from(byte[0]) % bound
    }

    fn one_of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }

    /// A multiple of 1/64 from 0 to 2, to which a step of 1/1024 can be added exactly.
    fn number(&mut self) -> f32 {
        f32::from(u8::try_from(self.below(128)).unwrap()) / 64.0
    }

    /// An expression that is finite for all inputs.
    fn expression(&mut self, depth: usize) -> String {
        if depth == 0 {
            return self.one_of(&["logp", "logp", "entropy", "old_logp", "advantage", "0.37"]).to_owned();
        }
        let form = self.one_of(&[
            "(A + B)",
            "(A - B)",
            "(A * B)",
            "(A / (1 + B ** 2))",
            "(-A)",
            "exp(tanh(A))",
            "log(1 + abs(A))",
            "sqrt(1 + A ** 2)",
            "((1 + sigmoid(A)) ** tanh(B))",
            "min(A, B)",
            "max(A, B)",
            "clip(A, -sigmoid(B), sigmoid(C))",
            "where(A > B or not C < 0.51, B, C)",
            "mean(A)",
            "sum(A)",
            "std(A)",
            "min(A)",
            "max(A)",
        ]);
        ["A", "B", "C"].iter().fold(form.to_owned(), |text, slot| text.replace(slot, &self.expression(depth - 1)))
    }
}

#[test]
fn random_formulas_have_the_derivatives_of_finite_differences() {
    const STEP: f32 = 1.0 / 1024.0;
    let (mut compared, mut kinks) = (0, 0);
    for seed in 0..400 {
        let mut choices = Choices::new(seed);
        let text = choices.expression(3);
        let formula = loss([("loss", &text)]);
        let mut random_token = || TokenInputs {
            entropy: choices.number(),
            old_logp: -choices.number(),
            weight: choices.number(),
            ..token(-choices.number(), choices.number() - 1.0)
        };
        let tokens = [(); 4].map(|()| random_token());
        let total = |tokens: &[TokenInputs]| {
            let read = |token: &TokenInputs, input: &Input| Ok(f64::from(token.read(input)));
            let values = evaluate::Evaluation::of(formula.0.program().unwrap(), tokens, read).unwrap();
            tokens.iter().enumerate().map(|(row, token)| values.result(row) * f64::from(token.weight)).sum::<f64>()
        };
        let (losses, _) = formula.differentiate(&tokens).unwrap();
        for (row, own) in losses.iter().enumerate() {
            for (by_logp, derivative) in [(true, own.by_logp), (false, own.by_entropy)] {
                let slope = |step: f32| {
                    let mut moved = tokens;
                    *(if by_logp { &mut moved[row].logp } else { &mut moved[row].entropy }) += step;
                    (total(&moved) - total(&tokens)) / f64::from(step)
                };
                let (left, right) = (slope(-STEP), slope(STEP));
                if (left - right).abs() > 0.05 * left.abs().max(0.1) {
                    kinks += 1;
                    continue;
                }
                let expected = (left + right) / 2.0;
                let error = (f64::from(derivative) - expected).abs();
                assert!(error < 3e-3 * expected.abs().max(1.0), "seed {seed}: {text}: {derivative}, not {expected}");
                compared += usize::from(expected != 0.0);
            }
        }
    }
    assert!(compared > 1000 && kinks < 150, "{compared} compared, {kinks} at kinks");
}

#[test]
fn operators_bind_as_in_python() {
    for (text, expected) in [
        ("1 + 2 * 3 - 4 / 8", 6.5),
        ("8 / 4 / 2 - 1 - 1", -1.0),
        ("-2 ** 2", -4.0),
        ("2 ** 3 ** 2", 512.0),
        ("2 ** -1 * 4", 2.0),
        ("1 + 1 == 2 and not 3 < 2", 1.0),
        ("1 or 0 and 0", 1.0),
        ("1e-1 + .4 + 2.E+1", 20.5),
        ("clip(5, -inf, 2) + exp(30) / exp(20)", 3.0),
    ] {
        let (values, _) = advantage(text).advantages(&[0.0.into()]).unwrap();
        assert!((values[0] - expected).abs() < 1e-12, "{text}: {values:?}");
    }
}

#[test]
fn group_rules_as_formulas_give_the_built_in_advantages() {
    for (rule, text) in [
        (AdvantageRule::Grpo, "(reward - mean(reward)) / (std(reward) + 1e-4)"),
        (AdvantageRule::MeanOnly, "reward - mean(reward)"),
        (AdvantageRule::LeaveOneOut, "reward - (sum(reward) - reward) / (sum(1) - 1)"),
    ] {
        let mut choices = Choices::new(1);
        let mut groups: Vec<Vec<f32>> = (2..50).map(|size| (0..size).map(|_| choices.number()).collect()).collect();
        groups.push(vec![0.1; 7]);
        let expected = batch_advantages(&rule, &groups).unwrap().0;
        let got = batch_advantages(&AdvantageRule::Formula(advantage(text)), &groups).unwrap().0;
        for (got, expected) in got.iter().zip(&expected) {
            assert_eq!(got.is_some(), expected.is_some(), "{text}");
            let pairs = got.iter().flatten().zip(expected.iter().flatten());
            assert!(pairs.into_iter().all(|(a, b)| (a - b).abs() <= 1e-6), "{text}: {got:?}, not {expected:?}");
        }
    }
}

#[test]
fn rounding_gives_equal_episodes_no_advantage() {
    let formula = Lines::from([("score", "reward - 0.013 * length"), ("advantage", "score - mean(score)")]);
    let formula = AdvantageFormula::from(formula);
    for size in 2..40 {
        let group = vec![EpisodeInputs { length: 77, ..0.1.into() }; size];
        assert_eq!(formula.advantages(&group).unwrap().0, vec![0.0; size]);
    }
}

#[test]
fn the_old_policy_has_no_gradient_although_it_equals_the_current_one() {
    let formula = loss([("loss", "-advantage * exp(logp - old_logp) * exp(logp - sampler_logp)")]);
    let (losses, _) = formula.differentiate(&[token(-1.0, 0.5)]).unwrap();
    assert_eq!(losses, [TokenLoss { value: -0.5, by_logp: -1.0, by_entropy: 0.0 }]);
}

#[test]
fn a_branch_that_is_not_taken_may_be_nan() {
    let formula = loss([("loss", "where(advantage > 0, log(advantage) * logp, 2 * logp)")]);
    let (losses, _) = formula.differentiate(&[token(-1.0, -1.0), token(-1.0, 0.0)]).unwrap();
    assert_eq!(losses, [TokenLoss { value: -2.0, by_logp: 2.0, by_entropy: 0.0 }; 2]);
}

#[test]
fn a_value_that_is_not_finite_names_its_line_and_its_inputs() {
    let fault = |weight: &str| {
        let formula = loss([("weight", weight), ("loss", "-clip(weight, -inf, 1e30) * logp")]);
        formula.differentiate(&[token(-1.0, 0.5), token(-2.0, -0.75)]).unwrap_err().to_string()
    };
    let expected = "line `weight` of the loss formula computes log(-0.75), which is NaN, for a token with \
                    advantage = -0.75, logp = -2";
    for hidden in
        ["log(advantage)", "mean(log(advantage))", "where(log(advantage) > 0, 1, 2)", "min(log(advantage), 1)"]
    {
        assert_eq!(fault(hidden), expected);
    }
    assert!(fault("-1 / (logp - old_logp)").contains("computes -1 / 0, which is -inf"));
    assert!(
        fault("sqrt(logp - old_logp)").contains("`weight` of the loss formula has no finite derivative at sqrt(0)")
    );
    assert!(fault("1e20").contains("line `loss` of the loss formula has the value 1e20, beyond 1e15"));
}

#[test]
fn a_missing_metric_is_a_fault_unless_it_has_a_default() {
    let reported = BTreeMap::from([("tool/calls".to_owned(), 3.0)]);
    let group = [EpisodeInputs { metrics: Some(&reported), ..0.0.into() }, 0.0.into()];
    let missing = FormulaFault::MissingMetric { name: "tool/calls".into() };
    assert_eq!(advantage("metric('tool/calls')").advantages(&group), Err(missing));
    assert_eq!(advantage("metric(\"tool/calls\", -1)").advantages(&group).unwrap().0, [3.0, -1.0]);
}

#[test]
fn named_lines_are_metrics_whose_parts_add_up() {
    let formula = loss([("mean", "2 * logp"), ("_hidden", "mean"), ("tau", "3"), ("loss", "tau * _hidden")]);
    let mut sums = formula.differentiate(&[token(-1.0, 1.0)]).unwrap().1;
    sums.add(&formula.differentiate(&[token(-2.0, 1.0), token(-3.0, 1.0)]).unwrap().1);
    assert_eq!(sums.means(), [("mean".to_owned(), -4.0)].into());
    assert_eq!(formula.printed(), ["mean = 2 * logp", "_hidden = mean", "tau = 3", "loss = tau * _hidden"]);
}

#[test]
fn mistakes_are_refused_with_their_line_and_what_to_write() {
    assert_eq!(
        refusal([("ratio", "exp(lgop - old_logp)"), ("loss", "ratio")]),
        "job: field `algorithm.objective.formula.ratio`: expected the name of a line, or one of logp, entropy, old_logp, \
         sampler_logp, ref_logp, advantage and staleness, got `lgop` at column 5"
    );
    assert!(refusal([("a", "b"), ("b", "c + 1"), ("c", "b"), ("loss", "a")]).ends_with("the cycle b -> c -> b"));
    assert!(refusal([("los", "logp")]).ends_with("named `loss`, which is the result, got the lines [\"los\"]"));
    assert!(refusal([("logp", "1"), ("loss", "logp")]).ends_with("a line named `logp`"));
    assert!(refusal([("a b", "1"), ("loss", "logp")]).ends_with("got \"a b\""));
    let sum_of_many = (0..200).map(|number| format!("{number} * logp")).collect::<Vec<_>>().join(" + ");
    for (text, expected) in [
        ("loss * logp", "the cycle loss -> loss"),
        ("logp if advantage > 0 else 0", "got `if` at column 6; write where("),
        ("logp - batch_mean(logp)", "cannot look at the whole batch"),
        ("quantile(entropy, 0.8)", "cannot look at the whole batch"),
        ("chosen_logp - rejected_logp", "as DPO does"),
        ("logits", "only the sampled token's probability"),
        ("logp ^ 2", "x ** y"),
        ("0 < logp < 1", "`and` between two comparisons"),
        ("clip(logp, 1)", "expected clip(x, low, high), where a bound may be -inf or inf, got 2 arguments for `clip`"),
        ("metric('a') * logp", "one of the functions"),
        ("(logp", "expected an operator or `)`, got the end of the line"),
        ("", "expected a number, a name or `(`, got the end of the line"),
        ("logp \u{1b}", "`\\u{1b}` at column 6"),
        ("advantage * detach(logp) * (logp > 0)", "one that has no gradient"),
        (&format!("{}logp{}", "(".repeat(10_000), ")".repeat(10_000)), "at most 16384 bytes"),
        (&"(".repeat(10_000), "at most 64 levels of nesting"),
        (&"-".repeat(10_000), "at most 64 levels of nesting"),
        (&sum_of_many, "at most 256 distinct"),
    ] {
        let refused = refusal([("loss", text)]);
        assert!(refused.contains(expected) && refused.len() < 400, "{refused}");
    }
}

#[test]
fn any_text_is_refused_or_computed() {
    let pieces = [
        "logp", "a", "loss", "(", ")", "(", ")", ",", "-", "**", "<", "and", "not", "1e", "2.", "max(", "where(", "'",
        "é", " ", "metric(", "inf", "sum(",
    ];
    let mut accepted = 0;
    for seed in 0..20_000 {
        let mut choices = Choices::new(seed);
        let mut text = || (0..=choices.below(5)).map(|_| choices.one_of(&pieces)).collect::<String>();
        let lines = [("a", "logp".to_owned() + &text()), ("loss", text() + "a")];
        let formula = LossFormula::from(Lines(lines.map(|(name, text)| (name.to_owned(), text)).into()));
        let is_readable = formula.0.program.is_ok();
        let outcome = formula.differentiate(&[token(-1.0, 1.0), token(0.0, -1.0)]);
        assert_eq!(matches!(outcome, Err(FormulaFault::Unreadable(_))), !is_readable);
        accepted += usize::from(is_readable);
    }
    assert!(accepted > 5, "{accepted}");
}

#[test]
fn a_trial_warns_of_faults_and_of_formulas_that_train_nothing() {
    assert_eq!(loss([("loss", "-advantage * exp(logp - old_logp)")]).warning(), None);
    assert!(loss([("loss", "log(advantage) * logp")]).warning().unwrap().contains("computes log(-1.5), which is NaN"));
    assert!(loss([("loss", "advantage * exp(logp - logp)")]).warning().unwrap().contains("a gradient of 0"));
    assert_eq!(advantage("metric('a') - mean(metric('a'))").warning(), None);
    assert!(advantage("(reward - mean(reward)) / std(reward)").warning().unwrap().contains("computes 0 / 0"));
    assert!(advantage("reward - reward").warning().unwrap().contains("gave 0"));
}

#[test]
fn formulas_survive_the_log_and_take_numbers_in_json() {
    let objective: Objective =
        serde_json::from_str(r#"{"formula": {"tau": 1e-7, "loss": "tau * ref_logp * logp"}}"#).unwrap();
    let spec =
        AlgorithmSpec { objective, advantage: AdvantageRule::Formula(advantage("reward")), ..Default::default() };
    let read: AlgorithmSpec = codec::decode("spec", &codec::encode(&spec), 4096).unwrap();
    read.validate().unwrap();
    assert!(read == spec && read.needs_reference() && read.ignores_sampler());
    assert_eq!(serde_json::to_value(&read).unwrap()["objective"]["formula"]["tau"], "1e-7");
}
