//! Images in prompts, timelines and receipts. `tests/python/images.py` has them with real engines.

use super::support::{KEY, MODEL, Script, World, request, user};
use super::templates::format;
use serde_json::{Value, json};
use starling_gateway::GatewayConfig;
use starling_gateway::export::{RowDifference, rows};
use starling_gateway::supervised::{tokenize, tokenize_prompt};
use starling_gateway::text::ChatFormat;
use starling_protocol::assignment::Purpose;
use starling_protocol::image::{ImageSpan, png_frame};
use starling_protocol::job::Sampling;
use starling_protocol::rollout::{RolloutError, read_rollout, verify_rollout};

pub(super) const PLACEHOLDER: u32 = 257;
const END: u32 = 256;

/// Like SmolVLM's first template, it renders only lists. It knows no tools, so their results are quoted.
fn vision_format() -> ChatFormat {
    let template = "{% for m in messages %}{{ m.role }}:{% for p in m.content %}{% if p.type == 'text' %}{{ p.text }}\
        {% elif p.type == 'image' and m.role == 'user' %}<image>{% endif %}{% endfor %}</s>{% endfor %}\
        {% if add_generation_prompt %}assistant:{% endif %}";
    format(template, &["</s>", "<image>"])
}

fn world(answer: &[u32]) -> World {
    let world = World::with_format(GatewayConfig::default(), Purpose::Train, Sampling::default(), vision_format());
    world.script((0..99).map(|_| Script::Say([answer, &[END]].concat())));
    world
}

fn url(file: &[u8]) -> String {
    format!("data:image/png;base64,{}", data_encoding::BASE64.encode(file))
}

fn column(file: &[u8]) -> Value {
    json!({ "bytes": data_encoding::BASE64.encode(file), "path": null })
}

fn shown(url: &str) -> Value {
    json!({ "role": "user", "content": [{ "type": "text", "text": "a" }, { "type": "image_url", "image_url": { "url": url } }] })
}

fn screen(number: u8) -> Value {
    shown(&url(&png_frame(3, 1, &[number])))
}

/// The last prompt, with `#` for each placeholder.
fn prompt(world: &World) -> String {
    let character = |id: &u32| u8::try_from(*id).map_or(if *id == END { '|' } else { '#' }, char::from);
    world.last_request().prompt.iter().map(character).collect()
}

#[tokio::test]
async fn equal_text_with_another_image_is_another_timeline_and_a_swapped_hash_breaks_the_receipt() {
    let (world, answer) = (world(&[120]), json!({ "role": "assistant", "content": "x" }));
    let agent = world.begin().await;
    for messages in [json!([screen(1)]), json!([screen(2)]), json!([screen(1), answer, screen(2)])] {
        agent.ask(messages, json!({})).await;
    }
    assert_eq!(prompt(&world), "user:a###|assistant:x|user:a###|assistant:");
    let rollout = agent.done().await.rollout;
    let [long, short] = &rollout.timelines[..] else { panic!("{rollout:?}") };
    assert!(long.tokens.starts_with(&short.tokens) && long.images[1].image == short.images[0].image);
    assert_eq!(long.images.iter().map(ImageSpan::tokens).collect::<Vec<_>>(), [6..9, 28..31]);
    let first = &vision_format().transcript(&rollout.timelines, &rollout.turns)[0][0];
    assert_eq!((&*first.content, &first.images[..]), ("a[image]", &[long.images[0].image.hash][..]));

    let with = |spans: &[ImageSpan]| {
        let mut changed = rollout.clone();
        changed.timelines[1].images = spans.to_vec();
        changed.seal(&KEY).and_then(|sealed| verify_rollout(sealed.id, &sealed.bytes, &KEY))
    };
    assert!(with(&short.images).is_ok());
    assert!(
        [&long.images[..1], &[]].into_iter().all(|spans| matches!(with(spans), Err(RolloutError::BadReceipt { .. })))
    );
    let in_completion = ImageSpan::new(20..21, short.images[0].image);
    assert!(matches!(with(&[short.images[0], in_completion]), Err(RolloutError::Field { .. })));
}

#[tokio::test]
async fn the_first_message_is_the_users_where_roles_are_plain_text() {
    let template = "{% for m in messages %}{{ m.role | capitalize }}:{% if m.content is string %} {{ m.content }}{% else %}\
        {% for p in m.content %}{% if p.type == 'text' %} {{ p.text }}{% else %}<image>{% endif %}{% endfor %}{% endif %}\
        </s>\n{% endfor %}{% if add_generation_prompt %}Assistant:{% endif %}";
    let format = || format(template, &["</s>", "<image>"]);
    let world = World::with_format(GatewayConfig::default(), Purpose::Train, Sampling::default(), format());
    world.script((0..2).map(|_| Script::Say(vec![120, END])));
    let only_image = json!({ "role": "user", "content": [screen(1)["content"][1]] });
    for (message, text) in [(screen(1), "a[image]"), (only_image, "[image]")] {
        let agent = world.begin().await;
        agent.ask(json!([message]), json!({})).await;
        let rollout = agent.done().await.rollout;
        let messages = format().transcript(&rollout.timelines, &rollout.turns).remove(0);
        let said: Vec<_> = messages.iter().map(|it| (&*it.role, &*it.content)).collect();
        assert_eq!(said, [("user", text), ("assistant", "x")]);
    }
}

