//! The index of a task set: the id of each task, and the place of its line in the set's bytes.

use super::{TASK_LINE_INLINE_BYTES_MAX, TASK_LINE_LEN_BYTES_MAX, TASK_SET_LEN_BYTES_MAX, TASKS_MAX, TaskSetError};
use crate::codec::{decode, encode};
use crate::ids::{Hash, NAME_LEN_BYTES_MAX};
use crate::manifest::{Content, Manifest};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Display;

/// Longest set that a leader reads whole, which gives the mesh one more copy of it.
const UNINDEXED_LEN_BYTES_MAX: u64 = 256 << 20;
/// White space around a line that is kept until the line ends.
const PADDING_LEN_BYTES_MAX: usize = 1 << 20;

/// The place of a task's line in its set, without the white space around it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TaskLine {
    /// Bytes of the set before it.
    pub offset: u64,
    /// Its length.
    pub len_bytes: u32,
}

/// One task of a set. The agent gets the line as it is; Starling itself reads only the id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Task<'a> {
    /// The `id` field, unique in its set.
    pub id: &'a str,
    /// The line, a JSON object.
    pub line: TaskLine,
}

/// The tasks of a set in its order, at 16 bytes each beside their ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskIndex {
    /// Offset and length of each line, and the end of its id in `ids`.
    rows: Vec<(u64, u32, u32)>,
    ids: String,
}

impl TaskIndex {
    /// Adds a task at the end.
    pub fn push(&mut self, task: Task<'_>) {
        self.ids.push_str(task.id);
        self.rows.push((task.line.offset, task.line.len_bytes, u32::try_from(self.ids.len()).unwrap_or(u32::MAX)));
    }

    /// The task with this number, from 0.
    #[must_use]
    pub fn get(&self, index: u32) -> Option<Task<'_>> {
        let at = index as usize;
        let (offset, len_bytes, id_end) = *self.rows.get(at)?;
        let id_start = at.checked_sub(1).map_or(0, |before| self.rows[before].2);
        Some(Task { id: self.ids.get(id_start as usize..id_end as usize)?, line: TaskLine { offset, len_bytes } })
    }

    /// Number of tasks.
    #[must_use]
    pub fn len(&self) -> u32 {
        u32::try_from(self.rows.len()).unwrap_or(u32::MAX)
    }

    /// Whether there is no task.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Length of each line in bytes.
    pub fn line_lens(&self) -> impl Iterator<Item = usize> {
        self.rows.iter().map(|(_, len_bytes, _)| *len_bytes as usize)
    }

    /// Whether a line is too long to travel in an assignment.
    #[must_use]
    pub fn has_long_lines(&self) -> bool {
        self.line_lens().any(|len_bytes| len_bytes > TASK_LINE_INLINE_BYTES_MAX)
    }

    /// Whether a job has to name this index of `set`. A leader indexes a smaller set itself.
    #[must_use]
    pub fn is_needed_for(&self, set: &Manifest) -> bool {
        set.len_bytes > UNINDEXED_LEN_BYTES_MAX || self.has_long_lines()
    }

    /// The index as it is stored.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        encode(self)
    }

    /// Reads the stored index of `set`.
    ///
    /// # Errors
    /// [`TaskSetError::BadIndex`], or [`TaskSetError::Empty`].
    pub fn from_bytes(bytes: &[u8], set: &Manifest) -> Result<Self, TaskSetError> {
        let index: Self =
            decode("task index", bytes, bytes.len()).map_err(|e| TaskSetError::BadIndex(e.to_string()))?;
        let fits = |Task { line, .. }| {
            line.len_bytes as usize <= TASK_LINE_LEN_BYTES_MAX
                && line.offset.saturating_add(line.len_bytes.into()) <= set.len_bytes
        };
        if let Some(task) = (0..index.len()).find(|at| !index.get(*at).is_some_and(fits)) {
            return Err(TaskSetError::BadIndex(format!("task {task} lies outside of {} bytes", set.len_bytes)));
        }
        if index.is_empty() { Err(TaskSetError::Empty) } else { Ok(index) }
    }
}

