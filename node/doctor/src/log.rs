//! The last lines that a running node logged, where they can be found: in a file, or in systemd's journal.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;
use tokio::time::timeout;

/// Bytes that are read of a log's end, and lines of it that are kept.
const LEN_BYTES: u64 = 256 << 10;
const LINES: usize = 300;
const JOURNAL_LIMIT: Duration = Duration::from_secs(1);

/// Parts of the program whose messages have what agents, judges, tasks and callers said.
const OF_OTHERS: [&str; 9] = [
    "starling_agents",
    "starling_gateway",
    "starling_daemon::serving::judge",
    "starling_daemon::serving::bundles",
    "starling_job",
    // Their names in the lines that former releases left in the same log.
    "starling_node::judge",
    "starling_node::bundles",
    "starling_node::task_source",
    "starling_core::leader",
];

/// The log's last lines; empty where standard error leads to a terminal or another program.
pub(super) async fn tail(pid: u32) -> String {
    let Some(stderr) = starling_machine::system::stderr_link(pid) else { return String::new() };
    match std::fs::read_link(&stderr) {
        Ok(target) if target.is_file() => end_of(&stderr).unwrap_or_default(),
        Ok(target) if target.to_string_lossy().starts_with("socket:") => journal(pid).await.unwrap_or_default(),
        _ => String::new(),
    }
}

fn end_of(file: &Path) -> std::io::Result<String> {
    let mut file = File::open(file)?;
    let len = file.metadata()?.len();
    file.seek(SeekFrom::Start(len.saturating_sub(LEN_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(LEN_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

async fn journal(pid: u32) -> Option<String> {
    let mut command = Command::new("journalctl");
    command.args(["--no-pager", "--output=cat", "--lines", &LINES.to_string(), &format!("_PID={pid}")]);
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(JOURNAL_LIMIT, command.output()).await.ok()?.ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// What a bug report may have of a log: of each line time, level, place and the beginning of the message, up to the first
/// value in it. Of lines that say the same one after the other, the first.
pub(super) fn excerpts(log: &str) -> Vec<String> {
    let mut lines: Vec<String> = log.lines().filter_map(line).collect();
    let text = |line: &String| line.split_once(' ').map(|(_time, text)| text.to_owned());
    lines.dedup_by_key(|line| text(line));
    lines.split_off(lines.len().saturating_sub(LINES))
}

/// `2026-06-01T18:30:00.123456Z  INFO starling_daemon::lifecycle::run: the node runs node=…`. Lines of another form are the rest of a
/// message.
fn line(line: &str) -> Option<String> {
    let mut words = line.split_whitespace();
    let (time, level, target) = (words.next()?, words.next()?, words.next()?);
    let is_time =
        time.len() >= 20 && time.ends_with('Z') && time.bytes().all(|b| b.is_ascii_digit() || b"-:.TZ".contains(&b));
    let is_target = target.ends_with(':') && target.bytes().all(|b| b.is_ascii_alphanumeric() || b"_:".contains(&b));
    if !is_time || !["ERROR", "WARN", "INFO", "DEBUG", "TRACE"].contains(&level) || !is_target {
        return None;
    }
    let message = if OF_OTHERS.iter().any(|other| target.starts_with(other)) {
        "…".to_owned()
    } else {
        let is_plain = |word: &&str| word.chars().all(|c| c.is_alphabetic() || "-,'".contains(c));
        words.take_while(is_plain).collect::<Vec<_>>().join(" ")
    };
    (!message.is_empty()).then(|| format!("{time} {level} {target} {message}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_tells_where_and_what_and_no_values() {
        let log = "of a former line\n\
            2026-06-01T18:30:00.123456Z  INFO starling_daemon::lifecycle::run: the node runs node=0a1b http=http://127.0.0.1:1\n\
            2026-06-01T18:30:01.123456Z  WARN starling_agents::streak: Traceback: my secret slot=3\n  KeyError: secret\n\
            2026-06-01T18:30:02.123456Z ERROR starling_mesh::driver: a listener ended \"secret\"\n\
            2026-06-01T18:30:03.123456Z ERROR starling_mesh::driver: a listener ended \"another\"\n\
            2026-06-01T18:30:04.123456Z  INFO openraft::engine: id=3\n";
        assert_eq!(
            excerpts(log),
            [
                "2026-06-01T18:30:00.123456Z INFO starling_daemon::lifecycle::run: the node runs",
                "2026-06-01T18:30:01.123456Z WARN starling_agents::streak: …",
                "2026-06-01T18:30:02.123456Z ERROR starling_mesh::driver: a listener ended",
            ]
        );
    }

    #[test]
    fn the_modules_whose_messages_are_left_out_exist() {
        let crates = Path::new("..");
        for target in OF_OTHERS.iter().filter(|target| !target.starts_with("starling_node::")) {
            let (name, module) = target.split_once("::").unwrap_or((target, "lib"));
            let path = crates.join(name.trim_start_matches("starling_")).join("src").join(module.replace("::", "/"));
            assert!(path.is_dir() || path.with_extension("rs").is_file(), "{target} was moved");
        }
    }
}
