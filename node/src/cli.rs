//! The command line: what can be typed. Each command's work is in `commands`.

use crate::commands::dashboard::DashboardArgs;
use crate::commands::doctor::DoctorArgs;
use crate::commands::feedback::FeedbackCommand;
use crate::commands::job::{Evaluation, ExportArgs};
use crate::commands::model::ModelVersion;
use crate::commands::service::ServiceCommand;
use crate::commands::shell::{CompletionsArgs, ManArgs};
use clap::{Args, Parser, Subcommand};
use starling_bench::benchmarks::BenchArgs;
use starling_bench::pretrain::PretrainArgs;
use starling_daemon::config::args::RunArgs;
use starling_protocol::ModelName;
use std::ffi::OsString;
use std::path::PathBuf;

const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("STARLING_COMMIT"), ")");

/// Trains LLM agents with reinforcement learning on a peer-to-peer mesh.
#[derive(Debug, Parser)]
#[command(name = "starling", version = VERSION, max_term_width = 100)]
pub struct Cli {
    /// The node's data directory, which holds its identity, store and admin token [default: ~/.starling].
    #[arg(long, global = true, env = "STARLING_DATA", value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Print the output as JSON on stdout.
    #[arg(long, global = true)]
    pub json: bool,
    /// Print a failure as JSON on stdout instead of as text on stderr. The Python package passes it as its first word.
    #[arg(long, hide = true)]
    pub json_errors: bool,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Parses a command line. After any command, `--version` without a value asks for the program's version. With a
    /// value it means a model's version, so clap's `propagate_version` would hide that the command has no such flag.
    ///
    /// # Errors
    /// Those of clap, which include the help and the version.
    pub fn from_words(words: &[OsString]) -> Result<Self, clap::Error> {
        let has_value = |at: usize| words.get(at + 1).is_some_and(|next| !next.as_encoded_bytes().starts_with(b"-"));
        let mut flags = words.iter().take_while(|word| *word != "--").enumerate();
        let asks_version = flags.any(|(at, word)| word == "-V" || word == "--version" && !has_value(at));
        match Self::try_parse_from(words) {
            Err(error) if error.use_stderr() && asks_version => Self::try_parse_from(["starling", "--version"]),
            parsed => parsed,
        }
    }
}

