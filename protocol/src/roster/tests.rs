//! Who comes in, who decides, who is out.

use super::*;
use crate::control::{Applied, ControlEntry, ModelState, Refusal};
use crate::ids::Term;
use crate::signed::{Signer, Verifier};

/// Signs with a hash; whoever knows the node's id could.
#[derive(Clone, Copy)]
struct Key(u8);

impl Signer for Key {
    fn node_id(&self) -> NodeId {
        node(self.0)
    }
    fn sign(&self, message: &[u8]) -> Vec<u8> {
        Hash::of(&[&self.node_id().0[..], message].concat()).0.to_vec()
    }
}

struct Verifies;

impl Verifier for Verifies {
    fn verify(&self, node: NodeId, message: &[u8], signature: &[u8]) -> bool {
        Hash::of(&[&node.0[..], message].concat()).0[..] == *signature
    }
}

fn node(n: u8) -> NodeId {
    NodeId([n; 32])
}

fn at(ms: u64) -> Timestamp {
    Timestamp(ms)
}

const OWNER: Key = Key(1);

fn model() -> ModelState {
    let name: ModelName = "m".parse().unwrap();
    let roster = Roster::founded(&name, at(1), BTreeSet::from([node(1)]), [node(2)]);
    ModelState { model: Some(name), roster, ..ModelState::default() }
}

fn apply(state: &mut ModelState, entry: &ControlEntry) -> Applied {
    match entry.check_signature(&Verifies) {
        Ok(()) => state.apply(Term(1), entry),
        Err(refusal) => Applied::Refused(refusal),
    }
}

fn refused(applied: Applied) -> RosterError {
    match applied {
        Applied::Refused(Refusal::Roster(why)) => why,
        other => panic!("{other:?}"),
    }
}

/// `who` comes by a grant of `by` for `uses` nodes until 100, whose key is `key`.
fn comes(who: u8, by: Key, key: Key, uses: u32, now: u64) -> ControlEntry {
    let grant = SignedGrant::seal(Grant { key: key.node_id(), uses, expires: at(100) }, &by);
    let credential = Box::new(Credential::new(grant, &key, node(who)));
    ControlEntry::Admitted { node: node(who), credential, at: at(now) }
}

fn decides(by: Key, state: &ModelState, change: Change) -> ControlEntry {
    let decision = Decision { roster: state.roster.id, number: state.roster.decisions, at: at(50), change };
    ControlEntry::Decided(Box::new(SignedDecision::seal(decision, &by)))
}

fn shuts_out(whom: Whom, given_by: u8, since: Option<u64>) -> Change {
    Change::ShutOut { whom, given_by: node(given_by), since: since.map(at) }
}

#[test]
fn a_grant_lets_in_as_many_as_it_says_until_it_ends() {
    let mut state = model();
    let key = Key(90);
    assert_eq!(state.roster.level(node(3)), Level::Stranger);
    assert_eq!(apply(&mut state, &comes(3, OWNER, key, 2, 10)), Applied::Yes);
    assert_eq!(apply(&mut state, &comes(3, OWNER, key, 2, 11)), Applied::Already);
    assert_eq!(apply(&mut state, &comes(4, Key(2), Key(91), 1, 10)), Applied::Yes, "invited nodes invite");
    assert_eq!(apply(&mut state, &comes(5, OWNER, key, 2, 100)), Applied::Yes);
    assert_eq!(refused(apply(&mut state, &comes(6, OWNER, key, 2, 12))), RosterError::UsedUp { uses: 2 });
    let late = refused(apply(&mut state, &comes(6, OWNER, Key(92), 1, 101)));
    assert_eq!(late, RosterError::Expired { expired: at(100), now: at(101) });
    let stranger = refused(apply(&mut state, &comes(6, Key(9), Key(93), 1, 12)));
    assert_eq!(stranger, RosterError::NoGiver { by: node(9), level: Level::Stranger });
    assert!([3, 4, 5].iter().all(|n| state.roster.level(node(*n)) == Level::Invited));
}

#[test]
fn a_credential_is_of_no_use_to_another_node() {
    let mut state = model();
    let ControlEntry::Admitted { credential, at, .. } = comes(3, OWNER, Key(90), 5, 10) else { panic!() };
    let stolen = ControlEntry::Admitted { node: node(7), credential, at };
    assert_eq!(refused(apply(&mut state, &stolen)), RosterError::NotSigned(node(1)));
    let ControlEntry::Admitted { mut credential, .. } = comes(7, Key(9), Key(9), 5, 10) else { panic!() };
    credential.grant.signature.signer = node(1);
    let forged = ControlEntry::Admitted { node: node(7), credential, at };
    assert_eq!(refused(apply(&mut state, &forged)), RosterError::NotSigned(node(1)));
}

