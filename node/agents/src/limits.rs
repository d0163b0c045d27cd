//! Limits of an episode's processes together, and the thread that watches them.
//!
//! The kernel's own limits (`setrlimit`) hold for each process alone, and the one on processes not for root. So the use
//! of a whole process tree is measured four times a second, and the tree is killed if it exceeds a limit.

use crate::scratch;
use parking_lot::{Condvar, Mutex};
use starling_machine::Capability;
use starling_machine::child::ProcessTree;
use starling_machine::files::allocated_bytes;
use starling_machine::processes::{ProcessTable, Usage};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

/// How often the process table is read while programs run: 10 µs a process of the machine each time.
const BEAT: Duration = Duration::from_millis(250);
/// Scratch folders are walked at each fourth beat: a walk costs a system call a file.
const BEATS_PER_WALK: u32 = 4;
/// Most files of a scratch folder, whatever their size: the walk has to end.
pub(crate) const SCRATCH_FILES_MAX: u64 = 100_000;

/// Limits of an episode; `None` for none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Most memory of all processes together, without files in memory. Default none. It is measured each 250 ms: a
    /// program that takes a gigabyte between two measurements has it for that long.
    pub memory_len_bytes: Option<u64>,
    /// Most processes at a time. Default 256: enough for a build, little for a fork bomb.
    pub processes: Option<u64>,
    /// Most processor time of all processes together; a worker's counts from its start. Default none: `time_limit` ends
    /// programs that hang.
    pub cpu_time: Option<Duration>,
    /// Most bytes in the scratch folder. Default 4 GiB. It is measured once a second.
    pub scratch_len_bytes: Option<u64>,
    /// Largest file that a process may write (`RLIMIT_FSIZE`). Default 1 GiB; none on Windows.
    pub file_len_bytes: Option<u64>,
    /// Most open files of a process (`RLIMIT_NOFILE`). Default 1024; none on Windows.
    pub open_files: Option<u64>,
}

impl Default for Limits {
    fn default() -> Self {
        let limits_files = Capability::FileLimits.check().is_ok();
        Self {
            memory_len_bytes: None,
            processes: Some(256),
            cpu_time: None,
            scratch_len_bytes: Some(4 << 30),
            file_len_bytes: limits_files.then_some(1 << 30),
            open_files: limits_files.then_some(1024),
        }
    }
}

impl Limits {
    fn exceeded_by(&self, used: Usage) -> Option<Excess> {
        let over = |what, got: u64, max: Option<u64>| max.filter(|max| got > *max).map(|max| Excess { what, got, max });
        over(Resource::Processes, used.processes, self.processes)
            .or_else(|| over(Resource::Memory, used.memory_len_bytes, self.memory_len_bytes))
            .or_else(|| over(Resource::CpuTime, millis(used.cpu_time), self.cpu_time.map(millis)))
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// A limited resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// Memory, in bytes.
    Memory,
    /// Number of processes.
    Processes,
    /// Processor time, in milliseconds.
    CpuTime,
    /// Length of the scratch folder, in bytes.
    Scratch,
    /// Number of files in the scratch folder.
    ScratchFiles,
}

/// A limit that an episode's programs broke.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Excess {
    pub what: Resource,
    /// The measured use, in the resource's unit.
    pub got: u64,
    pub max: u64,
}

impl fmt::Display for Excess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { what, got, max } = self;
        let mib = |bytes: &u64| bytes.div_ceil(1 << 20);
        match what {
            Resource::Memory => write!(f, "{} MiB of memory, at most {} are allowed", mib(got), mib(max)),
            Resource::Processes => write!(f, "{got} processes, at most {max} are allowed"),
            Resource::CpuTime => write!(f, "{got} ms of CPU time, at most {max} are allowed"),
            Resource::Scratch => {
                write!(f, "{} MiB in its scratch directory, at most {} are allowed", mib(got), mib(max))
            }
            Resource::ScratchFiles => write!(f, "more than {max} files in its scratch directory"),
        }
    }
}

/// A watched program. Its process group is killed when it exceeds a limit.
#[derive(Debug)]
pub(crate) struct Watched {
    tree: ProcessTree,
    scratch: PathBuf,
    excess: OnceLock<Excess>,
}

impl Watched {
    /// The limit that the program exceeded, if any.
    pub(crate) fn excess(&self) -> Option<Excess> {
        self.excess.get().copied()
    }

    fn punish(&self, excess: Excess) {
        self.tree.kill_after(|| {
            self.excess.get_or_init(|| excess);
        });
    }
}

