//! Rows of supervised datasets: which of their tokens train, and what their user is told.

use super::support::{calc, user};
use super::templates::{SPECIALS, format, own};
use serde_json::{Value, json};
use starling_gateway::supervised::{Note, tokenize};

/// A template whose messages have `content`, and whose prompts end with `opening`.
fn template(content: &str, opening: &str) -> String {
    [
        "{% if tools %}<|system|>{{ tools | map(attribute='function') | list | tojson }}<|end|>{% endif %}",
        "{% for m in messages %}<|{{ m.role }}|>",
        content,
        "{% for c in m.tool_calls %}<tool_call>{{ c.function | tojson }}</tool_call>{% endfor %}<|end|>{% endfor %}",
        "{% if add_generation_prompt %}<|assistant|>",
        opening,
        "{% endif %}",
    ]
    .concat()
}

fn plain() -> String {
    template("{{ m.content }}", "")
}

fn assistant(text: &str) -> Value {
    json!({ "role": "assistant", "content": text })
}

/// The row's sequences on a line each with the trained tokens marked, and its warnings.
fn shown(template: &str, row: &Value) -> (String, Vec<Note>) {
    let format = format(template, &SPECIALS);
    let row = tokenize(&format, &row.to_string()).unwrap();
    let lines = row.sequences.iter().map(|sequence| {
        let (text, mut at) = (|range| format.decode_all(&sequence.tokens[range]), 0);
        let spans = sequence
            .trained
            .iter()
            .map(|(start, end)| format!("{}⟦{}⟧", text(std::mem::replace(&mut at, *end)..*start), text(*start..*end)));
        spans.collect::<Vec<_>>().concat()
    });
    (
        lines.collect::<Vec<_>>().join("\n"),
        row.notes.into_iter().filter(|note| !matches!(note, Note::UnlikeTrl(_))).collect(),
    )
}

