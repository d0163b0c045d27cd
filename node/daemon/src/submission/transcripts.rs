//! The transcripts of a supervised job, tokenized by the gateway's code when the job is submitted. Its log then names
//! tokens, which every leader trains on as they are.

use crate::error::AdminError;
use crate::serving::model_files;
use starling_core::NodeCore;
use starling_core::runtime::blocking;
use starling_core::task_sets::{Span, TaskReader};
use starling_gateway::supervised::tokenize;
use starling_gateway::text::ChatFormat;
use starling_protocol::job::JobSpec;
use starling_protocol::manifest::{CHUNK_LEN_BYTES, Manifest};
use starling_protocol::task::TaskIndexer;
use starling_protocol::transcript::TokenizedTranscript;
use starling_protocol::words::count;
use starling_storage::Durability;
use starling_storage::blobs::put_blob;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Replaces the rows of the job's set, which are in this node's store, with their tokens. Returns warnings.
pub(super) async fn tokenize_set(
    core: &NodeCore,
    spec: &mut JobSpec,
    files: BTreeMap<String, Vec<u8>>,
) -> Result<Vec<String>, AdminError> {
    let format = blocking(move || model_files::chat_format(&files)).await.map_err(AdminError::failed)?;
    let (format, mut warnings) = (Arc::new(format.map_err(AdminError::bad)?), Vec::new());
    for set in &mut spec.tasks {
        for (field, rows) in
            [("transcripts.train", Some(&mut set.train)), ("transcripts.heldout", set.heldout.as_mut())]
        {
            let Some(rows) = rows else { continue };
            let cut;
            (*rows, cut) = tokenize_file(core, &format, rows, field).await?;
            warnings.extend(cut.map(|(first, all)| {
                let (context, all) = (format.context_len(), count(all, "transcript"));
                format!("{field}: the model's context of {context} tokens cuts off {all}, first {first}")
            }));
        }
    }
    Ok(warnings)
}

/// The stored tokens, and the first of the transcripts that were cut off with their number.
async fn tokenize_file(
    core: &NodeCore,
    format: &Arc<ChatFormat>,
    rows: &Manifest,
    field: &str,
) -> Result<(Manifest, Option<(String, u64)>), AdminError> {
    let reader = TaskReader::new(core.blobs().clone());
    let index = reader.index(rows, None, &[]).await.map_err(|e| AdminError::bad(format!("{field}: {e}")))?;
    let (mut indexer, mut pending, mut cut) =
        (TaskIndexer::new(starling_protocol::task_line::task_id), Vec::new(), None);
    for row in 0..index.len() {
        let Some(task) = index.get(row) else { break };
        let line = reader.line(&Span::new(rows, task.line), Vec::new).await.map_err(AdminError::failed)?;
        let (id, format) = (task.id.to_owned(), format.clone());
        let tokenized = blocking(move || tokenize_row(&format, id, &line)).await.map_err(AdminError::failed)?;
        let (line, is_cut) = tokenized.map_err(|e| AdminError::bad(format!("{field}: transcript {}: {e}", task.id)))?;
        if is_cut {
            cut.get_or_insert((task.id.to_owned(), 0)).1 += 1;
        }
        pending.extend(line);
        pending.push(b'\n');
        while pending.len() >= CHUNK_LEN_BYTES || (row + 1 == index.len() && !pending.is_empty()) {
            let chunk: Vec<u8> = pending.drain(..pending.len().min(CHUNK_LEN_BYTES)).collect();
            indexer.add_chunk(&chunk).map_err(|e| AdminError::bad(format!("{field}, as tokens: {e}")))?;
            let store = core.store().clone();
            let stored = blocking(move || put_blob(&*store, &chunk, Durability::Buffered)).await;
            stored.map_err(AdminError::failed)?.map_err(AdminError::failed)?;
        }
    }
    Ok((indexer.finish().map_err(AdminError::failed)?.0, cut))
}

/// The row's line of tokens, and whether the context has cut it off.
fn tokenize_row(format: &ChatFormat, id: String, line: &str) -> anyhow::Result<(Vec<u8>, bool)> {
    let (mut sequences, context) = (tokenize(format, &serde_json::from_str(line)?)?, format.context_len());
    let is_cut = sequences.iter().any(|sequence| sequence.tokens.len() > context);
    for sequence in &mut sequences {
        sequence.trained.retain(|(start, _)| *start < context);
        sequence.trained.iter_mut().for_each(|(_, end)| *end = context.min(*end));
        sequence.tokens.truncate(sequence.trained.last().map_or(0, |(_, end)| *end));
    }
    sequences.retain(|sequence| !sequence.tokens.is_empty());
    anyhow::ensure!(
        !sequences.is_empty(),
        "expected an answer within the model's context of {context} tokens, got none"
    );
    Ok((serde_json::to_vec(&TokenizedTranscript { id, sequences })?, is_cut))
}
