//! Seeded episodes of many shapes, exported and read again as transcripts.

use super::support::{Agent, MODEL, Script, user};
use super::templates::request;
use super::tool_calls::{Family, function, templates_in};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use starling_gateway::export::{ExportedRow, RowDifference, rows};
use starling_gateway::supervised::tokenize;
use starling_gateway::text::ToolFormat;
use starling_protocol::codec::encode;
use starling_protocol::rollout::Rollout;
use std::path::Path;

const CHAT: &str = "/v1/chat/completions";

fn call(id: &str, arguments: &Value) -> Value {
    json!({ "id": id, "type": "function", "function": { "name": "forecast", "arguments": arguments.to_string() } })
}

/// What an agent can tell apart in a message.
fn essence(message: &Value) -> Value {
    let calls = message["tool_calls"].as_array().into_iter().flatten().map(|call| {
        let arguments = serde_json::from_str::<Value>(call["function"]["arguments"].as_str().unwrap()).ok();
        json!([call["function"]["name"], arguments])
    });
    let content = message["content"].as_str().unwrap_or_default().trim_end_matches('\n');
    // A space that the template writes before each answer belongs to the template.
    let content = content.strip_prefix(' ').unwrap_or(content);
    json!([message["role"], message["name"], content, calls.collect::<Value>(), message["tool_call_id"]])
}

/// Plays a seeded conversation. Returns the messages of each request, with its answer.
async fn converse(family: &Family, agent: &Agent<'_>, seed: u64) -> Vec<Vec<Value>> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut chance = move |percent: u32| rng.random_range(0..100) < percent;
    let mut messages = Vec::from_iter(chance(50).then(|| json!({ "role": "system", "content": "Be brief." })));
    if chance(25) {
        messages.extend([user("An example?"), json!({ "role": "assistant", "content": "An example." })]);
    }
    messages.push(json!({ "role": "user", "content": "Weather\nin Ulm?", "name": chance(25).then_some("ada") }));
    let has_tools = !seed.is_multiple_of(3);
    let mut body = json!({
        "model": MODEL, "max_tokens": 1000,
        "tools": has_tools.then(|| [json!({ "type": "function", "function": function("forecast") })]),
        "chat_template_kwargs": chance(50).then(|| json!({ "enable_thinking": chance(50) })),
    });
    let returns_reasoning = chance(50);
    let reasons_by_default = family.format().tool_format() != ToolFormat::Gemma4;
    let may_reason = body["chat_template_kwargs"]["enable_thinking"].as_bool().unwrap_or(reasons_by_default);
    let mut conversations = Vec::new();
    for turn in 0..3 {
        body["messages"] = messages.clone().into();
        let mut answer = json!({ "role": "assistant", "content": format!("Answer {turn}.") });
        if has_tools && turn < 2 && chance(80) {
            let mut calls = vec![call("a1b2c3d40", &json!({ "a": "1.10", "b": turn }))];
            calls.extend(chance(30).then(|| call("a1b2c3d41", &json!({ "c": true }))));
            answer =
                json!({ "role": "assistant", "content": if chance(30) { "Wait." } else { "" }, "tool_calls": calls });
        }
        answer["reasoning_content"] = json!((chance(50) && may_reason).then_some("Let me look."));
        // Some templates refuse a system message, for example.
        let Some(mut tokens) = family.spelling(&body, &answer) else { break };
        if turn == 2 && answer["reasoning_content"].is_null() && chance(30) {
            tokens.pop();
            body["max_tokens"] = tokens.len().into();
        }
        family.model.world.script([Script::Say(tokens)]);
        let (status, reply) = agent.chat(body.clone()).await;
        assert_eq!(status, 200, "{}: {reply}", family.name);
        let mut answer = reply["choices"][0]["message"].clone();
        conversations.push([&messages[..], &[answer.clone()]].concat());
        if !returns_reasoning {
            answer.as_object_mut().unwrap().retain(|key, _| !key.starts_with("reasoning"));
        }
        let ids = answer["tool_calls"].as_array().into_iter().flatten().map(|call| &call["id"]);
        let results: Vec<_> =
            ids.map(|id| json!({ "role": "tool", "tool_call_id": id, "content": "12 left" })).collect();
        messages.push(answer);
        messages.extend(if results.is_empty() { vec![user("And then?")] } else { results });
        if chance(15) {
            messages.iter_mut().find(|it| it["role"] == "user").unwrap()["content"] = format!("Edit {turn}.").into();
        }
    }
    conversations
}

/// Exports an episode, and checks that the rows are right to say that they train each turn as it was sampled.
fn exported(family: &Family, rollout: &Rollout) -> Vec<ExportedRow> {
    let rows = rows(family.format(), rollout);
    if rows.iter().all(|row| row.difference.is_none()) {
        let lines = rows.iter().map(|row| serde_json::to_string(&row.content).unwrap());
        let sequences: Vec<_> = lines.flat_map(|line| tokenize(family.format(), &line).unwrap().sequences).collect();
        let spans = sequences.iter().flat_map(|it| it.trained.iter().map(|(start, end)| (*start, &it.tokens[..*end])));
        let turns = rollout.turns.iter().map(|turn| {
            let (start, tokens) = (turn.prompt_len as usize, &rollout.timelines[turn.timeline as usize].tokens);
            (start, &tokens[..start + turn.completion_len as usize])
        });
        let (mut spans, mut turns) = (Vec::from_iter(spans), Vec::from_iter(turns));
        spans.sort_unstable();
        turns.sort_unstable();
        assert!(spans == turns, "{}: {rows:?}", family.name);
    }
    rows
}

