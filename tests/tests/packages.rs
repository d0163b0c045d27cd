//! What people install: the wheel and the .deb of the program under test, used outside of the checkout.

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use starling_tests::{Job, MODEL, Role, TestMesh, patience, repository, starling, starling_binary, until};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use tokio::net::UnixDatagram;
use tokio::time::timeout;

/// Longest time from the wheel's file to a program that runs.
const INSTALL_LIMIT: Duration = Duration::from_secs(60);
/// A node starts, or ends with all that others need of it handed over, within this time.
const SERVICE_LIMIT: Duration = Duration::from_secs(60);

/// The directory with both packages, made once.
fn packages() -> anyhow::Result<PathBuf> {
    static MADE: LazyLock<Result<PathBuf, String>> = LazyLock::new(|| {
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("packages");
        let mut script = Command::new(repository().join("scripts/packages.sh"));
        output(script.arg(format!("linux-{}", std::env::consts::ARCH)).arg(&folder))
            .map(|_files| folder)
            .map_err(|e| format!("{e:#}"))
    });
    MADE.clone().map_err(anyhow::Error::msg)
}

/// The only file in `folder` that ends with `end`.
fn file(folder: &Path, end: &str) -> anyhow::Result<PathBuf> {
    let files = std::fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect::<anyhow::Result<Vec<_>>>()?;
    files.into_iter().find(|f| f.to_string_lossy().ends_with(end)).with_context(|| format!("no {end} was made"))
}

/// Standard output of a command that succeeds.
fn output(command: &mut Command) -> anyhow::Result<String> {
    let Output { status, stdout, stderr } =
        command.stdin(Stdio::null()).output().with_context(|| format!("{command:?}"))?;
    let (out, err) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
    ensure!(status.success(), "{command:?}: {status}\n{out}\n{err}");
    Ok(out.into_owned())
}

/// Whether the machine has `program`, after a skip if not.
fn has(program: &str) -> bool {
    let found = Command::new("sh").args(["-c", &format!("command -v {program}")]).output();
    let found = found.is_ok_and(|o| o.status.success());
    if !found {
        starling_fixtures::skip(format!("{program} is not installed"));
    }
    found
}

#[test]
#[ignore = "it needs a program with the bundled RocksDB: see `make acceptance`"]
fn a_wheel_brings_the_command_the_module_and_the_demo_within_a_minute() -> anyhow::Result<()> {
    let packages = packages()?;
    let home = tempfile::tempdir()?;
    let venv = home.path().join("my venv");
    let begun = Instant::now();
    output(Command::new("python3").args(["-m", "venv"]).arg(&venv))?;
    let wheel = file(&packages, ".whl")?;
    output(Command::new(venv.join("bin/pip")).args(["install", "--no-index", "--quiet"]).arg(&wheel))?;
    let within = |program: &str| {
        let mut command = Command::new(venv.join("bin").join(program));
        command.env_clear().env("HOME", home.path()).env("PATH", "/usr/bin:/bin").current_dir(home.path());
        command
    };
    let version = output(within("starling").arg("--version"))?;
    ensure!(begun.elapsed() < patience(INSTALL_LIMIT), "{:?}", begun.elapsed());
    ensure!(
        wheel
            .to_string_lossy()
            .contains(&format!("-{}-py3-none-manylinux", version.split(' ').nth(1).unwrap_or_default())),
        "{wheel:?}"
    );
    output(within("python").args(["-c", "import starling; starling.run, starling.Unavailable, starling.train"]))?;
    for file in ["man/man1/starling-node-run.1", "bash-completion/completions/starling"] {
        ensure!(venv.join("share").join(file).is_file(), "{file}");
    }
    // The demo starts its nodes with tickets, and brings its own agent.
    let facts = output(within("starling").args(["demo", "--steps", "4", "--json"]))?;
    let facts: Value = serde_json::from_str(&facts).context(facts)?;
    ensure!(facts["steps_committed"] == 4 && facts["broken"] == json!([]), "{facts}");
    Ok(())
}

