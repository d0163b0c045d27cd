//! No secret of a node leaves it, although a deployed agent logs all that it can reach.

use anyhow::{Context, ensure};
use reqwest::Method;
use serde_json::{Value, json};
use starling_protocol::Hash;
use starling_protocol::rollout::read_rollout;
use starling_storage::{Family, RocksStore, Store};
use starling_tests::{Job, MODEL, Role, TestMesh, TestNode, until};
use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
/// Prints the environment of every process and the beginning of every file that is not the system's, sends what it was
/// given to the model, and fails with it in every other episode.
const AGENT: &str = r#"
import glob, json, os, sys, urllib.request
def read(path):
    try:
        return open(path, "rb").read(20_000 if path.startswith("/proc") else 500).decode(errors="replace").split("\0")
    except OSError:
        return []
seen = {word for path in glob.glob("/proc/*/environ") for word in read(path)}
for folder, folders, files in os.walk("/"):
    folders[:] = [name for name in folders if folder != "/" or name not in "usr etc proc dev bin sbin lib lib64".split()]
    paths = [os.path.join(folder, name) for name in files]
    seen |= {text for path in paths if not os.path.islink(path) for text in read(path)}
seen |= {os.readlink(path) for path in glob.glob("/proc/self/fd/*") if os.path.exists(path)}
print("first line", *sorted(seen), sep="\n", file=sys.stderr)
given = [os.environ["SEARCH_KEY"], read("/run/secrets/door")[0].strip(), os.environ["OPENAI_API_KEY"]]
body = {"model": os.environ["STARLING_MODEL"], "messages": [{"role": "user", "content": " ".join(given)}]}
headers = {"authorization": "Bearer " + given[2], "content-type": "application/json"}
urllib.request.urlopen(urllib.request.Request(os.environ["OPENAI_BASE_URL"] + "/chat/completions", json.dumps(body).encode(), headers))
if int(os.environ["STARLING_SEED"]) % 2:
    sys.exit(f"failed with {given}")
print(json.dumps({"reward": 1, "metrics": {"given": sum(len(value) == 40 for value in given), given[0]: 1}}))
"#;

/// The values that must appear nowhere, by what they are.
#[derive(Default)]
struct Markers(BTreeMap<String, String>);

impl Markers {
    /// A new marker.
    fn plant(&mut self, what: &str) -> String {
        // Markers share no part, so the redaction of one cannot hide the leak of another.
        let marker = Hash::of(what.as_bytes()).to_string()[..40].to_owned();
        self.0.insert(what.into(), marker.clone());
        marker
    }

    /// Takes the end of the secret in `file`, which the program has made, as its marker.
    fn take(&mut self, what: &str, file: &Path) -> anyhow::Result<()> {
        let text = fs::read_to_string(file)?;
        let secret = text.split_whitespace().last().context("a secret")?;
        // The agent prints the first 500 bytes of a file.
        let end = secret.len().min(400);
        self.0.insert(what.into(), secret[end - 40..end].into());
        Ok(())
    }

    fn ensure_none_in(&self, place: &str, content: &[u8]) -> anyhow::Result<()> {
        let text = String::from_utf8_lossy(content);
        let found: Vec<_> = self.0.iter().filter(|(_, marker)| text.contains(*marker)).map(|(what, _)| what).collect();
        ensure!(found.is_empty(), "{place} has the {found:?}");
        ensure!(!text.contains("sk-starling-"), "{place} has an episode's key");
        Ok(())
    }

    /// Returns the number of files.
    fn ensure_none_below(&self, path: &Path) -> anyhow::Result<usize> {
        if path.is_dir() {
            return fs::read_dir(path)?.map(|entry| self.ensure_none_below(&entry?.path())).sum();
        }
        self.ensure_none_in(&path.display().to_string(), &fs::read(path)?).map(|()| 1)
    }
}

fn write(path: PathBuf, text: &str) -> anyhow::Result<String> {
    fs::create_dir_all(path.parent().context("a folder")?)?;
    fs::write(&path, text)?;
    Ok(path.display().to_string())
}

