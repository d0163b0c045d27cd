//! `/v1/completions`: prompts without a chat template.

use super::support::{END, Script, World, bytes, code, eventually, http_client, say};
use serde_json::{Value, json};
use starling_gateway::text::{ChatFormat, ModelFiles, byte_model};
use starling_gateway::{BackendError, GatewayConfig};
use starling_protocol::assignment::Purpose;
use starling_protocol::job::Sampling;
use std::sync::atomic::Ordering;

const PATH: &str = "/v1/completions";

fn request(prompt: Value, more: Value) -> Value {
    let mut body = json!({ "model": super::support::MODEL, "prompt": prompt });
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    body
}

async fn ask(world: &World, body: Value) -> Value {
    let (status, answer) = world.send("POST", PATH, None, &body.to_string()).await;
    assert_eq!(status, 200, "{answer}");
    answer
}

#[tokio::test]
async fn a_text_reaches_the_engine_as_it_stands() {
    let world = World::new();
    world.script([say("lo!")]);
    let answer =
        ask(&world, request(json!("<|user|>hel"), json!({ "temperature": 0.5, "seed": 3, "user": "u" }))).await;
    assert_eq!(answer["object"], "text_completion");
    assert!(answer["id"].as_str().unwrap().starts_with("cmpl-"));
    let choice = &answer["choices"][0];
    assert_eq!(*choice, json!({ "index": 0, "text": "lo!", "logprobs": null, "finish_reason": "stop" }));
    assert_eq!(answer["usage"], json!({ "prompt_tokens": 4, "completion_tokens": 4, "total_tokens": 8 }));
    let sent = world.last_request();
    assert_eq!(sent.prompt, bytes("<|user|>hel"));
    assert_eq!((sent.temperature, sent.seed), (0.5, 3));
    // Outside a job the provider's own default counts.
    assert_eq!(sent.max_tokens, 16);
}

#[tokio::test]
async fn prompts_come_as_texts_or_ids_one_or_several() {
    for (prompt, sent) in [
        (json!("ab"), vec![vec![97, 98]]),
        (json!(["ab", "c"]), vec![vec![97, 98], vec![99]]),
        (json!([97, END]), vec![vec![97, END]]),
        (json!([[97], [98, 99]]), vec![vec![97], vec![98, 99]]),
    ] {
        let world = World::new();
        world.script(sent.iter().map(|_| say("x")));
        let answer = ask(&world, request(prompt, json!({}))).await;
        let requests: Vec<_> = world.node.requests.lock().iter().map(|r| r.prompt.clone()).collect();
        assert_eq!(requests, sent);
        let indices: Vec<_> = answer["choices"].as_array().unwrap().iter().map(|c| c["index"].clone()).collect();
        assert_eq!(indices, (0..sent.len()).map(|i| json!(i)).collect::<Vec<_>>());
    }
}

#[tokio::test]
async fn several_answers_to_several_prompts_keep_their_places() {
    let world = World::new();
    world.script(["a", "b", "c", "d"].map(say));
    let answer =
        ask(&world, request(json!(["p", "q"]), json!({ "n": 2, "best_of": 2, "echo": true, "seed": 1 }))).await;
    let texts: Vec<_> = answer["choices"].as_array().unwrap().iter().map(|c| c["text"].as_str().unwrap()).collect();
    assert_eq!(texts, ["pa", "pb", "qc", "qd"]);
    let mut seeds: Vec<_> = world.node.requests.lock().iter().map(|r| r.seed).collect();
    seeds.sort_unstable();
    seeds.dedup();
    assert_eq!(seeds.len(), 4);
}

