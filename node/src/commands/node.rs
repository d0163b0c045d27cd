//! `starling init`, `ticket`, `node list`, `node connect`, `node drain`, `node pause`, `node resume`.

use crate::cli::TicketArgs;
use anyhow::Context;
use serde_json::json;
use starling_api::client::AdminClient;
use starling_api::data_dir::DataDir;
use starling_api::routes;
use starling_api::types::members::{TicketQuery, TicketResponse};
use starling_api::types::nodes::{ConnectRequest, NodeEntry, PauseRequest, describe_device, describe_pause};
use starling_api::units::{parse_time, short, show_time};
use starling_api::{BadInput, print};
use starling_bootstrap::identity::Identity;
use starling_bootstrap::ticket::{Ticket, TicketError};
use starling_protocol::words::count;
use std::io::BufRead;
use std::time::Duration;

/// How often a drain's progress is requested.
const DRAIN_BEAT: Duration = Duration::from_millis(500);
/// How often a paused node is asked whether all has ended.
const PAUSE_BEAT: Duration = Duration::from_millis(100);

/// `init`.
///
/// # Errors
/// When the folder or the key cannot be made or read.
pub fn init(data: &DataDir, json: bool) -> anyhow::Result<()> {
    data.make_private()?;
    let identity = Identity::load_or_create(data.path())?;
    data.admin_token()?;
    let v = json!({ "node": identity.node_id(), "peer_id": identity.peer_id().to_string(), "data": data.path() });
    print(json, &v, || format!("node {}\nin   {}", identity.node_id(), data.path().display()))
}

/// `ticket`. What it is good for goes to standard error, so that a file gets the ticket alone.
///
/// # Errors
/// When no node runs, or it cannot invite as it is asked to.
pub async fn ticket(client: &AdminClient, asked: &TicketArgs, json: bool) -> anyhow::Result<()> {
    let length = asked.length.as_deref().map(parse_time).transpose().context("--for").map_err(BadInput::wrap)?;
    let query = TicketQuery { strangers: asked.strangers, for_ms: length.map(milliseconds), uses: asked.uses };
    let response = client.call(routes::TICKET, &query).await?;
    print(json, &response, || response.ticket.clone())?;
    eprintln!("{}", worth(&response));
    if let Some(warning) = &response.warning {
        eprintln!("{warning}");
    }
    Ok(())
}

fn milliseconds(length: Duration) -> u64 {
    length.as_millis().try_into().unwrap_or(u64::MAX)
}

/// What a ticket lets its holders do.
fn worth(ticket: &TicketResponse) -> String {
    if let Some(invitation) = &ticket.invites {
        let (uses, until) = (count(invitation.uses, "node"), show_time(invitation.expires));
        return format!(
            "this ticket is a secret: until {until} it gives {uses} a vote. If it leaks, `starling revoke {}`",
            invitation.grant
        );
    }
    let cannot = if ticket.may_invite { "" } else { "this node is not authorized, so it cannot invite. " };
    format!("{cannot}This ticket admits untrusted nodes, which have no vote: you may post it in public")
}

/// The ticket of `join`: `given` itself, the file of that name, or with `-` standard input.
///
/// # Errors
/// [`BadInput`] if there is no ticket.
pub fn invitation(given: &str) -> anyhow::Result<Ticket> {
    read_ticket(given).map_err(BadInput::wrap)
}

pub(super) fn read_ticket(given: &str) -> Result<Ticket, TicketError> {
    if given == "-" { first_ticket(std::io::stdin().lock()) } else { Ticket::of(given) }
}

/// Reads up to the end of a ticket, which mails break into lines: the user need not end the input.
fn first_ticket(input: impl BufRead) -> Result<Ticket, TicketError> {
    let mut text = String::new();
    for line in input.lines().map_while(Result::ok) {
        text += &line;
        match Ticket::parse(&text) {
            Ok(ticket) => return Ok(ticket),
            Err(e @ TicketError::TooLong { .. }) => return Err(e),
            Err(_) => {}
        }
    }
    Ticket::parse(&text)
}

/// `node list`.
///
/// # Errors
/// When no node runs.
pub async fn list(client: &AdminClient, json: bool) -> anyhow::Result<()> {
    let list = client.fetch(routes::NODES).await?;
    print(json, &list, || {
        let line = |node: &NodeEntry| {
            let record = &node.record;
            let (id, device, addresses) =
                (short(&record.node), describe_device(&record.device), record.addresses.join(","));
            let connection = node.connection.as_ref().map(|connection| format!("  {connection}")).unwrap_or_default();
            let paused = record.paused.map(|pause| format!("  paused {}", describe_pause(&pause))).unwrap_or_default();
            // What every server does by default needs no line.
            let notable = record.models.iter().filter(|hosted| hosted.is_external() || hosted.cannot_train.is_some());
            let served = notable.map(|hosted| format!("serves {}", super::status::serving(hosted)));
            let unserved = record.unserved.iter().map(|it| format!("does not serve {}: {}", it.model, it.reason));
            // Each node words its own reasons.
            let printable = |text: String| format!("\n          {}", text.replace(char::is_control, " "));
            let models: String = served.chain(unserved).filter(|_| node.live).map(printable).collect();
            let name = super::status::quoted_name(record.name.as_ref());
            format!(
                "{id}{name}  {}  {:<14} {addresses}  {device}{connection}{paused}{models}",
                state(node),
                roles(node)
            )
        };
        let mut nodes: Vec<&NodeEntry> = list.nodes.iter().collect();
        // Nodes that are gone come after the live ones.
        nodes.sort_by_key(|node| !node.live);
        nodes.into_iter().map(line).collect::<Vec<_>>().join("\n")
    })
}

