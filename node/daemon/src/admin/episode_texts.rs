//! The texts by which episodes are found: their tasks' rows, and their messages.

use crate::node::Node;
use serde_json::value::{RawValue, to_raw_value};
use starling_core::task_sets::{Span, TaskReadError, TaskReader};
use starling_gateway::text::TranscriptMessage;
use starling_protocol::job::JobSpec;
use starling_protocol::task_line::columns;
use std::collections::{BTreeMap, BTreeSet};

/// A longer value, such as an image, would be repeated in each of a task's episodes.
const VALUE_LEN_BYTES_MAX: usize = 64 << 10;

/// Passes the lines of some `rows` of a job's set through `convert`. `None` if the job does not store that set.
pub(crate) async fn task_rows<T: Send + 'static>(
    node: &Node,
    spec: &JobSpec,
    (set, is_heldout): (&str, bool),
    rows: BTreeSet<u32>,
    convert: fn(&str) -> T,
) -> Result<Option<BTreeMap<u32, T>>, TaskReadError> {
    let file = spec.tasks.iter().find(|it| it.name == set).and_then(|set| match is_heldout {
        true => Some((set.heldout.as_ref()?, &set.heldout_index)),
        false => Some((&set.train, &set.train_index)),
    });
    let Some((file, index)) = file else { return Ok(None) };
    let (reader, sources) = (TaskReader::new(node.core.blobs().clone()), node.core.models().sources_of(&spec.model));
    let (index, mut found) = (reader.index(file, index.as_ref(), &sources).await?, BTreeMap::new());
    for (row, task) in rows.into_iter().filter_map(|row| Some((row, index.get(row)?))) {
        let line = reader.line(&Span::new(file, task.line), || sources.clone()).await?;
        found.insert(row, starling_core::runtime::blocking(move || convert(&line)).await?);
    }
    Ok(Some(found))
}

/// A task's line without its id, and with the length in place of each long value.
pub(super) fn without_long_values(line: &str) -> String {
    let field = |(name, value): (String, &RawValue)| {
        let len = value.get().len();
        let short = (len > VALUE_LEN_BYTES_MAX).then(|| to_raw_value(&format!("[{len} bytes]")).ok()).flatten();
        format!("{}:{}", serde_json::Value::from(name), short.as_deref().unwrap_or(value))
    };
    let fields = columns(line).unwrap_or_default().into_iter().filter(|(name, _)| name != "id");
    format!("{{{}}}", fields.map(field).collect::<Vec<_>>().join(","))
}

/// Whether a message or the agent's `output` contains `text`, in any letter case.
pub(crate) fn has_text(conversations: &[Vec<TranscriptMessage>], output: &str, text: &str) -> bool {
    let text = text.to_lowercase();
    let texts = conversations.iter().flatten().flat_map(|message| {
        let calls = message.tool_calls.iter().flat_map(|call| [call.name.as_str(), &call.arguments]);
        calls.chain([message.content.as_str(), &message.reasoning])
    });
    texts.chain([output]).any(|own| own.to_lowercase().contains(&text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_keeps_its_digits_and_loses_its_long_values() {
        let line = format!(r#"{{"id":"a","n":717897987691852588770249,"image":"{}"}}"#, "x".repeat(70_000));
        assert_eq!(without_long_values(&line), r#"{"n":717897987691852588770249,"image":"[70002 bytes]"}"#);
    }
}
