//! Variables that callers set for the model's chat template: `chat_template_kwargs`, as vLLM's and SGLang's clients
//! send them, and efforts.

use super::fields::LEAVE_IT_OUT;
use super::{ApiError, IgnoredFields};
use crate::call::Calls;
use crate::text::Thinking;
use serde_json::{Map, Value};

const FIELD: &str = "chat_template_kwargs";
/// The variable from which templates read an effort.
const EFFORT: &str = "reasoning_effort";
/// The variables from which templates read whether the model is to think.
const THINKING: [&str; 2] = ["enable_thinking", "thinking"];
/// Variables that the template gets from the request's own fields.
const TAKEN: [&str; 4] = ["messages", "tools", "add_generation_prompt", "continue_final_message"];

/// The variables of `chat_template_kwargs` with the effort among them, and whether the model is to answer without
/// thinking.
pub(crate) fn read(kwargs: Option<Value>, effort: Option<&str>) -> Result<(Map<String, Value>, bool), ApiError> {
    let mut variables = match kwargs {
        None => Map::new(),
        Some(Value::Object(variables)) => variables,
        Some(_) => return Err(ApiError::invalid(FIELD, "an object")),
    };
    if let Some(name) = TAKEN.into_iter().find(|name| variables.contains_key(*name)) {
        return Err(ApiError::unsupported(format!("{FIELD}.{name}"), LEAVE_IT_OUT));
    }
    let mut no_thoughts = effort == Some("none");
    for name in THINKING {
        // The prompt then ends with closed thoughts, even if the template ignores the variable.
        if variables.get(name) == Some(&Value::Bool(false)) {
            variables.shift_remove(name);
            no_thoughts = true;
        }
    }
    if let Some(effort) = effort.filter(|effort| *effort != "none") {
        variables.entry(EFFORT).or_insert_with(|| effort.into());
    }
    Ok((variables, no_thoughts))
}

/// Notes the variables that the model's chat template does not read. `effort` is the API's field for an effort.
pub(crate) fn note(variables: &Map<String, Value>, calls: &Calls, effort: &str, ignored_fields: &mut IgnoredFields) {
    let format = &calls.single().1.format;
    let thinks = format.thinking() != Thinking::Never;
    for (name, value) in variables.iter().filter(|(name, _)| !format.reads(name)) {
        if name == EFFORT {
            ignored_fields.note(effort, "a model that thinks does so as long as it likes");
        } else if !(thinks && *value == Value::Bool(true) && THINKING.contains(&name.as_str())) {
            ignored_fields.note(format!("{FIELD}.{name}"), "the model's chat template does not read it");
        }
    }
}
