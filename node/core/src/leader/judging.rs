//! Questions to the job's judges, about several groups at a time, while other groups are collected and trained.

use super::tasks::span_of;
use super::{BEAT, Leader};
use crate::task::Task;
use async_trait::async_trait;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use starling_protocol::job::JobSpec;
use starling_protocol::judge::Scores;
use starling_protocol::ledger::{JudgedPlace, Ledger, Unjudged};
use starling_protocol::words::{Quotes, count};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Groups that judges see at a time. Each may be many questions.
const AT_ONCE_MAX: usize = 8;
/// A group that a judge failed to score this often is dropped: another try would end the same.
const FAILURES_MAX: u32 = 3;

/// Asks a job's judges. The node implements it, as it knows programs, services and how models are called.
#[async_trait]
pub trait Judges: Send + Sync + 'static {
    /// The scores that each judge of `job` gives to each rollout, in the order of the rollouts and of the judges;
    /// finite numbers. `task` is the line of their task.
    ///
    /// # Errors
    /// [`JudgeFailure`], which names the judge.
    async fn scores(&self, job: &JobSpec, task: &str, unjudged: &Unjudged) -> Result<Vec<Scores>, JudgeFailure>;
}

/// Judges gave no scores.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JudgeFailure {
    /// A judge cannot be asked now; the leader waits for it.
    #[error("{0}")]
    NotNow(String),
    /// A judge was asked and gave no score.
    #[error("{0}")]
    Failed(String),
}

type Heard = (Unjudged, u32, Result<Vec<Scores>, JudgeFailure>);

/// Questions to judges that are under way in one run of a job.
#[derive(Default)]
pub(super) struct PendingScores {
    asked: FuturesUnordered<Task<Heard>>,
    /// Number of questions in `asked`.
    open: usize,
    /// The failure of the last question, if it failed.
    trouble: Option<String>,
    /// Whether the last question found a judge that the job has to wait for.
    awaits_judge: bool,
}

impl PendingScores {
    /// Asks about waiting groups, as far as there is room.
    pub(super) fn ask_next(&mut self, leader: &Leader, job: &Arc<JobSpec>) {
        leader.awaits_judge.store(self.awaits_judge, Ordering::Relaxed);
        while self.open < AT_ONCE_MAX
            && let Some(unjudged) = leader.with_ledger(Ledger::take_unjudged).flatten()
        {
            self.ask(leader, job, unjudged, 0, Duration::ZERO);
        }
    }

    fn ask(&mut self, leader: &Leader, job: &Arc<JobSpec>, unjudged: Unjudged, failures: u32, pause: Duration) {
        let (judges, job) = (leader.context.judges.clone(), job.clone());
        let (reader, models) = (leader.tasks.clone(), leader.context.services.models.clone());
        let span = leader.with_ledger(|ledger| span_of(ledger, unjudged.task)).flatten();
        let asked = async move {
            tokio::time::sleep(pause).await;
            let scores = async {
                let judges = judges.get().ok_or_else(|| JudgeFailure::NotNow("this node asks no judges".into()))?;
                let span = span.ok_or_else(|| JudgeFailure::Failed("the job has no such task".into()))?;
                let task = reader.line(&span, || models.sources_of(&job.model)).await;
                judges.scores(&job, &task.map_err(|why| JudgeFailure::NotNow(why.to_string()))?, &unjudged).await
            };
            let message = scores.await;
            (unjudged, failures, message)
        };
        self.asked.push(Task::spawn(asked));
        self.open += 1;
    }

    /// The next answer; waits for ever while nothing is asked.
    pub(super) async fn heard(&mut self) -> Heard {
        match self.asked.next().await {
            Some(heard) => heard,
            None => std::future::pending().await,
        }
    }

    pub(super) fn on_heard(&mut self, leader: &Leader, job: &Arc<JobSpec>, (unjudged, failures, message): Heard) {
        self.open -= 1;
        self.awaits_judge = matches!(message, Err(JudgeFailure::NotNow(_)));
        let failures = match message {
            Ok(scores) => {
                self.trouble = None;
                leader.with_ledger(|l| l.handle_judged(&unjudged, Some(scores)));
                return;
            }
            Err(JudgeFailure::NotNow(why)) => {
                self.trouble = Some(why);
                failures
            }
            Err(JudgeFailure::Failed(why)) => {
                if failures + 1 >= FAILURES_MAX {
                    let what = match unjudged.place {
                        JudgedPlace::Group(_) => "a group",
                        JudgedPlace::Evaluation(..) => "an episode of the evaluation",
                    };
                    tracing::warn!(model = %leader.model, %why, "{what} is dropped without scores");
                    leader.with_ledger(|l| l.handle_judged(&unjudged, None));
                    self.trouble = Some(why);
                    return;
                }
                self.trouble = Some(why);
                failures + 1
            }
        };
        self.ask(leader, job, unjudged, failures, BEAT);
    }

    /// The judges that the leader waits for, in words; empty without any.
    pub(super) fn waits(&self, quotes: Quotes) -> String {
        match (self.open, &self.trouble) {
            (0, None) => String::new(),
            (0, Some(why)) => format!("; the last group was dropped{}", quotes.after_colon(why)),
            (n, None) => format!("; judges score {}", count(n, "group")),
            (n, Some(why)) => format!("; judges score {}{}", count(n, "group"), quotes.after_colon(why)),
        }
    }
}