/// Checks a task set chunk by chunk, and builds its index. It holds one line at a time. Blank lines are skipped.
#[derive(Debug)]
pub struct TaskIndexer<E> {
    id_of: fn(&str) -> Result<String, E>,
    index: TaskIndex,
    /// The line of each id, by half of the id's hash.
    lines_of_ids: BTreeMap<u128, usize>,
    /// Complete lines so far.
    lines: usize,
    /// The line that is not complete yet, or its start if it is too long, with its offset and its whole length.
    line: Vec<u8>,
    line_offset: u64,
    line_len_bytes: usize,
    chunks: Vec<Hash>,
    whole: blake3::Hasher,
}

impl<E: Display> TaskIndexer<E> {
    /// `id_of` parses a line as a JSON object and returns its `id` field, or says why not. The JSON parser is the
    /// caller's, so that this crate needs none.
    #[must_use]
    pub fn new(id_of: fn(&str) -> Result<String, E>) -> Self {
        let (index, lines_of_ids, line, chunks, whole) = Default::default();
        Self { id_of, index, lines_of_ids, lines: 0, line, line_offset: 0, line_len_bytes: 0, chunks, whole }
    }

    /// Takes the set's next chunk.
    ///
    /// # Errors
    /// [`TaskSetError`] for the first line that is wrong.
    pub fn add_chunk(&mut self, chunk: &[u8]) -> Result<(), TaskSetError> {
        self.chunks.push(Hash::of(chunk));
        if self.whole.update(chunk).count() > TASK_SET_LEN_BYTES_MAX {
            return Err(TaskSetError::TooLarge);
        }
        let mut start = 0;
        for end in memchr::memchr_iter(b'\n', chunk).map(|at| at + 1).chain([chunk.len()]) {
            let part = &chunk[std::mem::replace(&mut start, end)..end];
            let rest = part.strip_suffix(b"\n");
            let text = rest.unwrap_or(part);
            self.line_len_bytes += text.len();
            if self.line_len_bytes <= TASK_LINE_LEN_BYTES_MAX + PADDING_LEN_BYTES_MAX {
                self.line.extend_from_slice(text);
            }
            if rest.is_some() {
                self.end_line()?;
            }
        }
        Ok(())
    }

    /// The manifest of the chunks that came, and their index.
    ///
    /// # Errors
    /// [`TaskSetError`] for the last line, or for a set without tasks.
    pub fn finish(mut self) -> Result<(Manifest, TaskIndex), TaskSetError> {
        self.end_line()?;
        if self.index.is_empty() {
            return Err(TaskSetError::Empty);
        }
        let (len_bytes, hash) = (self.whole.count(), Hash(*self.whole.finalize().as_bytes()));
        Ok((Manifest { len_bytes, hash, chunks: self.chunks, content: Content::Bytes }, self.index))
    }

