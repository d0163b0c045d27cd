//! What users wrote against a release, unchanged, on today's program: `tests/released`.

use anyhow::{Context, ensure};
use axum::extract::State;
use axum::routing::post;
use axum::{Json, Router};
use serde_json::{Value, json};
use starling_bootstrap::identity::Ed25519Verifier;
use starling_core::consensus::stored_states;
use starling_protocol::rollout::{open_rollouts, verify_rollout};
use starling_protocol::roster::{Distrust, Level, Strangers};
use starling_protocol::{Hash, RolloutId};
use starling_storage::acknowledged::all_acknowledged;
use starling_storage::schema::{FORMAT_KEY, FORMAT_VERSION};
use starling_storage::{Family, RocksOptions, RocksStore, SharedStore, Store, blobs, steps};
use starling_tests::released::{put_rows, release};
use starling_tests::{Job, Role, TestMesh, patience, repository, starling, starling_binary, until};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// The releases after the first, with their store formats.
const LATER: [(&str, u32); 2] = [("951351b", 7), ("3b7d51c", 8)];
const LIMIT: Duration = Duration::from_secs(60);
/// What says something of a route's fields, and may be said better. Fields of these names are not meant.
const WORDS: [&str; 8] =
    ["additionalProperties", "description", "examples", "info", "pattern", "required", "summary", "tags"];

/// The files, in `folder`, which job files may find more in.
fn copy_to(folder: &Path) -> anyhow::Result<PathBuf> {
    let files = folder.join("files");
    let copied = Command::new("cp").arg("-r").args([&release(), &files]).status()?;
    ensure!(copied.success(), "cp: {copied}");
    Ok(files)
}

fn read_json(path: &Path) -> anyhow::Result<Value> {
    let text = fs::read_to_string(path).with_context(|| path.display().to_string())?;
    serde_json::from_str(&text).with_context(|| path.display().to_string())
}

/// Where `now` lacks something of `then`, or says otherwise. It may say more.
fn lacks(then: &Value, now: &Value, place: &str) -> Vec<String> {
    match (then, now) {
        (Value::Object(then), Value::Object(now)) => {
            let of_fields = place.ends_with("/properties");
            let kept = then.iter().filter(|(key, _)| of_fields || !WORDS.contains(&key.as_str()));
            kept.flat_map(|(key, then)| lacks(then, now.get(key).unwrap_or(&Value::Null), &format!("{place}/{key}")))
                .collect()
        }
        // Names: of methods, of values.
        (Value::Array(then), Value::Array(now)) if then.iter().all(Value::is_string) => {
            let gone = then.iter().filter(|name| !now.contains(name));
            gone.map(|name| format!("{place}: {name} is gone")).collect()
        }
        (Value::Array(then), Value::Array(now)) if then.len() <= now.len() => {
            let pairs = then.iter().zip(now).enumerate();
            pairs.flat_map(|(i, (then, now))| lacks(then, now, &format!("{place}/{i}"))).collect()
        }
        _ if then == now => Vec::new(),
        _ => vec![format!("{place}: {then} has become {now}")],
    }
}

#[test]
fn every_command_and_flag_is_taken() -> anyhow::Result<()> {
    let binary = starling_binary()?;
    let folder = binary.parent().context("a program lies in a folder")?.display();
    let path = format!("{folder}:{}", std::env::var("PATH")?);
    // What stands before `--help` is read first, and nothing is done.
    let refusal = |line: &str| -> anyhow::Result<Option<String>> {
        let mut shell = Command::new("sh");
        let message = shell.args(["-c", &format!("{line} --help")]).env("PATH", &path).stdin(Stdio::null()).output()?;
        Ok((!message.status.success())
            .then(|| format!("`{line}`: {}", String::from_utf8_lossy(&message.stderr).trim())))
    };
    ensure!(refusal("starling node run --no-such-flag")?.is_some(), "an unknown flag is refused");
    let commands = fs::read_to_string(release().join("commands.txt"))?;
    let refused: Vec<_> = commands.lines().filter_map(|line| refusal(line).transpose()).collect::<Result<_, _>>()?;
    ensure!(refused.is_empty(), "{}", refused.join("\n"));
    Ok(())
}

