use super::*;
use starling_fixtures::{TestKey, record};
use starling_protocol::record::Role;
use starling_protocol::roster::{Change, Decision, Grant, SignedGrant, Whom};

fn id(n: u8) -> NodeId {
    NodeId([n; 32])
}

fn log(roster: &Roster) -> ModelState {
    ModelState { roster: roster.clone(), ..ModelState::default() }
}

fn guest(n: u8, by: u8, uses: u32) -> NodeRecord {
    let grant = Grant { key: id(90 + by), uses, expires: Timestamp(100) };
    let credential = Credential::new(SignedGrant::seal(grant, &TestKey(id(by))), &TestKey(id(90 + by)), id(n));
    NodeRecord { credential: Some(credential), ..record(id(n), Role::Client) }
}

#[test]
fn before_there_is_a_model_those_count_whom_the_ticket_names_and_whom_they_invited() {
    let authorization =
        Authorization::new(id(1), &Invitation { trusted: Some([id(2)].into()), ..Invitation::default() });
    let verifier = TestKey(id(1));
    assert!(authorization.has(id(1)) && authorization.has(id(2)) && !authorization.has(id(3)));
    authorization.welcome(&[guest(3, 2, 1), guest(4, 2, 1), guest(5, 9, 1)], Timestamp(100), &verifier);
    assert_eq!([3, 4, 5].map(|n| authorization.has(id(n))), [true, false, false], "one use; 9 counts for nothing");
    authorization.welcome(&[guest(6, 3, 1)], Timestamp(101), &verifier);
    assert!(!authorization.has(id(6)), "too late");
    authorization.welcome(&[guest(6, 3, 1)], Timestamp(50), &verifier);
    assert!(authorization.has(id(6)));
    // From the first model on, its log alone says it.
    let model = ModelName::new("m").unwrap();
    let roster = authorization.found(&model, id(1), Timestamp(1), &[]);
    assert_eq!(roster.owners, BTreeSet::from([id(1)]));
    assert_eq!(roster.members.keys().copied().collect::<Vec<_>>(), [id(2), id(3), id(6)]);
    authorization.note(&model, &log(&Roster { members: BTreeMap::new(), ..roster }));
    assert_eq!(authorization.level_for(&model, id(2)), Level::Stranger);
    assert_eq!(authorization.level(id(1)), Level::Owner);
}

#[test]
fn in_the_folder_of_a_former_release_everybody_counts_until_a_roster_is_known() {
    let authorization = Authorization::new(id(1), &Invitation::default());
    assert!(authorization.has(id(7)));
    let model = ModelName::new("m").unwrap();
    let roster = Roster::founded(&model, Timestamp(1), BTreeSet::from([id(1)]), [id(2)]);
    authorization.note(&model, &log(&roster));
    assert!(authorization.has(id(2)) && !authorization.has(id(7)));
    assert_eq!(authorization.trusted(8), Some(BTreeSet::from([id(1), id(2)])));
}

fn decision(roster: &Roster, change: Change, by: NodeId) -> SignedDecision {
    let (id, number) = (roster.id, roster.decisions);
    SignedDecision::seal(Decision { roster: id, number, at: Timestamp(2), change }, &TestKey(by))
}

fn ban(node: u8) -> Change {
    Change::ShutOut { whom: Whom::Node(id(node)), given_by: id(node), since: None }
}

#[test]
fn one_nodes_report_only_adds_members_and_gives_way_to_the_log() {
    let (authorization, model) = (Authorization::new(id(1), &Invitation::default()), ModelName::new("m").unwrap());
    let roster = |owner| Roster::founded(&model, Timestamp(1), BTreeSet::from([id(owner)]), [id(2)]);
    authorization.note(&model, &log(&roster(1)));
    let seized = Roster { revision: 9, decisions: 9, owners: [id(2)].into(), ..roster(1) };
    assert!(!authorization.hear(&model, &seized) && !authorization.hear(&model, &roster(7)));
    assert_eq!(authorization.level(id(1)), Level::Owner);
    let mut longer = Roster { revision: 2, ..roster(1) };
    longer.members.insert(id(3), longer.members[&id(2)]);
    assert!(authorization.hear(&model, &longer) && authorization.has(id(3)));
    let mut logged = roster(1);
    logged.decide(&decision(&logged, ban(2), id(1))).unwrap();
    authorization.note(&model, &log(&logged));
    assert_eq!([2, 3].map(|n| authorization.level(id(n))), [Level::ShutOut, Level::Stranger]);
    authorization.hear_confirmed(&model, &longer);
    assert_eq!(authorization.level(id(2)), Level::ShutOut, "it lacks a decision");
    authorization.note(&model, &log(&roster(7)));
    assert_eq!(authorization.level(id(7)), Level::Owner, "the log is in another branch");
}

