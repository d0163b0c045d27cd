//! One episode of an agent with a model that this program plays: through the same runner and gateway as in a mesh.

use async_trait::async_trait;
use serde_json::Value;
use starling_agents::{
    AbortCause, ClaimOutcome, EndRefused, EpisodeHost, EpisodeReport, EpisodeStart, ModelApi, Runner, RunnerConfig,
};
use starling_bootstrap::Identity;
use starling_daemon::http::settings::HttpSettings;
use starling_daemon::http::{guard, serve};
use starling_gateway::null::{NullBackend, byte_format};
use starling_gateway::text::byte_model;
use starling_gateway::{Backend, ClaimRequest, Gateway, GatewayConfig};
use starling_protocol::{EpisodeId, ModelName, TaskRef};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

/// The task of a trial.
#[derive(Clone, Debug)]
pub struct Task {
    /// Its set, by which some agents tell what to do.
    pub set: String,
    /// A JSON object.
    pub line: String,
}

impl Default for Task {
    /// As in `tasks/sums`, whose ids tell some agents what to do, with one more field that many sets have.
    fn default() -> Self {
        let line = r#"{"id":"sums-train-000001","question":"What is 12 - 32?","prompt":"What is 12 - 32?","expression":"12 - 32","answer":"-20"}"#;
        Self { set: "sums".into(), line: line.into() }
    }
}

/// What the model says to everything.
const ANSWER: &[u8] = b"-20";
/// Tokens are bytes, and coding agents begin with long instructions.
const CONTEXT_LEN: u32 = 1 << 20;
/// How long a program has to end that is told to.
const GRACE: Duration = Duration::from_millis(100);

/// How the episode went.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Ended {
    Reward,
    /// The runner's words, with the program's own.
    Failed(String),
    /// It still ran at the end of its time.
    Late,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Trial {
    pub(super) ended: Ended,
    pub(super) took: Duration,
    /// Time until the first call of the model; `None` if there was none.
    pub(super) called: Option<Duration>,
}

/// Runs `task` for at most `limit`.
///
/// # Errors
/// In words, when the trial itself fails.
pub(super) async fn run(mut config: RunnerConfig, task: Task, limit: Duration) -> Result<Trial, String> {
    let model = ModelName::new(starling_api::EMBEDDED_MODEL).map_err(|e| e.to_string())?;
    let format = Arc::new(byte_format(CONTEXT_LEN).map_err(|e| e.to_string())?);
    let (begun, called) = (Instant::now(), Arc::new(OnceLock::new()));
    let answer: Vec<u32> = ANSWER.iter().map(|byte| u32::from(*byte)).chain([byte_model::END]).collect();
    let first = called.clone();
    let backend = NullBackend::new(Arc::new(Identity::generate()), model, format, Vec::new()).answering(move |_| {
        first.get_or_init(|| begun.elapsed());
        answer.clone()
    });
    let backend = Arc::new(backend);
    let listener = TcpListener::bind("127.0.0.1:0").await.map_err(|e| e.to_string())?;
    let address = listener.local_addr().map_err(|e| e.to_string())?;
    let gateway = Gateway::new(
        backend.clone(),
        GatewayConfig { base_url: format!("http://{address}/v1"), ..GatewayConfig::default() },
    );
    let shutdown = CancellationToken::new();
    let _ends = shutdown.clone().drop_guard();
    tokio::spawn(serve(listener, None, guard(gateway.router(), &HttpSettings::open(address)), shutdown));

    (config.slots, config.adaptive, config.kill_grace) = (1, false, GRACE);
    if let Some(sandbox) = &mut config.sandbox {
        sandbox.model = Some(ModelApi { named: address, answers: address });
    }
    let (tell, mut reported) = watch::channel(None);
    let host = Arc::new(Host { gateway, backend, task, is_given: AtomicBool::new(false), tell });
    let runner = Runner::new(config).map_err(|e| e.to_string())?;
    let mut ended = None;
    let over = async {
        let heard = timeout(limit, reported.wait_for(Option::is_some)).await;
        ended = heard.ok().and_then(Result::ok).and_then(|ended| ended.clone());
    };
    runner.run(host, over).await.map_err(|e| e.to_string())?;
    let took = begun.elapsed();
    Ok(Trial { ended: ended.unwrap_or(Ended::Late), took, called: called.get().copied() })
}

/// Gives out one episode.
struct Host {
    gateway: Gateway,
    backend: Arc<NullBackend>,
    task: Task,
    is_given: AtomicBool,
    tell: watch::Sender<Option<Ended>>,
}

impl Host {
    async fn begin(&self) -> Result<EpisodeStart, String> {
        let mut assignment = self.backend.claim(ClaimRequest::default()).await.map_err(|e| e.to_string())?;
        assignment.task_line.clone_from(&self.task.line);
        let fields: Value = serde_json::from_str(&self.task.line).unwrap_or_default();
        let id = fields["id"].as_str().unwrap_or("doctor").to_owned();
        assignment.task = TaskRef { set: self.task.set.clone(), index: 0, id };
        let begun = self.gateway.begin_with(assignment, "doctor").await.map_err(|e| e.to_string())?;
        Ok(EpisodeStart::from_assignment(&begun.assignment, begun.base_url, begun.key.0))
    }

    fn note(&self, ended: Ended) {
        // The end of the trial aborts an episode that is over for it.
        self.tell.send_if_modified(|known| known.is_none() && known.replace(ended).is_none());
    }
}

#[async_trait]
impl EpisodeHost for Host {
    async fn claim(&self, want: usize, _: &[EpisodeId]) -> ClaimOutcome {
        let mut outcome = ClaimOutcome { renewed: true, ..ClaimOutcome::default() };
        if want > 0 && !self.is_given.swap(true, Ordering::Relaxed) {
            match self.begin().await {
                Ok(start) => outcome.episodes.push(start),
                Err(why) => self.note(Ended::Failed(why)),
            }
        }
        outcome
    }

    async fn end(&self, episode: EpisodeId, report: EpisodeReport) -> Result<(), EndRefused> {
        match self.gateway.end(episode, report.outcome, report.metrics).await {
            Ok(_) => {
                self.note(Ended::Reward);
                Ok(())
            }
            Err(e) => Err(EndRefused::Never(e.to_string())),
        }
    }

    async fn abort(&self, _: EpisodeId, cause: AbortCause) {
        if !matches!(cause, AbortCause::Shutdown) {
            self.note(Ended::Failed(cause.to_string()));
        }
    }
}
