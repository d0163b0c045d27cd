//! The options that divide a server among GPUs and machines.

use super::args::GpuArgs;
use anyhow::{Context, bail};
use starling_api::units::parse_time;
use starling_external::{Gpu, GpuChoice, Parallelism, ParallelismError, RemoteRanks, check_private};

/// [`GpuArgs`], checked as far as that needs neither the GPUs nor a model.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GpuSettings {
    /// `None` for all.
    pub numbers: Option<Vec<u32>>,
    pub parallelism: Parallelism,
}

impl GpuSettings {
    /// # Errors
    /// The option, what was expected, and what came.
    pub fn new(args: &GpuArgs) -> anyhow::Result<Self> {
        let numbers = match args.gpus.as_deref().map(str::parse).transpose().context("--gpus")? {
            Some(GpuChoice::Numbered(numbers)) => Some(numbers),
            Some(GpuChoice::Described(_)) => {
                bail!("--gpus: expected numbers such as 0-7, got sizes, which are for `starling doctor`")
            }
            None => None,
        };
        let wait = parse_time(&args.rank_timeout).context("--rank-timeout")?;
        let listen = args.rank_listen.map(check_private).transpose().context("--rank-listen")?;
        let parallelism = Parallelism {
            train_gpus: args.train_gpus.map(usize::from),
            tensor_parallel: args.tensor_parallel_size.map(usize::from),
            replicas: args.data_parallel_size.map(usize::from),
            remote: listen.zip(args.remote_ranks).map(|(listen, count)| RemoteRanks {
                listen,
                count: count.into(),
                wait,
            }),
        };
        Ok(Self { numbers, parallelism })
    }

    /// Whether any of the options was given.
    #[must_use]
    pub fn is_given(&self) -> bool {
        *self != Self::default()
    }

    /// The server's GPUs among the `usable` ones.
    ///
    /// # Errors
    /// As [`Parallelism::take`].
    pub fn take(&self, usable: &[Gpu]) -> Result<Vec<Gpu>, ParallelismError> {
        self.parallelism.take(usable, self.numbers.as_deref())
    }
}
