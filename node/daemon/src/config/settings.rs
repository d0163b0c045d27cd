//! The command line's options turned into a node's settings; every error names the option.

use super::args::RunArgs;
use super::gpus::GpuSettings;
use super::refusal::Refused;
use super::retention::Retention;
use crate::config::external::External;
use crate::config::hours::Hours;
use crate::config::listening;
use crate::guest::settings::GuestSettings;
use crate::http::settings::HttpSettings;
use crate::notify::NotifySettings;
use crate::serving::judge::JudgeSettings;
use crate::serving::model_choice::Models;
use crate::serving::services::Services;
use anyhow::{Context, anyhow, bail};
use libp2p::Multiaddr;
use starling_agents::{RunnerConfig, Secrets};
use starling_api::types::jobs::Quantization;
use starling_api::units::{parse_bytes, parse_rate, parse_time};
use starling_compute::WeightFormat;
use starling_engine::DeviceChoice;
use starling_external::{EngineChoice, VllmFlags};
use starling_machine::files::canonicalize;
use starling_mesh::Relaying;
use starling_protocol::job::WeightDtype;
use starling_protocol::record::Role;
use starling_protocol::{ModelName, NodeId};
use std::path::{Path, PathBuf};
use std::time::Duration;

mod agents;
mod secrets;

/// A store with 64 MiB of log and blob files of 64 MiB needs some room to collect garbage in.
const STORE_QUOTA_BYTES_MIN: u64 = 256 << 20;
/// The write buffer for one kind of data is a tenth of it.
const STORE_MEMORY_BYTES_MIN: u64 = 4 << 20;
/// With shorter heartbeats, a busy machine runs its threads too late for them.
const HEARTBEAT_MIN: Duration = Duration::from_millis(20);
/// With fewer heartbeats in an election timeout, a single late one would start an election.
const HEARTBEATS_PER_ELECTION_MIN: u32 = 4;
/// Longer timeouts would leave a model without a leader for too long.
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// A node's settings, checked.
#[derive(Debug, Clone)]
pub struct RunSettings {
    /// Roles of the node, sorted, without repetition.
    pub roles: Vec<Role>,
    /// Addresses to listen on; empty for the default.
    pub listen: Vec<Multiaddr>,
    /// Addresses at which others reach the node and that it cannot know itself.
    pub external: Vec<External>,
    /// How much to relay for members that others cannot reach.
    pub relay: Relaying,
    /// Whether to ask the router to forward a port.
    pub port_mapping: bool,
    /// The HTTP port for agents and the command line.
    pub http: HttpSettings,
    /// The keys and tokens of these settings, which no bundle may contain.
    pub secrets: Secrets,
    /// The judges of episodes.
    pub judges: JudgeSettings,
    /// The agent runner's settings; only with the client role and a program.
    pub agent: Option<RunnerConfig>,
    /// Services outside the mesh.
    pub services: Services,
    /// Name of the agent in rollouts.
    pub agent_name: String,
    /// Deployers whose agents are run; empty: all that the jobs trust.
    pub agents_from: Vec<NodeId>,
    /// Whether agents without a sandbox get completions of untrusted servers.
    pub trusts_strangers: bool,
    /// Models whose episodes are run.
    pub models: Models,
    /// Models to create on the mesh: name and folder or file.
    pub bring: Vec<(ModelName, PathBuf)>,
    /// Whether base models may come from the Hub.
    pub base_from_hub: bool,
    /// Whether this server gives and takes parts of training steps.
    pub shares_steps: bool,
    /// The device that computes.
    pub device: DeviceChoice,
    /// `--engine`, or vLLM where options for several GPUs are given; [`Self::engine_choice`] also considers `--device`.
    pub engine: EngineChoice,
    /// The operator's own environment for vLLM and PyTorch.
    pub engine_python: Option<PathBuf>,
    pub llama_cpp_lib: Option<PathBuf>,
    /// The format in which the models of `bring` are stored.
    pub quantize: Option<Quantization>,
    /// The precision in which vLLM, its trainer and llama.cpp compute.
    pub engine_dtype: WeightDtype,
    /// `--engine-dtype`, without which PyTorch alone measures both.
    pub named_engine_dtype: Option<WeightDtype>,
    pub vllm_flags: VllmFlags,
    /// How they divide GPUs and machines.
    pub gpus: GpuSettings,
    pub threads: usize,
    /// Format of the weights in generation.
    pub weight_format: WeightFormat,
    /// Memory for the keys and values of running answers; `None`: chosen by the free memory.
    pub cache_bytes: Option<u64>,
    /// Bytes a second that the node may send; `None`: any number.
    pub upload: Option<u64>,
    /// The hours in which compute is given; `None`: always.
    pub hours: Option<Hours>,
    pub guest: GuestSettings,
    pub notify: NotifySettings,
    /// Whether to find nodes on the local network.
    pub mdns: bool,
    pub stop_on_stdin_eof: bool,
    /// Whether the node ends with the last script of its data directory.
    pub stop_with_scripts: bool,
    /// Most bytes of the store.
    pub store_quota_bytes: Option<u64>,
    /// Most bytes of recorded calls.
    pub feedback_quota_bytes: u64,
    /// Memory of the store's write buffers and cache.
    pub store_memory_bytes: usize,
    pub retention: Retention,
    /// Interval of a leader's heartbeats.
    pub heartbeat: Duration,
    /// Silence of a leader after which an election starts.
    pub election_timeout: Duration,
    /// Time without a quorum after which a new generation is opened; `None`: never.
    pub generation_after: Option<Duration>,
}

