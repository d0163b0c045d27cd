//! The caller's tools: the prompt's list, and tools that a message introduces later.

use crate::api::fields::{Object, objects};
use crate::api::{ApiError, IgnoredFields};
use crate::request::{INTRODUCED, function_tool};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Type of the provider's own search among deferred tools, which does not exist here.
const HOSTED_SEARCH: &str = "tool_search_tool_";

/// The tools of a request.
#[derive(Debug, Default)]
pub(super) struct Tools {
    /// Tools that can be called now, in the shape of OpenAI's chat completions.
    pub(super) callable: Vec<Value>,
    /// Names of tools whose input must match its schema.
    pub(super) strict: BTreeSet<String>,
    /// All tools by name; one with `defer_loading` can be called once a message refers to it.
    known: BTreeMap<String, Value>,
}

impl Tools {
    pub(super) fn read(tools: Option<Value>, ignored_fields: &mut IgnoredFields) -> Result<Self, ApiError> {
        let mut all = Self::default();
        let Some(tools) = tools else { return Ok(all) };
        let is_search = |tool: &Value| tool["type"].as_str().is_some_and(|kind| kind.starts_with(HOSTED_SEARCH));
        let searches: Vec<bool> = tools.as_array().into_iter().flatten().map(is_search).collect();
        // With the provider's search the deferred tools would never be found, so they are offered at once.
        let at_once = searches.contains(&true);
        for (tool, is_search) in objects("tools", tools)?.into_iter().zip(searches) {
            if is_search {
                ignored_fields
                    .note(tool.at("type"), "there is no such search here, and the model is offered all tools at once");
                continue;
            }
            let (name, deferred) = all.define(tool, ignored_fields)?;
            if (at_once || !deferred)
                && let Some(tool) = all.known.get(&name)
            {
                all.callable.push(tool.clone());
            }
        }
        Ok(all)
    }

    /// Reads a definition. Returns its name, and whether the tool is deferred until a message refers to it.
    fn define(&mut self, mut tool: Object, ignored_fields: &mut IgnoredFields) -> Result<(String, bool), ApiError> {
        if tool.text("type")?.is_some_and(|kind| kind != "custom") {
            return Err(ApiError::unsupported(tool.at("type"), "only \"custom\" is"));
        }
        let name = tool.need_text("name")?;
        if name.is_empty() {
            return Err(ApiError::invalid(tool.at("name"), "a name"));
        }
        let description = tool.text("description")?;
        let schema = tool.need("input_schema")?;
        if !schema.is_object() {
            return Err(ApiError::invalid(tool.at("input_schema"), "a JSON schema"));
        }
        if tool.bool("strict")? == Some(true) {
            self.strict.insert(name.clone());
        }
        let deferred = tool.bool("defer_loading")?.unwrap_or(false);
        // Input is streamed as it is sampled, with or without this field.
        tool.bool("eager_input_streaming")?;
        let by_the_model = |v: &Value| v.as_array().is_some_and(|callers| callers.contains(&json!("direct")));
        tool.refuse("allowed_callers", by_the_model, "only \"direct\" is")?;
        if tool.take("input_examples").is_some_and(|examples| examples != json!([])) {
            ignored_fields.note(tool.at("input_examples"), "the model is shown the schema only");
        }
        tool.ignore(&["cache_control"]);
        tool.finish()?;
        self.known.insert(name.clone(), function_tool(&name, description.as_deref(), Some(&schema)));
        Ok((name, deferred))
    }

    /// Replaces each `tool_reference` in a tool's result by the definition that it names.
    pub(super) fn resolve(&mut self, at: &str, content: &mut Value) -> Result<(), ApiError> {
        for (i, part) in content.as_array_mut().into_iter().flatten().enumerate() {
            if part["type"] == "tool_reference" {
                let mut reference = Object::new(format!("{at}[{i}]"), part.take())?;
                let name = reference.need_text("tool_name")?;
                reference.ignore(&["type", "cache_control"]);
                let text = self.introduce(&name, reference.at("tool_name"))?;
                reference.finish()?;
                *part = json!({ "type": "text", "text": text });
            }
        }
        Ok(())
    }

    /// The text that tells the model of a tool within a conversation; from there on it can be called.
    fn introduce(&mut self, name: &str, at: String) -> Result<String, ApiError> {
        let Some(tool) = self.known.get(name) else {
            return Err(ApiError::invalid(at, "the name of one of `tools`"));
        };
        if !self.callable.iter().any(|t| t["function"]["name"] == name) {
            let mut tool = tool.clone();
            tool[INTRODUCED] = true.into();
            self.callable.push(tool);
        }
        // Claude Code's `ToolSearch` tells the model to expect these words.
        Ok(format!("<functions>\n<function>{}</function>\n</functions>\n", tool["function"]))
    }

    /// The text for a system message's block that offers a tool from there on (`tool_addition`) or withdraws it
    /// (`tool_removal`).
    pub(super) fn change(
        &mut self,
        added: bool,
        block: &mut Object,
        ignored_fields: &mut IgnoredFields,
    ) -> Result<String, ApiError> {
        let mut tool = Object::new(block.at("tool"), block.need("tool")?)?;
        let kind = tool.need_text("type")?;
        let name = match kind.as_str() {
            "tool_reference" => tool.need_text("name")?,
            "tool_definition" if added => {
                let definition = Object::new(tool.at("definition"), tool.need("definition")?)?;
                self.define(definition, ignored_fields)?.0
            }
            _ => {
                let why = format!("only references to `tools` and definitions are, and this is {kind:?}");
                return Err(ApiError::unsupported(tool.at("type"), &why));
            }
        };
        let at = tool.at("name");
        tool.finish()?;
        if added {
            return Ok(format!("From now on you can also call:\n{}", self.introduce(&name, at)?));
        }
        // The prompt's list is history: a call of a tool in it is still read as one.
        self.callable.retain(|t| t["function"]["name"] != name || t.get(INTRODUCED).is_none());
        Ok(format!("From now on you can no longer call {name}.\n"))
    }
}
