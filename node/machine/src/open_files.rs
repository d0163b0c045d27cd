//! The number of files that this process may have open, connections included.

use std::io;

/// macOS refuses a soft limit above its `OPEN_MAX`, also where it says that there is no hard one: setrlimit(2).
#[cfg(unix)]
const OPEN_MAX: u64 = 10_240;

/// The soft limit, which is the one that is enforced.
///
/// # Errors
/// The system's error.
pub fn open_files() -> io::Result<u64> {
    cfg_select! {
        unix => limit().map(|limit| limit.rlim_cur),
        // The kernel's fixed limit on handles.
        windows => Ok(1 << 24),
    }
}

#[cfg(windows)]
pub use open_files as raise_open_files;

/// Raises the soft limit as far as this user may, and returns it. A login sets it low only for programs that use
/// `select`, which cannot handle files beyond the 1024th: systemd.exec(5), `LimitNOFILE=`. Code that starts such a
/// program lowers it again.
///
/// # Errors
/// The system's error. The limit is unchanged then.
#[cfg(unix)]
pub fn raise_open_files() -> io::Result<u64> {
    let before = limit()?;
    let mut refused = None;
    for wanted in [before.rlim_max, before.rlim_max.min(OPEN_MAX)] {
        if wanted <= before.rlim_cur {
            break;
        }
        let limit = libc::rlimit { rlim_cur: wanted, ..before };
        // SAFETY: `limit` lives across the call.
        if unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) } == 0 {
            return Ok(wanted);
        }
        refused = Some(io::Error::last_os_error());
    }
    refused.map_or(Ok(before.rlim_cur), Err)
}

#[cfg(unix)]
fn limit() -> io::Result<libc::rlimit> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` lives across the call.
    match unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) } {
        0 => Ok(limit),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use super::*;

    #[test]
    fn a_low_soft_limit_is_raised_to_the_hard_one() {
        let before = limit().unwrap();
        // Low enough to be raised, and enough for the tests beside this one.
        let low = libc::rlimit { rlim_cur: before.rlim_max.min(200), ..before };
        // SAFETY: `low` lives across the call.
        assert_eq!(unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const low) }, 0);
        let raised = raise_open_files().unwrap();
        assert_eq!(raised, open_files().unwrap());
        assert!(raised == before.rlim_max || raised == OPEN_MAX, "{raised} of {}", before.rlim_max);
        assert_eq!(raise_open_files().unwrap(), raised, "again changes nothing");
    }
}
