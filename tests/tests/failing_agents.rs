//! A thousand episodes of which a third fail through no fault of the model: the job makes as many steps of whole groups,
//! and the model is as good as without failures. And agents that never end.

use anyhow::{Context, ensure};
use starling_tests::{Job, MODEL, Role, TestMesh, quoted, repository, until};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(300);
const STEPS: u64 = 8;
const GROUPS: u32 = 16;
const GROUP_SIZE: u32 = 8;
const SAMPLES: u32 = 512;
/// Causes of failure that the agent simulates.
const FAILURES: [&str; 5] = ["agent", "environment", "exit", "report", "worker_gone"];

/// Mean held-out reward of the trained model, its interval, and the number of failed episodes.
struct Run {
    mean: f64,
    ci95: f64,
    failed: u64,
}

#[tokio::test]
async fn failures_of_agents_cost_time_and_nothing_else() -> anyhow::Result<()> {
    let whole = run(0).await?;
    let failing = run(30).await?;
    let text = format!(
        "{:.3} ± {:.3} without failures, {:.3} ± {:.3} with {} of them",
        whole.mean, whole.ci95, failing.mean, failing.ci95, failing.failed
    );
    eprintln!("{text}");
    ensure!(whole.failed == 0 && failing.failed >= 250, "{text}");
    // The limit is twice the interval of their difference: one run in 13,000 is further off by chance.
    ensure!((whole.mean - failing.mean).abs() < 2.0 * whole.ci95.hypot(failing.ci95), "{text}");
    Ok(())
}

async fn run(percent: u32) -> anyhow::Result<Run> {
    let name = format!("failing-{percent}");
    let mut mesh = TestMesh::new(&name)?;
    mesh.add("server", Role::Server).await?;
    let job = Job { groups_per_step: GROUPS, group_size: GROUP_SIZE, ..Job::tiny(&name, STEPS) };
    let heldout = repository().join("tasks/sums/heldout.jsonl");
    let text = job.toml().replace("learning_rate = 1e-5", "learning_rate = 1e-4");
    let text = format!("{text}heldout = {heldout:?}\n\n[evaluate]\nat_end = true\nsamples = {SAMPLES}\n");
    let file = mesh.root().join("job.toml");
    std::fs::write(&file, text)?;
    let submitted = mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await?;
    let id = submitted["job"].as_str().context("a job")?.to_owned();
    let agent = format!("python3 {}", quoted(repository().join("tests/python/flaky_agent.py")));
    let helpers = format!("HELPERS={}", repository().join("examples/helpers").display());
    let fail = format!("FAIL={percent}");
    let mut mesh = mesh.with_arguments(&["--agent-env", &helpers, "--agent-env", &fail]);
    let client = mesh.add("client", Role::Client { agent, worker: true, slots: 8 }).await?;
    let scores = until("the job is evaluated", LIMIT, async || {
        let all = mesh[0].admin("/jobs").await.map_err(|e| format!("{e:#}"))?;
        let job = all["jobs"].as_array().into_iter().flatten().find(|j| j["job"] == id.as_str()).cloned();
        let job = job.unwrap_or_default();
        if job["end"].is_null() { Err(format!("{} of {STEPS} steps", job["steps"])) } else { Ok(job) }
    })
    .await?["evaluations"][0]["scores"]["sums"]
        .clone();
    let status = mesh[client].cli_json(&["status"]).await?;
    // Other episodes end with the job, when their leases are revoked.
    let failed = FAILURES.iter().filter_map(|cause| status["agents"]["aborted"][cause].as_u64()).sum();
    mesh.stop_all().await?;
    let report = mesh.read_stores()?;
    report.ensure_clean()?;
    let trained: Vec<usize> = report.steps.values().map(|step| step.consumed.len()).collect();
    let whole = trained.iter().all(|n| *n == (GROUPS * GROUP_SIZE) as usize);
    ensure!(whole && trained.len() as u64 == STEPS, "{MODEL} trained on {trained:?}");
    let number = |key: &str| scores[key].as_f64().with_context(|| format!("{key} of {scores}"));
    let run = Run { mean: number("mean")?, ci95: number("ci95")?, failed };
    mesh.passed();
    Ok(run)
}

/// A report that does not fit its episode fails the episode, as an exit code does: an agent that repeats it pauses, and
/// its task is parked.
#[tokio::test]
async fn a_reward_that_never_fits_is_the_agents_failure() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("misfit")?;
    mesh.add("server", Role::Server).await?;
    mesh.submit(0, &Job::tiny("misfit", 2)).await?;
    // The report has rewards for three turns, but the agent made no call.
    let agent = r#"sh -c "cat > /dev/null; echo '{\"reward\": [1, 0, 1]}'""#.to_owned();
    let client = mesh.add("client", Role::Client { agent, worker: false, slots: 2 }).await?;
    until("the client pauses, and the leader parks the task", LIMIT, async || {
        let agents = mesh[client].cli_json(&["status"]).await.map_err(|e| format!("{e:#}"))?["agents"].clone();
        let doing = mesh[0].cli_json(&["status"]).await.map_err(|e| format!("{e:#}"))?["doing"].to_string();
        let failure = agents["last_failure"].as_str().unwrap_or_default();
        let paused = failure.contains("`reward`") && failure.contains("pauses");
        let parked = agents["aborted"]["report"].as_u64() >= Some(14) && doing.contains(" parked, the last one ");
        if paused && parked { Ok(()) } else { Err(format!("{agents} {doing}")) }
    })
    .await?;
    mesh.stop_all().await?;
    mesh.passed();
    Ok(())
}

