//! A job's rows before its model is imported. Transcripts are tokenized by the gateway's code, and the job's log then
//! names tokens, which every leader trains on as they are. A preview takes the same way, and stores no tokens.

use super::job_models::JobModel;
use super::requests;
use super::task_sets::{Indexes, uploaded_indexes};
use super::tokenizer::{Rows, SetTokenizer};
use crate::error::AdminError;
use crate::node::Node;
use crate::serving::model_files;
use starling_api::types::jobs::Submission;
use starling_api::types::preview::{Preview, PreviewRequest, RowPreview, SetPreview, TokenSpan};
use starling_core::runtime::blocking;
use starling_gateway::text::{ChatFormat, TemplateProblem};
use starling_protocol::job::JobSpec;
use starling_protocol::manifest::{CHUNK_LEN_BYTES, Manifest};
use starling_protocol::task::{TaskIndex, TaskIndexer};
use starling_protocol::transcript::TokenSequence;
use starling_storage::Durability;
use starling_storage::blobs::put_blob;
use std::collections::BTreeMap;
use std::time::Duration;

const PREVIEWED_MAX: usize = 1000;
/// A submission waits no longer for a model's files if it needs them only for warnings.
const TEMPLATE_WAIT_MAX: Duration = Duration::from_secs(5);
/// The arguments of a script with which Starling runs the model's tool calls.
const TOOLS: [&str; 2] = ["tools", "environment_factory"];

/// A submission with tokens in place of its transcripts.
pub(super) struct Tokenized {
    pub(super) submission: Submission,
    pub(super) warnings: Vec<String>,
    pub(super) notes: Vec<String>,
    /// Those that were uploaded and those of the sets that were read, by the sets' hashes.
    pub(super) indexes: Indexes,
}

/// Stores the job's sets, tokenizes its transcripts, and checks its prompts if it asks for that.
pub(super) async fn prepare(node: &Node, mut s: Submission) -> Result<Tokenized, AdminError> {
    let mut indexes = receive_files(node, &mut s).await?;
    let (mut warnings, mut unlike_trl, checks_prompts) = (Vec::new(), Vec::new(), s.check_prompts);
    if !s.spec.supervised && s.warm_start.is_none() && !checks_prompts {
        let warnings = check_template(node, &s).await?;
        return Ok(Tokenized { submission: s, warnings, notes: Vec::new(), indexes });
    }
    let (files, node) = (JobModel::trained(&s).small_files(node).await?, node.clone());
    let work = move || {
        let tokenizer = SetTokenizer::new(node, &files, requests::defaults(&s.spec))?;
        warnings.extend(check_format(&tokenizer.format, &s.spec)?);
        let mut longest = BTreeMap::new();
        for (name, file, is_supervised) in
            files_of(&mut s).filter(|(.., is_supervised)| *is_supervised || checks_prompts)
        {
            let index = indexes.remove(&file.hash);
            let mut found = match is_supervised {
                true => store_tokens(&tokenizer, &name, file, index)?,
                false => {
                    let longest = longest.entry(file.hash).or_insert(0);
                    let (found, index) = tokenizer.run((&name, file, index), Rows::Prompts, |row| {
                        *longest = row.sequences.iter().map(|it| it.tokens.len()).fold(*longest, usize::max);
                        Ok(())
                    })?;
                    indexes.insert(file.hash, index);
                    found
                }
            };
            if is_supervised && !found.unused_columns.is_empty() {
                found.warnings.push(format!("the columns {:?} are not used", found.unused_columns));
            }
            warnings.extend(found.warnings.iter().map(|warning| format!("{name}: {warning}")));
            found.unlike_trl.retain(|difference| !unlike_trl.contains(difference));
            unlike_trl.extend(found.unlike_trl);
        }
        // Only the model's processor knows the tokens of an image.
        for set in s.spec.tasks.iter_mut().filter(|_| tokenizer.format.image_token().is_none()) {
            set.prompt_tokens_max = longest.get(&set.train.hash).and_then(|tokens| u32::try_from(*tokens).ok());
        }
        let note = (!unlike_trl.is_empty()).then(|| format!("unlike in TRL's SFTTrainer, {}", unlike_trl.join("; ")));
        Ok(Tokenized { submission: s, warnings, notes: note.into_iter().collect(), indexes })
    };
    blocking(work).await.map_err(AdminError::failed)?
}

