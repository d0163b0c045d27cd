//! The rollout: the sealed, immutable record of an episode, and its verification.
//!
//! `Rollout` ─seal▶ `SealedRollout` (bytes, id) ─verify▶ [`VerifiedRollout`]. Only the last one is trained on.

mod checks;
mod grammar;
mod receipt;
mod timelines;
mod tree;

pub use grammar::{Grammar, GrammarPosition};
pub use receipt::{Draw, MOVES_MAX, MaskedLogprobs, Receipt, Sampled, SignedPart, TemperedLogprobs, TurnReceipt};
pub use timelines::Timelines;

use crate::assignment::{Assignment, Lease, Purpose};
use crate::cause::Cause;
use crate::codec::{DecodeError, bare, decode, encode};
use crate::collection::{CALLERS_SET, no_task};
use crate::episode::EpisodeEnd;
use crate::feedback::RecordedCall;
use crate::ids::{BundleId, EpisodeId, GroupId, JobId, ModelName, NodeId, PolicyVersion, RolloutId, TaskRef, Term};
use crate::image::{ImageId, ImageSpan};
use crate::planted::{self, Bug};
use crate::reward::Reward;
use crate::signed::{Domain, Signature, Signer, Verifier};
use crate::time::Timestamp;
use crate::volunteers::ExcludedCalls;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use tree::Tree;

/// First bytes of every envelope.
pub const ENVELOPE_MAGIC: [u8; 4] = *b"STRL";
/// Format of the envelope and its body. 2: a turn may have tokens that no receipt covers. 3: it names the deployed
/// agent, turns name theirs, rewards may be of turns or agents, and it has the end of what the agent wrote. 4: the body
/// can grow. 5: the timelines follow the rest as a tree of tokens.
pub const ENVELOPE_VERSION: u16 = 5;
/// Format that has each timeline whole.
const ENVELOPE_VERSION_WHOLE: u16 = 4;
/// Format whose body is plain postcard, see [`bare`].
const ENVELOPE_VERSION_BARE: u16 = 3;
/// Longest envelope: 4 timelines × 128 Ki tokens × 8 bytes = 4 MiB.
pub const ROLLOUT_LEN_BYTES_MAX: usize = 4 << 20;
/// Longest end of an agent's output that a rollout keeps.
pub const OUTPUT_LEN_BYTES_MAX: usize = 16 << 10;
/// Longest cause of a failure that a rollout keeps.
pub const CAUSE_LEN_BYTES_MAX: usize = 4 << 10;
/// Most timelines in an episode.
pub const TIMELINES_MAX: usize = 256;
/// Most model calls in an episode. Their part of an envelope: 4096 × about 240 bytes < 1 MiB.
pub const TURNS_MAX: usize = 4096;
/// Most tokens of a tree's timelines together, a shared one counted in each: 34 MiB when all are expanded, at 17 bytes a
/// token. That holds 128 turns to 32,000 tokens of which each begins a timeline.
pub const TIMELINE_TOKENS_MAX: usize = 2 << 20;
/// Most tokens of all prompts and completions together in a rollout that is a tree. Verifying the receipts hashes each
/// of them: some 200 MiB, about a second.
pub const CALL_TOKENS_MAX: usize = 64 << 20;
/// Fewest shared tokens, of some 8 bytes each, for which a rollout is sealed as a tree. All others are sealed whole.
const SHARED_TOKENS_MIN: usize = 16 << 10;

/// Cause of a turn's end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum FinishReason {
    /// A stop token or a stop text.
    Stop,
    /// The token limit of the turn or of the context.
    Length,
    /// A complete tool call.
    ToolCalls,
}

