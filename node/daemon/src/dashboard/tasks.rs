//! The text of a job's tasks. A rollout names its task only by its row in the set.

use super::Page;
use crate::admin::AdminError;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use starling_api::units::show_bytes;
use starling_core::runtime::blocking;
use starling_protocol::job::JobSpec;
use std::collections::{BTreeMap, BTreeSet};

/// The largest task set that is read for a page: each request reads all of it.
const SET_LEN_BYTES_MAX: u64 = 64 << 20;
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
    ) -> Result<BTreeMap<usize, Vec<Field>>, AdminError> {
        let rows: Result<BTreeSet<usize>, _> = query.rows.split(',').map(str::parse).collect();
        let rows = rows.ok().filter(|rows| rows.len() <= ROWS_MAX).ok_or_else(|| {
            AdminError::bad(format!("rows: expected at most {ROWS_MAX} numbers, got {:?}", query.rows))
        })?;
        let set = spec.tasks.iter().find(|set| set.name == query.set);
        let file = set.and_then(|set| if query.heldout { set.heldout.as_ref() } else { Some(&set.train) });
        let file =
            file.ok_or_else(|| AdminError::missing("the job does not store this task; its caller brought it"))?;
        if file.len_bytes > SET_LEN_BYTES_MAX {
            let limit = show_bytes(SET_LEN_BYTES_MAX);
            return Err(AdminError::conflict(format!("the dashboard shows tasks only of sets up to {limit}")));
        }
        let core = &self.node.core;
        let bytes = core.blobs().fetch(file, &core.models().sources_of(&spec.model)).await.map_err(|error| {
            tracing::debug!(%error, "the dashboard cannot read a task set");
            AdminError::missing("no node provides the job's tasks, which are deleted an hour after the job has ended")
        })?;
        blocking(move || fields_of(&String::from_utf8_lossy(&bytes), &rows)).await.map_err(AdminError::failed)
    }
}

fn fields_of(set: &str, rows: &BTreeSet<usize>) -> BTreeMap<usize, Vec<Field>> {
    let lines = set.lines().filter(|line| !line.trim().is_empty()).enumerate();
    let fields = |line: &str| {
        let task: Map<String, Value> = serde_json::from_str(line).unwrap_or_default();
        task.into_iter().filter(|(name, _)| name != "id").take(FIELDS_MAX).map(field).collect()
    };
    lines.filter(|(row, _)| rows.contains(row)).map(|(row, line)| (row, fields(line))).collect()
}

fn field((name, value): (String, Value)) -> Field {
    let cut = |text: String| match text.char_indices().nth(FIELD_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    };
    Field { name: cut(name), text: cut(value.as_str().map_or_else(|| value.to_string(), str::to_owned)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_counted_without_blank_lines_and_long_fields_are_cut() {
        let set = format!("{{\"id\":\"a\"}}\n \n{{\"id\":\"b\",\"question\":\"{}\",\"answer\":4}}\n", "é".repeat(3000));
        let field = |name: &str, text: String| Field { name: name.into(), text };
        let fields = vec![field("question", "é".repeat(FIELD_CHARS_MAX) + "…"), field("answer", "4".into())];
        assert_eq!(fields_of(&set, &[1, 7].into()), [(1, fields)].into());
    }
}
