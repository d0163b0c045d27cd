//! Whose work trains a model.

use super::Level;
use crate::assignment::Purpose;
use crate::ids::NodeId;
use crate::planted::{self, Bug};
use crate::rollout::VerifiedRollout;
use crate::volunteers::TEMPERATURE_MIN;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What a job takes from strangers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Strangers {
    /// The job is of a release that knew no difference: as [`Strangers::Trusted`].
    #[default]
    Unsaid,
    /// Nothing.
    Off,
    /// Episodes and answers, as if they were invited, within the limits for strangers.
    Trusted,
    /// Completions of their servers, each token [checked](crate::volunteers) before it trains; no episodes.
    Checked,
    /// Something that only newer releases know: nothing.
    #[serde(other)]
    Newer,
}

impl Strangers {
    /// Whether strangers' episodes and answers train.
    #[must_use]
    pub fn are_trusted(self) -> bool {
        matches!(self, Self::Unsaid | Self::Trusted)
    }

    /// Whether strangers' servers get the weights, and generate.
    #[must_use]
    pub fn may_serve(self) -> bool {
        self.are_trusted() || self == Self::Checked
    }

    /// Whether there are limits to what a stranger does for the job. Jobs of former releases have none: their clients
    /// were never asked for an invitation.
    #[must_use]
    pub fn are_limited(self) -> bool {
        self != Self::Unsaid
    }
}

/// Why a rollout that verifies does not train.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Distrust {
    /// The node that ran the episode has no say, and the job takes nothing from strangers.
    #[error(
        "episode by {gateway}, who is {level}: the job takes none (`strangers` in its job file, or a `starling ticket` for the node)"
    )]
    Gateway {
        /// Who sealed it.
        gateway: NodeId,
        /// What that node is.
        level: Level,
    },
    /// A stranger evaluated the model.
    #[error("episode of an evaluation by {gateway}, a stranger: invited nodes alone run those")]
    Evaluation {
        /// Who sealed it.
        gateway: NodeId,
    },
    /// Nobody who may lead leased the episode to the node that ran it.
    #[error("episode by {gateway} without a lease of this model's leaders")]
    NoLease {
        /// Who sealed it.
        gateway: NodeId,
    },
    /// A server whose word does not count signed for tokens.
    #[error("turn {turn}: receipt by {signer}, who is {level}")]
    Receipt {
        /// Place among the rollout's turns, from 0.
        turn: usize,
        /// Who signed.
        signer: NodeId,
        /// What that node is.
        level: Level,
    },
    /// The client vouches for tokens that the trainer will not check.
    #[error("turn {turn}: {server} did not sign for its tokens, and the job does not check them")]
    Unchecked {
        /// Place among the rollout's turns, from 0.
        turn: usize,
        /// The server that sent the tokens.
        server: NodeId,
    },
    /// A stranger vouches for itself.
    #[error("turn {turn}: {signer} is a stranger and signed for tokens of its own episode")]
    OwnReceipt {
        /// Place among the rollout's turns, from 0.
        turn: usize,
        /// Who signed.
        signer: NodeId,
    },
    /// The rollout is of a former release, whose receipts name no episode, and has none at all.
    #[error("episode by {gateway} of a former release, without any receipt")]
    NoReceipt {
        /// Who sealed it.
        gateway: NodeId,
    },
}

impl Strangers {
    /// Whether a rollout may train, by who took part in it; `level_of` says what a node may do. Its signatures were
    /// checked.
    ///
    /// # Errors
    /// [`Distrust`]: the rollout is of no use to this job.
    pub fn vouch(self, v: &VerifiedRollout, level_of: impl Fn(NodeId) -> Level) -> Result<(), Distrust> {
        let (r, trusted) = (&v.rollout, self.are_trusted());
        let gateway = r.gateway;
        let level = level_of(gateway);
        let counts = |level: Level| level >= Level::Invited || trusted && level == Level::Stranger;
        // I5: false rewards, prompts and tool answers look like true ones.
        if !counts(level) {
            return Err(Distrust::Gateway { gateway, level });
        }
        // The scores would not show the damage that false rewards do.
        if r.purpose != Purpose::Train && level < Level::Invited && self.are_limited() {
            return Err(Distrust::Evaluation { gateway });
        }
        // I9: whoever needs no lease could supply whole batches.
        let is_leased = v.leased_by().is_some_and(|leader| level_of(leader) >= Level::Invited);
        if !v.is_of_former_release && !is_leased && !planted::has(Bug::TrustEverybody) {
            return Err(Distrust::NoLease { gateway });
        }
        let mut receipts = 0;
        for (turn, receipt) in
            r.turns.iter().enumerate().flat_map(|(i, t)| t.parts().map(move |(_, receipt)| (i, receipt)))
        {
            receipts += 1;
            let signer = receipt.server();
            let level = level_of(signer);
            let is_checked = self == Self::Checked
                && level >= Level::Stranger
                && r.purpose == Purpose::Train
                && (TEMPERATURE_MIN..f32::INFINITY).contains(&receipt.draw.temperature);
            // I5: no server has signed for these tokens, so only the trainer's check can admit them.
            if receipt.vouched_for.is_some() && !is_checked {
                return Err(Distrust::Unchecked { turn, server: signer });
            }
            // I5: any key can sign for tokens that no model ever sampled. Receipts of former releases can be used
            // again for other episodes, so theirs count only from servers that gave none to strangers.
            if !(counts(level) || is_checked) || v.is_of_former_release && level < Level::Invited {
                return Err(Distrust::Receipt { turn, signer, level });
            }
            if level == Level::Stranger && signer == gateway {
                return Err(Distrust::OwnReceipt { turn, signer });
            }
        }
        if v.is_of_former_release && receipts == 0 {
            return Err(Distrust::NoReceipt { gateway });
        }
        Ok(())
    }
}
