//! A job as JSON, for programs that make one. It has the keys of `job.toml`.

use super::JobFile;
use crate::error::KeyError;
use anyhow::Context;
use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use std::collections::BTreeSet;

/// No TOML document begins with a brace.
pub(super) fn is_json(text: &str) -> bool {
    text.trim_start().starts_with('{')
}

/// Reads the job. Its errors name the path of a key, because nobody looks for a line in a generated file.
pub(super) fn parse(text: &str) -> anyhow::Result<JobFile> {
    let job: Value = serde_json::from_str(text).context("expected a job in JSON, as the file begins with `{`")?;
    let _: UniqueKeys =
        serde_path_to_error::deserialize(&mut serde_json::Deserializer::from_str(text)).map_err(with_key)?;
    from_value(job)
}

pub(super) fn from_value(mut job: Value) -> anyhow::Result<JobFile> {
    remove_nulls(&mut job);
    serde_path_to_error::deserialize(job).map_err(with_key)
}

/// Changes the keys of a table one by one. A choice such as `{ clip = … }` is replaced by another, and a formula as a whole.
pub(super) fn merge(stored: &mut Value, changes: &Value) {
    let replaces = |stored: &Map<String, Value>, changes: &Map<String, Value>| {
        changes.contains_key("formula") || stored.len() == 1 && changes.keys().any(|key| !stored.contains_key(key))
    };
    match (stored, changes) {
        (Value::Object(stored), Value::Object(changes)) if !replaces(stored, changes) => {
            for (key, value) in changes {
                merge(stored.entry(key).or_insert(Value::Null), value);
            }
        }
        (stored, _) => stored.clone_from(changes),
    }
}

fn with_key(error: serde_path_to_error::Error<serde_json::Error>) -> anyhow::Error {
    if error.path().iter().next().is_none() {
        return anyhow::Error::new(error.into_inner());
    }
    KeyError { field: error.path().to_string(), problem: error.into_inner().to_string() }.into()
}

/// Any JSON in which no object has a key twice. [`Value`] would silently keep the last of the two settings.
struct UniqueKeys;

impl<'de> Deserialize<'de> for UniqueKeys {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self)
    }
}

macro_rules! accept_scalars {
    ($($method:ident($($scalar:ty)?)),*) => {
        $(fn $method<E: de::Error>(self $(, _: $scalar)?) -> Result<Self, E> {
            Ok(Self)
        })*
    };
}

impl<'de> Visitor<'de> for UniqueKeys {
    type Value = Self;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("JSON")
    }

    accept_scalars!(visit_unit(), visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_f64(f64), visit_str(&str));

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self, A::Error> {
        while items.next_element::<Self>()?.is_some() {}
        Ok(Self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self, A::Error> {
        let mut keys = BTreeSet::new();
        while let Some((key, _)) = entries.next_entry::<String, Self>()? {
            if let Some(key) = keys.replace(key) {
                return Err(de::Error::custom(format!("expected each key once, got `{key}` twice")));
            }
        }
        Ok(Self)
    }
}

/// A key with the value `null` keeps its default. What goes into requests stays as it is, since a schema may have null.
pub(super) fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(table) => {
            table.retain(|_, item| !item.is_null());
            let settings = table
                .iter_mut()
                .filter(|(key, _)| !matches!(key.as_str(), "chat_template_kwargs" | "generation_kwargs"));
            settings.for_each(|(_, item)| remove_nulls(item));
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{ErrorReport, TasksProblem};
    use serde_json::json;

    fn job_with(changes: Value) -> String {
        let mut job = json!({ "name": "a", "model": "m", "steps": 1, "tasks": [{ "name": "t", "train": "t.jsonl" }] });
        job.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        job.to_string()
    }

    async fn report(job: &str, tasks: &str) -> ErrorReport {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("t.jsonl"), tasks).unwrap();
        let read = async { JobFile::parse(job)?.into_submission(directory.path()).await };
        ErrorReport::of(&read.await.unwrap_err())
    }

    #[test]
    fn json_means_the_same_as_toml() {
        let toml = r#"
            name = "a"
            model = { name = "m", from = "embedded" }
            steps = 3
            algorithm = { preset = "dapo", objective = { clip = { high = 1 } }, correction = "none" }
            trainer = { betas = [0.5, 0.75], lora = { rank = 4, targets = "all-linear" } }
            tasks = [
                { name = "t", train = "t.jsonl", weight = 2 },
                { name = "u", train = { command = ["true"] }, weight = { linear = { from = 1, to = 0.5 } } },
            ]
        "#;
        let mut json: Value = toml::from_str(toml).unwrap();
        json["trainer"]["minibatches"] = Value::Null;
        let [of_toml, of_json] = [toml, &json.to_string()].map(|text| format!("{:?}", JobFile::parse(text).unwrap()));
        assert_eq!(of_toml, of_json);
        assert_eq!(JobFile::parse(&job_with(json!({ "seed": u64::MAX }))).unwrap().seed, u64::MAX);
    }

    #[test]
    fn a_repeated_key_is_refused_as_in_toml() {
        for (from, to) in [(r#""steps":1"#, r#""steps":1,"steps":2"#), (r#""name":"t""#, r#""name":"t","name":"u""#)] {
            let error = JobFile::parse(&job_with(json!({})).replace(from, to)).unwrap_err();
            assert!(format!("{error:#}").contains("expected each key once"), "{error:#}");
        }
    }

    #[tokio::test]
    async fn a_wrong_setting_is_reported_with_its_path() {
        for (changes, field, problem) in [
            (json!({ "group_sise": 4 }), "group_sise", "unknown field"),
            (json!({ "trainer": { "lora": { "rank": "8" } } }), "trainer.lora.rank", "invalid type: string \"8\""),
            (json!({ "model": { "name": "m", "quantize": "int3" } }), "model.quantize", "unknown variant `int3`"),
            (json!({ "tasks": [{ "name": "t", "train": "t.jsonl", "scale": [] }] }), "tasks[0].scale", "sequence"),
            (json!({ "group_size": 1 }), "group_size", "got 1"),
        ] {
            let report = report(&job_with(changes), "{}\n{}\n").await;
            assert_eq!((report.field.as_deref(), report.tasks), (Some(field), None), "{}", report.message);
            assert!(report.message.contains(field) && report.message.contains(problem), "{}", report.message);
        }
    }

    #[tokio::test]
    async fn a_wrong_task_is_reported_with_its_field_and_its_lines() {
        for (tasks, line, same_id_line, problem) in [
            ("{\"id\":1}\n{\"id\":2}\n{\"id\":1}\n", 3, Some(1), "expected a unique id, got \"1\" again"),
            ("{\"a\":1}\n{\"id\":2}\n", 2, None, "field `id`: expected none, as the tasks above have none"),
        ] {
            let report = report(&job_with(json!({})), tasks).await;
            assert_eq!(report.field.as_deref(), Some("tasks[0].train"));
            assert_eq!(report.tasks, Some(TasksProblem { problem: problem.into(), line: Some(line), same_id_line }));
        }
    }
}
