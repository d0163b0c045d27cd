//! Answers drawn at random under each grammar: JSON matches its schema, and the parser finds the calls.

use super::*;
use serde_json::json;
use starling_compute::{Constraint, Grammars};

/// SplitMix64.
struct Draw(u64);

impl Draw {
    fn below(&mut self, n: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        usize::try_from((z ^ (z >> 31)) % n as u64).unwrap()
    }
}

struct Model {
    format: ChatFormat,
    grammars: Grammars,
}

/// The byte model's tokenizer with a template that has `marks` in it, `special` of them as special tokens.
fn model(marks: &str, special: &[&str]) -> Model {
    model_with_added(marks, special, true)
}

fn model_with_added(marks: &str, tokens: &[&str], special: bool) -> Model {
    let mut tokenizer: Value = serde_json::from_str(&byte_model::tokenizer_json()).unwrap();
    let added = tokenizer["added_tokens"].as_array_mut().unwrap();
    for (i, text) in tokens.iter().enumerate() {
        let mut token = added[0].clone();
        (token["id"], token["content"], token["special"]) = (json!(264 + i), json!(text), json!(special));
        added.push(token);
    }
    let template = format!(
        "{{% if false %}}{marks} tools{{% endif %}}{{% for m in messages %}}<|{{{{ m.role }}}}|>{{{{ m.content }}}}<|end|>\
         {{% endfor %}}{{% if add_generation_prompt %}}<|assistant|>{{% endif %}}"
    );
    let tokenizer = tokenizer.to_string();
    let format = ChatFormat::new(&ModelFiles {
        tokenizer: tokenizer.as_bytes(),
        chat_template: Some(template.as_bytes()),
        config: br#"{"max_position_embeddings": 2048, "eos_token_id": 257}"#,
        ..ModelFiles::default()
    })
    .unwrap();
    Model { format, grammars: Grammars::new(tokenizer.as_bytes()).unwrap() }
}

const MINICPM: &str = "<function name=\"";
const MINICPM_TOKENS: [&str; 4] = ["<function", "</function>", "<param", "</param>"];

const GEMMA: &str = "<|tool_call>call:";
const GEMMA_TOKENS: [&str; 6] =
    ["<|tool_call>", "<tool_call|>", "<|\"|>", "<|tool_response>", "<|channel>", "<channel|>"];

const QWEN_TOKENS: [&str; 4] = ["<think>", "</think>", "<tool_call>", "</tool_call>"];

fn byte_model() -> Model {
    let format = crate::null::byte_format(2048).unwrap();
    Model { format, grammars: Grammars::new(byte_model::tokenizer_json().as_bytes()).unwrap() }
}

impl Model {
    fn begin(&self, form: &Form<'_>) -> Constraint {
        let grammar = self.format.grammar(form).unwrap().unwrap();
        self.grammars.constrain(&grammar, &[], self.format.stop_ids()).unwrap_or_else(|e| panic!("{e}\n{grammar}"))
    }

    /// A random answer under `form`, special tokens included; `None` if it does not come to an end.
    fn write(&self, form: &Form<'_>, seed: u64) -> Option<Vec<u32>> {
        let (mut at, mut draw, mut ids) = (self.begin(form), Draw(seed), Vec::new());
        while ids.len() < 600 {
            let next = at.next().unwrap().to_list();
            let end = next.iter().copied().find(|id| self.format.stop_ids().contains(id));
            // Now and then the answer closes its texts and objects where it can: else it would go on for ever.
            let quote = next.iter().copied().find(|id| self.format.special(*id) == Some(GEMMA_TOKENS[2]));
            let closing = quote.or(next.iter().copied().find(|id| *id == u32::from(b'"') || *id == u32::from(b'}')));
            let id = match draw.below(4) {
                0 if end.is_some() => end?,
                1 if closing.is_some() => closing?,
                _ => next[draw.below(next.len())],
            };
            if self.format.stop_ids().contains(&id) {
                return Some(ids);
            }
            ids.push(id);
            at.advance(id);
        }
        None
    }

