//! The credential and the permission that each HTTP route needs, and the one check of both.
//!
//! A route that has no [`Rule`] is refused to everybody, so none can be added without one.

use super::{bearer, hash};
use crate::api::{ApiError, anthropic};
use crate::episode::KEY_PREFIX;
use crate::gateway::Gateway;
use axum::Router;
use axum::extract::{MatchedPath, Request};
use axum::http::{Method, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use starling_protocol::permission::{Permission, Unauthorized};
use starling_protocol::roster::{Level, Strangers};

/// The extension of a request that needs a key even though the node has no HTTP token, because it is not known to come
/// from the node's own user. The admin token then stands in for the HTTP token.
#[derive(Clone, Copy, Debug)]
pub struct NeedsKey;

const ADMIN_TOKEN_FILE: &str = "the file `admin.token` in the node's data directory";

/// What the caller of a route must show. "If the node has an HTTP token" includes requests with [`NeedsKey`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Credential {
    /// Nothing.
    None,
    /// An episode's key, a named API key or the HTTP token, if the node has an HTTP token.
    ApiKey,
    /// An episode's key or the HTTP token.
    EpisodeKey,
    /// An episode's key, or the HTTP token if the node has one.
    EpisodeKeyOrHttpToken,
    /// The HTTP token or the admin token, if the node has an HTTP token.
    HttpToken,
    /// A metrics key or one of the tokens, if the node has an HTTP token.
    MetricsKey,
    /// The admin token, if the node has an HTTP token.
    AdminTokenIfExposed,
    /// The admin token.
    AdminToken,
    /// A dashboard session, which the dashboard looks up for its handlers.
    Session,
}

/// Routes with one credential, and with one permission that the node itself needs in the mesh.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    pub credential: Credential,
    pub permission: Permission,
    /// Each as its method and its path in the router's syntax: `POST /v1/episodes/{id}/end`. `ANY` is every method.
    pub routes: &'static [&'static str],
}

/// The rules of the routes under `/v1`.
pub const RULES: &[Rule] = &[
    Rule {
        credential: Credential::None,
        permission: Permission::Connect,
        routes: &["GET /v1/models", "GET /v1/models/{*id}", "GET /learn/v1/models", "GET /learn/v1/models/{*id}"],
    },
    Rule {
        credential: Credential::ApiKey,
        permission: Permission::Work,
        routes: &[
            "POST /v1/chat/completions",
            "POST /v1/completions",
            "POST /v1/responses",
            "POST /v1/messages",
            "POST /v1/messages/count_tokens",
            "GET /v1/episode",
            "GET /tokenizer_info",
            "POST /tokenize",
            "POST /detokenize",
        ],
    },
    Rule {
        credential: Credential::ApiKey,
        permission: Permission::Work,
        routes: &[
            "POST /one-to-many/v1/chat/completions",
            "POST /one-to-many/v1/completions",
            "POST /one-to-many/v1/responses",
            "POST /one-to-many/v1/messages",
        ],
    },
    Rule {
        credential: Credential::ApiKey,
        permission: Permission::Work,
        routes: &[
            "POST /learn/v1/chat/completions",
            "POST /learn/v1/completions",
            "POST /learn/v1/responses",
            "POST /learn/v1/messages",
            "POST /learn/v1/messages/count_tokens",
        ],
    },
    Rule {
        credential: Credential::ApiKey,
        permission: Permission::Member,
        routes: &[
            "POST /v1/feedback",
            "GET /v1/feedback/{id}",
            "POST /v1/feedback/forget",
            "POST /learn/v1/feedback",
            "GET /learn/v1/feedback/{id}",
            "POST /learn/v1/feedback/forget",
        ],
    },
    Rule { credential: Credential::HttpToken, permission: Permission::Work, routes: &["POST /v1/episodes"] },
    Rule { credential: Credential::HttpToken, permission: Permission::Connect, routes: &["POST /v1/episodes/abort"] },
    Rule {
        credential: Credential::EpisodeKeyOrHttpToken,
        permission: Permission::Connect,
        routes: &["GET /v1/episodes"],
    },
    Rule {
        credential: Credential::EpisodeKey,
        permission: Permission::Participate,
        routes: &["POST /v1/episodes/{id}/end"],
    },
    Rule {
        credential: Credential::EpisodeKey,
        permission: Permission::Connect,
        routes: &["POST /v1/episodes/{id}/abort"],
    },
];

/// A request that does not reach its route.
#[derive(Debug)]
pub struct Denied {
    /// The credential that the route needs, if that is what the caller lacks.
    pub lacks: Option<Credential>,
    pub status: StatusCode,
    pub message: String,
    code: &'static str,
}

impl Denied {
    fn new(status: StatusCode, code: &'static str, message: impl ToString) -> Self {
        Self { lacks: None, status, code, message: message.to_string() }
    }

    /// The response in the error format of the model API that `request` is for.
    pub(crate) fn in_format_of(self, request: &Request) -> Response {
        let error = ApiError::new(self.status, self.code, self.message);
        if request.uri().path().contains("/v1/messages") {
            anthropic::refuse(error, request.headers())
        } else {
            error.into_response()
        }
    }
}

