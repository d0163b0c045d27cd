//! Paths that a caller hands to the node, whose view of the file system may differ from the caller's.

use crate::error::AdminError;
use std::path::Path;

/// Refuses a path that this process cannot open, with the likely reason: commands have opened it before they send it.
pub(super) fn check_visible(field: &str, path: &Path) -> Result<(), AdminError> {
    let opened = std::fs::metadata(path).and_then(|found| match found.is_dir() {
        true => std::fs::read_dir(path).map(drop),
        false => Ok(()),
    });
    opened.map_err(|error| {
        AdminError::bad(format!(
            "{field}: the node cannot read {}: {error}. A node that runs as a service sees neither home directories nor \
             your /tmp, and a node in a container sees only its volumes. Copy the files to a place that the node's \
             user can read, such as /srv",
            path.display()
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_that_the_node_does_not_see_is_refused_with_the_reason() {
        let dir = tempfile::tempdir().unwrap();
        assert!(check_visible("model.path", dir.path()).is_ok());
        let error = check_visible("model.path", &dir.path().join("model")).unwrap_err().to_string();
        assert!(error.starts_with("model.path: the node cannot read ") && error.contains("as a service"), "{error}");
    }
}
