//! The OpenAPI document against a running node: every operation is called, and each answer is checked against its
//! schema.

use anyhow::{Context, ensure};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use starling_tests::{Job, MODEL, Role, TestMesh, TestNode, until};
use std::collections::BTreeSet;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

/// The document, and the operations that were called.
struct Document {
    text: Value,
    called: BTreeSet<(String, String)>,
}

impl Document {
    /// Calls `path` of the document, with `{name}`s filled in from `names`, and checks the answer against it.
    async fn call(
        &mut self,
        node: &TestNode,
        method: Method,
        path: &str,
        names: &[(&str, &str)],
        key: Option<&str>,
        body: &Value,
    ) -> anyhow::Result<(StatusCode, Value)> {
        let operation = method.as_str().to_lowercase();
        let reported = &self.text["paths"][path][&operation];
        ensure!(reported.is_object(), "the document has no {operation} {path}");
        let (route, query) = path.split_once('?').unwrap_or((path, ""));
        ensure!(query.is_empty(), "a query goes into `names`");
        let mut url = route.to_owned();
        let mut rest = Vec::new();
        for (name, value) in names {
            if url.contains(&format!("{{{name}}}")) {
                url = url.replace(&format!("{{{name}}}"), value);
            } else {
                rest.push(format!("{name}={value}"));
            }
        }
        if !rest.is_empty() {
            url = format!("{url}?{}", rest.join("&"));
        }
        let body = if method == Method::GET { String::new() } else { body.to_string() };
        let (status, answer) = node.call(method, &url, key, body).await?;
        let responses = &reported["responses"];
        let response = match responses.get(status.as_str()) {
            Some(response) => response,
            None => self.text.pointer(&responses["default"]["$ref"].as_str().unwrap_or_default()[1..]).context(url)?,
        };
        // The schemas refer to each other by their path in the document.
        let schema = json!({
            "allOf": [response["content"]["application/json"]["schema"]], "components": self.text["components"],
        });
        let schema = jsonschema::validator_for(&schema)?;
        let wrong: Vec<String> = schema.iter_errors(&answer).map(|e| format!("{}: {e}", e.instance_path())).collect();
        ensure!(wrong.is_empty(), "{operation} {path} {status}: {wrong:?} in {answer}");
        self.called.insert((operation, path.to_owned()));
        Ok((status, answer))
    }
}

