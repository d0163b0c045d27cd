//! The children are this test program itself, in the role that a variable names.

use starling_machine::child::{Channel, ErrorPipe, FileLimits, Guard, GuardedChild, describe};
use starling_machine::processes::{ProcessTable, memory_len_bytes};
use starling_machine::{Capability, shutdown, this_process};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::process::{ChildStdout, Command, Stdio};
use std::time::Duration;

const LONG: Duration = Duration::from_secs(60);
const SHORT: Duration = Duration::from_millis(50);

fn in_role(role: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "children::a_child_plays_its_role", "--nocapture"]).env("STARLING_TEST_ROLE", role);
    command
}

#[test]
fn a_child_plays_its_role() {
    let Ok(role) = std::env::var("STARLING_TEST_ROLE") else {
        let status = in_role("reader").stdin(Stdio::null()).output().unwrap().status;
        return assert_eq!(describe(status), "exit code 3");
    };
    match &*role {
        "node" => std::mem::forget(GuardedChild::spawn(&mut in_role("parent")).unwrap()),
        "parent" => drop(in_role("sleeper").status()),
        "sleeper" => {
            std::hint::black_box(vec![1_u8; 64 << 20]).leak();
            writeln!(io::stdout(), "ready").unwrap();
        }
        "echo" => {
            writeln!(io::stdout(), "ready").unwrap();
            let line = io::stdin().lines().next().unwrap().unwrap();
            writeln!(io::stdout(), "{line}").unwrap();
        }
        "reader" => {
            tokio::runtime::Runtime::new().unwrap().block_on(shutdown::stdin_closed());
            eprint!("closed");
            this_process::exit_now(3);
        }
        "greedy" => {
            this_process::limit_memory(256 << 20).unwrap();
            writeln!(io::stdout(), "ready").unwrap();
            std::hint::black_box(vec![1_u8; 512 << 20]).leak();
        }
        other => panic!("{other}"),
    }
    std::thread::sleep(LONG);
    writeln!(io::stdout(), "survived").unwrap();
}

fn when_ready<R: Read>(output: R) -> BufReader<R> {
    let mut output = BufReader::new(output);
    assert!(output.by_ref().lines().any(|line| line.unwrap().ends_with("ready")));
    output
}

/// The pipe ends with the last process that has inherited it.
fn all_have_ended(output: BufReader<ChildStdout>) {
    assert_eq!(io::read_to_string(output).unwrap(), "");
}

#[test]
fn a_tree_is_measured_and_ends_as_a_whole() {
    let (child, (_, output, _)) = GuardedChild::spawn(in_role("parent").stdout(Stdio::piped())).unwrap();
    let (output, tree) = (when_ready(output.unwrap()), child.tree().clone());
    let usage = tree.usage(&ProcessTable::default());
    assert!(usage.processes >= 2 && memory_len_bytes(std::process::id()) > 0, "{usage:?}");
    assert!(usage.memory_len_bytes >= 64 << 20, "{usage:?}");
    drop(child);
    all_have_ended(output);
    tree.kill_after(|| panic!("the child is finished"));
}

#[test]
fn grandchildren_end_when_the_node_is_killed() {
    let mut node = in_role("node").stdout(Stdio::piped()).spawn().unwrap();
    let output = when_ready(node.stdout.take().unwrap());
    node.kill().unwrap();
    node.wait().unwrap();
    all_have_ended(output);
}

#[tokio::test]
async fn the_end_of_input_stops_a_child_whose_errors_and_exit_are_seen() {
    let mut command = in_role("reader");
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let (child, (mut input, _, errors)) =
        GuardedChild::spawn_confined(&mut command, &Guard::start(), FileLimits::default()).unwrap();
    let (exit, errors, mut buffer) = (child.exit_watch().unwrap(), ErrorPipe::new(errors.unwrap()).unwrap(), [0; 64]);
    input.as_mut().unwrap().write_all(&vec![b'x'; 1 << 20]).unwrap();
    assert_eq!((&errors).read(&mut buffer).unwrap_err().kind(), ErrorKind::WouldBlock);
    assert!(!exit.has_ended() && child.exit_status().is_none());
    drop(input);
    let len = errors.when_readable(|| (&errors).read(&mut buffer)).await.unwrap();
    exit.ended().await;
    assert_eq!((&buffer[..len], child.exit_status().unwrap().code()), (&b"closed"[..], Some(3)));
    assert_eq!(errors.when_readable(|| (&errors).read(&mut buffer)).await.unwrap(), 0);
}

#[test]
fn a_limit_that_the_system_lacks_is_refused() {
    let limits = FileLimits { open: Some(100), len_bytes: None };
    let spawned = GuardedChild::spawn_confined(in_role("sleeper").stdout(Stdio::null()), &Guard::start(), limits);
    assert_eq!(spawned.map(drop).map_err(|e| e.to_string()), Capability::FileLimits.check().map_err(|e| e.to_string()));
}

#[test]
fn a_channel_carries_long_lines_and_no_wait_is_endless() {
    let mut command = in_role("echo");
    let channel = Channel::attach(&mut command, LONG, Duration::from_secs(2)).unwrap();
    let child = GuardedChild::spawn(&mut command).unwrap();
    drop(command);
    let (mut channel, line, mut echoed) = (when_ready(channel), "é".repeat(1 << 20) + "\n", String::new());
    channel.get_mut().write_all(line.as_bytes()).unwrap();
    channel.read_line(&mut echoed).unwrap();
    assert!(echoed == line);
    let mut channel = channel.into_inner();
    channel.set_read_limit(SHORT).unwrap();
    assert_eq!(channel.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    assert_eq!(channel.write_all(line.as_bytes()).unwrap_err().kind(), ErrorKind::WouldBlock);
    drop(child);
    channel.set_read_limit(LONG).unwrap();
    assert!(matches!(channel.read(&mut [0]).map_err(|e| e.kind()), Ok(0) | Err(ErrorKind::ConnectionReset)));
}

#[test]
fn a_process_ends_above_its_memory_limit() {
    let output = in_role("greedy").env("RUST_BACKTRACE", "0").output().unwrap();
    assert!(!output.status.success() && output.stdout.ends_with(b"ready\n"), "{output:?}");
}
