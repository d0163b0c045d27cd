//! The control routes as a part of the OpenAPI document, generated from their types.

use crate::routes::{self, Archive, Body, Chunk, PREFIX, Query, Route, Visitor};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};

/// The prefix of the names of generated schemas, which keeps them apart from those of the model APIs.
const SCHEMA_PREFIX: &str = "control.";

/// Replaces the control routes of `document`, and their schemas, with those that the types describe.
pub fn generate_into(document: &mut Value) {
    let settings = SchemaSettings::draft2020_12;
    let mut generated = Generator {
        paths: Map::new(),
        // A field with a default is optional in a request and always present in a response.
        requests: settings().for_deserialize().into_generator(),
        responses: settings().for_serialize().into_generator(),
    };
    routes::each(&mut generated);
    if let Some(paths) = document["paths"].as_object_mut() {
        paths.retain(|path, _| !path.starts_with(PREFIX));
        paths.extend(generated.paths);
    }
    if let Some(schemas) = document["components"]["schemas"].as_object_mut() {
        schemas.retain(|name, _| !name.starts_with(SCHEMA_PREFIX));
        for (side, mut generator) in [(REQUEST, generated.requests), (RESPONSE, generated.responses)] {
            let mut definitions = generator.take_definitions(true);
            definitions.sort_keys();
            let named = |(name, schema)| (format!("{SCHEMA_PREFIX}{side}{name}"), relocated(schema, side));
            schemas.extend(definitions.into_iter().map(named));
        }
    }
}

const REQUEST: &str = "request.";
const RESPONSE: &str = "";

/// `schema` with its references pointing into the document's components.
fn relocated(schema: impl Into<Value>, side: &str) -> Value {
    match schema.into() {
        Value::Object(fields) => fields.into_iter().map(|(key, value)| (key, relocated(value, side))).collect(),
        Value::Array(items) => items.into_iter().map(|item| relocated(item, side)).collect(),
        Value::String(text) => match text.strip_prefix("#/$defs/") {
            Some(name) => format!("#/components/schemas/{SCHEMA_PREFIX}{side}{name}").into(),
            None => text.into(),
        },
        other => other,
    }
}

struct Generator {
    paths: Map<String, Value>,
    requests: SchemaGenerator,
    responses: SchemaGenerator,
}

impl Visitor for Generator {
    fn visit<I: DescribedInput, O: JsonSchema, P: JsonSchema>(&mut self, route: Route<I, O, P>, summary: &str) {
        let path = route.path.replace("{*", "{");
        let mut operation = json!({ "summary": summary, "tags": ["Control"], "security": [{ "adminToken": [] }] });
        let name = path.split(['{', '}']).nth(1);
        let in_path = name.map(|name| {
            let schema = relocated(self.requests.subschema_for::<P>(), REQUEST);
            json!({ "name": name, "in": "path", "required": true, "schema": schema })
        });
        let parameters: Vec<Value> = in_path.into_iter().chain(I::parameters(&mut self.requests)).collect();
        if !parameters.is_empty() {
            operation["parameters"] = parameters.into();
        }
        if let Some(content) = I::content(&mut self.requests) {
            operation["requestBody"] = json!({ "required": true, "content": content });
        }
        let schema = relocated(self.responses.subschema_for::<O>(), RESPONSE);
        let media_type = schema["contentMediaType"].as_str().unwrap_or("application/json");
        operation["responses"] = json!({
            "200": { "description": "Success", "content": { media_type: { "schema": schema } } },
            "default": { "$ref": "#/components/responses/Error" },
        });
        let operations = self.paths.entry(format!("{PREFIX}{path}")).or_insert(Value::Null);
        operations[route.method.as_str().to_lowercase()] = operation;
    }
}

/// An [`Input`](routes::Input) in OpenAPI's terms.
pub(crate) trait DescribedInput {
    fn parameters(_: &mut SchemaGenerator) -> Vec<Value> {
        Vec::new()
    }

    fn content(_: &mut SchemaGenerator) -> Option<Value> {
        None
    }
}

impl DescribedInput for () {}

impl<T: JsonSchema> DescribedInput for Query<T> {
    fn parameters(generator: &mut SchemaGenerator) -> Vec<Value> {
        let query = relocated(T::json_schema(generator), REQUEST);
        let parameter = |(name, schema): (&String, &Value)| {
            let required = query["required"].as_array().is_some_and(|all| all.iter().any(|known| known == name));
            let mut schema = schema.clone();
            let description = schema.as_object_mut().and_then(|schema| schema.shift_remove("description"));
            let description = description.unwrap_or_else(|| "".into());
            json!({ "name": name, "in": "query", "required": required, "description": description, "schema": schema })
        };
        query["properties"].as_object().into_iter().flatten().map(parameter).collect()
    }
}

impl<T: JsonSchema> DescribedInput for Body<T> {
    fn content(generator: &mut SchemaGenerator) -> Option<Value> {
        Some(json!({ "application/json": { "schema": relocated(generator.subschema_for::<T>(), REQUEST) } }))
    }
}

impl DescribedInput for Chunk {
    fn content(_: &mut SchemaGenerator) -> Option<Value> {
        let schema = json!({ "description": "1,048,576 bytes of a task set's JSON lines, or fewer at the set's end" });
        Some(json!({ "application/octet-stream": { "schema": schema } }))
    }
}

impl DescribedInput for Archive {
    fn content(_: &mut SchemaGenerator) -> Option<Value> {
        let schema = json!({ "description": "A tar archive, gzipped or not, with `agent.toml` in it" });
        Some(json!({ "application/octet-stream": { "schema": schema } }))
    }
}
