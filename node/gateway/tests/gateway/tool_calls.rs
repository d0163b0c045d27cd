//! Random tool calls, rendered by a chat template and parsed back: with our own template for each syntax, and with all
//! templates of TRL.

use super::support::user;
use super::templates::{Model, format_with, goldens, request, tokenizer};
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use regex::Regex;
use serde_json::{Value, json};
use starling_compute::Grammars;
use starling_gateway::supervised::tokenize;
use starling_gateway::text::{
    ChatFormat, Form, Function, Piece, TemplateContext, TemplateProblem, TemplateValue, ToolFormat, byte_model,
};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

const NAMES: [&str; 3] = ["forecast", "forecast_all", "mcp__web-search__get"];
const REASONING: &str = "Let me look.";
/// The tokens at which the families' `generation_config.json` stops, where their templates do not show them.
const STOPS: [&str; 4] = ["<|eom_id|>", "<|content_model_end_sampling|>", "<｜end▁of▁sentence｜>", "<|im_end|>"];
static SPECIAL: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#"<\|\w+\|>|<｜[^｜ ]+｜>|<\w+_of_turn>|\[/?[A-Z_]{4,}\]|<\|\w+>|<\w+\|>|<\|"\|>|</assistant>|<image>|<end_of_utterance>"#)
        .unwrap()
});

type Calls = Vec<(String, Value)>;

pub(super) fn function(name: &str) -> Value {
    let types = [("a", "string"), ("b", "integer"), ("c", "boolean"), ("d", "array"), ("e", "object")];
    let properties: Value =
        types.into_iter().map(|(key, kind)| (key, json!({ "type": kind, "description": "Any." }))).collect();
    json!({ "name": name, "description": "Looks up.", "parameters": { "type": "object", "properties": properties } })
}

fn any_calls(with_escapes: bool) -> impl Strategy<Value = Calls> {
    let mut parts =
        vec!["x", "42", "true", " ", "\n", "é🙂", "<", "</", ">", "&", "{", "}", "[", "]", ",", ":", "f(1)"];
    parts.extend(["\\", "\\n", "'", "\""].into_iter().filter(|_| with_escapes));
    let text = || prop::collection::vec(prop::sample::select(parts.clone()), 0..6).prop_map(|parts| parts.concat());
    let values = (text(), any::<i32>(), any::<bool>(), text(), any::<[bool; 5]>());
    let arguments = values.prop_map(|(a, b, c, inner, given)| {
        let all = [json!(a), json!(b), json!(c), json!([inner, [1.5]]), json!({ "k": { "l": inner, "m": false } })];
        ["a", "b", "c", "d", "e"]
            .into_iter()
            .zip(all)
            .zip(given)
            .filter(|(_, given)| *given)
            .map(|(it, _)| it)
            .collect()
    });
    prop::collection::vec((prop::sample::select(&NAMES[..]).prop_map(str::to_owned), arguments), 1..4)
}

pub(super) fn templates_in(directory: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "jinja"));
    paths.sort();
    paths
}

pub(super) struct Family {
    pub(super) name: String,
    pub(super) model: Model,
    grammars: Grammars,
}

/// What a parser has found. Only complete calls count.
#[derive(Debug, Default, PartialEq)]
struct Parsed {
    reasoning: String,
    content: String,
    calls: Calls,
}

impl Family {
    pub(super) fn load(path: &Path) -> Self {
        let source = std::fs::read_to_string(path).unwrap();
        let mut specials: Vec<_> =
            SPECIAL.find_iter(&source).map(|it| it.as_str()).filter(|it| *it != "[CDATA]").collect();
        specials.extend(["<s>", "</s>", "<|user|>", "<|tool|>"]);
        specials.sort_unstable();
        specials.dedup();
        let stops = if source.contains("<|observation|>") { &["<|user|>"][..] } else { &STOPS };
        // Each stands under a text that only the chat templates of its family contain.
        let described = std::fs::read(goldens().join("call_templates/response_templates.json")).unwrap();
        let described: serde_json::Map<String, Value> = serde_json::from_slice(&described).unwrap();
        let described = described.iter().find(|(mark, _)| source.contains(*mark)).map_or(&Value::Null, |(_, it)| it);
        Self {
            name: path.file_stem().unwrap().to_str().unwrap().to_owned(),
            model: Model::of(|| format_with(&source, &specials, stops, described)),
            grammars: Grammars::new(tokenizer(&specials).as_bytes()).unwrap(),
        }
    }

