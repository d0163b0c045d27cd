//! Threads for computation, which yield to those that move messages.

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
    #[cfg(not(target_os = "linux"))]
    let _ = nice;
}
