//! Read-only mappings whose file can neither crash the process by shrinking nor stay behind after its deletion.

use memmap2::Mmap;
use std::fs::File;
use std::io;

/// Its fields are dropped in this order.
#[derive(Debug)]
pub struct Mapping {
    #[cfg(unix)]
    registration: super::bus_errors::Registration,
    map: Mmap,
    #[cfg(windows)]
    _cleanup: Cleanup,
}

impl Mapping {
    /// # Safety
    /// If the file changes, so do the bytes. The caller must then discard what it has made of them.
    pub unsafe fn new(file: &File) -> io::Result<Self> {
        // SAFETY: this function's contract.
        let map = unsafe { Mmap::map(file)? };
        Ok(Self {
            #[cfg(unix)]
            registration: super::bus_errors::Registration::new(&map)?,
            map,
            #[cfg(windows)]
            _cleanup: Cleanup,
        })
    }

    /// Whether a page could not be read, so that all bytes have become zeros. Windows lets no mapped file shrink.
    #[must_use]
    pub fn has_faulted(&self) -> bool {
        cfg_select! {
            unix => self.registration.has_faulted(),
            windows => false,
        }
    }

    /// Stops counting the pages that were read as this process's memory. The page cache keeps them.
    pub fn release_pages(&self) {
        // SAFETY: the mapping is shared and read-only, so a later read finds the same bytes.
        unsafe {
            #[cfg(unix)]
            let _hint = self.map.unchecked_advise(memmap2::UncheckedAdvice::DontNeed);
            // Unlocking pages that are not locked takes them out of the working set.
            #[cfg(windows)]
            windows_sys::Win32::System::Memory::VirtualUnlock(self.map.as_ptr().cast(), self.map.len());
        }
    }
}

impl std::ops::Deref for Mapping {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.map
    }
}

#[cfg(windows)]
#[derive(Debug)]
struct Cleanup;

#[cfg(windows)]
impl Drop for Cleanup {
    fn drop(&mut self) {
        super::sys::delete_unlinked();
    }
}