/// The command to run.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create the node's data directory and identity.
    #[command(after_help = "Example:\n  starling init --data ~/.starling")]
    Init,
    /// Print a ticket with which other nodes can join the mesh.
    #[command(
        after_help = "Examples:\n  starling ticket > ticket.txt\n  starling ticket --for 7d --uses 100 > class.txt\n  starling ticket --strangers"
    )]
    Ticket(TicketArgs),
    /// Join a mesh and run until interrupted.
    #[command(
        after_help = "Examples:\n  starling join ticket.txt --role server\n  ssh first-node starling ticket | starling join - --role client --agent ./my_agent.py --slots 16"
    )]
    Join(Box<JoinArgs>),
    /// Ban a node, or revoke a leaked ticket.
    #[command(
        after_help = "Examples:\n  starling revoke ticket.txt\n  starling revoke ticket.txt --since yesterday\n  starling revoke 3f9a01c2"
    )]
    Revoke {
        /// A ticket, a file that contains one, - for stdin, an invitation id, or a node id or a prefix of it.
        what: String,
        /// Also ban the nodes that joined since this time with the ticket, or with the node's invitations: 2h (ago),
        /// 18:30, yesterday, 2026-06-01 or "2026-06-01 18:30".
        #[arg(long, value_name = "TIME")]
        since: Option<String>,
        /// Apply to this model only. Default: all models.
        #[arg(long)]
        model: Option<ModelName>,
    },
    /// List the members and their permissions, or invite a node by its id.
    #[command(subcommand)]
    Member(MemberCommand),
    /// List the owners of the mesh's models, and export or import a spare owner key.
    #[command(subcommand)]
    Owner(OwnerCommand),
    /// Run a node, or list the nodes of the mesh.
    #[command(subcommand)]
    Node(NodeCommand),
    /// Start a node at every login, without administrator rights.
    #[command(subcommand)]
    Service(ServiceCommand),
    /// Install vLLM and PyTorch for NVIDIA GPUs, check them, or run a rank of another machine's trainer.
    #[command(subcommand)]
    Engine(EngineCommand),
    /// Show this node's activity, its view of the mesh, and what it is waiting for.
    #[command(after_help = "Example:\n  starling status --json")]
    Status,
    /// Check this machine, the running node or a job file, and suggest a fix for each problem.
    #[command(
        after_help = "Examples:\n  starling doctor\n  starling doctor job.toml\n  starling doctor --report report.zip"
    )]
    Doctor(DoctorArgs),
    /// Print a link to this node's dashboard, and open it.
    #[command(after_help = "Example:\n  starling dashboard")]
    Dashboard(DashboardArgs),
    /// Monitor the mesh and its jobs live in the terminal.
    #[command(after_help = "Example:\n  starling top")]
    Top,
    /// Submit, list and stop training jobs.
    #[command(subcommand)]
    Job(JobCommand),
    /// Deploy agents to the clients of a model, and monitor them.
    #[command(subcommand)]
    Agent(AgentCommand),
    /// Recover a model's Raft group after a permanent loss of quorum.
    #[command(subcommand)]
    Group(GroupCommand),
    /// Rate the recorded calls of applications, see what has become of them, or forget a user.
    #[command(subcommand)]
    Feedback(FeedbackCommand),
    /// List models, move them to specific servers, promote or roll back their versions, or drop them.
    #[command(subcommand)]
    Model(ModelCommand),
    /// List, show and export rollouts.
    #[command(subcommand)]
    Rollout(RolloutCommand),
    /// Inspect, check, upgrade or garbage-collect this node's store.
    #[command(subcommand)]
    Store(StoreCommand),
    /// Save a model's committed weights as a Hugging Face checkpoint.
    #[command(subcommand)]
    Checkpoint(CheckpointCommand),
    /// Pretrain the embedded byte-level model with supervised learning.
    #[command(after_help = "Example:\n  starling pretrain --out node/embedded --seed 1")]
    Pretrain(PretrainArgs),
    /// Run benchmarks, and print the results as a table or JSON.
    #[command(after_help = "Examples:\n  starling bench episodes --json\n  starling bench failover --runs 20")]
    Bench(Box<BenchArgs>),
    /// Simulate a mesh with injected faults in virtual time, and check every invariant after every event.
    #[command(
        after_help = "Examples:\n  starling sim --list\n  starling sim split --seeds 7 --report report\n  starling sim --seeds 1..200\n  starling sim my_scenario.toml --seeds 1..20 --json"
    )]
    Sim(SimArgs),
    /// Run a demo in which five processes train the embedded model and recover from the loss of their leader.
    #[command(after_help = "Example:\n  starling demo --steps 70 --seed 1 --report report")]
    Demo(DemoArgs),
    /// Print a shell completion script.
    #[command(
        after_help = "Example:\n  starling completions bash > ~/.local/share/bash-completion/completions/starling"
    )]
    Completions(CompletionsArgs),
    /// Write the man pages.
    #[command(after_help = "Example:\n  starling man --out ~/.local/share/man/man1")]
    Man(ManArgs),
}

/// `ticket`.
#[derive(Debug, Args)]
pub struct TicketArgs {
    /// Print a ticket that can be posted in public. Nodes that join with it are untrusted: they have no vote, and
    /// contribute only to jobs that accept work from untrusted nodes.
    #[arg(long, conflicts_with_all = ["length", "uses"])]
    pub strangers: bool,
    /// How long the ticket is valid [default: 1d].
    #[arg(long = "for", value_name = "TIME")]
    pub length: Option<String>,
    /// How many nodes can join with the ticket [default: 10].
    #[arg(long, value_name = "NUMBER")]
    pub uses: Option<u32>,
}

