//! Tokenizes the rows of a set on all cores, and sums up what is found in them. Everything here blocks.

use super::job_models::SmallFiles;
use super::longest_prompt::LongestPrompt;
use crate::error::AdminError;
use crate::node::Node;
use crate::serving::{model_files, model_loading};
use rayon::prelude::*;
use starling_api::types::preview::{Lengths, SetPreview};
use starling_core::task_sets::{Span, TaskReader};
use starling_gateway::supervised::{
    Note, RequestDefaults, TokenizedRow, TranscriptError, check_prompt_images, tokenize_prompt, tokenize_with,
};
use starling_gateway::text::ChatFormat;
use starling_protocol::manifest::Manifest;
use starling_protocol::task::{Task, TaskIndex};
use starling_protocol::transcript::TokenizedTranscript;
use starling_protocol::words::{and_time_left, count};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;
use tokio::runtime::Handle;

/// Bytes of rows that are in memory for each thread.
const BATCH_BYTES: usize = 1 << 18;
/// Most prompts of a batch. The batches before it decide which of them are tokenized.
const BATCH_PROMPTS: usize = 256;
/// A thread often waits for the process that renders the template, so few cores get more threads.
const THREADS_MIN: usize = 4;
/// Most different findings and unused columns that are reported of a set. Each row may have other keys.
const FINDINGS_MAX: usize = 32;
const COLUMNS_MAX: usize = 1000;
/// A submission checks so many of a set's first prompts, and as many of its longest other rows.
const PROMPTS_CHECKED: usize = 2000;
/// A preview also measures so many tasks at even distances, whose lengths stand for those of a large set.
const PROMPTS_MEASURED: usize = 1000;
/// Heartbeats go first.
const NICENESS: i32 = 10;

/// What a set's rows are.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Rows {
    Transcripts,
    /// Tasks, of which a large set has only some tokenized.
    Prompts,
    /// Tasks that need no `prompt`, because an agent may read any column.
    Tasks,
}

/// A row as far as the model's context has room for it.
struct CheckedRow {
    row: TokenizedRow,
    /// Its tokens before it was cut; 0 if it was not tokenized.
    tokens: usize,
    prompt_len_bytes: usize,
}

pub(super) struct SetTokenizer {
    pub(super) node: Node,
    pub(super) format: Arc<ChatFormat>,
    /// Whether the lengths of a large set of tasks are estimated.
    pub(super) estimates_lengths: bool,
    /// The tools that prompts are rendered with.
    pub(super) tools: Vec<serde_json::Value>,
    defaults: RequestDefaults,
    pool: rayon::ThreadPool,
}

impl SetTokenizer {
    pub(super) fn new(node: Node, files: &SmallFiles, defaults: RequestDefaults) -> Result<Self, AdminError> {
        let format = model_files::chat_format(files).map_err(|e| AdminError::bad(format!("model: {e}")))?;
        let threads = std::thread::available_parallelism().map_or(1, usize::from).max(THREADS_MIN);
        let pool = starling_machine::threads::pool(threads, NICENESS, "tokenizer").map_err(AdminError::failed)?;
        Ok(Self { node, format, estimates_lengths: false, tools: Vec::new(), defaults, pool })
    }