#[test]
fn only_owners_decide_once_and_for_this_model() {
    let mut state = model();
    let own = Change::Own { node: node(8) };
    let why = refused(apply(&mut state.clone(), &decides(Key(2), &state, own.clone())));
    assert_eq!(why, RosterError::NotOwner { by: node(2), level: Level::Invited, owners: vec![node(1)] });
    let spare = decides(OWNER, &state, own);
    assert_eq!(apply(&mut state, &spare), Applied::Yes);
    // The spare key names the node that it lies on now; the first owner is lost.
    let takes_over = decides(Key(8), &state, Change::Own { node: node(3) });
    assert_eq!(apply(&mut state, &takes_over), Applied::Yes);
    let lost = decides(Key(3), &state, shuts_out(Whom::Node(node(1)), 1, None));
    assert_eq!(apply(&mut state, &lost), Applied::Yes);
    assert_eq!((state.roster.level(node(1)), state.roster.level(node(3))), (Level::ShutOut, Level::Owner));
    // Sent again, an old decision would bring back who was shut out.
    assert_eq!(
        refused(apply(&mut state, &spare)),
        RosterError::NotOwner { by: node(1), level: Level::ShutOut, owners: vec![node(3), node(8)] }
    );
    assert_eq!(refused(apply(&mut state, &takes_over)), RosterError::Outdated { expected: 3, got: 1 });
    let mut other = model();
    other.roster.id = Hash::of(b"another");
    other.roster.owners.insert(node(8));
    assert_eq!(refused(apply(&mut other, &takes_over)), RosterError::OtherRoster);
}

#[test]
fn the_last_owner_stays() {
    let mut state = model();
    let gone = decides(OWNER, &state, shuts_out(Whom::Node(node(1)), 1, None));
    let before = state.clone();
    assert_eq!(refused(apply(&mut state, &gone)), RosterError::LastOwner(node(1)));
    assert_eq!(state, before);
}

#[test]
fn a_leaked_ticket_is_ended_with_all_who_came_by_it_since() {
    let mut state = model();
    let ticket = Key(90);
    for (who, by, key, now) in
        [(3, OWNER, ticket, 10), (4, OWNER, ticket, 30), (5, Key(4), Key(91), 31), (6, OWNER, Key(92), 31)]
    {
        assert_eq!(apply(&mut state, &comes(who, by, key, 9, now)), Applied::Yes);
    }
    let grant = Grant { key: ticket.node_id(), uses: 9, expires: at(100) }.id();
    let ends = decides(OWNER, &state, shuts_out(Whom::Grant(grant), 1, Some(20)));
    assert_eq!(apply(&mut state, &ends), Applied::Yes);
    let levels: Vec<_> = (3..=6).map(|n| state.roster.level(node(n))).collect();
    assert_eq!(
        levels,
        [Level::Invited, Level::ShutOut, Level::ShutOut, Level::Invited],
        "5 came by an invitation of 4"
    );
    assert_eq!(refused(apply(&mut state, &comes(7, OWNER, ticket, 9, 40))), RosterError::Revoked(grant));
    assert_eq!(refused(apply(&mut state, &comes(4, OWNER, Key(92), 9, 40))), RosterError::ShutOut(node(4)));
    let again = decides(OWNER, &state, Change::Invite { node: node(4) });
    assert_eq!(apply(&mut state, &again), Applied::Yes);
    assert_eq!(state.roster.level(node(4)), Level::Invited, "a mistake can be undone");
}

#[test]
fn whoever_gave_a_grant_may_end_it_and_no_other_one() {
    let mut state = model();
    assert_eq!(apply(&mut state, &comes(3, OWNER, Key(90), 9, 10)), Applied::Yes);
    let id = |key: Key| Grant { key: key.node_id(), uses: 9, expires: at(100) }.id();
    let foreign = decides(Key(2), &state, shuts_out(Whom::Grant(id(Key(90))), 2, Some(0)));
    assert!(matches!(refused(apply(&mut state, &foreign)), RosterError::NotOwner { .. }));
    let own = decides(Key(2), &state, shuts_out(Whom::Grant(id(Key(91))), 2, None));
    assert_eq!(apply(&mut state, &own), Applied::Yes, "before anybody came by it");
    assert!(matches!(refused(apply(&mut state, &comes(4, Key(2), Key(91), 9, 10))), RosterError::Revoked(_)));
}

