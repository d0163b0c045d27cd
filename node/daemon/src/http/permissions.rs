//! The rules of the node's own routes; those of the model APIs and of AgentJet are in the gateway.

use crate::error::AdminError;
use axum::Router;
use axum::response::IntoResponse;
use starling_gateway::Gateway;
use starling_gateway::permissions::{Credential, Rule};
use starling_protocol::permission::Permission;

const RULES: &[Rule] = &[
    Rule { credential: Credential::None, permission: Permission::Connect, routes: &["GET /openapi.json"] },
    Rule { credential: Credential::MetricsKey, permission: Permission::Connect, routes: &["GET /metrics"] },
    Rule {
        credential: Credential::None,
        permission: Permission::Connect,
        routes: &["GET /dashboard", "GET /dashboard/", "GET /dashboard/{*file}", "POST /dashboard/session"],
    },
    Rule {
        credential: Credential::Session,
        permission: Permission::Connect,
        routes: &[
            "GET /dashboard/session",
            "GET /dashboard/data/{*path}",
            "POST /dashboard/data/{*path}",
            "GET /dashboard/tokens/{id}",
            "GET /dashboard/images/{id}/{hash}",
            "POST /dashboard/watch",
        ],
    },
    // These show what the node knows and holds, whatever its level.
    Rule {
        credential: Credential::AdminToken,
        permission: Permission::Connect,
        routes: &[
            "GET /starling/v1/status",
            "GET /starling/v1/nodes",
            "GET /starling/v1/doctor",
            "GET /starling/v1/members",
            "GET /starling/v1/jobs",
            "GET /starling/v1/models",
            "GET /starling/v1/models/{*model}",
            "GET /starling/v1/store",
            "GET /starling/v1/rollouts",
            "GET /starling/v1/rollouts/{id}",
            "POST /starling/v1/jobs/episodes",
        ],
    },
    // These act on the node itself. A ticket invites only if the node may, and a change of members counts by the key
    // that signs it, which may be an owner's spare key.
    Rule {
        credential: Credential::AdminToken,
        permission: Permission::Connect,
        routes: &[
            "GET /starling/v1/ticket",
            "POST /starling/v1/members",
            "POST /starling/v1/connect",
            "GET /starling/v1/drain",
            "POST /starling/v1/drain",
            "GET /starling/v1/pause",
            "POST /starling/v1/pause",
            "POST /starling/v1/resume",
            "POST /starling/v1/dashboard",
        ],
    },
    Rule {
        credential: Credential::AdminToken,
        permission: Permission::Work,
        routes: &[
            "GET /starling/v1/agents",
            "GET /starling/v1/checkpoints/{*model}",
            "POST /starling/v1/checkpoints/{*model}",
        ],
    },
    Rule {
        credential: Credential::AdminToken,
        permission: Permission::Member,
        routes: &[
            "POST /starling/v1/jobs",
            "POST /starling/v1/jobs/check",
            "POST /starling/v1/jobs/preview",
            "POST /starling/v1/tasks/chunks",
            "POST /starling/v1/jobs/{job}/stop",
            "POST /starling/v1/jobs/{job}/delete",
            "POST /starling/v1/jobs/{job}/resume",
            "GET /starling/v1/steps/{*model}",
            "POST /starling/v1/models/{*model}",
            "POST /starling/v1/reopen/{*model}",
            "GET /starling/v1/feedback",
            "POST /starling/v1/feedback/rate",
            "POST /starling/v1/feedback/forget",
            "POST /starling/v1/agents",
            "POST /starling/v1/bundles",
        ],
    },
];

/// Puts the node's own `routes` behind the check of their rules.
pub(crate) fn protect(gateway: &Gateway, routes: Router) -> Router {
    gateway.protect(routes, RULES, |denied, _| AdminError::new(denied.status, denied.message).into_response())
}

#[cfg(test)]
mod tests;
