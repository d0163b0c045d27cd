//! Converts the formats of all sources to tasks as JSON lines: JSON lines, a list, a table, Parquet.

use super::json::{ensure_one_task, has_id, objects};
use super::{parquet, table};
use anyhow::{Context, bail};
use serde_json::{Map, Value};
use starling_protocol::text_file;

/// Tasks as JSON lines. Each has the line number of its source, so that a later error names the right line.
#[derive(Default)]
pub(super) struct TaskLines {
    text: String,
    lines: usize,
    tasks: usize,
}

impl TaskLines {
    pub(super) fn into_text(self) -> String {
        self.text
    }

    fn add(&mut self, line: usize, task: &str) {
        for _ in self.lines + 1..line {
            self.text.push('\n');
            self.lines += 1;
        }
        self.text.push_str(task);
        self.text.push('\n');
        self.lines += 1;
        self.tasks += 1;
    }

    /// Name of a task without an `id`: its position.
    fn name(&self) -> String {
        format!("row-{:06}", self.tasks)
    }

    /// A row whose `id` may be missing or a number.
    pub(super) fn add_row(&mut self, line: usize, row: Map<String, Value>) {
        let id = match row.get("id") {
            Some(Value::String(id)) => id.clone(),
            Some(Value::Number(id)) => id.to_string(),
            _ => self.name(),
        };
        let mut task = Map::from_iter([("id".to_owned(), Value::String(id))]);
        task.extend(row.into_iter().filter(|(name, _)| name != "id"));
        self.add(line, &Value::Object(task).to_string());
    }

    /// Adds an object without an `id`. The rest of it stays as it was written: a parsed number might lose digits.
    fn add_nameless(&mut self, line: usize, object: &str) {
        let rest = object.trim_start().trim_start_matches('{').trim_start();
        let comma = if rest.starts_with('}') { "" } else { "," };
        let task = format!("{{\"id\":\"{}\"{comma}{rest}", self.name());
        self.add(line, &task);
    }
}

/// Format of the bytes, as far as their file name or sender tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// JSON or Parquet, which their first bytes distinguish.
    Any,
    /// A table with separators.
    Table,
}

impl Kind {
    /// The format by a file's extension.
    pub(super) fn of_name(name: &str) -> Self {
        let end = name.rsplit('.').next().unwrap_or_default();
        if ["csv", "tsv"].iter().any(|table| end.eq_ignore_ascii_case(table)) { Self::Table } else { Self::Any }
    }

    /// Whether the text is a table: no column's name begins as JSON does.
    fn is_table(self, text: &str) -> bool {
        self == Self::Table && !["{\"", "[{"].iter().any(|json| text.trim_start().starts_with(json))
    }
}

/// The tasks in `bytes` as JSON lines.
///
/// # Errors
/// Names the line.
pub(super) fn read(bytes: Vec<u8>, kind: Kind) -> anyhow::Result<String> {
    let mut tasks = TaskLines::default();
    if bytes.starts_with(parquet::MAGIC) {
        read_parquet(bytes, &mut tasks)?;
        return Ok(tasks.into_text());
    }
    let text = without_fence(text_file::read(bytes)?);
    if kind.is_table(&text) {
        table::read(&text, &mut tasks)?;
        return Ok(tasks.into_text());
    }
    // If the first task has an id, all must have one: the text is a task set as it stands, or its check reports the
    // mistake.
    let first = text.lines().find(|line| !line.trim().is_empty()).unwrap_or_default();
    if first.trim_start().starts_with('{') && has_id(first).is_ok_and(|has_id| has_id) {
        return Ok(text);
    }
    let (objects, mut named) = (objects(&text)?, None);
    for (line, object) in &objects {
        let has_id = has_id(object).with_context(|| format!("line {line}: expected a JSON object"))?;
        match named {
            Some(false) if has_id => bail!("line {line}: field `id`: expected none, as the tasks above have none"),
            _ if has_id => tasks.add(*line, object),
            Some(true) => bail!("line {line}: field `id`: missing"),
            _ => tasks.add_nameless(*line, object),
        }
        named = Some(has_id);
    }
    if let (Some(false), [(_, only)]) = (named, &objects[..]) {
        ensure_one_task(only)?;
    }
    Ok(tasks.into_text())
}

/// Adds the rows of one of a dataset's files. `is_alone` says that its split has no other.
///
/// # Errors
/// Names the line.
pub(super) fn add_file(bytes: Vec<u8>, kind: Kind, is_alone: bool, tasks: &mut TaskLines) -> anyhow::Result<()> {
    if bytes.starts_with(parquet::MAGIC) {
        return read_parquet(bytes, tasks);
    }
    let text = without_fence(text_file::read(bytes)?);
    if kind.is_table(&text) {
        return table::read(&text, tasks);
    }
    let objects = objects(&text)?;
    // Among several files, each may well be one task.
    if let (true, [(_, only)]) = (is_alone, &objects[..])
        && has_id(only).is_ok_and(|has_id| !has_id)
    {
        ensure_one_task(only)?;
    }
    for (line, object) in objects {
        let row = serde_json::from_str(&object).with_context(|| format!("line {line}: expected a JSON object"))?;
        // Line numbers are only meaningful within one file.
        tasks.add_row(0, row);
    }
    Ok(())
}

