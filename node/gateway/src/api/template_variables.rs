//! Variables that callers set for the model's chat template: `chat_template_kwargs`, as vLLM's and SGLang's clients
//! send them, and efforts.

use super::fields::LEAVE_IT_OUT;
use super::{ApiError, IgnoredFields};
use crate::call::Calls;
use crate::text::{EFFORT, THINKING_FLAGS};
use serde_json::{Map, Value};

const FIELD: &str = "chat_template_kwargs";
/// Variables that the template gets from the request's own fields.
const TAKEN: [&str; 4] = ["messages", "tools", "add_generation_prompt", "continue_final_message"];

/// The variables of `chat_template_kwargs` with the effort among them, and whether the caller turns reasoning on or
/// off.
pub(crate) fn read(
    kwargs: Option<Value>,
    effort: Option<&str>,
) -> Result<(Map<String, Value>, Option<bool>), ApiError> {
    let mut variables = match kwargs {
        None => Map::new(),
        Some(Value::Object(variables)) => variables,
        Some(_) => return Err(ApiError::invalid(FIELD, "an object")),
    };
    if let Some(name) = TAKEN.into_iter().find(|name| variables.contains_key(*name)) {
        return Err(ApiError::unsupported(format!("{FIELD}.{name}"), LEAVE_IT_OUT));
    }
    let flags = THINKING_FLAGS.iter().filter_map(|name| variables.get(*name)?.as_bool());
    let thinking = flags.min().or(effort.map(|effort| effort != "none"));
    if let Some(effort) = effort.filter(|effort| *effort != "none") {
        variables.entry(EFFORT).or_insert_with(|| effort.into());
    }
    Ok((variables, thinking))
}

/// Notes the variables that the model's chat template does not read. `effort` is the API's field for an effort.
pub(crate) fn note(variables: &Map<String, Value>, calls: &Calls, effort: &str, ignored_fields: &mut IgnoredFields) {
    let format = &calls.single().1.format;
    let thinks = format.thinks() || format.has_thinking_switch();
    for (name, value) in variables.iter().filter(|(name, _)| !format.reads(name)) {
        // A flag works under either name, and a model without reasoning satisfies `false`.
        let is_honoured = THINKING_FLAGS.contains(&name.as_str()) && value.as_bool().is_some_and(|on| thinks || !on);
        if name == EFFORT {
            ignored_fields.note(effort, "a model that thinks does so as long as it likes");
        } else if !is_honoured {
            ignored_fields.note(format!("{FIELD}.{name}"), "the model's chat template does not read it");
        }
    }
}