/// One model's token sequence in an episode: what trains.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Timeline {
    /// Token ids, prompt and answers in order.
    pub tokens: Vec<u32>,
    /// Same length; true where the token trains: it was sampled in this episode, and a receipt covers it. A token that
    /// several timelines share is true in one of them only; one whose text a grammar forced is true in none, and trains
    /// only if the leader's replay finds that the mask left a choice of tokens.
    pub loss_mask: Vec<bool>,
    /// Same length; natural logarithm of the probability under the weights that sampled the token, at
    /// temperature 1 and without truncation; 0 where the mask is false. A receipt's masked or tempered logprobs take
    /// their place in training.
    pub behaviour_logprobs: Vec<f32>,
    /// Same length; the version that sampled the token, 0 where the mask is false.
    pub policy_versions: Vec<PolicyVersion>,
    /// The tokens that stand for images, ascending.
    #[serde(default)]
    pub images: Vec<ImageSpan>,
}

impl Timeline {
    /// A timeline in which no token was sampled.
    pub(crate) fn of_context(tokens: Vec<u32>, images: Vec<ImageSpan>) -> Self {
        let len = tokens.len();
        Self {
            tokens,
            loss_mask: vec![false; len],
            behaviour_logprobs: vec![0.0; len],
            policy_versions: vec![PolicyVersion(0); len],
            images,
        }
    }
}

/// One model call of the episode.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Turn {
    /// Timeline in which the call's tokens lie.
    pub timeline: u32,
    /// Prompt length in tokens: the call saw `tokens[..prompt_len]` of that timeline.
    pub prompt_len: u32,
    /// Length in tokens of the answer behind the prompt, tokens without a receipt included.
    pub completion_len: u32,
    /// Cause of the turn's end.
    pub finish: FinishReason,
    /// Sampling temperature of the call.
    pub temperature: f32,
    /// Wall time of the call in milliseconds.
    pub duration_ms: u32,
    /// The receipt of the server that ended the turn; `None` when it was lost before it signed: then none of the turn's
    /// tokens train.
    pub receipt: Option<TurnReceipt>,
    /// Cause of a new timeline; `None` when the call continued an earlier one, or was the first.
    pub fork_cause: Option<String>,
    /// Name of the agent that called; [`crate::reward::MAIN_AGENT`] unless its key named another.
    pub agent: String,
    /// The index of the completion's grammar in the rollout's `grammars`. Null without a grammar, and from a gateway of
    /// release 0.4.0 or older.
    pub grammar: Option<u32>,
}

impl Turn {
    /// The tokens of its timeline that the receipt covers; empty without one. Does not check that they lie in the
    /// timeline.
    #[must_use]
    pub fn receipted(&self) -> Range<usize> {
        let end = self.prompt_len as usize + self.completion_len as usize;
        let unreceipted = self.receipt.as_ref().map_or(self.completion_len, |r| r.unreceipted_len);
        self.prompt_len as usize + unreceipted as usize..end
    }

    /// Each receipt with the tokens of the timeline that it covers. Together these are [`Turn::receipted`].
    pub fn parts(&self) -> impl Iterator<Item = (Range<usize>, &Receipt)> {
        let Range { mut start, end } = self.receipted();
        let earlier = self.receipt.iter().flat_map(|r| &r.earlier).map(|part| (Some(part.len), &part.receipt));
        earlier.chain(self.receipt.iter().map(|r| (None, &r.receipt))).map(move |(len, receipt)| {
            let to = len.map_or(end, |len| start + len as usize);
            (std::mem::replace(&mut start, to)..to, receipt)
        })
    }
}

