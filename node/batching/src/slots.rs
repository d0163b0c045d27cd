//! The prefix cache: which tokens each of the worker's slots holds. A slot keeps them after its completion has ended.

use crate::Edit;

#[derive(Clone, Debug, Default)]
struct Slot {
    tokens: Vec<u32>,
    is_taken: bool,
    released_at: u64,
}

#[derive(Debug)]
pub(crate) struct Slots {
    slots: Vec<Slot>,
    /// A recurrent state cannot go back, so only all tokens of a slot can be reused.
    pub(crate) is_recurrent: bool,
    releases: u64,
    /// What the worker has still to do.
    pub(crate) edits: Vec<Edit>,
}

pub(crate) fn common_len(a: &[u32], b: &[u32]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

impl Slots {
    pub(crate) fn new(count: usize, is_recurrent: bool) -> Self {
        Self { slots: vec![Slot::default(); count], is_recurrent, releases: 0, edits: Vec::new() }
    }

    pub(crate) fn len(&self, slot: usize) -> usize {
        self.slots[slot].tokens.len()
    }

    pub(crate) fn extend(&mut self, slot: usize, tokens: &[u32]) {
        self.slots[slot].tokens.extend(tokens);
    }

    fn idle(&self) -> impl Iterator<Item = usize> {
        (0..self.slots.len()).filter(|slot| !self.slots[*slot].is_taken)
    }

    /// Takes a slot, which then holds the longest prefix of `wanted` that any slot had.
    pub(crate) fn take(&mut self, wanted: &[u32]) -> Option<usize> {
        let oldest = self.idle().min_by_key(|slot| (self.len(*slot) > 0, self.slots[*slot].released_at))?;
        let reusable = |(index, slot): (usize, &Slot)| {
            let len = common_len(&slot.tokens, wanted);
            (if self.is_recurrent && len < slot.tokens.len() { 0 } else { len }, !slot.is_taken, index)
        };
        let (len, is_idle, from) = self.slots.iter().enumerate().map(reusable).max()?;
        // The rest of a slot may be another episode's history, which its next turn wants.
        let to = if is_idle && len == self.len(from) { from } else { oldest };
        self.truncate(to, if to == from { len } else { 0 });
        if to != from && len > 0 {
            self.edits.push(Edit::Share { from, to, len });
            self.extend(to, &wanted[..len]);
        }
        self.slots[to].is_taken = true;
        Some(to)
    }

    pub(crate) fn release(&mut self, slot: usize) {
        self.releases += 1;
        (self.slots[slot].is_taken, self.slots[slot].released_at) = (false, self.releases);
    }

    /// Evicts idle slots until they hold at most `tokens` together.
    pub(crate) fn limit_idle(&mut self, tokens: usize) {
        while self.idle().map(|slot| self.len(slot)).sum::<usize>() > tokens && self.evict() {}
    }

    /// Empties the slot that has been idle longest, if there is one.
    pub(crate) fn evict(&mut self) -> bool {
        let oldest = self.idle().filter(|slot| self.len(*slot) > 0).min_by_key(|slot| self.slots[*slot].released_at);
        oldest.inspect(|slot| self.truncate(*slot, 0)).is_some()
    }

    fn truncate(&mut self, slot: usize, len: usize) {
        if len < self.len(slot) {
            self.slots[slot].tokens.truncate(len);
            self.edits.push(Edit::Truncate { slot, len });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_idle_prefixes_go_beyond_the_limit_and_running_ones_stay() {
        let mut slots = Slots::new(4, false);
        for token in 0..4 {
            let slot = slots.take(&[token]).unwrap();
            slots.extend(slot, &[token; 100]);
        }
        (1..4).for_each(|slot| slots.release(slot));
        slots.limit_idle(250);
        assert_eq!([0, 1, 2, 3].map(|slot| slots.len(slot)), [100, 0, 100, 100]);
    }
}
