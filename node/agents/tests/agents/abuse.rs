//! Attacks of a program on its node and on other episodes: each costs only the program's own episode.

use crate::support::{Run, episode, gone, id};
use starling_agents::AgentMode::PerEpisode;
use starling_agents::{ModelApi, Network, RunnerConfig, Sandbox};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

/// Puts the program into a sandbox if this machine can give one; prints a message if it cannot.
fn sandboxed(change: impl Fn(&mut RunnerConfig)) -> Option<impl Fn(&mut RunnerConfig)> {
    let config = move |config: &mut RunnerConfig| {
        config.sandbox = Some(Sandbox { network: Network::Off, ..Sandbox::default() });
        // The script lies beside a file that only the test may see.
        config.working_dir = config.scratch_dir.parent().unwrap().to_owned();
        change(config);
    };
    let dir = tempfile::tempdir().unwrap();
    let tried = crate::support::config(PerEpisode, "", dir.path(), &config).try_out();
    if let Err(err) = &tried {
        starling_fixtures::skip(err);
    }
    tried.is_ok().then_some(config)
}

/// The first episode runs `abuse`, the second one only ends well. Returns the cause for which the first was given up.
async fn costs_its_own_episode(abuse: &str, change: impl FnOnce(&mut RunnerConfig)) -> String {
    let body = format!("[ $STARLING_TASK_ID = t-1 ] || {{ echo '{{\"reward\": 1}}'; exit; }}\n{abuse}");
    let run = Run::start(PerEpisode, &body, [episode(1), episode(2)], |config| {
        config.slots = 2;
        config.time_limit = Duration::from_secs(30);
        change(config);
    });
    run.host.until("both are answered", |b| b.aborted.contains_key(&id(1)) && b.ended.contains_key(&id(2))).await;
    let (_, host) = run.stop().await;
    host.books().aborted[&id(1)].clone()
}

const FORK_BOMB: &str = "bomb() { sleep 100 & bomb & wait; }; bomb";
const MEMORY_BOMB: &str = "head -c 1000000000 /dev/zero | tail -c 900000000 > /dev/null; sleep 100";
const DISK_FILLER: &str = "i=0; while i=$((i+1)); do head -c 100000 /dev/zero > $TMPDIR/$i; done";

#[tokio::test]
async fn bombs_are_killed_at_their_limit() {
    for (abuse, message) in [
        (FORK_BOMB, "processes, at most 40 are allowed"),
        (MEMORY_BOMB, "of memory, at most 64 are allowed"),
        (DISK_FILLER, "in its scratch directory, at most 8 are allowed"),
        ("while :; do :; done", "ms of CPU time, at most 1000 are allowed"),
    ] {
        let limits = |config: &mut RunnerConfig| {
            config.limits.processes = Some(40);
            config.limits.memory_len_bytes = Some(64 << 20);
            config.limits.scratch_len_bytes = Some(8 << 20);
            config.limits.cpu_time = message.contains("CPU").then_some(Duration::from_secs(1));
        };
        let cause = costs_its_own_episode(abuse, limits).await;
        assert!(cause.starts_with("agent used ") && cause.contains(message), "{abuse}: {cause}");
        if let Some(sandboxed) = sandboxed(limits) {
            let cause = costs_its_own_episode(abuse, sandboxed).await;
            assert!(cause.starts_with("agent used ") && cause.contains(message), "in a sandbox: {abuse}: {cause}");
        }
    }
}

#[tokio::test]
async fn a_sandbox_shows_the_program_and_hides_the_node() {
    let Some(sandboxed) = sandboxed(|_| {}) else { return };
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(secret.path(), "open sesame").unwrap();
    let elsewhere = tempfile::tempdir().unwrap();
    // Standard error is the test's only view of the program, as only the scratch folder can be written to.
    let body = r#"
        { cat $DIR/node/key || cat $LINK/node/key; } && echo 'read the key' >&2
        touch $DIR/file && echo 'wrote to its folder' >&2
        touch /file /etc/file /dev/file /usr/file 2>/dev/null && echo 'wrote to the system' >&2
        ls /home /root /etc/shadow /etc/ssh 2>/dev/null && echo 'saw others' >&2
        echo "$(ls /proc | grep -c '^[0-9]') processes; $(cat $STARLING_SECRETS/door); $(cd $LINK && ls agent.sh); $(touch $TMPDIR/a && ls /tmp/a); $HOME" >&2
        exit 1
    "#;
    let cause = costs_its_own_episode(body, |config| {
        sandboxed(config);
        let node = config.working_dir.join("node");
        std::fs::create_dir(&node).unwrap();
        std::fs::write(node.join("key"), "secret").unwrap();
        // A link is another path to the folder.
        let link = elsewhere.path().join("link");
        std::os::unix::fs::symlink(&config.working_dir, &link).unwrap();
        config.env.insert("LINK".into(), link.display().to_string());
        let sandbox = config.sandbox.as_mut().unwrap();
        (sandbox.read, sandbox.hidden) = (vec![link], vec![node]);
        config.secrets.insert("door".into(), secret.path().to_owned());
    })
    .await;
    for bad in ["read the key", "wrote to", "saw others"] {
        assert!(!cause.contains(bad), "{cause}");
    }
    assert!(cause.contains("; [door]; agent.sh; /tmp/a; /tmp"), "{cause}");
    let processes = cause.split(" processes").next().and_then(|s| s.rsplit([' ', '\n']).next()?.parse::<u32>().ok());
    assert!(processes.is_some_and(|n| n < 10), "it sees its own processes only: {cause}");
}

