//! A task set on its way into a submission: checked, and cut into chunks.

use crate::task_source::TaskSource;
use anyhow::Context;
use starling_protocol::manifest::{CHUNK_LEN_BYTES, Manifest};
use starling_protocol::task::{TaskIndex, TaskIndexer};
use std::path::Path;
use std::sync::mpsc::{SyncSender, sync_channel};

/// Chunks that wait for their check, which takes about as long as reading them and has a thread of its own.
const CHUNKS_AHEAD: usize = 2;

/// Takes the bytes of task sets, a part at a time.
pub type Sink<'a> = dyn FnMut(&[u8]) -> anyhow::Result<()> + Send + 'a;

/// What is known of a task set that was read.
#[derive(Clone, Debug)]
pub(crate) struct TaskFile {
    pub(crate) manifest: Manifest,
    pub(crate) tasks: usize,
    /// Its index, if its chunks were passed on.
    pub(crate) index: Option<TaskIndex>,
    /// The line of its first task.
    pub(crate) first: String,
    /// The whole set, unless its chunks were passed on.
    pub(crate) text: Option<String>,
    /// `owner/name@commit`, if it came from the Hub.
    pub(crate) dataset: Option<String>,
}

/// Checks a line, and returns its id.
pub(crate) type LineCheck = fn(&str) -> Result<String, String>;

/// The [`LineCheck`] of tasks.
pub(crate) fn task_id(line: &str) -> Result<String, String> {
    starling_protocol::task_line::task_id(line).map_err(|e| e.to_string())
}

impl TaskFile {
    /// Reads and checks `source`. The chunks of a set that has several go to `upload`, if there is one.
    pub(crate) async fn read(
        source: &TaskSource,
        (base, splits, id_of): (&Path, &[&str], LineCheck),
        upload: Option<&mut Sink<'_>>,
    ) -> anyhow::Result<Self> {
        let (unchecked, to_check) = sync_channel::<Vec<u8>>(CHUNKS_AHEAD);
        let checking = std::thread::spawn(move || {
            let mut indexer = TaskIndexer::new(id_of);
            to_check.iter().try_for_each(|chunk| indexer.add_chunk(&chunk)).map(|()| indexer)
        });
        let mut chunks =
            Chunks { unchecked, upload, chunk: Vec::new(), kept: Vec::new(), first: Vec::new(), has_first: false };
        let read = source.read(base, splits, &mut |bytes| chunks.write(bytes)).await;
        let read = read.and_then(|dataset| chunks.check_chunk().map(|()| dataset));
        let Chunks { unchecked, upload, chunk, kept, first, .. } = chunks;
        drop(unchecked);
        // The check lags behind the reading, so its error is about the earlier line.
        let indexer = checking.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        let (indexer, dataset) = (indexer.with_context(|| source.to_string())?, read?);
        let (manifest, index) = indexer.finish().with_context(|| source.to_string())?;
        let text = match upload.filter(|_| manifest.chunks.len() > 1) {
            Some(upload) => upload(&chunk).map(|()| None)?,
            None => Some(String::from_utf8([kept, chunk].concat())?),
        };
        let (tasks, index) = (index.len() as usize, text.is_none().then_some(index));
        Ok(Self { manifest, tasks, index, first: String::from_utf8(first)?, text, dataset })
    }
}

struct Chunks<'a, 'b> {
    unchecked: SyncSender<Vec<u8>>,
    upload: Option<&'a mut Sink<'b>>,
    /// The newest chunk. It is passed on only when more follows, so that a small set can travel with its job.
    chunk: Vec<u8>,
    /// The chunks before it, without an `upload`.
    kept: Vec<u8>,
    first: Vec<u8>,
    has_first: bool,
}

