//! Whether a group without a quorum may go on in a new branch, and who is to open it. Sans-IO.
//!
//! Safety does not depend on this: whoever opens a branch leaves the old one, and of several branches one stays. It
//! keeps survivors who see each other from opening several, and a branch that still has a majority from being left.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use starling_protocol::NodeId;
use starling_protocol::wire::MemberState;

use super::facts::majority;
use crate::consensus::errors::MemberError;

/// The state of a group without a leader, as one member found it.
#[derive(Clone, Debug)]
pub(crate) struct Survey {
    pub(crate) node: NodeId,
    pub(crate) own: MemberState,
    pub(crate) voters: BTreeSet<NodeId>,
    /// Voters that joined with another store. A salvaged one has a state, and no vote.
    pub(crate) forgetful: BTreeSet<NodeId>,
    /// Voters that have no say any more.
    pub(crate) outcasts: BTreeSet<NodeId>,
    /// Voters that run with another protocol number.
    pub(crate) of_other_protocol: BTreeSet<NodeId>,
    /// Live members with a say that are not in another branch, each with its state or the error of its call.
    pub(crate) others: BTreeMap<NodeId, Result<MemberState, MemberError>>,
}

/// The next step for a group without a quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// This node opens a new branch now; so many members are alive, and `known` is the greatest generation among them.
    Open { survivors: usize, known: u8 },
    /// The group waits, or another node acts; the text says for what.
    Wait(String),
}

fn wait(why: impl Into<String>) -> Decision {
    Decision::Wait(why.into())
}

impl Survey {
    /// Members of the same branch that answered.
    fn same(&self) -> impl Iterator<Item = (NodeId, &MemberState)> {
        let others = self.others.iter().filter_map(|(n, s)| Some((*n, s.as_ref().ok()?)));
        others.filter(|(_, s)| s.branch == self.own.branch)
    }

    /// The survey without the members that have gone to other branches.
    pub(crate) fn within_branch(mut self) -> Self {
        self.others.retain(|_, state| !state.as_ref().is_ok_and(|state| state.branch != self.own.branch));
        self
    }

