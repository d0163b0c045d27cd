//! What a process does to itself.

use std::io;
use std::path::Path;
#[cfg(windows)]
use windows_sys::Win32::System::Threading::*;

/// Ends the process without running the destructors of C++ libraries, and without flushing anything.
pub fn exit_now(code: u8) -> ! {
    // SAFETY: these calls take numbers and do not return.
    unsafe {
        cfg_select! {
            unix => libc::_exit(code.into()),
            windows => {
                TerminateProcess(GetCurrentProcess(), code.into());
                ExitProcess(code.into())
            }
        }
    }
}

/// Makes the process fail when it needs more than `bytes`: of address space on Linux, of memory elsewhere.
///
/// # Errors
/// The system's error.
#[cfg(target_os = "linux")]
pub fn limit_memory(bytes: usize) -> io::Result<()> {
    let limit = libc::rlimit { rlim_cur: bytes as u64, rlim_max: bytes as u64 };
    // SAFETY: `limit` lives across the call.
    if unsafe { libc::setrlimit(libc::RLIMIT_AS, &raw const limit) } == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// macOS refuses such a limit and Wine ignores it, so a thread watches as well.
///
/// # Errors
/// The system's error.
#[cfg(not(target_os = "linux"))]
pub fn limit_memory(bytes: usize) -> io::Result<()> {
    #[cfg(windows)]
    crate::win32::Job::new(Some(bytes))?.enter()?;
    let watch = move || {
        while crate::processes::memory_len_bytes(std::process::id()) <= bytes as u64 {
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
        exit_now(1);
    };
    std::thread::Builder::new().name("memory-limit".into()).spawn(watch).map(drop)
}

/// Lowers the priority of the calling thread and of all that it starts, a library's included.
pub fn set_nice(nice: i32) {
    if nice > 0 {
        // SAFETY: these calls take numbers. A refusal leaves the priority as it is.
        unsafe {
            #[cfg(unix)]
            libc::setpriority(libc::PRIO_PROCESS, 0, nice.min(19));
            #[cfg(windows)]
            SetPriorityClass(GetCurrentProcess(), BELOW_NORMAL_PRIORITY_CLASS);
        }
    }
}

/// Lets the libraries in `directory` find those beside them. On Unix their rpath does that.
pub fn search_libraries_in(directory: &Path) {
    #[cfg(windows)]
    // SAFETY: the text ends with a zero, and the call copies it.
    unsafe {
        let directory = std::path::absolute(directory).unwrap_or_default();
        windows_sys::Win32::System::LibraryLoader::SetDllDirectoryW(crate::win32::wide(directory).as_ptr());
    }
    #[cfg(unix)]
    let _ = directory;
}
