//! Machines and peers that other programs play: an old processor, a slow disk, a node of the first release.

use crate::{FREE, finds};
use anyhow::{Context, ensure};
use libp2p::futures::StreamExt;
use libp2p::swarm::SwarmEvent;
use libp2p::{SwarmBuilder, identify, noise, tcp, yamux};
use serde_json::Value;
use starling_bootstrap::Identity;
use starling_bootstrap::ticket::Ticket;
use starling_protocol::Hash;
use starling_tests::{Role, TestMesh, starling_binary};
use std::io::ErrorKind;
use std::process::Command;

/// Ensures that the doctor finds the fault `id` where `program` runs it, and says `what` of it.
fn found_under(program: &str, arguments: &[&str], id: &str, what: &str) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let mut command = Command::new(program);
    command.args(arguments).arg(starling_binary()?).arg("--data").arg(folder.path());
    let output = match command.args(["doctor", "--json", "--role", "witness"]).args(FREE).output() {
        Err(e) if e.kind() == ErrorKind::NotFound => {
            starling_fixtures::skip(format!("{program} is not installed"));
            return Ok(());
        }
        output => output?,
    };
    let facts: Value = serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
    let is_it = |finding: &Value| finding["id"] == id && finding["what"].as_str().is_some_and(|w| w.contains(what));
    ensure!(facts["findings"].as_array().is_some_and(|found| found.iter().any(is_it)), "{facts}");
    Ok(())
}

/// It is the oldest one that the manual promises.
#[cfg(target_arch = "x86_64")]
#[test]
fn a_processor_of_2010_runs_the_program_and_is_named() -> anyhow::Result<()> {
    found_under("qemu-x86_64", &["-cpu", "Westmere"], "processor-slow", "has no AVX2")
}

#[test]
fn a_disk_that_syncs_slowly_is_named() -> anyhow::Result<()> {
    for delay in ["150ms", "1500ms"] {
        let late = format!("--inject=fsync,fdatasync:delay_exit={delay}");
        let arguments = ["-f", "--seccomp-bpf", "-o", "/dev/null", "--trace=fsync,fdatasync", &late];
        found_under("strace", &arguments, "disk-slow", "a synced write").context(delay)?;
    }
    Ok(())
}

#[tokio::test]
async fn a_peer_that_speaks_older_messages_is_named() -> anyhow::Result<()> {
    let (key, network) = (Identity::generate(), Hash::of(b"old"));
    let speaks = format!("/starling/{}/7", network.short());
    let mut old = SwarmBuilder::with_existing_identity(key.keypair())
        .with_tokio()
        .with_tcp(tcp::Config::default(), noise::Config::new, yamux::Config::default)?
        .with_behaviour(|key| identify::Behaviour::new(identify::Config::new(speaks, key.public())))?
        .build();
    old.listen_on("/ip4/127.0.0.1/tcp/0".parse()?)?;
    let address = loop {
        if let SwarmEvent::NewListenAddr { address, .. } = old.select_next_some().await {
            break address;
        }
    };
    tokio::spawn(old.count());
    let nodes = vec![(key.node_id(), vec![address.to_string()])];
    let ticket = Ticket { mesh: "old".into(), network, nodes, expires_ms: None, trusted: Vec::new(), invite: None };
    let mut mesh = TestMesh::new("doctor-old")?;
    let new = mesh.add_with_ticket("new", Role::Witness, Some(ticket.encode()?)).await?;
    finds(&mesh, new, &["version-apart", "unreachable"]).await?;
    mesh.passed();
    Ok(())
}
