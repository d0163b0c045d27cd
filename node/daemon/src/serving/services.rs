//! OpenAI-compatible services outside the mesh, which may take a role in episodes. Only a node's operator decides where
//! it sends requests; jobs name the service.

use anyhow::{Context, bail, ensure};
use axum::body::Body;
use axum::response::Response;
use reqwest::header::{CONTENT_TYPE, RETRY_AFTER};
use starling_job::http_client::client_for;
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
    key: Option<String>,
    client: reqwest::Client,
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
            let client = client_for(&parsed, ANSWER_TIME_MAX)?;
            known.insert(name.to_owned(), Service { base, key: None, client });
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

    /// Posts `body` to `path`, which begins with `/v1`. The answer streams as the service's does.
    ///
    /// # Errors
    /// The service's name, and the reason for which it did not answer.
    pub(crate) async fn call(&self, name: &str, path: &str, body: String) -> Result<Response, String> {
        let service =
            self.known.get(name).ok_or_else(|| format!("this node is not configured with a service {name:?}"))?;
        let mut request =
            service.client.post(format!("{}{path}", service.base)).header(CONTENT_TYPE, "application/json");
        if let Some(key) = &service.key {
            // OpenAI's header for the key, and Anthropic's.
            request = request.bearer_auth(key).header("x-api-key", key).header("anthropic-version", "2023-06-01");
        }
        let failed = |e: &dyn std::error::Error| {
            let why = e.source().map(|source| format!(": {source}")).unwrap_or_default();
            format!("service {name:?}: {e}{why}")
        };
        let answer = request.body(body).send().await.map_err(|e| failed(&e.without_url()))?;
        let mut response = Response::builder().status(answer.status());
        for header in [CONTENT_TYPE, RETRY_AFTER] {
            if let Some(value) = answer.headers().get(&header) {
                response = response.header(header, value);
            }
        }
        response.body(Body::from_stream(answer.bytes_stream())).map_err(|e| failed(&e))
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
            (axum::http::StatusCode::IM_A_TEAPOT, format!("{} {body}", headers["authorization"].to_str().unwrap()))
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
