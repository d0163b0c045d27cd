//! Converts the formats of all sources to tasks as JSON lines: JSON lines, a list, a table, Parquet.

use super::json::{each_object, ensure_one_task, first_object_line, has_id};
use super::text::Text;
use super::{parquet, table};
use crate::error::LineError;
use crate::task_file::Sink;
use anyhow::{Context, bail};
use memchr::memmem::Finder;
use serde_json::Value;
use starling_protocol::task::TASK_LINE_LEN_BYTES_MAX;
use starling_protocol::task_line::columns;
use std::fmt::{Display, Write as _};
use std::fs::File;
use std::io::{Cursor, Read, Seek};
use std::sync::LazyLock;

/// Writes tasks as JSON lines. Each has the line number of its source, so that a later error names the right line.
pub(super) struct TaskLines<'a, 'b> {
    out: &'a mut Sink<'b>,
    lines: usize,
    tasks: usize,
}

impl<'a, 'b> TaskLines<'a, 'b> {
    pub(super) fn new(out: &'a mut Sink<'b>) -> Self {
        Self { out, lines: 0, tasks: 0 }
    }

    fn add(&mut self, line: usize, task: &str) -> anyhow::Result<()> {
        for _ in self.lines + 1..line {
            (self.out)(b"\n")?;
            self.lines += 1;
        }
        self.lines += 1;
        self.tasks += 1;
        (self.out)(task.as_bytes())?;
        (self.out)(b"\n")
    }

    /// Name of a task without an `id`, in JSON: its position.
    fn name(&self) -> String {
        format!("\"row-{:06}\"", self.tasks)
    }

    /// A row whose values print as JSON. Its `id` comes first, and is its position unless it has a string or a number.
    pub(super) fn add_row(
        &mut self,
        line: usize,
        row: impl IntoIterator<Item = (String, impl Display)>,
    ) -> anyhow::Result<()> {
        let (mut id, mut other_id, mut rest) = (None, None, String::new());
        for (name, value) in row {
            if name != "id" {
                other_id = other_id.or_else(|| id_in(&name, &value));
                write!(rest, ",{}:{value}", Value::from(name))?;
                continue;
            }
            id = id_in(&name, &value);
            if id.is_none() && value.to_string() != "null" {
                write!(rest, ",\"original_id\":{value}")?;
            }
        }
        let id = id.or(other_id).unwrap_or_else(|| self.name());
        self.add(line, &format!("{{\"id\":{id}{rest}}}"))
    }

    /// Adds an object without an `id`. The rest of it stays as it was written: a parsed number might lose digits.
    fn add_nameless(&mut self, line: usize, object: &str) -> anyhow::Result<()> {
        let rest = object.trim_start().trim_start_matches('{').trim_start();
        let comma = if rest.starts_with('}') { "" } else { "," };
        // Most files have no such column, and are not parsed again.
        let is_id = |at: usize| matches!(rest.as_bytes()[at + 2..], [b'D' | b'd', b'"', ..]);
        static CAPITAL_I: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("\"I"));
        let row = CAPITAL_I.find_iter(rest.as_bytes()).any(is_id).then(|| columns(object)).transpose()?;
        let id = row.into_iter().flatten().find_map(|(name, value)| id_in(&name, &value));
        let task = ["{\"id\":", &id.unwrap_or_else(|| self.name()), comma, rest].concat();
        self.add(line, &task)
    }
}

/// The task's id as a JSON string, if `column` is `id` in any letter case and its `value` is a string or a number.
fn id_in(column: &str, value: &impl Display) -> Option<String> {
    let json = column.eq_ignore_ascii_case("id").then(|| value.to_string())?;
    let is_number = json.starts_with(|c: char| c == '-' || c.is_ascii_digit());
    if is_number { Some(Value::from(json).to_string()) } else { Some(json).filter(|json| json.starts_with('"')) }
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
        let end = name.trim_end_matches(".gz").rsplit('.').next().unwrap_or_default();
        if ["csv", "tsv"].iter().any(|table| end.eq_ignore_ascii_case(table)) { Self::Table } else { Self::Any }
    }

    /// Whether the text is a table: no column's name begins as JSON does.
    fn is_table(self, text: &mut Text<'_>) -> anyhow::Result<bool> {
        Ok(self == Self::Table && !begins_with(text, "{\"")? && !begins_with(text, "[{")?)
    }
}

