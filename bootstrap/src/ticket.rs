//! Tickets: one line of text with the identity of a mesh, the addresses of its first nodes, and mostly an invitation.
//!
//! `starling1` + base32 (RFC 4648, lower case, no padding) of: version byte, body in the protocol's encoding, 4 bytes of
//! blake3 over both.

use crate::identity::peer_id_of;
use crate::invite::Invite;
use crate::peers::{PeerSource, Source};
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use serde::{Deserialize, Serialize};
use starling_protocol::codec::{DecodeError, bare, decode, encode};
use starling_protocol::{Hash, NodeId, text_file};
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// What every ticket starts with.
pub const TICKET_PREFIX: &str = "starling1";
/// Longest ticket in bytes of text: 16 nodes × 7 addresses × about 60 bytes, 16 ids and an invitation, in base32.
pub const TICKET_LEN_BYTES_MAX: usize = 12 << 10;
/// Most nodes in a ticket, to dial and to trust.
pub const TICKET_NODES_MAX: usize = 16;
/// Longest mesh name in bytes.
pub const MESH_NAME_LEN_BYTES_MAX: usize = 64;

/// Most bytes that are read of a file with a ticket, whose encoding may take two bytes a character.
const FILE_LEN_BYTES_MAX: u64 = 4 * TICKET_LEN_BYTES_MAX as u64;
/// Characters that programs add when they pass on a ticket, and that no ticket has: quotation marks, soft hyphens,
/// spaces without a width, the byte order mark of a file.
const BESIDE: [char; 9] = ['"', '\'', '`', '<', '>', '\u{ad}', '\u{200b}', '\u{2060}', '\u{feff}'];

const VERSION: u8 = 2;
/// The version of release 0.1.0, whose body is plain postcard and has no invitation.
const VERSION_0_1: u8 = 1;
const CHECKSUM_LEN: usize = 4;

/// The way into a mesh. With an invitation it is a secret: whoever has it may vote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    /// Name of the mesh for people.
    pub mesh: String,
    /// Id of the mesh.
    pub network: Hash,
    /// Nodes to dial first, with their addresses as multiaddr text.
    pub nodes: Vec<(NodeId, Vec<String>)>,
    /// No longer valid after this time, in milliseconds since the epoch.
    pub expires_ms: Option<u64>,
    /// Nodes whose word counts for the newcomer until it hears more. Empty in tickets of release 0.1.0.
    pub trusted: Vec<NodeId>,
    /// What makes the newcomer more than a stranger.
    pub invite: Option<Invite>,
}

/// Why a text is no ticket.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TicketError {
    /// The text does not start like a ticket.
    #[error("ticket: expected it to start with `{TICKET_PREFIX}`, got {got:?}")]
    Prefix { got: String },
    /// The file cannot be read as text.
    #[error("ticket: {}: {reason}", path.display())]
    File { path: PathBuf, reason: String },
    /// The text is longer than any ticket.
    #[error("ticket: expected at most {TICKET_LEN_BYTES_MAX} bytes, got {got}")]
    TooLong { got: usize },
    /// A character that base32 does not have.
    #[error("ticket: expected a-z or 2-7 at character {position}, got {got:?}")]
    Character {
        /// Place of the character from 1, with the prefix and without white space.
        position: usize,
        got: char,
    },
    /// The text ends too early.
    #[error("ticket: cut off after {got} characters; copy it whole")]
    Truncated { got: usize },
    /// A character is wrong, or the end is missing.
    #[error("ticket: checksum does not match (mistyped or cut off?): expected {expected}, got {got}")]
    Checksum {
        /// Checksum of the content.
        expected: String,
        /// Checksum in the ticket.
        got: String,
    },
    /// A newer version of the program made the ticket.
    #[error("ticket: version: expected {VERSION_0_1} or {VERSION}, got {got}: update this program")]
    Version { got: u8 },
    /// The checksum is right, but the content is not a ticket's.
    #[error("ticket: body: {0}")]
    Body(#[from] DecodeError),
    /// The mesh's name is empty or too long.
    #[error("ticket: mesh: expected 1 to {MESH_NAME_LEN_BYTES_MAX} bytes, got {got}")]
    MeshName { got: usize },
    /// The ticket has no node, or too many.
    #[error("ticket: nodes: expected 1 to {TICKET_NODES_MAX}, got {got}")]
    Nodes { got: usize },
    /// The ticket names too many nodes to trust.
    #[error("ticket: trusted: expected at most {TICKET_NODES_MAX}, got {got}")]
    Trusted { got: usize },
    /// Somebody made the invitation up, or changed it.
    #[error("ticket: its invitation is not signed by {by}, its stated issuer: ask for a new `starling ticket`")]
    Forged { by: NodeId },
    /// The id is no ed25519 public key, so no node has it.
    #[error("ticket: nodes: expected an ed25519 public key, got {node}")]
    NotANode { node: NodeId },
    /// A node has no address.
    #[error("ticket: addresses of {node}: expected at least one, got none")]
    NoAddresses { node: NodeId },
    /// The text is no address.
    #[error(
        "ticket: addresses of {node}: expected a multiaddr like /ip4/203.0.113.7/udp/4001/quic-v1, got {address:?}: {reason}"
    )]
    Address { node: NodeId, address: String, reason: String },
}

