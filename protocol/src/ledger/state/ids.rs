//! The ids of new groups, and the ids and seeds of new episodes.

use crate::control::JobState;
use crate::ids::{EpisodeId, GroupId, Term};

/// Numbers the groups and episodes of one term.
#[derive(Debug)]
pub(crate) struct IdSource {
    term: Term,
    /// Groups of this term with a lower number were opened by an earlier start of the same leader.
    first_number: u64,
    next_group: u64,
    next_episode: u64,
}

impl IdSource {
    pub(crate) fn new(term: Term, first_number: u64) -> Self {
        Self { term, first_number, next_group: first_number, next_episode: first_number }
    }

    pub(crate) fn term(&self) -> Term {
        self.term
    }

    pub(crate) fn next_group(&mut self) -> GroupId {
        let id = GroupId { term: self.term, seq: self.next_group };
        self.next_group += 1;
        id
    }

    /// The id of the next episode, and its seed unless that is repeatable. Both follow from the job, the term and the episode's number, so a
    /// replay is exact (I12) and two leaders never draw the same id, which would lease one episode to two clients (I9).
    pub(crate) fn next_episode(&mut self, job: &JobState) -> (EpisodeId, u64) {
        let mut hasher = blake3::Hasher::new();
        hasher.update(b"starling/episode/1").update(&job.job.0).update(&job.spec.seed.to_le_bytes());
        hasher.update(&self.term.0.to_le_bytes()).update(&self.next_episode.to_le_bytes());
        self.next_episode += 1;
        let hash = *hasher.finalize().as_bytes();
        let episode = EpisodeId(std::array::from_fn(|at| hash[at]));
        let seed = u64::from_le_bytes(std::array::from_fn(|at| hash[16 + at]));
        (episode, seed)
    }

    /// Whether a former leader opened the group: another node, this node before it started over, or the leader of a
    /// branch that lost against this one.
    pub(crate) fn is_of_former_leader(&self, id: GroupId) -> bool {
        id.term.mark() != self.term.mark() || id < GroupId { term: self.term, seq: self.first_number }
    }

    /// Whether [`IdSource::next_group`] has returned this id.
    pub(crate) fn has_issued(&self, id: GroupId) -> bool {
        !self.is_of_former_leader(id) && id.term == self.term && id.seq < self.next_group
    }
}