impl RunSettings {
    /// Checks `args`; `data` is where agents get their scratch folders.
    ///
    /// # Errors
    /// Names the option, what was expected and what came.
    pub fn new(args: &RunArgs, data: &Path) -> anyhow::Result<Self> {
        let mut roles = super::roles::choose(&args.role, data)?;
        roles.sort_unstable();
        roles.dedup();
        let listen = args.listen.iter().map(|a| listening::multiaddr(a)).collect::<anyhow::Result<Vec<_>>>()?;
        let external = args.external.iter().map(|a| External::parse(a)).collect::<anyhow::Result<Vec<_>>>()?;
        let mut http = HttpSettings::new(&args.http).map_err(|e| Refused::Http.mark(e))?;
        let store_quota_bytes = args.store_quota.as_deref().map(parse_bytes).transpose().context("--store-quota")?;
        if let Some(bytes) = store_quota_bytes.filter(|b| *b < STORE_QUOTA_BYTES_MIN) {
            bail!(
                "--store-quota: expected at least 256MiB, which the store's own log and files need, got {bytes} bytes"
            );
        }
        let store_memory_bytes = parse_bytes(&args.store_memory).context("--store-memory")?;
        if store_memory_bytes < STORE_MEMORY_BYTES_MIN {
            bail!(
                "--store-memory: expected at least 4MiB, with which no buffer is too small, got {store_memory_bytes} bytes"
            );
        }
        let (heartbeat, election_timeout) = group_times(args)?;
        let is_client = roles.contains(&Role::Client);
        if args.agents.agent.is_some() && !is_client {
            return Err(Refused::Agents.mark(anyhow!("--agent: only with the client role, add --role client")));
        }
        if !args.model.is_empty() && !roles.contains(&Role::Server) {
            bail!("--model: only with the server role, add --role server");
        }
        if args.base_from_hub && !roles.contains(&Role::Server) {
            bail!("--base-from-hub: only with the server role, add --role server");
        }
        let secrets = secrets::of_options(args, &http);
        let agent = agents::runner(&args.agents, data, http.listen, &secrets).map_err(|e| Refused::Agents.mark(e))?;
        if agent.iter().flat_map(|agent| &agent.sandbox).any(|it| it.network == starling_agents::Network::Open) {
            // Such agents connect as the node's own user.
            http.keyless = crate::http::Keyless::Nobody;
        }
        let engine = args.engine.engine.parse().context("--engine")?;
        let named_engine_dtype =
            args.engine.engine_dtype.as_deref().map(engine_dtype).transpose().context("--engine-dtype")?;
        if matches!(engine, EngineChoice::Builtin | EngineChoice::LlamaCpp) && args.engine.engine_python.is_some() {
            bail!("--engine-python: not with --engine {engine}, which needs no Python");
        }
        let mut gpus = GpuSettings::new(&args.engine.gpus)?;
        let engine = if engine == EngineChoice::Auto && gpus.is_given() { EngineChoice::Vllm } else { engine };
        if !matches!(engine, EngineChoice::Auto | EngineChoice::LlamaCpp) && args.engine.llama_cpp_lib.is_some() {
            bail!("--llama-cpp-lib: expected --engine auto or llama.cpp, got {engine}");
        }
        if engine != EngineChoice::Vllm && gpus.is_given() {
            bail!("--engine {engine}: expected one device, got options for several GPUs or machines, which need vLLM");
        }
        gpus.numbers = gpus.numbers.or_else(|| Some(vec![args.device.strip_prefix("cuda:")?.parse().ok()?]));
        // Whoever names the address has made the router forward a port.
        let port_mapping = external.is_empty() && !args.no_port_mapping;
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        Ok(Self {
            guest: GuestSettings::new(args, &roles)?,
            roles,
            listen,
            external,
            relay: args.relay.as_deref().map(relaying).transpose().context("--relay")?.unwrap_or_default(),
            port_mapping,
            http,
            secrets,
            judges: JudgeSettings::new(&args.judge, data)?,
            agent,
            services: Services::new(&args.agents.service, &args.agents.service_key)
                .map_err(|e| Refused::Agents.mark(e))?,
            agent_name: super::agent_name::agent_name(args.agents.agent.as_deref().unwrap_or_default()),
            trusts_strangers: args.agents.trust_strangers,
            agents_from: args
                .agents
                .agent_from
                .iter()
                .map(|n| n.parse())
                .collect::<Result<_, _>>()
                .context("--agent-from")
                .map_err(|e| Refused::Agents.mark(e))?,
            models: Models::parse(&args.models, args.agents.agent.as_deref() == Some(agents::DEPLOYED))
                .context("--models")?,
            bring: args.model.iter().map(|m| model_source(m)).collect::<anyhow::Result<_>>()?,
            base_from_hub: args.base_from_hub,
            shares_steps: !args.no_shared_steps,
            weight_format: args.weight_format.parse().context("--weight-format")?,
            device: args.device.parse().context("--device")?,
            engine,
            gpus,
            engine_python: args.engine.engine_python.clone(),
            llama_cpp_lib: args.engine.llama_cpp_lib.clone(),
            quantize: args.quantize,
            engine_dtype: named_engine_dtype.unwrap_or(WeightDtype::Bf16),
            named_engine_dtype,
            vllm_flags: VllmFlags::new(&args.engine.vllm_flag)?,
            threads: args.threads.unwrap_or(cores).clamp(1, 256),
            cache_bytes: args.cache_memory.as_deref().map(parse_bytes).transpose().context("--cache-memory")?,
            upload: args.gives.upload.as_deref().map(parse_rate).transpose().context("--upload")?,
            hours: args.gives.hours.as_deref().map(str::parse).transpose().context("--hours")?,
            notify: NotifySettings::new(&args.notify)?,
            mdns: args.mdns,
            stop_on_stdin_eof: args.stop_on_stdin_eof,
            stop_with_scripts: args.stop_with_scripts,
            store_quota_bytes,
            feedback_quota_bytes: parse_bytes(&args.feedback_quota).context("--feedback-quota")?,
            store_memory_bytes: usize::try_from(store_memory_bytes).context("--store-memory")?,
            retention: Retention::choose(args.history_quota.as_deref(), args.rollouts_kept.as_deref(), data)?,
            heartbeat,
            election_timeout,
            generation_after: generation_after(&args.generation_after).context("--generation-after")?,
        })
    }

