//! `starling job rows`.

use anyhow::Context;
use starling_api::BadInput;
use starling_job::task_source::{HELDOUT, TRAIN, TaskSource};
use std::io::{BufWriter, Write};
use std::path::Path;

/// Prints the tasks that a job would read from `source`. It needs no node.
///
/// # Errors
/// [`BadInput`] for a source that cannot be read.
pub async fn rows(source: &str, is_heldout: bool) -> anyhow::Result<()> {
    let source: TaskSource = serde_json::from_str(source).context("source").map_err(BadInput::wrap)?;
    let mut out = BufWriter::new(std::io::stdout());
    let splits = if is_heldout { HELDOUT } else { TRAIN };
    source.read(Path::new("."), splits, &mut |bytes| Ok(out.write_all(bytes)?)).await.map_err(BadInput::wrap)?;
    Ok(out.flush()?)
}
