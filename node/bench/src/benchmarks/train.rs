//! One GRPO step on a real model, in full, by adapters and with a shared prompt. With SmolLM2-135M also beside torch on
//! as many threads (`tests/peers/torch_train.py`).

use super::machine::cores;
use super::process::Process;
use super::report::{Better, Row};
use super::script::Script;
use anyhow::{Context, anyhow, bail};
use starling_api::BadInput;
use starling_compute::{Sample, TrainerConfig};
use starling_engine::bench::grpo_group;
use starling_engine::{Checkpoint, ComputeDevice, Trainer};
use starling_protocol::job::WeightDtype;
use starling_protocol::lora::{LoraSpec, LoraTarget};
use std::path::{Path, PathBuf};

const TORCH: &str = include_str!("../../../../tests/peers/torch_train.py");
const TOKENS: usize = 256;
/// Length of sequences that share three quarters.
const FORKED_TOKENS: usize = 1024;
const RANK: u32 = 16;

/// A trainer with the one batch that all of its steps train on.
struct Ours {
    trainer: Trainer,
    batch: Vec<Sample>,
    /// Whether the kernel counts the peak of memory from this trainer's start.
    counted: bool,
}

impl Ours {
    /// Starts a trainer, with one step that does not count.
    fn start(
        model: Checkpoint,
        config: &TrainerConfig,
        batch: &[Sample],
        device: &ComputeDevice,
    ) -> anyhow::Result<Self> {
        let counted = reset_peak();
        let trainer = Trainer::new(model.config, &model.weights, config.clone(), device)?;
        drop(model.weights);
        let mut ours = Self { trainer, batch: batch.to_vec(), counted };
        ours.seconds()?;
        Ok(ours)
    }
    fn seconds(&mut self) -> anyhow::Result<f64> {
        let seconds = tokio::task::block_in_place(|| self.trainer.step(&self.batch))?.step_ms / 1e3;
        tracing::info!(seconds, "a step"); // minutes go by
        Ok(seconds)
    }
    fn peak(&self) -> Option<f64> {
        Process::own().peak_gib().ok().filter(|_| self.counted)
    }
}

/// The peer, which answers the name of a step with its seconds and the peak of its memory in GiB.
async fn theirs(torch: &mut Script, kind: &str) -> anyhow::Result<(f64, f64)> {
    let message = torch.ask(kind).await?;
    let numbers = message.split_once(' ').and_then(|(s, m)| Some((s.parse().ok()?, m.parse().ok()?)));
    numbers.with_context(|| format!("torch_train.py said {message:?}, expected seconds and GiB"))
}

