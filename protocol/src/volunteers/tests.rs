use super::*;
use crate::codec::encode;
use crate::wire::GOSSIP_LEN_BYTES_MAX;
use VolunteerState::{Accepted, Away, OnTrial, Suspended, Waiting};
use std::collections::{BTreeMap, BTreeSet};

fn node(n: u16) -> NodeId {
    let mut id = [0xff; 32];
    id[..2].copy_from_slice(&n.to_be_bytes());
    NodeId(id)
}

fn at(seconds: u64) -> Timestamp {
    Timestamp(1000 * seconds)
}

fn nodes(numbers: impl IntoIterator<Item = u16>) -> BTreeSet<NodeId> {
    numbers.into_iter().map(node).collect()
}

fn check(n: u16, margins: Vec<f32>) -> TokenCheck {
    TokenCheck {
        server: node(n),
        is_refused: is_refused(margins.iter().copied()),
        margins,
        is_conclusive: true,
        is_vouched: false,
        is_check_only: false,
    }
}

fn states(pool: &Pool) -> Vec<VolunteerState> {
    pool.statuses().map(|status| status.state).collect()
}

#[test]
fn good_tokens_buy_no_credit_for_a_lie() {
    assert!(!is_refused([0.04; 10_000]) && !is_refused([2.9]));
    assert!(is_refused([0.0; 10_000].into_iter().chain([3.1]).chain([0.0; 10_000])));
    assert!(is_refused([0.1; 70]) && is_refused([0.0, f32::NAN, 0.0]) && is_refused([f32::INFINITY]));
}

#[test]
fn a_volunteer_passes_its_trial_is_suspended_for_short_lies_and_begins_again() {
    let (mut pool, serving) = (Pool::default(), nodes([1]));
    pool.update(at(0), &serving);
    pool.handle_check(at(1), &check(1, vec![0.0; 984]));
    pool.update(at(1), &serving);
    assert_eq!(states(&pool), [OnTrial]);
    pool.handle_check(at(2), &check(1, vec![0.0]));
    pool.update(at(2), &serving);
    assert_eq!(pool.announce(9, 1).accepted, [node(1)]);
    // Each of these timelines passes by itself.
    let lies = (1..).find(|_| pool.handle_check(at(3), &check(1, vec![0.0, 2.0, 0.0])));
    assert_eq!((lies, pool.announce(9, 1).accepted), (Some(11), Vec::new()));
    pool.update(at(602), &serving);
    let status = pool.statuses().next().unwrap();
    assert!(status.describe(at(3)).starts_with("suspended for 10 min, as its tokens are not"), "{status:?}");
    pool.update(at(603), &serving);
    assert!(pool.statuses().next().unwrap().describe(at(603)).starts_with("on trial for 1000 more tokens"));
}

#[test]
fn staleness_suspends_nobody_and_five_broken_streams_do() {
    let mut pool = Pool::default();
    pool.update(at(0), &nodes([1, 2]));
    assert!(!pool.handle_check(at(0), &TokenCheck { is_conclusive: false, ..check(1, vec![9.0; 5000]) }));
    assert_eq!((1..).find(|_| pool.handle_fault(at(0), node(1), Fault::Stream)), Some(5));
    assert!(pool.handle_fault(at(0), node(2), Fault::Receipt) && !pool.handle_fault(at(0), node(3), Fault::Receipt));
    assert_eq!(states(&pool), [Suspended; 2]);
}

#[test]
fn only_twenty_failed_episodes_in_a_row_suspend() {
    let mut pool = Pool::default();
    pool.update(at(0), &nodes([1]));
    assert!((0..19).all(|_| !pool.handle_fault(at(0), node(1), Fault::Agent)));
    pool.handle_ended(node(1));
    assert_eq!((1..).find(|_| pool.handle_fault(at(0), node(1), Fault::Agent)), Some(20));
}

