//! The tools of a request. The model is offered the functions of all namespaces in one list, and the caller gets each
//! call back under its own names.

use crate::api::fields::{LEAVE_IT_OUT, Object, is_false, objects};
use crate::api::{ApiError, IgnoredFields};
use crate::request::function_tool;
use crate::settings::ToolChoice;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The tools as a model is offered them.
#[derive(Debug, Default)]
pub(super) struct Tools {
    /// Functions in the shape of chat completions.
    pub(super) list: Vec<Value>,
    /// Names of those whose arguments must match their schema.
    pub(super) strict: BTreeSet<String>,
    pub(super) names: Names,
}

/// Functions of namespaces, by the names that the model uses.
#[derive(Debug, Default)]
pub(super) struct Names(BTreeMap<String, (String, String)>);

impl Names {
    /// The name by which the model knows a function.
    pub(super) fn offered(&self, namespace: Option<String>, name: String) -> String {
        let Some(namespace) = namespace else { return name };
        let own = (namespace, name);
        let known = self.0.iter().find(|(_, of_caller)| **of_caller == own).map(|(offered, _)| offered.clone());
        known.unwrap_or(own.1)
    }

    /// The name by which the caller knows a function, with its namespace if it has one.
    pub(super) fn of_caller<'a>(&'a self, offered: &'a str) -> (Option<&'a str>, &'a str) {
        match self.0.get(offered) {
            Some((namespace, name)) => (Some(namespace), name),
            None => (None, offered),
        }
    }
}

/// A function as the caller defined it.
struct Function {
    path: String,
    namespace: Option<String>,
    name: String,
    description: Option<String>,
    parameters: Option<Value>,
    strict: bool,
}

/// Whether the provider runs such a tool by itself, without the caller's data: an answer without it is still right.
/// Clients offer these unasked.
fn is_hosted(kind: &str) -> bool {
    // Web search has dated names too.
    kind.starts_with("web_search") || matches!(kind, "code_interpreter" | "image_generation" | "tool_search")
}

/// Reads `tools`, and notes those that are left out.
pub(super) fn read(tools: Value, choice: &ToolChoice, ignored_fields: &mut IgnoredFields) -> Result<Tools, ApiError> {
    let mut functions = Vec::new();
    for mut tool in objects("tools", tools)? {
        match tool.need_text("type")?.as_str() {
            "function" => functions.push(function(tool, None, ignored_fields)?),
            "namespace" => {
                let name = name(&mut tool)?;
                if tool.text("description")?.is_some() {
                    ignored_fields.note(tool.at("description"), "the model is offered its functions without it");
                }
                let inner = tool.need("tools")?;
                for mut tool_in_it in objects(&tool.at("tools"), inner)? {
                    if tool_in_it.need_text("type")? != "function" {
                        return Err(ApiError::unsupported(
                            tool_in_it.at("type"),
                            "only \"function\" is in a namespace",
                        ));
                    }
                    functions.push(function(tool_in_it, Some(name.clone()), ignored_fields)?);
                }
                tool.finish()?;
            }
            // Where some tool must be called, leaving this one out would force another.
            kind if is_hosted(kind) && !matches!(choice, ToolChoice::Required(None)) => {
                ignored_fields
                    .note(tool.at("type"), format!("there is no {kind} here, and the model is not offered it"));
            }
            _ => return Err(ApiError::unsupported(tool.at("type"), "only functions and namespaces of them are")),
        }
    }
    offer(functions)
}

fn name(tool: &mut Object) -> Result<String, ApiError> {
    let name = tool.need_text("name")?;
    if name.is_empty() { Err(ApiError::invalid(tool.at("name"), "a name")) } else { Ok(name) }
}

fn function(
    mut tool: Object,
    namespace: Option<String>,
    ignored_fields: &mut IgnoredFields,
) -> Result<Function, ApiError> {
    let name = name(&mut tool)?;
    let description = tool.text("description")?;
    let parameters = tool.take("parameters");
    if parameters.as_ref().is_some_and(|p| !p.is_object()) {
        return Err(ApiError::invalid(tool.at("parameters"), "a JSON schema"));
    }
    let strict = tool.bool("strict")? == Some(true);
    if tool.bool("defer_loading")? == Some(true) {
        ignored_fields.note(tool.at("defer_loading"), "the model is offered the tool at once");
    }
    if tool.take("output_schema").is_some() {
        ignored_fields.note(tool.at("output_schema"), "the model is not told what results look like");
    }
    let direct = |v: &Value| v.as_array().is_some_and(|callers| callers.iter().any(|c| c == "direct"));
    tool.refuse("allowed_callers", direct, "the model calls tools itself")?;
    tool.refuse("async", is_false, LEAVE_IT_OUT)?;
    let path = tool.at("name");
    tool.finish()?;
    Ok(Function { path, namespace, name, description, parameters, strict })
}

/// Names each function uniquely: by its own name, with the namespace before it if others have the same.
fn offer(functions: Vec<Function>) -> Result<Tools, ApiError> {
    let mut called = BTreeMap::<String, usize>::new();
    for function in &functions {
        *called.entry(function.name.clone()).or_default() += 1;
    }
    let mut tools = Tools::default();
    for Function { path, namespace, name, description, parameters, strict } in functions {
        let offered = match &namespace {
            Some(namespace) if called[&name] > 1 => format!("{namespace}__{name}"),
            _ => name.clone(),
        };
        if let Some(namespace) = namespace {
            let taken = offered != name && called.contains_key(&offered);
            if tools.names.0.insert(offered.clone(), (namespace, name)).is_some() || taken {
                return Err(ApiError::invalid(path, "a name that no other tool has"));
            }
        }
        if strict {
            tools.strict.insert(offered.clone());
        }
        tools.list.push(function_tool(&offered, description.as_deref(), parameters.as_ref()));
    }
    Ok(tools)
}
