//! Waiting with a deadline.

use anyhow::bail;
pub use starling_fixtures::patience;
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(50);

/// Calls `check` until it returns a value. Its errors describe the present state, and a failure shows the last one.
///
/// # Errors
/// When `limit` (see [`patience`]) is over.
pub async fn until<T>(
    what: &str,
    limit: Duration,
    mut check: impl AsyncFnMut() -> Result<T, String>,
) -> anyhow::Result<T> {
    let (started, limit) = (Instant::now(), patience(limit));
    loop {
        let seen = match check().await {
            Ok(value) => return Ok(value),
            Err(seen) => seen,
        };
        if started.elapsed() > limit {
            // The error is printed behind the logs of all nodes, where a shortened output no longer has it.
            eprintln!("waited in vain until {what}: {seen:.1000}");
            bail!("{what}: not within {limit:?}. Last seen: {seen}");
        }
        tokio::time::sleep(POLL).await;
    }
}
