//! Leases: renewed by their own length, and taken over by the next leader.

use super::world::{CLIENT, SERVERS, World, request};
use crate::common::{id, job_spec, model};
use starling_protocol::control::{ControlEntry, JobEnd};
use starling_protocol::job::JobSpec;
use starling_protocol::wire::{AgentCode, Ask, JobAsk, LeaderReply};
use starling_protocol::{EpisodeId, JobId};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const JOB: JobId = JobId([5; 16]);

/// A job of four episodes a step whose tasks lie on the leader; returns the time at which it was in the log.
async fn submit(world: &World, lease_ttl_ms: u64) -> Instant {
    submit_of(world, lease_ttl_ms, 2).await
}

pub(crate) async fn submit_of(world: &World, lease_ttl_ms: u64, groups_per_step: u32) -> Instant {
    submit_as(world, JOB, lease_ttl_ms, groups_per_step).await
}

async fn submit_as(world: &World, job: JobId, lease_ttl_ms: u64, groups_per_step: u32) -> Instant {
    let leader = &world.nodes[&world.leader().unwrap()];
    let train = leader.scope.run(leader.core.blobs().put(b"{\"id\":\"a\"}\n{\"id\":\"b\"}\n".to_vec())).await.unwrap();
    // Every server has the tasks, as `starling job submit` sees to.
    for server in SERVERS {
        let node = &world.nodes[&server];
        node.scope.run(node.core.blobs().put(b"{\"id\":\"a\"}\n{\"id\":\"b\"}\n".to_vec())).await.unwrap();
    }
    let spec = JobSpec {
        steps: 5,
        groups_per_step,
        lease_ttl_ms,
        optimizer_state_every: 0,
        deployers: vec![id(CLIENT)],
        ..job_spec(train)
    };
    let at = (leader.core.clock())();
    let entry = ControlEntry::JobSubmitted { job, spec: Box::new(spec), at };
    world.as_client(world.nodes[&CLIENT].core.models().propose(&model(), entry)).await.unwrap();
    Instant::now()
}

pub(crate) async fn claim(world: &World, want: usize) -> Vec<EpisodeId> {
    let mut given = Vec::new();
    while given.len() < want {
        let claimed = world.as_client(world.client.claim(&[], want - given.len(), &given)).await;
        assert!(claimed.revoked.is_empty());
        given.extend(claimed.assignments.iter().map(|a| a.episode));
        sleep(Duration::from_millis(10)).await;
    }
    given
}

#[tokio::test(start_paused = true)]
async fn a_new_jobs_first_episode_does_not_wait_for_the_announcements_beat() {
    let world = World::start().await;
    sleep(Duration::from_millis(2100)).await; // right behind a beat
    let submitted = submit(&world, 60_000).await;
    claim(&world, 1).await;
    // The leader reads tasks and weights; the beat is 2 s.
    assert!(submitted.elapsed() < Duration::from_millis(500), "{:?}", submitted.elapsed());
}