/// The record of an episode, as its gateway seals it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Rollout {
    /// The job that gave the lease.
    pub job: JobId,
    /// The model that sampled, and that may train on it.
    pub model: ModelName,
    /// Id of the leased run.
    pub episode: EpisodeId,
    /// The group in which its reward is compared.
    pub group: GroupId,
    /// The task, by its place in the set.
    pub task: TaskRef,
    /// Whether it may train.
    pub purpose: Purpose,
    /// Term of the leader that gave the lease.
    pub lease_term: Term,
    /// The gateway that recorded and signed it.
    pub gateway: NodeId,
    /// Name of the agent's program, or of the caller.
    pub agent: String,
    /// The deployed agent that ran it; `None` for a client's own agent.
    pub bundle: Option<BundleId>,
    /// Token sequences; none if the agent made no call.
    #[schemars(with = "Vec<Timeline>")]
    pub timelines: Timelines,
    /// Calls in the order in which they ended.
    pub turns: Vec<Turn>,
    /// The agent's reward; finite.
    pub reward: Reward,
    /// Further figures that the agent reported; finite.
    pub metrics: BTreeMap<String, f32>,
    /// The end of what the agent's program wrote, for people; at most [`OUTPUT_LEN_BYTES_MAX`].
    pub output: String,
    /// Episodes of other models that ended together with this one, see [`crate::role`]: whoever holds this rollout
    /// holds theirs.
    pub ended_with: Vec<EpisodeId>,
    /// Time of the begin, on the gateway's clock.
    pub started: Timestamp,
    /// Time of the end, on the gateway's clock.
    pub ended: Timestamp,
    /// Seed of the lease.
    pub lease_seed: u64,
    /// The leader's signature over the lease, [`Lease::body`]; `None` in rollouts of former releases.
    pub lease: Option<Signature>,
    /// Whether the episode could not be scored: it gets no advantage, and is left out of every mean of rewards. Leaders
    /// of release 0.3.0 train on `reward` all the same, and judges add their scores to it.
    #[serde(default)]
    pub unscored: bool,
    /// How the episode ended; null from a gateway of release 0.4.0 or older. An unscored episode that ended at a limit
    /// or in a failure gets the job's `limit_reward`.
    #[serde(default)]
    pub end: Option<EpisodeEnd>,
    /// Whether its tokens get no gradient. Its reward still counts in means and in the baseline of its group.
    #[serde(default)]
    pub masked: bool,
    /// The distinct grammars of its turns.
    #[serde(default)]
    pub grammars: Vec<Grammar>,
    /// Its calls that volunteers were not allowed to take.
    #[serde(default)]
    pub excluded_calls: ExcludedCalls,
    /// The messages and tools of its calls, compressed by the gateway. Only exports read them. Empty in the control API,
    /// from a gateway of release 0.5.0 or older, and if the envelope has no room for them.
    #[serde(default, with = "serde_bytes")]
    #[schemars(with = "Vec<u8>")]
    pub message_log: Vec<u8>,
    /// Why its agent failed, in at most 4 KiB; empty if it did not.
    #[serde(default)]
    pub cause: String,
    /// The weight of each of the `metrics` in means over episodes, if it is not 1.
    #[serde(default)]
    pub metric_weights: BTreeMap<String, f32>,
    /// Set if it was made of a rated call, which another model has answered.
    #[serde(default)]
    pub recorded: Option<Box<RecordedCall>>,
}

/// Why a rollout is refused. Permanent; the gateway that sealed it is at fault.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum RolloutError {
    /// The bytes are no envelope, or its body is no rollout.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The envelope has another magic number or version.
    #[error("rollout: expected magic {ENVELOPE_MAGIC:?} and version {ENVELOPE_VERSION}, got {magic:?} and {version}")]
    Format {
        /// First bytes of the envelope.
        magic: [u8; 4],
        /// Version of the envelope; this release reads [`ENVELOPE_VERSION`] and the two before.
        version: u16,
    },
    /// The tree of tokens is malformed or too large. Its signature was not looked at, so it proves nothing of a gateway.
    #[error("rollout: field `{field}`: expected {expected}, got {got}")]
    Tree {
        /// Path of the field.
        field: String,
        /// The range that is allowed.
        expected: &'static str,
        /// The tree's value.
        got: usize,
    },
    /// The hash is not the one asked for.
    #[error("rollout {expected}: the bytes have hash {got}")]
    WrongHash {
        /// Hash that was asked for.
        expected: RolloutId,
        /// Hash of the bytes that came.
        got: RolloutId,
    },
    /// The gateway's signature does not verify.
    #[error("rollout of episode {episode}: signature by {signer} does not verify for gateway {gateway}")]
    BadSignature {
        /// The episode that the rollout claims to be.
        episode: EpisodeId,
        /// The gateway that the rollout names.
        gateway: NodeId,
        /// The node that signed the envelope.
        signer: NodeId,
    },
    /// The lease is not one that its signer gave to this gateway.
    #[error("rollout of episode {episode}: the lease by {signer} does not verify for gateway {gateway}")]
    BadLease {
        /// The episode of the rollout.
        episode: EpisodeId,
        /// The gateway that sealed it.
        gateway: NodeId,
        /// The node that the lease names.
        signer: NodeId,
    },
    /// A server's receipt does not verify.
    #[error("rollout of episode {episode}: turn {turn}: receipt by {signer} does not verify")]
    BadReceipt {
        /// The episode of the rollout.
        episode: EpisodeId,
        /// Place among the rollout's turns, from 0.
        turn: usize,
        /// The server that the receipt names.
        signer: NodeId,
    },
    /// A field is out of range.
    #[error("rollout of episode {episode}: field `{field}`: expected {expected}, got {got}")]
    Field {
        /// The episode of the rollout.
        episode: EpisodeId,
        /// Path of the field.
        field: String,
        /// The range that is allowed.
        expected: &'static str,
        /// The rollout's value.
        got: String,
    },
}

