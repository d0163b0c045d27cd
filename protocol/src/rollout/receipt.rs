//! Receipts: a server's signature over the tokens that it sampled.

use crate::codec::encode;
use crate::ids::{EpisodeId, Hash, ModelName, NodeId, PolicyVersion};
use crate::image::ImageSpan;
use crate::sampling::is_tempered;
use crate::signed::{Domain, Signature, Signer, Verifier};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How a server drew the tokens that it signs for.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Draw {
    /// Number of the answer in its episode, from 0. No two answers have one, so a receipt counts once.
    pub call: u32,
    /// Seed of the sampled tokens.
    pub seed: u64,
    /// Sampling temperature.
    pub temperature: f32,
    /// Numeric class of the server's device, [`crate::record::DeviceRecord::numeric_class`]: within one, the same draw
    /// gives the same bits.
    pub numeric_class: String,
}

/// The serving node's signature over one turn: it sampled these tokens under this version.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Receipt {
    /// Signature over [`Sampled::body`]; in rollouts of former releases over [`Sampled::former_body`].
    pub signature: Signature,
    /// How the tokens were drawn. Nothing in rollouts of former releases.
    pub draw: Draw,
    /// The behaviour logprobs at the temperature of `draw`. `None` at temperature 1, for a greedy completion, and if the
    /// server or the gateway runs a release that does not know them: the tokens then train at temperature 1.
    pub tempered: Option<Box<TemperedLogprobs>>,
}

/// Behaviour logprobs at the sampling temperature. They have a signature of their own, because older releases drop them
/// and must still be able to verify the rest of the receipt.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TemperedLogprobs {
    /// For each token that the receipt covers, the natural logarithm of its probability with the logits divided by the
    /// temperature, without penalties, grammar or truncation.
    pub logprobs: Vec<f32>,
    /// The signature of the receipt's signer over these and all that the receipt covers.
    #[serde(with = "serde_bytes")]
    #[schemars(with = "Vec<u8>")]
    pub signature: Vec<u8>,
}

impl TemperedLogprobs {
    /// The bytes that are signed for `logprobs` in a receipt with the body `of_receipt`.
    fn message(of_receipt: &[u8], logprobs: &[f32]) -> Vec<u8> {
        Domain::TemperedLogprobs.message(&encode(&(Hash::of(of_receipt), logprobs)))
    }
}

/// Whether a number can be the logarithm of a probability, allowing for rounding.
pub(super) fn is_logprob(logprob: f32) -> bool {
    logprob.is_finite() && logprob <= 1e-3
}

impl Receipt {
    /// Signs for what was sampled in `episode`.
    #[must_use]
    pub fn new(signer: &dyn Signer, episode: EpisodeId, draw: Draw, sampled: &Sampled<'_>) -> Self {
        let signature = Signature::new(signer, sampled.domain(), &sampled.body(episode, &draw));
        Self { signature, draw, tempered: None }
    }
    /// As [`Receipt::new`], and with the tokens' `logprobs` at the temperature of `draw` if the trainer needs those.
    #[must_use]
    pub fn with_tempered(
        signer: &dyn Signer,
        episode: EpisodeId,
        draw: Draw,
        sampled: &Sampled<'_>,
        logprobs: &[f32],
    ) -> Self {
        let tempered = is_tempered(draw.temperature).then(|| {
            Box::new(TemperedLogprobs {
                logprobs: logprobs.to_vec(),
                signature: signer.sign(&TemperedLogprobs::message(&sampled.body(episode, &draw), logprobs)),
            })
        });
        Self { tempered, ..Self::new(signer, episode, draw, sampled) }
    }
    /// The temperature that the server signed for, and the tokens' behaviour logprobs at it. `None` if they train at
    /// temperature 1.
    #[must_use]
    pub fn tempered(&self) -> Option<(f32, &[f32])> {
        Some((self.draw.temperature, &self.tempered.as_ref()?.logprobs))
    }
    /// Whether the signer signed for this, in this episode, and for tempered logprobs that a trainer can use.
    #[must_use]
    pub fn covers(&self, verifier: &dyn Verifier, episode: EpisodeId, sampled: &Sampled<'_>) -> bool {
        let body = sampled.body(episode, &self.draw);
        let is_sound = |TemperedLogprobs { logprobs, signature }: &TemperedLogprobs| {
            is_tempered(self.draw.temperature)
                && logprobs.len() == sampled.tokens.len()
                && logprobs.iter().all(|l| is_logprob(*l))
                && verifier.verify(self.signature.signer, &TemperedLogprobs::message(&body, logprobs), signature)
        };
        self.signature.verifies(verifier, sampled.domain(), &body) && self.tempered.as_deref().is_none_or(is_sound)
    }
}

/// The part of a completion that a receipt covers. The server that ends a turn signs for the tokens that it sampled
/// itself. Tokens streamed by servers that were lost before the end come first, and no signature covers them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TurnReceipt {
    /// Number of tokens at the completion's start that are not covered: to the signing server they were part of its
    /// prompt.
    pub unreceipted_len: u32,
    /// It covers the completion's last tokens. Its prompt is all that comes before them.
    pub receipt: Receipt,
    /// The parts between the uncovered tokens and those of `receipt`, if the completion has moved between servers.
    #[serde(default)]
    pub earlier: Vec<SignedPart>,
}

/// How often a completion may move to another server with a receipt.
pub const MOVES_MAX: usize = 8;

/// Consecutive tokens that one server sampled before the completion moved on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SignedPart {
    /// Their number.
    pub len: u32,
    /// Its prompt is all that comes before them.
    pub receipt: Receipt,
}

impl TurnReceipt {
    /// The server that ended the completion.
    #[must_use]
    pub fn signer(&self) -> NodeId {
        self.receipt.signature.signer
    }

    /// The receipts of all parts.
    pub fn all(&self) -> impl Iterator<Item = &Receipt> {
        self.earlier.iter().map(|part| &part.receipt).chain([&self.receipt])
    }
}

/// What a server sampled of one turn.
#[derive(Clone, Copy, Debug)]
pub struct Sampled<'a> {
    /// The model that sampled.
    pub model: &'a ModelName,
    /// All tokens before the sampled ones.
    pub prompt: &'a [u32],
    /// The images among them.
    pub images: &'a [ImageSpan],
    /// The sampled tokens.
    pub tokens: &'a [u32],
    /// Behaviour logprob of each.
    pub logprobs: &'a [f32],
    /// Policy version of each.
    pub versions: &'a [PolicyVersion],
}

impl Sampled<'_> {
    /// The bytes that a receipt signs.
    #[must_use]
    pub fn body(&self, episode: EpisodeId, draw: &Draw) -> Vec<u8> {
        let Draw { call, seed, temperature, numeric_class } = draw;
        let Self { model, prompt, images, tokens, logprobs, versions } = self;
        let of_text = (episode, (call, seed, temperature, numeric_class), model, prompt, tokens, logprobs, versions);
        if images.is_empty() { encode(&of_text) } else { encode(&(of_text, images)) }
    }
    fn domain(&self) -> Domain {
        if self.images.is_empty() { Domain::Receipt } else { Domain::ImageReceipt }
    }
    /// The bytes that receipts of former releases signed.
    #[must_use]
    pub fn former_body(&self) -> Vec<u8> {
        encode(&(self.model, self.prompt, self.tokens, self.logprobs, self.versions))
    }
}
