//! `GET /ticket`: the invitation, and the nodes that a newcomer dials.

use crate::error::AdminError;
use crate::node::Node;
use crate::reach;
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use starling_api::types::members::{Invitation, TicketQuery, TicketResponse};
use starling_api::types::nodes::Reach;
use starling_bootstrap::Invite;
use starling_bootstrap::ticket::{TICKET_NODES_MAX, Ticket, parse_address};
use starling_mesh::{is_relayed, relay_of};
use starling_protocol::NodeId;
use starling_protocol::record::NodeRecord;
use starling_protocol::roster::MEMBERS_MAX;
use std::time::Duration;

/// A mesh's name in tickets, for people.
const MESH_NAME: &str = "starling";
/// An invitation's usual length in milliseconds, a day, and its longest, a year.
const INVITE_MS: u64 = 86_400_000;
const INVITE_MS_MAX: u64 = 366 * INVITE_MS;
/// Nodes that usually may come by one invitation.
const INVITE_USES: u32 = 10;
/// The nodes that a ticket names besides its issuer, the addresses of each, and the longest of those.
const OTHERS_MAX: usize = 4;
const ADDRESSES_MAX: usize = 4;
const ADDRESS_LEN_BYTES_MAX: usize = 160;

/// The invitation that `node` gives.
fn invite(node: &Node, query: &TicketQuery) -> Result<Invite, AdminError> {
    let (length, uses) = (query.for_ms.unwrap_or(INVITE_MS), query.uses.unwrap_or(INVITE_USES));
    if !(1..=INVITE_MS_MAX).contains(&length) {
        return Err(AdminError::bad(format!("field `for_ms`: expected 1 to {INVITE_MS_MAX}, got {length}")));
    }
    if uses == 0 || uses as usize > MEMBERS_MAX {
        return Err(AdminError::bad(format!("field `uses`: expected 1 to {MEMBERS_MAX}, got {uses}")));
    }
    let expires = (node.core.clock())() + Duration::from_millis(length);
    Ok(Invite::new(&**node.core.signer(), uses, expires))
}

/// An invitation if this node may give one and is not asked for a stranger's ticket.
pub(super) fn ticket(node: &Node, asked: &TicketQuery) -> Result<TicketResponse, AdminError> {
    let core = &node.core;
    // Before any model is known, those have a say whose word this node's own ticket brought, and whom they invited.
    let believed = core.authorization().trusted(usize::MAX);
    let may_invite = believed.as_ref().is_none_or(|believed| believed.contains(&core.node()));
    if !may_invite && (asked.for_ms.is_some() || asked.uses.is_some()) {
        let why = "this node is not authorized, so it cannot invite: ask an invited node for a `starling ticket`";
        return Err(AdminError::conflict(why));
    }
    let invite = (may_invite && !asked.strangers).then(|| invite(node, asked)).transpose()?;
    let given = invite.as_ref().map(|invite| {
        let grant = &invite.grant.grant;
        Invitation { grant: grant.id(), uses: grant.uses, expires: grant.expires }
    });

    let mut invited = core.membership().live_records();
    invited.retain(|record| record.node != core.node() && core.authorization().has(record.node));
    let named = NamedNodes::choose(core.node(), core.transport().addresses(), &invited, invite.is_none());
    let reach = named.reach().unwrap_or_else(|| reach::of(&node.mesh));
    let warning = if named.hides_relays && reach != Reach::Outside {
        Some(HIDDEN_RELAYS.to_owned())
    } else {
        reach::warning_of_ticket(reach)
    };
    if named.own.is_empty() && named.others.is_empty() {
        return Err(AdminError::conflict(HIDDEN_RELAYS));
    }

    // A newcomer has to believe the nodes that it dials.
    let mut trusted: Vec<NodeId> = may_invite.then(|| core.node()).into_iter().collect();
    let members = core.authorization().trusted(TICKET_NODES_MAX).into_iter().flatten();
    for member in named.others.iter().map(|(other, _)| *other).chain(members) {
        if trusted.len() < TICKET_NODES_MAX && !trusted.contains(&member) {
            trusted.push(member);
        }
    }
    let own = Some((core.node(), named.own)).filter(|(_, addresses)| !addresses.is_empty());
    let nodes = own.into_iter().chain(named.others).collect();
    let ticket = Ticket { mesh: MESH_NAME.into(), network: node.network, nodes, expires_ms: None, trusted, invite };
    Ok(TicketResponse {
        ticket: ticket.encode().map_err(AdminError::failed)?,
        invites: given,
        may_invite,
        only_here: reach == Reach::Machine,
        reach,
        warning,
    })
}

const HIDDEN_RELAYS: &str = "nodes in other networks cannot join with this ticket. They reach this node only through a \
    relay, and a ticket for the public does not reveal the address of a node that was not set up for it. Start an \
    invited node with --external HOST:PORT, and ask for a new ticket";

/// The nodes of a ticket.
#[derive(Debug)]
struct NamedNodes {
    /// The issuer's addresses.
    own: Vec<String>,
    others: Vec<(NodeId, Vec<String>)>,
    /// Whether addresses of the issuer were left out because of their relay.
    hides_relays: bool,
}

