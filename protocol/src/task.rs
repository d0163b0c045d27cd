//! Task sets: JSON lines, one task each.

mod index;

pub use index::{Task, TaskIndex, TaskIndexer, TaskLine};

use std::collections::VecDeque;

/// Longest task line in bytes.
pub const TASK_LINE_LEN_BYTES_MAX: usize = 64 << 20;
/// Longest line that travels in an assignment. The holder of a lease fetches a longer one from the leader.
pub const TASK_LINE_INLINE_BYTES_MAX: usize = 64 << 10;
/// Longest task set in bytes. Its manifest takes 1 MiB of the job's entry in the log, which may have 4 MiB.
pub const TASK_SET_LEN_BYTES_MAX: u64 = 32 << 30;
/// Most tasks of a set: with ids of 128 bytes, the index still counts their bytes in 32 bits.
pub const TASKS_MAX: u32 = 30_000_000;

/// Why a task set is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TaskSetError {
    /// Not UTF-8.
    #[error("task set: line {line}: not UTF-8")]
    NotUtf8 {
        /// Number of the line, from 1.
        line: usize,
    },
    /// A line is too long.
    #[error("task set: line {line}: {got} bytes, at most {TASK_LINE_LEN_BYTES_MAX} are allowed")]
    TooLong {
        /// Number of the line, from 1.
        line: usize,
        /// Its length in bytes.
        got: usize,
    },
    /// A line has no usable `id`, or is not a JSON object.
    #[error("task set: line {line}: {reason}")]
    BadLine {
        /// Number of the line, from 1.
        line: usize,
        /// The expected form and the one that came, in words.
        reason: String,
    },
    /// Two lines have one id.
    #[error("task set: line {line}: id {id:?} is already that of line {first}")]
    DuplicateId {
        /// Number of the second line, from 1.
        line: usize,
        /// Number of the first line, from 1.
        first: usize,
        /// The repeated id.
        id: String,
    },
    /// The file has no task, only blank lines at most.
    #[error("task set: no tasks in it, expected one JSON object a line")]
    Empty,
    /// The set has too many bytes or tasks.
    #[error("task set: expected at most {} GiB and {TASKS_MAX} tasks, got more", TASK_SET_LEN_BYTES_MAX >> 30)]
    TooLarge,
    /// The stored index is none, or that of another set.
    #[error("task set: its index: {0}")]
    BadIndex(String),
}

/// Passes whose permutations are kept: where one pass ends and the next begins, groups of both are open.
const PASSES_KEPT: usize = 2;

/// The order of a set's tasks: a new permutation for each pass over the set, from the seed alone.
#[derive(Clone, Debug)]
pub struct TaskOrder {
    seed: u64,
    len: u32,
    /// The passes asked for last, with their permutations.
    passes: VecDeque<(u64, Vec<u32>)>,
}

impl TaskOrder {
    /// The order of `len` tasks (at least one) under `seed`.
    #[must_use]
    pub fn new(seed: u64, len: u32) -> Self {
        Self { seed, len: len.max(1), passes: VecDeque::new() }
    }

    fn permutation(&self, pass: u64) -> Vec<u32> {
        let key = |i: u32| {
            let mut h = blake3::Hasher::new();
            h.update(b"starling/task-order/1").update(&self.seed.to_le_bytes());
            h.update(&pass.to_le_bytes()).update(&i.to_le_bytes());
            *h.finalize().as_bytes()
        };
        // The first bytes of two keys nearly always differ, and take a third of the memory of whole keys.
        let start = |key: [u8; 32]| u64::from_be_bytes(std::array::from_fn(|i| key[i]));
        let mut all: Vec<(u64, u32)> = (0..self.len).map(|i| (start(key(i)), i)).collect();
        all.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| key(a.1).cmp(&key(b.1))));
        all.iter().map(|(_, i)| *i).collect()
    }

    /// The number of the epoch that has place `nth`.
    #[must_use]
    pub fn epoch(&self, nth: u64) -> u64 {
        nth / u64::from(self.len)
    }

    /// Index of the task at place `nth`, counted from 0 over all passes.
    pub fn nth(&mut self, nth: u64) -> u32 {
        let pass = self.epoch(nth);
        if !self.passes.iter().any(|(p, _)| *p == pass) {
            if self.passes.len() >= PASSES_KEPT {
                self.passes.pop_front();
            }
            self.passes.push_back((pass, self.permutation(pass)));
        }
        let at = usize::try_from(nth % u64::from(self.len)).unwrap_or(0);
        self.passes.iter().find(|(p, _)| *p == pass).map_or(0, |(_, permutation)| permutation[at])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_pass_takes_every_task_once_in_its_own_order() {
        let mut order = TaskOrder::new(7, 10);
        let mut passes = Vec::new();
        for pass in 0..3 {
            let taken: Vec<u32> = (0..10).map(|i| order.nth(pass * 10 + i)).collect();
            let mut sorted = taken.clone();
            sorted.sort_unstable();
            assert_eq!(sorted, (0..10).collect::<Vec<_>>());
            passes.push(taken);
        }
        assert_ne!(passes[0], passes[1]);
        assert_eq!(TaskOrder::new(7, 10).nth(13), passes[1][3]);
        assert_eq!([9, 20, 5, 10].map(|nth| order.nth(nth)), [passes[0][9], passes[2][0], passes[0][5], passes[1][0]]);
    }
}
