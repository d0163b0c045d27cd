//! Grammar rules for tool calls in XML: the parameters in the order of their schema, each in its own tag.

use super::grammar::{Rules, asked, literal, spaced};
use super::tools::parameters::{ANNOTATIONS, Parameters, Spelling, choices, resolved};
use super::tools::xml::{CDATA, Dialect};
use super::{ChatFormat, Function};
use serde_json::{Value, json};

/// The keywords of a tool's schema that a sequence of tags can enforce.
const ENFORCED: [&str; 4] = ["type", "properties", "required", "additionalProperties"];

impl Dialect {
    /// The text with which every call begins.
    pub(super) fn opening(&self) -> &'static str {
        self.wrapper.map_or(self.function.0.trim_end_matches(" name=\""), |(open, _)| open)
    }
}

/// The parameters of a function, for formats that write them one by one and not as a JSON object.
pub(super) struct Signature<'a> {
    pub(super) root: &'a Value,
    /// The name and the schema of each, and whether it is required.
    pub(super) parameters: Vec<(&'a str, &'a Value, bool)>,
    /// Whether parameters of any name may follow.
    pub(super) is_open: bool,
}

impl<'a> Signature<'a> {
    /// The error says why a strict schema cannot be enforced in this `syntax`.
    pub(super) fn of(function: &Function<'a>, syntax: &str) -> Result<Self, String> {
        let root = function.parameters.unwrap_or(&Value::Null);
        let object = resolved(root, root);
        let mut keywords = object.as_object().into_iter().flatten().map(|(key, _)| key.as_str());
        if let Some(key) = keywords.find(|k| function.strict && !ENFORCED.contains(k) && !ANNOTATIONS.contains(k)) {
            return Err(format!(
                "the model writes tool calls in {syntax}, so the schema of the strict tool {:?} may have only {} at its \
                 top level, got {key}",
                function.name,
                ENFORCED.join(", ")
            ));
        }
        let required: Vec<_> = object["required"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        let properties = object["properties"].as_object();
        let others = &object["additionalProperties"];
        let described = properties.into_iter().flatten().map(|(name, schema)| (name.as_str(), schema));
        let undescribed = required.iter().filter(|name| !properties.is_some_and(|all| all.contains_key(**name)));
        let all = described.chain(undescribed.map(|name| (*name, others)));
        Ok(Self {
            root,
            parameters: all.map(|(name, schema)| (name, schema, required.contains(&name))).collect(),
            is_open: properties.is_none() && object.is_object() && !function.strict && *others != false,
        })
    }
}

impl ChatFormat {
    /// Adds the rule `bare`: any text as a value, with the parameter's closing tag.
    pub(super) fn xml_text(&self, dialect: &Dialect, rules: &mut Rules) {
        let close = self.spelled(dialect.parameter_close);
        // A special token is never part of a text; a tag that is text ends the text before it.
        let name = if close.starts_with('<') { "unquoted" } else { "unquoted[lazy]" };
        if dialect.cdata {
            rules.add(name, &format!("/([^<](?s:.*))?/ {close}"));
            rules.add("cdata[lazy]", &format!("{} TEXT {}", literal(CDATA.0), literal(CDATA.1)));
            rules.add("bare", &format!("unquoted | cdata {close}"));
        } else {
            rules.add(name, &format!("TEXT {close}"));
            rules.add("bare", "unquoted");
        }
    }

    /// The rule for a call of `function` after [`Dialect::opening`], or why a strict schema cannot be enforced.
    pub(super) fn xml_call(&self, dialect: &Dialect, function: &Function<'_>) -> Result<String, String> {
        let Dialect { function: (before, behind), parameter, parameter_close, line, padding, .. } = dialect;
        let Signature { root, parameters, is_open } = Signature::of(function, "XML")?;
        let head = format!("{before}{}{behind}{line}", function.name);
        let mut rule = match head.strip_prefix(dialect.opening()) {
            Some(rest) => self.spelled(rest),
            None => self.spelled(&format!("{line}{head}")),
        };
        let spellings = Parameters::of(function);
        let line_feed = literal(line);
        for (name, schema, is_required) in parameters {
            let close = format!("{padding}{parameter_close}{line}");
            let value = match (spellings.spelling(name), choices(schema, root)) {
                (Spelling::Text, Some(values)) => {
                    let values: Vec<_> = values.iter().map(|value| self.spelled(&format!("{value}{close}"))).collect();
                    format!("({})", values.join(" | "))
                }
                (Spelling::Text, None) => format!("bare {line_feed}"),
                (Spelling::Literal(types), _) if types.has_string() => format!("bare {line_feed}"),
                (Spelling::Literal(_) | Spelling::Json, _) => {
                    let schema = spaced(asked(&standalone(schema, root), function.strict), function.strict);
                    format!("%json {schema} {}", self.spelled(&close))
                }
            };
            let open = self.spelled(&format!("{}{name}{}", parameter.0, dialect.before_value()));
            rule += &format!(" ({open} {value}){}", if is_required { "" } else { "?" });
            Rules::check_len(rule.len())?;
        }
        if is_open {
            let open = self.spelled(parameter.0);
            let opened = self.spelled(&dialect.before_value());
            rule += &format!(" ({open} /[A-Za-z0-9_.-]{{1,64}}/ {opened} bare {line_feed})*");
        }
        let mut tail = dialect.function_close.to_owned();
        tail.extend(dialect.wrapper.map(|(_, close)| format!("\n{close}")));
        Ok(format!("{rule} {}", self.spelled(&tail)))
    }
}

/// A part of `root` as a schema of its own, in which its references still resolve.
pub(super) fn standalone(schema: &Value, root: &Value) -> Value {
    let mut schema = if schema.is_null() { json!({}) } else { schema.clone() };
    if move_references(&mut schema) && schema.is_object() {
        let mut root = root.clone();
        move_references(&mut root);
        if let Some(root) = root.as_object_mut() {
            root.shift_remove("$id");
        }
        schema["$defs"] = json!({ "tool": root });
    }
    schema
}

/// Makes local references start at `$defs/tool`. Returns whether there are any.
fn move_references(schema: &mut Value) -> bool {
    let parts: Vec<&mut Value> = match schema {
        Value::Array(items) => items.iter_mut().collect(),
        Value::Object(map) => {
            if let Some(Value::String(path)) = map.get_mut("$ref")
                && path.starts_with('#')
            {
                path.insert_str(1, "/$defs/tool");
            }
            map.values_mut().collect()
        }
        _ => return false,
    };
    let moved = parts.into_iter().map(move_references).filter(|moved| *moved).count();
    moved > 0 || schema["$ref"].is_string()
}