#[tokio::test]
async fn tickets_and_env_files_beside_the_program_are_empty_unless_they_are_named() {
    let Some(sandboxed) = sandboxed(|_| {}) else { return };
    let body = "echo \"<$(cat ticket.txt .env other/store/tasks .env.agent notes 2>/dev/null)>\" >&2; exit 1";
    let cause = costs_its_own_episode(body, |config| {
        sandboxed(config);
        let folder = config.working_dir.canonicalize().unwrap();
        std::fs::create_dir_all(folder.join("other/store")).unwrap();
        for (name, text) in [
            ("ticket.txt", format!("starling1a{}", "ieh3".repeat(60))),
            ("other/identity.key", format!("starling-identity-1 {}", "0f".repeat(32))),
            ("other/store/tasks", "answers".into()),
            (".env", "KEY=1".into()),
            (".env.agent", "named, ".into()),
            ("notes", "harmless".into()),
        ] {
            std::fs::write(folder.join(name), text).unwrap();
        }
        config.sandbox.as_mut().unwrap().read = vec![folder.join(".env.agent")];
    })
    .await;
    assert!(cause.contains("<named, harmless>"), "{cause}");
}

#[tokio::test]
async fn a_child_that_leaves_its_session_dies_with_the_sandbox() {
    let Some(sandboxed) = sandboxed(|_| {}) else { return };
    // The unusual number of seconds identifies the process from outside, where it has another id.
    let seconds = format!("{}", 70_000 + std::process::id() % 10_000);
    let body = format!("setsid sleep {seconds} & sleep 0.2; exit 1");
    costs_its_own_episode(&body, sandboxed).await;
    let command = format!("sleep\0{seconds}\0");
    for process in std::fs::read_dir("/proc").unwrap().flatten() {
        if std::fs::read_to_string(process.path().join("cmdline")).is_ok_and(|c| c == command) {
            gone(process.file_name().to_str().unwrap().parse().unwrap()).await;
        }
    }
}

#[tokio::test]
async fn a_program_that_is_asked_to_end_has_its_time_also_in_a_sandbox() {
    let Some(sandboxed) = sandboxed(|_| {}) else { return };
    let body = "trap 'echo put away >&2; exit' TERM; while :; do sleep 0.05; done";
    let cause = costs_its_own_episode(body, |config| {
        sandboxed(config);
        config.time_limit = Duration::from_secs(1);
        config.kill_grace = Duration::from_secs(10);
    })
    .await;
    assert!(cause.ends_with("put away"), "{cause}");
}

#[tokio::test]
async fn the_model_is_all_that_a_sandbox_reaches() {
    let Some(sandboxed) = sandboxed(|_| {}) else { return };
    let listen = || TcpListener::bind("127.0.0.1:0").unwrap();
    let (model, other) = (listen(), listen());
    let (model_at, other_at): (SocketAddr, _) = (model.local_addr().unwrap(), other.local_addr().unwrap());
    let answers = std::thread::spawn(move || {
        for _ in 0..2 {
            let mut caller = model.accept().unwrap().0;
            let mut message = [0; 4];
            caller.read_exact(&mut message).unwrap();
            caller.write_all(&message).unwrap();
        }
    });
    // bash can open TCP connections; both ports belong to the node's own machine.
    let ask = |at: SocketAddr| format!("exec 3<>/dev/tcp/127.0.0.1/{} && echo ping >&3 && head -c 4 <&3", at.port());
    let body = format!(
        "LC_ALL=C bash -c '{}; {}; {}' >&2; echo \" $OPENAI_BASE_URL\" >&2; exit 1",
        ask(model_at),
        ask(model_at),
        ask(other_at)
    );
    let cause = costs_its_own_episode(&body, |config| {
        sandboxed(config);
        let sandbox = config.sandbox.as_mut().unwrap();
        let model = ModelApi { named: model_at, answers: model_at };
        (sandbox.network, sandbox.model) = (Network::Model, Some(model));
    })
    .await;
    assert!(cause.contains("pingping"), "{cause}");
    assert!(cause.contains("Connection refused"), "another port of the machine: {cause}");
    answers.join().unwrap();
}

#[test]
fn a_home_folder_is_no_agents_folder() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = crate::support::config(PerEpisode, "", dir.path(), |_| {});
    config.sandbox = Some(Sandbox { network: Network::Off, ..Sandbox::default() });
    config.working_dir = "/".into();
    let message = config.try_out().unwrap_err().to_string();
    assert!(message.contains("`working_dir`: expected the agent's own directory"), "{message}");
}
