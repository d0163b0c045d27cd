//! The agent runner's settings and limits, from the options `--agent…`.

use crate::config::args::{AgentArgs, AgentModeArg, AgentNetworkArg};
use crate::config::refusal::Refused;
use anyhow::{Context, anyhow, bail};
use starling_agents::{
    AgentMode, Limits, ModelApi, Network, RunnerConfig, Sandbox, SecretFiles, Secrets, command_words,
};
use starling_api::units::{parse_bytes, parse_time};
use starling_machine::files::canonicalize;
use starling_machine::{Capability, Os};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Most episodes at once if the node finds their number itself.
const SLOTS_MAX: usize = 256;
/// The word that stands for deployed agents in place of a command.
pub(super) const DEPLOYED: &str = "deployed";

/// The runner's settings; `None` without a program. `data` is the node's folder, `http` where its HTTP service is to
/// listen. A sandbox hides the files that have `secrets`.
///
/// # Errors
/// Names the option, what was expected and what came; also when this machine cannot give the sandbox.
pub(super) fn runner(
    args: &AgentArgs,
    data: &Path,
    http: SocketAddr,
    secrets: &Secrets,
) -> anyhow::Result<Option<RunnerConfig>> {
    let wrong_slots = || anyhow!("--slots: expected 1 to 1024, or auto, got {:?}", args.slots);
    let slots = match args.slots.as_str() {
        "auto" => None,
        text => Some(text.parse().ok().filter(|n| (1..=1024).contains(n)).ok_or_else(wrong_slots)?),
    };
    let deployed = args.agent.as_deref() == Some(DEPLOYED);
    if !deployed && (args.agent_unsandboxed || !args.agent_from.is_empty()) {
        bail!(
            "--agent-unsandboxed, --agent-from: only with --agent deployed; agents of your own have a sandbox if you ask for it"
        );
    }
    if args.agent_install && !deployed {
        bail!("--agent-install: only with --agent deployed; install the packages of your own agent yourself");
    }
    if args.agent_install && Os::CURRENT == Os::Windows {
        bail!("--agent-install: expected Linux or macOS, got Windows; run the client in WSL");
    }
    if deployed && args.agent_dir.is_some() {
        bail!("--agent-dir: a deployed agent has its own directory");
    }
    let Some(command) = &args.agent else { return Ok(None) };
    let mode = match args.agent_mode {
        AgentModeArg::PerEpisode => AgentMode::PerEpisode,
        AgentModeArg::Worker => AgentMode::Worker,
    };
    let mut config = match deployed {
        true => RunnerConfig::deployed(),
        false => RunnerConfig::new(command_words(command), mode),
    };
    (config.slots, config.adaptive) = slots.map_or((SLOTS_MAX, true), |slots| (slots, false));
    if let Some(seconds) = args.time_limit {
        (config.time_limit, config.is_time_limit_strict) = (Duration::from_secs(seconds.max(1)), true);
    }
    config.may_install = args.agent_install;
    config.limits = limits(args)?;
    if let Some(dir) = &args.agent_dir {
        config.working_dir = canonicalize(dir).with_context(|| format!("--agent-dir {}", dir.display()))?;
    }
    for variable in &args.agent_env {
        match variable.split_once('=') {
            Some((name, value)) => drop(config.env.insert(name.to_owned(), value.to_owned())),
            None if std::env::var_os(variable).is_some() => config.pass_env.push(variable.clone()),
            None => bail!("--agent-env {variable}: expected NAME=VALUE, or the name of a variable that this node has"),
        }
    }
    for secret in &args.agent_secret {
        let (name, file) =
            secret.split_once('=').ok_or_else(|| anyhow!("--agent-secret {secret}: expected NAME=FILE"))?;
        let file = canonicalize(Path::new(file)).with_context(|| format!("--agent-secret {secret}"))?;
        config.secrets.insert(name.to_owned(), file);
    }
    config.scratch_dir = data.join("scratch");
    std::fs::create_dir_all(&config.scratch_dir)
        .with_context(|| format!("cannot make {}", config.scratch_dir.display()))?;
    if deployed {
        // The sandbox is tried out with this folder; each deployed agent has its own.
        config.working_dir.clone_from(&config.scratch_dir);
    }
    if args.agent_sandbox || (deployed && !args.agent_unsandboxed) {
        config.sandbox = Some(sandbox(args, data, http, secrets)?);
    }
    config.validate().context("--agent")?;
    config
        .try_out()
        .context(match deployed {
            true => {
                "--agent deployed runs other people's programs in a sandbox, unless --agent-unsandboxed declares that \
                 you fully trust them"
            }
            false => "--agent-sandbox",
        })
        .map_err(|e| Refused::Sandbox.mark(e))?;
    Ok(Some(config))
}

