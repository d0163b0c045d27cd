//! Homes behind routers that let nobody in: they reach each other through members that can be dialled, and without them
//! where their routers allow it.

use anyhow::ensure;
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use starling_tests::{Job, MODEL, Network, PortProtocol, Role, Router, TestMesh, patience, repository, until};
use std::time::{Duration, Instant};

const PUBLIC: usize = 3;
/// Three servers, and a client.
const HOMES: [Router; 4] = [Router::KeepsPorts, Router::KeepsPorts, Router::ChangesPorts, Router::ChangesPorts];
/// From `starling join` to the first answer, and until a home has connections to the others.
const JOIN_LIMIT: Duration = Duration::from_secs(15);
/// Until a home knows that hole punching failed: the side that is not told waits for 30 s.
const GIVEN_UP_LIMIT: Duration = Duration::from_secs(45);
/// From the loss of a relay to the next one.
const NEXT_LIMIT: Duration = Duration::from_secs(15);
/// From the loss of the last relay to its name in the status: up to 10 s until a silent connection is given up, and 3 s
/// until it is clear that no other member relays.
const NAMED_LIMIT: Duration = Duration::from_secs(15);
/// From the loss of the only public node to a step that began without it.
const STEP_LIMIT: Duration = Duration::from_secs(30);
/// From the return of a relay to that of a home that needs it.
const BACK_LIMIT: Duration = Duration::from_secs(15);
/// For the evaluation before the first step of `examples/demo.toml`, and two steps.
const FIRST_STEPS_LIMIT: Duration = Duration::from_secs(120);

/// For two steps, whose weights go through a relay to the home whose router changes ports: some MB at 4 Mbit/s.
const TRAIN_LIMIT: Duration = Duration::from_secs(90);

/// For homes whose routers give ports, see [`Router::GivesPorts`].
const LISTEN: [&str; 4] = ["--listen", "/ip4/0.0.0.0/udp/4001/quic-v1", "--listen", "/ip4/0.0.0.0/tcp/4001"];

struct Homes(TestMesh);

#[tokio::test]
async fn homes_behind_routers_are_members_like_all_others() -> anyhow::Result<()> {
    if let Some(why) = Network::why_not() {
        starling_fixtures::skip(why);
        return Ok(());
    }
    let mut homes = Homes(TestMesh::new("homes")?.within(Network::of_homes(u8::try_from(PUBLIC)?, &HOMES)?));
    for i in 1..=PUBLIC {
        homes.0.add(&format!("public-{i}"), Role::Witness).await?;
    }
    for i in 1..HOMES.len() {
        homes.0.add(&format!("home-{i}"), Role::Server).await?;
    }
    homes.0.add("laptop", Role::rust_agent(2)?).await?;
    homes.all_reach_each_other().await?;
    homes.routers_that_keep_ports_let_direct_connections_through().await?;
    homes.they_train_together().await?;
    homes.a_lost_relay_is_replaced().await?;
    homes.0.stop_all().await?;
    homes.0.passed();
    Ok(())
}

impl Homes {
    fn homes(&self) -> std::ops::Range<usize> {
        PUBLIC..self.0.nodes().len()
    }

    /// The connection of node `from` to node `to`.
    async fn line(&self, from: usize, to: usize) -> Result<Value, String> {
        let answer = self.0[from].admin("/nodes").await.map_err(|e| format!("{e:#}"))?;
        let mut nodes = answer["nodes"].as_array().into_iter().flatten();
        let found = nodes.find(|n| n["record"]["node"] == self.0[to].id() && n["live"] == true && !n["line"].is_null());
        let (from, to) = (self.0[from].name(), self.0[to].name());
        found.map(|n| n["line"].clone()).ok_or_else(|| format!("{from} has no connection to {to}"))
    }

    async fn all_reach_each_other(&self) -> anyhow::Result<()> {
        let begun = Instant::now();
        until("each home has a connection to each other", JOIN_LIMIT, async || {
            for (from, to) in self.homes().flat_map(|a| self.homes().map(move |b| (a, b))).filter(|(a, b)| a != b) {
                self.line(from, to).await?;
            }
            Ok(())
        })
        .await?;
        eprintln!("all homes reach each other {:.1} s after the last one joined", begun.elapsed().as_secs_f64());
        Ok(())
    }

    async fn routers_that_keep_ports_let_direct_connections_through(&self) -> anyhow::Result<()> {
        let [a, b, symmetric] = [PUBLIC, PUBLIC + 1, PUBLIC + 2];
        until("two homes have a direct connection", JOIN_LIMIT, async || {
            let line = self.line(a, b).await?;
            if line["line"] == "direct" { Ok(()) } else { Err(line.to_string()) }
        })
        .await?;
        until("one whose router changes ports is reached through a relay", JOIN_LIMIT, async || {
            let line = self.line(a, symmetric).await?;
            if line["line"] == "relayed" && line["relay"].is_string() { Ok(()) } else { Err(line.to_string()) }
        })
        .await?;
        until("its doctor names the router", GIVEN_UP_LIMIT, async || {
            let message = self.0[symmetric].cli(&["doctor", "--json"]).await.map_err(|e| format!("{e:#}"))?;
            if message.stdout.contains("no-direct-way") { Ok(()) } else { Err(message.stdout) }
        })
        .await
    }