/// The model's tokenizer frames texts: a token before them, as Llama 3's, and an end, as encoders have one.
#[tokio::test]
async fn a_text_gets_the_token_that_the_models_texts_begin_with_and_ids_get_none() {
    let mut tokenizer: Value = serde_json::from_str(&byte_model::tokenizer_json()).unwrap();
    let begin = bytes("<|system|>")[0];
    let special = |name: &str, id: u32| json!({ "id": name, "ids": [id], "tokens": [name] });
    tokenizer["post_processor"] = json!({
        "type": "TemplateProcessing",
        "single": [
            { "SpecialToken": { "id": "<|system|>", "type_id": 0 } }, { "Sequence": { "id": "A", "type_id": 0 } },
            { "SpecialToken": { "id": "<|end|>", "type_id": 0 } },
        ],
        "pair": [{ "Sequence": { "id": "A", "type_id": 0 } }, { "Sequence": { "id": "B", "type_id": 1 } }],
        "special_tokens": { "<|system|>": special("<|system|>", begin), "<|end|>": special("<|end|>", END) },
    });
    let format = ChatFormat::new(&ModelFiles {
        tokenizer: tokenizer.to_string().as_bytes(),
        tokenizer_config: Some(byte_model::tokenizer_config_json().as_bytes()),
        chat_template: Some(byte_model::chat_template().as_bytes()),
        config: br#"{"max_position_embeddings": 64}"#,
        generation_config: None,
        image_token: None,
    });
    let world = World::with_format(GatewayConfig::default(), Purpose::Train, Sampling::default(), format.unwrap());
    let framed = [&[begin], &bytes("hi")[..]].concat();
    for (prompt, more, sent) in [
        (json!("hi"), json!({}), &framed),
        (json!("<|system|>hi"), json!({}), &framed),
        (json!("hi"), json!({ "add_special_tokens": false }), &bytes("hi")),
        (json!(bytes("hi")), json!({}), &bytes("hi")),
    ] {
        world.script([say("a")]);
        ask(&world, request(prompt.clone(), more)).await;
        assert_eq!(world.last_request().prompt, *sent, "{prompt}");
        let counted = json!({ "prompt": prompt, "add_special_tokens": sent.len() == 3 });
        if prompt.is_string() {
            let (_, tokens) = world.send("POST", "/tokenize", None, &counted.to_string()).await;
            assert_eq!(tokens, json!({ "tokens": sent, "count": sent.len(), "max_model_len": 64 }));
        }
    }
    // The response shows the caller's text. Its first token follows another, so it has a logprob.
    let scored = json!({ "max_tokens": 0, "logprobs": 0, "echo": true });
    let answer = ask(&world, request(json!("hi"), scored)).await;
    assert_eq!(answer["choices"][0]["text"], "hi");
    let logprobs = &answer["choices"][0]["logprobs"];
    assert_eq!((&logprobs["tokens"], &logprobs["text_offset"]), (&json!(["h", "i"]), &json!([0, 1])));
    assert_eq!(logprobs["token_logprobs"], json!([-0.1, -2.3]));
    assert_eq!(answer["usage"]["prompt_tokens"], 3);
    let (_, text) = world.send("POST", "/detokenize", None, &json!({ "tokens": framed }).to_string()).await;
    assert_eq!(text["prompt"], "<|system|>hi");
}

#[tokio::test]
async fn logprobs_have_the_shape_of_this_api() {
    let world = World::new();
    world.script([say("hé!"), say("a")]);
    let answer = ask(&world, request(json!("p"), json!({ "logprobs": 1 }))).await;
    let logprobs = &answer["choices"][0]["logprobs"];
    assert_eq!(logprobs["tokens"], json!(["h", "bytes:\\xc3", "bytes:\\xa9", "!"]));
    assert_eq!(logprobs["token_logprobs"], json!([-0.5, -0.5, -0.5, -0.5]));
    assert_eq!(logprobs["text_offset"], json!([0, 1, 2, 2]));
    assert_eq!(logprobs["top_logprobs"][0]["h"], -0.5);
    assert_eq!(logprobs["top_logprobs"].as_array().unwrap().len(), 4);
    let answer = ask(&world, request(json!("p"), json!({ "logprobs": 0 }))).await;
    assert_eq!(answer["choices"][0]["logprobs"]["top_logprobs"], Value::Null);
    assert_eq!(answer["choices"][0]["logprobs"]["tokens"], json!(["a"]));
}

