//! A judge's verdict, read from its text. Judges are asked for a number or a letter alone, and often write more. If
//! several may be meant there is no verdict, and the judge is asked again.

use regex::Regex;
use std::ops::Range;
use std::sync::LazyLock;

/// End of the thoughts of a model that thinks aloud.
const THOUGHTS_END: &str = "</think>";

/// A number, with a decimal point or comma, and perhaps the "/10" behind it.
static NUMBER: LazyLock<Regex> = LazyLock::new(|| regex(r"\b(\d+(?:[.,]\d{1,2})?)\b(\s*/\s*10\b|\s+out\s+of\s+10\b)?"));
static LETTER: LazyLock<Regex> = LazyLock::new(|| regex(r"\b[AB]\b"));

#[expect(clippy::expect_used, reason = "constants, which the tests use")]
fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("a pattern")
}

/// A possible verdict, with its place in the text.
struct Candidate {
    at: Range<usize>,
    value: f64,
}

/// The score from 0 to 10 in `said`: its only number, the one that stands alone behind the last colon, or `N/10`.
#[must_use]
pub fn number_in(message: &str) -> Option<f64> {
    let message = message.rsplit(THOUGHTS_END).next()?;
    let (mut found, mut of_ten) = (Vec::new(), Vec::new());
    for number in NUMBER.captures_iter(message) {
        let (Some(whole), Some(digits)) = (number.get(0), number.get(1)) else { continue };
        let mut value: f64 = digits.as_str().replace(',', ".").parse().ok()?;
        let mut before = message[..whole.start()].chars().rev();
        // The hyphen of a range, 0-10, is no minus sign.
        let is_negative =
            matches!(before.next(), Some('-' | '\u{2212}')) && !before.next().is_some_and(char::is_alphanumeric);
        if is_negative || message[whole.end()..].starts_with('%') {
            value = f64::NAN;
        }
        if number.get(2).is_some() {
            of_ten.push(value);
        }
        found.push(Candidate { at: whole.range(), value });
    }
    let only_of_ten = || of_ten.first().copied().filter(|first| of_ten.iter().all(|n| n.total_cmp(first).is_eq()));
    decided(message, &found).or_else(only_of_ten).filter(|score| (0.0..=10.0).contains(score))
}

/// The winner by `said`: 1 for A, 0 for B, 0.5 for neither.
#[must_use]
pub fn winner_in(message: &str) -> Option<f64> {
    let message = message.rsplit(THOUGHTS_END).next()?;
    let value = |letter: &str| if letter == "A" { 1.0 } else { 0.0 };
    let letters: Vec<Candidate> =
        LETTER.find_iter(message).map(|l| Candidate { at: l.range(), value: value(l.as_str()) }).collect();
    let answer = message.rsplit(':').next()?;
    let is_neither = answer.contains('=') && !answer.contains(char::is_alphanumeric);
    if is_neither { Some(0.5) } else { decided(message, &letters) }
}

/// The candidate that stands alone behind the last colon. Else the only one, if it ends the answer, or begins it and no
/// word follows it directly, as in "2 errors" or "A good answer".
fn decided(message: &str, found: &[Candidate]) -> Option<f64> {
    let has_words = |text: &str| text.contains(char::is_alphanumeric);
    let from = message.rfind(':').map_or(0, |colon| colon + 1);
    let behind_colon = found.iter().find(|f| f.at.start >= from).filter(|f| !has_words(&message[from..f.at.start]));
    if let Some(last) = behind_colon.filter(|f| !has_words(&message[f.at.end..])) {
        return Some(last.value);
    }
    let [only] = found else { return None };
    let behind = &message[only.at.end..];
    let goes_on = behind.trim_start_matches([' ', '*', '_', '`', '"']).starts_with(char::is_alphanumeric);
    let begins = behind_colon.is_some() && !goes_on;
    (begins || !has_words(behind)).then_some(only.value)
}

/// The question for a second attempt, after the judge `said` something else than `expected`.
#[must_use]
pub fn asked_again(question: &str, message: &str, expected: &str) -> String {
    let message = &message[..message.floor_char_boundary(200)];
    format!(
        "You were asked this and said {message:?}, which cannot be read. Say {expected}, and nothing else.\n\n{question}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_score_is_read_right_or_not_at_all() {
        for (message, score) in [
            ("7", Some(7.0)),
            ("8/10.", Some(8.0)),
            ("**9**", Some(9.0)),
            ("7,5", Some(7.5)),
            ("Score: 6.5", Some(6.5)),
            ("I say 9.5!", Some(9.5)),
            ("{\"score\": 10}", Some(10.0)),
            ("8. The agent was polite.", Some(8.0)),
            ("**Score:** 8 (good)", Some(8.0)),
            ("7 out of 10, as rule 2 is broken", Some(7.0)),
            ("On a scale of 0 to 10: 8", Some(8.0)),
            ("0-10: 7", Some(7.0)),
            ("Rule 1 is met: 9", Some(9.0)),
            ("<think>Is it 3? Or 4?</think>\n\n6", Some(6.0)),
            ("Tone 8/10, length 6/10. In all: 7/10", Some(7.0)),
            ("There are 2 errors, so 6", None),
            ("2 errors", None),
            ("It follows 3 of 4 points", None),
            ("Tone 8/10, length 6/10", None),
            ("4/5", None),
            ("1,000", None),
            ("-3", None),
            ("9%", None),
            ("85", None),
            ("I cannot judge this.", None),
            ("", None),
        ] {
            assert_eq!(number_in(message), score, "{message}");
        }
    }

    #[test]
    fn the_winner_is_the_letter_that_stands_alone() {
        for (message, won) in [
            ("A", Some(1.0)),
            ("**B**.", Some(0.0)),
            ("Answer: B", Some(0.0)),
            ("The better one is A.", Some(1.0)),
            ("=", Some(0.5)),
            ("Answer: =", Some(0.5)),
            ("A is shorter, B is right: B", Some(0.0)),
            ("A better answer would have been short", None),
            ("A is better than B", None),
            ("Both", None),
            ("", None),
        ] {
            assert_eq!(winner_in(message), won, "{message}");
        }
    }
}
