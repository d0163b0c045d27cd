//! Node records: a node's signed description of itself, with a sequence number.

use crate::codec::{DecodeError, decode, encode};
use crate::ids::{ModelId, ModelName, NodeId, PolicyVersion, StoreId};
use crate::roster::Credential;
use crate::signed::{Domain, Signature, Signer, Verifier};
use crate::time::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Longest encoded record, so that gossip can carry it.
pub const RECORD_LEN_BYTES_MAX: usize = 8 << 10;

/// The most characters of [`NodeRecord::name`].
pub const NAME_CHARS_MAX: usize = 40;

/// Whether `name` is short and not blank, and has no character that is invisible or changes the text around it.
#[must_use]
pub fn is_valid_name(name: &str) -> bool {
    let is_hidden = |c: char| {
        c.is_control()
            || matches!(c, '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{feff}')
            || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}')
    };
    !name.trim().is_empty() && name.chars().count() <= NAME_CHARS_MAX && !name.contains(is_hidden)
}

/// A node's part in the mesh. A node may have several roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Hosts models, serves and trains them, holds rollouts.
    Server,
    /// Runs agents.
    Client,
    /// Votes, holds rollouts, never optimizes.
    Witness,
}

impl std::fmt::Display for Role {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Server => "server",
            Self::Client => "client",
            Self::Witness => "witness",
        })
    }
}

impl std::str::FromStr for Role {
    type Err = crate::ids::ParseIdError;
    fn from_str(s: &str) -> Result<Self, Self::Err> {
        match s {
            "server" => Ok(Self::Server),
            "client" => Ok(Self::Client),
            "witness" => Ok(Self::Witness),
            _ => Err(crate::ids::ParseIdError {
                kind: "role",
                expected: "server, client or witness, with commas between several",
                got: s.chars().take(80).collect(),
            }),
        }
    }
}

/// A model on a server that hosts it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HostedModel {
    /// The model's name.
    pub model: ModelName,
    /// Tells it from another model of that name.
    #[serde(default)]
    pub id: Option<ModelId>,
    /// The version that answers requests now.
    pub version: PolicyVersion,
    /// Sequences running and waiting.
    pub queue: u32,
    /// Value of the server's device for training this model.
    pub fitness: Fitness,
    /// The engine that serves it, with its version where that is not the node's: `builtin` or `vllm 0.35.0`. Empty from
    /// a node of an older release.
    #[serde(default)]
    pub engine: String,
    /// The numeric class of its completions, as in [`DeviceRecord::numeric_class`].
    #[serde(default)]
    pub numeric_class: String,
    /// Why the server cannot train it.
    #[serde(default)]
    pub cannot_train: Option<String>,
    /// Whether its prompts may have images on this server.
    #[serde(default)]
    pub takes_images: bool,
}

/// [`HostedModel::engine`] of the built-in engine.
pub const BUILTIN_ENGINE: &str = "builtin";
/// Longest reason in a record; the node's own status has the whole text.
const REASON_LEN_BYTES_MAX: usize = 240;
/// Most unserved models in a record; the node's own status has all.
const UNSERVED_MAX: usize = 32;

impl HostedModel {
    /// Whether another engine than the built-in one serves it.
    #[must_use]
    pub fn is_external(&self) -> bool {
        !self.engine.is_empty() && self.engine != BUILTIN_ENGINE
    }
}

/// A model that a server is to serve, and does not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UnservedModel {
    /// The model's name.
    pub model: ModelName,
    /// Why.
    pub reason: String,
    /// Whether the server is starting its engine again. Otherwise it cannot serve the model, and does not lead it.
    pub restarts: bool,
}

/// Value of a device for training a model, as its own node measured it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Fitness {
    /// Not measured yet, or the measurement failed.
    #[default]
    Unknown,
    /// The node cannot train the model, mostly because its device's memory does not hold weights, gradients and moments:
    /// such a node votes and does not lead.
    TooSmall,
    /// The device can train the model.
    Trains {
        /// Tokens a second, forward, backward and optimizer step, over a short batch that is the same on all nodes.
        tokens_per_s: u32,
    },
}

