use super::*;
use crate::codec::{bare, decode};
use crate::ids::{EpisodeId, GroupId, JobId, PolicyVersion, TaskRef, Term};
use crate::sampling::Sampling;

const ALICE: NodeId = NodeId([1; 32]);
const BOB: NodeId = NodeId([2; 32]);
const CAROL: NodeId = NodeId([3; 32]);

struct Key(NodeId);

impl Signer for Key {
    fn node_id(&self) -> NodeId {
        self.0
    }
    fn sign(&self, message: &[u8]) -> Vec<u8> {
        Hash::of(&[&self.0.0[..], message].concat()).0.to_vec()
    }
}

impl Verifier for Key {
    fn verify(&self, node: NodeId, message: &[u8], signature: &[u8]) -> bool {
        Key(node).sign(message) == signature
    }
}

fn bundle(name: &str) -> Bundle {
    Bundle { name: name.into(), archive: Manifest::of(name.as_bytes()) }
}

fn id(name: &str) -> BundleId {
    bundle(name).id()
}

fn signed(by: NodeId, revision: u64, change: Change) -> SignedOrder {
    let model = ModelName::new("m").unwrap();
    SignedOrder::seal(Order { model, revision, at: Timestamp(revision), change }, &Key(by))
}

fn apply(state: &mut Deployments, change: Change) -> Result<bool, OrderError> {
    let order = signed(ALICE, state.revision, change);
    state.apply(&order, &[ALICE])
}

fn deploy(state: &mut Deployments, name: &str, percent: u8) -> Result<bool, OrderError> {
    apply(state, Change::Deploy { bundle: bundle(name), percent })
}

fn deployed(names: &[&str]) -> Deployments {
    let mut state = Deployments::default();
    names.iter().for_each(|name| assert_eq!(deploy(&mut state, name, 100), Ok(true)));
    state
}

fn withdrawal() -> Withdrawal {
    Withdrawal { at: Timestamp(9), why: "it fails".into() }
}

#[test]
fn the_newest_bundle_is_current_and_the_one_before_takes_over_when_it_is_withdrawn() {
    let mut state = deployed(&["a", "b", "c"]);
    assert_eq!(state.current, Some(id("c")));
    assert!(state.withdraw(id("c"), withdrawal()));
    assert!(!state.withdraw(id("c"), withdrawal()), "once");
    assert_eq!(state.current, Some(id("b")));
    assert!(state.withdraw(id("b"), withdrawal()) && state.withdraw(id("a"), withdrawal()));
    assert_eq!((state.current, state.offer()), (None, None), "better nothing than what fails");
    // The same files again, after their service was mended.
    assert_eq!(deploy(&mut state, "c", 100), Ok(true));
    assert_eq!((state.current, state.before(id("c"))), (Some(id("c")), None));
}

#[test]
fn an_order_of_a_stranger_or_for_another_state_changes_nothing() {
    let mut state = deployed(&["a", "b"]);
    let before = state.clone();
    let by_bob = signed(BOB, state.revision, Change::Deploy { bundle: bundle("x"), percent: 100 });
    let refused = state.apply(&by_bob, &[ALICE]).unwrap_err();
    assert_eq!(refused, OrderError::NotTrusted { by: BOB, trusted: vec![ALICE] });
    let replayed = signed(ALICE, 0, Change::Deploy { bundle: bundle("a"), percent: 100 });
    assert_eq!(state.apply(&replayed, &[ALICE]), Err(OrderError::Outdated { expected: 2, got: 0 }));
    let again = signed(ALICE, 1, Change::Deploy { bundle: bundle("b"), percent: 100 });
    assert_eq!(state.apply(&again, &[ALICE]), Ok(false), "its answer was lost");
    assert!(deploy(&mut state, "x", 0).unwrap_err().to_string().contains("field `percent`: expected 1 to 100, got 0"));
    assert_eq!(state, before);
}

#[test]
fn a_changed_order_is_not_its_signers() {
    let mut order = signed(ALICE, 0, Change::Deploy { bundle: bundle("a"), percent: 100 });
    assert!(order.is_authentic(&Key(CAROL)));
    let change = Change::Deploy { bundle: bundle("b"), percent: 100 };
    order.order = Verbatim::new(Order { change, ..order.order.into_inner() });
    assert!(!order.is_authentic(&Key(CAROL)));
}

/// The state of a store of format 6 has orders whose plain bytes were signed.
#[test]
fn an_order_from_an_old_store_is_still_its_signers() {
    let order = Order {
        model: ModelName::new("m").unwrap(),
        revision: 0,
        at: Timestamp(5),
        change: Change::Deploy { bundle: bundle("a"), percent: 100 },
    };
    let signature = Signature::new(&Key(ALICE), Domain::AgentOrder, &bare::encode(&order));
    let stored = bare::encode(&(&order, &signature));
    let read: SignedOrder = bare::decode("order", &stored, 4096).unwrap();
    assert_eq!(*read.order, order);
    assert!(read.is_authentic(&Key(CAROL)));
    let passed_on: SignedOrder = decode("order", &encode(&read), 4096).unwrap();
    assert_eq!(passed_on, read);
    assert!(passed_on.is_authentic(&Key(CAROL)));
}

