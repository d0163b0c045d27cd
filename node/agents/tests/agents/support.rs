//! A host that records every call, programs in temporary folders, and waits with deadlines.

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use starling_agents::{
    AbortCause, AgentMode, ClaimOutcome, EndRefused, EpisodeHost, EpisodePurpose, EpisodeReport, EpisodeStart, Runner,
    RunnerConfig, RunnerStats,
};
use starling_protocol::EpisodeId;
use starling_protocol::reward::Reward;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// Long enough for a machine that compiles at the same time.
const DEADLINE: Duration = Duration::from_secs(60);

/// The key of every episode here.
pub(crate) const KEY: &str = "sk-secret-0123456789";

#[derive(Debug, Default)]
pub(crate) struct Books {
    pub(crate) queue: VecDeque<EpisodeStart>,
    pub(crate) open: BTreeSet<EpisodeId>,
    pub(crate) ended: BTreeMap<EpisodeId, (Reward, BTreeMap<String, f64>)>,
    pub(crate) aborted: BTreeMap<EpisodeId, String>,
    pub(crate) outputs: BTreeMap<EpisodeId, String>,
    pub(crate) to_revoke: Vec<EpisodeId>,
    /// While this is set, no end is answered.
    pub(crate) delays_ends: bool,
    /// Number of next ends that are refused.
    pub(crate) refuse_ends: u32,
    pub(crate) end_calls: u32,
    pub(crate) no_renewals: bool,
    pub(crate) awaiting_model: BTreeSet<EpisodeId>,
    /// The time limit that the job sets.
    pub(crate) time_limit: Option<Duration>,
    pub(crate) long_tasks: BTreeMap<EpisodeId, usize>,
    /// Time of each claim, the wanted number and the number of running episodes.
    pub(crate) claims: Vec<(Instant, usize, usize)>,
}

#[derive(Debug, Default)]
pub(crate) struct Host(Mutex<Books>);

impl Host {
    pub(crate) fn books(&self) -> MutexGuard<'_, Books> {
        self.0.lock()
    }

    /// Waits until `holds` is true of the recorded calls.
    pub(crate) async fn until(&self, what: &str, holds: impl Fn(&Books) -> bool) {
        wait_for(what, || holds(&self.books()), || format!("{:#?}", self.books())).await;
    }
}

