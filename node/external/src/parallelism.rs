//! How the operator divides a server among GPUs and machines.

use crate::{Devices, Gpu};
use starling_checkpoint::ModelShape;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// The plan chooses what is `None`. On the CPU the counts are those of processes, and `None` is one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Parallelism {
    /// `--train-gpus`.
    pub train_gpus: Option<usize>,
    /// `--tensor-parallel-size`: the GPUs of each vLLM.
    pub tensor_parallel: Option<usize>,
    /// `--data-parallel-size`: how many times vLLM runs.
    pub replicas: Option<usize>,
    pub remote: Option<RemoteRanks>,
}

/// Ranks of the trainer on other machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemoteRanks {
    /// Where rank 0 listens for them; it has passed [`check_private`].
    pub listen: SocketAddr,
    pub count: usize,
    /// How long a trainer that starts waits for them.
    pub wait: Duration,
}

/// Each message says what helps.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParallelismError {
    #[error("expected numbers of GPUs such as 0-3,6, or for `starling doctor` their sizes such as 8x80GB, got {0:?}")]
    GpuList(String),
    #[error(
        "--train-gpus and --remote-ranks: expected one rank for a 4-bit base, got {0}; several train unquantized models"
    )]
    Int4Ranks(usize),
    #[error("expected each GPU once, got GPU {0} twice")]
    GpuTwice(u32),
    #[error("--gpus: expected GPUs that vLLM can use, which here are {}, got GPU {got}", usable_text(.usable))]
    NoSuchGpu { got: u32, usable: Vec<u32> },
    #[error(
        "--train-gpus, --tensor-parallel-size and --data-parallel-size: expected to divide {available} GPUs, got \
         {training} for training and {serving} for vLLM; lower one of them"
    )]
    TooFewGpus { available: usize, training: usize, serving: usize },
    #[error(
        "--tensor-parallel-size: expected a number that divides the model's {heads} {kind} heads, got {got}; use {}, \
         and --data-parallel-size for more replicas",
        .fitting.iter().map(ToString::to_string).collect::<Vec<_>>().join(" or ")
    )]
    Heads { kind: &'static str, heads: usize, got: usize, fitting: Vec<usize> },
    #[error(
        "expected an address of a private network, such as 10.0.0.1:29500, got {0}; whoever can reach PyTorch's ports \
         can read and change the model, as they have no authentication"
    )]
    NotPrivate(SocketAddr),
}

fn usable_text(usable: &[u32]) -> String {
    if usable.is_empty() { "none".into() } else { Devices::Gpus(usable.to_vec()).to_string() }
}

/// Refuses an address that the internet may reach, and one without a port.
///
/// # Errors
/// `NotPrivate`.
pub fn check_private(address: SocketAddr) -> Result<SocketAddr, ParallelismError> {
    let is_private = match address.ip() {
        IpAddr::V4(ip) => ip.is_private(),
        IpAddr::V6(ip) => ip.is_unique_local(),
    };
    let is_usable = (is_private || address.ip().is_loopback()) && address.port() != 0;
    if is_usable { Ok(address) } else { Err(ParallelismError::NotPrivate(address)) }
}

/// The heads that vLLM cannot divide among `size` GPUs. It copies key-value heads if there are fewer than GPUs.
fn indivisible(shape: &ModelShape, size: usize) -> Option<(&'static str, usize)> {
    let kinds = [
        ("attention", shape.attention_heads),
        ("key-value", if size.is_multiple_of(shape.kv_heads) { size } else { shape.kv_heads }),
        ("linear attention", shape.linear_attention_heads),
    ];
    kinds.into_iter().find(|(_, heads)| !heads.is_multiple_of(size))
}

impl Parallelism {
    /// The GPUs that a server uses: the `chosen` ones among the `usable`, or else all.
    ///
    /// # Errors
    /// When one is missing, or they are too few.
    pub fn take(&self, usable: &[Gpu], chosen: Option<&[u32]>) -> Result<Vec<Gpu>, ParallelismError> {
        let find = |number: &u32| {
            let missing =
                || ParallelismError::NoSuchGpu { got: *number, usable: usable.iter().map(|gpu| gpu.index).collect() };
            usable.iter().find(|gpu| gpu.index == *number).cloned().ok_or_else(missing)
        };
        let gpus = chosen.map_or_else(|| Ok(usable.to_vec()), |numbers| numbers.iter().map(find).collect())?;
        self.check_count(gpus.len()).map(|()| gpus)
    }

