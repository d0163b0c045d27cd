//! The options of `starling node run` and `starling join`.

use crate::http::settings::HttpArgs;
use crate::notify::NotifyArgs;
use crate::serving::judge::JudgeArgs;
use clap::{Args, Command, FromArgMatches, ValueEnum};
use starling_api::types::jobs::Quantization;
use std::path::PathBuf;

/// How a node runs.
#[derive(Debug, Clone, Args)]
pub struct RunArgs {
    /// The node's roles, separated by commas: server, client, witness. Default: those of its last run, or server.
    #[arg(long, value_delimiter = ',')]
    pub role: Vec<String>,
    /// The multiaddr on which to listen for peers. Can be repeated. Default: all addresses if the node joins another
    /// machine or has --external, otherwise TCP on loopback.
    #[arg(long, value_name = "MULTIADDR")]
    pub listen: Vec<String>,
    /// The node's public address, if that is not an address of this machine, as with port forwarding or in a cloud.
    /// Either HOST:PORT, such as home.example.org:4001, the https:// URL of a tunnel, or a multiaddr. Can be repeated.
    /// Without --listen, the node listens on the port of the first address.
    #[arg(long, value_name = "HOST:PORT|URL|MULTIADDR")]
    pub external: Vec<String>,
    /// Bandwidth limit in Mbit/s for relaying traffic to unreachable members, or off. The node relays only once it is
    /// publicly reachable. Default: a quarter of its highest upload rate so far, and at least 4.
    #[arg(long, value_name = "MBIT|off")]
    pub relay: Option<String>,
    /// Do not ask the router for port forwarding (PCP, NAT-PMP, UPnP), which the node otherwise does unless --external
    /// is given.
    #[arg(long)]
    pub no_port_mapping: bool,
    /// The client role's agents.
    #[command(flatten)]
    pub agents: AgentArgs,
    /// Client role: run tasks of these models only, or with '*' of all. By default the agent stays with the first model
    /// for which it works and that model's forks, and deployed agents serve all models.
    #[arg(long, value_delimiter = ',')]
    pub models: Vec<String>,
    /// Server role: a model to add to the mesh if it is not there yet, as a Hugging Face model directory or a .gguf
    /// file. The name before `=` defaults to the name of the directory or file. Can be repeated.
    #[arg(long, value_name = "[NAME=]PATH")]
    pub model: Vec<String>,
    /// Quantize the models of --model to 4 bits when they are added. Jobs then train LoRA adapters on them.
    #[arg(long, value_name = "int4", requires = "model")]
    pub quantize: Option<Quantization>,
    /// Server role: take a model's base weights from the Hugging Face Hub or its cache instead of from peers, if they
    /// are those of a public, ungated repository. No token is sent, and the mesh's hashes are checked.
    #[arg(long)]
    pub base_from_hub: bool,
    /// Server role: compute no gradients for another leader, and ask no other server for any while this one leads.
    #[arg(long)]
    pub no_shared_steps: bool,
    /// The weight format for inference: f32 as in training, or bf16 or q8_0. These need a half or a quarter of the
    /// memory and memory bandwidth, but sample from weights that differ slightly from the trained ones.
    #[arg(long, default_value = "f32", value_name = "FORMAT")]
    pub weight_format: String,
    /// The device for inference and training: cpu, vulkan, vulkan:1 for the second GPU, cuda if this program was built
    /// with CUDA, or auto. auto selects a GPU that passes the self-test, otherwise the CPU.
    #[arg(long, default_value = "auto")]
    pub device: String,
    /// The number of threads for inference and training. Default: the number of CPU cores.
    #[arg(long)]
    pub threads: Option<usize>,
    /// Size limit of each model's KV cache, e.g. 4GiB. When it is full, requests are queued. Prefix caching uses what
    /// running requests leave free. Default: at most a quarter of the free memory that the weights leave.
    #[arg(long, value_name = "SIZE")]
    pub cache_memory: Option<String>,
    /// Size limit of the store, e.g. 20GiB. At the limit, the node accepts no new replicas but still serves its data.
    /// Default: the available disk space minus 128 MiB, or with a public ticket minus a tenth of the disk.
    #[arg(long, value_name = "SIZE")]
    pub store_quota: Option<String>,
    /// Size limit of the calls that this node records under /learn/v1. Each key of --http-keys gets an equal share, and so
    /// do all other callers together. It does not count towards --store-quota.
    #[arg(long, default_value = "1GiB", value_name = "SIZE")]
    pub feedback_quota: String,
    /// Memory limit of the store's write buffers and cache, e.g. 8MiB on a small machine. Use more on a node that lists
    /// many rollouts.
    #[arg(long, default_value = "40MiB", value_name = "SIZE")]
    pub store_memory: String,
    /// Disk space for episodes older than a day, and for the optimizer states and peaks of earlier runs, e.g. 50GiB. The
    /// oldest are deleted first. The data directory remembers it. Default (auto): a tenth of the disk, or of
    /// --store-quota.
    #[arg(long, value_name = "SIZE|auto")]
    pub history_quota: Option<String>,
    /// Delete episodes this long after a step or an evaluation used them, e.g. 36h, even if --history-quota has room. The
    /// data directory remembers it. Default (auto): no limit.
    #[arg(long, value_name = "TIME|auto")]
    pub rollouts_kept: Option<String>,
    /// The optimizer leader's heartbeat interval. Must be the same on all nodes.
    #[arg(long, default_value = "250ms", value_name = "TIME")]
    pub heartbeat: String,
    /// How long a leader may be silent before a new one can be elected. A round trip between two servers may take up
    /// to three quarters of it. Must be at least four heartbeats, and the same on all nodes.
    #[arg(long, default_value = "2s", value_name = "TIME")]
    pub election_timeout: String,
    /// How long a majority of a model's voters must be unreachable before this node agrees to continue without them in
    /// a new generation, e.g. 30m, or never. They do so only when there is work. If the others return, the side with
    /// more steps goes on, and the newest weights of the other side are set aside.
    #[arg(long, default_value = "15m", value_name = "TIME|never")]
    pub generation_after: String,
    /// Discover peers on the local network with mDNS.
    #[arg(long)]
    pub mdns: bool,
    /// Stop when standard input is closed. A script that starts the node with a pipe then leaves no node behind, even if
    /// it is killed.
    #[arg(long)]
    pub stop_on_stdin_eof: bool,
    /// Stop when no Python script uses the data directory any more. The Python package starts its nodes with this.
    #[arg(long, hide = true)]
    pub stop_with_scripts: bool,
    /// The engine that computes.
    #[command(flatten)]
    pub engine: EngineArgs,
    /// What the mesh may have of this machine.
    #[command(flatten)]
    pub gives: GivesArgs,
    /// Notifications.
    #[command(flatten)]
    pub notify: NotifyArgs,
    /// The HTTP port.
    #[command(flatten)]
    pub http: HttpArgs,
    /// For applications.
    #[command(flatten)]
    pub judge: JudgeArgs,
}