/// A job whose episodes all fail must not look like one that waits: the leader's status names the failure at once, with
/// its cause.
#[tokio::test]
async fn an_agent_that_always_fails_is_named_by_the_leader_within_seconds() -> anyhow::Result<()> {
    const NAMED_WITHIN: Duration = Duration::from_secs(5);
    let mut mesh = TestMesh::new("raising")?;
    mesh.add("server", Role::Server).await?;
    let (program, mended) = (mesh.root().join("agent.py"), mesh.root().join("mended"));
    let text = format!(
        "import os\nif not os.path.exists({:?}):\n    import a_package_that_nobody_has\nprint('{{\"reward\": 1}}')\n",
        mended.display().to_string()
    );
    std::fs::write(&program, text)?;
    mesh.submit(0, &Job::tiny("raising", 1000)).await?;
    let agent = format!("python3 {}", program.display());
    let client = mesh.add("client", Role::Client { agent, worker: false, slots: 4 }).await?;
    until("an episode fails", LIMIT, async || {
        let agents = mesh[client].admin("/status").await.map_err(|e| format!("{e:#}"))?["agents"].clone();
        if agents["last_failure"].is_null() { Err(agents.to_string()) } else { Ok(()) }
    })
    .await?;
    let error = "ModuleNotFoundError: No module named 'a_package_that_nobody_has'";
    let short = mesh[client].admin("/status").await?["node"].as_str().context("an id")?[..8].to_owned();
    until("the leader names the failure and who had it", NAMED_WITHIN, async || {
        let doing = mesh[0].admin("/status").await.map_err(|e| format!("{e:#}"))?["doing"].to_string();
        let named = doing.contains(" failed ") && doing.contains(&format!("on client {short}: {error}"));
        if named { Ok(()) } else { Err(doing) }
    })
    .await?;
    let at_leader = async || {
        let model = mesh[client].admin(&format!("/models/{MODEL}")).await.map_err(|e| format!("{e:#}"))?;
        if model["at_leader"].is_null() { Err(model.to_string()) } else { Ok(model["at_leader"].clone()) }
    };
    let reported = until("the client knows what its leader says", LIMIT, at_leader).await?;
    let failures = &reported["ledger"]["failures"];
    ensure!(failures["count"].as_u64() >= Some(1) && failures["newest"]["cause"] == error, "{reported}");
    ensure!(reported["activity"]["doing"].as_str().is_some_and(|doing| doing.contains(error)), "{reported}");
    std::fs::write(&mended, "")?;
    until("episodes are accepted, and nothing fails any more", LIMIT, async || {
        let reported = at_leader().await?;
        let (ledger, doing) = (&reported["ledger"], reported["activity"]["doing"].as_str().unwrap_or_default());
        let is_mended = ledger["rollouts_accepted"].as_u64() > Some(0) && ledger["failures"].is_null();
        if is_mended && !doing.contains(error) { Ok(()) } else { Err(reported.to_string()) }
    })
    .await?;
    mesh.stop_all().await?;
    mesh.passed();
    Ok(())
}

/// In a job that sets `straggler_timeout_s`, episodes whose agents hang are run once more by another client.
#[tokio::test]
async fn agents_that_hang_hold_up_no_step() -> anyhow::Result<()> {
    // Number of the 16 episodes of two steps that hang: the other 7 do not make a step.
    const HELD: usize = 9;
    let mut mesh = TestMesh::new("hanging")?;
    mesh.add("server", Role::Server).await?;
    let job = Job { groups_per_step: 2, group_size: 4, ..Job::tiny("hanging", 2) };
    let file = mesh.root().join("job.toml");
    std::fs::write(&file, format!("straggler_timeout_s = 600\n{}", job.toml()))?;
    let submitted = mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await?;
    let job = submitted["job"].as_str().context("a job")?.to_owned();
    let mut mesh = mesh.with_arguments(&["--time-limit", "36000"]);
    let hangs = Role::Client { agent: "sleep 36000".into(), worker: false, slots: HELD };
    let slow = mesh.add("slow", hangs).await?;
    until("the slow client has its episodes", LIMIT, async || {
        let agents = mesh[slow].cli_json(&["status"]).await.map_err(|e| format!("{e:#}"))?["agents"].clone();
        if agents["running"].as_u64() == Some(HELD as u64) { Ok(()) } else { Err(agents.to_string()) }
    })
    .await?;
    mesh.add("quick", Role::rust_agent(4)?).await?;
    until("the job ends", LIMIT, async || {
        let model = mesh[0].admin(&format!("/models/{MODEL}")).await.map_err(|e| format!("{e:#}"))?;
        let ended =
            model["jobs"].as_array().into_iter().flatten().any(|j| j["job"] == job.as_str() && !j["end"].is_null());
        if ended { Ok(()) } else { Err(model.to_string()) }
    })
    .await?;
    let status = mesh[slow].cli_json(&["status"]).await?;
    mesh.stop_all().await?;
    let report = mesh.read_stores()?;
    report.ensure_clean()?;
    let unused = report.steps.values().filter_map(|step| step.metrics.unused.as_ref());
    let hedged: u64 = unused.map(|unused| unused.second_runs).sum();
    ensure!(hedged >= 1 && status["agents"]["ended"] == 0, "{hedged} hedged; {}", status["agents"]);
    mesh.passed();
    Ok(())
}
