//! The tasks of the running job: their indexes for the ledger, and their lines for clients and judges.

use super::errors::TermError;
use super::{Leader, OpenJob};
use crate::task_sets::{Span, TaskReadError};
use starling_protocol::assignment::{Assignment, SignedLease};
use starling_protocol::episode::EpisodeSpec;
use starling_protocol::job::JobSpec;
use starling_protocol::ledger::{Ledger, LoadedTasks, TaskPlace};
use starling_protocol::task::{TASK_LINE_INLINE_BYTES_MAX, TaskLine};
use starling_protocol::wire::{AGENTS_REVISION, JobAsk, LeaderReply, WaitReason};
use starling_protocol::{EpisodeId, NodeId};
use std::sync::Arc;

/// Longest part of a long line in one answer: half of what a call may have.
const PART_LEN_BYTES_MAX: u32 = 2 << 20;

/// The indexes of the job's sets, in its order.
pub(super) async fn load(leader: &Leader, job: &JobSpec) -> Result<Vec<LoadedTasks>, TermError> {
    let (reader, sources) = (&leader.tasks, leader.sources());
    let mut sets = Vec::new();
    for set in &job.tasks {
        let train = Arc::new(reader.index(&set.train, set.train_index.as_ref(), &sources).await?);
        let heldout = match &set.heldout {
            Some(heldout) if *heldout == set.train => train.clone(),
            Some(heldout) => Arc::new(reader.index(heldout, set.heldout_index.as_ref(), &sources).await?),
            None => Arc::default(),
        };
        sets.push(LoadedTasks { train, heldout });
    }
    Ok(sets)
}

/// The span of a task's whole line.
pub(super) fn span_of(ledger: &Ledger, task: TaskPlace) -> Option<Span> {
    ledger.task_line(task).map(|(set, line)| Span::new(set, line))
}

impl Leader {
    /// Answers what a client asks if this node leads; `None` when it does not.
    pub async fn on_ask(&self, from: NodeId, ask: JobAsk) -> Option<LeaderReply> {
        if let JobAsk::TaskLine { episode, offset, len_bytes } = ask {
            return Some(self.on_task_line(from, episode, offset, len_bytes).await);
        }
        let is_group = ask == JobAsk::ClaimGroup;
        let mut reply = self.on_ledger_ask(from, ask)?;
        if let LeaderReply::Assigned { assignments, .. } = &mut reply
            && let Err(why) = self.add_lines(from, assignments, is_group).await
        {
            for a in assignments {
                self.with_ledger(|ledger| ledger.handle_abort(from, a.episode));
            }
            return Some(self.cannot_read(&why));
        }
        Some(reply)
    }

    /// Adds the tasks' lines to new assignments, but for the long ones. A lease that has ended meanwhile is left out.
    async fn add_lines(
        &self,
        holder: NodeId,
        assignments: &mut Vec<Assignment>,
        is_group: bool,
    ) -> Result<(), TaskReadError> {
        let lacks_line = |a: &Assignment| a.task_line.is_empty() && !a.has_long_task();
        // A large group with a line in each assignment would not fit into an answer.
        let with_line = if is_group { 1 } else { assignments.len() };
        for a in assignments.iter_mut().take(with_line).filter(|a| lacks_line(a)) {
            let span = self.with_ledger(|ledger| span_of(ledger, ledger.leased_task(holder, a.episode)?));
            if let Some(span) = span.flatten() {
                a.task_line = self.tasks.line(&span, || self.sources()).await?;
            }
        }
        if !is_group || assignments.first().is_some_and(lacks_line) {
            assignments.retain(|a| !lacks_line(a));
        }
        Ok(())
    }

    async fn on_task_line(&self, from: NodeId, episode: EpisodeId, offset: u32, len_bytes: u32) -> LeaderReply {
        let now = self.now();
        // An untrusted node reads no other line than that of an episode which it has leased.
        let part = |ledger: &mut Ledger| {
            let task = ledger.handle_task_request(now, from, episode)?;
            let (set, line) = ledger.task_line(task)?;
            let len_bytes = line.len_bytes.checked_sub(offset)?.min(len_bytes).min(PART_LEN_BYTES_MAX);
            Some(Span::new(set, TaskLine { offset: line.offset + u64::from(offset), len_bytes }))
        };
        let Some(span) = self.with_ledger(part).flatten() else {
            return LeaderReply::Refused(format!("episode {episode} is not leased to {}", from.short()));
        };
        match self.tasks.bytes(&span, || self.sources()).await {
            Ok(bytes) => LeaderReply::TaskLine(bytes.into()),
            Err(why) => self.cannot_read(&why),
        }
    }

    /// The reply to a client that may be too old for the job's budgets or long tasks; `None` if it is not.
    pub(super) fn refuse_outdated(&self, open: &OpenJob, from: NodeId, running: &[SignedLease]) -> Option<LeaderReply> {
        let spec = &open.ledger.job().spec;
        let (needed, feature) = if spec.episode != EpisodeSpec::default() {
            (AGENTS_REVISION, "has an `[episode]` table, which this node's release cannot enforce".to_owned())
        } else if open.ledger.has_long_tasks() && !spec.supervised {
            let kib = TASK_LINE_INLINE_BYTES_MAX >> 10;
            (1, format!("has tasks of more than {kib} KiB, which this node's release cannot fetch"))
        } else {
            return None;
        };
        let nothing = |revoked, wait| LeaderReply::Assigned {
            assignments: Vec::new(),
            revoked,
            wait: Some(wait),
            retry_ms: 0,
            agents: None,
        };
        match self.context.services.membership.of_record(from, |record| record.revision) {
            Some(revision) if revision >= needed => None,
            // Its record is on its way.
            None => Some(nothing(Vec::new(), WaitReason::LeaderStarting)),
            // What it runs is of a former job.
            Some(_) if !running.is_empty() => {
                Some(nothing(running.iter().map(|lease| lease.held.episode).collect(), WaitReason::Newer))
            }
            // Its release shows the text of a refusal, but not that of a new reason to wait.
            Some(_) => Some(LeaderReply::Refused(format!("{}: job {} {feature}: update it", self.model, spec.name))),
        }
    }

    fn cannot_read(&self, why: &TaskReadError) -> LeaderReply {
        tracing::warn!(model = %self.model, %why, "a task cannot be read");
        LeaderReply::Refused(format!("{}: its leader cannot read a task: {why}", self.model))
    }

    fn sources(&self) -> Vec<NodeId> {
        self.context.services.models.sources_of(&self.model)
    }
}
