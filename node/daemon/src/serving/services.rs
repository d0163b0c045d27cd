//! OpenAI-compatible services outside the mesh, which may take a role in episodes. Only a node's operator decides where
//! it sends requests; jobs name the service.

use anyhow::{Context, bail, ensure};
use axum::body::Body;
use axum::response::Response;
use reqwest::header::{CONTENT_TYPE, RETRY_AFTER};
use reqwest::{Method, RequestBuilder, StatusCode};
use starling_job::http_client::{client_for, explain, shown};
use starling_protocol::text_file;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

/// Limit for an answer, as in the providers' SDKs.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(600);

/// Services by the names that jobs use.
#[derive(Debug, Clone, Default)]
pub struct Services {
    known: BTreeMap<String, Service>,
}

#[derive(Debug, Clone)]
struct Service {
    /// Base URL, without `/v1` and a slash at its end.
    base: String,
    /// The URL for messages.
    shown: String,
    key: Option<String>,
    client: reqwest::Client,
}

impl Service {
    fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let request = self.client.request(method, format!("{}{path}", self.base));
        match &self.key {
            // OpenAI's header for the key, and Anthropic's.
            Some(key) => request.bearer_auth(key).header("x-api-key", key).header("anthropic-version", "2023-06-01"),
            None => request,
        }
    }

    fn failure(&self, name: &str, why: impl std::fmt::Display) -> String {
        format!("service {name:?} at {}: {why}", self.shown)
    }
}

impl Services {
    /// Services from `--service NAME=URL` and `--service-key NAME=FILE`.
    ///
    /// # Errors
    /// Names the option.
    pub fn new(services: &[String], keys: &[String]) -> anyhow::Result<Self> {
        let mut known = BTreeMap::new();
        for text in services {
            let named = text.split_once('=').filter(|(name, _)| !name.is_empty());
            let (name, url) = named.with_context(|| format!("--service {text}: expected NAME=URL"))?;
            let parsed = reqwest::Url::parse(url).with_context(|| format!("--service {text}"))?;
            if !matches!(parsed.scheme(), "http" | "https") {
                bail!("--service {text}: expected an http or https address");
            }
            let base = url.trim_end_matches('/').trim_end_matches("/v1").to_owned();
            let client = client_for(&parsed, ANSWER_TIME_MAX).with_context(|| format!("--service {text}"))?;
            known.insert(name.to_owned(), Service { base, shown: shown(&parsed), key: None, client });
        }
        for text in keys {
            let (name, file) =
                text.split_once('=').with_context(|| format!("--service-key {text}: expected NAME=FILE"))?;
            let service = known.get_mut(name).with_context(|| format!("--service-key {text}: no --service {name}"))?;
            let key = read_secret(Path::new(file)).with_context(|| format!("--service-key {text}"))?;
            service.key = Some(key);
        }
        Ok(Self { known })
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.known.contains_key(name)
    }

    /// Asks each service for its list of models, which costs nothing. The result for each is the reason for which
    /// calls to it would fail, if there is one.
    pub async fn probe(&self, limit: Duration) -> Vec<Result<(), String>> {
        let probe = async |name: &str, service: &Service| {
            let response = service.request(Method::GET, "/v1/models").timeout(limit).send().await;
            match response.map_err(|e| service.failure(name, explain(e)))?.status() {
                status @ StatusCode::UNAUTHORIZED => {
                    Err(service.failure(name, format!("it returns {status}: check --service-key {name}=FILE")))
                }
                status @ (StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT) => {
                    Err(service.failure(name, format!("it returns {status}")))
                }
                // A service need not list its models, and a key need not be allowed to.
                _ => Ok(()),
            }
        };
        let probes: Vec<_> = self.known.iter().map(|(name, service)| probe(name, service)).collect();
        futures::future::join_all(probes).await
    }

