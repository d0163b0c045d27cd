//! Joining when the ticket's issuer is offline, has moved, or cannot be dialled.

use super::{JOIN_LIMIT, STEPS_LIMIT, ms, newcomer_trains, says, three_more_steps, ticket_of, train};
use anyhow::{Context, ensure};
use starling_bootstrap::ticket::Ticket;
use starling_tests::{Network, Role, Router, Shape, TestMesh, until};
use std::net::Ipv4Addr;

const LISTEN_TCP: [&str; 2] = ["--listen", "/ip4/0.0.0.0/tcp/4001"];
const LISTEN: [&str; 4] = ["--listen", "/ip4/0.0.0.0/tcp/4001", "--listen", "/ip4/0.0.0.0/udp/4001/quic-v1"];

/// A mesh of `public` places and then `homes`, all 100 ms apart.
pub(super) fn internet(name: &str, public: u8, homes: &[Router]) -> anyhow::Result<TestMesh> {
    let network = Network::of_homes(public, homes)?;
    let shape = Shape { delay: ms(50), ..Shape::default() };
    (0..usize::from(public) + homes.len()).try_for_each(|i| network.shape(i, shape.clone()))?;
    Ok(TestMesh::new(name)?.within(network))
}

async fn has_relay(mesh: &TestMesh, i: usize) -> anyhow::Result<()> {
    until("the node has a relay", 2 * JOIN_LIMIT, async || {
        let addresses = mesh[i].admin("/status").await.map_err(|e| format!("{e:#}"))?["addresses"].to_string();
        if addresses.contains("/p2p-circuit") { Ok(()) } else { Err(addresses) }
    })
    .await
}

