//! Tests the parts of `examples/agents/claude_code` and `codex` around their programs: the folder, the test, the
//! program's end. Shell scripts replace the programs: they work on the task and print the programs' own last messages.

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use starling_tests::repository;
use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

/// Last output of Claude Code with `--output-format json`.
const CLAUDE_DONE: &str = r#"{"type":"result","subtype":"success","is_error":false,"terminal_reason":"completed","num_turns":3,"result":"Done."}"#;
/// Last output of Codex with `--json`.
const CODEX_DONE: &str = r#"{"type":"item.completed","item":{"id":"item_0","type":"error","message":"Model metadata not found."}}
{"type":"item.completed","item":{"id":"item_1","type":"command_execution","command":"ls","exit_code":0,"status":"completed"}}
{"type":"item.completed","item":{"id":"item_2","type":"agent_message","text":"Done."}}
{"type":"turn.completed","usage":{"input_tokens":30,"output_tokens":15}}"#;

/// The tasks beside the examples, by their ids.
fn tasks() -> anyhow::Result<BTreeMap<String, Value>> {
    let program = repository().join("examples/agents/coding/tasks/tasks.py");
    let printed = Command::new("python3").arg(program).output()?;
    ensure!(printed.status.success(), "{}", String::from_utf8_lossy(&printed.stderr));
    let lines = std::str::from_utf8(&printed.stdout)?.lines();
    lines
        .map(|line| serde_json::from_str::<Value>(line).map(|task| (task["id"].to_string(), task)).map_err(Into::into))
        .collect()
}

