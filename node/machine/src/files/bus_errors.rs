//! Reading a mapped page that its file no longer has, or that the disk cannot read, raises `SIGBUS`. The handler here
//! replaces the mapping with zeros and marks it, so the read goes on and its result can be refused.

use memmap2::Mmap;
use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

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

/// Protects a mapping, before which it must be dropped.
#[derive(Debug)]
pub(super) struct Registration(&'static Slot);

impl Registration {
    pub(super) fn new(map: &Mmap) -> io::Result<Self> {
        FORMER_ACTION.get_or_init(install_handler);
        let takes = |slot: &&Slot| slot.start.compare_exchange(0, map.as_ptr().addr(), SeqCst, SeqCst).is_ok();
        let too_many = || io::Error::other(format!("at most {MAPPINGS_MAX} files can be mapped at once"));
        let slot = SLOTS.iter().find(takes).ok_or_else(too_many)?;
        slot.has_faulted.store(false, SeqCst);
        slot.len.store(map.len(), SeqCst);
        Ok(Self(slot))
    }

    pub(super) fn has_faulted(&self) -> bool {
        self.0.has_faulted.load(SeqCst)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.0.len.store(0, SeqCst);
        self.0.start.store(0, SeqCst);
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
