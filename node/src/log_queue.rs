//! A node's log on its way to standard error. A full pipe, or a selection in a Windows console, must not stop the node.

use std::io::{self, Write};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

/// About 2 MB of usual lines.
const LINES_MAX: usize = 8192;
const FLUSH_LIMIT: Duration = Duration::from_millis(500);

static WAITING: AtomicUsize = AtomicUsize::new(0);
static DROPPED: AtomicUsize = AtomicUsize::new(0);
static QUEUE: LazyLock<SyncSender<Vec<u8>>> = LazyLock::new(|| {
    let (sender, lines) = sync_channel::<Vec<u8>>(LINES_MAX);
    std::thread::spawn(move || {
        for line in lines {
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
