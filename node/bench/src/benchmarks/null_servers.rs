//! A process with gateways over a null engine, and with the null engine itself behind a bare handler, as other proxies
//! reach it. It is a process of its own, so that its memory is not mixed with that of the callers.

use super::http::{CHAT, MODEL, answer};
use anyhow::{Context, bail};
use axum::Router;
use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use serde::{Deserialize, Serialize};
use starling_bootstrap::Identity;
use starling_daemon::http::settings::HttpSettings;
use starling_daemon::http::{guard, serve};
use starling_gateway::null::{NullBackend, byte_format_by};
use starling_gateway::{Gateway, GatewayConfig, KeyLimits};
use starling_protocol::ModelName;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::TcpListener;
use tokio::process::{Child, Command};
use tokio_util::sync::CancellationToken;

/// Name of the command that starts this process.
pub(super) const COMMAND: &str = "null-servers";
/// Pause after the first token of a slow answer: a thousand streams open meanwhile, through any proxy.
pub(super) const PAUSE: Duration = Duration::from_secs(30);

/// Base URLs, each without `/v1`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Addresses {
    /// The engine behind a bare handler.
    pub(super) engine: String,
    /// The engine behind a bare handler, with a pause after the first token.
    pub(super) slow_engine: String,
    pub(super) gateway: String,
    /// The gateway over an engine with that pause.
    pub(super) slow_gateway: String,
}

/// The process, as the benchmark sees it.
#[derive(Debug)]
pub(super) struct NullServers {
    pub(super) addresses: Addresses,
    pub(super) child: Child,
}

impl NullServers {
    /// Starts the process; dropping the value ends it.
    ///
    /// # Errors
    /// When it does not start.
    pub(super) async fn start() -> anyhow::Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["bench", COMMAND]).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().context("cannot start the servers")?;
        let mut line = String::new();
        BufReader::new(child.stdout.take().context("its output is a pipe")?).read_line(&mut line).await?;
        if line.is_empty() {
            bail!("the servers ended at their start");
        }
        Ok(Self { addresses: serde_json::from_str(&line)?, child })
    }
}

/// Serves until standard input ends; prints [`Addresses`] first.
///
/// # Errors
/// When loopback cannot be listened on.
pub(super) async fn run() -> anyhow::Result<()> {
    let shutdown = CancellationToken::new();
    let fast = Gateway::new(Arc::new(engine()?), config());
    let whole = sample(&fast, CHAT.to_owned()).await?;
    let events = sample(&fast, streamed(CHAT)).await?;
    let addresses = Addresses {
        engine: listen(bare(whole.clone(), events.clone(), Duration::ZERO), &shutdown).await?,
        slow_engine: listen(bare(whole, events, PAUSE), &shutdown).await?,
        gateway: listen(fast.router(), &shutdown).await?,
        slow_gateway: listen(Gateway::new(Arc::new(engine()?.pausing(PAUSE)), config()).router(), &shutdown).await?,
    };
    starling_api::print(false, &(), || serde_json::to_string(&addresses).unwrap_or_default())?;
    tokio::io::stdin().read_to_end(&mut Vec::new()).await?;
    shutdown.cancel();
    Ok(())
}

/// `chat` with `stream`.
pub(super) fn streamed(chat: &str) -> String {
    chat.replacen('{', r#"{"stream":true,"#, 1)
}

fn engine() -> anyhow::Result<NullBackend> {
    let format = Arc::new(byte_format_by(Some(starling_daemon::serving::template_worker::program()), 8192)?);
    Ok(NullBackend::new(Arc::new(Identity::generate()), ModelName::new(MODEL)?, format, answer()))
}

/// A configuration whose limits let one key do the work of a thousand agents.
fn config() -> GatewayConfig {
    let episode_limits = KeyLimits { requests_per_s: NonZeroU32::MAX, ..KeyLimits::default() };
    GatewayConfig { episode_limits, ..GatewayConfig::default() }
}

async fn listen(routes: Router, shutdown: &CancellationToken) -> anyhow::Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.context("cannot listen on loopback")?;
    let listen: SocketAddr = listener.local_addr()?;
    let settings = HttpSettings::open(listen);
    tokio::spawn(serve(listener, None, guard(routes, &settings), shutdown.clone()));
    Ok(format!("http://{listen}"))
}

/// The gateway's answer, with the bytes that go over the wire.
async fn sample(gateway: &Gateway, chat: String) -> anyhow::Result<Bytes> {
    use tower::ServiceExt;
    let request = axum::extract::Request::post("/v1/chat/completions").body(Body::from(chat))?;
    let response = gateway.router().oneshot(request).await?;
    Ok(axum::body::to_bytes(response.into_body(), usize::MAX).await?)
}

/// A handler that always answers with the same bytes; streams event by event.
fn bare(whole: Bytes, events: Bytes, pause: Duration) -> Router {
    let mut chunks = Vec::new();
    let mut rest = events;
    while let Some(end) = rest.windows(2).position(|two| two == b"\n\n") {
        chunks.push(rest.split_to(end + 2));
    }
    let say = move |request: Bytes| async move {
        // The clients of this benchmark, and the proxies after them, may write `stream` with or without a blank.
        let text = String::from_utf8_lossy(&request).replace(' ', "");
        if text.contains(r#""stream":true"#) { stream(chunks, pause) } else { json(whole) }
    };
    Router::new().route("/v1/chat/completions", post(say))
}

fn json(whole: Bytes) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], whole).into_response()
}

fn stream(chunks: Vec<Bytes>, pause: Duration) -> Response {
    let events = futures::stream::unfold(chunks.into_iter().enumerate(), move |mut chunks| async move {
        let (i, chunk) = chunks.next()?;
        // The first event is the role, the second the first token.
        if i == 2 && !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        Some((Ok::<_, Infallible>(chunk), chunks))
    });
    ([(header::CONTENT_TYPE, "text/event-stream")], Body::from_stream(events)).into_response()
}