/// A part of `document` in one spelling, whether it was written by hand or generated: references to generated schemas are
/// resolved, alternatives are merged, and `type` and `const` are lists.
fn flattened(part: &Value, document: &Value) -> Value {
    let Value::Object(fields) = part else {
        return part.as_array().map_or(part.clone(), |all| all.iter().map(|item| flattened(item, document)).collect());
    };
    let mut flat = json!({});
    for (key, value) in fields {
        let one = match (key.as_str(), value) {
            ("$ref", Value::String(path)) if path.contains("/control.") => {
                flattened(document.pointer(&path[1..]).unwrap_or(&Value::Null), document)
            }
            ("anyOf" | "oneOf", Value::Array(alternatives)) => {
                let mut merged = json!({});
                alternatives.iter().for_each(|alternative| merge(&mut merged, flattened(alternative, document)));
                merged
            }
            ("type", Value::String(_)) => json!({ "type": [value] }),
            ("const", _) => json!({ "enum": [value] }),
            _ => json!({ key: flattened(value, document) }),
        };
        merge(&mut flat, one);
    }
    flat
}

fn merge(into: &mut Value, more: Value) {
    match (into, more) {
        (Value::Object(into), Value::Object(more)) => {
            more.into_iter().for_each(|(key, value)| merge(into.entry(key).or_insert(Value::Null), value));
        }
        (Value::Array(into), Value::Array(more)) => into.extend(more),
        (into, more) => *into = more,
    }
}

#[test]
fn every_route_and_field_is_there() -> anyhow::Result<()> {
    let now = read_json(&repository().join("docs/openapi.json"))?;
    for commit in ["794d224", "951351b", "3b7d51c", "87e6bf3", "9d5812c"] {
        let then = read_json(&release().with_file_name(commit).join("openapi.json"))?;
        let mut gone = lacks(&flattened(&then, &then), &flattened(&now, &now), commit);
        // The documents allowed a string as an export's version, which no release ever sent.
        gone.retain(|what| !(what.contains("/checkpoints/") && what.ends_with("/version/type: \"string\" is gone")));
        ensure!(gone.is_empty(), "{}", gone.join("\n"));
    }
    Ok(())
}

/// Takes what `starling job submit` posts to its node.
struct Post {
    data: tempfile::TempDir,
    posted: mpsc::Receiver<Value>,
}

async fn take(State(keep): State<mpsc::Sender<Value>>, Json(submission): Json<Value>) -> Json<Value> {
    let _closed = keep.send(submission).await;
    Json(json!({ "job": "0".repeat(32), "model": "any", "created": false }))
}

impl Post {
    async fn open() -> anyhow::Result<Self> {
        let (keep, posted) = mpsc::channel(1);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let data = tempfile::tempdir()?;
        let node = json!({
            "pid": std::process::id(), "node": "1".repeat(64), "http": format!("http://{}", listener.local_addr()?),
            "addresses": [],
        });
        fs::write(data.path().join("node.json"), node.to_string())?;
        fs::write(data.path().join("admin.token"), "any")?;
        let app = Router::new().route("/starling/v1/jobs", post(take)).with_state(keep);
        tokio::spawn(async move { axum::serve(listener, app).await });
        Ok(Self { data, posted })
    }

    async fn spec_of(&mut self, job: &Path) -> anyhow::Result<Value> {
        let output = starling(&[Path::new("--data"), self.data.path(), "job".as_ref(), "submit".as_ref(), job]).await?;
        ensure!(output.code == Some(0), "{}: {}", job.display(), output.stderr);
        Ok(self.posted.try_recv()?["spec"].take())
    }
}