#[tokio::test]
async fn every_answer_is_what_the_document_says() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("openapi")?;
    mesh.add("server-1", Role::Server).await?;
    let job = mesh.submit(0, &Job { groups_per_step: 64, ..Job::tiny("openapi", 1) }).await?;
    let node = &mesh[0];
    let (status, text) = node.call(Method::GET, "/openapi.json", None, "").await?;
    ensure!(status.is_success() && text["openapi"] == "3.1.0", "{status} {text}");
    let mut doc = Document { text, called: BTreeSet::new() };
    let (get, post, nothing) = (Method::GET, Method::POST, json!({}));
    doc.call(node, get.clone(), "/openapi.json", &[], None, &nothing).await?;

    let user = json!([{ "role": "user", "content": "12+34" }]);
    let begun = until("an episode begins", LIMIT, async || {
        let sent = doc.call(node, Method::POST, "/v1/episodes", &[], None, &json!({})).await;
        let (status, begun) = sent.map_err(|e| format!("{e:#}"))?;
        if status.is_success() { Ok(begun) } else { Err(format!("{status} {begun}")) }
    })
    .await?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let (episode, key) = (text(&begun["episode"]), text(&begun["api_key"]));
    for (path, body) in [
        ("/v1/chat/completions", json!({ "model": MODEL, "messages": user })),
        ("/v1/completions", json!({ "model": MODEL, "prompt": "12+34" })),
        ("/v1/responses", json!({ "model": MODEL, "input": "12+34" })),
        ("/v1/messages", json!({ "model": MODEL, "messages": user, "max_tokens": 8 })),
        ("/v1/messages/count_tokens", json!({ "model": MODEL, "messages": user })),
    ] {
        let (status, answer) = doc.call(node, post.clone(), path, &[], Some(&key), &body).await?;
        ensure!(status.is_success(), "{path}: {status} {answer}");
        let (status, _) = doc.call(node, post.clone(), path, &[], Some(&key), &json!({ "modell": 1 })).await?;
        ensure!(status == StatusCode::BAD_REQUEST, "{path}: {status}");
    }
    doc.call(node, get.clone(), "/v1/episodes", &[], Some(&key), &nothing).await?;
    doc.call(node, get.clone(), "/v1/episode", &[], Some(&key), &nothing).await?;
    let id = [("id", episode.as_str())];
    let end = json!({ "reward": 0.5, "metrics": { "m": 1 } });
    let (status, ended) = doc.call(node, post.clone(), "/v1/episodes/{id}/end", &id, Some(&key), &end).await?;
    ensure!(status.is_success(), "{status} {ended}");
    let (_, another) = doc.call(node, post.clone(), "/v1/episodes", &[], None, &nothing).await?;
    let (id, key) = (text(&another["episode"]), text(&another["api_key"]));
    let abort = doc.call(node, post.clone(), "/v1/episodes/{id}/abort", &[("id", &id)], Some(&key), &nothing).await?;
    ensure!(abort.0.is_success(), "{abort:?}");
    doc.call(node, post.clone(), "/v1/episodes", &[], None, &json!({ "worker": "one" })).await?;
    for (worker, count) in [("another", 0), ("one", 1), ("one", 0)] {
        let body = json!({ "worker": worker });
        let (_, answer) = doc.call(node, post.clone(), "/v1/episodes/abort", &[], None, &body).await?;
        ensure!(answer["aborted"] == count, "{worker}: {answer}");
    }
    let (_, tokens) = doc.call(node, post.clone(), "/tokenize", &[], None, &json!({ "prompt": "12" })).await?;
    let tokens = json!({ "tokens": tokens["tokens"], "model": MODEL });
    let (_, text_again) = doc.call(node, post.clone(), "/detokenize", &[], None, &tokens).await?;
    ensure!(text_again["prompt"] == "12", "{text_again}");
    doc.call(node, get.clone(), "/tokenizer_info", &[("model", MODEL)], None, &nothing).await?;
    doc.call(node, get.clone(), "/v1/models", &[], None, &nothing).await?;
    doc.call(node, get.clone(), "/v1/models/{id}", &[("id", MODEL)], None, &nothing).await?;

    // Without a judge and without an engine, these routes refuse requests, each in its API's error format.
    for path in ["chat/completions", "completions", "responses", "messages"] {
        doc.call(node, post.clone(), &format!("/one-to-many/v1/{path}"), &[], None, &nothing).await?;
    }
    for path in ["chat/completions", "completions", "responses", "messages", "messages/count_tokens"] {
        doc.call(node, post.clone(), &format!("/learn/v1/{path}"), &[], None, &nothing).await?;
    }
    doc.call(node, get.clone(), "/learn/v1/models", &[], None, &nothing).await?;
    doc.call(node, get.clone(), "/learn/v1/models/{id}", &[("id", MODEL)], None, &nothing).await?;
    let (rating, user) = (json!({ "ids": ["msg_1"], "reward": 1 }), json!({ "user": "ada" }));
    for base in ["/v1/feedback", "/learn/v1/feedback"] {
        doc.call(node, post.clone(), base, &[], None, &rating).await?;
        doc.call(node, get.clone(), &format!("{base}/{{id}}"), &[("id", "msg_1")], None, &nothing).await?;
        doc.call(node, post.clone(), &format!("{base}/forget"), &[], None, &user).await?;
    }
    for path in ["get_engine_status", "get_current_batch_rollout_pool_information", "get_server_experiment_dir"] {
        doc.call(node, get.clone(), &format!("/{path}"), &[], None, &nothing).await?;
    }
    let client = json!({ "client_uuid": "c" });
    for (path, body) in [
        ("get_episode_buffer", &nothing),
        ("claim_episode", &client),
        ("can_continue_episode", &client),
        ("end_episode", &nothing),
        ("abort_episode", &nothing),
        ("agree_sync_weight", &client),
        ("sync_train_config", &nothing),
        ("sync_train_code", &nothing),
        ("start_engine", &nothing),
        ("stop_engine", &nothing),
    ] {
        doc.call(node, post.clone(), &format!("/{path}"), &[], None, body).await?;
    }

    let token = std::fs::read_to_string(node.data().join("admin.token"))?;
    let token = Some(token.as_str());
    let (model, rollout) = ([("model", MODEL)], text(&ended["rollout"]));
    let out = mesh.root().join("out").display().to_string();
    for (method, path, names, body) in [
        (&get, "/status", vec![], json!({})),
        (&get, "/nodes", vec![], json!({})),
        (&get, "/doctor", vec![], json!({})),
        (&get, "/ticket", vec![("uses", "2")], json!({})),
        (&get, "/members", vec![], json!({})),
        (&post, "/members", vec![], json!({ "change": { "revoke": { "whom": "0011223344556677" } } })),
        (&get, "/jobs", vec![], json!({})),
        (&post, "/jobs", vec![], json!({ "spec": 5 })),
        (&post, "/jobs/preview", vec![], json!({ "rows": 1 })),
        (&post, "/jobs/check", vec![], json!({ "spec": 5 })),
        (&get, "/models", vec![], json!({})),
        (&get, "/models/{model}", model.to_vec(), json!({})),
        (&post, "/models/{model}", model.to_vec(), json!({ "move": [] })),
        (&get, "/steps/{model}", model.to_vec(), json!({})),
        (&post, "/checkpoints/{model}", model.to_vec(), json!({ "out": out })),
        // Its success is an archive, so only its error is JSON.
        (&get, "/checkpoints/{model}", vec![model[0], ("version", "9")], json!({})),
        (&post, "/reopen/{model}", model.to_vec(), json!({})),
        (&get, "/feedback", vec![], json!({})),
        (&post, "/feedback/rate", vec![], rating),
        (&post, "/feedback/forget", vec![], user),
        (&get, "/agents", vec![], json!({})),
        (&post, "/agents", vec![], json!({ "change": "unpin" })),
        (&post, "/tasks/chunks", vec![], json!({})),
        (&post, "/bundles", vec![], json!({})),
        (&post, "/connect", vec![], json!({ "addresses": ["/ip4/127.0.0.1/tcp/1"] })),
        (&get, "/store", vec![], json!({})),
        (&get, "/rollouts", vec![("job", job.as_str()), ("limit", "5")], json!({})),
        (&get, "/rollouts/{id}", vec![("id", rollout.as_str())], json!({})),
        (&post, "/jobs/episodes", vec![], json!({ "job": job })),
        (&post, "/jobs/{job}/stop", vec![("job", job.as_str())], json!({})),
        (&post, "/jobs/{job}/resume", vec![("job", job.as_str())], json!({ "steps": 1 })),
        (&post, "/jobs/{job}/delete", vec![("job", job.as_str())], json!({})),
        (&post, "/dashboard", vec![], json!({ "read_only": true })),
        (&get, "/pause", vec![], json!({})),
        (&post, "/pause", vec![], json!({ "for_ms": 1000 })),
        (&post, "/resume", vec![], json!({})),
        (&get, "/drain", vec![], json!({})),
        (&post, "/drain", vec![], json!({})),
    ] {
        let path = format!("/starling/v1{path}");
        doc.call(node, method.clone(), &path, &names, token, &body).await?;
        let (status, _) = doc.call(node, method.clone(), &path, &names, Some("guessed"), &body).await?;
        ensure!(status == StatusCode::UNAUTHORIZED, "{path} without the token: {status}");
    }

    let mut missing = Vec::new();
    for (path, operations) in doc.text["paths"].as_object().context("paths")? {
        for method in operations.as_object().context("operations")?.keys() {
            if !doc.called.contains(&(method.clone(), path.clone())) {
                missing.push(format!("{method} {path}"));
            }
        }
    }
    ensure!(missing.is_empty(), "never called: {missing:?}");
    mesh.passed();
    Ok(())
}
