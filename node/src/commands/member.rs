//! `starling revoke`, `member` and `owner`.

use super::node::read_ticket;
use anyhow::{Context, anyhow, bail};
use chrono::Local;
use serde_json::{Value, json};
use starling_api::client::AdminClient;
use starling_api::routes;
use starling_api::types::members::{MemberChange, MemberList, MembersChanged, MembersQuery, MembersRequest};
use starling_api::units::{parse_past, short, show_time};
use starling_api::{BadInput, print};
use starling_bootstrap::Identity;
use starling_bootstrap::ticket::TicketError;
use starling_protocol::roster::{Change, Roster, Whom};
use starling_protocol::words::count;
use starling_protocol::{ModelName, NodeId};
use std::path::Path;

/// `revoke`.
///
/// # Errors
/// [`BadInput`] if `what` is nobody; the node's words if this node may not shut them out, or not for all models.
pub async fn revoke(
    client: &AdminClient,
    what: &str,
    since: Option<&str>,
    model: Option<ModelName>,
    json: bool,
) -> anyhow::Result<()> {
    let since = since.map(|text| parse_past(text, &Local::now())).transpose();
    let since = since.context("--since").map_err(BadInput::wrap)?;
    let (whom, given_by) = meant(what)?;
    let done = change(client, MemberChange::Revoke { whom, given_by, since }, model).await?;
    let Change::ShutOut { whom: revoked, .. } = &done.change else {
        bail!("the node made another change: {:?}", done.change)
    };
    let out = shut_out(&done);
    print(json, &done, || match revoked {
        Whom::Grant(grant) if out.is_empty() => format!("invitation {grant} is revoked"),
        Whom::Grant(grant) => {
            format!("invitation {grant} is revoked, and these nodes are banned: {}", out.join(", "))
        }
        Whom::Node(node) if out.is_empty() => format!("{} was already banned", short(node)),
        _ => format!("banned: {}", out.join(", ")),
    })?;
    for grant in &done.open_invitations {
        eprintln!(
            "invitation {grant} is still open, and may admit the same machine again: `starling revoke {grant}` ends it"
        );
    }
    if let (Whom::Grant(grant), Some(first)) = (revoked, done.first_joined) {
        let nodes: Vec<String> = done.still_invited.iter().map(short).collect();
        eprintln!(
            "these nodes came through it, and can still vote and invite: {}. An owner bans them with `starling revoke \
             {grant} --since \"{}\"`",
            nodes.join(", "),
            show_time(first)
        );
    }
    for_all(&done)
}

/// An invitation's id with its giver, or the beginning of an id, which the node knows better.
fn meant(what: &str) -> anyhow::Result<(String, Option<NodeId>)> {
    let is_id = !what.is_empty() && what.bytes().all(|b| b.is_ascii_hexdigit()) && !Path::new(what).is_file();
    if is_id {
        return Ok((what.to_ascii_lowercase(), None));
    }
    let ticket = read_ticket(what).map_err(|e| match e {
        TicketError::Prefix { got } => BadInput::wrap(anyhow!(
            "expected a ticket, a file with one, the id of an invitation or the beginning of a node's, got {got:?}"
        )),
        e => BadInput::wrap(e),
    })?;
    let Some(invite) = ticket.invite else {
        return Err(BadInput::wrap(anyhow!(
            "ticket: it admits untrusted nodes, which are not authorized, and cannot be revoked: `starling revoke \
             NODE` bans one"
        )));
    };
    Ok((invite.grant.grant.id().to_string(), Some(invite.grant.by())))
}

/// Nodes that a decision shut out for any model.
fn shut_out(done: &MembersChanged) -> Vec<String> {
    let mut out: Vec<String> =
        done.models.iter().flat_map(|result| &result.shut_out).chain(&done.banned).map(short).collect();
    out.sort_unstable();
    out.dedup();
    out
}

async fn change(
    client: &AdminClient,
    change: MemberChange,
    model: Option<ModelName>,
) -> anyhow::Result<MembersChanged> {
    let reason = || "it logs the decision for each model".into();
    client.call_long(routes::CHANGE_MEMBERS, &MembersRequest { change, model }, reason).await
}

/// Fails if a decision does not hold for all models that it was made for.
fn for_all(done: &MembersChanged) -> anyhow::Result<()> {
    let failed: Vec<_> =
        done.models.iter().filter_map(|m| Some(format!("{}: {}", m.model, m.error.as_ref()?))).collect();
    if failed.is_empty() { Ok(()) } else { bail!("not for all models: {}", failed.join("; ")) }
}