#[tokio::test]
async fn job_files_mean_what_they_meant() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let jobs = copy_to(folder.path())?.join("jobs");
    // Weights are not looked at before the node reads them.
    fs::create_dir(jobs.join("model"))?;
    fs::write(jobs.join("model/config.json"), "{}")?;
    let meaning = read_json(&jobs.join("meaning.json"))?;
    let mut post = Post::open().await?;
    let mut changed = Vec::new();
    for (file, then) in meaning["files"].as_object().context("job files")? {
        // Adapters have another default algorithm since 0.6.0, and the changelog names this key to keep the former one.
        let text = fs::read_to_string(jobs.join(file))?;
        if text.contains("[trainer.lora]") && !text.contains("algorithm") {
            fs::write(jobs.join(file), format!("algorithm = 'grpo'\n{text}"))?;
        }
        changed.extend(lacks(then, &post.spec_of(&jobs.join(file)).await?, file));
    }
    let small = fs::read_to_string(jobs.join("small.toml"))?;
    let job = jobs.join("job.toml");
    for (algorithm, then) in meaning["algorithms"].as_object().context("algorithms")? {
        fs::write(&job, format!("algorithm = {algorithm}\n{small}"))?;
        changed.extend(lacks(then, &post.spec_of(&job).await?["trainer"]["algorithm"], algorithm));
    }
    ensure!(changed.is_empty(), "{}", changed.join("\n"));
    Ok(())
}

/// One mesh for all that trains: agents with both helper files, adapters, AgentJet's client.
#[tokio::test]
async fn agents_job_files_and_agentjets_requests_train() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("released")?;
    let files = copy_to(mesh.root())?;
    let file = |name: &str| files.join(name).display().to_string();
    mesh.add("server", Role::Server).await?;
    mesh.add("client", Role::Deployed { slots: 2 }).await?;
    let run = async |arguments: &[&str]| -> anyhow::Result<Value> {
        mesh[0].cli_json(arguments).await.with_context(|| format!("starling {}", arguments.join(" ")))
    };
    let trained = async |job: &str| -> anyhow::Result<()> {
        let watched = mesh[0].cli(&["job", "watch", job]).await?;
        ensure!(watched.code == Some(0) && watched.stdout.contains("finished"), "{job}: {watched:?}");
        Ok(())
    };
    run(&["job", "submit", &file("jobs/small.toml")]).await?;
    run(&["agent", "deploy", &file("agents/python")]).await?;
    trained("small").await?;
    run(&["agent", "deploy", &file("agents/node")]).await?;
    run(&["job", "submit", &file("jobs/adapters.toml")]).await?;
    trained("adapters").await?;
    let agents = run(&["agent", "list"]).await?;
    for (i, name) in ["node", "solver"].into_iter().enumerate() {
        let agent = &agents["bundles"][i];
        ensure!(agent["name"] == name && agent["trained"]["episodes"] == 2, "{name}: {agents}");
    }

    let mut client = tokio::process::Command::new("python3");
    client
        .arg(file("agentjet.py"))
        .args([mesh[0].http(), starling_tests::MODEL])
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let client =
        tokio::time::timeout(patience(LIMIT), client.output()).await.context("AgentJet's client did not end")??;
    ensure!(client.status.success(), "{}", String::from_utf8_lossy(&client.stderr));

    run(&["checkpoint", "export", starling_tests::MODEL, "--out", &file("jobs/model")]).await?;
    for job in ["everything", "callers", "scores"] {
        run(&["job", "submit", &file(&format!("jobs/{job}.toml"))]).await?;
    }
    mesh.stop_all().await?;
    mesh.read_stores()?.ensure_clean()?;
    mesh.passed();
    Ok(())
}

/// The folder of that release's node, as it was before its job's first step. Chunks of weights and tasks are no part of
/// the rows, but those of then lie in this repository unchanged.
fn restore_node(data: &Path) -> anyhow::Result<()> {
    put_rows(&release(), &data.join("store"), before_entry(5))?;
    let store = RocksStore::open(data.join("store"), &RocksOptions::default())?;
    for folder in ["node/embedded", "tasks/sums", "tasks/calculator"] {
        for file in fs::read_dir(repository().join(folder))? {
            blobs::put_manifest_bytes(&store, &fs::read(file?.path())?)?;
        }
    }
    fs::copy(release().join("identity.key"), data.join("identity.key"))?;
    let network = "c996a5ab56f44258b29deb1571ac250913447742f2b9bc39b136f3e89b5d0072";
    fs::write(data.join("mesh.json"), json!({ "network": network, "nodes": [] }).to_string())?;
    Ok(())
}

