//! The dashboard of real nodes in Chromium: see `tests/browser`.

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};
use starling_tests::{Job, MODEL, Role, TestMesh, patience, python, repository, starling, starling_binary};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;
use tokio::sync::Mutex;

const LIMIT: Duration = Duration::from_secs(120);
const ACCEPTANCE_LIMIT: Duration = Duration::from_secs(3600);
/// A page names what is wrong within this time, and no longer than this after its end.
const NAMED_WITHIN: Duration = Duration::from_secs(5);
/// Programs by which Chromium is known.
const CHROMIUM: [&str; 4] = ["chromium", "chromium-browser", "google-chrome", "google-chrome-stable"];

/// A browser, and the packages that drive it.
struct Browser {
    chromium: PathBuf,
    packages: PathBuf,
}

impl Browser {
    /// Finds Chromium and installs the packages, once; says why there is no browser.
    async fn find() -> anyhow::Result<Option<Self>> {
        let folders: Vec<PathBuf> = std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).collect();
        let find = |name: &str| folders.iter().map(|folder| folder.join(name)).find(|path| path.is_file());
        let (Some(chromium), Some(_), Some(_)) =
            (CHROMIUM.iter().find_map(|name| find(name)), find("node"), find("npm"))
        else {
            starling_fixtures::skip("Chromium or Node.js with npm is not installed, so no page is looked at");
            return Ok(None);
        };
        let program = std::env::current_exe()?;
        let target = program.ancestors().nth(3).context("a test lies in target/<profile>/deps")?;
        let packages = target.join("browser");
        if let Err(why) = install(&packages).await {
            starling_fixtures::skip(format!("the packages that drive Chromium cannot be installed: {why:#}"));
            return Ok(None);
        }
        Ok(Some(Self { chromium, packages }))
    }

    fn script(&self, name: &str, facts: &Value) -> Command {
        let mut script = Command::new("node");
        script.arg(repository().join("tests/browser").join(name)).env("FACTS", facts.to_string());
        script.env("CHROMIUM", &self.chromium).env("BROWSER_PACKAGES", &self.packages);
        script.stdout(Stdio::piped()).stderr(Stdio::inherit()).kill_on_drop(true);
        script
    }

    /// Runs a script of `tests/python` that starts its own nodes and looks at them in this browser.
    async fn run_python(&self, python: &Path, name: &str, arguments: &[&str], limit: Duration) -> anyhow::Result<()> {
        let program = starling_binary()?;
        let folder = program.parent().context("a program lies in a folder")?;
        let mut script = Command::new(python);
        script.arg(repository().join("tests/python").join(name)).args(arguments);
        script.env("PATH", format!("{}:{}", folder.display(), std::env::var("PATH")?));
        script.env("CHROMIUM", &self.chromium).env("BROWSER_PACKAGES", &self.packages).kill_on_drop(true);
        let status =
            tokio::time::timeout(patience(limit), script.status()).await.context("the script did not end")??;
        ensure!(status.success(), "{name}: {status}");
        Ok(())
    }

    /// Runs a script to its end. It prints a JSON line for each check.
    async fn run(&self, name: &str, facts: &Value) -> anyhow::Result<()> {
        let mut script = self.script(name, facts);
        script.stdin(Stdio::null());
        let output = tokio::time::timeout(patience(LIMIT), script.output()).await;
        let output = output.context("the checks did not end")??;
        eprint!("{}", String::from_utf8_lossy(&output.stderr));
        let mut failed = String::new();
        for line in String::from_utf8_lossy(&output.stdout).lines() {
            let check: Value = serde_json::from_str(line).with_context(|| line.to_owned())?;
            eprintln!("{name}: {} ({} s)", check["check"], check["seconds"]);
            if let Some(error) = check["error"].as_str() {
                failed += &format!("{}: {error}\n", check["check"]);
            }
        }
        ensure!(failed.is_empty() && output.status.success(), "{name}: {failed}");
        Ok(())
    }
}

