//! From a type hint to the value that a tool gets, and the calls that must not reach a tool.

use super::support::{MODEL, Script, calc, user};
use super::templates::{SPECIALS, format, goldens, own, request};
use super::tool_calls::{Family, function};
use serde_json::{Value, json};
use starling_gateway::supervised::{RequestDefaults, tokenize, tokenize_prompt};
use std::collections::BTreeMap;
use std::process::Command;

const CHAT: &str = "/v1/chat/completions";
const MESSAGES: &str = "/v1/messages";

#[tokio::test]
async fn a_value_of_every_type_hint_arrives_unchanged_in_every_format() {
    let made = Command::new("python3").arg("-B").arg(goldens().join("hinted_values.py")).output().unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let cases: Vec<(Value, Vec<Value>)> = serde_json::from_slice(&made.stdout).unwrap();
    let mut families: BTreeMap<_, _> = Family::all_own().map(|it| (it.format().tool_format().name(), it)).collect();
    families.insert("starling-byte", Family::embedded());
    assert_eq!(families.len(), 16, "{:?}", families.keys());
    let mut failures = Vec::new();
    for (name, family) in &families {
        for (function, value) in cases.iter().flat_map(|(it, values)| values.iter().map(move |value| (it, value))) {
            let mut body = request(CHAT, function, &Value::Null, None);
            let arguments = json!({ "a": value });
            let call = json!({ "function": { "name": "forecast", "arguments": arguments.to_string() } });
            let tokens = family.spelling(&body, &json!({ "role": "assistant", "tool_calls": [call] })).unwrap();
            let completion = family.format().decode_all(&tokens);
            for stream in [false, true] {
                body["stream"] = stream.into();
                let (_, reply) = family.model.ask(CHAT, None, body.clone(), &completion).await;
                if serde_json::from_str(&reply.arguments).ok() != Some(arguments.clone()) {
                    let schema = &function["parameters"]["properties"]["a"];
                    failures.push(format!("{name}: {schema}: {value} in {completion:?} gave {reply:?}"));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test]
async fn calls_that_cannot_be_parsed_are_counted() {
    let nested = format!("<|tool_call_start|>[forecast(d={}{})]<|tool_call_end|>", "[".repeat(101), "]".repeat(101));
    let in_python = |arguments: &str| format!("<function_calls>forecast({arguments})</function_calls>");
    for (family, completion, unparsed) in [
        ("lfm2", nested.as_str(), 1.0),
        ("olmo3", &in_python("a='x' + 'y'"), 1.0),
        ("olmo3", &in_python("a='x'.upper(), b='y'"), 1.0),
        ("olmo3", &in_python("a='x', 'y'"), 1.0),
        ("olmo3", &in_python("a='x' c='y'"), 1.0),
        ("olmo3", &in_python("a='''x'''.strip(), c='y'"), 1.0),
        ("olmo3", &in_python("a='x, c='y'"), 1.0),
        ("olmo3", &in_python("a=\"x, b = 1, other=\"y\""), 1.0),
        ("olmo3", &in_python("a='plot(x, label='y')'"), 0.0),
        ("olmo3", &in_python("a='x, c=y'"), 0.0),
        ("olmo3", &in_python("b=007"), 1.0),
        ("olmo3", &in_python("b=7"), 0.0),
        ("glm47", "<tool_call>forecast<arg_key>a</arg_key>x</tool_call><tool_call></tool_call>", 2.0),
        ("harmony", "<|channel|>commentary to=functions.forecast<|message|>{\"a\": x}<|call|>", 1.0),
        ("harmony", "<|channel|>commentary to=functions.forecast {\"a\": \"x\"}<|call|>", 1.0),
        ("mistral-args", "[TOOL_CALLS]forecast[ARGS]a=1", 1.0),
        ("../templates/short_ids", "[TOOL_CALLS]forecast(a=1)", 1.0),
        ("../templates/tools_without_calls", "<tool_call>forecast(a=1)</tool_call>", 1.0),
        ("../templates/results_in_turn", "<|tool_call>forecast(a=1)<tool_call|>", 1.0),
        ("../templates/no_tools", r#"{"name": "forecast", "args": {}}"#, 1.0),
        ("../templates/no_tools", r#"{"name": "forecast", "arguments": {"a": "x", "b": ?}}"#, 1.0),
        ("../templates/no_tools", r#"{"name": "Ulm"}"#, 0.0),
    ] {
        let model = Family::own(family).model;
        let agent = model.world.begin().await;
        let body = request(CHAT, &function("forecast"), &Value::Null, None);
        let (_, reply) = model.ask(CHAT, Some(&agent.key), body, &format!("{completion}</s>")).await;
        assert_eq!(agent.done().await.rollout.metrics.get("tools/unparsed"), Some(&unparsed), "{completion}");
        assert!(unparsed == 0.0 || serde_json::from_str::<Value>(&reply.arguments).is_err(), "{reply:?}");
    }
}

#[tokio::test]
async fn a_part_of_broken_arguments_does_not_pass_for_a_call_in_the_messages_api() {
    let model = Family::own("../templates/no_tools").model;
    let agent = model.world.begin().await;
    let completion = r#"{"name": "forecast", "arguments": {"a": "x", "b": 1?"#.to_owned() + "</s>";
    let body = |call| request(MESSAGES, &function("forecast"), &Value::Null, call);
    let (_, reply) = model.ask(MESSAGES, Some(&agent.key), body(None), &completion).await;
    assert_eq!(reply.arguments, json!({ "INVALID_JSON": r#"{"a": "x", "b": 1"# }).to_string());

    let mut streamed = body(None);
    (streamed["model"], streamed["stream"]) = (MODEL.into(), true.into());
    model.world.script([Script::Say(model.format.encode(&completion).unwrap())]);
    let events = model.world.events(MESSAGES, None, &streamed).await;
    assert_eq!(events[events.len() - 2].1["delta"]["stop_reason"], "end_turn");
}

#[test]
fn results_without_ids_are_matched_with_their_calls_in_order() {
    let format = format(&own("results_in_turn"), &SPECIALS);
    let call = |name: &str, id: Option<&str>| json!({ "id": id, "function": { "name": name, "arguments": "{}" } });
    let result = |text: &str, id: Option<&str>| json!({ "role": "tool", "content": text, "tool_call_id": id });
    for (ids_of_calls, ids_of_results) in [
        ([None, None], [None, None]),
        ([Some("1"), Some("2")], [None, Some("")]),
        ([None, None], [Some("1"), Some("2")]),
        ([Some("1"), None], [Some("1"), None]),
    ] {
        let calls =
            json!({ "role": "assistant", "tool_calls": [call("f", ids_of_calls[0]), call("g", ids_of_calls[1])] });
        let prompt = json!([user("q"), calls, result("of f", ids_of_results[0]), result("of g", ids_of_results[1])]);
        let row = json!({ "prompt": prompt, "completion": [{ "role": "assistant", "content": "a" }], "tools": calc() });
        for read in [
            tokenize(&format, &row.to_string()),
            tokenize_prompt(&format, &row.to_string(), &[], &RequestDefaults::default(), |_| true),
        ] {
            let text = format.decode_all(&read.unwrap().sequences[0].tokens);
            assert!(
                ["f", "g"].iter().all(|it| text.contains(&format!("response:{it}{{value:<|\"|>of {it}"))),
                "{text}"
            );
        }
    }
}
