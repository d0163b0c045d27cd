//! Work that goes on while its owner awaits something else.
//!
//! A future that is kept across the turns of a `select!` loop stands still while one of the loop's branches awaits. If it
//! holds a permit or a lock that this branch needs, both wait for ever. Such futures are therefore [`Task`]s.

use futures::FutureExt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio_util::task::AbortOnDropHandle;

/// A spawned future that otherwise acts like a plain one: it ends when it is dropped, and its panic is its owner's.
#[derive(Debug)]
#[must_use = "the task ends when this is dropped"]
pub(crate) struct Task<T>(Option<AbortOnDropHandle<T>>);

impl<T: Send + 'static> Task<T> {
    pub(crate) fn spawn(work: impl Future<Output = T> + Send + 'static) -> Self {
        Self(Some(AbortOnDropHandle::new(crate::runtime::spawn(work.boxed()))))
    }
}

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let Some(handle) = &mut self.0 else { return Poll::Pending };
        let ended = ready!(handle.poll_unpin(cx));
        self.0 = None;
        match ended {
            Ok(output) => Poll::Ready(output),
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The node is ending, and drops the owner too.
            Err(_cancelled) => Poll::Pending,
        }
    }
}