/// Whether `start` follows the white space with which `text` begins.
fn begins_with(text: &mut Text<'_>, start: &str) -> anyhow::Result<bool> {
    let Some((at, _)) = text.peek_visible()? else { return Ok(false) };
    text.fill(at + start.len())?;
    Ok(text.rest()[at..].starts_with(start))
}

/// Writes the tasks in `file` to `out` as JSON lines.
///
/// # Errors
/// Names the line.
pub(super) fn read(file: File, kind: Kind, out: &mut Sink<'_>) -> anyhow::Result<()> {
    let mut tasks = TaskLines::new(out);
    let Some(mut text) = add_unless_json(file, kind, &mut tasks)? else { return Ok(()) };
    // If the first task has an id, all must have one: the text is a task set as it stands, or its check reports the
    // mistake.
    if first_object_line(&mut text)?.is_some_and(|first| has_id(first).is_ok_and(|has_id| has_id)) {
        while text.fill(1)? {
            out(text.rest().as_bytes())?;
            text.consume(text.rest().len());
        }
        return Ok(());
    }
    let (mut named, mut only) = (None, OnlyObject::default());
    each_object(&mut text, &mut |line, object| {
        let has_id = has_id(object).with_context(|| format!("line {line}: expected a JSON object"))?;
        only.note(object);
        match named.replace(has_id) {
            Some(false) if has_id => {
                bail!(LineError::new(line, "field `id`: expected none, as the tasks above have none"))
            }
            _ if has_id => tasks.add(line, object),
            Some(true) => bail!(LineError::new(line, "field `id`: missing")),
            _ => tasks.add_nameless(line, object),
        }
    })?;
    only.ensure_one_task()
}

/// Adds the rows of one of a dataset's files. `is_alone` says that its split has no other.
///
/// # Errors
/// Names the line.
pub(super) fn add_file(file: File, kind: Kind, is_alone: bool, tasks: &mut TaskLines<'_, '_>) -> anyhow::Result<()> {
    let Some(mut text) = add_unless_json(file, kind, tasks)? else { return Ok(()) };
    let mut only = OnlyObject::default();
    each_object(&mut text, &mut |line, object| {
        let row = columns(object).with_context(|| format!("line {line}: expected a JSON object"))?;
        only.note(object);
        // Line numbers are only meaningful within one file.
        tasks.add_row(0, row)
    })?;
    // Among several files, each may well be one task.
    if is_alone { only.ensure_one_task() } else { Ok(()) }
}

/// A file's first object, as long as no other has come.
#[derive(Default)]
enum OnlyObject {
    #[default]
    None,
    One(String),
    Several,
}

impl OnlyObject {
    fn note(&mut self, object: &str) {
        *self = if matches!(self, Self::None) { Self::One(object.to_owned()) } else { Self::Several };
    }

    fn ensure_one_task(&self) -> anyhow::Result<()> {
        match self {
            Self::One(only) if has_id(only).is_ok_and(|has_id| !has_id) => ensure_one_task(only),
            Self::None | Self::One(_) | Self::Several => Ok(()),
        }
    }
}

/// Adds the rows of a Parquet file or a table. Returns the text of any other file.
fn add_unless_json(mut file: File, kind: Kind, tasks: &mut TaskLines<'_, '_>) -> anyhow::Result<Option<Text<'static>>> {
    let mut start = Vec::new();
    file.by_ref().take(parquet::MAGIC.len() as u64).read_to_end(&mut start)?;
    file.rewind()?;
    if start == parquet::MAGIC {
        return parquet::read(file, |row| tasks.add_row(0, row)).map(|()| None);
    }
    let mut text = without_fence(Text::new(file))?;
    if kind.is_table(&mut text)? { table::read(text, tasks).map(|()| None) } else { Ok(Some(text)) }
}