#[test]
fn trials_go_in_turns_and_new_keys_wait_behind_the_others() {
    let mut pool = Pool::default();
    pool.update(at(0), &nodes(2..8));
    pool.update(at(60), &nodes(1..8));
    assert_eq!(states(&pool), [Waiting, OnTrial, OnTrial, OnTrial, OnTrial, Waiting, Waiting]);
    pool.update(at(61), &nodes([1, 3, 4, 5, 6, 7]));
    assert_eq!(states(&pool), [Waiting, Away, OnTrial, OnTrial, OnTrial, OnTrial, Waiting]);
    pool.update(at(120), &nodes([1, 3, 4, 5, 6, 7]));
    assert_eq!(states(&pool), [OnTrial, Away, OnTrial, Waiting, Waiting, OnTrial, OnTrial]);
    let list = pool.announce(9, 1);
    let tried: Vec<NodeId> = (0..400).filter_map(|seed| list.trial_for(seed)).collect();
    assert_eq!((tried.len(), BTreeSet::from_iter(tried)), (40, nodes([1, 3, 6, 7])));
}

#[test]
fn a_new_leader_takes_the_list_over_and_a_flood_of_keys_displaces_nobody() {
    let (mut pool, tokens) = (Pool::default(), Contribution { given: 9, trained: 7, refused: 1 });
    pool.begin(at(0), &Vec::from_iter(nodes(0..256)), &BTreeMap::from([(node(4000), tokens)]));
    pool.update(at(0), &nodes(0..3000));
    assert_eq!((states(&pool).len(), &states(&pool)[..256]), (1024, &[Accepted; 256][..]));
    assert_eq!(pool.statuses().last().map(|status| status.tokens), Some(tokens));
    assert!(encode(&pool.announce(9, 1)).len() < GOSSIP_LEN_BYTES_MAX * 2 / 3);
}

#[test]
fn a_departure_is_one_fault_for_all_episodes_that_ran_then() {
    let mut pool = Pool::default();
    pool.update(at(0), &nodes([1]));
    let broken = [(10, 1), (10, 2), (11, 9), (12, 11)]
        .map(|(now, leased)| pool.note_departure(at(now), node(1), Some(at(leased))));
    assert_eq!(broken, [true, false, false, true]);
}

#[test]
fn vouched_tokens_can_suspend_a_volunteer_but_do_not_shorten_its_trial() {
    let mut pool = Pool::default();
    pool.update(at(0), &nodes([1]));
    let vouched = |n, margins| TokenCheck { is_vouched: true, ..check(n, margins) };
    assert!(!pool.handle_check(at(1), &vouched(1, vec![0.0; 2000])));
    assert!(!pool.handle_check(at(1), &vouched(2, vec![30.0])), "an invited server is no volunteer");
    assert_eq!(pool.statuses().map(|it| it.trial_tokens_left).collect::<Vec<_>>(), [TRIAL_TOKENS]);
    assert!(pool.handle_check(at(1), &vouched(1, vec![30.0])));
}

#[test]
fn trials_are_accelerated_while_the_job_needs_servers_and_nobody_is_suspended() {
    let mut pool = Pool::default();
    let places_and_episodes = |pool: &mut Pool, now| {
        pool.update(at(now), &nodes(0..30));
        let list = pool.announce(9, 1);
        (list.on_trial.len(), (0..400).filter_map(|seed| list.trial_for(seed)).count())
    };
    assert_eq!(places_and_episodes(&mut pool, 0), (4, 40));
    pool.set_needs_servers(true);
    assert_eq!(places_and_episodes(&mut pool, 1), (16, 100));
    assert!(pool.handle_fault(at(2), node(0), Fault::Receipt));
    assert_eq!(places_and_episodes(&mut pool, 2), (4, 40));
    pool.update(at(602), &nodes(0..30));
    assert_eq!(places_and_episodes(&mut pool, 603), (16, 100));
    pool.set_step_episodes(100);
    assert_eq!(places_and_episodes(&mut pool, 604), (25, 100));
}
