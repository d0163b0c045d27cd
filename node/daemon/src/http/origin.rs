//! Checks requests from browser pages: a page can send requests to any address that the browser reaches, this machine's
//! own included, whether or not it may read the answers. Pages of other origins are refused, and hosts that are not
//! this one.

use super::refusal;
use super::settings::HttpSettings;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use std::net::IpAddr;
use std::sync::Arc;

/// The origins whose pages may send requests.
#[derive(Debug)]
pub(super) struct Origins {
    allowed: Vec<HeaderValue>,
    /// Host names that are answered without a token, besides this machine's addresses and `localhost`:
    /// a page can make any other name point here (DNS rebinding). `None`: every name is answered.
    hosts: Option<Vec<String>>,
}

/// Code and message.
type Refused = (&'static str, String);

impl Origins {
    pub(super) fn new(settings: &HttpSettings) -> Self {
        Self { allowed: settings.cors.clone(), hosts: settings.token.is_none().then(|| settings.hosts.clone()) }
    }

    /// Why a request's host is refused; `None` if it is allowed.
    fn refuses_host(&self, headers: &HeaderMap) -> Option<Refused> {
        let (hosts, host) = (self.hosts.as_ref()?, text(headers, header::HOST)?);
        let why = "a node without --http-token accepts only IP addresses, localhost and the names of --http-host";
        (!host.is_empty() && !is_own_name(&host, hosts))
            .then(|| ("host_refused", format!("`host`: {why}, got {host:?}")))
    }

    /// Why a request's origin or host is refused; `None` if it is allowed.
    fn refuses(&self, headers: &HeaderMap) -> Option<Refused> {
        if let Some(refused) = self.refuses_host(headers) {
            return Some(refused);
        }
        let host = text(headers, header::HOST).unwrap_or_default();
        // Programs send no origin; browsers send it with every request that could change something.
        let origin = text(headers, header::ORIGIN)?;
        let same = origin.split_once("://").is_some_and(|(_, site)| site.eq_ignore_ascii_case(&host));
        let allowed = self.allowed.iter().any(|a| a == "*" || a.as_bytes() == origin.as_bytes());
        (!same && !allowed)
            .then(|| ("origin_refused", format!("`origin`: pages of {origin} may not use this node; see --cors")))
    }
}

fn text(headers: &HeaderMap, name: HeaderName) -> Option<String> {
    headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
}

/// An address, `localhost` or one of `names`, with or without a port.
fn is_own_name(host: &str, names: &[String]) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) => name,
        _ => host,
    };
    name.eq_ignore_ascii_case("localhost")
        || names.iter().any(|known| name.eq_ignore_ascii_case(known))
        || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

pub(super) async fn check(State(origins): State<Arc<Origins>>, request: Request, next: Next) -> Response {
    // The dashboard checks the origin of its data's readers by itself, and its files must load to show a refusal.
    let is_dashboard = request.uri().path().split('/').nth(1) == Some("dashboard");
    let headers = request.headers();
    match if is_dashboard { origins.refuses_host(headers) } else { origins.refuses(headers) } {
        None => next.run(request).await,
        Some((code, why)) => refusal(StatusCode::FORBIDDEN, code, why),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(origins: &Origins, host: &str, origin: Option<&str>) -> bool {
        refusal_of(origins, host, origin).is_some()
    }

    fn refusal_of(origins: &Origins, host: &str, origin: Option<&str>) -> Option<Refused> {
        let mut headers = HeaderMap::new();
        headers.insert(header::HOST, host.parse().unwrap());
        if let Some(origin) = origin {
            headers.insert(header::ORIGIN, origin.parse().unwrap());
        }
        origins.refuses(&headers)
    }

    #[test]
    fn pages_of_other_sites_are_refused_and_programs_are_not() {
        let open = Origins { allowed: vec![], hosts: Some(vec![]) };
        for host in ["127.0.0.1:10086", "localhost:10086", "LOCALHOST", "[::1]:10086", "10.0.0.7"] {
            assert!(!refused(&open, host, None), "{host}");
            assert!(!refused(&open, host, Some(&format!("http://{host}"))), "the node's own page at {host}");
            for origin in ["http://evil.example", "http://127.0.0.1:8000", "null"] {
                assert!(refused(&open, host, Some(origin)), "{origin} at {host}");
            }
        }
        for rebound in ["evil.example:10086", "127.0.0.1.evil.example", "localhost.evil.example:80"] {
            assert!(refused(&open, rebound, None) && refused(&open, rebound, Some(&format!("http://{rebound}"))));
        }
    }

    #[test]
    fn a_node_answers_to_the_names_that_it_was_told() {
        let node = Origins { allowed: vec![], hosts: Some(vec!["host.docker.internal".into()]) };
        for host in ["host.docker.internal:10086", "HOST.docker.internal", "localhost"] {
            assert_eq!(refusal_of(&node, host, None), None, "{host}");
        }
        let (code, why) = refusal_of(&node, "starling:10086", None).unwrap();
        assert!(code == "host_refused" && why.contains("--http-host") && why.contains("starling:10086"), "{why}");
        assert!(refused(&node, "docker.internal", None) && refused(&node, "a.host.docker.internal", None));
        let page = refusal_of(&node, "host.docker.internal", Some("http://evil.example")).unwrap();
        assert_eq!(page.0, "origin_refused");
    }

    #[test]
    fn with_a_token_any_name_will_do_and_listed_origins_may_call() {
        let allowed = vec![HeaderValue::from_static("https://shop.example")];
        let known = Origins { allowed, hosts: None };
        assert!(!refused(&known, "node.example", None));
        assert!(!refused(&known, "node.example", Some("https://shop.example")));
        assert!(refused(&known, "node.example", Some("https://shop.example.evil.example")));
        let all = Origins { allowed: vec![HeaderValue::from_static("*")], hosts: None };
        assert!(!refused(&all, "node.example", Some("https://any.example")));
    }
}