    pub(super) fn own(name: &str) -> Self {
        Self::load(&goldens().join(format!("call_templates/{name}.jinja")))
    }

    pub(super) fn embedded() -> Self {
        let model = Model::of(|| starling_gateway::null::byte_format(8192).unwrap());
        let grammars = Grammars::new(byte_model::tokenizer_json().as_bytes()).unwrap();
        Self { name: "starling-byte".into(), model, grammars }
    }

    /// The templates that read a message's calls.
    fn all_in(directory: &Path) -> impl Iterator<Item = Self> {
        let reads_calls = |path: &PathBuf| std::fs::read_to_string(path).unwrap().contains("tool_calls");
        templates_in(directory).into_iter().filter(reads_calls).map(|path| Self::load(&path))
    }

    /// Our own templates, which have every format of calls but that of the embedded model.
    pub(super) fn all_own() -> impl Iterator<Item = Self> {
        let paths = ["templates", "call_templates"].into_iter().flat_map(|name| templates_in(&goldens().join(name)));
        paths.map(|path| Self::load(&path))
    }

    /// The tokens in which the template writes `answer` after the messages of `request`, if it takes them.
    pub(super) fn spelling(&self, request: &Value, answer: &Value) -> Option<Vec<u32>> {
        let mut row = request.clone();
        let messages = row["messages"].as_array_mut().unwrap();
        messages.iter_mut().filter(|message| message["role"] == "assistant").for_each(|it| it["weight"] = 0.into());
        messages.push(answer.clone());
        let sequence = tokenize(self.format(), &row.to_string()).ok()?.sequences.pop()?;
        Some(sequence.tokens[sequence.trained[0].0..].to_vec())
    }

    pub(super) fn format(&self) -> &ChatFormat {
        &self.model.format
    }

    /// The prompt, and the completion with its stop token; `None` if the template does not render all calls.
    fn render(&self, calls: &[(String, Value)], reasoning: Option<&str>) -> Option<(Vec<u32>, Vec<u32>)> {
        let format = self.format();
        let call = |(index, (name, arguments))| json!({ "type": "function", "id": format!("a1b2c3d4{index}"), "function": { "name": name, "arguments": arguments } });
        let mut answer = json!({ "role": "assistant", "content": "" });
        answer["tool_calls"] = calls.iter().cloned().enumerate().map(call).collect();
        if let Some(reasoning) = reasoning {
            answer["reasoning_content"] = reasoning.into();
            answer["thinking"] = reasoning.into();
        }
        let tools = NAMES.map(|name| json!({ "type": "function", "function": function(name) }));
        let context = TemplateContext::of_tools(TemplateValue::from_serialize(tools));
        let messages = [user("Weather?"), answer].map(TemplateValue::from_serialize);
        let prompt = format.render_full(&messages[..1], &context, true).ok()?;
        let whole = format.render_full(&messages, &context, false).ok()?;
        let [prompt, whole] = [&prompt, &whole].map(|text| text.split_once("Weather?").map(|(_, rest)| rest));
        let (prompt, whole) = (prompt?, whole?);
        // A prompt may end in tags of reasoning that the finished conversation lacks.
        let mut stems = std::iter::once(prompt).chain(prompt.rmatch_indices('<').map(|(at, _)| &prompt[..at]));
        let (stem, completion) = stems.find_map(|stem| Some((stem, whole.strip_prefix(stem)?)))?;
        let prompt = if completion.starts_with("</think>") { prompt } else { stem };
        calls.iter().try_fold(completion, |rest, (name, _)| Some(rest.split_once(name)?.1))?;
        let last = if format.encode("<|observation|>").ok()?.len() == 1 { "<|observation|>" } else { "</s>" };
        let completion = format.encode(&[completion, last].concat()).ok()?;
        let completion = completion.split_inclusive(|id| format.stop_ids().contains(id)).next()?;
        Some((format.encode(prompt).ok()?, completion.to_vec()))
    }

