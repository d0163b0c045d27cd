//! A cgroup that limits the memory of one node, in version 1 or 2 of Linux's interface.

use anyhow::{Context, bail};
use std::path::{Path, PathBuf};
use std::process::Command;

const MOUNT: &str = "/sys/fs/cgroup";

/// Dropping it removes it, once its processes have ended.
#[derive(Debug)]
pub(super) struct Cgroup(PathBuf);

impl Cgroup {
    /// Creates a cgroup in `parent`, by default in that of this process, whose own limits go on holding.
    pub(super) fn create(parent: Option<&Path>, name: &str, limit_bytes: u64) -> anyhow::Result<Self> {
        starling_machine::Capability::ControlGroups.check()?;
        let parent = match parent {
            Some(parent) => parent.to_owned(),
            None => own(&std::fs::read_to_string("/proc/self/cgroup")?).context("this process is in no cgroup")?,
        };
        let path = parent.join(format!("starling-bench-{}-{name}", std::process::id()));
        std::fs::create_dir(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let group = Self(path);
        // Without swap the limit means what it says. Version 1 limits the sum of the two.
        let (memory, swap) = if group.0.join("memory.max").exists() {
            ("memory.max", ("memory.swap.max", 0))
        } else if group.0.join("memory.limit_in_bytes").exists() {
            ("memory.limit_in_bytes", ("memory.memsw.limit_in_bytes", limit_bytes))
        } else {
            bail!(
                "{}: expected a cgroup whose children have the memory controller; name one with --cgroup",
                parent.display()
            );
        };
        for (file, bytes) in [(memory, limit_bytes), swap] {
            let path = group.0.join(file);
            if path.exists() {
                std::fs::write(&path, bytes.to_string()).with_context(|| format!("cannot write {}", path.display()))?;
            }
        }
        Ok(group)
    }

    /// Makes `command` enter the cgroup before its program starts, since a node reads its limit first.
    pub(super) fn confine(&self, command: &mut Command) -> anyhow::Result<()> {
        Ok(starling_machine::child::enter_cgroup(command, &self.0)?)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // A node's helper processes end a moment after it.
        for _ in 0..100 {
            if std::fs::remove_dir(&self.0).is_ok() {
                return;
            }
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
        tracing::warn!(path = %self.0.display(), "the cgroup was not removed");
    }
}

/// The directory of the cgroup that has the memory controller, by the lines `ID:CONTROLLERS:PATH` of
/// `/proc/self/cgroup`. Where both versions are mounted, the first one has it.
fn own(lines: &str) -> Option<PathBuf> {
    let path_of = |controller: &str| {
        let mut groups = lines.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let (_, path) = groups.find(|(controllers, _)| controllers.split(',').any(|name| name == controller))?;
        Some(Path::new(MOUNT).join(controller).join(path.trim_start_matches('/')))
    };
    path_of("memory").or_else(|| path_of(""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_cgroup_is_found_in_both_versions() {
        assert_eq!(own("5:devices:/\n4:memory:/a/b\n0::/c\n"), Some("/sys/fs/cgroup/memory/a/b".into()));
        assert_eq!(own("0::/user.slice/a.scope\n"), Some("/sys/fs/cgroup/user.slice/a.scope".into()));
        assert_eq!(own("5:devices:/\n"), None);
    }
}