impl RunArgs {
    /// Parses options as `starling node run` does.
    ///
    /// # Errors
    /// clap's message.
    pub fn parse(options: &[&str]) -> Result<Self, clap::Error> {
        let command = Self::augment_args(Command::new("run").no_binary_name(true));
        Self::from_arg_matches(&command.try_get_matches_from(options)?)
    }
}

/// Which engine computes, and how.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Engine")]
pub struct EngineArgs {
    /// The engine: builtin, torch (PyTorch alone), vllm (vLLM for inference and PyTorch for training), llama.cpp (for
    /// inference, while the built-in engine trains on the CPU), or auto. auto selects vllm if --engine-python has it, or if
    /// `starling engine install` has run, there is an NVIDIA GPU and --device is auto or cuda. Otherwise the built-in engine
    /// takes its families, and PyTorch the others. If llama.cpp is installed, auto gives it the models that it serves better.
    #[arg(long, default_value = "auto", value_name = "auto|builtin|torch|vllm|llama.cpp")]
    pub engine: String,
    /// The directory with your own build of libllama, in place of the one from `starling engine install llama.cpp`.
    #[arg(long, value_name = "DIR")]
    pub llama_cpp_lib: Option<PathBuf>,
    /// The Python of your own environment with PyTorch, transformers and PEFT, and perhaps with vLLM, in place of the one
    /// from `starling engine install`.
    #[arg(long, value_name = "PATH")]
    pub engine_python: Option<PathBuf>,
    /// The precision in which vLLM, PyTorch and llama.cpp compute. f32 takes twice the memory. Default: bf16, except that
    /// PyTorch without vLLM takes f32 where it measures that to be much faster.
    #[arg(long, value_name = "bf16|f32")]
    pub engine_dtype: Option<String>,
    /// A further flag for `vllm serve`, such as --vllm-flag=--kv-cache-dtype=fp8. It may be repeated, and overrides
    /// the node's own flag of that name.
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    pub vllm_flag: Vec<String>,
    /// Several GPUs and machines.
    #[command(flatten)]
    pub gpus: GpuArgs,
}

