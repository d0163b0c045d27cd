//! The functions of `linux.rs` on macOS and Windows. What these systems do not tell is empty.

use std::net::Ipv4Addr;
use std::path::{Component, Path, PathBuf, Prefix};
use sysinfo::{DiskRefreshKind, Disks, System};

#[derive(Debug, Default)]
pub struct CpuLoad(System);

impl CpuLoad {
    pub fn free_share(&mut self) -> f64 {
        self.0.refresh_cpu_usage();
        1.0 - f64::from(self.0.global_cpu_usage()) / 100.0
    }
}

#[must_use]
pub fn default_gateway() -> Option<Ipv4Addr> {
    netdev::get_default_gateway().ok()?.ipv4.first().copied()
}

#[must_use]
pub fn file_system(directory: &Path) -> Option<String> {
    let directory = crate::files::canonicalize(directory).ok()?;
    // A network drive's letter resolves to its share.
    if let Some(Component::Prefix(prefix)) = directory.components().next()
        && matches!(prefix.kind(), Prefix::UNC(..) | Prefix::VerbatimUNC(..))
    {
        return Some("smbfs".into());
    }
    let disks = Disks::new_with_refreshed_list_specifics(DiskRefreshKind::nothing());
    let around = disks.iter().filter(|disk| directory.starts_with(disk.mount_point()));
    Some(around.max_by_key(|disk| disk.mount_point().as_os_str().len())?.file_system().display().to_string())
}

#[must_use]
pub fn swapped_bytes() -> u64 {
    0
}

#[must_use]
pub fn cpuinfo() -> String {
    String::new()
}

#[must_use]
pub fn stderr_link(_pid: u32) -> Option<PathBuf> {
    None
}
