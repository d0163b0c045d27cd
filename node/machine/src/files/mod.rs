//! Files: privacy, durability, positioned reads and writes, mappings, and those that other programs hold open.
#![expect(clippy::missing_errors_doc, reason = "each function returns the system's error")]

#[cfg(unix)]
mod bus_errors;
mod mapping;
#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod sys;

/// Without the `\\?\` prefix of Windows where possible, which many programs do not understand.
pub use dunce::canonicalize;
pub use fs4::{available_space, total_space};
pub use mapping::Mapping;
pub use sys::*;

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

/// The end of the name of a file that [`unlink`] has moved aside. Delete those that a killed process has left.
pub const UNLINKED_SUFFIX: &str = ".unlinked";
/// Virus scanners and search indexers open every new file for a moment.
const BUSY_TIME_MAX: Duration = Duration::from_secs(5);

/// Repeats `operation` while it fails because another program holds `path` open, as on Windows, and then names the file.
pub fn retrying<T>(path: &Path, mut operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let begun = Instant::now();
    loop {
        match operation() {
            Err(error) if may_be_busy(&error) && begun.elapsed() < BUSY_TIME_MAX => {
                std::thread::sleep(Duration::from_millis(5) + begun.elapsed() / 8);
            }
            Err(error) if may_be_busy(&error) => {
                let message = format!(
                    "{} is open in another program, or this user may not change it: {error}; close that program, or \
                     exclude the directory from virus scans and cloud synchronization",
                    path.display()
                );
                return Err(io::Error::new(error.kind(), message));
            }
            result => return result,
        }
    }
}

/// [`fs::rename`], which waits for other programs.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    retrying(if to.exists() { to } else { from }, || fs::rename(from, to))
}

/// Gives a complete file its name, such that both survive a power cut. Both files may be mapped; if `to` is, it is
/// missing for a moment on Windows.
pub fn publish(from: &Path, to: &Path) -> io::Result<()> {
    // Windows syncs only what is open for writing.
    retrying(from, || File::options().read(true).write(cfg!(windows)).open(from))?.sync_all()?;
    if from != to {
        retrying(from, || match fs::rename(from, to) {
            Err(error) if may_be_busy(&error) && to.is_file() => unlink(to).and_then(|()| fs::rename(from, to)),
            result => result,
        })?;
    }
    to.parent().map_or(Ok(()), sync_directory)
}

/// Sends written bytes on their way to the disk. Gigabytes that wait for one sync would hold up the syncs of the Raft
/// log, and could not be reclaimed under a memory limit.
#[cfg(target_os = "linux")]
pub fn start_writeback(file: &File, offset: u64, len: usize) {
    use std::os::fd::AsRawFd;
    let (Ok(offset), Ok(len)) = (offset.try_into(), len.try_into()) else { return };
    // SAFETY: the descriptor is open, and the call touches no memory. It is a hint: the final sync reports errors.
    unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len, libc::SYNC_FILE_RANGE_WRITE) };
}

#[cfg(not(target_os = "linux"))]
pub fn start_writeback(_file: &File, _offset: u64, _len: usize) {}
