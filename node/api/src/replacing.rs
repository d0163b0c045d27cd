//! A command replaces only a file that it wrote itself.

use crate::BadInput;
use anyhow::{Context, anyhow};
use std::io::ErrorKind;
use std::path::Path;

/// Checks that `file`, to which `option` leads, is absent or an earlier result. Every such result contains `sign`.
///
/// # Errors
/// [`BadInput`] when it is another file, or when it cannot be read.
pub fn check(option: &str, file: &Path, sign: &str) -> anyhow::Result<()> {
    match std::fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Ok(bytes) if bytes.is_empty() || String::from_utf8_lossy(&bytes).contains(sign) => Ok(()),
        Ok(_) => Err(refusal(option, file)),
        Err(error) => Err(error).with_context(|| format!("{option}: cannot replace {}", file.display())),
    }
}

/// Checks that `path`, whose content does not tell who wrote it, exists only beside the checked file `result`.
///
/// # Errors
/// [`BadInput`] when it exists alone.
pub fn check_beside(option: &str, path: &Path, result: &Path) -> anyhow::Result<()> {
    if path.exists() && !result.exists() { Err(refusal(option, path)) } else { Ok(()) }
}

/// The error for a `path` that the command did not write.
#[must_use]
pub fn refusal(option: &str, path: &Path) -> anyhow::Error {
    BadInput::wrap(anyhow!(
        "{option}: expected a new place or an earlier result of this command, got another {}, which would be lost; move it, or \
         name another place",
        path.display()
    ))
}
