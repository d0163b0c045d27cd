//! The devices of an engine's processes, and how the operator names GPUs.

use crate::{Gpu, ParallelismError};
use std::fmt;
use std::str::FromStr;

/// More than any machine has. It bounds the list that a range makes.
const GPUS_MAX: u32 = 256;
/// What the driver and a CUDA context take of a GPU's nominal memory.
const DRIVER_BYTES: u64 = (4 << 30) / 5;

/// Where the processes of one vLLM, or the local ranks of a trainer, compute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Devices {
    /// So many processes on the CPU.
    Cpu(usize),
    /// One process on each of these GPUs, which are numbered among those that the node sees.
    Gpus(Vec<u32>),
    /// One process on the device that PyTorch calls so, such as `mps` or `cuda:1`.
    Named(String),
}

impl Devices {
    #[must_use]
    pub fn processes(&self) -> usize {
        match self {
            Self::Cpu(processes) => *processes,
            Self::Gpus(gpus) => gpus.len(),
            Self::Named(_) => 1,
        }
    }

    /// Empty unless they are numbered.
    #[must_use]
    pub fn gpus(&self) -> &[u32] {
        match self {
            Self::Cpu(_) | Self::Named(_) => &[],
            Self::Gpus(gpus) => gpus,
        }
    }

    #[must_use]
    pub fn is_cpu(&self) -> bool {
        matches!(self, Self::Cpu(_))
    }
}

impl fmt::Display for Devices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Self::Named(name) = self {
            return f.write_str(name);
        }
        let mut gpus = self.gpus().to_vec();
        gpus.sort_unstable();
        let ranges = gpus.chunk_by(|a, b| a + 1 == *b).map(|run| match run {
            [first, .., last] => format!("{first}-{last}"),
            _ => run[0].to_string(),
        });
        match gpus.len() {
            0 => f.write_str("the CPU"),
            1 => write!(f, "GPU {}", gpus[0]),
            _ => write!(f, "GPUs {}", ranges.collect::<Vec<_>>().join(",")),
        }
    }
}

impl Gpu {
    /// This GPU while no other program uses it.
    #[must_use]
    pub fn idle(self) -> Self {
        Self { free_bytes: self.total_bytes.saturating_sub(DRIVER_BYTES), ..self }
    }
}

/// `--gpus`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GpuChoice {
    /// GPUs of this machine, such as `0-3,6`.
    Numbered(Vec<u32>),
    /// Idle GPUs of any machine by their memory, such as `8x80GB` or `24GB,2x12GB`.
    Described(Vec<Gpu>),
}

impl FromStr for GpuChoice {
    type Err = ParallelismError;

    fn from_str(text: &str) -> Result<Self, ParallelismError> {
        let malformed = || ParallelismError::GpuList(text.chars().take(80).collect());
        let lower = text.to_ascii_lowercase();
        let parts = lower.split(',').map(str::trim);
        let number =
            |text: &str, most: u32| text.trim().parse::<u32>().ok().filter(|n| *n < most).ok_or_else(malformed);
        if lower.contains("gb") || lower.contains("gib") {
            let mut gpus = Vec::new();
            for part in parts {
                let size = part.strip_suffix("gb").or_else(|| part.strip_suffix("gib")).ok_or_else(malformed)?;
                let (count, gib) = size.split_once(['x', '×']).unwrap_or(("1", size));
                // Makers write GB for GiB.
                let (count, total_bytes) = (number(count, GPUS_MAX)?, u64::from(number(gib, 1 << 16)?) << 30);
                if count == 0 || total_bytes == 0 {
                    return Err(malformed());
                }
                gpus.extend(std::iter::repeat_n(total_bytes, count as usize));
            }
            let gpu = |(index, total_bytes): (u32, u64)| {
                Gpu { index, name: "NVIDIA".into(), uuid: None, compute_capability: (8, 0), total_bytes, free_bytes: 0 }
                    .idle()
            };
            return Ok(Self::Described((0..).zip(gpus).map(gpu).collect()));
        }
        let mut numbers = Vec::new();
        for part in parts {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let range = number(first, GPUS_MAX)?..=number(last, GPUS_MAX)?;
            if range.is_empty() {
                return Err(malformed());
            }
            if let Some(twice) = numbers.iter().find(|number| range.contains(number)) {
                return Err(ParallelismError::GpuTwice(*twice));
            }
            numbers.extend(range);
        }
        Ok(Self::Numbered(numbers))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpus_are_numbered_or_described() {
        assert_eq!("0-2, 7".parse(), Ok(GpuChoice::Numbered(vec![0, 1, 2, 7])));
        assert_eq!(Devices::Gpus(vec![7, 0, 1, 2]).to_string(), "GPUs 0-2,7");
        let Ok(GpuChoice::Described(gpus)) = "2x80GB,24 GiB".parse() else { panic!("they are described") };
        assert_eq!(
            gpus.iter().map(|gpu| (gpu.index, gpu.total_bytes >> 30)).collect::<Vec<_>>(),
            [(0, 80), (1, 80), (2, 24)]
        );
        assert_eq!("0-3,2".parse::<GpuChoice>(), Err(ParallelismError::GpuTwice(2)));
        for bad in ["", "3-1", "0,,1", "-1", "0-4000000000", "all", "0x80GB", "0,24GB", "8x80"] {
            assert_eq!(bad.parse::<GpuChoice>(), Err(ParallelismError::GpuList(bad.into())));
        }
    }
}