/// `member`.
#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// List the owners, the invited nodes and who invited them, the untrusted nodes and the banned nodes.
    #[command(after_help = "Example:\n  starling member list --json")]
    List {
        /// List the members of this model only.
        #[arg(long)]
        model: Option<ModelName>,
    },
    /// Authorize a node to vote, even if it was banned. Only owners can do this.
    #[command(after_help = "Example:\n  starling member invite 3f9a01c2")]
    Invite {
        /// The node's id, or a prefix of it.
        node: String,
        /// Apply to this model only. Default: all models.
        #[arg(long)]
        model: Option<ModelName>,
    },
}

/// `owner`.
#[derive(Debug, Subcommand)]
pub enum OwnerCommand {
    /// List the owners of each model.
    #[command(after_help = "Example:\n  starling owner list")]
    List,
    /// Write a spare owner key, with which you can recover ownership if this machine is lost.
    #[command(after_help = "Example:\n  starling owner export /media/stick/starling.key")]
    Export {
        /// The file to create. Only you will be able to read it.
        file: PathBuf,
    },
    /// Make this node an owner by importing a spare key.
    #[command(after_help = "Example:\n  starling owner import /media/stick/starling.key")]
    Import {
        /// The file that `starling owner export` wrote.
        file: PathBuf,
    },
}

/// `join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// A file that contains a ticket from `starling ticket`, or - for stdin. You can also pass the ticket itself, but
    /// then every user of this machine can see it in the process list and use it to join.
    pub ticket: String,
    /// How to run.
    #[command(flatten)]
    pub run: RunArgs,
}

/// `node`.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Start the first node of a new mesh, or restart an existing node.
    #[command(after_help = "Example:\n  starling node run --role server")]
    Run(Box<RunArgs>),
    /// List the nodes that the running node knows.
    #[command(after_help = "Example:\n  starling node list --json")]
    List,
    /// Make the running node dial a member that cannot dial it, now and after every restart.
    ///
    /// A node with a public address prints this command if it cannot reach the nodes of its ticket.
    #[command(after_help = "Example:\n  starling node connect /ip4/203.0.113.7/tcp/4001/p2p/12D3KooW...")]
    Connect {
        /// The member's multiaddrs, each with its id at the end, as `starling node list` shows them on that machine.
        #[arg(required = true, value_name = "ADDRESS", value_delimiter = ',')]
        addresses: Vec<String>,
    },
    /// Hand the running node's data over to other nodes, and return when it is safe to stop the node.
    ///
    /// The node stops accepting new claims, inference requests, rollouts and weights, commits the step that it is
    /// training, and transfers its leadership and its votes to other nodes. The command is refused if no other node can
    /// take over.
    #[command(after_help = "Example:\n  starling node drain --data ~/.starling")]
    Drain,
    /// Pause this node: its agents, inference and training stop within seconds, and other nodes take them over.
    ///
    /// The node remains a member, and still stores and serves its replicas. The pause persists across restarts, until
    /// `starling node resume`.
    #[command(after_help = "Examples:\n  starling node pause\n  starling node pause --for 2h")]
    Pause {
        /// Resume automatically after this time.
        #[arg(long = "for", value_name = "TIME")]
        length: Option<String>,
    },
    /// Resume a paused node. Outside of --hours, the node then runs until those hours next end.
    #[command(after_help = "Example:\n  starling node resume")]
    Resume,
}

