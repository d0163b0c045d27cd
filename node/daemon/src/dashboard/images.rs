//! `GET /dashboard/images/ID/HASH`: an image of an episode.

use super::Page;
use super::access::Session;
use crate::error::AdminError;
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use starling_protocol::{Hash, RolloutId};

pub(super) async fn image(
    State(page): State<Page>,
    Extension(session): Extension<Session>,
    Path((id, hash)): Path<(RolloutId, Hash)>,
) -> Result<impl IntoResponse, AdminError> {
    if !session.rights.sees_texts() {
        return Err(AdminError::new(StatusCode::FORBIDDEN, "this link does not show the images of episodes"));
    }
    let named = page.episode(id).await?.timelines.images().into_iter().find(|image| image.hash == hash);
    let named = named.ok_or_else(|| AdminError::missing(format!("rollout {id} has no image {hash}")))?;
    let image = page.node.core.rollouts().image_of(id, named).await.map_err(AdminError::failed)?;
    Ok(([(header::CONTENT_TYPE, image.media_type())], image.bytes().to_vec()))
}
