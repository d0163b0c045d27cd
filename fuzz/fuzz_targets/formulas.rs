//! Any text as the lines of a formula: refused, or computed into finite numbers, or a fault that names its line.
#![no_main]

use libfuzzer_sys::fuzz_target;
use starling_protocol::formula::{AdvantageFormula, Lines, LossFormula, TokenInputs};

fuzz_target!(|text: &str| {
    let lines_for = |output: &str| {
        let named = [output, "a", "b", "c"].into_iter().zip(text.split(';'));
        Lines(named.map(|(name, line)| (name.to_owned(), line.to_owned())).collect())
    };
    let loss = LossFormula::from(lines_for("loss"));
    let token = |logp| TokenInputs { logp, advantage: -1.0, weight: 1.0, ..TokenInputs::default() };
    if let Ok((losses, _)) = loss.differentiate(&[token(0.0), token(-2.0)]) {
        assert!(losses.iter().flat_map(|it| [it.value, it.by_logp, it.by_entropy]).all(f32::is_finite));
    }
    let advantage = AdvantageFormula::from(lines_for("advantage"));
    if let Ok((advantages, _)) = advantage.advantages(&[0.0.into(), 1.0.into()]) {
        assert!(advantages.iter().all(|advantage| advantage.is_finite()));
    }
    drop((loss.warning(), loss.printed(), advantage.warning()));
});
