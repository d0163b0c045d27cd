//! `GET /dashboard/tokens/ID`: the tokens of an episode, a page at a time.

use super::Page;
use super::access::Session;
use crate::error::{AdminError, QueryParams};
use axum::extract::{Path, State};
use axum::{Extension, Json};
use serde::Deserialize;
use serde_json::{Value, json};
use starling_api::units::shortened;
use starling_gateway::Backend;
use starling_gateway::text::ChatFormat;
use starling_protocol::RolloutId;
use starling_protocol::rollout::Timeline;

/// Tokens in an answer: some 60 bytes each.
const TOKENS_MAX: usize = 4096;

#[derive(Debug, Deserialize)]
pub(super) struct TokensQuery {
    #[serde(default)]
    timeline: usize,
    /// The first token.
    #[serde(default)]
    from: usize,
}

pub(super) async fn tokens(
    State(page): State<Page>,
    Extension(session): Extension<Session>,
    Path(id): Path<RolloutId>,
    QueryParams(asked): QueryParams<TokensQuery>,
) -> Result<Json<Value>, AdminError> {
    if !session.rights.sees_texts() {
        return Err(AdminError::conflict(
            "this link does not show texts: `starling dashboard --read-only --with-texts` does",
        ));
    }
    let rollout = page.episode(id).await?;
    let format = Backend::chat_format(&*page.node.backend, &rollout.model).await.map_err(AdminError::failed)?;
    let timeline = rollout.timelines.get(asked.timeline).ok_or_else(|| {
        AdminError::missing(format!("timeline: expected one of {}, got {}", rollout.timelines.len(), asked.timeline))
    })?;
    Ok(Json(shortened(shown(&format, timeline, asked.from))))
}

/// Each token as `[text, trains, logprob, version]`; the last two are there if it trains.
fn shown(format: &ChatFormat, timeline: &Timeline, from: usize) -> Value {
    let len = timeline.tokens.len();
    let row = |i: usize| {
        let text = text_of(&format.token_bytes(timeline.tokens[i]));
        match (timeline.loss_mask.get(i), timeline.behaviour_logprobs.get(i), timeline.policy_versions.get(i)) {
            (Some(true), Some(logprob), Some(version)) => json!([text, true, logprob, version]),
            _ => json!([text, false]),
        }
    };
    let rows: Vec<Value> = (from.min(len)..len.min(from.saturating_add(TOKENS_MAX))).map(row).collect();
    json!({ "of": len, "from": from, "tokens": rows })
}

/// A token may be a part of a character: then its bytes are shown.
fn text_of(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_part) => bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_characters_are_shown_as_bytes() {
        assert_eq!(text_of("é".as_bytes()), "é");
        assert_eq!(text_of(&"é".as_bytes()[..1]), "\\xc3");
    }
}
