//! Messages between nodes, of [`WIRE_VERSION`]. Postcard, each with a length limit.
//!
//! One request-response protocol carries [`Service`] calls, one stream protocol carries generation, and
//! gossip carries [`Gossip`]. Bodies of rollouts and weights never travel by gossip.

pub mod episodes;
pub mod feedback;
pub mod history;
mod leader;
mod models;
mod scoring;

pub use leader::{
    ANNOUNCED_MAX, AgentCode, Ask, JobAsk, LeaderCall, LeaderReply, MemberState, RolloutAnnouncement, WaitReason,
};
pub use models::{DialFailure, ModelAnnouncement, ModelsCall, ModelsReply, Unreached};
pub use scoring::{SCORED_TOP_MAX, Scores, ScoringCall, ScoringReply};

use crate::assignment::SignedLease;
use crate::ids::{EpisodeId, Hash, JobId, ModelName, NodeId, PolicyVersion, RolloutId};
use crate::image::{ImageId, ImageSpan};
use crate::manifest::{DeltaManifest, Manifest};
use crate::penalties::Penalties;
use crate::record::SignedRecord;
use crate::rollout::{Draw, FinishReason, Grammar, GrammarPosition, Receipt};
use serde::{Deserialize, Serialize};

/// The protocol number, a part of every protocol's and topic's name. Nodes talk only if theirs are equal, so a release that
/// changes a message raises it.
pub const WIRE_VERSION: u32 = 9;

/// Longest request or response: four chunks or one rollout, with room for the frame.
pub const CALL_LEN_BYTES_MAX: usize = (4 << 20) + (64 << 10);
/// Longest frame of a generation stream: 128 Ki token ids of five bytes.
pub const FRAME_LEN_BYTES_MAX: usize = 1 << 20;
/// Longest [`Generate::grammar`]: leaves three quarters of a frame, 786 KiB, to the prompt and all else.
pub const GRAMMAR_LEN_BYTES_MAX: usize = 256 << 10;
/// Longest gossip message.
pub const GOSSIP_LEN_BYTES_MAX: usize = 16 << 10;

/// The handler of a call, named by the first byte on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum Service {
    /// Membership: probes, joins and comparisons of tables; see `docs/internals/consensus.md`.
    Swim = 0,
    /// Raft messages of one model's group.
    Raft = 1,
    /// [`RolloutCall`] → [`RolloutReply`].
    Rollouts = 2,
    /// [`BlobCall`] → [`BlobReply`].
    Blobs = 3,
    /// [`LeaderCall`] → [`LeaderReply`].
    Leader = 4,
    /// [`ScoringCall`] → [`ScoringReply`].
    Scoring = 5,
    /// [`ModelsCall`] → [`ModelsReply`].
    Models = 6,
    /// The parts of a [shared step](crate::shared_step), from the leader to a contributor.
    Parts = 7,
}

impl Service {
    /// Whether its calls keep the mesh alive. They are small and urgent, and never wait behind those of other services.
    #[must_use]
    pub fn is_control(self) -> bool {
        match self {
            Self::Swim | Self::Raft => true,
            Self::Rollouts | Self::Blobs | Self::Leader | Self::Scoring | Self::Models | Self::Parts => false,
        }
    }

    /// The service of a call's first byte, if it names one.
    #[must_use]
    pub fn from_byte(b: u8) -> Option<Self> {
        let all = [
            Self::Swim,
            Self::Raft,
            Self::Rollouts,
            Self::Blobs,
            Self::Leader,
            Self::Scoring,
            Self::Models,
            Self::Parts,
        ];
        all.into_iter().find(|s| *s as u8 == b)
    }
}

/// Gossip topics; each node follows both.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Topic {
    /// Signed node records.
    Nodes,
    /// Models and their groups.
    Models,
}

impl Topic {
    /// The topic's name on the mesh.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Self::Nodes => format!("starling/nodes/{WIRE_VERSION}"),
            Self::Models => format!("starling/models/{WIRE_VERSION}"),
        }
    }
}