    /// Parses `completion` in pieces of these numbers of characters.
    fn parse(&self, prompt: &[u32], completion: &[u32], lengths: &[usize]) -> Parsed {
        let format = self.format();
        let schema = &function("")["parameters"];
        let mut parser =
            format.parser(Some(&NAMES.map(|name| Function { name, parameters: Some(schema), strict: false })), prompt);
        let mut pieces = Vec::new();
        let mut lengths = lengths.iter().cycle();
        for run in completion.chunk_by(|a, b| format.special(*a).or(format.special(*b)).is_none()) {
            match format.special(run[0]) {
                Some(token) if format.stop_ids().contains(&run[0]) => parser.stop(token),
                Some(token) => parser.special(token, &mut pieces),
                None => {
                    let text = format.decode(run);
                    let mut rest = text.chars();
                    while !rest.as_str().is_empty() {
                        parser.text(&rest.by_ref().take(*lengths.next().unwrap()).collect::<String>(), &mut pieces);
                    }
                }
            }
        }
        parser.finish(&mut pieces);
        let mut parsed = Parsed::default();
        let mut call = (String::new(), String::new());
        for piece in pieces {
            match piece {
                Piece::Reasoning(text) => parsed.reasoning += &text,
                Piece::Content(text) => parsed.content += &text,
                Piece::Call(name) => call = (name, String::new()),
                Piece::Arguments(text) => call.1 += &text,
                Piece::CallEnd => parsed.calls.push((call.0.clone(), serde_json::from_str(&call.1).unwrap())),
            }
        }
        parsed.content = parsed.content.trim().to_owned();
        parsed
    }

    fn check_random_calls(&self, cases: u32) -> Result<(), String> {
        let sample = self.render(&[(NAMES[0].into(), json!({ "a": "\\" }))], None).unwrap().1;
        // Such a template prints strings that Python reads as other ones: `\n` as a line break, and `''` as nothing.
        let is_ambiguous =
            self.format().tool_format() == ToolFormat::Lfm2 && !self.format().decode(&sample).contains("\\\\");
        let inputs = (
            any_calls(!is_ambiguous),
            any::<bool>(),
            prop::collection::vec(1..9_usize, 5),
            any::<prop::sample::Index>(),
        );
        let config =
            ProptestConfig { cases, failure_persistence: None, max_shrink_iters: 100, ..ProptestConfig::default() };
        let mut runner = TestRunner::new_with_rng(config, TestRunner::deterministic().new_rng());
        let result = runner.run(&inputs, |(mut calls, reasons, lengths, cut)| {
            if self.render(&calls, None).is_none() {
                calls.truncate(1);
            }
            let (prompt, completion) = self.render(&calls, reasons.then_some(REASONING)).unwrap();
            let text = self.format().decode_all(&completion);
            let truncated = self.parse(&prompt, &completion[..cut.index(completion.len())], &lengths);
            prop_assert!(calls.starts_with(&truncated.calls), "{text:?} was truncated to {truncated:?}");
            let reasoning = if text.contains(REASONING) { REASONING } else { "" };
            let expected = Parsed { reasoning: reasoning.into(), content: String::new(), calls };
            for lengths in [&[usize::MAX][..], &[1], &lengths] {
                let parsed = self.parse(&prompt, &completion, lengths);
                prop_assert!(parsed == expected, "{text:?} gave {parsed:?}");
            }
            Ok(())
        });
        result.map_err(|error| error.to_string().lines().next().unwrap().to_owned())
    }

    /// The grammars of required and of strict tools allow a call exactly as the template renders it.
    fn check_grammars(&self) -> Result<(), String> {
        let format = self.format();
        let (prompt, completion) = self.render(&sample_call(), Some(REASONING)).unwrap();
        let text = format.decode_all(&completion[..completion.len() - 1]);
        let schema = &function("")["parameters"];
        for must_call in [true, false] {
            let functions = NAMES.map(|name| Function { name, parameters: Some(schema), strict: true }).to_vec();
            let form = Form { functions, must_call, thoughts: format.thinking_after(&prompt), ..Form::default() };
            let grammar = format.grammar(&form)?.unwrap();
            let mut constraint =
                self.grammars.constrain(&grammar, &[], format.stop_ids()).map_err(|e| format!("{e}\n{grammar}"))?;
            let tokens = format.encode(text.trim_matches('\n')).unwrap();
            for (at, id) in tokens.iter().chain(completion.last()).enumerate() {
                if !constraint.next().unwrap().to_list().contains(id) {
                    return Err(format!("the grammar refuses {:?} of {text:?}", format.decode_all(&tokens[at..])));
                }
                if at < tokens.len() {
                    constraint.advance(*id);
                }
            }
        }
        Ok(())
    }

