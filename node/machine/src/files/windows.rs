//! Files on Windows. The functions are documented in `unix.rs`.

#[path = "acl.rs"]
mod acl;

use super::{UNLINKED_SUFFIX, retrying};
use parking_lot::Mutex;
use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind, Read};
use std::os::windows::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use windows_sys::Win32::Foundation::*;
use windows_sys::Win32::Storage::FileSystem::{FILE_FLAG_BACKUP_SEMANTICS, READ_CONTROL, WRITE_DAC};

/// Files that were moved aside, and that a mapping still keeps from being deleted.
static UNLINKED: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// Replacing an open file fails as if the permission were missing.
pub(super) fn may_be_busy(error: &io::Error) -> bool {
    let codes = [ERROR_ACCESS_DENIED, ERROR_SHARING_VIOLATION, ERROR_LOCK_VIOLATION, ERROR_USER_MAPPED_FILE];
    error.raw_os_error().is_some_and(|code| codes.contains(&code.cast_unsigned()))
}

/// A mapped file can be renamed, whereas deleting it fails or leaves its name unusable.
pub fn unlink(path: &Path) -> io::Result<()> {
    let aside = path.with_file_name(format!("{:016x}{UNLINKED_SUFFIX}", RandomState::new().hash_one(path)));
    retrying(path, || fs::rename(path, &aside))?;
    UNLINKED.lock().push(aside);
    delete_unlinked();
    Ok(())
}

pub(super) fn delete_unlinked() {
    UNLINKED.lock().retain(|path| fs::remove_file(path).is_err_and(|error| may_be_busy(&error)));
}

/// Works only in developer mode, or for an administrator.
pub fn symlink(target: impl AsRef<Path>, link: impl AsRef<Path>) -> io::Result<()> {
    // A target with forward slashes would be accepted, and lead nowhere.
    std::os::windows::fs::symlink_file(target.as_ref().components().collect::<PathBuf>(), &link)?;
    // Wine reports success without making a link.
    fs::symlink_metadata(link).map(drop)
}

pub fn read_exact_at(file: &File, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
    while !buffer.is_empty() {
        match file.seek_read(buffer, offset)? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            len => (buffer, offset) = (&mut buffer[len..], offset + len as u64),
        }
    }
    Ok(())
}

/// Opens directories too.
fn with_access(access: u32) -> OpenOptions {
    File::options().access_mode(access).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).clone()
}

/// NTFS can sync a directory; other file systems refuse, and have no other way.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    let _refused = with_access(GENERIC_WRITE).open(directory).and_then(|directory| directory.sync_all());
    Ok(())
}

pub fn sync_all_disks() {}

pub fn create_private(path: &Path) -> io::Result<File> {
    // It is not shared, so nobody can open it before it has its ACL.
    let file = with_access(GENERIC_WRITE | WRITE_DAC).write(true).create_new(true).share_mode(0).open(path)?;
    acl::restrict_to_user(&file).map(|()| file).inspect_err(|_| drop(fs::remove_file(path)))
}

pub fn create_private_directory(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)?;
    make_private(path)
}

pub fn make_private(path: &Path) -> io::Result<()> {
    acl::restrict_to_user(&with_access(WRITE_DAC).open(path)?)
}

#[must_use]
pub fn is_open_to_others(path: &Path) -> bool {
    with_access(READ_CONTROL).open(path).and_then(|file| acl::admits_all_users(&file)).unwrap_or(false)
}

pub fn link_secret(secret: &Path, name: &Path) -> io::Result<()> {
    io::copy(&mut File::open(secret)?, &mut create_private(name)?).map(drop)
}

#[must_use]
pub fn permissions(_mode: u32) -> Option<Permissions> {
    None
}

/// The content decides, so that a bundle that is deployed from here runs on Linux.
#[must_use]
pub fn is_executable(path: &Path) -> bool {
    let mut start = [0; 4];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut start));
    read.is_ok() && (start.starts_with(b"#!") || start == *b"\x7fELF")
}

#[must_use]
pub fn allocated_bytes(metadata: &Metadata) -> u64 {
    metadata.len()
}

pub fn restore_access(directory: &Path) -> io::Result<()> {
    match directory.symlink_metadata()?.is_dir() {
        true => create_private_directory(directory),
        false => Err(ErrorKind::NotADirectory.into()),
    }
}