/// `engine`.
#[derive(Debug, Subcommand)]
pub enum EngineCommand {
    /// Install the tested versions of vLLM, PyTorch, transformers and PEFT, or of llama.cpp, into the data directory, and test them.
    ///
    /// For vLLM this downloads about 4 GiB from PyPI, and needs 18 GiB of free disk space, of which it keeps 9, and uv or Python
    /// 3.11 to 3.14. It can be interrupted and repeated. From their next start, servers with an NVIDIA GPU use these
    /// engines. llama.cpp is a small download without Python, for GPUs of any maker and those with up to 8 GB.
    #[command(after_help = "Example:\n  starling engine install\n  starling engine install llama.cpp")]
    Install {
        /// The engine.
        #[arg(default_value = "vllm", value_parser = ["vllm", "llama.cpp"])]
        engine: String,
        /// Where llama.cpp comes from. Default: its makers' release on GitHub, or else conda-forge.
        #[arg(long, value_name = "github|conda-forge")]
        from: Option<starling_llama::Source>,
        /// The Python on which the environment is built. Default: uv's choice if uv is installed, otherwise a suitable
        /// one on the PATH.
        #[arg(long, value_name = "PATH")]
        python: Option<PathBuf>,
        /// Install nothing, and fail, unless vLLM can run on a GPU of this machine.
        #[arg(long)]
        require_gpu: bool,
    },
    /// Show the versions of the engines, the GPUs, and the largest models that each GPU can serve and train.
    ///
    /// The exit code is 1 if vLLM cannot run. With only llama.cpp installed, that is shown instead.
    #[command(after_help = "Example:\n  starling engine status --json")]
    Status {
        /// Check this environment in place of the installed one, as with `starling node run --engine-python`.
        #[arg(long, value_name = "PATH")]
        engine_python: Option<PathBuf>,
    },
    /// Lend one GPU of this machine to the trainer of a server that runs with --rank-listen.
    ///
    /// Start it once for each GPU, as torchrun does: LOCAL_RANK names the GPU. It needs no ticket, no store and no copy
    /// of the model. It waits while the server does not train, and joins again after a failure. PyTorch's ports have no
    /// authentication, so all machines of the network must be trusted.
    #[command(
        after_help = "Example:\n  torchrun --standalone --nproc-per-node gpu --no-python starling engine rank 10.0.0.1:29500"
    )]
    Rank {
        /// The server's --rank-listen, or a host name with that address.
        #[arg(value_name = "HOST:PORT")]
        address: String,
        /// Your own environment in place of the installed one, as with `starling node run --engine-python`.
        #[arg(long, value_name = "PATH")]
        engine_python: Option<PathBuf>,
    },
}

/// `store`.
#[derive(Debug, Subcommand)]
pub enum StoreCommand {
    /// Show the store's counts and sizes. This also works while the node is running.
    #[command(after_help = "Example:\n  starling store stat --json")]
    Stat,
    /// Verify all data in a stopped node's store, and quarantine corrupt values.
    ///
    /// A damaged log is cut off before the damage, and the store gets a new id.
    ///
    /// The exit code is 1 if data is missing or corrupt and cannot be repaired from this store alone.
    #[command(after_help = "Example:\n  starling store fsck --data ~/.starling")]
    Fsck,
    /// Upgrade a stopped node's store to this release's format. Otherwise the node does so at its next start.
    #[command(after_help = "Example:\n  starling store upgrade --data ~/.starling")]
    Upgrade,
    /// Delete unused data from a stopped node's store, and free the disk space.
    #[command(after_help = "Example:\n  starling store gc --rollouts-kept 1h")]
    Gc {
        /// Delete the oldest history beyond this size, this time only. Default: the node's last --history-quota.
        #[arg(long, value_name = "SIZE|auto")]
        history_quota: Option<String>,
        /// Delete episodes that are older than this, this time only. Default: the node's last --rollouts-kept.
        #[arg(long, value_name = "TIME|auto")]
        rollouts_kept: Option<String>,
        /// Also delete chunks that no model in this store references. Do not use this while a step may be in progress,
        /// because its weights are stored before the step is in the log.
        #[arg(long)]
        orphans: bool,
    },
}

