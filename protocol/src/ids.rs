//! Typed identifiers, with the meanings of `docs/reference/glossary.md`.

use crate::lineage;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// Why a text is not the expected identifier.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{kind}: expected {expected}, got {got:?}")]
pub struct ParseIdError {
    /// Type of the expected identifier.
    pub kind: &'static str,
    /// The text form of that type.
    pub expected: &'static str,
    /// The text, cut to 80 characters.
    pub got: String,
}

impl ParseIdError {
    fn new(kind: &'static str, expected: &'static str, got: &str) -> Self {
        Self { kind, expected, got: got.chars().take(80).collect() }
    }
}

macro_rules! bytes_id {
    ($(#[$doc:meta])* $name:ident, $len:literal, $expected:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub [u8; $len]);

        impl $name {
            /// The first eight hexadecimal digits: enough for a log line, never for equality.
            #[must_use]
            pub fn short(&self) -> String {
                self.to_string()[..8].to_owned()
            }
            /// The bytes as they travel and as stores use them for keys.
            #[must_use]
            pub fn as_bytes(&self) -> &[u8] {
                &self.0
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&hex::encode(self.0))
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), self.short())
            }
        }
        impl FromStr for $name {
            type Err = ParseIdError;
            fn from_str(s: &str) -> Result<Self, ParseIdError> {
                hex::FromHex::from_hex(s).map(Self).map_err(|_not_hex| ParseIdError::new(stringify!($name), $expected, s))
            }
        }
        impl JsonSchema for $name {
            fn inline_schema() -> bool {
                true
            }
            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($name).into()
            }
            fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                schemars::json_schema!({ "type": "string", "pattern": format!("^[0-9a-f]{{{}}}$", 2 * $len) })
            }
        }
        // Hexadecimal in formats for people (JSON, TOML), raw bytes on the wire.
        impl Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
                if s.is_human_readable() { s.collect_str(self) } else { self.0.serialize(s) }
            }
        }
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
                if d.is_human_readable() {
                    let s = <std::borrow::Cow<'de, str>>::deserialize(d)?;
                    s.parse().map_err(serde::de::Error::custom)
                } else {
                    <[u8; $len]>::deserialize(d).map(Self)
                }
            }
        }
    };
}

bytes_id!(
    /// A node: its ed25519 public key. libp2p's `PeerId` is derived from it.
    NodeId, 32, "64 hexadecimal digits");
bytes_id!(
    /// blake3 of some bytes; the address of a blob, a chunk or a rollout.
    Hash, 32, "64 hexadecimal digits");
/// A bundle's address: blake3 of its archive.
pub type BundleId = Hash;
bytes_id!(
    /// One leased run of a task. Drawn at random by the leader that assigns it.
    EpisodeId, 16, "32 hexadecimal digits");
bytes_id!(
    /// A store, by a number drawn when it is first opened. A node's key may outlive its store, whose promises are lost
    /// with it: the number tells the old store from the new one.
    StoreId, 16, "32 hexadecimal digits");
bytes_id!(
    /// A model, apart from its name. Two parts of a mesh that cannot see each other may both create a model of one name.
    ModelId, 8, "16 hexadecimal digits");

impl ModelId {
    /// Whether both ids are known, and belong to different models.
    #[must_use]
    pub fn differ(a: Option<Self>, b: Option<Self>) -> bool {
        a.zip(b).is_some_and(|(a, b)| a != b) && !crate::planted::has(crate::planted::Bug::TakeNameForModel)
    }
}

bytes_id!(
    /// An invitation: the first 8 bytes of blake3 of its public key.
    GrantId, 8, "16 hexadecimal digits");
bytes_id!(
    /// A job: the first 16 bytes of blake3 of its encoded configuration and submission time.
    JobId, 16, "32 hexadecimal digits");

/// A rollout's address: blake3 of its sealed envelope.
pub type RolloutId = Hash;

impl Hash {
    /// blake3 of `bytes`.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self(*blake3::hash(bytes).as_bytes())
    }
    /// blake3 of the parts one after another, which need not lie in memory together.
    ///
    /// # Errors
    /// The first error among the parts.
    pub fn of_parts<E>(parts: impl IntoIterator<Item = Result<Vec<u8>, E>>) -> Result<Self, E> {
        let mut hasher = blake3::Hasher::new();
        for part in parts {
            hasher.update(&part?);
        }
        Ok(Self(*hasher.finalize().as_bytes()))
    }
}

/// Computes a [`Hash`](struct@Hash) of bytes that come piece by piece.
#[derive(Clone, Debug, Default)]
pub struct Hasher(blake3::Hasher);

impl Hasher {
    /// Adds the next piece.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// The hash of all pieces so far.
    #[must_use]
    pub fn finish(&self) -> Hash {
        Hash(*self.0.finalize().as_bytes())
    }
}

/// Leadership number of a model's Raft group; also the fencing token. Like a version, it carries its branch's mark, so
/// no two branches of a model share one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct Term(pub u64);

/// Committed weights of a model: how many steps made them, and above that the mark of the branch whose leader committed
/// them ([`crate::lineage::Branch::mark`], 0 in generation 0). Version 0 is what training started from. Below 2^53.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct PolicyVersion(pub u64);