#[tokio::test]
async fn a_node_that_is_updated_trains_on_with_one_that_joins() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("updated")?;
    restore_node(&mesh.root().join("kept"))?;
    mesh.add("kept", Role::Server).await?;
    let status = until("its owner is named", LIMIT, async || {
        let status = mesh[0].admin("/status").await.map_err(|e| format!("{e:#}"))?;
        if status["doing"].to_string().contains("starling-byte had no owner") {
            Ok(status)
        } else {
            Err(status.to_string())
        }
    })
    .await?;
    ensure!(status["network"].as_str().is_some_and(|id| id.starts_with("c996a5ab")), "the mesh keeps its id: {status}");
    // The job's own episodes of then train.
    mesh.reach(2, LIMIT).await?;
    mesh.add("joined", Role::Server).await?;
    mesh.add("client", Role::rust_agent(4)?).await?;
    until("both servers vote, and the newcomers are invited", LIMIT, async || {
        let view = mesh[0].admin(&format!("/models/{}", starling_tests::MODEL)).await.map_err(|e| format!("{e:#}"))?;
        let members = mesh[0].admin("/members").await.map_err(|e| format!("{e:#}"))?;
        let roster = &members["models"][0]["roster"];
        let are_invited = [1, 2].iter().all(|i| roster["members"][mesh[*i].id()]["grant"].is_string());
        let votes = view["voters"].as_array().map_or(0, Vec::len);
        // Whoever submitted the newest job.
        let owns = roster["owners"] == json!([mesh[0].id()]);
        if are_invited && votes == 2 && owns { Ok(()) } else { Err(format!("{votes} vote, {members}")) }
    })
    .await?;
    mesh.submit(1, &Job::tiny("on", 3)).await?;
    mesh.reach(5, LIMIT).await?;
    mesh.stop_all().await?;
    mesh.read_stores()?.ensure_clean()?;
    mesh.passed();
    Ok(())
}

/// The store of a node of that release opens as it is, and is of today's format then.
#[test]
fn a_store_is_whole() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    put_rows(&release(), folder.path(), |_, _| true)?;
    let open = || RocksStore::open(folder.path(), &RocksOptions::default());
    let format = |store: &RocksStore| store.get(Family::Meta, FORMAT_KEY);
    ensure!(format(&RocksStore::open_read_only(folder.path())?)? == Some(6_u32.to_be_bytes().to_vec()), "read only");
    let store = open()?;
    ensure!(format(&store)? == Some(FORMAT_VERSION.to_be_bytes().to_vec()), "the format is noted");
    let rollouts = store.scan(Family::Rollouts, &[], None, usize::MAX)?;
    let envelopes: Vec<&[u8]> = rollouts.iter().map(|(_, envelope)| &envelope[..]).collect();
    let opened = open_rollouts(&envelopes, &Ed25519Verifier).into_iter().collect::<Result<Vec<_>, _>>()?;
    // What no step took trains on if the servers that signed for it are invited.
    for envelope in envelopes {
        let v = verify_rollout(RolloutId::of(envelope), envelope, &Ed25519Verifier)?;
        let vouched = |level| Strangers::Unsaid.vouch(&v, |_| level);
        ensure!(v.is_of_former_release && vouched(Level::Invited).is_ok(), "{:?}", vouched(Level::Invited));
        ensure!(matches!(vouched(Level::Stranger), Err(Distrust::Receipt { .. })), "{:?}", vouched(Level::Stranger));
    }
    let model = opened[0].model.clone();
    let versions: Vec<u64> = steps::steps(&store, &model)?.iter().map(|step| step.version.0).collect();
    let acknowledged = all_acknowledged(&store)?.len();
    ensure!((opened.len(), acknowledged, &versions[..]) == (198, 198, &[1, 2]), "{acknowledged}, {versions:?}");
    Ok(())
}

/// Selects the rows that a node had before the entry of its log with this index.
fn before_entry(index: u64) -> impl Fn(&str, &[u8]) -> bool {
    move |family, key| match family {
        "raft_log" => key.last_chunk().is_some_and(|last| u64::from_be_bytes(*last) < index),
        "raft_meta" => [&b"inviter"[..], b"lineage", b"vote"].iter().any(|name| key.ends_with(name)),
        "models" | "consumed" => false,
        _ => true,
    }
}