/// `job`.
#[derive(Debug, Subcommand)]
pub enum JobCommand {
    /// Submit a job to the mesh.
    #[command(after_help = "Example:\n  starling job submit job.toml")]
    Submit(crate::commands::job::SubmitArgs),
    /// Show a job's first rows as its model will see them, with the trained tokens marked, the lengths of all rows, and
    /// the columns that are not used. Nothing is submitted, and no weights are loaded.
    #[command(after_help = "Example:\n  starling job preview job.toml --rows 5")]
    Preview(crate::commands::job::PreviewArgs),
    /// Print the tasks of a source as JSON lines. The Python package compares the task sets of a study with it.
    #[command(hide = true)]
    Rows {
        /// The value of a task set's `train` or `heldout`, in JSON.
        source: String,
        /// Of a dataset with several splits, read the held-out one.
        #[arg(long)]
        heldout: bool,
    },
    /// Score a version under the settings that trained it, and print the mean reward and pass@k. This changes neither
    /// its job nor what its model serves. A model without a version is evaluated after the jobs that it has.
    #[command(
        after_help = "Example:\n  starling job evaluate tasks/sums/heldout.jsonl --model demo --samples 1024 --greedy 256"
    )]
    Evaluate(Evaluation),
    /// List the jobs of all models, with their dates, best scores and the disk space that deleting them frees.
    #[command(after_help = "Example:\n  starling job list --json")]
    List {
        /// Also list the jobs of models that were dropped.
        #[arg(long)]
        dropped: bool,
    },
    /// Print the reward of each step as it is committed, the leader's progress between steps, and the reward curve at
    /// the end.
    #[command(after_help = "Examples:\n  starling job watch\n  starling job watch sums\n  starling job watch 0123abcd")]
    Watch {
        /// The job's name, id or id prefix. If several jobs share the name, the running one is used, otherwise the
        /// newest. Default: the only running job.
        job: Option<String>,
    },
    /// Write an HTML report of a running or finished job, with charts of rewards, held-out scores, step times and the
    /// groups that were trained on.
    #[command(after_help = "Examples:\n  starling job report\n  starling job report sums --out sums")]
    Report {
        /// The job's name, id or id prefix. Default: the only running job, otherwise the newest.
        job: Option<String>,
        /// The output directory for the report and its data [default: ./report-NAME-ID].
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
    },
    /// Export a job's metrics for TensorBoard, as CSV or as JSON lines.
    #[command(after_help = "Example:\n  starling job export sums --format tensorboard --out runs/sums")]
    Export(ExportArgs),
    /// Go on with a job, with its settings, adapters and optimizer state. A job that is running is stopped first, unless
    /// --fork or --from begins a new one.
    #[command(
        after_help = "Examples:\n  starling job resume sums --steps 100\n  starling job resume sums --from peak --fork slower --set trainer.learning_rate=1e-5"
    )]
    Resume(crate::commands::job::ResumeArgs),
    /// Stop a job.
    #[command(after_help = "Example:\n  starling job stop sums")]
    Stop {
        /// The job's name, id or id prefix. If several jobs share the name, the running one is used, otherwise the
        /// newest.
        job: String,
    },
    /// Delete a job that is over, with its weights, pins, task sets, episodes and evaluations.
    ///
    /// Its submitter and the model's owners may delete it. The weights that the model serves stay.
    #[command(after_help = "Example:\n  starling job delete 0123abcd")]
    Delete {
        /// The job's name, id or id prefix.
        job: String,
    },
}

