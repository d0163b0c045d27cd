//! Transcripts as the tokens that an episode would have if the model had sampled their answers.

mod defaults;
mod messages;
mod note;
mod row;
mod turns;

pub use defaults::RequestDefaults;
pub use note::{Difference, Note};
pub use row::Row;

use crate::api::openai_chat::chat_of;
use crate::api::{ApiError, IgnoredFields};
use crate::request::{Chat, Role};
use crate::target::NO_IMAGES;
use crate::text::{ChatFormat, FormatError, THINKING_FLAGS};
use row::Content;
use serde_json::Value;
use starling_protocol::transcript::TokenSequence;
use std::collections::BTreeSet;

const NOT_IN_TRANSCRIPTS: &str = "transcripts cannot have images";

/// Why a row cannot be trained on.
#[derive(Debug, thiserror::Error)]
pub enum TranscriptError {
    /// A request with these messages and tools would be refused, with this message.
    #[error("{0}")]
    Refused(String),
    #[error(
        "expected a list of messages in `messages` or `conversations`, both `prompt` and `completion`, or both \
         `instruction` and `output`, got the columns {0:?}"
    )]
    UnknownForm(Vec<String>),
    #[error("expected a column `prompt` with a text or a list of messages, got the other columns {0:?}")]
    NoPrompt(Vec<String>),
    #[error("expected an assistant's message that follows another message and trains, got none")]
    NoAnswer,
    #[error("messages[{0}]: the model's chat template does not print this answer behind its prompt")]
    NotAfterPrompt(usize),
    #[error(transparent)]
    Format(#[from] FormatError),
}

impl TranscriptError {
    fn value(field: &str, expected: &str, got: &Value) -> Self {
        Self::Refused(format!("`{field}`: expected {expected}, got {:.80}", got.to_string()))
    }
}

/// A row as the model sees it.
#[derive(Debug, Default)]
pub struct TokenizedRow {
    /// None if a note says why the row is skipped.
    pub sequences: Vec<TokenSequence>,
    pub notes: BTreeSet<Note>,
    pub unused_columns: Vec<String>,
}

/// The sequences of a transcript in one of the forms of [`Row::read`]. Every assistant's message trains, but for those
/// of a `prompt` and those that are marked not to.
///
/// # Errors
/// [`TranscriptError`]
pub fn tokenize(format: &ChatFormat, line: &str) -> Result<TokenizedRow, TranscriptError> {
    tokenize_with(format, line, &RequestDefaults::default())
}

/// As [`tokenize`], in a job whose requests have `defaults`.
///
/// # Errors
/// [`TranscriptError`]
pub fn tokenize_with(
    format: &ChatFormat,
    line: &str,
    defaults: &RequestDefaults,
) -> Result<TokenizedRow, TranscriptError> {
    of_transcript(format, line, defaults).or_else(skip_if_too_long)
}

/// One row that is too long to be tokenized does not keep its set from being used.
fn skip_if_too_long(error: TranscriptError) -> Result<TokenizedRow, TranscriptError> {
    let TranscriptError::Format(FormatError::TooLong { tokens_max, .. }) = error else { return Err(error) };
    // Without the row's own length, all such rows are one finding.
    let why = format!("expected at most {tokens_max} tokens, got more; shorten or split it");
    Ok(TokenizedRow { notes: [Note::Skipped(why)].into(), ..TokenizedRow::default() })
}

fn of_transcript(format: &ChatFormat, line: &str, defaults: &RequestDefaults) -> Result<TokenizedRow, TranscriptError> {
    let Row { content, mut notes, unused_columns } = Row::read(line)?;
    if let Some(name) =
        format.image_token().and_then(|_| row::image_column(line).or_else(|| row::image_path_column(line)))
    {
        return Err(TranscriptError::Refused(format!("column `{name}`: {NOT_IN_TRANSCRIPTS}")));
    }
    let sequences = match content {
        Content::Text { prompt, completion, is_truncated } => {
            vec![of_texts(format, &prompt, &completion, is_truncated, &mut notes)?]
        }
        Content::Chat { answers, .. } if answers.is_empty() => {
            notes.insert(Note::Skipped(TranscriptError::NoAnswer.to_string()));
            Vec::new()
        }
        Content::Chat { body, answers } => {
            let body = defaults.apply(body);
            let chat = parsed(&body, Some(NOT_IN_TRANSCRIPTS))?;
            chat.check_len(format, format.text_tokens_max())?;
            let (sequences, of_turns) = turns::tokenize(format, &chat, &answers)?;
            notes.extend(
                of_turns.into_iter().chain(unread(format, &chat, defaults)).chain(tools_as_text(format, &chat)),
            );
            sequences
        }
    };
    Ok(TokenizedRow { sequences, notes, unused_columns })
}

/// The `prompt` of a task as one sequence, in which nothing trains. If `needs_tokens` declines the prompt's text, the task
/// is only checked, and the sequence is empty.
///
/// # Errors
/// [`TranscriptError`]
pub fn tokenize_prompt(
    format: &ChatFormat,
    line: &str,
    tools: &[Value],
    defaults: &RequestDefaults,
    needs_tokens: impl FnOnce(&str) -> bool,
) -> Result<TokenizedRow, TranscriptError> {
    of_prompt(format, line, tools, defaults, needs_tokens).or_else(skip_if_too_long)
}

