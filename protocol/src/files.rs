//! Files of weights as the store and the engine hand them to each other: neither holds a model in memory as a whole.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

/// The content of a file, usually memory-mapped.
pub trait FileBytes: Debug + Send + Sync {
    /// The whole content.
    fn bytes(&self) -> &[u8];

    /// The file's place on the disk, for programs that open it themselves.
    fn path(&self) -> Option<&Path> {
        None
    }

    /// Checks that the file has not changed or shrunk since it was opened. Call it after reading: where a mapped file
    /// has shrunk, reads give zeros.
    ///
    /// # Errors
    /// The file's path and what happened to it. Nothing that was read from it may be used.
    fn check(&self) -> io::Result<()> {
        Ok(())
    }
}

impl FileBytes for Vec<u8> {
    fn bytes(&self) -> &[u8] {
        self
    }
}

/// The safetensors files of a model by name, with `model.safetensors.index.json` if it came with one.
pub type NamedFiles = BTreeMap<String, Arc<dyn FileBytes>>;

/// Takes files one after another, each from its first byte to its last.
pub trait FileSink: Send {
    /// Ends the file before and begins the next one, to which exactly `len_bytes` will be written.
    ///
    /// # Errors
    /// When the file before cannot be completed, or there is no room for this one.
    fn create(&mut self, name: &str, len_bytes: u64) -> io::Result<&mut dyn Write>;
}

/// Collects files in memory.
impl FileSink for BTreeMap<String, Vec<u8>> {
    fn create(&mut self, name: &str, _len_bytes: u64) -> io::Result<&mut dyn Write> {
        Ok(self.entry(name.to_owned()).insert_entry(Vec::new()).into_mut())
    }
}