#[test]
fn the_flags_of_later_releases_are_taken() -> anyhow::Result<()> {
    let binary = starling_binary()?;
    let mut tried = std::collections::BTreeSet::new();
    for commit in ["951351b", "3b7d51c", "87e6bf3", "9d5812c"] {
        let commands = read_json(&release().with_file_name(commit).join("commands.json"))?;
        for (command, flags) in commands.as_object().context("commands")? {
            for (flag, takes_value) in flags.as_object().context("flags")? {
                let flag = if takes_value == true { format!("{flag}=x") } else { flag.clone() };
                if !tried.insert((command.clone(), flag.clone())) {
                    continue;
                }
                let output = Command::new(&binary).args(command.split_whitespace()).args([&flag, "--help"]).output()?;
                let error = String::from_utf8_lossy(&output.stderr);
                ensure!(output.status.success() || error.contains("invalid value 'x'"), "{command} {flag}: {error}");
            }
        }
    }
    Ok(())
}

#[test]
fn the_stores_of_later_releases_are_whole() -> anyhow::Result<()> {
    for (commit, format) in LATER {
        let folder = tempfile::tempdir()?;
        put_rows(&release().with_file_name(commit), folder.path(), |_, _| true)?;
        let stored = RocksStore::open_read_only(folder.path())?.get(Family::Meta, FORMAT_KEY)?;
        ensure!(stored == Some(format.to_be_bytes().to_vec()), "{commit}: {stored:?}");
        let store: SharedStore = Arc::new(RocksStore::open(folder.path(), &RocksOptions::default())?);
        let rollouts = store.scan(Family::Rollouts, &[], None, usize::MAX)?;
        for (_, envelope) in &rollouts {
            verify_rollout(RolloutId::of(envelope), envelope, &Ed25519Verifier)?;
        }
        let (model, state) = stored_states(&store)?.into_iter().next().context("a model")?;
        let jobs: Vec<_> = state.jobs.iter().map(|job| (job.spec.name.as_str(), job.steps)).collect();
        ensure!(jobs == [("whole", 2), ("kept", 2)], "{commit}: {jobs:?}");
        let counts = (rollouts.len(), all_acknowledged(&*store)?.len(), steps::steps(&*store, &model)?.len());
        ensure!(counts == (96, 96, 4), "{commit}: {counts:?}");
    }
    Ok(())
}

/// Trained weights would be too large for the repository, so each node starts before its first step.
#[tokio::test]
async fn nodes_of_later_releases_train_on_their_stored_rollouts_and_take_their_job_files() -> anyhow::Result<()> {
    let weights = fs::read(repository().join("node/embedded/model.safetensors"))?;
    for (commit, format) in LATER {
        let mut mesh = TestMesh::new(commit)?;
        let (files, data) = (release().with_file_name(commit), mesh.root().join("kept"));
        let store = data.join("store");
        put_rows(&files, &store, before_entry(4))?;
        if format < 8 {
            blobs::put_manifest_bytes(&RocksStore::open(&store, &RocksOptions::default())?, &weights)?;
        } else {
            fs::write(store.join("files").join(Hash::of(&weights).to_string()), &weights)?;
        }
        for name in ["identity.key", "mesh.json"] {
            fs::copy(files.join(name), data.join(name))?;
        }
        mesh.add("kept", Role::Server).await?;
        mesh.reach(2, LIMIT).await?;
        // Releases 0.4.0 and 0.5.0 have the store format of 0.3.0, so their job files go to this node too.
        let releases = if format == 8 { vec![commit, "87e6bf3", "9d5812c"] } else { vec![commit] };
        for release in releases {
            for file in fs::read_dir(files.with_file_name(release).join("jobs"))? {
                let job = file?.path().display().to_string();
                if job.ends_with(".toml") {
                    mesh[0].cli_json(&["job", "submit", &job]).await?;
                }
            }
        }
        mesh.stop_all().await?;
        mesh.passed();
    }
    Ok(())
}
