//! `starling agent`.

use anyhow::{Context, anyhow};
use starling_agents::archive::{Contents, pack, read_archive, read_folder};
use starling_agents::{Program, Secrets};
use starling_api::client::AdminClient;
use starling_api::routes;
use starling_api::types::agents::{AgentsChange, AgentsQuery, AgentsReport};
use starling_api::units::{harmless, show_bytes};
use starling_api::{BadInput, print};
use starling_machine::files::canonicalize;
use starling_machine::{Os, names};
use starling_protocol::ModelName;
use starling_protocol::deployment::{Bundle, BundleId, BundleReport, BundleStatus, Change};
use std::path::{Path, PathBuf};

/// A bundle to deploy, and the model whose clients run it.
#[derive(Clone, Debug)]
pub struct Target {
    /// A folder or an archive.
    pub path: PathBuf,
    /// `None`: the model that trains.
    pub model: Option<ModelName>,
    /// Percentage of the groups that run it first.
    pub percent: u8,
}

impl Target {
    /// `agent deploy`.
    ///
    /// # Errors
    /// [`BadInput`] with file, key and fix when the bundle is none, or the node's refusal.
    pub async fn deploy(&self, client: &AdminClient, json: bool) -> anyhow::Result<()> {
        let (id, report) = self.send(client).await?;
        print(json, &report, || deployed(&report, id))
    }

    /// Reads the bundle and has the node deploy it.
    pub(super) async fn send(&self, client: &AdminClient) -> anyhow::Result<(BundleId, AgentsReport)> {
        let (name, archive) = read(&self.path).map_err(BadInput::wrap)?;
        let archive = client.call(routes::STORE_BUNDLE, &archive.into()).await?;
        let bundle = Bundle { name, archive };
        let (id, change) = (bundle.id(), Change::Deploy { bundle, percent: self.percent });
        let request = AgentsChange { model: self.model.clone(), change };
        Ok((id, client.call(routes::CHANGE_AGENTS, &request).await?))
    }
}

/// Name and archive of a bundle.
fn read(path: &Path) -> anyhow::Result<(String, Vec<u8>)> {
    let Contents { files, hidden, secrets } = if path.is_dir() {
        read_folder(path, &Secrets::default())?
    } else {
        let bytes = std::fs::read(path).with_context(|| path.display().to_string())?;
        read_archive(&bytes, &Secrets::default()).with_context(|| path.display().to_string())?
    };
    for (path, secret) in secrets {
        eprintln!("left out {}: {secret}", harmless(&path));
    }
    if !hidden.is_empty() {
        eprintln!("left out hidden files and caches: {}", harmless(&Vec::from_iter(hidden).join(", ")));
    }
    // The path `.` has no file name, but the folder that it stands for has one.
    let called = if path.file_name().is_none() { canonicalize(path)? } else { path.to_owned() };
    if let Err(error) = names::check_paths(Os::Windows, files.keys().map(String::as_str)) {
        eprintln!("warning: clients on Windows will refuse this agent: {error}");
    }
    let program = Program::read(&files, &called)?;
    Ok((program.name, pack(&files)?))
}

/// The state of a deployment, in words.
pub(super) fn deployed(report: &AgentsReport, id: BundleId) -> String {
    let model = &report.model;
    let Some(bundle) = report.deployments.bundles.iter().find(|b| b.bundle == id) else {
        return format!("{} was deployed to {model}, and replaced meanwhile", id.short());
    };
    let name = format!("{} ({})", bundle.name, id.short());
    match &bundle.status {
        BundleStatus::Canary { percent } => format!("{name} runs {percent} of 100 new groups of {model}"),
        BundleStatus::Current => format!("{name} runs the new episodes of {model}"),
        BundleStatus::Former => format!("{name} was deployed to {model}, and replaced meanwhile"),
        BundleStatus::Withdrawn(w) => format!("{name} is withdrawn already: {}", w.why),
    }
}

/// The agents that are deployed to a model.
pub(super) async fn deployments(client: &AdminClient, model: Option<&ModelName>) -> anyhow::Result<AgentsReport> {
    client.call(routes::AGENTS, &AgentsQuery { model: model.cloned() }).await
}

/// `agent list`.
///
/// # Errors
/// When the node or the model's leader cannot be asked.
pub async fn list(client: &AdminClient, model: Option<ModelName>, json: bool) -> anyhow::Result<()> {
    let report = deployments(client, model.as_ref()).await?;
    print(json, &report, || {
        let lines = report.deployments.bundles.iter().map(line).collect::<Vec<_>>();
        if lines.is_empty() { format!("no agent is deployed to {}", report.model) } else { lines.join("\n") }
    })
}