/// `text` without a Markdown code fence around all of it, as chat assistants write one. Lines keep their numbers.
fn without_fence(text: String) -> String {
    let Some(fenced) = text.trim().strip_prefix("```").and_then(|rest| rest.strip_suffix("\n```")) else { return text };
    let Some((_language, inside)) = fenced.split_once('\n') else { return text };
    let lines_above = text.lines().take_while(|line| line.trim().is_empty()).count() + 1;
    "\n".repeat(lines_above) + inside
}

fn read_parquet(bytes: Vec<u8>, tasks: &mut TaskLines) -> anyhow::Result<()> {
    parquet::read(&bytes.into(), |row| {
        let Value::Object(row) = row else { bail!("expected rows with columns, got {row}") };
        tasks.add_row(0, row);
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tasks(text: &str) -> Result<String, String> {
        read(text.into(), Kind::Any).map_err(|e| format!("{e:#}"))
    }

    #[test]
    fn tasks_without_an_id_are_called_by_their_place() {
        let numbered = "{\"id\":\"row-000000\",\"a\":1.50}\n\n{\"id\":\"row-000001\"}\n";
        assert_eq!(tasks("{\"a\":1.50}\n\n { }\n").as_deref(), Ok(numbered), "on their lines, as they were written");
        assert_eq!(read("{\"a\":1}".into(), Kind::Table).unwrap(), "{\"id\":\"row-000000\",\"a\":1}\n");
        let named = "{\"id\":1,\"a\":12345678901234567890123}\r\n{\"id\":2}";
        assert_eq!(tasks(named).unwrap(), named.replace('\r', ""));
        let error = tasks("{\"a\":1}\n{\"id\":2}\n").unwrap_err();
        assert_eq!(error, "line 2: field `id`: expected none, as the tasks above have none");
    }

    #[test]
    fn a_code_fence_around_the_tasks_is_no_task() {
        let task = "{\"id\":\"a\",\"q\":\"```\"}";
        assert_eq!(tasks(&format!("\n```jsonl\n{task}\n```\n")), Ok(format!("\n\n{task}")));
        let table = read("```csv\r\nid,q\r\na,```\r\n```\r\n".into(), Kind::Table).unwrap();
        assert_eq!(table, format!("\n\n{task}\n"));
    }

    #[test]
    fn columns_stay_in_their_order() {
        let mut tasks = TaskLines::default();
        let Ok(Value::Object(row)) = serde_json::from_str("{\"a\":1,\"id\":7,\"b\":2,\"c\":3}") else {
            panic!("a row")
        };
        tasks.add_row(0, row);
        assert_eq!(tasks.into_text(), "{\"id\":\"7\",\"a\":1,\"b\":2,\"c\":3}\n");
    }

    #[test]
    fn a_list_or_objects_over_several_lines_are_tasks_too() {
        for text in [
            "[{\"id\":\"a\",\"x\":\"1 \\n 2\"},{\"id\":\"b\"}]",
            "[\n  {\n    \"id\": \"a\",\n    \"x\": \"1 \\n 2\"\n  },\n  { \"id\": \"b\" }\n]\n",
            "{\n  \"id\": \"a\",\n  \"x\": \"1 \\n 2\"\n}\n{\n  \"id\": \"b\"\n}\n",
        ] {
            let lines = tasks(text).unwrap();
            let read: Vec<Value> =
                lines.lines().filter(|l| !l.is_empty()).map(|l| serde_json::from_str(l).unwrap()).collect();
            assert_eq!(
                read,
                [serde_json::json!({ "id": "a", "x": "1 \n 2" }), serde_json::json!({ "id": "b" })],
                "{text}"
            );
        }
        let second = tasks("[\n{\"id\":1},\n{\"id\":1}\n]").unwrap().lines().position(|line| !line.is_empty());
        assert_eq!(second, Some(1), "a task stands on the line that it has in the file");
    }

    #[test]
    fn what_is_no_task_set_is_refused_with_the_way_out() {
        for (text, message) in [
            ("id,question\n1,2\n", "line 1: expected a JSON object, got \"id,question\"; the name of a table's file"),
            ("\n{\"a\":\n{\"a\":1}\n", "line 2: expected a JSON object: EOF"),
            ("{\"a\": NaN, \"b\": 1}", "line 1: expected a JSON object: expected value at column 7, got \"NaN, "),
            ("{\n\"a\": 1,\n\"b\": NaN\n}", "line 3: expected a JSON object: expected value at column 6, got \"NaN\""),
            ("{'a': 1}", "line 1: expected a JSON object: key must be a string at column 2, got \"'a'"),
            ("{\"question\":{\"0\":\"a\",\"1\":\"b\"}}", "got a single one with all of them in \"question\""),
            ("{\"version\":1,\"data\":[{\"q\":1},{\"q\":2}]}", "got a single one with all of them in \"data\""),
            ("[1, 2]", "line 1: expected a JSON object: invalid type"),
            ("[{\"id\":1}", "line 1: expected a list of JSON objects: EOF"),
            ("[\n{\"id\":1},\n]", "line 3: expected a list of JSON objects: trailing comma at column 1, got \"]\""),
        ] {
            let error = tasks(text).unwrap_err();
            assert!(error.contains(message), "{text}: {error}");
        }
        tasks("{\"messages\":[{\"role\":\"user\",\"content\":\"hi\"}]}").unwrap();
    }
}