impl Ticket {
    /// The ticket as text.
    ///
    /// # Errors
    /// [`TicketError`] when [`Ticket::parse`] would refuse a field, so that every ticket works.
    pub fn encode(&self) -> Result<String, TicketError> {
        self.check()?;
        let mut bytes = vec![VERSION];
        bytes.extend(encode(self));
        let sum = checksum(&bytes);
        bytes.extend(sum);
        let text = format!("{TICKET_PREFIX}{}", base32().encode(&bytes));
        if text.len() > TICKET_LEN_BYTES_MAX {
            return Err(TicketError::TooLong { got: text.len() });
        }
        Ok(text)
    }

    /// Reads a ticket, or the file with this name that has one.
    ///
    /// # Errors
    /// As [`Self::parse`], or when the file cannot be read as text.
    pub fn of(text_or_file: &str) -> Result<Self, TicketError> {
        let parsed = Self::parse(text_or_file);
        let path = Path::new(text_or_file);
        if !matches!(parsed, Err(TicketError::Prefix { .. })) {
            return parsed;
        }
        let wrong = |reason: String| TicketError::File { path: path.to_owned(), reason };
        if !path.is_file() {
            let is_path = text_or_file.contains(['/', '.']) && !text_or_file.contains(char::is_whitespace);
            let missing = || wrong(format!("there is no such file, and a ticket starts with `{TICKET_PREFIX}`"));
            return if is_path { Err(missing()) } else { parsed };
        }
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(FILE_LEN_BYTES_MAX).read_to_end(&mut bytes));
        read.map_err(|e| wrong(e.to_string()))?;
        Self::parse(&text_file::read(bytes).map_err(|e| wrong(e.to_string()))?)
    }

    /// Reads a ticket. Upper case is accepted, and so are the additions of mails and chats: line breaks, quotation
    /// marks, invisible characters.
    ///
    /// # Errors
    /// [`TicketError`], naming the field, what was expected and what came.
    pub fn parse(text: &str) -> Result<Self, TicketError> {
        if text.len() > 2 * TICKET_LEN_BYTES_MAX {
            return Err(TicketError::TooLong { got: text.len() });
        }
        let is_ticket = |c: &char| !c.is_whitespace() && !BESIDE.contains(c);
        let text: String = text.chars().filter(is_ticket).map(|c| c.to_ascii_lowercase()).collect();
        if text.len() > TICKET_LEN_BYTES_MAX {
            return Err(TicketError::TooLong { got: text.len() });
        }
        let Some(body) = text.strip_prefix(TICKET_PREFIX) else {
            return Err(TicketError::Prefix { got: text.chars().take(16).collect() });
        };
        let base = TICKET_PREFIX.len();
        if let Some((i, got)) = body.chars().enumerate().find(|(_, c)| !matches!(c, 'a'..='z' | '2'..='7')) {
            return Err(TicketError::Character { position: base + i + 1, got });
        }
        // Only lengths of 1, 3 and 6 modulo 8, and stray bits at the end, remain as causes: the end is missing.
        let bytes = base32().decode(body.as_bytes()).ok().ok_or(TicketError::Truncated { got: text.len() })?;
        let (content, sum) = match bytes.split_last_chunk::<CHECKSUM_LEN>() {
            Some((content, sum)) if content.len() > 1 => (content, sum),
            _ => return Err(TicketError::Truncated { got: text.len() }),
        };
        let expected = checksum(content);
        if expected != *sum {
            let hex = |b: &[u8]| data_encoding::HEXLOWER.encode(b);
            return Err(TicketError::Checksum { expected: hex(&expected), got: hex(sum) });
        }
        let ticket: Self = match content[0] {
            VERSION => decode("ticket", &content[1..], TICKET_LEN_BYTES_MAX)?,
            VERSION_0_1 => bare::decode("ticket", &content[1..], TICKET_LEN_BYTES_MAX)?,
            got => return Err(TicketError::Version { got }),
        };
        ticket.check()?;
        Ok(ticket)
    }

    /// Whether the ticket has expired.
    #[must_use]
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_ms.is_some_and(|end| now_ms > end)
    }

    fn check(&self) -> Result<(), TicketError> {
        if self.mesh.is_empty() || self.mesh.len() > MESH_NAME_LEN_BYTES_MAX {
            return Err(TicketError::MeshName { got: self.mesh.len() });
        }
        if self.nodes.is_empty() || self.nodes.len() > TICKET_NODES_MAX {
            return Err(TicketError::Nodes { got: self.nodes.len() });
        }
        if self.trusted.len() > TICKET_NODES_MAX {
            return Err(TicketError::Trusted { got: self.trusted.len() });
        }
        if let Some(forged) = self.invite.as_ref().filter(|invite| !invite.is_authentic()) {
            return Err(TicketError::Forged { by: forged.grant.by() });
        }
        for (node, addresses) in &self.nodes {
            peer_id_of(*node).map_err(|e| TicketError::NotANode { node: e.node })?;
            if addresses.is_empty() {
                return Err(TicketError::NoAddresses { node: *node });
            }
            for address in addresses {
                parse_address(*node, address).map_err(|reason| TicketError::Address {
                    node: *node,
                    address: address.chars().take(120).collect(),
                    reason,
                })?;
            }
        }
        Ok(())
    }
}

impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.encode().map_err(|_invalid| fmt::Error)?)
    }
}

impl FromStr for Ticket {
    type Err = TicketError;
    fn from_str(s: &str) -> Result<Self, TicketError> {
        Self::parse(s)
    }
}

impl PeerSource for Ticket {
    fn source(&self) -> Source {
        Source::Ticket
    }
    fn peers(&self) -> Vec<(NodeId, Vec<Multiaddr>)> {
        let parsed = |node: NodeId, list: &[String]| list.iter().filter_map(|a| parse_address(node, a).ok()).collect();
        self.nodes.iter().map(|(node, list)| (*node, parsed(*node, list))).collect()
    }
}

/// Parses an address of `node`: multiaddr text, with or without `/p2p/<peer id>` at the end, which is removed.
///
/// # Errors
/// In words, when it is no multiaddr, starts with no host, or ends with another node's peer id.
pub fn parse_address(node: NodeId, text: &str) -> Result<Multiaddr, String> {
    let mut address: Multiaddr = text.parse().map_err(|e: libp2p::multiaddr::Error| e.to_string())?;
    if let Some(Protocol::P2p(peer)) = address.iter().last() {
        if Some(peer) != peer_id_of(node).ok() {
            return Err(format!("it names another peer, {peer}"));
        }
        address.pop();
    }
    match address.iter().next() {
        Some(
            Protocol::Ip4(_)
            | Protocol::Ip6(_)
            | Protocol::Dns(_)
            | Protocol::Dns4(_)
            | Protocol::Dns6(_)
            | Protocol::Dnsaddr(_),
        ) => Ok(address),
        _ => Err("it names no host; expected /ip4, /ip6 or /dns first".into()),
    }
}

fn checksum(content: &[u8]) -> [u8; CHECKSUM_LEN] {
    let mut sum = [0; CHECKSUM_LEN];
    sum.copy_from_slice(&blake3::hash(content).as_bytes()[..CHECKSUM_LEN]);
    sum
}