#[test]
fn a_banned_node_does_not_return_with_the_next_model_by_a_model_of_its_own() {
    let authorization = Authorization::new(id(1), &Invitation::default());
    let [ours, theirs, next] = ["ours", "theirs", "next"].map(|name| ModelName::new(name).unwrap());
    let mut roster = Roster::founded(&ours, Timestamp(1), [id(1)].into(), [id(2), id(3)]);
    roster.decide(&decision(&roster, ban(2), id(1))).unwrap();
    authorization.note(&ours, &log(&roster));
    authorization.hear(&theirs, &Roster::founded(&theirs, Timestamp(1), [id(2)].into(), [1, 3, 8, 9].map(id)));
    let founded = authorization.found(&next, id(1), Timestamp(3), &[]);
    let levels = [Level::Owner, Level::ShutOut, Level::Invited, Level::Stranger];
    assert_eq!([1, 2, 3, 8].map(|n| founded.level(id(n))), levels);
}

#[test]
fn an_invited_nodes_decision_leaves_the_place_for_an_owners() {
    let (authorization, model) = (Authorization::new(id(1), &Invitation::default()), ModelName::new("m").unwrap());
    let mut roster = Roster::founded(&model, Timestamp(1), [id(1)].into(), [id(2)]);
    authorization.note(&model, &log(&roster));
    let revoke = Change::ShutOut { whom: Whom::Grant(Default::default()), given_by: id(2), since: None };
    let (revoke, ban) = (decision(&roster, revoke, id(2)), decision(&roster, ban(2), id(1)));
    assert_eq!([&revoke, &ban].map(|decision| authorization.heed(&model, decision)), [Ok(false), Ok(true)]);
    roster.decide(&revoke).unwrap();
    authorization.note(&model, &log(&roster));
    assert_eq!(authorization.level(id(2)), Level::ShutOut, "nor does it outdate the owner's");
}

#[test]
fn a_node_that_the_ticket_names_has_used_its_invitation() {
    let named = Invitation { trusted: Some([id(2), id(5)].into()), ..Invitation::default() };
    let authorization = Authorization::new(id(1), &named);
    authorization.welcome(&[guest(3, 2, 1), guest(5, 2, 1)], Timestamp(7), &TestKey(id(1)));
    let roster = authorization.found(&ModelName::new("m").unwrap(), id(1), Timestamp(8), &[]);
    let grant = guest(5, 2, 1).credential.unwrap().grant.grant.id();
    assert_eq!((roster.members[&id(5)].grant, roster.grants[&grant].uses), (Some(grant), 1), "it can be revoked");
    assert!(!roster.has(id(3)));
    let mut roster = roster;
    let revoke = Change::ShutOut { whom: Whom::Grant(grant), given_by: id(2), since: Some(Timestamp(3)) };
    assert!(roster.decide(&decision(&roster, revoke, id(1))).unwrap());
    assert_eq!([2, 5].map(|n| roster.level(id(n))), [Level::Invited, Level::ShutOut]);
}

#[test]
fn an_owners_decision_counts_before_the_log_has_it_and_no_longer_once_another_came_first() {
    let (authorization, model) = (Authorization::new(id(1), &Invitation::default()), ModelName::new("m").unwrap());
    let mut roster = Roster::founded(&model, Timestamp(1), BTreeSet::from([id(1)]), [id(2), id(3)]);
    authorization.note(&model, &log(&roster));
    let out = |node| Change::ShutOut { whom: Whom::Node(node), given_by: node, since: None };
    assert_eq!(authorization.heed(&model, &decision(&roster, out(id(2)), id(3))), Ok(false));
    assert_eq!(authorization.level(id(2)), Level::Invited, "3 is no owner");
    assert_eq!(authorization.heed(&model, &decision(&roster, out(id(2)), id(1))), Ok(true));
    assert_eq!((authorization.level_for(&model, id(2)), authorization.level(id(2))), (Level::ShutOut, Level::ShutOut));
    assert_eq!(authorization.shut_out(), BTreeSet::from([id(2)]));
    assert!(authorization.early(&model).is_some());
    let invite = Change::Invite { node: id(4) };
    roster.decide(&decision(&roster, invite, id(1))).unwrap();
    authorization.note(&model, &log(&roster));
    assert_eq!(authorization.level(id(2)), Level::Invited);
    assert!(authorization.early(&model).is_none() && authorization.shut_out().is_empty());
}

#[test]
fn refused_attempts_are_counted_and_bounded() {
    let authorization = Authorization::new(id(1), &Invitation::default());
    for n in 0..200_u8 {
        authorization.refuse(id(n), "end a job", "a stranger", Timestamp(n.into()));
    }
    authorization.refuse(id(199), "end a job", "a stranger", Timestamp(500));
    let refusals = authorization.refusals();
    assert_eq!(refusals.len(), REFUSALS_MAX);
    assert_eq!((refusals.last().unwrap().times, refusals.last().unwrap().at), (2, Timestamp(500)));
}

#[test]
fn a_model_belongs_to_the_node_that_asked_for_it_and_not_to_the_server_that_began_its_group() {
    let founded = Invitation { trusted: Some([1, 2, 3].map(id).into()), founder: Some(id(3)), ..Invitation::default() };
    let roster = Authorization::new(id(1), &founded).found(&ModelName::new("m").unwrap(), id(2), Timestamp(1), &[]);
    assert_eq!([1, 2, 3].map(|n| roster.level(id(n))), [Level::Invited, Level::Owner, Level::Owner]);
}
