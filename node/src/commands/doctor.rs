//! `starling doctor`.

use anyhow::{Context, anyhow, bail};
use clap::{Arg, Args};
use serde::Serialize;
use starling_api::client::AdminClient;
use starling_api::data_dir::{DataDir, Running};
use starling_api::routes;
use starling_api::terminal::Terminal;
use starling_api::types::doctor::{Diagnosis, Finding, Note, Outcome, Report};
use starling_api::types::status::Status;
use starling_api::units::harmless;
use starling_api::{BadInput, print};
use starling_bootstrap::ticket::Ticket;
use starling_daemon::config::args::RunArgs;
use starling_daemon::guest::preview::TicketPreview;
use starling_doctor::job::JobTrainer;
use starling_doctor::target::Target;
use starling_doctor::trial::Task;
use starling_doctor::{bundle, guest, job, scaling};
use starling_external::Gpu;
use starling_job::job_file::ReadJob;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use sysinfo::{Pid, ProcessesToUpdate, System};
use tokio::net::TcpStream;
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use tracing::subscriber::NoSubscriber;

/// Exit code if nothing could be checked.
const COULD_NOT_CHECK: u8 = 2;
/// Limit for the answer of a running node, which limits each of its checks.
const ANSWER_LIMIT: Duration = Duration::from_secs(4);
/// Limit for reading a job's tasks.
const JOB_LIMIT: Duration = Duration::from_millis(1500);
/// Limit for what a node that has just answered knows at once.
const MESH_LIMIT: Duration = Duration::from_millis(500);
const CONNECT_LIMIT: Duration = Duration::from_millis(500);
/// Time within which a starting node says where it is.
const STARTS_WITHIN: Duration = Duration::from_millis(1500);
/// Options of `starling node run` that its help shows. It takes all of them.
const SHOWN: [&str; 17] = [
    "job",
    "engine",
    "engine_python",
    "gpus",
    "train_gpus",
    "verbose",
    "report",
    "ticket",
    "role",
    "listen",
    "external",
    "agent",
    "agent_mode",
    "model",
    "device",
    "threads",
    "http",
];

/// `doctor`.
#[derive(Debug, Args)]
#[command(mut_args(shown))]
pub struct DoctorArgs {
    /// A job file to check as well.
    pub job: Option<PathBuf>,
    /// Also print the checks that passed.
    #[arg(long, short)]
    pub verbose: bool,
    /// Write an archive for a bug report. It contains no keys, addresses, names, or text from tasks and agents.
    #[arg(long, value_name = "FILE.zip")]
    pub report: Option<PathBuf>,
    /// Before joining, test this ticket or ticket file, and show its models, their downloads and whether they fit.
    #[arg(long, value_name = "TICKET")]
    pub ticket: Option<String>,
    /// How the node is to be started: any option of `starling node run`. A running node has its own.
    #[command(flatten)]
    pub run: Box<RunArgs>,
}

fn shown(arg: Arg) -> Arg {
    let is_shown = SHOWN.contains(&arg.get_id().as_str());
    arg.hide(!is_shown)
}

/// All that was found, as JSON.
#[derive(Serialize)]
struct Facts<'a> {
    verdict: String,
    findings: &'a [Finding],
    not_measured: &'a [Note],
    fine: &'a [Note],
    advice: &'a [Note],
    /// What is in the archive of `--report`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    archive: Vec<String>,
    /// What joining with `--ticket` will do.
    #[serde(skip_serializing_if = "Option::is_none")]
    ticket: Option<&'a TicketPreview>,
}