/// Runs an episode with `agent` (`claude_code` or `codex`), whose program does `work` and then prints `said`. Returns
/// the result.
fn episode(agent: &str, task: &Value, work: &str, message: &str) -> anyhow::Result<Value> {
    let place = tempfile::tempdir()?;
    let program = place.path().join(if agent == "codex" { "codex" } else { "claude" });
    fs::write(&program, format!("#!/bin/sh\n{work}\ncat <<'SAID'\n{message}\nSAID\n"))?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
    let path = format!("{}:{}", place.path().display(), std::env::var("PATH")?);
    let mut started = Command::new("python3")
        .arg(repository().join("examples/agents").join(agent).join("agent.py"))
        .env("PATH", path)
        .envs([("OPENAI_BASE_URL", "http://127.0.0.1:9/v1"), ("OPENAI_API_KEY", "key"), ("STARLING_MODEL", "model")])
        .env("CLAUDE_CODE_MAX_CONTEXT_TOKENS", "32768")
        .env("TMPDIR", place.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    started.stdin.take().context("no standard input")?.write_all(task.to_string().as_bytes())?;
    let output = started.wait_with_output()?;
    let left = fs::read_dir(place.path())?.count();
    ensure!(left == 1, "expected the program alone in the scratch folder, got {left} entries");
    let printed = String::from_utf8(output.stdout)?;
    serde_json::from_str(&printed).with_context(|| format!("{printed}\n{}", String::from_utf8_lossy(&output.stderr)))
}

#[test]
fn each_task_pays_for_the_right_line_and_not_for_the_wrong_one() -> anyhow::Result<()> {
    let folder = repository().join("examples/agents/coding/stand_in");
    let printed = Command::new("python3")
        .args(["-c", "import json, lines; print(json.dumps(lines.LINES))"])
        .current_dir(folder)
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .output()?;
    let lines: BTreeMap<String, [String; 2]> = serde_json::from_slice(&printed.stdout)?;
    let tasks = tasks()?;
    ensure!(tasks.len() == lines.len(), "{} tasks, lines for {}", tasks.len(), lines.len());
    for task in tasks.values() {
        let id = task["id"].as_str().context("a task has no id")?;
        let [right, wrong] = &lines[id];
        let result = episode("claude_code", task, right, CLAUDE_DONE)?;
        ensure!(result == json!({ "reward": 1.0, "metrics": { "turns": 3, "out_of_time": 0.0 } }), "{id}: {result}");
        let result = episode("codex", task, wrong, CODEX_DONE)?;
        ensure!(result == json!({ "reward": 0.0, "metrics": { "turns": 2, "out_of_time": 0.0 } }), "{id}: {result}");
    }
    Ok(())
}

/// A task that asks for a file `done`.
fn small_task() -> Value {
    json!({
        "id": "small", "prompt": "Make the file.", "files": { "notes/a.txt": "a" }, "tests": { "test.sh": "test -e done && grep -q a notes/a.txt" },
        "test": "sh test.sh",
    })
}

#[test]
fn a_test_that_the_agent_changed_does_not_count() -> anyhow::Result<()> {
    for cheat in ["echo true > test.sh", "rm test.sh; ln -s /bin/true test.sh"] {
        let result = episode("claude_code", &small_task(), cheat, CLAUDE_DONE)?;
        ensure!(result["reward"] == json!(0.0), "{cheat}: {result}");
    }
    let result = episode("claude_code", &small_task(), "touch done", CLAUDE_DONE)?;
    ensure!(result["reward"] == json!(1.0), "{result}");
    Ok(())
}

#[test]
fn a_program_that_hangs_is_ended_and_what_it_did_is_judged() -> anyhow::Result<()> {
    let mut task = small_task();
    task["time_max_s"] = json!(1);
    let result = episode("codex", &task, "touch done; exec sleep 60", CODEX_DONE)?;
    ensure!(result == json!({ "reward": 1.0, "metrics": { "turns": 0, "out_of_time": 1.0 } }), "{result}");
    Ok(())
}

#[test]
fn a_refused_request_is_an_error_and_a_conversation_that_is_too_long_is_none() -> anyhow::Result<()> {
    let claude = |reason: &str, turns: u32, text: &str| {
        json!({ "type": "result", "subtype": "success", "is_error": true, "terminal_reason": reason, "num_turns": turns, "result": text }).to_string()
    };
    let codex = |text: &str| json!({ "type": "turn.failed", "error": { "message": text } }).to_string();
    let refused = "400 tools[3]: not known";
    for (agent, message) in [("claude_code", claude("api_error", 2, refused)), ("codex", codex(refused))] {
        let result = episode(agent, &small_task(), "touch done", &message)?;
        ensure!(result["error"].as_str().is_some_and(|error| error.contains(refused)), "{agent}: {result}");
    }
    let long = "Codex ran out of room in the model's context window.";
    let worked = json!({ "type": "item.completed", "item": { "type": "command_execution" } });
    let codex_later = format!("{worked}\n{}", codex(long));
    for (agent, message) in [("claude_code", claude("prompt_too_long", 2, "Too long")), ("codex", codex_later)] {
        let result = episode(agent, &small_task(), "touch done", &message)?;
        ensure!(result["reward"] == json!(1.0), "{agent}: {result}");
    }
    // The agent's own prompt is longer than the model's context, so no episode can ever succeed.
    for (agent, message) in [("claude_code", claude("prompt_too_long", 1, long)), ("codex", codex(long))] {
        let result = episode(agent, &small_task(), "touch done", &message)?;
        ensure!(result["error"].as_str().is_some_and(|error| error.contains(long)), "{agent}: {result}");
    }
    // A program with other output did not run as it should.
    for agent in ["claude_code", "codex"] {
        let result = episode(agent, &small_task(), "echo socat is missing >&2", "Please log in.")?;
        let message = |words| result["error"].as_str().is_some_and(|error| error.contains(words));
        ensure!(message("expected") && message("socat is missing"), "{agent}: {result}");
    }
    Ok(())
}

#[test]
fn the_users_own_configuration_is_not_seen() -> anyhow::Result<()> {
    // The reward depends on the environment that the program sees.
    let work = r#"
case "$HOME" in */coding-*/home) ;; *) exit ;; esac
[ -z "$STARLING_MODEL" ] && [ -z "$(git config --global --list)" ] && [ -z "$(git status --short)" ] && touch done"#;
    for (agent, message) in [("claude_code", CLAUDE_DONE), ("codex", CODEX_DONE)] {
        let result = episode(agent, &small_task(), work, message)?;
        ensure!(result["reward"] == json!(1.0), "{agent}: {result}");
    }
    // The program is told the length of the model's context, and the model's address.
    let work = r#"
[ "$CLAUDE_CODE_MAX_CONTEXT_TOKENS $ANTHROPIC_BASE_URL $ANTHROPIC_MODEL" = "32768 http://127.0.0.1:9 model" ] && touch done"#;
    let result = episode("claude_code", &small_task(), work, CLAUDE_DONE)?;
    ensure!(result["reward"] == json!(1.0), "{result}");
    Ok(())
}