    /// In every API, an episode continues its tokens after a call, and its transcript has the call and the result.
    async fn check_episode(&self) -> Result<(), String> {
        let format = self.format();
        let completion = format.decode_all(&self.render(&sample_call(), Some(REASONING)).unwrap().1);
        for (path, stream) in [("/v1/chat/completions", true), ("/v1/responses", false), ("/v1/messages", true)] {
            let agent = self.model.world.begin().await;
            let body = |call| {
                let mut body = request(path, &function(NAMES[0]), &Value::Null, call);
                body["stream"] = json!(stream);
                body
            };
            let (first, call) = self.model.ask(path, Some(&agent.key), body(None), &completion).await;
            let (second, _) = self.model.ask(path, Some(&agent.key), body(Some(&call)), &completion).await;
            let (anew, _) = self.model.ask(path, None, body(Some(&call)), &completion).await;
            let added =
                second.strip_prefix(&(first + &completion)).filter(|it| it.contains("Rain.") && anew.ends_with(it));
            added.ok_or_else(|| format!("{path}: {call:?} led to {:?}", second.split("Weather?").last()))?;
            let rollout = agent.done().await.rollout;
            let mut transcript = format.transcript(&rollout.timelines, &rollout.turns).concat();
            transcript.retain(|message| message.role != "system");
            let roles: Vec<_> = transcript.iter().map(|message| &*message.role).collect();
            if roles != ["user", "assistant", "tool", "assistant"]
                || transcript[1].tool_calls[0].name != call.name
                || transcript[2].content != "Rain."
            {
                return Err(format!("the transcript is {transcript:?}"));
            }
        }
        Ok(())
    }
}

fn sample_call() -> Calls {
    vec![(NAMES[0].into(), json!({ "a": "Ulm", "b": 3, "c": true }))]
}