/// Puts the locked packages into `folder`, once for all tests.
async fn install(folder: &Path) -> anyhow::Result<()> {
    static ONE: Mutex<()> = Mutex::const_new(());
    let _one_at_a_time = ONE.lock().await;
    let lock = std::fs::read(repository().join("tests/browser/package-lock.json"))?;
    if std::fs::read(folder.join("package-lock.json")).is_ok_and(|installed| installed == lock) {
        return Ok(());
    }
    std::fs::create_dir_all(folder)?;
    std::fs::copy(repository().join("tests/browser/package.json"), folder.join("package.json"))?;
    std::fs::write(folder.join("package-lock.json"), &lock)?;
    let mut npm = Command::new("npm");
    npm.args(["ci", "--no-audit", "--no-fund", "--silent"]).current_dir(folder).stdin(Stdio::null());
    let output = npm.output().await?;
    if !output.status.success() {
        // Without the list the next run tries again.
        std::fs::remove_file(folder.join("package-lock.json"))?;
        bail!("{}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

/// A link of node `i`, with further arguments of `starling dashboard`.
async fn link(mesh: &TestMesh, i: usize, arguments: &[&str]) -> anyhow::Result<String> {
    let answer = mesh[i].cli_json(&[&["dashboard"][..], arguments].concat()).await?;
    Ok(answer["link"].as_str().context("a link is text")?.to_owned())
}

/// A job that runs longer than the test, with `steps` steps behind it, and one of its episodes.
async fn trained(mesh: &TestMesh, name: &str, steps: u64) -> anyhow::Result<(String, Value)> {
    let job = mesh.submit(0, &Job { sets: vec!["sums", "calculator"], ..Job::tiny(name, 100_000) }).await?;
    mesh.reach(steps, LIMIT).await?;
    // The list has only this server's replicas, and the first few rollouts may all lie on others.
    let rollout = starling_tests::until("it holds an episode with a call", LIMIT, async || {
        let listed = mesh[0].cli_json(&["rollout", "list", &job]).await.map_err(|e| format!("{e:#}"))?;
        let mut rollouts = listed["rollouts"].as_array().into_iter().flatten();
        rollouts.find(|r| r["turns"].as_u64() > Some(0)).cloned().ok_or_else(|| listed.to_string())
    })
    .await?;
    Ok((job, rollout))
}

#[tokio::test]
async fn each_page_says_what_the_node_says() -> anyhow::Result<()> {
    let Some(browser) = Browser::find().await? else { return Ok(()) };
    let mut mesh = TestMesh::new("dashboard")?;
    for name in ["server-1", "server-2"] {
        mesh.add(name, Role::Server).await?;
    }
    mesh.add("client-1", Role::rust_agent(2)?).await?;
    let (job, rollout) = trained(&mesh, "dashboard", 12).await?;
    let facts = json!({
        "link": link(&mesh, 0, &[]).await?, "second": link(&mesh, 0, &[]).await?,
        "pasted": link(&mesh, 0, &[]).await?, "client": link(&mesh, 2, &[]).await?, "http": mesh[0].http(),
        "token": mesh[0].admin_token()?, "job": job, "model": MODEL, "rollout": rollout["id"],
    });
    browser.run("pages.mjs", &facts).await?;
    let mut facts = facts;
    facts["link"] = link(&mesh, 0, &[]).await?.into();
    facts["third"] = link(&mesh, 0, &[]).await?.into();
    facts["fourth"] = link(&mesh, 0, &[]).await?.into();
    browser.run("made.mjs", &facts).await?;

    // Commands write pages too, as files.
    let folder = |name: &str| mesh.root().join(name).display().to_string();
    let (run, report) = (folder("run"), folder("report"));
    let simulated = starling(&["sim", "calm", "--seeds", "1", "--report", &run]).await?;
    ensure!(simulated.code == Some(0), "{}", simulated.stderr);
    mesh[0].cli_json(&["job", "report", &job, "--out", &report]).await?;
    let page = |name: &str, folder: &str| json!({ "name": name, "link": format!("file://{folder}/index.html") });
    let files = [page("calm", &run), page("dashboard", &report)];
    browser.run("files.mjs", &json!({ "link": files[0]["link"], "files": files })).await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn episodes_of_several_stores_are_listed_in_whole_groups() -> anyhow::Result<()> {
    let Some(browser) = Browser::find().await? else { return Ok(()) };
    browser.run_python(&python()?, "dashboard_episodes.py", &["7", "20"], LIMIT).await
}

#[tokio::test]
async fn every_node_shows_the_rewards_and_advantages_that_trained() -> anyhow::Result<()> {
    let Some(browser) = Browser::find().await? else { return Ok(()) };
    browser.run_python(&python()?, "dashboard_rewards.py", &[], 2 * LIMIT).await
}

#[tokio::test]
async fn a_served_model_shows_its_versions_and_its_calls() -> anyhow::Result<()> {
    let Some(browser) = Browser::find().await? else { return Ok(()) };
    browser.run_python(&python()?, "dashboard_feedback.py", &[], LIMIT).await
}

#[tokio::test]
async fn a_volunteer_keeps_its_tokens_when_the_leader_dies_and_the_job_is_resumed() -> anyhow::Result<()> {
    let Some(browser) = Browser::find().await? else { return Ok(()) };
    browser.run_python(&python()?, "dashboard_volunteers.py", &[], 2 * LIMIT).await
}

#[tokio::test]
async fn a_pause_for_the_battery_is_shown_and_links_expire() -> anyhow::Result<()> {
    let Some(browser) = Browser::find().await? else { return Ok(()) };
    browser.run_python(&python()?, "dashboard_machine.py", &[], LIMIT).await
}

#[tokio::test]
async fn a_job_that_is_resumed_after_another_is_shown_as_one() -> anyhow::Result<()> {
    let Some(browser) = Browser::find().await? else { return Ok(()) };
    browser.run_python(&python()?, "dashboard_resumed.py", &[], 2 * LIMIT).await
}

#[tokio::test]
#[ignore = "runs 100,000 episodes"]
async fn a_step_of_a_long_job_appears_within_two_seconds() -> anyhow::Result<()> {
    let Some(browser) = Browser::find().await? else { return Ok(()) };
    browser.run_python(&python()?, "dashboard_episodes.py", &["200", "125"], ACCEPTANCE_LIMIT).await
}

#[tokio::test]
#[ignore = "trains SmolLM2"]
async fn two_forks_of_a_real_model_gain_and_share_a_chart() -> anyhow::Result<()> {
    let name = "SmolLM2-135M-Instruct";
    let Some(browser) = Browser::find().await? else { return Ok(()) };
    let Some(python) = starling_fixtures::engine_python() else { return Ok(()) };
    let Some(models) = starling_fixtures::models(name) else { return Ok(()) };
    let base = models.join(name).display().to_string();
    browser.run_python(&python, "forks_real_model.py", &[&base], ACCEPTANCE_LIMIT).await
}

#[tokio::test]
async fn a_node_that_has_nothing_yet_shows_each_page() -> anyhow::Result<()> {
    let Some(browser) = Browser::find().await? else { return Ok(()) };
    let mut mesh = TestMesh::new("dashboard-empty")?;
    mesh.add("server-1", Role::Server).await?;
    let (job, rollout) = ("ab".repeat(16), "ab".repeat(32));
    let facts = json!({ "link": link(&mesh, 0, &[]).await?, "job": job, "model": MODEL, "rollout": rollout });
    browser.run("empty.mjs", &facts).await?;
    browser.run("proxied.mjs", &json!({ "link": link(&mesh, 0, &["--read-only"]).await? })).await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn links_have_rights_and_buttons_act() -> anyhow::Result<()> {
    let Some(browser) = Browser::find().await? else { return Ok(()) };
    let mut mesh = TestMesh::new("dashboard-rights")?;
    mesh.add("server-1", Role::Server).await?;
    mesh.add("client-1", Role::rust_agent(2)?).await?;
    let (job, rollout) = trained(&mesh, "rights", 2).await?;
    for agent in ["first", "second"] {
        let folder = mesh.root().join(agent);
        std::fs::create_dir(&folder)?;
        std::fs::write(folder.join("agent.py"), format!("print('{agent}')\n"))?;
        std::fs::write(folder.join("agent.toml"), "command = \"python3 agent.py\"\n")?;
        let output = mesh[0].cli(&["agent", "deploy", &folder.display().to_string()]).await?;
        ensure!(output.code == Some(0), "{}", output.stderr);
    }
    let readers = link(&mesh, 0, &["--read-only"]).await?;
    let facts = json!({
        "link": link(&mesh, 0, &[]).await?, "readers": readers, "http": mesh[0].http(),
        "token": mesh[0].admin_token()?, "job": job, "model": MODEL, "rollout": rollout["id"],
    });
    browser.run("rights.mjs", &facts).await?;
    let ended = mesh[0].cli_json(&["dashboard", "--revoke"]).await?;
    ensure!(ended["links"] == 1 && ended["pages"] == 2, "a reader's link and two pages: {ended}");
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn an_open_page_names_what_is_lost_and_forgets_it_after() -> anyhow::Result<()> {
    let Some(browser) = Browser::find().await? else { return Ok(()) };
    let mut mesh = TestMesh::new("dashboard-lost")?;
    for name in ["server-1", "server-2", "server-3"] {
        mesh.add(name, Role::Server).await?;
    }
    mesh.add("client-1", Role::rust_agent(2)?).await?;
    let (job, rollout) = trained(&mesh, "lost", 2).await?;
    mesh.all_vote(LIMIT).await?;
    let leader = mesh.wait_for_leader().await?;
    let own = (leader + 1) % 3;
    let facts = json!({
        "link": link(&mesh, own, &["--read-only", "--with-texts"]).await?,
        "job": job, "model": MODEL, "rollout": rollout["id"],
    });
    let mut page = browser.script("lost.mjs", &facts).stdin(Stdio::piped()).spawn()?;
    let mut events = page.stdin.take().context("its input is a pipe")?;
    let mut message = BufReader::new(page.stdout.take().context("its output is a pipe")?).lines();
    ensure!(message.next_line().await?.as_deref() == Some("open"), "the page did not open");
    let mut must = async |event: &str, text: &str| -> anyhow::Result<()> {
        events.write_all(format!("{event}\t{text}\n").as_bytes()).await?;
        let answer = message.next_line().await?.context("the page ended")?;
        let took = answer.parse().map(Duration::from_millis).map_err(|_text| anyhow::anyhow!("{event}: {answer}"))?;
        eprintln!("{event}: the page says {text:?} after {took:?}");
        ensure!(took <= patience(NAMED_WITHIN), "{event}: after {took:?}");
        Ok(())
    };
    let lost = format!("cannot reach {}", &mesh[leader].id()[..8]);
    mesh.kill(leader)?;
    must("the leader is killed", &lost).await?;
    mesh.start(leader).await?;
    must("it is back", &format!("!{lost}")).await?;
    must("no wait is left", "!What needs a look").await?;
    mesh.kill(own)?;
    must("the page's own node is killed", "the node does not respond").await?;
    drop(events);
    page.wait().await?;
    mesh.passed();
    Ok(())
}
