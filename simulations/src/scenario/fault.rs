//! Faults: their kind, nodes, time and length.

use super::select::Select;
use std::time::Duration;

/// One fault of a scenario or of a plan drawn from a seed.
#[derive(Clone, Debug, PartialEq)]
pub struct Fault {
    /// Time of its beginning, from the start of the safety phase.
    pub at: Duration,
    /// Length of the fault; `None`: until the end of the safety phase.
    pub lasts: Option<Duration>,
    pub kind: FaultKind,
}

/// Distribution of the volunteers' sessions. All have the same mean; they differ in how uneven sessions are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Session {
    #[default]
    Exponential,
    /// Weibull with shape 0.5: many short sessions, some very long, as measured in volunteer computing
    /// (Javadi et al., "Mining for statistical models of availability in large-scale distributed systems", 2009).
    Weibull,
    /// Pareto with shape 1.5: heavier still, as in peer-to-peer file sharing (Stutzbach and Rejaie,
    /// "Understanding churn in peer-to-peer networks", 2006).
    Pareto,
}

/// Kind of a fault.
#[derive(Clone, Debug, PartialEq)]
pub enum FaultKind {
    /// No message passes between the sides.
    Split {
        /// The sides, at least two.
        sides: Vec<Vec<Select>>,
    },
    /// The mesh falls into islands of about equal size, drawn from the seed.
    Islands {
        /// Number of islands.
        count: u32,
    },
    /// No message passes from the senders to the receivers; the other direction works.
    OneWay { from: Vec<Select>, to: Vec<Select> },
    /// Two sides without a link between them; only the bridge reaches both.
    Bridge {
        /// The node in between.
        node: Select,
        /// The sides, exactly two.
        sides: Vec<Vec<Select>>,
    },
    /// A split that begins and ends again and again.
    Flapping {
        /// The sides, at least two.
        sides: Vec<Vec<Select>>,
        /// Length of a cycle: the links are cut for half of it, and whole for the other half.
        period: Duration,
    },
    /// The nodes are cut off from all others.
    Isolate { nodes: Vec<Select> },
    /// Links are worse than usual.
    Degrade {
        /// The nodes whose links are worse, in both directions.
        nodes: Vec<Select>,
        /// Share of lost messages, 0 to 1.
        loss: f64,
        /// Latency that is added to each hop.
        latency: Duration,
        /// KiB/s; 0 for no limit.
        bandwidth_kib_s: u64,
    },
    /// The nodes' processes die, and come back after `away` if that is given.
    Crash {
        nodes: Vec<Select>,
        /// Whether the machine loses power: writes that were not synced are lost.
        power_loss: bool,
        /// Whether the disk is lost, too.
        disk_lost: bool,
        /// Whether the node's key survives the loss of the disk: the node comes back under its old identity, without
        /// the data that it promised to keep.
        key_kept: bool,
        /// Whether the power fails in the middle of writing, so that only some of the unsynced writes are lost.
        torn: bool,
        /// The node comes back with a copy of its disk that is this old.
        restored: Option<Duration>,
        /// Time until the node is back; `None`: never.
        away: Option<Duration>,
    },
    /// Nodes leave and come back again and again, each on its own schedule.
    Churn {
        nodes: Vec<Select>,
        /// How sessions are distributed.
        session: Session,
        /// Mean time in the mesh.
        mean: Duration,
        /// Mean time away, memoryless.
        away: Duration,
    },
    /// A share of the nodes dies at once, and comes back if `away` is given.
    MassLeave {
        nodes: Vec<Select>,
        /// The share, 0 to 1.
        share: f64,
        /// Time until they are back; `None`: never.
        away: Option<Duration>,
    },
    /// Absent nodes start.
    Join { nodes: Vec<Select> },
    /// Every use of the disk takes longer.
    DiskSlow {
        nodes: Vec<Select>,
        /// The additional time.
        delay: Duration,
    },
    /// Bulk writes fail.
    DiskFull { nodes: Vec<Select> },
    /// All writes fail.
    DiskFails { nodes: Vec<Select> },
    /// Bits flip in stored rollouts and blobs.
    DiskCorrupt {
        nodes: Vec<Select>,
        /// Number of values.
        values: u32,
        /// Whether only files are hit, which hold weights and optimizer states.
        files: bool,
    },
    /// The wall clock jumps.
    ClockJump {
        nodes: Vec<Select>,
        /// Milliseconds, forwards or back.
        by_ms: i64,
    },
    /// The wall clock runs at another rate.
    ClockSkew {
        nodes: Vec<Select>,
        /// The rate; 1 is right.
        rate: f64,
    },
    /// The device is slower.
    SlowDevice {
        nodes: Vec<Select>,
        /// Factor by which the device is slower.
        factor: f64,
    },
    /// The nodes give no compute.
    Pause { nodes: Vec<Select> },
    /// The nodes stop cleanly, as after SIGTERM.
    Stop {
        nodes: Vec<Select>,
        /// Time until they are back; `None`: never.
        away: Option<Duration>,
    },
    /// The nodes' machines sleep: their processes stand still and are unreachable, while their clocks go on.
    Suspend { nodes: Vec<Select> },
}

impl FaultKind {
    /// Its name in a scenario file.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Split { .. } => "split",
            Self::Islands { .. } => "islands",
            Self::OneWay { .. } => "one_way",
            Self::Bridge { .. } => "bridge",
            Self::Flapping { .. } => "flapping",
            Self::Isolate { .. } => "isolate",
            Self::Degrade { .. } => "degrade",
            Self::Crash { .. } => "crash",
            Self::Churn { .. } => "churn",
            Self::MassLeave { .. } => "mass_leave",
            Self::Join { .. } => "join",
            Self::DiskSlow { .. } => "disk_slow",
            Self::DiskFull { .. } => "disk_full",
            Self::DiskFails { .. } => "disk_fails",
            Self::DiskCorrupt { .. } => "disk_corrupt",
            Self::ClockJump { .. } => "clock_jump",
            Self::ClockSkew { .. } => "clock_skew",
            Self::SlowDevice { .. } => "slow_device",
            Self::Pause { .. } => "pause",
            Self::Stop { .. } => "stop",
            Self::Suspend { .. } => "suspend",
        }
    }
}
