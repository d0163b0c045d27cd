//! A volunteer in a running job keeps its machine: it pauses, limits its traffic, and keeps its credit.

use super::{LIMIT, Pool, tokens_of};
use crate::engines::finish;
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use starling_tests::{MODEL, Role, TestMesh, TestNode, patience, starling, starling_binary, until};
use std::time::{Duration, Instant};

const PAUSES_WITHIN: Duration = Duration::from_secs(5);
const VOLUNTEER: usize = 2;

impl Pool {
    async fn with_volunteer(mut self, name: &str, options: &[&str]) -> anyhow::Result<Self> {
        let sensors = self.mesh.root().join("sensors.json");
        self.mesh =
            self.mesh.with_arguments(options).with_variable("STARLING_TEST_SENSORS", &sensors.to_string_lossy());
        self.mesh.add_with_ticket(name, Role::Server, Some(self.ticket.to_string())).await?;
        Ok(self)
    }

    fn set_sensors(&self, is_on_battery: bool, idle_s: u64) -> anyhow::Result<()> {
        let partial = self.mesh.root().join("sensors.partial");
        std::fs::write(
            &partial,
            json!({ "is_on_battery": is_on_battery, "idle_s": idle_s, "quiet_time_s": 0 }).to_string(),
        )?;
        Ok(std::fs::rename(&partial, partial.with_extension("json"))?)
    }
}

async fn status_when(node: &TestNode, what: &str, holds: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
    let read = async || {
        let status = node.admin("/status").await.map_err(|error| format!("{error:#}"))?;
        if holds(&status) { Ok(status) } else { Err(format!("{} {}", status["machine"], status["doing"])) }
    };
    until(what, LIMIT, read).await
}

fn serves(status: &Value) -> bool {
    status["serving"][0].is_object()
}

fn traffic(status: &Value) -> u64 {
    status["machine"]["traffic"]["bytes"].as_u64().unwrap_or_default()
}

