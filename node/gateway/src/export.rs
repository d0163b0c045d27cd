//! A rollout as rows for supervised fine-tuning. Each row is tokenized again, and says whether it has the episode's tokens.

pub use crate::message_log::{LoggedCall, LoggedMessage};

use crate::message_log::{Context, MessageLog};
use crate::supervised::tokenize;
use crate::text::{ChatFormat, ToolFormat, TranscriptMessage, sampled};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use starling_protocol::rollout::{FinishReason, Rollout, Timeline};
use std::ops::{Not, Range};

/// The most text in the rows of one rollout for which its log is used. Any client may have written the log, and 256
/// timelines may all name its longest message.
const ROWS_LEN_BYTES_MAX: usize = 64 << 20;

/// One conversation of an episode, or one completion of a text.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ExportedRow {
    pub content: RowContent,
    /// Null if fine-tuning the same model on the row trains exactly the tokens that the episode sampled.
    pub difference: Option<RowDifference>,
}

/// The columns that fine-tuning reads.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum RowContent {
    Chat {
        messages: Vec<RowMessage>,
        /// A list in JSON, because tables would give each schema the keys of all others.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        tools: Option<String>,
        #[serde(default, skip_serializing_if = "Map::is_empty")]
        chat_template_kwargs: Map<String, Value>,
    },
    Text {
        prompt: String,
        completion: String,
        /// Whether a limit cut the completion off.
        truncated: bool,
    },
}

/// A message of a row.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RowMessage {
    #[serde(flatten)]
    pub message: LoggedMessage,
    /// For an assistant's message: 1 if it trains in this row, and otherwise 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u8>,
    /// Whether a limit cut the message off.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub truncated: bool,
}

/// Why a row does not train as its episode did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RowDifference {
    /// The episode has images.
    Images,
    /// The rollout has no messages, so they were guessed from its tokens.
    Guessed,
    /// An answer was cut off within its reasoning or a call, or by a stop string.
    CutOff,
    /// The chat template or the tokenizer writes an answer or its history otherwise than the episode has it.
    Spelling,
    /// Fine-tuning refuses the row, or finds nothing in it that trains.
    Refused,
}

/// A turn of the rollout, with the place of its completion in a timeline.
type Sampled = (usize, Range<usize>);

/// The rows of a rollout of this model. Each of its turns trains in one of them.
#[must_use]
pub fn rows(format: &ChatFormat, rollout: &Rollout) -> Vec<ExportedRow> {
    let log = MessageLog::read(&rollout.message_log, rollout.turns.len());
    log.and_then(|log| rows_from(format, rollout, Some(&log)))
        .or_else(|| rows_from(format, rollout, None))
        .unwrap_or_default()
}

/// `None` if the rows of the `log` are too long.
fn rows_from(format: &ChatFormat, rollout: &Rollout, log: Option<&MessageLog>) -> Option<Vec<ExportedRow>> {
    let guessed = if log.is_none() { format.transcript(&rollout.timelines, &rollout.turns) } else { Vec::new() };
    let (mut rows, mut len_bytes) = (Vec::new(), 0);
    for (index, timeline) in rollout.timelines.iter().enumerate() {
        let source = Source { format, rollout, index, timeline, is_guessed: log.is_none() };
        let is_chat = |(turn, _): &Sampled| match log {
            Some(log) => log.conversation(*turn).is_some(),
            None => format.has_template() && guessed[index].iter().any(|message| message.role == "user"),
        };
        let (chats, texts): (Vec<_>, Vec<_>) =
            sampled(&rollout.timelines, &rollout.turns, index).into_iter().partition(is_chat);
        rows.extend(texts.iter().filter(|(turn, _)| source.owns(*turn)).map(|it| source.text_row(it)));
        if chats.iter().any(|(turn, _)| source.owns(*turn)) {
            let (context, messages) = match log {
                Some(log) => source.logged(log, &chats),
                None => (Context::default(), guessed[index].iter().map(|it| source.guessed(it)).collect()),
            };
            len_bytes += serde_json::to_vec(&(&context, &messages)).map_or(0, |json| json.len());
            if log.is_some() && len_bytes > ROWS_LEN_BYTES_MAX {
                return None;
            }
            rows.push(source.chat_row(&context, messages, &chats));
        }
    }
    Some(rows)
}

