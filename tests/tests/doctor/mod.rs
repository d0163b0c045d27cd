//! `starling doctor`: each fault is made and found within five seconds, on a sound machine there is none, and no secret
//! gets into a bug report.

mod folder;
mod line;
mod machine;

use crate::test_peer::TestPeer;
use anyhow::{Context, ensure};
use serde_json::Value;
use starling_bootstrap::Identity;
use starling_bootstrap::ticket::Ticket;
use starling_fixtures::lacks;
use starling_tests::{
    CliOutput, Job, Network, Role, Router, TestMesh, agent_binary, patience, quoted, repository, starling,
    starling_binary, until,
};
use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The whole run takes no longer.
const RUN_LIMIT: Duration = Duration::from_secs(5);
/// Until nodes have noticed what the test does to them.
const NOTICED: Duration = Duration::from_secs(30);

/// Faults of the machine that runs the tests, which may be slow: none of them is made here.
const OF_THE_MACHINE: [&str; 2] = ["processor-slow", "disk-slow"];

/// The ids of the faults in the command's JSON, whose exit code must fit them.
fn ids(code: Option<i32>, stdout: &str) -> anyhow::Result<BTreeSet<String>> {
    let facts: Value = serde_json::from_str(stdout).with_context(|| format!("expected JSON, got {stdout:?}"))?;
    let found = facts["findings"].as_array().context("a list of findings")?;
    let mut ids: BTreeSet<String> = found.iter().filter_map(|f| f["id"].as_str().map(str::to_owned)).collect();
    ensure!(code == Some(i32::from(!ids.is_empty())), "exit code {code:?} for {facts}");
    ids.retain(|id| !OF_THE_MACHINE.contains(&id.as_str()));
    for finding in found {
        for part in ["what", "effect", "remedy"] {
            ensure!(finding[part].as_str().is_some_and(|text| !text.is_empty()), "{part} is missing: {finding}");
        }
    }
    Ok(ids)
}

fn named(ids: &[&str]) -> BTreeSet<String> {
    ids.iter().map(|id| (*id).to_owned()).collect()
}

/// Runs `starling doctor --json` on `data`, within its time.
async fn doctor(data: &Path, options: &[&str]) -> anyhow::Result<(BTreeSet<String>, CliOutput)> {
    let (data, begun) = (data.display().to_string(), Instant::now());
    let output = starling(&[&["--data", &data, "doctor", "--json"], options].concat()).await?;
    let took = begun.elapsed();
    ensure!(took < patience(RUN_LIMIT), "it took {took:?}");
    let ids = ids(output.code, &output.stdout).with_context(|| format!("standard error: {}", output.stderr))?;
    Ok((ids, output))
}

/// Where a node that is started so listens, nothing else does.
const FREE: [&str; 6] = ["--http", "127.0.0.1:0", "--threads", "1", "--device", "cpu"];

