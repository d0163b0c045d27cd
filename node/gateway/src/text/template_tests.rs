//! Templates of our own, compared with Jinja2 in `transformers` (`tests/goldens/make_chat.py`).

use super::template::TemplateSource;
use super::*;

fn compile(text: &str, special_tokens: &[(&str, &str)]) -> Result<ChatTemplate, FormatError> {
    let special_tokens = special_tokens.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect();
    ChatTemplate::compile(&TemplateSource {
        text: text.to_owned(),
        with_tools: None,
        special_tokens,
        response: Value::Null,
    })
}

const GOLDENS: &str = include_str!("../../../../tests/goldens/chat.json");

#[test]
fn every_feature_renders_as_transformers_renders_it() {
    let goldens: Value = serde_json::from_str(GOLDENS).unwrap();
    let tokens = [("bos_token", "<s>"), ("eos_token", "</s>")];
    let mut differ = Vec::new();
    let mut count = 0;
    for case in goldens["own"].as_array().unwrap() {
        let name = case["name"].as_str().unwrap();
        let template = compile(goldens["templates"][name].as_str().unwrap(), &tokens).unwrap();
        let conversation = case["conversation"].as_str().unwrap();
        let messages: Vec<_> = goldens["conversations"][conversation]
            .as_array()
            .unwrap()
            .iter()
            .map(TemplateValue::from_serialize)
            .collect();
        let context = if case["tools"] == true {
            TemplateContext::of_tools(TemplateValue::from_serialize(&goldens["tools"]))
        } else {
            TemplateContext::default()
        };
        let got = template.render(&messages, &context, true).unwrap_or_else(|e| e.to_string());
        let want = case["text"].as_str().unwrap();
        if got != want {
            differ.push(format!("{name}, {conversation}\nexpected {want:?}\ngot      {got:?}"));
        }
        count += 1;
    }
    assert!(count >= 40, "{count} cases");
    assert!(differ.is_empty(), "{}", differ.join("\n\n"));
}

#[test]
fn the_local_date_is_printed_and_a_wrong_format_is_an_error() {
    let render = |source: &str| compile(source, &[]).unwrap().render(&[], &TemplateContext::default(), true);
    // The day may change between the two.
    let days = || chrono::Local::now().format("%d %b %Y").to_string();
    let (before, got, after) = (days(), render("{{ strftime_now('%d %b %Y') }}").unwrap(), days());
    assert!(got == before || got == after, "{got}");
    let e = render("{{ strftime_now('%Q!') }}").unwrap_err();
    assert_eq!(e, FormatError::Render("strftime_now: no such format: %Q!".into()));
}

/// A template may come from anybody.
#[test]
fn a_template_that_means_harm_is_refused_or_ends() {
    let render = |source: &str| {
        let template = compile(source, &[])?;
        template.render(&[], &TemplateContext::default(), true)
    };
    // The lists are printed and dropped by recursion, as deep as the fuel allows.
    let nest = |times: usize, then: &str| {
        let once = "{% for i in range(99999) %}{% set n.a = [n.a] %}{% endfor %}";
        render(&format!("{{% set n = namespace(a=[]) %}}{}{then}", once.repeat(times)))
    };
    assert_eq!(nest(2, "{{ n.a }}").unwrap().len(), 2 * 199_999);
    assert!(nest(3, "").is_err());
    for then in ["{{ n.a | tojson }}", "{{ n.a | tojson(sort_keys=true, indent=1) }}"] {
        assert!(nest(1, then).unwrap_err().to_string().contains("nested deeper than 128"));
    }
    for then in ["{{ n.a == [n.a] }}", "{{ [n.a, n.a] | sort | length }}", "{{ n.a ~ '' }}", "{{ {n.a: 1} | length }}"]
    {
        assert!(nest(2, then).is_ok(), "{then}");
    }
    for source in [
        "{%}{% endfor %}",
        "{{ [[1]] | tojson(indent=100000) }}",
        "{% for i in range(99999) %}{% for j in range(99999) %}{% endfor %}{% endfor %}",
    ] {
        assert!(render(source).is_err(), "{source}");
    }
}