/// `member invite`.
///
/// # Errors
/// When this node is no owner, or `node` is nobody's id.
pub async fn invite(client: &AdminClient, node: &str, model: Option<ModelName>, json: bool) -> anyhow::Result<()> {
    let done = change(client, MemberChange::Invite(node.to_ascii_lowercase()), model).await?;
    let Change::Invite { node } = &done.change else { bail!("the node made another change: {:?}", done.change) };
    print(json, &done, || format!("{} is invited: it may vote and lead", short(node)))?;
    for_all(&done)
}

/// `member list`.
///
/// # Errors
/// When no node runs, or the mesh has no such model.
pub async fn list(client: &AdminClient, model: Option<ModelName>, json: bool) -> anyhow::Result<()> {
    let list = client.call(routes::MEMBERS, &MembersQuery { model }).await?;
    let strangers = list.strangers.iter().map(|node| format!("{}  stranger", short(node)));
    let rosters = rosters(&list);
    print(json, &list, || {
        if rosters.is_empty() && list.trusted.is_none() && list.interim.is_none() {
            return "this node is not invited, and knows no model that takes volunteers".into();
        }
        if rosters.is_empty() {
            let trusted = list.trusted.iter().flatten().map(|n| format!("{}  invited", short(n)));
            let members: Vec<String> =
                list.interim.as_ref().map_or_else(|| trusted.collect(), |roster| vec![people(roster)]);
            let lines = members.into_iter().chain(strangers).collect::<Vec<_>>().join("\n");
            return format!("no model is known yet; the first one begins with these members\n{lines}");
        }
        // Models of one mesh mostly have the same people.
        let mut parts: Vec<(Vec<&str>, String)> = Vec::new();
        for (model, roster) in &rosters {
            let people = people(roster);
            match parts.iter_mut().find(|(_, same)| *same == people) {
                Some((models, _)) => models.push(model),
                None => parts.push((vec![model], people)),
            }
        }
        let parts = parts.into_iter().map(|(models, people)| format!("{}\n{people}", models.join(", ")));
        parts.chain(strangers).collect::<Vec<_>>().join("\n")
    })
}

/// The models' rosters that the node knows.
fn rosters(list: &MemberList) -> Vec<(&str, &Roster)> {
    list.models.iter().filter_map(|of| Some((of.model.as_str(), of.roster.as_ref()?))).collect()
}

fn people(roster: &Roster) -> String {
    let mut lines: Vec<String> = roster.owners.iter().map(|node| format!("{}  owner", short(node))).collect();
    for (node, member) in &roster.members {
        let by = member.grant.map(|grant| format!(", by invitation {grant}")).unwrap_or_default();
        let (since, inviter) = (show_time(member.since), short(&member.by));
        // Of the nodes that a ticket names, neither time nor inviter is known.
        let how = if member.since.0 == 0 { String::new() } else { format!(" since {since} by {inviter}{by}") };
        lines.push(format!("{}  invited{how}", short(node)));
    }
    lines.extend(roster.shut_out.iter().map(|(node, at)| format!("{}  banned since {}", short(node), show_time(*at))));
    for (grant, used) in &roster.grants {
        let end = match used.ended {
            true => "revoked".into(),
            false => format!("ends {}", show_time(used.expires)),
        };
        // An untrusted node is not told who gave it.
        let by = if used.by == NodeId::default() { String::new() } else { format!(" by {}", short(&used.by)) };
        lines.push(format!("{grant}  invitation{by}, {} joined, {end}", count(used.uses, "node")));
    }
    lines.join("\n")
}

/// `owner list`.
///
/// # Errors
/// When no node runs.
pub async fn owners(client: &AdminClient, json: bool) -> anyhow::Result<()> {
    let list = client.call(routes::MEMBERS, &MembersQuery::default()).await?;
    let rosters = rosters(&list);
    let facts: Vec<Value> = rosters.iter().map(|(model, r)| json!({ "model": model, "owners": r.owners })).collect();
    let interim = list.interim.as_ref().filter(|roster| !roster.is_empty());
    print(json, &json!({ "models": facts, "interim": interim.map(|roster| &roster.owners) }), || {
        let name = |node: &NodeId| format!("{}{}", short(node), if *node == list.node { " (this node)" } else { "" });
        let line = |(model, roster): &(&str, &Roster)| {
            format!("{model:<24} {}", roster.owners.iter().map(name).collect::<Vec<_>>().join(", "))
        };
        let next = interim.map(|roster| ("the next model", roster));
        let lines: Vec<String> = rosters.iter().chain(&next).map(line).collect();
        if lines.is_empty() { "no model is known on this mesh yet".into() } else { lines.join("\n") }
    })
}

