//! The ledger of a job whose tasks come from callers, one claim a test.

use starling_fixtures::{TestKey, job};
use starling_protocol::assignment::{Assignment, HeldLease, Purpose};
use starling_protocol::collection::CALLERS_SET;
use starling_protocol::control::JobState;
use starling_protocol::job::{CollectionRule, JobSpec};
use starling_protocol::ledger::{Admission, CLIENT_ACTIVE_METRIC, ClaimReply, Ledger, Surplus, TrainingBatch};
use starling_protocol::rollout::{Rollout, Timeline, VerifiedRollout};
use starling_protocol::signed::{Domain, Signature};
use starling_protocol::wire::WaitReason;
use starling_protocol::{GroupId, Hash, JobId, ModelName, NodeId, PolicyVersion, Term, Timestamp};

const NODE: NodeId = NodeId([1; 32]);

/// A job of two tasks a step and two episodes a task.
fn spec(collection: CollectionRule) -> JobSpec {
    let model = ModelName::new("m").expect("a valid name");
    JobSpec { seed: 1, steps: 9, groups_per_step: 2, collection, lease_ttl_ms: 1000, ..job(model) }
}

fn ledger_of(term: u64, spec: JobSpec) -> Ledger {
    spec.validate().expect("a valid job");
    let job = JobState::new(JobId([9; 16]), spec, Timestamp(0));
    Ledger::new(job, Term(term), PolicyVersion(0), vec![])
}

fn ledger(collection: CollectionRule) -> Ledger {
    ledger_of(3, spec(collection))
}

fn claim(l: &mut Ledger) -> Assignment {
    l.handle_claim(Timestamp(0), NODE, 1, 0, &[]).assignments.pop().expect("there is room")
}

fn rollout(a: &Assignment, client: &str, task: &str, reward: f32) -> VerifiedRollout {
    let mut r = Rollout::begin(a, NODE, client.into(), Timestamp(0));
    r.lease = Some(Signature::new(&TestKey(NodeId([3; 32])), Domain::Lease, &a.lease(NODE).body()));
    r.task.id = task.into();
    r.reward = reward.into();
    r.timelines.push(Timeline {
        tokens: vec![1, 2],
        loss_mask: vec![false, true],
        behaviour_logprobs: vec![0.0, -1.0],
        policy_versions: vec![PolicyVersion(0), a.policy_version],
        images: Vec::new(),
    });
    VerifiedRollout {
        id: Hash::of(format!("{:?}{task}{reward}", a.episode).as_bytes()),
        rollout: r,
        is_of_former_release: false,
    }
}

/// Runs an episode of `task` to its end.
fn run(l: &mut Ledger, client: &str, task: &str, reward: f32) {
    let a = claim(l);
    assert_eq!(l.handle_rollout(rollout(&a, client, task, reward)), Admission::Accepted, "{task}");
}

/// The tasks of a batch with their numbers of episodes, in order.
fn shape(batch: &TrainingBatch) -> Vec<(&str, usize)> {
    batch.groups.iter().map(|g| (g.task.id.as_str(), g.rollouts.len())).collect()
}

fn agree(l: &mut Ledger, at: u64, clients: &[&str]) {
    let clients: Vec<String> = clients.iter().map(|c| (*c).to_owned()).collect();
    l.handle_agreement(Timestamp(at), l.version(), &clients);
}

#[test]
fn an_episode_is_leased_without_a_task_and_joins_the_group_of_the_one_it_names() {
    let mut l = ledger(CollectionRule::Groups);
    let a = claim(&mut l);
    assert_eq!((a.task.set.as_str(), a.task.id.as_str(), a.task_line.as_str()), (CALLERS_SET, "", "{}"));
    assert_eq!((a.group, a.purpose), (GroupId::default(), Purpose::Train));
    for (client, task) in [("x", "a"), ("y", "b"), ("y", "a"), ("x", "c")] {
        assert!(l.take_batch().is_none());
        run(&mut l, client, task, 1.0);
    }
    assert!(l.take_batch().is_none(), "one task is whole, two are not");
    run(&mut l, "x", "a", 0.0);
    run(&mut l, "x", "b", 0.0);
    let batch = l.take_batch().unwrap();
    assert_eq!(shape(&batch), [("a", 3), ("b", 2)], "a caller may run a task more often");
    assert!(batch.groups.iter().all(|g| g.advantages.is_some()));
    // Meanwhile its task opens another group; the group that lacks an episode stays.
    run(&mut l, "x", "a", 1.0);
    l.handle_committed(PolicyVersion(1), &batch.consumed());
    let left: Vec<_> = l.collection().tasks.into_iter().map(|t| (t.task, t.episodes.len())).collect();
    assert_eq!(left, [("c".to_owned(), 1), ("a".to_owned(), 1)]);
}

