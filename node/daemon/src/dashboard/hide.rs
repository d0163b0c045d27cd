//! What readers without a right to texts do not see: what episodes, models and agents said, and where machines are.
//!
//! This hides whole fields. Sentences that quote agents are built without the quotes: see `Quotes`.

use crate::config::agent_name::agent_name;
use serde_json::Value;
use std::net::{IpAddr, SocketAddr};

/// Fields with texts of episodes and of judges, output of agents, addresses and paths. A test has every other text
/// classified.
const HIDDEN: [&str; 20] = [
    "Compare",
    "Rubric",
    "address",
    "addresses",
    "cause",
    "credential",
    "full_cause",
    "grammars",
    "grants",
    "last_failure",
    "messages",
    "newest_failure",
    "output",
    "public_addresses",
    "relay",
    "script",
    "texts",
    "timelines",
    "tokens",
    "without_torch",
];
/// Stands in texts for what is hidden.
const MARK: &str = "(hidden)";

/// `value` without them.
pub(super) fn hidden(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let shown = |(key, value): (String, Value)| {
                // A volunteer's `tokens` are counts.
                let is_count = key == "tokens" && value["given"].is_u64();
                let value = match value {
                    _ if HIDDEN.contains(&key.as_str()) && !is_count => Value::Null,
                    // Episodes of release 0.6.0 have the whole command line, and a caller may send one.
                    Value::String(command) if key == "agent" => agent_name(&command).into(),
                    value => hidden(value),
                };
                (key, value)
            };
            Value::Object(fields.into_iter().map(shown).collect())
        }
        Value::Array(list) => list.into_iter().map(hidden).collect(),
        // Only quotes of users' programs have further lines.
        Value::String(text) => Value::String(without_addresses(text.lines().next().unwrap_or_default())),
        other => other,
    }
}

pub(crate) fn without_addresses(text: &str) -> String {
    let shown = |word: &str| {
        let bare = word.trim_matches(|c: char| !c.is_alphanumeric() && !matches!(c, '/' | '[' | ']' | ':'));
        let bare = bare.trim_end_matches(':');
        let is_address = bare.parse::<IpAddr>().is_ok_and(|_| bare.len() > 2)
            || bare.parse::<SocketAddr>().is_ok()
            || bare.contains("://")
            || ["/ip4/", "/ip6/", "/dns"].iter().any(|start| bare.starts_with(start));
        if is_address { word.replace(bare, MARK) } else { word.to_owned() }
    };
    text.split(' ').map(shown).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use starling_protocol::judge::{JudgeModel, JudgedBy};
    use std::collections::BTreeSet;

    #[test]
    fn readers_see_neither_texts_nor_addresses() {
        let seen = hidden(json!({
            "addresses": ["/ip4/10.0.0.7/tcp/1"],
            "doing": [
                "cannot reach 0a1b2c at /ip4/10.0.0.7/tcp/4001: refused",
                "cannot reach 0a1b2c at 10.0.0.7:4001: refused",
                "agents run 3 episodes",
            ],
            "agents": { "last_failure": "Traceback", "running": 3 },
            "rollout": { "agent": "python3 a.py --token 4", "output": "hello", "reward": 1, "task": { "id": "t-1" } },
            "by": JudgedBy::Rubric(JudgeModel::Mesh("m".parse().unwrap()), "The answer is 4.".into()),
            "messages": [[{ "content": "hello" }]],
            "newest": { "cause": "KeyError", "full_cause": "agent crashed; stderr ends with: hello" },
        }));
        assert_eq!(
            seen,
            json!({
                "addresses": null,
                "doing": [
                    "cannot reach 0a1b2c at (hidden): refused",
                    "cannot reach 0a1b2c at (hidden): refused",
                        "agents run 3 episodes",
                ],
                "agents": { "last_failure": null, "running": 3 },
                "rollout": { "agent": "python3 a.py", "output": null, "reward": 1, "task": { "id": "t-1" } },
                "by": { "Rubric": null },
                "messages": null,
                "newest": { "cause": null, "full_cause": null },
            })
        );
    }

    /// Fields whose texts readers see: names, and the node's own sentences. None may hold a task, an episode's text, a
    /// rubric, or the arguments of a program.
    const SHOWN: &str = "\
        Program advice agent at_leader_error cannot_train datasets doing ending engine error failure fork_cause \
        formula gpu_unused id keys lines meeting model name node_options notices notification_failures \
        numeric_class obstacle pins problem reason redacted remedy sensor_warnings set task text trainer trouble \
        version wait waits warnings what why";

    /// The fields of `schema` that hold a text and are not below a hidden one, and the hidden ones that it has.
    fn texts<'a>(schema: &'a Value, field: &'a str, document: &'a Value, found: &mut BTreeSet<&'a str>) {
        let Some(keys) = schema.as_object() else { return };
        let is_fixed = ["enum", "const", "pattern"].iter().any(|key| keys.contains_key(*key));
        let is_text = schema["type"].to_string().contains("string") && !is_fixed;
        if HIDDEN.contains(&field) || is_text || schema["additionalProperties"] == true {
            found.insert(field);
            return;
        }
        let named = schema["$ref"].as_str().filter(|name| !name.ends_with("ModelName"));
        let named = named.and_then(|name| document.pointer(&name[1..]));
        let lists = ["oneOf", "anyOf", "allOf", "prefixItems"].map(|key| schema[key].as_array());
        let parts = [&schema["items"], &schema["additionalProperties"]].into_iter().chain(named);
        for part in parts.chain(lists.into_iter().flatten().flatten()) {
            texts(part, field, document, found);
        }
        for (field, part) in schema["properties"].as_object().into_iter().flatten() {
            texts(part, field, document, found);
        }
    }

    #[test]
    fn every_text_that_the_dashboard_reads_is_hidden_or_known_to_be_harmless() {
        let mut document = json!({ "paths": {}, "components": { "schemas": {} } });
        starling_api::openapi::generate_into(&mut document);
        let mut found = BTreeSet::new();
        let routes =
            "agents drain jobs members models models/{model} nodes pause rollouts/{id} status steps/{model} store";
        for route in routes.split(' ') {
            let response = &document["paths"][format!("/starling/v1/{route}")]["get"]["responses"]["200"];
            let schema = &response["content"]["application/json"]["schema"];
            assert!(schema.is_object(), "{route}");
            texts(schema, "", &document, &mut found);
        }
        texts(&document["components"]["schemas"]["control.request.JobSpec"], "", &document, &mut found);
        let classified: BTreeSet<&str> = HIDDEN.into_iter().chain(SHOWN.split_whitespace()).collect();
        let new: Vec<_> = found.difference(&classified).collect();
        assert!(new.is_empty(), "add each to HIDDEN or to SHOWN: {new:?}");
        let gone: Vec<_> = HIDDEN.iter().filter(|field| !found.contains(*field)).collect();
        assert!(gone.is_empty(), "these were renamed: {gone:?}");
    }
}