impl RolloutError {
    /// Whether the gateway that the rollout names did seal what is wrong with it: its signature was good.
    #[must_use]
    pub fn is_of_gateway(&self) -> bool {
        matches!(self, Self::BadLease { .. } | Self::BadReceipt { .. } | Self::Field { .. })
    }
}

/// Why an episode's end was not acknowledged. Nothing is lost: the same rollout may be sealed again unless the lease is gone.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum SealError {
    /// Another client has the lease by now, and this rollout would not count. Permanent.
    #[error("the lease of episode {0} was lost: its leader gave the episode to another node")]
    LeaseLost(EpisodeId),
    /// Too few nodes hold the rollout durably. The same end may succeed later.
    #[error("the rollout is not stored durably: {0}")]
    Storage(String),
    /// The record is not a rollout: a bug of the caller, or too long an episode. Permanent.
    #[error(transparent)]
    Invalid(#[from] RolloutError),
}

#[derive(Serialize, Deserialize)]
struct Envelope {
    magic: [u8; 4],
    version: u16,
    #[serde(with = "serde_bytes")]
    body: Vec<u8>,
    signature: Signature,
}

impl Envelope {
    /// No signature covers the version, so each layout of the body has a domain: else a body could pass for another.
    fn domain(version: u16) -> Domain {
        if version == ENVELOPE_VERSION { Domain::TreeRollout } else { Domain::Rollout }
    }

    fn signed(version: u16, body: Vec<u8>, signer: &dyn Signer) -> Vec<u8> {
        let signature = Signature::new(signer, Self::domain(version), &body);
        bare::encode(&Self { magic: ENVELOPE_MAGIC, version, body, signature })
    }
}

/// The body of an envelope of [`ENVELOPE_VERSION`].
#[derive(Serialize, Deserialize)]
struct TreeBody {
    /// Without timelines.
    rollout: Rollout,
    tree: Tree,
}

impl TreeBody {
    /// Bounds what the body costs in memory and in time of verification (I11).
    fn check(&self) -> Result<(), RolloutError> {
        self.tree.check().map_err(|(field, expected, got)| RolloutError::Tree { field, expected, got })?;
        let expected = "at most 67,108,864 tokens in all prompts and completions";
        match self.rollout.turns.iter().map(|turn| turn.receipted().end * turn.parts().count().max(1)).sum() {
            ..=CALL_TOKENS_MAX => Ok(()),
            got => Err(RolloutError::Tree { field: "turns".into(), expected, got }),
        }
    }
}

/// A rollout's immutable bytes with their hash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealedRollout {
    /// blake3 of `bytes`.
    pub id: RolloutId,
    /// The encoded envelope: magic, version, body, signature.
    pub bytes: Vec<u8>,
    /// Those that its holders must have too.
    pub images: BTreeSet<ImageId>,
}

impl SealedRollout {
    /// A stored envelope.
    #[must_use]
    pub fn of_stored(id: RolloutId, bytes: Vec<u8>) -> Self {
        let images = read_rollout(&bytes).map(|rollout| rollout.timelines.images()).unwrap_or_default();
        Self { id, bytes, images }
    }

