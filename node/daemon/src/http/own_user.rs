//! Which callers need no key: the programs of the node's own user, who can read the admin token anyway.

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use starling_gateway::permissions::NeedsKey;
use starling_machine::connection_owner::is_own_user;
use std::net::SocketAddr;
use std::sync::{Arc, Once};
use tokio::net::TcpStream;
use tokio::sync::OnceCell;

/// A proxy with one of these headers calls for somebody else, whoever runs it.
const OF_PROXIES: [&str; 4] = ["forwarded", "x-forwarded-for", "x-forwarded-host", "x-real-ip"];

/// The callers that need no key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keyless {
    Nobody,
    OwnUser,
    /// For a service without the node's models and data, such as a benchmark's.
    Anybody,
}

/// The connection of a request. Its owner is looked up once.
#[derive(Clone, Debug)]
pub(super) struct Connection {
    /// The client's address and the server's; `None` if the client has gone.
    ends: Option<(SocketAddr, SocketAddr)>,
    is_own: Arc<OnceCell<bool>>,
}

impl Connection {
    pub(super) fn of(stream: &TcpStream) -> Self {
        Self { ends: stream.peer_addr().ok().zip(stream.local_addr().ok()), is_own: Arc::default() }
    }

    async fn is_own(&self) -> bool {
        static TOLD: Once = Once::new();
        let Some((client, server)) = self.ends else { return false };
        let look_up = move || {
            is_own_user(client, server).unwrap_or_else(|error| {
                TOLD.call_once(
                    || tracing::info!(%error, "this system cannot tell who calls, so all callers need a key"),
                );
                false
            })
        };
        *self.is_own.get_or_init(async || tokio::task::spawn_blocking(look_up).await.unwrap_or(false)).await
    }
}

/// Marks the requests that need a key.
pub(super) async fn mark(State(keyless): State<Keyless>, mut request: Request, next: Next) -> Response {
    let is_forwarded = OF_PROXIES.iter().any(|name| request.headers().contains_key(*name));
    let is_keyless = match (keyless, request.extensions().get::<Connection>()) {
        (Keyless::Anybody, _) => true,
        (Keyless::OwnUser, Some(connection)) if !is_forwarded => connection.is_own().await,
        (Keyless::OwnUser | Keyless::Nobody, _) => false,
    };
    if !is_keyless {
        request.extensions_mut().insert(NeedsKey);
    }
    next.run(request).await
}
