//! Memory limits of this process that `/proc/meminfo` does not show: those of its container, service and session.
//!
//! Linux keeps them in control groups. A process is in several, one inside another, and each may have a limit. There
//! are two versions of the interface, which may be mounted side by side: cgroups(7), and cgroup-v1/memory.rst and
//! cgroup-v2.rst of the kernel's documentation. `sysinfo` reads them too, but counts copies of files as used memory,
//! which fill every container in time.

use crate::Memory;
use std::fs;
use std::path::{Path, PathBuf};

/// Names of a version's files, and of lines in its `memory.stat`.
#[derive(Debug, PartialEq, Eq)]
struct Interface {
    /// Files with limits, of which the lowest one holds.
    limits: &'static [&'static str],
    used: &'static str,
    /// Lines for copies of files, mapped ones among them, which count as used memory. Files in a tmpfs are not in these
    /// lines, and cannot be given up.
    caches: [&'static str; 2],
}

const V1: Interface = Interface {
    limits: &["memory.limit_in_bytes"],
    used: "memory.usage_in_bytes",
    caches: ["total_active_file", "total_inactive_file"],
};
const V2: Interface = Interface {
    // Above `high` a process is slowed down until it hardly runs.
    limits: &["memory.max", "memory.high"],
    used: "memory.current",
    caches: ["active_file", "inactive_file"],
};

/// The limits of this process's own group and of the groups around it, as far out as they are visible. `root` is `/`.
pub(crate) fn limits(root: &Path) -> Vec<Memory> {
    let read = |path: &str| fs::read_to_string(root.join(path)).unwrap_or_default();
    let (groups, mounts) = (read("proc/self/cgroup"), read("proc/self/mountinfo"));
    let mounts: Vec<_> = mounts.lines().filter_map(Mount::read).collect();
    let mut limits = Vec::new();
    for (interface, group) in groups.lines().filter_map(group) {
        let Some((mount, inside)) = place(&mounts, interface, group) else { continue };
        let folder = root.join(mount.point.trim_start_matches('/'));
        let around = inside.ancestors().map(|group| folder.join(group));
        limits.extend(around.filter_map(|folder| limit(interface, &folder)));
    }
    limits
}

/// The group in a line of `/proc/self/cgroup`, `ID:CONTROLLERS:GROUP`, if the line is about memory.
fn group(line: &str) -> Option<(&'static Interface, &str)> {
    let mut fields = line.splitn(3, ':');
    let (_, controllers, group) = (fields.next()?, fields.next()?, fields.next()?);
    match controllers {
        "" => Some((&V2, group)),
        _ => controllers.split(',').any(|c| c == "memory").then_some((&V1, group)),
    }
}

/// A mounted tree of groups.
struct Mount<'a> {
    interface: &'static Interface,
    /// The outermost visible group.
    root: &'a str,
    /// Folder of that group.
    point: &'a str,
}

impl<'a> Mount<'a> {
    /// Reads a line of `/proc/self/mountinfo` (proc_pid_mountinfo(5)), if it is a mount of groups with memory.
    fn read(line: &'a str) -> Option<Self> {
        let (place, kind) = line.split_once(" - ")?;
        let mut place = place.split(' ').skip(3);
        let (root, point) = (place.next()?, place.next()?);
        let mut kind = kind.split(' ');
        let interface = match kind.next()? {
            "cgroup2" => &V2,
            "cgroup" if kind.nth(1)?.split(',').any(|option| option == "memory") => &V1,
            _ => return None,
        };
        Some(Self { interface, root, point })
    }
}

/// The mount that shows `group`, and the group's path in it. If a container sees only its own group, under another
/// name, that is the one.
fn place<'a, 'm>(
    mounts: &'m [Mount<'a>],
    interface: &'static Interface,
    group: &str,
) -> Option<(&'m Mount<'a>, PathBuf)> {
    let mut mounts = mounts.iter().filter(|m| m.interface == interface).peekable();
    let first = *mounts.peek()?;
    let shown = mounts.find_map(|m| Some((m, Path::new(group).strip_prefix(m.root).ok()?.to_owned())));
    Some(shown.unwrap_or((first, PathBuf::new())))
}