#[tokio::test]
#[ignore = "`make acceptance` runs it"]
async fn a_ticket_outlives_its_issuer() -> anyhow::Result<()> {
    let mut mesh = internet("issuer-offline", 3, &[Router::KeepsPorts])?;
    for i in 0..3 {
        mesh.add(&format!("server-{i}"), Role::Server).await?;
    }
    mesh.meet().await?;
    train(&mesh, 0, "").await?;
    mesh.all_vote(STEPS_LIMIT).await?;
    let ticket = ticket_of(&mesh, 0, &[]).await?;
    mesh.kill(0)?;
    newcomer_trains(&mut mesh, ticket).await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
#[ignore = "`make acceptance` runs it"]
async fn a_posted_ticket_outlives_its_issuer_s_address_and_names_no_volunteer() -> anyhow::Result<()> {
    let mut mesh = internet("moved", 2, &[Router::KeepsPorts; 2])?;
    mesh.add("witness", Role::Witness).await?;
    mesh.add_with_ticket("volunteer", Role::Server, Some(ticket_of(&mesh, 0, &["--strangers"]).await?)).await?;
    mesh[1].cli_json(&["node", "pause"]).await?;
    mesh.network()?.forward(2, 4001, 4001)?;
    let external = format!("/ip4/{}/tcp/4001", mesh.network()?.outside(2));
    mesh = mesh.with_arguments(&["--external", &external]);
    let owner = mesh.add("owner", Role::Server).await?;
    mesh.meet().await?;
    train(&mesh, owner, "strangers = 'trusted'").await?;
    let posted = ticket_of(&mesh, owner, &["--strangers"]).await?;
    let named = format!("{:?}", Ticket::parse(&posted)?.nodes);
    ensure!(named.contains("/1.2.3.1/") && !named.contains("/1.2.3.2/"), "{named}");

    mesh.network()?.move_home(owner, Ipv4Addr::new(1, 2, 3, 200))?;
    mesh = mesh.with_arguments(&[]);
    newcomer_trains(&mut mesh, posted).await?;
    says(&mesh, owner, &["doctor"], &["members see this node at 1.2.3.200", "DNS name"]).await?;
    let unreachable = mesh[owner].admin("/status").await?["unreachable"].to_string();
    ensure!(!unreachable.contains(&format!("\"peer\":\"{}", mesh[owner].id())), "{unreachable}");
    mesh.passed();
    Ok(())
}

#[tokio::test]
#[ignore = "`make acceptance` runs it"]
async fn a_container_that_listens_on_the_wrong_port_is_reached_and_told() -> anyhow::Result<()> {
    let mut mesh = internet("container", 1, &[Router::ChangesPorts; 2])?;
    mesh.add("witness", Role::Witness).await?;
    mesh.network()?.forward(1, 30022, 4001)?;
    let external = format!("{}:30022", mesh.network()?.outside(1));
    mesh = mesh.with_arguments(&["--external", &external]);
    let container = mesh.add("container", Role::Server).await?;
    has_relay(&mesh, container).await?;
    train(&mesh, container, "").await?;
    mesh = mesh.with_arguments(&[]);
    let ticket = ticket_of(&mesh, container, &[]).await?;
    newcomer_trains(&mut mesh, ticket).await?;
    says(&mesh, container, &["doctor"], &["through a relay, but not at", "--listen"]).await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
#[ignore = "`make acceptance` runs it"]
async fn a_container_that_listens_on_its_inner_port_needs_no_relay() -> anyhow::Result<()> {
    let mut mesh = internet("inner-port", 0, &[Router::ChangesPorts; 2])?;
    mesh.network()?.forward(0, 30022, 4001)?;
    let external = format!("{}:30022", mesh.network()?.outside(0));
    mesh = mesh.with_arguments(&[&["--external", &external], &LISTEN_TCP[..]].concat());
    mesh.add("container", Role::Server).await?;
    train(&mesh, 0, "").await?;
    mesh = mesh.with_arguments(&[]);
    let ticket = ticket_of(&mesh, 0, &[]).await?;
    newcomer_trains(&mut mesh, ticket).await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
#[ignore = "`make acceptance` runs it"]
async fn a_ticket_that_names_only_a_relayed_owner_works_without_udp() -> anyhow::Result<()> {
    let mut mesh = internet("no-udp", 1, &[Router::ChangesPorts; 2])?;
    mesh.add("witness", Role::Witness).await?;
    let owner = mesh.add("owner", Role::Server).await?;
    has_relay(&mesh, owner).await?;
    train(&mesh, owner, "").await?;
    mesh.network()?.block(2, "meta l4proto udp")?;
    // Release 0.5.0 wrote such tickets.
    let mut ticket = Ticket::parse(&ticket_of(&mesh, owner, &[]).await?)?;
    ticket.nodes.truncate(1);
    newcomer_trains(&mut mesh, ticket.encode()?).await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
#[ignore = "`make acceptance` runs it"]
async fn two_homes_are_told_why_they_cannot_meet_and_a_rented_witness_helps() -> anyhow::Result<()> {
    let network = Network::of_homes(1, &[Router::KeepsPorts; 3])?.in_order(&[1, 2, 0, 3]);
    let mut mesh = TestMesh::new("stranded")?.within(network).with_arguments(&LISTEN);
    mesh.add("owner", Role::Server).await?;
    train(&mesh, 0, "").await?;
    says(&mesh, 0, &["ticket"], &["all its addresses are private", "starling node connect"]).await?;
    mesh = mesh.with_arguments(&[]);
    let friend = mesh.add("friend", Role::Witness).await?;
    for command in ["status", "doctor"] {
        says(&mesh, friend, &[command], &["ticket has only private addresses", "HTTPS tunnel"]).await?;
    }
    mesh.stop(friend).await?;

    let witness = mesh.add("witness", Role::Witness).await?;
    let advice = says(&mesh, witness, &["status"], &["run there: starling node connect /"]).await?;
    let printed = advice.split("starling node connect ").nth(1).context("a command")?.split(' ');
    let command: Vec<&str> =
        ["node", "connect"].into_iter().chain(printed.take_while(|word| word.starts_with('/'))).collect();
    until("the log has the command", JOIN_LIMIT, async || {
        let log = std::fs::read_to_string(mesh[witness].log()).map_err(|e| e.to_string())?;
        if log.contains(&command.join(" ")) { Ok(()) } else { Err(log) }
    })
    .await?;
    let wrong = command[command.len() - 1].replace("4001", "4009");
    says(&mesh, 0, &["node", "connect", &wrong], &["cannot reach", "4009"]).await?;
    mesh[0].cli(&["node", "connect", "1.2.3.1:4001"]).await?.ensure_refused(&["expected a multiaddr"])?;
    mesh[0].cli_json(&command).await?;
    mesh.meet().await?;

    // The owner must find the witness again by what the command has stored.
    mesh.stop(0).await?;
    let file = mesh[0].data().join("mesh.json");
    let mut known: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(&file)?)?;
    known["nodes"] = serde_json::json!([]);
    std::fs::write(&file, known.to_string())?;
    mesh.start(0).await?;
    has_relay(&mesh, 0).await?;
    mesh.meet().await?;
    let ticket = ticket_of(&mesh, 0, &[]).await?;
    newcomer_trains(&mut mesh, ticket).await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
#[ignore = "`make acceptance` runs it"]
async fn a_server_that_submits_before_it_reaches_its_inviter_is_admitted() -> anyhow::Result<()> {
    let mut mesh = internet("early-job", 2, &[])?;
    mesh.add("inviter", Role::rust_agent(2)?).await?;
    mesh.network()?.separate(&[&[0], &[1]])?;
    let server = mesh.add("server", Role::Server).await?;
    train(&mesh, server, "").await?;
    tokio::time::sleep(ms(3000)).await;
    mesh.network()?.heal()?;
    mesh.meet().await?;
    three_more_steps(&mesh).await?;
    mesh.passed();
    Ok(())
}
