//! Lines that are too slow for a model, or too late for its heartbeats.

use super::finds;
use anyhow::Context;
use starling_bootstrap::ticket::Ticket;
use starling_tests::weights::write_model;
use starling_tests::{Job, MODEL, Role, TestMesh};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// For each direction. An answer then takes longer than three quarters of the test's election timeout.
const DELAY: Duration = Duration::from_millis(200);
/// Pieces that are on the way at once.
const ON_THE_WAY: usize = 256;

/// Passes bytes on, each [`DELAY`] after it came.
async fn late(mut from: impl AsyncReadExt + Unpin, mut to: impl AsyncWriteExt + Unpin) {
    let (send, mut receive) = mpsc::channel::<(Instant, Vec<u8>)>(ON_THE_WAY);
    let read = async move {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(len @ 1..) = from.read(&mut buffer).await {
            if send.send((Instant::now() + DELAY, buffer[..len].to_vec())).await.is_err() {
                break;
            }
        }
    };
    let write = async {
        while let Some((at, bytes)) = receive.recv().await {
            tokio::time::sleep_until(at).await;
            if to.write_all(&bytes).await.is_err() {
                break;
            }
        }
    };
    tokio::join!(read, write);
}

/// An address that leads to the same port as `target`, by a long way.
async fn detour(target: SocketAddr) -> anyhow::Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let Ok(far) = TcpStream::connect(target).await else { continue };
            let ((near_read, near_write), (far_read, far_write)) = (near.into_split(), far.into_split());
            tokio::spawn(late(near_read, far_write));
            tokio::spawn(late(far_read, near_write));
        }
    });
    Ok(address)
}

#[tokio::test]
async fn a_line_on_which_heartbeats_come_late_is_named() -> anyhow::Result<()> {
    let mut mesh =
        TestMesh::new("doctor-late")?.with_arguments(&["--heartbeat", "100ms", "--election-timeout", "400ms"]);
    mesh.add("near", Role::Server).await?;
    let mut ticket: Ticket = mesh[0].cli(&["ticket"]).await?.stdout.parse()?;
    for address in ticket.nodes.iter_mut().flat_map(|(_, addresses)| addresses) {
        let (host, rest) = address.split_once("/tcp/").with_context(|| format!("TCP, got {address}"))?;
        let (port, id) = rest.split_once('/').unwrap_or((rest, ""));
        let by = detour((Ipv4Addr::LOCALHOST, port.parse()?).into()).await?;
        *address = format!("{host}/tcp/{}/{id}", by.port()).trim_end_matches('/').to_owned();
    }
    let far = mesh.add_with_ticket("far", Role::Server, Some(ticket.encode()?)).await?;
    mesh.meet().await?;
    let file = Job::tiny("late", 1).write(mesh.root())?.display().to_string();
    mesh[0].cli(&["job", "submit", &file]).await?;
    finds(&mesh, far, &["link-late"]).await?;
    mesh.stop_all().await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn an_upload_that_holds_up_each_step_is_named() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("doctor-slow")?;
    let folder = mesh.root().join("wide");
    write_model(&folder)?;
    mesh.add("fast", Role::ServerWith { model: folder.display().to_string() }).await?;
    // Its answers are worth nothing, so chance rewards them: without a difference no weight would change.
    let program = mesh.root().join("agent.py");
    std::fs::write(&program, AGENT)?;
    let agent = format!("python3 {}", program.display());
    mesh.add("client", Role::Client { agent, worker: false, slots: 2 }).await?;
    mesh = mesh.with_arguments(&["--upload", "1"]);
    let slow = mesh.add("slow", Role::Server).await?;
    mesh.meet().await?;
    let job = Job::tiny("wide", 1).toml().replace(MODEL, "wide").replace("1e-5", "1e-3");
    let file = mesh.root().join("job.toml");
    std::fs::write(&file, job)?;
    mesh[0].cli(&["job", "submit", &file.display().to_string()]).await?;
    finds(&mesh, slow, &["link-slow"]).await?;
    mesh.stop_all().await?;
    mesh.passed();
    Ok(())
}

const AGENT: &str = r#"
import json, os, random, sys, urllib.request
sys.stdin.read()
body = {"model": os.environ["STARLING_MODEL"], "messages": [{"role": "user", "content": "1+1"}]}
headers = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"], "Content-Type": "application/json"}
url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers)).read()
print(json.dumps({"reward": random.random()}))
"#;