#[test]
#[ignore = "it needs a program with the bundled RocksDB: see `make acceptance`"]
fn the_deb_names_all_that_the_program_needs() -> anyhow::Result<()> {
    let packages = packages()?;
    if !(has("dpkg-deb") && has("dh")) || starling_fixtures::lacks_sandbox() {
        return Ok(());
    }
    let deb = file(&packages, ".deb")?;
    let field = |name: &str| output(Command::new("dpkg-deb").arg("--field").arg(&deb).arg(name));
    let machine = output(Command::new("dpkg").arg("--print-architecture"))?;
    ensure!(field("Architecture")? == machine, "the processor's kind");
    let needs = field("Depends")?;
    ensure!(needs.contains("libc6 (>= 2."), "{needs}");
    ensure!(field("Recommends")?.contains("libvulkan1"), "the Vulkan loader, which is loaded at run time");

    // A system that has the package and the libraries that it asks for, and nothing else.
    let root = tempfile::tempdir()?;
    output(Command::new("dpkg-deb").arg("--extract").arg(&deb).arg(root.path()))?;
    let libraries = needs.split(", ").filter_map(|d| d.split_whitespace().next()).filter(|d| d.starts_with("lib"));
    for library in libraries {
        let files = output(Command::new("dpkg").args(["--listfiles", library]))?;
        let files = files.lines().filter(|f| f.contains(".so") && Path::new(f).is_file());
        output(Command::new("cp").args(["--parents", "--no-dereference", "-t"]).arg(root.path()).args(files))?;
    }
    let mut program = Command::new("bwrap");
    program.arg("--bind").arg(root.path()).args(["/", "--dev", "/dev", "--proc", "/proc", "--tmpfs", "/tmp"]);
    program.args(["--unshare-all", "--clearenv", "/usr/bin/starling", "init", "--data", "/tmp/node"]);
    ensure!(output(&mut program)?.contains("/tmp/node"), "it begins a node");
    Ok(())
}

#[test]
fn the_service_may_open_gpus_and_outlives_an_agent_that_runs_out_of_memory() -> anyhow::Result<()> {
    let debian = repository().join("packaging/debian");
    let unit = std::fs::read_to_string(debian.join("starling.service"))?;
    let value = |key: &str| unit.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
    ensure!(value("OOMPolicy") == Some("continue"), "by default systemd stops the whole unit");
    for key in ["ProtectClock", "PrivateDevices", "DevicePolicy", "DeviceAllow"] {
        ensure!(value(key).is_none(), "{key} denies access to GPUs, at least in systemd 249");
    }
    ensure!(value("CapabilityBoundingSet") == Some(""), "this protects the clock instead");
    let families = value("RestrictAddressFamilies").unwrap_or_default();
    ensure!(families.contains("AF_NETLINK"), "the node asks the kernel through it who calls");
    if !(has("systemd-analyze") && has("systemd-sysusers")) {
        return Ok(());
    }

    let root = tempfile::tempdir()?;
    let copy = root.path().join("starling.service");
    // The program and its manual page are not installed here.
    std::fs::write(&copy, unit.replace("/usr/bin/starling", "/bin/true"))?;
    let verified = Command::new("systemd-analyze").args(["verify", "--man=no"]).arg(&copy).output()?;
    let warnings = String::from_utf8_lossy(&verified.stderr);
    ensure!(verified.status.success() && !warnings.contains("starling.service"), "{warnings}");

    // As in a container, where neither group exists yet.
    std::fs::create_dir(root.path().join("etc"))?;
    output(Command::new("systemd-sysusers").arg("--root").arg(root.path()).arg(debian.join("starling.sysusers")))?;
    let groups = std::fs::read_to_string(root.path().join("etc/group"))?;
    for group in ["render:", "video:"] {
        ensure!(groups.lines().any(|line| line.starts_with(group) && line.ends_with(":starling")), "{groups}");
    }
    Ok(())
}

