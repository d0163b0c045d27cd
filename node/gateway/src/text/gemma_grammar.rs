//! Grammar rules for the arguments of Gemma 4's calls. Values are in the model's own notation, with keys in the
//! alphabetical order of its template. A part of a strict schema that these rules cannot enforce is written as JSON.

use super::grammar::{Rules, asked, literal, spaced};
use super::tools::gemma::{QUOTE, write, write_key};
use super::tools::parameters::{has_only, listed, resolved, target};
use super::xml_grammar::standalone;
use super::{ChatFormat, Function};
use serde_json::Value;
use std::collections::{BTreeSet, HashMap};

/// The keywords that rules enforce on a schema with a `type`. Those of numbers are left to `%json`.
const ENFORCED: [&str; 12] = [
    "type",
    "properties",
    "required",
    "additionalProperties",
    "items",
    "minItems",
    "maxItems",
    "minimum",
    "maximum",
    "exclusiveMinimum",
    "exclusiveMaximum",
    "multipleOf",
];

impl ChatFormat {
    /// Adds the rules `string` and `any`, for values without constraints.
    pub(super) fn gemma_values(&self, rules: &mut Rules) {
        let quote = self.spelled(QUOTE);
        // A special token is never part of a text; a quote that is text ends the text before it.
        rules.add(if quote.starts_with('<') { "quoted" } else { "quoted[lazy]" }, &format!("TEXT {quote}"));
        rules.add("string", &format!("{quote} quoted"));
        rules.add("KEY", "/[A-Za-z0-9_.-]{1,64}:/");
        rules.add("NUMBER", r"/-?(0|[1-9][0-9]{0,17})(\.[0-9]{1,17})?/");
        let (array, object) = (r#""[" (any ("," any)*)? "]""#, r#""{" (KEY any ("," KEY any)*)? "}""#);
        rules.add("any", &format!(r#"string | NUMBER | "true" | "false" | "null" | {array} | {object}"#));
    }

    /// The expression for the arguments of `function`, whose rules are added under names that begin with `prefix`.
    pub(super) fn gemma_arguments(
        &self,
        function: &Function<'_>,
        prefix: &str,
        rules: &mut Rules,
    ) -> Result<String, String> {
        let Some(parameters) = function.parameters else { return Ok(literal("{}")) };
        let (root, strict) = (&Value::Object(asked(parameters, function.strict)), function.strict);
        let object = resolved(root, root);
        if strict && !has_only(object, &ENFORCED) {
            return Ok(format!("%json {}", function.schema()));
        }
        let (references, pending) = (HashMap::new(), Vec::new());
        let mut writer = Writer { format: self, rules, root, strict, prefix, count: 0, references, pending };
        let arguments = writer.object(object)?;
        while let Some((name, schema)) = writer.pending.pop() {
            let body = writer.value(schema)?;
            writer.rules.add(&name, &body);
            writer.rules.check()?;
        }
        Ok(arguments)
    }
}

/// Writes the rules for one function. Its errors say that the grammar has grown too long.
struct Writer<'a> {
    format: &'a ChatFormat,
    rules: &'a mut Rules,
    root: &'a Value,
    strict: bool,
    prefix: &'a str,
    count: usize,
    /// The rule for each `$ref`.
    references: HashMap<&'a str, String>,
    /// Rules of references that are still to be written: a chain of references may be too long for recursion.
    pending: Vec<(String, &'a Value)>,
}

impl<'a> Writer<'a> {
    fn name(&mut self) -> String {
        self.count += 1;
        format!("{}_{}", self.prefix, self.count)
    }

    fn rule(&mut self, body: &str) -> Result<String, String> {
        let name = self.name();
        self.rules.add(&name, body);
        self.rules.check().map(|()| name)
    }

    fn json(&mut self, schema: &Value) -> Result<String, String> {
        self.rule(&format!("%json {}", spaced(asked(&standalone(schema, self.root), self.strict), self.strict)))
    }

    /// The name of a rule for the values of `schema`.
    fn value(&mut self, schema: &'a Value) -> Result<String, String> {
        let strict = self.strict;
        let fits = |keywords: &[&str]| !strict || has_only(schema, keywords);
        if let (Some(path), Some(target)) = (schema["$ref"].as_str(), target(schema, self.root))
            && fits(&["$ref"])
        {
            if !self.references.contains_key(path) {
                let name = self.name();
                self.references.insert(path, name.clone());
                self.pending.push((name, target));
            }
            return Ok(self.references[path].clone());
        }
        let either = schema["anyOf"].as_array().or(schema["oneOf"].as_array());
        let either = either.or(schema["allOf"].as_array().filter(|parts| parts.len() == 1));
        let alternatives: Result<Vec<_>, _> = match (listed(schema), either, &schema["type"]) {
            (Some(values), ..) if fits(&["type", "enum", "const"]) => {
                Ok(values.iter().map(|value| self.format.spelled(&write(value))).collect())
            }
            (None, _, Value::String(kind)) if fits(&ENFORCED) => self.typed(kind, schema).map(|rule| vec![rule]),
            (None, _, Value::Array(kinds)) if fits(&ENFORCED) => {
                kinds.iter().filter_map(Value::as_str).map(|kind| self.typed(kind, schema)).collect()
            }
            (None, Some(parts), _) if fits(&["anyOf"]) => parts.iter().map(|part| self.value(part)).collect(),
            _ => Ok(Vec::new()),
        };
        match alternatives?.join(" | ") {
            body if !body.is_empty() => self.rule(&body),
            _ if strict && (*schema == false || !has_only(schema, &[])) => self.json(schema),
            _ => Ok("any".into()),
        }
    }

    /// The expression for the values of `schema` that have the type `kind`.
    fn typed(&mut self, kind: &str, schema: &'a Value) -> Result<String, String> {
        match kind {
            "string" => Ok("string".into()),
            "boolean" => Ok(r#""true" | "false""#.into()),
            "null" => Ok(literal("null")),
            "object" => self.object(schema),
            "array" if !(self.strict && schema["items"].is_array()) => {
                let (min, max) = (schema["minItems"].as_u64().unwrap_or(0), schema["maxItems"].as_u64());
                if max == Some(0) || schema["items"] == false {
                    return Ok(literal("[]"));
                }
                let item = self.value(&schema["items"])?;
                let more = match max.map(|max| max - 1) {
                    Some(0) => String::new(),
                    most => {
                        let most = most.map(|most| most.to_string()).unwrap_or_default();
                        format!(r#"("," {item}){{{},{most}}}"#, min.saturating_sub(1))
                    }
                };
                Ok(format!(r#""[" ({item} {more}){} "]""#, if min == 0 { "?" } else { "" }))
            }
            _ => {
                let mut schema = schema.clone();
                schema["type"] = kind.into();
                self.json(&schema)
            }
        }
    }

    fn object(&mut self, schema: &'a Value) -> Result<String, String> {
        let others = &schema["additionalProperties"];
        let required: BTreeSet<_> =
            schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        let described = schema["properties"].as_object().into_iter().flatten().filter(|(_, part)| **part != false);
        let undescribed = required.iter().filter(|name| schema["properties"].get(name).is_none());
        let described = described.map(|(name, part)| (name.as_str(), part));
        let mut members: Vec<_> = described.chain(undescribed.map(|name| (*name, others))).collect();
        if members.is_empty() && *others != false {
            let value = self.value(others)?;
            return Ok(format!(r#""{{" (KEY {value} ("," KEY {value})*)? "}}""#));
        }
        members.sort_by_cached_key(|(name, _)| name.to_lowercase());
        // From the last member backwards: the members from here on after a comma, and those that may come first.
        let (mut later, mut first) = (String::new(), Vec::new());
        for (name, part) in members.into_iter().rev() {
            let member = format!("{} {}", literal(&write_key(name)), self.value(part)?);
            let is_required = required.contains(name);
            if is_required {
                first.clear();
            }
            first.push(format!("{member} {later}"));
            later = self.rule(&format!(r#"("," {member}){} {later}"#, if is_required { "" } else { "?" }))?;
        }
        Ok(match first.join(" | ") {
            members if members.is_empty() => literal("{}"),
            members => format!(r#""{{" ({members}){} "}}""#, if required.is_empty() { "?" } else { "" }),
        })
    }
}
