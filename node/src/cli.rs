//! The command line: what can be typed. Each command's work is in `commands`.

use crate::commands::dashboard::DashboardArgs;
use crate::commands::doctor::DoctorArgs;
use crate::commands::job::{Evaluation, ExportArgs};
use crate::commands::shell::{CompletionsArgs, ManArgs};
use clap::{Args, Parser, Subcommand};
use starling_bench::benchmarks::BenchArgs;
use starling_bench::pretrain::PretrainArgs;
use starling_daemon::config::args::RunArgs;
use starling_protocol::ModelName;
use std::path::PathBuf;

/// Trains LLM agents by reinforcement learning on a peer-to-peer mesh.
#[derive(Debug, Parser)]
#[command(name = "starling", version, propagate_version = true, max_term_width = 100)]
pub struct Cli {
    /// The node's folder: identity, store, admin token [default: ~/.starling].
    #[arg(long, global = true, env = "STARLING_DATA", value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Print facts as JSON on standard output.
    #[arg(long, global = true)]
    pub json: bool,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Make the node's folder with its identity.
    #[command(after_help = "Example:\n  starling init --data ~/.starling")]
    Init,
    /// Print a ticket, with which others join.
    #[command(
        after_help = "Examples:\n  starling ticket > ticket.txt\n  starling ticket --for 7d --uses 100 > class.txt\n  starling ticket --strangers"
    )]
    Ticket(TicketArgs),
    /// Join a mesh and run until interrupted.
    #[command(
        after_help = "Examples:\n  starling join ticket.txt --role server\n  ssh first-node starling ticket | starling join - --role client --agent ./my_agent.py --slots 16"
    )]
    Join(Box<JoinArgs>),
    /// Shut out a node, or whoever else has a ticket that leaked.
    #[command(
        after_help = "Examples:\n  starling revoke ticket.txt\n  starling revoke ticket.txt --since yesterday\n  starling revoke 3f9a01c2"
    )]
    Revoke {
        /// A ticket, a file with one, - for standard input, an invitation's id, or a node's id or its beginning.
        what: String,
        /// Also shut out those who came since then by the ticket, or by the node's invitations: 2h (ago), 18:30,
        /// yesterday, 2026-06-01 or "2026-06-01 18:30".
        #[arg(long, value_name = "TIME")]
        since: Option<String>,
        /// Only for this model; left out, for all.
        #[arg(long)]
        model: Option<ModelName>,
    },
    /// Who may do what: list it, invite a node by its id.
    #[command(subcommand)]
    Member(MemberCommand),
    /// Owners of the mesh's models, and their spare keys.
    #[command(subcommand)]
    Owner(OwnerCommand),
    /// Run a node, or list the nodes of the mesh.
    #[command(subcommand)]
    Node(NodeCommand),
    /// What this node does, what it knows, and what it waits for.
    #[command(after_help = "Example:\n  starling status --json")]
    Status,
    /// Check this machine, the running node or a job file, and say what mends each fault.
    #[command(
        after_help = "Examples:\n  starling doctor\n  starling doctor job.toml\n  starling doctor --report report.zip"
    )]
    Doctor(DoctorArgs),
    /// Print a link to this node's page of the mesh, and open it.
    #[command(after_help = "Example:\n  starling dashboard")]
    Dashboard(DashboardArgs),
    /// The mesh and its jobs, live in the terminal.
    Top,
    /// Submit, list and stop training jobs.
    #[command(subcommand)]
    Job(JobCommand),
    /// Deploy agents to the clients of a model, and see how they do.
    #[command(subcommand)]
    Agent(AgentCommand),
    /// Help a model's group that has lost its quorum for good.
    #[command(subcommand)]
    Group(GroupCommand),
    /// List models, move them to certain servers, give them up.
    #[command(subcommand)]
    Model(ModelCommand),
    /// List and show rollouts in this node's store.
    #[command(subcommand)]
    Rollout(RolloutCommand),
    /// What is in this node's store, whether it is intact, and deleting what is of no use.
    #[command(subcommand)]
    Store(StoreCommand),
    /// Save a model's committed weights as a Hugging Face folder.
    #[command(subcommand)]
    Checkpoint(CheckpointCommand),
    /// Train the embedded byte-level model by supervision.
    #[command(after_help = "Example:\n  starling pretrain --out node/embedded --seed 1")]
    Pretrain(PretrainArgs),
    /// Measure, and print a table or JSON.
    #[command(after_help = "Examples:\n  starling bench episodes --json\n  starling bench failover --runs 20")]
    Bench(BenchArgs),
    /// Simulate a mesh under faults in virtual time, and check every promise after every event.
    #[command(
        after_help = "Examples:\n  starling sim --list\n  starling sim split --seeds 7 --report report\n  starling sim --seeds 1..200\n  starling sim my_scenario.toml --seeds 1..20 --json"
    )]
    Sim(SimArgs),
    /// A mesh of five processes trains the embedded model, loses its leader and heals.
    #[command(after_help = "Example:\n  starling demo --steps 70 --seed 1 --report report")]
    Demo(DemoArgs),
    /// Print a shell's completions.
    #[command(
        after_help = "Example:\n  starling completions bash > ~/.local/share/bash-completion/completions/starling"
    )]
    Completions(CompletionsArgs),
    /// Write the manual's pages for `man`.
    #[command(after_help = "Example:\n  starling man --out ~/.local/share/man/man1")]
    Man(ManArgs),
}

