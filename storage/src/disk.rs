//! Sizes from the file system: its free space, and the length of the store's files.

pub(crate) use starling_machine::files::available_space as free_bytes;
use std::io;
use std::path::Path;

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