#[tokio::test]
async fn a_sound_machine_has_no_fault_before_and_while_a_node_runs() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let (found, output) = doctor(folder.path(), &FREE).await?;
    ensure!(found.is_empty(), "{}", output.stdout);
    let text =
        starling(&[&["--data", &folder.path().display().to_string(), "doctor", "--verbose"], &FREE[..]].concat())
            .await?;
    let last = text.stdout.lines().last().unwrap_or_default();
    ensure!(last.contains(" found") && text.stdout.contains("fine "), "{}", text.stdout);
    ensure!(text.stderr.is_empty(), "{}", text.stderr);

    let mut mesh = TestMesh::new("doctor")?.with_arguments(&["--device", "cpu"]);
    mesh.add("server-1", Role::Server).await?;
    mesh.add("server-2", Role::Server).await?;
    mesh.add("client", Role::rust_agent(2)?).await?;
    mesh.meet().await?;
    let job = Job::tiny("sound", 2);
    mesh.submit(0, &job).await?;
    mesh.reach(2, patience(NOTICED)).await?;
    mesh.whole(2, patience(NOTICED)).await?;
    until("the server knows how many agents the client runs", NOTICED, async || {
        let known = mesh[0].admin("/nodes").await.map_err(|e| format!("{e:#}"))?;
        let slots = |node: &Value| node["record"]["agent_slots"].as_u64() > Some(0);
        if known["nodes"].as_array().is_some_and(|nodes| nodes.iter().any(slots)) {
            Ok(())
        } else {
            Err(known.to_string())
        }
    })
    .await?;
    let file = job.write(mesh.root())?.display().to_string();
    let agent = quoted(agent_binary()?);
    for (i, options) in [(0, vec![file.as_str()]), (1, Vec::new()), (2, vec!["--agent", &agent])] {
        // On a busy machine, a check may run out of time and rightly say that it has not measured.
        let measured = ["", "Mbit/s on the link to", "ended a task with a reward"][i];
        let (found, output) =
            until("the doctor has measured", NOTICED, async || match doctor(mesh[i].data(), &options).await {
                Ok((found, output)) if found.is_empty() && !output.stdout.contains(measured) => Err(output.stdout),
                outcome => Ok(outcome),
            })
            .await??;
        ensure!(found.is_empty(), "{}: {}", mesh[i].name(), output.stdout);
        let tried =
            output.stdout.contains("ended a task with a reward") && output.stdout.contains("called the model after");
        ensure!(tried == (i == 2), "{}: {}", mesh[i].name(), output.stdout);
    }
    mesh.stop_all().await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn all_that_is_wrong_before_a_start_is_named_at_once() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let data = folder.path().join("node");
    starling(&["--data", &data.display().to_string(), "init"]).await?;
    fs::set_permissions(data.join("identity.key"), Permissions::from_mode(0o644))?;
    // Nobody listens there any more.
    let gone = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let node = Identity::generate().node_id();
    let known =
        format!(r#"{{"network":"{}","nodes":[["{node}",["/ip4/127.0.0.1/tcp/{}"]]]}}"#, "ab".repeat(32), gone.port());
    fs::write(data.join("mesh.json"), known)?;
    let job = folder.path().join("job.toml");
    fs::write(&job, "name = 'x'\nsteps = 1\n[model]\nname = 'm'\n[[tasks]]\nname = 't'\ntrain = 'missing.jsonl'\n")?;
    let taken = TcpListener::bind("127.0.0.1:0")?;
    let (http, job) = (taken.local_addr()?.to_string(), job.display().to_string());
    let options = [job.as_str(), "--http", &http, "--device", "cpu", "--threads", "200", "--heartbeat", "1ms"];
    let (found, output) = doctor(&data, &[&options[..], &["--agent", "sh -c 'exit 3'"]].concat()).await?;
    let expected = ["option", "identity-open", "unreachable", "port-taken", "threads", "job-file", "agent-fails"];
    ensure!(found == named(&expected), "{}", output.stdout);

    let open = doctor(&data, &["--http", "0.0.0.0:0", "--device", "cpu"]).await?.0;
    ensure!(open.contains("http-open"), "{open:?}");
    let refused = starling(&["--data", &data.display().to_string(), "doctor", "--ticket", "nonsense"]).await?;
    refused.ensure_refused(&["ticket"])
}

/// A shell in which a user without root may mount file systems.
const IN_NAMESPACES: [&str; 5] = ["unshare", "--map-root-user", "--mount", "sh", "-c"];

/// Whether the calling test is skipped, as [`IN_NAMESPACES`] does not work here.
fn lacks_namespaces() -> bool {
    let status = Command::new(IN_NAMESPACES[0]).args(&IN_NAMESPACES[1..]).arg("true").status();
    let lacks = !status.is_ok_and(|status| status.success());
    if lacks {
        starling_fixtures::skip("this user may not create namespaces");
    }
    lacks
}

/// The doctor's findings on `data` behind a shell's command `before`, which `run` runs.
fn behind(run: &[&str], before: &str, data: &Path, options: &str) -> anyhow::Result<BTreeSet<String>> {
    let line = format!("{before} && exec \"$0\" --data \"$1\" --json doctor {options} {}", FREE[..4].join(" "));
    let (program, begun) = (starling_binary()?, Instant::now());
    let output = Command::new(run[0]).args(&run[1..]).arg(line).arg(program).arg(data).output()?;
    ensure!(begun.elapsed() < patience(RUN_LIMIT), "it took {:?}", begun.elapsed());
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    ids(output.status.code(), &text(&output.stdout)).with_context(|| text(&output.stderr))
}

