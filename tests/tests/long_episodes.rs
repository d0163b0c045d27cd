//! Episodes of 32,000 tokens: many timelines, a long prefill, and many that end at once on a slow link.

use crate::caller::{Caller, user};
use anyhow::{Context, ensure};
use reqwest::Method;
use serde_json::{Map, Value, json};
use starling_tests::{Job, MODEL, Role, TestMesh, TestNode, repository, until};
use std::time::Duration;
use tokio::task::JoinSet;

const LIMIT: Duration = Duration::from_secs(180);
/// Width of a model that computes 32,000 tokens in a few seconds.
const WIDTH: usize = 16;

/// A mesh with a server of the embedded model, given a long context. `narrow` makes it a model of one narrow layer.
async fn mesh_with_model(name: &str, narrow: bool, arguments: &[&str]) -> anyhow::Result<TestMesh> {
    let mut mesh = TestMesh::new(name)?.with_arguments(arguments);
    let folder = mesh.root().join("model");
    std::fs::create_dir(&folder)?;
    for file in std::fs::read_dir(repository().join("node/embedded"))? {
        let file = file?;
        std::fs::copy(file.path(), folder.join(file.file_name()))?;
    }
    let mut config: Value = serde_json::from_slice(&std::fs::read(folder.join("config.json"))?)?;
    config["max_position_embeddings"] = 40_960.into();
    if narrow {
        ["hidden_size", "intermediate_size", "head_dim"].into_iter().for_each(|key| config[key] = WIDTH.into());
        let ones = ["num_hidden_layers", "num_attention_heads", "num_key_value_heads"];
        ones.into_iter().for_each(|key| config[key] = 1.into());
        let vocab = usize::try_from(config["vocab_size"].as_u64().context("vocab_size")?)?;
        std::fs::write(folder.join("model.safetensors"), narrow_weights(vocab))?;
    }
    std::fs::write(folder.join("config.json"), config.to_string())?;
    mesh.add("server-1", Role::ServerWith { model: format!("{MODEL}={}", folder.display()) }).await?;
    serves(&mesh[0]).await?;
    Ok(mesh)
}

/// The safetensors file of the narrow model.
fn narrow_weights(vocab: usize) -> Vec<u8> {
    let of_layer = |name: &str| format!("layers.0.{name}");
    let attention = ["q", "k", "v", "o"].map(|name| format!("self_attn.{name}_proj"));
    let matrices = attention.into_iter().chain(["gate", "up", "down"].map(|name| format!("mlp.{name}_proj")));
    let norms = [of_layer("input_layernorm"), of_layer("post_attention_layernorm"), "norm".into()];
    let tensors = matrices.map(|name| (of_layer(&name), vec![WIDTH, WIDTH]));
    let tensors =
        tensors.chain(norms.map(|name| (name, vec![WIDTH]))).chain([("embed_tokens".into(), vec![vocab, WIDTH])]);
    let (mut header, mut len) = (Map::new(), 0);
    for (name, shape) in tensors {
        let offsets = [len, len + 4 * shape.iter().product::<usize>()];
        header
            .insert(format!("model.{name}.weight"), json!({ "dtype": "F32", "shape": shape, "data_offsets": offsets }));
        len = offsets[1];
    }
    let header = Value::Object(header).to_string();
    let numbers = (0..101u8).cycle().take(len / 4).flat_map(|i| (f32::from(i).sin() / 4.0).to_le_bytes());
    (header.len() as u64).to_le_bytes().into_iter().chain(header.into_bytes()).chain(numbers).collect()
}

async fn serves(node: &TestNode) -> anyhow::Result<()> {
    until("the model is served", LIMIT, async || {
        let status = node.admin("/status").await.map_err(|e| format!("{e:#}"))?;
        if status["serving"][0]["model"] == MODEL { Ok(()) } else { Err(status["doing"].to_string()) }
    })
    .await
}

/// The sum of the samples of a metric that have `label`.
pub(crate) async fn metric(node: &TestNode, name: &str, label: &str) -> anyhow::Result<f64> {
    let (_, text) = node.call(Method::GET, "/metrics", None, "").await?;
    let lines = text.as_str().context("metrics are text")?.lines();
    let samples = lines.filter(|line| !line.starts_with('#') && line.contains(name) && line.contains(label));
    samples.map(|line| Ok(line.rsplit(' ').next().unwrap_or_default().parse::<f64>()?)).sum()
}