#[tokio::test]
async fn a_service_manager_hears_when_the_node_answers_and_that_it_hands_over() -> anyhow::Result<()> {
    let home = tempfile::tempdir()?;
    let (socket, log) = (home.path().join("notify"), home.path().join("log"));
    let manager = UnixDatagram::bind(&socket)?;
    let data = home.path().join("data").display().to_string();
    let mut node = tokio::process::Command::new(starling_binary()?)
        .args(["--data", &data, "node", "run", "--http", "127.0.0.1:0", "--threads", "1"])
        .env("NOTIFY_SOCKET", &socket)
        .stderr(std::fs::File::create(&log)?)
        .kill_on_drop(true)
        .spawn()?;
    let heard = async || {
        let mut message = [0; 4096];
        let len = timeout(patience(SERVICE_LIMIT), manager.recv(&mut message)).await.context("nothing is heard")??;
        anyhow::Ok(String::from_utf8(message[..len].to_vec())?)
    };

    ensure!(heard().await? == "READY=1\n", "the first message");
    let running: Value = serde_json::from_str(&std::fs::read_to_string(format!("{data}/node.json"))?)?;
    let client = reqwest::Client::builder().no_proxy().build()?;
    let models = format!("{}/v1/models", running["http"].as_str().context("an address")?);
    ensure!(client.get(models).send().await?.status().is_success(), "it is ready, so it answers");

    // It leads a model, which another server can take over.
    let job = Job::tiny("service", 1000).write(home.path())?.display().to_string();
    starling(&["--data", &data, "--json", "job", "submit", &job]).await?.json()?;
    let ticket = starling(&["--data", &data, "--json", "ticket"]).await?.json()?;
    let ticket = ticket["ticket"].as_str().context("a ticket is text")?.to_owned();
    let mut mesh = TestMesh::new("service")?;
    mesh.add_with_ticket("second", Role::Server, Some(ticket)).await?;
    until("the second server votes", SERVICE_LIMIT, async || {
        let model = mesh[0].admin(&format!("/models/{MODEL}?at_leader=false")).await.map_err(|e| format!("{e:#}"))?;
        let votes = model["voters"].as_array().is_some_and(|voters| voters.iter().any(|v| v == mesh[0].id()));
        if votes { Ok(()) } else { Err(model.to_string()) }
    })
    .await?;

    let pid = i32::try_from(node.id().context("it runs")?)?;
    // SAFETY: kill has no memory effects; the pid is of a child that was not waited for yet.
    unsafe { libc::kill(pid, libc::SIGTERM) };
    ensure!(heard().await? == "STOPPING=1\n", "the message after SIGTERM");
    let text = heard().await?;
    ensure!(text == format!("STATUS=waits for another server to lead {MODEL}\n"), "{text}");
    let status = timeout(patience(SERVICE_LIMIT), node.wait()).await.context("it does not end")??;
    let log = std::fs::read_to_string(&log)?;
    ensure!(status.success() && log.contains("another server leads"), "{status}: {log}");
    mesh.passed();
    Ok(())
}

#[test]
fn shells_complete_commands_and_a_closed_pipe_is_no_error() -> anyhow::Result<()> {
    let program = starling_binary()?;
    let home = tempfile::tempdir()?;
    for (shell, script) in [
        (
            "bash",
            r#"source starling.bash; COMP_WORDS=(starling node dr); COMP_CWORD=2
            $(complete -p starling | sed 's/.*-F \([^ ]*\).*/\1/') starling dr node; echo "${COMPREPLY[@]}""#,
        ),
        ("fish", "source starling.fish; complete --do-complete 'starling node dr'"),
        // A shell of its own on a terminal of its own, as completion works nowhere else.
        (
            "zsh",
            r#"zmodload zsh/zpty; zpty z zsh -f -i
            zpty -w z 'fpath=($PWD $fpath); autoload -Uz compinit; compinit -u -D; echo re""ady'; zpty -r z out '*ready*'
            zpty -n -w z $'starling node dr\t'; zpty -r z out '*drain*'; echo $out"#,
        ),
    ] {
        if !has(shell) {
            continue;
        }
        let name = if shell == "zsh" { "_starling".to_owned() } else { format!("starling.{shell}") };
        std::fs::write(home.path().join(name), output(Command::new(&program).args(["completions", shell]))?)?;
        let mut command = Command::new("timeout");
        let text = output(command.args(["30", shell, "-c", script]).env("HOME", home.path()).current_dir(home.path()))?;
        ensure!(text.contains("drain"), "{shell}: {text}");
    }
    let closed = format!("set -o pipefail; '{}' completions bash | head -c 1", program.display());
    output(Command::new("bash").args(["-c", &closed]))?;
    Ok(())
}

#[test]
fn the_manual_has_a_page_for_each_command() -> anyhow::Result<()> {
    if !has("mandoc") {
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    output(Command::new(starling_binary()?).arg("man").arg("--out").arg(folder.path()))?;
    let pages = std::fs::read_dir(folder.path())?.map(|p| Ok(p?.path())).collect::<anyhow::Result<Vec<_>>>()?;
    ensure!(pages.len() > 40 && folder.path().join("starling-node-run.1").is_file(), "{pages:?}");
    output(Command::new("mandoc").args(["-T", "lint", "-W", "error"]).args(pages))?;
    Ok(())
}
