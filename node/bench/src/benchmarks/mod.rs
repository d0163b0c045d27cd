//! `starling bench`: this machine's results beside the best possible ones. `docs/reference/benchmarks.md` explains them.

mod agents;
mod args;
mod calls;
mod commits;
mod delta;
mod engine;
mod episodes;
mod etcd;
mod failover;
mod gateway;
mod generate;
mod gpu;
mod http;
mod iroh;
mod litellm;
mod llama;
mod load;
mod machine;
mod model;
mod null_servers;
mod operators;
mod process;
mod publish;
mod quantization;
mod replicate;
mod report;
mod script;
mod size;
mod step;
mod tcp;
mod timelines;
mod train;
mod trio;
mod weights;

use anyhow::Context;
pub use args::{BenchArgs, BenchName};
use machine::Machine;
use report::{Report, Row};
use starling_api::data_dir::DataDir;
use starling_api::{BadInput, print};
use starling_engine::{ComputeDevice, DeviceChoice};

/// Most runs of a measurement: 50 of the slowest one take five minutes.
const RUNS_MAX: usize = 50;

/// The benchmarks of `all`. `generate`, `train`, `publish`, `size` and `step` need a large model, and minutes.
const ALL: [BenchName; 10] = [
    BenchName::Episodes,
    BenchName::Agents,
    BenchName::Gateway,
    BenchName::Calls,
    BenchName::Replicate,
    BenchName::Weights,
    BenchName::Failover,
    BenchName::Generation,
    BenchName::Training,
    BenchName::Timelines,
];

/// Runs a benchmark, or all of them one after the other, and prints medians.
///
/// # Errors
/// When a benchmark fails, or `--runs` is out of range.
pub async fn bench(args: &BenchArgs, data: Option<&std::path::Path>, json: bool) -> anyhow::Result<()> {
    if !(1..=RUNS_MAX).contains(&args.runs) {
        return Err(BadInput::wrap(anyhow::anyhow!("--runs: expected 1 to {RUNS_MAX}, got {}", args.runs)));
    }
    if args.name == BenchName::NullServers {
        return null_servers::run().await;
    }
    if args.name == BenchName::Commits {
        return Box::pin(commits::run()).await;
    }
    let mut args = args.clone();
    // The benchmarks' servers have data directories of their own, in which nothing is installed.
    if args.size.engine == starling_external::EngineChoice::LlamaCpp && args.size.llama_cpp_lib.is_none() {
        args.size.llama_cpp_lib = starling_llama::installed(&DataDir::open(data)?.engine());
    }
    if args.name == BenchName::Gpu {
        return Box::pin(gpu::run(&args, &DataDir::open(data)?, json)).await;
    }
    let names = if args.name == BenchName::All { ALL.to_vec() } else { vec![args.name] };
    let machine = Machine::probe();
    let mut reports = Vec::with_capacity(names.len());
    for name in names {
        let bench = text_of(name);
        tracing::info!(bench, runs = args.runs, "measuring");
        let rows = Box::pin(measure(name, &args)).await?;
        let report = Report { bench, machine: machine.clone(), rows };
        if !json {
            // Each table is printed at once, so that people see the progress.
            print(false, &report, || report.table())?;
        }
        reports.push(report);
    }
    match reports.as_slice() {
        _ if !json => Ok(()),
        [one] => print(true, one, String::new),
        all => print(true, &all, String::new),
    }
}

impl BenchArgs {
    /// What `generate` and `train` compute on.
    fn device(&self) -> anyhow::Result<ComputeDevice> {
        let open = || self.device.parse::<DeviceChoice>()?.open();
        open().context("--device").map_err(BadInput::wrap)
    }
}

fn text_of(name: BenchName) -> &'static str {
    match name {
        BenchName::Episodes => "episodes",
        BenchName::Agents => "agents",
        BenchName::Gateway => "gateway",
        BenchName::Calls => "calls",
        BenchName::Replicate => "replicate",
        BenchName::Generation => "generation",
        BenchName::Generate => "generate",
        BenchName::Operators => "operators",
        BenchName::Training => "training",
        BenchName::Train => "train",
        BenchName::Timelines => "timelines",
        BenchName::Weights => "weights",
        BenchName::Failover => "failover",
        BenchName::Publish => "publish",
        BenchName::Size => "size",
        BenchName::Step => "step",
        BenchName::Gpu => "gpu",
        BenchName::Quantization => "quantization",
        BenchName::NullServers => null_servers::COMMAND,
        BenchName::Commits => commits::COMMAND,
        BenchName::All => "all",
    }
}

async fn measure(name: BenchName, args: &BenchArgs) -> anyhow::Result<Vec<Row>> {
    let runs = args.runs;
    match name {
        BenchName::Episodes => episodes::measure(runs).await,
        BenchName::Agents => agents::measure(runs).await,
        BenchName::Gateway => gateway::measure(runs, args.litellm.as_deref()).await,
        BenchName::Calls => calls::measure(runs).await,
        BenchName::Replicate => replicate::measure(runs).await,
        BenchName::Weights => weights::measure(runs, args.iroh_blobs.as_deref()).await,
        BenchName::Failover => Box::pin(failover::measure(runs)).await,
        BenchName::Generation => tokio::task::block_in_place(|| engine::generation(runs)),
        BenchName::Generate => tokio::task::block_in_place(|| generate::measure(args)),
        BenchName::Training => tokio::task::block_in_place(|| engine::training(runs)),
        BenchName::Operators => tokio::task::block_in_place(|| operators::measure(runs)),
        BenchName::Train => train::measure(runs, &args.device()?, args.model.as_deref(), args.torch.as_deref()).await,
        BenchName::Timelines => timelines::measure(runs).await,
        BenchName::Publish => publish::measure().await,
        BenchName::Size => size::measure(args).await,
        BenchName::Step => step::measure(args).await,
        BenchName::Quantization => quantization::measure(args).await,
        BenchName::Gpu | BenchName::NullServers | BenchName::Commits | BenchName::All => Ok(Vec::new()), // the caller sees to them
    }
}
