//! How a Python script runs a job's episodes. The job keeps this, so that a script that attaches later runs them alike.

use crate::field::{JobError, need};
use crate::job::JobSpec;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// The status of a model has the settings of all its open jobs, and must fit into one message.
const LEN_BYTES_MAX: usize = 64 << 10;

/// The arguments of `starling.train` that say how episodes are run and scored.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ScriptSettings {
    /// Variables of the chat template. The node also renders the job's transcripts and its preview with them.
    pub chat_template_kwargs: JsonObject,
    /// Further fields of each request to the model.
    pub generation_kwargs: JsonObject,
    /// The names of the functions or classes in each argument that had some, such as `reward` or `tools`.
    pub functions: BTreeMap<String, Vec<String>>,
    /// The weight of each reward function.
    pub reward_weights: Option<Vec<f64>>,
    /// The most turns of an episode whose tool calls are run.
    pub max_tool_calling_iterations: Option<u64>,
    /// The seconds after which a tool call is abandoned.
    pub tool_timeout: Option<f64>,
    /// The seconds after which an episode is abandoned.
    pub episode_timeout: Option<f64>,
    /// The share of recent episodes that may fail.
    pub max_error_rate: Option<f64>,
    /// The most episodes or completions that run at once.
    pub concurrency: Option<u64>,
}

impl ScriptSettings {
    pub(crate) fn validate(&self) -> Result<(), JobError> {
        let len_bytes = crate::codec::encode(self).len();
        let expected = "at most 65536 bytes of `chat_template_kwargs`, `generation_kwargs` and names of functions";
        need(len_bytes <= LEN_BYTES_MAX, "script", expected, len_bytes)
    }
}

/// Which clients run the episodes of a script's job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Clients {
    /// Only those that name the job, as its scripts do, and those that run a bundle which was deployed for it.
    #[default]
    Own,
    /// Also the clients' own agents, and any bundle of the model.
    Any,
}

/// Which agents a job has episodes for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobAgents {
    /// Those of every client.
    #[default]
    Any,
    /// Only the job's own code: see [`Clients::Own`].
    OfScript,
    /// None, because it trains on transcripts or on callers' tasks.
    None,
}

impl JobSpec {
    /// The agents that get the job's episodes. A job file that only sets a template's variables has no script.
    #[must_use]
    pub fn agents(&self) -> JobAgents {
        let has_functions = self.script.as_ref().is_some_and(|script| !script.functions.is_empty());
        if self.supervised || self.tasks.is_empty() {
            JobAgents::None
        } else if has_functions && self.clients == Some(Clients::Own) {
            JobAgents::OfScript
        } else {
            JobAgents::Any
        }
    }
}

/// A JSON object.
#[derive(Clone, Debug, Default, PartialEq, Eq, JsonSchema)]
pub struct JsonObject(pub Map<String, Value>);

// The binary encoding does not describe its own types, so the object travels as text there.
impl Serialize for JsonObject {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return self.0.serialize(serializer);
        }
        serializer.serialize_str(&serde_json::to_string(&self.0).map_err(serde::ser::Error::custom)?)
    }
}

impl<'de> Deserialize<'de> for JsonObject {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            return Map::deserialize(deserializer).map(Self);
        }
        serde_json::from_str(&String::deserialize(deserializer)?).map(Self).map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{decode, encode};

    #[test]
    fn settings_pass_from_json_through_the_log_unchanged_within_their_limit() {
        let given = serde_json::json!({"enable_thinking": false, "nested": {"stop": ["\n"], "none": null}});
        let settings: ScriptSettings =
            serde_json::from_value(serde_json::json!({"chat_template_kwargs": given, "tool_timeout": 0.5})).unwrap();
        let read: ScriptSettings = decode("settings", &encode(&settings), LEN_BYTES_MAX).unwrap();
        assert_eq!(serde_json::to_value(&read).unwrap()["chat_template_kwargs"], given);
        assert_eq!((&read, read.validate().is_ok()), (&settings, true));
        let functions = BTreeMap::from([("tools".into(), vec!["x".repeat(LEN_BYTES_MAX)])]);
        assert!(ScriptSettings { functions, ..settings }.validate().is_err());
    }
}
