//! The difference of two JSON values, for pages that follow one: a list of steps, each `[path, value]` or `[path]`.
//!
//! `value` is put at `path`; without one, the field there goes. An array is cut by setting its `length`, as in
//! JavaScript, and `["splice", from, removed, added]` in place of a value shifts what lies behind.

use serde_json::{Value, json};

/// The steps from `old` to `new`, in order.
pub(super) fn diff(old: &Value, new: &Value) -> Vec<Value> {
    let mut steps = Vec::new();
    compare(&mut Vec::new(), old, new, &mut steps);
    steps
}

fn compare(path: &mut Vec<Value>, old: &Value, new: &Value, steps: &mut Vec<Value>) {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            for gone in old.keys().filter(|key| !new.contains_key(*key)) {
                path.push(json!(gone));
                steps.push(json!([path]));
                path.pop();
            }
            for (key, value) in new {
                path.push(json!(key));
                match old.get(key) {
                    Some(old) => compare(path, old, value, steps),
                    None => steps.push(json!([path, value])),
                }
                path.pop();
            }
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            for (i, (old, new)) in old.iter().zip(new).enumerate() {
                path.push(json!(i));
                compare(path, old, new, steps);
                path.pop();
            }
        }
        // Something came or went: what lies before and behind it stays.
        (Value::Array(old), Value::Array(new)) => {
            let before = old.iter().zip(new).take_while(|(a, b)| a == b).count();
            let rest = old.len().min(new.len()) - before;
            let behind = old.iter().rev().zip(new.iter().rev()).take(rest).take_while(|(a, b)| a == b).count();
            let added = &new[before..new.len() - behind];
            steps.push(json!([path, "splice", before, old.len() - behind - before, added]));
        }
        (old, new) if old == new => {}
        (_, new) => steps.push(json!([path, new])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As `watch.js` takes steps.
    fn apply(mut value: Value, steps: &[Value]) -> Value {
        for step in steps {
            let step = step.as_array().unwrap();
            let path = step[0].as_array().unwrap();
            let Some((last, way)) = path.split_last().filter(|_| step.len() != 5) else {
                let target = path.iter().fold(&mut value, |at, key| child(at, key));
                match step.len() {
                    5 => {
                        let list = target.as_array_mut().unwrap();
                        let (from, removed) = (step[2].as_u64().unwrap(), step[3].as_u64().unwrap());
                        let range = usize::try_from(from).unwrap()..usize::try_from(from + removed).unwrap();
                        list.splice(range, step[4].as_array().unwrap().clone());
                    }
                    _ => *target = step[1].clone(),
                }
                continue;
            };
            let target = way.iter().fold(&mut value, |at, key| child(at, key));
            match (step.get(1), target) {
                (None, Value::Object(fields)) => drop(fields.remove(last.as_str().unwrap())),
                (Some(new), Value::Object(fields)) => {
                    fields.insert(last.as_str().unwrap().to_owned(), new.clone());
                }
                (Some(new), target) => *child(target, last) = new.clone(),
                (None, other) => panic!("nothing goes from {other}"),
            }
        }
        value
    }

    fn child<'a>(value: &'a mut Value, key: &Value) -> &'a mut Value {
        match key.as_str() {
            Some(key) => &mut value[key],
            None => &mut value[usize::try_from(key.as_u64().unwrap()).unwrap()],
        }
    }

    #[test]
    fn the_steps_lead_from_one_value_to_the_other() {
        let nodes = |ids: &[u8]| json!({ "nodes": ids.iter().map(|id| json!({ "id": id })).collect::<Vec<_>>() });
        let values = [
            json!(null),
            json!({ "a": 1, "b": { "c": [1, 2, 3] } }),
            json!({ "b": { "c": [1, 5, 3], "d": null } }),
            nodes(&[1, 2, 3, 4]),
            nodes(&[1, 3, 4]),
            nodes(&[1, 3, 4, 5, 6]),
            nodes(&[]),
            json!([1, 2]),
        ];
        for old in &values {
            for new in &values {
                let steps = diff(old, new);
                assert_eq!(apply(old.clone(), &steps), *new, "{old} to {new}: {steps:?}");
                assert_eq!(steps.is_empty(), old == new);
            }
        }
    }

    #[test]
    fn a_small_change_has_a_small_difference() {
        let mesh = |queue: u8| {
            json!((0..1000).map(|i| json!({ "id": i, "queue": queue * u8::from(i == 7) })).collect::<Vec<_>>())
        };
        assert_eq!(diff(&mesh(1), &mesh(2)), [json!([[7, "queue"], 2])]);
        let mut without = mesh(1);
        without.as_array_mut().unwrap().remove(500);
        assert_eq!(diff(&mesh(1), &without), [json!([[], "splice", 500, 1, []])]);
    }
}
