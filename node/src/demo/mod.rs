//! `starling demo`: five processes on loopback train the embedded model, lose their leader and heal.
//!
//! It drives the mesh as a person would, through the binary and its admin routes. The numbers of lost and
//! twice-consumed rollouts come from the nodes' stores after the nodes ended.

mod deadline;
mod report;
mod scale;
mod watch;

use crate::cli::DemoArgs;
use anyhow::Context;
use deadline::{Deadline, Pace};
use report::Summary;
use scale::Scale;
use starling_api::{print, replacing};
use starling_bench::local_mesh;
use starling_bench::local_mesh::{LocalMesh, NodeKind, Plan};
use starling_engine::DeviceChoice;
use starling_protocol::Timestamp;
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use watch::Watch;

/// A file that marks the folder of the demo's nodes, which the next demo empties.
const NODES_SIGN: &str = ".demo";
/// Optimizer steps when none are asked for.
const STEPS: u64 = 70;
/// The time within which a run on two idle cores should end.
const LIMIT: Duration = Duration::from_secs(290);
/// The killed leader comes back this many steps after the kill.
const RESTART_AFTER_STEPS: u64 = 4;

/// The job that the demo trains.
pub const JOB_TOML: &str = include_str!("../../../examples/demo.toml");

/// Runs the demo. The exit code is a failure when a promise was broken.
///
/// # Errors
/// When the mesh cannot be started or watched.
pub async fn demo(args: &DemoArgs, json: bool) -> anyhow::Result<ExitCode> {
    let started = Instant::now();
    if let Some(steps) = args.steps.filter(|steps| *steps < 2) {
        return Err(starling_api::BadInput::wrap(anyhow::anyhow!("--steps: expected at least 2, got {steps}")));
    }
    let mut arguments = Vec::new();
    if let Some(device) = &args.device {
        device.parse::<DeviceChoice>().context("--device").map_err(starling_api::BadInput::wrap)?;
        arguments.extend(["--device".to_owned(), device.clone()]);
    }
    check_place(&args.report)?;
    let say = |text: String| {
        if !json {
            let _ = print(false, &(), || format!("{:6.1} s  {text}", started.elapsed().as_secs_f64()));
        }
    };
    let mut demo = LocalMesh::new(&args.report, Plan { servers: 3, clients: 2, slots: 32, arguments })?;
    std::fs::write(demo.logs().join(NODES_SIGN), "")
        .with_context(|| format!("cannot write {}", args.report.display()))?;
    say("starting three servers and two clients".into());
    demo.start_all().await?;
    let mut submission = local_mesh::submission(JOB_TOML, args.steps.unwrap_or(STEPS), args.seed).await?;
    let record = demo.device().await?;
    let scale = Scale::of(&record, &submission.spec, args.steps);
    scale.apply(&mut submission.spec);
    if let Some(message) = scale.message() {
        say(format!("the servers compute on {}", starling_api::types::nodes::describe_device(&record)));
        say(message);
    }
    let steps = scale.steps;
    let mut deadline = Deadline::new(scale.limit);
    let submitted = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis());
    let job = demo.submit(&submission).await?;
    say(format!("job {} submitted: {steps} steps on {}", job.job, starling_api::EMBEDDED_MODEL));

    let mut watch = Watch::new(&job.model, steps, Timestamp(u64::try_from(submitted)?));
    let kill_at = steps / 2;
    let mut killed: Option<usize> = None;
    let mut restart_at = None;
    let outcome = loop {
        match deadline.check(started.elapsed(), watch.steps()) {
            Pace::Fine => {}
            Pace::JustOverdue => {
                say("this takes longer than usual; the demo continues as long as it makes steps".into())
            }
            Pace::Stalled(silence) => {
                break Err(format!("no step for {} s: {}", silence.as_secs(), watch.last_doing()));
            }
        }
        tokio::time::sleep(Duration::from_millis(150)).await;
        demo.sample_memory();
        if let Some(dead) = demo.unexpected_exit()? {
            break Err(format!("{dead} ended by itself; its log is in {}", demo.logs().display()));
        }
        watch.poll(&demo).await;
        for line in watch.news() {
            say(line);
        }
        if killed.is_none()
            && watch.steps() >= kill_at
            && let Some(leader) = watch.leader_index(&demo)
        {
            watch.note_kill();
            demo.kill(leader)?;
            killed = Some(leader);
            restart_at = Some(watch.steps() + RESTART_AFTER_STEPS);
            say(format!("SIGKILL to the optimizer leader, {}", demo.name(leader)));
        }
        if let (Some(i), Some(at)) = (killed, restart_at)
            && watch.steps() >= at.min(steps.saturating_sub(1))
        {
            demo.start(NodeKind::Server, i).await?;
            restart_at = None;
            say(format!("{} is started again", demo.name(i)));
        }
        if watch.finished() {
            break Ok(());
        }
    };
    say("stopping all nodes and reading their stores".into());
    demo.stop_all().await;
    let audit = demo.audit()?;
    let summary = Summary::new(args.seed, steps, &watch, &demo, &audit, started.elapsed(), outcome.err());
    report::write(&args.report, &summary, &watch.history(submission.spec.group_size), watch.killed_in())?;
    print(json, &summary, || report::text(&summary, &args.report))?;
    if summary.broken.is_empty() {
        Ok(ExitCode::SUCCESS)
    } else {
        for b in &summary.broken {
            eprintln!("starling demo: {b}");
        }
        Ok(ExitCode::FAILURE)
    }
}

/// Checks that the demo would replace only what an earlier one left in `dir`.
fn check_place(dir: &std::path::Path) -> anyhow::Result<()> {
    crate::report::check_place("--report", dir)?;
    let nodes = dir.join("nodes");
    // Earlier releases left no mark but their summary.
    let has_summary = std::fs::read_to_string(dir.join("summary.json")).is_ok_and(|it| it.contains("\"leader_kills\""));
    if has_summary { Ok(()) } else { replacing::check_beside("--report", &nodes, &nodes.join(NODES_SIGN)) }
}