#[test]
fn few_open_files_no_bubblewrap_a_small_disk_and_an_idle_gpu_are_faults() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let few = behind(&["sh", "-c"], "ulimit -n 256", folder.path(), "--device cpu")?;
    ensure!(few == named(&["open-files"]), "{few:?}");
    let bare = behind(&["sh", "-c"], "export PATH=/nowhere", folder.path(), "--role client --agent deployed")?;
    ensure!(bare == named(&["sandbox"]), "{bare:?}");

    let mount = format!("mount -t tmpfs -o size=48m starling-test {}", folder.path().display());
    if lacks_namespaces() {
        return Ok(());
    }
    let small = behind(&IN_NAMESPACES, &mount, folder.path(), "--device cpu")?;
    ensure!(small == named(&["disk-full"]), "{small:?}");

    // The kernel tells each process where its files lie.
    let folder_of_nfs = "sed \"\\#$1#s/ - tmpfs / - nfs4 /\" /proc/$$/mountinfo > \"$1/mounts\" && \
                         mount --bind \"$1/mounts\" /proc/$$/mountinfo";
    let large = mount.replace("size=48m", "size=1g");
    let remote = behind(&IN_NAMESPACES, &format!("{large} && {folder_of_nfs}"), folder.path(), "--device cpu")?;
    ensure!(remote == named(&["disk-remote"]), "{remote:?}");

    // A machine with NVIDIA's driver, as that driver describes itself.
    let driver = "mount -t tmpfs starling-test /proc/driver && mkdir /proc/driver/nvidia && \
                  echo 'NVRM version: NVIDIA UNIX x86_64 Kernel Module  570.86.10' > /proc/driver/nvidia/version";
    let unused = behind(&IN_NAMESPACES, driver, folder.path(), "--device auto")?;
    ensure!(unused == named(&["gpu-unused"]), "{unused:?}");
    Ok(())
}

#[tokio::test]
async fn a_running_node_whose_memory_is_swapped_says_so() -> anyhow::Result<()> {
    if lacks_namespaces() {
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    let data = folder.path().join("node");
    // The kernel's words for a process that it has swapped out in part.
    let line = "sed 's/^VmSwap:.*/VmSwap: 300000 kB/' /proc/$$/status > \"$1.status\" && \
                mount --bind \"$1.status\" /proc/$$/status && \
                exec \"$0\" --data \"$1\" node run --http 127.0.0.1:0 --threads 1 --device cpu";
    let mut node = tokio::process::Command::new(IN_NAMESPACES[0]);
    node.args(&IN_NAMESPACES[1..]).arg(line).arg(starling_binary()?).arg(&data).kill_on_drop(true);
    let _node = node.stdin(Stdio::null()).stderr(Stdio::null()).spawn()?;
    until("the doctor finds it", NOTICED, async || match doctor(&data, &FREE).await {
        Ok((found, _)) if found == named(&["memory-swapped"]) => Ok(()),
        Ok((_, output)) => Err(output.stdout),
        Err(e) => Err(format!("{e:#}")),
    })
    .await
}

#[test]
fn a_gpu_without_a_driver_and_one_that_others_use_are_faults() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let absent = "export VK_DRIVER_FILES=/nowhere";
    let fails = behind(&["sh", "-c"], absent, folder.path(), "--device vulkan:0")?;
    ensure!(fails == named(&["gpu-fails"]), "{fails:?}");
    if std::env::var_os("VK_DRIVER_FILES").is_none() {
        starling_fixtures::skip("no driver computes Vulkan on the processor: scripts/vulkan.sh brings one");
        return Ok(());
    }
    if lacks_namespaces() {
        return Ok(());
    }
    // That driver computes in main memory, and asks the kernel how much of it is free.
    let reported = folder.path().join("meminfo");
    let used = format!(
        "awk '/^MemTotal/ {{ a = int($2 / 4) }} /^MemAvailable/ {{ $2 = a }} {{ print }}' /proc/meminfo > {0} && \
         mount --bind {0} /proc/meminfo",
        reported.display()
    );
    let busy = behind(&IN_NAMESPACES, &used, folder.path(), "--device vulkan:0")?;
    ensure!(busy == named(&["gpu-busy"]), "{busy:?}");
    Ok(())
}

/// Asks again until the node has noticed: the doctor tells what the node knows.
async fn finds(mesh: &TestMesh, i: usize, expected: &[&str]) -> anyhow::Result<()> {
    until(&format!("the doctor of {} finds {expected:?}", mesh[i].name()), NOTICED, async || {
        match doctor(mesh[i].data(), &[]).await {
            Ok((found, _)) if found == named(expected) => Ok(()),
            Ok((_, output)) => Err(output.stdout),
            Err(e) => Err(format!("{e:#}")),
        }
    })
    .await
}