    fn read(&self, ids: &[u32], form: &Form<'_>) -> Vec<Piece> {
        let mut parser =
            form.thoughts.around(self.format.thought_tags, self.format.tool_format.parser(&form.functions));
        let mut out = Vec::new();
        for id in ids {
            match self.format.special(*id) {
                Some(special) => parser.special(special, &mut out),
                None => parser.text(&String::from_utf8_lossy(&self.format.token_bytes(*id)), &mut out),
            }
        }
        parser.finish(&mut out);
        out
    }
}

/// Name and arguments of each call, whether there is anything but white space beside them, and whether there are
/// thoughts.
fn calls(pieces: &[Piece]) -> (Vec<(String, String)>, bool, bool) {
    let (mut calls, mut text, mut thoughts) = (Vec::new(), false, false);
    for piece in pieces {
        match piece {
            Piece::Content(t) => text |= !t.trim().is_empty(),
            Piece::Reasoning(_) => thoughts = true,
            Piece::Call(name) => calls.push((name.clone(), String::new())),
            Piece::Arguments(more) => calls.last_mut().unwrap().1.push_str(more),
            Piece::CallEnd => {}
        }
    }
    (calls, text, thoughts)
}

#[test]
fn whatever_is_written_under_a_schema_is_valid_by_it() {
    let model = byte_model();
    let tree = json!({
        "$defs": { "node": { "type": "object", "properties": { "v": { "type": "integer", "minimum": -5, "maximum": 900 },
            "next": { "anyOf": [{ "$ref": "#/$defs/node" }, { "type": "null" }] } }, "required": ["v", "next"] } },
        "$ref": "#/$defs/node",
    });
    let schemas = [
        json!({ "type": "object" }),
        json!({ "type": "object", "properties": { "a": { "type": "string" }, "b": { "type": "boolean" } }, "required": ["b"] }),
        json!({ "enum": ["red", "green", 3, null, { "x": [1] }] }),
        json!({ "type": "array", "items": { "type": "number" }, "minItems": 2, "maxItems": 4 }),
        json!({ "type": "string", "pattern": "^[a-c]{2,5}$" }),
        json!({ "type": "string", "format": "date" }),
        json!({ "type": "object", "additionalProperties": { "type": "integer" }, "minProperties": 1 }),
        json!({ "allOf": [
            { "type": "object", "properties": { "a": { "type": "integer" } }, "required": ["a"] },
            { "type": "object", "properties": { "b": { "const": "x" } }, "required": ["b"] },
        ] }),
        json!({ "type": ["object", "null"], "properties": { "n": { "type": "string", "maxLength": 3 } }, "required": ["n"],
            "additionalProperties": false }),
        tree,
    ];
    for schema in schemas {
        let validator = jsonschema::options().should_validate_formats(true).build(&schema).unwrap();
        let output = Output { schema: schema.clone(), strict: true };
        let form = Form { output: Some(&output), ..Form::default() };
        let answers: Vec<_> = (0..40).filter_map(|seed| model.write(&form, seed)).collect();
        assert!(answers.len() > 20, "{} of 40 came to an end: {schema}", answers.len());
        for ids in answers {
            let text = model.format.decode(&ids);
            match serde_json::from_str(&text) {
                Ok(value) => assert!(validator.is_valid(&value), "{schema}: {text}"),
                // JSON knows no largest number.
                Err(e) => assert!(e.to_string().starts_with("number out of range"), "{e}: {text}"),
            }
        }
    }
}