/// `text` without a Markdown code fence around all of it, as chat assistants write one. Lines keep their numbers.
fn without_fence(mut text: Text<'static>) -> anyhow::Result<Text<'static>> {
    // No assistant writes more than this, and only the text's end shows whether it is a fence.
    if !begins_with(&mut text, "```")? || text.fill(4 * TASK_LINE_LEN_BYTES_MAX)? {
        return Ok(text);
    }
    let fenced = text.rest().trim().strip_prefix("```").and_then(|rest| rest.strip_suffix("\n```"));
    let Some((_language, inside)) = fenced.and_then(|fenced| fenced.split_once('\n')) else { return Ok(text) };
    let lines_above = text.rest().lines().take_while(|line| line.trim().is_empty()).count() + 1;
    Ok(Text::new(Cursor::new("\n".repeat(lines_above) + inside)))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use std::io::Write;

    pub(in crate::task_source) fn file_of(bytes: &[u8]) -> File {
        let mut spool = super::super::Spool::new().unwrap();
        spool.write(bytes).unwrap();
        spool.finish().unwrap()
    }

    /// The lines that `write` gives to its sink.
    pub(in crate::task_source) fn written(
        write: impl FnOnce(&mut Sink<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<String> {
        let mut lines = Vec::new();
        write(&mut |bytes| Ok(lines.write_all(bytes)?))?;
        Ok(String::from_utf8(lines)?)
    }

    fn read(bytes: Vec<u8>, kind: Kind) -> anyhow::Result<String> {
        written(|out| super::read(file_of(&bytes), kind, out))
    }

    #[test]
    fn objects_are_the_same_wherever_a_block_ends() {
        let list = "[\n{\"a\": -1.5e3, \"b\": \"\\u00fc ü\"},\n\n {\"a\":\ntrue}, {\"a\": 1.}]";
        for block_len in 4..list.len() {
            let mut found = Vec::new();
            let error = each_object(&mut Text::in_blocks(list.as_bytes(), block_len), &mut |line, object| {
                found.push(format!("{line} {object}"));
                Ok(())
            });
            assert_eq!(found, ["2 {\"a\": -1.5e3, \"b\": \"\\u00fc ü\"}", "4 {\"a\":true}"], "blocks of {block_len}");
            let error = error.unwrap_err().to_string();
            assert_eq!(error, "line 5: expected a list of JSON objects: invalid number at column 16, got \"}]\"");
        }
    }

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
    fn columns_keep_their_order_and_numbers_their_digits() {
        let row = columns(r#"{"a":1,"id":7,"b":717897987691852588770249,"c":3}"#).unwrap();
        assert_eq!(
            written(|out| TaskLines::new(out).add_row(0, row)).unwrap(),
            "{\"id\":\"7\",\"a\":1,\"b\":717897987691852588770249,\"c\":3}\n"
        );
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
            (r#"{"prompt":{"4":"1+1=","1":"2+2="},"answer":{"4":2,"1":4}}"#, "to_json(…, orient=\"records\""),
            (r#"{"prompt": ["1+1=", "2+2="], "answer": [2, 4]}"#, "got a single one with all of them in"),
            ("{\"version\":1,\"data\":[{\"q\":1},{\"q\":2}]}", "got a single one with all of them in \"data\""),
            ("[1, 2]", "line 1: expected a JSON object: invalid type"),
            ("[{\"id\":1}", "line 1: expected a list of JSON objects: EOF"),
            ("[\n{\"id\":1},\n]", "line 3: expected a list of JSON objects: trailing comma at column 1, got \"]\""),
        ] {
            let error = tasks(text).unwrap_err();
            assert!(error.contains(message), "{text}: {error}");
        }
        assert_eq!(tasks(r#"{"ID":7,"a":1}"#).unwrap().trim_end(), r#"{"id":"7","ID":7,"a":1}"#);
        tasks("{\"messages\":[{\"role\":\"user\",\"content\":\"hi\"}]}").unwrap();
        tasks(r#"{"conversations":[{"from":"human"}],"tools":[{"type":"function"}],"answer":1e400}"#).unwrap();
    }
}
