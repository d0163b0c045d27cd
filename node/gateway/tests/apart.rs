//! Templates in a process of their own print the same as in this one, and cannot harm the process that started it. This
//! program is that process too, so it has a `main` of its own.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use serde_json::json;
use starling_gateway::text::{
    ChatFormat, FormatError, ModelFiles, RenderProgram, TemplateContext, TemplateValue, byte_model,
};
use std::time::Instant;

/// Argument with which the program renders.
const RENDER: &str = "render";

fn main() {
    if std::env::args().nth(1).is_some_and(|argument| argument == RENDER) {
        return starling_gateway::text::serve_templates().unwrap();
    }
    conversations_are_printed_as_here();
    a_template_that_asks_for_all_memory_ends_its_own_process();
    a_response_template_runs_in_that_process();
    eprintln!("templates in a process of their own: ok");
}

fn format(template: &str, apart: bool) -> Result<ChatFormat, FormatError> {
    let tokenizer = byte_model::tokenizer_json();
    let calls = json!({ "open": "CALL", "close": "<|end|>", "content": "json" });
    let response = json!({ "start_anchor": "<|assistant|>", "fields": { "tool_calls": calls } });
    let config = json!({ "eos_token": "<|end|>", "response_template": response }).to_string();
    let files = ModelFiles {
        tokenizer: tokenizer.as_bytes(),
        tokenizer_config: Some(config.as_bytes()),
        chat_template: Some(template.as_bytes()),
        config: br#"{"max_position_embeddings": 1024}"#,
        generation_config: None,
        image_token: None,
    };
    if !apart {
        return ChatFormat::new(&files);
    }
    // Memory limit of 1.5 GB, as a node sets it.
    let limited = ["/bin/sh", "-c", "ulimit -v 1500000; exec \"$0\" render"].map(Into::into);
    ChatFormat::apart(RenderProgram([&limited[..], &[std::env::current_exe().unwrap().into()]].concat()), &files)
}

fn message(role: &str, content: &str) -> TemplateValue {
    TemplateValue::from_iter([("role", TemplateValue::from(role)), ("content", content.into())])
}

fn a_response_template_runs_in_that_process() {
    let template = "{{ tools }}{% for m in messages %}<|{{ m.role }}|>{{ m.content }}\
                    {% for c in m.tool_calls %}CALL{{ c.function | tojson }}{% endfor %}<|end|>{% endfor %}";
    let format = format(template, true).unwrap();
    assert_eq!((format.tool_format().name(), format.problems()), ("response-template", &[][..]));
}

fn conversations_are_printed_as_here() {
    let template = format!("{{{{ mood }}}}{}", byte_model::chat_template());
    let (here, apart) = (format(&template, false).unwrap(), format(&template, true).unwrap());
    let messages = [message("user", "ü \n \" 1"), message("assistant", "b"), message("user", "c")];
    let variables = [("mood".to_owned(), "glad".into())].into();
    let context = TemplateContext { variables, ..TemplateContext::default() };
    let printed = here.render_full(&messages, &context, true).unwrap();
    assert!(printed.starts_with("glad"), "{printed}");
    assert_eq!(apart.render_full(&messages, &context, true).unwrap(), printed);
    assert_eq!(apart.render_suffix(&messages, &context, 2, None), here.render_suffix(&messages, &context, 2, None));
    let begun = Instant::now();
    for _ in 0..1000 {
        assert_eq!(apart.render_full(&messages, &context, true).unwrap(), printed);
    }
    eprintln!("a rendering takes {:?}", begun.elapsed() / 1000);
}

fn a_template_that_asks_for_all_memory_ends_its_own_process() {
    let bomb = "{% set n = namespace(a='x') %}{% for i in range(60) %}{% set n.a = n.a ~ n.a %}{% endfor %}";
    // The template misbehaves only for a message `boom`, so that reading the model does not show it.
    let template =
        format!("{{% if messages[0].content == 'boom' %}}{bomb}{{% endif %}}{}", byte_model::chat_template());
    let format = format(&template, true).unwrap();
    let none = TemplateContext::default();
    let e = format.render_full(&[message("user", "boom")], &none, true).unwrap_err();
    assert!(e.to_string().contains("for want of memory"), "{e}");
    assert!(format.render_full(&[message("user", "a")], &none, true).is_ok(), "it goes on with another process");
}