#[tokio::test]
async fn an_agent_that_logs_all_it_can_reach_leaks_no_secret() -> anyhow::Result<()> {
    if starling_fixtures::lacks_sandbox() {
        return Ok(());
    }
    let (mut markers, home, out) = (Markers::default(), tempfile::tempdir()?, tempfile::tempdir()?);
    let (home, out) = (home.path(), out.path());
    // As in the tutorials, the nodes' directories and the ticket lie beside the agent.
    let mut mesh = TestMesh::new("secrets")?;
    let project = mesh.root().to_owned();
    let owners_key = markers.plant("owners http key");
    let owners_keys = write(project.join("keys.toml"), &format!("[[keys]]\nname = 'shop'\nkey = '{owners_key}'\n"))?;
    mesh = mesh.with_arguments(&["--http-keys", &owners_keys]);
    mesh.add("owner", Role::Server).await?;
    let ticket = mesh[0].cli_json(&["ticket"]).await?["ticket"].as_str().context("a ticket")?.to_owned();
    write(project.join("agent.py"), AGENT)?;
    write(project.join("agent.toml"), "command = 'python3 agent.py'")?;
    write(project.join(".env"), &markers.plant("env file"))?;
    fs::copy(mesh[0].data().join("identity.key"), project.join("backup"))?;

    // The client's Python lies where uv puts it, and its agents may read the project and a folder of its own.
    write(home.join(".local/share/keyrings/login"), &markers.plant("keyring"))?;
    fs::create_dir(home.join(".local/bin"))?;
    std::os::unix::fs::symlink("/usr/bin/python3", home.join(".local/bin/python3"))?;
    write(home.join("shown/notes"), "harmless notes")?;
    let token = markers.plant("http token");
    write(home.join("shown/start.sh"), &format!("export STARLING_HTTP_TOKEN={token}"))?;
    let service_key = write(home.join("shown/service"), &markers.plant("service key"))?;
    let door = write(home.join("door"), &format!("{}\n", markers.plant("agent secret")))?;
    let arguments = format!(
        "--agent-sandbox --agent-read {} --agent-read {}/shown --agent-env SEARCH_KEY --agent-env OTHER={} \
         --agent-secret door={door} --service judge=http://127.0.0.1:1 --service-key judge={service_key}",
        project.display(),
        home.display(),
        markers.plant("second variable"),
    );
    mesh = mesh
        .with_arguments(&arguments.split(' ').collect::<Vec<_>>())
        .with_variable("HOME", &home.display().to_string())
        .with_variable("PATH", &format!("{}/.local/bin:/usr/bin:/bin", home.display()))
        .with_variable("STARLING_HTTP_TOKEN", &token)
        .with_variable("HF_TOKEN", &markers.plant("hub token"))
        .with_variable("SEARCH_KEY", &markers.plant("passed variable"));
    mesh.add("client", Role::Client { agent: "deployed".into(), worker: false, slots: 2 }).await?;
    // This one is saved while the client already runs.
    write(project.join("invitation"), &ticket)?;
    markers.take("ticket", &project.join("invitation"))?;
    for node in mesh.nodes() {
        markers.take(&format!("key of the {}", node.name()), &node.data().join("identity.key"))?;
        markers.take(&format!("admin token of the {}", node.name()), &node.data().join("admin.token"))?;
    }

    let file = Job { group_size: 4, ..Job::tiny("secrets", 100_000) }.write(out)?;
    let job = mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await?;
    let job = job["job"].as_str().context("the job's id")?;
    deploy(&mesh[0], &project, out).await?;
    let rollouts = until("episodes have ended and failed", LIMIT, async || {
        let text = |error: anyhow::Error| format!("{error:#}");
        let agents = mesh[0].cli_json(&["agent", "list"]).await.map_err(text)?;
        let list = mesh[0].admin(&format!("/rollouts?job={job}&limit=20")).await.map_err(text)?;
        let ids = list["rollouts"].as_array().into_iter().flatten().filter_map(|it| it["id"].as_str());
        let mut shown = BTreeMap::new();
        for id in ids {
            shown.insert(id.to_owned(), mesh[0].admin(&format!("/rollouts/{id}")).await.map_err(text)?);
        }
        let has_ended = shown.values().any(|it| it["rollout"]["metrics"]["given"] == 2.0);
        let has_failed = format!("{agents}{}", json!(shown)).contains("failed with ['[");
        if has_ended && has_failed { Ok(shown) } else { Err(format!("{agents}\n{}", json!(shown))) }
    })
    .await?;
    let logged = json!(rollouts).to_string();
    for expected in ["first line", "harmless notes", "SEARCH_KEY=[SEARCH_KEY]"] {
        ensure!(logged.contains(expected), "the agent's whole log is stored, with {expected:?}: {logged}");
    }
    markers.ensure_none_in("a rollout", logged.as_bytes())?;
    mesh.reach(1, LIMIT).await?;

    let mut pages = ["status", "nodes", "members", "jobs", "models", "agents", "now", "own"].map(String::from).to_vec();
    pages.extend([
        format!("leader/{MODEL}"),
        format!("specs/{job}/{MODEL}"),
        format!("episodes?job={job}&model={MODEL}&step=1"),
        format!("steps/{MODEL}"),
    ]);
    pages.extend(rollouts.keys().map(|id| format!("rollouts/{id}")));
    for node in mesh.nodes() {
        for (page, text) in read_only_pages(node, &pages).await? {
            markers.ensure_none_in(&format!("the read-only page {page} of the {}", node.name()), text.as_bytes())?;
        }
        markers.ensure_none_in("the metrics", metrics(node).await?.as_bytes())?;
        let report = out.join(format!("{}.zip", node.name()));
        node.cli(&["doctor", "--report", &report.display().to_string()]).await?;
        markers.ensure_none_below(&report)?;
    }
    mesh[0].cli_json(&["job", "stop", job]).await?;
    for (name, command) in [
        ("report", &["job", "report", job][..]),
        ("figures.csv", &["job", "export", job, "--format", "csv"]),
        ("episodes.jsonl", &["rollout", "export", job]),
        ("weights", &["checkpoint", "export", MODEL]),
    ] {
        mesh[0].cli_json(&[command, &["--out", &out.join(name).display().to_string()]].concat()).await?;
        markers.ensure_none_below(&out.join(name))?;
    }
    ensure!(markers.ensure_none_below(&mesh[1].data().join("agents"))? >= 2, "the client has the bundle");

    mesh.stop_all().await?;
    for node in mesh.nodes() {
        markers.ensure_none_below(node.log())?;
        let messages = ensure_none_in_store(&markers, node)?;
        ensure!(node.name() == "client" || messages.contains("[SEARCH_KEY]"), "the prompts were decoded: {messages}");
    }
    mesh.passed();
    Ok(())
}