fn line(b: &BundleReport) -> String {
    let standing = match &b.status {
        BundleStatus::Current => "current".to_owned(),
        BundleStatus::Canary { percent } => format!("canary {percent} %"),
        BundleStatus::Former => "former".into(),
        BundleStatus::Withdrawn(_) => "withdrawn".into(),
    };
    format!("{}  {standing:<12} {:<20} {}", b.bundle.short(), b.name, numbers(b))
}

fn numbers(b: &BundleReport) -> String {
    let mean = |sum: f64, n: u64| if n == 0 { "-".to_owned() } else { format!("{:.3}", sum / n as f64) };
    let now = b.reward.map_or_else(|| "-".to_owned(), |r| format!("{r:.3}"));
    format!(
        "{} ended with reward {now}, {} failed; {} trained with reward {}",
        b.ended,
        b.failed,
        b.trained.episodes,
        mean(b.trained.reward_sum, b.trained.episodes)
    )
}

/// `agent status`.
///
/// # Errors
/// When the node or the model's leader cannot be asked.
pub async fn status(client: &AdminClient, model: Option<ModelName>, json: bool) -> anyhow::Result<()> {
    let report = deployments(client, model.as_ref()).await?;
    print(json, &report, || {
        let d = &report.deployments;
        let mut out = format!("model     {}{}\n", report.model, if d.pinned { ", its agent is pinned" } else { "" });
        let runs = |b: &&BundleReport| matches!(b.status, BundleStatus::Current | BundleStatus::Canary { .. });
        for b in d.bundles.iter().filter(runs) {
            out.push_str(&format!("agent     {}\n          {}, by {}\n", line(b), show_bytes(b.len_bytes), b.by));
        }
        if d.current().is_none() {
            out.push_str("agent     none: clients that run deployed agents wait\n");
        }
        let withdrawn = d.bundles.first().and_then(|b| match &b.status {
            BundleStatus::Withdrawn(w) => Some((b, w)),
            _ => None,
        });
        if let Some((b, w)) = withdrawn {
            out.push_str(&format!("withdrawn {} ({}): {}\n", b.name, b.bundle.short(), w.why));
        }
        for (b, f) in d.bundles.iter().filter(runs).filter_map(|b| Some((b, b.newest_failure.as_ref()?))) {
            out.push_str(&format!("failure   {} on {}: {}\n", b.bundle.short(), f.node.short(), f.cause));
        }
        for node in &d.deployers {
            out.push_str(&format!("deployer  {node}\n"));
        }
        out.trim_end().to_owned()
    })
}

/// `agent rollback`.
///
/// # Errors
/// The node's refusal.
pub async fn rollback(
    client: &AdminClient,
    to: Option<String>,
    model: Option<ModelName>,
    json: bool,
) -> anyhow::Result<()> {
    let to = find(client, to, model.as_ref()).await?;
    order(client, model, Change::Rollback { to }, json).await
}

/// `agent pin`.
///
/// # Errors
/// The node's refusal.
pub async fn pin(
    client: &AdminClient,
    bundle: Option<String>,
    release: bool,
    model: Option<ModelName>,
    json: bool,
) -> anyhow::Result<()> {
    let bundle = find(client, bundle, model.as_ref()).await?;
    order(client, model, if release { Change::Unpin } else { Change::Pin { bundle } }, json).await
}

async fn order(client: &AdminClient, model: Option<ModelName>, change: Change, json: bool) -> anyhow::Result<()> {
    let report = client.call(routes::CHANGE_AGENTS, &AgentsChange { model, change }).await?;
    print(json, &report, || {
        let pinned = if report.deployments.pinned { ", and is pinned" } else { "" };
        match report.deployments.current() {
            Some(b) => format!("{} ({}) runs the new episodes of {}{pinned}", b.name, b.bundle.short(), report.model),
            None => format!("no agent is deployed to {}", report.model),
        }
    })
}

/// The bundle whose id begins with `digits`.
async fn find(
    client: &AdminClient,
    digits: Option<String>,
    model: Option<&ModelName>,
) -> anyhow::Result<Option<BundleId>> {
    let Some(digits) = digits else { return Ok(None) };
    let report = deployments(client, model).await?;
    let fits = |b: &&BundleReport| b.bundle.to_string().starts_with(&digits);
    let found: Vec<_> = report.deployments.bundles.iter().filter(fits).map(|b| b.bundle).collect();
    match found[..] {
        [one] => Ok(Some(one)),
        [] => Err(BadInput::wrap(anyhow!("bundle {digits}: not among those of `starling agent list`"))),
        _ => Err(BadInput::wrap(anyhow!("bundle {digits}: {} ids have this prefix, give more digits", found.len()))),
    }
}