    /// Posts `body` to `path`, which begins with `/v1`. The answer streams as the service's does.
    ///
    /// # Errors
    /// The service's name and URL, and the reason for which it did not answer.
    pub(crate) async fn call(&self, name: &str, path: &str, body: String) -> Result<Response, String> {
        let service =
            self.known.get(name).ok_or_else(|| format!("this node is not configured with a service {name:?}"))?;
        let request = service.request(Method::POST, path).header(CONTENT_TYPE, "application/json");
        let answer = request.body(body).send().await.map_err(|e| service.failure(name, explain(e)))?;
        let mut response = Response::builder().status(answer.status());
        for header in [CONTENT_TYPE, RETRY_AFTER] {
            if let Some(value) = answer.headers().get(&header) {
                response = response.header(header, value);
            }
        }
        response.body(Body::from_stream(answer.bytes_stream())).map_err(|e| service.failure(name, e))
    }
}

/// Reads a file that holds a key and nothing else.
fn read_secret(file: &Path) -> anyhow::Result<String> {
    let text = text_file::read(std::fs::read(file)?)?;
    let key = text.trim();
    // The key goes into a header. The error does not show it: even a malformed key may be a secret.
    ensure!(!key.is_empty() && key.bytes().all(|b| b.is_ascii_graphic()), "expected a key alone, in visible ASCII");
    Ok(key.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::Router;
    use axum::http::HeaderMap;
    use axum::routing::post;

    #[tokio::test]
    async fn a_request_reaches_its_service_with_the_key_that_the_node_has() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/v1/", listener.local_addr().unwrap());
        let echo = async |headers: HeaderMap, body: String| {
            (StatusCode::IM_A_TEAPOT, format!("{} {body}", headers["authorization"].to_str().unwrap()))
        };
        let routes = Router::new().route("/v1/chat/completions", post(echo));
        let serving = tokio::spawn(async { axum::serve(listener, routes).await });
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key");
        // An editor on Windows saves a file so.
        std::fs::write(&file, "\u{feff}secret\r\n").unwrap();
        let services = Services::new(&[format!("rival={url}")], &[format!("rival={}", file.display())]).unwrap();
        let answer = services.call("rival", "/v1/chat/completions", "{}".into()).await.unwrap();
        assert_eq!(answer.status(), 418);
        let body = axum::body::to_bytes(answer.into_body(), 100).await.unwrap();
        assert_eq!(body, "Bearer secret {}");
        serving.abort();
    }

    #[tokio::test]
    async fn a_probe_finds_the_services_that_would_fail_and_no_others() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let status = async |axum::extract::Path(code): axum::extract::Path<u16>| StatusCode::from_u16(code).unwrap();
        let routes = Router::new().route("/{code}/v1/models", axum::routing::get(status));
        let serving = tokio::spawn(async { axum::serve(listener, routes).await });
        let probe = async |url: String| {
            Services::new(&[format!("rival={url}")], &[]).unwrap().probe(Duration::from_secs(60)).await.remove(0)
        };
        for code in [200, 403, 404] {
            assert_eq!(probe(format!("http://{at}/{code}/v1")).await, Ok(()), "{code}");
        }
        for (url, wanted) in [
            (format!("http://{at}/401/v1"), "401 Unauthorized: check --service-key rival=FILE"),
            (format!("http://{at}/502/v1"), "502 Bad Gateway"),
            (format!("https://{at}/200/v1"), "does not speak TLS"),
            ("http://127.0.0.1:1/v1".into(), "Connection refused"),
        ] {
            let why = probe(url.clone()).await.unwrap_err();
            assert!(why.starts_with(&format!("service \"rival\" at {url}: ")) && why.contains(wanted), "{why}");
        }
        serving.abort();
    }

    #[test]
    fn a_wrong_option_is_named() {
        let new = |service: &str, key: &[String]| Services::new(&[service.to_owned()], key).unwrap_err().to_string();
        assert_eq!(new("rival", &[]), "--service rival: expected NAME=URL");
        assert!(new("rival=ftp://a", &[]).contains("expected an http or https address"));
        assert_eq!(new("rival=http://a", &["other=f".into()]), "--service-key other=f: no --service other");
        let error = Services::new(&["rival=http://a".into()], &["rival=/dev/null".into()]).unwrap_err();
        assert_eq!(format!("{error:#}"), "--service-key rival=/dev/null: expected a key alone, in visible ASCII");
    }
}