/// `owner export`.
///
/// # Errors
/// When the file has something else or cannot be written, or this node may name no owners. The file stays: the same
/// command goes on with it.
pub async fn export(client: &AdminClient, file: &Path, json: bool) -> anyhow::Result<()> {
    let spare = if file.exists() { read_key(file)?.0 } else { Identity::generate() };
    if !file.exists() {
        // Before the key is named: nobody could use an owner's key that was lost.
        spare.write_new(file).with_context(|| file.display().to_string()).map_err(BadInput::wrap)?;
    }
    let done = change(client, MemberChange::Own(spare.node_id()), None).await;
    let done = done.with_context(|| format!("{} has a key that owns nothing yet", file.display()))?;
    print(json, &done, || {
        let id = &spare.node_id().to_string()[..16];
        format!("{}: a spare key, {id}. Whoever has the file owns the models: keep it off this machine", file.display())
    })?;
    for_all(&done)
}

/// `owner import`.
///
/// # Errors
/// When the file has no key, or its key owns no model that the node knows.
pub async fn import(client: &AdminClient, file: &Path, json: bool) -> anyhow::Result<()> {
    let (_, key) = read_key(file)?;
    let done = change(client, MemberChange::TakeOver(key), None).await?;
    print(json, &done, || {
        let models: Vec<_> = done.models.iter().map(|result| result.model.as_str()).collect();
        format!("this node is an owner of {}", if models.is_empty() { "the mesh".into() } else { models.join(", ") })
    })?;
    for_all(&done)
}

/// The key in `file`, and the file's text.
fn read_key(file: &Path) -> anyhow::Result<(Identity, String)> {
    let wrong = |got| anyhow!("{}: expected a key that `starling owner export` wrote, {got}", file.display());
    let text = std::fs::read_to_string(file).with_context(|| file.display().to_string()).map_err(BadInput::wrap)?;
    let key = Identity::of_text(text.as_bytes()).map_err(|got| BadInput::wrap(wrong(got)))?;
    Ok((key, text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_bootstrap::Invite;
    use starling_bootstrap::ticket::Ticket;
    use starling_protocol::{Hash, Timestamp};

    #[test]
    fn what_is_revoked_is_a_ticket_or_an_id() {
        let giver = Identity::from_seed([1; 32]);
        let invite = Invite::new(&giver, 10, Timestamp(1));
        let id = invite.grant.grant.id().to_string();
        let nodes = vec![(giver.node_id(), vec!["/ip4/127.0.0.1/tcp/1".to_owned()])];
        let network = Hash([7; 32]);
        let ticket =
            Ticket { mesh: "m".into(), network, nodes, expires_ms: None, trusted: Vec::new(), invite: Some(invite) };
        let text = ticket.encode().unwrap();
        assert_eq!(meant(&text).unwrap(), (id, Some(giver.node_id())));
        assert_eq!(meant("0A1b").unwrap(), ("0a1b".into(), None));
        let strangers = Ticket { invite: None, ..ticket }.encode().unwrap();
        for (what, expected) in [
            (strangers.as_str(), "admits untrusted nodes"),
            ("bob", "the beginning of a node's, got \"bob\""),
            ("", "expected a ticket"),
            ("none.txt", "none.txt: there is no such file"),
        ] {
            let message = format!("{:#}", meant(what).unwrap_err());
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn people_are_listed_with_who_brought_them() {
        let (model, id) = (ModelName::new("m").unwrap(), |n: u8| NodeId([n; 32]));
        let roster = Roster::founded(&model, Timestamp(1), [id(0x11)].into(), [id(0x22)]);
        let lines = people(&roster);
        let lines: Vec<&str> = lines.lines().collect();
        assert_eq!(lines[0], "1111111111111111  owner");
        assert!(lines[1].starts_with("2222222222222222  invited since ") && lines[1].ends_with(" by 1111111111111111"));
    }
}
