//! A task set on its way into a submission: checked, and cut into chunks.

use crate::task_source::TaskSource;
use starling_protocol::manifest::{CHUNK_LEN_BYTES, Manifest};
use starling_protocol::task::{TaskIndex, TaskIndexer, TaskSetError};
use std::path::Path;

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
        let indexer = TaskIndexer::new(id_of);
        let mut chunks =
            Chunks { indexer, upload, chunk: Vec::new(), kept: Vec::new(), first: Vec::new(), has_first: false };
        let read = source.read(base, splits, &mut |bytes| chunks.write(bytes)).await;
        read.and_then(|dataset| chunks.finish(dataset)).map_err(|error| match error.downcast::<TaskSetError>() {
            Ok(wrong) => anyhow::Error::new(wrong).context(source.to_string()),
            Err(other) => other,
        })
    }
}

struct Chunks<'a, 'b> {
    indexer: TaskIndexer<String>,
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

    fn check_chunk(&mut self) -> Result<(), TaskSetError> {
        if !self.has_first {
            let rest = if self.first.is_empty() { self.chunk.trim_ascii_start() } else { &self.chunk };
            let end = rest.iter().position(|byte| *byte == b'\n');
            self.first.extend_from_slice(&rest[..end.unwrap_or(rest.len())]);
            self.has_first = end.is_some() || self.first.len() > starling_protocol::task::TASK_LINE_LEN_BYTES_MAX;
        }
        self.indexer.add_chunk(&self.chunk)
    }

    fn finish(mut self, dataset: Option<String>) -> anyhow::Result<TaskFile> {
        self.check_chunk()?;
        let (manifest, index) = self.indexer.finish()?;
        let text = match self.upload.filter(|_| manifest.chunks.len() > 1) {
            Some(upload) => upload(&self.chunk).map(|()| None)?,
            None => Some(String::from_utf8([self.kept, self.chunk].concat())?),
        };
        let (tasks, index) = (index.len() as usize, text.is_none().then_some(index));
        Ok(TaskFile { manifest, tasks, index, first: String::from_utf8(self.first)?, text, dataset })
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
}
