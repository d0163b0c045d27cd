//! A job of two sets, and clients to lease it to.

use starling_fixtures::{TestKey, job, task_set};
use starling_protocol::assignment::{Assignment, HeldLease};
use starling_protocol::control::JobState;
use starling_protocol::job::{JobSpec, TaskSetSpec};
use starling_protocol::ledger::{Ledger, LoadedTasks};
use starling_protocol::manifest::Manifest;
use starling_protocol::mix::TaskWeight;
use starling_protocol::rollout::{Rollout, Timeline, VerifiedRollout};
use starling_protocol::signed::{Domain, Signature};
use starling_protocol::task::{Task, TaskIndex, TaskLine};
use starling_protocol::{EpisodeId, Hash, JobId, ModelName, NodeId, PolicyVersion, Term, Timestamp};
use std::ops::Range;
use std::sync::Arc;

pub(crate) const ALICE: NodeId = NodeId([1; 32]);
pub(crate) const BOB: NodeId = NodeId([2; 32]);

pub(crate) fn spec() -> JobSpec {
    let set = |name: &str, weight| TaskSetSpec {
        weight: TaskWeight::Constant(weight),
        heldout: Some(Manifest::of(b"heldout")),
        ..task_set(name, Manifest::of(name.as_bytes()))
    };
    JobSpec {
        seed: 1,
        steps: 2,
        groups_per_step: 2,
        lease_ttl_ms: 1000,
        tasks: vec![set("a", 1.0), set("b", 3.0)],
        ..job(ModelName::new("m").expect("a valid name"))
    }
}

pub(crate) fn ledger(spec: JobSpec) -> Ledger {
    ledger_of_long_tasks(spec, 0)
}

/// The index of tasks whose ids are `prefix` and a number, and whose lines have `len_bytes` bytes each.
pub(crate) fn index(prefix: &str, numbers: Range<u32>, len_bytes: u32) -> Arc<TaskIndex> {
    let mut index = TaskIndex::default();
    for i in numbers {
        let line = TaskLine { offset: u64::from(i) * u64::from(len_bytes + 1), len_bytes };
        index.push(Task { id: &format!("{prefix}{i}"), line });
    }
    Arc::new(index)
}

/// A set of `count` short training tasks.
pub(crate) fn tasks(prefix: &str, count: u32) -> LoadedTasks {
    LoadedTasks { train: index(prefix, 0..count, 2), heldout: Arc::default() }
}

/// A ledger whose tasks have `len_bytes` bytes each beside their ids.
pub(crate) fn ledger_of_long_tasks(spec: JobSpec, len_bytes: u32) -> Ledger {
    ledger_of_job(JobId([9; 16]), spec, len_bytes)
}

pub(crate) fn ledger_of_job(job: JobId, spec: JobSpec, len_bytes: u32) -> Ledger {
    let len_bytes = len_bytes + 11;
    let tasks = |set: &str| LoadedTasks { train: index(set, 0..5, len_bytes), heldout: index(set, 5..8, len_bytes) };
    let job = JobState::new(job, spec, Timestamp(0));
    Ledger::new(job, Term(3), PolicyVersion(0), vec![tasks("a"), tasks("b")])
}

pub(crate) fn claim(l: &mut Ledger, who: NodeId, want: usize) -> Vec<Assignment> {
    l.handle_claim(Timestamp(0), who, want, 0, &[]).assignments
}

pub(crate) fn renew(l: &mut Ledger, at: u64, who: NodeId, held: &[&Assignment]) -> Vec<EpisodeId> {
    let held: Vec<HeldLease> = held.iter().map(|a| HeldLease::from(*a)).collect();
    l.handle_claim(Timestamp(at), who, 0, 0, &held).revoked
}

/// The ledger of the leader after [`ledger`]'s, at its start.
pub(crate) fn next_ledger(spec: JobSpec) -> Ledger {
    let mut l = ledger(spec).counting_from(1 << 20);
    l.handle_timeout(Timestamp(0));
    l
}

pub(crate) fn rollout(a: &Assignment, reward: f32) -> VerifiedRollout {
    rollout_by(ALICE, a, reward)
}

/// The rollout of an episode that `gateway` was given.
pub(crate) fn rollout_by(gateway: NodeId, a: &Assignment, reward: f32) -> VerifiedRollout {
    let mut r = Rollout::begin(a, gateway, "test".into(), Timestamp(0));
    r.lease = Some(Signature::new(&TestKey(NodeId([3; 32])), Domain::Lease, &a.lease(gateway).body()));
    r.reward = reward.into();
    r.timelines.push(Timeline {
        tokens: vec![1, 2],
        loss_mask: vec![false, true],
        behaviour_logprobs: vec![0.0, -1.0],
        policy_versions: vec![PolicyVersion(0), a.policy_version],
        images: Vec::new(),
    });
    VerifiedRollout {
        id: Hash::of(format!("{:?}{reward}", a.episode).as_bytes()),
        rollout: r,
        is_of_former_release: false,
    }
}