/// `doctor`: exit code 0 without a fault, 1 with some, 2 if it could not check.
///
/// # Errors
/// [`BadInput`] for its own options, or when standard output fails.
pub async fn doctor(data: &DataDir, args: &DoctorArgs, json: bool) -> anyhow::Result<ExitCode> {
    if let Some(gpus) = scaling::described_gpus(&args.run) {
        return plans(data, args, &gpus, json).await;
    }
    if let Some(file) = &args.report {
        bundle::check_name(file).map_err(BadInput::wrap)?;
    }
    let ticket = args.ticket.as_deref().map(Ticket::of).transpose().map_err(BadInput::wrap)?;
    let asked = Examination {
        data: data.clone(),
        run: (*args.run).clone(),
        ticket: ticket.map(Arc::new),
        job: args.job.clone(),
        report: args.report.clone(),
    };
    let Findings { report, archive, preview, .. } = match apart(asked).await {
        Ok(found) => found,
        Err(e) => {
            eprintln!("starling: could not check: {}", harmless(&format!("{e:#}")));
            return Ok(ExitCode::from(COULD_NOT_CHECK));
        }
    };
    let Report { findings, not_measured, fine, advice } = &report;
    let facts = Facts {
        verdict: report.verdict(),
        findings,
        not_measured,
        fine,
        advice,
        archive: archive.clone(),
        ticket: preview.as_ref(),
    };
    print(json, &facts, || {
        let mut lines: Vec<String> = Vec::new();
        if let Some(file) = args.report.as_ref().filter(|_| !archive.is_empty()) {
            lines.push(format!("{} has, without keys, addresses and names:", file.display()));
            lines.extend(archive.iter().map(|line| format!("  {line}")));
        }
        if let Some(preview) = &preview {
            lines.push("If you join with this ticket:".into());
            lines.extend(preview.lines().iter().map(|line| format!("  {line}")));
        }
        lines.push(report.text(args.verbose, Terminal::of_stdout()));
        lines.join("\n")
    })?;
    Ok(if findings.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// For GPUs that are only described nothing of this machine is checked. The exit code is 1 if a model cannot be trained.
async fn plans(data: &DataDir, args: &DoctorArgs, gpus: &[Gpu], json: bool) -> anyhow::Result<ExitCode> {
    let job = match &args.job {
        Some(file) => {
            Some(JobTrainer::from(&job::read(file).await.map_err(|why| BadInput::wrap(anyhow!(why)))?.submission))
        }
        None => None,
    };
    let planned = tokio::task::block_in_place(|| scaling::plans((*args.run).clone(), data.path(), gpus, job.as_ref()));
    let models = planned.map_err(BadInput::wrap)?;
    print(json, &serde_json::json!({ "models": models }), || {
        let each: String = models.iter().map(|model| model.to_string() + "\n").collect();
        each + "These are estimates, for idle GPUs and enough main memory."
    })?;
    Ok(if models.iter().all(scaling::ModelPlans::trains) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

struct Examination {
    data: DataDir,
    run: RunArgs,
    ticket: Option<Arc<Ticket>>,
    job: Option<PathBuf>,
    report: Option<PathBuf>,
}

/// Examines in a runtime of its own. Its threads log nothing, as parts of a node start and end there whose logs would
/// read like faults, and nobody waits at the end for a file system that does not answer.
async fn apart(asked: Examination) -> anyhow::Result<Findings> {
    let work = move || {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let silence = || std::mem::forget(tracing::subscriber::set_default(NoSubscriber::new()));
        let runtime = builder.enable_all().on_thread_start(silence).build()?;
        let _quiet = tracing::subscriber::set_default(NoSubscriber::new());
        let found = runtime.block_on(Box::pin(asked.examine()));
        runtime.shutdown_background();
        found
    };
    let (tell, reported) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().name("doctor".into()).spawn(move || drop(tell.send(work())))?;
    reported.await.context("the checks ended without a result")?
}

/// What a node or a machine has told.
#[derive(Default)]
struct Findings {
    report: Report,
    /// What the mesh has for jobs; `None` where no node runs.
    offered: Option<job::Offered>,
    /// The node's status, for a bug report.
    status: Option<Status>,
    /// Names that the user gave to models.
    models: Vec<String>,
    /// What is in the archive of `--report`.
    archive: Vec<String>,
    preview: Option<TicketPreview>,
}

impl Examination {
    async fn examine(self) -> anyhow::Result<Findings> {
        let read = async {
            match &self.job {
                Some(file) => Some(timeout(JOB_LIMIT, job::read(file)).await),
                None => None,
            }
        };
        let (running, job) = tokio::join!(running(&self.data), read);
        let (running, task) = (running?, first_task(&job));
        let mut found = match &running {
            Some(running) => self.of_node(running, task).await?,
            None => self.of_machine(task, trainer(&job)).await?,
        };
        let outcomes = job.map(|read| match read {
            Ok(read) => job::judge(&read.map(|job| job.submission), found.offered.as_ref()),
            Err(_late) => vec![Outcome::NotMeasured(format!("its tasks were not read within {JOB_LIMIT:?}"))],
        });
        found.report.add("job file", outcomes.unwrap_or_default());
        let running = running.map(|running| bundle::Running { pid: running.pid, status: found.status.take() });
        found.archive = match &self.report {
            Some(file) => bundle::write(file, &found.report, running.as_ref(), found.models.clone()).await?,
            None => Vec::new(),
        };
        Ok(found)
    }

    /// What the machine and the folder tell before a start.
    async fn of_machine(&self, task: Option<Task>, job: Option<Arc<JobTrainer>>) -> anyhow::Result<Findings> {
        let (target, refused) = self.before_start().await?;
        let target = Target { ticket: self.ticket.clone(), task, job, ..target };
        let (mut report, mut preview) =
            tokio::join!(starling_doctor::check(&target), Box::pin(guest::preview(&target)));
        if let Some(preview) = &mut preview {
            tokio::task::block_in_place(|| guest::check_fit(&target, preview));
        }
        report.add("options", refused.into_iter().map(Outcome::Fault).collect());
        let models = target.settings.bring.iter().map(|(name, _)| name.to_string()).collect();
        Ok(Findings { report, models, preview, ..Findings::default() })
    }

    /// What a running node finds. An agent that is given may be its next one, and is tried here.
    async fn of_node(&self, running: &Running, task: Option<Task>) -> anyhow::Result<Findings> {
        let trial = async {
            if self.run.agents.agent.is_none() {
                return anyhow::Ok(Vec::new());
            }
            let (target, refused) = self.before_start().await?;
            let tried = starling_doctor::agent::look(&Target { task, ..target }).await;
            Ok(refused.into_iter().map(Outcome::Fault).chain(tried).collect())
        };
        let client = AdminClient::of(&self.data)?;
        let (answer, tried) = tokio::join!(timeout(ANSWER_LIMIT, client.fetch(routes::DOCTOR)), trial);
        let Ok(examined) = answer else { return Err(self.silent(running).await) };
        let examined = examined?;
        let offered = match self.job.is_some() {
            true => Some(offered(&client, &examined).await?),
            false => None,
        };
        let status = match self.report.is_some() {
            true => timeout(MESH_LIMIT, client.fetch(routes::STATUS)).await.ok().and_then(Result::ok),
            false => None,
        };
        let mut report = examined.report;
        report.add("given agent", tried?);
        Ok(Findings { report, offered, status, ..Findings::default() })
    }

    async fn before_start(&self) -> anyhow::Result<(Target, Vec<Finding>)> {
        let (data, run) = (self.data.clone(), self.run.clone());
        tokio::task::spawn_blocking(move || Target::before_start(data, run)).await?
    }

    /// The error for a node that does not answer. Its log may tell why, so a report is written all the same.
    async fn silent(&self, running: &Running) -> anyhow::Error {
        let why = anyhow!("the node at {} does not respond within {ANSWER_LIMIT:?}", running.http);
        let Some(file) = &self.report else { return why };
        let known = bundle::Running { pid: running.pid, status: None };
        match bundle::write(file, &Report::default(), Some(&known), Vec::new()).await {
            Ok(_) => why.context(format!("{} contains the findings that need no running node", file.display())),
            Err(e) => e,
        }
    }
}

/// A task of the job, for an agent that is to be tried.
fn first_task(job: &Option<Result<Result<ReadJob, String>, Elapsed>>) -> Option<Task> {
    let Some(Ok(Ok(job))) = job else { return None };
    Some(Task { set: job.task_sets.first()?.name.clone(), line: job.first_task.clone()? })
}

/// What the job trains, for the memory plan.
fn trainer(job: &Option<Result<Result<ReadJob, String>, Elapsed>>) -> Option<Arc<JobTrainer>> {
    let Some(Ok(Ok(job))) = job else { return None };
    Some(Arc::new(JobTrainer::from(&job.submission)))
}

/// What the mesh has for jobs.
async fn offered(client: &AdminClient, examined: &Diagnosis) -> anyhow::Result<job::Offered> {
    let asked = async { tokio::try_join!(client.fetch(routes::NODES), client.fetch(routes::MODELS)) };
    let (nodes, models) =
        timeout(MESH_LIMIT, asked).await.context("the node does not report the state of the mesh")??;
    Ok(job::Offered::new(&nodes, &models, examined))
}

/// The node that runs on the folder. A killed one leaves its entry there.
async fn running(data: &DataDir) -> anyhow::Result<Option<Running>> {
    let message = if data.store().join("LOCK").exists() && data.running().is_err() {
        let waits = data.clone();
        match timeout(STARTS_WITHIN, tokio::task::spawn_blocking(move || waits.running_soon())).await {
            Ok(message) => message?.ok(),
            Err(_elapsed) => bail!("the node on {} is starting: ask again once it runs", data.path().display()),
        }
    } else {
        data.running().ok()
    };
    match message {
        Some(running) if is_there(&running).await => Ok(Some(running)),
        _ => Ok(None),
    }
}

/// Whether the process is there and listens. One that listens and does not answer is a case for a closer look.
async fn is_there(running: &Running) -> bool {
    let (pid, mut system) = (Pid::from_u32(running.pid), System::new());
    system.refresh_processes(ProcessesToUpdate::Some(&[pid]), true);
    let connecting = TcpStream::connect(running.http.trim_start_matches("http://"));
    let refused = |outcome: &std::io::Result<_>| matches!(outcome, Err(e) if e.kind() == ErrorKind::ConnectionRefused);
    system.process(pid).is_some() && !timeout(CONNECT_LIMIT, connecting).await.is_ok_and(|outcome| refused(&outcome))
}

#[cfg(test)]
mod tests {
    use crate::cli::{Cli, Command};
    use clap::{CommandFactory, Parser};

    #[test]
    fn it_takes_every_option_of_a_start_and_shows_a_few() {
        let line = ["starling", "doctor", "job.toml", "-v", "--http", "127.0.0.1:1", "--heartbeat", "1s"];
        let Command::Doctor(args) = Cli::try_parse_from(line).unwrap().command else { unreachable!("it was typed") };
        assert_eq!(
            (args.run.http.http.as_str(), args.run.heartbeat.as_str(), args.verbose),
            ("127.0.0.1:1", "1s", true)
        );
        let mut cli = Cli::command();
        let help = cli.find_subcommand_mut("doctor").unwrap().render_long_help().to_string();
        assert!(help.contains("--threads") && help.contains("--report") && !help.contains("--heartbeat"), "{help}");
    }
}
