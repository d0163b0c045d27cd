//! The tasks of the running job: their indexes for the ledger, and their lines for clients and judges.

use super::Leader;
use super::errors::TermError;
use crate::task_sets::{Span, TaskReadError};
use starling_protocol::assignment::Assignment;
use starling_protocol::job::JobSpec;
use starling_protocol::ledger::{Ledger, LoadedTasks, TaskPlace};
use starling_protocol::task::TaskLine;
use starling_protocol::wire::{JobAsk, LeaderReply};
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
        let is_group = matches!(ask, JobAsk::ClaimGroup(_));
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

    fn cannot_read(&self, why: &TaskReadError) -> LeaderReply {
        tracing::warn!(model = %self.model, %why, "a task cannot be read");
        LeaderReply::Refused(format!("{}: its leader cannot read a task: {why}", self.model))
    }

    fn sources(&self) -> Vec<NodeId> {
        self.context.services.models.sources_of(&self.model)
    }
}