#[tokio::test]
async fn an_export_names_the_rows_with_images_and_no_others() {
    let world = world(&[120]);
    for (message, expected) in [(screen(1), Some(RowDifference::Images)), (user("a"), None)] {
        let agent = world.begin().await;
        agent.ask(json!([message]), json!({})).await;
        let rows = rows(&vision_format(), &agent.done().await.rollout);
        assert_eq!(Vec::from_iter(rows.iter().map(|row| row.difference)), [expected]);
    }
}

#[tokio::test]
async fn a_tree_of_timelines_keeps_their_images() {
    let world = world(&[120]);
    let agent = world.begin().await;
    for number in 0..6 {
        agent.ask(json!([shown(&url(&png_frame(5000, 1, &[number])))]), json!({})).await;
    }
    let rollout = agent.done().await.rollout;
    let read = read_rollout(&rollout.seal(&KEY).unwrap().bytes).unwrap();
    assert!(read.timelines.images().len() == 6 && !read.timelines.is_expanded() && read == rollout);
}

#[tokio::test]
async fn a_placeholder_in_a_text_or_in_a_completion_is_no_image() {
    let (world, answer) = (world(&[PLACEHOLDER]), json!({ "role": "assistant", "content": "" }));
    let agent = world.begin().await;
    agent.ask(json!([user("<image>")]), json!({})).await;
    agent.ask(json!([user("<image>"), answer, screen(1)]), json!({})).await;
    assert_eq!(prompt(&world), "user:<image>|assistant:|user:a###|assistant:");
    assert_eq!(
        agent.done().await.rollout.turns[1].fork_cause.as_deref(),
        Some("the model wrote the placeholder of an image")
    );
}

#[tokio::test]
async fn the_image_of_a_tool_reaches_the_model_through_each_api() {
    let (world, url) = (world(&[120]), url(&png_frame(3, 1, b"")));
    let source = json!({ "type": "base64", "media_type": "image/png", "data": url.split(',').nth(1) });
    let chat = json!({ "role": "tool", "tool_call_id": "c", "content": shown(&url)["content"] });
    let output = json!([{ "type": "input_text", "text": "a" }, { "type": "input_image", "image_url": url }]);
    let content = json!([{ "type": "text", "text": "a" }, { "type": "image", "source": source }]);
    let result =
        json!({ "role": "user", "content": [{ "type": "tool_result", "tool_use_id": "c", "content": content }] });
    for (path, body) in [
        ("/v1/chat/completions", json!({ "model": MODEL, "messages": [chat] })),
        (
            "/v1/responses",
            json!({ "model": MODEL, "input": [{ "type": "function_call_output", "call_id": "c", "output": output }] }),
        ),
        ("/v1/messages", json!({ "model": MODEL, "max_tokens": 9, "messages": [result] })),
    ] {
        let (status, answer) = world.send("POST", path, Some(&world.begin().await.key), &body.to_string()).await;
        assert_eq!(
            (status.as_u16(), &*prompt(&world)),
            (200, "user:<tool_response>\na###\n</tool_response>|assistant:"),
            "{answer}"
        );
    }
}

#[tokio::test]
async fn a_template_that_drops_the_images_of_tools_gets_them_in_the_next_message_of_the_user() {
    let template = "{% if tools %}{{ tools | tojson }}{% endif %}{% for m in messages %}{{ m.role }}:\
        {% if m.content is string %}{{ m.content }}{% elif m.content %}{% for p in m.content %}\
        {% if p.type == 'text' %}{{ p.text }}{% elif m.role == 'user' %}<image>{% endif %}{% endfor %}{% endif %}\
        {% for c in m.tool_calls or [] %}<tool_call>{{ c.function | tojson }}</tool_call>{% endfor %}</s>{% endfor %}\
        {% if add_generation_prompt %}assistant:{% endif %}";
    let format = format(template, &["</s>", "<image>"]);
    let world = World::with_format(GatewayConfig::default(), Purpose::Train, Sampling::default(), format);
    world.script((0..2).map(|_| Script::Say(vec![120, END])));
    let result = |number| json!({ "role": "tool", "tool_call_id": "c", "content": screen(number)["content"] });
    for (messages, expected) in [
        (json!([result(1), result(2)]), "tool:a|tool:a|user:######|assistant:"),
        (json!([result(1), screen(2)]), "tool:a|user:###a###|assistant:"),
    ] {
        world.begin().await.ask(messages, json!({})).await;
        assert_eq!(prompt(&world), expected);
    }
}

