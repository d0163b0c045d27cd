//! A job whose episodes are scored by a program, by a rubric and by comparisons.

use anyhow::{Context, ensure};
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use serde_json::{Value, json};
use starling_tests::{Job, MODEL, Role, TestMesh, until};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);
/// A judge whose score is half the number of the digits that the agent's model wrote.
const PROGRAM: &str = r#"
import json, sys
for line in sys.stdin:
    ask = json.loads(line)
    task = ask["task"]
    assert task["task"]["expression"] and task["reward"] in (0, 1), task
    reward = sum(c.isdigit() for c in task["text"]) / 2
    print(json.dumps({"episode": ask["episode"], "reward": reward}), flush=True)
"#;
const JUDGES: &str = r#"
[[judges]]
name = "digits"
program = "digits"
weight = 2

[[judges]]
name = "polite"
rubric = "It is polite."
model = "any"
service = "wise"

[[judges]]
name = "better"
compare = "Which one is better?"
model = "any"
service = "wise"
weight = -1
"#;

/// Whether the model below refuses all requests, and how many it refused.
static REFUSES: AtomicBool = AtomicBool::new(false);
static REFUSED: AtomicUsize = AtomicUsize::new(0);

/// A model that thinks before it answers, and accepts the field names of newer models only. It rates every episode as
/// rather polite, and prefers the first one that it is shown.
async fn answer(Json(asked): Json<Value>) -> (StatusCode, Json<Value>) {
    let refuse = |message: &str| (StatusCode::BAD_REQUEST, Json(json!({ "error": { "message": message } })));
    if REFUSES.load(Ordering::Relaxed) {
        REFUSED.fetch_add(1, Ordering::Relaxed);
        return refuse("this organisation is not verified");
    }
    if asked.get("max_tokens").is_some() {
        return refuse("'max_tokens' is not known: use 'max_completion_tokens'");
    }
    if asked.get("temperature").is_some() {
        return refuse("'temperature' cannot be changed");
    }
    let question = asked["messages"][1]["content"].as_str().unwrap_or_default();
    let (output, reason) = match asked["max_completion_tokens"].as_u64() {
        Some(..200) => ("", "length"),
        _ if question.ends_with("Your number:") => ("On a scale of 0 to 10: 8", "stop"),
        _ => ("A", "stop"),
    };
    let choice = json!({ "message": { "role": "assistant", "content": output }, "finish_reason": reason });
    (StatusCode::OK, Json(json!({ "choices": [choice] })))
}

#[tokio::test]
async fn judges_score_what_trains() -> anyhow::Result<()> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let service = format!("wise=http://{}/v1", listener.local_addr()?);
    let routes = Router::new().route("/v1/chat/completions", post(answer));
    tokio::spawn(async { axum::serve(listener, routes).await });

    let mesh = TestMesh::new("judges")?;
    let program = mesh.root().join("judge.py");
    std::fs::write(&program, PROGRAM)?;
    let judge = format!("digits=python3 {}", program.display());
    let mut mesh = mesh.with_arguments(&["--judge", &judge, "--service", &service]);
    mesh.add("server", Role::Server).await?;
    mesh.add("client", Role::rust_agent(4)?).await?;
    let submit = async |name: &str, more: &str| {
        let file = mesh.root().join(format!("{name}.toml"));
        let text = Job { group_size: 4, ..Job::tiny(name, 2) }.toml();
        // Keys of the job itself come before its tables.
        let text = format!("\u{feff}reward_weight = 0.5\n{text}{more}").replace('\n', "\r\n");
        // PowerShell saves files so.
        std::fs::write(&file, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>())?;
        let submitted = mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await?;
        submitted["job"].as_str().map(str::to_owned).context("a job")
    };

    let job = submit("judged", JUDGES).await?;
    until("two steps", LIMIT, async || match mesh.version().await {
        0 | 1 => Err(format!("{:?}", mesh.model_views().await)),
        version => Ok(version),
    })
    .await?;
    let listed = mesh[0].cli_json(&["rollout", "list", &job]).await?;
    let consumed = listed["rollouts"].as_array().into_iter().flatten().filter(|r| !r["consumed_by"].is_null());
    let mut seen = 0;
    for rollout in consumed {
        let shown = mesh[0].cli_json(&["rollout", "show", rollout["id"].as_str().context("an id")?]).await?;
        let (scores, own) = (&shown["judged"]["scores"], &shown["rollout"]["reward"]);
        let text = shown["texts"][0].as_str().context("its text")?;
        let digits = text.chars().filter(char::is_ascii_digit).count() as f64 / 2.0;
        let of = |value: &Value| value.as_f64().unwrap_or(f64::NAN);
        let near = |a: f64, b: f64| (a - b).abs() < 1e-5;
        ensure!(near(of(&scores["digits"]), digits) && near(of(&scores["polite"]), 0.8), "{shown}");
        ensure!(near(of(&scores["better"]), 0.5), "a liking for the first place is nobody's advantage: {scores}");
        ensure!(near(of(&shown["judged"]["reward"]), 0.5 * of(own) + 2.0 * digits + 0.8 - 0.5), "{shown}");
        seen += 1;
    }
    ensure!(seen == 8, "two groups of four: {listed}");

    let doing = async || {
        let view = mesh[0].admin(&format!("/models/{MODEL}")).await.map_err(|e| e.to_string())?;
        Ok::<_, String>(view["activity"]["doing"].to_string())
    };
    // A failing judge costs no more episodes, and the job continues once the judge works.
    REFUSES.store(true, Ordering::Relaxed);
    submit("refused", JUDGES).await?;
    until("the job waits for the judge", LIMIT, async || {
        let doing = doing().await?;
        if doing.contains("scores nothing") && doing.contains("not verified") { Ok(()) } else { Err(doing) }
    })
    .await?;
    let (version, asked) = (mesh.version().await, REFUSED.load(Ordering::Relaxed));
    tokio::time::sleep(Duration::from_secs(3)).await;
    let more = REFUSED.load(Ordering::Relaxed) - asked;
    ensure!(more <= 16, "one group a time finds out whether it scores again, got {more} questions after {asked}");
    REFUSES.store(false, Ordering::Relaxed);
    until("the job goes on", LIMIT, async || match mesh.version().await {
        now if now >= version + 2 => Ok(()),
        _ => Err(doing().await?),
    })
    .await?;

    submit("unjudged", "[[judges]]\nname = 'j'\nprogram = 'nobody'\n").await?;
    until("the leader says whom it waits for", LIMIT, async || {
        let doing = doing().await?;
        if doing.contains("--judge nobody=COMMAND") { Ok(()) } else { Err(doing) }
    })
    .await?;
    mesh.passed();
    Ok(())
}