/// `agent`.
#[derive(Debug, Subcommand)]
pub enum AgentCommand {
    /// Deploy a new agent, a directory or archive with an `agent.toml`, to the clients that run with `--agent
    /// deployed`.
    ///
    /// New episodes use the new agent immediately, and running episodes finish with the old one. The deployment is
    /// rolled back automatically if episodes fail more often than with the previous agent. Only the nodes in the job's
    /// `deployers` can deploy, which by default is the node that submitted the job.
    #[command(
        after_help = "Examples:\n  starling agent deploy ./my_agent\n  starling agent deploy ./my_agent --canary 10\n  starling agent deploy --watch ./my_agent"
    )]
    Deploy {
        /// The agent's directory, or a .tar or .tar.gz archive.
        path: PathBuf,
        /// Run the agent on this percentage of groups first, and on all groups once 20 episodes have shown that it works.
        #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(1..=99))]
        canary: Option<u8>,
        /// Redeploy whenever a file changes, and print failures as they happen, until interrupted.
        #[arg(long)]
        watch: bool,
        /// The model. Default: the model that is being trained.
        #[arg(long)]
        model: Option<ModelName>,
    },
    /// List the recently deployed agents, newest first.
    #[command(after_help = "Example:\n  starling agent list --json")]
    List {
        /// The model. Default: the model that is being trained.
        #[arg(long)]
        model: Option<ModelName>,
    },
    /// Show the agent that new episodes use, its results, and its latest failure in full.
    #[command(after_help = "Example:\n  starling agent status")]
    Status {
        /// The model. Default: the model that is being trained.
        #[arg(long)]
        model: Option<ModelName>,
    },
    /// Roll back to the previous agent, or to a specific one. If there is a canary, it is withdrawn first.
    #[command(after_help = "Examples:\n  starling agent rollback\n  starling agent rollback 0a1b2c3d")]
    Rollback {
        /// A prefix of the bundle's id.
        bundle: Option<String>,
        /// The model. Default: the model that is being trained.
        #[arg(long)]
        model: Option<ModelName>,
    },
    /// Pin the current agent, or a specific one, so that neither failures nor deployments replace it.
    #[command(after_help = "Examples:\n  starling agent pin\n  starling agent pin --release")]
    Pin {
        /// A prefix of the bundle's id.
        bundle: Option<String>,
        /// Unpin the agent.
        #[arg(long, conflicts_with = "bundle")]
        release: bool,
        /// The model. Default: the model that is being trained.
        #[arg(long)]
        model: Option<ModelName>,
    },
}

/// `model`.
#[derive(Debug, Subcommand)]
pub enum ModelCommand {
    /// List the mesh's models and the servers that serve them.
    #[command(after_help = "Example:\n  starling model list --json")]
    List,
    /// Restrict a model's inference and training to specific servers, or to all servers again if none is given.
    ///
    /// The other servers unload the model. While none of the chosen servers is alive, all servers serve it.
    #[command(
        after_help = "Examples:\n  starling model move planner-7b 3f9a01c2 77be0d41\n  starling model move planner-7b"
    )]
    Move {
        /// The model's name.
        model: ModelName,
        /// The servers' ids or unique prefixes of them, as shown by `starling node list`.
        servers: Vec<String>,
    },
    /// Have a job's model serve one of its kept versions again.
    #[command(after_help = "Examples:\n  starling model use sums\n  starling model use 0123abcd@best")]
    Use {
        /// The job, perhaps with a step, `best`, `peak` or a pin. Default: its newest version.
        #[arg(value_name = "JOB[@VERSION]")]
        job: ModelVersion,
    },
    /// Give a version to the model that is served to applications, without the gate. Only an owner may.
    ///
    /// It also lets the gate promote again after a rollback. With the served model's own name, it does only that.
    #[command(after_help = "Examples:\n  starling model promote shop-training@best\n  starling model promote shop")]
    Promote {
        /// The job or model, perhaps with a step, `best`, `peak` or a pin. Default: its newest version.
        #[arg(value_name = "JOB[@VERSION]")]
        job: ModelVersion,
        /// The served model. Default: the one that the job names in `serve`.
        #[arg(long, value_name = "MODEL")]
        to: Option<ModelName>,
    },
    /// Give a served model its previous weights again. Only an owner may.
    ///
    /// The gate then promotes nothing until `starling model promote`. Repeating the command goes further back, by up to four
    /// versions.
    #[command(after_help = "Example:\n  starling model rollback shop")]
    Rollback {
        /// The served model's name.
        model: ModelName,
    },
    /// Create a model from a version of another one. Both share the stored weights, unless LoRA adapters are merged.
    #[command(
        after_help = "Examples:\n  starling model copy planner-7b@best planner-2\n  starling model copy planner-7b trial-1"
    )]
    Copy {
        /// The model or job, perhaps with a step, `best`, `peak` or a pin. Default: its newest version.
        #[arg(value_name = "MODEL[@VERSION]")]
        model: ModelVersion,
        /// The new model's name.
        name: ModelName,
    },
    /// Drop a model: its jobs stop, and all nodes delete its weights and episodes. Save them first with `starling
    /// checkpoint export` and `starling rollout export`.
    ///
    /// Only the model's owners may drop it. Its name remains reserved, so that a node that was offline cannot bring the model back.
    #[command(after_help = "Example:\n  starling model drop planner-7b")]
    Drop {
        /// The model's name.
        model: ModelName,
    },
}

