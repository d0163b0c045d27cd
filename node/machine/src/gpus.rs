//! The GPUs that Linux shows, whether or not Vulkan finds them.

use std::fs::{self, OpenOptions};
use std::path::Path;

/// PCI vendor ids, as sysfs prints them. Render nodes of other vendors are mostly virtual displays.
const VENDORS: [(&str, &str); 2] = [("0x1002", "AMD"), ("0x8086", "Intel")];

#[derive(Debug, Default)]
pub struct Hardware {
    /// Version of NVIDIA's driver, if there is one.
    pub nvidia_driver: Option<String>,
    /// Whether this is WSL2 with the host's GPU.
    pub wsl: bool,
    pub render_nodes: Vec<RenderNode>,
}

/// The device file through which the Vulkan driver reaches an AMD or Intel GPU.
#[derive(Debug)]
pub struct RenderNode {
    pub path: String,
    pub vendor: &'static str,
    /// Why this process cannot open it.
    pub error: Option<std::io::Error>,
}

impl Hardware {
    /// `None` on systems where only the graphics API tells of GPUs.
    #[must_use]
    pub fn of_this_machine() -> Option<Self> {
        cfg!(target_os = "linux").then(|| Self::find(Path::new("/")))
    }

    /// Reads `/proc`, `/dev` and `/sys` below `root`.
    pub fn find(root: &Path) -> Self {
        let reported = fs::read_to_string(root.join("proc/driver/nvidia/version")).ok();
        let files = fs::read_dir(root.join("dev/dri")).into_iter().flatten().flatten();
        let mut render_nodes: Vec<_> = files.filter_map(|file| render_node(root, file.file_name().to_str()?)).collect();
        render_nodes.sort_by(|a, b| a.path.cmp(&b.path));
        Self {
            nvidia_driver: reported.map(|reported| version(&reported).unwrap_or("of an unknown version").to_owned()),
            wsl: root.join("dev/dxg").exists(),
            render_nodes,
        }
    }
}

fn render_node(root: &Path, name: &str) -> Option<RenderNode> {
    if !name.starts_with("renderD") {
        return None;
    }
    let id = fs::read_to_string(root.join(format!("sys/class/drm/{name}/device/vendor"))).ok()?;
    let (_, vendor) = VENDORS.into_iter().find(|(known, _)| *known == id.trim())?;
    // Opened as drivers do: the file's mode does not show ACLs, or the device filter of a service or container.
    let error = OpenOptions::new().read(true).write(true).open(root.join("dev/dri").join(name)).err();
    Some(RenderNode { path: format!("/dev/dri/{name}"), vendor, error })
}

/// The version in `NVRM version: NVIDIA UNIX x86_64 Kernel Module  535.104.05  Sat Aug 19 …`.
fn version(reported: &str) -> Option<&str> {
    let is_version = |word: &&str| word.contains('.') && word.split('.').all(|part| part.parse::<u32>().is_ok());
    reported.lines().next()?.split_whitespace().find(is_version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_driver_tells_its_version() {
        let old =
            "NVRM version: NVIDIA UNIX x86_64 Kernel Module  470.57.02  Tue Jul 13 16:14:05 UTC 2021\nGCC version:";
        let new = "NVRM version: NVIDIA UNIX Open Kernel Module for x86_64  580.65.06  Release Build  (dvs@u24)";
        assert_eq!([old, new].map(version), [Some("470.57.02"), Some("580.65.06")]);
    }
}
