//! Files on Linux and macOS. The standard library's syncs use `F_FULLFSYNC` on macOS.

use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

pub use std::os::unix::fs::symlink;

pub(super) fn may_be_busy(_: &io::Error) -> bool {
    false
}

/// Deletes a file that may be mapped. Its name is free at once, and its space with the last mapping.
pub fn unlink(path: &Path) -> io::Result<()> {
    fs::remove_file(path)
}

pub fn read_exact_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    file.read_exact_at(buffer, offset)
}

/// Makes the names in a directory durable.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// Writes what all programs have written to the disks, if the system lets a user ask for that.
pub fn sync_all_disks() {
    // SAFETY: `sync` takes nothing and cannot fail.
    unsafe { libc::sync() };
}

/// Creates a file that only this user can read. Fails if it exists.
pub fn create_private(path: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(path)
}

/// Creates a directory, with its parents, that only this user can enter.
pub fn create_private_directory(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Takes from all other users their access to a file or directory. A link is followed.
pub fn make_private(path: &Path) -> io::Result<()> {
    let mode = path.metadata()?.mode();
    if is_open_to_others(path) { fs::set_permissions(path, Permissions::from_mode(mode & 0o700)) } else { Ok(()) }
}

/// Whether other users of the machine have access to the file.
#[must_use]
pub fn is_open_to_others(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.mode() & 0o077 != 0)
}

/// Makes a secret available under a second name.
pub fn link_secret(secret: &Path, name: &Path) -> io::Result<()> {
    symlink(secret.canonicalize()?, name)
}

/// The permissions of a Unix mode, where files have modes.
#[must_use]
pub fn permissions(mode: u32) -> Option<Permissions> {
    Some(Permissions::from_mode(mode))
}

/// Whether the file is a program for Unix.
#[must_use]
pub fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.mode() & 0o111 != 0)
}

/// The space that a file takes on its disk.
#[must_use]
pub fn allocated_bytes(metadata: &Metadata) -> u64 {
    metadata.blocks() * 512
}

/// Gives the directory's owner all rights to it. A link is not followed.
#[cfg(target_os = "linux")]
pub fn restore_access(directory: &Path) -> io::Result<()> {
    use std::os::fd::AsRawFd;
    let flags = libc::O_PATH | libc::O_DIRECTORY | libc::O_NOFOLLOW;
    let handle = File::options().read(true).custom_flags(flags).open(directory)?;
    fs::set_permissions(format!("/proc/self/fd/{}", handle.as_raw_fd()), Permissions::from_mode(0o700))
}

#[cfg(not(target_os = "linux"))]
pub fn restore_access(directory: &Path) -> io::Result<()> {
    let path = std::ffi::CString::new(directory.as_os_str().as_encoded_bytes())?;
    // SAFETY: the path ends with a zero byte.
    let result = unsafe { libc::fchmodat(libc::AT_FDCWD, path.as_ptr(), 0o700, libc::AT_SYMLINK_NOFOLLOW) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
