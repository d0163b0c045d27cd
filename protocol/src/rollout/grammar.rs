//! The grammar of a turn, as a rollout stores it and as a receipt names it.

use crate::codec::encode;
use crate::ids::Hash;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Most stop tokens of a grammar. Each costs time in every mask, and models have a handful.
pub(super) const STOP_TOKENS_MAX: usize = 1024;

/// All that decides, with the model's tokenizer, which tokens are allowed at each position of a completion.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Grammar {
    /// The grammar of the whole completion, in llguidance's dialect of Lark.
    pub source: String,
    /// The tokens that may end the completion where the grammar is complete.
    pub stop_token_ids: Vec<u32>,
}

impl Grammar {
    /// The hash by which receipts name it.
    #[must_use]
    pub fn id(&self) -> Hash {
        Hash::of(&encode(&(&self.source, &self.stop_token_ids)))
    }

    /// An upper bound of its size in a rollout: an id takes at most five bytes, and so does each of three lengths.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.source.len() + 5 * (self.stop_token_ids.len() + 3)
    }
}

/// Where in a grammar the tokens of a receipt begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct GrammarPosition {
    /// The hash of the grammar.
    pub grammar: Hash,
    /// The number of the completion's tokens that other servers sampled before.
    pub drawn: usize,
}
