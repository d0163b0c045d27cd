//! Reads how much of a GPU's memory belongs to this node, including the child processes of its engines.

use starling_engine::ComputeDevice;
use starling_engine::device::{MemoryBytes, WatchedGpu};
use starling_external::WatchedNvidiaGpu;
use starling_machine::engines;

/// A variable with a file that tests write: total, free and held bytes, in place of what the driver says.
const TEST_MEMORY: &str = "STARLING_TEST_GPU_MEMORY";
/// The readings after a load or the end of a process in which the driver's figures may still follow it.
const SETTLING_READINGS: u8 = 3;

/// Where a GPU's memory is read.
#[derive(Debug)]
pub(crate) enum GpuSensor {
    Builtin(ComputeDevice),
    LlamaCpp(WatchedGpu),
    Nvidia(WatchedNvidiaGpu),
    /// An engine computes on the GPU of this name, but no driver reports its memory.
    Unknown(String),
}

/// What the node's engines do at a reading.
#[derive(Clone, Debug, Default)]
pub(super) struct EngineActivity {
    /// The first process of each engine that runs outside the node's own process.
    pub(super) processes: Vec<u32>,
    pub(super) is_loading: bool,
    pub(super) is_training: bool,
}

#[derive(Debug)]
pub(super) struct GpuMemory {
    pub(super) sensor: GpuSensor,
    children: ChildMemory,
}

impl GpuMemory {
    pub(super) fn new(sensor: GpuSensor) -> Self {
        Self { sensor, children: ChildMemory::default() }
    }

    /// The memory, where `held` includes that of the engines' processes. Blocks.
    pub(super) fn read(&mut self, activity: &EngineActivity) -> Option<MemoryBytes> {
        let mut of_children = None;
        let mut is_changing = activity.is_loading;
        let memory = match &self.sensor {
            GpuSensor::Builtin(device) => device.gpu_memory()?,
            GpuSensor::LlamaCpp(gpu) => gpu.memory(),
            GpuSensor::Nvidia(gpu) => {
                let memory = gpu.memory()?;
                let own = engines::with_descendants(&activity.processes);
                of_children =
                    own.iter().filter_map(|pid| memory.by_process.get(pid).copied()).reduce(u64::saturating_add);
                // Only PyTorch trains in a child process.
                is_changing |= activity.is_training;
                MemoryBytes { total: memory.total_bytes, free: memory.free_bytes, held: 0 }
            }
            GpuSensor::Unknown(_) => return None,
        };
        Some(self.children.add_to(of_test().unwrap_or(memory), of_children, &activity.processes, is_changing))
    }
}

fn of_test() -> Option<MemoryBytes> {
    let text = std::fs::read_to_string(std::env::var_os(TEST_MEMORY)?).ok()?;
    let mut numbers = text.split_whitespace().filter_map(|word| word.parse().ok());
    Some(MemoryBytes { total: numbers.next()?, free: numbers.next()?, held: numbers.next()? })
}

/// The memory of the engines' processes. Most drivers do not report it, and then it is what was taken while they loaded.
#[derive(Debug, Default)]
struct ChildMemory {
    bytes: u64,
    /// The memory of other programs at the last reading.
    others_bytes: Option<u64>,
    processes: Vec<u32>,
    readings_to_settle: u8,
}

impl ChildMemory {
    fn add_to(
        &mut self,
        memory: MemoryBytes,
        reported: Option<u64>,
        processes: &[u32],
        is_changing: bool,
    ) -> MemoryBytes {
        let outside_bytes = memory.total.saturating_sub(memory.free + memory.held);
        if self.processes != processes || is_changing && !processes.is_empty() {
            self.processes = processes.to_vec();
            self.readings_to_settle = SETTLING_READINGS;
        }
        self.bytes = match reported {
            Some(bytes) => bytes,
            None if self.readings_to_settle > 0 => {
                outside_bytes.saturating_sub(self.others_bytes.unwrap_or(outside_bytes))
            }
            None if processes.is_empty() => 0,
            None => self.bytes,
        };
        self.readings_to_settle = self.readings_to_settle.saturating_sub(1);
        self.others_bytes = Some(outside_bytes.saturating_sub(self.bytes));
        MemoryBytes { held: memory.held + self.bytes.min(outside_bytes), ..memory }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_an_engine_takes_while_it_loads_is_its_own_and_later_growth_is_not() {
        let mut children = ChildMemory::default();
        let mut others = |used: u64, reported, processes: &[u32], is_loading| {
            let memory = MemoryBytes { total: 8000, free: 8000 - used, held: 0 };
            used - children.add_to(memory, reported, processes, is_loading).held
        };
        assert_eq!(others(500, None, &[], false), 500);
        assert_eq!(others(4000, None, &[7], true), 500);
        for _ in 0..120 {
            assert_eq!(others(7700, None, &[7], false), 500);
        }
        assert_eq!(others(7900, None, &[7], false), 700);
        assert_eq!(others(7900, None, &[], false), 700, "the driver frees an ended process's memory a moment later");
        assert_eq!([5000; 3].map(|used| others(used, None, &[], false))[2], 5000);
        assert_eq!(others(7000, Some(1000), &[8], true), 6000, "the driver's own figure also holds during a load");
    }
}