    /// What a holder receives that has none of its images.
    #[must_use]
    pub fn len_bytes_with_images(&self) -> usize {
        self.bytes.len() + self.images.iter().map(|image| image.len_bytes as usize).sum::<usize>()
    }
}

/// A rollout that passed [`verify_rollout`].
#[derive(Clone, Debug, PartialEq)]
pub struct VerifiedRollout {
    /// Hash of the sealed bytes, which steps name when they consume it.
    pub id: RolloutId,
    /// The decoded record.
    pub rollout: Rollout,
    /// Whether a release sealed it that signed no leases, and whose receipts name no episode.
    pub is_of_former_release: bool,
}

impl VerifiedRollout {
    /// The leader that leased the episode to its gateway.
    #[must_use]
    pub fn leased_by(&self) -> Option<NodeId> {
        self.rollout.lease.as_ref().map(|lease| lease.signer)
    }

    /// The oldest version that sampled a token which may train; `None` without such a token.
    #[must_use]
    pub fn oldest_version(&self) -> Option<PolicyVersion> {
        self.rollout.trainable_versions().first().copied()
    }
}

impl Rollout {
    /// The reward as one number; `None` if the episode is unscored.
    #[must_use]
    pub fn score(&self) -> Option<f32> {
        (!self.unscored).then(|| self.reward.value())
    }

    /// How the episode ended. Older gateways do not say it, but their last turn shows a truncation.
    #[must_use]
    pub fn end(&self) -> EpisodeEnd {
        let is_truncated = self.turns.last().is_some_and(|turn| turn.finish == FinishReason::Length);
        self.end.unwrap_or(if is_truncated { EpisodeEnd::Truncated } else { EpisodeEnd::Done })
    }

    /// Whether the policy ran into a limit or made its agent fail, and got no reward.
    #[must_use]
    pub fn needs_limit_reward(&self) -> bool {
        self.unscored && self.end.is_some_and(|end| end.is_limit() || end.is_failure())
    }

    /// Why its agent crashed or hung, if it did, also at a limit.
    #[must_use]
    pub fn failure(&self) -> Option<Cause> {
        (self.end().is_failure() || !self.cause.is_empty())
            .then(|| Cause { reason: self.cause.clone(), stderr: self.output.clone() })
    }