async fn pauses_and_returns(cycles: usize) -> anyhow::Result<()> {
    let name = format!("A long Game {}", std::process::id());
    let options = ["--when-idle", "3m", "--pause-for", &format!("{}.exe", name.to_uppercase())];
    let mut pool = Pool::open("guest-pauses", 0).await?.with_volunteer("volunteer", &options).await?;
    let game = pool.mesh.root().join(name);
    std::os::unix::fs::symlink("/bin/sleep", &game)?;
    let job = pool.submit("checked", 100_000, 4, 1).await?;
    let volunteer = &pool.mesh[VOLUNTEER];
    let status = status_when(volunteer, "it serves without sensors", serves).await?;
    ensure!(status["machine"]["sensor_warnings"].to_string().contains("idle time is unknown"), "{status}");

    let mut slowest = Duration::ZERO;
    for cause in ["battery", "user_active", "program"].into_iter().cycle().take(cycles) {
        status_when(volunteer, "it has a completion", |status| status["serving"][0]["queue"].as_u64() > Some(0))
            .await?;
        pool.set_sensors(cause == "battery", if cause == "user_active" { 179 } else { 180 })?;
        let start_game = || tokio::process::Command::new(&game).arg("600").kill_on_drop(true).spawn();
        let running = (cause == "program").then(start_game).transpose()?;
        let begun = Instant::now();
        let status = status_when(volunteer, cause, |status| {
            !serves(status) && status["machine"]["pause_reasons"][0]["cause"] == cause
        })
        .await?;
        slowest = slowest.max(begun.elapsed());
        let reason = status["machine"]["pause_reasons"][0]["text"].as_str().context("a text")?;
        ensure!(volunteer.cli(&["status"]).await?.stdout.contains(reason));
        drop(running);
        pool.set_sensors(false, 180)?;
        status_when(volunteer, "it serves again", serves).await?;
        ensure!(std::fs::read_to_string(volunteer.log())?.contains(reason));
    }
    eprintln!("the slowest of {cycles} pauses took {slowest:.1?}; {}", tokens_of(&pool.steps().await?, |_| true));
    ensure!(slowest < patience(PAUSES_WITHIN));
    ensure!(!std::fs::read_to_string(pool.mesh[0].log())?.contains("is suspended"));
    ensure!(pool.model().await?["ledger"]["aborted"] == 0);
    pool.mesh[0].cli_json(&["job", "stop", &job]).await?;
    finish(&mut pool.mesh).await?;
    pool.mesh.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_reason_pauses_a_volunteer_and_is_named() -> anyhow::Result<()> {
    pauses_and_returns(3).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes three minutes: `make acceptance` runs it"]
async fn twenty_pauses_lose_nothing_and_cause_no_suspension() -> anyhow::Result<()> {
    pauses_and_returns(20).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_preview_has_the_real_download_and_traffic_stops_at_its_limit() -> anyhow::Result<()> {
    let mut pool = Pool::open("guest-traffic", 0).await?;
    pool.submit("checked", 100_000, 4, 1).await?;
    pool.mesh.reach(2, LIMIT).await?;
    // Without a client the model stays at one version, once the episodes that have ended are trained.
    pool.mesh.stop(1).await?;
    let data = pool.mesh.root().join("newcomer");
    let words =
        ["--data", &data.to_string_lossy(), "doctor", "--json", "--device=cpu", "--ticket", &pool.ticket.to_string()];
    let before = traffic(&pool.mesh[0].admin("/status").await?);
    let report: Value = serde_json::from_str(&starling(&words).await?.stdout)?;
    ensure!(traffic(&pool.mesh[0].admin("/status").await?) - before < 300_000, "the doctor downloads no weights");
    let model = &report["ticket"]["models"][0];
    ensure!(
        model["model"] == MODEL && model["does_not_fit"].is_null() && model["sizes"]["day_bytes"].is_u64(),
        "{report}"
    );
    let download = model["sizes"]["download_bytes"].as_u64().context("a size")?;

    let pool = pool.with_volunteer("volunteer", &["--traffic", "20MB"]).await?;
    let joined = traffic(&status_when(&pool.mesh[VOLUNTEER], "it serves", serves).await?);
    ensure!(joined.abs_diff(download) < download / 10, "{download} bytes were announced, and {joined} moved");
    let log = std::fs::read_to_string(pool.mesh[VOLUNTEER].log())?;
    // A start does not wait for a mesh that an overloaded machine has slowed down.
    ensure!(log.contains("fits this machine") || log.contains("has not responded yet"), "{log}");
    let mut pool = pool.with_volunteer("selective", &["--serve-models", "another"]).await?;
    pool.mesh.start(1).await?;
    let is_at_limit = |status: &Value| status["machine"]["pause_reasons"][0]["cause"] == "traffic";
    status_when(&pool.mesh[VOLUNTEER], "it reaches its limit", is_at_limit).await?;
    pool.mesh.stop(VOLUNTEER).await?;
    pool.mesh.start(VOLUNTEER).await?;
    ensure!(pool.mesh[VOLUNTEER].cli(&["node", "resume"]).await?.stdout.contains("stays paused"));
    pool.mesh.reach(pool.mesh.version().await + 10, LIMIT).await?;
    let status = pool.mesh[VOLUNTEER].admin("/status").await?;
    eprintln!("{download} bytes were announced and {joined} moved; the traffic has stopped at {}", traffic(&status));
    ensure!(is_at_limit(&status) && traffic(&status) < 20_000_000 + download, "{status}");
    let selective =
        status_when(&pool.mesh[3], "it says why", |status| status["doing"].to_string().contains("--serve-models"))
            .await?;
    ensure!(!serves(&selective) && traffic(&selective) < download / 4, "{selective}");
    pool.mesh.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn credit_outlasts_jobs_restarts_and_leaders_and_reaches_the_model_card() -> anyhow::Result<()> {
    const NAME: &str = "<b>`Zoë` [x](y) www.example.org";
    let mut pool = Pool::open("guest-credit", 0).await?.with_volunteer("volunteer", &["--name", NAME]).await?;
    pool.mesh = pool.mesh.with_arguments(&[]);
    pool.mesh.add("second", Role::Server).await?;
    for number in 0..2 {
        let job = pool.submit("checked", 100_000, 4, 1).await?;
        let has_credit = |status: &Value| status["machine"]["credit"][number]["tokens"]["trained"].as_u64() > Some(0);
        status_when(&pool.mesh[VOLUNTEER], "it has credit for the job", has_credit).await?;
        until("the status names the volunteer", LIMIT, async || {
            let status = pool.mesh[0].cli(&["status"]).await.map_err(|e| format!("{e:#}"))?.stdout;
            if status.contains(NAME) { Ok(()) } else { Err(status) }
        })
        .await?;
        // The job's last steps are committed while it is away.
        pool.mesh.kill(VOLUNTEER)?;
        pool.mesh[0].cli_json(&["job", "stop", &job]).await?;
        until("the first server has the job's end, and so all its steps", LIMIT, async || {
            let job = pool.model().await.map_err(|e| format!("{e:#}"))?["jobs"][number].take();
            if job["end"].is_null() { Err(job.to_string()) } else { Ok(()) }
        })
        .await?;
        pool.mesh.start(VOLUNTEER).await?;
        if number == 0 {
            pool.mesh[pool.mesh.wait_for_leader().await?].cli_json(&["node", "pause"]).await?;
        }
    }
    let steps = pool.steps().await?;
    ensure!(steps[0].term != steps[steps.len() - 1].term);
    let expected: Vec<Value> =
        steps.chunk_by(|a, b| a.job == b.job).map(|steps| json!(tokens_of(steps, |_| true))).collect();
    let has_all = |status: &Value| {
        status["machine"]["credit"].as_array().into_iter().flatten().map(|job| &job["tokens"]).eq(&expected)
    };
    status_when(&pool.mesh[VOLUNTEER], "its totals are those of the steps", has_all).await?;

    pool.mesh.stop(VOLUNTEER).await?;
    for thanks in [&[][..], &["--thank-volunteers"]] {
        let out = pool.mesh.root().join(format!("export-{}", thanks.len()));
        pool.mesh[0]
            .cli_json(&[&["checkpoint", "export", MODEL, "--out", &out.to_string_lossy()], thanks].concat())
            .await?;
        let card = std::fs::read_to_string(out.join("README.md"))?;
        ensure!(card.contains(&format!("- ``` {NAME} ``` (node ")) != thanks.is_empty(), "{card}");
    }
    std::fs::write(pool.mesh[VOLUNTEER].data().join("credit.json"), [0; 100])?;
    pool.mesh.start(VOLUNTEER).await?;
    let status = status_when(&pool.mesh[VOLUNTEER], "it has counted again", has_all).await?;
    let log = std::fs::read_to_string(pool.mesh[VOLUNTEER].log())?;
    ensure!(log.contains("credit.json is damaged") && !log.contains("not authorized"), "{log}");
    ensure!(status["doing"].to_string().contains("waits for a job"), "{status}");
    pool.mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_volunteer_leaves_a_tenth_of_its_disk_free_unless_it_has_a_quota() -> anyhow::Result<()> {
    let apart = || {
        let mut command = tokio::process::Command::new("unshare");
        command.args(["--map-root-user", "--mount"]).kill_on_drop(true);
        command
    };
    if !apart().arg("true").status().await.is_ok_and(|status| status.success()) {
        starling_fixtures::skip("this machine allows no mount namespace");
        return Ok(());
    }
    let mut mesh = TestMesh::new("guest-disk")?;
    mesh.add("owner", Role::Server).await?;
    let script = r#"mount -t tmpfs -o size=100g starling-test "$STARLING_DATA" || exit
        mkfifo "$STARLING_DATA/input"
        "$0" join "$@" --role server --http 127.0.0.1:0 --threads 1 --stop-on-stdin-eof < "$STARLING_DATA/input" &
        exec 3> "$STARLING_DATA/input"
        until "$0" status > /dev/null; do kill -0 $! || exit; done
        "$0" doctor --verbose; exec 3>&-; wait"#;
    for (kind, options, capacity) in [
        (&["--strangers"][..], &[][..], "capacity for 89.9 GiB"),
        (&["--strangers"], &["--store-quota", "95GiB"], "capacity for 94.9 GiB"),
        (&[], &[], "capacity for 99.8 GiB"),
    ] {
        let (data, ticket) = (tempfile::tempdir()?, mesh[0].cli(&[&["ticket"], kind].concat()).await?.stdout);
        let mut shell = apart();
        shell.args(["sh", "-c", script]).arg(starling_binary()?).arg(ticket.trim()).args(options);
        let output = shell.env("STARLING_DATA", data.path()).output().await?;
        ensure!(String::from_utf8_lossy(&output.stdout).contains(capacity), "{capacity}: {output:?}");
    }
    mesh.passed();
    Ok(())
}