impl Fitness {
    /// Tokens a second, if they were measured.
    #[must_use]
    pub fn tokens_per_s(self) -> Option<u32> {
        match self {
            Self::Trains { tokens_per_s } => Some(tokens_per_s),
            Self::Unknown | Self::TooSmall => None,
        }
    }
}

/// The device that a node computes on, as measured at its start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeviceRecord {
    /// Place and name, e.g. `cpu AMD EPYC 7B13` or `cuda:0 NVIDIA H200`.
    pub name: String,
    /// Size of the device's memory in bytes.
    pub memory_bytes: u64,
    /// CUDA's compute capability, major and minor; `None` for processors.
    pub compute_capability: Option<(u16, u16)>,
    /// Bytes a second that the device reads from its memory: the limit of generation; `None` where nothing was
    /// measured.
    pub bandwidth_bytes_per_s: Option<u64>,
    /// Operations a second in a large f32 product: the limit of training; `None` where nothing was measured.
    pub flops_per_s: Option<u64>,
    /// Devices of one class compute the same bits from the same weights, e.g. `cpu-f32-avx2`; empty where it is not
    /// known.
    pub numeric_class: String,
}

impl DeviceRecord {
    /// Whether the device is a CPU, which the first word of its name says.
    #[must_use]
    pub fn is_cpu(&self) -> bool {
        self.name.split(' ').next() == Some("cpu")
    }
}

/// Whether a holder takes new copies. It serves those that it has in any state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Intake {
    /// It takes rollouts and weights.
    #[default]
    Open,
    /// Its quota or its disk is used up. It counts as a holder that should have a copy and cannot.
    Full,
    /// It is about to leave: placement skips it, and its copies do not count.
    Draining,
}

/// A time for which a node gives no compute: it runs no episodes, answers no model calls and trains nothing. It still
/// votes, and takes, keeps and serves copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Pause {
    /// Its beginning.
    pub since: Timestamp,
    /// Its end, if that is known.
    pub until: Option<Timestamp>,
}

/// A node's description of itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NodeRecord {
    /// The node that signs the record.
    pub node: NodeId,
    /// The node's store; zero in records that name none.
    pub store: StoreId,
    /// Milliseconds since the epoch when it was made; a higher number replaces a lower one.
    pub sequence: u64,
    /// The node's roles; sorted, without repetition.
    pub roles: Vec<Role>,
    /// The program's version.
    pub version: String,
    /// Multiaddresses at which other nodes can dial it.
    pub addresses: Vec<String>,
    /// The device that it computes on.
    pub device: DeviceRecord,
    /// Number of processor cores.
    pub cores: u32,
    /// Models that it hosts.
    pub models: Vec<HostedModel>,
    /// Bytes of rollouts and weights that fit below its quota and its disk's reserve.
    pub storage_free_bytes: u64,
    /// Episodes whose agents it runs at once; 0 without the client role.
    pub agent_slots: u32,
    /// Whether it takes new copies.
    pub intake: Intake,
    /// Whether it gives no compute now.
    pub paused: Option<Pause>,
    /// The invitation by which it came, until the models' logs have taken it in.
    pub credential: Option<Credential>,
    /// Models that it is to serve, and does not.
    #[serde(default)]
    pub unserved: Vec<UnservedModel>,
    /// The name that its operator has chosen, which is neither unique nor verified.
    #[serde(default)]
    pub name: Option<String>,
    /// Those of its addresses that its operator set up to be reached by everybody. A ticket for the public may name
    /// them.
    #[serde(default)]
    pub public_addresses: Vec<String>,
}