    /// Whether it was made of a rated call that must no longer be kept.
    #[must_use]
    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.recorded.as_ref().is_some_and(|recorded| recorded.expires <= now)
    }

    /// The version of the trained model whose weights sampled a token that is marked with `version`.
    #[must_use]
    pub fn sampled_by(&self, version: PolicyVersion) -> PolicyVersion {
        self.recorded.as_ref().map_or(version, |recorded| recorded.source.unwrap_or_default())
    }

    /// The versions of the tokens that may train. Under a grammar the leader's replay decides that, and not the loss mask.
    /// A rated call may train at any age, so it has the version of its lease instead.
    #[must_use]
    pub fn trainable_versions(&self) -> BTreeSet<PolicyVersion> {
        if let Some(recorded) = &self.recorded {
            return [recorded.leased_at].into();
        }
        let mut versions = BTreeSet::new();
        versions.extend(self.timelines.trained_versions());
        if !self.grammars.is_empty() {
            for (i, timeline) in self.timelines.one_by_one().enumerate() {
                let spans = self.turns_of(i).filter_map(|(_, turn)| turn.grammar.map(|_| turn.receipted()));
                versions.extend(spans.filter_map(|span| timeline.policy_versions.get(span)).flatten());
            }
        }
        versions
    }

    /// The grammar under which one of its turns was sampled.
    #[must_use]
    pub fn grammar_of(&self, turn: &Turn) -> Option<&Grammar> {
        self.grammars.get(turn.grammar? as usize)
    }

    /// An empty record for `assignment`, to be filled by the gateway.
    #[must_use]
    pub fn begin(assignment: &Assignment, gateway: NodeId, agent: String, now: Timestamp) -> Self {
        Self {
            job: assignment.job,
            model: assignment.model.clone(),
            episode: assignment.episode,
            group: assignment.group,
            task: assignment.task.clone(),
            purpose: assignment.purpose,
            lease_term: assignment.term,
            gateway,
            agent,
            bundle: assignment.bundle,
            timelines: Timelines::default(),
            turns: Vec::new(),
            reward: Reward::Episode(0.0),
            metrics: BTreeMap::new(),
            output: String::new(),
            ended_with: Vec::new(),
            started: now,
            ended: now,
            lease_seed: assignment.seed,
            unscored: false,
            end: None,
            masked: false,
            grammars: Vec::new(),
            excluded_calls: ExcludedCalls::default(),
            message_log: Vec::new(),
            cause: String::new(),
            metric_weights: BTreeMap::new(),
            recorded: None,
            lease: assignment.signature.clone(),
        }
    }

    /// The lease as its leader signed it.
    fn leased(&self) -> Lease<'_> {
        Lease {
            job: self.job,
            model: &self.model,
            episode: self.episode,
            group: self.group,
            task: &self.task,
            purpose: self.purpose,
            term: self.lease_term,
            seed: self.lease_seed,
            holder: self.gateway,
        }
    }

    /// The node that leased the episode to the rollout's gateway; `None` without a lease that verifies.
    #[must_use]
    pub fn leased_by(&self, verifier: &dyn Verifier) -> Option<NodeId> {
        let signature = self.lease.as_ref()?;
        // Callers name their task at the episode's end.
        let none = no_task();
        let is_named_later = self.task.set == CALLERS_SET || self.recorded.is_some();
        let lease = if is_named_later { Lease { task: &none, ..self.leased() } } else { self.leased() };
        signature.verifies(verifier, Domain::Lease, &lease.body()).then_some(signature.signer)
    }

    fn check_lease(&self, verifier: &dyn Verifier) -> Result<(), RolloutError> {
        // I9: any node could say that it was given the episode.
        match &self.lease {
            Some(lease) if self.leased_by(verifier).is_none() => {
                let (episode, gateway, signer) = (self.episode, self.gateway, lease.signer);
                Err(RolloutError::BadLease { episode, gateway, signer })
            }
            _ => Ok(()),
        }
    }

    /// Seals the record as `signer`, which must be [`Rollout::gateway`]. Timelines that share much are sealed as a tree,
    /// and so are those that fit into no other envelope.
    ///
    /// # Errors
    /// [`RolloutError::Field`] or [`RolloutError::Tree`] when a field is out of range, so that nothing invalid is ever
    /// sealed.
    pub fn seal(&self, signer: &dyn Signer) -> Result<SealedRollout, RolloutError> {
        // Sealing checks what verification checks: a leader would refuse the rollout only when its agent is gone.
        self.check()?;
        let as_tree = |tree| {
            let body = TreeBody { rollout: Self { timelines: Timelines::default(), ..self.clone() }, tree };
            body.check().map(|()| Envelope::signed(ENVELOPE_VERSION, encode(&body), signer))
        };
        let may_share = self.timelines.len() > 1;
        let tree = may_share.then(|| Tree::of(&self.timelines)).filter(|tree| tree.shared_len() >= SHARED_TOKENS_MIN);
        let mut bytes = match tree.map(as_tree) {
            Some(Ok(bytes)) => bytes,
            Some(Err(_)) | None => Envelope::signed(ENVELOPE_VERSION_WHOLE, encode(self), signer),
        };
        if bytes.len() > ROLLOUT_LEN_BYTES_MAX && !self.message_log.is_empty() {
            // An episode's room is counted in tokens, and its messages must not keep it from training.
            return Self { message_log: Vec::new(), ..self.clone() }.seal(signer);
        }
        if bytes.len() > ROLLOUT_LEN_BYTES_MAX {
            bytes = as_tree(Tree::of(&self.timelines))?;
        }
        if bytes.len() > ROLLOUT_LEN_BYTES_MAX {
            return Err(self.field("timelines", "an envelope of at most 4 MiB", bytes.len()));
        }
        Ok(SealedRollout { id: RolloutId::of(&bytes), bytes, images: self.timelines.images() })
    }
}