/// Some templates write a space before each answer. The model samples it, so the agent gets it as a part of the text.
/// `None` if no answer begins with one.
fn without_leading_spaces(messages: &[RowMessage]) -> Option<Vec<RowMessage>> {
    let has_space = |it: &RowMessage| it.message.role == "assistant" && it.message.content.starts_with(' ');
    let mut messages = messages.iter().any(has_space).then(|| messages.to_vec())?;
    for RowMessage { message, .. } in messages.iter_mut().filter(|it| has_space(it)) {
        message.content.remove(0);
    }
    Some(messages)
}

/// The timeline whose rows are being made.
struct Source<'a> {
    format: &'a ChatFormat,
    rollout: &'a Rollout,
    index: usize,
    timeline: &'a Timeline,
    is_guessed: bool,
}

impl Source<'_> {
    /// Timelines that branch share their first turns, and each turn trains in only one.
    fn owns(&self, turn: usize) -> bool {
        self.rollout.turns[turn].timeline as usize == self.index
    }

    fn is_truncated(&self, turn: usize) -> bool {
        self.rollout.turns[turn].finish == FinishReason::Length
    }

    /// `message` with the marks that it gets if the model sampled it in `turn`.
    fn marked(&self, message: LoggedMessage, turn: Option<usize>) -> RowMessage {
        let weight = (message.role == "assistant").then(|| turn.is_some_and(|turn| self.owns(turn)).into());
        RowMessage { message, weight, truncated: turn.is_some_and(|turn| self.is_truncated(turn)) }
    }

    fn guessed(&self, message: &TranscriptMessage) -> RowMessage {
        self.marked(message.into(), message.turn)
    }

    /// Each turn adds the messages that were new in its request, and its answer as it was sampled. That is what the
    /// tokens have, even if the agent sent the answer back without its reasoning.
    fn logged(&self, log: &MessageLog, turns: &[Sampled]) -> (Context, Vec<RowMessage>) {
        let (mut first_context, mut all) = (None, Vec::<RowMessage>::new());
        for (turn, _) in turns {
            let Some((context, messages)) = log.conversation(*turn) else { continue };
            let Some((answer, prompt)) = messages.split_last() else { continue };
            first_context.get_or_insert(context);
            all.truncate(prompt.len());
            // The results name the calls by the ids that the agent sent back.
            if let Some((own, sent)) = all.len().checked_sub(1).map(|at| (&mut all[at].message, prompt[at])) {
                own.tool_calls.iter_mut().zip(&sent.tool_calls).for_each(|(own, sent)| own.id.clone_from(&sent.id));
            }
            all.extend(prompt[all.len()..].iter().map(|message| self.marked((*message).clone(), None)));
            all.push(self.marked((*answer).clone(), Some(*turn)));
        }
        (first_context.cloned().unwrap_or_default(), all)
    }

    fn chat_row(&self, context: &Context, messages: Vec<RowMessage>, turns: &[Sampled]) -> ExportedRow {
        let tools = (!context.tools.is_empty()).then(|| Value::from(context.tools.clone()).to_string());
        let row = |messages| {
            let chat_template_kwargs = context.variables.clone();
            self.checked(RowContent::Chat { messages, tools: tools.clone(), chat_template_kwargs }, turns)
        };
        let as_it_is = row(messages.clone());
        if as_it_is.difference.is_none() {
            return as_it_is;
        }
        let has_calls = messages.iter().any(|it| !it.message.tool_calls.is_empty());
        let written = self.as_written(messages, turns);
        let unspaced = without_leading_spaces(&written);
        let others = has_calls.then_some(written).into_iter().chain(unspaced);
        others.map(row).find(|row| row.difference.is_none()).unwrap_or(as_it_is)
    }

    /// `messages` without two things in which the agent's copy of a call may differ from what the model wrote.
    fn as_written(&self, mut messages: Vec<RowMessage>, turns: &[Sampled]) -> Vec<RowMessage> {
        let own = turns.iter().filter(|(turn, _)| self.owns(*turn));
        for (RowMessage { message, .. }, (_, span)) in messages.iter_mut().filter(|it| it.weight == Some(1)).zip(own) {
            // Some templates write a line break between a text and a call, which the agent gets as a part of the text.
            if !message.tool_calls.is_empty() && message.content.ends_with('\n') {
                message.content.pop();
            }
            // Mistral's models write an id for each call, while the agent gets one from the node.
            if self.format.tool_format() == ToolFormat::Mistral {
                let text = self.format.decode(&self.timeline.tokens[span.clone()]);
                let ids = text.split("}, \"id\": \"").skip(1).filter_map(|rest| rest.split('"').next());
                message.tool_calls.iter_mut().zip(ids).for_each(|(call, id)| call.id = Some(id.to_owned()));
            }
        }
        messages
    }

    fn text_row(&self, sampled: &Sampled) -> ExportedRow {
        let (format, tokens, (turn, span)) = (self.format, &self.timeline.tokens, sampled);
        let (prompt, completion) = (&tokens[..span.start], &tokens[span.clone()]);
        let prompt = prompt.strip_prefix(&format.beginning_of(&[]).unwrap_or_default()[..]).unwrap_or(prompt);
        let stopped = completion.split_last().filter(|(last, _)| format.stop_ids().contains(last));
        let content = RowContent::Text {
            prompt: format.decode_all(prompt),
            completion: format.decode_all(stopped.map_or(completion, |(_, text)| text)),
            truncated: self.is_truncated(*turn),
        };
        self.checked(content, std::slice::from_ref(sampled))
    }

    /// Reads `content` as fine-tuning does, and compares its tokens with those of `turns`.
    fn checked(&self, content: RowContent, turns: &[Sampled]) -> ExportedRow {
        let tokens = &self.timeline.tokens;
        let own = || turns.iter().filter(|(turn, _)| self.owns(*turn)).map(|(_, span)| span);
        let read = serde_json::to_string(&content).ok().and_then(|line| tokenize(self.format, &line).ok());
        let sequences = read.map(|row| row.sequences).unwrap_or_default();
        let trained =
            sequences.iter().flat_map(|it| it.trained.iter().map(|(start, end)| (*start, &it.tokens[..*end])));
        let is_cut_off =
            |span: &Range<usize>| !tokens[span.clone()].last().is_some_and(|id| self.format.stop_ids().contains(id));
        let difference = if !self.timeline.images.is_empty() {
            Some(RowDifference::Images)
        } else if trained.eq(own().map(|span| (span.start, &tokens[..span.end]))) {
            None
        } else if self.is_guessed && matches!(content, RowContent::Chat { .. }) {
            Some(RowDifference::Guessed)
        } else if sequences.is_empty() {
            Some(RowDifference::Refused)
        } else if own().any(is_cut_off) {
            Some(RowDifference::CutOff)
        } else {
            Some(RowDifference::Spelling)
        };
        ExportedRow { content, difference }
    }
}

impl From<&TranscriptMessage> for LoggedMessage {
    fn from(message: &TranscriptMessage) -> Self {
        let calls = message.tool_calls.iter().map(|it| LoggedCall::new(None, it.name.clone(), it.arguments.clone()));
        Self {
            role: message.role.to_string(),
            content: message.content.clone(),
            reasoning_content: Some(message.reasoning.clone()).filter(|text| !text.is_empty()),
            tool_calls: calls.collect(),
            ..Self::default()
        }
    }
}