    /// The engine that is asked for. The CPU and Vulkan are devices of the built-in engine, so naming one of them
    /// selects it, unless `--engine` or `--engine-python` says otherwise.
    #[must_use]
    pub fn engine_choice(&self) -> EngineChoice {
        match (self.engine, self.device, &self.engine_python) {
            (EngineChoice::Auto, DeviceChoice::Cpu | DeviceChoice::Vulkan(_), None) => EngineChoice::Builtin,
            (engine, ..) => engine,
        }
    }
}

fn engine_dtype(text: &str) -> anyhow::Result<WeightDtype> {
    match text {
        "bf16" => Ok(WeightDtype::Bf16),
        "f32" => Ok(WeightDtype::F32),
        _ => bail!("expected bf16 or f32, got {text:?}"),
    }
}

/// `off`, or a rate in Mbit/s.
fn relaying(text: &str) -> anyhow::Result<Relaying> {
    // A relay must carry heartbeats of a few groups, and no line has a Tbit/s.
    match text.parse::<f64>() {
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "checked to be in range")]
        Ok(mbit) if (0.1..=1e6).contains(&mbit) => Ok(Relaying::AtMost((mbit * 125_000.0) as u64)),
        _ if text == "off" => Ok(Relaying::Off),
        _ => bail!("expected off, or at least 0.1 Mbit/s as a number such as 20, got {text:?}"),
    }
}

