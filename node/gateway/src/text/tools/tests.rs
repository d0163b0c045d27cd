//! The forms of tool calls, parsed from answers that are cut into pieces at any place.

use super::*;
use crate::text::Function;
use proptest::prelude::*;
use serde_json::{Value, json};

const SPECIALS: [&str; 4] = ["<|call|>", "<|python_tag|>", "<|im_start|>", "<|tool|>"];

/// A piece of an answer as it comes from the tokenizer.
#[derive(Clone, Debug)]
enum Token {
    Text(String),
    Special(&'static str),
}

/// `text` with separate special tokens; neighbouring texts are joined.
fn tokens(text: &str) -> Vec<Token> {
    let mut out = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let next = SPECIALS.iter().filter_map(|s| Some((rest.find(s)?, *s))).min();
        let (at, special) = next.unwrap_or((rest.len(), ""));
        if at > 0 {
            out.push(Token::Text(rest[..at].to_owned()));
        }
        if !special.is_empty() {
            out.push(Token::Special(special));
        }
        rest = &rest[at + special.len()..];
    }
    out
}

/// The pieces that `parser` finds; neighbours of one kind are joined.
fn read(mut parser: Box<dyn ToolCallParser>, tokens: &[Token]) -> Vec<Piece> {
    let mut out = Vec::new();
    for token in tokens {
        match token {
            Token::Text(text) => parser.text(text, &mut out),
            Token::Special(token) => parser.special(token, &mut out),
        }
    }
    parser.finish(&mut out);
    out.into_iter().fold(Vec::new(), |mut all, piece| {
        match (all.last_mut(), piece) {
            (Some(Piece::Content(last)), Piece::Content(more))
            | (Some(Piece::Reasoning(last)), Piece::Reasoning(more))
            | (Some(Piece::Arguments(last)), Piece::Arguments(more)) => last.push_str(&more),
            (_, piece) => all.push(piece),
        }
        all
    })
}

/// `text` one character at a time.
fn spelled(text: &str) -> Vec<Token> {
    let spell = |token| match token {
        Token::Text(text) => text.chars().map(|c| Token::Text(c.into())).collect(),
        special @ Token::Special(_) => vec![special],
    };
    tokens(text).into_iter().flat_map(spell).collect()
}

fn text(s: &str) -> Piece {
    Piece::Content(s.into())
}

fn call(name: &str, arguments: &str) -> [Piece; 3] {
    [Piece::Call(name.into()), Piece::Arguments(arguments.into()), Piece::CallEnd]
}

type Make = fn() -> Box<dyn ToolCallParser>;

fn embedded() -> Box<dyn ToolCallParser> {
    Box::<EmbeddedFormat>::default()
}

fn hermes() -> Box<dyn ToolCallParser> {
    Box::<HermesFormat>::default()
}

fn json() -> Box<dyn ToolCallParser> {
    Box::new(JsonFormat::new(vec!["calc".into(), "b".into()]))
}