/// `ticket`.
#[derive(Debug, Args)]
pub struct TicketArgs {
    /// For posting in public: who joins with it has no vote, and gives work where a job takes strangers'.
    #[arg(long, conflicts_with_all = ["length", "uses"])]
    pub strangers: bool,
    /// How long it lets nodes in [default: 1d].
    #[arg(long = "for", value_name = "TIME")]
    pub length: Option<String>,
    /// How many nodes it lets in [default: 10].
    #[arg(long, value_name = "NUMBER")]
    pub uses: Option<u32>,
}

/// `member`.
#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// Owners, invited nodes with who brought them, strangers, and who was shut out.
    #[command(after_help = "Example:\n  starling member list --json")]
    List {
        /// Only for this model.
        #[arg(long)]
        model: Option<ModelName>,
    },
    /// Give a node a vote, also one that was shut out. Only owners may.
    #[command(after_help = "Example:\n  starling member invite 3f9a01c2")]
    Invite {
        /// Its id, or the beginning of it.
        node: String,
        /// Only for this model; left out, for all.
        #[arg(long)]
        model: Option<ModelName>,
    },
}

/// `owner`.
#[derive(Debug, Subcommand)]
pub enum OwnerCommand {
    /// The owners of each model.
    #[command(after_help = "Example:\n  starling owner list")]
    List,
    /// Write a spare key, which is an owner too, for the day when this machine is lost.
    #[command(after_help = "Example:\n  starling owner export /media/stick/starling.key")]
    Export {
        /// A new file, which only you can read.
        file: PathBuf,
    },
    /// Make this node an owner by a spare key.
    #[command(after_help = "Example:\n  starling owner import /media/stick/starling.key")]
    Import {
        /// The file that `starling owner export` wrote.
        file: PathBuf,
    },
}

/// `join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// A file with an invite ticket, as `starling ticket` prints it, or - for standard input. The ticket itself will
    /// do, too, but all users of this machine see it in the list of processes, and it lets nodes in.
    pub ticket: String,
    /// How to run.
    #[command(flatten)]
    pub run: RunArgs,
}

/// `node`.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Run the first node of a new mesh, or a known node again.
    #[command(after_help = "Example:\n  starling node run --role server")]
    Run(Box<RunArgs>),
    /// The nodes that the running node knows.
    #[command(after_help = "Example:\n  starling node list --json")]
    List,
    /// Hand what the running node holds to others; returns when it may be stopped.
    ///
    /// It takes no new claims, generations, rollouts or weights from then on, commits the step that it trains, and
    /// gives its leadership and its votes to others. Refused when no other node can take over.
    #[command(after_help = "Example:\n  starling node drain --data ~/.starling")]
    Drain,
    /// Take the machine back: agents, answers and training end here within seconds, and other nodes take them over.
    ///
    /// The node stays a member, and keeps and serves its copies. Lasts over restarts, until `starling node resume`.
    #[command(after_help = "Examples:\n  starling node pause\n  starling node pause --for 2h")]
    Pause {
        /// Go on by itself after this time.
        #[arg(long = "for", value_name = "TIME")]
        length: Option<String>,
    },
    /// End a pause. Outside of --hours, compute is given until they end next.
    #[command(after_help = "Example:\n  starling node resume")]
    Resume,
}

/// `store`.
#[derive(Debug, Subcommand)]
pub enum StoreCommand {
    /// Counts and sizes; of a running node too.
    #[command(after_help = "Example:\n  starling store stat --json")]
    Stat,
    /// Read and check everything in a stopped node's store; set aside what is corrupt.
    ///
    /// Exit code 1 when something is missing or broken that the store alone cannot mend.
    #[command(after_help = "Example:\n  starling store fsck --data ~/.starling")]
    Fsck,
    /// Bring a stopped node's store to this release's format, which its next start does otherwise.
    #[command(after_help = "Example:\n  starling store upgrade --data ~/.starling")]
    Upgrade,
    /// Delete from a stopped node's store what is of no use, and give the space back.
    #[command(after_help = "Example:\n  starling store gc --rollouts-kept 1h")]
    Gc {
        /// Delete rollouts that a step consumed longer ago than this, and what jobs that are over have left of that
        /// age.
        #[arg(long, default_value = "1d", value_name = "TIME")]
        rollouts_kept: String,
        /// Also delete chunks that no model in this store names. Not while a step may be under way: its weights lie
        /// here before it is in the log.
        #[arg(long)]
        orphans: bool,
    },
}