#[test]
fn forced_calls_are_found_again_in_every_format() {
    let hermes = |special: &[&str]| model("<tool_call>", special);
    let models = [
        ("starling-byte", byte_model()),
        ("hermes", hermes(&[])),
        ("hermes, special tags", hermes(&["<tool_call>", "</tool_call>"])),
        ("llama3", model("<|python_tag|>", &["<|python_tag|>"])),
        ("json", model("", &[])),
        ("mistral", model("[TOOL_CALLS]", &["[TOOL_CALLS]"])),
        ("qwen3-xml", model("<function=", &[])),
        ("qwen3-xml, special tags", model("<function=", &["<tool_call>", "</tool_call>"])),
        ("minicpm5", model(MINICPM, &[])),
        ("minicpm5, special tags", model(MINICPM, &MINICPM_TOKENS)),
        ("gemma4", model(GEMMA, &[])),
        ("glm45", model("</arg_key>\n", &[])),
        (
            "glm47",
            model(
                "<arg_key>",
                &["<tool_call>", "</tool_call>", "<arg_key>", "</arg_key>", "<arg_value>", "</arg_value>"],
            ),
        ),
        ("lfm2", model("<|tool_call_start|>", &["<|tool_call_start|>", "<|tool_call_end|>"])),
        ("olmo3", model("<function_calls>", &[])),
        ("mistral-args", model("[ARGS]", &["[TOOL_CALLS]", "[ARGS]"])),
        ("muse", model("<atem:invoke name=\"", &["<|start|>", "<|message|>", "<|eom|>"])),
        ("gemma4, thinking, special tags", model("<|channel> <|tool_call>call:", &GEMMA_TOKENS)),
        ("qwen3-xml, thinking, special tags", model("<think> <function=", &["<think>", "</think>"])),
        ("qwen3-xml, thinking, added tags", model_with_added("<think> <function=", &QWEN_TOKENS, false)),
        ("hermes, thinking, added tags", model_with_added("<think> <tool_call>", &QWEN_TOKENS, false)),
        ("hermes, thinking", model("<think> <tool_call>", &[])),
        (
            "hermes, thinking, special tags",
            model("<think> <tool_call>", &["<think>", "</think>", "<tool_call>", "</tool_call>"]),
        ),
    ];
    let schema = json!({ "type": "object", "properties": { "x": { "enum": ["1+1", "</tool_call>"] }, "n": { "type": "integer", "minimum": 0, "maximum": 9 } },
        "required": ["x"] });
    let validator = jsonschema::validator_for(&schema).unwrap();
    for (name, model) in &models {
        let functions = vec![
            Function { name: "calc", parameters: Some(&schema), strict: false },
            Function { name: "now", parameters: None, strict: true },
        ];
        let (mut several, mut thought) = (0, 0);
        for one_call in [false, true] {
            let form = Form {
                functions: functions.clone(),
                must_call: true,
                one_call,
                thoughts: model.format.thinking_after(&[]),
                ..Form::default()
            };
            let answers: Vec<_> = (0..60).filter_map(|seed| model.write(&form, seed)).collect();
            assert!(answers.len() > 20, "{name}: {} of 60 came to an end", answers.len());
            for ids in answers {
                let (calls, text, thoughts) = calls(&model.read(&ids, &form));
                let message = String::from_utf8_lossy(
                    &ids.iter().flat_map(|id| model.format.token_bytes(*id).into_owned()).collect::<Vec<_>>(),
                )
                .into_owned();
                assert!(!calls.is_empty() && !text && (!one_call || calls.len() == 1), "{name}: {message}: {calls:?}");
                several += usize::from(calls.len() > 1);
                thought += usize::from(thoughts);
                for (function, arguments) in calls {
                    let value: Value = serde_json::from_str(&arguments).unwrap();
                    let valid = if function == "calc" { validator.is_valid(&value) } else { value == json!({}) };
                    assert!(valid, "{name}: {function}{arguments}");
                }
            }
        }
        assert!(several > 0, "{name}: several calls at once");
        // A random answer ends its thoughts only by the tag's own token: it never writes the eight letters of the text.
        assert_eq!(thought > 0, name.contains("thinking, "), "{name}");
    }
}

