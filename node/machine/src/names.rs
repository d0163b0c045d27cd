//! File names that others chose: those of peers' models, of bundles and of the Hub.
//!
//! They are checked for the system that is about to write them, so that what Linux nodes have stored stays usable.

use crate::Os;
use std::collections::HashMap;
use std::{fmt, io};

/// A path that would not name a new, ordinary file inside its directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BadName {
    path: String,
    os: Os,
    reason: String,
}

impl fmt::Display for BadName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "expected a plain file name that {} accepts, got {:?}: {}", self.os, self.path, self.reason)
    }
}

impl std::error::Error for BadName {}

impl From<BadName> for io::Error {
    fn from(error: BadName) -> Self {
        Self::new(io::ErrorKind::InvalidFilename, error)
    }
}

/// Checks the relative paths of the files of one directory tree, with `/` between their parts. What Windows accepts, all
/// systems do. File systems have further aliases, such as short names, so create the files with `File::create_new`.
///
/// # Errors
/// The first path that `os` would refuse, write elsewhere, or take for another one.
pub fn check_paths<'a>(os: Os, paths: impl IntoIterator<Item = &'a str>) -> Result<(), BadName> {
    let mut earlier = HashMap::new();
    for path in paths {
        let folded = if os == Os::Linux { path.to_owned() } else { path.to_uppercase() };
        let collision = earlier.insert(folded, path).map(|other| format!("it is the same file as {other:?}"));
        if let Some(reason) = path.split('/').find_map(|name| fault(os, name)).map(str::to_owned).or(collision) {
            return Err(BadName { path: path.chars().take(300).collect(), os, reason });
        }
    }
    Ok(())
}

/// Checks a name without a directory, for this system.
///
/// # Errors
/// As [`check_paths`].
pub fn check_name(name: &str) -> Result<(), BadName> {
    let refusal =
        |reason: &str| BadName { path: name.chars().take(300).collect(), os: Os::CURRENT, reason: reason.into() };
    fault(Os::CURRENT, name).map(refusal).map_or(Ok(()), Err)
}

/// Follows Microsoft's "Naming Files, Paths, and Namespaces".
fn fault(os: Os, name: &str) -> Option<&'static str> {
    if matches!(name, "" | "." | "..") || name.contains(['/', '\0']) {
        Some("it does not stay in its directory")
    } else if os != Os::Windows {
        None
    } else if name.contains(|c| c < ' ' || r#"<>:"\|?*"#.contains(c)) {
        Some(r#"it has a control character or one of < > : " \ | ? *"#)
    } else if name.ends_with(['.', ' ']) {
        Some("it ends with a dot or a space")
    } else {
        is_device(name).then_some("it is the name of a device")
    }
}

fn is_device(name: &str) -> bool {
    let stem = name.split('.').next().unwrap_or(name).trim_end_matches(' ').to_ascii_uppercase();
    let numbered = stem.strip_suffix(|c: char| c.is_ascii_digit() || "¹²³".contains(c));
    matches!(numbered, Some("COM" | "LPT")) || ["CON", "PRN", "AUX", "NUL", "CONIN$", "CONOUT$"].contains(&&*stem)
}
