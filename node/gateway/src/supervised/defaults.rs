//! The template variables and other fields that a job's script adds to each of its requests.

use super::{TranscriptError, parsed, rendered};
use crate::text::{ChatFormat, THINKING_FLAGS, Thinking};
use serde_json::{Map, Value, json};

const VARIABLES: &str = "chat_template_kwargs";
/// The only other field of a request that reaches the chat template.
const EFFORT: &str = "reasoning_effort";

/// What each request of a job has. A row's own template variables go before the job's.
#[derive(Clone, Debug, Default)]
pub struct RequestDefaults {
    pub variables: Map<String, Value>,
    pub fields: Map<String, Value>,
}

impl RequestDefaults {
    /// The body of a row's request with all that changes its prompt.
    pub(super) fn apply(&self, body: String) -> String {
        let effort = self.fields.get(EFFORT);
        if self.variables.is_empty() && effort.is_none() {
            return body;
        }
        let Ok(mut request) = serde_json::from_str::<Map<String, Value>>(&body) else { return body };
        let mut variables = self.variables.clone();
        match request.remove(VARIABLES) {
            // A dataset gives each row the keys of all others, with null.
            Some(Value::Object(own)) => variables.extend(own.into_iter().filter(|(_, value)| !value.is_null())),
            None | Some(Value::Null) => {}
            Some(_) => return body,
        }
        request.insert(VARIABLES.into(), variables.into());
        request.extend(effort.map(|effort| (EFFORT.into(), effort.clone())));
        Value::from(request).to_string()
    }

    fn example(&self, fields: &Map<String, Value>) -> String {
        let mut request = fields.clone();
        request.insert("model".into(), "".into());
        request.insert("messages".into(), json!([{ "role": "user", "content": "Hello" }]));
        request.insert(VARIABLES.into(), self.variables.clone().into());
        Value::from(request).to_string()
    }

    /// Checks all fields but those about tools, which only the script knows.
    ///
    /// # Errors
    /// The refusal that every request would get.
    pub fn check(&self) -> Result<(), TranscriptError> {
        let mut fields = self.fields.clone();
        fields.retain(|name, _| name != "tool_choice");
        parsed(&self.example(&fields), None).map(drop)
    }

    /// The job's variables that have no effect on this model.
    #[must_use]
    pub fn unread(&self, format: &ChatFormat) -> Vec<&str> {
        // The reasoning of a model is turned off under either name, also if its template has no variable for that.
        let is_switch = |name: &str| THINKING_FLAGS.contains(&name) && format.thinks();
        self.variables.keys().map(String::as_str).filter(|name| !format.reads(name) && !is_switch(name)).collect()
    }

    /// Whether the model may begin its completions with reasoning.
    #[must_use]
    pub fn leave_reasoning_on(&self, format: &ChatFormat) -> bool {
        let body = self.example(&self.fields.clone().into_iter().filter(|(name, _)| name == EFFORT).collect());
        let prompt = || format.encode(&rendered(format, &parsed(&body, None).ok()?).ok()?).ok();
        format.thinks() && prompt().is_some_and(|prompt| format.thinking_after(&prompt) != Thinking::Never)
    }
}