/// Checks hash, format, signature, receipts and every field of `bytes`, which should be rollout `id`.
///
/// # Errors
/// [`RolloutError`]; nothing that fails here may be stored as a rollout, counted or trained on.
pub fn verify_rollout(id: RolloutId, bytes: &[u8], verifier: &dyn Verifier) -> Result<VerifiedRollout, RolloutError> {
    let got = RolloutId::of(bytes);
    // I10: a holder may answer with other bytes than the rollout that was asked for.
    if got != id {
        return Err(RolloutError::WrongHash { expected: id, got });
    }
    let (env, rollout) = open_envelope(bytes)?;
    check_signature(&env, &rollout, verifier)?;
    rollout.check()?;
    let is_of_former_release = env.version == ENVELOPE_VERSION_BARE;
    if !planted::has(Bug::TrustEverybody) {
        rollout.check_lease(verifier)?;
    }
    if !planted::has(Bug::SkipReceipts) && !planted::has(Bug::TrustEverybody) {
        rollout.check_receipts(verifier, is_of_former_release)?;
    }
    Ok(VerifiedRollout { id, rollout, is_of_former_release })
}

/// Checks format and signature only, as a holder does that stores rollouts for others: one result for each, in order.
/// The signatures are verified together.
pub fn open_rollouts<B: AsRef<[u8]>>(many: &[B], verifier: &dyn Verifier) -> Vec<Result<Rollout, RolloutError>> {
    let opened: Vec<_> = many.iter().map(|bytes| open_envelope(bytes.as_ref())).collect();
    let signed: Vec<_> =
        opened.iter().flatten().map(|(env, _)| env.signature.of(Envelope::domain(env.version), &env.body)).collect();
    let all_good = verifier.verify_all(&signed);
    let check = |(env, rollout): (Envelope, Rollout)| {
        if !all_good || env.signature.signer != rollout.gateway {
            check_signature(&env, &rollout, verifier)?;
        }
        Ok(rollout)
    };
    opened.into_iter().map(|opened| opened.and_then(check)).collect()
}

fn open_envelope(bytes: &[u8]) -> Result<(Envelope, Rollout), RolloutError> {
    let env: Envelope = bare::decode("rollout envelope", bytes, ROLLOUT_LEN_BYTES_MAX)?;
    let rollout: Rollout = match (env.magic, env.version) {
        (ENVELOPE_MAGIC, ENVELOPE_VERSION) => {
            let body: TreeBody = decode("rollout", &env.body, ROLLOUT_LEN_BYTES_MAX)?;
            body.check()?;
            Rollout { timelines: Timelines::of_tree(body.tree), ..body.rollout }
        }
        (ENVELOPE_MAGIC, ENVELOPE_VERSION_WHOLE) => decode("rollout", &env.body, ROLLOUT_LEN_BYTES_MAX)?,
        (ENVELOPE_MAGIC, ENVELOPE_VERSION_BARE) => bare::decode("rollout", &env.body, ROLLOUT_LEN_BYTES_MAX)?,
        (magic, version) => return Err(RolloutError::Format { magic, version }),
    };
    Ok((env, rollout))
}

fn check_signature(env: &Envelope, rollout: &Rollout, verifier: &dyn Verifier) -> Result<(), RolloutError> {
    // I5: any node can send an envelope, and may name another node as its gateway.
    if env.signature.signer != rollout.gateway
        || !env.signature.verifies(verifier, Envelope::domain(env.version), &env.body)
    {
        return Err(RolloutError::BadSignature {
            episode: rollout.episode,
            gateway: rollout.gateway,
            signer: env.signature.signer,
        });
    }
    Ok(())
}

/// Reads a rollout from a store that verified it on the way in.
///
/// # Errors
/// [`RolloutError`] when the bytes are no envelope that this release reads.
pub fn read_rollout(bytes: &[u8]) -> Result<Rollout, RolloutError> {
    open_envelope(bytes).map(|(_, rollout)| rollout)
}
