//! When a node gives free memory back.

use starling_machine::allocator::trim;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How often freed pages go back to the system.
const TRIM_EVERY: Duration = Duration::from_secs(60);

/// Gives freed pages back to the system once a minute, until `stop`: those between others that live on, which glibc
/// never gives back by itself. Half of the heap of a server that trained for an hour and a half was free, and grew.
pub async fn trim_now_and_then(stop: CancellationToken) {
    while stop.run_until_cancelled(tokio::time::sleep(TRIM_EVERY)).await.is_some() {
        trim_now().await;
    }
}

/// Gives free memory back to the machine.
pub async fn trim_now() {
    // `malloc_trim` holds an arena's lock while it walks through the arena's free memory.
    let _ = tokio::task::spawn_blocking(trim).await;
}
