//! Branches of a model's history, and how they follow from each other.
//!
//! A group whose quorum is lost for good goes on in a new *branch*, opened by one of its survivors. Two parts that
//! cannot see each other may both open one; [`crate::meeting`] decides which one goes on.

use crate::ids::{Hash, NodeId, PolicyVersion, Term};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Bits of a version or a term that count within a branch: 268 million steps, eight years of one a second.
pub(crate) const COUNT_BITS: u32 = 28;
/// Bits that tell branches of one generation apart.
const OPENER_BITS: u32 = 17;

/// One branch of a model's history. A node leaves its branch only for a greater one.
///
/// Every field is settled when the branch is opened, so the order of two branches never changes: a node's branches only
/// grow, and it never returns to one that it left.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
pub struct Branch {
    /// 0 for the branch of the model's creation, one more for each that was opened after a lost quorum.
    pub generation: u8,
    /// Steps committed before it was opened.
    pub steps: u64,
    /// Members that were alive when it was opened.
    pub survivors: u8,
    /// The member that opened it; all zero for generation 0.
    pub opened_by: NodeId,
}

/// The generation from which on the status warns that they will run out.
const GENERATIONS_WARNED_FROM: u8 = 128;

impl Branch {
    /// The number of generations that can still follow this one, once half of them are used.
    #[must_use]
    pub fn few_generations_left(&self) -> Option<u8> {
        (self.generation >= GENERATIONS_WARNED_FROM).then_some(u8::MAX - self.generation)
    }
    /// The number above the count in this branch's versions and terms: 8 bits of generation, 17 of blake3 of the
    /// opener. 0 for generation 0.
    #[must_use]
    pub fn mark(&self) -> u32 {
        if self.generation == 0 {
            return 0;
        }
        let [a, b, c, ..] = Hash::of(&self.opened_by.0).0;
        let opener = u32::from_be_bytes([0, a, b, c]) >> (24 - OPENER_BITS);
        u32::from(self.generation) << OPENER_BITS | opener
    }
    /// The version after `steps` steps, with this branch's mark.
    #[must_use]
    pub fn version(&self, steps: u64) -> PolicyVersion {
        PolicyVersion(u64::from(self.mark()) << COUNT_BITS | steps)
    }
    /// The lowest term of this branch, above all terms of lower generations.
    #[must_use]
    pub fn first_term(&self) -> Term {
        Term(u64::from(self.mark()) << COUNT_BITS)
    }
}

impl fmt::Display for Branch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.generation {
            0 => f.write_str("generation 0"),
            g => write!(f, "generation {g}, opened by {} after step {}", self.opened_by.short(), self.steps),
        }
    }
}

/// The bits above the count: generation and opener of a version or a term.
pub(crate) fn mark_of(number: u64) -> u64 {
    number >> COUNT_BITS
}

/// The count of a version or a term within its branch.
pub(crate) fn count_of(number: u64) -> u64 {
    number & ((1 << COUNT_BITS) - 1)
}

/// The generation in the mark of a version or a term.
pub(crate) fn generation_of(number: u64) -> u64 {
    number >> (COUNT_BITS + OPENER_BITS)
}

/// `42` in generation 0, `g1.42` in generation 1.
pub(crate) fn write_number(number: u64, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match generation_of(number) {
        0 => f.pad(&number.to_string()),
        g => f.pad(&format!("g{g}.{}", count_of(number))),
    }
}

/// A branch with the earlier branches that it came out of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The newest branch.
    #[serde(rename = "line")]
    pub branch: Branch,
    /// The version at which each branch before it was left, ascending.
    pub forks: Vec<PolicyVersion>,
}

/// No branch can follow one of generation 255.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("generation {0} is the last one that there can be")]
pub struct LastGeneration(pub u8);