    /// Hands each usable row of `file` to `take`, in order. Refuses a set without any. Builds the `index` if there is none.
    pub(super) fn run(
        &self,
        (name, file, index): (&str, &Manifest, Option<TaskIndex>),
        rows: Rows,
        mut take: impl FnMut(TokenizedTranscript) -> Result<(), AdminError>,
    ) -> Result<(SetPreview, TaskIndex), AdminError> {
        let (reader, runtime) = (TaskReader::new(self.node.core.blobs().clone()), Handle::current());
        let index = index.map_or_else(|| runtime.block_on(reader.index(file, None, &[])), Ok);
        let index = index.map_err(|e| AdminError::bad(format!("{name}: {e}")))?;
        let tasks = self.chosen(&index, rows);
        let tokenize = |(task, is_measured): &(Task<'_>, bool), longest: &LongestPrompt| {
            let line =
                runtime.block_on(reader.line(&Span::new(file, task.line), Vec::new)).map_err(AdminError::failed)?;
            let kind = if rows == Rows::Transcripts { "transcript" } else { "task" };
            let longest = (!is_measured && !self.estimates_lengths).then_some(longest);
            self.row(rows, &line, longest).map_err(|e| AdminError::bad(format!("{name}: {kind} {}: {e}", task.id)))
        };
        let mut longest = LongestPrompt::default();
        let (mut findings, mut batch, mut batch_bytes, since) = (Findings::default(), Vec::new(), 0, Instant::now());
        let finished = (1..).zip(&tasks).try_for_each(|(done, chosen)| {
            batch_bytes += chosen.0.line.len_bytes as usize;
            batch.push(chosen);
            let (threads, of) = (self.pool.current_num_threads(), tasks.len() as u64);
            let is_full =
                batch_bytes >= BATCH_BYTES * threads || rows != Rows::Transcripts && batch.len() >= BATCH_PROMPTS;
            if done < of && (!is_full || batch.len() < threads) {
                return Ok(());
            }
            let results: Vec<_> = self.pool.install(|| batch.par_iter().map(|it| tokenize(it, &longest)).collect());
            for (&(Task { id, .. }, is_measured), result) in batch.drain(..).zip(results) {
                let CheckedRow { row, tokens, prompt_len_bytes } = result?;
                findings.add(id, &row, tokens, is_measured);
                if !row.sequences.is_empty() {
                    longest.add(tokens, prompt_len_bytes);
                    take(TokenizedTranscript { id: id.into(), sequences: row.sequences })?;
                }
            }
            batch_bytes = 0;
            let text = format!("tokenizing {name}: {done} of {of} rows{}", and_time_left(done, of, since.elapsed()));
            self.node.tokenizing.lock().insert(file.hash, model_loading::progress(text, done, of, since.elapsed()));
            Ok::<_, AdminError>(())
        });
        self.node.tokenizing.lock().remove(&file.hash);
        finished?;
        let is_usable = rows == Rows::Tasks || !findings.trained.is_empty();
        let summary = findings.summary(name, index.len(), tasks.len());
        let unusable =
            format!("{name}: expected a row that the model can take, got none: {}", summary.warnings.join("; "));
        if is_usable { Ok((summary, index)) } else { Err(AdminError::bad(unusable)) }
    }

    /// The rows to tokenize, in order. Each comes with whether its length counts for those of the set.
    fn chosen<'a>(&self, index: &'a TaskIndex, rows: Rows) -> Vec<(Task<'a>, bool)> {
        let all = || (0..index.len()).filter_map(|row| index.get(row));
        if rows == Rows::Transcripts || index.len() as usize <= 2 * PROMPTS_CHECKED {
            return all().map(|task| (task, true)).collect();
        }
        let mut later: Vec<_> = all().skip(PROMPTS_CHECKED).collect();
        later.select_nth_unstable_by_key(PROMPTS_CHECKED, |task| (Reverse(task.line.len_bytes), task.line.offset));
        later.truncate(PROMPTS_CHECKED);
        let checked = all().take(PROMPTS_CHECKED).chain(later).map(|task| (task, false));
        let measured = all().step_by(index.len() as usize / PROMPTS_MEASURED).filter(|_| self.estimates_lengths);
        let by_offset = checked.chain(measured.map(|task| (task, true))).map(|it| (it.0.line.offset, it));
        by_offset.collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// With `longest`, a prompt is tokenized only if that may change what is found.
    fn row(&self, rows: Rows, line: &str, longest: Option<&LongestPrompt>) -> anyhow::Result<CheckedRow> {
        match rows {
            Rows::Prompts => check_prompt_images(&self.format, line)?,
            // An agent may open the files itself, and transcripts have a check of their own.
            Rows::Tasks | Rows::Transcripts => {}
        }
        let (context, mut prompt_len_bytes) = (self.format.context_len(), 0);
        let needs_tokens = |prompt: &str| {
            prompt_len_bytes = prompt.len();
            longest.is_none_or(|longest| longest.needs_tokens(prompt.len(), context))
        };
        let mut row = match rows {
            Rows::Transcripts => tokenize_with(&self.format, line, &self.defaults)?,
            Rows::Prompts | Rows::Tasks => {
                tokenize_prompt(&self.format, line, &self.tools, &self.defaults, needs_tokens).unwrap_or_else(|error| {
                    match error {
                        TranscriptError::NoPrompt(unused_columns) if rows == Rows::Tasks => {
                            TokenizedRow { unused_columns, ..TokenizedRow::default() }
                        }
                        other => {
                            TokenizedRow { notes: [Note::Skipped(other.to_string())].into(), ..TokenizedRow::default() }
                        }
                    }
                })
            }
        };
        let tokens = row.sequences.iter().map(|it| it.tokens.len()).sum();
        if rows != Rows::Transcripts && tokens >= context {
            row.notes.insert(Note::PromptTooLong(context));
            row.sequences.clear();
        } else if row.sequences.iter().any(|sequence| sequence.tokens.len() > context) {
            row.notes.insert(Note::Truncated(context));
            for sequence in &mut row.sequences {
                sequence.trained.retain(|(start, _)| *start < context);
                sequence.trained.iter_mut().for_each(|(_, end)| *end = context.min(*end));
                sequence.tokens.truncate(sequence.trained.last().map_or(0, |(_, end)| *end));
            }
            row.sequences.retain(|sequence| !sequence.tokens.is_empty());
            anyhow::ensure!(
                !row.sequences.is_empty(),
                "expected an answer within the model's context of {context} tokens, got none"
            );
        }
        Ok(CheckedRow { row, tokens, prompt_len_bytes })
    }
}

