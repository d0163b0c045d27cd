//! `GET /openapi.json`: the node's routes for programs. The text is `docs/openapi.json`; its control routes are
//! generated from their types. The tests here hold it against the types and the routers, and the end-to-end tests against
//! real responses.

use axum::http::header;
use axum::response::{IntoResponse, Response};
use serde_json::Value;
use std::sync::LazyLock;

pub(super) const OPENAPI: &str = include_str!("../../../../docs/openapi.json");

pub(super) async fn openapi() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], OPENAPI).into_response()
}

/// The route that a caller meant whose path has `/v1` once too often, or lacks it: the most frequent mistake in
/// setting up a client.
pub(super) fn meant(path: &str) -> Option<String> {
    static PATHS: LazyLock<Vec<String>> = LazyLock::new(|| {
        let document: Value = serde_json::from_str(OPENAPI).unwrap_or_default();
        document["paths"].as_object().into_iter().flat_map(|paths| paths.keys().cloned()).collect()
    });
    let parts: Vec<_> = path.split('/').filter(|part| !part.is_empty()).collect();
    // Without its prefix, the call would be answered and never recorded.
    let prefix = if parts.first() == Some(&"learn") { "/learn" } else { "" };
    let behind = parts.iter().rposition(|part| *part == "v1").map_or(usize::from(!prefix.is_empty()), |at| at + 1);
    let meant = format!("{prefix}/v1/{}", parts[behind..].join("/"));
    (meant != path && PATHS.contains(&meant)).then_some(meant)
}

#[cfg(test)]
mod tests {
    use super::*;
    use async_trait::async_trait;
    use axum::body::Bytes;
    use starling_bootstrap::Identity;
    use starling_gateway::agentjet::{self, ConfigError, Configured, NoRound, Round, Training};
    use starling_gateway::null::{NullBackend, byte_format};
    use starling_gateway::{Gateway, GatewayConfig};
    use starling_protocol::PolicyVersion;
    use std::collections::{BTreeMap, BTreeSet};
    use std::fmt::Debug;
    use std::sync::Arc;

    /// The routes of a router, read from its `Debug` form, which has the methods of each route by its number, and the
    /// path of each number.
    fn routes_of(router: &impl Debug) -> BTreeSet<(String, String)> {
        let text = format!("{router:?}");
        // The rest of the text is the fallback for requests without a route.
        let text = text.split(", fallback_router: ").next().unwrap_or_default();
        let number = |text: &str| text.split(')').next().and_then(|n| n.parse::<u32>().ok());
        let (mut methods, mut paths) = (BTreeMap::new(), BTreeMap::new());
        for part in text.split("RouteId(").skip(1) {
            let Some(id) = number(part) else { continue };
            if let Some((_, allow)) = part.split_once("allow_header: Bytes(b\"") {
                methods.insert(id, allow.split('"').next().unwrap_or_default().to_owned());
            } else if let Some(path) = part.split_once("): \"") {
                paths.insert(id, path.1.split('"').next().unwrap_or_default().to_owned());
            }
        }
        let mut routes = BTreeSet::new();
        for (id, path) in paths {
            // A route that takes any method leads on to the others.
            let Some(methods) = methods.get(&id) else { continue };
            for method in methods.split(',').filter(|m| *m != "HEAD") {
                routes.insert((method.to_lowercase(), path.replace("{*", "{")));
            }
        }
        routes
    }

    /// AgentJet's routes need a training side; no test calls it.
    struct NoTraining;

    #[async_trait]
    impl Training for NoTraining {
        async fn round(&self, _: PolicyVersion, _: Vec<String>) -> Result<Round, NoRound> {
            Err(NoRound::Offline(String::new()))
        }
        async fn configure(&self, _: &str) -> Result<Configured, ConfigError> {
            Ok(Configured::default())
        }
        async fn start(&self) -> Result<(), String> {
            Ok(())
        }
        async fn stop(&self) -> Result<(), String> {
            Ok(())
        }
        async fn keep_code(&self, _: Bytes) -> Result<String, String> {
            Ok(String::new())
        }
        fn data_dir(&self) -> String {
            String::new()
        }
    }

