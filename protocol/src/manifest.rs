//! Weights and files as ordered lists of content-addressed chunks.

use crate::codec::{DecodeError, stored};
use crate::ids::Hash;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Chunk length. 1 MiB keeps a chunk well under the 4 MiB request limit and a 0.9 M-parameter model at four chunks.
pub const CHUNK_LEN_BYTES: usize = 1 << 20;

/// Most chunks in one manifest: 4 Mi × 1 MiB = 4 TiB.
pub const CHUNKS_MAX: usize = 1 << 22;

/// Longest encoded [`FileList`]: the hashes of [`CHUNKS_MAX`] chunks, and names.
const LIST_LEN_BYTES_MAX: usize = 32 * CHUNKS_MAX + (1 << 20);

/// Content-addressed data: a byte string (a task set, a tokenizer), or the files of a model's weights.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Manifest {
    /// Total length in bytes.
    pub len_bytes: u64,
    /// blake3 of the whole.
    pub hash: Hash,
    /// blake3 of each chunk of [`CHUNK_LEN_BYTES`], the last one shorter.
    pub chunks: Vec<Hash>,
    /// What the hash and the chunks are of.
    #[serde(default)]
    pub content: Content,
}

/// What a manifest describes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Content {
    /// One byte string.
    #[default]
    Bytes,
    /// Files. The hash and the chunks are those of the list of their manifests, so that a log entry stays short however
    /// large a model is; the length is that of the files together.
    Files {
        /// Length of the encoded list.
        list_len_bytes: u64,
    },
    /// Base weights with adapters, which the step's delta names. The hash is that of their two hashes, and there are no
    /// chunks.
    Adapted,
}

/// The form in which a model's log names its weights.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Layout {
    /// That of release 0.2.0, which no step is written in any more: one file, with adapters merged into it.
    #[default]
    SingleFile,
    /// Files in their own precision, and adapters beside them.
    Files,
}

/// The manifests of several files, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileList {
    /// Each is a byte string.
    pub files: BTreeMap<String, Manifest>,
}

impl FileList {
    /// The list as it is stored, and the manifest by which a log names these files.
    #[must_use]
    pub fn encode(&self) -> (Vec<u8>, Manifest) {
        let bytes = stored::encode(self);
        let content = Content::Files { list_len_bytes: bytes.len() as u64 };
        let manifest = Manifest { len_bytes: self.len_bytes(), content, ..Manifest::of(&bytes) };
        (bytes, manifest)
    }

    /// Decodes the list of `manifest`.
    ///
    /// # Errors
    /// [`ManifestError`] if it is no list of files, or not one of the manifest's length.
    pub fn decode(manifest: &Manifest, bytes: &[u8]) -> Result<Self, ManifestError> {
        let list: Self = stored::decode("list of files", bytes, LIST_LEN_BYTES_MAX)?;
        for (name, file) in &list.files {
            file.check()?;
            // Exports write the files under these names.
            let is_plain = !matches!(name.as_str(), "" | "." | "..") && !name.contains(['/', '\\', '\0']);
            if !is_plain || file.content != Content::Bytes {
                return Err(ManifestError::NoFile { name: name.chars().take(80).collect() });
            }
        }
        let (expected, got) = (manifest.len_bytes, list.len_bytes());
        if expected == got { Ok(list) } else { Err(ManifestError::WrongLength { expected, got }) }
    }

    fn len_bytes(&self) -> u64 {
        self.files.values().fold(0, |sum, file| sum.saturating_add(file.len_bytes))
    }
}

/// A second way to new weights, with less to send: what leads to them from others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeltaManifest {
    /// The weights before: those of the former version, or those from before the job whose adapters the patch brings.
    pub base: Manifest,
    /// The difference to the base, or adapters on it, see `starling_storage::delta`.
    pub patch: Manifest,
}

/// Why a manifest, or a byte string assembled from it, is refused. Permanent; the sender's fault.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    /// The number of chunks does not follow from the length.
    #[error("manifest of {len_bytes} bytes lists {got} chunks, expected {expected}")]
    ChunkCount {
        /// Length in the manifest.
        len_bytes: u64,
        /// Chunks of that length.
        expected: u64,
        /// Chunks in the manifest.
        got: usize,
    },
    /// Assembled bytes do not have the declared hash.
    #[error("assembled {len_bytes} bytes have hash {got}, the manifest says {expected}")]
    WrongHash {
        /// Length of the assembled bytes.
        len_bytes: usize,
        /// Hash in the manifest.
        expected: Hash,
        /// Hash of the assembled bytes.
        got: Hash,
    },
    /// The bytes or files have another length than the manifest says.
    #[error("the manifest says {expected} bytes, its content has {got}")]
    WrongLength {
        /// Length in the manifest.
        expected: u64,
        /// Length of the content.
        got: u64,
    },
    /// A list of files has an entry that is none.
    #[error("list of files: expected a file with a name without a path, got {name:?}")]
    NoFile {
        /// The entry's name.
        name: String,
    },
    /// A list of files cannot be decoded.
    #[error(transparent)]
    List(#[from] DecodeError),
}

impl DeltaManifest {
    /// The manifest of the base with the adapters that the patch brings.
    #[must_use]
    pub fn adapted(&self) -> Manifest {
        let hash = Hash::of(&[self.base.hash.0, self.patch.hash.0].concat());
        let len_bytes = self.base.len_bytes.saturating_add(self.patch.len_bytes);
        Manifest { len_bytes, hash, chunks: Vec::new(), content: Content::Adapted }
    }
}