/// `job`.
#[derive(Debug, Subcommand)]
pub enum JobCommand {
    /// Submit a job to the mesh.
    #[command(after_help = "Example:\n  starling job submit job.toml")]
    Submit {
        /// The job file.
        file: PathBuf,
    },
    /// Score a model on tasks without training it, and print mean reward and pass@k. Waits for jobs that run on the
    /// model.
    #[command(
        after_help = "Example:\n  starling job evaluate tasks/sums/heldout.jsonl --model demo --samples 1024 --greedy 256"
    )]
    Evaluate(Evaluation),
    /// Jobs of all models that this node hosts, with their evaluations.
    #[command(after_help = "Example:\n  starling job list --json")]
    List,
    /// Print the reward of each step as it is committed, what the model's leader does meanwhile, and a curve at the
    /// end.
    #[command(after_help = "Examples:\n  starling job watch\n  starling job watch sums\n  starling job watch 0123abcd")]
    Watch {
        /// Its name, its id, or the beginning of that. Of several of one name: the one that runs, else the newest. Left
        /// out: the only job that runs.
        job: Option<String>,
    },
    /// Write a page with the curves of a job that runs or is over: rewards, held-out scores, time, what was learned
    /// from.
    #[command(after_help = "Examples:\n  starling job report\n  starling job report sums --out sums")]
    Report {
        /// Its name, its id, or the beginning of that. Left out: the only job that runs, else the newest.
        job: Option<String>,
        /// The folder for the page and its figures [default: ./report-NAME-ID].
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
    },
    /// Write a job's figures for TensorBoard, as CSV or as JSON lines.
    #[command(after_help = "Example:\n  starling job export sums --format tensorboard --out runs/sums")]
    Export(ExportArgs),
    /// Stop a job.
    #[command(after_help = "Example:\n  starling job stop sums")]
    Stop {
        /// Its name, its id, or the beginning of that. Of several of one name: the one that runs, else the newest.
        job: String,
    },
}

/// `agent`.
#[derive(Debug, Subcommand)]
pub enum AgentCommand {
    /// Give clients that run with `--agent deployed` a new agent: a folder or archive with an `agent.toml`.
    ///
    /// New episodes run it at once, those that run end as they began. It goes back by itself when episodes fail more
    /// often than with the one before. Only nodes that the job names in `deployers` may; by default the one that
    /// submitted it.
    #[command(
        after_help = "Examples:\n  starling agent deploy ./my_agent\n  starling agent deploy ./my_agent --canary 10\n  starling agent deploy --watch ./my_agent"
    )]
    Deploy {
        /// The folder, a .tar or a .tar.gz.
        path: PathBuf,
        /// Of 100 groups of episodes, this many run it first; all of them once it has done 20 episodes well.
        #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(1..=99))]
        canary: Option<u8>,
        /// Deploy again whenever something is saved, and show failures as they happen, until interrupted.
        #[arg(long)]
        watch: bool,
        /// The model; left out, the one that trains.
        #[arg(long)]
        model: Option<ModelName>,
    },
    /// The last agents that were deployed, newest first.
    #[command(after_help = "Example:\n  starling agent list --json")]
    List {
        /// The model; left out, the one that trains.
        #[arg(long)]
        model: Option<ModelName>,
    },
    /// What new episodes run, how it does, and its newest failure in full.
    #[command(after_help = "Example:\n  starling agent status")]
    Status {
        /// The model; left out, the one that trains.
        #[arg(long)]
        model: Option<ModelName>,
    },
    /// Go back to the agent before, or to a certain one; a canary goes first.
    #[command(after_help = "Examples:\n  starling agent rollback\n  starling agent rollback 0a1b2c3d")]
    Rollback {
        /// The first digits of its id.
        bundle: Option<String>,
        /// The model; left out, the one that trains.
        #[arg(long)]
        model: Option<ModelName>,
    },
    /// Keep the current agent, or a certain one, whatever fails and whoever deploys.
    #[command(after_help = "Examples:\n  starling agent pin\n  starling agent pin --release")]
    Pin {
        /// The first digits of its id.
        bundle: Option<String>,
        /// Let it go again.
        #[arg(long, conflicts_with = "bundle")]
        release: bool,
        /// The model; left out, the one that trains.
        #[arg(long)]
        model: Option<ModelName>,
    },
}