fn base32() -> data_encoding::Encoding {
    let mut spec = data_encoding::BASE32_NOPAD.specification();
    spec.symbols = "abcdefghijklmnopqrstuvwxyz234567".into();
    #[expect(clippy::expect_used, reason = "a constant")]
    spec.encoding().expect("32 symbols")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Identity;
    use proptest::prelude::*;
    use starling_protocol::Timestamp;

    fn ticket() -> Ticket {
        let node = Identity::from_seed([7; 32]).node_id();
        Ticket {
            mesh: "demo".into(),
            network: Hash::of(b"demo"),
            nodes: vec![(node, vec!["/ip4/127.0.0.1/udp/4001/quic-v1".into(), "/ip4/127.0.0.1/tcp/4001".into()])],
            expires_ms: Some(1_000),
            trusted: vec![node],
            invite: Some(Invite::new(&Identity::from_seed([7; 32]), 10, Timestamp(2_000))),
        }
    }

    fn raw(version: u8, body: &[u8]) -> String {
        let mut bytes = vec![version];
        bytes.extend(body);
        bytes.extend(checksum(&bytes));
        format!("{TICKET_PREFIX}{}", base32().encode(&bytes))
    }

    #[test]
    fn a_ticket_round_trips_wrapped_and_in_upper_case() {
        let t = ticket();
        let text = t.encode().unwrap();
        assert_eq!(Ticket::parse(&text).unwrap(), t);
        let wrapped: String =
            text.chars().enumerate().flat_map(|(i, c)| (i % 40 == 39).then_some('\n').into_iter().chain([c])).collect();
        assert_eq!(Ticket::parse(&format!("\u{feff}  {}\r\n", wrapped.to_uppercase())).unwrap(), t);
        let quoted = format!("> \"{}\"", wrapped.replace('\n', "\u{200b}\n> "));
        assert_eq!(Ticket::parse(&quoted).unwrap(), t);
        assert!(!t.is_expired(1_000));
        assert!(t.is_expired(1_001));
    }

    #[test]
    fn a_file_may_have_the_ticket() {
        let (dir, t) = (tempfile::tempdir().unwrap(), ticket());
        let file = |name: &str, bytes: Vec<u8>| {
            let path = dir.path().join(name);
            std::fs::write(&path, bytes).unwrap();
            path.display().to_string()
        };
        let text = t.encode().unwrap();
        // PowerShell writes a file like this.
        let utf16 = format!("\u{feff}{text}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(Ticket::of(&file("utf-16.txt", utf16)).unwrap(), t);
        assert_eq!(Ticket::of(&text).unwrap(), t);
        let error = |text: &str| Ticket::of(text).unwrap_err().to_string();
        assert!(
            error(&file("t.gz", vec![0x1f, 0x8b]))
                .contains("t.gz: expected a text file, got a file compressed by gzip")
        );
        assert!(error(&file("other.txt", b"hello".into())).contains("start with `starling1`, got \"hello\""));
        assert!(error("none.txt").contains("none.txt: there is no such file"));
    }

    #[test]
    fn errors_name_the_field_and_what_was_expected() {
        let t = ticket();
        let text = t.encode().unwrap();
        let error = |s: &str| Ticket::parse(s).unwrap_err().to_string();
        assert!(error("hello world").contains("start with `starling1`, got \"helloworld\""));
        assert!(error("starling1ab1c").contains("at character 12, got '1'"), "{}", error("starling1ab1c"));
        assert!(error("starling1").contains("cut off after 9"));
        assert!(error(&text[..text.len() - 8]).contains("cut off"), "{}", error(&text[..text.len() - 8]));
        let typo = format!("{}{}", &text[..20], if &text[20..21] == "a" { "b" } else { "a" }) + &text[21..];
        assert!(error(&typo).contains("checksum"));
        assert!(error(&raw(9, &encode(&t))).contains("version: expected 1 or 2, got 9"));
        assert!(error(&raw(VERSION, &[0xff; 3])).contains("body"));
        let with = |change: fn(&mut Ticket)| {
            let mut t = ticket();
            change(&mut t);
            (error(&raw(VERSION, &encode(&t))), t.encode().unwrap_err().to_string())
        };
        for (change, expected) in [
            ((|t: &mut Ticket| t.nodes.clear()) as fn(&mut Ticket), "nodes: expected 1 to 16, got 0"),
            (|t| t.nodes[0].1.clear(), "expected at least one, got none"),
            (|t| t.nodes[0].1[0] = "/ip4/1.2.3/tcp/1".into(), "expected a multiaddr"),
            (|t| t.nodes[0].1[0] = "/tcp/1".into(), "names no host"),
            (|t| t.nodes[0].0 = NodeId([2; 32]), "ed25519"),
            (|t| t.mesh.clear(), "mesh: expected 1 to 64 bytes, got 0"),
            (
                |t| t.nodes[0].1[0] = format!("/ip4/1.2.3.4/tcp/1/p2p/{}", Identity::from_seed([8; 32]).peer_id()),
                "another peer",
            ),
        ] {
            let (parsed, encoded) = with(change);
            assert!(parsed.contains(expected), "{parsed}");
            assert_eq!(parsed, encoded);
        }
        assert!(error(&format!("starling1{}", "a".repeat(TICKET_LEN_BYTES_MAX))).contains("at most"));
    }

    #[test]
    fn a_ticket_of_release_0_1_0_lets_in_a_stranger() {
        // Printed by a node of release 0.1.0.
        let text = "starling1aeehg5dbojwgs3thdlqmm2nsrkyvvqspq2qi6vfir3ke3gxsnogajunw5c2x6wfp55tac35jliswi3j74nek3nmwy5wvt\
            e5wcqisefj2xeri7eygefxlymitafis62lqgqxtcmrxfyyc4mbogexxiy3qf4ztqnryg4xxamtqf4yterbtjnxw6v2ijrdegv2cmjkfiystjbyu\
            46ljo5cey4zsnz5euz3ukrhdmutykjrwwtlnjvsvgocfjv5deafzrzktq";
        let ticket = Ticket::parse(text).unwrap();
        assert_eq!((ticket.mesh.as_str(), ticket.network.short().as_str()), ("starling", "1ae0c669"));
        assert_eq!(ticket.peers()[0].1[0].to_string(), "/ip4/127.0.0.1/tcp/38687");
        assert_eq!((ticket.expires_ms, ticket.trusted.len(), &ticket.invite), (None, 0, &None));
        assert_eq!(Ticket::parse(&ticket.encode().unwrap()).unwrap(), ticket);
    }

    #[test]
    fn an_invitation_that_was_made_up_is_refused_and_no_log_shows_its_secret() {
        let giver = Identity::from_seed([7; 32]);
        let invite = |by: &Identity| Invite::new(by, 10, Timestamp(2_000));
        // Somebody else's signature in the giver's name.
        let mut forged = invite(&Identity::from_seed([8; 32]));
        forged.grant.signature.signer = giver.node_id();
        let t = Ticket { invite: Some(forged), ..ticket() };
        let message = Ticket::parse(&raw(VERSION, &encode(&t))).unwrap_err();
        assert_eq!(message, TicketError::Forged { by: giver.node_id() });
        // A grant that was seen in a node record, with another key.
        let mut stolen = encode(&invite(&giver));
        *stolen.last_mut().unwrap() ^= 1;
        let stolen: Invite = decode("invitation", &stolen, 1000).unwrap();
        assert!(!stolen.is_authentic() && invite(&giver).is_authentic());
        let shown = format!("{:?}", Ticket { invite: Some(invite(&giver)), ..ticket() });
        assert!(shown.contains("uses: 10") && !shown.contains("secret"), "{shown}");
    }

    #[test]
    fn a_ticket_is_a_peer_source_without_peer_ids_in_its_addresses() {
        let mut t = ticket();
        let peer = Identity::from_seed([7; 32]).peer_id();
        t.nodes[0].1[0] = format!("/ip4/127.0.0.1/udp/4001/quic-v1/p2p/{peer}");
        let peers = Ticket::parse(&t.encode().unwrap()).unwrap().peers();
        assert_eq!(peers[0].1[0].to_string(), "/ip4/127.0.0.1/udp/4001/quic-v1");
    }

    proptest! {
        #[test]
        fn noise_never_panics(s in ".{0,200}", b in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = Ticket::parse(&s);
            let _ = Ticket::parse(&format!("starling1{s}"));
            let _ = Ticket::parse(&raw(VERSION_0_1, &b));
            let _ = Ticket::parse(&raw(VERSION, &b));
            let _ = Ticket::parse(&format!("{TICKET_PREFIX}{}", base32().encode(&b)));
        }

        #[test]
        fn one_wrong_character_is_always_noticed(at in 0_usize..10_000, to in proptest::sample::select(b"abcdefghijklmnopqrstuvwxyz234567".to_vec())) {
            let text = ticket().encode().unwrap();
            let at = TICKET_PREFIX.len() + at % (text.len() - TICKET_PREFIX.len());
            let mut bytes = text.clone().into_bytes();
            prop_assume!(bytes[at] != to);
            bytes[at] = to;
            prop_assert!(Ticket::parse(std::str::from_utf8(&bytes).unwrap()).is_err());
        }
    }
}
