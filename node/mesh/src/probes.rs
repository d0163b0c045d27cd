//! Empty calls that measure the round trip to a peer, for its time limits and its window.

use crate::calls::{self, Signal};
use crate::links::Link;
use crate::shared::Shared;
use crate::upload::Message;
use crate::window::{Probed, Window};
use futures::FutureExt;
use libp2p::swarm::ConnectionId;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;

/// A peer that takes longer is lost rather than distant.
const LIMIT: Duration = Duration::from_secs(10);

/// Takes a round trip that libp2p has measured.
pub(crate) fn note(shared: &Arc<Shared>, link: &Arc<Link>, connection: ConnectionId, round_trip: Duration) {
    if link.note_round_trip(connection, round_trip) {
        measure(shared, link);
    }
}

/// Measures the round trip until two probes agree. libp2p's pings are too rare to notice in time that a queue has
/// filled.
pub(crate) fn measure(shared: &Arc<Shared>, link: &Arc<Link>) {
    if link.is_measuring.swap(true, Ordering::Relaxed) {
        return;
    }
    let (mesh, link) = (Arc::clone(shared), Arc::clone(link));
    shared.spawn(async move {
        while let Ok(Ok((connection, round_trip))) = timeout(LIMIT, calls::signal(&mesh, &link, Signal::Probe)).await
            && link.note_round_trip(connection, round_trip)
        {}
        link.is_measuring.store(false, Ordering::Relaxed);
    });
}

/// The window that `message` keeps to.
pub(crate) fn window(shared: &Arc<Shared>, link: &Arc<Link>, message: Message) -> Option<Arc<Window>> {
    if !message.is_long() {
        return None;
    }
    link.window(|| {
        // The link owns the window.
        let (mesh, link) = (Arc::downgrade(shared), Arc::downgrade(link));
        let probe = move || {
            let (mesh, link) = (mesh.upgrade(), link.upgrade());
            async move {
                let link = link?;
                let (connection, round_trip) = calls::signal(&mesh?, &link, Signal::Probe).await.ok()?;
                link.note_round_trip(connection, round_trip);
                Some(Probed { round_trip, shortest: link.shortest_round_trip() })
            }
            .boxed()
        };
        Window::new(Box::new(probe), Arc::clone(&shared.busy_windows))
    })
}