impl Manifest {
    /// The manifest of `bytes`; [`Manifest::chunks_of`] yields the chunks in the same order.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self {
            len_bytes: bytes.len() as u64,
            hash: Hash::of(bytes),
            chunks: Self::chunks_of(bytes).map(Hash::of).collect(),
            content: Content::Bytes,
        }
    }
    /// The chunks of `bytes`, in order.
    pub fn chunks_of(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
        bytes.chunks(CHUNK_LEN_BYTES)
    }
    /// The layout of a model whose first weights these are.
    #[must_use]
    pub fn layout(&self) -> Layout {
        if self.content == Content::Bytes { Layout::SingleFile } else { Layout::Files }
    }

    /// The manifest of the encoded [`FileList`], if this one describes files.
    #[must_use]
    pub fn list(&self) -> Option<Self> {
        let Content::Files { list_len_bytes } = self.content else { return None };
        Some(Self { len_bytes: list_len_bytes, content: Content::Bytes, ..self.clone() })
    }

    /// Checks that length and chunk count agree.
    ///
    /// # Errors
    /// [`ManifestError::ChunkCount`].
    pub fn check(&self) -> Result<(), ManifestError> {
        let len_bytes =
            if let Content::Files { list_len_bytes } = self.content { list_len_bytes } else { self.len_bytes };
        let expected = len_bytes.div_ceil(CHUNK_LEN_BYTES as u64);
        if expected == self.chunks.len() as u64 && self.chunks.len() <= CHUNKS_MAX {
            Ok(())
        } else {
            Err(ManifestError::ChunkCount { len_bytes, expected, got: self.chunks.len() })
        }
    }
    /// Joins verified chunks and checks the hash of the whole.
    ///
    /// # Errors
    /// [`ManifestError::WrongHash`] when the result is not what the manifest describes.
    pub fn assemble(&self, chunks: &[Vec<u8>]) -> Result<Vec<u8>, ManifestError> {
        let bytes = chunks.concat();
        let got = Hash::of(&bytes);
        if got == self.hash {
            Ok(bytes)
        } else {
            Err(ManifestError::WrongHash { len_bytes: bytes.len(), expected: self.hash, got })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_join_to_what_the_manifest_describes() {
        let bytes: Vec<u8> = (0..=250u8).cycle().take(CHUNK_LEN_BYTES * 2 + 7).collect();
        let m = Manifest::of(&bytes);
        assert_eq!(m.chunks.len(), 3);
        m.check().unwrap();
        let chunks: Vec<Vec<u8>> = Manifest::chunks_of(&bytes).map(<[u8]>::to_vec).collect();
        assert_eq!(m.assemble(&chunks).unwrap(), bytes);
        assert!(matches!(m.assemble(&chunks[1..]), Err(ManifestError::WrongHash { .. })));
    }

    fn list_of(name: &str) -> FileList {
        FileList { files: BTreeMap::from([(name.to_owned(), Manifest::of(b"tensors"))]) }
    }

    #[test]
    fn the_manifest_of_200_gib_takes_a_few_hundred_bytes() {
        let shard = |n: u32| {
            let chunks = (0..100 << 10).map(|chunk: u32| Hash::of(&(n << 20 | chunk).to_le_bytes())).collect();
            (format!("{n}.safetensors"), Manifest { len_bytes: 100 << 30, chunks, ..Manifest::of(&n.to_le_bytes()) })
        };
        let list = FileList { files: (0..2).map(shard).collect() };
        let (bytes, manifest) = list.encode();
        assert_eq!(manifest.len_bytes, 200 << 30);
        manifest.check().unwrap();
        assert_eq!(manifest.list(), Some(Manifest::of(&bytes)));
        assert!(crate::codec::encode(&manifest).len() < 300);
        assert!(FileList::decode(&manifest, &bytes).unwrap() == list);
    }

    #[test]
    fn a_list_with_a_path_or_another_length_is_refused() {
        for name in ["../model.safetensors", "/etc/passwd", "..", ""] {
            let (bytes, manifest) = list_of(name).encode();
            assert_eq!(FileList::decode(&manifest, &bytes), Err(ManifestError::NoFile { name: name.into() }));
        }
        let (bytes, manifest) = list_of("model.safetensors").encode();
        let longer = Manifest { len_bytes: 8, ..manifest };
        assert_eq!(FileList::decode(&longer, &bytes), Err(ManifestError::WrongLength { expected: 8, got: 7 }));
    }

    #[test]
    fn the_manifest_of_bytes_is_encoded_as_former_releases_encode_it() {
        #[derive(Serialize)]
        struct Former {
            len_bytes: u64,
            hash: Hash,
            chunks: Vec<Hash>,
        }
        let manifest = Manifest::of(b"weights");
        let former = Former { len_bytes: 7, hash: manifest.hash, chunks: manifest.chunks.clone() };
        assert_eq!(crate::codec::encode(&manifest), crate::codec::encode(&former));
    }

    #[test]
    fn a_manifest_with_a_missing_chunk_is_refused() {
        let mut m = Manifest::of(&[1; 10]);
        m.chunks.clear();
        assert!(matches!(m.check(), Err(ManifestError::ChunkCount { expected: 1, got: 0, .. })));
    }
}
