//! What readers without a right to texts do not see: what episodes, models and agents said, and where machines are.
//!
//! This hides whole fields. Sentences that quote agents are built without the quotes: see `Quotes`.

use serde_json::Value;
use std::net::{IpAddr, SocketAddr};

/// Fields with texts of episodes, output of agents, and addresses.
const HIDDEN: [&str; 16] = [
    "address",
    "addresses",
    "cause",
    "credential",
    "full_cause",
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
                let value = if HIDDEN.contains(&key.as_str()) && !is_count { Value::Null } else { hidden(value) };
                (key, value)
            };
            Value::Object(fields.into_iter().map(shown).collect())
        }
        Value::Array(list) => list.into_iter().map(hidden).collect(),
        // Only texts of users and their programs, such as a rubric, have further lines.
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
            "rollout": { "output": "hello", "reward": 1, "task": { "id": "t-1" } },
            "rubric": "Be strict.\nThe answer is 4.",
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
                "rollout": { "output": null, "reward": 1, "task": { "id": "t-1" } },
                "rubric": "Be strict.",
                "messages": null,
                "newest": { "cause": null, "full_cause": null },
            })
        );
    }

    #[test]
    fn every_hidden_field_is_one_that_a_response_has() {
        let mut document = json!({ "paths": {}, "components": { "schemas": {} } });
        starling_api::openapi::generate_into(&mut document);
        let schemas = document["components"]["schemas"].as_object().unwrap();
        for field in HIDDEN {
            assert!(schemas.values().any(|schema| schema["properties"][field].is_object()), "{field} was renamed");
        }
    }
}