/// Returns the number of rows, and the cause of each that has other tokens.
async fn check(family: &Family, seeds: u64) -> (usize, Vec<String>) {
    let (world, format) = (&family.model.world, family.format());
    let (mut all, mut log_bytes, mut rollout_bytes) = (Vec::new(), 0, 0);
    for seed in 0..seeds {
        let agent = world.begin().await;
        let conversations = converse(family, &agent, seed).await;
        let rollout = agent.done().await.rollout;
        log_bytes += rollout.message_log.len();
        rollout_bytes += encode(&rollout).len();
        for row in exported(family, &rollout) {
            let essences = |messages: &[Value]| messages.iter().map(essence).collect::<Vec<_>>();
            let messages = essences(json!(row.content)["messages"].as_array().unwrap());
            assert!(conversations.iter().any(|it| essences(it) == messages), "{}, seed {seed}: {row:?}", family.name);
            all.push((format!("seed {seed}"), row));
        }
    }
    eprintln!("{}: the messages take {log_bytes} of the {rollout_bytes} bytes of {seeds} rollouts", family.name);
    let first = request(CHAT, &function("forecast"), &false.into(), None);
    let answer = json!({ "role": "assistant", "tool_calls": [call("a1b2c3d40", &json!({ "a": "1.10" }))] });
    for path in ["/v1/responses", "/v1/messages"] {
        let Some(tokens) = family.spelling(&first, &answer) else { break };
        let (agent, completion) = (world.begin().await, format.decode_all(&tokens));
        let body = |call| request(path, &function("forecast"), &false.into(), call);
        let (_, reply) = family.model.ask(path, Some(&agent.key), body(None), &completion).await;
        let mut second =
            request(CHAT, &function("forecast"), &false.into(), Some(&reply).filter(|it| !it.name.is_empty()));
        second["chat_template_kwargs"] = first["chat_template_kwargs"].clone();
        if let Some(tokens) = family.spelling(&second, &json!({ "role": "assistant", "content": "It rains." }))
            && !reply.name.is_empty()
        {
            family.model.ask(path, Some(&agent.key), body(Some(&reply)), &format.decode_all(&tokens)).await;
        }
        all.extend(exported(family, &agent.done().await.rollout).into_iter().map(|row| (path.to_owned(), row)));
    }
    let agent = world.begin().await;
    for (prompt, completion) in [(json!("1+1="), "2</s>"), (json!([50, 61]), "cut")] {
        world.script([Script::Say(format.encode(completion).unwrap())]);
        let body = json!({ "model": MODEL, "prompt": prompt, "max_tokens": 3 }).to_string();
        assert_eq!(world.send("POST", "/v1/completions", Some(&agent.key), &body).await.0, 200);
    }
    let texts = exported(family, &agent.done().await.rollout);
    assert_eq!(json!(texts[0].content), json!({ "prompt": "1+1=", "completion": "2", "truncated": false }));
    all.extend(texts.into_iter().map(|row| ("text".to_owned(), row)));
    let differing = all.iter().filter_map(|(what, row)| Some(format!("{what}: {:?}", row.difference?)));
    (all.len(), differing.collect())
}

/// Prints the rows with other tokens, and returns their share.
async fn check_all(families: impl Iterator<Item = Family>, seeds: u64) -> f64 {
    let (mut rows, mut differing) = (0, 0);
    for family in families {
        let (count, causes) = check(&family, seeds).await;
        eprintln!("{}: {count} rows, {} with other tokens {causes:?}", family.name, causes.len());
        (rows, differing) = (rows + count, differing + causes.len());
    }
    eprintln!("{differing} of {rows} rows have other tokens");
    differing as f64 / rows as f64
}

#[tokio::test]
async fn exports_have_the_messages_and_the_trained_tokens_of_their_episodes() {
    let differing = check_all(Family::all_own(), 6).await;
    assert!(differing <= 0.0, "a share of {differing} of the rows differs");
}

#[tokio::test]
#[ignore = "needs STARLING_TEST_TRL_TEMPLATES: `make acceptance` runs it"]
async fn exports_with_every_template_of_trl_are_read_again() {
    let paths = templates_in(Path::new(&std::env::var_os("STARLING_TEST_TRL_TEMPLATES").unwrap()));
    assert!(check_all(paths.iter().map(|path| Family::load(path)), 3).await < 0.01);
}

#[tokio::test]
async fn rows_that_would_train_other_tokens_say_why() {
    let family = Family::own("olmo3");
    let calls = |arguments: &str| format!("<function_calls>forecast({arguments})</function_calls><|im_end|>");
    for (completion, keeps_log, expected) in [
        (calls("b=1"), true, None),
        (calls("b = 1"), true, Some(RowDifference::Spelling)),
        (calls("b = 1"), false, Some(RowDifference::Guessed)),
        ("<think>Let me".to_owned(), true, Some(RowDifference::CutOff)),
    ] {
        let agent = family.model.world.begin().await;
        let mut body = request(CHAT, &function("forecast"), &Value::Null, None);
        body["max_tokens"] = family.format().encode(&completion).unwrap().len().into();
        family.model.ask(CHAT, Some(&agent.key), body, &completion).await;
        let mut rollout = agent.done().await.rollout;
        if !keeps_log {
            rollout.message_log.truncate(9);
        }
        assert_eq!(Vec::from_iter(exported(&family, &rollout).iter().map(|row| row.difference)), [expected]);
    }
}