#[test]
fn strict_calls_in_xml_match_their_schema() {
    let schema = json!({
        "type": "object",
        "$defs": { "unit": { "enum": ["1", "12"] }, "point": { "type": "array", "items": { "type": "boolean" }, "maxItems": 2 } },
        "properties": {
            "code": { "type": "string", "pattern": "^[0-9]{2}$" }, "unit": { "$ref": "#/$defs/unit" },
            "at": { "$ref": "#/$defs/point" }, "n": { "type": ["integer", "null"], "minimum": 0, "maximum": 9 },
        },
        "required": ["code", "unit", "at"], "additionalProperties": false,
    });
    let validator = jsonschema::validator_for(&schema).unwrap();
    let form = |schema| {
        let functions = vec![Function { name: "f", parameters: Some(schema), strict: true }];
        Form { functions, must_call: true, one_call: true, ..Form::default() }
    };
    let either = json!({ "anyOf": [{ "required": ["a"] }, { "required": ["b"] }] });
    let texts =
        json!({ "properties": { "a": { "type": "string" }, "b": { "type": ["string", "null"] } }, "required": ["a"] });
    for model in [model("<function=", &[]), model(MINICPM, &[]), model(MINICPM, &MINICPM_TOKENS)] {
        for seed in 0..20 {
            let (calls, ..) = calls(&model.read(&model.write(&form(&schema), seed).unwrap(), &form(&schema)));
            assert!(validator.is_valid(&serde_json::from_str(&calls[0].1).unwrap()), "{calls:?}");
        }
        assert!(model.format.grammar(&form(&either)).unwrap_err().ends_with("at its top level, got anyOf"));
        // Strings without constraints are written without quotes, as the model has learned.
        let grammar = model.format.grammar(&form(&texts)).unwrap().unwrap();
        for arguments in [json!({ "a": "if a < b:\n  \"x\"", "b": "7" }), json!({ "a": "", "b": null })] {
            let ids = model.format.encode(&model.format.tool_format().write(&[("f", &arguments)])).unwrap();
            let at = model.grammars.constrain(&grammar, &ids, model.format.stop_ids()).unwrap();
            assert!(at.next().unwrap().is_allowed(model.format.stop_ids()[0]));
            let (calls, ..) = calls(&model.read(&ids, &form(&texts)));
            assert_eq!(serde_json::from_str::<Value>(&calls[0].1).unwrap(), arguments);
        }
    }
}

#[test]
fn calls_of_gemma_match_their_schema_in_its_own_notation() {
    let model = model(GEMMA, &GEMMA_TOKENS);
    let digit = json!({ "type": "integer", "minimum": 0, "maximum": 9 });
    let node = json!({ "type": "object", "required": ["v"],
        "properties": { "v": digit, "next": { "anyOf": [{ "$ref": "#/$defs/node" }, { "type": "null" }] } } });
    let nested = json!({ "$defs": { "node": node }, "required": ["list", "text"], "properties": {
        "text": { "type": ["string", "null"] }, "a:b": { "type": "boolean" }, "Unit": { "enum": ["1", "12", 1, 12, [""]] },
        "list": { "type": "array", "items": { "$ref": "#/$defs/node" }, "minItems": 1, "maxItems": 3 },
        "map": { "type": "object", "additionalProperties": digit }, "free": {}, "all": { "type": "array" },
    } });
    let pattern =
        json!({ "properties": { "code": { "type": "string", "pattern": "^[0-9]{2}$" } }, "required": ["code"] });
    let counted = json!({ "additionalProperties": digit, "minProperties": 1 });
    let optional = json!({ "properties": { "a": digit, "b": digit, "c": digit } });
    for (schema, strict, examples) in [
        (&nested, true, vec![json!({ "text": "a\n\"b\"", "list": [{ "v": 1, "next": { "v": 2 } }], "Unit": "12" })]),
        (&nested, false, vec![json!({ "text": null, "list": [{ "v": 0 }], "free": { "k": ["a", 1.5] }, "a:b": true })]),
        (&optional, true, vec![json!({}), json!({ "b": 1 }), json!({ "a": 1, "c": 2 })]),
        (&pattern, true, vec![]),
        (&counted, true, vec![]),
    ] {
        let validator = jsonschema::validator_for(schema).unwrap();
        let functions = vec![Function { name: "f", parameters: Some(schema), strict }];
        let form = Form { functions, must_call: true, one_call: true, ..Form::default() };
        let answers: Vec<_> = (0..40).filter_map(|seed| model.write(&form, seed)).collect();
        assert!(answers.len() > 20, "{} of 40 came to an end: {schema}", answers.len());
        for ids in answers {
            let (calls, text, _) = calls(&model.read(&ids, &form));
            let is_valid = serde_json::from_str(&calls[0].1).is_ok_and(|value| validator.is_valid(&value));
            assert!(is_valid && !text, "{}: {calls:?}", model.format.decode_all(&ids));
        }
        let grammar = model.format.grammar(&form).unwrap().unwrap();
        for arguments in examples {
            let ids = model.format.encode(&ToolFormat::Gemma4.write(&[("f", &arguments)])).unwrap();
            model.grammars.constrain(&grammar, &ids, &[byte_model::END]).unwrap_or_else(|e| panic!("{arguments}: {e}"));
        }
    }
}

