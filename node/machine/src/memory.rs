//! The memory that this process may use.

use crate::control_groups;
use std::path::Path;
use sysinfo::{MemoryRefreshKind, System};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    /// The size of the memory, or the limit on it.
    pub total_bytes: u64,
    /// Memory that is available now, including copies of files, which the kernel gives up for it.
    pub free_bytes: u64,
}

impl Memory {
    /// The smaller number of each field: the tightest limit need not be the fullest.
    #[must_use]
    pub fn min(self, other: Self) -> Self {
        Self { total_bytes: self.total_bytes.min(other.total_bytes), free_bytes: self.free_bytes.min(other.free_bytes) }
    }
}

/// The memory that this process may use: the machine's, or the part that its container, service or session leaves.
/// Takes some system calls; the result is not cached.
#[must_use]
pub fn memory() -> Memory {
    let mut system = System::new();
    system.refresh_memory_specifics(MemoryRefreshKind::nothing().with_ram());
    let total_bytes = system.total_memory();
    // On macOS, sysinfo counts other programs' active pages as available.
    let free_bytes = if cfg!(target_os = "macos") {
        total_bytes.saturating_sub(system.used_memory())
    } else {
        system.available_memory()
    };
    let machine = Memory { total_bytes, free_bytes };
    cfg!(target_os = "linux")
        .then(|| control_groups::limits(Path::new("/")))
        .into_iter()
        .flatten()
        .fold(machine, Memory::min)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_memory_here_and_some_of_it_is_free() {
        let Memory { total_bytes, free_bytes } = memory();
        assert!(free_bytes > 0 && free_bytes <= total_bytes, "{free_bytes} of {total_bytes}");
    }
}