    /// A group's votes, its steps' weights and a client's calls all go between homes: no public node serves a model.
    async fn they_train_together(&self) -> anyhow::Result<()> {
        let job = self.0.submit(PUBLIC, &Job::tiny("homes", 2)).await?;
        let version = self.0.reach(2, TRAIN_LIMIT).await?;
        for home in PUBLIC..PUBLIC + HOMES.len() - 1 {
            self.0.caught_up(home, version, TRAIN_LIMIT).await?;
        }
        eprintln!("job {job} of the homes has ended");
        Ok(())
    }

    /// The public nodes through which home `i` is reached.
    async fn relays_of(&self, i: usize) -> Result<Vec<usize>, String> {
        let status = self.0[i].admin("/status").await.map_err(|e| format!("{e:#}"))?;
        let addresses = status["addresses"].to_string();
        let leads = |public: &usize| addresses.contains(&format!("/ip4/1.2.3.{}/", public + 1));
        Ok((0..PUBLIC).filter(|public| leads(public) && addresses.contains("/p2p-circuit")).collect())
    }

    async fn a_lost_relay_is_replaced(&mut self) -> anyhow::Result<()> {
        let home = PUBLIC + 2;
        let two = async || match self.relays_of(home).await? {
            relays if relays.len() == 2 => Ok(relays),
            relays => Err(format!("it is reached through {relays:?}")),
        };
        let lost = until("a home has two relays", JOIN_LIMIT, two).await?[0];
        self.0.kill(lost)?;
        until("it has another one", NEXT_LIMIT, async || match self.relays_of(home).await? {
            relays if relays.len() == 2 && !relays.contains(&lost) => Ok(()),
            relays => Err(format!("it is reached through {relays:?}")),
        })
        .await?;
        self.0.start(lost).await
    }
}

/// The times that volunteers wait, while they train the demo's job. The nodes share this machine's processor.
#[tokio::test]
#[ignore = "its times are those of an idle machine: see `make acceptance`"]
async fn three_homes_need_one_small_public_node_and_do_without_it_for_a_while() -> anyhow::Result<()> {
    if let Some(why) = Network::why_not() {
        starling_fixtures::skip(why);
        return Ok(());
    }
    let network = Network::of_homes(1, &[Router::KeepsPorts, Router::KeepsPorts, Router::ChangesPorts])?;
    let mut mesh = TestMesh::new("volunteers")?.within(network);
    let public = mesh.add("public", Role::Witness).await?;
    let first = mesh.add("home-1", Role::home(8)?).await?;
    mesh.add("home-2", Role::home(8)?).await?;
    mesh[first].cli_json(&["job", "submit", &repository().join("examples/demo.toml").display().to_string()]).await?;
    mesh.reach(1, FIRST_STEPS_LIMIT).await?;

    let begun = Instant::now();
    let third = mesh.add("home-3", Role::home(8)?).await?;
    answers(&mesh, third).await?;
    let took = begun.elapsed();
    eprintln!("from `starling join` to the first answer: {:.1} s", took.as_secs_f64());
    ensure!(took <= patience(JOIN_LIMIT), "a volunteer waits for {took:?}");
    let version = mesh.version().await;
    mesh.caught_up(third, version + 1, FIRST_STEPS_LIMIT).await?;

    // Without it, the public node would be all that the two voters have in common.
    let homes = Homes(mesh);
    until("the first two homes have a direct connection", JOIN_LIMIT, async || {
        let line = homes.line(first, first + 1).await?;
        if line["line"] == "direct" { Ok(()) } else { Err(line.to_string()) }
    })
    .await?;
    let Homes(mut mesh) = homes;
    // While the third home takes the public node's seat there are four voters, of which both would be lost.
    until("the homes alone vote", JOIN_LIMIT, async || {
        let view = mesh[first].admin(&format!("/models/{MODEL}")).await.map_err(|e| format!("{e:#}"))?;
        let voters = view["voters"].to_string();
        let homes = view["voters"].as_array().map_or(0, Vec::len) == 3 && !voters.contains(mesh[public].id());
        if homes { Ok(()) } else { Err(voters) }
    })
    .await?;

    mesh.kill(public)?;
    let (lost, version) = (Instant::now(), mesh.version().await);
    // What was trained before may be committed now: the step after it began without the public node.
    let version = mesh.reach(version + 2, STEP_LIMIT).await?;
    eprintln!("from the loss of the public node to the step after the next: {:.1} s", lost.elapsed().as_secs_f64());
    let lack = async |mesh: &TestMesh| {
        let status = mesh[third].admin("/status").await.map_err(|e| format!("{e:#}"))?;
        let message = status["doing"].to_string();
        if message.contains("no member relays for it") && message.contains("--external") {
            Ok(())
        } else {
            Err(message)
        }
    };
    until("it says what it lacks", NAMED_LIMIT, async || lack(&mesh).await).await?;

    mesh.start(public).await?;
    let back = Instant::now();
    mesh.caught_up(third, version, BACK_LIMIT).await?;
    eprintln!("from the return of the public node to that of the third home: {:.1} s", back.elapsed().as_secs_f64());
    ensure!(lack(&mesh).await.is_err(), "it lacks nothing");
    mesh.stop_all().await?;
    mesh.passed();
    Ok(())
}