/// Waits until `holds`, and panics with `shown` after the deadline.
pub(crate) async fn wait_for(what: &str, holds: impl Fn() -> bool, shown: impl Fn() -> String) {
    let started = Instant::now();
    while !holds() {
        assert!(started.elapsed() < DEADLINE, "{what}: not after {DEADLINE:?}; {}", shown());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[async_trait]
impl EpisodeHost for Host {
    async fn claim(&self, want: usize, running: &[EpisodeId]) -> ClaimOutcome {
        let mut books = self.books();
        books.claims.push((Instant::now(), want, running.len()));
        let n = want.min(books.queue.len());
        let episodes: Vec<_> = books.queue.drain(..n).collect();
        books.open.extend(episodes.iter().map(|e| e.episode));
        let to_revoke = std::mem::take(&mut books.to_revoke);
        let (revoked, later) = to_revoke.into_iter().partition(|e| running.contains(e));
        books.to_revoke = later;
        let wait = (n < want).then(|| "no more episodes in the queue".to_owned());
        ClaimOutcome { episodes, revoked, wait, renewed: !books.no_renewals }
    }

    fn awaits_model(&self, episode: EpisodeId) -> bool {
        self.books().awaiting_model.contains(&episode)
    }

    fn time_limit(&self, _: EpisodeId) -> Option<Duration> {
        self.books().time_limit
    }

    async fn long_task(&self, episode: EpisodeId) -> Result<String, String> {
        let len_bytes = self.books().long_tasks.get(&episode).copied().ok_or("the leader is gone")?;
        Ok(format!(r#"{{"id":"long","text":"{}"}}"#, "x".repeat(len_bytes)))
    }

    async fn end(&self, episode: EpisodeId, report: EpisodeReport) -> Result<(), EndRefused> {
        self.books().end_calls += 1;
        self.until("ends are answered", |books| !books.delays_ends).await;
        let mut books = self.books();
        if books.refuse_ends > 0 {
            books.refuse_ends -= 1;
            return Err(EndRefused::NotNow("no holder for the rollout".into()));
        }
        if report.outcome.reward == Reward::Turns(vec![]) {
            return Err(EndRefused::Never("one number for each turn".into()));
        }
        if report.outcome.reward.value() < 0.0 {
            return Err(EndRefused::Over("the lease was lost".into()));
        }
        assert!(books.open.remove(&episode), "{episode} is not open");
        books.outputs.insert(episode, report.output);
        books.ended.insert(episode, (report.outcome.reward, report.metrics));
        Ok(())
    }

    async fn abort(&self, episode: EpisodeId, cause: AbortCause) {
        let mut books = self.books();
        assert!(books.open.remove(&episode), "{episode} is not open");
        books.aborted.insert(episode, cause.to_string());
    }
}

/// An id that shows the episode's number in messages.
pub(crate) fn id(n: u8) -> EpisodeId {
    EpisodeId([n; 16])
}

pub(crate) fn episode(n: u8) -> EpisodeStart {
    EpisodeStart {
        episode: id(n),
        task_line: format!(r#"{{"id":"t-{n}","answer":"{n}"}}"#),
        has_long_task: false,
        job: None,
        base_url: "http://127.0.0.1:10086/v1".into(),
        api_key: KEY.into(),
        model: "tiny".into(),
        seed: 7,
        environment_seed: 0,
        set: "sums".into(),
        task_id: format!("t-{n}"),
        purpose: EpisodePurpose::Train,
        lease_ttl: Duration::from_secs(20),
        program: None,
    }
}

/// A running runner.
pub(crate) struct Run {
    pub(crate) host: Arc<Host>,
    runner: Runner,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
    dir: TempDir,
}

impl Run {
    /// Runs the shell script `body` for `episodes`; `$DIR` in it is a folder for its notes.
    pub(crate) fn start(
        mode: AgentMode,
        body: &str,
        episodes: impl IntoIterator<Item = EpisodeStart>,
        change: impl FnOnce(&mut RunnerConfig),
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = config(mode, body, dir.path(), change);
        let host = Arc::new(Host::default());
        host.books().queue.extend(episodes);
        let runner = Runner::new(config).unwrap();
        let (stop, stopped) = oneshot::channel();
        let (running, seam) = (runner.clone(), Arc::clone(&host));
        let task = tokio::spawn(async move {
            let stopped = async {
                let _dropped_is_stopped_too = stopped.await;
            };
            running.run(seam, stopped).await.unwrap();
        });
        Self { host, runner, stop, task, dir }
    }

    pub(crate) fn stats(&self) -> RunnerStats {
        self.runner.stats()
    }

    pub(crate) fn note_path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The program's note in `$DIR/name`.
    pub(crate) fn note(&self, name: &str) -> String {
        std::fs::read_to_string(self.note_path(name)).unwrap_or_default()
    }

    /// The process ids in `$DIR/name`, once there are `n` of them.
    pub(crate) async fn pids(&self, name: &str, n: usize) -> Vec<u32> {
        let pids = || self.note(name).lines().filter_map(|l| l.trim().parse().ok()).collect::<Vec<u32>>();
        wait_for("process ids", || pids().len() >= n, || format!("{name}: {:?}", self.note(name))).await;
        pids()
    }

    /// Stops the runner and checks that nothing is left: no process, no scratch folder, no unanswered episode.
    pub(crate) async fn stop(self) -> (RunnerStats, Arc<Host>) {
        let Self { host, runner, stop, task, dir } = self;
        // The runner may have ended by itself, in a panic that the next line shows.
        let _sent = stop.send(());
        tokio::time::timeout(DEADLINE, task).await.expect("the runner stops").unwrap();
        assert_eq!(host.books().open, BTreeSet::new(), "unanswered episodes");
        let left: Vec<_> = std::fs::read_dir(dir.path().join("scratch")).unwrap().collect();
        assert!(left.is_empty(), "scratch folders left: {left:?}");
        if let Ok(all) = std::fs::read_to_string(dir.path().join("pids")) {
            for pid in all.lines().filter_map(|l| l.trim().parse().ok()) {
                gone(pid).await;
            }
        }
        (runner.stats(), host)
    }
}

/// A configuration that runs the shell script `body` with notes in `dir`.
pub(crate) fn config(mode: AgentMode, body: &str, dir: &Path, change: impl FnOnce(&mut RunnerConfig)) -> RunnerConfig {
    let script = dir.join("agent.sh");
    std::fs::write(&script, body).unwrap();
    let scratch_dir = dir.join("scratch");
    std::fs::create_dir(&scratch_dir).unwrap();
    let mut config = RunnerConfig::new(vec!["/bin/sh".into(), script.display().to_string()], mode);
    config.env.insert("DIR".into(), dir.display().to_string());
    config.scratch_dir = scratch_dir;
    config.slots = 1;
    config.kill_grace = Duration::from_millis(200);
    change(&mut config);
    config
}

/// Waits until a process is gone; one that only waits to be reaped by init counts as gone.
pub(crate) async fn gone(pid: u32) {
    let state = || std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let is_gone = || state().is_empty() || state().contains(") Z ");
    wait_for("the process is gone", is_gone, || format!("{pid} is alive: {}", state())).await;
}