    /// The next step; `asked` is true when an operator wants the new branch now.
    pub(crate) fn decision(&self, asked: bool) -> Decision {
        if self.own.last.is_none() {
            return wait("nothing is here that a new generation could go on from");
        }
        let answered = || self.others.iter().filter_map(|(n, s)| Some((n, s.as_ref().ok()?)));
        // A member that joined a branch and never got its state, because that died with its leader, gives no reason to
        // wait.
        let goes_on = |s: &MemberState| s.branch > self.own.branch && (s.leader.is_some() || s.last.is_some());
        if let Some((node, s)) = answered().find(|(_, s)| goes_on(s)) {
            return wait(format!("{} is in {}, and the branch with more steps will go on", node.short(), s.branch));
        }
        if let Some((node, leader)) = self.same().find_map(|(n, s)| Some((n, s.leader?))) {
            return wait(format!("{} hears a leader, {}", node.short(), leader.short()));
        }
        if let Some((node, why)) = self.others.iter().find_map(|(n, s)| Some((n, s.as_ref().err()?))) {
            return wait(format!("a new generation is held back by {}, which does not answer: {why}", node.short()));
        }
        let everyone = || self.same().chain([(self.node, &self.own)]);
        let alive = everyone().filter(|(n, _)| self.voters.contains(n) && !self.forgetful.contains(n)).count();
        if alive >= majority(self.voters.len()) {
            return wait("a majority of the voters is alive, so an election will do");
        }
        let best = everyone().filter(|(_, s)| s.able && s.last.is_some());
        let Some((best, state)) = best.max_by_key(|(n, s)| (s.last, Reverse(*n))) else {
            return wait(
                "none of its live members could lead a new generation; a witness can once it is restarted with `--role server`",
            );
        };
        // The wait is for voters that may come back. Where an owner shut a majority out, nobody can.
        let asked = asked || self.voters.difference(&self.outcasts).count() < majority(self.voters.len());
        let known = answered().map(|(_, s)| s.branch.generation).max().unwrap_or_default();
        if !asked {
            // A majority that has trained on meanwhile needs a generation above this one to take it back in.
            if known.max(self.own.branch.generation) >= u8::MAX - 1 {
                return wait(
                    "this model has lost its quorum so often that it can go on without a majority only once more, and so waits for its voters or for `starling group reopen`",
                );
            }
            // They are not lost, and may be a majority that trains on. One of two branches would be set aside later.
            if !self.of_other_protocol.is_empty() {
                let voters: Vec<String> = self.of_other_protocol.iter().map(NodeId::short).collect();
                return wait(format!(
                    "no new generation is opened while these voters run another release: {}. Upgrade the older nodes",
                    voters.join(", ")
                ));
            }
            if let Some((never, _)) = everyone().find(|(_, s)| s.willing_in_ms.is_none()) {
                let who = if never == self.node { "this node".to_owned() } else { never.short() };
                return wait(format!("a new generation is held back by {who}, whose generation-after is never"));
            }
            let last = everyone().max_by_key(|(n, s)| (s.willing_in_ms, Reverse(*n)));
            if let Some((last, ms)) = last.and_then(|(n, s)| Some((n, s.willing_in_ms.filter(|ms| *ms > 0)?))) {
                let after = Duration::from_secs(ms.div_ceil(1000));
                let by = if best == self.node { "this node".to_owned() } else { best.short() };
                let held = if last == self.node { String::new() } else { format!(", held back by {}", last.short()) };
                return wait(format!("a new generation will be opened by {by} in {after:?}{held}"));
            }
            if !everyone().any(|(_, s)| s.has_work) {
                return wait("a new generation will be opened as soon as a client or a command needs a leader");
            }
        }
        if best != self.node {
            let version = state.version;
            return wait(format!(
                "a new generation is to be opened by {}, which has the newest log, at version {version}",
                best.short()
            ));
        }
        Decision::Open { survivors: everyone().count(), known }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_protocol::{Branch, PolicyVersion, Term};
    use starling_transport::CallError;

    fn id(n: u8) -> NodeId {
        NodeId([n; 32])
    }

    fn member(version: u64, index: u64) -> MemberState {
        MemberState {
            branch: Branch::default(),
            version: PolicyVersion(version),
            last: Some((Term(3), index)),
            leader: None,
            able: true,
            willing_in_ms: Some(0),
            has_work: true,
        }
    }

    /// Node 1 of five voters, with the others that it reaches.
    fn survey(own: MemberState, others: &[(u8, MemberState)]) -> Survey {
        let others = others.iter().map(|(n, s)| (id(*n), Ok(s.clone()))).collect();
        let (forgetful, outcasts, of_other_protocol) = Default::default();
        Survey { node: id(1), own, voters: (1..=5).map(id).collect(), forgetful, outcasts, of_other_protocol, others }
    }

    fn why(s: &Survey) -> String {
        match s.decision(false) {
            Decision::Wait(why) => why,
            Decision::Open { .. } => panic!("it opens: {s:?}"),
        }
    }

    #[test]
    fn the_survivor_with_the_newest_state_opens_and_the_others_wait_for_it() {
        let s = survey(member(7, 20), &[(2, member(7, 20))]);
        assert_eq!(s.decision(false), Decision::Open { survivors: 2, known: 0 }, "ties go to the lower id");
        for ahead in [MemberState { last: Some((Term(4), 10)), ..member(7, 20) }, member(7, 21)] {
            let s = survey(member(7, 20), &[(2, ahead)]);
            assert!(why(&s).contains("opened by 02020202"), "{}", why(&s));
            assert!(matches!(s.decision(true), Decision::Wait(_)), "not even if asked");
        }
        let unable = MemberState { able: false, ..member(9, 30) };
        assert_eq!(survey(member(7, 20), &[(2, unable)]).decision(false), Decision::Open { survivors: 2, known: 0 });
    }

    #[test]
    fn a_majority_or_a_leader_or_a_greater_branch_keeps_the_branch_as_it_is() {
        let s = survey(member(7, 20), &[(2, member(7, 20)), (3, member(6, 19))]);
        assert!(why(&s).contains("majority") && matches!(s.decision(true), Decision::Wait(_)));
        let s = survey(member(7, 20), &[(2, MemberState { leader: Some(id(4)), ..member(7, 20) })]);
        assert!(why(&s).contains("02020202 hears a leader, 04040404"), "{}", why(&s));
        let branch = Branch { generation: 1, steps: 7, survivors: 1, opened_by: id(9) };
        let s = survey(member(7, 20), &[(2, MemberState { branch, ..member(7, 20) })]);
        assert!(why(&s).contains("generation 1, opened by 09090909"), "{}", why(&s));
        // Nodes that are no voters count neither for the majority here nor for a place in the new branch.
        let s = survey(member(7, 20), &[(8, member(7, 20)), (9, member(7, 20))]);
        assert_eq!(s.decision(false), Decision::Open { survivors: 3, known: 0 });
    }

    #[test]
    fn a_wait_says_when_it_ends_and_who_holds_it_back() {
        let soon = MemberState { willing_in_ms: Some(30_001), ..member(7, 20) };
        assert_eq!(why(&survey(soon.clone(), &[])), "a new generation will be opened by this node in 31s");
        let s = survey(member(7, 20), &[(2, soon.clone())]);
        assert!(why(&s).ends_with("in 31s, held back by 02020202"), "{}", why(&s));
        assert_eq!(s.decision(true), Decision::Open { survivors: 2, known: 0 }, "an operator need not wait");
        let never = MemberState { willing_in_ms: None, ..member(7, 20) };
        let s = survey(soon, &[(2, never)]);
        assert!(why(&s).contains("held back by 02020202, whose generation-after is never"), "{}", why(&s));
        let mut silent = survey(member(7, 20), &[]);
        let timeout = CallError::Timeout { peer: id(2), after: Duration::from_secs(5) };
        silent.others.insert(id(2), Err(timeout.into()));
        assert!(why(&silent).contains("held back by 02020202, which does not answer"), "{}", why(&silent));
        assert!(matches!(silent.decision(true), Decision::Wait(_)));
    }

    #[test]
    fn nobody_waits_for_a_majority_that_was_shut_out() {
        let soon = MemberState { willing_in_ms: Some(30_001), ..member(7, 20) };
        let mut s = survey(soon.clone(), &[(2, soon)]);
        s.outcasts = BTreeSet::from([id(4), id(5)]);
        assert!(why(&s).contains("in 31s"), "3 may come back: {}", why(&s));
        s.outcasts.insert(id(3));
        assert_eq!(s.decision(false), Decision::Open { survivors: 2, known: 0 });
    }

    #[test]
    fn only_an_operator_opens_a_generation_while_a_voter_runs_another_release() {
        let s = Survey { of_other_protocol: [id(4)].into(), ..survey(member(7, 20), &[]) };
        assert!(why(&s).contains("these voters run another release: 04040404"), "{}", why(&s));
        assert_eq!(s.decision(true), Decision::Open { survivors: 1, known: 0 });
    }

    #[test]
    fn a_salvaged_voter_makes_no_majority() {
        let s =
            Survey { forgetful: [id(3)].into(), ..survey(member(7, 20), &[(2, member(7, 20)), (3, member(6, 19))]) };
        assert_eq!(s.decision(true), Decision::Open { survivors: 3, known: 0 });
    }

    #[test]
    fn a_node_without_a_state_opens_nothing() {
        let empty = MemberState { last: None, ..member(0, 0) };
        assert!(why(&survey(empty.clone(), &[])).contains("nothing is here"));
        assert_eq!(
            survey(member(1, 3), &[(2, empty.clone())]).decision(false),
            Decision::Open { survivors: 2, known: 0 }
        );
        // A member that joined a branch whose state is lost holds no other back, and joins the branch that is opened
        // above it.
        let branch = Branch { generation: 1, steps: 1, survivors: 1, opened_by: id(9) };
        let s = survey(member(1, 3), &[(2, MemberState { branch, ..empty })]);
        assert_eq!(s.decision(false), Decision::Open { survivors: 1, known: 1 });
    }
}
