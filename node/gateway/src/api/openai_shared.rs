//! Fields that chat completions and responses have in common, one of them with a level of nesting more: the form of the
//! answer, and the tools that it calls.

use super::ApiError;
use super::fields::{Object, objects};
use crate::settings::ToolChoice;
use crate::text::Output;
use serde_json::{Value, json};

/// Reason why a verbosity changes nothing.
pub(crate) const AS_MUCH_AS_IT_LIKES: &str = "a model writes as much as it likes";
/// Reason why a tier or a priority changes nothing.
pub(crate) const ONE_TIER: &str = "all calls are served alike";

/// The place of an object's details: a field of its own (chat completions), or beside its type (responses).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Nesting {
    Inner,
    Beside,
}

impl Nesting {
    /// The details of `object`, whose type is also the name of their field.
    fn details(self, mut object: Object, field: &str) -> Result<Object, ApiError> {
        match self {
            Self::Beside => Ok(object),
            Self::Inner => {
                let inner = object.need(field)?;
                let inner = Object::new(object.at(field), inner);
                object.finish()?;
                inner
            }
        }
    }

    /// The name of a function: `{"type": "function", "function": {"name": …}}` or `{"type": "function", "name": …}`.
    fn function(self, mut object: Object) -> Result<String, ApiError> {
        if object.need_text("type")? != "function" {
            return Err(ApiError::unsupported(object.at("type"), "only \"function\" is"));
        }
        let mut function = self.details(object, "function")?;
        let name = function.need_text("name")?;
        function.finish()?;
        Ok(name)
    }
}

/// Reads `response_format`, or `text.format`: the required form of the answer, `None` for any text.
pub(crate) fn output(path: &str, value: Value, nesting: Nesting) -> Result<Option<Output>, ApiError> {
    let mut format = Object::new(path, value)?;
    match format.need_text("type")?.as_str() {
        "text" => format.finish().map(|()| None),
        "json_object" => {
            format.finish()?;
            Ok(Some(Output { schema: json!({ "type": "object" }), strict: true }))
        }
        "json_schema" => {
            let mut details = nesting.details(format, "json_schema")?;
            let schema = details.need("schema")?;
            if !schema.is_object() {
                return Err(ApiError::invalid(details.at("schema"), "a JSON schema"));
            }
            let strict = details.bool("strict")?.unwrap_or(false);
            // Labels of the schema.
            details.ignore(&["name", "description"]);
            details.finish()?;
            Ok(Some(Output { schema, strict }))
        }
        _ => Err(ApiError::unsupported(format.at("type"), "only text, json_object and json_schema are")),
    }
}

/// Reads `tool_choice`. The flag says whether there may be one call only.
pub(crate) fn tool_choice(value: Option<Value>, nesting: Nesting) -> Result<(ToolChoice, bool), ApiError> {
    let value = match value {
        None => return Ok((ToolChoice::Auto(None), false)),
        Some(Value::String(s)) => {
            return match s.as_str() {
                "auto" => Ok((ToolChoice::Auto(None), false)),
                "none" => Ok((ToolChoice::None, false)),
                "required" => Ok((ToolChoice::Required(None), false)),
                _ => Err(ApiError::invalid("tool_choice", "auto, none, required or a tool")),
            };
        }
        Some(value) => value,
    };
    let kind = value["type"].as_str().unwrap_or_default().to_owned();
    let mut choice = Object::new("tool_choice", value)?;
    if kind != "allowed_tools" {
        return Ok((ToolChoice::Required(Some(vec![nesting.function(choice)?])), true));
    }
    choice.ignore(&["type"]);
    let mut allowed = nesting.details(choice, "allowed_tools")?;
    let mode = allowed.need_text("mode")?;
    let tools = allowed.need("tools")?;
    let tools = objects(&allowed.at("tools"), tools)?;
    let names = tools.into_iter().map(|t| nesting.function(t)).collect::<Result<_, _>>()?;
    let choice = match mode.as_str() {
        "auto" => ToolChoice::Auto(Some(names)),
        "required" => ToolChoice::Required(Some(names)),
        _ => return Err(ApiError::invalid(allowed.at("mode"), "auto or required")),
    };
    allowed.finish()?;
    Ok((choice, false))
}
