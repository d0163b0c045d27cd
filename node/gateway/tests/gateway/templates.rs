//! Chat templates against `transformers` (`tests/goldens/make_templates.py`): equal prompts, and a tool call with its
//! result through every API.

use super::support::{MODEL, Script, World, calc, events, user};
use serde_json::{Value, json};
use starling_gateway::GatewayConfig;
use starling_gateway::text::{ChatFormat, ModelFiles, TemplateProblem, ToolFormat, byte_model};
use starling_protocol::assignment::Purpose;
use starling_protocol::job::Sampling;
use std::path::{Path, PathBuf};
use std::process::Command;

const CHAT: &str = "/v1/chat/completions";
const RESPONSES: &str = "/v1/responses";
const MESSAGES: &str = "/v1/messages";
const RESULT_OPEN: &str = "<|tool_response>";

pub(super) fn goldens() -> PathBuf {
    starling_fixtures::repository().join("tests/goldens")
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// A model with a token for each byte and these special tokens, of which `</s>` and `<|eom_id|>` end a completion.
pub(super) fn format(template: &str, specials: &[&str]) -> ChatFormat {
    format_with(template, specials, &["<|eom_id|>"], &Value::Null)
}

pub(super) fn tokenizer(specials: &[&str]) -> String {
    let mut tokenizer: Value = serde_json::from_str(&byte_model::tokenizer_json()).unwrap();
    let added = specials.iter().zip(256..).map(|(special, id)| {
        let mut token = tokenizer["added_tokens"][0].clone();
        (token["id"], token["content"]) = (json!(id), json!(special));
        token
    });
    tokenizer["added_tokens"] = added.collect();
    tokenizer.to_string()
}

pub(super) fn format_with(template: &str, specials: &[&str], stops: &[&str], response_template: &Value) -> ChatFormat {
    let stops: Vec<_> = specials.iter().zip(256..).filter(|(it, _)| stops.contains(it)).map(|(_, id)| id).collect();
    let about = json!({ "bos_token": "<s>", "eos_token": "</s>", "response_template": response_template });
    ChatFormat::new(&ModelFiles {
        tokenizer: tokenizer(specials).as_bytes(),
        tokenizer_config: Some(about.to_string().as_bytes()),
        chat_template: Some(template.as_bytes()),
        config: json!({ "max_position_embeddings": 8192, "eos_token_id": stops }).to_string().as_bytes(),
        generation_config: None,
        image_token: specials.iter().zip(256..).find(|(special, _)| **special == "<image>").map(|(_, id)| id),
    })
    .unwrap()
}

pub(super) const SPECIALS: [&str; 6] = ["</s>", "<|end|>", "<|system|>", "<|user|>", "<|assistant|>", "<|tool|>"];

pub(super) fn own(name: &str) -> String {
    std::fs::read_to_string(goldens().join(format!("templates/{name}.jinja"))).unwrap()
}

pub(super) struct Model {
    pub(super) world: World,
    pub(super) format: ChatFormat,
}

/// The parts of a completion, in whichever API they came.
#[derive(Debug, Default)]
pub(super) struct Reply {
    pub(super) reasoning: String,
    pub(super) content: String,
    id: String,
    pub(super) name: String,
    pub(super) arguments: String,
}

impl Reply {
    /// Adds a message, an item, a block or a part of one.
    fn add(&mut self, part: &Value) {
        let function = &part["tool_calls"][0]["function"];
        let input = part.get("input").filter(|input| **input != json!({})).map(Value::to_string).unwrap_or_default();
        let (item, delta) = (text(&part["content"][0]["text"]), text(&part["delta"]));
        match text(&part["type"]) {
            "reasoning" | "response.reasoning_text.delta" => self.reasoning.extend([item, delta]),
            "message" | "response.output_text.delta" => self.content.extend([item, delta]),
            "response.function_call_arguments.delta" => self.arguments += delta,
            "function_call" => self.id += text(&part["call_id"]),
            "tool_use" => self.id += text(&part["id"]),
            _ => self.id += text(&part["tool_calls"][0]["id"]),
        }
        self.reasoning.extend([text(&part["reasoning_content"]), text(&part["thinking"])]);
        self.content.extend([text(&part["content"]), text(&part["text"])]);
        self.name.extend([text(&function["name"]), text(&part["name"])]);
        self.arguments.extend([&function["arguments"], &part["arguments"], &part["partial_json"]].map(text));
        self.arguments += &input;
    }

    fn of(body: &str, stream: bool) -> Self {
        let mut reply = Self::default();
        if !stream {
            let body: Value = serde_json::from_str(body).unwrap();
            let parts = list(&body["output"]).iter().chain(list(&body["content"]));
            parts.chain([&body["choices"][0]["message"]]).for_each(|part| reply.add(part));
            return reply;
        }
        for (name, event) in events(body) {
            match name.as_str() {
                "" => reply.add(&event["choices"][0]["delta"]),
                "response.output_item.added" => reply.add(&event["item"]),
                "content_block_start" => reply.add(&event["content_block"]),
                "content_block_delta" => reply.add(&event["delta"]),
                name if name.starts_with("response.") && name.ends_with(".delta") => reply.add(&event),
                _ => {}
            }
        }
        reply
    }
}

/// The question with a tool in the API at `path`, followed by `call` and its result.
pub(super) fn request(path: &str, function: &Value, thinking: &Value, call: Option<&Reply>) -> Value {
    let mut messages = vec![user("Weather?")];
    if let Some(Reply { reasoning, id, name, arguments, .. }) = call {
        let reasoning = Some(reasoning).filter(|reasoning| !reasoning.is_empty());
        match path {
            CHAT => {
                let call =
                    json!({ "id": id, "type": "function", "function": { "name": name, "arguments": arguments } });
                messages.push(json!({ "role": "assistant", "reasoning_content": reasoning, "tool_calls": [call] }));
                messages.push(json!({ "role": "tool", "tool_call_id": id, "content": "Rain." }));
            }
            RESPONSES => {
                let item =
                    |text| json!({ "type": "reasoning", "content": [{ "type": "reasoning_text", "text": text }] });
                messages.extend(reasoning.map(item));
                messages.push(json!({ "type": "function_call", "call_id": id, "name": name, "arguments": arguments }));
                messages.push(json!({ "type": "function_call_output", "call_id": id, "output": "Rain." }));
            }
            _ => {
                let input: Value = serde_json::from_str(arguments).unwrap();
                let mut blocks = Vec::from_iter(reasoning.map(|text| json!({ "type": "thinking", "thinking": text })));
                blocks.push(json!({ "type": "tool_use", "id": id, "name": name, "input": input }));
                let result = json!({ "type": "tool_result", "tool_use_id": id, "content": "Rain." });
                messages.push(json!({ "role": "assistant", "content": blocks }));
                messages.push(json!({ "role": "user", "content": [result] }));
            }
        }
    }
    let Some(function) = function.as_object() else { panic!("{function}") };
    let (name, description, parameters) = (&function["name"], &function["description"], &function["parameters"]);
    let kwargs = thinking.as_bool().map(|on| json!({ "enable_thinking": on }));
    match path {
        CHAT => json!({ "messages": messages, "chat_template_kwargs": kwargs, "max_tokens": 1000,
            "tools": [{ "type": "function", "function": function }] }),
        RESPONSES => json!({ "input": messages, "chat_template_kwargs": kwargs, "max_output_tokens": 1000,
            "tools": [{ "type": "function", "name": name, "description": description, "parameters": parameters }] }),
        _ => json!({ "messages": messages, "max_tokens": 1000,
            "thinking": thinking.as_bool().map(|on| json!({ "type": if on { "adaptive" } else { "disabled" } })),
            "tools": [{ "name": name, "description": description, "input_schema": parameters }] }),
    }
}

impl Model {
    fn new(template: &str, specials: &[&str]) -> Self {
        Self::of(|| format(template, specials))
    }

    pub(super) fn of(format: impl Fn() -> ChatFormat) -> Self {
        let world = World::with_format(GatewayConfig::default(), Purpose::Train, Sampling::default(), format());
        Self { world, format: format() }
    }

    /// Lets the model answer with `completion`. Returns the prompt that it got, and the reply.
    pub(super) async fn ask(
        &self,
        path: &str,
        key: Option<&str>,
        mut body: Value,
        completion: &str,
    ) -> (String, Reply) {
        body["model"] = json!(MODEL);
        self.world.script([Script::Say(self.format.encode(completion).unwrap())]);
        let bearer = key.map(|key| format!("Bearer {key}"));
        let headers = Vec::from_iter(bearer.as_deref().map(|bearer| ("authorization", bearer)));
        let (status, _, response) = self.world.post(path, &headers, &body).await;
        assert_eq!(status, 200, "{body}: {response}");
        (self.format.decode_all(&self.world.last_request().prompt), Reply::of(&response, body["stream"] == true))
    }

    async fn check_prompt(&self, name: &str, cases: &Value, case: &Value) {
        let mut messages = cases["conversations"][text(&case["conversation"])].clone();
        let calls = messages.as_array_mut().unwrap().iter_mut().filter_map(|m| m.get_mut("tool_calls")?.as_array_mut());
        for call in calls.flatten() {
            call["function"]["arguments"] = call["function"]["arguments"].to_string().into();
        }
        let kwargs = case["thinking"].as_bool().map(|on| json!({ "enable_thinking": on }));
        let tools = (case["tools"] == true).then_some(&cases["tools"]);
        let body = json!({ "messages": messages, "tools": tools, "chat_template_kwargs": kwargs });
        let (prompt, _) = self.ask(CHAT, None, body, "a</s>").await;
        let what = format!("{name}: {}, tools {}, thinking {}", case["conversation"], case["tools"], case["thinking"]);
        assert_eq!(prompt, [&case["text"], &case["closing"]].map(text).concat(), "{what}");
    }

    /// A call that ends with the token `end`, its result, and the completion after that.
    async fn check_round_trip(
        &self,
        name: &str,
        cases: &Value,
        trip: &Value,
        (path, stream, in_episode, end): Way<'_>,
    ) {
        let what =
            format!("{name}: {path}, thinking {}, stream {stream}, episode {in_episode}, {end}", trip["thinking"]);
        let agent = if in_episode { Some(self.world.begin().await) } else { None };
        let key = agent.as_ref().map(|agent| agent.key.as_str());
        let body = |call| {
            let mut body = request(path, &cases["tools"][0]["function"], &trip["thinking"], call);
            body["stream"] = json!(stream);
            body
        };
        let completion = [text(&trip["completion"]), end].concat();
        let (first, call) = self.ask(path, key, body(None), &completion).await;
        assert_eq!(first, text(&trip["first"]), "{what}");
        // The Messages API returns reasoning only on request.
        let is_hidden = path == MESSAGES && trip["thinking"].is_null();
        let reasoning = if is_hidden { "" } else { text(&trip["reasoning"]) };
        assert_eq!([&call.reasoning, &call.content, &call.name], [reasoning, "", "forecast"], "{what}");
        assert_eq!(serde_json::from_str::<Value>(&call.arguments).unwrap(), cases["arguments"], "{what}");

        let expected = match trip["continuation"].as_str().filter(|_| in_episode) {
            // Results keep their opening if the model has ended its calls with another token.
            Some(continuation) if trip["end"] == RESULT_OPEN && end != RESULT_OPEN => {
                [&first, &completion, RESULT_OPEN, continuation].concat()
            }
            Some(continuation) => [&first, &completion, continuation].concat(),
            None => text(&trip[if is_hidden { "second_without_reasoning" } else { "second" }]).to_owned(),
        };
        let closing = match expected.trim_end() {
            prompt if prompt.ends_with("<think>") => "So.\n</think>\n\n",
            prompt if prompt.ends_with("<|channel>thought") => "So.\n<channel|>",
            _ => "",
        };
        let (mut second, answer) = self.ask(path, key, body(Some(&call)), &format!("{closing}It rains.{end}")).await;
        // The node makes the call's id.
        let id = text(&cases["id"]);
        if let Some(own) = expected.rfind(id).and_then(|at| second.get(at..at + id.len())) {
            assert!(own.bytes().all(|byte| byte.is_ascii_alphanumeric()), "{what}: {own}");
            second = second.replace(own, id);
        }
        assert_eq!(second, expected, "{what}");
        assert_eq!(answer.content, "It rains.", "{what}");
        let Some(agent) = agent else { return };
        let rollout = agent.done().await.rollout;
        assert_eq!(rollout.turns[1].fork_cause.is_none(), trip["continuation"].is_string(), "{what}");
        let transcript = self.format.transcript(&rollout.timelines, &rollout.turns).concat();
        let turn = |turn| transcript.iter().find(|message| message.turn == Some(turn)).unwrap();
        assert_eq!([&turn(0).reasoning, &turn(0).tool_calls[0].name], [text(&trip["reasoning"]), "forecast"], "{what}");
        assert_eq!(turn(1).content, "It rains.", "{what}");
        if (path, stream) == (CHAT, false) && trip["end"] == end {
            let row = serde_json::from_str(&body(Some(&call)).to_string().replace(&call.id, id)).unwrap();
            self.check_transcript(&what, row, [&first, &completion], end).await;
        }
    }

    /// The transcript of a round trip trains on the call that transformers renders, and has the prompts of an episode
    /// in which the model samples its answers.
    async fn check_transcript(&self, what: &str, mut row: Value, first_turn: [&str; 2], end: &str) {
        let mut asked = vec![row.clone(), row.clone()];
        asked[0]["messages"].as_array_mut().unwrap().truncate(1);
        row["messages"].as_array_mut().unwrap().push(json!({ "role": "assistant", "content": "It rains." }));
        let sequences = starling_gateway::supervised::tokenize(&self.format, &row.to_string()).unwrap().sequences;
        let turns = sequences.iter().flat_map(|sequence| {
            let text = |range: std::ops::Range<usize>| self.format.decode_all(&sequence.tokens[range]);
            sequence.trained.iter().map(move |(start, end)| [text(0..*start), text(*start..*end)])
        });
        let turns: Vec<_> = turns.collect();
        assert_eq!(turns.len(), 2, "{what}");
        let dense = |text: &str| text.replace(['\n', ' '], "");
        assert_eq!([&turns[0][0], &dense(&turns[0][1])], [first_turn[0], &dense(first_turn[1])], "{what}, {end}");
        let agent = self.world.begin().await;
        for (body, [prompt, answer]) in asked.into_iter().zip(&turns) {
            let (got, reply) = self.ask(CHAT, Some(&agent.key), body, answer).await;
            assert_eq!(&got, prompt, "{what}");
            assert!(reply.name == "forecast" || reply.content == "It rains.", "{what}: {reply:?}");
        }
        agent.done().await;
    }
}

/// The API, whether it streams, whether the calls are in an episode, and the end token that the model samples.
type Way<'a> = (&'a str, bool, bool, &'a str);

/// Checks the `cases` of the templates in `dir`, and prints how many there were.
async fn check(dir: &Path, cases: &Value) {
    let templates = cases["templates"].as_object().unwrap();
    assert!(!templates.is_empty(), "expected *.jinja files in {}", dir.display());
    let (mut prompts, mut rewritten, mut closed, mut trips) = (0, 0, 0, 0);
    for (name, of_template) in templates {
        let specials: Vec<_> = list(&of_template["specials"]).iter().map(text).collect();
        let model = Model::new(&std::fs::read_to_string(dir.join(name)).unwrap(), &specials);
        assert_eq!(model.format.problems(), [], "{name}");
        for case in list(&of_template["prompts"]) {
            model.check_prompt(name, cases, case).await;
            prompts += 1;
            rewritten += usize::from(case["rewritten"] == true);
            closed += usize::from(case["closing"] != "");
        }
        let ends: Vec<_> = model.format.stop_ids().iter().map(|id| model.format.special(*id).unwrap()).collect();
        for trip in list(&of_template["round_trips"]) {
            for (path, stream) in [CHAT, RESPONSES, MESSAGES].into_iter().flat_map(|path| [(path, false), (path, true)])
            {
                let in_episode = ends.iter().map(|end| (true, *end));
                for (in_episode, end) in in_episode.chain([(false, text(&trip["end"]))]) {
                    model.check_round_trip(name, cases, trip, (path, stream, in_episode, end)).await;
                    trips += 1;
                }
            }
        }
        eprintln!("{name}: tool calls in the format {}", model.format.tool_format().name());
    }
    eprintln!(
        "{} templates: {prompts} prompts are equal ({rewritten} on rewritten messages, {closed} but for the reasoning \
         that the node closes), and {trips} tool calls make the round trip",
        templates.len()
    );
}

#[tokio::test]
async fn prompts_and_tool_calls_agree_with_transformers() {
    let cases = serde_json::from_slice(&std::fs::read(goldens().join("templates.json")).unwrap()).unwrap();
    check(&goldens().join("templates"), &cases).await;
}

#[tokio::test]
#[ignore = "needs STARLING_TEST_TEMPLATES (*.jinja files) and STARLING_TEST_PYTHON_TRANSFORMERS: `make acceptance` runs it"]
async fn the_templates_of_a_directory_agree_with_transformers() {
    let [dir, python] = ["STARLING_TEST_TEMPLATES", "STARLING_TEST_PYTHON_TRANSFORMERS"]
        .map(|name| PathBuf::from(std::env::var_os(name).unwrap_or_else(|| panic!("{name} is not set"))));
    let made = Command::new(python).arg(goldens().join("make_templates.py")).arg(&dir).arg("--every").output().unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    check(&dir, &serde_json::from_slice(&made.stdout).unwrap()).await;
}

#[test]
fn a_modelfile_has_a_template_only_where_fixed_text_surrounds_json_calls() {
    let modelfile = |name: &str| starling_gateway::modelfile(&format(&own(name), &SPECIALS), "FROM .");
    let plain = modelfile("no_tools");
    for part in [
        "You can call these functions:",
        "{{ json $tool.Function }}",
        "{{- if .ToolCalls }}{\"name\": \"{{",
        "stop \"</s>\"",
    ] {
        assert!(plain.contains(part), "{part} in {plain}");
    }
    assert!(modelfile("xml_lines").ends_with("FROM .\n"));
}

#[test]
fn a_modelfile_says_what_current_servers_need() {
    let notes = |name: &str, weights: &str| {
        let file = starling_gateway::modelfile(&format(&own(name), &SPECIALS), weights);
        ["the format `gguf`", "`return` schema"].map(|note| file.contains(note))
    };
    assert_eq!(notes("no_tools", "FROM ."), [true, true]);
    assert_eq!(notes("no_tools", "FROM ./base/model.gguf\nADAPTER ./adapter.gguf"), [true, true]);
    assert_eq!(notes("../call_templates/lfm2", "FROM ./model.gguf"), [false, false]);
}

/// Gemma 4's template would move the text beside calls behind their results, and end the turn there.
#[tokio::test]
async fn an_episode_goes_on_within_gemmas_turn_with_the_tokens_that_were_sampled() {
    let tags = ["</s>", "<|turn>", "<turn|>", "<|channel>", "<channel|>", "<|tool_call>", "<tool_call|>", "<|\"|>"];
    let model = Model::new(&own("results_in_turn"), &[&tags[..], &[RESULT_OPEN, "<tool_response|>"]].concat());
    let call = |x: &str| format!("<|tool_call>call:calc{{x:<|\"|>{x}<|\"|>}}<tool_call|>");
    for thinking in [false, true] {
        let agent = model.world.begin().await;
        let (mut messages, mut history) = (vec![user("q")], String::new());
        let (open, close) = if thinking { ("<|channel>thought\n", "Hm.<channel|>") } else { ("", "") };
        let result = format!("response:calc{{value:<|\"|>2<|\"|>}}<tool_response|>{open}");
        let completions = [
            format!("{open}{close}First:{}{RESULT_OPEN}", call("1+1")),
            format!("{close}Again:{}{RESULT_OPEN}", call("3-1")),
            format!("{close}Two.<turn|>"),
        ];
        for completion in completions {
            let kwargs = json!({ "enable_thinking": thinking });
            let body =
                json!({ "messages": messages, "tools": calc(), "chat_template_kwargs": kwargs, "max_tokens": 200 });
            let (prompt, reply) = model.ask(CHAT, Some(&agent.key), body, &completion).await;
            assert!(history.is_empty() || prompt == history + &result, "{prompt}");
            history = prompt + &completion;
            let call = json!({ "id": reply.id, "type": "function", "function": { "name": reply.name, "arguments": reply.arguments } });
            messages.push(json!({ "role": "assistant", "content": reply.content, "tool_calls": [call] }));
            messages.push(json!({ "role": "tool", "tool_call_id": reply.id, "content": "2" }));
        }
        let rollout = agent.done().await.rollout;
        let [transcript] = &model.format.transcript(&rollout.timelines, &rollout.turns)[..] else { panic!("forked") };
        let said: Vec<_> = transcript[1..].iter().map(|m| format!("{}: {}", m.role, m.content)).collect();
        assert_eq!(
            said,
            ["user: q", "assistant: First:", "tool: 2", "assistant: Again:", "tool: 2", "assistant: Two."]
        );
    }
}

#[tokio::test]
async fn an_effort_sets_the_variable_that_the_template_reads() {
    let effort = own("no_tools") + "{{ reasoning_effort }}";
    let renamed = own("opens_on_request").replace("enable_thinking", "thinking");
    for (template, wish, end) in [
        (own("opens_on_request"), json!({ "reasoning_effort": "low" }), "<|assistant|><think>\n"),
        (
            own("switch_in_system"),
            json!({ "reasoning_effort": "none" }),
            "Do not reason.<|end|><|user|>q<|end|><|assistant|>",
        ),
        (renamed, json!({ "chat_template_kwargs": { "enable_thinking": true } }), "<|assistant|><think>\n"),
        (effort, json!({ "reasoning_effort": "none" }), "<|assistant|>none"),
    ] {
        let mut body = wish.clone();
        body["messages"] = json!([user("q")]);
        let (prompt, _) = Model::new(&template, &SPECIALS).ask(CHAT, None, body, "a</s>").await;
        assert!(prompt.ends_with(end), "{wish}: {prompt}");
    }
}

#[tokio::test]
async fn a_grammar_begins_where_its_prompt_ends() {
    let (opens, system) =
        (Model::new(&own("opens_on_request"), &SPECIALS), Model::new(&own("switch_in_system"), &SPECIALS));
    for (model, on, start) in [
        (&opens, true, "start: thoughts GAP? answer"),
        (&opens, false, "start: answer"),
        (&system, true, "start: (thoughts GAP?)? answer"),
        (&system, false, "start: answer"),
    ] {
        let body = json!({ "messages": [user("q")], "tools": calc(), "tool_choice": "required",
            "chat_template_kwargs": { "enable_thinking": on } });
        model.ask(CHAT, None, body, "a</s>").await;
        let grammar = model.world.last_request().grammar.unwrap();
        assert!(grammar.lines().any(|line| line == start), "{grammar}");
    }
}

#[test]
fn the_format_of_calls_is_the_one_that_the_template_renders() {
    let specials = [&SPECIALS[..], &["[TOOL_CALLS]"]].concat();
    for (name, expected) in [
        ("xml_lines", ToolFormat::QwenXml),
        ("xml_attributes", ToolFormat::MiniCpmXml),
        ("results_in_turn", ToolFormat::Gemma4),
        ("short_ids", ToolFormat::Mistral),
        ("one_call", ToolFormat::Llama3),
        ("tools_without_calls", ToolFormat::Hermes),
        ("no_tools", ToolFormat::Json),
    ] {
        assert_eq!(format(&own(name), &specials).tool_format(), expected, "{name}");
    }
}

#[test]
fn defects_of_a_template_are_named_when_it_is_loaded() {
    let problems = |template: String| format(&template, &SPECIALS).problems().to_vec();
    let fails = |condition: &str| format!("{}{{{{ raise_exception('no') if {condition} }}}}", own("xml_lines"));
    // Text that ends every message is no part of a call.
    assert_eq!(problems(own("xml_lines").replace("<|end|>", "END")), []);
    assert_eq!(problems(fails("add_generation_prompt")), [TemplateProblem::Prompt("no".into())]);
    assert_eq!(problems(fails("tools")), [TemplateProblem::Tools("no".into())]);
    assert_eq!(problems(fails("messages[-1].tool_calls")), [TemplateProblem::Calls("no".into())]);
    let [problem] = &problems(own("xml_attributes").replace("function name", "invoke name"))[..] else { panic!() };
    let expected = r#"the chat template renders tool calls that the `json` parser cannot read: "<invoke name="#;
    assert!(problem.to_string().starts_with(expected), "{problem}");
}
