use super::*;
use axum::body::Body;
use axum::http::{Request, StatusCode};
use axum::routing::any;
use starling_bootstrap::Identity;
use starling_gateway::null::{NullBackend, byte_format};
use starling_gateway::{ApiKey, GatewayConfig, KeyLimits, agentjet, permissions};
use starling_protocol::roster::Level;
use std::collections::BTreeSet;
use std::sync::Arc;
use tower::ServiceExt;

const TABLES: [&[Rule]; 3] = [permissions::RULES, agentjet::RULES, RULES];
const KEYS: [&str; 5] = ["", "API key", "metrics key", "HTTP token", "admin token"];

/// The routes of `rules`, each of which answers 200, and one without a rule, on a node of `level` with an HTTP token.
fn node(rules: &'static [Rule], level: Level) -> Router {
    let config = GatewayConfig {
        open_inference: false,
        keys: vec![ApiKey { name: "shop".into(), key: "API key".into(), limits: KeyLimits::default() }],
        metrics_keys: vec!["metrics key".into()],
        http_token: Some("HTTP token".into()),
        admin_token: Some("admin token".into()),
        ..GatewayConfig::default()
    };
    let null = NullBackend::new(
        Arc::new(Identity::generate()),
        "m".parse().unwrap(),
        Arc::new(byte_format(64).unwrap()),
        vec![],
    );
    let gateway = Gateway::new(Arc::new(null), config);
    gateway.set_level(move || level);
    let routes = rules.iter().flat_map(|rule| rule.routes).map(|route| route.split_once(' ').unwrap().1);
    let paths: BTreeSet<&str> = routes.chain(["/new"]).collect();
    let router = paths.into_iter().fold(Router::new(), |router, path| router.route(path, any(async || ())));
    gateway.protect(router, rules, |denied, _| (denied.status, denied.message).into_response())
}

async fn call(node: &Router, route: &str, key: &str) -> (StatusCode, String) {
    let (method, path) = route.split_once(' ').unwrap();
    let request =
        Request::builder().method(method.replace("ANY", "PUT").as_str()).uri(path.replace(['{', '*', '}'], ""));
    let request = request.header("authorization", format!("Bearer {key}")).body(Body::empty()).unwrap();
    let response = node.clone().oneshot(request).await.unwrap();
    let status = response.status();
    (status, String::from_utf8(axum::body::to_bytes(response.into_body(), 1024).await.unwrap().into()).unwrap())
}

/// The cells of `route` in the table, as requests find them.
async fn cells(nodes: &[Router; 4], rule: &Rule, route: &str) -> String {
    let mut opening = Vec::new();
    for key in KEYS {
        match call(&nodes[0], route, key).await.0 {
            StatusCode::OK => opening.push(key),
            status => assert_eq!(status, StatusCode::UNAUTHORIZED, "{route} with {key:?}"),
        }
    }
    let shown = match rule.credential {
        Credential::Session => "dashboard session".to_owned(),
        _ if opening == KEYS => "nothing".to_owned(),
        Credential::ApiKey | Credential::EpisodeKey | Credential::EpisodeKeyOrHttpToken => {
            format!("episode's key, {}", opening.join(", "))
        }
        _ => opening.join(", "),
    };
    let mut cells = vec![shown, format!("`{}`", rule.permission)];
    for (node, is_stranger) in nodes.iter().zip([false, false, true, false]) {
        let (status, message) = call(node, route, opening[0]).await;
        assert!(
            status == StatusCode::OK || message.contains(&format!("permission `{}`", rule.permission)),
            "{message}"
        );
        cells.push(match status {
            // The route goes on to requests of that permission, which the other half of the table shows.
            StatusCode::OK if is_stranger && rule.permission == Permission::Work => "trusting jobs".into(),
            StatusCode::OK => "yes".into(),
            _ => "no".into(),
        });
    }
    cells.join(" | ")
}

#[tokio::test]
async fn the_table_in_the_documentation_is_what_the_routes_do() {
    let mut rows = Vec::new();
    for rules in TABLES {
        let nodes = [Level::Owner, Level::Invited, Level::Stranger, Level::ShutOut].map(|level| node(rules, level));
        for rule in rules {
            let mut found = BTreeSet::new();
            for route in rule.routes {
                found.insert(cells(&nodes, rule, route).await);
            }
            assert_eq!(found.len(), 1, "{rule:?}");
            let routes: Vec<String> =
                rule.routes.iter().map(|route| format!("`{}`", route.replace("{*", "{"))).collect();
            rows.push(format!("| {} | {} |", routes.join(", "), found.first().unwrap()));
        }
    }
    let page = include_str!("../../../../../docs/operations/security.md");
    let is_route = |line: &&str| ["| `GET ", "| `POST ", "| `ANY "].iter().any(|start| line.starts_with(start));
    let written: Vec<&str> = page.lines().filter(is_route).collect();
    assert!(written == rows, "docs/operations/security.md should have these rows:\n{}", rows.join("\n"));
}

#[tokio::test]
async fn a_route_without_a_rule_is_refused_and_every_documented_route_has_one() {
    assert_eq!(call(&node(RULES, Level::Owner), "GET /new", "admin token").await.0, StatusCode::METHOD_NOT_ALLOWED);
    let declared = TABLES.into_iter().flatten().flat_map(|rule| rule.routes).map(|route| route.replace("{*", "{"));
    // The OpenAPI document leaves out the dashboard, the metrics and the prefix with a token.
    let declared: BTreeSet<String> = declared
        .filter(|route| ![" /dashboard", " /metrics", "ANY "].iter().any(|part| route.contains(part)))
        .collect();
    let document: serde_json::Value = serde_json::from_str(crate::http::openapi::OPENAPI).unwrap();
    let mut documented = BTreeSet::new();
    for (path, operations) in document["paths"].as_object().unwrap() {
        documented
            .extend(operations.as_object().unwrap().keys().map(|method| format!("{} {path}", method.to_uppercase())));
    }
    assert_eq!(declared, documented);
}
