//! The page of the mesh that each node serves at `/dashboard`.
//!
//! The files in `web` are the page; what it shows are the answers of the admin routes, asked inside this process.

mod access;
mod assets;
mod auth;
mod data;
mod diff;
mod episodes;
pub(crate) mod hide;
mod images;
mod now;
mod own;
mod reach;
mod tasks;
mod tokens;
mod watching;

use crate::admin;
use crate::node::Node;
use auth::Auth;
use axum::Router;
use axum::http::{HeaderName, HeaderValue, header};
use axum::middleware::from_fn_with_state;
use axum::response::Response;
use axum::routing::{get, post};
use starling_api::data_dir::DataDir;
use starling_api::routes;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// What the handlers share.
#[derive(Clone, Debug)]
struct Page {
    node: Node,
    /// The admin routes, without their token.
    routes: Router,
    auth: Arc<Auth>,
    watchers: Arc<Semaphore>,
}

/// The page's routes. `origins` are those of `--cors`.
pub(crate) fn router(node: Node, data: &DataDir, origins: &[HeaderValue]) -> Router {
    let page = Page {
        routes: admin::routes().into_router().with_state(node.clone()),
        auth: Arc::new(Auth::new(data, &node.core.node().short(), origins)),
        watchers: Arc::new(Semaphore::new(watching::WATCHERS_MAX)),
        node,
    };
    let links =
        admin::Routes::new().add(routes::DASHBOARD, |page, (), request| auth::link(page, request)).into_router();
    let open = Router::new()
        .route("/dashboard/session", get(auth::session))
        .route("/dashboard/data/{*path}", get(data::read).post(data::act))
        .route("/dashboard/tokens/{id}", get(tokens::tokens))
        .route("/dashboard/images/{id}/{hash}", get(images::image))
        .route("/dashboard/watch", post(watching::watch))
        .layer(from_fn_with_state(page.clone(), auth::check));
    let public = Router::new()
        .route("/dashboard", get(assets::index))
        .route("/dashboard/", get(assets::index))
        .route("/dashboard/{*file}", get(assets::file))
        .route("/dashboard/session", post(auth::enter));
    open.merge(public).layer(axum::middleware::map_response(guarded)).merge(links).with_state(page)
}

/// Headers that keep the page to itself.
async fn guarded(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    for (name, value) in [
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
        (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}