#[test]
fn only_the_answers_of_a_transcript_that_are_meant_to_train_do() {
    let format = format(&own("no_tools"), &SPECIALS);
    let trained = |row: Value| {
        let sequences = tokenize(&format, &row.to_string()).map_err(|e| e.to_string())?.sequences;
        let spans = sequences.iter().flat_map(|it| it.trained.iter().map(|(start, end)| &it.tokens[*start..*end]));
        Ok::<_, String>(spans.map(|answer| format.decode(answer)).collect::<Vec<_>>())
    };
    let say = |text: &str| json!({ "role": "assistant", "content": text, "tool_calls": null });
    let unweighted = json!({ "role": "assistant", "content": "a", "weight": 0 });
    assert_eq!(trained(json!({ "messages": [user("1"), unweighted, user("2"), say("b"), user("3")] })).unwrap(), ["b"]);
    assert_eq!(
        trained(json!({ "prompt": [user("1"), say("a"), user("2")], "completion": [say("b")] })).unwrap(),
        ["b"]
    );
    let call =
        json!({ "role": "assistant", "tool_calls": [{ "function": { "name": "calc", "arguments": { "x": 1 } } }] });
    let messages = json!([user("1"), call, { "role": "tool", "name": "calc", "content": "2" }, say("b")]);
    let as_texts = json!({ "messages": messages.to_string(), "tools": calc().to_string() });
    assert_eq!(trained(as_texts).unwrap(), [r#"{"name": "calc", "arguments": {"x": 1}}"#, "b"]);
    assert!(trained(json!({ "messages": [user("1"), unweighted] })).unwrap().is_empty());
}

#[test]
fn every_usual_form_of_a_conversation_gives_the_same_tokens() {
    let from = |from: &str, value: &str| json!({ "from": from, "value": value });
    let system = json!({ "role": "system", "content": "S" });
    for row in [
        json!({ "messages": [system, user("a\nb"), assistant("c")] }),
        json!({ "system": "S", "messages": [user("a\nb"), assistant("c")] }),
        json!({ "system": "S", "prompt": [user("a\nb")], "completion": [assistant("c")], "messages": null }),
        json!({ "conversations": [from("system", "S"), from("human", "a\nb"), from("gpt", "c")] }),
        json!({ "system": "S", "instruction": "a", "input": "b", "output": "c" }),
    ] {
        assert_eq!(
            shown(&plain(), &row),
            ("<|system|>S<|end|><|user|>a\nb<|end|><|assistant|>⟦c<|end|>⟧".into(), vec![]),
            "{row}"
        );
    }
    assert_eq!(shown(&plain(), &json!({ "prompt": "[1, 2]", "completion": "[3]" })).0, "[1, 2]⟦[3]</s>⟧");
}

#[test]
fn marks_and_columns_are_read_or_named() {
    let row = |key: &str, mark: Value| json!({ "messages": [user("1"), { "role": "assistant", "content": "a", key: mark }, user("2"), assistant("b")], "source": 1 });
    for (key, mark, answers, notes) in [
        ("weight", json!("0"), 1, vec![]),
        ("weight", json!(false), 1, vec![]),
        ("train", json!("False"), 1, vec![]),
        ("weight", json!(1.0), 2, vec![]),
        ("masked", json!(true), 2, vec![Note::UnusedKey("masked".into())]),
    ] {
        let (text, got) = shown(&plain(), &row(key, mark));
        assert_eq!((text.matches('⟦').count(), got), (answers, notes), "{text}");
    }
    let read = |mark| tokenize(&format(&plain(), &SPECIALS), &row("weight", mark).to_string());
    assert_eq!(read(json!(1)).unwrap().unused_columns, ["source"]);
    assert_eq!(
        read(json!("no")).unwrap_err().to_string(),
        "`messages[1].weight`: expected 0, 1 or a boolean, got \"no\""
    );
    assert_eq!(read(json!(0.5)).unwrap_err().to_string(), "`messages[1].weight`: expected 0, 1 or a boolean, got 0.5");
}

#[test]
fn a_call_with_an_integer_that_would_be_rounded_does_not_train() {
    let call =
        |arguments: Value| json!({ "role": "assistant", "tool_calls": [{ "name": "f", "arguments": arguments }] });
    for arguments in [json!({ "n": 7 }), json!(r#"{"n": 7}"#)] {
        let row = json!({ "messages": [user("q"), call(arguments)] }).to_string();
        for (number, trains) in [("18446744073709551615", true), ("6.02e23", true), ("-100000000000000000001", false)] {
            let read = tokenize(&format(&plain(), &SPECIALS), &row.replace('7', number)).unwrap();
            assert_eq!((read.sequences.is_empty(), read.notes.contains(&Note::RoundedArgument)), (!trains, !trains));
        }
    }
}

#[test]
fn the_text_of_a_row_is_among_its_tokens_or_its_user_is_told() {
    let row = |answer: Value| json!({ "messages": [user("q"), answer] });
    let strips = template("{{ m.content.split('</think>')[-1] }}", "<think>{{ '\\n' }}");
    let apart = row(json!({ "role": "assistant", "reasoning_content": "why", "content": "a" }));
    for row in [&row(assistant("<think>\nwhy\n</think>\n\na")), &apart] {
        assert_eq!(
            shown(&strips, row),
            ("<|user|>q<|end|><|assistant|><think>\n⟦why\n</think>\n\na<|end|>⟧".into(), vec![])
        );
    }
    assert_eq!(shown(&plain(), &apart).1, [Note::NotRendered("an answer's reasoning")]);
    let (quoting, notes) = shown(&plain(), &row(assistant("a<|end|>b")));
    assert!(quoting.ends_with("⟦a<|end|>b<|end|>⟧") && notes == [Note::QuotesStopToken], "{quoting}");
    let with_system = json!({ "system": "S", "messages": [user("q"), assistant("a")] });
    let without_system = template("{{ m.content if m.role != 'system' }}", "");
    assert_eq!(shown(&without_system, &with_system).1, [Note::NotRendered("a system message")]);
}

#[test]
fn a_call_trains_as_it_was_meant_or_not_at_all() {
    let parameters = json!({ "properties": { "city": {}, "station": null }, "required": ["city"] });
    let of = |arguments: Value| {
        let call =
            json!({ "role": "assistant", "tool_calls": [{ "function": { "name": "f", "arguments": arguments } }] });
        let messages = json!([user("q"), call, { "role": "tool", "content": "r" }, assistant("a")]);
        shown(&plain(), &json!({ "messages": messages, "tool_defs": [{ "name": "f", "parameters": parameters }] }))
    };
    let meant = json!({ "city": "Köln" });
    let (text, _) = of(meant.clone());
    assert!(
        text.contains(r#""properties": {"city": {}}"#) && text.contains(r#"{"city": "Köln"}}</tool_call><|end|>⟧"#),
        "{text}"
    );
    assert_eq!(
        of(json!({ "city": "Köln", "station": null })),
        (text.clone(), vec![Note::NullArguments, Note::NullsInTools])
    );
    assert_eq!(
        of(json!(meant.to_string()).to_string().into()),
        (text, vec![Note::ArgumentsEncodedTwice, Note::NullsInTools])
    );
    assert!(of(json!({ "city": null })).0.contains(r#"{"city": null}"#));
    for invalid in ["{'city': 'Köln'}", r#"{"city": "Kö"#, "[1]"] {
        let (text, notes) = of(invalid.into());
        assert_eq!((text.matches('⟦').count(), &notes[0]), (1, &Note::InvalidArguments), "{text}");
    }
}

#[test]
fn a_long_conversation_has_its_whole_history_also_where_the_template_counts_messages() {
    let messages: Vec<_> = (0..8).flat_map(|_| [user("q"), assistant("a")]).collect();
    let row = json!({ "messages": messages });
    let turn = |number: &str| format!("<|user|>{number}q<|end|><|assistant|>⟦a<|end|>⟧");
    assert_eq!(shown(&plain(), &row).0, turn("").repeat(8));
    let counting = template("{{ loop.index0 // 2 if m.role == 'user' }}{{ m.content }}", "");
    assert_eq!(shown(&counting, &row).0, (0..8).map(|i| turn(&i.to_string())).collect::<String>());
}
