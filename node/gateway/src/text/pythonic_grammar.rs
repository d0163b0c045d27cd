//! Grammar rules for tool calls in Python's syntax. Values are JSON, and simple ones may also be spelled as in Python.

use super::grammar::{Rules, asked, literal, spaced};
use super::tools::parameters::{choices, has_only};
use super::tools::pythonic::CallList;
use super::xml_grammar::{Signature, standalone};
use super::{ChatFormat, Form, Function};
use serde_json::{Map, Value};

impl ChatFormat {
    /// Adds the rules `calls` and `mixed`.
    pub(super) fn pythonic_calls(&self, list: &CallList, form: &Form<'_>, rules: &mut Rules) -> Result<(), String> {
        rules.add("QUOTED", r#"/'([^'\\]|\\[\\'"nrt])*'/"#);
        let mut functions = Vec::new();
        for (index, function) in form.functions.iter().enumerate() {
            let arguments = arguments(function, &format!("call_{index}"), rules)?;
            functions.push(format!(r#"{} {arguments} ")""#, literal(&format!("{}(", function.name))));
        }
        rules.add("function", &functions.join(" | "));
        let more = if form.one_call { String::new() } else { format!("({} function)*", literal(list.separator)) };
        let close = self.spelled(&[list.brackets.1, list.close].concat());
        rules.add("body", &format!("{} function {more} {close}", literal(list.brackets.0)));
        rules.add("calls", "call");
        rules.add_call_and_mixed(&self.spelled(list.open), form.one_call);
        Ok(())
    }
}

/// The expression for the arguments of `function`, whose rules are added under names that begin with `prefix`.
fn arguments(function: &Function<'_>, prefix: &str, rules: &mut Rules) -> Result<String, String> {
    let Signature { root, parameters, is_open } = Signature::of(function, "Python")?;
    // Built from the last parameter backwards: the arguments from here on after a comma, and those that may come first.
    let mut later = String::new();
    let mut first = Vec::new();
    if is_open {
        rules.add(prefix, &format!("/[A-Za-z0-9_.-]{{1,64}}=/ (QUOTED | %json {})", spaced(Map::new(), false)));
        later = format!(r#"(", " {prefix})*"#);
        first.push(format!("{prefix} {later}"));
    }
    for (index, (name, schema, is_required)) in parameters.iter().enumerate().rev() {
        let argument = format!("{prefix}_{index}");
        rules.add(&argument, &format!("{} ({})", literal(&format!("{name}=")), value(schema, root, function.strict)));
        if *is_required {
            first.clear();
        }
        first.push(format!("{argument} {later}"));
        let from_here = format!(r#"(", " {argument}){} {later}"#, if *is_required { "" } else { "?" });
        later = format!("{argument}_later");
        rules.add(&later, &from_here);
        rules.check()?;
    }
    let has_required = parameters.iter().any(|(.., is_required)| *is_required);
    Ok(if first.is_empty() {
        String::new()
    } else {
        format!("({}){}", first.join(" | "), if has_required { "" } else { "?" })
    })
}

fn value(schema: &Value, root: &Value, strict: bool) -> String {
    let mut spellings = vec![format!("%json {}", spaced(asked(&standalone(schema, root), strict), strict))];
    let texts = choices(schema, root).into_iter().flatten().filter(|text| !text.contains(['\'', '\\']));
    spellings.extend(texts.map(|text| literal(&format!("'{text}'"))));
    let types = schema["type"].as_array().map_or(std::slice::from_ref(&schema["type"]), Vec::as_slice);
    for name in types.iter().filter(|_| has_only(schema, &["type"])) {
        match name.as_str() {
            Some("string") => spellings.push("QUOTED".into()),
            Some("boolean") => spellings.extend(["True", "False"].map(literal)),
            Some("null") => spellings.push(literal("None")),
            _ => {}
        }
    }
    spellings.join(" | ")
}
