//! The C library's allocator, from which tensors, messages and RocksDB have their memory, set for nodes that run for
//! weeks.
//!
//! glibc opens eight arenas a core, and once a tensor was freed it takes all allocations up to 32 MiB from them. Freed
//! memory there lies between live allocations and stays with the process: a node that trained SmolLM2-135M by adapters
//! held 11.3 GiB after four steps, and 6.6 GiB at most when glibc's environment variables set what is set here.

use std::alloc::{GlobalAlloc, Layout, System};

/// An allocation of at least so many bytes is a mapping of its own, and goes back to the system when it is freed.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
const MAPPED_LEN_BYTES_MIN: usize = 2 << 20;
/// Free memory that an arena may keep at its end.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
const KEPT_LEN_BYTES_MAX: i32 = 64 << 20;

/// Sets the allocator. Call it before any thread is started. C libraries other than glibc are left as they are.
pub fn settle() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        let cores = std::thread::available_parallelism().map_or(1, |n| i32::try_from(n.get()).unwrap_or(i32::MAX));
        let settings = [
            (libc::M_ARENA_MAX, cores),
            (libc::M_MMAP_THRESHOLD, i32::try_from(MAPPED_LEN_BYTES_MIN).unwrap_or(i32::MAX)),
            (libc::M_TRIM_THRESHOLD, KEPT_LEN_BYTES_MAX),
        ];
        for (what, value) in settings {
            // SAFETY: `mallopt` takes two numbers and changes only the allocator's settings; a refused one stays as it
            // was.
            unsafe { libc::mallopt(what, value) };
        }
    }
}

/// Gives the free pages between live allocations back to the system. It holds an arena's lock while it walks through it.
pub fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: `malloc_trim` takes a number and changes no memory that is in use.
    unsafe {
        libc::malloc_trim(0)
    };
}

/// Starts the program again with huge pages for all of its heap, on which glibc decides when it starts: for `starling
/// sim`, whose thousand nodes lie in millions of small pieces. A simulation takes three quarters of the time then. What
/// is set in `GLIBC_TUNABLES` counts, and without glibc nothing happens.
pub fn restart_with_huge_pages() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        use std::os::unix::process::CommandExt as _;
        const TUNABLES: &str = "GLIBC_TUNABLES";
        let mut arguments = std::env::args_os();
        if let (None, Ok(program), Some(name)) = (std::env::var_os(TUNABLES), std::env::current_exe(), arguments.next())
        {
            let mut again = std::process::Command::new(program);
            // `exec` returns only if it fails; then the program goes on without huge pages.
            let _ = again.arg0(name).args(arguments).env(TUNABLES, "glibc.malloc.hugetlb=1").exec();
        }
    }
}

