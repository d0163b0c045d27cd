//! The text of a job's tasks. A rollout names its task only by its row in the set.

use super::Page;
use crate::admin::episode_texts::task_rows;
use crate::error::AdminError;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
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
        let found =
            task_rows(&self.node, spec, (&query.set, query.heldout), rows, fields_of).await.map_err(|error| {
                tracing::debug!(%error, "the dashboard cannot read a task set");
                AdminError::missing(
                    "no node provides these tasks, which are deleted with their job or replaced by a resume",
                )
            })?;
        found.ok_or_else(|| AdminError::missing("the job does not store this task; its caller brought it"))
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