#[test]
fn a_rollback_withdraws_what_came_after_and_a_canary_first() {
    let mut state = deployed(&["a", "b"]);
    assert_eq!(deploy(&mut state, "c", 10), Ok(true));
    assert_eq!(state.canary, Some(Canary { bundle: id("c"), percent: 10 }));
    assert_eq!(apply(&mut state, Change::Rollback { to: None }), Ok(true));
    assert_eq!((state.current, state.canary), (Some(id("b")), None));
    assert_eq!(apply(&mut state, Change::Rollback { to: None }), Ok(true));
    assert_eq!(state.current, Some(id("a")));
    assert_eq!(apply(&mut state, Change::Rollback { to: None }), Err(OrderError::NothingBefore));
    assert_eq!(apply(&mut state, Change::Rollback { to: Some(id("x")) }), Err(OrderError::Unknown(id("x"))));
    assert_eq!(apply(&mut state, Change::Rollback { to: Some(id("b")) }), Ok(true), "forth again");
    assert_eq!(state.current, Some(id("b")));
}

#[test]
fn a_pinned_bundle_stays_until_it_is_released() {
    let mut state = deployed(&["a", "b"]);
    assert_eq!(apply(&mut state, Change::Pin { bundle: Some(id("a")) }), Ok(true));
    assert!(!state.withdraw(id("a"), withdrawal()));
    assert_eq!(deploy(&mut state, "c", 100), Err(OrderError::Pinned(id("a"))));
    assert_eq!(apply(&mut state, Change::Unpin), Ok(true));
    assert_eq!(deploy(&mut state, "c", 100), Ok(true));
}

#[test]
fn few_bundles_are_kept_and_the_current_one_is_among_them() {
    let mut state = deployed(&["first"]);
    for n in 0..20 {
        assert_eq!(deploy(&mut state, &format!("canary {n}"), 50), Ok(true));
    }
    assert_eq!((state.kept.len(), state.current), (KEPT_MAX, Some(id("first"))));
    assert_eq!(state.manifests().count(), KEPT_MAX);
    assert!(state.offer().is_some_and(|o| o.canary.is_some()));
}

fn episode(group: u64, purpose: Purpose) -> Assignment {
    Assignment {
        job: JobId::default(),
        model: ModelName::new("m").unwrap(),
        episode: EpisodeId([u8::try_from(group % 251).unwrap(); 16]),
        group: GroupId { term: Term(1), seq: group },
        attempt: 0,
        task: TaskRef { set: "s".into(), index: 0, id: "t".into() },
        task_line: "{}".into(),
        purpose,
        policy_version: PolicyVersion(0),
        term: Term(1),
        seed: 0,
        sampling: Sampling::default(),
        timelines: crate::timeline::HistoryRule::default(),
        lease_expires: Timestamp(0),
        lease_ttl_ms: 1000,
        replication: 1,
        bundle: None,
        roles: Default::default(),
        signature: None,
        task_len_bytes: 0,
        oldest_version: Default::default(),
        has_teacher: false,
        budget: Default::default(),
        environment_seed: None,
        due_after_steps: 0,
    }
}

#[test]
fn a_canary_gets_its_share_in_whole_groups() {
    let mut state = deployed(&["a"]);
    deploy(&mut state, "b", 20).unwrap();
    let offer = state.offer().unwrap();
    let runs = |group| offer.choose(&episode(group, Purpose::Train)).unwrap().id();
    let share = (0..1000).filter(|g| runs(*g) == id("b")).count();
    assert!((160..240).contains(&share), "{share} of 1000");
    let mut replaced = episode(7, Purpose::Train);
    replaced.episode = EpisodeId([99; 16]);
    assert_eq!(offer.choose(&replaced).unwrap().id(), runs(7));
}

struct Leader {
    state: Deployments,
    trials: Trials,
}

impl Leader {
    fn new(state: Deployments, runners: &[NodeId]) -> Self {
        let mut trials = Trials::default();
        runners.iter().for_each(|node| trials.note_runner(Timestamp(0), *node));
        Self { state, trials }
    }
    fn ended(&mut self, name: &str, n: usize) {
        (0..n).for_each(|_| self.trials.note_ended(id(name), 1.0));
    }
    fn failed(&mut self, name: &str, node: NodeId) {
        let failure = Failure { node, at: Timestamp(1), cause: "Traceback".into() };
        self.trials.note_failed(id(name), failure, &self.state);
    }
    /// Episodes of `name` on `nodes` in turn that fail until it is withdrawn.
    fn fails_until_withdrawn(&mut self, name: &str, nodes: &[NodeId]) -> usize {
        for n in 0..1000 {
            if let Some(Verdict::Withdraw { bundle, why }) = self.trials.verdict(&self.state) {
                assert!(bundle == id(name) && why.contains("Traceback"), "{why}");
                return n;
            }
            self.failed(name, nodes[n % nodes.len()]);
        }
        panic!("never withdrawn");
    }
}

