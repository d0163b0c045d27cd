//! The time, memory and disk that a model of real size takes on real nodes, from its import to its export.

mod args;
mod cgroup;
mod random_model;
mod server;
mod training;
mod trl;

use super::BenchArgs;
use super::llama::{Ask, Llama};
use super::machine::cores;
use super::report::{Better, Row};
use anyhow::{Context, anyhow, bail, ensure};
use args::Case;
pub(super) use args::SizeArgs;
use serde_json::json;
pub(super) use server::Server;
use starling_api::client::AdminClient;
use starling_api::types::members::TicketQuery;
use starling_api::{BadInput, routes};
use starling_checkpoint::tensor_files::Dtype;
use starling_checkpoint::{Import, LlamaConfig};
use starling_compute::TrainerConfig;
use starling_engine::memory::{Load, MemoryPlan, MemoryUse, Pass};
use starling_engine::{ComputeDevice, InferenceOptions};
use starling_machine::files::allocated_bytes;
use starling_machine::shutdown::Signals;
use starling_protocol::job::WeightDtype;
use starling_protocol::lora::{LoraSpec, LoraTarget};
use std::path::{Path, PathBuf};
use std::time::Instant;
use tokio::task::block_in_place;
pub(super) use training::begin;
use training::{REWARDS, Step};
pub(super) use trl::{SOURCE as TRL_SOURCE, Step as TrlStep};

/// The model's name on the mesh.
pub(super) const MODEL: &str = "size";
/// The length of the prompt before a first token.
const PROMPT_TOKENS: u32 = 8;
/// The word in `--llama-cpp` that stands for the random weights.
const GGUF_WORD: &str = "{gguf}";

/// The rows of `size`.
///
/// # Errors
/// When the model cannot be written or read, a node refuses it or ends, or a step has no gradient.
pub(super) async fn measure(args: &BenchArgs) -> anyhow::Result<Vec<Row>> {
    in_temporary_dir(async |dir: &Path| Bench::prepare(args, dir)?.run().await).await
}

/// Runs a benchmark of real nodes in a directory that is deleted afterwards, also after an interruption.
pub(super) async fn in_temporary_dir(
    run: impl AsyncFnOnce(&Path) -> anyhow::Result<Vec<Row>>,
) -> anyhow::Result<Vec<Row>> {
    let dir = tempfile::tempdir().context("cannot make a folder for the nodes")?;
    let mut signals = Signals::new()?;
    // Returning ends the nodes and deletes their gigabytes, which the signals' default action would leave behind.
    tokio::select! {
        rows = run(dir.path()) => rows,
        () = signals.next() => bail!("interrupted"),
    }
}

fn threads(args: &BenchArgs) -> usize {
    args.threads.unwrap_or_else(cores)
}

struct Bench<'a> {
    args: &'a BenchArgs,
    dir: &'a Path,
    /// The folder or GGUF that is imported.
    model: PathBuf,
    config: LlamaConfig,
    dtype: Dtype,
    device: ComputeDevice,
    inference: InferenceOptions,
    rows: Vec<Row>,
}

impl<'a> Bench<'a> {
    fn prepare(args: &'a BenchArgs, dir: &'a Path) -> anyhow::Result<Self> {
        if args.size.prompt_tokens() == 0 {
            let SizeArgs { tokens, sampled_tokens, .. } = args.size;
            let error = anyhow!("--sampled-tokens: expected less than half of --tokens {tokens}, got {sampled_tokens}");
            return Err(BadInput::wrap(error));
        }
        let weight_format = args.weight_format.parse().map_err(|e| BadInput::wrap(anyhow!("--weight-format: {e}")))?;
        let inference = InferenceOptions { weight_format, ..InferenceOptions::default() };
        let device = args.device()?;
        let model = args.model.clone().unwrap_or_else(|| dir.join("model"));
        if args.model.is_none() {
            block_in_place(|| random_model::write_folder(&args.size.shape.config(), &model))?;
        }
        let inspect = || -> anyhow::Result<_> {
            let import = Import::inspect(&model)?;
            Ok((import.config()?.clone(), import.dtype()))
        };
        let (config, dtype) =
            inspect().with_context(|| format!("--model {}", model.display())).map_err(BadInput::wrap)?;
        Ok(Self { args, dir, model, config, dtype, device, inference, rows: Vec::new() })
    }

