//! The way in: a link's code becomes a cookie and a key, and every request for data must bring both.

use super::Page;
use super::access::{Access, Closed, Keys, Rights, Session};
use crate::error::{AdminError, JsonBody};
use axum::Json;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use serde_json::json;
use starling_api::data_dir::DataDir;
use starling_api::types::dashboard::{LinkRequest, LinkResponse};
use starling_api::wall_clock;
use starling_core::runtime::blocking;
use starling_protocol::Timestamp;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

/// The header with the key. No page of another origin may send one without asking first, and the answer is no.
const KEY: &str = "x-starling-page";
/// The file that keeps links and open pages over a restart.
const FILE: &str = "dashboard.json";
/// How long somebody waits for it.
const WRITE_LIMIT: Duration = Duration::from_secs(1);

/// Who may come in.
#[derive(Debug)]
pub(super) struct Auth {
    access: Mutex<Access>,
    /// Held by whoever writes the file.
    writing: Mutex<()>,
    data: DataDir,
    /// The cookie's name: the nodes of one machine share their cookies.
    cookie: String,
    /// The origins of `--cors`, below which a proxy may serve the dashboard.
    origins: Vec<HeaderValue>,
}

impl Auth {
    pub(super) fn new(data: &DataDir, node: &str, origins: &[HeaderValue]) -> Self {
        let kept = std::fs::read(data.path().join(FILE)).ok();
        // Without the file, or with a damaged one, people ask for a new link.
        let access = kept.and_then(|kept| serde_json::from_slice(&kept).ok()).unwrap_or_default();
        Self {
            access: Mutex::new(access),
            writing: Mutex::default(),
            data: data.clone(),
            cookie: format!("starling-{node}"),
            origins: origins.to_vec(),
        }
    }

    /// A new link's code, and its expiry.
    async fn link(self: &Arc<Self>, rights: Rights, now: Timestamp) -> (String, Timestamp) {
        let link = self.access.lock().await.link(rights, now);
        self.keep_soon().await;
        link
    }

    /// Opens a session by a link's code. Anybody can send codes, so one that changes nothing causes no write.
    async fn open(self: &Arc<Self>, code: &str, now: Timestamp) -> Result<(Keys, Session), Closed> {
        let opened = self.access.lock().await.open(code, now);
        if matches!(opened, Ok(_) | Err(Closed::UsedTwice { closed_session: true })) {
            self.keep_soon().await;
        }
        opened
    }

    /// Waits until the file has a change, so that a link that was used opens nothing after a crash either. Nobody waits
    /// for long: the dashboard is needed most where the disk is slow or full.
    async fn keep_soon(self: &Arc<Self>) {
        let auth = self.clone();
        let kept = tokio::spawn(async move {
            if let Err(error) = auth.keep().await {
                tracing::warn!(%error, "links and sessions of the dashboard end with this process");
            }
        });
        let _late = tokio::time::timeout(WRITE_LIMIT, kept).await;
    }

    /// Keeps over a restart who may come in now.
    async fn keep(&self) -> Result<(), AdminError> {
        let _one_at_a_time = self.writing.lock().await;
        let (data, kept) = (self.data.clone(), self.access.lock().await.clone());
        let written = blocking(move || data.write_json(FILE, &kept)).await.map_err(AdminError::failed)?;
        written.map_err(AdminError::failed)
    }

    /// The session of a request.
    pub(super) async fn session(&self, headers: &HeaderMap) -> Option<Session> {
        if !is_own(headers, &self.origins) {
            return None;
        }
        let key = headers.get(KEY)?.to_str().ok()?;
        let cookies = headers.get_all(header::COOKIE).into_iter().filter_map(|cookie| cookie.to_str().ok());
        let pairs = cookies.flat_map(|all| all.split(';')).filter_map(|pair| pair.trim().split_once('='));
        let access = self.access.lock().await;
        // Another program on this machine may have set a cookie of that name, too.
        pairs.filter(|(name, _)| *name == self.cookie).find_map(|(_, cookie)| {
            access.session(&Keys { cookie: cookie.to_owned(), key: key.to_owned() }, wall_clock())
        })
    }
}