    fn end_line(&mut self) -> Result<(), TaskSetError> {
        self.lines += 1;
        let line = self.lines;
        if self.line_len_bytes > self.line.len() {
            return Err(TaskSetError::TooLong { line, got: self.line_len_bytes });
        }
        let padded = std::str::from_utf8(&self.line).map_err(|_utf8| TaskSetError::NotUtf8 { line })?;
        let text = padded.trim();
        if !text.is_empty() {
            let len_bytes = u32::try_from(text.len()).ok().filter(|_| text.len() <= TASK_LINE_LEN_BYTES_MAX);
            let len_bytes = len_bytes.ok_or(TaskSetError::TooLong { line, got: text.len() })?;
            let id = (self.id_of)(text).map_err(|e| TaskSetError::BadLine { line, reason: e.to_string() })?;
            if id.is_empty() || id.len() > NAME_LEN_BYTES_MAX {
                let reason = format!("field `id`: expected 1 to {NAME_LEN_BYTES_MAX} bytes, got {}", id.len());
                return Err(TaskSetError::BadLine { line, reason });
            }
            let hash = u128::from_le_bytes(Hash::of(id.as_bytes()).0.as_chunks().0[0]);
            if let Some(first) = self.lines_of_ids.insert(hash, line) {
                return Err(TaskSetError::DuplicateId { line, first, id });
            }
            if self.index.len() >= TASKS_MAX {
                return Err(TaskSetError::TooLarge);
            }
            let offset = self.line_offset + (padded.len() - padded.trim_start().len()) as u64;
            self.index.push(Task { id: &id, line: TaskLine { offset, len_bytes } });
        }
        self.line_offset += self.line_len_bytes as u64 + 1;
        self.line_len_bytes = 0;
        self.line.clear();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id_of(s: &str) -> Result<String, String> {
        let id = s.strip_prefix("id=").and_then(|rest| rest.split(' ').next());
        id.map(str::to_owned).ok_or_else(|| format!("expected id=.., got {s:?}"))
    }

    fn index_in(bytes: &[u8], chunk_len: usize) -> Result<(Manifest, TaskIndex), TaskSetError> {
        let mut indexer = TaskIndexer::new(id_of);
        bytes.chunks(chunk_len).try_for_each(|chunk| indexer.add_chunk(chunk))?;
        indexer.finish()
    }

    fn index(bytes: &[u8]) -> Result<TaskIndex, TaskSetError> {
        index_in(bytes, 1 << 20).map(|(_, index)| index)
    }

    #[test]
    fn a_task_set_reads_line_by_line_and_names_the_bad_one() {
        assert_eq!(index(b"id=a\n\nid=b\n").unwrap().len(), 2);
        assert_eq!(index(b"id=a\nid=a\n"), Err(TaskSetError::DuplicateId { line: 2, first: 1, id: "a".into() }));
        assert!(index(b"id=a\nx\n").unwrap_err().to_string().contains("line 2"));
        assert_eq!(index(b"\n"), Err(TaskSetError::Empty));
        assert_eq!(index(b"\xff"), Err(TaskSetError::NotUtf8 { line: 1 }));
    }

    #[test]
    fn the_index_finds_each_line_wherever_the_chunks_end() {
        let set = "\n id=ä one \r\n\nid=bc two\n\tid=d";
        for chunk_len in 1..=set.len() {
            let (manifest, index) = index_in(set.as_bytes(), chunk_len).unwrap();
            let text = |line: TaskLine| &set[usize::try_from(line.offset).unwrap()..][..line.len_bytes as usize];
            let tasks: Vec<_> = (0..4).filter_map(|i| index.get(i)).map(|task| (task.id, text(task.line))).collect();
            assert_eq!(tasks, [("ä", "id=ä one"), ("bc", "id=bc two"), ("d", "id=d")]);
            assert_eq!(TaskIndex::from_bytes(&index.to_bytes(), &manifest), Ok(index));
        }
        let (manifest, index) = index_in(set.as_bytes(), 1 << 20).unwrap();
        assert_eq!(manifest, Manifest::of(set.as_bytes()));
        let of_another = TaskIndex::from_bytes(&index.to_bytes(), &Manifest::of(b"id=a"));
        assert!(matches!(of_another, Err(TaskSetError::BadIndex(_))), "{of_another:?}");
    }

    #[test]
    fn only_large_sets_and_those_with_long_lines_need_an_index() {
        let line = |len: usize| [&b"id=a "[..], &vec![b'x'; len - 5]].concat();
        for (len, is_needed) in [(TASK_LINE_INLINE_BYTES_MAX, false), (TASK_LINE_INLINE_BYTES_MAX + 1, true)] {
            let (manifest, index) = index_in(&line(len), 1 << 20).unwrap();
            assert_eq!(index.is_needed_for(&manifest), is_needed);
            assert!(index.is_needed_for(&Manifest { len_bytes: UNINDEXED_LEN_BYTES_MAX + 1, ..manifest }));
        }
        let got = TASK_LINE_LEN_BYTES_MAX + 2 * PADDING_LEN_BYTES_MAX;
        assert_eq!(index(&line(got)), Err(TaskSetError::TooLong { line: 1, got }));
    }
}
