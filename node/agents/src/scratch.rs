//! Scratch folders: each program may write to one of its own, which is measured while the program runs and removed when
//! it has ended, whatever the program did to the permissions in it.

use starling_machine::files::{restore_access, retrying};
use std::fs::{self, ReadDir};
use std::io::{self, ErrorKind};
use std::path::Path;
use tempfile::TempDir;

const PREFIX: &str = "starling-agent-";

pub(crate) fn make(within: &Path) -> io::Result<TempDir> {
    tempfile::Builder::new().prefix(PREFIX).tempdir_in(within)
}

/// The entries of `folder`. A program cannot hide files by removing its own right to read.
pub(crate) fn entries(folder: &Path) -> io::Result<ReadDir> {
    match fs::read_dir(folder) {
        Err(err) if err.kind() == ErrorKind::PermissionDenied => {
            restore_access(folder)?;
            fs::read_dir(folder)
        }
        other => other,
    }
}

/// Removes `folder` with all its contents, also folders without write permission: Go's module cache has them.
pub(crate) fn remove(folder: &Path) -> io::Result<()> {
    match retrying(folder, || fs::remove_dir_all(folder)) {
        Err(err) if err.kind() == ErrorKind::PermissionDenied => {
            let mut folders = vec![folder.to_owned()];
            while let Some(folder) = folders.pop() {
                restore_access(&folder)?;
                let inside = fs::read_dir(folder)?.flatten();
                folders.extend(inside.filter(|e| e.file_type().is_ok_and(|t| t.is_dir())).map(|e| e.path()));
            }
            fs::remove_dir_all(folder)
        }
        other => other,
    }
}

/// Removes the scratch folders that a killed node left in `within`. Call it before this run's first program starts;
/// gigabytes are removed while it goes on.
pub fn remove_leftovers(within: &Path) {
    let Ok(found) = fs::read_dir(within) else { return };
    let ours = found.flatten().filter(|e| e.file_name().to_string_lossy().starts_with(PREFIX));
    let leftovers: Vec<_> = ours.map(|e| e.path()).collect();
    if leftovers.is_empty() {
        return;
    }
    tracing::info!(folders = leftovers.len(), "removing what agents of an earlier run left");
    let removal = move || {
        for folder in leftovers {
            if let Err(err) = remove(&folder) {
                tracing::warn!(%err, folder = %folder.display(), "an agent's scratch directory could not be removed");
            }
        }
    };
    if let Err(err) = std::thread::Builder::new().name("agent-leftovers".into()).spawn(removal) {
        tracing::warn!(%err, "what agents of an earlier run left stays");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    /// Root can read and remove everything, so for root only the result is tested.
    #[test]
    fn folders_that_a_program_closed_are_read_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let scratch = make(dir.path()).unwrap().keep();
        let (closed, outside) = (scratch.join("cache/module"), dir.path().join("outside"));
        fs::create_dir_all(&closed).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(closed.join("file"), "x").unwrap();
        fs::write(outside.join("file"), "x").unwrap();
        std::os::unix::fs::symlink(&outside, scratch.join("link")).unwrap();
        fs::set_permissions(&closed, Permissions::from_mode(0o300)).unwrap();
        assert_eq!(entries(&closed).unwrap().count(), 1);
        fs::set_permissions(&closed, Permissions::from_mode(0o500)).unwrap();
        fs::set_permissions(scratch.join("cache"), Permissions::from_mode(0o000)).unwrap();
        assert!(restore_access(&scratch.join("link")).is_err(), "a link may lead anywhere");
        remove(&scratch).unwrap();
        assert!(!scratch.exists() && outside.join("file").exists());
    }

    #[test]
    fn what_an_earlier_run_left_goes_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let left = make(dir.path()).unwrap().keep();
        fs::create_dir(dir.path().join("other")).unwrap();
        remove_leftovers(dir.path());
        while left.exists() {
            std::thread::yield_now();
        }
        assert!(dir.path().join("other").exists());
    }
}
