//! The process table in `/proc`. `sysinfo` tells neither anonymous memory nor the CPU time of ended children.

use super::Entry;
use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

/// Takes about 10 µs a process. Empty if `/proc` is not mounted.
pub(super) fn read() -> BTreeMap<u32, Entry> {
    let pids = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    // A process that ended meanwhile has no file any more.
    pids.filter_map(|pid| Some((pid, parse(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)?))).collect()
}

/// Fields of `/proc/PID/stat`, proc(5). The name may hold anything but ends with the last parenthesis.
fn parse(stat: &str) -> Option<Entry> {
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_ascii_whitespace().collect();
    let number = |at: usize| fields.get(at)?.parse::<u64>().ok();
    Some(Entry {
        parent: fields.get(1)?.parse().ok()?,
        group: fields.get(2)?.parse().ok()?,
        cpu_time: Duration::from_millis((11..=14).filter_map(number).sum::<u64>() * 1000 / ticks_per_second()),
    })
}

/// Resident memory without shared pages: 0 for a process that has ended.
#[must_use]
pub fn memory_len_bytes(pid: u32) -> u64 {
    let pages = fs::read_to_string(format!("/proc/{pid}/statm")).unwrap_or_default();
    let mut pages = pages.split_ascii_whitespace().skip(1).map(|n| n.parse::<u64>().unwrap_or(0));
    let (resident, shared) = (pages.next().unwrap_or(0), pages.next().unwrap_or(0));
    resident.saturating_sub(shared) * system(libc::_SC_PAGESIZE, 4096)
}

fn ticks_per_second() -> u64 {
    system(libc::_SC_CLK_TCK, 100)
}

fn system(name: libc::c_int, usual: u64) -> u64 {
    // SAFETY: `sysconf` has no preconditions.
    u64::try_from(unsafe { libc::sysconf(name) }).ok().filter(|n| *n > 0).unwrap_or(usual)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_blanks_and_parentheses_does_not_shift_the_fields() {
        let stat = "17 (a) b (c) S 5 9 9 0 -1 4194304 100 0 0 0 3 4 10 20 20 0 1 0 100 0 0";
        assert_eq!(parse(stat), Some(Entry { parent: 5, group: 9, cpu_time: Duration::from_millis(370) }));
        assert_eq!(parse("17 (a"), None);
    }
}