#[tokio::test]
async fn calls_in_each_syntax_are_parsed_enforced_and_continued() {
    let mut failures = Vec::new();
    for family in Family::all_in(&goldens().join("call_templates")) {
        assert_eq!((family.format().tool_format().name(), family.format().problems()), (&*family.name, &[][..]));
        let mut results = vec![family.check_random_calls(100), family.check_episode().await];
        results
            .extend((family.format().tool_format() != ToolFormat::ResponseTemplate).then(|| family.check_grammars()));
        failures.extend(results.into_iter().filter_map(Result::err).map(|error| format!("{}: {error}", family.name)));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test]
async fn the_calls_of_every_template_of_trl_are_parsed_back() {
    let Some(directory) = std::env::var_os("STARLING_TEST_TRL_TEMPLATES") else {
        return starling_fixtures::skip("STARLING_TEST_TRL_TEMPLATES is not set");
    };
    let mut failures = Vec::new();
    let mut by_format = std::collections::BTreeMap::<_, Vec<_>>::new();
    for family in Family::all_in(Path::new(&directory)) {
        let renders_calls = family.render(&sample_call(), None).is_some();
        let kind = if renders_calls { family.format().tool_format().name() } else { "renders no calls" };
        by_format.entry(kind).or_default().push(family.name.clone());
        let mut results: Vec<_> = family.format().problems().iter().map(|problem| Err(problem.to_string())).collect();
        if renders_calls && results.is_empty() {
            results.push(family.check_random_calls(20));
            let whole = ["glm", "gptoss", "lfm", "mistral_medium", "muse", "olmo"];
            if whole.iter().any(|name| family.name.starts_with(name)) {
                results.extend([family.check_grammars(), family.check_episode().await]);
            }
        }
        failures.extend(results.into_iter().filter_map(Result::err).map(|error| format!("{}: {error}", family.name)));
    }
    for (kind, names) in &by_format {
        eprintln!("{kind}: {} templates: {}", names.len(), names.join(" "));
    }
    assert!(failures.is_empty() && by_format.len() >= 15, "{}", failures.join("\n"));
}

#[test]
fn models_may_deviate_from_their_templates() {
    let call = |arguments: Value| vec![("forecast".to_owned(), arguments)];
    let harmony = "<|channel|>commentary<|message|>Wait.<|end|><|start|>assistant to=functions.forecast<|channel|>analysis \
                   <|constrain|>json<|message|>{}<|return|>";
    for (family, completion, content, calls) in [
        ("harmony", harmony, "Wait.", call(json!({}))),
        ("harmony", "<|channel|>commentary to=functions.forecast<|message|>{\"a\": {}<|call|>", "", vec![]),
        ("harmony", "No header.", "No header.", vec![]),
        (
            "muse",
            " to=user<|message|><atem:invoke name=\"forecast\"></atem:invoke>",
            "<atem:invoke name=\"forecast\"></atem:invoke>",
            vec![],
        ),
        ("glm47", "Now.<tool_call>forecast</tool_call>", "Now.", call(json!({}))),
        (
            "lfm2",
            "<|tool_call_start|>[forecast(a='it's \\d', b = 1,)]<|tool_call_end|>So.",
            "So.",
            call(json!({ "a": "it's \\d", "b": 1 })),
        ),
        (
            "olmo3",
            "<function_calls>forecast(a=\"</function_calls>\")</function_calls>",
            "",
            call(json!({ "a": "</function_calls>" })),
        ),
        (
            "olmo3",
            "<function_calls>forecast(1 + 2)</function_calls>",
            "<function_calls>forecast(1 + 2)</function_calls>",
            vec![],
        ),
        (
            "lfm2",
            r#"<|tool_call_start|>[forecast(d=(800, 600,), a=r'\d' """"b""", b=.5)]<|tool_call_end|>"#,
            "",
            call(json!({ "d": [800, 600], "a": "\\d\"b", "b": 0.5 })),
        ),
        (
            "lfm2",
            "<|tool_call_start|> [forecast(from=-74.5, a='grep \"]\", # b\n\\\\', e='sed -n '1,9p' f')]<|tool_call_end|>",
            "",
            call(json!({ "from": -74.5, "a": "grep \"]\", # b\n\\", "e": "sed -n '1,9p' f" })),
        ),
        (
            "../templates/xml_lines",
            "<tool_call>\n<function=forecast>\n<parameter=a>\nx\n<parameter=b>\n3\n</parameter>\n</function>\n</tool_call>",
            "",
            call(json!({ "a": "x", "b": 3 })),
        ),
        ("response-template", r#"{"name": "forecast", "arguments": {}}"#, "", call(json!({}))),
    ] {
        let family = Family::own(family);
        let parsed = family.parse(&[], &family.format().encode(completion).unwrap(), &[1]);
        assert_eq!(parsed, Parsed { reasoning: String::new(), content: content.into(), calls }, "{completion}");
    }
}

#[tokio::test]
async fn headers_and_reasoning_stay_out_of_answers_without_tools() {
    for (family, completion) in [
        (
            "harmony",
            "<|channel|>analysis<|message|>Hm.<|end|><|start|>assistant<|channel|>final<|message|>{}<|return|>",
        ),
        ("muse", " to=self<|message|>Hm.<|eom|><|start|>assistant to=user<|message|>{}<|eot|>"),
        ("mistral-args", "[THINK]Hm.[/THINK]{}</s>"),
        ("response-template", "<|plan|>Hm.<|planned|>{}<|im_end|>"),
    ] {
        let body = json!({ "messages": [user("q")], "stream": true, "max_tokens": 99 });
        let (_, reply) = Family::own(family).model.ask("/v1/chat/completions", None, body, completion).await;
        assert_eq!([reply.reasoning, reply.content], ["Hm.", "{}"], "{family}");
    }
}

#[test]
fn a_response_template_that_does_not_fit_is_named() {
    let source = std::fs::read_to_string(goldens().join("call_templates/response-template.jinja")).unwrap();
    for (described, cause) in
        [(json!(3), "expected start_anchor"), (json!({ "start_anchor": "a", "fields": {} }), "<|run|>")]
    {
        let format = format_with(&source, &["</s>", "<|im_end|>"], &[], &described);
        assert!(
            matches!(format.problems(), [TemplateProblem::ResponseTemplate(it)] if it.contains(cause)),
            "{:?}",
            format.problems()
        );
    }
}

#[test]
fn a_malformed_parameter_never_gives_a_call_with_other_arguments() {
    let family = Family::own("../templates/xml_lines");
    for malformed in ["<parameter=\nls -l\n", "<parameter=d: [1, 2]\n", "<parameter=e=\n"] {
        let first = "<tool_call>\n<function=forecast>\n<parameter=a>\nx\n</parameter>";
        let completion = format!("{first}\n{malformed}</parameter>\n</function>\n</tool_call>");
        for piece in [1, 1000] {
            let parsed = family.parse(&[], &family.format().encode(&completion).unwrap(), &[piece]);
            assert_eq!(parsed.calls, [], "{completion}");
        }
    }
}
