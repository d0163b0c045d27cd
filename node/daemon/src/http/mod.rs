//! The node's HTTP port: connections, TLS, and which browser pages may call it. Routes come from the gateway and from
//! [`crate::admin`].

mod openapi;
mod origin;
mod own_user;
mod permissions;
pub mod settings;
mod tls;

pub use own_user::Keyless;
pub use tls::Tls;

use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::middleware::AddExtension;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use own_user::Connection;
use serde_json::json;
use settings::HttpSettings;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::Layer;
use tower_http::cors::{AllowHeaders, AllowOrigin, Any, CorsLayer};

/// Connections at a time; more wait in the kernel. Eight times the calls that are answered at a time, 8192 × some 20
/// KiB of buffers = 160 MiB at worst.
pub(crate) const CONNECTIONS_MAX: usize = 8192;
/// When all places have been taken for so long, the connections are closed as soon as they are idle.
const FULL_MAX: Duration = Duration::from_secs(1);
/// A TLS handshake must be over within this time.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// Time from the last answer within which the next request's head must come: an idle connection is kept for as long.
const HEAD_MAX: Duration = Duration::from_secs(75);
/// Pause after a connection could not be accepted, mostly for want of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// `routes` behind the checks and headers that all of them share.
pub fn guard(routes: Router, settings: &HttpSettings) -> Router {
    let origins = Arc::new(origin::Origins::new(settings));
    let app = routes
        .fallback(no_route)
        .method_not_allowed_fallback(no_method)
        .layer(axum::middleware::from_fn_with_state(settings.keyless, own_user::mark))
        .layer(axum::middleware::from_fn_with_state(origins, origin::check));
    let app = if settings.cors.is_empty() { app } else { app.layer(cors(&settings.cors)) };
    starling_gateway::with_request_ids(app)
}

/// [`guard`] for the port of sandboxed agents. The node relays their connections, which would count as its own user's.
pub fn guard_sandbox(routes: Router, settings: &HttpSettings) -> Router {
    guard(routes, &HttpSettings { keyless: Keyless::Nobody, ..settings.clone() })
}

/// The node's own `routes` and `/openapi.json`, behind the check of their permissions.
pub(crate) fn protect(gateway: &starling_gateway::Gateway, routes: Router) -> Router {
    permissions::protect(gateway, routes.merge(own_routes()))
}

fn own_routes() -> Router {
    Router::new().route("/openapi.json", get(openapi::openapi))
}

/// Lets pages of these origins read answers.
fn cors(origins: &[HeaderValue]) -> CorsLayer {
    let origins =
        if origins.iter().any(|o| o == "*") { AllowOrigin::any() } else { AllowOrigin::list(origins.to_vec()) };
    CorsLayer::new()
        .allow_origin(origins)
        .allow_methods([Method::GET, Method::POST])
        // In this header `*` does not cover `Authorization` (Fetch standard, CORS-unsafe request-header names).
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers(Any)
        .max_age(Duration::from_secs(3600))
}

async fn no_route(method: Method, uri: Uri) -> Response {
    let mut message = format!("there is no {method} {}", uri.path());
    if let Some(meant) = openapi::meant(uri.path()) {
        message += &format!(
            "; did you mean {meant}? The base URL of OpenAI's clients ends with /v1, that of Anthropic's does not"
        );
    }
    refusal(StatusCode::NOT_FOUND, "route_not_found", message)
}

async fn no_method(method: Method, uri: Uri) -> Response {
    refusal(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", format!("{} takes no {method}", uri.path()))
}

/// An error in the format that OpenAI's clients read, and the command line too.
fn refusal(status: StatusCode, code: &str, message: String) -> Response {
    let error = json!({ "message": message, "type": "invalid_request_error", "param": null, "code": code });
    (status, axum::Json(json!({ "error": error }))).into_response()
}

/// Serves `app` until `shutdown`, then lets each connection finish its answer.
pub async fn serve(listener: TcpListener, tls: Option<Arc<Tls>>, app: Router, shutdown: CancellationToken) {
    serve_at_most(crate::lifecycle::open_files::connections(CONNECTIONS_MAX), listener, tls, app, shutdown).await;
}

async fn serve_at_most(
    connections_max: usize,
    listener: TcpListener,
    tls: Option<Arc<Tls>>,
    app: Router,
    shutdown: CancellationToken,
) {
    let app = if tls.is_some() { app.layer(axum::middleware::map_request(say_https)) } else { app };
    let places = Arc::new(Semaphore::new(connections_max));
    let connections = TaskTracker::new();
    let mut closing = shutdown.child_token();
    while let Some(place) = shutdown.run_until_cancelled(timeout(FULL_MAX, places.clone().acquire_owned())).await {
        let Ok(Ok(place)) = place else {
            // Idle connections would keep commands out. They end now, and the others after their responses.
            std::mem::replace(&mut closing, shutdown.child_token()).cancel();
            continue;
        };
        let Some(accepted) = shutdown.run_until_cancelled(listener.accept()).await else { break };
        match accepted {
            Ok((stream, _)) => {
                let (tls, app, closing) = (tls.clone(), app.clone(), closing.clone());
                connections.spawn(async move {
                    connection(stream, tls, app, closing).await;
                    drop(place);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "an HTTP connection could not be taken");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    connections.close();
    connections.wait().await;
}

/// Marks the request as HTTPS, for answers that name the address by which the caller came.
async fn say_https(mut request: Request) -> Request {
    request.headers_mut().insert("x-forwarded-proto", HeaderValue::from_static("https"));
    request
}

async fn connection(stream: TcpStream, tls: Option<Arc<Tls>>, app: Router, shutdown: CancellationToken) {
    // Each token is sent when it is sampled, in a packet of its own, which Nagle's algorithm would delay.
    let _ = stream.set_nodelay(true);
    let app = Extension(Connection::of(&stream)).layer(app);
    let Some(tls) = tls else { return talk(stream, app, shutdown).await };
    match timeout(HANDSHAKE_MAX, tls.acceptor().accept(stream)).await {
        Ok(Ok(stream)) => talk(stream, app, shutdown).await,
        Ok(Err(error)) => tracing::debug!(%error, "a TLS handshake failed"),
        Err(_elapsed) => tracing::debug!("a TLS handshake took too long"),
    }
}

async fn talk(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    app: AddExtension<Router, Connection>,
    shutdown: CancellationToken,
) {
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_MAX)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(app));
    let mut connection = std::pin::pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = shutdown.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "an HTTP connection broke");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn idle_connections_make_room_and_a_slow_response_is_finished() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let answer = Arc::new(tokio::sync::Notify::new());
        let awaited = answer.clone();
        let slow = async move || {
            awaited.notified().await;
            "slow"
        };
        let app = Router::new().route("/slow", get(slow)).route("/", get(async || "quick"));
        tokio::spawn(serve_at_most(3, listener, None, app, CancellationToken::new()));
        let send = async |request: &str| {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(request.as_bytes()).await.unwrap();
            stream
        };
        let read = async |mut stream: TcpStream| {
            let mut text = String::new();
            timeout(HEAD_MAX / 2, stream.read_to_string(&mut text)).await.unwrap().unwrap();
            text
        };
        let busy = send("GET /slow HTTP/1.1\r\nhost: a\r\n\r\n").await;
        let (silent, used) = (send("").await, send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await);
        assert!(read(send("GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await).await.ends_with("quick"));
        assert!(read(silent).await.is_empty() && read(used).await.ends_with("quick"));
        answer.notify_one();
        assert!(read(busy).await.ends_with("slow"));
    }
}