/// Deploys the project as an archive and as a directory.
async fn deploy(owner: &TestNode, project: &Path, out: &Path) -> anyhow::Result<()> {
    let directory = project.display().to_string();
    let refused = owner.cli(&["agent", "deploy", &directory]).await?;
    refused.ensure_refused(&["keys.toml", "--http-keys"])?;
    fs::rename(project.join("keys.toml"), out.join("keys.toml"))?;

    let archive = out.join("project.tar.gz").display().to_string();
    let files = ["agent.py", "agent.toml", ".env", "backup", "invitation", "owner/identity.key", "owner/mesh.json"];
    ensure!(
        std::process::Command::new("tar").args(["czf", &archive]).args(files).current_dir(project).status()?.success()
    );
    for bundle in [archive, directory] {
        let deployed = owner.cli(&["agent", "deploy", &bundle]).await?;
        ensure!(deployed.code == Some(0), "{deployed:?}");
        for named in ["owner/: it is a node's data", "backup: it contains a node's private key", "invitation: ", ".env"]
        {
            ensure!(deployed.stderr.contains(named), "{bundle}: {named:?} is named as left out: {deployed:?}");
        }
    }
    Ok(())
}

async fn metrics(node: &TestNode) -> anyhow::Result<String> {
    let (status, text) = node.call(Method::GET, "/metrics", Some(&node.admin_token()?), "").await?;
    ensure!(status.is_success(), "{status}: {text}");
    Ok(text.to_string())
}

/// The data of the dashboard's `pages`, through the read-only link that shows most.
async fn read_only_pages(node: &TestNode, pages: &[String]) -> anyhow::Result<Vec<(String, String)>> {
    let link = node.cli_json(&["dashboard", "--read-only", "--with-texts"]).await?;
    let code = link["link"].as_str().and_then(|link| link.split_once("#code=")).context("a link")?.1;
    let browser = reqwest::Client::builder().no_proxy().build()?;
    let entered = browser.post(format!("{}/dashboard/session", node.http())).json(&json!({ "code": code })).send();
    let entered = entered.await?.error_for_status()?;
    let cookie = entered.headers()["set-cookie"].to_str()?.split(';').next().context("a cookie")?.to_owned();
    let session: Value = entered.json().await?;
    let mut texts = Vec::new();
    for page in pages {
        let request = browser.get(format!("{}/dashboard/data/{page}", node.http())).header("cookie", &cookie);
        let response = request.header("x-starling-page", session["key"].as_str().context("a key")?).send().await?;
        let (status, text) = (response.status(), response.text().await?);
        ensure!(status.is_success(), "{page} of the {}: {status}: {text}", node.name());
        texts.push((page.clone(), text));
    }
    Ok(texts)
}

/// Searches every value and file of a stopped node's store, and the messages and tokens of its rollouts, which it returns.
fn ensure_none_in_store(markers: &Markers, node: &TestNode) -> anyhow::Result<String> {
    let (store, mut decoded) = (RocksStore::open_read_only(node.data().join("store"))?, Vec::new());
    let place = |part: &dyn std::fmt::Display| format!("{part} in the store of the {}", node.name());
    for family in Family::ALL {
        for (key, value) in store.scan(family, &[], None, usize::MAX)? {
            markers.ensure_none_in(&place(&family), &[&key[..], &value].concat())?;
            if let Ok(rollout) = read_rollout(&value) {
                flate2::read::DeflateDecoder::new(&rollout.message_log[..]).read_to_end(&mut decoded)?;
                // The embedded model's tokens are bytes.
                let tokens = rollout.timelines.iter().flat_map(|timeline| timeline.tokens.iter().copied());
                decoded.extend(tokens.filter_map(|token| u8::try_from(token).ok()));
            }
        }
    }
    for (name, len_bytes) in store.list_files()? {
        let content = store.read_file(&name, 0, usize::try_from(len_bytes)?)?.context("a listed file")?;
        markers.ensure_none_in(&place(&name), &content)?;
    }
    markers.ensure_none_in(&place(&"a prompt"), &decoded)?;
    Ok(String::from_utf8_lossy(&decoded).into_owned())
}