/// The request of lm-evaluation-harness 0.4.13, whose `parse_logprobs` takes places `[context:-1]` of both lists.
#[tokio::test]
async fn a_prompts_own_logprobs_come_before_one_greedy_token() {
    let world = World::new();
    let scored = json!({ "max_tokens": 1, "logprobs": 1, "echo": true, "temperature": 0, "seed": 1234 });
    let answer = ask(&world, request(json!([[97, 98, 99], [100]]), scored)).await;
    let first = &answer["choices"][0];
    assert_eq!(first["text"], "abc\0");
    let logprobs = &first["logprobs"];
    assert_eq!(logprobs["tokens"], json!(["a", "b", "c", "\0"]));
    assert_eq!(logprobs["token_logprobs"], json!([null, -0.1, -2.3, -0.5]));
    // The second token was the likeliest one, and the third was not: programs compare the numbers as they are written.
    assert_eq!(logprobs["top_logprobs"], json!([null, { "b": -0.1 }, { "c": -0.5 }, { "\0": -0.5 }]));
    assert_eq!(logprobs["text_offset"], json!([0, 1, 2, 3]));
    assert_eq!(answer["choices"][1]["logprobs"]["token_logprobs"], json!([null, -0.5]));
    assert_eq!(answer["usage"], json!({ "prompt_tokens": 4, "completion_tokens": 2, "total_tokens": 6 }));
    assert_eq!(answer["system_fingerprint"], "starling-v1");
    assert!(world.node.requests.lock().is_empty(), "the scores tell the greedy token");
}

/// Programs do not repeat a refused request, but they repeat an unanswered one.
#[tokio::test]
async fn a_mesh_that_cannot_score_prompts_says_so_and_one_that_may_later_too() {
    let world = World::new();
    let scored = request(json!("ab"), json!({ "max_tokens": 1, "logprobs": 1, "echo": true }));
    for (why, status, code, param) in [
        (BackendError::Failed("update one".into()), 400, "unsupported_parameter", json!("logprobs")),
        (BackendError::Unavailable("all are busy".into()), 503, "engine_unavailable", Value::Null),
    ] {
        *world.node.unscored.lock() = Some(why.clone());
        let (got, answer) = world.send("POST", PATH, None, &scored.to_string()).await;
        let error = &answer["error"];
        assert_eq!((got.as_u16(), &error["code"], &error["param"]), (status, &json!(code), &param), "{answer}");
        assert!(error["message"].as_str().unwrap().contains(&why.to_string()), "{answer}");
    }
}

#[tokio::test]
async fn without_a_token_nothing_is_sampled_and_a_stream_ends_too() {
    let world = World::new();
    let agent = world.begin().await;
    for (more, shown) in [
        (
            json!({ "logprobs": 0 }),
            json!({
                "tokens": ["h", "i"], "token_logprobs": [null, -0.1], "top_logprobs": null, "text_offset": [0, 1],
            }),
        ),
        (json!({}), Value::Null),
    ] {
        let mut body = request(json!("hi"), more);
        (body["max_tokens"], body["echo"]) = (json!(0), json!(true));
        let (status, answer) = world.send("POST", PATH, Some(&agent.key), &body.to_string()).await;
        assert_eq!(status, 200, "{answer}");
        assert_eq!(
            answer["choices"],
            json!([{ "index": 0, "text": "hi", "logprobs": shown, "finish_reason": "length" }])
        );
        assert_eq!(answer["usage"], json!({ "prompt_tokens": 2, "completion_tokens": 0, "total_tokens": 2 }));
        (body["stream"], body["stream_options"]) = (json!(true), json!({ "include_usage": true }));
        let events = world.events(PATH, None, &body).await;
        let texts: Vec<_> = events.iter().map(|(_, e)| e["choices"][0]["text"].as_str()).collect();
        assert_eq!(texts, [Some("hi"), None, None]);
        assert_eq!((&events[1].1["usage"]["total_tokens"], &events[2].1), (&json!(2), &json!("[DONE]")));
    }
    assert!(agent.done().await.rollout.turns.is_empty());
}