fn limits(args: &AgentArgs) -> anyhow::Result<Limits> {
    let memory_len_bytes = args.agent_memory.as_deref().map(parse_bytes).transpose().context("--agent-memory")?;
    let cpu_time = args.agent_cpu.as_deref().map(parse_time).transpose().context("--agent-cpu")?;
    let scratch_len_bytes = parse_bytes(&args.agent_disk).context("--agent-disk")?;
    if args.agent_processes == 0 {
        bail!("--agent-processes: expected at least 1, got 0");
    }
    if args.agent_open_files.is_some() {
        Capability::FileLimits.check().context("--agent-open-files")?;
    }
    Ok(Limits {
        memory_len_bytes,
        cpu_time,
        processes: Some(args.agent_processes),
        scratch_len_bytes: Some(scratch_len_bytes),
        open_files: args.agent_open_files.or(Limits::default().open_files),
        ..Limits::default()
    })
}

fn sandbox(args: &AgentArgs, data: &Path, http: SocketAddr, secrets: &Secrets) -> anyhow::Result<Sandbox> {
    let read = args.agent_read.iter();
    let read = read.map(|path| canonicalize(path).with_context(|| format!("--agent-read {}", path.display())));
    Ok(Sandbox {
        network: match args.agent_network {
            AgentNetworkArg::Model => Network::Model,
            AgentNetworkArg::Off => Network::Off,
            AgentNetworkArg::Open => Network::Open,
        },
        read: read.collect::<anyhow::Result<Vec<PathBuf>>>()?,
        hidden: vec![data.to_owned()],
        secret_files: Arc::new(SecretFiles::new(secrets.clone())),
        // The running node decides which service answers.
        model: Some(ModelApi { named: http, answers: http }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::args::RunArgs;

    fn settings(more: &[&str]) -> anyhow::Result<RunnerConfig> {
        let args = RunArgs::parse(&[&["--role", "client", "--agent", "true"], more].concat())?;
        let data = tempfile::tempdir()?;
        Ok(runner(&args.agents, data.path(), ([127, 0, 0, 1], 10086).into(), &Secrets::default())?.unwrap())
    }

    #[test]
    fn limits_and_environment_are_read() {
        let config = settings(&["--agent-memory", "1GiB", "--agent-cpu", "5m", "--agent-env", "A=b=c"]).unwrap();
        assert_eq!(config.limits.memory_len_bytes, Some(1 << 30));
        assert_eq!(config.limits.cpu_time, Some(Duration::from_secs(300)));
        assert_eq!(config.env["A"], "b=c");
    }

    #[test]
    fn a_wrong_option_is_named() {
        for (bad, message) in [
            (["--agent-memory", "much"], "--agent-memory"),
            (["--agent-processes", "0"], "--agent-processes: expected at least 1, got 0"),
            (["--agent-env", "NO_SUCH_VARIABLE"], "--agent-env NO_SUCH_VARIABLE: expected NAME=VALUE"),
            (["--agent-secret", "key"], "--agent-secret key: expected NAME=FILE"),
            (["--agent-dir", "/no/such/folder"], "--agent-dir /no/such/folder"),
        ] {
            let error = settings(&bad).unwrap_err().to_string();
            assert!(error.starts_with(message), "{bad:?}: {error}");
        }
        assert!(settings(&["--agent-read", "/usr"]).unwrap_err().to_string().contains("--agent-sandbox"));
    }
}