impl PolicyVersion {
    /// Steps committed from version 0 to this one.
    #[must_use]
    pub fn steps(self) -> u64 {
        lineage::count_of(self.0)
    }
    /// Generation of the branch that committed it.
    #[must_use]
    pub fn generation(self) -> u64 {
        lineage::generation_of(self.0)
    }
    /// Mark of the branch that committed it: versions of different branches never meet.
    #[must_use]
    pub fn mark(self) -> u64 {
        lineage::mark_of(self.0)
    }
}

impl Term {
    /// Mark of the branch in which it was won: terms of different branches never meet.
    #[must_use]
    pub fn mark(self) -> u64 {
        lineage::mark_of(self.0)
    }
    /// Generation of the branch in which it was won.
    #[must_use]
    pub fn generation(self) -> u64 {
        lineage::generation_of(self.0)
    }
}

/// `42` in generation 0, `g1.42` in generation 1.
impl fmt::Display for PolicyVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        lineage::write_number(self.0, f)
    }
}

/// `7` in generation 0, `g1.7` in generation 1.
impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        lineage::write_number(self.0, f)
    }
}

/// The rollouts of one task that are compared with each other: unique per job.
///
/// A leader opens groups as (its term, a counter), so two leaders never open the same one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
pub struct GroupId {
    /// The term in which the group was opened.
    pub term: Term,
    /// Number of the group within that term.
    pub seq: u64,
}

/// Longest model name, task-set name or task id, in bytes.
pub const NAME_LEN_BYTES_MAX: usize = 128;

/// A model's name in the mesh: 1 to 128 characters of `A-Z a-z 0-9 . _ - /`, as in the OpenAI `model` field.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, JsonSchema)]
#[serde(transparent)]
pub struct ModelName(String);

impl ModelName {
    /// Checks and takes a name.
    ///
    /// # Errors
    /// When the name is empty, too long or has a character outside the allowed set.
    pub fn new(s: impl Into<String>) -> Result<Self, ParseIdError> {
        let s = s.into();
        let ok = !s.is_empty()
            && s.len() <= NAME_LEN_BYTES_MAX
            && s.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-/".contains(&b));
        if ok { Ok(Self(s)) } else { Err(ParseIdError::new("model name", "1 to 128 of A-Z a-z 0-9 . _ - /", &s)) }
    }
    /// The checked text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
    /// The model that this one counts as: `NAME` for its copies `NAME/evaluation` and `NAME/copy-N`, and otherwise itself.
    #[must_use]
    pub fn original(&self) -> Self {
        let is_number = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        let is_copy = |suffix: &str| suffix == "evaluation" || suffix.strip_prefix("copy-").is_some_and(is_number);
        let mut name = self.as_str();
        while let Some((stem, _)) = name.rsplit_once('/').filter(|(stem, suffix)| !stem.is_empty() && is_copy(suffix)) {
            name = stem;
        }
        Self(name.to_owned())
    }
    /// Whether it is the copy `NAME/evaluation`, on which versions are scored.
    #[must_use]
    pub fn is_evaluation_copy(&self) -> bool {
        self.0.ends_with("/evaluation")
    }
    /// Whether a list such as that of `--serve-models` has this model or its [original](Self::original).
    #[must_use]
    pub fn is_among(&self, models: &[Self]) -> bool {
        models.contains(self) || models.contains(&self.original())
    }
}

impl fmt::Display for ModelName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for ModelName {
    type Err = ParseIdError;
    fn from_str(s: &str) -> Result<Self, ParseIdError> {
        Self::new(s)
    }
}

impl<'de> Deserialize<'de> for ModelName {
    fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        Self::new(String::deserialize(d)?).map_err(serde::de::Error::custom)
    }
}

/// A task of a job: which set, which line of it, and the id that the set gives it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
pub struct TaskRef {
    /// Name of the task set in the job.
    pub set: String,
    /// Place among the tasks of the set's file, from 0; blank lines do not count.
    pub index: u32,
    /// The `id` field of the task's line.
    pub id: String,
}

/// The bearer key of one episode: an unguessable capability, given out at begin and void at the end.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EpisodeKey(pub String);

impl fmt::Debug for EpisodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EpisodeKey(..)") // keys never reach a log
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_nodes_own_copies_count_as_their_original() {
        let original = |name: &str| ModelName::new(name).unwrap().original().to_string();
        for copy in ["org/m", "org/m/evaluation", "org/m/copy-12", "org/m/copy-2/evaluation"] {
            assert_eq!(original(copy), "org/m");
        }
        for other in ["evaluation", "/evaluation", "m/copy-", "m/copy-2b", "m/evaluations", "m/base", "m-copy-2"] {
            assert_eq!(original(other), other);
        }
    }

    #[test]
    fn ids_round_trip_as_text_and_as_bytes() {
        let h = Hash::of(b"starling");
        assert_eq!(h.to_string().parse::<Hash>(), Ok(h));
        let wire = postcard::to_stdvec(&h).unwrap();
        assert_eq!(wire.len(), 32);
        assert_eq!(postcard::from_bytes::<Hash>(&wire).unwrap(), h);
    }

    #[test]
    fn a_bad_id_names_kind_expectation_and_value() {
        let err = "xyz".parse::<NodeId>().unwrap_err();
        assert_eq!(err.to_string(), "NodeId: expected 64 hexadecimal digits, got \"xyz\"");
    }

    #[test]
    fn model_names_refuse_spaces_and_excess() {
        assert!(ModelName::new("org/model-0.1_b").is_ok());
        assert!(ModelName::new("a b").is_err());
        assert!(ModelName::new("").is_err());
        assert!(ModelName::new("a".repeat(129)).is_err());
    }
}
