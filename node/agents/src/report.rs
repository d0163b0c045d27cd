//! The result line of an agent program: parsed and checked.

use crate::cause::{AbortCause, Stderr};
use serde_json::{Map, Value};
use starling_protocol::cause::Cause;
use starling_protocol::episode::{EpisodeEnd, EpisodeOutcome};
use starling_protocol::reward::Reward;
use starling_protocol::secrets::Secrets;
use std::collections::BTreeMap;

/// Most metrics of an episode.
const METRICS_MAX: usize = 64;
/// Longest name of a metric, in bytes.
const METRIC_NAME_LEN_BYTES_MAX: usize = 128;
/// Characters of a line that an error shows.
const SHOWN_CHARS: usize = 120;
/// Longest error of a program's own. With 2 KiB of standard error, it fits the 4 KiB that a leader keeps of a cause.
const ERROR_LEN_BYTES_MAX: usize = 1900;

/// An agent program's report. All numbers are finite as `f32`, the type in a rollout.
#[derive(Clone, Debug, PartialEq)]
pub struct EpisodeReport {
    /// The reward, and how the episode ended.
    pub outcome: EpisodeOutcome,
    /// The program's other measurements.
    pub metrics: BTreeMap<String, f64>,
    /// The end of the program's output, redacted.
    pub output: String,
}

impl EpisodeReport {
    /// The report of an episode that counts with this `end`, although its agent has failed.
    pub(crate) fn of_failure(end: EpisodeEnd, cause: &AbortCause) -> Self {
        let Cause { reason, stderr } = cause.in_words();
        Self { outcome: EpisodeOutcome::failed(end, reason), metrics: BTreeMap::new(), output: stderr }
    }
}

/// Why a program's output holds no result. The agent is at fault.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReportError {
    /// No line looks like a result.
    #[error(
        "expected a JSON line like {{\"reward\": 1.0}} on standard output, got {}",
        last.as_ref().map_or("no output".to_owned(), |l| format!("as its last line {l:?}"))
    )]
    Missing {
        /// The last line, cut.
        last: Option<String>,
    },
    /// A line starts like JSON but is none.
    #[error("expected a JSON object, got {line:?}: {reason}")]
    NotJson {
        /// The line, cut.
        line: String,
        /// The parser's message.
        reason: String,
    },
    /// A line is too long to be a result.
    #[error("expected a JSON line of at most {limit_bytes} bytes, got a line of {got_bytes} that starts with {head:?}")]
    TooLong {
        limit_bytes: usize,
        got_bytes: usize,
        /// Its first characters.
        head: String,
    },
    /// The result does not fit the episode.
    #[error("{reason}")]
    Refused { reason: String },
    /// A field is wrong.
    #[error("field `{field}`: expected {expected}, got {got}")]
    Field {
        /// Name of the field.
        field: String,
        /// The expected value.
        expected: &'static str,
        /// The actual value, cut.
        got: String,
    },
}

/// A JSON line of a program: the object, with Python's `NaN` and `Infinity` as strings.
pub(crate) type Object = Map<String, Value>;

/// Cuts a text for an error message.
pub(crate) fn shown(text: &str) -> String {
    match text.char_indices().nth(SHOWN_CHARS) {
        Some((at, _)) => format!("{}...", &text[..at]),
        None => text.to_owned(),
    }
}

/// Redacts a program's line, and cuts it for an error message.
pub(crate) fn shown_line(line: &str, secrets: &Secrets) -> String {
    shown(&secrets.redact(line))
}

