//! Names that were probably mistyped.

use starling_protocol::ModelName;

/// Letters of a name for which one typing mistake is allowed, two from twice the length on. In shorter names each
/// letter counts.
const LEN_PER_SLIP: usize = 5;

/// The name in `known` that `name` was probably meant to be: it differs in upper and lower case, in the separators
/// between words, or by a typing mistake. `run-2` is no mistyped `run-1`: numbers and single letters that count are
/// never mistakes.
pub(crate) fn nearest<'a>(name: &ModelName, known: &'a [ModelName]) -> Option<&'a ModelName> {
    let (letters, counts) = parts(name);
    let slips_max = (letters.len() / LEN_PER_SLIP).min(2);
    let alike = known.iter().filter(|other| *other != name).filter_map(|other| {
        let (theirs, their_counts) = parts(other);
        let slips = if counts == their_counts { strsim::osa_distance(&letters, &theirs) } else { usize::MAX };
        (slips <= slips_max).then_some((slips, other))
    });
    alike.min_by_key(|(slips, _)| *slips).map(|(_, other)| other)
}

/// The end of an error about `name`, if one of `known` was probably meant.
pub(crate) fn hint(name: &ModelName, known: &[ModelName]) -> String {
    nearest(name, known).map_or_else(String::new, |meant| format!("; did you mean \"{meant}\"?"))
}

/// A name's letters in lower case, and the numbers and single letters that count.
fn parts(name: &ModelName) -> (String, Vec<String>) {
    let lower = name.as_str().to_ascii_lowercase();
    let (mut letters, mut counts) = (String::new(), Vec::new());
    for word in lower.split(|c: char| !c.is_ascii_alphanumeric()) {
        if word.len() == 1 {
            counts.push(word.to_owned());
            continue;
        }
        letters.extend(word.chars().filter(char::is_ascii_alphabetic));
        let numbers = word.split(|c: char| !c.is_ascii_digit()).filter(|number| !number.is_empty());
        counts.extend(numbers.map(str::to_owned));
    }
    (letters, counts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slip_is_found_and_another_name_is_left_alone() {
        let known = ["smollm2", "planner", "run-1", "model-a", "Qwen/Qwen3-0.6B", "starling-byte"];
        let known = known.map(|name| ModelName::new(name).unwrap());
        for (typed, meant) in [
            ("smolm2", Some("smollm2")),
            ("smolllm2", Some("smollm2")),
            ("SmolLM2", Some("smollm2")),
            ("smol_lm2", Some("smollm2")),
            ("smollm-2", Some("smollm2")),
            ("plnaner", Some("planner")),
            ("qwen-qwen3-0.6b", Some("Qwen/Qwen3-0.6B")),
            ("starlign-bite", Some("starling-byte")),
            // Existing names are not mistyped, and neither are names that count on.
            ("smollm2", None),
            ("smollm3", None),
            ("run-2", None),
            ("model-b", None),
            ("solver", None),
            ("demo", None),
        ] {
            let found = nearest(&ModelName::new(typed).unwrap(), &known);
            assert_eq!(found.map(ModelName::as_str), meant, "{typed}");
        }
    }
}
