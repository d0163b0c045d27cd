//! Weights as files: shards come back as they came, what cannot fit is refused unread, and `bench size` and `step` run.

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use starling_checkpoint::tensor_files::{Dtype, SINGLE_FILE, SafetensorsWriter, TensorFiles, TensorSpec};
use starling_checkpoint::{CheckpointError, Import, LlamaConfig};
use starling_core::consensus::stored_states;
use starling_engine::{Checkpoint, Device};
use starling_storage::{RocksStore, SharedStore};
use starling_tests::{Job, MODEL, Role, TestMesh, patience, repository, starling, starling_binary, until};
use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);

type Files = BTreeMap<String, Vec<u8>>;

fn read_all(dir: &Path) -> anyhow::Result<Files> {
    let read = |entry: std::io::Result<std::fs::DirEntry>| {
        let entry = entry?;
        Ok((entry.file_name().to_string_lossy().into_owned(), std::fs::read(entry.path())?))
    };
    std::fs::read_dir(dir)?.map(read).collect()
}

/// Writes `files` and returns the value of `--model` for them.
fn write_all(dir: &Path, files: &Files) -> anyhow::Result<String> {
    std::fs::create_dir_all(dir)?;
    files.iter().try_for_each(|(name, content)| std::fs::write(dir.join(name), content))?;
    Ok(format!("{MODEL}={}", dir.display()))
}

/// The embedded model without its weights, with these keys changed in its configuration.
fn small_files(changes: &Value) -> anyhow::Result<Files> {
    let mut files = read_all(&repository().join("node/embedded"))?;
    files.remove(SINGLE_FILE);
    let mut config: serde_json::Map<_, _> = serde_json::from_slice(&files["config.json"])?;
    config.extend(changes.as_object().cloned().unwrap_or_default());
    files.insert("config.json".into(), serde_json::to_vec(&config)?);
    Ok(files)
}

/// The embedded model in two shards of bf16.
fn sharded(model_type: &str) -> anyhow::Result<Files> {
    let mut files = small_files(&json!({ "model_type": model_type, "torch_dtype": "bfloat16" }))?;
    let whole = std::fs::read(repository().join("node/embedded").join(SINGLE_FILE))?;
    let whole = TensorFiles::from_bytes(whole)?;
    let (tensors, mut places) = (whole.iter().collect::<Vec<_>>(), BTreeMap::new());
    for (number, shard) in (1..).zip(tensors.chunks(tensors.len().div_ceil(2))) {
        let file = format!("model-0000{number}-of-00002.safetensors");
        places.extend(shard.iter().map(|tensor| (&tensor.name, file.clone())));
        let specs =
            shard.iter().map(|t| TensorSpec { name: t.name.clone(), dtype: Dtype::BF16, shape: t.shape.clone() });
        SafetensorsWriter::new(specs, &[]).write(&mut files, &file, |i, out| out.write_f32(&shard[i].to_f32()?))?;
    }
    files.insert("model.safetensors.index.json".into(), serde_json::to_vec(&json!({ "weight_map": places }))?);
    Ok(files)
}

async fn server_with(name: &str, files: &Files) -> anyhow::Result<TestMesh> {
    let mut mesh = TestMesh::new(name)?;
    let model = write_all(&mesh.root().join("original"), files)?;
    mesh.add("server-1", Role::ServerWith { model }).await?;
    until("the model is on the mesh", LIMIT, async || {
        let status = mesh[0].admin("/status").await.map_err(|e| format!("{e:#}"))?;
        let is_loaded = status["loading"].as_array().is_none_or(Vec::is_empty);
        if status["models"][0]["version"] == 0 && is_loaded { Ok(()) } else { Err(status["doing"].to_string()) }
    })
    .await?;
    Ok(mesh)
}

async fn export(mesh: &TestMesh, name: &str, options: &[&str]) -> anyhow::Result<std::path::PathBuf> {
    let out = mesh.root().join(name);
    let path = out.display().to_string();
    mesh[0].cli_json(&[&["checkpoint", "export", MODEL, "--out", &path], options].concat()).await?;
    // It is the one file that an untrained model gains.
    std::fs::remove_file(Path::new(&path).join("Modelfile"))?;
    Ok(out)
}