impl Lineage {
    /// The branch that `opener` opens at this branch's version `at`, with `survivors` members alive. Its generation is
    /// above this branch's and above `known`, the greatest branch that the opener has heard of.
    ///
    /// # Errors
    /// [`LastGeneration`] after 255 generations.
    pub fn opened(
        &self,
        at: PolicyVersion,
        known: u8,
        survivors: usize,
        opener: NodeId,
    ) -> Result<Self, LastGeneration> {
        let before = self.branch.generation.max(known);
        let generation = before.checked_add(1).ok_or(LastGeneration(before))?;
        let survivors = u8::try_from(survivors).unwrap_or(u8::MAX);
        // A branch without a step of its own is left at a version of an earlier branch.
        let mut forks = self.forks.clone();
        forks.retain(|f| f.mark() < at.mark());
        forks.push(at);
        Ok(Self { branch: Branch { generation, steps: at.steps(), survivors, opened_by: opener }, forks })
    }
    /// Whether a step to `version` may be part of this history: the step is of this branch, or of an earlier one and
    /// not beyond the version where that was left.
    #[must_use]
    pub fn contains(&self, version: PolicyVersion) -> bool {
        version.mark() == u64::from(self.branch.mark())
            || self.forks.iter().any(|f| f.mark() == version.mark() && version <= *f)
    }
    /// The version of the next step in this branch.
    #[must_use]
    pub fn next(&self, version: PolicyVersion) -> PolicyVersion {
        self.branch.version(version.steps() + 1)
    }
    /// Steps from `oldest` to `trained`; `None` if `trained` does not descend from `oldest`.
    #[must_use]
    pub fn staleness(&self, trained: PolicyVersion, oldest: PolicyVersion) -> Option<u64> {
        self.contains(oldest).then(|| trained.steps().saturating_sub(oldest.steps()))
    }
    /// The version `steps` steps before `version`, or version 0.
    #[must_use]
    pub fn back(&self, version: PolicyVersion, steps: u64) -> PolicyVersion {
        self.at(version.steps().saturating_sub(steps))
    }
    /// The version of this history that has `count` versions before it.
    #[must_use]
    pub fn at(&self, count: u64) -> PolicyVersion {
        let fork = self.forks.iter().find(|f| count <= f.steps());
        fork.map_or_else(|| self.branch.version(count), |f| PolicyVersion(f.0 - (f.steps() - count)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(n: u8) -> NodeId {
        NodeId([n; 32])
    }

    fn first() -> Lineage {
        Lineage::default()
    }

    #[test]
    fn generation_zero_counts_as_if_there_were_no_branches() {
        let lineage = first();
        assert_eq!(lineage.next(PolicyVersion(41)), PolicyVersion(42));
        assert_eq!((PolicyVersion(42).to_string(), Term(7).to_string()), ("42".into(), "7".into()));
        assert_eq!((lineage.branch.mark(), lineage.branch.first_term()), (0, Term(0)));
        assert_eq!(lineage.staleness(PolicyVersion(9), PolicyVersion(4)), Some(5));
        assert_eq!(lineage.back(PolicyVersion(9), 4), PolicyVersion(5));
        assert_eq!(lineage.back(PolicyVersion(3), 4), PolicyVersion(0));
    }

    #[test]
    fn versions_of_branches_that_went_apart_share_no_number_and_fit_json() {
        let (a, b) = (
            first().opened(PolicyVersion(42), 0, 1, node(1)).unwrap(),
            first().opened(PolicyVersion(42), 0, 1, node(2)).unwrap(),
        );
        let at = PolicyVersion(42);
        let (va, vb) = (a.next(at), b.next(at));
        assert!(va != vb && va > PolicyVersion(43) && vb > PolicyVersion(43));
        assert_eq!((va.to_string(), va.steps(), va.generation()), ("g1.43".into(), 43, 1));
        assert!(!a.contains(vb) && !b.contains(va));
        assert!(a.contains(at) && !a.contains(PolicyVersion(43)), "beyond the fork");
        let mut lineage = a;
        let mut at = va;
        while let Ok(next) = lineage.opened(at, 0, 1, node(lineage.branch.generation)) {
            at = next.next(at);
            lineage = next;
        }
        assert_eq!(lineage.branch.generation, u8::MAX);
        assert!(lineage.branch.version((1 << COUNT_BITS) - 1).0 < 1 << 53);
        assert_eq!(lineage.forks.len(), 255);
        assert!(lineage.forks.is_sorted());
    }

    #[test]
    fn staleness_counts_steps_across_forks_and_knows_no_orphans() {
        let a = first().opened(PolicyVersion(42), 0, 1, node(1)).unwrap();
        let v = a.next(a.next(PolicyVersion(42)));
        assert_eq!(a.staleness(v, PolicyVersion(41)), Some(3));
        assert_eq!(a.staleness(v, PolicyVersion(43)), None, "an orphan of the branch before");
        assert_eq!(a.back(v, 1), a.branch.version(43));
        assert_eq!(a.back(v, 3), PolicyVersion(41));
    }

    #[test]
    fn a_branch_left_without_a_step_leaves_one_fork() {
        let a = first().opened(PolicyVersion(42), 0, 1, node(1)).unwrap();
        let b = a.opened(PolicyVersion(42), 0, 1, node(2)).unwrap();
        assert_eq!((b.branch.generation, &b.forks), (2, &vec![PolicyVersion(42)]));
    }

    #[test]
    fn the_greater_branch_has_the_generation_then_the_steps_then_the_survivors_then_the_opener() {
        let branch = |generation, steps, survivors, n| Branch { generation, steps, survivors, opened_by: node(n) };
        let rising =
            [branch(1, 9, 3, 9), branch(2, 1, 1, 1), branch(2, 1, 1, 2), branch(2, 1, 2, 1), branch(2, 2, 1, 1)];
        assert!(rising.is_sorted());
    }
}