/// How vLLM and PyTorch divide GPUs and machines. Each of these selects `--engine vllm`.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Several GPUs and machines")]
pub struct GpuArgs {
    /// The GPUs for vLLM and PyTorch, such as 0-3,6. Default: all. `starling doctor` also takes the sizes of GPUs that
    /// are not here, such as 8x80GB, and then prints only the plans for --model.
    #[arg(long, value_name = "LIST")]
    pub gpus: Option<String>,
    /// How many of the GPUs train, with FSDP; vLLM gets the others. Default: half of them, unless vLLM needs more.
    /// Without a GPU: the number of ranks on the CPU.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    pub train_gpus: Option<u8>,
    /// The GPUs over which each replica of vLLM divides the model. Default: the fewest that leave room for the KV cache.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    pub tensor_parallel_size: Option<u8>,
    /// The replicas of vLLM. Default: as many as its GPUs hold.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    pub data_parallel_size: Option<u8>,
    /// The ranks on other machines that train with this server's own; start each with `starling engine rank`.
    #[arg(long, value_name = "N", requires = "rank_listen", value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub remote_ranks: Option<u16>,
    /// This machine's private address at which remote ranks join. PyTorch's ports have no authentication, so all
    /// machines of that network must be trusted.
    #[arg(long, value_name = "IP:PORT", requires = "remote_ranks")]
    pub rank_listen: Option<std::net::SocketAddr>,
    /// How long a trainer that starts waits for its remote ranks.
    #[arg(long, default_value = "2m", value_name = "TIME")]
    pub rank_timeout: String,
}

/// What a volunteer gives.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Resource limits")]
pub struct GivesArgs {
    /// Contribute compute only during these hours in local time, e.g. 22-7, or several ranges such as 8:30-12,22-7.
    /// Outside of them the node is paused, as with `starling node pause`.
    #[arg(long, value_name = "HOURS")]
    pub hours: Option<String>,
    /// Upload bandwidth limit in Mbit/s, e.g. 20, and at least 1. The weights of new steps take priority over other
    /// replication, and the few messages that keep the mesh alive are never delayed. Default: no limit.
    #[arg(long, value_name = "MBIT")]
    pub upload: Option<String>,
    /// Limit of the bytes sent and received in any 30 days, e.g. 200GB. At the limit the node pauses, and stops
    /// relaying and transferring weights. Default: no limit.
    #[arg(long, value_name = "SIZE")]
    pub traffic: Option<String>,
    /// Compute only after the keyboard and the mouse have been unused for this time, e.g. 3m.
    #[arg(long, value_name = "TIME")]
    pub when_idle: Option<String>,
    /// Pause while a program of this name runs, e.g. game.exe. Can be repeated, or separated by commas.
    #[arg(long, value_name = "PROGRAM", value_delimiter = ',')]
    pub pause_for: Vec<String>,
    /// What the node does while the machine runs on its battery; --on-battery alone means compute. Default: a server
    /// without an invitation pauses, and all other nodes compute.
    #[arg(long, value_enum, value_name = "WHAT", num_args = 0..=1, require_equals = true, default_missing_value = "compute")]
    pub on_battery: Option<OnBattery>,
    /// Server role: serve only these models, and those of --model. Default: all, including models that are added later.
    #[arg(long, value_name = "MODELS", value_delimiter = ',')]
    pub serve_models: Vec<String>,
    /// A public name for this node, of at most 40 characters. Other nodes show it beside the node's id, and a pool's
    /// owner may publish it in a model card.
    #[arg(long)]
    pub name: Option<String>,
}

/// What a node does on battery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OnBattery {
    Compute,
    Pause,
}

