//! Time limits before a node counts as dead.
//!
//! A node that is itself slow must not accuse others: Lifeguard (Dadgar, Phillips, Currey, "Lifeguard: Local Health
//! Awareness for More Accurate Failure Detection", arXiv:1707.00788). Its three parts are here: the local health
//! multiplier (§IV-A), a suspicion time that starts long and shrinks as others confirm (§IV-B), and early news to the
//! suspect itself (§IV-C, in `Swim::news_for`).

use std::time::Duration;

/// Largest multiplier less one, as in the paper (§V).
const SCORE_MAX: u32 = 8;
/// Ratio of the longest suspicion time to the shortest. The paper takes 6; 3 is enough where a healthy mesh confirms
/// within a few periods, and a small mesh, in which no node can confirm, waits less.
const PATIENCE: u32 = 3;
/// Confirmations after which the suspicion time is the shortest.
const CONFIRMATIONS: u8 = 2;
/// Accusers that count: the first one, and those who confirm.
const ACCUSERS_MAX: usize = CONFIRMATIONS as usize + 1;
/// From this many live nodes on a suspicion can be confirmed in time.
const CONFIRMED_FROM: usize = 6;

/// The local health multiplier.
#[derive(Debug, Default)]
pub(crate) struct Health(u32);

impl Health {
    pub(crate) fn worse(&mut self, by: u32) {
        self.0 = self.0.saturating_add(by).min(SCORE_MAX);
    }
    pub(crate) fn better(&mut self) {
        self.0 = self.0.saturating_sub(1);
    }
    /// Factor for periods and time limits of this node's own probes.
    pub(crate) fn multiplier(&self) -> u32 {
        self.0 + 1
    }
}

/// A suspect's time to object. Half of a large mesh may be suspected at once, so it is small: 40 bytes. Times are
/// milliseconds since this node's start, accusers are places in its directory.
#[derive(Clone, Debug)]
pub(crate) struct Suspicion {
    started_ms: u64,
    /// End of the suspicion, unless the suspect objects before.
    pub(crate) deadline_ms: u64,
    shortest_ms: u32,
    accusers: [u32; ACCUSERS_MAX],
    accused: u8,
    needed: u8,
}

impl Suspicion {
    /// `base` is the shortest time for up to ten nodes. It grows with the logarithm of `live`, like the time in which a
    /// rumour reaches every node and an objection comes back (SWIM §4.2). The first accuser is `None` if this node does
    /// not know it.
    pub(crate) fn new(now_ms: u64, base: Duration, live: usize, accuser: Option<u32>) -> Self {
        let needed = if live >= CONFIRMED_FROM { CONFIRMATIONS } else { 0 };
        let shortest_ms = u32::try_from(base.mul_f64(size_factor(live)).as_millis()).unwrap_or(u32::MAX);
        let patience = if needed == 0 { 1 } else { PATIENCE };
        let deadline_ms = now_ms + u64::from(shortest_ms) * u64::from(patience);
        let mut accusers = [0; ACCUSERS_MAX];
        accusers[0] = accuser.unwrap_or_default();
        let accused = u8::from(accuser.is_some());
        Self { started_ms: now_ms, deadline_ms, shortest_ms, accusers, accused, needed }
    }
    /// The accusers that count, the first one in front.
    pub(crate) fn accusers(&self) -> &[u32] {
        &self.accusers[..usize::from(self.accused)]
    }
    /// Earliest end of the suspicion, if others confirm.
    pub(crate) fn earliest_ms(&self) -> u64 {
        self.started_ms + u64::from(self.shortest_ms)
    }
    /// Whether another accuser would not shorten the time.
    pub(crate) fn is_convicted(&self) -> bool {
        self.accused > self.needed
    }
    /// Adds an accuser. Returns whether it is a new one and shortens the time.
    pub(crate) fn confirm(&mut self, accuser: u32) -> bool {
        if self.is_convicted() || self.accusers().contains(&accuser) {
            return false;
        }
        self.accusers[usize::from(self.accused)] = accuser;
        self.accused += 1;
        let confirmed = f64::from(self.accused); // one accuser is no confirmation: log 1 = 0
        let share = libm::log(confirmed) / libm::log(f64::from(self.needed) + 1.0).max(f64::MIN_POSITIVE);
        let spare_ms = f64::from(self.shortest_ms) * f64::from(PATIENCE - 1);
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "some seconds")]
        let left_ms = (spare_ms * (1.0 - share.min(1.0))) as u64;
        self.deadline_ms = self.deadline_ms.min(self.earliest_ms() + left_ms);
        true
    }
}

/// Factor of times that must grow with the mesh: log10 of the nodes, at least 1.
pub(crate) fn size_factor(live: usize) -> f64 {
    libm::log10(live as f64).max(1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspect_has_more_time_while_one_node_alone_accuses_it() {
        let (now, base) = (5_000, Duration::from_secs(2));
        let mut suspicion = Suspicion::new(now, base, 1000, Some(1));
        assert_eq!(suspicion.deadline_ms - now, 6_000 * u64::from(PATIENCE));
        assert!(!suspicion.confirm(1), "the same accuser again");
        assert!(suspicion.confirm(2));
        let one = suspicion.deadline_ms - now;
        assert!(6_000 < one && one < 6_000 * u64::from(PATIENCE));
        assert!(suspicion.confirm(3));
        assert_eq!(suspicion.deadline_ms, suspicion.earliest_ms());
        assert_eq!(suspicion.deadline_ms - now, 6_000);
        assert!(!suspicion.confirm(4), "enough");
        assert_eq!(suspicion.accusers(), [1, 2, 3]);
        assert_eq!(Suspicion::new(now, base, 4, Some(1)).deadline_ms - now, 2_000, "nobody could confirm");
    }

    #[test]
    fn a_suspect_of_an_unknown_accuser_has_no_less_time() {
        let mut suspicion = Suspicion::new(0, Duration::from_secs(2), 1000, None);
        let alone = suspicion.deadline_ms;
        assert!(suspicion.confirm(1));
        assert_eq!(suspicion.deadline_ms, alone, "the first that counts confirms nothing");
    }

    #[test]
    fn health_stays_in_its_bounds() {
        let mut health = Health::default();
        health.better();
        assert_eq!(health.multiplier(), 1);
        health.worse(u32::MAX);
        assert_eq!(health.multiplier(), 9);
    }
}