/// An allocator that leaves short allocations to the C library. Each longer one gets a mapping of its own with huge
/// pages, if Linux gives them on request (`madvise`). A training step of SmolLM2-135M allocates some 3 GB anew, which
/// is most of a million pages of 4 KiB, and reading weights for every token walks through as many pages.
///
/// glibc would take long allocations from an arena, too, if one has room. The request for huge pages would outlive them
/// there, and the next small allocation in that place would hold 2 MiB.
#[derive(Debug)]
pub struct HugePages;

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod mapped {
    //! Mappings of one allocation each.

    use super::MAPPED_LEN_BYTES_MIN;
    use std::alloc::Layout;
    use std::ptr;
    use std::sync::atomic::{AtomicUsize, Ordering};

    /// Every Linux has pages of at least this length, and a mapping begins with one.
    const PAGE_LEN_BYTES_MIN: usize = 4 << 10;

    /// Bytes of all mappings.
    pub(super) static LEN_BYTES: AtomicUsize = AtomicUsize::new(0);

    /// Whether an allocation of this layout is such a mapping.
    pub(super) fn holds(layout: Layout) -> bool {
        layout.size() >= MAPPED_LEN_BYTES_MIN && layout.align() <= PAGE_LEN_BYTES_MIN
    }

    /// Zeroed memory; null where there is none.
    pub(super) fn alloc(len_bytes: usize) -> *mut u8 {
        let (access, kind) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
        // SAFETY: a new mapping, at an address that the system chooses.
        let start = unsafe { libc::mmap(ptr::null_mut(), len_bytes, access, kind, -1, 0) };
        if start == libc::MAP_FAILED {
            return ptr::null_mut();
        }
        LEN_BYTES.fetch_add(len_bytes, Ordering::Relaxed);
        ask_for_huge_pages(start.cast(), len_bytes);
        start.cast()
    }

    /// # Safety
    /// `start` came from [`alloc`] or [`realloc`] with this length, and nobody uses it any more.
    pub(super) unsafe fn dealloc(start: *mut u8, len_bytes: usize) {
        // SAFETY: by the contract these pages are this allocation's alone.
        unsafe { libc::munmap(start.cast(), len_bytes) };
        LEN_BYTES.fetch_sub(len_bytes, Ordering::Relaxed);
    }

    /// Moves pages instead of bytes.
    ///
    /// # Safety
    /// As for [`dealloc`]; if null is returned, nothing has changed.
    pub(super) unsafe fn realloc(start: *mut u8, from_bytes: usize, to_bytes: usize) -> *mut u8 {
        // SAFETY: by the contract these pages are this allocation's alone.
        let moved = unsafe { libc::mremap(start.cast(), from_bytes, to_bytes, libc::MREMAP_MAYMOVE) };
        if moved == libc::MAP_FAILED {
            return ptr::null_mut();
        }
        LEN_BYTES.fetch_add(to_bytes, Ordering::Relaxed);
        LEN_BYTES.fetch_sub(from_bytes, Ordering::Relaxed);
        ask_for_huge_pages(moved.cast(), to_bytes);
        moved.cast()
    }

    /// Requests huge pages for the whole mapping: advice for a part would split it in two, which Linux does not move as
    /// one.
    fn ask_for_huge_pages(start: *mut u8, len_bytes: usize) {
        // SAFETY: the range is the mapping, and the advice changes none of its bytes. A refusal leaves small pages.
        unsafe { libc::madvise(start.cast(), len_bytes, libc::MADV_HUGEPAGE) };
    }
}

/// Other systems have no such mappings: the system allocator has everything.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
mod mapped {
    use std::alloc::Layout;

    pub(super) fn holds(_: Layout) -> bool {
        false
    }
    pub(super) fn alloc(_: usize) -> *mut u8 {
        std::ptr::null_mut()
    }
    pub(super) unsafe fn dealloc(_: *mut u8, _: usize) {}
    pub(super) unsafe fn realloc(_: *mut u8, _: usize, _: usize) -> *mut u8 {
        std::ptr::null_mut()
    }
}

