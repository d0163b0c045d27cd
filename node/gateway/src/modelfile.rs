//! Ollama's `Modelfile` for an export. Ollama takes Go templates, so the model's own is learned from how the gateway
//! renders a few sample conversations.

use crate::api::openai_chat::chat_of;
use crate::text::ChatFormat;
use serde_json::{Value, json};
use std::fmt::Write;

// Texts that stand for the parts of a sample conversation.
const SYSTEM: &str = "starlingsystem";
const USER: &str = "starlinguser";
const ANSWER: &str = "starlinganswer";
const RESULT: &str = "starlingresult";
const TOOL: &str = "starlingtool";
const CALLED: &str = "starlingcalled";
const ARGUMENT: &str = "starlingargument";

const NEEDS_GGUF: &str = "from release 0.34.1 on, Ollama imports no adapters, and safetensors only where it has MLX; \
    for Ollama, export with the format `gguf` and without `adapter`";
const DROPS_RETURN: &str = "if the model was trained with tools that have a return type, llama.cpp's server and Ollama \
    will give it other prompts, because they leave a tool's `return` schema out";

/// The `Modelfile` for a directory with the model. It has a template if the model's own puts fixed text around messages,
/// tools and calls with JSON arguments; otherwise Ollama chooses one. `weights` has its `FROM` and `ADAPTER` lines.
#[must_use]
pub fn modelfile(format: &ChatFormat, weights: &str) -> String {
    let is_one_gguf = weights.ends_with(".gguf") && weights.lines().count() == 1;
    let notes = [(!is_one_gguf).then_some(NEEDS_GGUF), renders_return(format).then_some(DROPS_RETURN)];
    let notes: String = notes.into_iter().flatten().flat_map(|note| ["# Note: ", note, "\n"]).collect();
    let mut file = format!("# Import this directory with `ollama create NAME`.\n{notes}{weights}\n");
    let Some(template) = template(format) else { return file };
    let _ = writeln!(file, "TEMPLATE \"\"\"{template}\"\"\"");
    let stops = format.stop_ids().iter().filter_map(|id| format.special(*id));
    for stop in stops.filter(|stop| stop.chars().all(|c| c != '"' && !c.is_control())) {
        let _ = writeln!(file, "PARAMETER stop \"{stop}\"");
    }
    file
}

fn render(format: &ChatFormat, messages: &[&Value], tools: &[Value]) -> Option<String> {
    let body = json!({ "model": "", "messages": messages, "tools": tools }).to_string();
    let conversation = chat_of(body.as_bytes()).ok()?.conversation(format);
    format.render_full(&conversation.messages, &conversation.context, true).ok()
}

/// Whether prompts have the schema of a tool's result, which `Tool.of` and transformers write for a return type.
fn renders_return(format: &ChatFormat) -> bool {
    let result = json!({ "type": "string", "description": RESULT });
    let function = json!({ "name": TOOL, "description": "", "parameters": {}, "return": result });
    let (user, tool) =
        (json!({ "role": "user", "content": USER }), json!({ "type": "function", "function": function }));
    render(format, &[&user], &[tool]).is_some_and(|prompt| prompt.contains(RESULT))
}