/// Heartbeat and election timeout of the models' groups.
fn group_times(args: &RunArgs) -> anyhow::Result<(Duration, Duration)> {
    let heartbeat = parse_time(&args.heartbeat).context("--heartbeat")?;
    if heartbeat < HEARTBEAT_MIN {
        bail!("--heartbeat: expected at least {HEARTBEAT_MIN:?}, got {heartbeat:?}");
    }
    let election_timeout = parse_time(&args.election_timeout).context("--election-timeout")?;
    let least = heartbeat * HEARTBEATS_PER_ELECTION_MIN;
    if election_timeout < least || election_timeout > ELECTION_TIMEOUT_MAX {
        bail!(
            "--election-timeout: expected {least:?} (four times --heartbeat {heartbeat:?}) to {ELECTION_TIMEOUT_MAX:?}, \
             got {election_timeout:?}"
        );
    }
    Ok((heartbeat, election_timeout))
}

/// A minute at least: a shorter break is an election, a restart or a bad link, and heals by itself.
fn generation_after(text: &str) -> anyhow::Result<Option<Duration>> {
    if text == "never" {
        return Ok(None);
    }
    let after = parse_time(text).map_err(|e| anyhow!("{e}, or never"))?;
    if after < Duration::from_secs(60) {
        bail!("expected at least 1m, or never, got {text}");
    }
    Ok(Some(after))
}