/// `node connect`.
///
/// # Errors
/// When no node runs, or it reaches none of the addresses.
pub async fn connect(client: &AdminClient, addresses: Vec<String>, json: bool) -> anyhow::Result<()> {
    let connection = client.call(routes::CONNECT, &ConnectRequest { addresses }).await?;
    print(json, &connection, || {
        format!(
            "connected to {} at {}; this node will dial it after a restart, too",
            short(&connection.peer),
            connection.address
        )
    })
}

/// `server,client`.
pub(super) fn roles(node: &NodeEntry) -> String {
    node.record.roles.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

fn state(node: &NodeEntry) -> &'static str {
    match node {
        n if n.is_self => "this",
        n if n.live => "live",
        n if n.left => "left",
        _ => "gone",
    }
}

/// `node drain`: returns when nothing depends on the node any more. The reasons for the wait go to standard error.
///
/// # Errors
/// When no node runs, or no other node is left to take its data.
pub async fn drain(client: &AdminClient, json: bool) -> anyhow::Result<()> {
    let mut report = client.fetch(routes::DRAIN).await?;
    let mut reported = String::new();
    while !report.done {
        let now = report.waits.join("; ");
        if now != reported {
            eprintln!("draining: {now}");
            reported = now;
        }
        tokio::time::sleep(DRAIN_BEAT).await;
        report = client.fetch(routes::DRAIN_STATUS).await?;
    }
    print(json, &report, || {
        let mut out = format!(
            "drained: {} of rollouts and {} of weights and files handed off; the node may be stopped",
            count(report.rollouts_handed_off, "copy"),
            report.manifests_handed_off
        );
        for m in &report.votes_in {
            out.push_str(&format!("\nit still votes in the group of {m}, which needs a quorum without it"));
        }
        out
    })
}

/// `node pause`: returns when nothing of the mesh computes here any more.
///
/// # Errors
/// When no node runs, or it cannot write the pause down.
pub async fn pause(client: &AdminClient, length: Option<Duration>, json: bool) -> anyhow::Result<()> {
    let mut status = client.call(routes::PAUSE, &PauseRequest { for_ms: length.map(milliseconds) }).await?;
    while !status.ending.is_empty() {
        tokio::time::sleep(PAUSE_BEAT).await;
        status = client.fetch(routes::PAUSE_STATUS).await?;
    }
    let paused = status.paused.as_ref().map(describe_pause).unwrap_or_default();
    print(json, &status, || {
        format!("paused {paused}: the mesh computes nothing here. `starling node resume` ends the pause")
    })
}

/// `node resume`.
///
/// # Errors
/// When no node runs, or it cannot write that down.
pub async fn resume(client: &AdminClient, json: bool) -> anyhow::Result<()> {
    let status = client.fetch(routes::RESUME).await?;
    print(json, &status, || match status.paused {
        None => "this machine contributes compute again".into(),
        Some(_) => {
            "this node stays paused, because it has reached its traffic limit; restart it with a higher --traffic"
                .into()
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_api::types::members::Invitation;
    use starling_api::types::nodes::Reach;
    use starling_protocol::{Hash, Timestamp};

    #[test]
    fn a_ticket_s_worth_is_said() {
        let invites = Invitation { grant: "0011223344556677".parse().unwrap(), uses: 10, expires: Timestamp(0) };
        let ticket = |invites, may_invite| TicketResponse {
            ticket: String::new(),
            invites,
            may_invite,
            only_here: false,
            reach: Reach::Outside,
            warning: None,
        };
        let message = worth(&ticket(Some(invites), true));
        assert!(
            message.contains("gives 10 nodes a vote") && message.contains("`starling revoke 0011223344556677`"),
            "{message}"
        );
        let public = worth(&ticket(None, true));
        assert!(public.starts_with("This ticket admits untrusted nodes"), "{public}");
        assert!(worth(&ticket(None, false)).starts_with("this node is not authorized"));
    }

    #[test]
    fn a_ticket_comes_by_standard_input_whole_or_in_lines() {
        let nodes = vec![(Identity::from_seed([1; 32]).node_id(), vec!["/ip4/127.0.0.1/tcp/1".to_owned()])];
        let (network, trusted) = (Hash([7; 32]), Vec::new());
        let ticket = Ticket { mesh: "m".into(), network, nodes, expires_ms: None, trusted, invite: None };
        let text = ticket.encode().unwrap();
        let (first, rest) = text.split_at(40);
        for input in [format!("{text}\n"), text.clone(), format!("\n{first}\n  {rest}\nKind regards")] {
            assert_eq!(first_ticket(input.as_bytes()), Ok(ticket.clone()), "{input}");
        }
        for wrong in ["", "hello\n", first] {
            first_ticket(wrong.as_bytes()).unwrap_err();
        }
    }
}