/// What a client node runs, and within which bounds.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Agents")]
pub struct AgentArgs {
    /// Client role: the agent's command with its arguments, quoted as in a shell, e.g. "python3 agent.py". The value
    /// `deployed` runs the agent from `starling agent deploy` in a sandbox.
    #[arg(long, value_name = "COMMAND")]
    pub agent: Option<String>,
    /// Whether to start one process per episode or to use long-lived workers.
    #[arg(long, value_enum, default_value_t = AgentModeArg::PerEpisode)]
    pub agent_mode: AgentModeArg,
    /// The number of concurrent episodes. auto raises it as long as throughput improves and the machine has spare
    /// capacity.
    #[arg(long, default_value = "auto", value_name = "NUMBER")]
    pub slots: String,
    /// The timeout of one episode, in seconds. Waits for the model do not count. If it is shorter than the job's
    /// episode.time_limit_s, an episode that exceeds it is retried instead of failing. Default: the job's, or 120.
    #[arg(long)]
    pub time_limit: Option<u64>,
    /// The agents' working directory, against which relative paths in the command are resolved. Default: the directory
    /// in which the node is started.
    #[arg(long, value_name = "DIR")]
    pub agent_dir: Option<PathBuf>,
    /// Run agents in a sandbox. They can read the system's programs, their own directory (--agent-dir) and the paths in
    /// --agent-read, write to a scratch directory, and use the network as --agent-network allows. Requires bubblewrap.
    #[arg(long)]
    pub agent_sandbox: bool,
    /// With --agent deployed: run other people's programs without a sandbox, with all the permissions of this node.
    #[arg(long, conflicts_with = "agent_sandbox")]
    pub agent_unsandboxed: bool,
    /// With --agent deployed: install the Python packages that an agent declares, with uv from this node's package index.
    #[arg(long)]
    pub agent_install: bool,
    /// With --agent deployed: run only agents that the given node deployed, regardless of which deployers a job trusts.
    /// Can be repeated.
    #[arg(long, value_name = "NODE")]
    pub agent_from: Vec<String>,
    /// Let untrusted servers generate completions for agents that run without a sandbox, in jobs that check or trust
    /// them. A completion can make an agent run any of its tools.
    #[arg(long)]
    pub trust_strangers: bool,
    /// With --agent-sandbox: the agents' network access.
    #[arg(long, value_enum, default_value_t = AgentNetworkArg::Model, value_name = "WHAT", requires = "agent_sandbox")]
    pub agent_network: AgentNetworkArg,
    /// With --agent-sandbox: an additional file or directory that agents can read. Can be repeated.
    #[arg(long, value_name = "PATH", requires = "agent_sandbox")]
    pub agent_read: Vec<PathBuf>,
    /// An environment variable for agents: NAME=VALUE, or NAME to pass on the node's own value. Can be repeated.
    #[arg(long, value_name = "NAME[=VALUE]")]
    pub agent_env: Vec<String>,
    /// An external OpenAI-compatible service that can take a role in episodes, under the name that jobs use for it. Can
    /// be repeated.
    #[arg(long, value_name = "NAME=URL")]
    pub service: Vec<String>,
    /// The file that contains a service's API key, which agents never see. Can be repeated.
    #[arg(long, value_name = "NAME=FILE")]
    pub service_key: Vec<String>,
    /// A secret file that agents can read at $STARLING_SECRETS/NAME. Can be repeated.
    #[arg(long, value_name = "NAME=FILE")]
    pub agent_secret: Vec<String>,
    /// Memory limit for all processes of an episode together, e.g. 2GiB. Default: no limit.
    #[arg(long, value_name = "SIZE")]
    pub agent_memory: Option<String>,
    /// The maximum number of processes per episode.
    #[arg(long, value_name = "NUMBER", default_value_t = 256)]
    pub agent_processes: u64,
    /// CPU time limit for all processes of an episode together, e.g. 5m. Default: no limit.
    #[arg(long, value_name = "TIME")]
    pub agent_cpu: Option<String>,
    /// Size limit of an episode's scratch directory.
    #[arg(long, value_name = "SIZE", default_value = "4GiB")]
    pub agent_disk: String,
    /// The maximum number of open files per agent process. Default: 1024. Not on Windows.
    #[arg(long, value_name = "NUMBER")]
    pub agent_open_files: Option<u64>,
}

/// What a program in a sandbox reaches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum AgentNetworkArg {
    /// Only the model's API, on a private loopback device.
    Model,
    /// No network access.
    Off,
    /// The same network access as the node.
    Open,
}

/// How agents are run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum AgentModeArg {
    /// One process per episode.
    PerEpisode,
    /// Long-lived workers that each run one episode at a time.
    Worker,
}
