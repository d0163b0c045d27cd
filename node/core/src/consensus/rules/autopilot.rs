//! The autopilot decides which change of membership a group needs next: one at a time, and none that makes its quorum
//! thinner.
//!
//! A node that comes and goes is neither steady nor gone, and causes no change, unless it is a learner beside two voters.

use std::collections::{BTreeMap, BTreeSet};

use starling_protocol::NodeId;

use super::facts::majority;

/// A learner may lag this many entries behind and still become a voter.
pub(crate) const LAG_ENTRIES_MAX: u64 = 64;

/// The state of a group from which [`plan`] decides.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Situation {
    /// The node that decides; it keeps its vote.
    pub(crate) leader: NodeId,
    pub(crate) voters: BTreeSet<NodeId>,
    pub(crate) learners: BTreeSet<NodeId>,
    /// Nodes that answer now.
    pub(crate) live: BTreeSet<NodeId>,
    /// Nodes that have answered long enough to be worth a change.
    pub(crate) steady: BTreeSet<NodeId>,
    /// Members that have been silent for the grace time.
    pub(crate) gone: BTreeSet<NodeId>,
    /// Nodes with a say that are known as servers; such a node is either a server or a witness here.
    pub(crate) servers: BTreeSet<NodeId>,
    /// Nodes with a say that are known as witnesses.
    pub(crate) witnesses: BTreeSet<NodeId>,
    /// Members that must leave, since they are not invited. A voter among them that answers still
    /// counts for a quorum until its seat is given away: without it some groups could change nothing any more.
    pub(crate) outcasts: BTreeSet<NodeId>,
    /// Learners whose log is nearly the leader's, and whose replies come in time.
    pub(crate) caught_up: BTreeSet<NodeId>,
    /// Members whose store is another than the one that has their seat. They are not in `live`: with the store they
    /// lost their votes, and may not vote a second time in the same term (I1).
    pub(crate) forgetful: BTreeSet<NodeId>,
    /// Nodes that are about to leave: their seats go to others while they still answer.
    pub(crate) draining: BTreeSet<NodeId>,
    /// Nodes whose device is so much better than the leader's that leadership would move to them if they voted.
    pub(crate) better: BTreeSet<NodeId>,
    /// Training tokens a second, of nodes that measured it.
    pub(crate) speeds: BTreeMap<NodeId, u32>,
    pub(crate) voters_max: usize,
}

/// One change of membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// A node gets the log.
    AddLearner(NodeId),
    /// A learner becomes a voter.
    Promote(NodeId),
    /// A voter becomes a learner: another node fills its seat better.
    Demote(NodeId),
    /// A node that is gone loses its vote and its copy of the log.
    Remove(NodeId),
}

/// How many voters a group of `servers` should have. An even number tolerates no more failures than the odd one
/// below it, so it is only right for two servers without a witness: there both must hold what is committed.
fn voters_wanted(servers: usize, witnesses: usize, voters_max: usize) -> usize {
    let filled = match servers {
        0 | 1 => 1,
        2 if witnesses == 0 => 2,
        2 | 3 => 3,
        n if n % 2 == 1 => n,
        n if witnesses > 0 => n + 1,
        n => n - 1,
    };
    let max = voters_max.max(1);
    // An even limit would only cost: the odd number below it tolerates as many failures.
    filled.min(if max > 2 && max.is_multiple_of(2) { max - 1 } else { max })
}

impl Situation {
    /// How many voters may still die before nothing commits; below 0 nothing commits now.
    pub(crate) fn margin(&self) -> isize {
        let live = self.voters.intersection(&self.live).count();
        live.cast_signed() - majority(self.voters.len()).cast_signed()
    }

    /// [`Situation::margin`] once the nodes that are to leave have left without a change of membership.
    #[cfg(test)]
    pub(crate) fn lasting_margin(&self) -> isize {
        let stays = |n: &&NodeId| !self.draining.contains(*n) && !self.outcasts.contains(*n);
        let live = self.voters.intersection(&self.live).filter(stays).count();
        live.cast_signed() - majority(self.voters.len()).cast_signed()
    }