/// The limit of one group; `None` if it has none.
fn limit(interface: &Interface, folder: &Path) -> Option<Memory> {
    let read = |name: &str| fs::read_to_string(folder.join(name)).ok();
    // For no limit, version 2 has the text `max`, and version 1 a number beyond all memory.
    let number = |name: &str| read(name)?.trim().parse::<u64>().ok();
    let total_bytes = interface.limits.iter().filter_map(|name| number(name)).min()?;
    let stat = read("memory.stat").unwrap_or_default();
    let caches =
        stat.lines().filter_map(|line| line.split_once(' ')).filter(|(name, _)| interface.caches.contains(name));
    let cached: u64 = caches.filter_map(|(_, bytes)| bytes.parse::<u64>().ok()).sum();
    let used = number(interface.used).unwrap_or(0).saturating_sub(cached);
    Some(Memory { total_bytes, free_bytes: total_bytes.saturating_sub(used) })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// The tightest limit on a machine with these files: `(path, text)`.
    fn tightest(files: &[(&str, &str)]) -> Option<(u64, u64)> {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let file = root.path().join(path);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }
        let limit = limits(root.path()).into_iter().reduce(Memory::min)?;
        Some((limit.total_bytes / MIB, limit.free_bytes / MIB))
    }

    const V2_MOUNT: &str = "24 18 0:22 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";

    #[test]
    fn a_container_sees_its_own_group_as_the_outermost() {
        let files = [
            ("proc/self/cgroup", "0::/\n"),
            ("proc/self/mountinfo", V2_MOUNT),
            ("sys/fs/cgroup/memory.max", "2147483648\n"),
            ("sys/fs/cgroup/memory.high", "max\n"),
            ("sys/fs/cgroup/memory.current", "1610612736\n"),
            // The kernel gives up a gigabyte of file copies when a process asks for memory.
            ("sys/fs/cgroup/memory.stat", "anon 536870912\ninactive_file 805306368\nactive_file 268435456\n"),
        ];
        assert_eq!(tightest(&files), Some((2048, 1536)));
    }

    #[test]
    fn mapped_weights_are_free_and_files_in_a_tmpfs_are_not() {
        let stat = "anon 1073741824\nfile 3221225472\nfile_mapped 2147483648\nshmem 1073741824\n\
                    inactive_file 0\nactive_file 2147483648\n";
        let files = [
            ("proc/self/cgroup", "0::/\n"),
            ("proc/self/mountinfo", V2_MOUNT),
            ("sys/fs/cgroup/memory.max", "4294967296\n"),
            ("sys/fs/cgroup/memory.current", "4294967296\n"),
            ("sys/fs/cgroup/memory.stat", stat),
        ];
        assert_eq!(tightest(&files), Some((4096, 2048)));
    }

    #[test]
    fn of_limits_around_each_other_the_tightest_holds_and_the_fullest() {
        let files = [
            ("proc/self/cgroup", "0::/system.slice/starling.service\n"),
            ("proc/self/mountinfo", V2_MOUNT),
            ("sys/fs/cgroup/system.slice/starling.service/memory.max", "max\n"),
            ("sys/fs/cgroup/system.slice/starling.service/memory.high", "1073741824\n"),
            ("sys/fs/cgroup/system.slice/starling.service/memory.current", "104857600\n"),
            // Other services use a part of the limit that they have in common.
            ("sys/fs/cgroup/system.slice/memory.max", "4294967296\n"),
            ("sys/fs/cgroup/system.slice/memory.current", "4189061120\n"),
        ];
        assert_eq!(tightest(&files), Some((1024, 101)));
    }

    #[test]
    fn the_first_version_is_read_inside_and_outside_of_containers() {
        let own = "12:cpuset:/docker/ab\n4:cpu,memory:/docker/ab\n0::/\n";
        let mount = |root: &str| {
            format!(
                "33 32 0:30 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n\
                 36 32 0:33 {root} /sys/fs/cgroup/memory rw,relatime master:17 - cgroup cgroup rw,memory\n\
                 42 32 0:39 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw\n"
            )
        };
        for (root, folder) in [("/docker/ab", ""), ("/", "docker/ab/"), ("/../..", "")] {
            let file = |name: &str| format!("sys/fs/cgroup/memory/{folder}{name}");
            let files = [
                ("proc/self/cgroup", own),
                ("proc/self/mountinfo", &mount(root)),
                (&file("memory.limit_in_bytes"), "3221225472\n"),
                (&file("memory.usage_in_bytes"), "2147483648\n"),
                (&file("memory.stat"), "active_file 7\ntotal_active_file 1073741824\ntotal_inactive_file 0\n"),
            ];
            assert_eq!(tightest(&files), Some((3072, 2048)), "{root}");
        }
    }

    #[test]
    fn without_groups_or_limits_there_is_none() {
        assert_eq!(tightest(&[]), None);
        assert_eq!(tightest(&[("proc/self/cgroup", "0::/\n"), ("proc/self/mountinfo", V2_MOUNT)]), None);
        let unlimited = [
            ("proc/self/cgroup", "0::/a\n"),
            ("proc/self/mountinfo", V2_MOUNT),
            ("sys/fs/cgroup/a/memory.max", "max\n"),
            ("sys/fs/cgroup/a/memory.current", "1\n"),
        ];
        assert_eq!(tightest(&unlimited), None);
    }
}
