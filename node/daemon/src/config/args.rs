//! The options of `starling node run` and `starling join`.

use crate::http::settings::HttpArgs;
use crate::serving::judge::JudgeArgs;
use clap::{Args, Command, FromArgMatches, ValueEnum};
use std::path::PathBuf;

/// How a node runs.
#[derive(Debug, Clone, Args)]
pub struct RunArgs {
    /// What the node does; several with commas: server, client, witness.
    #[arg(long, value_delimiter = ',', default_value = "server")]
    pub role: Vec<String>,
    /// Where it listens for peers, as a multiaddr; may be given several times. Default: all addresses if it joins another
    /// machine or has --external, else TCP on loopback.
    #[arg(long, value_name = "MULTIADDR")]
    pub listen: Vec<String>,
    /// Where others reach it, if that is no address of this machine: behind a router that forwards a port, or in a cloud.
    /// HOST:PORT such as home.example.org:4001, or a multiaddr; may be given several times. Without --listen the node
    /// listens on the first one's port.
    #[arg(long, value_name = "HOST:PORT|MULTIADDR")]
    pub external: Vec<String>,
    /// Most Mbit/s to pass on for members that others cannot reach, once this node can be reached from outside; or off.
    /// Default: a quarter of the fastest that it has sent so far, at least 4.
    #[arg(long, value_name = "MBIT|off")]
    pub relay: Option<String>,
    /// Do not ask the router to forward a port to this node (PCP, NAT-PMP, UPnP), as it does without --external.
    #[arg(long)]
    pub no_port_mapping: bool,
    /// The client role's agents.
    #[command(flatten)]
    pub agents: AgentArgs,
    /// Client role: only tasks of these models; default: every model with a running job.
    #[arg(long, value_delimiter = ',')]
    pub models: Vec<String>,
    /// Server role: a model to bring to the mesh unless it has it: a Hugging Face folder or a .gguf file, its name
    /// before a `=`, else the folder's or file's. May be given several times.
    #[arg(long, value_name = "[NAME=]PATH")]
    pub model: Vec<String>,
    /// How generation holds weights: f32 as they are trained, or bf16 or q8_0, which take a half or a quarter of the
    /// memory and of the time to read it, and sample from slightly other weights than those that are trained.
    #[arg(long, default_value = "f32", value_name = "FORMAT")]
    pub weight_format: String,
    /// What computes: cpu, vulkan, vulkan:1 for the second GPU, cuda where this program was built with CUDA, or auto: a
    /// GPU that computes rightly, else the processor.
    #[arg(long, default_value = "auto")]
    pub device: String,
    /// Threads of generation and training. Default: the number of cores.
    #[arg(long)]
    pub threads: Option<usize>,
    /// Most memory for keys and values of the answers that a model's server is giving, e.g. 4GiB; beyond it they wait
    /// for each other. An eighth as much, 256 MiB at least, may keep prompts that others begin with. Default: a quarter
    /// of what was free at the start.
    #[arg(long, value_name = "SIZE")]
    pub cache_memory: Option<String>,
    /// Most bytes that the store may take up, e.g. 20GiB. Then the node takes nothing more to hold, and serves what it
    /// has. Default: what the disk has, less 128 MiB.
    #[arg(long, value_name = "SIZE")]
    pub store_quota: Option<String>,
    /// Most memory for the store's write buffers and cache, e.g. 8MiB on a small machine; more where it lists many
    /// rollouts.
    #[arg(long, default_value = "40MiB", value_name = "SIZE")]
    pub store_memory: String,
    /// How long rollouts are kept after a step consumed them, e.g. 36h. What no step consumed, as in evaluations, goes
    /// as long after its episode, once its job is over.
    #[arg(long, default_value = "1d", value_name = "TIME")]
    pub rollouts_kept: String,
    /// How often an optimizer leader shows that it is there. A message between two servers must be answered in three
    /// quarters of it. Must be equal on all nodes.
    #[arg(long, default_value = "250ms", value_name = "TIME")]
    pub heartbeat: String,
    /// How long a leader may be silent before another may be elected; at least four heartbeats. Must be equal on all
    /// nodes.
    #[arg(long, default_value = "2s", value_name = "TIME")]
    pub election_timeout: String,
    /// How long the majority of a model's voters must be gone before this node agrees to go on without it in a new
    /// generation, e.g. 30m; or never. Longer than any partition that is to heal by itself: a part that opened a
    /// generation wins over a part that trained on.
    #[arg(long, default_value = "15m", value_name = "TIME|never")]
    pub generation_after: String,
    /// Look for peers on the local network by mDNS.
    #[arg(long)]
    pub mdns: bool,
    /// What the mesh may have of this machine.
    #[command(flatten)]
    pub gives: GivesArgs,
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

/// What a volunteer gives.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "What this machine gives")]
pub struct GivesArgs {
    /// Give compute only in these hours of the local day, e.g. 22-7, or several as 8:30-12,22-7. Outside of them the
    /// node is paused, as by `starling node pause`.
    #[arg(long, value_name = "HOURS")]
    pub hours: Option<String>,
    /// Most megabits a second that the node sends, e.g. 20; at least 1. Weights of new steps go before other copies,
    /// and the few messages that keep the mesh alive never wait. Default: no limit.
    #[arg(long, value_name = "MBIT")]
    pub upload: Option<String>,
}

/// What a client node runs, and within which bounds.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Agents")]
pub struct AgentArgs {
    /// Client role: the agent's program, with arguments, e.g. "python3 agent.py", quoted as in a shell; or `deployed`:
    /// what deployers give to the clients of a model (`starling agent deploy`), in a sandbox.
    #[arg(long, value_name = "COMMAND")]
    pub agent: Option<String>,
    /// One process an episode, or long-lived workers.
    #[arg(long, value_enum, default_value_t = AgentModeArg::PerEpisode)]
    pub agent_mode: AgentModeArg,
    /// Episodes at once; auto: more for as long as that ends more of them and the machine has room.
    #[arg(long, default_value = "auto", value_name = "NUMBER")]
    pub slots: String,
    /// Seconds that one episode may take.
    #[arg(long, default_value_t = 120)]
    pub time_limit: u64,
    /// Where agents run, and from where relative paths in the command count. Default: where the node is started.
    #[arg(long, value_name = "DIR")]
    pub agent_dir: Option<PathBuf>,
    /// Keep agents from the rest of the machine: they read the system's programs, their own folder (--agent-dir) and
    /// what --agent-read names, write to a scratch folder, and reach what --agent-network says. Needs bubblewrap.
    #[arg(long)]
    pub agent_sandbox: bool,
    /// With --agent deployed: run other people's programs with all the rights that this node has.
    #[arg(long, conflicts_with = "agent_sandbox")]
    pub agent_unsandboxed: bool,
    /// With --agent deployed: run only what this node deployed, whomever jobs trust. May be given several times.
    #[arg(long, value_name = "NODE")]
    pub agent_from: Vec<String>,
    /// With --agent-sandbox: what agents reach.
    #[arg(long, value_enum, default_value_t = AgentNetworkArg::Model, value_name = "WHAT", requires = "agent_sandbox")]
    pub agent_network: AgentNetworkArg,
    /// With --agent-sandbox: one more file or folder that agents may read. May be given several times.
    #[arg(long, value_name = "PATH", requires = "agent_sandbox")]
    pub agent_read: Vec<PathBuf>,
    /// A variable of the agents' environment: NAME=VALUE, or NAME for the node's own value. May be given several times.
    #[arg(long, value_name = "NAME[=VALUE]")]
    pub agent_env: Vec<String>,
    /// An OpenAI-compatible service outside the mesh that may take a role in episodes, by the name that jobs use. May
    /// be given several times.
    #[arg(long, value_name = "NAME=URL")]
    pub service: Vec<String>,
    /// The file with a service's key, which agents never see. May be given several times.
    #[arg(long, value_name = "NAME=FILE")]
    pub service_key: Vec<String>,
    /// A file that agents find as $STARLING_SECRETS/NAME. May be given several times.
    #[arg(long, value_name = "NAME=FILE")]
    pub agent_secret: Vec<String>,
    /// Most memory of an episode's processes together, e.g. 2GiB. Default: no limit.
    #[arg(long, value_name = "SIZE")]
    pub agent_memory: Option<String>,
    /// Most processes of an episode.
    #[arg(long, value_name = "NUMBER", default_value_t = 256)]
    pub agent_processes: u64,
    /// Most processor time of an episode's processes together, e.g. 5m. Default: no limit.
    #[arg(long, value_name = "TIME")]
    pub agent_cpu: Option<String>,
    /// Most bytes in an episode's scratch folder.
    #[arg(long, value_name = "SIZE", default_value = "4GiB")]
    pub agent_disk: String,
    /// Most open files of an agent's process.
    #[arg(long, value_name = "NUMBER", default_value_t = 1024)]
    pub agent_open_files: u64,
}

/// What a program in a sandbox reaches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum AgentNetworkArg {
    /// The model's API only, on a loopback device of its own.
    Model,
    /// Nothing.
    Off,
    /// All that the node reaches.
    Open,
}

/// How agents are run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum AgentModeArg {
    /// A process per episode.
    PerEpisode,
    /// Long-lived workers, one episode at a time.
    Worker,
}
