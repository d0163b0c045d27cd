//! The tokens of a conversation, turn by turn as in an episode.

use super::row::TrainedMessage;
use super::{Difference, Note, TranscriptError};
use crate::request::{Chat, Conversation, Message, Role};
use crate::text::ChatFormat;
use starling_protocol::transcript::TokenSequence;
use std::collections::BTreeSet;

/// Up to so many answers, each is rendered with its whole history at once.
const SHORT: usize = 3;
/// The tokens on each side of an answer's start that are tokenized together.
const BOUNDARY_TOKENS: usize = 4;

/// The sequences in which the `answers` train.
///
/// Rendering each answer with all of its history takes quadratic time. So a long conversation is first rendered with
/// only its beginning and the previous answer before each one. That result counts if it has the tokens of the whole
/// conversation's rendering, which it has unless the template rewrites or numbers earlier turns.
pub(super) fn tokenize(
    format: &ChatFormat,
    chat: &Chat<'_>,
    answers: &[TrainedMessage],
) -> Result<(Vec<TokenSequence>, BTreeSet<Note>), TranscriptError> {
    let len = answers.last().map_or(0, |last| last.at + 1);
    let all = conversation(format, chat, &chat.messages[..len]);
    let text = format.render_full(&all.messages, &all.context, false)?;
    let new = || Turns {
        format,
        chat,
        rendered: (len, &text),
        sequences: Vec::new(),
        notes: BTreeSet::new(),
        previous: None,
        has_thoughts: false,
    };
    format.check_len(&[&text], format.text_tokens_max())?;
    let is_whole = |turns: &Turns<'_>| matches!(&turns.sequences[..], [only] if begins(format, &text, only));
    let mut turns = new();
    let mut continues = |answer: &TrainedMessage| turns.add(*answer, true).is_ok() && turns.sequences.len() == 1;
    if answers.len() > SHORT && answers.iter().all(&mut continues) && is_whole(&turns) {
        return Ok((turns.sequences, turns.notes));
    }
    turns = new();
    answers.iter().try_for_each(|answer| turns.add(*answer, false))?;
    if !is_whole(&turns) {
        turns.notes.insert(Note::UnlikeTrl(Difference::TurnByTurn));
    }
    Ok((turns.sequences, turns.notes))
}

/// Whether the tokens of `text` begin with those of `sequence`, whose prompts and answers were tokenized apart. If it has the
/// same text, only a token that spans two of these could differ, which saves tokenizing everything again.
fn begins(format: &ChatFormat, text: &str, sequence: &TokenSequence) -> bool {
    let tokens = &sequence.tokens;
    let is_boundary = |at: usize| {
        if at == 0 || at == tokens.len() || format.special(tokens[at - 1]).is_some() {
            return true;
        }
        let before = format.decode_all(&tokens[at.saturating_sub(BOUNDARY_TOKENS)..at]);
        let after = format.decode_all(&tokens[at..tokens.len().min(at + BOUNDARY_TOKENS)]);
        let joined = format.encode(&format!("{before}{after}")).unwrap_or_default();
        (1..joined.len()).any(|len| format.decode_all(&joined[..len]) == before)
    };
    let ends_with_token = tokens.last().is_some_and(|last| format.special(*last).is_some());
    let mut boundaries = sequence.trained.iter().flat_map(|(start, end)| [*start, *end]);
    format.is_byte_level()
        && ends_with_token
        && text.starts_with(&format.decode_all(tokens))
        && boundaries.all(is_boundary)
        || format.encode(text).is_ok_and(|whole| whole.starts_with(tokens))
}