/// `group`.
#[derive(Debug, Subcommand)]
pub enum GroupCommand {
    /// Continue now without the lost majority, by opening a new generation of the model from its last committed step.
    ///
    /// The running node opens the generation and adds the other surviving nodes. The command is refused while a
    /// majority of the voters is alive. It is also refused if another survivor has newer steps; the error names that
    /// node, and you run the command there. If the lost nodes return, the branch with more steps goes on, and the newest
    /// weights of the other one are set aside.
    #[command(after_help = "Example:\n  starling group reopen starling-byte --data ~/.starling")]
    Reopen {
        /// The model's name.
        #[arg(required_unless_present = "all")]
        model: Option<String>,
        /// Reopen every model that has lost the majority of its voters.
        #[arg(long, conflicts_with = "model")]
        all: bool,
    },
}

/// `rollout`.
#[derive(Debug, Subcommand)]
pub enum RolloutCommand {
    /// List a job's rollouts in this node's store.
    #[command(after_help = "Example:\n  starling rollout list sums")]
    List {
        /// The job's name, id or id prefix.
        job: String,
        /// The maximum number of rollouts to list.
        #[arg(long, default_value_t = 50)]
        limit: u32,
    },
    /// Write a job's episodes as JSON lines, from all nodes that store them.
    #[command(after_help = "Example:\n  starling rollout export sums --min-reward 1 --out best.jsonl")]
    Export(crate::commands::rollout_export::RolloutExportArgs),
    /// Show one rollout with its task, reward, turns and messages.
    #[command(after_help = "Example:\n  starling rollout show 0a1b2c3d")]
    Show {
        /// The rollout's id, or a prefix of it.
        id: String,
    },
}

/// `checkpoint`.
#[derive(Debug, Subcommand)]
pub enum CheckpointCommand {
    /// Write a committed version to a directory that `transformers` can load, or as a GGUF file.
    #[command(after_help = "Example:\n  starling checkpoint export starling-byte --out ./trained")]
    Export {
        /// A model, which means what it serves, or a job. NAME@VERSION can stand in place of --version.
        model: String,
        /// The output directory, which must be empty or not exist yet.
        #[arg(long)]
        out: PathBuf,
        /// A step that `starling checkpoint list` shows, `best`, `peak`, a pin, or a policy version such as `v57`.
        /// Default: the newest.
        #[arg(long)]
        version: Option<String>,
        /// Write the LoRA adapters of a job with `[trainer.lora]` instead, in PEFT format: `adapter_config.json` and
        /// `adapter_model.safetensors`. Unless the Hub has the model that they apply to, it is written into `base/` beside them.
        #[arg(long)]
        adapter: bool,
        /// With --adapter, never write the base model.
        #[arg(long, requires = "adapter")]
        no_base: bool,
        /// Write the base weights that the newest job started from, if its adapters or its KL penalty need them.
        /// With a version, write the base of that version's adapters.
        #[arg(long, conflicts_with = "adapter")]
        base: bool,
        /// The data type of the weights: f32, bf16, or auto for the type in which the version is stored. Default: f32,
        /// or auto for GGUF. A 4-bit base stays in 4 bits only with auto, and where no adapters are merged into it.
        #[arg(long, conflicts_with = "adapter")]
        dtype: Option<starling_api::types::models::ExportDtype>,
        /// The format: safetensors, or gguf for llama.cpp, with the tokenizer and the chat template in the file.
        #[arg(long)]
        format: Option<starling_api::types::models::ExportFormat>,
        /// List the volunteers that have a --name in the model card, ranked by their tokens that trained.
        #[arg(long, conflicts_with = "base")]
        thank_volunteers: bool,
    },
    /// Keep a version under a name, however many steps follow. It is deleted with its job.
    #[command(after_help = "Example:\n  starling checkpoint pin starling-byte@40 before-dapo")]
    Pin {
        /// The model or job, perhaps with a step, `best`, `peak` or a pin. Default: its newest version.
        #[arg(value_name = "MODEL[@VERSION]")]
        model: ModelVersion,
        /// The pin's name.
        name: String,
    },
    /// Remove a pin. The version's weights are deleted, unless its job keeps them for another reason.
    /// Only the model's owners may remove a pin that another node has set.
    #[command(after_help = "Example:\n  starling checkpoint unpin starling-byte before-dapo")]
    Unpin {
        /// The model's name.
        model: ModelName,
        /// The pin's name, or that of a version that was set aside, which only an owner may delete.
        name: String,
    },
    /// List the versions that each job keeps.
    #[command(after_help = "Example:\n  starling checkpoint list")]
    List,
}

