//! The owner is told of a stall, of the recovery and of the job's end, by nodes inside and outside the model's group.

use anyhow::ensure;
use parking_lot::Mutex;
use starling_tests::{Job, Role, TestMesh, until};
use std::sync::Arc;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn a_stall_its_end_and_the_end_of_the_job_reach_the_owner() -> anyhow::Result<()> {
    let received = Arc::<Mutex<Vec<String>>>::default();
    let kept = received.clone();
    let keep = move |uri: axum::http::Uri, body: String| async move { kept.lock().push(format!("{uri} {body}")) };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/secret", listener.local_addr()?);
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(keep)).into_future());
    let times = |node: &str, words: &str| {
        let is_it =
            |message: &&String| message.starts_with(&format!("/secret-{node} Job told")) && message.contains(words);
        received.lock().iter().filter(is_it).count()
    };
    let told = async |node: &str, words: &str| {
        until(words, LIMIT, async || if times(node, words) > 0 { Ok(()) } else { Err(format!("{received:?}")) }).await
    };

    let mut mesh = TestMesh::new("notifications")?;
    for (name, role, command) in [("server", Role::Server, "false"), ("client", Role::rust_agent(2)?, "true")] {
        let url = format!("{url}-{name}");
        mesh = mesh.with_arguments(&["--stall-after", "3s", "--notify-url", &url, "--notify-command", command]);
        mesh.add(name, role).await?;
    }
    let job = mesh.submit(0, &Job::tiny("told", 100_000)).await?;
    mesh.reach(2, LIMIT).await?;
    mesh[0].cli_json(&["node", "pause"]).await?;
    for node in mesh.nodes() {
        told(node.name(), "training has stalled").await?;
        for command in ["status", "doctor"] {
            until(command, LIMIT, async || {
                let output = node.cli(&[command]).await.map_err(|e| format!("{e:#}"))?.stdout;
                let is_right = output.contains("training has stalled: the last step was")
                    && output.contains("--notify-command fails") == node.is_server()
                    && !output.contains("secret");
                if is_right { Ok(()) } else { Err(output) }
            })
            .await?;
        }
    }
    mesh[0].cli_json(&["node", "resume"]).await?;
    for node in ["server", "client"] {
        told(node, "training goes on").await?;
    }

    // The client is off when the job ends, and the server stops right afterwards.
    mesh.stop(1).await?;
    mesh[0].cli_json(&["job", "stop", &job]).await?;
    mesh.stop(0).await?;
    told("server", "stopped after").await?;
    let log = std::fs::read_to_string(mesh[0].log())?;
    ensure!(log.matches("--notify-command fails").count() == 1 && !log.contains("/secret"), "{log}");
    mesh.start(0).await?;
    mesh.start(1).await?;
    told("client", "stopped after").await?;
    mesh.stop_all().await?;
    ensure!(["server", "client"].map(|node| times(node, "stopped after")) == [1, 1], "{received:?}");
    mesh.passed();
    Ok(())
}
