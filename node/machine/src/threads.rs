//! Threads for computation, which yield to those that move messages.

use std::time::Duration;
#[cfg(windows)]
use windows_sys::Win32::System::Threading::*;

/// A pool of `threads` threads named `name-<i>`, each at niceness `nice`.
///
/// # Errors
/// The operating system refused a thread.
pub fn pool(threads: usize, nice: i32, name: &'static str) -> Result<rayon::ThreadPool, rayon::ThreadPoolBuildError> {
    rayon::ThreadPoolBuilder::new()
        .num_threads(threads.max(1))
        .thread_name(move |i| format!("{name}-{i}"))
        .start_handler(move |_| set_nice(nice))
        .build()
}

/// Lowers the scheduling priority of the calling thread, so that heartbeats of the same process go first.
pub fn set_nice(nice: i32) {
    #[cfg(target_os = "linux")]
    if nice > 0 {
        // SAFETY: setpriority takes plain integers; on Linux (PRIO_PROCESS, 0) means the calling thread.
        let rc = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, nice.min(19)) };
        if rc != 0 {
            tracing::warn!(nice, error = %std::io::Error::last_os_error(), "thread priority not changed");
        }
    }
    #[cfg(windows)]
    if nice > 0 {
        // SAFETY: the call takes numbers. A refusal leaves the priority as it is.
        unsafe { SetThreadPriority(GetCurrentThread(), THREAD_PRIORITY_LOWEST) };
    }
    // A lower class would move the thread to the efficiency cores.
    #[cfg(target_os = "macos")]
    let _ = nice;
}

/// The CPU time of the calling thread.
#[cfg(unix)]
#[must_use]
pub fn cpu_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes to `time` and nothing else; if it fails, that stays zero.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    Duration::new(time.tv_sec.try_into().unwrap_or_default(), time.tv_nsec.try_into().unwrap_or_default())
}

#[cfg(windows)]
#[must_use]
pub fn cpu_time() -> Duration {
    let [mut created, mut ended, mut kernel, mut user] = [Default::default(); 4];
    // SAFETY: the call writes these four times; if it fails, they stay zero.
    unsafe { GetThreadTimes(GetCurrentThread(), &raw mut created, &raw mut ended, &raw mut kernel, &raw mut user) };
    let ticks = [kernel, user].map(|time| u64::from(time.dwHighDateTime) << 32 | u64::from(time.dwLowDateTime));
    Duration::from_micros((ticks[0] + ticks[1]) / 10)
}