#[tokio::test]
async fn a_bad_image_is_refused_with_its_place_and_its_cause() {
    let world = world(&[120]);
    let agent = world.begin().await;
    for (messages, place, cause) in [
        (vec![shown("https://example.org/a.png")], 0, "got a URL"),
        (vec![screen(1), shown(&url(&png_frame(3, 1, b"")[..30]))], 1, "cut off after 30 bytes"),
        (vec![shown(&url(&png_frame(9000, 9000, b"")))], 0, "got 9000 × 9000"),
        (vec![shown(&url(b"GIF89a, and so on"))], 0, "PNG, JPEG or WebP"),
        (vec![shown("data:image/png;base64,b'AAAA'")], 0, "expected base64"),
        (vec![screen(1); 130], 128, "got 130"),
    ] {
        let (status, answer) = agent.chat(request(messages.into(), json!({}))).await;
        let message = answer["error"]["message"].as_str().unwrap();
        assert!(
            status == 400 && message.starts_with(&format!("`messages[{place}].content[1]`")) && message.contains(cause),
            "{answer}"
        );
    }
}

#[tokio::test]
async fn a_job_with_a_teacher_refuses_images() {
    let world = world(&[120]);
    *world.node.has_teacher.lock() = true;
    let (status, answer) = world.begin().await.chat(request(json!([screen(1)]), json!({}))).await;
    assert!(status == 400 && answer.to_string().contains("a job with a teacher takes no images"), "{answer}");
}

#[test]
fn rows_with_images_are_prompts_and_no_transcripts() {
    let (format, image) = (vision_format(), column(&png_frame(3, 1, &[0])));
    let prompt = tokenize_prompt(
        &format,
        &json!({ "prompt": [user("q")], "images": [image, image] }).to_string(),
        &[],
        &Default::default(),
        |_| true,
    )
    .unwrap();
    assert!(
        format.decode_all(&prompt.sequences[0].tokens).starts_with("user:<image><image>q")
            && prompt.unused_columns.is_empty()
    );
    let (asked, answer) =
        (json!({ "role": "user", "content": [{ "type": "image" }] }), json!({ "role": "assistant", "content": "x" }));
    assert!(
        tokenize_prompt(&format, &json!({ "prompt": [asked] }).to_string(), &[], &Default::default(), |_| true)
            .unwrap_err()
            .to_string()
            .contains("got 0")
    );
    let with_column = |image: Value| json!({ "messages": [user("q"), answer], "image": image });
    for row in [json!({ "messages": [asked, answer] }), with_column(image), with_column("cat.png".into())] {
        assert!(
            tokenize(&format, &row.to_string()).unwrap_err().to_string().contains("transcripts cannot have images")
        );
    }
}

#[test]
fn a_task_whose_image_paths_would_stay_unopened_is_refused() {
    let check = |image: Value| {
        let row = json!({ "prompt": [user("q")], "image": image }).to_string();
        starling_gateway::supervised::check_prompt_images(&vision_format(), &row).map_err(|error| error.to_string())
    };
    for path in [json!("cat.PNG"), json!(["https://example.org/7"]), json!({ "bytes": null, "path": "a/cat.jpg" })] {
        assert!(check(path).unwrap_err().starts_with("column `image`: expected images"));
    }
    for other in [column(&png_frame(3, 1, &[0])), json!("python:3.12"), json!([]), Value::Null] {
        assert_eq!(check(other), Ok(()));
    }
}

#[test]
fn a_preview_places_and_checks_images_as_an_episode_will() {
    let format = vision_format();
    let file = png_frame(3, 1, &[0]);
    let preview = |role: &str, text: &str, images: &[Value]| {
        let row = json!({ "prompt": [{ "role": role, "content": text }], "images": images });
        tokenize_prompt(&format, &row.to_string(), &[], &Default::default(), |_| true)
    };
    for (role, text, images, expected) in [
        ("user", "a<image>b", &[column(&file)][..], "user:a<image>b</s>"),
        ("User", "q", &[column(&file)], "user:<image>q</s>"),
        ("user", "q", &[], "user:q</s>"),
    ] {
        let prompt = preview(role, text, images).unwrap();
        assert_eq!(format.decode_all(&prompt.sequences[0].tokens), format!("{expected}assistant:"));
        assert!(prompt.unused_columns.is_empty());
    }
    for broken in [&b"GIF89a"[..], &file[..file.len() - 14]] {
        assert!(preview("user", "q", &[column(broken)]).unwrap_err().to_string().contains("`images`"));
    }
}

#[test]
fn capitalized_headings_name_the_same_columns() {
    let tokens = |row: Value| tokenize(&vision_format(), &row.to_string()).unwrap().sequences[0].tokens.clone();
    assert_eq!(
        tokens(json!({ "Instruction": "q", "Output": "a" })),
        tokens(json!({ "instruction": "q", "output": "a" }))
    );
}