#[derive(Debug, Default)]
struct Watchlist {
    programs: Mutex<Vec<Weak<Watched>>>,
    news: Condvar,
}

/// Watches programs until it and all its clones are dropped.
#[derive(Clone, Debug)]
pub(crate) struct Watch(Arc<Watchlist>);

impl Watch {
    /// Starts the thread.
    pub(crate) fn start(limits: Limits) -> std::io::Result<Self> {
        let list = Arc::new(Watchlist::default());
        let programs = Arc::downgrade(&list);
        std::thread::Builder::new().name("agent-limits".into()).spawn(move || {
            let mut beat = 0u32;
            while let Some(list) = programs.upgrade() {
                let watched = list.wait();
                drop(list);
                look(&limits, &watched, beat.is_multiple_of(BEATS_PER_WALK));
                drop(watched);
                beat = beat.wrapping_add(1);
                std::thread::sleep(BEAT);
            }
        })?;
        Ok(Self(list))
    }

    pub(crate) fn add(&self, tree: ProcessTree, scratch: &Path) -> Arc<Watched> {
        let program = Watched { tree, scratch: scratch.to_owned(), excess: OnceLock::new() };
        let program = Arc::new(program);
        self.0.programs.lock().push(Arc::downgrade(&program));
        self.0.news.notify_one();
        program
    }
}

impl Watchlist {
    /// The watched programs. Without any the call waits, but never longer than a second, so that the thread ends soon
    /// after the last [`Watch`].
    fn wait(&self) -> Vec<Arc<Watched>> {
        let mut programs = self.programs.lock();
        if programs.is_empty() {
            self.news.wait_for(&mut programs, Duration::from_secs(1));
        }
        programs.retain(|program| program.strong_count() > 0);
        programs.iter().filter_map(Weak::upgrade).collect()
    }
}

fn look(limits: &Limits, programs: &[Arc<Watched>], walk: bool) {
    if programs.is_empty() {
        return;
    }
    let table = ProcessTable::default();
    for program in programs {
        let excess = limits.exceeded_by(program.tree.usage(&table));
        let excess = excess
            .or_else(|| limits.scratch_len_bytes.filter(|_| walk).and_then(|max| overfull(&program.scratch, max)));
        if let Some(excess) = excess {
            program.punish(excess);
        }
    }
}

/// Whether a folder holds more than `max` bytes on disk, or more than [`SCRATCH_FILES_MAX`] files.
fn overfull(folder: &Path, max: u64) -> Option<Excess> {
    let (mut bytes, mut files) = (0u64, 0u64);
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        // An entry that cannot be read was deleted meanwhile.
        for entry in scratch::entries(&folder).into_iter().flatten().flatten() {
            let Ok(metadata) = entry.path().symlink_metadata() else { continue };
            files += 1;
            bytes += allocated_bytes(&metadata);
            if metadata.is_dir() {
                folders.push(entry.path());
            }
            if bytes > max {
                return Some(Excess { what: Resource::Scratch, got: bytes, max });
            }
            if files > SCRATCH_FILES_MAX {
                return Some(Excess { what: Resource::ScratchFiles, got: files, max: SCRATCH_FILES_MAX });
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn the_first_limit_that_is_broken_is_named_with_what_was_seen() {
        let limits =
            Limits { memory_len_bytes: Some(10 << 20), cpu_time: Some(Duration::from_secs(1)), ..Limits::default() };
        let used = Usage { processes: 3, memory_len_bytes: 10 << 20, cpu_time: Duration::from_secs(1) };
        assert_eq!(limits.exceeded_by(used), None, "what is allowed is allowed");
        let message = |used| limits.exceeded_by(used).unwrap().to_string();
        assert_eq!(message(Usage { memory_len_bytes: 11 << 20, ..used }), "11 MiB of memory, at most 10 are allowed");
        assert_eq!(message(Usage { processes: 257, ..used }), "257 processes, at most 256 are allowed");
        let long = Duration::from_millis(1001);
        assert_eq!(message(Usage { cpu_time: long, ..used }), "1001 ms of CPU time, at most 1000 are allowed");
    }

    #[test]
    fn a_folder_is_measured_with_all_below_it() {
        let folder = tempfile::tempdir().unwrap();
        let below = folder.path().join("a/b");
        fs::create_dir_all(&below).unwrap();
        fs::write(below.join("file"), vec![1; 300_000]).unwrap();
        assert_eq!(overfull(folder.path(), 1 << 20), None);
        assert_eq!(overfull(folder.path(), 200_000).unwrap().what, Resource::Scratch);
    }
}