fn xml(make: fn(&[Function<'_>]) -> XmlFormat) -> Box<dyn ToolCallParser> {
    let schema = json!({ "$defs": { "zip": { "type": "string" } }, "properties": {
        "x": { "type": "string" }, "n": { "type": "integer" }, "on": { "type": "boolean" }, "list": { "type": "array" },
        "zip": { "anyOf": [{ "$ref": "#/$defs/zip" }, { "type": "null" }] }, "loop": { "$ref": "#/properties/loop" },
    } });
    let calc = Function { name: "calc", parameters: Some(&schema), strict: false };
    Box::new(make(&[calc, Function { name: "b", parameters: None, strict: true }]))
}

fn qwen() -> Box<dyn ToolCallParser> {
    xml(XmlFormat::qwen)
}

fn minicpm() -> Box<dyn ToolCallParser> {
    xml(XmlFormat::minicpm)
}

fn gemma() -> Box<dyn ToolCallParser> {
    Box::<GemmaFormat>::default()
}

fn gemma_thinking() -> Box<dyn ToolCallParser> {
    Box::new(Thoughts::new(ThoughtTags::CHANNEL, false, gemma()))
}

#[track_caller]
fn check(make: Make, s: &str, want: impl IntoIterator<Item = Piece>) {
    let want: Vec<_> = want.into_iter().collect();
    assert_eq!(read(make(), &spelled(s)), want, "spelled: {s}");
    assert_eq!(read(make(), &tokens(s)), want, "at once: {s}");
}

#[test]
fn embedded_calls_are_told_from_text() {
    check(embedded, "plain {text}", [text("plain {text}")]);
    check(embedded, r#"<|call|>calc{"x":"12*34"}"#, call("calc", r#"{"x":"12*34"}"#));
    let several = r#"hm <|call|>a{}<|call|>b{ "k" : 1 } "#;
    check(embedded, several, [text("hm ")].into_iter().chain(call("a", "{}")).chain(call("b", r#"{ "k" : 1 }"#)));
    for bad in ["<|call|>calc", "<|call|>calc{", "<|call|>calc{x}", "<|call|>{}", "<|call|>a b{}", "<|call|>"] {
        check(embedded, bad, [text(bad)]);
    }
    // One call is cut off, and one becomes invalid on the way.
    check(embedded, r#"<|call|>calc{"x":"1"#, call("calc", r#"{"x":"1"#).into_iter().take(2));
    let (begun, rest) = (call("calc", r#"{"x":12"#).into_iter().take(2), [text("*3}")]);
    check(embedded, r#"<|call|>calc{"x":12*3}"#, begun.chain(rest));
}

#[test]
fn hermes_calls_are_told_from_text() {
    check(hermes, "a < b <tool", [text("a < b <tool")]);
    let several = concat!(
        "Let me see.\n<tool_call>\n{\"name\": \"calc\", \"arguments\": {\"x\": \"</tool_call> {\"}}\n</tool_call>\n",
        "<tool_call>{\"arguments\":{},\"name\":\"b\"}</tool_call>\n",
    );
    let calls = call("calc", "{\"x\": \"</tool_call> {\"}").into_iter().chain(call("b", "{}"));
    check(hermes, several, [text("Let me see.\n")].into_iter().chain(calls));
    // SmolLM2 writes several calls in this form.
    let list = r#"<tool_call>[{"name": "a", "arguments": {}}, {"name": "b", "arguments": {"k": [1]}}]</tool_call> ok"#;
    check(hermes, list, call("a", "{}").into_iter().chain(call("b", r#"{"k": [1]}"#)).chain([text(" ok")]));
    for bad in [
        "<tool_call>not json</tool_call>",
        "<tool_call>{\"name\": \"a\"}</tool_call>",
        "<tool_call>{\"name\": \"a\", \"arguments\": \"x\"}</tool_call>",
        "<tool_call>{\"name\": \"a\", \"arguments\": {",
        "<tool_call>\n",
        "<tool_call></tool_call>",
    ] {
        check(hermes, bad, [text(bad)]);
    }
    let renamed = r#"<tool_call>{"name": "a", "arguments": {}, "name": "b"}"#;
    check(hermes, renamed, call("a", "{}").into_iter().chain([text("\"}")]));
    // The closing part may be missing at the end.
    check(hermes, r#"<tool_call>{"name": "a", "arguments": {}"#, call("a", "{}"));
    check(hermes, r#"<tool_call>{"name": "a", "arguments": {}</tool_call>"#, call("a", "{}"));
}

#[test]
fn an_answer_in_json_is_a_call_only_if_it_calls_an_offered_function() {
    check(json, r#"{"name": "calc", "parameters": {"x": 1}}"#, call("calc", r#"{"x": 1}"#));
    check(json, r#"<|python_tag|>{"name": "b", "arguments": {}}"#, call("b", "{}"));
    check(json, r#"[TOOL_CALLS][{"name": "b", "arguments": {}, "id": "a1b2c3d4e"}]"#, call("b", "{}"));
    let two = call("b", "{}").into_iter().chain(call("calc", "{}"));
    check(json, r#"{"name": "b", "arguments": {}}; {"name": "calc", "arguments": {}}"#, two.clone());
    check(json, r#" [{"name": "b", "arguments": {}}, {"name": "calc", "arguments": {}}]"#, two);
    for answer in [
        r#"{"name": "Ada", "arguments": {}}"#,
        r#"{"parameters": {"x": 1}, "name": "Ada"}"#,
        r#"{"answer": {"name": "calc", "arguments": {}}}"#,
        r#"Well: {"name": "calc", "arguments": {}}"#,
        "[1, 2]",
        "[TOOL_CALLS] none",
        "{",
        " ",
    ] {
        check(json, answer, [text(answer)]);
    }
}

#[test]
fn values_in_xml_are_typed_by_the_schema() {
    for (name, written, value) in [
        ("x", "12", json!("12")),
        ("x", " \"é\"\n\n</b> \\ ", json!(" \"é\"\n\n</b> \\ ")),
        ("x", "", json!("")),
        ("n", " 12 ", json!(12)),
        ("n", "9007199254740993", json!(9_007_199_254_740_993_u64)),
        ("n", "twelve", json!("twelve")),
        ("on", "True", json!(true)),
        ("on", "false", json!(false)),
        ("list", r#"[1, "a"]"#, json!([1, "a"])),
        ("list", r#"['it\'s "True"', {'k': None}, "\x07"]"#, json!(["it's \"True\"", { "k": null }, "\u{7}"])),
        ("zip", "89073", json!("89073")),
        ("zip", "None", Value::Null),
        ("loop", "1", json!(1)),
        ("unknown", "1.5", json!(1.5)),
        ("unknown", "007", json!("007")),
    ] {
        let in_qwen = format!(
            "<tool_call>\n<function=calc>\n<parameter={name}>\n{written}\n</parameter>\n</function>\n</tool_call>"
        );
        let in_minicpm = format!(r#"<function name="calc"><param name="{name}">{written}</param></function>"#);
        for (parser, completion) in [(qwen(), in_qwen), (minicpm(), in_minicpm)] {
            let pieces = read(parser, &spelled(&completion));
            let [Piece::Call(_), Piece::Arguments(arguments), Piece::CallEnd] = &pieces[..] else {
                panic!("{pieces:?}")
            };
            assert_eq!(serde_json::from_str::<Value>(arguments).unwrap(), json!({ name: value }), "{completion}");
        }
    }
}

#[test]
fn calls_in_xml_are_told_from_text() {
    let two = "Hm.\n<tool_call>\n<function=calc>\n<parameter=x>1</parameter><parameter=n>\n2\n</parameter>\n</function>\n\
               </tool_call>\n<tool_call><function=b></function></tool_call>\n";
    check(qwen, two, [text("Hm.\n")].into_iter().chain(call("calc", r#"{"x": "1", "n": 2}"#)).chain(call("b", "{}")));
    check(qwen, "<function=calc>\n</function>\n</tool_call>", call("calc", "{}"));
    check(qwen, "<tool_call>\n<function=b>\n</function>", call("b", "{}"));
    for plain in [
        "a < b <tool_call> c",
        "<function=b></function>",
        "<tool_call><function=calc>no",
        "<function=other></function>",
    ] {
        check(qwen, plain, [text(plain)]);
    }
    let cdata = r#"<function name="calc"><param name="x"><![CDATA[a[b[0]]>1</param>]]></param></function> ok"#;
    check(minicpm, cdata, call("calc", r#"{"x": "a[b[0]]>1</param>"}"#).into_iter().chain([text(" ok")]));
    // A string is passed on before its end has been sampled.
    check(minicpm, r#"<function name="calc"><param name="x">Ul"#, call("calc", r#"{"x": "Ul"#).into_iter().take(2));
}

#[test]
fn thoughts_are_kept_apart_without_the_white_space_around_them() {
    fn sampled() -> Box<dyn ToolCallParser> {
        Box::new(Thoughts::new(ThoughtTags::THINK, false, hermes()))
    }
    fn opened() -> Box<dyn ToolCallParser> {
        Box::new(Thoughts::new(ThoughtTags::THINK, true, hermes()))
    }
    let thought = |s: &str| Piece::Reasoning(s.into());
    let answer = "<think>\nTwo and\n\ntwo.\n</think>\n\nFour <think> five";
    check(sampled, answer, [thought("Two and\n\ntwo."), text("Four <think> five")]);
    check(opened, "\nHm</thin\n</think>\n4", [thought("Hm</thin"), text("4")]);
    check(sampled, " <thin", [text(" <thin")]);
    check(sampled, "<think>\n\n</think>\n\nno thoughts", [text("no thoughts")]);
    check(opened, "still at it </thi", [thought("still at it </thi")]);
    let called = r#"<think>x</think><tool_call>{"name": "a", "arguments": {}}</tool_call>"#;
    check(sampled, called, [thought("x")].into_iter().chain(call("a", "{}")));
}

#[test]
fn gemmas_calls_are_told_from_text() {
    let two = r#"Hm.<|tool_call>call:calc{x:<|"|>a"\,}<tool_call|><|"|>,n:-1.5,o:{l:[true,None,[],{}]}}<tool_call|>
<|tool_call>call:b{}<tool_call|> "#;
    let first = call("calc", r#"{"x": "a\"\\,}<tool_call|>", "n": -1.5, "o": {"l": [true, null, [], {}]}}"#);
    check(gemma, two, [text("Hm.")].into_iter().chain(first).chain(call("b", "{}")));
    // Models stray from the notation, and the closing tag may be missing at the end.
    let loose = r#"<|tool_call>call:b{ "a" : "x,\n", <|"|>b<|"|>: New York , c:[1,],}"#;
    check(gemma, loose, call("b", r#"{"a": "x,\n", "b": "New York", "c": [1]}"#));
    for plain in ["a < b <|tool", "<|tool_call>calc{}<tool_call|>", "<|tool_call>call:{}", "<|tool_call>call:calc"] {
        check(gemma, plain, [text(plain)]);
    }
    // A string is passed on before its end has been sampled, and a call that breaks off stays incomplete.
    check(gemma, r#"<|tool_call>call:b{x:<|"|>Ul"#, call("b", r#"{"x": "Ul"#).into_iter().take(2));
    check(gemma, "<|tool_call>call:b{x:[1}", call("b", r#"{"x": [1"#).into_iter().take(2).chain([text("}")]));
}

#[test]
fn the_name_of_gemmas_channel_is_no_thought() {
    let thought = |s: &str| Piece::Reasoning(s.into());
    check(gemma_thinking, "<|channel>thought\nthought so\n<channel|>Yes", [thought("thought so"), text("Yes")]);
    check(gemma_thinking, "<|channel>though<channel|>Yes", [thought("though"), text("Yes")]);
    check(gemma_thinking, "<|channel>thought\n<channel|><|tool_call>call:b{}<tool_call|>", call("b", "{}"));
    check(gemma_thinking, "thought\n<think>", [text("thought\n<think>")]);
}

#[test]
fn without_tools_special_tokens_are_not_shown() {
    check(|| Box::new(PlainText), "a<|call|>b", [text("ab")]);
}

#[test]
fn the_complete_part_of_arguments_that_were_cut_off_is_an_object() {
    for (cut, whole) in [
        (r#"{"a": 1, "b": "x"#, r#"{"a":1}"#),
        (r#"{"a": [1, 2, {"b": true, "c"#, r#"{"a":[1,2,{"b":true}]}"#),
        (r#"{"a": "#, "{}"),
        (r#"{"a": 12*3}"#, "{}"),
        (r#"{"a": null}"#, r#"{"a":null}"#),
    ] {
        assert_eq!(complete_part(cut).map(|v| v.to_string()).as_deref(), Some(whole), "{cut}");
    }
    assert_eq!((complete_part("[1"), complete_part(""), complete_part("x")), (None, None, None));
}

/// Pieces of calls, thoughts and text, in an order that is likely to be nearly right.
fn answers() -> impl Strategy<Value = String> {
    let parts = prop::sample::select(vec![
        "<tool_call>",
        "</tool_call>",
        "<function=calc>",
        "<parameter=x>",
        "<parameter=n>",
        "</parameter>",
        "</function>",
        r#"<function name="calc"><param name="x">"#,
        "<![CDATA[",
        "]]>",
        "</param>",
        "<|tool_call>call:calc{",
        "<|tool_call>call:b{x:",
        "<tool_call|>",
        "<|\"|>",
        "<|channel>",
        "thought\n",
        "<channel|>",
        "<think>",
        "</think>",
        "<|call|>",
        "<|python_tag|>",
        "<|im_start|>",
        "calc",
        "b",
        r#"{"name": "calc", "arguments": "#,
        r#"{"name": "calc", "arguments": {"x": "12"}}"#,
        r#"{"x": "#,
        "{",
        "}",
        "[",
        "]",
        ",",
        ";",
        ":",
        "\"",
        "\\",
        r#""name""#,
        r#""arguments""#,
        "1",
        "1.5e",
        "true",
        "nul",
        " ",
        "\n",
        "é",
        "🦜",
        "<",
        "</",
        "text",
        "\u{1}",
        r"\u00e9",
        r"\ud83e",
    ]);
    prop::collection::vec(parts, 0..24).prop_map(|parts| parts.concat())
}

fn objects() -> impl Strategy<Value = Value> {
    let text = || r#"([a-bA é:,{}\[\]"\\\n<|]|<\|"\|>|<tool_call\|>){0,6}"#;
    let object = move |value| prop::collection::vec((text(), value), 0..4).prop_map(Value::from_iter);
    let numbers = prop_oneof![any::<i64>().prop_map(Value::from), any::<f64>().prop_map(Value::from)];
    let leaf = prop_oneof![text().prop_map(Value::from), any::<Option<bool>>().prop_map(Value::from), numbers];
    let nest = move |inner: BoxedStrategy<Value>| {
        prop_oneof![prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from), object(inner)]
    };
    object(leaf.prop_recursive(3, 16, 4, nest).boxed())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_arguments_in_gemmas_notation_are_read_again(arguments in objects()) {
        let written = ToolFormat::Gemma4.write(&[("f", &arguments)]);
        let pieces = read(gemma(), &spelled(&written));
        let [Piece::Call(_), Piece::Arguments(json), Piece::CallEnd] = &pieces[..] else { panic!("{written}: {pieces:?}") };
        prop_assert_eq!(serde_json::from_str::<Value>(json).unwrap(), arguments);
    }

    /// No answer panics or loses text: without calls all of it is shown.
    #[test]
    fn an_answer_in_any_pieces_reads_as_at_once(answer in answers(), cuts in prop::collection::vec(0..9usize, 0..40)) {
        let whole = tokens(&answer);
        let mut pieces = Vec::new();
        let mut cuts = cuts.into_iter().cycle();
        for token in &whole {
            match token {
                Token::Special(_) => pieces.push(token.clone()),
                Token::Text(text) => {
                    let characters: Vec<char> = text.chars().collect();
                    let mut rest = &characters[..];
                    while !rest.is_empty() {
                        let (piece, after) = rest.split_at(cuts.next().unwrap_or(rest.len()).clamp(1, rest.len()));
                        pieces.push(Token::Text(piece.iter().collect()));
                        rest = after;
                    }
                }
            }
        }
        let parsers: [(Make, &[&str]); 9] = [
            (embedded, &["<|python_tag|>", "<|im_start|>"]),
            (hermes, &SPECIALS),
            (json, &SPECIALS),
            (qwen, &SPECIALS),
            (minicpm, &SPECIALS),
            (gemma, &SPECIALS),
            (gemma_thinking, &SPECIALS),
            (|| Box::new(Thoughts::new(ThoughtTags::THINK, true, hermes())), &SPECIALS),
            (|| Box::new(Thoughts::new(ThoughtTags::THINK, false, embedded())), &SPECIALS),
        ];
        for (i, (make, hidden)) in parsers.into_iter().enumerate() {
            let at_once = read(make(), &whole);
            prop_assert_eq!(&read(make(), &pieces), &at_once, "parser {}", i);
            if i < 6 && !at_once.iter().any(|p| matches!(p, Piece::Call(_))) {
                let shown: String = at_once.iter().map(|p| if let Piece::Content(t) = p { t.as_str() } else { "" }).collect();
                let message = hidden.iter().fold(answer.clone(), |message, special| message.replace(special, ""));
                prop_assert_eq!(shown, message);
            }
        }
    }
}