    /// A single GPU is shared. Of several, each has one engine.
    pub(crate) fn check_count(&self, available: usize) -> Result<(), ParallelismError> {
        let training = self.train_gpus.unwrap_or(0);
        let serving = self.tensor_parallel.unwrap_or(1).saturating_mul(self.replicas.unwrap_or(1));
        let needed = if available == 1 { training.max(serving) } else { training.saturating_add(serving) };
        if available > 0 && needed > available {
            return Err(ParallelismError::TooFewGpus { available, training, serving });
        }
        Ok(())
    }

    /// # Errors
    /// `Heads` or `Int4Ranks`, if the engines cannot divide this model as the operator has asked.
    pub fn check_model(&self, shape: &ModelShape) -> Result<(), ParallelismError> {
        if let (true, ranks @ 2..) = (shape.is_int4, self.train_gpus.unwrap_or(1) + self.remote_ranks()) {
            return Err(ParallelismError::Int4Ranks(ranks));
        }
        let got = self.tensor_parallel.unwrap_or(1);
        let Some((kind, heads)) = indivisible(shape, got) else { return Ok(()) };
        let fitting = (1..=8).filter(|size| indivisible(shape, *size).is_none()).collect();
        Err(ParallelismError::Heads { kind, heads, got, fitting })
    }

    /// The sizes of tensor parallelism to try, the smallest first. A power of two also divides the other widths.
    pub(crate) fn tensor_parallel_sizes(&self, shape: &ModelShape, gpus: usize) -> Vec<usize> {
        let most = (gpus / self.replicas.unwrap_or(1)).max(1);
        let usual = (0..=most.ilog2()).map(|power| 1 << power).filter(|size| indivisible(shape, *size).is_none());
        self.tensor_parallel.map_or_else(|| usual.collect(), |size| vec![size])
    }

    pub(crate) fn remote_ranks(&self) -> usize {
        self.remote.map_or(0, |remote| remote.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::GpuChoice;

    #[test]
    fn only_private_addresses_take_ranks() {
        let passes = |text: &str| check_private(text.parse().unwrap()).is_ok();
        assert!(
            ["10.1.2.3:1", "172.16.0.1:29500", "192.168.0.9:5", "127.0.0.1:5", "[fd00::1]:5"].into_iter().all(passes)
        );
        assert!(!["0.0.0.0:1", "[::]:1", "192.0.2.1:1", "[2001:db8::1]:1", "10.0.0.1:0"].into_iter().any(passes));
    }

    #[test]
    fn gpus_that_are_missing_or_too_few_are_refused() {
        let Ok(GpuChoice::Described(gpus)) = "4x24GB".parse() else { panic!("they are described") };
        let take = |train_gpus, tensor_parallel, chosen| {
            let taken = Parallelism { train_gpus, tensor_parallel, ..Parallelism::default() }.take(&gpus, chosen);
            taken.map(|gpus| gpus.iter().map(|gpu| gpu.index).collect::<Vec<_>>()).map_err(|e| e.to_string())
        };
        assert_eq!(take(Some(2), Some(2), None), Ok(vec![0, 1, 2, 3]));
        assert_eq!(take(Some(1), None, Some(&[3])), Ok(vec![3]));
        assert!(take(None, None, Some(&[4])).unwrap_err().ends_with("which here are GPUs 0-3, got GPU 4"));
        assert!(take(Some(4), None, None).unwrap_err().contains("divide 4 GPUs, got 4 for training and 1 for vLLM"));
        assert!(take(None, Some(2), Some(&[0])).is_err());
    }

    #[test]
    fn heads_that_the_tensor_parallel_size_does_not_divide_are_named() {
        let check = |heads: u32, kv_heads: u32, size| {
            let config = serde_json::json!({
                "vocab_size": 64, "hidden_size": 576, "num_hidden_layers": 1, "max_position_embeddings": 9,
                "num_attention_heads": heads, "num_key_value_heads": kv_heads,
            });
            let shape = ModelShape::from_json(config.to_string().as_bytes()).unwrap();
            let parallelism = Parallelism { tensor_parallel: Some(size), ..Parallelism::default() };
            parallelism.check_model(&shape).map_err(|e| e.to_string())
        };
        assert!(check(9, 3, 2).unwrap_err().contains("the model's 9 attention heads, got 2; use 1 or 3,"));
        assert!(check(12, 4, 6).unwrap_err().contains("the model's 4 key-value heads, got 6; use 1 or 2 or 4,"));
        assert_eq!([check(9, 3, 3), check(32, 4, 8)], [Ok(()), Ok(())]);
    }
}