/// Waits until node `i` answers an application.
async fn answers(mesh: &TestMesh, i: usize) -> anyhow::Result<()> {
    let body = json!({ "model": MODEL, "messages": [{ "role": "user", "content": "1+1" }] }).to_string();
    until("its first answer", JOIN_LIMIT, async || {
        let answer = mesh[i].call(Method::POST, "/v1/chat/completions", None, body.clone()).await;
        match answer.map_err(|e| format!("{e:#}"))? {
            (StatusCode::OK, _) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await
}

/// A home whose router gives ports is as good as a public node.
#[tokio::test]
async fn a_port_of_the_router_lets_others_in_and_is_given_back() -> anyhow::Result<()> {
    if let Some(why) = Network::why_no_ports() {
        starling_fixtures::skip(why);
        return Ok(());
    }
    let network = Network::of_homes(1, &[Router::GivesPorts(PortProtocol::Pcp), Router::ChangesPorts])?;
    let mut homes = Homes(TestMesh::new("port")?.within(network));
    let [public, open, closed] = [0, 1, 2];
    homes.0.add("public", Role::Witness).await?;
    homes.0 = homes.0.with_arguments(&LISTEN);
    homes.0.add("open", Role::Witness).await?;
    // A firewall might be behind the router's port, so a relay stays until somebody has come in.
    let has_both = async || {
        let addresses = homes.0[open].admin("/status").await.map_err(|e| format!("{e:#}"))?["addresses"].to_string();
        if addresses.contains("/ip4/1.2.3.102/") && addresses.contains("/p2p-circuit") {
            Ok(())
        } else {
            Err(addresses)
        }
    };
    until("the home has a port and a relay", JOIN_LIMIT, has_both).await?;
    tokio::time::sleep(Duration::from_secs(5)).await;
    has_both().await.map_err(anyhow::Error::msg)?;
    homes.0.add("closed", Role::Witness).await?;
    until("the home relays for the other one", JOIN_LIMIT, async || {
        let status = homes.0[open].admin("/status").await.map_err(|e| format!("{e:#}"))?;
        let members = status["relays"]["members"].to_string();
        if members.contains(homes.0[closed].id()) { Ok(()) } else { Err(status.to_string()) }
    })
    .await?;
    let line = homes.line(closed, open).await.map_err(anyhow::Error::msg)?;
    ensure!(line["line"] == "direct", "{line}");
    ensure!(homes.0.network()?.ports_given() == 1, "one port leads to its QUIC");
    homes.0.stop(open).await?;
    until("the router has its port back", JOIN_LIMIT, async || match homes.0.network() {
        Ok(network) if network.ports_given() == 0 => Ok(()),
        _ => Err("it forwards one".into()),
    })
    .await?;
    ensure!(homes.0[public].is_up(), "the mesh goes on");
    homes.0.stop_all().await?;
    homes.0.passed();
    Ok(())
}

/// One router with UPnP is enough for a mesh without any public node. The other one is left alone, as its user wants it.
#[tokio::test]
async fn a_ticket_works_from_another_home_if_one_router_gives_ports() -> anyhow::Result<()> {
    if let Some(why) = Network::why_no_ports() {
        starling_fixtures::skip(why);
        return Ok(());
    }
    let network = Network::of_homes(0, &[Router::GivesPorts(PortProtocol::Upnp); 2])?;
    let mut mesh = TestMesh::new("two-homes")?.within(network).with_arguments(&LISTEN);
    let open = mesh.add("open", Role::Server).await?;
    let ticket = until("a ticket for other networks", JOIN_LIMIT, async || {
        let answer = mesh[open].admin("/ticket").await.map_err(|e| format!("{e:#}"))?;
        if answer["warning"].is_null() { Ok(answer["ticket"].clone()) } else { Err(answer.to_string()) }
    })
    .await?;
    mesh = mesh.with_arguments(&[&LISTEN[..], &["--no-port-mapping"]].concat());
    mesh.add_with_ticket("closed", Role::Server, ticket.as_str().map(str::to_owned)).await?;
    mesh.meet().await?;
    ensure!(mesh.network()?.ports_given() == 1, "only the first home has a port");
    mesh.stop_all().await?;
    mesh.passed();
    Ok(())
}