/// Checks the table in the documentation of `trials`.
#[test]
fn a_bundle_that_always_fails_is_withdrawn_within_twenty_episodes_whatever_the_former_one_did() {
    for (ended, failed, expected) in [(100, 0, 4), (80, 20, 9), (10, 90, 17), (0, 0, 17)] {
        for nodes in [&[ALICE][..], &[ALICE, BOB], &[ALICE, BOB, CAROL]] {
            let mut leader = Leader::new(deployed(&["a"]), nodes);
            leader.ended("a", ended);
            (0..failed).for_each(|_| leader.failed("a", ALICE));
            deploy(&mut leader.state, "b", 100).unwrap();
            let took = leader.fails_until_withdrawn("b", nodes);
            assert!((expected..=expected + 1).contains(&took), "{took} of {expected}, former {failed}/{ended}");
        }
    }
}

#[test]
fn crashes_at_a_weak_model_s_answers_withdraw_only_a_bundle_that_never_works_or_is_worse_than_the_former() {
    let crashes_until_withdrawn = |former_ended, own_ended, end| {
        let mut leader = Leader::new(deployed(&["a", "b"]), &[ALICE]);
        leader.ended("a", former_ended);
        leader.ended("b", own_ended);
        (1..500).find(|_| {
            let failure = Failure { node: ALICE, at: Timestamp(0), cause: "Traceback".into() };
            leader.trials.note_failed_after_completion(id("b"), end, failure, &leader.state);
            leader.trials.verdict(&leader.state).is_some()
        })
    };
    use crate::episode::EpisodeEnd::{Error, MaxTokens, MaxTurns, Timeout};
    assert_eq!([Error, Timeout, MaxTokens].map(|end| crashes_until_withdrawn(0, 0, end)), [17, 17, 81].map(Some));
    assert_eq!([Error, MaxTokens].map(|end| crashes_until_withdrawn(0, 1, end)), [None, None]);
    assert_eq!([Error, MaxTokens, MaxTurns].map(|end| crashes_until_withdrawn(100, 1, end)), [Some(4), None, None]);
}

#[test]
fn a_failure_rate_that_did_not_rise_withdraws_nothing() {
    let mut leader = Leader::new(deployed(&["a", "b"]), &[ALICE, BOB]);
    for n in 0..2000_usize {
        for name in ["a", "b"] {
            // One episode in ten fails, now and then two together.
            if n % 20 < 2 { leader.failed(name, [ALICE, BOB][n % 2]) } else { leader.ended(name, 1) }
        }
        assert_eq!(leader.trials.verdict(&leader.state), None, "after {n}");
    }
}

#[test]
fn a_machine_on_which_nothing_works_does_not_take_a_good_bundle_from_the_others() {
    let mut leader = Leader::new(deployed(&["a", "b"]), &[ALICE, BOB]);
    (0..500).for_each(|_| leader.failed("b", BOB));
    assert_eq!(leader.trials.verdict(&leader.state), None);
    assert_eq!(leader.trials.get(id("b")).unwrap().failed, 500, "it is told all the same");
    leader.fails_until_withdrawn("b", &[ALICE]);
}

#[test]
fn a_canary_that_does_well_gets_all_episodes_and_one_that_fails_none() {
    let mut leader = Leader::new(deployed(&["a"]), &[ALICE]);
    leader.ended("a", 50);
    deploy(&mut leader.state, "b", 10).unwrap();
    leader.ended("b", 19);
    assert_eq!(leader.trials.verdict(&leader.state), None, "too early to tell");
    leader.ended("b", 1);
    assert_eq!(leader.trials.verdict(&leader.state), Some(Verdict::Promote { bundle: id("b") }));
    assert!(leader.state.promote(id("b")) && !leader.state.promote(id("b")));
    assert_eq!((leader.state.current, leader.state.before(id("b"))), (Some(id("b")), Some(id("a"))));
    deploy(&mut leader.state, "c", 10).unwrap();
    assert_eq!(leader.fails_until_withdrawn("c", &[ALICE]), 4);
    assert!(leader.state.withdraw(id("c"), withdrawal()));
    assert_eq!((leader.state.current, leader.state.canary), (Some(id("b")), None));
}

#[test]
fn a_bundle_that_has_proved_itself_is_not_withdrawn_for_what_breaks_later() {
    let mut leader = Leader::new(deployed(&["a", "b"]), &[ALICE]);
    leader.state.note_trained(&[(id("b"), Trained { episodes: PROVED, reward_sum: 1.0 })].into());
    (0..100).for_each(|_| leader.failed("b", ALICE));
    assert_eq!(leader.trials.verdict(&leader.state), None);
    let report = DeploymentsReport::new(&leader.state, &[ALICE], &leader.trials);
    let now = report.current().unwrap();
    assert_eq!((now.failed, now.trained.episodes, &report.bundles[1].status), (100, PROVED, &BundleStatus::Former));
}

const PROVED: u64 = trials::PROVED_AFTER;