impl NodeRecord {
    /// Keeps the record within its limit. It shortens the reasons, of which a later one is empty if there are many, and
    /// then leaves out the last unserved models and the last served ones.
    pub fn shorten(&mut self) {
        let of_training = self.models.iter_mut().filter_map(|hosted| hosted.cannot_train.as_mut());
        let mut left = RECORD_LEN_BYTES_MAX / 4;
        for reason in self.unserved.iter_mut().map(|unserved| &mut unserved.reason).chain(of_training) {
            let line = reason.lines().next().unwrap_or_default();
            reason.truncate(line.floor_char_boundary(REASON_LEN_BYTES_MAX.min(left)));
            left -= reason.len();
        }
        self.unserved.truncate(UNSERVED_MAX);
        while encode(self).len() > RECORD_LEN_BYTES_MAX {
            if self.unserved.pop().is_none() && self.models.pop().is_none() {
                break;
            }
        }
    }
    /// The model with this name and id, if the node hosts it.
    #[must_use]
    pub fn hosted(&self, model: &ModelName, id: Option<ModelId>) -> Option<&HostedModel> {
        self.models.iter().find(|hosted| hosted.model == *model && !ModelId::differ(hosted.id, id))
    }
    /// Whether the node has `role`.
    #[must_use]
    pub fn has(&self, role: Role) -> bool {
        self.roles.contains(&role)
    }
    /// Whether the node holds rollouts for others.
    #[must_use]
    pub fn holds_rollouts(&self) -> bool {
        self.has(Role::Server) || self.has(Role::Witness)
    }
    /// Whether the node holds rollouts and takes more.
    #[must_use]
    pub fn takes_rollouts(&self) -> bool {
        self.holds_rollouts() && self.intake == Intake::Open
    }
}

/// A node record as it travels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedRecord {
    /// The encoded [`NodeRecord`].
    #[serde(with = "serde_bytes")]
    pub body: Vec<u8>,
    /// Signature of the record's own node.
    pub signature: Signature,
}

/// Why a node record is refused. The sender's fault.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The body is no record.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The signature is not the node's.
    #[error("node record of {node}: signature by {signer} does not verify")]
    BadSignature {
        /// The node that the record describes.
        node: NodeId,
        /// The node that signed.
        signer: NodeId,
    },
}

impl SignedRecord {
    /// Signs `record`, whose node must be the signer.
    #[must_use]
    pub fn seal(record: &NodeRecord, signer: &dyn Signer) -> Self {
        let body = encode(record);
        let signature = Signature::new(signer, Domain::NodeRecord, &body);
        Self { body, signature }
    }
    /// Checks the signature and returns the record.
    ///
    /// # Errors
    /// [`RecordError`] when it is malformed, of a newer release, or not signed by its node.
    pub fn verify(&self, verifier: &dyn Verifier) -> Result<NodeRecord, RecordError> {
        let signer = self.signature.signer;
        let record: Result<NodeRecord, _> = decode("node record", &self.body, RECORD_LEN_BYTES_MAX);
        let node = record.as_ref().map_or(signer, |record| record.node);
        if node != signer || !self.signature.verifies(verifier, Domain::NodeRecord, &self.body) {
            return Err(RecordError::BadSignature { node, signer });
        }
        let mut record = record?;
        record.name.take_if(|name| !is_valid_name(name));
        Ok(record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_with_hundreds_of_models_can_be_read_and_keeps_the_served_ones() {
        let name = |number| ModelName::new(format!("an-experiment-with-the-number-{number}")).unwrap();
        let hosted = |number| HostedModel {
            model: name(number),
            id: Some(ModelId([7; 8])),
            version: PolicyVersion(1000),
            queue: 0,
            fitness: Fitness::TooSmall,
            engine: "vllm 0.36.0".into(),
            numeric_class: "vllm-0.36-cuda-bf16".into(),
            cannot_train: Some("why ".repeat(100)),
            takes_images: false,
        };
        let unserved = |number| UnservedModel { model: name(number), reason: "why ".repeat(100), restarts: false };
        for served in [16, 300] {
            let mut record = NodeRecord {
                models: (0..served).map(hosted).collect(),
                unserved: (0..300).map(unserved).collect(),
                ..NodeRecord::default()
            };
            record.shorten();
            let read: NodeRecord = decode("record", &encode(&record), RECORD_LEN_BYTES_MAX).unwrap();
            assert!(read.models.len() >= served.min(64), "{}", read.models.len());
            assert_eq!(read.unserved.len(), if served == 16 { UNSERVED_MAX } else { 0 });
        }
    }
}