#[tokio::test]
async fn two_episodes_take_fifty_turns_that_each_begin_a_timeline_and_are_trained() -> anyhow::Result<()> {
    // Keys and values take 128 bytes a token: both episodes fit together, and neither into an eighth.
    let mut mesh = mesh_with_model("long-turns", true, &["--cache-memory", "8MiB"]).await?;
    mesh.add("witness", Role::Witness).await?;
    mesh.meet().await?;
    mesh.submit(0, &Job::tiny("long-turns", 1)).await?;
    // The second is shorter, as it only has to take turns with the first.
    let mut episodes = Vec::new();
    for step in [640, 200] {
        episodes.push((Caller::in_episode(&mesh[0]).await?, step, Vec::new()));
    }
    for turn in 0..50 {
        for (caller, step, messages) in &mut episodes {
            messages.push(user(&format!("{step}{turn:0>width$}", width = *step - 3)));
            let answer = caller.chat(messages).await?;
            ensure!(answer["usage"]["prompt_tokens"].as_u64() > Some((turn + 1) * *step as u64), "{answer}");
            // The history lacks what was sampled, as it does when a template drops thoughts.
            messages.push(json!({ "role": "assistant", "content": "shortened" }));
        }
    }
    let computed = metric(&mesh[0], "prompt_tokens_total", "cached=\"false\"").await?;
    ensure!((40_000.0..46_000.0).contains(&computed), "each token is computed about once: {computed}");
    for ((caller, ..), reward) in episodes.iter().zip([1.0, 0.0]) {
        caller.end(reward).await?;
    }
    until("the step is committed", LIMIT, async || match mesh.version_of(0).await {
        Ok(1) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await?;
    let steps = mesh[0].admin(&format!("/steps/{MODEL}")).await?;
    let figures = &steps["steps"][0]["metrics"];
    ensure!(figures["timelines"] == 100 && figures["trained_tokens"].as_u64() >= Some(100), "{steps}");
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn long_prompts_are_not_hedged_let_short_requests_pass_and_end_with_their_callers() -> anyhow::Result<()> {
    let mut mesh = mesh_with_model("long-prompts", false, &[]).await?;
    mesh.add("server-2", Role::Server).await?;
    serves(&mesh[1]).await?;
    until("the first server knows that the second serves", LIMIT, async || {
        let model = mesh[0].admin("/models").await.map_err(|e| format!("{e:#}"))?["models"][0].take();
        if model["served_by"].as_array().is_some_and(|all| all.len() == 2) { Ok(()) } else { Err(model.to_string()) }
    })
    .await?;
    let caller = Caller::of(&mesh[0])?;
    // One for each server, where it takes half a minute or more.
    let mut long = JoinSet::new();
    for letter in ["a", "b"] {
        let caller = caller.clone();
        long.spawn(async move { caller.chat(&[user(&letter.repeat(40_000))]).await });
    }
    // A server that is silent for 5 s is hedged.
    tokio::time::sleep(Duration::from_secs(7)).await;
    caller.chat(&[user("12+34")]).await?;
    let ended = long.try_join_next();
    ensure!(ended.is_none(), "the short request comes first: {ended:?}");
    ensure!(metric(&mesh[0], "hedges_total", "").await? < 1.0, "servers that report progress are not hedged");
    long.shutdown().await;
    for node in mesh.nodes() {
        until("the prefill is dropped", LIMIT, async || match metric(node, "answers_running", "").await {
            Ok(running) if running < 1.0 => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await?;
        let computed = metric(node, "prompt_tokens_total", "cached=\"false\"").await?;
        ensure!((100.0..40_000.0).contains(&computed), "{}: {computed}", node.name());
    }
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn twenty_long_episodes_that_end_at_once_on_a_slow_link_are_all_acknowledged() -> anyhow::Result<()> {
    let mut mesh = mesh_with_model("long-uploads", true, &["--upload", "4"]).await?;
    mesh.add("witness", Role::Witness).await?;
    mesh.meet().await?;
    mesh.submit(0, &Job { groups_per_step: 10, ..Job::tiny("long-uploads", 1) }).await?;
    let mut episodes = Vec::new();
    for _ in 0..20 {
        let caller = Caller::in_episode(&mesh[0]).await?;
        caller.chat(&[user(&"a".repeat(32_000))]).await?;
        episodes.push(caller);
    }
    let ends: JoinSet<_> = episodes.into_iter().map(|caller| async move { caller.end(1.0).await }).collect();
    for ended in ends.join_all().await {
        ended?;
    }
    mesh.passed();
    Ok(())
}
