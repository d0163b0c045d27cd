//! Messages and tools of datasets, in OpenAI's form. The API is lenient with an agent's history, but a training target
//! has to be what its author meant.

use super::row::decoded;
use super::{Difference, Note, TranscriptError};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

type Notes = BTreeSet<Note>;

/// The keys of a message that the API reads, or refuses by name.
const KEYS: [&str; 9] =
    ["role", "content", "name", "reasoning_content", "reasoning", "tool_calls", "tool_call_id", "refusal", "audio"];
/// The keys by which datasets say whether a message trains.
const MARKS: [&str; 4] = ["weight", "train", "training", "loss"];

fn converts(notes: &mut Notes, what: &'static str) {
    notes.insert(Note::UnlikeTrl(Difference::Converts(what)));
}

/// Converts the message at position `at`. Returns whether it is an assistant's that may train.
pub(super) fn as_openai(
    at: usize,
    message: &mut Value,
    tools: &Value,
    notes: &mut Notes,
) -> Result<bool, TranscriptError> {
    let Value::Object(message) = message else {
        return Err(TranscriptError::value(&format!("messages[{at}]"), "an object", message));
    };
    // Parquet gives each message the keys of all others.
    message.retain(|_, value| !value.is_null());
    rename(message, notes);
    let mut trains = message.get("role").is_some_and(|role| role == "assistant");
    for key in MARKS {
        let Some(mark) = message.shift_remove(key) else { continue };
        let value = mark.as_str().map_or_else(|| mark.clone(), |text| decoded(text.to_lowercase().into()));
        let weight = value.as_f64().or(value.as_bool().map(f64::from)).filter(|weight| [0.0, 1.0].contains(weight));
        let wrong = || TranscriptError::value(&format!("messages[{at}].{key}"), "0, 1 or a boolean", &mark);
        let weight = weight.ok_or_else(wrong)?;
        notes.insert(Note::UnlikeTrl(Difference::Reads(key)));
        trains &= weight > 0.0;
    }
    if let Some(calls) = message.get_mut("tool_calls") {
        *calls = decoded(calls.take());
        for call in calls.as_array_mut().into_iter().flatten() {
            if !convert_call(call, tools, notes) && trains {
                notes.insert(Note::InvalidArguments);
                trains = false;
            }
        }
    }
    notes.extend(message.keys().filter(|key| !KEYS.contains(&key.as_str())).cloned().map(Note::UnusedKey));
    message.retain(|key, _| KEYS.contains(&key.as_str()));
    Ok(trains)
}

/// Gives the keys and roles of ShareGPT, transformers and OpenAI's former API their present names.
fn rename(message: &mut Map<String, Value>, notes: &mut Notes) {
    if message.contains_key("thinking") || message.contains_key("reasoning") {
        converts(notes, "`thinking` and `reasoning`");
    }
    for (other, own) in [("from", "role"), ("value", "content"), ("thinking", "reasoning_content")] {
        if !message.contains_key(own)
            && let Some(value) = message.shift_remove(other)
        {
            message.insert(own.into(), value);
        }
    }
    if let Some(Value::Array(parts)) = message.get_mut("content") {
        parts.iter_mut().filter(|part| part["type"] == "image").for_each(|part| part["type"] = "image_url".into());
        converts(notes, "lists in `content`");
    }
    let written = message.get("role").and_then(Value::as_str).unwrap_or_default().to_owned();
    let lowercase = written.to_lowercase();
    let role = match lowercase.as_str() {
        "human" => "user",
        "gpt" | "chatgpt" | "model" | "function_call" => "assistant",
        "observation" | "function" | "ipython" => "tool",
        "developer" => "system",
        other => other,
    };
    if role != written {
        converts(notes, "roles such as `human` and `gpt`");
        message.insert("role".into(), role.into());
    }
    if role == "tool" {
        message.entry("tool_call_id").or_insert("".into());
    }
    let key = if lowercase == "function_call" { "content" } else { "function_call" };
    if !message.contains_key("tool_calls")
        && let Some(calls) = message.shift_remove(key).map(decoded)
    {
        notes.insert(Note::UnlikeTrl(Difference::Reads("function_call")));
        message.insert("tool_calls".into(), if calls.is_array() { calls } else { json!([calls]) });
    }
}

