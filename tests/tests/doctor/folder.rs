//! Faults of what a node starts with: its key, its store, its certificate and its ticket.

use super::{FREE, doctor, lacks, named};
use anyhow::{Context, ensure};
use starling_bootstrap::Identity;
use starling_bootstrap::ticket::Ticket;
use starling_protocol::Hash;
use starling_storage::blobs::put_blob;
use starling_storage::schema::{FORMAT_KEY, FORMAT_VERSION};
use starling_storage::{Batch, Durability, Family, RocksOptions, RocksStore, Store, fsck};
use starling_tests::{Role, TestMesh, starling_binary};
use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

/// Ensures that the doctor finds the faults `ids` and no other, and says `what`.
async fn names(data: &Path, options: &[&str], ids: &[&str], what: &str) -> anyhow::Result<()> {
    let (found, output) = doctor(data, &[options, &FREE].concat()).await?;
    ensure!(found == named(ids) && output.stdout.contains(what), "expected {ids:?}, {what:?}: {}", output.stdout);
    Ok(())
}

/// A mesh whose only node has run and is stopped.
async fn stopped(name: &str) -> anyhow::Result<TestMesh> {
    let mut mesh = TestMesh::new(name)?;
    mesh.add("node", Role::Witness).await?;
    mesh.stop_all().await?;
    Ok(mesh)
}

#[tokio::test]
async fn a_broken_key_and_a_lost_one_are_named() -> anyhow::Result<()> {
    let mesh = stopped("doctor-key").await?;
    let key = mesh[0].data().join("identity.key");
    fs::write(&key, "half")?;
    names(mesh[0].data(), &[], &["identity-broken"], "cannot be used").await?;
    fs::remove_file(&key)?;
    names(mesh[0].data(), &[], &["identity-lost"], "is gone").await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_corrupt_value_and_a_store_of_a_later_release_are_named() -> anyhow::Result<()> {
    let mesh = stopped("doctor-store").await?;
    let data = mesh[0].data();
    let open = || RocksStore::open(data.join("store"), &RocksOptions::default());
    let set = |family, key: &[u8], value: &[u8]| {
        let mut batch = Batch::new();
        batch.put(family, key, value);
        open()?.write(batch, Durability::Synced)
    };
    let hash = put_blob(&open()?, b"weights", Durability::Synced)?;
    set(Family::Blobs, &hash.0, b"weighty")?;
    mesh[0].cli(&["store", "fsck"]).await?;
    names(data, &[], &["store-corrupt"], "1 value found corrupt").await?;
    set(Family::Meta, FORMAT_KEY, &(FORMAT_VERSION + 1).to_be_bytes())?;
    names(data, &[], &["store-fails"], "Start the program that wrote it").await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_check_of_the_store_that_was_killed_is_named_until_one_ends() -> anyhow::Result<()> {
    if lacks("strace") {
        return Ok(());
    }
    let mesh = stopped("doctor-fsck").await?;
    let data = mesh[0].data();
    // Opening the store takes some synced writes: each run is killed one later, until one has begun to check.
    for nth in 1.. {
        let mut command = Command::new("strace");
        command.args(["-f", "-o", "/dev/null", "--trace=fdatasync"]);
        command.arg(format!("--inject=fdatasync:signal=KILL:when={nth}")).arg(starling_binary()?);
        let output = command.arg("--data").arg(data).args(["store", "fsck"]).output()?;
        ensure!(output.status.code().is_none(), "run {nth} was not killed: {output:?}");
        if fsck::is_unfinished(&RocksStore::open_read_only(data.join("store"))?)? {
            break;
        }
    }
    names(data, &[], &["store-unchecked"], "starling store fsck").await?;
    mesh[0].cli_json(&["store", "fsck"]).await?;
    names(data, &[], &[], "no corrupt value").await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_certificate_is_named_days_before_its_end() -> anyhow::Result<()> {
    if lacks("openssl") {
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    let [cert, key] = ["cert.pem", "key.pem"].map(|name| folder.path().join(name).display().to_string());
    for (days, ids, what) in [("3", &["certificate"][..], "Renew it"), ("30", &[], "more than ten days")] {
        let mut command = Command::new("openssl");
        command.args(["req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=localhost"]);
        let made = command.args(["-days", days, "-out", &cert, "-keyout", &key]).output()?;
        ensure!(made.status.success(), "{made:?}");
        names(folder.path(), &["--tls-cert", &cert, "--tls-key", &key], ids, what).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_ticket_that_leads_nowhere_comes_with_its_cause() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("doctor-ticket")?;
    mesh.add("node", Role::Witness).await?;
    let good: Ticket = mesh[0].cli(&["ticket", "--strangers"]).await?.stdout.parse()?;
    let at = |port: u16| Ticket {
        nodes: vec![(Identity::generate().node_id(), vec![format!("/ip4/127.0.0.1/tcp/{port}")])],
        ..good.clone()
    };
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let closed = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
    for (ticket, id, cause) in [
        (at(closed), "unreachable", "connection refused"),
        (at(silent.local_addr()?.port()), "unreachable", "that firewalls allow its port"),
        (Ticket { network: Hash::of(b"other"), ..good.clone() }, "unreachable", "other mesh"),
        (Ticket { expires_ms: Some(1), ..good.clone() }, "ticket", "no longer valid"),
    ] {
        let folder = tempfile::tempdir()?;
        names(folder.path(), &["--ticket", &ticket.encode()?], &[id], cause).await.context(cause)?;
    }
    mesh.passed();
    Ok(())
}
