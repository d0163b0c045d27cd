//! A program that runs to its end.

use starling_machine::child::GuardedChild;
use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

const LINES_KEPT: usize = 6;
/// A longer line counts as several. That of `describe.py` has about 10 KiB.
const LINE_LEN_BYTES_MAX: u64 = 64 << 10;

/// Runs `command`, and gives `on_line` each line of its output. The program and its children end with this process,
/// or when they are silent for `silence_max`. The error says how it ended, with its last lines.
pub(crate) fn run(mut command: Command, silence_max: Duration, mut on_line: impl FnMut(&str)) -> Result<(), String> {
    let not_started = |e: io::Error| format!("it cannot be started: {e}");
    let (output, writer) = io::pipe().map_err(not_started)?;
    command.stdin(Stdio::null()).stdout(writer.try_clone().map_err(not_started)?).stderr(writer);
    let (child, _) = GuardedChild::spawn(&mut command).map_err(not_started)?;
    // It holds the pipe open.
    drop(command);
    let (sender, lines) = sync_channel(LINES_KEPT);
    std::thread::spawn(move || {
        let (mut output, mut line) = (BufReader::new(output), Vec::new());
        while output.by_ref().take(LINE_LEN_BYTES_MAX).read_until(b'\n', &mut line).is_ok_and(|len| len > 0)
            && sender.send(String::from_utf8_lossy(&line).trim().replace(char::is_control, "")).is_ok()
        {
            line.clear();
        }
    });
    let (mut last, mut heard) = (VecDeque::new(), Instant::now());
    let ending = loop {
        match lines.recv_timeout(silence_max.saturating_sub(heard.elapsed())) {
            Ok(line) if line.is_empty() => {}
            Ok(line) => {
                on_line(&line);
                heard = Instant::now();
                last.push_back(line);
                last.drain(..last.len().saturating_sub(LINES_KEPT));
            }
            Err(RecvTimeoutError::Disconnected) if heard.elapsed() < silence_max => match child.exit_status() {
                Some(status) if status.success() => return Ok(()),
                Some(status) => break format!("it ended with {status}"),
                None => std::thread::sleep(Duration::from_millis(2)),
            },
            Err(_) => break format!("it was silent for {silence_max:?}"),
        }
    };
    Err(if last.is_empty() { ending } else { format!("{ending}: {}", Vec::from(last).join(" | ")) })
}