/// `sim`.
#[derive(Debug, Args)]
pub struct SimArgs {
    /// A scenario file, or the name of a scenario in the library. Default: the whole library, with the seeds
    /// distributed round-robin.
    pub scenario: Option<String>,
    /// One seed, or an inclusive range A..B.
    #[arg(long, default_value = "1", value_name = "A..B")]
    pub seeds: String,
    /// Run every seed on every scenario instead of distributing the seeds.
    #[arg(long)]
    pub every: bool,
    /// Write an HTML report for stepping through the run. Requires one scenario and one seed.
    #[arg(long, value_name = "DIR")]
    pub report: Option<PathBuf>,
    /// Run each seed twice, and compare the traces.
    #[arg(long)]
    pub twice: bool,
    /// Continue after an invariant is violated.
    #[arg(long)]
    pub keep_going: bool,
    /// The number of parallel runs. Default: the number of CPU cores.
    #[arg(long)]
    pub threads: Option<usize>,
    /// List the scenarios in the library.
    #[arg(long, conflicts_with_all = ["scenario", "report"])]
    pub list: bool,
    /// Print a scenario from the library, as a template for your own.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["scenario", "report"])]
    pub show: Option<String>,
}

/// `demo`.
#[derive(Debug, Args)]
pub struct DemoArgs {
    /// The servers' device, as in `starling node run --device`. On a slow GPU the demo trains less, and prints how long
    /// it will take.
    #[arg(long, value_name = "DEVICE")]
    pub device: Option<String>,
    /// The number of optimizer steps.
    #[arg(long)]
    pub steps: Option<u64>,
    /// The random seed for tasks and sampling.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// The output directory for the report.
    #[arg(long, default_value = "report")]
    pub report: PathBuf,
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::error::ErrorKind;

    #[test]
    fn every_command_prints_the_version_unless_a_models_version_is_meant() {
        let parse = |line: &str| {
            Cli::from_words(&line.split(' ').map(OsString::from).collect::<Vec<_>>())
                .map(|cli| cli.command)
                .map_err(|e| e.kind())
        };
        for line in
            ["--version", "node run --version", "job -V", "status --version --json", "checkpoint export --version"]
        {
            assert_eq!(parse(&format!("starling {line}")).unwrap_err(), ErrorKind::DisplayVersion, "{line}");
        }
        let evaluate = parse("starling job evaluate tasks.csv --model m --version 2");
        assert_eq!(evaluate.unwrap_err(), ErrorKind::UnknownArgument);
        let export = parse("starling checkpoint export m --version 2 --out x").unwrap();
        assert!(matches!(export, Command::Checkpoint(CheckpointCommand::Export { version: Some(v), .. }) if v == "2"));
    }
}