#[tokio::test]
async fn a_running_node_tells_what_its_peers_show_it() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("doctor-peers")?;
    mesh.add("server", Role::Server).await?;
    let ticket = mesh[0].cli(&["ticket", "--strangers"]).await?.stdout;
    let newcomer = tempfile::tempdir()?;
    let (found, output) = doctor(newcomer.path(), &[&["--ticket", ticket.trim()], &FREE[..]].concat()).await?;
    ensure!(found.is_empty() && output.stdout.contains("known nodes that respond: 1 of 1"), "{}", output.stdout);
    // By then a node dials former peers again.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let (found, output) = doctor(mesh[0].data(), &[]).await?;
    ensure!(found.is_empty(), "a trial is missed like a node: {}", output.stdout);
    let job = mesh.root().join("judged.toml");
    fs::write(&job, Job::tiny("judged", 1).toml() + "\n[[judges]]\nname = 'tests'\nprogram = 'tests'\n")?;
    let (found, output) = doctor(mesh[0].data(), &[&job.display().to_string()]).await?;
    ensure!(found == named(&["job-clients", "job-judge"]), "{}", output.stdout);
    let ticket: Ticket = ticket.parse()?;
    let odd = TestPeer::join(&ticket, Duration::from_secs(600)).await?;
    odd.publish_records_of_a_future_release();
    finds(&mesh, 0, &["clock", "version-old"]).await?;
    odd.leave().await;
    finds(&mesh, 0, &[]).await?;

    let other = mesh.add("other", Role::Server).await?;
    mesh.meet().await?;
    mesh.kill(other)?;
    finds(&mesh, 0, &["unreachable"]).await?;

    // Two nodes run from copies of one folder.
    let twin = mesh.root().join("twin");
    let copied = Command::new("cp").arg("-r").args([mesh[other].data(), &twin]).status()?;
    ensure!(copied.success(), "cp: {copied}");
    let _ended = fs::remove_file(twin.join("node.json"));
    mesh.start(other).await?;
    let twin = mesh.add("twin", Role::Server).await?;
    finds(&mesh, twin, &["identity-twice"]).await?;
    mesh.kill(twin)?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_firewall_that_drops_udp_and_a_home_without_a_relay_are_named() -> anyhow::Result<()> {
    if let Some(why) = Network::why_not() {
        starling_fixtures::skip(why);
        return Ok(());
    }
    let network = Network::of_homes(1, &[Router::KeepsPorts])?;
    let mut mesh = TestMesh::new("doctor-home")?.within(network).with_arguments(&["--relay", "off"]);
    let public = mesh.add("public", Role::Witness).await?;
    let pid = mesh[public].pid().context("it runs")?.to_string();
    let rules = "add table ip doctor; add chain ip doctor in { type filter hook input priority 0; }; \
                 add rule ip doctor in meta l4proto udp drop";
    let dropped = Command::new("nsenter").args(["-t", &pid, "-n", "nft", rules]).output()?;
    ensure!(dropped.status.success(), "nft: {}", String::from_utf8_lossy(&dropped.stderr));
    let home = mesh.add("home", Role::Server).await?;
    mesh.meet().await?;
    let found = until("the doctor finds both", NOTICED, async || {
        let begun = Instant::now();
        let output = mesh[home].cli(&["doctor", "--json"]).await.map_err(|e| format!("{e:#}"))?;
        let found = ids(output.code, &output.stdout).map_err(|e| format!("{e:#}: {}", output.stderr))?;
        if found == named(&["udp-dropped", "hidden"]) { Ok(begun.elapsed()) } else { Err(output.stdout) }
    });
    let took = found.await?;
    ensure!(took < patience(RUN_LIMIT), "it took {took:?}");
    mesh.stop_all().await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_report_has_no_secret_and_replaces_no_file() -> anyhow::Result<()> {
    const TOKEN: &str = "hunter2hunter2";
    let mut mesh = TestMesh::new("doctor-report")?;
    let root = mesh.root().to_owned();
    let key = "k3y".repeat(12);
    fs::write(root.join("keys.toml"), format!("[[keys]]\nname = 'SECRETNAME'\nkey = '{key}'\n"))?;
    fs::write(root.join("service.key"), "SECRETSERVICE1")?;
    let options = [
        "--http-token",
        TOKEN,
        "--http-keys",
        &root.join("keys.toml").display().to_string(),
        "--service",
        "SECRETJUDGE=http://127.0.0.1:9/secret/v1",
        "--service-key",
        &format!("SECRETJUDGE={}", root.join("service.key").display()),
        "--agent-env",
        "PASSWORD=SECRETENVIRONMENT",
    ];
    mesh = mesh.with_arguments(&options);
    let agent = "sh -c 'read -r line; echo \"SECRETAGENT $PASSWORD $line\" >&2; exit 1'";
    let node = mesh.add("node", Role::Home { agent: agent.into(), slots: 1 }).await?;
    fs::write(root.join("tasks.jsonl"), "{\"id\":\"SECRETTASK\",\"question\":\"SECRETQUESTION\"}\n")?;
    let job = Job::tiny("SECRETJOB", 1)
        .toml()
        .replace(&repository().join("tasks/sums/train.jsonl").display().to_string(), "tasks.jsonl");
    fs::write(root.join("job.toml"), job)?;
    let submitted = mesh[node].cli(&["job", "submit", &root.join("job.toml").display().to_string()]).await?;
    ensure!(submitted.code == Some(0), "{}", submitted.stderr);
    until("the agent has failed and the log says so", NOTICED, async || {
        let log = fs::read_to_string(mesh[node].log()).unwrap_or_default();
        if log.contains("SECRETAGENT") { Ok(()) } else { Err(log) }
    })
    .await?;

    let file = root.join("report.zip");
    let shown = file.display().to_string();
    let output = mesh[node].cli(&["doctor", "--report", &shown]).await?;
    ensure!(output.code == Some(1) && output.stdout.contains("agent-fails"), "{} {}", output.stdout, output.stderr);
    let archive = fs::read(&file)?;
    // It is not compressed, so each text would be found as it is.
    let has = |text: &str| archive.windows(text.len()).any(|part| part == text.as_bytes());
    for name in ["findings.json", "version.json", "status.json", "log.txt"] {
        ensure!(output.stdout.contains(name) && has(name), "{name} is missing: {}", output.stdout);
    }
    ensure!(has("agent-fails") && has("starling_daemon::lifecycle::run: the node runs"), "it helps nobody");
    let token = mesh[node].admin_token()?;
    let ticket = mesh[node].cli(&["ticket"]).await?.stdout;
    let identity = fs::read_to_string(mesh[node].data().join("identity.key"))?;
    let host = fs::read_to_string("/proc/sys/kernel/hostname")?;
    let (_, seed) = identity.trim().split_once(' ').context("a key behind its kind")?;
    let secrets =
        [TOKEN, &key, "SECRET", "secret", "127.0.0.1", &token, ticket.trim(), seed, host.trim(), mesh[node].id()];
    for secret in secrets.into_iter().chain(std::env::var("USER").ok().as_deref()) {
        ensure!(!has(secret), "{secret:?} is in the archive");
    }
    ensure!(!has(&root.display().to_string()), "the folder's path is in the archive");

    let again = mesh[node].cli(&["doctor", "--report", &shown]).await?;
    again.ensure_refused(&["--report", "is not overwritten"])?;
    ensure!(fs::read(&file)? == archive, "it is another file now");
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_node_that_does_not_answer_cannot_be_checked() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("doctor-hangs")?;
    let node = mesh.add("node", Role::Witness).await?;
    let pid = i32::try_from(mesh[node].pid().context("it runs")?)?;
    let signal = |signal| {
        // SAFETY: kill has no memory effects; the pid is of this test's own child.
        unsafe { libc::kill(pid, signal) }
    };
    signal(libc::SIGSTOP);
    let report = mesh.root().join("report.zip");
    let output = mesh[node].cli(&["doctor", "--report", &report.display().to_string()]).await;
    signal(libc::SIGCONT);
    output?.ensure_refused(&["could not check", "does not respond"])?;
    ensure!(fs::read(&report)?.windows(7).any(|part| part == b"log.txt"), "its log may tell why");
    mesh.kill(node)?;
    // Its entry is still there, and the doctor looks at the machine instead.
    let (found, output) = doctor(mesh[node].data(), &FREE).await?;
    ensure!(found.is_empty(), "{}", output.stdout);
    mesh.passed();
    Ok(())
}