impl Chunks<'_, '_> {
    fn write(&mut self, mut bytes: &[u8]) -> anyhow::Result<()> {
        while !bytes.is_empty() {
            if self.chunk.len() == CHUNK_LEN_BYTES {
                self.check_chunk()?;
                match &mut self.upload {
                    Some(upload) => upload(&self.chunk)?,
                    None => self.kept.extend_from_slice(&self.chunk),
                }
                self.chunk.clear();
            }
            let (part, rest) = bytes.split_at(bytes.len().min(CHUNK_LEN_BYTES - self.chunk.len()));
            self.chunk.extend_from_slice(part);
            bytes = rest;
        }
        Ok(())
    }

    /// Fails if the check has refused an earlier chunk.
    fn check_chunk(&mut self) -> anyhow::Result<()> {
        if !self.has_first {
            let rest = if self.first.is_empty() { self.chunk.trim_ascii_start() } else { &self.chunk };
            let end = rest.iter().position(|byte| *byte == b'\n');
            self.first.extend_from_slice(&rest[..end.unwrap_or(rest.len())]);
            self.has_first = end.is_some() || self.first.len() > starling_protocol::task::TASK_LINE_LEN_BYTES_MAX;
        }
        Ok(self.unchecked.send(self.chunk.clone())?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// More than a block of text and than a table's sample, with a row that is longer than both.
    fn rows() -> Vec<(String, String)> {
        let row = |i: usize| (format!("t{i}"), "größer, \"x\"\n".repeat(if i == 3 { 800_000 } else { 40 }));
        (0..3000).map(row).collect()
    }

    #[tokio::test]
    async fn a_large_set_is_the_same_chunks_in_every_format() {
        let objects: Vec<Value> = rows().iter().map(|(id, text)| json!({ "id": id, "text": text })).collect();
        let lines: String = objects.iter().map(|object| format!("{object}\n")).collect();
        let cells = rows().into_iter().map(|(id, text)| format!("{id};\"{}\"\r\n", text.replace('"', "\"\"")));
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("lines.jsonl", lines),
            ("list.json", serde_json::to_string(&objects).unwrap()),
            ("pretty.json", serde_json::to_string_pretty(&objects).unwrap()),
            ("objects.json", objects.iter().map(|object| format!("{object:#}\n")).collect()),
            ("table.csv", std::iter::once("id;text\r\n".to_owned()).chain(cells).collect()),
        ] {
            std::fs::write(dir.path().join(name), text).unwrap();
            let (source, mut came) = (TaskSource::Path { path: name.into(), subset: None, split: None }, Vec::new());
            let mut upload = |chunk: &[u8]| {
                came.push(chunk.to_vec());
                Ok(())
            };
            let file = TaskFile::read(&source, (dir.path(), &[], task_id), Some(&mut upload)).await.unwrap();
            let whole = came.concat();
            assert!(Manifest::chunks_of(&whole).eq(came.iter().map(Vec::as_slice)), "{name}");
            assert_eq!((file.manifest, file.tasks, file.text), (Manifest::of(&whole), 3000, None), "{name}");
            assert_eq!(file.index.and_then(|index| Some(index.get(2999)?.id.to_owned())).as_deref(), Some("t2999"));
            let read = serde_json::Deserializer::from_slice(&whole).into_iter::<Value>().map(Result::unwrap);
            assert!(read.eq(objects.iter().cloned()), "{name}");
            assert_eq!(serde_json::from_str::<Value>(&file.first).unwrap(), objects[0], "{name}");
        }
    }

    #[tokio::test]
    async fn the_first_mistake_is_reported_although_the_check_lags_behind_the_reading() {
        let dir = tempfile::tempdir().unwrap();
        for chunks in [2, 4 * CHUNKS_AHEAD] {
            let row = json!({ "id": "same", "text": "x".repeat(CHUNK_LEN_BYTES) });
            std::fs::write(dir.path().join("list.json"), format!("[{}", format!("{row},\n").repeat(chunks + 1)))
                .unwrap();
            let source = TaskSource::Path { path: "list.json".into(), subset: None, split: None };
            let error = TaskFile::read(&source, (dir.path(), &[], task_id), None).await.unwrap_err();
            assert_eq!(format!("{error:#}"), r#"list.json: task set: line 2: id "same" is already that of line 1"#);
        }
    }
}
