//! The input of a request, converted to messages.

use super::store::Shelf;
use super::tools::Names;
use crate::api::content::{self, text_or_parts};
use crate::api::fields::{LEAVE_IT_OUT, Object, is_false, objects};
use crate::api::images::ImagePart;
use crate::api::{ApiError, IgnoredFields};
use crate::request::{Message, MessageCall, Role, parse_arguments};
use axum::http::StatusCode;
use serde_json::Value;
use std::borrow::Cow;

/// The thoughts in a reasoning item: its text, or else the summary.
fn read_reasoning(item: &mut Object, ignored_fields: &mut IgnoredFields) -> Result<String, ApiError> {
    let mut text = String::new();
    for (field, kind) in [("content", "reasoning_text"), ("summary", "summary_text")] {
        if let Some(parts) = item.take(field)
            && text.is_empty()
        {
            text = text_or_parts(&item.at(field), parts, kind)?;
        }
    }
    // Only other providers send encrypted thoughts. A conversation that began there continues without them.
    if item.text("encrypted_content")?.is_some_and(|thoughts| !thoughts.is_empty()) {
        ignored_fields.note(item.at("encrypted_content"), "only the provider that encrypted it can read it");
    }
    Ok(text)
}

/// Replaces references by the items of kept answers.
fn resolve(items: &mut [Value], shelf: &Shelf) -> Result<(), ApiError> {
    for (i, item) in items.iter_mut().enumerate() {
        // An item with nothing but an id may leave out the type.
        let bare = || item.as_object().is_some_and(|o| o.iter().all(|(key, v)| (key == "id") != v.is_null()));
        if item["type"] != "item_reference" && !(item["id"].is_string() && bare()) {
            continue;
        }
        let mut reference = Object::new(format!("input[{i}]"), item.take())?;
        reference.ignore(&["type"]);
        let id = reference.need_text("id")?;
        *item = shelf.item(&id).ok_or_else(|| {
            let message = format!("item {id:?} is not kept here for this key: it was never stored, or is forgotten");
            let error = ApiError::field("item_not_found", reference.at("id"), message);
            ApiError { status: StatusCode::NOT_FOUND, ..error }
        })?;
        reference.finish()?;
    }
    Ok(())
}

/// Converts items to messages. An assistant's calls, and text that follows them, belong to one message, as the model
/// wrote them.
pub(super) fn read(
    mut input: Value,
    names: &Names,
    shelf: &Shelf,
    ignored_fields: &mut IgnoredFields,
    messages: &mut Vec<Message<'static>>,
) -> Result<(), ApiError> {
    match &mut input {
        Value::String(text) => {
            messages.push(Message::new(Role::User, std::mem::take(text)));
            return Ok(());
        }
        Value::Array(items) => resolve(items, shelf)?,
        _ => {}
    }
    let items = objects("input", input).map_err(|e| {
        if e.param.as_deref() == Some("input") { ApiError::invalid("input", "a text or a list of items") } else { e }
    })?;
    if items.is_empty() && messages.is_empty() {
        return Err(ApiError::invalid("input", "at least one item"));
    }
    let inherited = messages.len();
    // Thoughts belong to the answer behind them.
    let mut thoughts: Option<String> = None;
    for mut item in items {
        // Clients send the items of an answer back with all fields, their own ones included.
        item.ignore(&["id", "status", "phase", "parsed_arguments"]);
        let kind = item.text("type")?;
        // Only items of this input are joined; an inherited answer is complete.
        let own = messages.len() > inherited;
        let last = messages.last_mut().filter(|m| own && m.role == Role::Assistant);
        match kind.as_deref() {
            None | Some("message") => {
                let role = item.need_text("role")?;
                let role = match role.as_str() {
                    "user" => Role::User,
                    "assistant" => Role::Assistant,
                    "system" | "developer" => Role::System,
                    _ => return Err(ApiError::invalid(item.at("role"), "user, assistant, system or developer")),
                };
                let kinds = (if role == Role::Assistant { "output_text" } else { "input_text" }, ImagePart::Responses);
                let message =
                    content::message(role, &item.at("content"), item.need("content")?, kinds, ignored_fields)?;
                match last {
                    Some(last) if role == Role::Assistant && !last.calls.is_empty() => {
                        last.text.to_mut().push_str(&message.text)
                    }
                    _ => {
                        let reasoning =
                            thoughts.take().filter(|t| role == Role::Assistant && !t.is_empty()).map(Cow::Owned);
                        messages.push(Message { reasoning, ..message });
                    }
                }
            }
            Some("function_call") => {
                item.refuse("caller", |v| v["type"] == "direct", LEAVE_IT_OUT)?;
                item.refuse("async", is_false, LEAVE_IT_OUT)?;
                let namespace = item.text("namespace")?;
                let call = MessageCall {
                    id: Some(item.need_text("call_id")?.into()),
                    name: names.offered(namespace, item.need_text("name")?).into(),
                    arguments: parse_arguments(&item.text("arguments")?.unwrap_or_default()),
                };
                match last.filter(|_| thoughts.is_none()) {
                    Some(last) => last.calls.push(call),
                    None => {
                        let reasoning = thoughts.take().filter(|t| !t.is_empty()).map(Cow::Owned);
                        messages.push(Message { reasoning, calls: vec![call], ..Message::new(Role::Assistant, "") });
                    }
                }
            }
            Some("reasoning") => thoughts = Some(read_reasoning(&mut item, ignored_fields)?),
            Some("function_call_output") => {
                item.refuse("caller", |v| v["type"] == "direct", LEAVE_IT_OUT)?;
                // The call has the function's name already.
                item.ignore(&["name", "namespace"]);
                let id = item.need_text("call_id")?;
                let output = item.need("output")?;
                let result = content::message(
                    Role::Tool,
                    &item.at("output"),
                    output,
                    ("input_text", ImagePart::Responses),
                    ignored_fields,
                )?;
                messages.push(Message { tool_call_id: Some(id.into()), ..result });
            }
            Some(kind) => {
                let why = format!(
                    "only message, reasoning, function_call, function_call_output and item_reference are, and this is {kind:?}"
                );
                return Err(ApiError::unsupported(item.at("type"), &why));
            }
        }
        item.finish()?;
    }
    Ok(())
}
