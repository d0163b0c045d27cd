//! A judge that is a program: for the agent runner each question is an episode, whose reward is the score. So a judge
//! is written, limited, restarted and killed as an agent in worker mode (`docs/training/agents.md`).

use super::{Address, TIME_LIMIT};
use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde_json::json;
use starling_agents::{
    AbortCause, ClaimOutcome, EndRefused, EpisodeHost, EpisodePurpose, EpisodeReport, EpisodeStart, Runner,
    RunnerConfig,
};
use starling_gateway::{Candidate, Gateway, Judge, JudgeError};
use starling_protocol::{EpisodeId, JobId};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;

/// How long a claim waits for a question. The runner pauses after an empty claim, so there should be few.
const CLAIM_WAIT: Duration = Duration::from_secs(60);
/// Name of the task set that the judge sees.
const SET: &str = "answers";

/// The host of the judge's runner.
#[derive(Debug)]
pub struct ProgramJudge {
    at: Address,
    open: Mutex<Pending>,
    arrived: Notify,
}

#[derive(Debug, Default)]
struct Pending {
    waiting: VecDeque<EpisodeStart>,
    asked: BTreeMap<EpisodeId, oneshot::Sender<Result<f64, String>>>,
}

impl ProgramJudge {
    /// Runs the program until `shutdown`.
    ///
    /// # Errors
    /// When it cannot be run.
    pub fn start(config: &RunnerConfig, at: &Address, shutdown: &CancellationToken) -> anyhow::Result<Arc<Self>> {
        let runner = Runner::new(config.clone())?;
        let judge = Arc::new(Self { at: at.clone(), open: Mutex::default(), arrived: Notify::new() });
        let (host, ending, shutdown) = (judge.clone(), judge.clone(), shutdown.clone());
        tokio::spawn(async move {
            let stop = async move {
                shutdown.cancelled().await;
                // Wakes a waiting claim, so that the runner can end.
                ending.arrived.notify_one();
            };
            if let Err(error) = runner.run(host, stop).await {
                tracing::error!(%error, "a judge does not run");
            }
        });
        Ok(judge)
    }

    /// The score of `task`, which is the program's input.
    ///
    /// # Errors
    /// The program's failure, in words.
    pub async fn ask(&self, job: Option<JobId>, id: &str, model: &str, task: &impl Serialize) -> Result<f64, String> {
        let (tell, reported) = oneshot::channel();
        let episode = EpisodeId(rand::random());
        let start = EpisodeStart {
            episode,
            job,
            task_line: serde_json::to_string(task).map_err(|e| e.to_string())?,
            has_long_task: false,
            base_url: self.at.base_url.clone(),
            api_key: self.at.api_key.clone(),
            model: model.to_owned(),
            seed: 0,
            environment_seed: 0,
            set: SET.into(),
            task_id: id.to_owned(),
            purpose: EpisodePurpose::Eval,
            lease_ttl: TIME_LIMIT,
            program: None,
        };
        {
            let mut open = self.open();
            open.asked.insert(episode, tell);
            open.waiting.push_back(start);
        }
        self.arrived.notify_one();
        reported.await.unwrap_or_else(|_gone| Err("the node is ending".into()))
    }

    fn open(&self) -> MutexGuard<'_, Pending> {
        self.open.lock()
    }

    fn take(&self, want: usize) -> Vec<EpisodeStart> {
        let mut open = self.open();
        let Pending { waiting, asked } = &mut *open;
        // A caller that hung up needs no score.
        waiting.retain(|start| asked.get(&start.episode).is_some_and(|caller| !caller.is_closed()));
        asked.retain(|_, caller| !caller.is_closed());
        let n = want.min(waiting.len());
        waiting.drain(..n).collect()
    }

    fn tell(&self, episode: EpisodeId, score: Result<f64, String>) {
        if let Some(caller) = self.open().asked.remove(&episode) {
            // The caller may have hung up.
            let _ = caller.send(score);
        }
    }
}

#[async_trait]
impl Judge for ProgramJudge {
    async fn score(&self, _: &Gateway, answer: &Candidate<'_>) -> Result<f64, JudgeError> {
        let task = json!({ "id": answer.task, "request": answer.request, "answer": answer.text });
        let model = answer.request["model"].as_str().unwrap_or_default();
        self.ask(None, answer.task, model, &task).await.map_err(JudgeError::Failed)
    }
}

#[async_trait]
impl EpisodeHost for ProgramJudge {
    async fn claim(&self, want: usize, _: &[EpisodeId]) -> ClaimOutcome {
        let mut episodes = self.take(want);
        if want > 0 && episodes.is_empty() {
            // The runner renews leases in another task, so this one may wait.
            let _ = tokio::time::timeout(CLAIM_WAIT, self.arrived.notified()).await;
            episodes = self.take(want);
        }
        let wait = (episodes.len() < want).then(|| "there is no completion to score".to_owned());
        ClaimOutcome { episodes, revoked: Vec::new(), wait, renewed: true }
    }

    async fn end(&self, episode: EpisodeId, report: EpisodeReport) -> Result<(), EndRefused> {
        self.tell(episode, Ok(f64::from(report.outcome.reward.value())));
        Ok(())
    }

    async fn abort(&self, episode: EpisodeId, cause: AbortCause) {
        self.tell(episode, Err(cause.to_string()));
    }
}