#[tokio::test]
async fn shards_are_exported_as_they_came_or_in_f32() -> anyhow::Result<()> {
    let files = sharded("llama")?;
    let mesh = server_with("shards", &files).await?;
    for dtype in ["auto", "bf16"] {
        ensure!(read_all(&export(&mesh, dtype, &["--dtype", dtype]).await?)? == files, "--dtype {dtype}");
    }
    let wide = export(&mesh, "default", &[]).await?;
    ensure!(Import::inspect(&wide)?.dtype() == Dtype::F32 && read_all(&wide)?.keys().eq(files.keys()));
    let config: Value = serde_json::from_slice(&std::fs::read(wide.join("config.json"))?)?;
    ensure!(config["torch_dtype"] == "float32", "{config}");
    let values = |dir: &Path| Checkpoint::load(dir, &Device::Cpu)?.weights.to_safetensors();
    ensure!(values(&wide)? == values(&mesh.root().join("original"))?);
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn only_a_hybrid_model_gets_adapters_on_all_linear_layers_by_default() -> anyhow::Result<()> {
    let seven = json!(["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]);
    for (kind, expected) in [("linear_attention", json!(["all-linear"])), ("sliding_attention", seven)] {
        let mut files = sharded("other")?;
        files.extend(small_files(&json!({ "model_type": "other", "layer_types": [kind] }))?);
        let mut mesh = server_with(kind, &files).await?;
        for (name, targets) in [("default", String::new()), ("named", format!("targets = {expected}"))] {
            let job = Job::tiny(name, 1).write(mesh.root())?;
            std::fs::write(&job, std::fs::read_to_string(&job)? + &format!("\n[trainer.lora]\nrank = 4\n{targets}"))?;
            mesh[0].cli_json(&["job", "submit", &job.display().to_string()]).await?;
        }
        mesh.stop_all().await?;
        let store: SharedStore = Arc::new(RocksStore::open_read_only(mesh[0].data().join("store"))?);
        let (_, state) = stored_states(&store)?.remove(0);
        let targets: Vec<_> = state.jobs.iter().map(|job| json!(job.spec.trainer.lora)["targets"].take()).collect();
        ensure!(targets == [expected.clone(), expected], "{targets:?}");
        mesh.passed();
    }
    Ok(())
}

#[tokio::test]
async fn an_unknown_architecture_is_carried_and_not_trained() -> anyhow::Result<()> {
    let files = sharded("qwen3_moe")?;
    let mesh = server_with("unknown-architecture", &files).await?;
    ensure!(read_all(&export(&mesh, "out", &["--dtype", "auto"]).await?)? == files);
    let job = Job::tiny("unknown", 1).write(mesh.root())?;
    let report = mesh[0].cli_json(&["job", "submit", &job.display().to_string()]).await?;
    ensure!(report["warnings"][0].to_string().contains("waits for a server with PyTorch"), "{report}");
    until("the leader says what it waits for", LIMIT, async || {
        let doing = mesh[0].admin("/status").await.map_err(|e| format!("{e:#}"))?["doing"].to_string();
        let is_said = doing.contains("waiting for a server that can train") && doing.contains("qwen3_moe");
        if is_said { Ok(()) } else { Err(doing) }
    })
    .await?;
    mesh.passed();
    Ok(())
}

/// A model whose file has a header and a hole in the place of its values.
fn hollow(dir: &Path, changes: &Value) -> anyhow::Result<String> {
    let mut files = small_files(changes)?;
    let shapes = LlamaConfig::from_json(&files["config.json"])?.tensor_shapes();
    let writer = SafetensorsWriter::new(
        shapes.into_iter().map(|(name, shape)| TensorSpec { name, dtype: Dtype::BF16, shape }),
        &[],
    );
    // The first tensor ends the writing, with the header written.
    let stop = || CheckpointError::NonFinite { name: String::new() };
    ensure!(writer.write(&mut files, SINGLE_FILE, |_, _| Err(stop())).is_err());
    let model = write_all(dir, &files)?;
    let mut file = std::fs::File::options().append(true).open(dir.join(SINGLE_FILE))?;
    // Reading would find a NaN at once.
    file.write_all(&[0xff; 2])?;
    file.set_len(writer.len_bytes())?;
    Ok(model)
}

#[tokio::test]
async fn a_model_that_cannot_fit_is_refused_before_it_is_read() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let huge = json!({ "hidden_size": 32_768, "intermediate_size": 131_072, "num_hidden_layers": 160 });
    let cases = [
        ("memory", huge, ["takes", "are free"]),
        ("disk", json!({ "vocab_size": 2_000_000 }), ["MiB", "--store-quota"]),
    ];
    for (name, changes, words) in cases {
        let model = hollow(&dir.path().join(name), &changes)?;
        let data = dir.path().join(format!("{name}-data")).display().to_string();
        let options = ["--role", "server", "--http", "127.0.0.1:0", "--store-quota", "256MiB", "--model", &model];
        let output = starling(&[&["--data", &data, "node", "run"], options.as_slice()].concat()).await?;
        output.ensure_refused(&words).with_context(|| name)?;
    }
    Ok(())
}

#[tokio::test]
async fn the_benchmark_runs_every_case_on_a_tiny_model_and_leaves_nothing() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let mut command = tokio::process::Command::new(starling_binary()?);
    command.args(["bench", "size", "--json", "--shape", "tiny", "--runs", "1", "--threads", "1", "--settle", "1s"]);
    command.env("TMPDIR", dir.path()).env_remove("STARLING_PEER_LLAMA_CPP").kill_on_drop(true);
    let done = tokio::time::timeout(patience(LIMIT), command.output()).await.context("the benchmark did not end")??;
    ensure!(done.status.success(), "{}: {}", done.status, String::from_utf8_lossy(&done.stderr));
    let report: Value = serde_json::from_slice(&done.stdout)?;
    let rows = report["rows"].as_array().context("a list of rows")?;
    let number = |what: &str, field: &str| {
        let row = rows.iter().find(|row| row["what"] == what);
        row.and_then(|row| row[field].as_f64()).with_context(|| format!("no `{field}` for {what:?} in {report:#}"))
    };
    for what in ["import: until the first token", "restart: until the first token", "second server: until it serves"] {
        ensure!(number(what, "ours")? > 0.0, "{what}");
    }
    for job in ["LoRA", "full fine-tuning"] {
        ensure!(number(&format!("{job} step: gradient norm"), "ours")? > 0.0, "{job}");
        // An episode is shorter if it happens to sample the end of its turn.
        ensure!((26.0..=32.0).contains(&number(&format!("{job} step: tokens"), "ours")?), "{report:#}");
        let peak = format!("{job}: peak anonymous memory");
        ensure!(number(&peak, "ours")? > 0.0 && number(&peak, "peer")? > 0.0, "{peak}");
    }
    let exported_bytes = 1e3 * number("export: files", "ours")? / number("parameters", "ours")?;
    ensure!((2.0..2.2).contains(&exported_bytes), "expected 2 bytes a parameter in bf16, got {exported_bytes}");
    ensure!(std::fs::read_dir(dir.path())?.count() == 0, "files are left");
    Ok(())
}

#[tokio::test]
async fn the_step_benchmark_trains_on_every_token_that_it_samples() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let (model, problems) = (dir.path().join("model"), dir.path().join("problems.jsonl"));
    // The embedded model has a token for each byte, so the few-shot prompt needs a longer context.
    let mut files = read_all(&repository().join("node/embedded"))?;
    files.extend(small_files(&json!({ "max_position_embeddings": 1024 }))?);
    write_all(&model, &files)?;
    std::fs::write(&problems, r#"{"question": "How many legs do 3 cats have?"}"#)?;
    let (model, problems) = (model.display().to_string(), problems.display().to_string());
    let mut command = tokio::process::Command::new(starling_binary()?);
    command.args(["bench", "step", "--json", "--workload", "short,gsm8k", "--runs", "1", "--threads", "1"]);
    command.args(["--model", &model, "--gsm8k", &problems]).env_remove("STARLING_PEER_TRL").kill_on_drop(true);
    let done = tokio::time::timeout(patience(LIMIT), command.output()).await.context("the benchmark did not end")??;
    ensure!(done.status.success(), "{}: {}", done.status, String::from_utf8_lossy(&done.stderr));
    let report: Value = serde_json::from_slice(&done.stdout)?;
    let rows = report["rows"].as_array().context("a list of rows")?;
    for (workload, trained_tokens) in [("short answers", 4 * 8 * 6), ("GSM8K", 2 * 8 * 128)] {
        let number = |what: &str| {
            let row = rows.iter().find(|row| row["what"] == format!("{workload}: {what}"));
            row.and_then(|row| row["ours"].as_f64()).with_context(|| format!("no {what:?} in {report:#}"))
        };
        ensure!((number("trained tokens")? - f64::from(trained_tokens)).abs() < 0.5, "{report:#}");
        ensure!(number("whole step")? > number("generation")? + number("training")?, "{report:#}");
        ensure!(number("peak resident memory")? > 0.0, "{report:#}");
    }
    Ok(())
}

#[tokio::test]
async fn the_gpu_benchmark_goes_on_after_a_failed_stage_and_reports_no_directories() -> anyhow::Result<()> {
    let Some(python) = starling_fixtures::engine_python() else { return Ok(()) };
    let dir = tempfile::tempdir()?;
    let mut command = tokio::process::Command::new(starling_binary()?);
    command
        .args(["--data", "data", "bench", "gpu", "--runs", "1", "--engine-dtype", "f32", "--engine-python"])
        .arg(python);
    command.arg("--model").arg(repository().join("node/embedded")).arg("--trl").arg(dir.path().join("missing"));
    let running = command.current_dir(dir.path()).kill_on_drop(true).output();
    let done = tokio::time::timeout(patience(3 * LIMIT), running).await.context("the benchmark did not end")??;
    let errors = String::from_utf8_lossy(&done.stderr);
    ensure!(
        done.status.code() == Some(1) && errors.contains("the stage `TRL` has failed"),
        "{}: {errors}",
        done.status
    );
    let text = std::fs::read_to_string(dir.path().join("starling-gpu.json"))?;
    let report: Value = serde_json::from_str(&text)?;
    let [plain, trl, ours] = [0, 1, 2].map(|stage| &report["stages"][stage]["outcome"]);
    ensure!(
        plain == "passed" && ours == "passed" && trl["failed"].as_str().is_some_and(|why| why.contains("…/missing")),
        "{text}"
    );
    let generation = &report["rows"][2];
    ensure!(generation["peer_name"] == "plain vLLM" && generation["ratio"].as_f64() > Some(0.0), "{text}");
    ensure!(
        !text.contains(&*dir.path().to_string_lossy()) && !text.contains(&*repository().to_string_lossy()),
        "{text}"
    );
    Ok(())
}
