//! Servers that die, are cut off or fall silent in the middle of an answer.

use super::compute::{STEP, sampled};
use super::world::{CLIENT, SERVERS, World, request};
use crate::common::{id, model};
use starling_core::client::GenerationError;
use starling_protocol::record::Pause;
use starling_protocol::rollout::FinishReason;
use starling_protocol::wire::Generate;
use starling_protocol::{ModelName, Timestamp};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A pause that an agent does not notice: two steps of the engine, a few hops, and the time that the network takes to
/// report the loss.
const AT_ONCE: Duration = Duration::from_millis(250);

fn unbroken(seed: u64, n: usize) -> Vec<u32> {
    sampled(&request(seed, 1).prompt, seed, 0, n)
}

#[tokio::test(start_paused = true)]
async fn an_unbroken_answer_has_one_receipt_for_all_of_it() {
    let world = World::start().await;
    let mut answer = world.generate(request(5, 12)).await;
    answer.read_all(&world).await;
    assert_eq!(answer.ids(), unbroken(5, 12));
    assert_eq!(answer.end.as_ref().unwrap().0, FinishReason::Length);
    assert_eq!(answer.unreceipted(12), 0);
    assert_eq!(answer.frames[0].top.len(), 2);
    assert_eq!(world.asked(), [1]);
    assert_eq!(world.client.counts().servers_lost, 0);
}

#[tokio::test(start_paused = true)]
async fn a_server_that_dies_mid_answer_is_replaced_at_once_and_its_tokens_are_context() {
    let world = World::start().await;
    let mut answer = world.generate(request(6, 20)).await;
    answer.read(&world, 8).await;
    let had = answer.frames.len();
    world.kill(1);
    answer.read_all(&world).await;
    assert_eq!(answer.ids(), unbroken(6, 20), "the continued answer is the unbroken one");
    assert!(answer.longest_pause < AT_ONCE, "{:?}", answer.longest_pause);
    assert_eq!(answer.unreceipted(20), had);
    assert_eq!(answer.end.unwrap().0, FinishReason::Length);
    assert!(answer.frames.iter().all(|t| t.top.len() == 2), "alternatives as before");
    assert_eq!(world.client.counts().servers_lost, 1);
}

#[tokio::test(start_paused = true)]
async fn a_paused_server_lets_go_of_its_answers_at_once_and_serves_again_later() {
    let world = World::start().await;
    let mut answer = world.generate(request(6, 20)).await;
    answer.read(&world, 8).await;
    let node = &world.nodes[&1];
    let pause = |pause| node.scope.enter(|| node.core.pause(pause));
    pause(Some(Pause { since: Timestamp(1), until: None }));
    assert!(!node.core.computes(), "the model has left its memory");
    answer.read_all(&world).await;
    assert_eq!(answer.ids(), unbroken(6, 20));
    assert!(answer.longest_pause < AT_ONCE, "{:?}", answer.longest_pause);
    let serving = |w: &World| w.nodes[&CLIENT].core.models().servers_of(&model()).len();
    world.eventually("the client knows", |w| serving(w) == 2).await;
    pause(None);
    world.eventually("it serves again", |w| serving(w) == 3).await;
}