// SAFETY: the layout alone decides whether `mapped` or the system allocator has an allocation, so each frees and grows
// its own; mappings do not overlap, and begin at a page, which is as much alignment as `holds` admits.
unsafe impl GlobalAlloc for HugePages {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if mapped::holds(layout) {
            return mapped::alloc(layout.size());
        }
        // SAFETY: the caller's contract is the same.
        unsafe { System.alloc(layout) }
    }
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if mapped::holds(layout) {
            return mapped::alloc(layout.size());
        }
        // SAFETY: as above.
        unsafe { System.alloc_zeroed(layout) }
    }
    unsafe fn dealloc(&self, start: *mut u8, layout: Layout) {
        if mapped::holds(layout) {
            // SAFETY: the layout says that the allocation came from `mapped`.
            return unsafe { mapped::dealloc(start, layout.size()) };
        }
        // SAFETY: as above.
        unsafe { System.dealloc(start, layout) };
    }
    unsafe fn realloc(&self, start: *mut u8, layout: Layout, len_bytes: usize) -> *mut u8 {
        // SAFETY: the caller vouches that the new length fits a layout of this alignment.
        let new = unsafe { Layout::from_size_align_unchecked(len_bytes, layout.align()) };
        match (mapped::holds(layout), mapped::holds(new)) {
            // SAFETY: the caller's contract is the same.
            (false, false) => return unsafe { System.realloc(start, layout, len_bytes) },
            (true, true) => {
                // SAFETY: the layout says that the allocation came from `mapped`.
                let moved = unsafe { mapped::realloc(start, layout.size(), len_bytes) };
                if !moved.is_null() {
                    return moved;
                }
            }
            _ => {}
        }
        // SAFETY: both are valid for the shorter length, and do not overlap; the old one is given back by its own
        // layout.
        unsafe {
            let moved = self.alloc(new);
            if !moved.is_null() {
                moved.copy_from_nonoverlapping(start, layout.size().min(len_bytes));
                self.dealloc(start, layout);
            }
            moved
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Heap {
    pub in_use_bytes: usize,
    pub free_bytes: usize,
}

/// The heap as it is now; `None` where the C library does not say. The call walks through all free memory, so it is for
/// people who look now and then.
#[must_use]
pub fn heap() -> Option<Heap> {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        // SAFETY: `mallinfo2` has this signature. It is looked up because glibc has it only since 2.33.
        let info = unsafe {
            let function = libc::dlsym(libc::RTLD_DEFAULT, c"mallinfo2".as_ptr());
            std::mem::transmute::<*mut libc::c_void, Option<extern "C" fn() -> libc::mallinfo2>>(function)?()
        };
        let mapped_bytes = mapped::LEN_BYTES.load(std::sync::atomic::Ordering::Relaxed);
        Some(Heap { in_use_bytes: info.uordblks + info.hblkhd + mapped_bytes, free_bytes: info.fordblks })
    }
    #[cfg(not(all(target_os = "linux", target_env = "gnu")))]
    None
}

#[cfg(test)]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod tests {
    use super::{HugePages, MAPPED_LEN_BYTES_MIN};
    use parking_lot::Mutex;
    use std::alloc::{GlobalAlloc, Layout};

    /// Both tests measure the whole process, so they run one after the other.
    static ALONE: Mutex<()> = Mutex::new(());

    #[test]
    fn what_is_allocated_is_in_use() {
        let _alone = ALONE.lock();
        let before = super::heap().map(|h| h.in_use_bytes);
        // Without `black_box` the compiler leaves out memory that nobody reads.
        let many = std::hint::black_box(vec![1_u8; 256 << 20]);
        let with = super::heap().map(|h| h.in_use_bytes);
        // Other tests allocate meanwhile, but not as much.
        assert!(with.zip(before).is_some_and(|(with, before)| with > before + many.len() / 2), "{before:?} {with:?}");
    }

    /// Resident memory in bytes.
    fn resident() -> usize {
        let status = std::fs::read_to_string("/proc/self/statm").unwrap();
        status.split(' ').nth(1).unwrap().parse::<usize>().unwrap() * 4096
    }

    /// Grows and shrinks across the length from which allocations are mappings.
    #[test]
    fn what_is_moved_keeps_its_bytes() {
        const MIN: usize = MAPPED_LEN_BYTES_MIN;
        let lengths = [1, MIN - 1, MIN, 5 * MIN + 7, 9 * MIN, 40 * MIN, 100];
        for align in [1, 64, 4096, 1 << 16] {
            let mut layout = Layout::from_size_align(8, align).unwrap();
            // SAFETY: the layout is not empty, all that is read was written or zeroed, and each allocation is freed by
            // its layout.
            unsafe {
                let mut start = HugePages.alloc_zeroed(layout);
                for len_bytes in lengths.into_iter().chain(lengths.into_iter().rev()) {
                    start.write(7);
                    start = HugePages.realloc(start, layout, len_bytes);
                    layout = Layout::from_size_align(len_bytes, align).unwrap();
                    assert!(!start.is_null() && start.addr().is_multiple_of(align));
                    assert_eq!(start.read(), 7);
                    start.add(len_bytes - 1).write(1);
                }
                HugePages.dealloc(start, layout);
            }
        }
        let whole = Layout::from_size_align(3 * MAPPED_LEN_BYTES_MIN, 8).unwrap();
        // SAFETY: as above.
        unsafe {
            let start = HugePages.alloc_zeroed(whole);
            assert!((0..whole.size()).all(|i| start.add(i).read() == 0));
            HugePages.dealloc(start, whole);
        }
    }

    #[test]
    fn freed_pages_between_others_go_back() {
        let _alone = ALONE.lock();
        let pieces: Vec<Vec<u8>> = (0..1 << 12).map(|_| std::hint::black_box(vec![1_u8; 64 << 10])).collect();
        // One piece in eight lives on, so that no arena shrinks to where it began.
        let (kept, freed): (Vec<_>, Vec<_>) = (0..).zip(pieces).partition(|(i, _): &(usize, Vec<u8>)| i % 8 == 0);
        let bytes: usize = freed.iter().map(|(_, piece)| piece.len()).sum();
        drop(freed);
        let before = resident();
        super::trim();
        let after = resident();
        assert!(after + bytes / 2 < before, "{before} {after}, freed {bytes}");
        drop(kept);
    }
}