/// A message by gossip, always small: bodies go by calls.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "a message is encoded or handled at once, and never kept")]
pub enum Gossip {
    /// A node's record, on [`Topic::Nodes`].
    Node(SignedRecord),
    /// A model's group, on [`Topic::Models`].
    Model(ModelAnnouncement),
    /// A digest of the quiet models that the sender knows, on [`Topic::Models`]. It replaces their repeated
    /// announcements: a node with another digest asks for the list.
    QuietModels(Hash),
}

/// Calls to a holder of rollouts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RolloutCall {
    /// Store these envelopes durably with their images, which I have, then answer.
    Put(Vec<serde_bytes::ByteBuf>),
    /// Send me these envelopes.
    Get(Vec<RolloutId>),
    /// Which rollouts of a job do you hold that no step has consumed? At most `limit`, after `after` in id order.
    List {
        /// The job whose rollouts are listed.
        job: JobId,
        /// The last id of the page before; `None` for the first page.
        after: Option<RolloutId>,
        /// Most ids in the answer.
        limit: u32,
        /// Leaves out the rollouts that cannot count any more.
        only: Option<UsableRollouts>,
    },
    /// Which of these do you hold, and which does your log say are consumed? At most [`HAVE_MAX`].
    Have(Vec<RolloutId>),
    /// Send me the next [`IMAGE_PART_LEN_BYTES`] of an image.
    GetImage {
        /// One that a request or a rollout has named.
        image: ImageId,
        /// The bytes that have come already.
        offset: u32,
    },
}

/// The rollouts of a job that its leader can still use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsableRollouts {
    /// A training rollout is fresh if the versions of its tokens have at least this many steps.
    pub oldest_steps: u64,
    /// The evaluation that is running.
    pub evaluation: Option<crate::assignment::EvalPhase>,
}

/// Most bytes in a [`RolloutReply::ImagePart`].
pub const IMAGE_PART_LEN_BYTES: usize = 1 << 20;

/// Most ids in a [`RolloutCall::Have`] or hashes in a [`BlobCall::Have`]: 64 Ki × 33 bytes = 2.1 MiB, so the chunks
/// of the longest manifest fit into one call.
pub const HAVE_MAX: usize = 1 << 16;

/// Answers of a holder of rollouts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RolloutReply {
    /// These rollouts lie durably on this node now. An envelope that did not verify is missing.
    Stored(Vec<RolloutId>),
    /// The requested envelopes that this node has, cut where the reply would grow too long.
    Bodies(Vec<serde_bytes::ByteBuf>),
    /// Ids of one page, ascending.
    Ids(Vec<RolloutId>),
    /// Answer to [`RolloutCall::Have`], in the order of the question.
    Have {
        /// Rollouts that lie durably on this node.
        held: Vec<RolloutId>,
        /// Rollouts that need no more copies, by the log of a group that this node is in: a step consumed them, whether or
        /// not they are still here, or their job is over and they were deleted.
        consumed: Vec<RolloutId>,
    },
    /// The store cannot take it: the cause in words (disk full, quota).
    Refused(String),
    /// Answer to [`RolloutCall::GetImage`].
    ImagePart(serde_bytes::ByteBuf),
}

/// Most hashes in a [`BlobCall::Offer`]. A call below 4 KiB does not queue behind chunks.
pub const OFFER_WANTED_MAX: usize = 120;

/// Calls to a holder of weights and files.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum BlobCall {
    /// Send me a chunk.
    Get(Hash),
    /// Fetch all chunks of these manifests from `from`, store them durably, then answer.
    Hold {
        /// The weights or files to hold.
        manifests: Vec<Manifest>,
        /// A node that has them.
        from: NodeId,
        /// The difference to a former blob, for the first of `manifests`: less to fetch, if the holder has that one.
        delta: Option<DeltaManifest>,
    },
    /// Which of these chunks do you not have? At most [`HAVE_MAX`].
    Have(Vec<Hash>),
    /// Which of these chunks should I get from you? Those of partial files count too.
    Offer {
        /// At most [`OFFER_WANTED_MAX`].
        wanted: Vec<Hash>,
        /// Most chunks in the answer.
        count: u8,
        /// Whether only chunks are meant that no other peer was offered.
        only_new: bool,
    },
}

