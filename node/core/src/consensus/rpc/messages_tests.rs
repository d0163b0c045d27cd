//! The expected bytes were written by the types of release 0.5.0, and must never change.

use std::collections::BTreeMap;

use openraft::EntryPayload;
use serde::de::DeserializeOwned;
use starling_protocol::codec::{Verbatim, decode, encode, stored};
use starling_protocol::control::ControlEntry;

use super::*;
use crate::consensus::log::type_config::{LogPayload, Seat, StoredMembership};

const NODE: NodeId = NodeId([0xaa; 32]);

fn leader(term: u64) -> Vote {
    Vote::new_committed(term, NODE)
}

fn id(index: u64) -> LogId {
    LogId::new(3.into(), index)
}

fn members() -> openraft::Membership<NodeId, Seat> {
    let seats = BTreeMap::from([(NODE, Seat { store: StoreId([0xbb; 16]) })]);
    openraft::Membership::new(vec![[NODE].into()], seats).unwrap()
}

fn entries() -> Vec<Entry> {
    let normal = EntryPayload::Normal(LogPayload(Verbatim::new(ControlEntry::ModelDropped)));
    let payloads = [EntryPayload::Blank, normal, EntryPayload::Membership(members())];
    payloads.into_iter().zip(8..).map(|(payload, index)| Entry { log_id: id(index), payload }).collect()
}

/// Hexadecimal digits, with `N` for the node's id and `S` for its store's.
fn hex(bytes: &[u8]) -> String {
    let digits: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    digits.concat().replace(&"aa".repeat(32), "N").replace(&"bb".repeat(16), "S")
}

#[track_caller]
fn sent<T: Serialize + DeserializeOwned>(message: &T, expected: &str) {
    let bytes = encode(message);
    assert_eq!(hex(&bytes), expected);
    assert_eq!(encode(&decode::<T>("message", &bytes, bytes.len()).unwrap()), bytes);
}

#[track_caller]
fn kept<T: Serialize + DeserializeOwned>(value: &T, expected: &str) {
    let bytes = stored::encode(value);
    assert_eq!(hex(&bytes), expected);
    assert_eq!(stored::encode(&stored::decode::<T>("value", &bytes, bytes.len()).unwrap()), bytes);
}

#[test]
fn requests_have_their_released_bytes() {
    let append = AppendEntriesRequest::<TypeConfig> {
        vote: leader(3),
        prev_log_id: Some(id(7)),
        entries: entries(),
        leader_commit: Some(id(6)),
    };
    sent(
        &RaftRequest::Append(append.into()),
        "0024220301N0101020307030302030807020309010201095902030a02540101N01N10S01020306",
    );
    let ballot = VoteRequest::<TypeConfig>::new(Vote::new(4, NODE), Some(id(7)));
    sent(&RaftRequest::PreVote(ballot.clone().into()), "0223220401N01020307");
    let ballot = VoteRequest { leadership_transfer_from: Some(leader(3)), ..ballot };
    sent(&RaftRequest::Vote(ballot.into()), "0123220401N0102030701");
    let transfer = TransferLeaderRequest::<TypeConfig>::new(leader(3), NODE, Some(id(7)));
    sent(&RaftRequest::Transfer(transfer.into()), "0324220301N01N01020307");
    let meta =
        SnapshotMeta { last_log_id: Some(id(7)), last_membership: StoredMembership::new(Some(id(5)), members()) };
    let part = SnapshotPart { vote: leader(3), meta, offset: 1, total: 9, data: vec![7, 8] };
    sent(&RaftRequest::Snapshot(part), "0424220301N015e010203075901020305540101N01N10S0109020708");
}

#[test]
fn replies_have_their_released_bytes() {
    sent(&RaftReply::Append(AppendReply::Success), "0000");
    sent(&RaftReply::Append(AppendReply::Conflict), "0002");
    sent(&RaftReply::Append(AppendReply::HigherVote(leader(4))), "0003220401N01");
    sent(
        &RaftReply::Vote(BallotReply { vote: leader(3), vote_granted: true, last_log_id: Some(id(7)) }),
        "0124220301N010101020307",
    );
    sent(&RaftReply::Transfer(Ok(())), "0200");
    let changed = TransferRefusal::VoteChanged { expected: leader(3), actual: leader(4) };
    sent(&RaftReply::Transfer(Err(changed)), "02010024220301N0124220401N01");
    let behind = TransferRefusal::LogNotFlushed { expected: Some(id(7)), actual: Some(id(6)) };
    sent(&RaftReply::Transfer(Err(behind)), "0201010102030701020306");
    sent(&RaftReply::Snapshot { vote: leader(3) }, "0324220301N01");
    sent(&RaftReply::PartTaken, "04");
}

#[test]
fn stored_values_have_their_released_bytes() {
    kept(&leader(3), "800073746f726564220301N01");
    kept(&Vote::new(4, NODE), "800073746f726564220401N");
    kept(&id(7), "800073746f7265640307");
    kept(&entries(), "800073746f726564030302030807020309010201095902030a02540101N01N10S");
    kept(&StoredMembership::new(Some(id(5)), members()), "800073746f72656401020305540101N01N10S");
    kept(&StoredMembership::default(), "800073746f726564");
}

#[test]
fn a_transfer_ends_only_the_lease_of_the_leader_that_ordered_it() {
    let ended = |is_transfer, own| {
        Ballot { vote: Vote::new(4, NODE), last_log_id: None, is_transfer }.into_request(own).leadership_transfer_from
    };
    assert_eq!(ended(true, leader(3)), Some(leader(3)));
    assert_eq!([ended(true, leader(2)), ended(true, leader(4)), ended(false, leader(3))], [None; 3]);
}

#[test]
fn a_conflict_before_the_first_entry_is_no_valid_reply() {
    assert_eq!(AppendReply::Conflict.into_result(None, Some(id(1))), None);
}
