//! A node is a guest on its machine's GPU: it leaves when another program needs the memory, and comes back when there is
//! room again.

use super::owner_activity::QUIET_TIME;
use starling_api::units::show_time;

use starling_engine::device::MemoryBytes;
use starling_protocol::Timestamp;

/// Others get room when less than this is free. It is what the engine leaves free beside its models.
const FREE_MIN: u64 = 512 << 20;
/// Others' memory changes by this much without a new program.
const OTHERS_GROW: u64 = 64 << 20;

/// A time without the node on its GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Away {
    since: Timestamp,
    /// What the node had there.
    held: u64,
    /// Since when there is room for it.
    room_since: Option<Timestamp>,
}

/// Decides when the node leaves its GPU to others.
#[derive(Debug, Default)]
pub(crate) struct Guest {
    /// The least memory that others had since the node came.
    others_min: Option<u64>,
    away: Option<Away>,
}

impl Guest {
    /// Takes in a reading of the GPU's memory.
    pub(super) fn decide(&mut self, memory: MemoryBytes, now: Timestamp) {
        let MemoryBytes { total, free, held } = memory;
        let others = total.saturating_sub(free + held);
        let Some(away) = &mut self.away else {
            let others_min = self.others_min.map_or(others, |least| least.min(others));
            self.others_min = Some(others_min);
            // The node's own passes take from what is free, too.
            if free < FREE_MIN && others >= others_min + OTHERS_GROW {
                tracing::warn!(?memory, "another program needs the GPU's memory: this node releases it");
                self.away = Some(Away { since: now, held, room_since: None });
            }
            return;
        };
        // With less room than before a model still runs, and remembers fewer prompts.
        if free + held < FREE_MIN + away.held / 2 {
            away.room_since = None;
        } else if now.since(*away.room_since.get_or_insert(now)) >= QUIET_TIME {
            tracing::info!(?memory, "the GPU has free memory again");
            self.stay(others);
        }
    }

    /// The node is to compute whatever others have now.
    pub(crate) fn come_back(&mut self) {
        if self.away.is_some() {
            *self = Self::default();
        }
    }

    fn stay(&mut self, others: u64) {
        *self = Self { others_min: Some(others), away: None };
    }

    /// Why the GPU is not used, if it is others' now.
    pub(crate) fn message(&self) -> Option<String> {
        let since = show_time(self.away?.since);
        Some(format!(
            "another program needs its memory since {since}. This node is paused until enough memory has been free for \
             {} s, or until `starling node resume`",
            QUIET_TIME.as_secs()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    /// What a guest on a card of 8 GiB does, second by second, when others have so much and it has so much itself.
    fn away(guest: &mut Guest, at_s: u64, others: u64, held: u64) -> bool {
        let memory = MemoryBytes { total: 8 * GIB, free: 8 * GIB - others - held, held };
        guest.decide(memory, Timestamp(at_s * 1000));
        guest.away.is_some()
    }

    #[test]
    fn the_node_leaves_when_others_take_the_last_memory_and_returns_when_there_is_room_for_long_enough() {
        let mut guest = Guest::default();
        assert!(!away(&mut guest, 0, GIB, 0));
        assert!(!away(&mut guest, 1, GIB, 7 * GIB - 100), "its own models and passes fill the card");
        assert!(!away(&mut guest, 2, 2 * GIB, 4 * GIB), "others have room beside it");
        assert!(away(&mut guest, 3, 4 * GIB, 4 * GIB));
        assert!(guest.message().unwrap().contains("another program needs its memory since "));
        for (at, others) in [(4, 6 * GIB), (20, GIB), (40, 6 * GIB), (50, GIB), (79, 2 * GIB)] {
            assert!(away(&mut guest, at, others, 0), "{at}");
        }
        assert!(!away(&mut guest, 80, 2 * GIB, 0));
        // What others have now is theirs.
        assert!(!away(&mut guest, 81, 2 * GIB, 6 * GIB - 100));
        assert!(away(&mut guest, 82, 3 * GIB, 5 * GIB));
        guest.come_back();
        assert!(!away(&mut guest, 83, 3 * GIB, 5 * GIB), "its operator said so");
    }
}
