//! Transcripts as the tokens that an episode would have if the model had sampled their answers.

use crate::api::openai_chat::chat_of;
use crate::request::{Chat, Conversation, Role};
use crate::text::{ChatFormat, FormatError};
use serde_json::{Map, Value, json};
use starling_protocol::transcript::TokenSequence;

/// Why a row cannot be trained on.
#[derive(Debug, thiserror::Error)]
pub enum TranscriptError {
    /// A request with these messages and tools would be refused, with this message.
    #[error("{0}")]
    Refused(String),
    #[error("expected an assistant's message that follows another message and trains, got none")]
    NoAnswer,
    #[error("messages[{0}]: the model's chat template does not print this answer behind its prompt")]
    NotAfterPrompt(usize),
    #[error(transparent)]
    Format(#[from] FormatError),
}

/// The sequences of a row that has `messages`, or `prompt` and `completion` as lists of messages, and perhaps `tools`
/// and `chat_template_kwargs`. Every assistant's message trains, but for those of a `prompt` and those with `weight` 0.
///
/// # Errors
/// [`TranscriptError`]
pub fn tokenize(format: &ChatFormat, row: &Value) -> Result<Vec<TokenSequence>, TranscriptError> {
    let (body, trains) = request_of(row);
    let body = body.to_string();
    let chat = chat_of(body.as_bytes()).map_err(|e| TranscriptError::Refused(e.message))?;
    let up_to = |end: usize| Chat { messages: chat.messages[..end].to_vec(), ..chat.clone() }.conversation(format);
    let (mut sequences, mut known) = (Vec::<TokenSequence>::new(), 0);
    for at in (1..chat.messages.len()).filter(|at| trains[*at] && chat.messages[*at].role == Role::Assistant) {
        let (before, with_answer) = (up_to(at), up_to(at + 1));
        let prompt = before.prompt(format.render_full(&before.messages, &before.context, true)?);
        let suffix = sequences.last().map(|sequence| suffix(format, &before, known, &sequence.tokens));
        let mut sequence = match suffix.transpose()?.flatten() {
            Some(text) => {
                let mut sequence = sequences.pop().unwrap_or_default();
                sequence.tokens.extend(format.encode(&text)?);
                sequence
            }
            None => TokenSequence { tokens: format.encode(&prompt)?, trained: Vec::new() },
        };
        let whole = format.render_full(&with_answer.messages, &with_answer.context, false)?;
        let reasoning = chat.messages[at].reasoning.as_deref().filter(|_| format.thinks()).unwrap_or_default();
        let answer = format.thought_tags().answer_after(&prompt, &whole, reasoning);
        let mut answer = format.encode(&answer.ok_or(TranscriptError::NotAfterPrompt(at))?)?;
        // Sampling ends at the first stop token, and the template's text after it belongs to the next prompt.
        match answer.iter().position(|id| format.stop_ids().contains(id)) {
            Some(stop) => answer.truncate(stop + 1),
            None => answer.extend(format.stop_ids().first()),
        }
        sequence.trained.push((sequence.tokens.len(), sequence.tokens.len() + answer.len()));
        sequence.tokens.extend(answer);
        sequences.push(sequence);
        known = with_answer.messages.len();
    }
    if sequences.is_empty() { Err(TranscriptError::NoAnswer) } else { Ok(sequences) }
}

/// The text that an episode appends to `history`, which has the first `known` messages.
fn suffix(
    format: &ChatFormat,
    conversation: &Conversation<'_>,
    known: usize,
    history: &[u32],
) -> Result<Option<String>, FormatError> {
    let remembered = conversation.remembered(if format.has_thoughts(history) { known } else { 0 });
    let text = format.render_suffix(&remembered, &conversation.context, known, history.last().copied())?;
    Ok(text.map(|text| conversation.prompt(text)))
}

/// The row as the body of a chat request, and whether each message may train.
fn request_of(row: &Value) -> (Value, Vec<bool>) {
    // Tables hold lists and objects as JSON texts.
    let column = |name: &str| match &row[name] {
        Value::String(text) if text.trim().is_empty() => Value::Null,
        Value::String(text) => serde_json::from_str(text).unwrap_or_else(|_| row[name].clone()),
        other => other.clone(),
    };
    let (mut messages, given) = match (column("messages"), column("prompt"), column("completion")) {
        (Value::Null, Value::Array(prompt), Value::Array(completion)) => {
            let given = prompt.len();
            (Value::Array([prompt, completion].concat()), given)
        }
        (messages, ..) => (messages, 0),
    };
    let listed = messages.as_array_mut().into_iter().flatten().enumerate();
    let trains = listed.map(|(at, message)| message.as_object_mut().is_some_and(as_openai) && at >= given).collect();
    let (tools, variables) = (column("tools"), column("chat_template_kwargs"));
    (json!({ "model": "", "messages": messages, "tools": tools, "chat_template_kwargs": variables }), trains)
}

/// Turns a message as `transformers` takes it into OpenAI's form. Returns false for one with `weight` 0.
fn as_openai(message: &mut Map<String, Value>) -> bool {
    // Parquet gives each message the keys of all others.
    message.retain(|_, value| !value.is_null());
    if let Some(thinking) = message.shift_remove("thinking") {
        message.entry("reasoning_content").or_insert(thinking);
    }
    if message.get("role").is_some_and(|role| role == "tool") {
        message.entry("tool_call_id").or_insert("".into());
    }
    for call in message.get_mut("tool_calls").and_then(Value::as_array_mut).into_iter().flatten() {
        if let Some(arguments) = call.pointer_mut("/function/arguments").filter(|arguments| arguments.is_object()) {
            *arguments = arguments.to_string().into();
        }
    }
    message.shift_remove("weight").is_none_or(|weight| weight.as_f64() != Some(0.0))
}
