//! Sizes from the file system: its free space, and the length of the store's files.

pub(crate) use starling_machine::files::{available_space as free_bytes, total_space as total_bytes};
use std::io;
use std::path::Path;

/// What a store needs for its own log and files.
const QUOTA_BYTES_MIN: u64 = 256 << 20;

/// The size up to which a store of `used_bytes` leaves `spared_bytes` of its disk free. A large disk that is fuller than
/// that still has room for a small store.
pub(crate) fn quota_sparing(spared_bytes: u64, used_bytes: u64, free_bytes: u64) -> u64 {
    (used_bytes + free_bytes).saturating_sub(spared_bytes).max(QUOTA_BYTES_MIN)
}

/// Sum of the lengths of the files directly in `dir`; a file that vanishes meanwhile counts as nothing.
pub(crate) fn dir_bytes(dir: &Path) -> io::Result<u64> {
    let mut total = 0;
    for entry in std::fs::read_dir(dir)? {
        // On Windows, a directory's entry has an outdated length while its file is open.
        match entry?.path().symlink_metadata() {
            Ok(meta) if meta.is_file() => total += meta.len(),
            Ok(_) => {}
            // The second is what Windows says of a deleted file that is still open.
            Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => {}
            Err(e) => return Err(e),
        }
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quota_stays_while_the_store_grows_and_shrinks_when_others_fill_the_disk() {
        let quota_mib = |used: u64, free: u64| quota_sparing(100 << 30, used << 30, free << 30) >> 20;
        assert_eq!([quota_mib(0, 150), quota_mib(50, 100)], [50 << 10; 2]);
        assert_eq!([quota_mib(50, 70), quota_mib(0, 20)], [20 << 10, 256]);
    }
}