#[test]
fn added_tags_are_named_by_their_ids_and_end_the_thoughts() {
    let model = model_with_added("<think> <function=", &QWEN_TOKENS, false);
    let functions = vec![Function { name: "f", parameters: None, strict: false }];
    let form = Form { functions, must_call: true, thoughts: Thinking::Sampled, ..Form::default() };
    let grammar = model.format.grammar(&form).unwrap().unwrap();
    for (tag, id) in QWEN_TOKENS.iter().zip(264..) {
        assert!(grammar.contains(&format!("<[{id}]>")) && !grammar.contains(tag), "{grammar}");
    }
    let output = Output { schema: json!({ "enum": [1] }), strict: true };
    let form = Form { output: Some(&output), thoughts: Thinking::Sampled, ..Form::default() };
    let grammar = model.format.grammar(&form).unwrap().unwrap();
    let fits =
        |text| model.grammars.constrain(&grammar, &model.format.encode(text).unwrap(), &[byte_model::END]).is_ok();
    assert_eq!([fits("<think>Hm.</think>1"), fits("<think>Hm.</think>x")], [true, false]);
}

#[test]
fn json_follows_gemmas_thoughts() {
    let model = model("<|channel> <|tool_call>call:", &GEMMA_TOKENS);
    let output = Output { schema: json!({ "enum": [{ "a": "b" }] }), strict: true };
    for (prompt, thoughts, start) in [
        ("<|assistant|>", Thinking::Sampled, "<|channel>thought\nHm.<channel|>"),
        ("<|channel>thought\n", Thinking::Opened, "Hm.<channel|>"),
        ("<|channel>thought\n<channel|>", Thinking::Never, ""),
    ] {
        assert_eq!(model.format.thinking_after(&model.format.encode(prompt).unwrap()), thoughts);
        let form = Form { output: Some(&output), thoughts, ..Form::default() };
        let grammar = model.format.grammar(&form).unwrap().unwrap();
        let ids = |rest: &str| model.format.encode(&[start, rest].concat()).unwrap();
        let follows = |rest| model.grammars.constrain(&grammar, &ids(rest), model.format.stop_ids()).is_ok();
        assert!(follows(r#"{"a": "b"}"#) && !follows("So"), "{prompt}");
        assert_eq!(calls(&model.read(&ids(r#"{"a": "b"}"#), &form)), (vec![], true, !start.is_empty()));
    }
}

#[test]
fn strict_tools_bind_calls_and_leave_text_free() {
    let models = [
        byte_model(),
        model("<tool_call>", &[]),
        model("<tool_call>", &["<tool_call>", "</tool_call>"]),
        model("<|python_tag|>", &[]),
        model("", &[]),
        model("[TOOL_CALLS]", &["[TOOL_CALLS]"]),
        model("<function=", &[]),
        model(MINICPM, &[]),
        model(MINICPM, &MINICPM_TOKENS),
        model_with_added("<tool_call>", &QWEN_TOKENS, false),
        model_with_added("<function=", &QWEN_TOKENS, false),
        model(GEMMA, &[]),
        model(GEMMA, &GEMMA_TOKENS),
        model("<arg_key>", &[]),
        model("<function_calls>", &[]),
        model("[ARGS]", &["[TOOL_CALLS]", "[ARGS]"]),
    ];
    let schema = json!({ "type": "object", "properties": { "x": { "type": "boolean" } }, "required": ["x"], "additionalProperties": false });
    let strict = Function { name: "f", parameters: Some(&schema), strict: true };
    for model in &models {
        assert_eq!(
            model.format.grammar(&Form { functions: vec![Function { strict: false, ..strict }], ..Form::default() }),
            Ok(None)
        );
        let form = Form { functions: vec![strict], ..Form::default() };
        let format = model.format.tool_format();
        let follow = |text: &str| {
            let ids = model.format.encode(text).unwrap();
            let grammar = model.format.grammar(&form).unwrap().unwrap();
            model.grammars.constrain(&grammar, &ids, model.format.stop_ids())
        };
        let ends = |text: &str| {
            let at = follow(text).unwrap_or_else(|e| panic!("{format:?}: {text}: {e}"));
            at.next().unwrap().is_allowed(model.format.stop_ids()[0])
        };
        assert!(ends("Any text: é {1}.") && ends(""), "{format:?}");
        let (good, bad) = match format {
            ToolFormat::StarlingByte => ("hm <|call|>f{\"x\": true}", "hm <|call|>f{\"y"),
            ToolFormat::Hermes => (
                "hm <tool_call>\n{\"name\": \"f\", \"arguments\": {\"x\": true}}\n</tool_call>",
                "hm <tool_call>\n{\"name\": \"f\", \"arguments\": {\"y",
            ),
            ToolFormat::QwenXml => (
                "hm <tool_call>\n<function=f>\n<parameter=x>\ntrue\n</parameter>\n</function>\n</tool_call>",
                "hm <tool_call>\n<function=f>\n<parameter=y",
            ),
            ToolFormat::MiniCpmXml => (
                r#"hm <function name="f"><param name="x">true</param></function>"#,
                r#"hm <function name="f"></function>"#,
            ),
            ToolFormat::Gemma4 => ("hm <|tool_call>call:f{x:true}<tool_call|>", "hm <|tool_call>call:f{}"),
            ToolFormat::Mistral => (
                r#"[TOOL_CALLS][{"name": "f", "arguments": {"x": true}, "id": "a1b2c3d4e"}]"#,
                r#"[TOOL_CALLS][{"name": "g"#,
            ),
            ToolFormat::Llama3 => (r#"{"name": "f", "parameters": {"x": true}}"#, r#"{"name": "f", "parameters": {"y"#),
            ToolFormat::Json => (r#"{"name": "f", "arguments": {"x": true}}"#, r#"{"name": "g"#),
            ToolFormat::Glm47 => {
                ("hm <tool_call>f<arg_key>x</arg_key><arg_value>true</arg_value></tool_call>", "hm <tool_call>f</")
            }
            ToolFormat::Olmo3 => ("hm <function_calls>f(x=True)</function_calls>", "hm <function_calls>f(x='"),
            ToolFormat::MistralArgs => (r#"hm[TOOL_CALLS]f[ARGS]{"x": true}"#, "hm[TOOL_CALLS]f[ARGS]{}"),
            other => panic!("no sample of {other:?}"),
        };
        assert!(ends(good), "{format:?}");
        assert!(follow(bad).is_err(), "{format:?}: {bad}");
    }
}

#[test]
fn every_grammar_allows_null_where_a_schema_is_nullable() {
    let properties = json!({
        "a": { "type": "string", "nullable": true },
        "b": { "type": "string", "enum": ["x"], "nullable": true },
        "c": { "anyOf": [{ "type": "integer" }, { "type": "array" }], "nullable": true },
        "d": { "type": "array", "items": { "type": ["integer", "string"], "nullable": true } },
        "nullable": { "type": "boolean" },
    });
    let schema = json!({ "type": "object", "properties": properties, "required": ["a", "b", "c", "d", "nullable"] });
    let arguments = json!({ "a": null, "b": null, "c": null, "d": [null], "nullable": true });
    let marks =
        ["<tool_call>", "", "<function=", MINICPM, GEMMA, "<arg_key>", "<|tool_call_start|>", "<function_calls>"];
    for (mark, strict) in marks.into_iter().flat_map(|mark| [(mark, false), (mark, true)]) {
        let model = model(mark, &[]);
        let functions = vec![Function { name: "f", parameters: Some(&schema), strict }];
        let form = Form { functions, must_call: true, ..Form::default() };
        let text = model.format.tool_format.write(&[("f", &arguments)]);
        let (mut at, ids) = (model.begin(&form), model.format.encode(&text).unwrap());
        for (index, id) in ids.iter().enumerate() {
            assert!(at.next().unwrap().to_list().contains(id), "strict: {strict}, token {index} of {text}");
            at.advance(*id);
        }
        let (calls, ..) = calls(&model.read(&ids, &form));
        assert_eq!(serde_json::from_str::<Value>(&calls[0].1).unwrap(), arguments, "strict: {strict}, {text}");
    }
}

#[test]
fn an_answer_may_call_or_be_json_where_both_are_asked_for() {
    let model = byte_model();
    let output = Output {
        schema: json!({ "type": "object", "properties": { "a": { "type": "boolean" } }, "required": ["a"] }),
        strict: false,
    };
    let functions = vec![Function { name: "f", parameters: None, strict: false }];
    let form = Form { functions, output: Some(&output), ..Form::default() };
    let (mut called, mut answered) = (0, 0);
    for ids in (0..40).filter_map(|seed| model.write(&form, seed)) {
        let (calls, text, _) = calls(&model.read(&ids, &form));
        assert_eq!(calls.is_empty(), text, "one of them");
        called += usize::from(!calls.is_empty());
        answered += usize::from(text);
    }
    assert!(called > 0 && answered > 0, "{called} {answered}");
}

#[test]
fn a_schema_that_cannot_be_enforced_is_refused_if_it_must_be() {
    let model = byte_model();
    let schema = json!({ "type": "object", "properties": { "a": { "type": "string", "format": "postcode" } }, "if": {}, "required": ["a"] });
    let grammar = |strict| {
        let output = Output { schema: schema.clone(), strict };
        model.format.grammar(&Form { output: Some(&output), ..Form::default() }).unwrap().unwrap()
    };
    let constrain = |strict| model.grammars.constrain(&grammar(strict), &[], model.format.stop_ids());
    assert!(constrain(false).is_ok());
    assert!(constrain(true).is_err());
}

/// None of these schemas of real tools compiles, and only callers with `strict` get an error.
#[test]
fn a_tool_that_is_not_strict_is_called_whatever_its_schema_says() {
    let model = byte_model();
    let slug = json!({ "type": "string", "pattern": "^(?!-)[a-z-]+$" });
    let schemas = [
        json!({ "type": "object", "properties": { "slug": slug, "n": { "type": "boolean" } }, "required": ["n"] }),
        json!({ "type": "object", "properties": { "f": { "type": "file" } } }),
        json!({ "type": "object", "properties": { "e": { "type": "string", "enum": [] } }, "required": ["e"] }),
        json!({ "type": "object", "properties": { "n": { "type": "integer", "minimum": "1" } } }),
    ];
    let gemma = self::model(GEMMA, &GEMMA_TOKENS);
    for (schema, model) in schemas.iter().flat_map(|schema| [(schema, &model), (schema, &gemma)]) {
        let constrain = |strict| {
            let functions = vec![Function { name: "f", parameters: Some(schema), strict }];
            let form = Form { functions, must_call: true, ..Form::default() };
            model.grammars.constrain(&model.format.grammar(&form).unwrap().unwrap(), &[], model.format.stop_ids())
        };
        assert!(constrain(true).is_err(), "{schema}");
        constrain(false).unwrap_or_else(|e| panic!("{schema}: {e}"));
    }
    // The other parts are still enforced.
    let functions = vec![Function { name: "f", parameters: Some(&schemas[0]), strict: false }];
    let form = Form { functions, must_call: true, ..Form::default() };
    let answer = model.format.encode("<|call|>f{\"slug\": \"-\", \"n\": t").unwrap();
    let grammar = model.format.grammar(&form).unwrap().unwrap();
    assert!(model.grammars.constrain(&grammar, &answer, model.format.stop_ids()).is_ok());
    let wrong = model.format.encode("<|call|>f{\"slug\": \"-\", \"n\": 1").unwrap();
    assert!(model.grammars.constrain(&grammar, &wrong, model.format.stop_ids()).is_err());
}