/// The rows of `train`, on `model` or SmolLM2-135M.
///
/// # Errors
/// When the model's file is missing, the trainer fails, or a peer that was asked for does not run.
pub(super) async fn measure(
    runs: usize,
    device: &ComputeDevice,
    model: Option<&Path>,
    torch: Option<&Path>,
) -> anyhow::Result<Vec<Row>> {
    let path = match model {
        Some(_) if torch.is_some() => {
            return Err(BadInput::wrap(anyhow!(
                "--model: torch is measured with SmolLM2-135M alone, leave out --torch"
            )));
        }
        Some(path) => path.to_owned(),
        None => model_file()?,
    };
    let load = || super::model::load(&path, FORKED_TOKENS);
    let vocab = load()?.config.vocab_size;
    let mut torch = match torch {
        Some(python) => Some(Script::start(python, "torch_train.py", TORCH, &[cores().to_string()]).await?),
        None => None,
    };
    let full = TrainerConfig { micro_batch_tokens: 8192, threads: cores(), ..TrainerConfig::default() };
    // The trainer computes a group's prompt once, which torch cannot, so it is also measured without that.
    let apart = TrainerConfig { share_prefixes: false, ..full.clone() };
    let bf16 = TrainerConfig { dtype: WeightDtype::Bf16, ..apart.clone() };
    let spec = LoraSpec { rank: RANK, alpha: 2.0 * f64::from(RANK), targets: LoraTarget::ALL.to_vec() };
    let lora = TrainerConfig { lora: Some(spec), ..full.clone() };
    let eight = grpo_group(vocab, 8, TOKENS, TOKENS / 2);
    let mut rows = Vec::new();
    for (kind, what, config) in [
        ("full", "full", &full),
        ("full", "full, nothing shared", &apart),
        ("bf16", "full in bf16, nothing shared", &bf16),
        ("lora", "lora", &lora),
    ] {
        let mut ours = Ours::start(load()?, config, &eight, device)?;
        if let Some(torch) = &mut torch {
            theirs(torch, kind).await?;
        }
        let (mut seconds, mut peers, mut peer_peak) = (Vec::new(), Vec::new(), None);
        for run in 0..runs {
            // The order alternates.
            for our_turn in [run % 2 == 0, run % 2 != 0] {
                if our_turn {
                    seconds.push(ours.seconds()?);
                } else if let Some(torch) = &mut torch {
                    let (took, peak) = theirs(torch, kind).await?;
                    peers.push(took);
                    peer_peak = Some([peak]);
                }
            }
        }
        let peer = (!peers.is_empty()).then_some(("torch", peers.as_slice()));
        rows.push(Row::new(
            format!("{what}, 8 x {TOKENS} tokens, half of them trained"),
            "s",
            Better::Less,
            &seconds,
            peer,
        ));
        let peer_peak = peer_peak.as_ref().map(|p| ("torch", &p[..]));
        let row = |m| Row::new(format!("{what}, peak memory"), "GiB", Better::Less, &[m], peer_peak);
        rows.extend(ours.peak().map(row));
    }
    let checkpointed = TrainerConfig { gradient_checkpointing: true, ..apart.clone() };
    let mut ours = Ours::start(load()?, &checkpointed, &eight, device)?;
    ours.seconds()?; // the optimizer's moments are there from the second step on
    let what = "full with gradient checkpointing, peak memory";
    rows.extend(ours.peak().map(|m| Row::new(what, "GiB", Better::Less, &[m], None)));
    drop(ours);

    let four = grpo_group(vocab, 4, FORKED_TOKENS, FORKED_TOKENS * 3 / 4);
    let mut tree = Ours::start(load()?, &full, &four, device)?;
    let mut flat = Ours::start(load()?, &apart, &four, device)?;
    let (mut together, mut apart, mut peers) = (Vec::new(), Vec::new(), Vec::new());
    if let Some(torch) = &mut torch {
        theirs(torch, "flat").await?;
    }
    for _ in 0..runs {
        together.push(tree.seconds()?);
        apart.push(flat.seconds()?);
        if let Some(torch) = &mut torch {
            peers.push(theirs(torch, "flat").await?.0);
        }
    }
    let what = format!("tree, 4 x {FORKED_TOKENS} tokens, 3/4 of them shared");
    rows.push(Row::new(what, "s", Better::Less, &together, Some(("each sequence on its own", &apart))));
    if !peers.is_empty() {
        let what = "tree, beside torch without sharing";
        rows.push(Row::new(what, "s", Better::Less, &together, Some(("torch", &peers))));
    }
    Ok(rows)
}

/// The path at which `scripts/fetch_models.sh` puts the model for tests: beside the folder of this program.
fn model_file() -> anyhow::Result<PathBuf> {
    let exe = std::env::current_exe()?;
    let dir = exe.ancestors().nth(2).context("the program lies in a folder")?.join("models");
    let path = dir.join("smollm2.gguf");
    if !path.is_file() {
        bail!("{}: expected SmolLM2; `scripts/fetch_models.sh {} smollm2` fetches it", path.display(), dir.display());
    }
    Ok(path)
}

/// Resets the kernel's peak of this process's resident memory; false if it cannot.
fn reset_peak() -> bool {
    std::fs::write("/proc/self/clear_refs", "5").is_ok()
}