/// Makes the call's arguments a JSON string. Returns whether they are an object.
fn convert_call(call: &mut Value, tools: &Value, notes: &mut Notes) -> bool {
    if call.get("function").is_none() && call.get("name").is_some() {
        *call = json!({ "id": call["id"], "function": { "name": call["name"], "arguments": call["arguments"] } });
    }
    let tool = tools.as_array().into_iter().flatten().find(|tool| tool["function"]["name"] == call["function"]["name"]);
    let schema = tool.map_or(&Value::Null, |tool| &tool["function"]["parameters"]);
    let Some(written) = call.pointer_mut("/function/arguments") else { return true };
    let mut arguments = decoded(written.clone());
    if !written.is_string() {
        notes.extend(remove_nulls(&mut arguments, schema).then_some(Note::NullArguments));
    } else if arguments.is_string() {
        arguments = decoded(arguments);
        notes.extend(arguments.is_object().then_some(Note::ArgumentsEncodedTwice));
    } else {
        converts(notes, "`arguments` in JSON strings");
    }
    if !arguments.is_string() {
        *written = arguments.to_string().into();
    }
    arguments.is_object() || arguments.is_null()
}

/// Whether a call of the converted `message` has an integer beyond 64 bits, which reading `line` has made a float.
pub(super) fn has_rounded_argument(message: &Value, line: &str) -> bool {
    let is_rounded = |_: &str, value: &Value| {
        let is_written = |word: &str| {
            word.bytes().all(|digit| digit.is_ascii_digit())
                && serde_json::from_str(word).ok() == value.as_f64().map(f64::abs)
        };
        let is_large = value.is_f64() && value.as_f64().is_some_and(|n| n.abs() >= i64::MAX as f64);
        is_large && line.split(|c: char| !c.is_ascii_alphanumeric() && c != '.').any(is_written)
    };
    let mut calls = message["tool_calls"].as_array().into_iter().flatten();
    calls.any(|call| contains("", &decoded(call["function"]["arguments"].clone()), &is_rounded))
}

/// The column of tools in OpenAI's form.
pub(super) fn tools_of(column: Value, notes: &mut Notes) -> Value {
    // A schema has nulls of its own only under these keys.
    let is_padding =
        |key: &str, value: &Value| value.is_null() && !["", "default", "const", "enum", "examples"].contains(&key);
    let (is_padded, mut tools) = (contains("", &column, &is_padding), decoded(column));
    if is_padded && remove_nulls(&mut tools, &Value::Null) {
        notes.insert(Note::NullsInTools);
    }
    for tool in tools.as_array_mut().into_iter().flatten() {
        *tool = decoded(tool.take());
        if tool.get("function").is_none() && tool.get("name").is_some() {
            converts(notes, "tools without `function`");
            tool.as_object_mut().and_then(|tool| tool.shift_remove("type"));
            *tool = json!({ "type": "function", "function": tool });
        }
    }
    tools
}

/// Whether `value` has a scalar at any depth that passes `test`, which gets its key too.
fn contains(key: &str, value: &Value, test: &dyn Fn(&str, &Value) -> bool) -> bool {
    match value {
        Value::Object(entries) => entries.iter().any(|(key, value)| contains(key, value, test)),
        Value::Array(items) => items.iter().any(|item| contains(key, item, test)),
        scalar => test(key, scalar),
    }
}

/// Removes the null properties that `schema` does not require, at any depth. Returns whether there were any.
fn remove_nulls(value: &mut Value, schema: &Value) -> bool {
    let is_required = |key: &str| schema["required"].as_array().is_some_and(|keys| keys.iter().any(|it| it == key));
    let mut removed = false;
    match value {
        Value::Object(entries) => entries.retain(|key, value| {
            let stays = !value.is_null() || is_required(key);
            removed |= !stays || remove_nulls(value, &schema["properties"][key]);
            stays
        }),
        Value::Array(items) => items.iter_mut().for_each(|item| removed |= remove_nulls(item, &schema["items"])),
        _ => {}
    }
    removed
}