#[test]
fn a_model_of_a_former_release_gets_its_first_roster_once() {
    let name: ModelName = "m".parse().unwrap();
    let mut state = ModelState { model: Some(name.clone()), ..ModelState::default() };
    assert!(state.roster.is_empty());
    let roster = Roster::founded(&name, at(5), BTreeSet::from([node(1)]), [node(1), node(2)]);
    let founded = ControlEntry::RosterFounded { roster: roster.clone() };
    assert_eq!(state.apply(Term(1), &founded), Applied::Yes);
    let other = Roster::founded(&name, at(6), BTreeSet::from([node(9)]), []);
    assert_eq!(state.apply(Term(1), &ControlEntry::RosterFounded { roster: other }), Applied::Already);
    assert_eq!(state.roster, roster);
    assert_eq!(roster.level(node(2)), Level::Invited);
}

fn signed(entry: ControlEntry) -> SignedDecision {
    let ControlEntry::Decided(signed) = entry else { panic!() };
    *signed
}

fn grant_of(key: Key) -> Whom {
    Whom::Grant(Grant { key: key.node_id(), uses: 9, expires: at(100) }.id())
}

#[test]
fn invited_nodes_that_revoke_invitations_do_not_outdate_an_owners_decision() {
    let mut state = model();
    let invite = signed(decides(OWNER, &state, Change::Invite { node: node(2) }));
    let ban = decides(OWNER, &state, shuts_out(Whom::Node(node(2)), 2, None));
    for key in 91..94 {
        let revoke = decides(Key(2), &state, shuts_out(grant_of(Key(key)), 2, None));
        assert_eq!(apply(&mut state, &revoke), Applied::Yes);
    }
    assert_eq!(refused(apply(&mut state, &ban)), RosterError::Outdated { expected: 3, got: 0 }, "as old logs have it");
    assert_eq!(apply(&mut state, &ControlEntry::DecidedLate(Box::new(signed(ban)))), Applied::Yes);
    assert_eq!(state.roster.level(node(2)), Level::ShutOut);
    let replayed = refused(apply(&mut state, &ControlEntry::DecidedLate(Box::new(invite))));
    assert_eq!(replayed, RosterError::Outdated { expected: 4, got: 0 }, "an owner has decided since");
}

#[test]
fn an_invited_node_does_not_ban_its_own_guests() {
    let mut state = model();
    assert_eq!(apply(&mut state, &comes(4, Key(2), Key(91), 9, 10)), Applied::Yes);
    let ban = decides(Key(2), &state, shuts_out(grant_of(Key(91)), 2, Some(0)));
    assert!(matches!(state.roster.clone().decide(&signed(ban.clone())), Err(RosterError::NotOwner { .. })));
    assert_eq!(apply(&mut state, &ban), Applied::Yes, "logs of release 0.2.0 replay as they did");
}

#[test]
fn a_roster_extends_another_by_admissions_only() {
    let earlier = model().roster;
    let mut state = model();
    apply(&mut state, &comes(3, OWNER, Key(90), 9, 10));
    assert!(state.roster.extends(&earlier) && earlier.extends(&earlier) && !earlier.extends(&state.roster));
    let forgeries: [fn(&mut Roster); 4] = [
        |r| r.revision += 1,
        |r| r.owners.extend([node(3)]),
        |r| r.shut_out.extend([(node(9), at(1))]),
        |r| {
            let member = r.members.remove(&node(2)).unwrap();
            r.members.insert(node(8), member);
        },
    ];
    for forge in forgeries {
        let mut forged = state.roster.clone();
        forge(&mut forged);
        assert!(!forged.extends(&earlier), "{forged:?}");
    }
}

#[test]
fn without_a_log_the_later_decision_wins_in_any_order() {
    let by_owner = |change, time| SignedDecision::seal(InterimRoster::decision(change, at(time)), &OWNER);
    let ban = by_owner(shuts_out(Whom::Node(node(2)), 2, None), 10);
    for (time, expected) in [(5, Level::ShutOut), (15, Level::Invited)] {
        let invite = by_owner(Change::Invite { node: node(2) }, time);
        for order in [[&ban, &invite, &ban], [&invite, &ban, &invite]] {
            let mut interim = InterimRoster::default();
            interim.add(Some(node(1)), []);
            for decision in order {
                interim.decide(decision).unwrap();
            }
            assert_eq!(interim.roster().level(node(2)), expected, "{time}");
        }
    }
    let mut interim = InterimRoster::default();
    interim.add(Some(node(1)), [node(2)]);
    interim.decide(&ban).unwrap();
    interim.add(Some(node(1)), [node(2)]);
    interim.succeed(&model().roster);
    assert_eq!(interim.roster().level(node(2)), Level::ShutOut, "neither a ticket nor a replayed log lifts it");
}
