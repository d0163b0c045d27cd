//! A node's log on its way to standard error. A full pipe, or a selection in a Windows console, must not stop the node.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{LazyLock, OnceLock};
use std::time::{Duration, Instant};

/// About 2 MB of usual lines.
const LINES_MAX: usize = 8192;
const FLUSH_LIMIT: Duration = Duration::from_millis(500);
/// A longer file becomes the previous one, so that a log takes at most twice as much.
const FILE_LEN_BYTES_MAX: u64 = 16 << 20;

static FILE: OnceLock<PathBuf> = OnceLock::new();
static WAITING: AtomicUsize = AtomicUsize::new(0);
static DROPPED: AtomicUsize = AtomicUsize::new(0);
static QUEUE: LazyLock<SyncSender<Vec<u8>>> = LazyLock::new(|| {
    let (sender, lines) = sync_channel::<Vec<u8>>(LINES_MAX);
    std::thread::spawn(move || {
        for line in lines {
            copy_to_file(&line);
            let _closed = io::stderr().write_all(&line);
            let is_last = WAITING.fetch_sub(1, Ordering::Relaxed) == 1;
            if is_last && let dropped @ 1.. = DROPPED.swap(0, Ordering::Relaxed) {
                let _closed = writeln!(
                    io::stderr(),
                    "starling: {dropped} lines of the log were dropped, because nothing read them"
                );
            }
        }
    });
    sender
});

/// From now on, the log also goes into the file at `path`.
pub fn keep_in(path: PathBuf) {
    FILE.get_or_init(|| path);
}

/// Adds `line` to the file of [`keep_in`], if there is one.
pub fn copy_to_file(line: &[u8]) {
    let _full_disk = FILE.get().map(|path| append(path, line));
}

fn append(path: &Path, line: &[u8]) -> io::Result<()> {
    if fs::metadata(path).is_ok_and(|file| file.len() > FILE_LEN_BYTES_MAX) {
        fs::rename(path, path.with_extension("previous.log"))?;
    }
    let _exists = starling_machine::files::create_private(path);
    OpenOptions::new().append(true).open(path)?.write_all(line)
}

/// Takes each write as one line, and never blocks.
#[derive(Debug, Default)]
pub struct LogQueue;

impl Write for LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        WAITING.fetch_add(1, Ordering::Relaxed);
        if QUEUE.try_send(line.to_vec()).is_err() {
            WAITING.fetch_sub(1, Ordering::Relaxed);
            DROPPED.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Gives the waiting lines a moment to be written, before the process ends.
pub fn finish() {
    let begun = Instant::now();
    while WAITING.load(Ordering::Relaxed) > 0 && begun.elapsed() < FLUSH_LIMIT {
        std::thread::sleep(Duration::from_millis(1));
    }
}
