//! The node's key: who can read it, whether it is there, and whether another process uses it.

use super::target::Target;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_api::types::waits::Reason;
use starling_bootstrap::identity::{IDENTITY_FILE, Identity};
use starling_machine::{files, remedy};
use std::io::ErrorKind;
use std::path::PathBuf;

#[derive(Debug, Default)]
struct Facts {
    folder: PathBuf,
    /// The key file: its state, or why it cannot be used.
    key: Option<Result<(), String>>,
    /// Files with secrets that others can read.
    open: Vec<PathBuf>,
    /// Whether the folder belongs to a mesh.
    has_mesh: bool,
    /// The waits about two processes with one key, this node's or another member's.
    doubled: Vec<String>,
}

pub(super) fn look(target: &Target) -> Vec<Outcome> {
    judge(&read(target))
}

fn read(target: &Target) -> Facts {
    let folder = target.data.path();
    let path = folder.join(IDENTITY_FILE);
    let key = match std::fs::read(&path) {
        Ok(text) => Some(Identity::of_text(&text).map(drop)),
        Err(e) if e.kind() == ErrorKind::NotFound => None,
        Err(e) => Some(Err(e.to_string())),
    };
    let secrets = [path, folder.join("admin.token")];
    Facts {
        folder: folder.to_owned(),
        key,
        open: secrets.into_iter().filter(|file| files::is_open_to_others(file)).collect(),
        has_mesh: folder.join("mesh.json").exists(),
        doubled: target.node.iter().flat_map(|node| super::waits_for(node, Reason::IdentityDoubled)).collect(),
    }
}

fn judge(facts: &Facts) -> Vec<Outcome> {
    let key = facts.folder.join(IDENTITY_FILE);
    let mut found = Vec::new();
    for file in &facts.open {
        found.push(Finding::new(
            Fault::KeyOpen,
            format!("other users of this machine can read {}", file.display()),
            "they can act as this node",
            remedy::make_private(file),
        ));
    }
    match &facts.key {
        Some(Ok(())) => {}
        Some(Err(why)) => found.push(Finding::new(
            Fault::KeyBroken,
            format!("{} cannot be used: {why}", key.display()),
            "the node will not start",
            "Restore it from a backup, or start with another --data directory.",
        )),
        None if facts.has_mesh => found.push(Finding::new(
            Fault::KeyLost,
            format!("{} is gone, and the directory belongs to a mesh", key.display()),
            "the node would come back as an untrusted node, and its votes and replicas would no longer count",
            "Restore it from a backup, or join again with an empty --data directory.",
        )),
        None => {}
    }
    found.extend(facts.doubled.iter().map(|twin| {
        Finding::new(
            Fault::KeyTwice,
            twin,
            "they disconnect each other, and votes may be cast twice",
            "Two nodes must never run from copies of one data directory.",
        )
    }));
    if !found.is_empty() {
        return found.into_iter().map(Outcome::Fault).collect();
    }
    let fine = if facts.key.is_some() { "only this user can read the key" } else { "the first start makes a key" };
    vec![Outcome::Fine(fine.into())]
}

#[cfg(test)]
mod tests {
    use super::super::target::tests::target;
    use super::super::tests::ids;
    use super::*;
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_key_is_private_whole_and_there() {
        let (folder, target, _) = target(&[]);
        let key = folder.path().join(IDENTITY_FILE);
        assert_eq!(ids(&look(&target)), [""; 0], "before the first start");

        Identity::load_or_create(folder.path()).unwrap();
        target.data.admin_token().unwrap();
        fs::write(folder.path().join("mesh.json"), "{}").unwrap();
        assert_eq!(ids(&look(&target)), [""; 0]);
        fs::set_permissions(&key, Permissions::from_mode(0o640)).unwrap();
        assert_eq!(ids(&look(&target)), ["identity-open"]);
        fs::set_permissions(folder.path().join("admin.token"), Permissions::from_mode(0o604)).unwrap();
        assert_eq!(ids(&look(&target)), ["identity-open"; 2]);
        fs::write(&key, "half").unwrap();
        assert_eq!(ids(&look(&target)), ["identity-open", "identity-open", "identity-broken"]);
        fs::remove_file(&key).unwrap();
        assert_eq!(ids(&look(&target)), ["identity-open", "identity-lost"]);
    }

    #[test]
    fn a_second_process_is_told_in_the_mesh_s_words() {
        let facts = Facts { key: Some(Ok(())), doubled: vec!["another process runs".into()], ..Facts::default() };
        assert_eq!(ids(&judge(&facts)), ["identity-twice"]);
        let facts = Facts { key: Some(Ok(())), doubled: vec!["ab12".into(), "cd34".into()], ..Facts::default() };
        assert_eq!(ids(&judge(&facts)), ["identity-twice"; 2]);
    }
}