/// `model`.
#[derive(Debug, Subcommand)]
pub enum ModelCommand {
    /// Models of the mesh, and who serves them.
    #[command(after_help = "Example:\n  starling model list --json")]
    List,
    /// Have a model served and trained by certain servers only; without any, by all again.
    ///
    /// The others free its memory. While none of the chosen ones lives, all serve it.
    #[command(
        after_help = "Examples:\n  starling model move planner-7b 3f9a01c2 77be0d41\n  starling model move planner-7b"
    )]
    Move {
        /// The model's name.
        model: ModelName,
        /// Their ids, or as much of each as no other begins with: `starling node list`.
        servers: Vec<String>,
    },
    /// Give a model up: its jobs stop, and its weights are deleted everywhere. Save them first: `starling checkpoint
    /// export`.
    ///
    /// Its name stays taken, so that a node that was away cannot bring it back.
    #[command(after_help = "Example:\n  starling model drop planner-7b")]
    Drop {
        /// The model's name.
        model: ModelName,
    },
}

/// `group`.
#[derive(Debug, Subcommand)]
pub enum GroupCommand {
    /// Go on without the lost majority now: open a new generation of the model from its last committed step.
    ///
    /// The running node opens it and takes the other survivors in. Refused while a majority of the voters is alive, and
    /// when another survivor has newer steps: it is named, and is to do it. What the lost nodes committed and no
    /// survivor has is given up; if they come back, they join the new generation.
    #[command(after_help = "Example:\n  starling group reopen starling-byte --data ~/.starling")]
    Reopen {
        /// The model's name.
        model: String,
    },
}

/// `rollout`.
#[derive(Debug, Subcommand)]
pub enum RolloutCommand {
    /// Rollouts of a job in this node's store.
    #[command(after_help = "Example:\n  starling rollout list sums")]
    List {
        /// The job's name, its id, or the beginning of that.
        job: String,
        /// At most this many.
        #[arg(long, default_value_t = 50)]
        limit: u32,
    },
    /// One rollout: task, reward, turns, and who said what.
    #[command(after_help = "Example:\n  starling rollout show 0a1b2c3d")]
    Show {
        /// The rollout's id, or the beginning of it.
        id: String,
    },
}

/// `checkpoint`.
#[derive(Debug, Subcommand)]
pub enum CheckpointCommand {
    /// Write the newest committed version into a folder that `transformers` loads.
    #[command(after_help = "Example:\n  starling checkpoint export starling-byte --out ./trained")]
    Export {
        /// The model's name.
        model: String,
        /// The folder, which must not exist or be empty.
        #[arg(long)]
        out: PathBuf,
        /// Write the adapters of a job with `[trainer.lora]` instead, as PEFT loads them: `adapter_config.json` and
        /// `adapter_model.safetensors`. They belong on the weights that the job started from, which --base writes.
        #[arg(long)]
        adapter: bool,
        /// Write the weights that the newest job started from, if its adapters or its KL need them.
        #[arg(long, conflicts_with = "adapter")]
        base: bool,
    },
    /// Committed versions of the models that this node hosts.
    #[command(after_help = "Example:\n  starling checkpoint list")]
    List,
}

/// `sim`.
#[derive(Debug, Args)]
pub struct SimArgs {
    /// A scenario file, or the name of a scenario of the library. Default: the whole library, seeds dealt in turn.
    pub scenario: Option<String>,
    /// Seeds, as A..B with both ends, or one.
    #[arg(long, default_value = "1", value_name = "A..B")]
    pub seeds: String,
    /// Run every seed on every scenario rather than dealing them.
    #[arg(long)]
    pub every: bool,
    /// Write a page to step through the run; needs one scenario and one seed.
    #[arg(long, value_name = "DIR")]
    pub report: Option<PathBuf>,
    /// Run each seed again, and compare the traces.
    #[arg(long)]
    pub twice: bool,
    /// Go on after a violation.
    #[arg(long)]
    pub keep_going: bool,
    /// Runs at a time. Default: the number of cores.
    #[arg(long)]
    pub threads: Option<usize>,
    /// List the library.
    #[arg(long, conflicts_with_all = ["scenario", "report"])]
    pub list: bool,
    /// Print a scenario of the library: a start for one of your own.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["scenario", "report"])]
    pub show: Option<String>,
}

/// `demo`.
#[derive(Debug, Args)]
pub struct DemoArgs {
    /// What the servers compute on, as `starling node run --device`. On a slow GPU the demo trains less, and says how long
    /// it takes.
    #[arg(long, value_name = "DEVICE")]
    pub device: Option<String>,
    /// Optimizer steps.
    #[arg(long)]
    pub steps: Option<u64>,
    /// Seed of tasks and sampling.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Where the report goes.
    #[arg(long, default_value = "report")]
    pub report: PathBuf,
}
