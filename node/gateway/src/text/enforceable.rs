//! Schemas reduced to the parts that a grammar can enforce, for answers that need not match them in full.
//!
//! Callers' tools have schemas with look-ahead in patterns, keywords with values of the wrong kind, and empty enums.
//! The serving node compiles grammars by llguidance, which passes over unknown keywords and refuses these, and the call
//! with them.

use llguidance::api::ParserLimits;
use llguidance::{GrammarBuilder, JsonCompileOptions};
use serde_json::{Map, Value};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The limits of the node's engines (`starling-engine`'s `grammar.rs`).
fn limits() -> ParserLimits {
    ParserLimits { initial_lexer_fuel: 500_000, max_grammar_size: 100_000, ..ParserLimits::default() }
}

/// Keywords for the parts of a value, which say nothing of their content.
const STRUCTURE: [&str; 16] = [
    "type",
    "properties",
    "required",
    "additionalProperties",
    "items",
    "prefixItems",
    "enum",
    "const",
    "anyOf",
    "oneOf",
    "allOf",
    "$ref",
    "$defs",
    "definitions",
    "$id",
    "$schema",
];

/// `schema` without the parts that cannot be enforced; in the worst case an empty schema.
pub(super) fn enforceable(mut schema: Map<String, Value>) -> Map<String, Value> {
    let steps: [fn(&mut Map<String, Value>); 3] = [|_as_it_is| {}, patterns, details];
    for leave_out in steps {
        leave_out(&mut schema);
        if compiles(&schema) {
            return schema;
        }
    }
    Map::new()
}

fn compiles(schema: &Map<String, Value>) -> bool {
    let options = JsonCompileOptions { lenient: true, ..JsonCompileOptions::default() };
    let schema = Value::Object(schema.clone());
    let compile = || options.json_to_llg(GrammarBuilder::new(None, limits()), schema).is_ok();
    catch_unwind(AssertUnwindSafe(compile)).unwrap_or(false)
}

/// Removes the patterns that do not compile by themselves.
fn patterns(schema: &mut Map<String, Value>) {
    let alone = |key: &str, value: Value| compiles(&Map::from_iter([(key.to_owned(), value)]));
    if schema.get("pattern").is_some_and(|pattern| !alone("pattern", pattern.clone())) {
        schema.remove("pattern");
    }
    if schema.get("patternProperties").is_some_and(|patterns| !alone("patternProperties", patterns.clone())) {
        // Without the patterns `additionalProperties` would forbid the properties that they allow.
        schema.remove("patternProperties");
        schema.remove("additionalProperties");
    }
    each_part(schema, patterns);
}

/// Removes all keywords but those for the structure.
fn details(schema: &mut Map<String, Value>) {
    if schema.remove("patternProperties").is_some() {
        schema.remove("additionalProperties");
    }
    schema.retain(|key, _| STRUCTURE.contains(&key.as_str()));
    each_part(schema, details);
}

/// Calls `f` with every direct subschema of `schema`.
pub(super) fn each_part(schema: &mut Map<String, Value>, f: fn(&mut Map<String, Value>)) {
    for (key, value) in schema {
        match (key.as_str(), value) {
            // These contain values, not schemas.
            ("enum" | "const" | "default" | "examples", _) => {}
            ("properties" | "patternProperties" | "$defs" | "definitions", Value::Object(named)) => {
                named.values_mut().filter_map(Value::as_object_mut).for_each(f);
            }
            (_, Value::Object(part)) => f(part),
            (_, Value::Array(parts)) => parts.iter_mut().filter_map(Value::as_object_mut).for_each(f),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn left(schema: Value) -> Value {
        let Value::Object(schema) = schema else { unreachable!("a schema") };
        Value::Object(enforceable(schema))
    }

    #[test]
    fn only_what_cannot_be_enforced_is_left_out() {
        let good = json!({ "type": "object", "properties": {
            "pattern": { "type": "string", "pattern": "^[a-z]+$" }, "n": { "type": "integer", "minimum": 1 } } });
        assert_eq!(left(good.clone()), good);
        let mut bad = good.clone();
        bad["properties"]["slug"] = json!({ "type": "string", "maxLength": 9, "pattern": "^(?!-)[a-z-]+$" });
        bad["properties"]["word"] = json!({ "type": "string", "pattern": "\\bword\\b" });
        let mut want = good.clone();
        want["properties"]["slug"] = json!({ "type": "string", "maxLength": 9 });
        want["properties"]["word"] = json!({ "type": "string" });
        assert_eq!(left(bad), want);
        // The keys have an impossible pattern, so any key is allowed.
        let keys = json!({ "type": "object", "patternProperties": { "^(?=x)": {} }, "additionalProperties": false });
        assert_eq!(left(keys), json!({ "type": "object" }));
    }

    #[test]
    fn details_go_before_the_structure_and_that_before_the_call() {
        // Some generators write a number as text.
        let odd = json!({ "type": "object", "required": ["n"], "properties": { "n": { "type": "integer", "minimum": "1" } } });
        let want = json!({ "type": "object", "required": ["n"], "properties": { "n": { "type": "integer" } } });
        assert_eq!(left(odd), want);
        for hopeless in [
            json!({ "type": "object", "properties": { "f": { "type": "file" } } }),
            json!({ "type": "object", "properties": { "f": { "$ref": "#/$defs/none" } } }),
        ] {
            assert_eq!(left(hopeless.clone()), json!({}), "{hopeless}");
        }
    }
}