/// Programs that read the prompt's places leave the last one out, so there must be one for each token, the end
/// included.
#[tokio::test]
async fn in_an_episode_the_token_behind_a_scored_prompt_is_sampled_and_trained() {
    let world = World::new();
    let agent = world.begin().await;
    world.script([Script::Say(vec![END]), say("yes"), say("yes")]);
    let scored = json!({ "max_tokens": 1, "logprobs": 1, "echo": true, "temperature": 0 });
    let (_, answer) = world.send("POST", PATH, Some(&agent.key), &request(json!("ab"), scored).to_string()).await;
    let choice = &answer["choices"][0];
    assert_eq!((&choice["text"], &choice["finish_reason"]), (&json!("ab"), &json!("stop")));
    assert_eq!(choice["logprobs"]["tokens"], json!(["a", "b", "<|end|>"]));
    assert_eq!(choice["logprobs"]["token_logprobs"], json!([null, -0.1, -0.5]));
    // Longer answers, whole and streamed, start at the prompt's end.
    let longer = json!({ "max_tokens": 9, "logprobs": 0, "echo": true });
    let whole = ask(&world, request(json!("ab"), longer.clone())).await;
    assert_eq!(whole["choices"][0]["text"], "abyes");
    let mut streamed = request(json!("ab"), longer);
    streamed["stream"] = json!(true);
    let events = world.events(PATH, None, &streamed).await;
    for list in ["tokens", "token_logprobs", "text_offset"] {
        let pieces = events.iter().filter_map(|(_, e)| e["choices"][0]["logprobs"][list].as_array());
        let pieces: Vec<Value> = pieces.flatten().cloned().collect();
        assert_eq!(json!(pieces), whole["choices"][0]["logprobs"][list], "{list}");
        assert_eq!(pieces.len(), 6, "two of the prompt, three letters and the end");
    }
    let rollout = agent.done().await.rollout;
    let trained: usize = rollout.timelines.iter().map(|t| t.loss_mask.iter().filter(|m| **m).count()).sum();
    assert_eq!((rollout.turns.len(), trained), (1, 1));
}

#[tokio::test]
async fn a_smaller_limit_by_its_other_name_counts() {
    let world = World::new();
    world.script([say("a"), say("b")]);
    ask(&world, request(json!("p"), json!({ "max_tokens": 256, "max_new_tokens": 16 }))).await;
    assert_eq!(world.last_request().max_tokens, 16);
    ask(&world, request(json!("p"), json!({ "max_new_tokens": 32 }))).await;
    assert_eq!(world.last_request().max_tokens, 32);
}

/// Programs without a key send this.
#[tokio::test]
async fn a_bearer_without_a_key_is_no_key() {
    let world = World::new();
    world.script([say("a")]);
    let (status, _, answer) = world.post(PATH, &[("authorization", "Bearer")], &request(json!("p"), json!({}))).await;
    assert_eq!(status, 200, "{answer}");
}

#[tokio::test]
async fn a_stream_has_a_chunk_a_token_and_ends_with_done() {
    let world = World::new();
    world.script([say("ab")]);
    let more = json!({ "stream": true, "stream_options": { "include_usage": true }, "echo": true });
    let events = world.events(PATH, None, &request(json!("p"), more)).await;
    let (done, events) = events.split_last().unwrap();
    assert_eq!(done.1, "[DONE]");
    let texts: Vec<_> = events.iter().filter_map(|(_, e)| e["choices"][0]["text"].as_str()).collect();
    assert_eq!(texts, ["p", "a", "b", ""]);
    assert_eq!(events[3].1["choices"][0]["finish_reason"], "stop");
    assert_eq!(events[4].1["usage"]["total_tokens"], 4);
    assert!(events[..4].iter().all(|(_, e)| e["usage"].is_null() && e["object"] == "text_completion"));
}

#[tokio::test]
async fn streamed_logprobs_go_on_with_their_offsets() {
    let world = World::new();
    world.script([say("abc")]);
    let events = world.events(PATH, None, &request(json!("p"), json!({ "stream": true, "logprobs": 0 }))).await;
    let offsets: Vec<_> =
        events.iter().filter_map(|(_, e)| e["choices"][0]["logprobs"]["text_offset"].as_array()).flatten().collect();
    assert_eq!(offsets, [&json!(0), &json!(1), &json!(2)]);
}

#[tokio::test]
async fn in_an_episode_each_prompt_is_a_timeline_trained_once() {
    let world = World::new();
    let agent = world.begin().await;
    world.script([say("one"), say("two"), say("three")]);
    for prompt in [json!(["p", "q"]), json!("p")] {
        let body = request(prompt, json!({ "max_tokens": 9 })).to_string();
        let (status, answer) = world.send("POST", PATH, Some(&agent.key), &body).await;
        assert_eq!(status, 200, "{answer}");
    }
    let rollout = agent.done().await.rollout;
    assert_eq!((rollout.timelines.len(), rollout.turns.len()), (3, 3));
    let trained: usize = rollout.timelines.iter().map(|t| t.loss_mask.iter().filter(|m| **m).count()).sum();
    assert_eq!(trained, "onetwothree".len() + 3);
    let causes: Vec<_> = rollout.turns.iter().filter_map(|t| t.fork_cause.as_deref()).collect();
    assert!(causes.contains(&"the same prompt again"), "{causes:?}");
}

