//! `/v1/messages` as Claude Code calls it: the fields of its default setup are accepted, and its turns are one
//! timeline.

use super::support::{MODEL, World, bytes, say, text_of, user};
use serde_json::{Value, json};

const PATH: &str = "/v1/messages";

fn tool(name: &str, more: Value) -> Value {
    let schema = json!({ "type": "object", "properties": { "url": { "type": "string" } } });
    let mut tool = json!({ "name": name, "description": "Does it.", "input_schema": schema });
    tool.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    tool
}

/// A request in Claude Code's form. The first line of its system prompt differs each time.
fn request(turn: u32, tools: Value, messages: Value) -> Value {
    let attribution = format!("x-anthropic-billing-header: cc_version=2.1.{turn}; cc_entrypoint=cli; cch={turn}af;");
    json!({
        "model": MODEL, "max_tokens": 32000, "tools": tools, "messages": messages,
        "system": [{ "type": "text", "text": attribution },
                   { "type": "text", "text": "You are an agent.", "cache_control": { "type": "ephemeral" } }],
        "thinking": { "type": "adaptive", "display": "omitted" },
        "context_management": { "edits": [{ "type": "clear_thinking_20251015", "keep": "all" }] },
        "output_config": { "effort": "high" },
        "metadata": { "user_id": "u" },
    })
}

#[tokio::test]
async fn its_requests_are_taken_and_go_on_in_one_timeline() {
    let world = World::thinking();
    let agent = world.begin().await;
    let ask = async |body: Value| {
        let (status, headers, text) =
            world.post("/v1/messages?beta=true", &[("authorization", &format!("Bearer {}", agent.key))], &body).await;
        assert_eq!(status, 200, "{text}");
        assert!(headers.get("warning").is_none(), "{headers:?}");
        serde_json::from_str::<Value>(&text).unwrap()
    };
    let search = "<think>\nI need it.\n</think>\n\n<|call|>ToolSearch{\"url\":\"WebFetch\"}";
    world.script([say(search), say(r#"<|call|>WebFetch{"url":"a"}"#)]);
    let placeholder = tool("Placeholder", json!({ "defer_loading": true }));
    let mut messages = vec![user("Read it."), json!({ "role": "system", "content": "# Environment" })];
    let first = ask(request(1, json!([tool("ToolSearch", json!({})), placeholder]), json!(messages))).await;
    let before = world.last_request().prompt;
    assert!(text_of(&before).starts_with("You are an agent."), "{}", text_of(&before));
    assert_eq!(first["content"][0], json!({ "type": "thinking", "thinking": "", "signature": "unsigned" }));

    // The found tool can be called from now on, and its definition is at the place where it was found.
    let found = json!([{ "type": "tool_reference", "tool_name": "WebFetch" }]);
    let result = json!([{ "type": "tool_result", "tool_use_id": first["content"][1]["id"], "content": found }]);
    messages.push(json!({ "role": "assistant", "content": first["content"] }));
    messages.push(json!({ "role": "user", "content": result }));
    let fetch = tool("WebFetch", json!({ "defer_loading": true }));
    let second = ask(request(2, json!([tool("ToolSearch", json!({})), fetch, placeholder]), json!(messages))).await;
    assert_eq!((&second["content"][0]["name"], &second["stop_reason"]), (&json!("WebFetch"), &json!("tool_use")));
    let definition = concat!(
        "<functions>\n",
        r#"<function>{"name":"WebFetch","description":"Does it.","#,
        r#""parameters":{"type":"object","properties":{"url":{"type":"string"}}}}</function>"#,
        "\n</functions>\n",
    );
    let exact = [before, bytes(search), bytes(&format!("<|end|><|tool|>{definition}<|end|><|assistant|>"))].concat();
    assert_eq!(text_of(&world.last_request().prompt), text_of(&exact));
    assert_eq!(world.last_request().prompt, exact);
    let rollout = agent.done().await.rollout;
    assert_eq!((rollout.timelines.len(), rollout.turns.len()), (1, 2));
}

#[tokio::test]
async fn a_tool_waits_for_the_message_that_refers_to_it() {
    let world = World::new();
    let waiting = tool("later", json!({ "defer_loading": true }));
    let tools = json!([tool("now", json!({})), waiting]);
    // Some tool must be called, so the grammar has all callable ones.
    let ask = async |tools: &Value, messages: Value| {
        world.script([say(r#"<|call|>now{"url":"a"}"#)]);
        let any = json!({ "type": "any" });
        let body =
            json!({ "model": MODEL, "max_tokens": 50, "tools": tools, "tool_choice": any, "messages": messages });
        let (status, headers, text) = world.post(PATH, &[], &body).await;
        assert_eq!(status, 200, "{text}");
        let sent = world.last_request();
        let warning = headers.get("warning").map(|w| w.to_str().unwrap().to_owned());
        (text_of(&sent.prompt), sent.grammar.unwrap().contains("later"), warning)
    };
    let change = |kind: &str, tool: Value| json!({ "role": "system", "content": [{ "type": kind, "tool": tool }] });
    let reference = json!({ "type": "tool_reference", "name": "later" });
    let (prompt, is_offered, _) = ask(&tools, json!([user("q")])).await;
    assert!(prompt.starts_with("now(url)q") && !is_offered, "{prompt}");
    let added = change("tool_addition", reference.clone());
    let (prompt, is_offered, _) = ask(&tools, json!([user("q"), added])).await;
    assert!(prompt.starts_with("now(url)q") && prompt.contains(r#"<function>{"name":"later""#), "{prompt}");
    assert!(is_offered);
    assert!(!ask(&tools, json!([user("q"), added, change("tool_removal", reference)])).await.1);
    let defined = json!({ "type": "tool_definition", "definition": tool("later", json!({})) });
    assert!(ask(&json!([tool("now", json!({}))]), json!([user("q"), change("tool_addition", defined)])).await.1);

    // With the provider's search no message would refer to the tool.
    let search = json!({ "type": "tool_search_tool_regex_20251119", "name": "tool_search_tool_regex" });
    let (prompt, is_offered, warning) = ask(&json!([search, tools[0], tools[1]]), json!([user("q")])).await;
    assert!(prompt.starts_with("now(url) later(url)q") && is_offered, "{prompt}");
    assert!(warning.unwrap().contains("tools[0].type"));

    let unknown = change("tool_addition", json!({ "type": "tool_reference", "name": "nobody" }));
    let body = json!({ "model": MODEL, "max_tokens": 50, "tools": tools, "messages": [user("q"), unknown] });
    let (status, _, text) = world.post(PATH, &[], &body).await;
    assert!(status == 400 && text.contains("messages[1].content[0].tool.name"), "{text}");
}

#[tokio::test]
async fn a_prompt_that_is_too_long_is_refused_in_the_words_that_make_it_shorten_its_history() {
    let world = World::new();
    let body = json!({ "model": MODEL, "max_tokens": 5, "messages": [user(&"x".repeat(1030))] });
    let (status, _, text) = world.post(PATH, &[], &body).await;
    let answer: Value = serde_json::from_str(&text).unwrap();
    assert_eq!((status.as_u16(), &answer["error"]["type"]), (400, &json!("invalid_request_error")));
    assert_eq!(answer["error"]["message"], "prompt is too long: 1033 tokens > 1023 maximum");
}
