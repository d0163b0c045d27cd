//! OpenAPI's keyword `nullable`, by which transformers and `Tool.of` mark an optional type, in JSON Schema's own terms.

use super::enforceable::each_part;
use serde_json::{Map, Value, json};

/// `schema` with `null` among the values of each part that is `nullable`. Templates get the schema as it was sent.
pub(super) fn spelled_out(schema: &Value) -> Value {
    let mut schema = schema.clone();
    if let Value::Object(schema) = &mut schema {
        spell_out(schema);
    }
    schema
}

fn spell_out(schema: &mut Map<String, Value>) {
    each_part(schema, spell_out);
    if schema.shift_remove("nullable") != Some(Value::Bool(true)) {
        return;
    }
    if ["$ref", "allOf", "oneOf", "const"].iter().any(|key| schema.contains_key(*key)) {
        let own = std::mem::take(schema);
        schema.insert("anyOf".into(), json!([own, { "type": "null" }]));
        return;
    }
    for (key, nothing) in [("type", json!("null")), ("enum", Value::Null), ("anyOf", json!({ "type": "null" }))] {
        match schema.get_mut(key) {
            Some(Value::Array(all)) if !all.contains(&nothing) => all.push(nothing),
            Some(one @ Value::String(_)) if *one != nothing => *one = json!([one, nothing]),
            _ => {}
        }
    }
}
