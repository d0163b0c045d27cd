//! The processes below a program, read from the kernel's process table: for limits that hold for all of them together.

#[cfg_attr(target_os = "linux", path = "linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "portable.rs")]
mod sys;

pub use sys::memory_len_bytes;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// An entry of the process table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    parent: u32,
    group: u32,
    /// On Linux it includes the children that the process has waited for.
    cpu_time: Duration,
}

/// All processes of this machine at the moment of its first use.
#[derive(Debug, Default)]
pub struct ProcessTable(OnceCell<BTreeMap<u32, Entry>>);

/// Resources that a tree of processes uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub processes: u64,
    /// Memory without files. Pages that processes still share after a fork count for each.
    pub memory_len_bytes: u64,
    pub cpu_time: Duration,
}

impl ProcessTable {
    fn entries(&self) -> &BTreeMap<u32, Entry> {
        self.0.get_or_init(sys::read)
    }

    /// `root`, everything in its process group, and all their descendants.
    pub(crate) fn tree(&self, root: u32) -> BTreeSet<u32> {
        let mut children: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
        for (pid, entry) in self.entries() {
            children.entry(entry.parent).or_default().push(*pid);
        }
        let mut tree = BTreeSet::new();
        let mut next: Vec<_> =
            self.entries().iter().filter(|(pid, e)| **pid == root || e.group == root).map(|(p, _)| *p).collect();
        while let Some(pid) = next.pop() {
            if tree.insert(pid) {
                next.extend(children.get(&pid).into_iter().flatten());
            }
        }
        tree
    }

    /// What `root`, its process group and their descendants use.
    #[must_use]
    pub fn usage(&self, root: u32) -> Usage {
        let tree = self.tree(root);
        Usage {
            processes: tree.len() as u64,
            memory_len_bytes: tree.iter().map(|pid| memory_len_bytes(*pid)).sum(),
            cpu_time: tree.iter().filter_map(|pid| self.entries().get(pid)).map(|entry| entry.cpu_time).sum(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_has_the_group_and_every_descendant() {
        let entry = |parent, group| Entry { parent, group, cpu_time: Duration::ZERO };
        // Process 20 left the group, 30 is its child; 40 was left behind in the group; 50 belongs to another program.
        let table =
            [(10, entry(1, 10)), (20, entry(10, 20)), (30, entry(20, 20)), (40, entry(1, 10)), (50, entry(1, 50))];
        assert_eq!(ProcessTable(BTreeMap::from(table).into()).tree(10), BTreeSet::from([10, 20, 30, 40]));
    }

    #[test]
    fn this_process_is_in_the_table_and_uses_memory() {
        let pid = std::process::id();
        let usage = ProcessTable::default().usage(pid);
        assert!(usage.processes >= 1 && usage.memory_len_bytes > 100 << 10, "{usage:?}");
    }
}
