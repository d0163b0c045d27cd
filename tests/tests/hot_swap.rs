//! Agents are deployed, swapped under load, and rolled back by themselves.

use anyhow::{Context, ensure};
use serde_json::Value;
use starling_tests::{Job, Role, TestMesh, agent_binary, until};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
/// Most rollouts that are listed: more than a run of a minute makes.
const ROLLOUTS_MAX: &str = "10000";

/// Makes a folder with these files.
fn folder(root: &Path, name: &str, files: &[(&str, &str)]) -> anyhow::Result<PathBuf> {
    let folder = root.join(name);
    std::fs::create_dir(&folder)?;
    for (file, text) in files {
        std::fs::write(folder.join(file), text)?;
    }
    Ok(folder)
}

/// The example agent as a bundle.
fn good(root: &Path, name: &str) -> anyhow::Result<PathBuf> {
    let folder = folder(root, name, &[("agent.toml", "command = \"./agent --worker\"\nmode = \"worker\"")])?;
    std::fs::copy(agent_binary()?, folder.join("agent"))?;
    Ok(folder)
}

/// Deploys through the command line of node 0 and returns the bundle's id.
async fn deploy(mesh: &TestMesh, folder: &Path) -> anyhow::Result<String> {
    let report = mesh[0].cli_json(&["agent", "deploy", &folder.display().to_string()]).await?;
    Ok(report["bundles"][0]["bundle"].as_str().context("a bundle's id")?.to_owned())
}

/// Waits until `is` is true of the bundle `id`.
async fn seen(mesh: &TestMesh, id: &str, what: &str, is: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
    until(what, LIMIT, async || {
        let report = mesh[0].cli_json(&["agent", "list"]).await.map_err(|e| format!("{e:#}"))?;
        let mut bundles = report["bundles"].as_array().into_iter().flatten();
        let bundle = bundles.find(|b| b["bundle"] == id).cloned().unwrap_or_default();
        if is(&bundle) { Ok(bundle) } else { Err(report.to_string()) }
    })
    .await
}

#[tokio::test]
async fn agents_are_swapped_under_load_and_a_broken_one_goes_back_by_itself() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("hot-swap")?;
    mesh.add("server-1", Role::Server).await?;
    mesh.add("server-2", Role::Server).await?;
    mesh.add("client-1", Role::Deployed { slots: 4 }).await?;
    mesh.meet().await?;
    let job = Job { groups_per_step: 4, group_size: 4, ..Job::tiny("hot-swap", 100_000) };
    let job = mesh.submit(0, &job).await?;

    let without = folder(mesh.root(), "without", &[("solve.py", "")])?;
    let refused = mesh[0].cli(&["agent", "deploy", &without.display().to_string()]).await?;
    refused.ensure_refused(&[
        "without/agent.toml",
        "key `command`",
        "add, for example, `command = \"python3 solve.py\"`",
    ])?;
    let [old, new] = ["old", "new"].map(|name| good(mesh.root(), name));
    let (old, new) = (old?, new?);
    let refused = mesh[1].cli(&["agent", "deploy", &old.display().to_string()]).await?;
    ensure!(refused.code == Some(1) && refused.stderr.contains("may not deploy for this job"), "{refused:?}");
    // A paused server never takes the lead. A handover could revoke leases, and would restart the count of failures.
    mesh[1].cli_json(&["node", "pause"]).await?;

    // The new file makes another bundle, as the folder's name is not part of the archive.
    std::fs::write(new.join("notes.txt"), "new")?;
    let old = deploy(&mesh, &old).await?;
    mesh.reach(1, LIMIT).await?;
    let new = deploy(&mesh, &new).await?;
    seen(&mesh, &new, "the new agent ends episodes", |b| b["ended"].as_u64() >= Some(20)).await?;

    let broken = [("agent.toml", "command = \"sh agent.sh\""), ("agent.sh", "echo 'no such tool' >&2; exit 3")];
    let broken = deploy(&mesh, &folder(mesh.root(), "broken", &broken)?).await?;
    let bundle =
        seen(&mesh, &broken, "the broken agent is withdrawn", |b| b["standing"]["withdrawn"].is_object()).await?;
    let failed = bundle["failed"].as_u64().context("a number")?;
    ensure!(failed <= 20 && bundle["ended"] == 0, "{bundle}");
    let why = bundle["standing"]["withdrawn"]["why"].as_str().unwrap_or_default();
    ensure!(why.contains("exit code 3") && why.contains("no such tool"), "the author is told why: {why}");
    let back = seen(&mesh, &new, "the new agent is back", |b| b["standing"] == "current").await?;
    let ended = back["ended"].as_u64();
    seen(&mesh, &new, "it ends more episodes", |b| b["ended"].as_u64() > ended).await?;

    // Only episodes of the broken agent were given up, and no rollout comes from two agents.
    let agents = mesh[2].admin("/status").await?["agents"].clone();
    let aborted = agents["aborted"].as_object().context("aborted episodes by cause")?;
    ensure!(aborted.keys().all(|cause| cause == "exit") && aborted["exit"].as_u64() <= Some(24), "{agents}");
    mesh.settle(&job, LIMIT).await?;
    let mut names: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let mut first = u64::MAX;
    let rollouts = mesh[0].admin(&format!("/rollouts?job={job}&limit={ROLLOUTS_MAX}")).await?;
    for r in rollouts["rollouts"].as_array().context("a list")? {
        let text = |field: &str| r[field].as_str().map(str::to_owned).with_context(|| format!("{field} of {r}"));
        let bundle = text("bundle")?;
        if bundle == new {
            first = first.min(r["started"].as_u64().context("a time")?);
        }
        names.entry(bundle).or_default().insert(text("agent")?);
    }
    let expected = [(old, "old"), (new.clone(), "new")].map(|(id, name)| (id, BTreeSet::from([name.to_owned()])));
    ensure!(names == BTreeMap::from(expected), "{names:?}");
    eprintln!(
        "the first episode on the new agent began {} ms after its deployer signed for it",
        first - signed(&back)?
    );
    mesh.stop_all().await?;
    mesh.read_stores()?.ensure_clean()?;
    mesh.passed();
    Ok(())
}

fn signed(bundle: &Value) -> anyhow::Result<u64> {
    bundle["at"].as_u64().context("a time")
}