/// [`check_format`] for the job's model, unless its files cannot be read, which the import reports.
pub(super) async fn check_template(node: &Node, submission: &Submission) -> Result<Vec<String>, AdminError> {
    let files = JobModel::trained(submission).small_files(node);
    let Ok(Ok(files)) = tokio::time::timeout(TEMPLATE_WAIT_MAX, files).await else { return Ok(Vec::new()) };
    let spec = submission.spec.clone();
    let check = move || model_files::chat_format(&files).map_or(Ok(Vec::new()), |format| check_format(&format, &spec));
    blocking(check).await.map_err(AdminError::failed)?
}

/// Whether the job's script has functions in one of these `arguments`.
fn has_functions(spec: &JobSpec, arguments: &[&str]) -> bool {
    let mut functions = spec.script.iter().flat_map(|script| &script.functions);
    functions.any(|(argument, names)| arguments.contains(&argument.as_str()) && !names.is_empty())
}

/// Refuses a script whose tools would never run.
fn check_tool_calls(format: &ChatFormat, spec: &JobSpec) -> Result<(), AdminError> {
    let is_unreadable = |problem: &&TemplateProblem| {
        matches!(problem, TemplateProblem::UnreadableCalls { .. } | TemplateProblem::ResponseTemplate(_))
    };
    match format.problems().iter().find(is_unreadable).filter(|_| has_functions(spec, &TOOLS)) {
        Some(problem) => Err(AdminError::bad(format!(
            "model: expected a model whose tool calls can be parsed, because the job has tools, but {problem}; give the \
             model a chat template with a supported format, or pass an `agent` that reads the calls itself"
        ))),
        None => Ok(()),
    }
}

/// Refuses a chat format that does not suit the job, and returns warnings. Blocks.
fn check_format(format: &ChatFormat, spec: &JobSpec) -> Result<Vec<String>, AdminError> {
    check_tool_calls(format, spec)?;
    let uses_no_tools = has_functions(spec, &["reward", "environment"]) && !has_functions(spec, &TOOLS);
    let warning = |problem: &TemplateProblem| {
        let effect = match problem {
            TemplateProblem::Prompt(_) => "chat requests will be refused",
            _ if uses_no_tools => return None,
            TemplateProblem::Tools(_) | TemplateProblem::Calls(_) => "it gets tools in a format that it may not know",
            TemplateProblem::UnreadableCalls { .. } | TemplateProblem::ResponseTemplate(_) => {
                "its tool calls cannot be parsed, and will be taken for ordinary text"
            }
        };
        Some(format!("model: {effect}, because {problem}"))
    };
    Ok(format.problems().iter().filter_map(warning).chain(requests::warnings(format, spec)).collect())
}

