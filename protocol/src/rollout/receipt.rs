//! Receipts: a server's signature over the tokens that it sampled.

use super::GrammarPosition;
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
    /// The behaviour logprobs at the temperature of `draw`. `None` at temperature 1, for a greedy completion, and in
    /// rollouts of release 0.2.0, whose tokens train at temperature 1.
    pub tempered: Option<Box<TemperedLogprobs>>,
    /// The behaviour logprobs under the turn's grammar. `None` without a grammar, and in rollouts of release 0.4.0 or
    /// older, whose tokens train unmasked.
    pub masked: Option<Box<MaskedLogprobs>>,
    /// The server that sent the tokens, if it was lost before it signed and the client has signed in its place. Such
    /// tokens train only after the trainer has checked them, and earn the server no credit.
    pub vouched_for: Option<NodeId>,
}

/// Behaviour logprobs under a grammar. Like the tempered ones, they have a signature of their own.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MaskedLogprobs {
    /// The grammar, and the position of the first token in it.
    pub start: GrammarPosition,
    /// For each token that the receipt covers, the natural logarithm of its probability among the allowed tokens, at the
    /// sampling temperature (1 if greedy), without penalties or truncation.
    pub logprobs: Vec<f32>,
    /// The signature of the receipt's signer over these and all that the receipt covers.
    #[serde(with = "serde_bytes")]
    #[schemars(with = "Vec<u8>")]
    pub signature: Vec<u8>,
}

impl MaskedLogprobs {
    /// An upper bound of the size without the logprobs: a hash, a signature, and some lengths.
    pub const FIXED_LEN_BYTES: usize = 128;

    /// The bytes that are signed for `logprobs` in a receipt with the body `of_receipt`.
    fn message(of_receipt: &[u8], start: GrammarPosition, logprobs: &[f32]) -> Vec<u8> {
        Domain::MaskedLogprobs.message(&encode(&(Hash::of(of_receipt), start.grammar, start.drawn, logprobs)))
    }
}

/// Behaviour logprobs at the sampling temperature. They have a signature of their own, because stored receipts
/// lack them.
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
        Self { signature, draw, tempered: None, masked: None, vouched_for: None }
    }

    /// Signs as the `client` that got these tokens from `server`. The signature has its own domain, so that it
    /// cannot pass for a server's.
    #[must_use]
    pub fn vouch(client: &dyn Signer, server: NodeId, episode: EpisodeId, draw: Draw, sampled: &Sampled<'_>) -> Self {
        let signature = Signature::new(client, Domain::VouchedTokens, &sampled.body(episode, &draw));
        Self { signature, draw, tempered: None, masked: None, vouched_for: Some(server) }
    }

    /// The server that sampled the tokens.
    #[must_use]
    pub fn server(&self) -> NodeId {
        self.vouched_for.unwrap_or(self.signature.signer)
    }

    /// Signs also for the tokens' `logprobs` under a grammar.
    pub fn sign_masked(
        &mut self,
        signer: &dyn Signer,
        episode: EpisodeId,
        sampled: &Sampled<'_>,
        start: GrammarPosition,
        logprobs: &[f32],
    ) {
        let signature = signer.sign(&MaskedLogprobs::message(&sampled.body(episode, &self.draw), start, logprobs));
        self.masked = Some(Box::new(MaskedLogprobs { start, logprobs: logprobs.to_vec(), signature }));
    }

    /// The temperature at which the tokens train under their grammar, and their behaviour logprobs under it.
    #[must_use]
    pub fn masked(&self) -> Option<(f32, &[f32])> {
        let temperature = if is_tempered(self.draw.temperature) { self.draw.temperature } else { 1.0 };
        Some((temperature, &self.masked.as_ref()?.logprobs))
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
    /// Whether the signer signed for this, in this episode, and for tempered and masked logprobs that a trainer can use.
    #[must_use]
    pub fn covers(&self, verifier: &dyn Verifier, episode: EpisodeId, sampled: &Sampled<'_>) -> bool {
        let body = sampled.body(episode, &self.draw);
        let is_sound = |logprobs: &[f32], message: Vec<u8>, signature: &[u8]| {
            logprobs.len() == sampled.tokens.len()
                && logprobs.iter().all(|l| is_logprob(*l))
                && verifier.verify(self.signature.signer, &message, signature)
        };
        let domain = if self.vouched_for.is_some() { Domain::VouchedTokens } else { sampled.domain() };
        self.signature.verifies(verifier, domain, &body)
            && self.tempered.as_deref().is_none_or(|TemperedLogprobs { logprobs, signature }| {
                is_tempered(self.draw.temperature)
                    && is_sound(logprobs, TemperedLogprobs::message(&body, logprobs), signature)
            })
            && self.masked.as_deref().is_none_or(|MaskedLogprobs { start, logprobs, signature }| {
                is_sound(logprobs, MaskedLogprobs::message(&body, *start, logprobs), signature)
            })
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

    /// An upper bound of the bytes that it takes beyond a single receipt without logprobs.
    #[must_use]
    pub fn extra_len_bytes(&self) -> usize {
        let last = &self.receipt;
        let tempered = last.tempered().map_or(0, |(_, logprobs)| size_of_val(logprobs));
        let masked = last.masked().map_or(0, |(_, logprobs)| MaskedLogprobs::FIXED_LEN_BYTES + size_of_val(logprobs));
        // Within a list, a part and its receipt have their lengths before them.
        let earlier: usize = self.earlier.iter().map(|part| encode(part).len() + 16).sum();
        tempered + masked + earlier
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