fn conversation<'a>(format: &ChatFormat, chat: &Chat<'a>, messages: &[Message<'a>]) -> Conversation<'a> {
    let (tools, variables, thinking) = (chat.tools.clone(), chat.variables.clone(), chat.thinking);
    Chat { messages: messages.to_vec(), tools, variables, thinking, ..Chat::default() }.conversation(format)
}

struct Turns<'a> {
    format: &'a ChatFormat,
    chat: &'a Chat<'a>,
    /// The number of messages up to the last answer, and their text.
    rendered: (usize, &'a str),
    sequences: Vec<TokenSequence>,
    notes: BTreeSet<Note>,
    /// The position of the answer that was added last.
    previous: Option<usize>,
    /// Whether the last sequence has the end of a reasoning block.
    has_thoughts: bool,
}

impl Turns<'_> {
    /// Adds an answer with its prompt.
    fn add(
        &mut self,
        TrainedMessage { at, is_truncated }: TrainedMessage,
        skips_history: bool,
    ) -> Result<(), TranscriptError> {
        let (format, messages) = (self.format, &self.chat.messages);
        let first_answer = messages.iter().skip(1).position(|m| m.role == Role::Assistant).map_or(0, |at| at + 1);
        let resumed = self.previous.filter(|_| skips_history).unwrap_or(first_answer);
        let chat = self.chat;
        let up_to =
            |end: usize| conversation(format, chat, &[&messages[..first_answer], &messages[resumed..end]].concat());
        let before = up_to(at);
        let prompt = before.prompt(format.render_full(&before.messages, &before.context, true)?);
        let mut suffix = None;
        if let Some((previous, sequence)) = self.previous.zip(self.sequences.last()) {
            let known = up_to(previous + 1).messages.len();
            let remembered = before.remembered(if self.has_thoughts { known } else { 0 });
            suffix = format.render_suffix(&remembered, &before.context, known, sequence.tokens.last().copied())?;
        }
        let suffix = suffix.map(|text| before.prompt(text));
        self.notes.extend(not_rendered(&messages[self.previous.unwrap_or(0)..at], &prompt));
        let mut answer = match self.rendered {
            (len, text) if resumed == first_answer && at + 1 == len => self.answer(at, &prompt, text)?,
            _ => {
                let with_answer = up_to(at + 1);
                self.answer(at, &prompt, &format.render_full(&with_answer.messages, &with_answer.context, false)?)?
            }
        };
        if is_truncated && answer.len() > 1 {
            answer.pop();
        }
        let mut sequence = self.sequences.pop_if(|_| suffix.is_some()).unwrap_or_default();
        let known = sequence.tokens.len();
        sequence.tokens.extend(format.encode(suffix.as_ref().unwrap_or(&prompt))?);
        sequence.trained.push((sequence.tokens.len(), sequence.tokens.len() + answer.len()));
        sequence.tokens.extend(answer);
        self.has_thoughts = (known > 0 && self.has_thoughts) || format.has_thoughts(&sequence.tokens[known..]);
        self.sequences.push(sequence);
        self.previous = Some(at);
        Ok(())
    }

    /// The tokens that the model would sample after `prompt` to give the message at `at`, with which `whole` ends.
    fn answer(&mut self, at: usize, prompt: &str, whole: &str) -> Result<Vec<u32>, TranscriptError> {
        let (format, message, tags) = (self.format, &self.chat.messages[at], self.format.thought_tags());
        let apart = message.reasoning.as_deref().filter(|reasoning| !reasoning.is_empty());
        let inline = tags.split(&message.text).filter(|_| format.thinks() && apart.is_none());
        let (reasoning, content) = inline.unwrap_or((apart.unwrap_or_default(), &message.text));
        let text = tags.answer_after(prompt, whole, if format.thinks() { reasoning } else { "" });
        let text = text.ok_or(TranscriptError::NotAfterPrompt(at))?;
        let calls = message.calls.iter().map(|call| ("a tool call", &*call.name));
        let parts = [("an answer's reasoning", reasoning), ("an answer's `content`", content)].into_iter().chain(calls);
        self.notes
            .extend(parts.filter(|(_, part)| !text.contains(part.trim())).map(|(name, _)| Note::NotRendered(name)));
        let arguments: String = message.calls.iter().map(|call| call.arguments.to_string()).collect();
        let quotes = |id: &u32| {
            let stop = format.decode_all(&[*id]);
            [reasoning, content, &arguments].iter().map(|part| part.matches(&stop).count()).sum::<usize>()
        };
        let quoted: usize = format.stop_ids().iter().filter(|id| format.has_token(**id)).map(quotes).sum();
        self.notes.extend((quoted > 0).then_some(Note::QuotesStopToken));
        // The template's text after its own stop token belongs to the next prompt.
        let mut answer = format.encode(&text)?;
        match (0..answer.len()).filter(|at| format.stop_ids().contains(&answer[*at])).nth(quoted) {
            Some(stop) => {
                self.notes.extend((stop + 1 < answer.len()).then_some(Note::UnlikeTrl(Difference::AfterStopToken)));
                answer.truncate(stop + 1);
            }
            None => {
                let after_calls = format.result_opening().filter(|_| !message.calls.is_empty());
                answer.extend(after_calls.or(format.stop_ids().first().copied()));
            }
        }
        Ok(answer)
    }
}

/// The messages whose text `prompt` lacks. Templates may quote a tool's result as JSON, and drop former reasoning.
pub(super) fn not_rendered<'a>(messages: &'a [Message<'_>], prompt: &'a str) -> impl Iterator<Item = Note> + 'a {
    messages.iter().filter_map(|message| {
        let name = match message.role {
            Role::System => "a system message",
            Role::User => "a user's message",
            Role::Assistant | Role::Tool => return None,
        };
        (message.images.is_empty() && !prompt.contains(message.text.trim())).then_some(Note::NotRendered(name))
    })
}