#[test]
fn an_episode_is_not_sampled_from_a_version_that_is_stale_already() {
    for (staleness_max, oldest) in [(0, 2), (1, 1)] {
        let mut l = ledger_of(3, JobSpec { staleness_max, ..spec(CollectionRule::Groups) });
        for _ in 0..2 {
            for task in ["a", "a", "b", "b"] {
                run(&mut l, "x", task, 1.0);
            }
            let batch = l.take_batch().unwrap();
            l.handle_committed(batch.next, &batch.consumed());
        }
        assert_eq!(claim(&mut l).oldest_version, PolicyVersion(oldest));
    }
}

#[test]
fn tasks_whose_rewards_are_equal_do_not_count_where_informative_ones_are_asked_for() {
    let mut l = ledger(CollectionRule::InformativeGroups);
    for (task, second) in [("dull", 1.0), ("a", 0.0), ("b", 0.0)] {
        assert!(l.take_batch().is_none(), "{task}");
        run(&mut l, "x", task, 1.0);
        run(&mut l, "x", task, second);
    }
    let batch = l.take_batch().unwrap();
    assert_eq!(batch.groups.iter().filter(|g| g.advantages.is_some()).count(), 2);
}

#[test]
fn enough_episodes_are_enough_whatever_their_tasks() {
    let mut l = ledger(CollectionRule::Episodes);
    for task in ["a", "b", "b"] {
        run(&mut l, "x", task, 1.0);
        assert!(l.take_batch().is_none());
    }
    run(&mut l, "x", "c", 1.0);
    assert_eq!(shape(&l.take_batch().unwrap()), [("a", 1), ("b", 2), ("c", 1)]);
}

#[test]
fn one_client_that_agrees_is_enough_if_it_has_episodes_in_the_step() {
    let mut l = ledger(CollectionRule::AnyClientAgrees);
    run(&mut l, "x", "a", 1.0);
    run(&mut l, "y", "a", 1.0);
    agree(&mut l, 0, &["stranger"]);
    l.handle_agreement(Timestamp(0), PolicyVersion(7), &["x".into()]);
    assert!(l.take_batch().is_none(), "nobody's agreement, and one to another step");
    agree(&mut l, 0, &["x"]);
    assert!(l.collection().clients.iter().any(|c| c.name == "x" && c.agrees));
    let batch = l.take_batch().unwrap();
    l.handle_committed(PolicyVersion(1), &batch.consumed());
    run(&mut l, "x", "a", 1.0);
    assert!(l.take_batch().is_none(), "it agreed to one step, not to the next");
}

#[test]
fn all_clients_with_episodes_in_the_step_agree_but_for_those_without_a_say_or_a_sign_of_life() {
    let mut l = ledger(CollectionRule::AllClientsAgree);
    run(&mut l, "x", "a", 1.0);
    run(&mut l, "y", "a", 1.0);
    let a = claim(&mut l);
    let mut silent = rollout(&a, "helper", "a", 1.0);
    silent.rollout.metrics.insert(CLIENT_ACTIVE_METRIC.into(), 0.0);
    l.handle_rollout(silent);
    assert!(l.take_batch().is_none(), "nobody agreed");
    agree(&mut l, 0, &["x"]);
    assert!(l.take_batch().is_none(), "y has not");
    let mut late = ledger(CollectionRule::AllClientsAgree);
    run(&mut late, "x", "a", 1.0);
    run(&mut late, "y", "a", 1.0);
    agree(&mut late, 599_999, &["x"]);
    assert!(late.take_batch().is_none());
    agree(&mut late, 600_000, &["x"]);
    assert!(late.take_batch().is_some(), "y has been silent for 10 minutes");
    agree(&mut l, 0, &["y"]);
    assert_eq!(shape(&l.take_batch().unwrap()), [("a", 3)]);
}

#[test]
fn tasks_that_never_become_whole_train_as_they_are_once_they_take_all_the_room() {
    let mut l = ledger(CollectionRule::Groups);
    let mut n = 0;
    while l.handle_claim(Timestamp(0), NODE, 0, 0, &[]).wait.is_none() && l.accepted() < l.quota() {
        assert!(l.take_batch().is_none(), "{n} tasks of one episode");
        run(&mut l, "x", &format!("t{n}"), 1.0);
        n += 1;
    }
    assert_eq!(n, 24, "(η + 1 + 4)·B");
    let ClaimReply { assignments: none, wait, .. } = l.handle_claim(Timestamp(0), NODE, 1, 0, &[]);
    assert_eq!((none.len(), wait), (0, Some(WaitReason::QuotaFull { have: 24, max: 24 })));
    assert_eq!(l.take_batch().unwrap().groups.len(), 24);
}

