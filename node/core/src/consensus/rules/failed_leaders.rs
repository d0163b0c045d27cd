//! Remembers the servers that led a job for a long time, committed nothing, and gave up.
//!
//! Such a server is usually fast and has a thin uplink. It has made no step that could be measured, so its device would win
//! it the leadership again whenever its backoff ends.

use std::collections::BTreeSet;
use std::time::Duration;

use starling_protocol::{JobId, NodeId, PolicyVersion};

use super::facts::GroupFacts;

/// A leader gives up after it has failed for this long. A shorter tenure has ended for another reason.
const ATTEMPT_MIN: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug)]
struct Attempt {
    leader: NodeId,
    since: Duration,
    version: PolicyVersion,
}

/// It forgets a server when that has been away, and all when the job changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct FailedLeaders {
    job: Option<JobId>,
    attempt: Option<Attempt>,
    failed: BTreeSet<NodeId>,
}

impl FailedLeaders {
    pub(super) fn note(&mut self, facts: &GroupFacts<'_>, leader: Option<NodeId>) {
        let job = facts.state.running_job().map(|job| job.job);
        if job != self.job {
            *self = Self { job, ..Self::default() };
        }
        self.failed.retain(|node| facts.members.get(node).is_none_or(|member| member.is_live));
        let Some(leader) = leader.filter(|_| job.is_some()) else { return };
        let version = facts.state.version;
        match self.attempt {
            Some(attempt) if attempt.leader == leader => {
                if attempt.version != version {
                    self.failed.remove(&leader);
                }
                return;
            }
            Some(Attempt { leader: former, since, version: first })
                if first == version
                    && facts.uptime - since >= ATTEMPT_MIN
                    && facts.members.contains_key(&former)
                    && facts.may_lead(former) =>
            {
                self.failed.insert(former);
            }
            _ => {}
        }
        self.attempt = Some(Attempt { leader, since: facts.uptime, version });
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.failed.contains(&node)
    }
}
