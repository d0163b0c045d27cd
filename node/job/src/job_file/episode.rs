//! The table `[episode]`.

use serde::Deserialize;
use starling_protocol::episode::{EpisodeBudget, EpisodeEnd, EpisodeSpec};
use starling_protocol::job::JobError;

/// The keys of `[episode]`, which [`EpisodeSpec`] describes.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EpisodeTable {
    pub max_turns: Option<u32>,
    pub max_tokens: Option<u32>,
    pub time_limit_s: Option<u32>,
    pub limit_reward: Option<f32>,
    pub mask: Vec<String>,
}

impl EpisodeTable {
    pub(super) fn spec(&self) -> Result<EpisodeSpec, JobError> {
        Ok(EpisodeSpec {
            budget: EpisodeBudget {
                max_turns: self.max_turns,
                max_tokens: self.max_tokens,
                time_limit_s: self.time_limit_s,
            },
            limit_reward: self.limit_reward,
            mask: self.mask.iter().map(|name| EpisodeEnd::masked(name)).collect::<Result<_, _>>()?,
        })
    }
}
