//! The members that a node probes in turn.
//!
//! SWIM's nodes probe everyone. Where a mesh has more nodes than each has connections, most probes would need a dial,
//! and for each dial both ends would close a connection. So a node probes only those who follow it on a ring of all
//! members, and stays connected to them. Each member is followed by as many as it follows, so it is probed as often as
//! if everyone probed everyone. (Rapid, Suresh et al., USENIX ATC 2018, §4.1, chooses a node's observers like this, on
//! several rings.)

use starling_protocol::NodeId;

use crate::table::Table;

/// Which members are near enough on the ring. In a mesh with few nodes all are.
#[derive(Debug)]
pub(crate) struct Subjects {
    pub(crate) most: usize,
    /// This node's place on the ring.
    from: u64,
    /// Distance from there to the last subject.
    reach: u64,
    /// Number of members when that was measured.
    members: usize,
}

impl Subjects {
    /// Up to `most` subjects of `node`, one at least.
    pub(crate) fn new(table: &Table, node: NodeId, most: usize) -> Self {
        let from = table.find(node).map_or(0, |at| table.places().on_ring(at));
        Self { most: most.max(1), from, reach: u64::MAX, members: 0 }
    }

    pub(crate) fn has(&self, table: &Table, at: usize) -> bool {
        self.reach == u64::MAX || table.places().on_ring(at).wrapping_sub(self.from) <= self.reach
    }

    /// Whether there are so many more members than before that the subjects must be chosen anew at once, and not when
    /// all had their turn.
    pub(crate) fn are_outgrown(&self, members: usize) -> bool {
        members > self.most && members > 2 * self.members
    }

    /// Chooses the nearest of `members`, the live ones among these places of the table.
    pub(crate) fn choose(&mut self, table: &Table, members: &[u32]) {
        (self.members, self.reach) = (members.len(), u64::MAX);
        if members.len() <= self.most {
            return;
        }
        let places = table.places();
        let mut distances: Vec<u64> =
            live(table, members).map(|at| places.on_ring(at).wrapping_sub(self.from)).collect();
        if distances.len() > self.most {
            self.reach = *distances.select_nth_unstable(self.most - 1).1;
        }
    }

    /// The nearest of `members` before the one at `target`, who probe it in turn like this node; `None` where everyone
    /// does. This node is connected to them, too: they lie between the two, or probe this node.
    pub(crate) fn observers(&self, table: &Table, members: &[u32], target: usize, many: usize) -> Option<Vec<NodeId>> {
        if self.reach == u64::MAX {
            return None;
        }
        let places = table.places();
        let to = places.on_ring(target);
        let others = live(table, members).filter(|at| *at != target);
        let mut near: Vec<_> = others.map(|at| (to.wrapping_sub(places.on_ring(at)), at)).collect();
        near.sort_unstable();
        Some(near.into_iter().take(many).map(|(_, at)| places.node(at)).collect())
    }
}

fn live(table: &Table, members: &[u32]) -> impl Iterator<Item = usize> {
    let lives = |at: &usize| table.present(*at).is_some_and(|row| row.version.lives());
    members.iter().map(|at| *at as usize).filter(lives)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::time::Duration;

    use starling_protocol::{Hash, Timestamp};

    use super::*;
    use crate::swim::Swim;

    const NOW: Duration = Duration::from_secs(9);
    const NODES: u8 = 60;

    fn id(n: u8) -> NodeId {
        NodeId(Hash::of(&[n]).0)
    }

    /// Nodes that know each other and have `most` subjects each.
    fn nodes(many: u8, most: usize) -> Vec<Swim> {
        let new = |n: u8| {
            let mut swim = Swim::new(id(n), Timestamp(1_000), Duration::from_secs(2), n.into(), most, None);
            (0..many).filter(|other| *other != n).for_each(|other| swim.hear_alive(NOW, id(other), 1_000));
            swim
        };
        (0..many).map(new).collect()
    }

    /// The nodes of the next `probes` probes.
    fn targets(swim: &mut Swim, probes: usize) -> BTreeSet<NodeId> {
        (0..probes).filter_map(|_| swim.next_target()).map(|(node, _)| node).collect()
    }

    #[test]
    fn each_member_has_as_many_observers_as_subjects() {
        let mut observers: BTreeMap<NodeId, usize> = BTreeMap::new();
        for swim in &mut nodes(NODES, 4) {
            let subjects = targets(swim, 4);
            assert_eq!(subjects.len(), 4);
            assert_eq!(targets(swim, 40), subjects, "the same in each round");
            subjects.into_iter().for_each(|node| *observers.entry(node).or_default() += 1);
        }
        assert_eq!(observers.len(), usize::from(NODES));
        assert!(observers.values().all(|many| *many == 4), "{observers:?}");
    }

    #[test]
    fn everyone_is_probed_in_a_small_mesh_and_now_and_then_in_a_large_one() {
        assert_eq!(targets(&mut nodes(9, 8)[0], 8).len(), 8);
        let all = targets(&mut nodes(NODES, 4)[0], 100 * 128);
        assert!(all.len() > 30, "{}", all.len());
    }

    #[test]
    fn who_is_asked_for_help_probes_the_same_member() {
        let mut nodes = nodes(NODES, 4);
        for target in targets(&mut nodes[0], 4) {
            let helpers = nodes[0].observers(target, 3).unwrap();
            assert_eq!(helpers.len(), 3);
            for helper in helpers {
                let helper = nodes.iter_mut().find(|swim| swim.node == helper).unwrap();
                assert!(targets(helper, 4).contains(&target));
            }
        }
    }

    #[test]
    fn neighbours_keep_the_connections_over_which_they_probe() {
        let mut nodes = nodes(NODES, 4);
        nodes.iter_mut().for_each(|swim| drop(targets(swim, 4)));
        for swim in &nodes {
            let near = swim.neighbours();
            assert_eq!(near.len(), 8);
            let is_mutual = |other: &Swim| near.contains(&other.node) == other.neighbours().contains(&swim.node);
            assert!(nodes.iter().all(is_mutual));
        }
    }

    #[test]
    fn others_take_the_place_of_subjects_that_died() {
        let swim = &mut nodes(NODES, 4)[0];
        let first = targets(swim, 4);
        for _ in 0..4 {
            let (node, version) = swim.next_target().unwrap();
            swim.probed(NOW, node, version, false, 0);
        }
        swim.expire(NOW + Duration::from_secs(60), |_| Duration::ZERO);
        let next = targets(swim, 4);
        assert_eq!((next.len(), next.intersection(&first).count()), (4, 0));
    }
}