/// Episodes that will surely train are held to every job's quota, as they would be stale before their turn.
#[test]
fn whole_tasks_and_running_episodes_stay_within_the_staleness_bound() {
    let mut l = ledger(CollectionRule::Groups);
    let given = l.handle_claim(Timestamp(0), NODE, 100, 0, &[]).assignments;
    assert_eq!(given.len(), 8, "(η + 1)·B");
    for (i, a) in given.iter().enumerate() {
        l.handle_rollout(rollout(a, "x", &format!("t{}", i / 2), 1.0));
    }
    assert!(l.handle_claim(Timestamp(0), NODE, 1, 0, &[]).assignments.is_empty());
    for version in 1..=2 {
        let batch = l.take_batch().unwrap();
        assert_eq!(batch.groups.len(), 2);
        l.handle_committed(PolicyVersion(version), &batch.consumed());
    }
    assert_eq!((l.accepted(), l.counts().stale_dropped), (0, 0));
}

#[test]
fn a_task_outlives_its_episodes_that_are_too_old() {
    let mut l = ledger(CollectionRule::Groups);
    run(&mut l, "x", "slow", 1.0);
    for version in 1..=2 {
        for task in ["a", "a", "b", "b"] {
            run(&mut l, "x", task, 1.0);
        }
        let batch = l.take_batch().unwrap();
        l.handle_committed(PolicyVersion(version), &batch.consumed());
        if version == 1 {
            assert_eq!(l.accepted(), 1);
        }
    }
    assert_eq!((l.accepted(), l.counts().stale_dropped), (0, 1), "two versions old, one is allowed");
}

#[test]
fn an_episode_counts_once_whatever_tasks_it_names() {
    let mut l = ledger(CollectionRule::Groups);
    let a = claim(&mut l);
    let first = rollout(&a, "x", "a", 1.0);
    assert_eq!(l.handle_rollout(first.clone()), Admission::Accepted);
    assert_eq!(l.handle_rollout(first), Admission::Ignored(Surplus::Known));
    assert!(matches!(l.handle_rollout(rollout(&a, "x", "b", 1.0)), Admission::Invalid(_)));
    let b = claim(&mut l);
    assert!(matches!(l.handle_rollout(rollout(&b, "x", "", 1.0)), Admission::Invalid(_)), "no task");
}

#[test]
fn a_node_speaks_for_clients_whose_episodes_it_alone_ran() {
    let mut l = ledger(CollectionRule::AnyClientAgrees);
    run(&mut l, "x", "a", 1.0);
    assert!(l.speaks_for(NODE, "x"));
    assert!(!l.speaks_for(NodeId([2; 32]), "x") && !l.speaks_for(NODE, "y"));
}

#[test]
fn the_next_leader_takes_over_what_runs_and_what_came_in() {
    let mut l = ledger(CollectionRule::Groups);
    let (done, runs) = (claim(&mut l), claim(&mut l));
    let mut next = ledger_of(4, spec(CollectionRule::Groups));
    assert_eq!(next.handle_rollout(rollout(&done, "x", "a", 1.0)), Admission::Accepted);
    let held = [HeldLease::from(&runs), HeldLease::from(&done)];
    let revoked = next.handle_claim(Timestamp(0), NODE, 0, 0, &held).revoked;
    assert_eq!(revoked, [done.episode], "it has ended");
    assert_eq!(next.running(), 1);
    assert_eq!(next.handle_rollout(rollout(&runs, "x", "a", 0.0)), Admission::Accepted);
    assert_eq!(next.whole_groups(), 1);
}

#[test]
fn rules_that_need_callers_tasks_are_refused_elsewhere() {
    let mut with_tasks = spec(CollectionRule::Episodes);
    let train = starling_protocol::manifest::Manifest::of(b"");
    let set = starling_protocol::job::TaskSetSpec {
        name: "a".into(),
        weight: 1.0.into(),
        train,
        heldout: None,
        own: Default::default(),
        train_index: None,
        heldout_index: None,
        prompt_tokens_max: None,
    };
    with_tasks.tasks.push(set);
    let error = with_tasks.validate().unwrap_err();
    assert!(error.field == "collection" && error.to_string().contains("callers"), "{error}");
    let mut evaluates = spec(CollectionRule::Groups);
    evaluates.evaluate.at_end = true;
    assert_eq!(evaluates.validate().unwrap_err().field, "evaluate");
}