    async fn run(mut self) -> anyhow::Result<Vec<Row>> {
        let size = &self.args.size;
        self.add("parameters", "millions", number(self.config.parameter_count()) / 1e6);
        if size.case != [Case::Full] {
            // TRL comes first, as it needs the whole GPU.
            let trl = match size.trl.as_deref().filter(|_| size.has(Case::Lora)) {
                Some(python) => trl::run(python, &self.model, size).await.context("--trl")?,
                None => Vec::new(),
            };
            let mut server = self.import().await?;
            if self.args.model.is_none() && !size.has(Case::Full) {
                // The disk may not hold this copy beside the export or a second store.
                std::fs::remove_dir_all(&self.model)?;
            }
            if size.has(Case::Restart) {
                server = self.restart(server).await?;
            }
            if size.has(Case::Lora) {
                let lora = Some(LoraSpec { rank: 16, alpha: 16.0, targets: LoraTarget::ALL.to_vec() });
                self.train("LoRA", &mut server, &TrainerConfig { lora, ..TrainerConfig::default() }, &trl).await?;
            }
            if size.has(Case::Export) {
                self.export(&server).await?;
            }
            if size.has(Case::Replicate) {
                self.replicate(&server).await?;
            }
            drop(server);
            std::fs::remove_dir_all(self.dir.join("first"))?;
        }
        if size.has(Case::Full) {
            self.full().await?;
        }
        Ok(self.rows)
    }

    fn importing(&self, name: &str) -> anyhow::Result<Server> {
        Server::start(
            self.args,
            self.dir,
            name,
            &["node", "run", "--model", &format!("{MODEL}={}", self.model.display())],
        )
    }

    async fn import(&mut self) -> anyhow::Result<Server> {
        let begin = Instant::now();
        let mut server = self.importing("first")?;
        let listed = async |_: &Server, client: &AdminClient| Ok(client.fetch(routes::MODELS).await?.models.pop());
        server.until("the import", listed).await?;
        self.add("import: until the model is on the mesh", "s", begin.elapsed().as_secs_f64());
        first_token(&mut server).await?;
        self.add("import: until the first token", "s", begin.elapsed().as_secs_f64());
        self.add_peak("import and serving", server.take_peak_bytes(), Some(self.serving()));
        self.add("import: written", "GB", number(server.written_bytes()?) / 1e9);
        self.add("import: store", "GB", number(disk_bytes(server.data.path())) / 1e9);
        Ok(server)
    }

    /// Both programs find their weights in the page cache, and neither runs while the other starts.
    async fn restart(&mut self, mut server: Server) -> anyhow::Result<Server> {
        let gguf = self.dir.join("model.gguf");
        let llama = self.args.llama_cpp.as_ref().map(|command| command.replace(GGUF_WORD, &gguf.to_string_lossy()));
        if llama != self.args.llama_cpp {
            ensure!(
                self.args.model.is_none(),
                "--llama-cpp: expected the path of a GGUF with --model, got {GGUF_WORD}"
            );
            block_in_place(|| random_model::write_gguf(&self.config, &gguf))?;
        }
        let prompts = [training::prompt(0, PROMPT_TOKENS).into_iter().map(u32::try_from).collect::<Result<_, _>>()?];
        let (mut ours, mut theirs, mut peak_bytes) = (Vec::new(), Vec::new(), 0);
        for _ in 0..self.args.runs {
            drop(server);
            if let Some(command) = &llama {
                theirs.push(block_in_place(|| -> anyhow::Result<f64> {
                    let begin = Instant::now();
                    let mut llama = Llama::start(command)?;
                    llama.complete(&Ask { prompts: &prompts, new: 1, cache: false })?;
                    Ok(begin.elapsed().as_secs_f64())
                })?);
            }
            let begin = Instant::now();
            server = Server::start(self.args, self.dir, "first", &["node", "run"])?;
            first_token(&mut server).await?;
            ours.push(begin.elapsed().as_secs_f64());
            peak_bytes = peak_bytes.max(server.take_peak_bytes());
        }
        let peer = llama.is_some().then_some(("llama.cpp", theirs.as_slice()));
        self.push(Row::new("restart: until the first token", "s", Better::Less, &ours, peer));
        self.add_peak("restart", peak_bytes, Some(self.serving()));
        if gguf.exists() {
            std::fs::remove_file(gguf)?;
        }
        Ok(server)
    }

