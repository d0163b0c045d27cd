//! Another account on the node's machine, which needs a key for all that is not public and cannot read the store.

use anyhow::{Context, ensure};
use serde_json::json;
use starling_tests::{Job, MODEL, Role, TestMesh, TestNode, repository, until};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use tokio::process::Command;

const NOBODY: u32 = 65534;
const KEY: &str = "0123456789abcdef0123456789abcdef";

fn as_nobody(program: &str) -> Command {
    let mut command = Command::new(program);
    command.uid(NOBODY).gid(NOBODY).env_clear().env("PATH", "/usr/bin:/bin").current_dir("/").kill_on_drop(true);
    command
}

async fn lacks_second_user() -> bool {
    let lacks = as_nobody("true").status().await.is_err();
    if lacks {
        starling_fixtures::skip("only root can run a program as another user");
    }
    lacks
}

/// The status and the whole response that `bash`, as this command runs it, gets from `route`.
async fn call(
    mut bash: Command,
    node: &TestNode,
    route: &str,
    header: &str,
    body: &str,
) -> anyhow::Result<(u16, String)> {
    let (host, port) = node.http().trim_start_matches("http://").rsplit_once(':').context("an address")?;
    let request = format!(
        "{route} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-type: application/json\r\n\
         content-length: {}\r\n{header}\r\n\r\n{body}",
        body.len()
    );
    // Unlike bash's own `printf`, `cat` writes the request at once.
    let script = r#"exec 3<>"/dev/tcp/$0/$1" && cat <<<"$2" >&3 && cat <&3"#;
    let output = bash.args(["-c", script, host, port, &request]).output().await?;
    let response = String::from_utf8_lossy(&output.stdout).into_owned();
    let status = response.split(' ').nth(1).and_then(|status| status.parse().ok());
    Ok((status.with_context(|| format!("{route}: {output:?}"))?, response))
}

/// Each route of the permission table with its credentials.
fn routes() -> anyhow::Result<Vec<(String, String)>> {
    let page = std::fs::read_to_string(repository().join("docs/operations/security.md"))?;
    let mut found = Vec::new();
    for row in page.lines().filter(|line| ["| `GET ", "| `POST "].iter().any(|start| line.starts_with(start))) {
        let cells: Vec<&str> = row.split(" | ").collect();
        let routes = cells[0].split('`').skip(1).step_by(2);
        found.extend(routes.map(|route| (route.replace(['{', '}'], ""), cells[1].to_owned())));
    }
    Ok(found)
}

