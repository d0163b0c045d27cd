//! Blocks of episodes leased ahead: a client goes on with them while a leader is out of reach.

use starling_protocol::assignment::Assignment;
use starling_protocol::{EpisodeId, ModelName};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// A block should last this long at the client's pace: a leader's death is known after 3 s, another leads after 3 s
/// more, and a cut that heals is mostly over by then. The leader leases fewer when its quota
/// has no slack.
const COVER: Duration = Duration::from_secs(10);
/// A block from which no episode was taken for this long goes back: its client has stopped.
const IDLE: Duration = Duration::from_secs(15);
/// Most episodes of a block: a task's line of 1 KiB each makes 64 KiB, and a leader gives at most a quarter of its
/// quota.
const BLOCK_MAX: usize = 64;
/// A claim that the block can serve waits this long for its leader: a leader that is there answers sooner on any link.
pub(super) const PATIENCE: Duration = Duration::from_millis(500);
/// After a failed call a leader is not asked for this long if the block has enough.
const RETRY: Duration = Duration::from_secs(2);

/// The blocks of one client, by model.
#[derive(Debug, Default)]
pub(super) struct Blocks {
    waiting: BTreeMap<ModelName, VecDeque<Assignment>>,
    /// Begin of each episode within [`COVER`], newest last.
    begun: VecDeque<Instant>,
    /// Time of the last claim.
    wanted: Option<Instant>,
    /// Leases that a late answer, for which no claim waited any more, declared void.
    revoked: Vec<EpisodeId>,
    /// Leaders that did not answer, and the time of that call.
    silent: BTreeMap<ModelName, Instant>,
    /// Models whose leader has no episodes to lease: the reason, and the time to ask again.
    held_back: BTreeMap<ModelName, (String, Instant)>,
}

impl Blocks {
    /// Takes each model's share of episodes that `fit` and whose leases are `sure`, oldest first; those with unsure leases are
    /// dropped, as another node may run them by now (I9).
    pub(super) fn take(
        &mut self,
        shares: &BTreeMap<ModelName, usize>,
        fit: impl Fn(&Assignment) -> bool,
        sure: impl Fn(EpisodeId) -> bool,
    ) -> Vec<Assignment> {
        if shares.values().any(|share| *share > 0) {
            self.wanted = Some(Instant::now());
        }
        let mut taken = Vec::new();
        for (model, waiting) in &mut self.waiting {
            let want = taken.len() + shares.get(model).copied().unwrap_or(0);
            for a in std::mem::take(waiting).into_iter().filter(|a| sure(a.episode)) {
                if taken.len() < want && fit(&a) { taken.push(a) } else { waiting.push_back(a) }
            }
        }
        self.waiting.retain(|_, waiting| !waiting.is_empty());
        taken
    }

    /// Notes that `n` episodes begin.
    pub(super) fn note_begun(&mut self, n: usize) {
        self.begun.extend(std::iter::repeat_n(Instant::now(), n.min(BLOCK_MAX)));
        while self.begun.len() > BLOCK_MAX || self.begun.front().is_some_and(|at| at.elapsed() > COVER) {
            self.begun.pop_front();
        }
    }

    /// The size that the blocks should have: as many episodes as began within [`COVER`].
    pub(super) fn wanted_size(&self) -> usize {
        self.begun.len()
    }

    /// Adds episodes to the blocks.
    pub(super) fn add(&mut self, assignments: impl IntoIterator<Item = Assignment>) {
        for a in assignments {
            self.waiting.entry(a.model.clone()).or_default().push_back(a);
        }
    }

    /// Takes in a late answer, for which no claim waited any more.
    pub(super) fn add_late(&mut self, assignments: Vec<Assignment>, revoked: Vec<EpisodeId>) {
        self.add(assignments);
        self.revoked.extend(revoked);
    }

    /// Leases that became void since the last call, for the tasks that run their episodes.
    pub(super) fn take_revoked(&mut self) -> Vec<EpisodeId> {
        std::mem::take(&mut self.revoked)
    }

    /// Drops an episode whose lease is void; `false` when it is not here.
    pub(super) fn remove(&mut self, model: &ModelName, episode: EpisodeId) -> bool {
        let Some(waiting) = self.waiting.get_mut(model) else { return false };
        let before = waiting.len();
        waiting.retain(|a| a.episode != episode);
        waiting.len() < before
    }

    /// The leased episodes of all blocks, to be renewed.
    pub(super) fn held(&self) -> impl Iterator<Item = &Assignment> {
        self.waiting.values().flatten()
    }

    /// Takes out the episodes that are to be given back: all, when the client `leaves` or has claimed none for a while,
    /// and else those of a job that `is_over`.
    pub(super) fn give_back(
        &mut self,
        leaves: bool,
        is_over: impl Fn(&Assignment) -> bool,
    ) -> BTreeMap<ModelName, Vec<Assignment>> {
        let all = leaves || self.wanted.is_none_or(|at| at.elapsed() > IDLE);
        let mut back: BTreeMap<ModelName, Vec<Assignment>> = BTreeMap::new();
        for (model, waiting) in &mut self.waiting {
            let (of_model, left): (Vec<_>, Vec<_>) =
                std::mem::take(waiting).into_iter().partition(|a| all || is_over(a));
            *waiting = left.into();
            if !of_model.is_empty() {
                back.insert(model.clone(), of_model);
            }
        }
        self.waiting.retain(|_, waiting| !waiting.is_empty());
        back
    }

    /// Notes whether the model's leader answered.
    pub(super) fn note_answer(&mut self, model: &ModelName, answered: bool) {
        if answered {
            self.silent.remove(model);
        } else {
            self.silent.insert(model.clone(), Instant::now());
        }
    }

    /// Notes why the model's leader gave fewer episodes than were asked for, and when to ask it again; `None` when it
    /// gave all.
    pub(super) fn note_held_back(&mut self, model: &ModelName, why: Option<(String, Instant)>) {
        match why {
            Some(why) => self.held_back.insert(model.clone(), why),
            None => self.held_back.remove(model),
        };
    }

    /// The leader's reason why another claim for the model would bring no episode now.
    pub(super) fn held_back(&self, model: &ModelName) -> Option<&str> {
        self.held_back.get(model).filter(|(_, until)| Instant::now() < *until).map(|(why, _)| why.as_str())
    }

    /// Whether the last call to the model's leader failed, however long ago.
    pub(super) fn has_failed(&self, model: &ModelName) -> bool {
        self.silent.contains_key(model)
    }

    /// Whether the model's leader was silent a moment ago.
    pub(super) fn is_silent(&self, model: &ModelName) -> bool {
        self.silent.get(model).is_some_and(|at| at.elapsed() < RETRY)
    }
}
