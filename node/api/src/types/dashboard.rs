//! Links to the dashboard.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_protocol::Timestamp;

/// A request for a link to the dashboard.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct LinkRequest {
    /// The link allows no actions, and hides texts and addresses.
    pub read_only: bool,
    /// A read-only link shows texts and addresses, too.
    pub with_texts: bool,
    /// Revoke all links and close all sessions instead.
    pub revoke: bool,
}

/// A new link with its expiry, or the numbers of revoked links and closed sessions.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum LinkResponse {
    Link { link: String, ends: Timestamp },
    Revoked { links: usize, pages: usize },
}