impl NamedNodes {
    fn choose(issuer: NodeId, mut own: Vec<String>, invited: &[NodeRecord], is_for_public: bool) -> Self {
        let relay_in = |address: &String| relay_of(&parse_address(issuer, address).ok()?);
        let relays: Vec<NodeId> = own.iter().filter_map(|address| Some(relay_in(address)?.0)).collect();
        let mut others: Vec<_> = invited.iter().map(|record| (record, dialable(record, is_for_public))).collect();
        others.retain(|(_, addresses)| !addresses.is_empty());
        // A name outlives a change of address, and a server or a witness stays longer than a client.
        others.sort_by_key(|(record, addresses)| {
            (
                !relays.contains(&record.node),
                !is_name(&addresses[0]),
                record.public_addresses.is_empty(),
                !record.holds_rollouts(),
            )
        });
        others.truncate(OTHERS_MAX);
        let is_named = |(relay, address): (NodeId, Multiaddr)| {
            others.iter().any(|(record, addresses)| record.node == relay && addresses.contains(&address))
        };
        let all = own.len();
        own.retain(|address| !is_for_public || relay_in(address).is_none_or(is_named));
        let texts = |addresses: Vec<Multiaddr>| addresses.iter().map(ToString::to_string).collect();
        let others = others.into_iter().map(|(record, addresses)| (record.node, texts(addresses))).collect();
        Self { hides_relays: own.len() < all, own, others }
    }

    /// From where the ticket works, if that is not simply from where its issuer is reached.
    fn reach(&self) -> Option<Reach> {
        let is_open = |text: &String| text.parse().is_ok_and(|address| is_open_to_all(&address));
        match (self.others.is_empty(), self.hides_relays) {
            (false, _) => Some(Reach::Outside),
            (true, true) => Some(if self.own.iter().any(is_open) { Reach::Outside } else { Reach::Network }),
            (true, false) => None,
        }
    }
}

/// The addresses of another node that a ticket may name, names first.
fn dialable(record: &NodeRecord, is_for_public: bool) -> Vec<Multiaddr> {
    let is_set_up = is_for_public || !record.public_addresses.is_empty();
    let texts = if is_set_up { &record.public_addresses } else { &record.addresses };
    let texts = texts.iter().filter(|text| text.len() <= ADDRESS_LEN_BYTES_MAX);
    let mut addresses: Vec<Multiaddr> = texts.filter_map(|text| parse_address(record.node, text).ok()).collect();
    addresses.retain(|address| if is_set_up { is_outside(address) } else { is_open_to_all(address) });
    addresses.sort_by_key(|address| !is_name(address));
    addresses.truncate(ADDRESSES_MAX);
    addresses
}

fn is_outside(address: &Multiaddr) -> bool {
    !is_relayed(address) && starling_mesh::Reach::of(address) == starling_mesh::Reach::Outside
}

/// Most home routers let nobody in at a machine's IPv6 address.
fn is_open_to_all(address: &Multiaddr) -> bool {
    is_outside(address) && !matches!(address.iter().next(), Some(Protocol::Ip6(_)))
}

fn is_name(address: &Multiaddr) -> bool {
    !matches!(address.iter().next(), Some(Protocol::Ip4(_) | Protocol::Ip6(_)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_bootstrap::Identity;

    fn key(n: u8) -> Identity {
        Identity::from_seed([n; 32])
    }

    fn record(n: u8, address: &str, is_set_up: bool) -> NodeRecord {
        let public_addresses = if is_set_up { vec![address.to_owned()] } else { Vec::new() };
        NodeRecord {
            node: key(n).node_id(),
            addresses: vec![address.to_owned()],
            public_addresses,
            ..NodeRecord::default()
        }
    }

    fn through(n: u8) -> String {
        format!("/ip4/1.2.3.{n}/tcp/1/p2p/{}/p2p-circuit", key(n).peer_id())
    }

    fn hosts(named: &NamedNodes) -> Vec<&str> {
        named.others.iter().map(|(_, addresses)| addresses[0].split('/').nth(2).unwrap()).collect()
    }

    #[test]
    fn an_invitation_names_the_relay_and_then_dns_names() {
        let mut invited: Vec<_> = (2..7).map(|n| record(n, &format!("/ip4/1.2.3.{n}/tcp/1"), false)).collect();
        invited.push(record(7, "/dns/a.example/tcp/443/tls/ws", true));
        invited.insert(0, record(8, "/ip4/192.168.0.2/tcp/1", false));
        invited.insert(0, record(9, "no address", true));
        let named = NamedNodes::choose(key(1).node_id(), vec![through(6)], &invited, false);
        assert_eq!(hosts(&named), ["1.2.3.6", "a.example", "1.2.3.2", "1.2.3.3"]);
        assert_eq!(named.own, [through(6)]);
    }

    #[test]
    fn a_ticket_for_the_public_reveals_neither_a_volunteer_nor_a_friend_s_home() {
        let (home, witness) = (record(2, "/ip4/1.2.3.2/tcp/1", false), record(3, "/ip4/1.2.3.3/tcp/1", true));
        let own = vec![through(2), through(3), through(4), "/ip4/192.168.0.2/tcp/1".to_owned()];
        let named = NamedNodes::choose(key(1).node_id(), own.clone(), &[home.clone(), witness], true);
        assert_eq!((hosts(&named), named.reach()), (vec!["1.2.3.3"], Some(Reach::Outside)));
        assert_eq!(named.own, [own[1].clone(), own[3].clone()]);
        let named = NamedNodes::choose(key(1).node_id(), own.clone(), &[home], true);
        assert_eq!((&named.own[..], named.reach()), (&own[3..], Some(Reach::Network)));
    }
}