#[tokio::test]
async fn another_user_is_refused_on_each_route_that_is_not_public_and_the_nodes_own_needs_no_key() -> anyhow::Result<()>
{
    if lacks_second_user().await {
        return Ok(());
    }
    let mesh = TestMesh::new("accounts")?;
    let keys = mesh.root().join("keys.toml");
    std::fs::write(&keys, format!("[[keys]]\nname = 'shop'\nkey = '{KEY}'"))?;
    let mut mesh = mesh.with_arguments(&["--http-keys", &keys.display().to_string()]);
    mesh.add("server", Role::Server).await?;
    mesh.submit(0, &Job::tiny("accounts", 100)).await?;
    let (node, bearer) = (&mesh[0], |key: &str| format!("authorization: Bearer {key}"));

    let mut routes = routes()?;
    routes.retain(|(_, credentials)| credentials != "nothing");
    ensure!(routes.len() > 60, "{routes:?}");
    // AgentJet's prefix leads to the routes for agents once more.
    let again =
        routes.iter().filter(|(route, _)| !["/starling/", "/dashboard", "/metrics"].iter().any(|p| route.contains(p)));
    let again: Vec<_> =
        again.map(|(route, needs)| (route.replacen(" /", " /agentjet/none/", 1), needs.clone())).collect();
    for (route, credentials) in routes.iter().chain(&again) {
        for header in ["accept: */*", &bearer("none"), "x-api-key: none"] {
            let (status, response) = call(as_nobody("bash"), node, route, header, "{}").await?;
            let has_remedy = match credentials.as_str() {
                "dashboard session" => response.contains("`starling dashboard`"),
                _ => response.contains("admin.token") || response.contains("`POST /v1/episodes`"),
            };
            ensure!([401, 403].contains(&status) && has_remedy, "{route} with {header}: {response}");
        }
    }

    let (completions, admin) = ("POST /v1/completions", bearer(&node.admin_token()?));
    let prompt = json!({ "model": MODEL, "prompt": "1+1", "max_tokens": 1 }).to_string();
    let own = || Command::new("bash");
    for (bash, route, header, expected) in [
        (own(), completions, &*bearer("none"), 200),
        (own(), "GET /get_engine_status", "accept: */*", 200),
        (own(), "GET /metrics", "accept: */*", 200),
        (own(), completions, "x-forwarded-for: 192.0.2.1", 401),
        (as_nobody("bash"), "GET /v1/models", "accept: */*", 200),
        (as_nobody("bash"), completions, &bearer(KEY), 200),
        (as_nobody("bash"), "GET /v1/episodes", &bearer(KEY), 401),
        (as_nobody("bash"), completions, &admin, 200),
        (as_nobody("bash"), "GET /v1/episodes", &admin, 200),
    ] {
        let (status, response) = call(bash, node, route, header, &prompt).await?;
        ensure!(status == expected, "{route} with {header}: {response}");
    }
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn another_user_cannot_read_a_store_that_an_older_release_left_open() -> anyhow::Result<()> {
    if lacks_second_user().await {
        return Ok(());
    }
    let mut mesh = TestMesh::new_in(Path::new("/tmp"), "accounts-store")?;
    mesh.add("server", Role::Server).await?;
    let data = mesh[0].data().to_owned();
    let readable = async || {
        let found = as_nobody("find").arg(&data).args(["-type", "f", "-readable", "-printf", "%P\n"]).output().await?;
        anyhow::Ok(String::from_utf8(found.stdout)?)
    };
    std::fs::set_permissions(mesh.root(), std::fs::Permissions::from_mode(0o755))?;
    for (own_file, mode) in [("", 0o700), ("notes.txt\n", 0o755)] {
        mesh.stop(0).await?;
        if !own_file.is_empty() {
            std::fs::write(data.join(own_file.trim()), "the user's own")?;
        }
        ensure!(Command::new("chmod").args(["-R", "go+rX"]).arg(&data).status().await?.success());
        ensure!(readable().await?.contains("store/CURRENT"));
        mesh.start(0).await?;
        let found = readable().await?;
        ensure!(found == own_file && data.metadata()?.mode() & 0o777 == mode, "{found}");
    }
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_sandboxed_agent_does_not_count_as_the_nodes_own_user() -> anyhow::Result<()> {
    if starling_fixtures::lacks_sandbox() {
        return Ok(());
    }
    let mut mesh = TestMesh::new("accounts-sandbox")?;
    mesh.add("server", Role::Server).await?;
    mesh.submit(0, &Job::tiny("sandbox", 100)).await?;
    let directory = tempfile::tempdir()?;
    let script = r#"port="${OPENAI_BASE_URL##*:}"
        for key in none "$OPENAI_API_KEY"; do
            exec 3<>"/dev/tcp/127.0.0.1/${port%/v1}"
            cat >&3 <<<"GET /tokenizer_info HTTP/1.1"$'\r\n'"authorization: Bearer $key"$'\r\n\r'
            read -r _ status _ <&3 && statuses+=" $status"
        done
        echo "statuses:$statuses" >&2; exit 1"#;
    std::fs::write(directory.path().join("agent.sh"), script)?;
    for network in ["model", "open"] {
        let directory = directory.path().display().to_string();
        mesh = mesh.with_arguments(&["--agent-sandbox", "--agent-dir", &directory, "--agent-network", network]);
        let client = mesh.add(network, Role::Client { agent: "bash agent.sh".into(), worker: false, slots: 1 }).await?;
        let failure = until("the agent has called", super::LIMIT, async || {
            let status = mesh[client].admin("/status").await.map_err(|e| format!("{e:#}"))?;
            status["agents"]["last_failure"].as_str().map(str::to_owned).ok_or_else(|| status["agents"].to_string())
        })
        .await?;
        ensure!(failure.contains("statuses: 401 200"), "{network}: {failure}");
        mesh.stop(client).await?;
    }
    mesh.passed();
    Ok(())
}