#[tokio::test(start_paused = true)]
async fn a_server_that_loses_its_gpu_gives_the_answer_away_and_serves_again_on_what_is_left() {
    let world = World::start().await;
    let mut answer = world.generate(request(6, 20)).await;
    answer.read(&world, 8).await;
    let control = &world.nodes[&1].control;
    assert_eq!(control.engines.load(Ordering::Relaxed), 1);
    control.loses_device.store(true, Ordering::Relaxed);
    answer.read_all(&world).await;
    assert_eq!(answer.ids(), unbroken(6, 20));
    assert!(answer.longest_pause < AT_ONCE, "{:?}", answer.longest_pause);
    let serves = |w: &World| w.nodes[&1].core.hosting().list().len() == 1;
    world.eventually("it serves again", serves).await;
    assert_eq!(control.engines.load(Ordering::Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn an_answer_under_a_grammar_goes_on_under_it_at_the_next_server() {
    let world = World::start().await;
    let grammar = Some("start: /(ab|c){20}/".to_owned());
    let asked = Generate { grammar, stop_token_ids: vec![3], ..request(3, 100) };
    let mut unbroken = world.generate(asked.clone()).await;
    unbroken.read_all(&world).await;
    assert!(unbroken.ids().len() > 20 && unbroken.end.unwrap().0 == FinishReason::Stop);
    let mut answer = world.generate(asked).await;
    answer.read(&world, 9).await;
    // The second completion goes to the server that is not measured yet.
    world.kill(2);
    answer.read_all(&world).await;
    assert_eq!(answer.ids(), unbroken.frames.iter().map(|t| t.id).collect::<Vec<_>>());
    assert_eq!(world.client.counts().servers_lost, 1);
}

#[tokio::test(start_paused = true)]
async fn a_server_that_dies_before_its_first_token_costs_no_receipt() {
    let world = World::start().await;
    world.set_silent(1, true);
    let mut answer = world.generate(request(7, 10)).await;
    sleep(STEP).await;
    world.kill(1);
    answer.read_all(&world).await;
    assert_eq!(answer.ids(), unbroken(7, 10));
    assert_eq!(answer.unreceipted(10), 0);
    assert!(answer.longest_pause < AT_ONCE, "{:?}", answer.longest_pause);
}

#[tokio::test(start_paused = true)]
async fn two_losses_in_one_answer_leave_both_servers_tokens_as_context() {
    let world = World::start().await;
    let mut answer = world.generate(request(8, 30)).await;
    answer.read(&world, 5).await;
    world.kill(1);
    answer.read(&world, 15).await;
    let had = answer.frames.len();
    world.kill(2);
    answer.read_all(&world).await;
    assert_eq!(answer.ids(), unbroken(8, 30));
    assert_eq!((answer.unreceipted(30), world.asked()), (had, vec![1, 2, 3]));
    assert_eq!(world.client.counts().servers_lost, 2);
}

#[tokio::test(start_paused = true)]
async fn a_server_whose_frames_no_longer_arrive_is_hedged_long_before_its_connection_ends() {
    let world = World::start().await;
    let mut answer = world.generate(request(9, 40)).await;
    answer.read(&world, 10).await;
    world.network.cut_one_way(id(1), id(CLIENT));
    answer.read_all(&world).await;
    assert_eq!(answer.ids(), unbroken(9, 40));
    // 2 s of silence, then a new stream: for SWIM the server is alive, since others reach it, and the transport's idle
    // timeout is 10 s.
    assert!(answer.longest_pause < Duration::from_secs(2) + AT_ONCE, "{:?}", answer.longest_pause);
    assert!(answer.longest_pause >= Duration::from_secs(2));
    assert_eq!(world.client.counts().hedges_won, 1);
    assert!(answer.unreceipted(40) >= 10);
}

#[tokio::test(start_paused = true)]
async fn a_silent_server_is_hedged_and_the_loser_is_cancelled() {
    let world = World::start().await;
    let mut answer = world.generate(request(10, 40)).await;
    answer.read(&world, 10).await;
    let had = answer.frames.len();
    world.set_silent(1, true);
    answer.read(&world, had + 5).await;
    world.set_silent(1, false);
    answer.read_all(&world).await;
    assert_eq!(answer.ids(), unbroken(10, 40));
    assert!(answer.longest_pause < Duration::from_secs(2) + AT_ONCE, "{:?}", answer.longest_pause);
    let counts = world.client.counts();
    assert_eq!((counts.hedges, counts.hedges_won), (1, 1));
    assert!(answer.unreceipted(40) >= had);
    world
        .eventually("the silent server hears that nobody wants more", |w| {
            w.nodes[&1].control.cancelled.load(Ordering::Relaxed) == 1
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_stalled_server_that_speaks_first_goes_on_with_its_receipt() {
    let world = World::start().await;
    let mut answer = world.generate(request(11, 20)).await;
    answer.read(&world, 5).await;
    SERVERS.iter().for_each(|n| world.set_silent(*n, true));
    let speak = async {
        sleep(Duration::from_millis(2500)).await;
        world.set_silent(1, false);
    };
    tokio::join!(answer.read_all(&world), speak);
    let counts = world.client.counts();
    assert_eq!((counts.hedges, counts.hedges_won), (1, 0));
    assert_eq!((answer.ids(), answer.unreceipted(20)), (unbroken(11, 20), 0));
    world.set_silent(2, false);
    world.eventually("the hedge is cancelled", |w| w.nodes[&2].control.cancelled.load(Ordering::Relaxed) == 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_busy_server_is_passed_over() {
    let world = World::start().await;
    world.nodes[&1].control.busy.store(true, Ordering::Relaxed);
    let mut answer = world.generate(request(12, 5)).await;
    answer.read_all(&world).await;
    assert_eq!((answer.ids(), answer.unreceipted(5), world.asked()), (unbroken(12, 5), 0, vec![2]));
}

#[tokio::test(start_paused = true)]
async fn a_completion_waits_while_the_queues_of_all_servers_are_full() {
    let world = World::start().await;
    let set_busy = |is_busy| SERVERS.iter().for_each(|n| world.nodes[n].control.busy.store(is_busy, Ordering::Relaxed));
    set_busy(true);
    let mut answer = world.generate(request(12, 5)).await;
    let since = Instant::now();
    tokio::join!(answer.read_all(&world), async {
        sleep(Duration::from_secs(900)).await;
        set_busy(false);
    });
    assert_eq!((answer.ids(), answer.unreceipted(5)), (unbroken(12, 5), 0));
    assert!((900..=906).contains(&since.elapsed().as_secs()), "{:?}", since.elapsed());
    let refusals = world.client.counts().servers_lost;
    assert!(refusals < 450, "{refusals} refusals in 900 s");
}

#[tokio::test(start_paused = true)]
async fn all_servers_gone_is_a_wait_with_a_reason_that_ends_when_one_is_back() {
    let mut world = World::start().await;
    let mut answer = world.generate(request(13, 20)).await;
    answer.read(&world, 5).await;
    SERVERS.iter().for_each(|n| world.kill(*n));
    let since = Instant::now();
    let mut waiting = Box::pin(answer.read(&world, 20));
    let reported = async {
        while world.client.waits().is_empty() {
            sleep(Duration::from_millis(50)).await;
        }
        since.elapsed()
    };
    let reported = tokio::select! {
        biased;
        () = &mut waiting => panic!("there is no server"),
        reported = reported => reported,
    };
    assert!(reported < Duration::from_secs(5), "{reported:?}");
    let waits = world.client.waits();
    assert!(waits[0].starts_with("1 completion waits for a server of model tiny"), "{waits:?}");
    tokio::select! {
        biased;
        () = &mut waiting => panic!("there is no server"),
        () = sleep(Duration::from_secs(20)) => {}
    }
    drop(waiting);
    world.restart(1).await;
    world.restart(2).await;
    answer.read_all(&world).await;
    assert_eq!(answer.ids(), unbroken(13, 20));
    assert!(answer.unreceipted(20) >= 5);
    assert!(world.client.waits().is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_answer_without_servers_fails_after_a_minute_by_name() {
    let world = World::start().await;
    let mut answer = world.generate(request(14, 20)).await;
    answer.read(&world, 5).await;
    SERVERS.iter().for_each(|n| world.kill(*n));
    let since = Instant::now();
    let error = loop {
        if let Err(e) = world.as_client(answer.generation.next()).await.unwrap() {
            break e;
        }
    };
    assert!(matches!(&error, GenerationError::NoServer { .. }), "{error}");
    assert!(error.to_string().contains("no live one has it loaded"), "{error}");
    let waited = since.elapsed().as_secs();
    assert!((59..=62).contains(&waited), "{waited} s");
    assert!(world.as_client(answer.generation.next()).await.is_none());
    assert!(world.client.waits().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_server_lost_or_silent_behind_the_last_token_needs_no_successor() {
    for is_killed in [true, false] {
        let world = World::start().await;
        world.nodes[&1].control.endless.store(true, Ordering::Relaxed);
        let mut answer = world.generate(request(15, 6)).await;
        answer.read(&world, 6).await;
        if is_killed {
            world.kill(1);
        }
        answer.read_all(&world).await;
        let (finish, receipt) = answer.end.clone().unwrap();
        assert_eq!((finish, receipt, world.client.counts().hedges), (FinishReason::Length, None, 0));
        assert_eq!((answer.unreceipted(6), world.asked()), (6, vec![1]));
    }
}

#[tokio::test(start_paused = true)]
async fn what_no_server_could_answer_is_refused_at_once() {
    let world = World::start().await;
    let refused = |request: Generate| async { world.as_client(world.client.generate(request)).await.unwrap_err() };
    let unknown = ModelName::new("unknown").unwrap();
    let got = refused(Generate { model: unknown.clone(), ..request(1, 1) }).await;
    assert_eq!(got, GenerationError::NoModel(unknown));
    let got = refused(request(1, 0)).await.to_string();
    assert!(got.contains("max_tokens"), "{got}");
    // An error that only a server can find comes in place of the first token.
    let wrong = Generate { grammar: Some("start: nowhere".into()), ..request(1, 5) };
    let mut answer = world.as_client(world.client.generate(wrong)).await.unwrap();
    let got = world.as_client(answer.next()).await.unwrap().unwrap_err();
    assert!(matches!(&got, GenerationError::Grammar(reason) if reason.contains("nowhere")), "{got}");
    let got = refused(Generate { prompt: vec![1; 1 << 18], ..request(1, 1) }).await.to_string();
    assert!(got.contains("262145 tokens"), "{got}");
    assert_eq!(world.nodes[&CLIENT].core.models().get(&model()).unwrap().model, model());
}

#[tokio::test(start_paused = true)]
async fn a_receipt_has_the_tempered_logprobs_of_the_tokens_that_its_server_sampled() {
    let world = World::start().await;
    let mut answer = world.generate(Generate { temperature: 0.6, ..request(6, 20) }).await;
    answer.read(&world, 8).await;
    world.kill(1);
    answer.read_all(&world).await;
    let covered = 20 - answer.unreceipted(20);
    assert!((1..=12).contains(&covered) && answer.frames.iter().all(|t| t.logprob.total_cmp(&-0.5).is_eq()));
    let receipt = answer.end.unwrap().1.unwrap().receipt;
    assert_eq!(receipt.tempered.unwrap().logprobs, vec![-0.25; covered]);
}

#[tokio::test(start_paused = true)]
async fn a_model_is_created_while_dead_servers_still_count_as_alive() {
    for dead in [&[2][..], &[2, 3]] {
        let world = World::start().await;
        dead.iter().for_each(|server| world.kill(*server));
        let (node, name) = (&world.nodes[&1], ModelName::new("other").unwrap());
        let files = [("config.json".to_owned(), b"{}".to_vec())].into();
        node.scope.run(crate::common::create_model(&node.core, &name, b"other".to_vec(), files)).await.unwrap();
        assert!(node.core.groups().voters(&name).iter().all(|voter| !dead.contains(&voter.0[0])));
    }
}
