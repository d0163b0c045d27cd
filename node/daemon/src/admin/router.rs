//! Serves declared routes: a handler compiles only with the types that its route declares.

use crate::error::{AdminError, JsonBody};
use axum::Json;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, FromRequest, RawPathParams, Request, State};
use axum::http::Method;
use axum::response::IntoResponse;
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_api::output::{Output, ResponseBody};
use starling_api::routes::{Archive, Body, Chunk, Input, PREFIX, Query, Route};
use starling_api::types::rollouts::RolloutPrefix;
use starling_api::units::shortened;
use starling_protocol::{JobId, ModelName};

/// The longest request: a job that brings its task files.
const BODY_LEN_BYTES_MAX: usize = 256 << 20;

/// Control routes with their handlers, which share the state `S`.
pub(crate) struct Routes<S>(axum::Router<S>);

impl<S: Clone + Send + Sync + 'static> Routes<S> {
    pub(crate) fn new() -> Self {
        Self(axum::Router::new())
    }

    pub(crate) fn add<I: Extract, O: Output + 'static, P: PathParameter, F>(
        self,
        route: Route<I, O, P>,
        handler: impl Fn(S, P, I::Value) -> F + Clone + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<O, AdminError>> + Send + 'static,
    {
        let serve = async move |State(state): State<S>, path: RawPathParams, request: Request| {
            let parameter = P::parse(path.iter().next().map_or("", |(_name, value)| value))?;
            let input = I::extract(request).await?;
            let response = handler(state, parameter, input).await?;
            Ok::<_, AdminError>(match response.into_body().map_err(AdminError::failed)? {
                ResponseBody::Json(json) => Json(shortened(json)).into_response(),
                ResponseBody::Checkpoint(files) => super::export::download(files),
            })
        };
        let method = if route.method == Method::GET { axum::routing::get(serve) } else { axum::routing::post(serve) };
        Self(self.0.route(&format!("{PREFIX}{}", route.path), method))
    }

    pub(crate) fn into_router(self) -> axum::Router<S> {
        self.0.layer(DefaultBodyLimit::max(BODY_LEN_BYTES_MAX))
    }
}

/// The server's side of an [`Input`].
pub(crate) trait Extract: Input<Value: Send> + 'static {
    fn extract(request: Request) -> impl Future<Output = Result<Self::Value, AdminError>> + Send;
}

impl Extract for () {
    async fn extract(_: Request) -> Result<(), AdminError> {
        Ok(())
    }
}

impl<T: Serialize + DeserializeOwned + Send + 'static> Extract for Query<T> {
    async fn extract(request: Request) -> Result<T, AdminError> {
        Ok(axum::extract::Query::try_from_uri(request.uri())?.0)
    }
}

impl<T: Serialize + DeserializeOwned + Send + 'static> Extract for Body<T> {
    async fn extract(request: Request) -> Result<T, AdminError> {
        Ok(JsonBody::from_request(request, &()).await?.0)
    }
}

impl Extract for Archive {
    async fn extract(request: Request) -> Result<Bytes, AdminError> {
        Ok(Bytes::from_request(request, &()).await?)
    }
}

impl Extract for Chunk {
    async fn extract(request: Request) -> Result<Bytes, AdminError> {
        Archive::extract(request).await
    }
}

/// The parameter in a route's path.
pub(crate) trait PathParameter: Sized + Send + 'static {
    fn parse(text: &str) -> Result<Self, AdminError>;
}

impl PathParameter for () {
    fn parse(_: &str) -> Result<(), AdminError> {
        Ok(())
    }
}

macro_rules! parsed_from_text {
    ($($parameter:ty),*) => {$(
        impl PathParameter for $parameter {
            fn parse(text: &str) -> Result<Self, AdminError> {
                text.parse().map_err(AdminError::bad)
            }
        }
    )*};
}

parsed_from_text!(JobId, ModelName, RolloutPrefix);
