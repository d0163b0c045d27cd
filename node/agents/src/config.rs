//! The runner's configuration: the program, the number of episodes at once, and the limits.

use crate::host::EpisodeStart;
use crate::limits::Limits;
use crate::program::Program;
use crate::sandbox::{ModelApi, Network, Sandbox};
use starling_protocol::secrets::{EPISODE_KEY_NAME, Secrets};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use std::time::Duration;

/// How episodes are given to processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgentMode {
    /// A process for each episode.
    PerEpisode,
    /// Long-lived processes, each handed one episode after another.
    Worker,
}

/// Settings of a [`crate::Runner`].
#[derive(Clone, Debug)]
pub struct RunnerConfig {
    /// Whether programs come with their episodes ([`EpisodeStart::program`]); then each program has its own `command`,
    /// `mode` and `working_dir`, and those here are only used to try out the sandbox.
    pub deployed: bool,
    /// Program and arguments. A program with a `/` in it is resolved once, against `working_dir`.
    pub command: Vec<String>,
    /// A process for each episode, or workers.
    pub mode: AgentMode,
    /// Episodes at once; in worker mode also the number of worker processes. Default 4. Each costs whatever the
    /// program costs; the runner itself needs about 100 KiB and three file descriptors for it.
    pub slots: usize,
    /// Whether to start with 4 slots and find the best number up to `slots`. Default no: always `slots`.
    pub adaptive: bool,
    /// Longest time of an episode whose job sets none. Default 2 minutes.
    pub time_limit: Duration,
    /// Whether `time_limit` also holds in a job that allows more. Such an episode is retried. Default no.
    pub is_time_limit_strict: bool,
    /// How long a program has between SIGTERM and SIGKILL. Default 2 s.
    pub kill_grace: Duration,
    /// Task sets that this agent takes; `None` for all. The host should not hand out others: they are aborted.
    pub sets: Option<Vec<String>>,
    /// Folder in which the programs run, so that relative paths among the arguments keep their meaning. Default: the
    /// folder in which the node was started.
    pub working_dir: PathBuf,
    /// Under it each process gets a folder of its own, `TMPDIR` and `STARLING_SCRATCH` to the program, which is removed
    /// when the process is gone. Default: the system's folder for temporary files.
    pub scratch_dir: PathBuf,
    /// Environment variables handed through besides the system's basic ones, such as `PATH`. Default none.
    pub pass_env: Vec<String>,
    /// Environment variables set on top. Default none.
    pub env: BTreeMap<String, String>,
    /// Most bytes of standard output in an episode; a program that writes more is aborted. Default 16 MiB. Memory stays
    /// bounded whatever the value: one line (64 KiB) and the last result are kept.
    pub stdout_len_bytes_max: u64,
    /// Limits of an episode's processes together.
    pub limits: Limits,
    /// Files that the program finds by their names in the folder `STARLING_SECRETS`: keys do not belong into an
    /// environment, which every child inherits and many programs log. Default none.
    pub secrets: BTreeMap<String, PathBuf>,
    /// Isolates the program from the rest of the machine. Default none: the program has the rights of the node's user.
    pub sandbox: Option<Sandbox>,
    /// A virtual environment whose programs come first in `PATH`. Default none.
    pub packages: Option<PathBuf>,
    /// Whether the node may install the packages that deployed programs declare. Default no.
    pub may_install: bool,
}

impl RunnerConfig {
    /// The defaults for a command.
    #[must_use]
    pub fn new(command: Vec<String>, mode: AgentMode) -> Self {
        Self {
            deployed: false,
            command,
            mode,
            slots: 4,
            adaptive: false,
            time_limit: Duration::from_secs(120),
            is_time_limit_strict: false,
            kill_grace: Duration::from_secs(2),
            sets: None,
            working_dir: PathBuf::from("."),
            scratch_dir: std::env::temp_dir(),
            pass_env: Vec::new(),
            env: BTreeMap::new(),
            stdout_len_bytes_max: 16 << 20,
            limits: Limits::default(),
            secrets: BTreeMap::new(),
            sandbox: None,
            packages: None,
            may_install: false,
        }
    }

    /// The defaults for programs that come with their episodes.
    #[must_use]
    pub fn deployed() -> Self {
        Self { deployed: true, ..Self::new(vec!["true".into()], AgentMode::PerEpisode) }
    }

    /// The settings for a program that came with its episode.
    pub(crate) fn of_program(&self, program: &Program) -> Self {
        let Program { command, mode, folder, packages, .. } = program.clone();
        Self { command, mode, working_dir: folder, packages, ..self.clone() }
    }

    /// What the program gets with this episode's key and must not pass on. The files are read anew, as keys are replaced.
    pub(crate) fn secrets_with(&self, api_key: &str) -> Secrets {
        let mut secrets = Secrets::default();
        secrets.add_secret(EPISODE_KEY_NAME, api_key);
        let passed = self.pass_env.iter().filter_map(|name| Some((name.clone(), std::env::var(name).ok()?)));
        for (name, value) in passed.chain(self.env.clone()) {
            // Tracebacks are full of paths.
            if !std::env::split_paths(&value).all(|path| path.is_absolute() && path.exists()) {
                secrets.add_variable(&name, &value);
            }
        }
        for (name, file) in &self.secrets {
            let mut bytes = Vec::new();
            // The program cannot read what this process cannot.
            let _unreadable = File::open(file).and_then(|file| file.take(SECRET_LEN_BYTES_MAX).read_to_end(&mut bytes));
            secrets.add_secret(name, &String::from_utf8_lossy(&bytes));
        }
        secrets
    }

