//! Scenarios: nodes, network, job and faults, from a TOML file.
//!
//! ```text
//! text ─ parse ─▶ Scenario ─ plan::faults(seed) ─▶ the faults of one run, in the order of their time
//! ```
//!
//! The format is described in `docs/internals/simulation.md`. Every error names the line, the key and what was expected.

pub mod fault;
pub mod liar;
pub mod library;
mod members;
pub mod plan;
mod read;
pub mod select;

pub use fault::{Fault, FaultKind, Session};
pub use liar::{Liar, Lie};
pub use read::{Problem, parse};
pub use select::Select;

use crate::event::NodeIx;
use serde::{Deserialize, Deserializer};
use starling_protocol::record::Role;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::time::Duration;

/// A checked scenario.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// Its name: lower-case words joined by `-`.
    pub name: String,
    /// The scenario's purpose, for people.
    pub about: String,
    /// The part of a node that runs.
    pub mode: Mode,
    /// Length of the safety phase: faults happen in it.
    pub duration: Duration,
    /// Limit after the heal: within this time every live server must have the newest version (I7), a
    /// step must be committed and nothing may wait without a reason.
    pub converge: Duration,
    /// Whether the first nodes know each other from the start. Otherwise each knows some and joins.
    pub acquainted: bool,
    /// Time without a quorum after which its survivors open a new generation; `None`: a node's default.
    pub generation_after: Option<Duration>,
    /// The longest time without a step while a quorum and a client reach each other, if the file states it.
    pub longest_wait: Option<Duration>,
    /// Groups of equal nodes, in the order of the file.
    pub nodes: Vec<NodeGroup>,
    /// Device classes by name.
    pub devices: BTreeMap<String, Device>,
    /// Peers that a node is connected to at once, if the file limits them.
    pub connections: Option<usize>,
    /// Behaviour of links that no `link` describes.
    pub network: LinkBehaviour,
    /// Links with another behaviour; later entries win.
    pub links: Vec<Link>,
    /// The job, which every model gets.
    pub job: Job,
    /// Faults; drawn from the seed when there are none and the file does not forbid it.
    pub faults: Vec<Fault>,
    /// Whether further faults are drawn from the seed.
    pub draws_faults: bool,
    /// Nodes that lie.
    pub liars: Vec<Liar>,
}

/// The part of a node that runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// All logic above the wire, and agents on the clients.
    #[default]
    Mesh,
    /// Membership and node records only: for very many nodes.
    Membership,
}

/// Equal nodes. The first is called `<role>-1` unless `name` says otherwise.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeGroup {
    /// Role of the nodes.
    pub role: SimRole,
    /// Prefix of the nodes' names, before `-1`, `-2`; the role's name by default.
    #[serde(default)]
    pub name: Option<String>,
    /// Number of nodes.
    #[serde(default = "one")]
    pub count: u32,
    /// Device class; `default` unless named.
    #[serde(default)]
    pub device: Option<String>,
    /// Agents that run at once on a client.
    #[serde(default = "four")]
    pub slots: u32,
    /// Whether the nodes are missing at the start: a `join` fault starts them.
    #[serde(default)]
    pub absent: bool,
    /// Whether the nodes are cut off during the setup, and create a model of their own under the first model's name.
    #[serde(default)]
    pub twin: bool,
    /// Whether they have a say.
    #[serde(default, rename = "standing")]
    pub admission: Admission,
    /// Mbit/s that each of them can send, to all peers together.
    pub uplink_mbit_s: Option<f64>,
    /// Mbit/s that each of them can receive.
    pub downlink_mbit_s: Option<f64>,
    /// The node through which they reach others that have a relay too.
    pub relay: Option<String>,
}

/// How the nodes of a group came.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Admission {
    /// By an invitation of the mesh's owner.
    #[default]
    Invited,
    /// Without any.
    Stranger,
}

fn one() -> u32 {
    1
}
fn four() -> u32 {
    4
}

/// Role of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub enum SimRole {
    #[serde(rename = "server")]
    Server,
    #[serde(rename = "client")]
    Client,
    /// Hosts models and runs agents.
    #[serde(rename = "server,client")]
    Both,
    #[serde(rename = "witness")]
    Witness,
}

impl SimRole {
    /// The protocol's roles.
    #[must_use]
    pub fn roles(self) -> Vec<Role> {
        match self {
            Self::Server => vec![Role::Server],
            Self::Client => vec![Role::Client],
            Self::Both => vec![Role::Server, Role::Client],
            Self::Witness => vec![Role::Witness],
        }
    }
    /// Default name of its nodes.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Server | Self::Both => "server",
            Self::Client => "client",
            Self::Witness => "witness",
        }
    }
    /// Whether it hosts models.
    #[must_use]
    pub fn serves(self) -> bool {
        matches!(self, Self::Server | Self::Both)
    }
    /// Whether it holds rollouts and weights for others.
    #[must_use]
    pub fn holds(self) -> bool {
        self != Self::Client
    }
    /// Whether it runs agents.
    #[must_use]
    pub fn runs_agents(self) -> bool {
        matches!(self, Self::Client | Self::Both)
    }
}