#[tokio::test(start_paused = true)]
async fn renewals_come_three_times_within_the_shortest_lease() {
    let world = World::start().await;
    let nothing = tokio::time::timeout(Duration::from_secs(60), world.client.renewal_due()).await;
    assert!(nothing.is_err(), "nothing is leased");
    submit(&world, 1500).await;
    let due = async {
        world.client.renewal_due().await;
        Instant::now()
    };
    // The wait has begun when the lease comes.
    let (due, claimed) = tokio::join!(due, async {
        claim(&world, 1).await;
        Instant::now()
    });
    let after = due - claimed;
    assert!((Duration::from_millis(450)..=Duration::from_millis(500)).contains(&after), "{after:?}");
    let held = claim(&world, 2).await;
    for _ in 0..10 {
        world.client.renewal_due().await;
        assert!(world.as_client(world.client.claim(&[], 0, &held)).await.revoked.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn leases_survive_their_leader() {
    let world = World::start().await;
    submit(&world, 60_000).await;
    let held = claim(&world, 4).await;
    let old = world.leader().unwrap();
    world.kill(old);
    world.eventually("another leads", |w| w.leader().is_some_and(|l| l != old)).await;
    let ledger = |w: &World| {
        let leader = w.leader().filter(|l| *l != old)?;
        w.nodes[&leader].core.model_status(&model()).ledger
    };
    world.eventually("its ledger is open", |w| ledger(w).is_some()).await;
    assert_eq!(ledger(&world).unwrap().running, 0);
    let claimed = world.as_client(world.client.claim(&[], 0, &held)).await;
    assert!(claimed.renewed && claimed.revoked.is_empty(), "{claimed:?}");
    let ledger = ledger(&world).unwrap();
    assert_eq!((ledger.running, ledger.leases_adopted), (4, 4));
    assert!(held.iter().all(|e| world.client.lease(*e).is_some()));
}

/// Servers hear of the episodes that they answer, and leaders change.
#[tokio::test(start_paused = true)]
async fn a_new_leader_takes_over_a_lease_for_its_holder_alone() {
    let world = World::start().await;
    submit(&world, 60_000).await;
    let held = claim(&world, 2).await;
    let old = world.leader().unwrap();
    world.kill(old);
    let ledger = |w: &World| {
        let leader = w.leader().filter(|l| *l != old)?;
        w.nodes[&leader].core.model_status(&model()).ledger
    };
    world.eventually("the next ledger is open", |w| ledger(w).is_some()).await;
    let shown = |e: &EpisodeId| world.client.lease(*e).unwrap().assignment.signed_lease().unwrap();
    let running = held.iter().map(shown).collect();
    let claims = Ask::Job(JobAsk::Claim {
        want: 0,
        ahead: 0,
        block: Vec::new(),
        running,
        code: AgentCode::Own,
        time_limit_s: None,
    });
    let thief = &world.nodes[&SERVERS.into_iter().find(|n| *n != old).unwrap()];
    let message = thief.scope.run(thief.core.ask_leader(&model(), claims)).await.unwrap();
    assert!(matches!(&message, LeaderReply::Assigned { revoked, .. } if *revoked == held), "{message:?}");
    let refusals = world.nodes[&world.leader().unwrap()].core.authorization().refusals();
    assert!(refusals.iter().any(|r| r.from == thief.core.node() && r.what == "renew leases of tiny"), "{refusals:?}");
    assert!(world.as_client(world.client.claim(&[], 0, &held)).await.revoked.is_empty());
    assert_eq!(ledger(&world).unwrap().running, 2);
}

#[tokio::test(start_paused = true)]
async fn a_client_goes_on_from_its_block_while_its_leader_is_out_of_reach_and_gives_it_back_in_the_end() {
    let world = World::start().await;
    submit_of(&world, 60_000, 8).await;
    let leader = world.leader().unwrap();
    let ledger = || world.nodes[&leader].core.model_status(&model()).ledger.unwrap().running;
    let mut held = claim(&world, 4).await;
    assert_eq!(ledger(), 4, "nothing is known of its pace yet");
    held.extend(claim(&world, 1).await);
    assert_eq!(ledger(), 9, "five run, and a block of as many as began");
    // These come from the block first, so the leader's episodes refill it; a quarter of the quota at most.
    held.extend(claim(&world, 3).await);
    assert_eq!(ledger(), 13, "eight run, and five lie in the block: as many as began before this claim");

    for (from, to) in [(CLIENT, leader), (leader, CLIENT)] {
        world.network.cut_one_way(id(from), id(to));
    }
    let mut out_of_reach = 0;
    let wait = loop {
        let claimed = world.as_client(world.client.claim(&[], 1, &held)).await;
        assert!(claimed.revoked.is_empty());
        out_of_reach += claimed.assignments.len();
        held.extend(claimed.assignments.iter().map(|a| a.episode));
        if claimed.assignments.is_empty() {
            break claimed.wait;
        }
    };
    assert_eq!(out_of_reach, 5, "the whole block, and nothing beyond it");
    assert!(wait.is_some(), "and it says why");
    assert_eq!(held.len(), held.iter().collect::<std::collections::BTreeSet<_>>().len(), "nothing began twice");

    world.network.heal_all();
    world
        .eventually("the leader hears of all of them", |w| {
            w.nodes[&CLIENT].core.transport().connected().contains(&id(leader))
        })
        .await;
    held.extend(claim(&world, 1).await);
    assert_eq!(held.len(), 14);
    let with_block = ledger();
    assert!(with_block > 14, "a new block: {with_block}");
    world.as_client(async { world.nodes[&CLIENT].core.drain() }).await.unwrap();
    let claimed = world.as_client(world.client.claim(&[], 4, &held)).await;
    assert!(claimed.assignments.is_empty() && claimed.revoked.is_empty());
    assert_eq!(ledger(), 14, "what had not begun went back");
}

#[tokio::test(start_paused = true)]
async fn nothing_of_a_stopped_job_is_handed_out_and_its_places_are_free_at_once() {
    let world = World::start().await;
    submit_of(&world, 60_000, 8).await;
    let held = [claim(&world, 4).await, claim(&world, 1).await].concat();
    let ledger = || world.nodes[&world.leader().unwrap()].core.model_status(&model()).ledger.unwrap();
    assert_eq!(ledger().running, 9, "four lie ready");
    // The next job has as many places as this client wants episodes.
    let next = JobId([6; 16]);
    submit_as(&world, next, 60_000, 2).await;
    let wait = world.as_client(world.client.claim_one(&[], Some(next))).await.wait;
    assert!(wait.is_some_and(|why| why.contains("does not run")), "its turn comes later");
    let stopped = ControlEntry::JobEnded { job: JOB, end: JobEnd::Stopped, by: None };
    world.as_client(world.nodes[&CLIENT].core.models().propose(&model(), stopped)).await.unwrap();
    let stopped = Instant::now();
    let mut given = Vec::new();
    while given.len() < 8 {
        let claimed = if given.len() % 2 == 0 {
            world.as_client(world.client.claim(&[], 1, &[])).await
        } else {
            world.as_client(world.client.claim_one(&[], Some(next))).await
        };
        assert!(claimed.assignments.iter().all(|a| a.job == next), "{claimed:?}");
        given.extend(claimed.assignments);
        assert!(stopped.elapsed() < Duration::from_secs(1), "{} episodes: {:?}", given.len(), claimed.wait);
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!((ledger().quota, ledger().running), (8, 8));
    // The client that runs the former job's episodes hears that the job is over.
    let claimed = world.as_client(world.client.claim(&[], 0, &held)).await;
    assert_eq!(claimed.revoked.len(), held.len());
}

/// An HTTP client may be stopped while it waits for its episode.
#[tokio::test(start_paused = true)]
async fn an_episode_whose_caller_went_away_is_given_back() {
    let world = World::start().await;
    submit_of(&world, 60_000, 1).await; // too few places for any to be claimed ahead
    claim(&world, 1).await;
    let running = || {
        let leader = &world.nodes[&world.leader().unwrap()];
        leader.core.model_status(&model()).ledger.unwrap().running
    };
    for _ in 0..3 {
        let mut asking = Box::pin(world.as_client(world.client.claim_one(&[], None)));
        tokio::select! {
            biased;
            claimed = &mut asking => panic!("no link is so fast: {claimed:?}"),
            () = async { while running() < 2 { sleep(Duration::from_micros(50)).await } } => {}
        }
        drop(asking);
        sleep(Duration::from_millis(100)).await;
        assert_eq!(running(), 1);
    }
}

/// The wall clock may be set at any time.
#[tokio::test(start_paused = true)]
async fn leases_are_renewed_in_time_though_the_clock_is_set_back() {
    let world = World::start().await;
    submit(&world, 6_000).await;
    let held = claim(&world, 2).await;
    world.set_back(Duration::from_secs(900));
    for _ in 0..5 {
        tokio::time::timeout(Duration::from_secs(3), world.client.renewal_due()).await.expect("three times a lease");
        assert!(world.as_client(world.client.claim(&[], 0, &held)).await.revoked.is_empty());
    }
}

/// A claim asks one voter after another, each for seconds: that is a wait with a reason long before the last one
/// failed.
#[tokio::test(start_paused = true)]
async fn a_claim_that_nobody_answers_is_told_while_it_lasts() {
    let world = World::start().await;
    submit(&world, 60_000).await;
    claim(&world, 1).await;
    assert!(world.client.waits().is_empty(), "{:?}", world.client.waits());
    world.network.isolate(id(CLIENT));
    let begun = Instant::now();
    let mut asking = Box::pin(world.as_client(world.client.claim(&[], 1, &[])));
    let reported = tokio::select! {
        biased;
        claimed = &mut asking => panic!("nobody can be reached: {claimed:?}"),
        reported = async {
            while world.client.waits().is_empty() {
                sleep(Duration::from_millis(50)).await;
            }
            begun.elapsed()
        } => reported,
    };
    assert!(reported < Duration::from_secs(2), "{reported:?}");
    let waits = world.client.waits();
    assert_eq!(waits, ["tiny: no answer yet from its leader, which was asked for episodes, for 1 s"]);
    let claimed = asking.await;
    assert!(claimed.assignments.is_empty() && claimed.wait.is_some(), "{claimed:?}");
    assert!(world.client.waits().is_empty(), "what came of it is the claim's to tell: {:?}", world.client.waits());
}

/// An ended episode whose holders do not answer is not acknowledged, and that is told too.
#[tokio::test(start_paused = true)]
async fn an_ended_episode_that_nobody_takes_is_told_while_it_lasts() {
    let world = World::start().await;
    submit(&world, 60_000).await;
    let held = claim(&world, 1).await;
    let assignment = world.client.lease(held[0]).unwrap().assignment;
    let mut answer = world.generate(request(15, 5)).await;
    answer.read_all(&world).await;
    let rollout = answer.rollout(&assignment, 5);
    world.network.isolate(id(CLIENT));
    let mut sealing = Box::pin(world.as_client(world.client.seal(rollout)));
    tokio::select! {
        biased;
        sealed = &mut sealing => panic!("one node is not enough: {sealed:?}"),
        () = sleep(Duration::from_millis(1500)) => {}
    }
    let waits = world.client.waits();
    assert_eq!(waits, ["tiny: no answer yet from enough nodes that are to hold an ended episode, for 1 s"]);
    drop(sealing);
    assert!(world.client.waits().is_empty(), "{:?}", world.client.waits());
}

#[tokio::test(start_paused = true)]
async fn everyone_who_claims_for_an_episode_hears_that_its_lease_was_lost() {
    let world = World::start().await;
    submit(&world, 1000).await;
    let held = claim(&world, 2).await;
    sleep(Duration::from_secs(3)).await; // nobody renews them
    for asked in ["the node, which looks after its gateway's episodes", "the runner of the agents"] {
        let claimed = world.as_client(world.client.claim(&[], 0, &held)).await;
        let lost: std::collections::BTreeSet<_> = claimed.revoked.iter().collect();
        assert_eq!(lost, held.iter().collect(), "{asked}");
        assert_eq!(claimed.revoked.len(), held.len(), "{asked}");
    }
    // Episodes that were given back here are not reported as lost.
    let next = claim(&world, 1).await;
    let assignment = world.client.lease(next[0]).unwrap().assignment;
    world.as_client(world.client.abort(&assignment, "enough".into())).await;
    assert!(world.as_client(world.client.claim(&[], 0, &next)).await.revoked.is_empty());
}