impl Gateway {
    /// Puts `routes` behind the check of `rules`. `refuse` gives a denial the error format of their API.
    pub fn protect<S: Clone + Send + Sync + 'static>(
        &self,
        routes: Router<S>,
        rules: &'static [Rule],
        refuse: fn(Denied, &Request) -> Response,
    ) -> Router<S> {
        let gateway = self.clone();
        routes.route_layer(from_fn(move |request: Request, next: Next| {
            let refused = gateway.check(rules, &request).err().map(|denied| refuse(denied, &request));
            async move {
                match refused {
                    Some(response) => response,
                    None => next.run(request).await,
                }
            }
        }))
    }

    fn check(&self, rules: &[Rule], request: &Request) -> Result<(), Denied> {
        let path = request.extensions().get::<MatchedPath>().map_or("", MatchedPath::as_str);
        let method = if request.method() == Method::HEAD { "GET" } else { request.method().as_str() };
        let is_route =
            |route: &&str| route.split_once(' ').is_some_and(|(m, p)| p == path && (m == method || m == "ANY"));
        let Some(rule) = rules.iter().find(|rule| rule.routes.iter().any(is_route)) else {
            return Err(Denied::new(
                StatusCode::METHOD_NOT_ALLOWED,
                "method_not_allowed",
                format!("{path} takes no {method}"),
            ));
        };
        if let Err(e) = self.check_credential(rule.credential, request) {
            let message = format!("{}: {}", e.message, self.where_to_get(rule.credential));
            return Err(Denied { lacks: Some(rule.credential), ..Denied::new(e.status, e.code, message) });
        }
        // Whether a job trusts untrusted nodes changes from job to job, and is for the model's leader to say.
        let level = self.0.level.get().map_or(Level::Invited, |level| level());
        if rule.permission.is_granted(level, Strangers::Trusted) {
            return Ok(());
        }
        let why = Unauthorized { node: self.0.backend.node(), level, permission: rule.permission };
        Err(Denied::new(StatusCode::FORBIDDEN, "permission_denied", why))
    }

    /// The remedy for a caller that lacks `credential`.
    fn where_to_get(&self, credential: Credential) -> String {
        let token = if self.0.config.http_token.is_some() { "the node's --http-token" } else { ADMIN_TOKEN_FILE };
        match credential {
            Credential::ApiKey => format!("the node's operator has one in --http-keys or in {token}"),
            Credential::MetricsKey => format!("the node's operator has one there or in {token}"),
            Credential::EpisodeKey => "it is `api_key` in the response to `POST /v1/episodes`".into(),
            Credential::HttpToken | Credential::EpisodeKeyOrHttpToken => format!("its operator has it in {token}"),
            Credential::AdminToken | Credential::AdminTokenIfExposed | Credential::None | Credential::Session => {
                format!("its operator has it in {ADMIN_TOKEN_FILE}")
            }
        }
    }

    pub(super) fn check_credential(&self, credential: Credential, request: &Request) -> Result<(), ApiError> {
        let (config, headers) = (&self.0.config, request.headers());
        let is_exposed = config.http_token.is_some() || request.extensions().get::<NeedsKey>().is_some();
        // Hashes of similar keys differ everywhere, so the time of a comparison tells nothing about them.
        let given = bearer(headers).ok().flatten();
        let is_one_of = |keys: &[String]| given.is_some_and(|given| keys.iter().any(|key| hash(key) == hash(given)));
        let is_admin = || is_one_of(config.admin_token.as_slice());
        let has_token = || !is_exposed || is_one_of(config.http_token.as_slice()) || is_admin();
        let is_callers = |key: &str| key.starts_with(KEY_PREFIX) || self.0.keys.contains_key(&hash(key));
        let (code, expected) = match credential {
            Credential::None | Credential::Session => return Ok(()),
            Credential::ApiKey if has_token() || given.is_some_and(is_callers) => {
                return self.caller(headers).map(drop);
            }
            Credential::ApiKey if bearer(headers)?.is_none() => ("missing_api_key", "a key is required"),
            Credential::ApiKey => ("invalid_api_key", "this node does not know the key"),
            Credential::EpisodeKey => match bearer(headers)? {
                Some(key) if self.is_http_token(key) => return Ok(()),
                Some(key) => return self.by_key(key).map(drop),
                None => ("missing_api_key", "the episode's key is required"),
            },
            Credential::EpisodeKeyOrHttpToken if given.is_some_and(|key| key.starts_with(KEY_PREFIX)) => {
                return self.check_credential(Credential::EpisodeKey, request);
            }
            Credential::HttpToken | Credential::EpisodeKeyOrHttpToken if has_token() => return Ok(()),
            Credential::HttpToken | Credential::EpisodeKeyOrHttpToken => {
                ("admin_token_required", "this route needs the node's token")
            }
            Credential::MetricsKey if has_token() || is_one_of(&config.metrics_keys) => return Ok(()),
            Credential::MetricsKey => (
                "invalid_api_key",
                "expected `Authorization: Bearer` with a key of --http-keys that has may = \"metrics\"",
            ),
            Credential::AdminTokenIfExposed if !is_exposed => return Ok(()),
            Credential::AdminToken | Credential::AdminTokenIfExposed if is_admin() => return Ok(()),
            Credential::AdminToken | Credential::AdminTokenIfExposed => {
                ("admin_token_required", "expected `Authorization: Bearer` with the node's admin token")
            }
        };
        Err(ApiError::new(StatusCode::UNAUTHORIZED, code, expected))
    }
}
