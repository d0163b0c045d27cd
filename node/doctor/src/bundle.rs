//! The archive for a bug report. What it has is chosen field by field: nothing gets into it because nobody thought of it.

use super::log;
use super::redactor::Redactor;
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use starling_api::types::doctor::{Finding, Report};
use starling_api::types::models::ModelView;
use starling_api::types::nodes::ConnectionKind;
use starling_api::types::status::Status;
use starling_api::units::show_bytes;
use starling_protocol::wire::WIRE_VERSION;
use std::io::{Cursor, Write};
use std::path::Path;
use sysinfo::System;
use zip::write::SimpleFileOptions;
use zip::{CompressionMethod, ZipWriter};

/// A running node, as far as it can be described.
#[derive(Debug)]
pub struct Running {
    pub pid: u32,
    /// The answer to `GET /status`, if there was one.
    pub status: Option<Status>,
}

/// Checks that `file` can be written, before anything is measured for it.
///
/// # Errors
/// Names the option.
pub fn check_name(file: &Path) -> anyhow::Result<()> {
    let shown = file.display();
    ensure!(file.extension().is_some_and(|end| end == "zip"), "--report {shown}: expected a name that ends with .zip");
    ensure!(!file.exists(), "--report {shown}: the file already exists and is not overwritten");
    Ok(())
}

/// Writes the archive and returns what is in it, a line for each file. `models` are names that people gave.
///
/// # Errors
/// When it cannot be written, or has been written meanwhile.
pub async fn write(
    file: &Path,
    report: &Report,
    running: Option<&Running>,
    models: Vec<String>,
) -> anyhow::Result<Vec<String>> {
    let redactor = Redactor::new(names(running.and_then(|running| running.status.as_ref())).into_iter().chain(models));
    let mut files = vec![
        ("findings.json", "what the doctor found", pretty(&findings(report, &redactor))?),
        ("version.json", "release, system and limits of this machine", pretty(&machine())?),
    ];
    if let Some(running) = running {
        if let Some(all) = &running.status {
            files.push(("status.json", "metrics and state of the running node", pretty(&status(all, &redactor))?));
        }
        let lines = log::excerpts(&log::tail(running.pid).await);
        if !lines.is_empty() {
            let lines: Vec<String> = lines.iter().map(|line| line_without_secrets(line, &redactor)).collect();
            files.push(("log.txt", "beginnings of the last lines of its log", lines.join("\n") + "\n"));
        }
    }
    let packed = pack(&files)?;
    // Whoever makes a file of that name meanwhile keeps it.
    let opened = starling_machine::files::create_private(file);
    opened.and_then(|mut opened| opened.write_all(&packed)).with_context(|| format!("--report {}", file.display()))?;
    let line =
        |(name, what, text): &(&str, &str, String)| format!("{name:<14} {what}, {}", show_bytes(text.len() as u64));
    Ok(files.iter().map(line).collect())
}

fn pack(files: &[(&str, &str, String)]) -> anyhow::Result<Vec<u8>> {
    let mut archive = ZipWriter::new(Cursor::new(Vec::new()));
    let plain = SimpleFileOptions::default().compression_method(CompressionMethod::Stored);
    for (name, _, text) in files {
        archive.start_file(*name, plain)?;
        archive.write_all(text.as_bytes())?;
    }
    Ok(archive.finish()?.into_inner())
}

fn pretty(facts: &Value) -> anyhow::Result<String> {
    Ok(serde_json::to_string_pretty(facts)? + "\n")
}

/// The time, level and place of a line have no secrets, and look like some.
fn line_without_secrets(line: &str, redactor: &Redactor) -> String {
    let parts: Vec<&str> = line.splitn(4, ' ').collect();
    match parts[..] {
        [time, level, target, message] => format!("{time} {level} {target} {}", redactor.text(message)),
        _ => String::new(),
    }
}

fn findings(report: &Report, redactor: &Redactor) -> Value {
    let finding = |found: &Finding| json!({ "id": found.id, "what": redactor.text(&found.what) });
    let notes = |notes: &[starling_api::types::doctor::Note]| {
        notes.iter().map(|note| json!({ "check": note.check, "what": redactor.text(&note.what) })).collect::<Vec<_>>()
    };
    json!({
        "verdict": report.verdict(),
        "findings": report.findings.iter().map(finding).collect::<Vec<_>>(),
        "not_measured": notes(&report.not_measured),
        "fine": notes(&report.fine),
        "advice": notes(&report.advice),
    })
}

fn machine() -> Value {
    let memory = starling_machine::memory();
    json!({
        "version": env!("CARGO_PKG_VERSION"),
        "wire_version": WIRE_VERSION,
        "cuda": cfg!(feature = "cuda"),
        "system": System::long_os_version(),
        "kernel": System::kernel_version(),
        "architecture": std::env::consts::ARCH,
        "cores": std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
        "memory_bytes": memory.total_bytes,
        "memory_free_bytes": memory.free_bytes,
        "open_files": starling_machine::open_files().ok(),
    })
}

/// Names of this machine and its user, and those that people gave to models and jobs.
fn names(status: Option<&Status>) -> Vec<String> {
    let mut names: Vec<String> =
        ["USER", "USERNAME", "LOGNAME", "HOSTNAME"].iter().filter_map(|name| std::env::var(name).ok()).collect();
    let home = std::env::home_dir();
    names.extend(home.and_then(|home| Some(home.file_name()?.to_string_lossy().into_owned())));
    if let Some(host) = System::host_name() {
        names.extend(host.split('.').next().map(str::to_owned));
        names.push(host);
    }
    for model in status.into_iter().flat_map(|status| &status.models) {
        names.push(model.model.to_string());
        names.extend(model.jobs().iter().map(|job| job.name.clone()));
    }
    names
}