#[derive(Default)]
struct Findings {
    /// Each with its first row, and the number of its rows.
    notes: BTreeMap<Note, (String, u64)>,
    unlisted: u64,
    unused_columns: BTreeSet<String>,
    /// Of the rows that count for the set's lengths.
    tokens: Vec<usize>,
    measured_rows: u32,
    /// Of any row.
    tokens_max: usize,
    /// Of each usable row.
    trained: Vec<usize>,
}

impl Findings {
    fn add(&mut self, id: &str, row: &TokenizedRow, tokens: usize, is_measured: bool) {
        for note in &row.notes {
            let is_about_length = matches!(note, Note::PromptTooLong(_) | Note::Truncated(_));
            let first = || (if is_about_length { format!("{id} with {tokens} tokens") } else { id.to_owned() }, 0);
            if self.notes.len() < FINDINGS_MAX || self.notes.contains_key(note) {
                self.notes.entry(note.clone()).or_insert_with(first).1 += 1;
            } else {
                self.unlisted += 1;
            }
        }
        if self.unused_columns.len() < COLUMNS_MAX {
            self.unused_columns.extend(row.unused_columns.iter().cloned());
        }
        self.tokens.extend((is_measured && tokens > 0).then_some(tokens));
        self.measured_rows += u32::from(is_measured);
        self.tokens_max = self.tokens_max.max(tokens);
        if !row.sequences.is_empty() {
            self.trained.push(row.sequences.iter().flat_map(|it| &it.trained).map(|(start, end)| end - start).sum());
        }
    }

    fn summary(self, name: &str, rows: u32, checked: usize) -> SetPreview {
        let (mut warnings, mut unlike_trl) = (Vec::new(), Vec::new());
        let at_least = if checked < rows as usize { "at least " } else { "" };
        for (note, (first, all)) in self.notes {
            match note {
                Note::UnlikeTrl(difference) => unlike_trl.push(difference.to_string()),
                _ => warnings.push(format!("{note} ({at_least}{}, first {first})", count(all, "row"))),
            }
        }
        warnings.extend((self.unlisted > 0).then(|| format!("and {}", count(self.unlisted, "more finding"))));
        let of_set = |lengths: Lengths| Lengths {
            max: self.tokens_max,
            total: lengths.total * rows as usize / self.measured_rows as usize,
            ..lengths
        };
        SetPreview {
            name: name.into(),
            rows,
            measured_rows: self.measured_rows,
            first_rows: Vec::new(),
            tokens: Lengths::of(self.tokens).map(of_set),
            trained_tokens: Lengths::of(self.trained),
            unused_columns: self.unused_columns.into_iter().collect(),
            warnings,
            unlike_trl,
        }
    }
}
