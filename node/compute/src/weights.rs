//! The weights that a node hands to an engine.

use crate::Probe;
use starling_checkpoint::tensor_files::TensorFiles;
use starling_protocol::Hash;
use starling_protocol::files::NamedFiles;
use starling_protocol::job::WeightDtype;
use starling_protocol::manifest::Manifest;
use std::sync::Arc;

/// The files of weights or of an optimizer state, mapped after their hashes were checked (I10). The collector keeps them
/// while this value lives.
#[derive(Debug)]
pub struct WeightFiles {
    pub manifest: Manifest,
    /// Without [`WeightFiles::ADAPTERS`].
    pub files: NamedFiles,
    /// It names `files` alone, so an engine keeps what it has loaded when only `adapters` change.
    pub files_hash: Hash,
    /// What former jobs have trained and no job has merged. The next job's adapters start from these, and then take
    /// their place.
    pub adapters: Option<Arc<[u8]>>,
}

impl WeightFiles {
    /// The name of `adapters` in the manifest's list.
    pub const ADAPTERS: &str = "starling_adapters.safetensors";

    /// Files that are not in a store, or whose manifest the caller has checked.
    #[must_use]
    pub fn new(manifest: Manifest, files: NamedFiles) -> Arc<Self> {
        Arc::new(Self { files_hash: manifest.hash, manifest, files, adapters: None })
    }

    #[must_use]
    pub fn is_int4(&self) -> bool {
        TensorFiles::open(&self.files).is_ok_and(|files| files.is_int4())
    }

    /// The content of the first file, for values that have only one.
    #[must_use]
    pub fn first(&self) -> &[u8] {
        self.files.values().next().map_or(&[], |file| file.bytes())
    }

    /// Checks that no file has changed since it was opened.
    ///
    /// # Errors
    /// As [`starling_protocol::files::FileBytes::check`].
    pub fn check(&self) -> std::io::Result<()> {
        self.files.values().try_for_each(|file| file.check())
    }
}

/// The weights of a version.
#[derive(Clone, Debug)]
pub struct ModelWeights {
    pub base: Arc<WeightFiles>,
    /// Published adapters on the base, unmerged.
    pub adapters: Option<Arc<[u8]>>,
    /// The `dtype` of their job, in which a new engine computes so that it agrees with the job's trainer.
    pub dtype: WeightDtype,
}

impl ModelWeights {
    /// The probe that their trainer has published with them.
    #[must_use]
    pub fn probe(&self) -> Option<Probe> {
        match &self.adapters {
            Some(adapters) => Probe::of_file(adapters),
            None => self.base.files.values().find_map(|file| Probe::of_file(file.bytes())),
        }
    }
}

impl From<Arc<WeightFiles>> for ModelWeights {
    fn from(base: Arc<WeightFiles>) -> Self {
        Self { adapters: base.adapters.clone(), base, dtype: WeightDtype::F32 }
    }
}