fn template(format: &ChatFormat) -> Option<String> {
    let say = |role: &str, text: &str| json!({ "role": role, "content": text });
    let (system, user, answer) = (say("system", SYSTEM), say("user", USER), say("assistant", ANSWER));
    let tool = |name: &str| json!({ "type": "function", "function": { "name": name, "parameters": {} } });
    let tools = [tool(&format!("{TOOL}1")), tool(&format!("{TOOL}2"))];
    let render = |messages: &[&Value], tools: &[Value]| render(format, messages, tools);
    let [_, to_answer, to_user, to_prompt] = between(&render(&[&user, &answer, &user], &[])?, [USER, ANSWER, USER])?;

    // The text before the first message of the user, with and without tools and a system message.
    let mut heads = Vec::new();
    for (messages, tools) in
        [(&[&system, &user][..], &tools[..]), (&[&user], &tools), (&[&system, &user], &[]), (&[&user], &[])]
    {
        let [head, rest] = between(&render(messages, tools)?, [USER])?;
        heads.push(head_of(&head, !tools.is_empty()).filter(|_| rest == to_prompt)?);
    }

    let arguments = json!({ ARGUMENT: 0 }).to_string();
    let call = json!({ "id": "call00000", "function": { "name": CALLED, "arguments": arguments } });
    let calls = |count: usize| json!({ "role": "assistant", "tool_calls": vec![&call; count] });
    let result = json!({ "role": "tool", "tool_call_id": "call00000", "content": RESULT });
    let with_calls = |messages: &[&Value]| {
        let text = render(messages, &tools)?;
        // Templates put spaces into JSON as they like.
        Some(
            [": ", ":"].iter().fold(text, |text, colon| text.replace(&format!("{{\"{ARGUMENT}\"{colon}0}}"), ARGUMENT)),
        )
    };
    let once = with_calls(&[&user, &calls(1), &result, &answer, &user])?;
    let [_, to_call, to_arguments, to_result, result_to_answer, _] =
        between(&once, [USER, CALLED, ARGUMENT, RESULT, ANSWER])?;
    let twice = with_calls(&[&user, &calls(2), &result, &result, &answer, &user])?;
    let [_, next_call, _, _, next_result, _] = between(&twice, [ARGUMENT, CALLED, ARGUMENT, RESULT, RESULT])?;
    let [_, result_to_prompt] = between(&with_calls(&[&user, &calls(1), &result])?, [RESULT])?;
    // Ollama recognizes a call by the first text of the branch for calls, which must therefore stand there unquoted.
    let opening = to_call.strip_prefix(&to_answer).filter(|text| !text.contains("{{") && !text.contains("\"\"\""))?;
    if !once.contains(&format!("{to_arguments}{ARGUMENT}{to_result}")) || once.contains(&format!("\"{ARGUMENT}")) {
        return None;
    }
    let [
        to_answer,
        to_user,
        to_prompt,
        to_arguments,
        to_result,
        result_to_answer,
        result_to_prompt,
        next_call,
        next_result,
    ] = [
        to_answer,
        to_user,
        to_prompt,
        to_arguments,
        to_result,
        result_to_answer,
        result_to_prompt,
        next_call,
        next_result,
    ]
    .map(|text| literal(&text));
    let lines = [
        "{{- if and .Tools .System }}",
        &heads[0],
        "{{- else if .Tools }}",
        &heads[1],
        "{{- else if .System }}",
        &heads[2],
        "{{- else }}",
        &heads[3],
        "{{- end }}",
        "{{- $before := \"\" }}{{ range .Messages }}",
        "{{- if eq .Role \"assistant\" }}",
        &format!("{{{{- if eq $before \"tool\" }}}}{result_to_answer}{{{{ else }}}}{to_answer}{{{{ end }}}}"),
        &format!("{{{{- if .ToolCalls }}}}{opening}{{{{ range $i, $call := .ToolCalls }}}}"),
        &format!("{{{{- if $i }}}}{next_call}{{{{ end }}}}{{{{ $call.Function.Name }}}}{to_arguments}"),
        "{{- json $call.Function.Arguments }}{{ end }}{{ else }}{{ .Content }}{{ end }}",
        "{{- else if eq .Role \"tool\" }}",
        &format!(
            "{{{{- if eq $before \"tool\" }}}}{next_result}{{{{ else }}}}{to_result}{{{{ end }}}}{{{{ .Content }}}}"
        ),
        &format!("{{{{- else if eq .Role \"user\" }}}}{{{{ if $before }}}}{to_user}{{{{ end }}}}{{{{ .Content }}}}"),
        "{{- end }}{{ if ne .Role \"system\" }}{{ $before = .Role }}{{ end }}{{ end }}",
        &format!(
            "{{{{- if eq $before \"tool\" }}}}{result_to_prompt}{{{{ else if eq $before \"user\" }}}}{to_prompt}{{{{ end }}}}"
        ),
    ];
    Some(lines.join("\n"))
}

/// The texts before, between and after `marks`, which must come in this order.
fn between<const MARKS: usize, const TEXTS: usize>(mut text: &str, marks: [&str; MARKS]) -> Option<[String; TEXTS]> {
    let mut texts = Vec::new();
    for mark in marks {
        let (before, rest) = text.split_once(mark)?;
        texts.push(before.to_owned());
        text = rest;
    }
    texts.push(text.to_owned());
    texts.try_into().ok()
}

/// The part of the template that prints `head`, in which the sample's system message and two tools may stand.
fn head_of(head: &str, has_tools: bool) -> Option<String> {
    let with_system = |text: &str| text.split(SYSTEM).map(literal).collect::<Vec<_>>().join("{{ .System }}");
    if !has_tools {
        return Some(with_system(head));
    }
    let (before, tool, rest) = around_json(head, &format!("{TOOL}1"))?;
    let (separator, _, after) = around_json(rest, &format!("{TOOL}2"))?;
    let part = if tool.get("function").is_some() { "$tool" } else { "$tool.Function" };
    let each = format!("{{{{ if $i }}}}{}{{{{ end }}}}{{{{ json {part} }}}}", literal(separator));
    Some(format!("{}{{{{ range $i, $tool := .Tools }}}}{each}{{{{ end }}}}{}", with_system(before), with_system(after)))
}

/// The outermost JSON object in `text` that contains `mark`, with the text before and after it.
fn around_json<'a>(text: &'a str, mark: &str) -> Option<(&'a str, Value, &'a str)> {
    let at = text.find(mark)?;
    text[..at].match_indices('{').find_map(|(start, _)| {
        let mut values = serde_json::Deserializer::from_str(&text[start..]).into_iter::<Value>();
        let object = values.next()?.ok()?;
        let end = start + values.byte_offset();
        (end > at).then(|| (&text[..start], object, &text[end..]))
    })
}

/// An action that prints `text`, and trims the template's own line break before it. The model's text thus stays text.
fn literal(text: &str) -> String {
    format!("{{{{- {} }}}}", Value::from(text))
}