/// A sentence of the node up to its first colon: what comes after it may be somebody else's.
fn sentence(text: &str, redactor: &Redactor) -> String {
    redactor.text(text.split(": ").next().unwrap_or_default())
}

/// The part of `GET /status` that helps, and tells nobody's secrets.
fn status(all: &Status, redactor: &Redactor) -> Value {
    let model = |view: &ModelView| {
        let replica = view.replica.as_ref();
        let jobs = view.jobs().iter();
        let jobs =
            jobs.map(|job| json!({ "steps": job.steps, "of": job.of, "at": job.at, "is_over": job.end.is_some() }));
        json!({
            "member": view.member, "version": view.version, "term": view.term, "is_leader": view.led().is_some(),
            "consumed": replica.map(|replica| replica.consumed),
            "voters": replica.map_or(0, |replica| replica.voters.len()),
            "wait": replica.and_then(|replica| replica.wait.as_ref()).map(|wait| sentence(wait, redactor)),
            "doing": replica.map(|replica| sentence(&replica.activity.doing, redactor)),
            "jobs": jobs.collect::<Vec<_>>(),
        })
    };
    // The causes in `aborted` are the runner's own words.
    let agents = all.agents.as_ref().map(|a| {
        json!({
            "running": a.running, "started": a.started, "ended": a.ended, "ending": a.ending, "slots": a.slots,
            "worker_restarts": a.worker_restarts, "aborted": a.aborted,
        })
    });
    let device = &all.device;
    json!({
        "version": all.version,
        "process": { "tasks": all.process.tasks, "store_memory_bytes": all.process.store_memory_bytes },
        "is_paused": all.paused.is_some(),
        "device": {
            "memory_bytes": device.memory_bytes, "bandwidth_bytes_per_s": device.bandwidth_bytes_per_s,
            "flops_per_s": device.flops_per_s,
        },
        "device_name": redactor.text(&device.name),
        "reach": all.reach,
        "members": all.members.len(),
        "connected": all.connected.len(),
        "relayed": all.connections.iter().filter(|connection| connection.kind == ConnectionKind::Relayed).count(),
        "unreachable": all.unreachable.iter().map(|peer| sentence(&peer.error, redactor)).collect::<Vec<_>>(),
        "models": all.models.iter().map(model).collect::<Vec<_>>(),
        "agents": agents,
        "episodes_open": all.episodes_open,
        "store": { "size_bytes": all.store.size_bytes, "headroom_bytes": all.store.headroom_bytes },
        "intake": all.store.intake,
        "doing": all.doing.iter().map(|text| sentence(text, redactor)).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_api::types::doctor::{Fault, Outcome};
    use starling_api::types::status::AgentsStatus;
    use starling_protocol::PolicyVersion;
    use starling_protocol::status::{JobStatus, ModelStatus};

    #[test]
    fn a_report_is_a_zip_and_replaces_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("report.zip");
        check_name(&file).unwrap();
        assert!(check_name(&folder.path().join("report.tar")).unwrap_err().to_string().contains("ends with .zip"));
        std::fs::write(&file, "mine").unwrap();
        assert!(check_name(&file).unwrap_err().to_string().contains("is not overwritten"));
        let written = futures::executor::block_on(write(&file, &Report::default(), None, Vec::new()));
        assert!(written.is_err() && std::fs::read(&file).unwrap() == b"mine");
    }

    #[test]
    fn what_others_said_is_not_in_a_finding() {
        let mut report = Report::default();
        let fault = Finding::new(Fault::AgentFails, "the agent failed on 10.0.0.1", "", "").saying("my secret");
        report.add("agent", vec![Outcome::Fault(fault)]);
        let reported = findings(&report, &Redactor::default()).to_string();
        assert!(reported.contains("the agent failed on [address]") && !reported.contains("secret"), "{reported}");
    }

    #[test]
    fn of_the_status_only_numbers_and_own_sentences_remain() {
        let secret = || Some("SECRET".to_owned());
        let job = JobStatus { name: "SECRET".into(), steps: 1, of: 2, group_size: 8, ..JobStatus::default() };
        let (version, wait) = (Some(PolicyVersion(3)), Some("judges score: SECRET".into()));
        let model = ModelStatus { member: true, version, wait, jobs: vec![job], ..ModelStatus::default() };
        let aborted = [("exit".into(), 1)].into();
        let all = Status {
            addresses: vec!["/ip4/10.0.0.1/tcp/1".into()],
            models: vec![ModelView::new("SECRET".parse().unwrap(), model)],
            agents: Some(AgentsStatus { aborted, last_failure: secret(), wait: secret(), ..AgentsStatus::default() }),
            doing: vec!["training SECRET: SECRET".into(), "cannot reach 0a1b at /ip4/10.0.0.1/tcp/1: timeout".into()],
            ..Status::default()
        };
        let reported = status(&all, &Redactor::new(names(Some(&all))));
        assert!(!reported.to_string().contains("SECRET") && !reported.to_string().contains("10.0.0"), "{reported}");
        assert_eq!((&reported["agents"]["aborted"]["exit"], &reported["models"][0]["version"]), (&json!(1), &json!(3)));
        assert_eq!(reported["doing"], json!(["training [name]", "cannot reach 0a1b at [address]"]));
    }
}