/// A device class.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Device {
    /// Tokens per second, over all sequences of the device together.
    #[serde(default = "default_tokens_per_s")]
    pub tokens_per_s: u32,
    /// Milliseconds of an optimizer step.
    #[serde(default = "default_train_ms")]
    pub train_ms: u64,
    /// Memory in GiB.
    #[serde(default = "default_memory")]
    pub memory_gib: u64,
    /// Set if its engine and its trainer are other programs.
    pub external: Option<ExternalEngines>,
    /// Set for a GPU with batching, prefill and a KV cache: its speed as a multiple of an RTX 4090's with a 4B model.
    /// `tokens_per_s` and `train_ms` do not apply then.
    pub gpu_speed: Option<f64>,
    /// Divides a GPU's KV cache and the time of its turns, for a scenario whose episodes are so many times shorter than
    /// the real ones that they stand for.
    pub gpu_scale: Option<NonZeroU32>,
    /// Set if it fails whenever it contributes to another server's step.
    pub contributor_fault: Option<ContributorFault>,
}

/// How a device fails in a shared step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ContributorFault {
    /// Its trainer is lost after its first part.
    OutOfMemory,
    /// It sends a sum that is not finite.
    NotFinite,
}

/// Episodes whose lengths are log-normal. The task and the seed each make half of the variance.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lengths {
    /// Mean number of sampled tokens in an episode. As many others come from its prompt and its tools.
    pub mean: u32,
    /// Standard deviation of the logarithm.
    pub sigma: f64,
    /// Most sampled tokens in an episode.
    pub max: u32,
    /// Mean time of the tools in a turn, in seconds, which is log-normal too.
    #[serde(default, deserialize_with = "seconds")]
    pub tool_s: Duration,
}

/// Engines that are slow to start and to reload, and that die.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExternalEngines {
    /// Milliseconds until a new engine or trainer works.
    pub start_ms: u64,
    /// Milliseconds for which new weights hold up completions.
    pub reload_ms: u64,
    /// Seconds from its start after which an engine or a trainer dies.
    pub lifetime_s: u64,
}

fn default_tokens_per_s() -> u32 {
    400
}
fn default_train_ms() -> u64 {
    400
}
fn default_memory() -> u64 {
    16
}

impl Default for Device {
    fn default() -> Self {
        Self {
            tokens_per_s: default_tokens_per_s(),
            train_ms: default_train_ms(),
            memory_gib: default_memory(),
            external: None,
            gpu_speed: None,
            gpu_scale: None,
            contributor_fault: None,
        }
    }
}

/// Behaviour of a link, per direction.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LinkBehaviour {
    /// Latency of one way in milliseconds, drawn evenly between the two.
    pub latency_ms: (f64, f64),
    /// Share of messages lost.
    pub loss: f64,
    /// Share of messages that are delivered twice.
    pub duplication: f64,
    /// Share of messages that are delayed by a further latency, so that later ones overtake them.
    pub reordering: f64,
    /// KiB/s; 0 for no limit.
    pub bandwidth_kib_s: u64,
}

impl Default for LinkBehaviour {
    fn default() -> Self {
        Self { latency_ms: (0.5, 5.0), loss: 0.0, duplication: 0.0, reordering: 0.0, bandwidth_kib_s: 0 }
    }
}

/// Links with a behaviour of their own.
#[derive(Clone, Debug)]
pub struct Link {
    pub from: Vec<Select>,
    pub to: Vec<Select>,
    pub behaviour: LinkBehaviour,
}

/// Settings of the models' jobs.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Job {
    /// Models that train at once, each with a job of its own.
    pub models: u32,
    /// Whether all models learn from the first one's episodes, each in a role.
    pub together: bool,
    /// Whether the first model learns from users who call its served model through the clients, and rate the answers.
    pub ratings: bool,
    /// Groups in a step.
    pub groups_per_step: u32,
    /// Episodes in a group.
    pub group_size: u32,
    /// Steps to commit before the job ends; by default more than fit.
    pub steps: u64,
    /// Steps of the jobs of all other models; 0: as many.
    pub partner_steps: u64,
    /// The steps of the runs that come before the job. Each run, and the job, restarts the model from its first weights.
    pub earlier_runs: Vec<u64>,
    /// Largest staleness of a trained rollout (η).
    pub staleness_max: u32,
    /// Holders of a rollout.
    pub replication: u8,
    /// Length of a lease.
    pub lease_ttl_s: f64,
    /// Steps between two copies of the optimizer's state; 0 for never.
    pub optimizer_state_every: u64,
    /// Model calls of an episode, drawn evenly.
    pub turns: (u32, u32),
    /// Tokens of an answer, drawn evenly.
    pub tokens: (u32, u32),
    /// Share of episodes whose agent crashes.
    pub agent_crash: f64,
    /// Share of episodes whose agent never ends.
    pub agent_hang: f64,
    /// Share of episodes with a second timeline, as a sub-agent makes one.
    pub agent_fork: f64,
    /// Share of rollouts that dishonest clients forge.
    pub forged: f64,
    /// Size of the screenshot that goes with each call, in kB; 0 for none.
    pub image_kb: u16,
    /// Length of the weights in KiB.
    pub weights_kib: u32,
    /// What the jobs take from strangers.
    pub strangers: StrangersWork,
    /// Takes the place of `tokens`.
    pub lengths: Option<Lengths>,
    /// MiB that each version adds to the weights. They take the time of links, and no memory.
    pub adapter_mib: u32,
    /// As in a job file. Where agents hang it is 1 unless set, to suit episodes of a fraction of a second.
    pub straggler_timeout_s: Option<u32>,
    /// Steps that the figures of throughput leave out.
    pub warmup_steps: usize,
    /// The run fails if a smaller share of its episodes trains.
    pub trained_share_min: f64,
}

