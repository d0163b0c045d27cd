//! Servers that create models of one name.

use super::compute::TOKENIZER;
use super::world::{CLIENT, SERVERS, World};
use crate::common::{create_model, id};
use starling_core::node::CreateModelError;
use starling_protocol::control::ControlEntry;
use starling_protocol::{ModelName, NodeId};
use std::time::Duration;
use tokio::time::sleep;

fn name() -> ModelName {
    "x".parse().unwrap()
}

async fn create(world: &World, server: u8, weights: &str) -> Result<(), CreateModelError> {
    let files = [("config.json", "{}"), ("tokenizer.json", TOKENIZER)];
    let files = files.map(|(name, text)| (name.to_owned(), text.as_bytes().to_vec())).into();
    let node = &world.nodes[&server];
    node.scope.run(create_model(&node.core, &name(), weights.into(), files)).await
}

/// The weights of these tests differ in their lengths.
fn has_weights(world: &World, server: u8, weights: &str) -> bool {
    let state = world.nodes[&server].core.groups().state(&name()).map(|state| state.get());
    state.is_some_and(|state| state.weights.as_ref().is_some_and(|it| it.len_bytes == weights.len() as u64))
}

#[tokio::test(start_paused = true)]
async fn of_two_simultaneous_creations_one_is_refused_unless_the_weights_are_the_same() {
    for second in ["first", "second"] {
        let world = World::start().await;
        let outcomes = tokio::join!(create(&world, 1, "first"), create(&world, 2, second));
        let winner = match outcomes {
            (Ok(()), Ok(())) if second == "first" => 1,
            (Ok(()), Err(CreateModelError::Exists(_))) if second != "first" => 1,
            (Err(CreateModelError::Exists(_)), Ok(())) if second != "first" => 2,
            other => panic!("{second}: {other:?}"),
        };
        let expected = if winner == 1 { "first" } else { second };
        let is_everywhere = |w: &World| SERVERS.iter().all(|server| has_weights(w, *server, expected));
        world.eventually("all servers have the winner's weights", is_everywhere).await;
        assert_eq!(world.nodes[&CLIENT].core.models().conflicts(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn models_of_one_name_stay_apart_when_they_meet_until_one_is_dropped() {
    let world = World::start().await;
    world.network.isolate(id(1));
    world
        .eventually("each side knows that it is alone", |w| {
            w.nodes[&1].core.membership().live().len() == 1 && !w.nodes[&2].core.membership().is_live(id(1))
        })
        .await;
    create(&world, 1, "of one").await.unwrap();
    create(&world, 2, "of the others").await.unwrap();
    let models = |n: u8| world.nodes[&n].core.models().clone();
    world.eventually("the client knows one", |_| models(CLIENT).get(&name()).is_some()).await;

    world.network.heal_all();
    world.connect();
    world.eventually("all are told", |w| w.nodes.keys().all(|n| models(*n).conflicts().len() == 1)).await;
    sleep(Duration::from_secs(60)).await;
    let sorted = |mut nodes: Vec<NodeId>| {
        nodes.sort_unstable();
        nodes
    };
    for (node, servers, weights) in [(1, vec![id(1)], "of one"), (2, vec![id(2), id(3)], "of the others")] {
        assert_eq!(sorted(models(node).servers_of(&name())), servers);
        assert!(has_weights(&world, node, weights));
        assert!(world.nodes[&node].core.groups().learners(&name()).is_empty());
    }
    assert_eq!(sorted(models(CLIENT).servers_of(&name())), [id(2), id(3)]);
    let refused = world.as_client(models(CLIENT).propose(&name(), ControlEntry::ModelDropped)).await.unwrap_err();
    assert!(refused.to_string().starts_with("several models are named x"), "{refused}");

    world.nodes[&2].scope.run(models(2).propose(&name(), ControlEntry::ModelDropped)).await.unwrap();
    world.eventually("the conflict ends", |w| w.nodes.keys().all(|n| models(*n).conflicts().is_empty())).await;
    world.eventually("the client uses the other", |_| models(CLIENT).servers_of(&name()) == [id(1)]).await;
    assert!(has_weights(&world, 1, "of one"));
}