#[tokio::test]
async fn hanging_up_cancels_every_prompt_and_records_none() {
    let world = World::new();
    let url = world.listen().await;
    let agent = world.begin().await;
    // The first prompt is answered long before the reader goes away.
    world.script([say("whole"), Script::Hang(vec![97])]);
    let body = request(json!(["p", "q"]), json!({ "stream": true })).to_string();
    let post = http_client().post(format!("{url}{PATH}")).header("authorization", format!("Bearer {}", agent.key));
    let response = post.header("content-type", "application/json").body(body).send().await.unwrap();
    eventually("both generations run", || world.node.requests.lock().len() == 2).await;
    drop(response);
    eventually("the stream is dropped", || world.node.cancelled.load(Ordering::SeqCst) == 1).await;
    assert!(agent.done().await.rollout.turns.is_empty());
}

#[tokio::test]
async fn what_is_not_honoured_is_refused_by_name() {
    let world = World::new();
    for (more, expected, param) in [
        (json!({ "suffix": "end" }), "unsupported_parameter", "suffix"),
        (json!({ "presence_penalty": 3 }), "invalid_value", "presence_penalty"),
        (json!({ "logit_bias": { "x": 1 } }), "invalid_value", "logit_bias"),
        (json!({ "best_of": 3 }), "unsupported_parameter", "best_of"),
        (json!({ "num_beams": 10 }), "unsupported_parameter", "num_beams"),
        (json!({ "ignore_eos": true }), "unsupported_parameter", "ignore_eos"),
        (json!({ "skip_special_tokens": false }), "unsupported_parameter", "skip_special_tokens"),
        (json!({ "logprobs": 6 }), "invalid_value", "logprobs"),
        (json!({ "max_tokens": 0 }), "invalid_value", "max_tokens"),
        (json!({ "max_new_tokens": 0 }), "invalid_value", "max_new_tokens"),
        (json!({ "max_tokens": 0, "echo": true, "logprobs": 1, "prompt": "" }), "context_length_exceeded", "prompt"),
        (json!({ "max_tokens": 0, "echo": true, "prompt": "x".repeat(1025) }), "context_length_exceeded", "prompt"),
        (json!({ "echo": true, "logprobs": 1, "prompt": "x".repeat(1024) }), "context_length_exceeded", "prompt"),
        (json!({ "echo": true, "logprobs": 1, "prompt": [1, 99999] }), "invalid_value", "prompt"),
        (json!({ "n": 0 }), "invalid_value", "n"),
        (json!({ "n": 3, "prompt": vec!["p"; 64] }), "invalid_value", "n"),
        (json!({ "prompt": [] }), "invalid_value", "prompt"),
        (json!({ "prompt": vec!["p"; 65] }), "invalid_value", "prompt"),
        (json!({ "prompt": ["p", 1] }), "invalid_value", "prompt"),
        (json!({ "prompt": 5 }), "invalid_value", "prompt"),
        (json!({ "prompt": [99999] }), "invalid_value", "prompt"),
        (json!({ "prompt": "" }), "context_length_exceeded", "prompt"),
        (json!({ "prompt": "x".repeat(1024) }), "context_length_exceeded", "prompt"),
        (json!({ "temperature": 3 }), "invalid_value", "temperature"),
        (json!({ "stream_options": {} }), "invalid_value", "stream_options"),
        (json!({ "messages": [] }), "unknown_parameter", "messages"),
    ] {
        let body = request(json!("p"), more);
        let (status, answer) = world.send("POST", PATH, None, &body.to_string()).await;
        let got = (status.as_u16(), code(&answer), answer["error"]["param"].as_str().unwrap_or("none"));
        assert_eq!(got, (400, expected, param), "{body}: {answer}");
    }
    world.script([say("a")]);
    let neutral = json!({
        "suffix": null, "presence_penalty": 0, "frequency_penalty": 0, "logit_bias": {}, "best_of": 1, "echo": false,
        "stop": vec!["never"; 16], "top_p": 1, "top_k": -1, "stream": false, "num_beams": 1, "use_beam_search": false,
        "length_penalty": 1.0, "ignore_eos": false, "min_tokens": 0, "include_stop_str_in_output": false,
        "skip_special_tokens": true, "spaces_between_special_tokens": true, "add_special_tokens": false,
        "max_new_tokens": 300,
    });
    ask(&world, request(json!("p"), neutral)).await;
}
