//! What the winner of a meeting takes over from the loser, and what a loser waits for.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use starling_fixtures::OWNER;
use starling_protocol::codec::Verbatim;
use starling_protocol::control::{Applied, ControlEntry, JobEnd};
use starling_protocol::manifest::Manifest;
use starling_protocol::meeting::BranchSummary;
use starling_protocol::record::Role;
use starling_protocol::roster::{Change, Decision, Level, Roster, SignedDecision, Whom};
use starling_protocol::wire::{Ask, LeaderReply};
use starling_protocol::{Branch, GrantId, JobId, NodeId, PolicyVersion, Timestamp};
use starling_storage::blobs;
use tokio::time::sleep;

use super::branches::{generation, train};
use super::roster::{ask, is_refused};
use super::support::*;

const MET: Duration = Duration::from_secs(60);
/// Invited nodes that run only if a test starts them.
const ABSENT: [u8; 2] = [7, 8];

/// Three servers with one common step. Server 3 is cut off and reopened; the returned leader has the majority.
async fn separated(seed: u64, majority_steps: u64, lone_steps: u64) -> (World, NodeId) {
    let mut world = World::new(seed);
    world.config.generation_after = None;
    world.roster = Roster::founded(&model(), Timestamp(1), BTreeSet::from([OWNER.0]), (1..=3).chain(ABSENT).map(id));
    world.grow(3).await;
    let (leader, term) = world.leader().await;
    log(&world, leader, submit()).await;
    train(&world, leader, term, &[1]).await;
    sleep(Duration::from_secs(2)).await;
    world.network.isolate(id(3));
    sleep(Duration::from_secs(15)).await;
    world.groups(id(3)).reopen_branch(&model()).await.unwrap();
    let (leader, term) = world.leader_among(&[id(1), id(2)]).await;
    let (_, lone_term) = world.leader_among(&[id(3)]).await;
    for step in 0..majority_steps {
        train(&world, leader, term, &[100 + step]).await;
    }
    for step in 0..lone_steps {
        train(&world, id(3), lone_term, &[200 + step]).await;
    }
    (world, leader)
}

async fn log(world: &World, leader: NodeId, entry: ControlEntry) {
    assert_eq!(world.groups(leader).propose(&model(), entry).await, Ok(Applied::Yes));
}

async fn decide(world: &World, leader: NodeId, at: u64, change: Change) {
    let Roster { id: roster, decisions: number, .. } = world.state(leader).roster;
    let decision = SignedDecision::seal(Decision { roster, number, at: Timestamp(at), change }, &OWNER);
    log(world, leader, ControlEntry::Decided(Box::new(decision))).await;
}

fn ban(whom: Whom) -> Change {
    Change::ShutOut { whom, given_by: OWNER.0, since: None }
}

async fn pin(world: &World, leader: NodeId, name: &str) {
    let pin = world.state(leader).current_version().map(Box::new);
    log(world, leader, ControlEntry::VersionPinned { name: name.into(), pin }).await;
}

async fn meet(world: &World) {
    world.network.heal_all();
    world.until("all are in one branch", MET, |w| w.nodes.keys().all(|node| w.state(*node) == w.state(id(1)))).await;
}

#[tokio::test(start_paused = true)]
async fn the_longer_history_goes_on_against_a_reopened_one_which_is_kept_until_an_owner_deletes_it() {
    let (world, leader) = separated(90, 5, 1).await;
    pin(&world, leader, "ours").await;
    pin(&world, id(3), "theirs").await;
    train(&world, id(3), world.view(id(3)).term, &[300]).await;
    let loser = BranchSummary::of(&world.state(id(3)));
    meet(&world).await;

    let state = world.state(id(3));
    assert_eq!((state.version, state.lineage.branch.generation), (PolicyVersion(6), 2));
    assert!(state.pins.get("ours").is_some());
    let kept: Vec<_> =
        state.set_aside.iter().map(|it| (it.version.to_string(), it.steps, it.pinned_as.as_deref())).collect();
    assert_eq!(kept, [("g1.3".to_owned(), 2, None), ("g1.2".to_owned(), 1, Some("theirs"))]);
    for version in &state.set_aside {
        assert!(blobs::is_held(&*world.stores[&leader], &version.weights).unwrap());
        assert!(state.needed_manifests().any(|needed| *needed == version.weights));
    }

    let delete = Verbatim::new(ControlEntry::SetAsideDeleted { name: state.set_aside[0].name() });
    let refused = world.groups(leader).on_propose(id(3), &model(), delete.clone()).await;
    assert!(matches!(&refused, LeaderReply::Refused(why) if why.contains("only an owner")), "{refused:?}");
    assert_eq!(world.groups(leader).on_propose(OWNER.0, &model(), delete).await, LeaderReply::Done);
    assert_eq!(world.state(leader).set_aside, state.set_aside[1..]);
    assert_eq!(BranchSummary::of(&world.state(leader)).merge_of(&loser), None, "a late member brings nothing back");
}