/// `[NAME=]PATH` of `--model`; the path must exist. It may contain a `=` itself, as folders of experiments do: the text
/// before the first `=` is a name if it is a valid one, unless the whole text is an existing path and the rest is not.
pub(crate) fn model_source(text: &str) -> anyhow::Result<(ModelName, PathBuf)> {
    let whole = Path::new(text);
    let parts = text.split_once('=').map(|(name, path)| (name.parse::<ModelName>(), Path::new(path)));
    let (name, path) = match parts {
        // The error names an invalid name as such.
        Some((name, path)) if path.exists() && (name.is_ok() || !whole.exists()) => (Some(name), path),
        // Neither path exists. A text that starts like a path is no model's name, such as `./runs/lr`.
        Some((name, path)) if !whole.exists() && name.is_ok() && !text.starts_with(['.', '/']) => (Some(name), path),
        _ => (None, whole),
    };
    if !path.exists() {
        bail!(
            "--model {text}: expected a directory or a GGUF file on this machine, got nothing at {}; a model of a hub \
             has to be downloaded first",
            path.display()
        );
    }
    // In a cache of the hub the file is a link to a place without the others.
    let directory =
        std::path::absolute(path).ok().filter(|path| path.ends_with("config.json")).map(|path| path.with_file_name(""));
    let found = canonicalize(directory.as_deref().unwrap_or(path)).with_context(|| format!("--model {text}"))?;
    let of_path = || {
        let stem = if found.is_file() { found.file_stem() } else { found.file_name() };
        stem.unwrap_or_default().to_string_lossy().parse()
    };
    let name = name.unwrap_or_else(of_path);
    let name = name.with_context(|| format!("--model {text}: put a name before the path, NAME={}", path.display()))?;
    Ok((name, starling_job::gguf_choice::file_in_directory(&found)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_storage::RocksOptions;

    fn settings(more: &[&str]) -> anyhow::Result<RunSettings> {
        RunSettings::new(&RunArgs::parse(more)?, Path::new("."))
    }

    #[test]
    fn an_election_timeout_leaves_room_for_heartbeats() {
        let fast = settings(&["--heartbeat", "100ms", "--election-timeout", "1s"]).unwrap();
        assert_eq!((fast.heartbeat, fast.election_timeout), (Duration::from_millis(100), Duration::from_secs(1)));
        let usual = settings(&[]).unwrap();
        let group = starling_core::consensus::GroupConfig::default();
        assert_eq!((usual.heartbeat, usual.election_timeout), (group.heartbeat, group.election_timeout_max));
        for (bad, message) in [
            (["--heartbeat", "1s"], "--election-timeout: expected 4s (four times --heartbeat 1s) to 600s, got 2s"),
            (["--heartbeat", "0ms"], "--heartbeat: expected at least 20ms, got 0ns"),
            (["--heartbeat", "often"], "--heartbeat"),
            (["--election-timeout", "1h"], "--election-timeout: expected 1s"),
        ] {
            let error = settings(&bad).unwrap_err().to_string();
            assert!(error.starts_with(message), "{bad:?}: {error}");
        }
    }

    #[test]
    fn a_device_of_the_built_in_engine_selects_it_unless_another_engine_is_named() {
        for (options, expected) in [
            (&[][..], EngineChoice::Auto),
            (&["--device", "cuda"], EngineChoice::Auto),
            (&["--device", "cpu"], EngineChoice::Builtin),
            (&["--device", "vulkan:1"], EngineChoice::Builtin),
            (&["--device", "cpu", "--engine-python", "python"], EngineChoice::Auto),
            (&["--device", "cpu", "--engine", "vllm"], EngineChoice::Vllm),
            (&["--train-gpus", "2"], EngineChoice::Vllm),
        ] {
            assert_eq!(settings(options).unwrap().engine_choice(), expected, "{options:?}");
        }
        let numbers = |device| settings(&["--device", device]).unwrap().gpus.numbers;
        assert_eq!([numbers("cuda"), numbers("cuda:1")], [None, Some(vec![1])]);
        assert_eq!(settings(&[]).unwrap().engine_dtype, WeightDtype::Bf16);
        assert_eq!(settings(&["--engine-dtype", "f32"]).unwrap().engine_dtype, WeightDtype::F32);
        for (bad, message) in [
            (&["--engine", "sglang"][..], "--engine: expected auto, builtin, torch, vllm or llama.cpp, got \"sglang\""),
            (&["--engine-dtype", "f16"], "--engine-dtype: expected bf16 or f32, got \"f16\""),
            (&["--engine", "builtin", "--engine-python", "python"], "--engine-python: not with --engine builtin"),
            (&["--engine", "builtin", "--gpus", "0-1"], "--engine builtin: expected one device"),
            (&["--gpus", "0-1,1"], "--gpus: expected each GPU once, got GPU 1 twice"),
            (&["--gpus", "8x80GB"], "--gpus: expected numbers such as 0-7"),
            (&["--remote-ranks", "1", "--rank-listen", "0.0.0.0:1"], "--rank-listen: expected an address of a private"),
        ] {
            let error = format!("{:#}", settings(bad).unwrap_err());
            assert!(error.starts_with(message), "{error}");
        }
    }

    #[test]
    fn a_relay_has_a_rate_or_is_off() {
        assert_eq!(settings(&[]).unwrap().relay, Relaying::Share);
        assert_eq!(settings(&["--relay", "off"]).unwrap().relay, Relaying::Off);
        assert_eq!(settings(&["--relay", "20"]).unwrap().relay, Relaying::AtMost(2_500_000));
        for bad in ["0", "fast", "20mbit", "-3"] {
            let error = format!("{:#}", settings(&[&format!("--relay={bad}")]).unwrap_err());
            assert!(error.starts_with("--relay: expected off, or at least 0.1 Mbit/s"), "{error}");
        }
    }

    #[test]
    fn a_router_is_asked_for_a_port_unless_there_is_one_or_the_user_says_no() {
        let asks = |options: &[&str]| settings(options).unwrap().port_mapping;
        assert!(asks(&[]));
        assert!(!asks(&["--no-port-mapping"]));
        assert!(!asks(&["--external", "203.0.113.7:4001"]));
    }

    #[test]
    fn what_a_volunteer_gives_is_named_when_it_is_wrong() {
        let given = settings(&["--hours", "22-7", "--upload", "2.5"]).unwrap();
        assert_eq!((given.hours, given.upload), ("22-7".parse().ok(), Some(312_500)));
        let usual = settings(&[]).unwrap();
        assert_eq!((usual.hours, usual.upload), (None, None));
        for (option, wrong, expected) in [
            ("--hours", "25-7", "expected hours of the local day"),
            ("--upload", "0", "expected megabits a second, at least 1"),
            ("--upload", "fast", "expected megabits a second, at least 1"),
        ] {
            let message = format!("{:#}", settings(&[option, wrong]).unwrap_err());
            assert!(message.starts_with(&format!("{option}: {expected}")), "{message}");
            assert!(message.ends_with(&format!("got {wrong:?}")), "{message}");
        }
    }

    #[test]
    fn the_store_s_memory_has_a_least_and_a_default() {
        assert_eq!(RocksOptions::within(settings(&[]).unwrap().store_memory_bytes), RocksOptions::default());
        assert_eq!(settings(&["--store-memory", "8MiB"]).unwrap().store_memory_bytes, 8 << 20);
        for (bad, message) in [("1MiB", "at least 4MiB"), ("much", "--store-memory")] {
            let error = settings(&["--store-memory", bad]).unwrap_err().to_string();
            assert!(error.contains(message), "{error}");
        }
    }

    #[test]
    fn a_model_s_path_may_have_an_equals_sign() {
        let dir = tempfile::tempdir().unwrap();
        let runs = dir.path().canonicalize().unwrap();
        let step = runs.join("lr=1e-5/step-3");
        std::fs::create_dir_all(&step).unwrap();
        let source = |text: String| model_source(&text).map(|(name, path)| (name.to_string(), path));
        let (plain, path) = (step.display(), step.clone());
        assert_eq!(source(plain.to_string()).unwrap(), ("step-3".to_owned(), path.clone()));
        assert_eq!(source(format!("org/tuned={plain}")).unwrap(), ("org/tuned".to_owned(), path));
        for unnamed in [runs.join("lr=1e-5").display().to_string(), format!("my model={plain}")] {
            let e = source(unnamed).unwrap_err().to_string();
            assert!(e.contains("put a name before the path"), "{e}");
        }
        for (text, at) in [
            ("Qwen/Qwen3-0.6B", "Qwen/Qwen3-0.6B"),
            ("tuned=./nowhere", "./nowhere"),
            ("./lr=1e-5/nowhere", "./lr=1e-5/nowhere"),
        ] {
            let e = source(text.to_owned()).unwrap_err().to_string();
            assert!(e.contains(&format!("got nothing at {at}; a model of a hub has to be downloaded")), "{e}");
        }
    }

    #[test]
    fn a_generation_comes_after_a_minute_or_more_or_never() {
        assert_eq!(generation_after("15m").unwrap(), Some(Duration::from_secs(900)));
        assert_eq!(generation_after("never").unwrap(), None);
        assert!(generation_after("59s").unwrap_err().to_string().contains("at least 1m"));
        let error = generation_after("soon").unwrap_err().to_string();
        assert!(error.contains("got \"soon\"") && error.ends_with("or never"), "{error}");
    }
}