    /// Checks that this machine can give what the settings ask for, by running a program that does nothing.
    ///
    /// # Errors
    /// [`ConfigError`] with the system's own message. The runner never falls back to less isolation.
    pub fn try_out(&self) -> Result<(), ConfigError> {
        self.validate()?;
        let Some(sandbox) = &self.sandbox else { return Ok(()) };
        let working_dir = self.working_dir.canonicalize().unwrap_or_else(|_gone| self.working_dir.clone());
        Sandbox::try_out(&sandbox.arguments(self, &working_dir)?, &self.scratch_dir)
    }

    /// The episode as a program in the sandbox sees it: with the model's address on the sandbox's own loopback device.
    pub(crate) fn seen_inside<'a>(&self, start: &'a EpisodeStart) -> Cow<'a, EpisodeStart> {
        match &self.sandbox {
            Some(Sandbox { network: Network::Model, model: Some(ModelApi { named, .. }), .. }) => {
                let inside = format!("http://127.0.0.1:{}", named.port());
                let base_url = start.base_url.replacen(&format!("http://{named}"), &inside, 1);
                Cow::Owned(EpisodeStart { base_url, ..start.clone() })
            }
            _ => Cow::Borrowed(start),
        }
    }

    /// Checks every field.
    ///
    /// # Errors
    /// [`ConfigError`] for the first field that is wrong.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let field = |field, expected, got: String| Err(ConfigError { field, expected, got });
        if self.command.first().is_none_or(String::is_empty) {
            return field("command", "a program and its arguments", format!("{:?}", self.command));
        }
        if !(1..=SLOTS_MAX).contains(&self.slots) {
            return field("slots", "1 to 4096", self.slots.to_string());
        }
        if self.time_limit.is_zero() {
            return field("time_limit", "more than 0", format!("{:?}", self.time_limit));
        }
        if self.sets.as_ref().is_some_and(Vec::is_empty) {
            return field("sets", "at least one set, or none given for all", "an empty list".into());
        }
        if self.stdout_len_bytes_max == 0 {
            return field("stdout_len_bytes_max", "more than 0", "0".into());
        }
        for (name, dir) in [("working_dir", &self.working_dir), ("scratch_dir", &self.scratch_dir)] {
            if !dir.is_dir() {
                return field(name, "an existing directory", dir.display().to_string());
            }
        }
        let limits = &self.limits;
        let watched = limits.memory_len_bytes.or(limits.processes).or(limits.cpu_time.map(|_| 0)).is_some();
        if watched && starling_machine::processes::memory_len_bytes(std::process::id()) == 0 {
            return field(
                "limits",
                "none on memory, processes and CPU time, where the process table cannot be read",
                format!("{limits:?}"),
            );
        }
        for (name, file) in &self.secrets {
            if !is_file_name(name) {
                return field("secrets", "names of letters, digits, `-`, `_` and `.`", format!("{name:?}"));
            }
            if !file.is_file() {
                return field("secrets", "existing files", format!("{name}={}", file.display()));
            }
        }
        if let Some(sandbox) = &self.sandbox {
            if let Some(missing) = sandbox.read.iter().find(|path| !path.exists()) {
                return field("sandbox.read", "existing files and directories", missing.display().to_string());
            }
            if sandbox.network == Network::Model && sandbox.model.is_none() {
                return field("sandbox.model", "the address of the model's API", "nothing".into());
            }
        }
        Ok(())
    }
}

fn is_file_name(name: &str) -> bool {
    !name.is_empty() && !name.starts_with('.') && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

/// So much of a secret's file is redacted: twenty times a private key of 4,096 bits.
const SECRET_LEN_BYTES_MAX: u64 = 64 << 10;

/// Most slots: with three descriptors each, they stay far below a limit of 65536.
pub(crate) const SLOTS_MAX: usize = 4096;

/// An invalid setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("agent runner: field `{field}`: expected {expected}, got {got}")]
pub struct ConfigError {
    /// Name of the field.
    pub field: &'static str,
    /// The expected value.
    pub expected: &'static str,
    /// The actual value.
    pub got: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_setting_is_named_with_its_value() {
        let good = RunnerConfig::new(vec!["true".into()], AgentMode::Worker);
        assert_eq!(good.validate(), Ok(()));
        let bad = RunnerConfig { slots: 0, ..good.clone() };
        assert_eq!(bad.validate().unwrap_err().to_string(), "agent runner: field `slots`: expected 1 to 4096, got 0");
        assert!(RunnerConfig { command: vec![], ..good.clone() }.validate().is_err());
        assert!(RunnerConfig { sets: Some(vec![]), ..good.clone() }.validate().is_err());
        assert!(RunnerConfig { scratch_dir: "/no/such/folder".into(), ..good.clone() }.validate().is_err());
        let secret = |name: &str| [(name.to_owned(), "/no/such/file".into())].into();
        let message = |bad: RunnerConfig| bad.validate().unwrap_err().to_string();
        assert!(message(RunnerConfig { secrets: secret("../key"), ..good.clone() }).ends_with("got \"../key\""));
        assert!(message(RunnerConfig { secrets: secret("key"), ..good.clone() }).ends_with("got key=/no/such/file"));
        let sandbox = Some(Sandbox::default());
        assert!(message(RunnerConfig { sandbox, ..good }).contains("`sandbox.model`"));
    }
}