#[tokio::test(start_paused = true)]
async fn the_losers_bans_revocations_stops_and_new_jobs_stay_in_force() {
    let (world, leader) = separated(91, 3, 1).await;
    let grant = GrantId::default();
    let next_job = JobId([8; 16]);
    decide(&world, leader, 5, ban(Whom::Node(id(ABSENT[0])))).await;
    decide(&world, id(3), 5, ban(Whom::Node(id(ABSENT[1])))).await;
    decide(&world, id(3), 6, ban(Whom::Grant(grant))).await;
    decide(&world, id(3), 7, Change::Invite { node: id(20) }).await;
    log(&world, id(3), ControlEntry::JobEnded { job: JOB, end: JobEnd::Stopped, by: None }).await;
    let spec = Box::new(job_spec(Manifest::of(b"{}")));
    log(&world, id(3), ControlEntry::JobSubmitted { job: next_job, spec, at: Timestamp(9) }).await;
    let loser = BranchSummary::of(&world.state(id(3)));
    meet(&world).await;

    let state = world.state(id(3));
    assert_eq!(ABSENT.map(|node| state.roster.level(id(node))), [Level::ShutOut; 2]);
    assert!(state.roster.grants[&grant].ended && state.roster.has(id(20)));
    assert_eq!((&state.jobs[0].end, state.jobs[0].steps), (&Some(JobEnd::Stopped), 4));
    assert_eq!(state.running_job().map(|job| job.job), Some(next_job));
    let is_known = |node: &Running| node.authorization.roster(&model()).as_deref() == Some(&state.roster);
    world.until("all go by the merged roster", MET, |w| w.nodes.values().all(is_known)).await;

    decide(&world, leader, 10, Change::Invite { node: id(ABSENT[1]) }).await;
    assert_eq!(BranchSummary::of(&world.state(leader)).merge_of(&loser), None, "a ban that was lifted stays lifted");
}

#[tokio::test(start_paused = true)]
async fn a_drop_on_either_side_stays_in_force() {
    for majority_drops in [true, false] {
        let (world, leader) = separated(92, 3, 1).await;
        log(&world, if majority_drops { leader } else { id(3) }, ControlEntry::ModelDropped).await;
        meet(&world).await;
        assert!(world.state(id(1)).dropped);
    }
}

#[tokio::test(start_paused = true)]
async fn a_branch_whose_opener_is_banned_loses_with_more_steps() {
    let (mut world, leader) = separated(93, 1, 5).await;
    let follower = id(ABSENT[0]);
    world.network.heal_all();
    world.start(follower, Role::Server).await;
    world.network.partition(&[id(3), follower]);
    world.until("it votes in the lone branch", MET, |w| w.groups(follower).voters(&model()) == [id(3), follower]).await;
    train(&world, id(3), world.view(id(3)).term, &[300]).await;
    decide(&world, leader, 5, ban(Whom::Node(id(3)))).await;
    world.crash(id(3), false);
    meet(&world).await;
    let state = world.state(follower);
    assert_eq!((state.version, state.set_aside[0].steps), (PolicyVersion(2), 6));
}

#[tokio::test(start_paused = true)]
async fn nobody_leaves_before_the_weights_are_exchanged_and_the_pause_ends_with_the_contact() {
    for winner_lacks_weights in [true, false] {
        let (world, leader) = separated(94, 3, 1).await;
        let fetcher = if winner_lacks_weights { leader } else { id(3) };
        let withhold = |withholds| {
            for (_, source) in world.nodes.iter().filter(|(node, _)| **node != fetcher) {
                source.withholds_chunks.store(withholds, Ordering::Relaxed);
            }
        };
        withhold(true);
        world.network.heal_all();
        sleep(MET).await;
        assert_eq!((generation(&world, leader), generation(&world, id(3))), (2, 1));
        let wait = world.groups(fetcher).meeting_wait(&model()).unwrap();
        assert!(wait.contains("weights"), "{wait}");

        let (groups, term) = (world.groups(id(3)), world.view(id(3)).term);
        let step = next_step(&world.state(id(3)), term, &[300]);
        let proposed = tokio::spawn(async move { groups.propose_as(&model(), term, step).await });
        sleep(MET).await;
        assert!(!proposed.is_finished(), "the loser commits nothing while it hears the winner");
        world.network.isolate(id(3));
        world.until("it goes on alone", Duration::from_secs(20), |_| proposed.is_finished()).await;
        assert_eq!(proposed.await.unwrap(), Ok(Applied::Yes));

        withhold(false);
        meet(&world).await;
        assert_eq!((world.state(id(3)).version, generation(&world, id(3))), (PolicyVersion(4), 2));
    }
}

#[tokio::test(start_paused = true)]
async fn an_untrusted_node_neither_pauses_nor_moves_anybody() {
    let (mut world, leader) = separated(95, 1, 0).await;
    world.start(id(9), Role::Server).await;
    sleep(Duration::from_secs(10)).await;
    let branch = Branch { generation: 9, steps: 1000, survivors: 5, opened_by: id(9) };
    let reply = ask(&world, (id(9), leader), &model(), Ask::Meet { branch, pause: true }).await;
    assert!(is_refused(&reply, "`starling ticket`"), "{reply:?}");
    let trained =
        tokio::time::timeout(Duration::from_secs(1), train(&world, leader, world.view(leader).term, &[2])).await;
    assert_eq!(trained, Ok(PolicyVersion(3)));
}
