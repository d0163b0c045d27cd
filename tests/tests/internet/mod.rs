//! A mesh across the real internet: distance, loss, long queues, changing addresses, proxies and tunnels. All nodes have
//! the default options. One quick test runs in CI, and the others in the acceptance part `internet`.

mod distance;
mod downloads;
mod tickets;
mod tunnels;

use anyhow::ensure;
use starling_tests::{Job, Role, TestMesh, patience, until};
use std::time::{Duration, Instant};

/// From `starling join` until the newcomer is a member.
const JOIN_LIMIT: Duration = Duration::from_secs(30);
const STEPS_LIMIT: Duration = Duration::from_secs(90);

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Submits a job without an end, whose steps are small enough for a thin uplink. `keys` go before its own. It
/// trains the mesh directory's `model` if there is one.
async fn train(mesh: &TestMesh, i: usize, keys: &str) -> anyhow::Result<()> {
    let job = Job { optimizer_state_every: 20, ..Job::tiny("endless", 100_000) };
    let mut text = job.toml().replace("[trainer]", "[trainer]\nlora.rank = 2");
    let (file, model) = (mesh.root().join("endless.toml"), mesh.root().join("model"));
    if model.exists() {
        text = text.replace("[model]", &format!("[model]\npath = {model:?}"));
    }
    std::fs::write(&file, format!("{keys}\n{text}"))?;
    mesh[i].cli_json(&["job", "submit", &file.display().to_string()]).await.map(drop)
}

async fn ticket_of(mesh: &TestMesh, i: usize, options: &[&str]) -> anyhow::Result<String> {
    let output = mesh[i].cli(&[&["ticket"], options].concat()).await?;
    ensure!(output.code == Some(0), "{}", output.stderr);
    Ok(output.stdout.trim().to_owned())
}

async fn three_more_steps(mesh: &TestMesh) -> anyhow::Result<()> {
    mesh.reach(mesh.version().await + 3, STEPS_LIMIT).await.map(drop)
}

/// Lets the mesh's only client join with `ticket`, so that no step commits without it.
async fn newcomer_trains(mesh: &mut TestMesh, ticket: String) -> anyhow::Result<usize> {
    let begun = Instant::now();
    let newcomer = mesh.add_with_ticket("newcomer", Role::rust_agent(2)?, Some(ticket)).await?;
    until("the newcomer is a member", JOIN_LIMIT, async || {
        let status = mesh[newcomer].admin("/status").await.map_err(|e| format!("{e:#}"))?;
        if status["members"].as_array().is_some_and(|all| all.len() > 1) {
            Ok(())
        } else {
            Err(status["doing"].to_string())
        }
    })
    .await?;
    let joined = begun.elapsed();
    ensure!(joined <= patience(JOIN_LIMIT), "it joined after {joined:?}");
    three_more_steps(mesh).await?;
    eprintln!("{}: joined after {joined:.1?}, three steps after {:.1?}", name_of(mesh), begun.elapsed());
    Ok(newcomer)
}

fn name_of(mesh: &TestMesh) -> String {
    mesh.root().file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Waits until the output of a command at node `i` has all of `words`, and returns it.
async fn says(mesh: &TestMesh, i: usize, command: &[&str], words: &[&str]) -> anyhow::Result<String> {
    let text = until(&format!("`starling {}` says {words:?}", command.join(" ")), 2 * JOIN_LIMIT, async || {
        let output = mesh[i].cli(command).await.map_err(|e| format!("{e:#}"))?;
        // Long messages are wrapped.
        let text = format!("{} {}", output.stdout, output.stderr).split_whitespace().collect::<Vec<_>>().join(" ");
        if words.iter().all(|word| text.contains(word)) {
            return Ok(text);
        }
        tokio::time::sleep(ms(500)).await;
        Err(text)
    })
    .await?;
    eprintln!("{}: starling {}: {text}", mesh[i].name(), command.join(" "));
    Ok(text)
}

/// How a model was led over some time.
#[derive(Debug)]
struct Leadership {
    share: f64,
    elections: u64,
    steps: u64,
}

/// Watches the servers until `end` has returned.
async fn watch<T>(mesh: &TestMesh, end: impl Future<Output = T>) -> (Leadership, T) {
    let term =
        async || mesh.model_views().await.iter().filter_map(|(_, view)| view["term"].as_u64()).max().unwrap_or(0);
    let (begun, first_term, first_version) = (Instant::now(), term().await, mesh.version().await);
    let mut leaderless = Duration::ZERO;
    let looking = async {
        loop {
            let since = Instant::now();
            tokio::time::sleep(ms(200)).await;
            if mesh.sample_leader().await.is_none() {
                leaderless += since.elapsed();
            }
        }
    };
    let ended = tokio::select! { ended = end => ended, () = looking => unreachable!() };
    let share = 1.0 - leaderless.div_duration_f64(begun.elapsed());
    let led = Leadership { share, elections: term().await - first_term, steps: mesh.version().await - first_version };
    eprintln!("{}: over {:.0?}: {led:.4?}", name_of(mesh), begun.elapsed());
    (led, ended)
}

/// Kills the leader, and returns the time until another one has committed a step.
async fn failover(mesh: &mut TestMesh) -> anyhow::Result<Duration> {
    let leader = mesh.wait_for_leader().await?;
    mesh.kill(leader)?;
    let killed = Instant::now();
    // The survivors may yet apply a step that the killed leader had proposed.
    let heir = mesh.wait_for_leader().await?;
    let (elected, version) = (killed.elapsed(), mesh.version_of(heir).await?);
    mesh.reach(version + 1, STEPS_LIMIT).await?;
    eprintln!("{}: a leader {elected:.1?} after the kill, and a step after {:.1?}", name_of(mesh), killed.elapsed());
    Ok(killed.elapsed())
}

/// A client whose agent pauses between episodes, so that training leaves the machine to the network.
fn calm_client(mesh: &TestMesh) -> anyhow::Result<Role> {
    let script = mesh.root().join("calm-agent.sh");
    let agent = starling_tests::agent_binary()?;
    let pause = "while IFS= read -r line; do sleep 2; printf '%s\\n' \"$line\"; done";
    std::fs::write(&script, format!("{pause} | '{}' --worker\n", agent.display()))?;
    Ok(Role::Client { agent: format!("sh '{}'", script.display()), worker: true, slots: 2 })
}
