//! Models that are loaded only when something asks for them.

use super::world::{CLIENT, SERVERS, World, request};
use crate::common::create_model;
use starling_protocol::wire::Generate;
use starling_protocol::{EpisodeId, ModelName};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

async fn with_models(count: usize) -> (World, Vec<ModelName>) {
    let world = World::start().await;
    let models: Vec<ModelName> = (0..count).map(|number| format!("run-{number}").parse().unwrap()).collect();
    for model in &models {
        let creator = &world.nodes[&1];
        let files = [("config.json".to_owned(), b"{}".to_vec())].into();
        creator.scope.run(create_model(&creator.core, model, model.to_string().into_bytes(), files)).await.unwrap();
    }
    world.eventually("all are known", |w| w.nodes[&CLIENT].core.models().list().len() > count).await;
    (world, models)
}

fn loaded(world: &World) -> [usize; 3] {
    SERVERS.map(|n| world.nodes[&n].core.hosting().list().len())
}

#[tokio::test(start_paused = true)]
async fn restarted_servers_load_only_the_models_that_are_asked_for_and_keep_sixteen() {
    let (mut world, models) = with_models(20).await;
    assert!(loaded(&world).iter().all(|count| *count <= 16), "{:?}", loaded(&world));
    for server in SERVERS {
        world.kill(server);
        world.restart(server).await;
        sleep(Duration::from_secs(15)).await;
        assert_eq!(world.nodes[&server].control.engines.load(Ordering::Relaxed), 0);
    }
    for model in models.iter().chain(&models[..1]) {
        let asked_at = Instant::now();
        let request = Generate { model: model.clone(), episode: EpisodeId::default(), ..request(1, 2) };
        let mut completion = world.generate(request).await;
        completion.read_all(&world).await;
        assert_eq!(completion.frames.len(), 2);
        assert!(asked_at.elapsed() < Duration::from_secs(3), "{model}: {:?}", asked_at.elapsed());
    }
    assert_eq!(loaded(&world), [16, 0, 0]);
}