fn of_prompt(
    format: &ChatFormat,
    line: &str,
    tools: &[Value],
    defaults: &RequestDefaults,
    needs_tokens: impl FnOnce(&str) -> bool,
) -> Result<TokenizedRow, TranscriptError> {
    let Row { content, mut notes, unused_columns } = Row::read_prompt(line, format.image_token().is_some(), tools)?;
    let tokens = match content {
        Content::Text { prompt, .. } => needs_tokens(&prompt).then(|| encode_text(format, &prompt)).transpose()?,
        Content::Chat { body, .. } => {
            let body = defaults.apply(body);
            let chat = parsed(&body, format.image_token().is_none().then_some(NO_IMAGES))?;
            let prompt = rendered(format, &chat)?;
            notes.extend(turns::not_rendered(&chat.messages, &prompt));
            notes.extend(unread(format, &chat, defaults));
            needs_tokens(&prompt).then(|| format.encode(&prompt)).transpose()?
        }
    };
    let tokens = tokens.unwrap_or_default();
    Ok(TokenizedRow { sequences: vec![TokenSequence { tokens, trained: Vec::new() }], notes, unused_columns })
}

/// Refuses a task whose images would not reach the model, which would then be scored without seeing them.
///
/// # Errors
/// [`TranscriptError::Refused`] with the column.
pub fn check_prompt_images(format: &ChatFormat, line: &str) -> Result<(), TranscriptError> {
    let refusal = match format.image_token() {
        None => row::image_column(line).map(|name| format!("column `{name}`: {NO_IMAGES}")),
        Some(_) => row::image_path_column(line).map(|name| {
            format!("column `{name}`: expected images, such as those of `PIL.Image.open`, got paths or URLs")
        }),
    };
    let remedy = "remove or rename the column if the model is not to see it";
    refusal.map_or(Ok(()), |why| Err(TranscriptError::Refused(format!("{why}; {remedy}"))))
}

/// The prompt of a conversation's first completion.
fn rendered(format: &ChatFormat, chat: &Chat<'_>) -> Result<String, FormatError> {
    chat.check_len(format, format.text_tokens_max())?;
    let conversation = chat.clone().conversation(format);
    Ok(conversation.prompt(format.render_full(&conversation.messages, &conversation.context, true)?))
}

fn parsed<'a>(body: &'a str, why_no_images: Option<&str>) -> Result<Chat<'a>, TranscriptError> {
    let mut chat = chat_of(body.as_bytes()).map_err(|e| TranscriptError::Refused(e.message))?;
    if let Some(why) = why_no_images {
        chat.remove_images(|field| ApiError::unsupported(field, why), &mut IgnoredFields::default())
            .map_err(|e| TranscriptError::Refused(e.message))?;
    }
    Ok(chat)
}

fn encode_text(format: &ChatFormat, text: &str) -> Result<Vec<u32>, FormatError> {
    let ids = format.encode(text)?;
    Ok([format.beginning_of(&ids)?, ids].concat())
}

/// As in TRL, both texts are tokenized together with the end token, and train from where they leave the prompt's tokens.
fn of_texts(
    format: &ChatFormat,
    prompt: &str,
    completion: &str,
    is_truncated: bool,
    notes: &mut BTreeSet<Note>,
) -> Result<TokenSequence, TranscriptError> {
    let named = format.named_tokens().iter().find(|(name, _)| name == "eos_token");
    let end = named.map_or_else(|| format.decode_all(&format.stop_ids()[..1]), |(_, text)| text.clone());
    let end = if is_truncated { String::new() } else { end };
    let tokens = encode_text(format, &[prompt, completion.strip_suffix(&end).unwrap_or(completion), &end].concat())?;
    // Nothing predicts the first token.
    let start = encode_text(format, prompt)?.iter().zip(&tokens).take_while(|(a, b)| a == b).count().max(1);
    let empty = || TranscriptError::value("completion", "a text", &completion.into());
    let (_, before_end) = tokens.get(start..).and_then(<[u32]>::split_last).ok_or_else(empty)?;
    notes.extend(before_end.iter().any(|id| format.stop_ids().contains(id)).then_some(Note::QuotesStopToken));
    Ok(TokenSequence { trained: vec![(start, tokens.len())], tokens })
}

/// The row's own variables that the template does not read. Those of the job are reported once, and not for each row.
fn unread(format: &ChatFormat, chat: &Chat<'_>, defaults: &RequestDefaults) -> Vec<Note> {
    let own = chat.variables.keys().filter(|name| !defaults.variables.contains_key(*name));
    let unread = own.filter(|name| !format.reads(name) && !THINKING_FLAGS.contains(&name.as_str()));
    unread.cloned().map(Note::UnusedVariable).collect()
}

fn tools_as_text(format: &ChatFormat, chat: &Chat<'_>) -> Option<Note> {
    let support = format.tool_support(!chat.tools.is_empty());
    let as_text = (!chat.tools.is_empty() && !support.definitions)
        || chat
            .messages
            .iter()
            .any(|m| m.calls.len() > support.calls_max || (m.role == Role::Tool && !support.results));
    as_text.then_some(Note::UnlikeTrl(Difference::ToolsAsText))
}
