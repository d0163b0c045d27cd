//! The part of a relay that strangers may use. Anybody can make any number of identities, so strangers together get
//! only half, and the other half stays free for invited nodes.

use starling_protocol::NodeId;

/// Circuits at a time. Each has two buffers, and its share of the rate: 256 × 2 × 16 KiB = 8 MiB.
const CIRCUITS_MAX: usize = 256;
/// Circuits of one stranger: enough for the servers that a client talks to, at each of its two relays.
const CIRCUITS_PER_STRANGER_MAX: usize = 8;

/// The two ends of a circuit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ends {
    pub(super) caller: NodeId,
    pub(super) called: NodeId,
}

/// Whether there is room for the circuit `new` beside those that are `open`.
///
/// Ends are judged anew each time: a newcomer connects before its invitation is known here.
pub(super) fn has_room_for_circuit(open: &[Ends], new: Ends, is_invited: impl Fn(NodeId) -> bool) -> bool {
    // A circuit to a stranger counts too, as invited nodes call whoever announces itself.
    let stranger_of = |ends: &Ends| [ends.caller, ends.called].into_iter().find(|end| !is_invited(*end));
    open.len() < CIRCUITS_MAX
        && stranger_of(&new).is_none_or(|stranger| {
            let strangers: Vec<NodeId> = open.iter().filter_map(stranger_of).collect();
            let own = strangers.iter().filter(|other| **other == stranger).count();
            strangers.len() < CIRCUITS_MAX / 2 && own < CIRCUITS_PER_STRANGER_MAX
        })
}

/// Whether `new` may have a reservation beside its `holders`. A node has at most one, and it keeps one of the relay's
/// `connections_max` connections open.
pub(super) fn has_room_for_reservation(
    holders: &[NodeId],
    new: NodeId,
    connections_max: usize,
    is_invited: impl Fn(NodeId) -> bool,
) -> bool {
    holders.contains(&new)
        || is_invited(new)
        || holders.iter().filter(|holder| !is_invited(**holder)).count() < connections_max / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens as many circuits as there is room for between each pair. Nodes below 10 are invited.
    fn fill(open: &mut Vec<Ends>, pairs: impl IntoIterator<Item = (u8, u8)>) -> usize {
        let before = open.len();
        for (caller, called) in pairs {
            let new = Ends { caller: NodeId([caller; 32]), called: NodeId([called; 32]) };
            while has_room_for_circuit(open, new, |node| node.0[0] < 10) {
                open.push(new);
            }
        }
        open.len() - before
    }

    #[test]
    fn strangers_get_a_few_circuits_each_and_half_of_all() {
        let mut open = Vec::new();
        assert_eq!(fill(&mut open, [(10, 1), (10, 2), (3, 10)]), 8, "in either direction");
        assert_eq!(fill(&mut open, [(11, 12)]), 8);
        assert_eq!(fill(&mut open, [(1, 12)]), 8, "one stranger cannot use up another's circuits");
        assert_eq!(fill(&mut open, (13..100).flat_map(|stranger| [(stranger, 1), (1, stranger)])), 128 - 24);
        assert_eq!(fill(&mut open, [(1, 2)]), 128, "the other half is for invited nodes");
        assert_eq!(fill(&mut Vec::new(), [(1, 2)]), 256, "and they may use all");
    }
}