/// Answers of a holder of weights and files.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum BlobReply {
    /// The bytes of the requested chunk.
    Chunk(serde_bytes::ByteBuf),
    /// This node does not have the chunk.
    Missing(Hash),
    /// All chunks lie durably on this node now.
    Held,
    /// The requested chunks that this node does not have.
    Lacks(Vec<Hash>),
    /// The chunks could not be fetched or stored: the cause in words.
    Refused(String),
    /// The wanted chunks that this node has offered least often.
    Offered(Vec<Hash>),
}

impl BlobReply {
    /// The chunk in an encoded [`BlobReply::Chunk`], borrowed, which saves a copy of 1 MiB. `None` for other replies.
    #[must_use]
    pub fn chunk_in(encoded: &[u8]) -> Option<&[u8]> {
        /// [`BlobReply`]'s first variant alone, borrowed.
        #[derive(Deserialize)]
        enum OfChunk<'a> {
            Chunk(#[serde(borrow)] &'a serde_bytes::Bytes),
        }
        match postcard::take_from_bytes(encoded) {
            Ok((OfChunk::Chunk(bytes), [])) => Some(bytes),
            _ => None,
        }
    }
}

/// First frame on a generation stream: the request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Generate {
    /// The model that answers.
    pub model: ModelName,
    /// Exact token ids of the whole context, earlier turns included.
    pub prompt: Vec<u32>,
    /// Sampling temperature; 0 is greedy.
    pub temperature: f32,
    /// Nucleus mass kept; 1 keeps all.
    pub top_p: f32,
    /// Number of most likely tokens kept; 0 keeps all.
    pub top_k: u32,
    /// Lowest probability of a token that can be drawn, as a share of the likeliest one's; 0 keeps all.
    pub min_p: f32,
    /// Penalties on tokens that the context has already.
    pub penalties: Penalties,
    /// Token ids, each with what is added to its logit.
    pub logit_bias: Vec<(u32, f32)>,
    /// Grammar of the whole answer, in llguidance's dialect of Lark. The answer begins behind the prompt, or where
    /// [`Generate::drawn`] says. At most [`GRAMMAR_LEN_BYTES_MAX`].
    pub grammar: Option<String>,
    /// Seed of the sampled tokens.
    pub seed: u64,
    /// Number of tokens at the prompt's end that a lost server sampled of this answer. The [draw](crate::draw)
    /// continues at the position behind them.
    pub drawn: u32,
    /// Most tokens of the answer.
    pub max_tokens: u32,
    /// Ids that end the turn; the one that does is part of the answer.
    pub stop_token_ids: Vec<u32>,
    /// Alternatives to report for each token, at most 20.
    pub top_logprobs: u8,
    /// The episode that the answer is part of; zero outside of episodes. Its receipt counts nowhere else.
    pub episode: EpisodeId,
    /// Number of the answer in the episode.
    pub call: u32,
    /// Proof that the caller may run the episode. Strangers get no answer without it.
    pub lease: Option<Box<SignedLease>>,
    /// The server holds the request until it has a version of at least as many steps.
    pub oldest_version: PolicyVersion,
    /// Whether the server may answer with [`GenerateFrame::Interrupted`].
    pub can_move: bool,
    /// The images of the prompt. The server fetches those that it lacks from the caller.
    pub images: Vec<ImageSpan>,
    /// A full server admits requests with a lower number first. It is the number of the step that trains the episode, and 0
    /// for evaluations and applications, which somebody waits for.
    pub priority: u32,
    /// Whether the agent reads nothing before the completion ends, so that tokens can be drawn again. Servers are not
    /// told.
    #[serde(skip)]
    pub is_buffered: bool,
}