    /// The group after `change` has succeeded.
    fn after(mut self, change: Change) -> Self {
        match change {
            Change::AddLearner(n) => {
                self.learners.insert(n);
                self.caught_up.insert(n);
            }
            Change::Promote(n) => {
                self.learners.remove(&n);
                self.voters.insert(n);
            }
            Change::Demote(n) => {
                self.voters.remove(&n);
                self.learners.insert(n);
                self.caught_up.insert(n);
            }
            Change::Remove(n) => {
                self.voters.remove(&n);
                self.learners.remove(&n);
            }
        }
        self
    }

    /// Whether `node` goes on voting once every change that is due has been made.
    pub(crate) fn keeps_seat(mut self, node: NodeId) -> bool {
        // Each node is added, promoted and demoted at most once; the bound is for a plan that would go in circles.
        let nodes = self.servers.len() + self.witnesses.len() + self.outcasts.len();
        for _ in 0..3 * nodes {
            let Some(change) = plan(&self) else { break };
            self = self.after(change);
        }
        self.voters.contains(&node)
    }
}

/// The next change, if one is due.
///
/// Every change leaves [`Situation::margin`] as large as it was or larger: a live node is promoted, a dead one leaves,
/// or any one leaves an even number. The exceptions are an outcast, and a draining node that leaves an odd number when
/// another leaves with it: the margin without those that leave does not shrink, and the quorum that is there now stays
/// one.
pub(crate) fn plan(s: &Situation) -> Option<Change> {
    if s.margin() < 0 {
        return None; // nothing would commit
    }
    let is_member = |n: &NodeId| s.voters.contains(n) || s.learners.contains(n);
    let is_gone = |n: &NodeId| s.gone.contains(n) || s.forgetful.contains(n) || s.outcasts.contains(n);
    let gone = s.voters.iter().filter(|n| is_gone(n)).copied();
    let draining = s.voters.intersection(&s.draining).filter(|n| !is_gone(n)).copied();
    let leaving: Vec<_> = gone.chain(draining).collect();
    let staying: BTreeSet<_> = s.voters.iter().filter(|n| !leaving.contains(n)).copied().collect();
    let staying_witnesses: Vec<_> = staying.intersection(&s.witnesses).copied().collect();
    let servers_staying = staying.len() - staying_witnesses.len();
    // Two voters survive no failure, and a third does not raise their quorum: a learner that just restarted will do.
    let lacks_third = s.voters.len() == 2 && leaving.is_empty();
    let may_vote = |n: &&NodeId| {
        let is_steady_enough = s.steady.contains(*n) || lacks_third && s.learners.contains(*n) && !is_gone(n);
        is_steady_enough && s.live.contains(*n) && !s.voters.contains(*n) && !s.draining.contains(*n)
    };
    let new_servers: Vec<_> = s.servers.iter().filter(may_vote).copied().collect();
    let new_witnesses: Vec<_> = s.witnesses.iter().filter(may_vote).copied().collect();
    let servers = servers_staying + new_servers.len();
    let witnesses = staying_witnesses.len() + new_witnesses.len();
    let wanted = voters_wanted(servers, witnesses, s.voters_max);
    // A witness fills a seat that no server can take.
    let witness_seats = wanted.saturating_sub(servers + staying_witnesses.len());
    // A witness holds the second replica of a lone server's weights, and only the log tells it when to delete them.
    let is_alone = staying.len() == 1 && s.learners.iter().all(|n| is_gone(n) || s.draining.contains(n));
    let second_holder = new_witnesses.iter().find(|n| is_alone && !is_member(n));
    let new_witnesses = || new_witnesses.iter().take(usize::from(witness_seats > 0));

    // Every server gets the log: it serves the model, and can replace a voter at once.
    if let Some(newcomer) = new_servers.iter().chain(new_witnesses()).chain(second_holder).find(|n| !is_member(n)) {
        return Some(Change::AddLearner(*newcomer));
    }
    let ready = |n: &&NodeId| s.learners.contains(*n) && s.caught_up.contains(*n);
    let server_seats = wanted.min(servers).saturating_sub(servers_staying);
    // The better device first: it may come to lead.
    let mut new_servers = new_servers;
    new_servers.sort_by_key(|n| std::cmp::Reverse((s.better.contains(n), s.speeds.get(n).copied().unwrap_or(0))));
    let ready_servers: Vec<_> = new_servers.iter().filter(ready).take(server_seats).collect();
    let ready_witnesses: Vec<_> = new_witnesses().filter(ready).collect();
    // Voters come in pairs, so that their number is even for no longer than it takes: two that are ready, or one for
    // one that leaves its seat, or the one that makes an even number odd.
    let witness_leaves = s.voters.len() >= wanted && !staying_witnesses.is_empty() && !ready_servers.is_empty();
    let leaves_a_seat = !leaving.is_empty() || witness_leaves;
    let in_pairs = ready_servers.len() + ready_witnesses.len() >= 2 || s.voters.len().is_multiple_of(2);
    let may_promote = in_pairs || leaves_a_seat || wanted == 2;
    if may_promote && let Some(next) = ready_servers.into_iter().chain(ready_witnesses).next() {
        return Some(Change::Promote(*next));
    }
    // A member that lost its store never gets its seat back: it joins again as a newcomer. Its old store may have voted
    // in this term, and a second vote could elect a second leader (I1).
    if let Some(forgetful) = s.voters.union(&s.learners).find(|n| s.forgetful.contains(*n)) {
        return Some(Change::Remove(*forgetful));
    }
    // I13: nor does one that has no say keep a seat for long, even if an even number remains. It must still answer where
    // the others are no quorum without it.
    let can_go = |n: &&NodeId| **n != s.leader && s.clone().after(Change::Remove(**n)).margin() >= 0;
    if let Some(outcast) = s.voters.union(&s.learners).filter(|n| s.outcasts.contains(*n)).find(can_go) {
        return Some(Change::Remove(*outcast));
    }
    // A member that is gone keeps its seat while no other node takes it and its leaving would leave an even number:
    // that would tolerate no more failures, and its return helps. A draining leader hands over first.
    let even = s.voters.len().is_multiple_of(2);
    let others = || leaving.iter().filter(|n| **n != s.leader);
    if even || leaving.len() >= 2 {
        if let Some(gone) = others().find(|n| s.gone.contains(*n)) {
            return Some(Change::Remove(*gone));
        }
        // The draining node still answers, and an odd number of voters loses a vote with it.
        if let Some(draining) = others().next()
            && (even || s.margin() > 0)
        {
            return Some(Change::Demote(*draining));
        }
    }
    // Leadership moves to voters only: a device that deserves it takes a seat, and the slowest gives one up below.
    let has_better = s.voters.iter().any(|n| s.better.contains(n));
    let someone_else = staying.iter().any(|n| *n != s.leader);
    if !even
        && !has_better
        && someone_else
        && staying.len() >= wanted
        && let Some(better) = new_servers.iter().filter(ready).find(|n| s.better.contains(*n))
    {
        return Some(Change::Promote(*better));
    }
    // Too many voters, and an even number: one may leave without loss, a witness before a server, the slowest server
    // first.
    let surplus = staying.len() > wanted && even;
    let mut staying_servers: Vec<_> = staying.iter().rev().filter(|n| s.servers.contains(*n)).collect();
    staying_servers.sort_by_key(|n| s.speeds.get(*n).copied().unwrap_or(0));
    let by_worth = staying_witnesses.iter().chain(staying_servers);
    if surplus && let Some(out) = by_worth.copied().find(|n| *n != s.leader && !s.better.contains(n)) {
        return Some(Change::Demote(out));
    }
    s.learners.intersection(&s.gone).next().map(|n| Change::Remove(*n))
}

#[cfg(test)]
#[path = "autopilot_tests.rs"]
mod tests;
