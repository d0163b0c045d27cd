//! What `/proc` tells. `sysinfo` counts threads at low priority as load, and leaves out network file systems.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

/// Measures the load of all CPUs between two calls.
#[derive(Debug, Default)]
pub struct CpuLoad {
    /// Ticks so far, free and total.
    seen: (u64, u64),
}

impl CpuLoad {
    /// The share of CPU time since the last call that was idle, or used by threads that give way.
    pub fn free_share(&mut self) -> f64 {
        let (free, all) =
            processor_time(&std::fs::read_to_string("/proc/stat").unwrap_or_default()).unwrap_or_default();
        let (free_before, all_before) = std::mem::replace(&mut self.seen, (free, all));
        if all > all_before { free.saturating_sub(free_before) as f64 / (all - all_before) as f64 } else { 1.0 }
    }
}

/// Processor time in `/proc/stat`, in ticks: idle, waiting for disks or at low priority; and total.
fn processor_time(stat: &str) -> Option<(u64, u64)> {
    let fields = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace().map(|field| field.parse().ok());
    // user, nice, system, idle, iowait, irq, softirq, steal: the later fields are counted in the first two.
    let times: Vec<u64> = fields.take(8).collect::<Option<_>>()?;
    Some((times.get(1)? + times.get(3)? + times.get(4)?, times.iter().sum()))
}

#[must_use]
pub fn default_gateway() -> Option<Ipv4Addr> {
    gateway_in(&std::fs::read_to_string("/proc/net/route").ok()?)
}

/// The gateway of the default route in Linux's table, whose numbers are hexadecimal and in the machine's order.
fn gateway_in(routes: &str) -> Option<Ipv4Addr> {
    routes.lines().skip(1).find_map(|line| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let [_, "00000000", gateway, ..] = fields[..] else { return None };
        let gateway = u32::from_str_radix(gateway, 16).ok().filter(|gateway| *gateway != 0)?;
        Some(Ipv4Addr::from(gateway.to_ne_bytes()))
    })
}

/// The type of the file system with `directory`, such as `ext4`.
#[must_use]
pub fn file_system(directory: &Path) -> Option<String> {
    file_system_in(&std::fs::read_to_string("/proc/self/mountinfo").ok()?, &directory.canonicalize().ok()?)
}

/// The kind of the file system on which `folder` lies, by the lines of `/proc/self/mountinfo` (proc_pid_mountinfo(5)).
fn file_system_in(mounts: &str, folder: &Path) -> Option<String> {
    let mount = |line: &str| {
        let (target, kind) = line.split_once(" - ")?;
        let point = target.split(' ').nth(4)?.replace("\\040", " ");
        Some((point, kind.split(' ').next()?.to_owned()))
    };
    let around = mounts.lines().filter_map(mount).filter(|(point, _)| folder.starts_with(point));
    // Of mounts at one place the last one counts.
    around.max_by_key(|(point, _)| point.len()).map(|(_, kind)| kind)
}

/// `VmSwap` of this process, proc_pid_status(5).
#[must_use]
pub fn swapped_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmSwap:"));
    line.and_then(|line| line.trim().trim_end_matches(" kB").parse::<u64>().ok()).map_or(0, |kib| kib << 10)
}

/// The text of `/proc/cpuinfo`.
#[must_use]
pub fn cpuinfo() -> String {
    std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default()
}

/// A symbolic link to the standard error of a process.
#[must_use]
pub fn stderr_link(pid: u32) -> Option<PathBuf> {
    Some(format!("/proc/{pid}/fd/2").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = "22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
        40 22 0:40 / /home rw shared:5 - nfs4 server:/home rw\n41 22 0:41 / /mnt/my\\040disk rw - fuse.sshfs a:/ rw\n";

    #[test]
    fn the_innermost_mount_tells_the_file_system() {
        let of = |folder: &str| file_system_in(MOUNTS, Path::new(folder)).unwrap();
        let kinds = ["/var/lib/starling", "/home/me/.starling", "/homely", "/mnt/my disk/x"].map(of);
        assert_eq!(kinds, ["ext4", "nfs4", "ext4", "fuse.sshfs"]);
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn the_gateway_is_that_of_the_default_route() {
        let routes = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
                      docker0\t000011AC\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0\n\
                      eth0\t00000000\t0102A8C0\t0003\t0\t0\t100\t00000000\t0\t0\t0\n";
        assert_eq!(gateway_in(routes), Some(Ipv4Addr::new(192, 168, 2, 1)));
        assert_eq!(gateway_in(routes.rsplit_once("eth0").unwrap().0), None);
    }

    #[test]
    fn processors_are_read_as_the_kernel_writes_them() {
        let stat = "cpu  100 50 25 800 20 1 4 0 0 0\ncpu0 1 2 3 4 5 6 7 8 0 0\n";
        assert_eq!(processor_time(stat), Some((870, 1000)));
        assert_eq!(processor_time(""), None);
    }
}
