//! The text of a job's tasks. A rollout names its task only by its row in the set.

use super::Page;
use crate::error::AdminError;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use starling_core::runtime::blocking;
use starling_core::task_sets::{Span, TaskReadError, TaskReader};
use starling_protocol::job::JobSpec;
use starling_protocol::task_line::columns;
use std::collections::{BTreeMap, BTreeSet};

/// Bounds of a response: 100 rows × 16 fields × 2,000 characters = 3.2 million characters.
const ROWS_MAX: usize = 100;
const FIELDS_MAX: usize = 16;
const FIELD_CHARS_MAX: usize = 2000;

#[derive(Debug, Deserialize)]
pub(super) struct TasksQuery {
    set: String,
    heldout: bool,
    /// Row numbers from 0, with commas between them.
    rows: String,
}

#[derive(Debug, PartialEq, Serialize)]
pub(super) struct Field {
    name: String,
    text: String,
}

impl Page {
    /// The fields of some tasks, by row.
    pub(super) async fn tasks(
        &self,
        spec: &JobSpec,
        query: TasksQuery,
    ) -> Result<BTreeMap<u32, Vec<Field>>, AdminError> {
        let rows: Result<BTreeSet<u32>, _> = query.rows.split(',').map(str::parse).collect();
        let rows = rows.ok().filter(|rows| rows.len() <= ROWS_MAX).ok_or_else(|| {
            AdminError::bad(format!("rows: expected at most {ROWS_MAX} numbers, got {:?}", query.rows))
        })?;
        let set = spec.tasks.iter().find(|set| set.name == query.set);
        let file = set.and_then(|set| match query.heldout {
            true => Some((set.heldout.as_ref()?, &set.heldout_index)),
            false => Some((&set.train, &set.train_index)),
        });
        let (file, index) =
            file.ok_or_else(|| AdminError::missing("the job does not store this task; its caller brought it"))?;
        let core = &self.node.core;
        let (reader, sources) = (TaskReader::new(core.blobs().clone()), core.models().sources_of(&spec.model));
        let read = async {
            let (index, mut found) = (reader.index(file, index.as_ref(), &sources).await?, BTreeMap::new());
            for (row, task) in rows.into_iter().filter_map(|row| Some((row, index.get(row)?))) {
                let line = reader.line(&Span::new(file, task.line), || sources.clone()).await?;
                found.insert(row, blocking(move || fields_of(&line)).await?);
            }
            Ok(found)
        };
        read.await.map_err(|error: TaskReadError| {
            tracing::debug!(%error, "the dashboard cannot read a task set");
            AdminError::missing(
                "no node provides these tasks, which are deleted with their job or replaced by a resume",
            )
        })
    }
}

fn fields_of(line: &str) -> Vec<Field> {
    let task = columns(line).unwrap_or_default();
    task.into_iter().filter(|(name, _)| name != "id").take(FIELDS_MAX).map(field).collect()
}

fn field((name, value): (String, &RawValue)) -> Field {
    let cut = |text: String| match text.char_indices().nth(FIELD_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    };
    Field { name: cut(name), text: cut(serde_json::from_str(value.get()).unwrap_or_else(|_| value.to_string())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_fields_are_cut() {
        let line = format!("{{\"id\":\"b\",\"question\":\"{}\",\"answer\":4}}", "é".repeat(3000));
        let field = |name: &str, text: String| Field { name: name.into(), text };
        let fields = vec![field("question", "é".repeat(FIELD_CHARS_MAX) + "…"), field("answer", "4".into())];
        assert_eq!(fields_of(&line), fields);
    }
}
