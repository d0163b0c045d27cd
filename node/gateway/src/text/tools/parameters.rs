//! The types of a tool's parameters, for formats that write every value as bare text.

use super::literal;
use crate::text::{Function, nullable};
use serde_json::Value;
use std::collections::HashMap;

/// A set of JSON types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::text) struct Types(u8);

impl Types {
    /// A `number` that is no `integer` has the bit of the former alone.
    const NAMES: [&str; 7] = ["string", "null", "boolean", "integer", "number", "array", "object"];
    const STRING: Self = Self(1);
    const OPTIONAL_STRING: Self = Self(0b11);
    const INTEGER: Self = Self(0b1000);
    const FRACTION: Self = Self(0b1_0000);
    const ANY: Self = Self(0b111_1111);

    fn named(name: &str) -> Self {
        match Self::NAMES.iter().position(|known| *known == name).map_or(Self::ANY, |bit| Self(1 << bit)) {
            Self::FRACTION => Self(Self::FRACTION.0 | Self::INTEGER.0),
            types => types,
        }
    }

    /// The type of a value in valid JSON.
    fn of(json: &str) -> Self {
        match json.chars().next() {
            Some('"') => Self::STRING,
            Some('n') => Self::named("null"),
            Some('t' | 'f') => Self::named("boolean"),
            Some('[') => Self::named("array"),
            Some('{') => Self::named("object"),
            _ if json.contains(['.', 'e', 'E']) => Self::FRACTION,
            _ => Self::INTEGER,
        }
    }

    fn has(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    /// Whether any text is a value of one of these types.
    pub(in crate::text) fn has_string(self) -> bool {
        self.has(Self::STRING)
    }
}

/// How the text of a parameter stands for its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::text) enum Spelling {
    /// The text is the string.
    Text,
    /// A literal of one of these types, in JSON or Python, or else a string without quotes.
    Literal(Types),
    /// JSON, strings included. A strict tool's grammar can enforce constraints such as `pattern` only on JSON.
    Json,
}

impl Spelling {
    /// The spelling of a parameter that no schema describes.
    pub(super) const UNKNOWN: Self = Self::Literal(Types::ANY);

    /// The value of `text` as JSON. Text that does not fit the schema is left for the agent to refuse.
    pub(super) fn json(self, text: &str) -> String {
        let trimmed = text.trim();
        let in_json = || serde_json::from_str::<Value>(trimmed).ok().map(|_| trimmed.to_owned());
        let value = match self {
            Self::Text => None,
            Self::Json => in_json(),
            Self::Literal(types) if types.has_string() => {
                // Templates that print `{{ value }}` teach these spellings. `0x10` or `(1)` is more likely a string.
                let is_printed = trimmed.starts_with(['[', '{']) || ["True", "False", "None"].contains(&trimmed);
                let value = in_json().or_else(|| literal::to_json(trimmed).filter(|_| is_printed));
                value.filter(|json| Types::of(json) != Types::STRING && types.has(Types::of(json)))
            }
            Self::Literal(_) => in_json().or_else(|| literal::to_json(trimmed)),
        };
        value.unwrap_or_else(|| Value::from(text).to_string())
    }
}

/// The spellings of a function's parameters.
#[derive(Debug)]
pub(in crate::text) struct Parameters {
    named: HashMap<String, Spelling>,
    others: Spelling,
    strict: bool,
}

impl Parameters {
    pub(in crate::text) fn of(function: &Function<'_>) -> Self {
        let root = &function.parameters.map(nullable::spelled_out).unwrap_or_default();
        let object = resolved(root, root);
        let spelling = |schema| spelling(schema, root, function.strict);
        let properties = object["properties"].as_object().into_iter().flatten();
        let named = properties.map(|(name, schema)| (name.clone(), spelling(schema))).collect();
        Self { named, others: spelling(&object["additionalProperties"]), strict: function.strict }
    }

    pub(in crate::text) fn spelling(&self, name: &str) -> Spelling {
        self.named.get(name).copied().unwrap_or(self.others)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.named.keys().map(String::as_str)
    }

    pub(super) fn is_strict(&self) -> bool {
        self.strict
    }
}

/// Keywords that do not constrain a value.
pub(in crate::text) const ANNOTATIONS: [&str; 9] =
    ["title", "description", "default", "examples", "$comment", "$schema", "$id", "$defs", "definitions"];
/// Most subschemas that are visited for one parameter, as references may form a cycle.
const SUBSCHEMAS_MAX: usize = 64;

/// The schema that `schema` refers to, if it says nothing else; otherwise `schema`.
pub(in crate::text) fn resolved<'a>(schema: &'a Value, root: &'a Value) -> &'a Value {
    target(schema, root).filter(|_| has_only(schema, &["$ref"])).unwrap_or(schema)
}

pub(in crate::text) fn target<'a>(schema: &Value, root: &'a Value) -> Option<&'a Value> {
    root.pointer(schema["$ref"].as_str()?.strip_prefix('#')?)
}

pub(in crate::text) fn has_only(schema: &Value, keywords: &[&str]) -> bool {
    let mut keys = schema.as_object().into_iter().flatten().map(|(key, _)| key.as_str());
    keys.all(|key| keywords.contains(&key) || ANNOTATIONS.contains(&key))
}

/// The values of a parameter that is one of some strings.
pub(in crate::text) fn choices<'a>(schema: &'a Value, root: &'a Value) -> Option<Vec<&'a str>> {
    let schema = resolved(schema, root);
    let values = listed(schema).filter(|values| !values.is_empty() && has_only(schema, &["type", "enum", "const"]))?;
    values.iter().map(Value::as_str).collect()
}

pub(in crate::text) fn listed(schema: &Value) -> Option<&[Value]> {
    schema.get("const").map(std::slice::from_ref).or_else(|| schema["enum"].as_array().map(Vec::as_slice))
}

fn spelling(schema: &Value, root: &Value, strict: bool) -> Spelling {
    let (mut types, mut constrained) = (0, false);
    let mut open = vec![schema];
    for _ in 0..SUBSCHEMAS_MAX {
        let Some(schema) = open.pop() else { break };
        constrained |= !has_only(schema, &["type"]) && !has_only(schema, &["anyOf"]) && !has_only(schema, &["$ref"]);
        let parts = ["anyOf", "oneOf", "allOf"].into_iter().filter_map(|key| schema[key].as_array()).flatten();
        let parts: Vec<_> = parts.chain(target(schema, root)).take(SUBSCHEMAS_MAX).collect();
        types |= match (listed(schema), &schema["type"]) {
            (Some(values), _) => {
                values.iter().take(SUBSCHEMAS_MAX).fold(0, |all, value| all | Types::of(&value.to_string()).0)
            }
            (None, Value::String(name)) => Types::named(name).0,
            (None, Value::Array(names)) => {
                names.iter().take(SUBSCHEMAS_MAX).filter_map(Value::as_str).fold(0, |all, n| all | Types::named(n).0)
            }
            _ if parts.is_empty() => Types::ANY.0,
            _ => {
                open.extend(parts);
                0
            }
        };
    }
    match if open.is_empty() && types != 0 { Types(types) } else { Types::ANY } {
        Types::STRING if !strict || !constrained || choices(schema, root).is_some() => Spelling::Text,
        types if !strict || (types == Types::OPTIONAL_STRING && !constrained) => Spelling::Literal(types),
        _ => Spelling::Json,
    }
}
