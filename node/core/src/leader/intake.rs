//! Rollouts on their way to the ledger: announced, or listed by their holders, then fetched and verified. All of it
//! waits for other nodes, one of which may be silent for seconds; the leader's loop goes on meanwhile.

use crate::rollouts::Rollouts;
use crate::task::Task;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use starling_protocol::rollout::VerifiedRollout;
use starling_protocol::wire::{RolloutAnnouncement, UsableRollouts};
use starling_protocol::{JobId, ModelName, NodeId, RolloutId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Rollouts that are fetched at a time; at 100 KiB each, 25 MiB.
const FETCHED_MAX: usize = 256;

/// The answer to a request of the intake.
pub(super) enum Came {
    /// Rollouts that holders have.
    Listed(Vec<RolloutAnnouncement>),
    /// Rollouts themselves; some of those asked for may not be among them.
    Fetched(Vec<VerifiedRollout>),
}

/// A request under way, with the rollouts that it asks for.
type PendingFetch = Task<(Vec<RolloutId>, Came)>;

/// Requests for lists and rollouts, under way and waiting.
pub(super) struct Intake {
    rollouts: Arc<Rollouts>,
    model: ModelName,
    under_way: FuturesUnordered<PendingFetch>,
    lists: bool,
    waiting: VecDeque<RolloutAnnouncement>,
    fetched: BTreeSet<RolloutId>,
}

impl Intake {
    pub(super) fn new(rollouts: Arc<Rollouts>, model: ModelName) -> Self {
        let (under_way, waiting, fetched) = Default::default();
        Self { rollouts, model, under_way, lists: false, waiting, fetched }
    }

    /// Whether the intake takes more announcements now.
    pub(super) fn has_room(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Asks the holders for the `usable` rollouts of `job`, unless that is asked already; ends once at most `unheard_max` of
    /// them have not answered.
    pub(super) fn list(&mut self, job: JobId, usable: UsableRollouts, unheard_max: usize) {
        if std::mem::replace(&mut self.lists, true) {
            return;
        }
        let (rollouts, model) = (self.rollouts.clone(), self.model.clone());
        let listed =
            async move { (Vec::new(), Came::Listed(rollouts.list_unconsumed(&model, job, usable, unheard_max).await)) };
        self.under_way.push(Task::spawn(listed));
    }

    /// Fetches these rollouts as soon as there is room. Those with the same holders are fetched together: no silent
    /// holder delays the others.
    pub(super) fn fetch(&mut self, wanted: impl IntoIterator<Item = RolloutAnnouncement>) {
        self.waiting.extend(wanted);
        let mut of_holders: BTreeMap<Vec<NodeId>, Vec<RolloutAnnouncement>> = BTreeMap::new();
        while self.fetched.len() < FETCHED_MAX
            && let Some(next) = self.waiting.pop_front()
        {
            if self.fetched.insert(next.id) {
                of_holders.entry(next.holders.clone()).or_default().push(next);
            }
        }
        for wanted in of_holders.into_values() {
            let rollouts = self.rollouts.clone();
            let fetched = async move {
                let came = rollouts.fetch(&wanted).await;
                (wanted.into_iter().map(|w| w.id).collect(), Came::Fetched(came))
            };
            self.under_way.push(Task::spawn(fetched));
        }
    }

    /// The next answer; waits for ever while nothing is asked.
    pub(super) async fn next(&mut self) -> Came {
        let Some((asked, came)) = self.under_way.next().await else { return std::future::pending().await };
        for id in &asked {
            self.fetched.remove(id);
        }
        self.lists &= !matches!(came, Came::Listed(_));
        self.fetch([]);
        came
    }
}
