//! Linux on x86-64, Windows under Wine and ARM under qemu together. `scripts/platforms.sh` names their programs.

use anyhow::{Context, ensure};
use serde_json::Value;
use starling_tests::{Job, MODEL, Role, TestMesh, quoted, repository, starling_binary, until};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(400);

fn program(variable: &'static str) -> anyhow::Result<PathBuf> {
    Ok(std::env::var_os(variable).context(variable)?.into())
}

/// Each system with the words that start its program.
fn systems() -> anyhow::Result<[(&'static str, Vec<PathBuf>); 3]> {
    Ok([
        ("linux", vec![starling_binary()?]),
        ("windows", vec![repository().join("scripts/cross/wine.sh"), program("STARLING_TEST_WINDOWS")?]),
        ("arm", vec![program("STARLING_TEST_ARM")?]),
    ])
}

#[tokio::test]
#[ignore = "it needs the packages of other systems: see `make acceptance`"]
async fn each_system_leads_and_is_killed_and_linux_opens_its_data() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new_in(&program("STARLING_TEST_WINDOWS")?.with_file_name(""), "systems")?;
    for (name, words) in systems()? {
        mesh = mesh.with_program(&words);
        mesh.add(name, Role::Server).await?;
    }
    mesh = mesh.with_program(&[]);
    let agent = format!("{} demo-agent --worker", quoted(starling_binary()?));
    mesh.add("client", Role::Client { agent: agent.clone(), worker: true, slots: 8 }).await?;
    mesh.meet().await?;
    let job = mesh.submit(0, &Job { group_size: 8, ..Job::tiny("systems", 100_000) }).await?;
    mesh.all_vote(LIMIT).await?;
    let mut terms = Vec::new();
    for i in 0..3 {
        // Otherwise the fastest server would lead. Paused servers still vote.
        let others = [(i + 1) % 3, (i + 2) % 3];
        for other in others {
            mesh[other].cli_json(&["node", "pause"]).await?;
        }
        let term = until(&format!("{} leads", mesh[i].name()), LIMIT, async || {
            let view = mesh[i].admin(&format!("/models/{MODEL}")).await.map_err(|e| e.to_string())?;
            view["term"].as_u64().filter(|_| view["is_leader"] == true).ok_or_else(|| view.to_string())
        })
        .await?;
        terms.push(term);
        let version = mesh.reach(mesh.version().await + 5, LIMIT).await?;
        ensure!(mesh.wait_for_leader().await? == i, "{} no longer leads", mesh[i].name());
        mesh.kill(i)?;
        for other in others {
            mesh[other].cli_json(&["node", "resume"]).await?;
        }
        let version = mesh.reach(version + 3, LIMIT).await?;
        mesh.start(i).await?;
        mesh.caught_up(i, version, LIMIT).await?;
        mesh.all_vote(LIMIT).await?;
    }
    let version = mesh.settle(&job, LIMIT).await?;
    mesh.whole(version, LIMIT).await?;
    for node in &mesh.nodes()[..3] {
        let serving = format!("serving model={MODEL} version={version}\n");
        until("the last weights are served", LIMIT, async || {
            let log = std::fs::read_to_string(node.log()).map_err(|e| e.to_string())?;
            log.contains(&serving).then_some(()).ok_or_else(|| node.name().to_owned())
        })
        .await?;
    }
    (0..4).try_for_each(|i| mesh.kill(i))?;
    let stores = mesh.read_stores()?;
    stores.ensure_clean()?;

    let mut reopened = TestMesh::new("reopened")?;
    for (node, term) in mesh.nodes().iter().zip(terms) {
        let steps = stores.steps.values().filter(|step| step.term.0 == term).count();
        eprintln!("{} led term {term} and committed {steps} of {version} steps in it", node.name());
        ensure!(steps > 0);
        node.cli_json(&["store", "fsck"]).await?;
        ensure!(Command::new("cp").arg("-r").arg(node.data()).arg(reopened.root()).status()?.success());
        let i = reopened.add_with_ticket(node.name(), Role::Server, None).await?;
        ensure!(reopened[i].id() == node.id());
    }
    reopened.whole(version, LIMIT).await?;
    reopened.add("client", Role::Client { agent, worker: true, slots: 8 }).await?;
    reopened.submit(0, &Job::tiny("reopened", 3)).await?;
    reopened.reach(version + 3, LIMIT).await?;
    reopened.passed();
    mesh.passed();
    Ok(())
}

#[test]
#[ignore = "it needs the packages of other systems: see `make acceptance`"]
fn a_seed_has_one_trace_on_all_systems() -> anyhow::Result<()> {
    for scenario in ["split", "pool-4"] {
        let mut hashes = Vec::new();
        for (name, words) in systems()? {
            let output =
                Command::new(&words[0]).args(&words[1..]).args(["sim", scenario, "--seeds", "7", "--json"]).output()?;
            ensure!(output.status.success(), "{name}: {output:?}");
            let hash = serde_json::from_slice::<Value>(&output.stdout)?["trace_hash"].take();
            eprintln!("{scenario} on {name}: {hash}");
            hashes.push(hash);
        }
        ensure!(hashes.iter().all(|hash| hash.is_string() && *hash == hashes[0]), "{scenario}: {hashes:?}");
    }
    Ok(())
}
