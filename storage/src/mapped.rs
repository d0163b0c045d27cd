//! Memory-mapped files whose shrinking is an error and not a crash.
//!
//! Reading a mapped page that its file no longer has, or that the disk cannot read, raises `SIGBUS`. The handler here
//! replaces the mapping with zeros and marks it, so the read goes on and [`FileBytes::check`] refuses its result.

use memmap2::{Mmap, UncheckedAdvice};
use starling_protocol::files::FileBytes;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::SystemTime;

/// Most files that are mapped at once: several versions of models with hundreds of shards. Each also takes a descriptor.
const MAPPINGS_MAX: usize = 4096;

/// A mapping as the signal handler sees it, which can take no lock.
#[derive(Debug)]
struct Slot {
    /// Address of the first byte; 0 in a free slot.
    start: AtomicUsize,
    len: AtomicUsize,
    has_faulted: AtomicBool,
}

static SLOTS: [Slot; MAPPINGS_MAX] =
    [const { Slot { start: AtomicUsize::new(0), len: AtomicUsize::new(0), has_faulted: AtomicBool::new(false) } };
        MAPPINGS_MAX];

/// The action for `SIGBUS` before ours.
static FORMER_ACTION: OnceLock<libc::sigaction> = OnceLock::new();

#[derive(Debug)]
pub(crate) struct MappedFile {
    map: Mmap,
    slot: &'static Slot,
    file: File,
    path: PathBuf,
    modified: SystemTime,
}

impl MappedFile {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let modified = file.metadata()?.modified()?;
        FORMER_ACTION.get_or_init(install_handler);
        // SAFETY: the store never changes a file that it maps. If another program does, the bytes are still valid `u8`s
        // or become zeros, and `check` refuses whatever was made of them.
        let map = unsafe { Mmap::map(&file)? };
        let takes = |slot: &&Slot| slot.start.compare_exchange(0, map.as_ptr().addr(), SeqCst, SeqCst).is_ok();
        let too_many = || io::Error::other(format!("at most {MAPPINGS_MAX} files can be mapped at once"));
        let slot = SLOTS.iter().find(takes).ok_or_else(too_many)?;
        slot.has_faulted.store(false, SeqCst);
        slot.len.store(map.len(), SeqCst);
        Ok(Self { map, slot, file, path: path.to_owned(), modified })
    }
}

impl Drop for MappedFile {
    fn drop(&mut self) {
        self.slot.len.store(0, SeqCst);
        self.slot.start.store(0, SeqCst);
    }
}

impl FileBytes for MappedFile {
    fn bytes(&self) -> &[u8] {
        &self.map
    }

    fn path(&self) -> Option<&Path> {
        Some(&self.path)
    }

    fn check(&self) -> io::Result<()> {
        // The reader is done, so the pages need no longer count as this process's memory; the page cache keeps them.
        // SAFETY: the mapping is shared and read-only, so a later read finds the same bytes.
        let _hint = unsafe { self.map.unchecked_advise(UncheckedAdvice::DontNeed) };
        let (now, path) = (self.file.metadata()?, self.path.display());
        let what = if now.len() != self.map.len() as u64 {
            format!("had {} bytes and now has {}", self.map.len(), now.len())
        } else if now.modified()? != self.modified {
            "was changed while it was in use".to_owned()
        } else if self.slot.has_faulted.load(SeqCst) {
            "cannot be read from its disk".to_owned()
        } else {
            return Ok(());
        };
        Err(io::Error::other(format!("{path} {what}")))
    }
}

/// Returns the former action.
fn install_handler() -> libc::sigaction {
    // SAFETY: all-zero bytes are a valid `sigaction` with an empty mask; both pointers are valid during the call, and
    // the handler has the signature that `SA_SIGINFO` asks for.
    unsafe {
        let (mut action, mut former): (libc::sigaction, libc::sigaction) = (std::mem::zeroed(), std::mem::zeroed());
        action.sa_sigaction = on_bus_error as *const () as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        libc::sigaction(libc::SIGBUS, &raw const action, &raw mut former);
        former
    }
}

extern "C" fn on_bus_error(_signal: libc::c_int, info: *mut libc::siginfo_t, _context: *mut libc::c_void) {
    // SAFETY: the kernel passes a valid `siginfo_t`.
    let address = unsafe { (*info).si_addr() }.addr();
    for slot in &SLOTS {
        let (start, len) = (slot.start.load(SeqCst), slot.len.load(SeqCst));
        if start == 0 || address.wrapping_sub(start) >= len {
            continue;
        }
        slot.has_faulted.store(true, SeqCst);
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED | libc::MAP_NORESERVE;
        // SAFETY: the range is that of a mapping of ours, which lives as the faulting thread reads it.
        if unsafe { libc::mmap(start as *mut libc::c_void, len, libc::PROT_READ, flags, -1, 0) } != libc::MAP_FAILED {
            return;
        }
    }
    // The fault is somebody else's: it repeats after the return, and meets the former action.
    if let Some(former) = FORMER_ACTION.get() {
        // SAFETY: this is the action that the kernel returned.
        unsafe { libc::sigaction(libc::SIGBUS, former, std::ptr::null_mut()) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    fn mapped(dir: &Path) -> (MappedFile, File) {
        let path = dir.join("weights");
        std::fs::write(&path, vec![7; 1 << 20]).unwrap();
        let file = File::options().write(true).open(&path).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let mapped = MappedFile::open(&path).unwrap();
        mapped.check().unwrap();
        (mapped, file)
    }

    #[test]
    fn a_file_that_shrinks_reads_as_zeros_and_fails_its_check() {
        let dir = tempfile::tempdir().unwrap();
        let (mapped, file) = mapped(dir.path());
        file.set_len(10).unwrap();
        assert_eq!(std::hint::black_box(mapped.bytes())[500_000], 0);
        assert!(mapped.check().unwrap_err().to_string().ends_with("weights had 1048576 bytes and now has 10"));
        // The mapping has lost its content even if the file seems as it was.
        file.set_len(1 << 20).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert!(mapped.check().unwrap_err().to_string().ends_with("cannot be read from its disk"));
    }

    #[test]
    fn a_file_that_changes_fails_its_check_and_a_deleted_one_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let (mapped, file) = mapped(dir.path());
        std::fs::remove_file(dir.path().join("weights")).unwrap();
        mapped.check().unwrap();
        assert_eq!(mapped.bytes()[500_000], 7);
        file.write_all_at(&[8], 5).unwrap();
        assert!(mapped.check().unwrap_err().to_string().ends_with("was changed while it was in use"));
    }
}
