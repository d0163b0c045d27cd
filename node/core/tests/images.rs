//! Images are as safe as their rollouts, and go with them.

use crate::common::{TestKey, id, model};
use crate::holders::{JOB, World, seal_with};
use starling_core::rollouts::ReplicateError;
use starling_fixtures::noise;
use starling_protocol::codec::decode;
use starling_protocol::image::{Image, ImageId, png_frame};
use starling_protocol::record::Role;
use starling_protocol::wire::{RolloutCall, RolloutReply};
use starling_protocol::{NodeId, RolloutId};
use starling_storage::blobs::{delete_blobs, get_blob, list_blobs};
use starling_storage::rollouts::delete_left_over;
use starling_storage::{Batch, Durability, Family, Store, images};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const MINUTE: Duration = Duration::from_secs(60);

/// It takes three calls.
fn offered(world: &World) -> Arc<Image> {
    let image = Arc::new(Image::new(png_frame(9, 9, &noise(1, 2_200_000))).unwrap());
    world.core(id(99)).rollouts().offer_image(&image);
    image
}

async fn acknowledge(world: &World, n: u32, image: ImageId) -> Result<RolloutId, ReplicateError> {
    let (gateway, sealed) = (world.core(id(99)), seal_with(n, TestKey(id(99)), Some(image)));
    let rollout = sealed.id;
    world.as_node(id(99), gateway.rollouts().replicate(&model(), JOB, sealed, 2)).await.map(|_| rollout)
}

fn has(world: &World, node: NodeId, image: ImageId) -> bool {
    matches!(get_blob(&*world.stores[&node], image.hash), Ok(Some(_)))
}

#[tokio::test(start_paused = true)]
async fn a_shared_image_is_sent_and_stored_once_and_goes_with_its_last_rollout() {
    let mut world = World::new();
    world.config.orphans_kept = MINUTE;
    let world = world.with(2, Role::Witness).await;
    let (file, holders) = (offered(&world), [id(1), id(2)]);
    let image = file.id();
    let ids = futures::future::try_join_all((0..8).map(|n| acknowledge(&world, n, image))).await.unwrap();
    for holder in holders {
        assert_eq!(world.core(holder).rollouts().fetched_image_bytes(), u64::from(image.len_bytes));
        assert_eq!(list_blobs(&*world.stores[&holder], None, 9).unwrap(), [(image.hash, image.len_bytes.into())]);
    }
    for (deleted, stays) in [(&ids[1..], true), (&ids[..1], false)] {
        let rows: Vec<_> = deleted.iter().map(|rollout| (JOB, *rollout)).collect();
        holders.iter().for_each(|holder| delete_left_over(&*world.stores[holder], &rows).unwrap());
        sleep(4 * MINUTE).await;
        assert_eq!(holders.map(|holder| has(&world, holder, image)), [stays; 2]);
    }
    assert_eq!(images::referenced(&*world.stores[&id(1)], None, 9).unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn an_image_outlasts_its_gateway_a_holder_and_a_rotten_copy() {
    let mut world = World::with_holders(3, Role::Witness).await;
    let file = offered(&world);
    let (image, rollout) = (file.id(), acknowledge(&world, 0, file.id()).await.unwrap());
    world.kill(id(99));
    world.kill(world.holders_of(rollout)[0]);
    world.until("two replicas again", 3 * MINUTE, |w| w.holders_of(rollout).len() == 2).await;
    let (holders, mut batch) = (world.holders_of(rollout), Batch::new());
    assert!(holders.iter().all(|holder| has(&world, *holder, image)) && world.audit(&[rollout]).is_clean());

    batch.put(Family::Blobs, image.hash.0, *b"rot");
    world.stores[&holders[0]].write(batch, Durability::Synced).unwrap();
    world.kill(holders[0]);
    world.start(holders[0], Role::Witness).await;
    world.settle().await;
    let core = world.core(holders[0]);
    assert_eq!(world.as_node(holders[0], core.rollouts().image_of(rollout, image)).await, Ok(file));
    world.until("the copy is replaced", 3 * MINUTE, |w| has(w, holders[0], image)).await;

    holders.iter().for_each(|holder| delete_blobs(&*world.stores[holder], [image.hash]).unwrap());
    assert_eq!(world.audit(&[rollout]).lost, [rollout]);
}

#[tokio::test(start_paused = true)]
async fn no_rollout_is_acknowledged_without_its_image_and_strangers_read_none() {
    let world = World::with_holders(2, Role::Witness).await;
    let file = offered(&world);
    let error = acknowledge(&world, 0, ImageId { len_bytes: 7, ..file.id() }).await.unwrap_err();
    assert!(error.to_string().contains("cannot be fetched"), "{error}");
    acknowledge(&world, 1, file.id()).await.unwrap();
    for (node, asker, gets) in [(99, 1, true), (1, 2, true), (99, 50, false), (1, 50, false)] {
        let (core, call) = (world.core(id(node)), RolloutCall::GetImage { image: file.id(), offset: 0 });
        let reply = world.as_node(id(node), core.rollouts().on_call(id(asker), call)).await.unwrap();
        assert_eq!(
            matches!(decode("reply", &reply, usize::MAX), Ok(RolloutReply::ImagePart(_))),
            gets,
            "{asker} at {node}"
        );
    }
}
