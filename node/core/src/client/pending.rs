//! Requests of a client that have no answer yet, for the status: they tell why an agent waits.

use super::Inner;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Shorter waits are not shown.
const REPORTED_AFTER: Duration = Duration::from_secs(1);

/// Whom a request or an answer waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AwaitedPeer {
    /// A server that samples an answer.
    Servers,
    /// The leader of a model.
    Leader,
    /// Nodes that are to hold an ended episode.
    Holders,
}

/// Requests under way: whom they asked, the text of each wait, and its begin.
#[derive(Debug, Default)]
pub(super) struct Requests {
    next: u64,
    open: BTreeMap<u64, (AwaitedPeer, String, Instant)>,
}

impl Requests {
    /// One line for each kind of request, with the longest wait.
    pub(super) fn reported(&self) -> Vec<(AwaitedPeer, String)> {
        let mut longest: BTreeMap<(AwaitedPeer, &str), Duration> = BTreeMap::new();
        for (asked, what, since) in self.open.values() {
            let waited = since.elapsed();
            if waited >= REPORTED_AFTER {
                let longest = longest.entry((*asked, what.as_str())).or_default();
                *longest = waited.max(*longest);
            }
        }
        let message = |((asked, what), waited): ((AwaitedPeer, &str), Duration)| {
            (asked, format!("{what}, for {} s", waited.as_secs()))
        };
        longest.into_iter().map(message).collect()
    }
}

/// A request under way; it ends when this is dropped.
pub(super) struct Pending {
    inner: Arc<Inner>,
    number: u64,
}

impl Pending {
    /// A request whose wait is shown as `what`.
    pub(super) fn new(inner: &Arc<Inner>, asked: AwaitedPeer, what: String) -> Self {
        let mut requests = inner.requests.lock();
        let number = requests.next;
        requests.next += 1;
        requests.open.insert(number, (asked, what, Instant::now()));
        Self { inner: inner.clone(), number }
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.inner.requests.lock().open.remove(&self.number);
    }
}