/// Redacts the texts in a value, and the names of metrics and agents.
fn redact(value: &mut Value, secrets: &Secrets) {
    match value {
        Value::String(text) => *text = secrets.redact(text),
        Value::Array(values) => values.iter_mut().for_each(|value| redact(value, secrets)),
        Value::Object(fields) => {
            *fields = std::mem::take(fields).into_iter().map(|(name, value)| (secrets.redact(&name), value)).collect();
            fields.values_mut().for_each(|value| redact(value, secrets));
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Parses a line as a JSON object, and redacts the fields that are passed on.
///
/// Python's `json.dumps` writes NaN and infinities as bare words, which is not JSON. They are read as strings, so that
/// the check of the field can name the value.
pub(crate) fn parse_object(line: &str, secrets: &Secrets) -> Result<Object, ReportError> {
    let mut object: Object = serde_json::from_str(line)
        .or_else(|err| serde_json::from_str(&quote_non_finite(line)).map_err(|_again| err))
        .map_err(|err| ReportError::NotJson { line: shown_line(line, secrets), reason: err.to_string() })?;
    let passed_on = object.iter_mut().filter(|(name, _)| ["reward", "metrics", "error"].contains(&name.as_str()));
    passed_on.for_each(|(_, value)| redact(value, secrets));
    Ok(object)
}

fn quote_non_finite(line: &str) -> String {
    let mut out = String::with_capacity(line.len() + 8);
    let mut rest = line;
    let (mut in_text, mut escaped) = (false, false);
    while let Some(c) = rest.chars().next() {
        let word = ["NaN", "-Infinity", "Infinity"].into_iter().find(|w| !in_text && rest.starts_with(w));
        if let Some(word) = word {
            out.extend(["\"", word, "\""]);
            rest = &rest[word.len()..];
            continue;
        }
        out.push(c);
        rest = &rest[c.len_utf8()..];
        if c == '"' && !escaped {
            in_text = !in_text;
        }
        escaped = in_text && c == '\\' && !escaped;
    }
    out
}

/// Reads the outcome and the metrics. Other fields are ignored.
pub(crate) fn read_report(object: &Object) -> Result<EpisodeReport, ReportError> {
    let outcome = read_outcome(object)?;
    let mut metrics = BTreeMap::new();
    match object.get("metrics") {
        None | Some(Value::Null) => {}
        Some(Value::Object(map)) if map.len() <= METRICS_MAX => {
            for (name, value) in map {
                if name.is_empty() || name.len() > METRIC_NAME_LEN_BYTES_MAX {
                    return Err(field("metrics", "names of 1 to 128 bytes", &shown(name)));
                }
                let value = match value {
                    Value::Bool(is) => f64::from(*is),
                    _ => finite(&format!("metrics.{name}"), "a finite number or a boolean", Some(value))?,
                };
                metrics.insert(name.clone(), value);
            }
        }
        Some(Value::Object(map)) => return Err(field("metrics", "at most 64 entries", &map.len().to_string())),
        Some(other) => return Err(field("metrics", "an object of numbers", &shown(&other.to_string()))),
    }
    Ok(EpisodeReport { outcome, metrics, output: String::new() })
}

/// Former releases ignored `unscored`, `mask` and `end`, so an agent may use these names for something else.
fn read_outcome(object: &Object) -> Result<EpisodeOutcome, ReportError> {
    Ok(EpisodeOutcome {
        unscored: object.get("unscored") == Some(&Value::Bool(true)),
        masked: object.get("mask") == Some(&Value::Bool(true)),
        end: object.get("end").and_then(Value::as_str).and_then(|name| EpisodeEnd::reported(name).ok()),
        ..read_reward(object.get("reward"))?.into()
    })
}

/// Reads a number, a list with a reward for each turn, or an object with a reward for each agent.
#[expect(clippy::cast_possible_truncation, reason = "checked to be within f32's range")]
fn read_reward(reward: Option<&Value>) -> Result<Reward, ReportError> {
    let number = |name: String, value| finite(&name, "a finite number", Some(value)).map(|x| x as f32);
    Ok(match reward {
        Some(Value::Array(list)) => {
            let turns = list.iter().enumerate().map(|(i, value)| number(format!("reward[{i}]"), value));
            Reward::Turns(turns.collect::<Result<_, _>>()?)
        }
        Some(Value::Object(map)) => {
            let agents = map.iter().map(|(name, value)| Ok((name.clone(), number(format!("reward.{name}"), value)?)));
            Reward::Agents(agents.collect::<Result<_, ReportError>>()?)
        }
        one => finite("reward", "a finite number", one)?.into(),
    })
}

/// The program's own report of a failure: the field `error` of a result line. With `"fault": "environment"` the program
/// is not at fault.
pub(crate) fn claimed_error(object: &Object, stderr: Stderr) -> Option<AbortCause> {
    let error = object.get("error").filter(|e| !e.is_null())?;
    let mut error = error.as_str().map_or_else(|| error.to_string(), str::to_owned);
    if error.len() > ERROR_LEN_BYTES_MAX {
        // The beginning names the error, and the end its place or its root cause.
        let half = ERROR_LEN_BYTES_MAX / 2;
        error.replace_range(error.floor_char_boundary(half)..error.ceil_char_boundary(error.len() - half), " … ");
    }
    let of_environment = object.get("fault").is_some_and(|fault| fault == "environment");
    Some(if of_environment { AbortCause::Environment { error, stderr } } else { AbortCause::Agent { error, stderr } })
}

fn field(field: &str, expected: &'static str, got: &str) -> ReportError {
    ReportError::Field { field: field.to_owned(), expected, got: got.to_owned() }
}

fn finite(name: &str, expected: &'static str, value: Option<&Value>) -> Result<f64, ReportError> {
    match value {
        None => Err(field(name, expected, "nothing")),
        Some(Value::Number(n)) => match n.as_f64() {
            // A rollout holds f32: a number that is infinite there is refused here, where the agent gets the error.
            Some(x) if x.abs() <= f64::from(f32::MAX) => Ok(x),
            _ => Err(field(name, "a number within ±3.4e38", &n.to_string())),
        },
        Some(Value::String(s)) if ["NaN", "Infinity", "-Infinity"].contains(&s.as_str()) => {
            Err(field(name, expected, s))
        }
        Some(other) => Err(field(name, expected, &shown(&other.to_string()))),
    }
}

/// Reads a program's output and keeps its last JSON line, which is the result of a `PerEpisode` program.
#[derive(Debug, Default)]
pub(crate) struct ResultScan {
    result: Option<Object>,
    /// Why the last line that looked like a result was refused.
    refused: Option<ReportError>,
    last: Option<String>,
}

impl ResultScan {
    /// Takes one line, or several that are no JSON.
    pub(crate) fn line(&mut self, line: &str, secrets: &Secrets) {
        let line = line.trim();
        if line.starts_with('{') {
            match parse_object(line, secrets) {
                Ok(object) => self.result = Some(object),
                Err(err) => self.refused = Some(err),
            }
        } else if !line.is_empty() {
            self.last = Some(shown_line(line.rsplit('\n').next().unwrap_or(line), secrets));
        }
    }

    /// Takes a line that was too long to keep.
    pub(crate) fn too_long(&mut self, limit_bytes: usize, got_bytes: usize, head: &str, secrets: &Secrets) {
        self.refused = Some(ReportError::TooLong { limit_bytes, got_bytes, head: shown_line(head, secrets) });
    }

    /// The last JSON line.
    ///
    /// # Errors
    /// Without a JSON line: why the last line that looked like one was refused.
    pub(crate) fn finish(self) -> Result<Object, ReportError> {
        let Self { result, refused, last } = self;
        result.ok_or_else(|| refused.unwrap_or(ReportError::Missing { last }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(line: &str) -> Result<EpisodeReport, ReportError> {
        read_report(&parse_object(line, &Secrets::default())?)
    }

    #[test]
    fn reward_and_metrics_are_read_and_other_fields_ignored() {
        let r = report(r#"{"reward": 1, "metrics": {"turns": 3}, "answer": "4"}"#).unwrap();
        assert_eq!((r.outcome.reward, r.metrics), (1.0.into(), BTreeMap::from([("turns".into(), 3.0)])));
        let r = report(r#"{"reward": 1, "metrics": {"right": true, "late": false}}"#).unwrap();
        assert_eq!(r.metrics, BTreeMap::from([("right".into(), 1.0), ("late".into(), 0.0)]));
        assert!(report(r#"{"reward": -0.5, "metrics": null}"#).unwrap().metrics.is_empty());
        assert_eq!(report(r#"{"reward": [0, 0.5]}"#).unwrap().outcome.reward, Reward::Turns(vec![0.0, 0.5]));
        let agents = Reward::Agents(BTreeMap::from([("critic".into(), 1.0)]));
        assert_eq!(report(r#"{"reward": {"critic": 1}}"#).unwrap().outcome.reward, agents);
    }

    #[test]
    fn a_wrong_field_is_named_with_what_came() {
        let refused = |line: &str| report(line).unwrap_err().to_string();
        assert_eq!(refused("{}"), "field `reward`: expected a finite number, got nothing");
        assert_eq!(refused(r#"{"reward": NaN}"#), "field `reward`: expected a finite number, got NaN");
        assert_eq!(refused(r#"{"reward": [0, null]}"#), "field `reward[1]`: expected a finite number, got null");
        assert_eq!(refused(r#"{"reward": "1"}"#), "field `reward`: expected a finite number, got \"1\"");
        assert_eq!(refused(r#"{"reward": 1e300}"#), "field `reward`: expected a number within ±3.4e38, got 1e+300");
        assert_eq!(
            refused(r#"{"reward": 0, "metrics": {"\"NaN": -Infinity}}"#),
            "field `metrics.\"NaN`: expected a finite number or a boolean, got -Infinity"
        );
        assert_eq!(
            refused(r#"{"reward": 0, "metrics": [1]}"#),
            "field `metrics`: expected an object of numbers, got [1]"
        );
        assert!(refused("{reward}").starts_with("expected a JSON object, got \"{reward}\""));
    }

    #[test]
    fn a_very_long_error_keeps_its_beginning_and_its_end() {
        let line = serde_json::json!({ "error": format!("OSError: {} with sk-starling-0123456789 (agent.py, line 3)", "é".repeat(9000)) });
        let object = parse_object(&line.to_string(), &Secrets::default()).unwrap();
        let cause = claimed_error(&object, Stderr::default()).unwrap().to_string();
        assert!(cause.starts_with("agent reported an error: OSError: é") && cause.contains("é … é"), "{cause}");
        assert!(cause.ends_with("é with [key] (agent.py, line 3)") && cause.len() < 2000, "{cause}");
    }

    #[test]
    fn the_last_json_line_counts() {
        let mut scan = ResultScan::default();
        for line in ["hello", r#"{"reward": 0}"#, r#"  {"reward": 1}  "#, "{'a': 1}", "bye"] {
            scan.line(line, &Secrets::default());
        }
        assert_eq!(read_report(&scan.finish().unwrap()).unwrap().outcome.reward, 1.0.into());
    }

    #[test]
    fn output_without_a_result_says_what_came_last() {
        assert!(ResultScan::default().finish().unwrap_err().to_string().ends_with("got no output"));
        let mut scan = ResultScan::default();
        scan.line("hello\nbye\n", &Secrets::default());
        assert!(scan.finish().unwrap_err().to_string().ends_with("got as its last line \"bye\""));
    }
}