    async fn train(
        &mut self,
        what: &str,
        server: &mut Server,
        trainer: &TrainerConfig,
        trl: &[trl::Step],
    ) -> anyhow::Result<()> {
        server.take_peak_bytes();
        let steps = training::run(server, trainer, &self.args.size).await?;
        let mut add = |name: &str, unit, ours: fn(&Step) -> f64, theirs: Option<fn(&trl::Step) -> f64>| {
            let values: Vec<f64> = steps.iter().map(ours).collect();
            let theirs: Vec<f64> = theirs.into_iter().flat_map(|theirs| trl.iter().map(theirs)).collect();
            let peer = (!theirs.is_empty()).then_some(("TRL", theirs.as_slice()));
            self.push(Row::new(format!("{what} step: {name}"), unit, Better::Less, &values, peer));
        };
        add("tokens", "tokens", |step| number(step.metrics.tokens), Some(|step| step.tokens));
        add("gradient norm", "1", |step| step.metrics.grad_norm, None);
        add("a completion", "s", |step| step.completion.as_secs_f64(), Some(|step| step.completions_s));
        add("until it is served", "s", |step| step.until_served.as_secs_f64(), Some(|step| step.rest_s));
        let outside = |step: &Step| step.until_served.as_secs_f64() - number(step.metrics.train_ms) / 1e3;
        add("outside the trainer", "s", outside, None);
        self.add_peak(what, server.take_peak_bytes(), Some(self.training(trainer)));
        Ok(())
    }

    async fn export(&mut self, server: &Server) -> anyhow::Result<()> {
        let out = self.dir.join("export");
        server.take_peak_bytes();
        let begin = Instant::now();
        server.command(&["checkpoint", "export", MODEL, "--dtype", "bf16", "--out", &out.to_string_lossy()]).await?;
        self.add("export in bf16", "s", begin.elapsed().as_secs_f64());
        self.add_peak("export", server.take_peak_bytes(), None);
        let exported = block_in_place(|| Import::inspect(&out))?;
        let (got, expected) = ((exported.dtype(), exported.config()?), (Dtype::BF16, &self.config));
        ensure!(got == expected, "the export: expected {expected:?}, got {got:?}");
        self.add("export: files", "GB", number(disk_bytes(&out)) / 1e9);
        Ok(std::fs::remove_dir_all(out)?)
    }

    async fn replicate(&mut self, first: &Server) -> anyhow::Result<()> {
        let ticket = self.dir.join("ticket");
        std::fs::write(&ticket, first.client()?.call(routes::TICKET, &TicketQuery::default()).await?.ticket)?;
        let begin = Instant::now();
        let mut second = Server::start(self.args, self.dir, "second", &["join", &ticket.to_string_lossy()])?;
        second.serves(if self.args.size.has(Case::Lora) { self.args.size.steps } else { 0 }).await?;
        self.add("second server: until it serves", "s", begin.elapsed().as_secs_f64());
        self.add_peak("second server", second.take_peak_bytes(), Some(self.plan().serving(Load::IDLE)));
        drop(second);
        Ok(std::fs::remove_dir_all(self.dir.join("second"))?)
    }

