//! The export of a model whose chat template renders no tools, in the real transformers.

use crate::caller::{Caller, user};
use anyhow::ensure;
use serde_json::{Value, json};
use starling_tests::{MODEL, Role, TestMesh, TestNode, repository, until};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

fn requests() -> Vec<Value> {
    let parameters =
        json!({ "type": "object", "properties": { "x": { "type": "string", "description": "<größer>" } } });
    let tools = json!([
        { "type": "function", "function": { "name": "a", "parameters": parameters, "strict": false } },
        { "type": "function", "function": { "description": "B.", "name": "b" } },
    ]);
    let call =
        json!({ "id": "1", "type": "function", "function": { "name": "a", "arguments": r#"{"x":"ü\n","n":[1,2]}"# } });
    let calls = |count, text: Value| json!({ "role": "assistant", "content": text, "tool_calls": vec![&call; count] });
    let result = json!({ "role": "tool", "tool_call_id": "1", "content": "2" });
    let conversations = [
        json!([user("q")]),
        json!([user("q"), calls(1, Value::Null), result]),
        json!([user("q"), calls(2, " So. ".into()), result, result, user("And?")]),
    ];
    let each = conversations.iter().flat_map(|messages| [&tools, &Value::Null].map(|tools| (messages, tools)));
    each.map(|(messages, tools)| json!({ "messages": messages, "tools": tools })).collect()
}

/// The prompts that the gateway makes.
async fn prompts(node: &TestNode, requests: &[Value]) -> anyhow::Result<Vec<Value>> {
    let (caller, mut prompts) = (Caller::of(node)?, Vec::new());
    for mut request in requests.iter().cloned() {
        (request["model"], request["max_tokens"], request["return_token_ids"]) = (MODEL.into(), 1.into(), true.into());
        let ask = async || caller.post("/v1/chat/completions", request.clone()).await.map_err(|e| format!("{e:#}"));
        prompts.push(until("the model answers", Duration::from_secs(20), ask).await?["prompt_token_ids"].take());
    }
    Ok(prompts)
}

/// Starts a mesh with the model in `directory`, and exports that to `out`. Returns the gateway's prompts.
async fn serve_and_export(directory: &Path, out: &Path, requests: &[Value]) -> anyhow::Result<Vec<Value>> {
    let mut mesh = TestMesh::new("exported-template")?;
    mesh.add("server", Role::ServerWith { model: format!("{MODEL}={}", directory.display()) }).await?;
    let prompts = prompts(&mesh[0], requests).await?;
    mesh[0].cli_json(&["checkpoint", "export", MODEL, "--out", &out.display().to_string()]).await?;
    mesh.passed();
    Ok(prompts)
}

async fn the_export_has_the_gateways_prompts(template: &str, requests: &[Value]) -> anyhow::Result<()> {
    let Some(python) = starling_fixtures::engine_python() else { return Ok(()) };
    let directory = tempfile::tempdir()?;
    let [model, export, second] = ["model", "export", "second"].map(|name| directory.path().join(name));
    std::fs::create_dir(&model)?;
    for name in ["model.safetensors", "tokenizer.json", "tokenizer_config.json"] {
        std::fs::copy(repository().join("node/embedded").join(name), model.join(name))?;
    }
    let mut config: Value = serde_json::from_slice(&std::fs::read(repository().join("node/embedded/config.json"))?)?;
    config["max_position_embeddings"] = 2048.into();
    std::fs::write(model.join("config.json"), config.to_string())?;
    let mut about: Value = serde_json::from_slice(&std::fs::read(model.join("tokenizer_config.json"))?)?;
    about["chat_template"] =
        std::fs::read_to_string(repository().join("tests/goldens/templates").join(template))?.into();
    about["tool_format"] = Value::Null;
    std::fs::write(model.join("tokenizer_config.json"), about.to_string())?;

    let expected = serve_and_export(&model, &export, requests).await?;
    let mut apply = Command::new(python);
    let done = apply
        .arg(repository().join("tests/python/apply_template.py"))
        .arg(&export)
        .arg(json!(requests).to_string())
        .output()?;
    ensure!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    let found: Vec<Value> = serde_json::from_slice(&done.stdout)?;
    ensure!(found == expected, "expected {}, got {}", json!(expected), json!(found));
    let template = std::fs::read_to_string(export.join("chat_template.jinja"))?;
    ensure!(
        serde_json::from_slice::<Value>(&std::fs::read(export.join("tokenizer_config.json"))?)?["chat_template"]
            == template
    );

    let again = serve_and_export(&export, &second, requests).await?;
    ensure!(again == expected && std::fs::read_to_string(second.join("chat_template.jinja"))? == template);
    Ok(())
}

#[tokio::test]
async fn tools_are_in_the_system_message_as_on_the_mesh() -> anyhow::Result<()> {
    let mut requests = requests();
    let messages = json!([{ "role": "system", "content": "Be brief." }, user("q")]);
    requests.push(json!({ "messages": messages, "tools": requests[0]["tools"] }));
    the_export_has_the_gateways_prompts("no_tools.jinja", &requests).await
}

#[tokio::test]
async fn tools_are_in_the_first_question_where_roles_must_alternate() -> anyhow::Result<()> {
    the_export_has_the_gateways_prompts("alternating.jinja", &requests()).await
}