/// `POST /jobs/preview`. The collector deletes the rows, which no job names.
pub(crate) async fn preview(
    node: Node,
    PreviewRequest { mut submission, rows, tools }: PreviewRequest,
) -> Result<Preview, AdminError> {
    if rows > PREVIEWED_MAX {
        return Err(AdminError::bad(format!("rows: expected at most {PREVIEWED_MAX}, got {rows}")));
    }
    requests::check(&submission.spec)?;
    super::start::ModelChoice::of(&node, &mut submission).await?;
    let mut indexes = receive_files(&node, &mut submission).await?;
    let model = JobModel::trained(&submission);
    if model.exists(&node).await? {
        model.check_source(&node).await?;
    }
    let files = model.small_files(&node).await?;
    let work = move || {
        let mut tokenizer = SetTokenizer::new(node, &files, requests::defaults(&submission.spec))?;
        (tokenizer.tools, tokenizer.estimates_lengths) = (tools, true);
        let mut of_job = requests::warnings(&tokenizer.format, &submission.spec);
        let tasks = if submission.check_prompts { Rows::Prompts } else { Rows::Tasks };
        let sets = files_of(&mut submission).map(|(name, file, is_supervised)| {
            let mut first_rows = Vec::new();
            let kind = if is_supervised { Rows::Transcripts } else { tasks };
            let found = tokenizer.run((&name, file, indexes.remove(&file.hash)), kind, |row| {
                if first_rows.len() < rows {
                    let sequences = row.sequences.iter().map(|sequence| spans(&tokenizer.format, sequence)).collect();
                    first_rows.push(RowPreview { id: row.id, sequences });
                }
                Ok(())
            });
            found.map(|(mut found, _)| {
                found.warnings.append(&mut of_job);
                SetPreview { first_rows, ..found }
            })
        });
        Ok(Preview { context_len: tokenizer.format.context_len(), sets: sets.collect::<Result<_, AdminError>>()? })
    };
    blocking(work).await.map_err(AdminError::failed)?
}

/// Stores the files that came with the submission, and returns the indexes that were uploaded for it.
async fn receive_files(node: &Node, s: &mut Submission) -> Result<Indexes, AdminError> {
    for text in std::mem::take(&mut s.files) {
        node.core.blobs().put(text.into_bytes()).await.map_err(AdminError::failed)?;
    }
    let sets: Vec<Manifest> = files_of(s).map(|(_, file, _)| file.clone()).collect();
    uploaded_indexes(&node.core, &sets, &s.indexes).await
}

/// Each file of rows with its name, and whether it has transcripts.
fn files_of(s: &mut Submission) -> impl Iterator<Item = (String, &mut Manifest, bool)> {
    s.warm_start.iter_mut().map(|stage| &mut stage.spec).chain([&mut s.spec]).flat_map(|spec| {
        let is_supervised = spec.supervised;
        spec.tasks.iter_mut().flat_map(move |set| {
            let heldout = set.heldout.as_mut().map(|file| (format!("{}.heldout", set.name), file, is_supervised));
            std::iter::once((format!("{}.train", set.name), &mut set.train, is_supervised)).chain(heldout)
        })
    })
}

/// Replaces the transcripts in `file` with their tokens.
fn store_tokens(
    tokenizer: &SetTokenizer,
    name: &str,
    file: &mut Manifest,
    index: Option<TaskIndex>,
) -> Result<SetPreview, AdminError> {
    let (mut indexer, mut pending) = (TaskIndexer::new(starling_protocol::task_line::task_id), Vec::new());
    let mut store = |chunk: &[u8]| {
        indexer.add_chunk(chunk).map_err(|e| AdminError::bad(format!("{name}, as tokens: {e}")))?;
        put_blob(&**tokenizer.node.core.store(), chunk, Durability::Buffered).map_err(AdminError::failed)
    };
    let (found, _) = tokenizer.run((name, file, index), Rows::Transcripts, |row| {
        serde_json::to_writer(&mut pending, &row).map_err(AdminError::failed)?;
        pending.push(b'\n');
        while pending.len() > CHUNK_LEN_BYTES {
            store(pending.drain(..CHUNK_LEN_BYTES).as_slice())?;
        }
        Ok(())
    })?;
    store(&pending)?;
    *file = indexer.finish().map_err(AdminError::failed)?.0;
    Ok(found)
}

fn spans(format: &ChatFormat, sequence: &TokenSequence) -> Vec<TokenSpan> {
    let marked: Vec<(u32, bool)> = sequence.tokens.iter().copied().zip(sequence.loss_mask()).collect();
    let span = |run: &[(u32, bool)]| {
        let tokens: Vec<u32> = run.iter().map(|(id, _)| *id).collect();
        TokenSpan { text: format.decode_all(&tokens), tokens, trained: run[0].1 }
    };
    marked.chunk_by(|a, b| a.1 == b.1).map(span).collect()
}