    /// The node is a new one, so that its memory and its store hold nothing of the other cases.
    async fn full(&mut self) -> anyhow::Result<()> {
        let mut server = self.importing("full")?;
        first_token(&mut server).await?;
        let before = server.written_bytes()?;
        let trainer = TrainerConfig { dtype: WeightDtype::Bf16, ..TrainerConfig::default() };
        self.train("full fine-tuning", &mut server, &trainer, &[]).await?;
        tokio::time::sleep(self.args.size.settle).await;
        self.add("full fine-tuning: written by all steps", "GB", number(server.written_bytes()? - before) / 1e9);
        let store = number(disk_bytes(server.data.path()));
        self.add("full fine-tuning: store", "GB", store / 1e9);
        self.add("full fine-tuning: store per parameter", "bytes", store / number(self.config.parameter_count()));
        Ok(())
    }

    fn plan(&self) -> MemoryPlan<'_> {
        let stored_bytes = if self.dtype == Dtype::BF16 { 2 } else { 4 };
        MemoryPlan { model: &self.config, stored_bytes, device: &self.device, inference: &self.inference }
    }

    fn serving(&self) -> MemoryUse {
        self.plan().serving(Load { sequences: 1, tokens: PROMPT_TOKENS as usize + 1 })
    }

    /// As the trainer does, the prediction turns checkpointing on where the memory is short without it.
    fn training(&self, trainer: &TrainerConfig) -> MemoryUse {
        let tokens = self.args.size.tokens as usize;
        let load = Load { sequences: REWARDS.len(), tokens: tokens / REWARDS.len() };
        let with = |checkpointing| {
            let trained_tokens = REWARDS.len() * self.args.size.sampled_tokens as usize;
            self.plan().training(load, trainer, Pass { tokens, trained_tokens, checkpointing })
        };
        let free_bytes = self.args.size.memory_limit.unwrap_or_else(|| starling_machine::memory().free_bytes);
        with(with(false).total() > free_bytes)
    }

    fn add_peak(&mut self, what: &str, peak_bytes: u64, predicted: Option<MemoryUse>) {
        if self.args.size.engine_python.is_some() {
            // The engines' memory is in other processes, and neither measured nor predicted here.
            return self.add(
                &format!("{what}: the node's peak memory"),
                "MiB",
                number(peak_bytes) / f64::from(1 << 20),
            );
        }
        let mib = |bytes: u64| [number(bytes) / f64::from(1 << 20)];
        let predicted = predicted.map(|predicted| mib(predicted.total()));
        let peer = predicted.as_ref().map(|predicted| ("the memory plan", predicted.as_slice()));
        self.push(Row::new(format!("{what}: peak anonymous memory"), "MiB", Better::Less, &mib(peak_bytes), peer));
        let per_parameter = number(peak_bytes) / number(self.config.parameter_count());
        self.add(&format!("{what}: peak per parameter"), "bytes", per_parameter);
    }

    fn add(&mut self, what: &str, unit: &'static str, value: f64) {
        self.push(Row::new(what, unit, Better::Less, &[value], None));
    }

    /// A run may take an hour and fail at its end, so each row is logged at once.
    fn push(&mut self, row: Row) {
        tracing::info!(peer = row.peer, "{}: {} {}", row.what, row.ours, row.unit);
        self.rows.push(row);
    }
}

async fn first_token(server: &mut Server) -> anyhow::Result<()> {
    let agent = server.agent()?;
    server.serves(0).await?;
    let call = json!({ "model": MODEL, "prompt": training::prompt(0, PROMPT_TOKENS), "max_tokens": 1 }).to_string();
    let complete = async |server: &Server, _: &AdminClient| {
        agent.post(&format!("{}/v1/completions", server.base()?), None, call.clone()).await.map(Some)
    };
    server.until("the first token", complete).await.map(drop)
}

/// The disk space of a file, or of a directory with all that is below it.
fn disk_bytes(path: &Path) -> u64 {
    let below = std::fs::read_dir(path).into_iter().flatten().flatten().map(|entry| disk_bytes(&entry.path()));
    path.symlink_metadata().map_or(0, |file| allocated_bytes(&file)) + below.sum::<u64>()
}

#[expect(clippy::cast_precision_loss, reason = "counts are far below 2^53")]
pub(super) fn number(count: u64) -> f64 {
    count as f64
}
