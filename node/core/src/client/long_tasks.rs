//! Lines of tasks that are too long for an assignment, fetched from the leader in parts.

use super::pending::Pending;
use super::{AwaitedPeer, Client};
use starling_protocol::assignment::{Assignment, Purpose};
use starling_protocol::wire::{Ask, JobAsk, LeaderReply};
use starling_protocol::{EpisodeId, JobId, TaskRef};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Shortest and longest part that is asked for. A call has 5 s, in which 1 Mbit/s carries ten of the shortest.
const PART_LEN_BYTES: (u32, u32) = (64 << 10, 2 << 20);
/// After a part that came within this time, the next one is twice as long.
const QUICK: Duration = Duration::from_millis(750);
/// Pause after a part that did not come.
const RETRY: Duration = Duration::from_millis(300);
/// Time without any part after which the episode is given up: enough for an election, and for the next leader to load
/// the job and take the lease over.
const STALLED: Duration = Duration::from_secs(60);

/// The long line that was fetched last: the episodes of a group mostly begin together. Its lock lets one fetch run at a
/// time.
#[derive(Default)]
pub(super) struct LastLine(tokio::sync::Mutex<Option<(LineKey, String)>>);

/// A job's task, and whether it is one that trains.
type LineKey = (JobId, TaskRef, bool);

impl std::fmt::Debug for LastLine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LastLine")
    }
}

/// A task's line did not come.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LongTaskError {
    #[error("the lease ended before the task's line had come")]
    LeaseLost,
    #[error("the leader sent nothing of the task's line for {STALLED:?}: {0}")]
    Stalled(String),
    #[error("the task's line from the leader is not UTF-8")]
    NotUtf8,
}

impl Client {
    /// The line of a leased episode whose assignment [has a long task](Assignment::has_long_task). Cancel-safe.
    ///
    /// # Errors
    /// [`LongTaskError`]; the caller gives the episode back.
    pub async fn long_task(&self, episode: EpisodeId) -> Result<String, LongTaskError> {
        let mut last = self.0.last_line.0.lock().await;
        let a = self.lease(episode).ok_or(LongTaskError::LeaseLost)?.assignment;
        let key = (a.job, a.task.clone(), a.purpose == Purpose::Train);
        let line = match last.take().filter(|(of, _)| *of == key) {
            Some((_, line)) => line,
            None => self.fetch_line(&a).await?,
        };
        Ok(last.insert((key, line)).1.clone())
    }

    async fn fetch_line(&self, a: &Assignment) -> Result<String, LongTaskError> {
        let what = format!("{}: its leader is sending a task of {} bytes", a.model, a.task_len_bytes);
        let _asking = Pending::new(&self.0, AwaitedPeer::Leader, what);
        let (mut line, mut len_bytes, mut came) = (Vec::new(), PART_LEN_BYTES.0, Instant::now());
        while let Some(offset) = u32::try_from(line.len()).ok().filter(|offset| *offset < a.task_len_bytes) {
            let (ask, asked) = (Ask::Job(JobAsk::TaskLine { episode: a.episode, offset, len_bytes }), Instant::now());
            let why = match self.0.core.ask_leader(&a.model, ask).await {
                Ok(LeaderReply::TaskLine(part)) if !part.is_empty() => {
                    line.extend_from_slice(&part);
                    came = Instant::now();
                    if asked.elapsed() < QUICK {
                        len_bytes = (len_bytes * 2).min(PART_LEN_BYTES.1);
                    }
                    continue;
                }
                Ok(_) => super::other_question(&a.model),
                Err(why) => why.to_string(),
            };
            if self.lease(a.episode).is_none() {
                return Err(LongTaskError::LeaseLost);
            }
            if came.elapsed() >= STALLED {
                return Err(LongTaskError::Stalled(why));
            }
            len_bytes = PART_LEN_BYTES.0;
            sleep(RETRY).await;
        }
        String::from_utf8(line).map_err(|_utf8| LongTaskError::NotUtf8)
    }
}