impl Generate {
    /// The grammar as a rollout stores it.
    #[must_use]
    pub fn stored_grammar(&self) -> Option<Grammar> {
        Some(Grammar { source: self.grammar.clone()?, stop_token_ids: self.stop_token_ids.clone() })
    }

    /// The position in the grammar after `sampled` tokens for this request.
    #[must_use]
    pub fn grammar_position(&self, sampled: usize) -> Option<GrammarPosition> {
        Some(GrammarPosition { grammar: self.stored_grammar()?.id(), drawn: self.drawn as usize + sampled })
    }

    /// How a server of this numeric class draws the answer, for its receipt.
    #[must_use]
    pub fn draw(&self, numeric_class: String) -> Draw {
        Draw { call: self.call, seed: self.seed, temperature: self.temperature, numeric_class }
    }

    /// Most tokens that the prompt and the answer may have together. A request that goes on at another server has both
    /// in one frame, at five bytes a token; beside them, the grammar and the images the other fields fit into 4 KiB.
    #[must_use]
    pub fn tokens_max(&self) -> usize {
        let others = (4 << 10) + self.grammar.as_ref().map_or(0, String::len) + 64 * self.images.len();
        FRAME_LEN_BYTES_MAX.saturating_sub(others) / 5
    }
}

/// Further frames from the gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GenerateControl {
    /// Stop now; the first `keep` tokens count. The server answers with [`GenerateFrame::End`] for those.
    Stop {
        /// Number of tokens that the turn keeps.
        keep: u32,
    },
}

/// One sampled token.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TokenFrame {
    /// The token's id.
    pub id: u32,
    /// Natural logarithm of its probability under the unmodified distribution.
    pub logprob: f32,
    /// Version whose weights sampled it.
    pub version: PolicyVersion,
    /// Whether the grammar left the model no other text here.
    pub forced: bool,
    /// The most likely tokens under the unmodified distribution, best first.
    pub top: Vec<(u32, f32)>,
}

/// Why a server that works has no token for a request yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Delay {
    /// The request waits for a place in the batch, or for memory for keys and values.
    Queued,
    /// The server computes the context.
    Prefill {
        /// Number of its tokens that are computed.
        computed: u32,
    },
    /// The requester is untrusted, and has as many completions at this server as it may have at a time.
    RequesterLimit,
    /// The server loads new weights.
    Loading,
    /// The server's GPU trains, and samples again after the step.
    Training,
    /// The server's device also trains, so this request would slow the step down. This is advice for routing: it comes
    /// before the engine has the request, and only if that has a [priority](Generate::priority) and can move.
    SharedDevice,
}

/// Frames from the server.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum GenerateFrame {
    /// Tokens sampled since the last frame.
    Tokens(Vec<TokenFrame>),
    /// The turn is over.
    End {
        /// Cause of the turn's end.
        finish: FinishReason,
        /// Tokens that the receipt covers, counted from the first one of this stream. After a
        /// [`GenerateControl::Stop`] it tells the answer to it from an end that crossed it.
        tokens: u32,
        /// The server's signature over the turn, see [`crate::rollout::Sampled::body`].
        receipt: Receipt,
    },
    /// The request's grammar does not compile, or is too large: the cause in words. The caller's fault.
    GrammarRefused(String),
    /// The turn failed on the server.
    Failed {
        /// Whether the same request may succeed elsewhere or later.
        retryable: bool,
        /// The cause in words.
        reason: String,
    },
    /// The server works, and has had no token for a second or more.
    Progress(Delay),
    /// The server pauses, and signs for all tokens of this stream so that another can go on.
    Interrupted(Receipt),
    /// The engine cannot read one of the request's images: the cause in words. The caller's fault.
    ImageRefused(String),
}
