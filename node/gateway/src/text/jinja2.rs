//! Tests and filters in which minijinja differs from Jinja2, for which chat templates are written.

use minijinja::value::{Value, ValueKind};
use minijinja::{Environment, Error, filters};

pub(super) fn add_to(env: &mut Environment<'_>) {
    env.add_test("iterable", |value: &Value| !value.is_none() && value.try_iter().is_ok());
    // Jinja2 asks for a length and for items by index or key.
    env.add_test("sequence", |value: &Value| {
        matches!(value.kind(), ValueKind::Seq | ValueKind::Map | ValueKind::String | ValueKind::Undefined)
    });
    for (name, filter) in
        [("length", length as Filter), ("count", length), ("first", filters::first), ("items", filters::items)]
    {
        // An undefined value is an empty collection.
        env.add_filter(name, move |value: &Value| match value.is_undefined() {
            true => filter(&Value::from(std::collections::BTreeMap::<String, Value>::new())),
            false => filter(value),
        });
    }
}

type Filter = fn(&Value) -> Result<Value, Error>;

fn length(value: &Value) -> Result<Value, Error> {
    filters::length(value).map(Value::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn none_and_undefined_values_behave_as_in_jinja2() {
        let mut env = Environment::new();
        add_to(&mut env);
        // What Jinja2 3.1 prints for each of these values; `!` is an error.
        let values = ["none", "nothing", "'ab'", "{'a': 1}", "3"];
        for (expression, expected) in [
            ("1 if V is iterable else 0", ["0", "1", "1", "1", "0"]),
            ("1 if V is sequence else 0", ["0", "1", "1", "1", "0"]),
            ("V | length", ["!", "0", "2", "1", "!"]),
            ("V | count", ["!", "0", "2", "1", "!"]),
            ("V | first", ["!", "", "a", "a", "!"]),
            ("V | items | list | length", ["!", "0", "!", "1", "!"]),
            ("1 if V is iterable and V | length > 0 else 0", ["0", "0", "1", "1", "0"]),
        ] {
            let render = |value| env.render_str(&format!("{{{{ {} }}}}", expression.replace('V', value)), ());
            assert_eq!(values.map(|value| render(value).unwrap_or_else(|_| "!".into())), expected, "{expression}");
        }
    }
}