/// What a job takes from strangers, as a job file says it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StrangersWork {
    /// Nothing.
    #[default]
    Off,
    /// Completions, each token checked.
    Checked,
    /// Episodes and answers.
    Trusted,
}

impl Default for Job {
    fn default() -> Self {
        Self {
            models: 1,
            together: false,
            ratings: false,
            groups_per_step: 4,
            group_size: 4,
            steps: 1_000_000,
            partner_steps: 0,
            earlier_runs: Vec::new(),
            staleness_max: 1,
            replication: 2,
            lease_ttl_s: 10.0,
            optimizer_state_every: 1,
            turns: (1, 3),
            tokens: (4, 24),
            agent_crash: 0.02,
            agent_hang: 0.01,
            agent_fork: 0.1,
            forged: 0.0,
            image_kb: 0,
            weights_kib: 16,
            strangers: StrangersWork::Off,
            lengths: None,
            adapter_mib: 0,
            straggler_timeout_s: None,
            warmup_steps: 2,
            trained_share_min: 0.0,
        }
    }
}

impl Job {
    /// Steps of the job of the `nth` model, from 0.
    #[must_use]
    pub fn steps_of(&self, nth: usize) -> u64 {
        if nth == 0 || self.partner_steps == 0 { self.steps } else { self.partner_steps }
    }
}

/// Reads seconds of a file as a time.
pub(crate) fn seconds<'de, D: Deserializer<'de>>(d: D) -> Result<Duration, D::Error> {
    let s = f64::deserialize(d)?;
    Duration::try_from_secs_f64(s)
        .ok()
        .filter(|d| *d <= Duration::from_secs(30 * 86_400))
        .ok_or_else(|| serde::de::Error::custom(format!("expected 0 to 2592000 seconds, got {s}")))
}

/// Reads optional seconds of a file as a time.
pub(crate) fn maybe_seconds<'de, D: Deserializer<'de>>(d: D) -> Result<Option<Duration>, D::Error> {
    seconds(d).map(Some)
}

impl Scenario {
    /// Names of all nodes, in order, each with its group's index.
    #[must_use]
    pub fn node_names(&self) -> Vec<(String, usize)> {
        let mut counts: BTreeMap<String, u32> = BTreeMap::new();
        let mut names = Vec::new();
        for (i, group) in self.nodes.iter().enumerate() {
            let stem = group.name.clone().unwrap_or_else(|| group.role.name().to_owned());
            let n = counts.entry(stem.clone()).or_default();
            for _ in 0..group.count {
                *n += 1;
                names.push((format!("{stem}-{n}"), i));
            }
        }
        names
    }
    /// Nodes without a say.
    #[must_use]
    pub fn strangers(&self) -> BTreeSet<NodeIx> {
        let is_stranger = |group: &usize| self.nodes[*group].admission == Admission::Stranger;
        (0..).zip(self.node_names()).filter(|(_, (_, group))| is_stranger(group)).map(|(ix, _)| NodeIx(ix)).collect()
    }
    /// Nodes that the owner bans for their lies.
    #[must_use]
    pub fn banned(&self) -> BTreeSet<NodeIx> {
        let banned = || self.liars.iter().filter(|liar| liar.does.iter().any(|lie| lie.leads_to_ban()));
        let is_banned = |name: &String| banned().any(|liar| liar.nodes.contains(name));
        (0..).zip(self.node_names()).filter(|(_, (name, _))| is_banned(name)).map(|(ix, _)| NodeIx(ix)).collect()
    }
    /// Whether the node `name` of this group does the jobs' work: it does not lie, and they take what it does.
    #[must_use]
    pub fn helps(&self, name: &str, group: &NodeGroup) -> bool {
        let counts = group.admission == Admission::Invited || self.job.strangers == StrangersWork::Trusted;
        counts && !group.twin && !self.liars.iter().any(|liar| liar.nodes.contains(name))
    }
    /// The device class of a group.
    #[must_use]
    pub fn device(&self, group: &NodeGroup) -> Device {
        let name = group.device.as_deref().unwrap_or("default");
        self.devices.get(name).cloned().unwrap_or_default()
    }
}
