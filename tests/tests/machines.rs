//! Machines as users have them: with an older bubblewrap, or one without permission, few open files, a log that goes to
//! a file, a disk that fails.

use anyhow::{Context, ensure};
use serde_json::Value;
use starling_tests::{Job, Role, TestMesh, starling_binary, until};
use std::fs::{self, File};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(30);

/// A node's process; dropping it ends the process.
struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        let _ended = (self.0.kill(), self.0.wait());
    }
}

/// A client in `folder`, with `change` to its command.
fn client(folder: &Path, change: impl FnOnce(&mut Command)) -> anyhow::Result<Node> {
    let mut command = Command::new(starling_binary()?);
    command.arg("--data").arg(folder.join("node")).args(["node", "run", "--role", "client", "--http", "127.0.0.1:0"]);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(folder.join("log"))?);
    change(&mut command);
    Ok(Node(command.spawn()?))
}

/// The status of a node once it runs.
async fn running(folder: &Path, node: &mut Node) -> anyhow::Result<Value> {
    until("the node runs", LIMIT, async || {
        let log = || fs::read_to_string(folder.join("log")).unwrap_or_default();
        if let Ok(Some(status)) = node.0.try_wait() {
            return Ok(Err(anyhow::anyhow!("{status}: {}", log())));
        }
        let text = fs::read_to_string(folder.join("node/node.json")).map_err(|_none| log())?;
        serde_json::from_str(&text).map(Ok).map_err(|e| e.to_string())
    })
    .await?
}

/// Makes a script that replaces bubblewrap.
fn bubblewrap(folder: &Path, script: &str) -> anyhow::Result<String> {
    let file = folder.join("bin/bwrap");
    fs::create_dir(folder.join("bin"))?;
    fs::write(&file, format!("#!/bin/sh\n{script}\n"))?;
    fs::set_permissions(&file, fs::Permissions::from_mode(0o755))?;
    Ok(format!("{}:{}", folder.join("bin").display(), std::env::var("PATH")?))
}

#[tokio::test]
async fn an_older_bubblewrap_makes_sandboxes_too() -> anyhow::Result<()> {
    let real = Command::new("sh").args(["-c", "command -v bwrap"]).output()?;
    if starling_fixtures::lacks_sandbox() {
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    let real = String::from_utf8(real.stdout)?;
    // Version 0.6.1 of Ubuntu 22.04 refuses the option so.
    let refuses = r#"for word; do [ "$word" != --size ] || { echo "bwrap: Unknown option --size" >&2; exit 1; }; done"#;
    let path = bubblewrap(folder.path(), &format!("{refuses}\nexec {} \"$@\"", real.trim()))?;
    let mut node = client(folder.path(), |command| {
        command.env("PATH", path).args(["--agent", "deployed"]);
    })?;
    running(folder.path(), &mut node).await?;
    Ok(())
}

#[tokio::test]
async fn a_bubblewrap_that_apparmor_holds_back_is_named_with_what_to_do() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let refuses = "echo 'bwrap: loopback: Failed RTM_NEWADDR: Operation not permitted' >&2; exit 1";
    let path = bubblewrap(folder.path(), refuses)?;
    let mut node = client(folder.path(), |command| {
        command.env("PATH", path).args(["--agent", "deployed"]);
    })?;
    let refused = running(folder.path(), &mut node).await.err().context("it runs without a sandbox")?.to_string();
    ensure!(refused.contains("Failed RTM_NEWADDR") && refused.contains("bwrap-userns-restrict"), "{refused}");
    Ok(())
}

#[tokio::test]
async fn a_login_with_few_open_files_has_room_for_callers_and_a_log_in_a_file_no_colours() -> anyhow::Result<()> {
    // More callers than the node's limit below, and few enough for a machine that never allows more than 1024 files.
    const CALLERS: usize = 400;
    starling_machine::raise_open_files()?;
    let folder = tempfile::tempdir()?;
    let mut node = client(folder.path(), |command| {
        // SAFETY: plain system calls.
        unsafe {
            command.pre_exec(|| {
                let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
                let read = libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit);
                limit.rlim_cur = 256;
                match read | libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) {
                    0 => Ok(()),
                    _ => Err(std::io::Error::last_os_error()),
                }
            });
        }
    })?;
    let http = running(folder.path(), &mut node).await?["http"].as_str().context("an address")?.to_owned();
    let address = http.trim_start_matches("http://");
    let idle = (0..CALLERS).map(|_| TcpStream::connect(address)).collect::<Result<Vec<_>, _>>()?;
    let asked = reqwest::Client::builder().no_proxy().timeout(LIMIT).build()?.get(format!("{http}/v1/models"));
    ensure!(asked.send().await?.status().is_success(), "a caller beside {} idle ones", idle.len());
    let log = fs::read_to_string(folder.path().join("log"))?;
    ensure!(log.contains("the node runs") && !log.contains('\u{1b}'), "{log}");
    Ok(())
}

/// RocksDB takes no more writes after some failures, and only a new process opens it again.
#[tokio::test]
async fn a_node_whose_store_is_lost_ends_with_an_error_and_works_when_it_is_started_again() -> anyhow::Result<()> {
    // SAFETY: a plain system call. Nodes inherit the setting: a write beyond the limit below fails, as on a broken
    // disk, and kills no process.
    unsafe { libc::signal(libc::SIGXFSZ, libc::SIG_IGN) };
    let mut mesh = TestMesh::new("store")?;
    mesh.add("server", Role::Server).await?;
    mesh.submit(0, &Job::tiny("before", 1)).await?;
    // A chunk makes the store's log longer than the limit.
    let (route, token) = ("/starling/v1/tasks/chunks", mesh[0].admin_token()?);
    let (status, answer) = mesh[0].call(reqwest::Method::POST, route, Some(&token), vec![7; 1 << 20]).await?;
    ensure!(status.is_success(), "{status} {answer}");
    let pid = i32::try_from(mesh[0].pid().context("it runs")?)?;
    let limit = libc::rlimit { rlim_cur: 1 << 20, rlim_max: 1 << 20 };
    // SAFETY: `limit` lives across the call, which writes nothing.
    let set = unsafe { libc::prlimit(pid, libc::RLIMIT_FSIZE, &raw const limit, std::ptr::null_mut()) };
    ensure!(set == 0, "{}", std::io::Error::last_os_error());
    // The first write finds the disk broken, and a write of the second job finds the store lost.
    for job in ["first", "second"] {
        ensure!(mesh.submit(0, &Job::tiny(job, 1)).await.is_err(), "no disk has the {job} job");
    }

    let ended = until("the node ends", LIMIT, async || mesh.unexpected_exits().pop().ok_or_else(|| "it runs".into()));
    let (_, ended) = ended.await?;
    let log = fs::read_to_string(mesh[0].log())?;
    ensure!(ended.contains("exit status: 1") && log.contains("until the node is started again: "), "{ended}: {log}");
    mesh.start(0).await?;
    mesh.submit(0, &Job::tiny("after", 1)).await?;
    mesh.stop_all().await?;
    mesh.passed();
    Ok(())
}
