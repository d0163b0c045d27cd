//! The process table of macOS and Windows.

use super::Entry;
use std::collections::BTreeMap;
use std::time::Duration;
use sysinfo::{Pid, Process, ProcessRefreshKind, ProcessesToUpdate, System};

pub(super) fn read() -> BTreeMap<u32, Entry> {
    let mut system = System::new();
    system.refresh_processes_specifics(ProcessesToUpdate::All, true, ProcessRefreshKind::nothing().with_cpu());
    let entry = |process: &Process| Entry {
        parent: process.parent().map_or(0, Pid::as_u32),
        // An agent leads a session as well as a group. On Windows the word means a login.
        group: process.session_id().filter(|_| cfg!(unix)).map_or(0, Pid::as_u32),
        cpu_time: Duration::from_millis(process.accumulated_cpu_time()),
    };
    system.processes().iter().map(|(pid, process)| (pid.as_u32(), entry(process))).collect()
}

/// Resident memory: 0 for a process that has ended.
#[cfg(unix)]
#[must_use]
pub fn memory_len_bytes(pid: u32) -> u64 {
    let (mut system, pid, what) = (System::new(), Pid::from_u32(pid), ProcessRefreshKind::nothing().with_memory());
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), true, what);
    system.process(pid).map_or(0, Process::memory)
}

/// The working set: 0 for a process that has ended. `sysinfo` would list all processes for it.
#[cfg(windows)]
#[must_use]
pub fn memory_len_bytes(pid: u32) -> u64 {
    use crate::win32::{owned, size};
    use std::os::windows::io::AsRawHandle;
    use windows_sys::Win32::System::ProcessStatus::{K32GetProcessMemoryInfo, PROCESS_MEMORY_COUNTERS};
    use windows_sys::Win32::System::Threading::{OpenProcess, PROCESS_QUERY_LIMITED_INFORMATION};
    let mut counters = PROCESS_MEMORY_COUNTERS::default();
    let len = size(&counters);
    // SAFETY: the handle is new, and the call writes at most the given size.
    unsafe {
        if let Ok(process) = owned(OpenProcess(PROCESS_QUERY_LIMITED_INFORMATION, 0, pid)) {
            K32GetProcessMemoryInfo(process.as_raw_handle(), &raw mut counters, len);
        }
    }
    counters.WorkingSetSize as u64
}