/// Whether the page's own script sent this, as far as the browser says where a request comes from.
///
/// `Sec-Fetch-Site` is the browser's own comparison, which no proxy's `Host` confuses. Browsers send it only over HTTPS
/// and to localhost; elsewhere `Origin` must be `Host`, or one of `origins`.
fn is_own(headers: &HeaderMap, origins: &[HeaderValue]) -> bool {
    if let Some(site) = headers.get("sec-fetch-site") {
        return site == "same-origin";
    }
    headers.get(header::ORIGIN).is_none_or(|origin| {
        let site = origin.to_str().ok().and_then(|origin| Some(origin.split_once("://")?.1));
        origins.contains(origin) || site.is_some_and(|site| site.eq_ignore_ascii_case(text(headers, "host")))
    })
}

fn why_not_own(headers: &HeaderMap) -> String {
    let why = "only the dashboard's own script opens a session";
    if headers.contains_key("sec-fetch-site") {
        return why.into();
    }
    let (origin, host) = (text(headers, "origin"), text(headers, "host"));
    format!(
        "{why}, and this request has the `Origin` {origin} but the `Host` {host}. If a proxy serves the dashboard there, \
         let it pass on the browser's `Host`, or name that origin in the node's `--cors`"
    )
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

pub(super) async fn link(page: Page, asked: LinkRequest) -> Result<LinkResponse, AdminError> {
    let LinkRequest { read_only, with_texts, revoke } = asked;
    let rights = if read_only { Rights::Reader { with_texts } } else { Rights::Owner };
    if revoke {
        let (links, pages) = page.auth.access.lock().await.revoke(wall_clock());
        page.auth.keep().await?;
        return Ok(LinkResponse::Revoked { links, pages });
    }
    let running = page.auth.data.running().map_err(AdminError::failed)?;
    let (code, ends) = page.auth.link(rights, wall_clock()).await;
    // An owner's browser does not use the code, and the page must tell why it shows more than readers see.
    let kind = if read_only { "?read-only" } else { "" };
    // Behind the `#` it is in no server's log, and no other page is told it.
    Ok(LinkResponse::Link { link: format!("{}/dashboard{kind}#code={code}", browsable(&running.http)), ends })
}

/// An address as browsers take it: a node that listens on all addresses names none.
fn browsable(http: &str) -> String {
    http.replace("//0.0.0.0:", "//127.0.0.1:").replace("//[::]:", "//[::1]:")
}

#[derive(Debug, Deserialize)]
pub(super) struct EnterRequest {
    code: String,
}

/// `POST /dashboard/session`: a link's code becomes a session.
pub(super) async fn enter(
    State(page): State<Page>,
    headers: HeaderMap,
    JsonBody(asked): JsonBody<EnterRequest>,
) -> Result<Response, AdminError> {
    if !is_own(&headers, &page.auth.origins) {
        return Ok(refused("not_own", &why_not_own(&headers)));
    }
    let now = wall_clock();
    let (keys, session) = match page.auth.open(&asked.code, now).await {
        Ok(opened) => opened,
        Err(Closed::Unknown) => return Ok(refused("old_link", "this link is too old, or was revoked")),
        Err(Closed::UsedTwice { .. }) => {
            let why =
                "this link was used before; as somebody else may have seen it, the session that it opened is closed";
            return Ok(refused("used_link", why));
        }
    };
    let secure = if headers.get("x-forwarded-proto").is_some_and(|by| by == "https") { "; Secure" } else { "" };
    // Without `Path` the browser takes the directory of this request as it sees it, with a proxy's prefix.
    let cookie = format!(
        "{}={}; HttpOnly; SameSite=Strict; Max-Age={}{secure}",
        page.auth.cookie,
        keys.cookie,
        session.ends.since(now).as_secs()
    );
    let body = Json(json!({ "key": keys.key, "session": shown(&page, session) }));
    Ok(([(header::SET_COOKIE, cookie)], body).into_response())
}

/// `GET /dashboard/session`: what this page may do.
pub(super) async fn session(State(page): State<Page>, session: axum::Extension<Session>) -> Json<serde_json::Value> {
    Json(shown(&page, *session))
}

fn shown(page: &Page, session: Session) -> serde_json::Value {
    json!({
        "may_act": session.rights.may_act(), "sees_texts": session.rights.sees_texts(), "ends": session.ends,
        "node": page.node.core.node(), "version": env!("CARGO_PKG_VERSION"),
    })
}

/// Lets requests of an open page through, with its session.
pub(super) async fn check(State(page): State<Page>, mut request: Request, next: Next) -> Response {
    match page.auth.session(request.headers()).await {
        Some(session) => {
            request.extensions_mut().insert(session);
            next.run(request).await
        }
        None => refused("no_session", "this dashboard session has ended: `starling dashboard` prints a new link"),
    }
}

fn refused(code: &str, why: &str) -> Response {
    (StatusCode::UNAUTHORIZED, Json(json!({ "error": { "code": code, "message": why } }))).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(all: &[(&'static str, &str)]) -> HeaderMap {
        all.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn only_the_nodes_own_page_is_its_own() {
        let host = ("host", "127.0.0.1:10086");
        let is_own = |headers: &HeaderMap| is_own(headers, &[]);
        assert!(is_own(&headers(&[host, ("origin", "http://127.0.0.1:10086"), ("sec-fetch-site", "same-origin")])));
        assert!(is_own(&headers(&[host])), "a program without a browser has the key or it has not");
        for (name, value) in [
            // Another program's page on the same machine: the same site, and not the same origin.
            ("origin", "http://127.0.0.1:8000"),
            ("sec-fetch-site", "same-site"),
            ("sec-fetch-site", "cross-site"),
            ("sec-fetch-site", "none"),
            ("origin", "null"),
        ] {
            assert!(!is_own(&headers(&[host, (name, value)])), "{name}: {value}");
        }
    }

    #[test]
    fn a_proxy_may_replace_the_host() {
        let proxied = [("host", "127.0.0.1:10086"), ("origin", "http://lab.example")];
        let cors = |origin| [HeaderValue::from_static(origin)];
        assert!(is_own(&headers(&[proxied[0], proxied[1], ("sec-fetch-site", "same-origin")]), &[]));
        assert!(is_own(&headers(&proxied), &cors("http://lab.example")));
        assert!(!is_own(&headers(&proxied), &cors("*")) && !is_own(&headers(&proxied), &[]));
        let foreign = headers(&[proxied[0], proxied[1], ("sec-fetch-site", "cross-site")]);
        assert!(!is_own(&foreign, &cors("http://lab.example")), "a page that may call the models is not the dashboard");
        let why = why_not_own(&headers(&proxied));
        assert!(why.contains("`Host` 127.0.0.1:10086") && why.contains("--cors"), "{why}");
    }

    #[tokio::test]
    async fn a_code_that_changes_nothing_writes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let auth = Arc::new(Auth::new(&DataDir::open(Some(dir.path())).unwrap(), "0a1b2c3d", &[]));
        let now = wall_clock();
        let (code, _) = auth.access.lock().await.link(Rights::Owner, now);
        // It opens a session, closes it again, and then has no effect.
        for (code, writes) in [("wrong", false), (&code, true), (&code, true), (&code, false)] {
            let _opened = auth.open(code, now).await;
            let _written = auth.writing.lock().await;
            assert_eq!(std::fs::remove_file(dir.path().join(FILE)).is_ok(), writes, "{code}");
        }
    }

    #[test]
    fn a_link_names_an_address_that_browsers_take() {
        assert_eq!(browsable("http://0.0.0.0:10086"), "http://127.0.0.1:10086");
        assert_eq!(browsable("http://[::]:10086"), "http://[::1]:10086");
        assert_eq!(browsable("http://127.0.0.1:1"), "http://127.0.0.1:1");
    }

    #[tokio::test]
    async fn a_session_takes_both_halves_and_outlives_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(Some(dir.path())).unwrap();
        let auth = Arc::new(Auth::new(&data, "0a1b2c3d", &[]));
        let now = wall_clock();
        let code = auth.link(Rights::Owner, now).await.0;
        let (keys, session) = auth.open(&code, now).await.unwrap();
        let auth = Auth::new(&data, "0a1b2c3d", &[]);
        // The first cookie is another program's.
        let cookie = format!("a=b; starling-0a1b2c3d=other; starling-0a1b2c3d={}", keys.cookie);
        let given = |key: &str| headers(&[("host", "localhost:1"), ("cookie", &cookie), (KEY, key)]);
        assert_eq!(auth.session(&given(&keys.key)).await, Some(session));
        assert_eq!(auth.session(&given(&keys.cookie)).await, None);
        assert_eq!(auth.session(&headers(&[("cookie", &cookie)])).await, None);
        assert_eq!(auth.session(&headers(&[(KEY, &keys.key)])).await, None);
    }
}