    #[test]
    fn a_base_url_with_v1_too_often_or_never_is_put_right() {
        for (path, route) in [
            ("/chat/completions", "/v1/chat/completions"),
            ("/v1/v1/messages", "/v1/messages"),
            ("/v1//responses", "/v1/responses"),
            ("/api/v1/models/", "/v1/models"),
            ("/learn/chat/completions", "/learn/v1/chat/completions"),
            ("/learn/v1/v1/messages", "/learn/v1/messages"),
        ] {
            assert_eq!(meant(path).as_deref(), Some(route), "{path}");
        }
        for path in ["/", "/v1", "/v1/chat", "/v1/chat/completions", "/wp-login.php"] {
            assert_eq!(meant(path), None, "{path}");
        }
    }

    #[test]
    fn the_document_has_every_route_and_no_other() {
        let document: Value = serde_json::from_str(OPENAPI).unwrap();
        assert_eq!(document["info"]["version"], env!("CARGO_PKG_VERSION"));
        let mut reported = BTreeSet::new();
        for (path, operations) in document["paths"].as_object().unwrap() {
            reported.extend(operations.as_object().unwrap().keys().map(|method| (method.clone(), path.clone())));
        }
        let format = Arc::new(byte_format(64).unwrap());
        let null = NullBackend::new(Arc::new(Identity::generate()), "m".parse().unwrap(), format, vec![]);
        let gateway = Gateway::new(Arc::new(null), GatewayConfig::default());
        let mut served = routes_of(&gateway.router());
        assert!(served.len() > 10, "the router's text has another form: {served:?}");
        let mut admin = routes_of(&crate::admin::routes().into_router());
        // These two are added with the doctor and with the dashboard.
        admin.extend(
            [("get", "doctor"), ("post", "dashboard")]
                .map(|(method, path)| (method.into(), format!("/starling/v1/{path}"))),
        );
        assert!(admin.len() > 10, "{admin:?}");
        served.extend(admin);
        served.extend(routes_of(&super::super::own_routes()));
        served.extend(routes_of(&agentjet::router(&gateway, Arc::new(NoTraining))));
        let missing: Vec<_> = served.difference(&reported).collect();
        let gone: Vec<_> = reported.difference(&served).collect();
        assert!(missing.is_empty() && gone.is_empty(), "not in docs/openapi.json: {missing:?}; only there: {gone:?}");
    }

    /// JSON with one line for each value that fits on a line.
    fn pretty(value: &Value, indent: usize) -> String {
        let (line, pad) = (value.to_string(), " ".repeat(indent));
        let block = |open, items: Vec<String>, close| {
            format!("{open}\n{pad}  {}\n{pad}{close}", items.join(&format!(",\n{pad}  ")))
        };
        let field =
            |(key, value): (&String, &Value)| format!("{}: {}", Value::from(key.as_str()), pretty(value, indent + 2));
        match value {
            _ if indent + line.len() <= 140 => line,
            Value::Object(fields) => block('{', fields.iter().map(field).collect(), '}'),
            Value::Array(items) => block('[', items.iter().map(|item| pretty(item, indent + 2)).collect(), ']'),
            _ => line,
        }
    }

    #[test]
    fn the_document_has_the_control_routes_as_their_types_describe_them() {
        let written: Value = serde_json::from_str(OPENAPI).unwrap();
        let mut generated = written.clone();
        starling_api::openapi::generate_into(&mut generated);
        if std::env::var_os("UPDATE_OPENAPI").is_some() {
            let file = "../../docs/openapi.json";
            return std::fs::write(file, pretty(&generated, 0) + "\n").unwrap();
        }
        assert!(generated == written, "docs/openapi.json is out of date: run `make openapi`");
    }
}
