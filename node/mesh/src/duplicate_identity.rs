//! Processes that use one identity: one after the other after restarts, and two at once where a node's folder was
//! copied.

use starling_protocol::NodeId;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// Former processes that are remembered of a node: enough to notice two or three that take turns.
const FORMER_MAX: usize = 4;
/// As many nodes as a mesh has connections by default; the longest silent one is forgotten first.
const NODES_MAX: usize = 512;
/// A node counts as doubled for this long after the last sign: two processes end each other's connections every few
/// seconds.
const DOUBLED_FOR: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct Lives {
    now: String,
    former: VecDeque<String>,
    seen: Instant,
    doubled: Option<Instant>,
}

/// The process that last used each node's identity.
#[derive(Debug, Default)]
pub(crate) struct LivesOfNodes(BTreeMap<NodeId, Lives>);

impl LivesOfNodes {
    /// Notes that the process `run` uses the identity of `node`. Returns whether another process had replaced it
    /// before, which no restart explains: each process draws a name of its own.
    pub(crate) fn speaks(&mut self, node: NodeId, run: &str, at: Instant) -> bool {
        if self.0.len() >= NODES_MAX && !self.0.contains_key(&node) {
            let oldest = self.0.iter().min_by_key(|(_, l)| l.seen).map(|(n, _)| *n);
            oldest.map(|n| self.0.remove(&n));
        }
        let fresh = || Lives { now: run.to_owned(), former: VecDeque::new(), seen: at, doubled: None };
        let lives = self.0.entry(node).or_insert_with(fresh);
        lives.seen = at;
        if lives.now == run {
            return false;
        }
        let is_back = lives.former.iter().any(|r| r == run);
        lives.former.retain(|r| r != run);
        lives.former.push_back(std::mem::replace(&mut lives.now, run.to_owned()));
        if lives.former.len() > FORMER_MAX {
            lives.former.pop_front();
        }
        if is_back {
            lives.doubled = Some(at);
        }
        is_back
    }

    /// Whether a process with the identity of `node` has spoken in this run.
    pub(crate) fn has_spoken(&self, node: NodeId) -> bool {
        self.0.contains_key(&node)
    }

    /// Nodes whose identity two processes used of late.
    pub(crate) fn doubled(&self, at: Instant) -> Vec<NodeId> {
        let of_late = |l: &Lives| l.doubled.is_some_and(|d| at.saturating_duration_since(d) < DOUBLED_FOR);
        self.0.iter().filter(|(_, l)| of_late(l)).map(|(n, _)| *n).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_is_no_second_process_and_taking_turns_is_one() {
        let (mut lives, start) = (LivesOfNodes::default(), Instant::now());
        let (node, other) = (NodeId([1; 32]), NodeId([2; 32]));
        for run in ["a", "a", "b", "c", "c"] {
            assert!(!lives.speaks(node, run, start), "restarts");
        }
        assert_eq!([node, other].map(|n| lives.has_spoken(n)), [true, false]);
        assert!(!lives.speaks(other, "a", start));
        assert_eq!(lives.doubled(start), []);
        assert!(lives.speaks(node, "b", start), "it had been replaced");
        assert_eq!(lives.doubled(start), [node]);
        assert_eq!(lives.doubled(start + DOUBLED_FOR), [], "one of them was ended");
    }

    #[test]
    fn what_is_remembered_has_a_bound() {
        let (mut lives, start) = (LivesOfNodes::default(), Instant::now());
        for i in 0..=u16::try_from(NODES_MAX).unwrap() {
            let mut id = [0; 32];
            id[..2].copy_from_slice(&i.to_be_bytes());
            lives.speaks(NodeId(id), "a", start + Duration::from_millis(i.into()));
        }
        assert_eq!(lives.0.len(), NODES_MAX);
        assert!(!lives.0.contains_key(&NodeId([0; 32])));
    }
}
