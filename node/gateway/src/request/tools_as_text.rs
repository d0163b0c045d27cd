//! Tool definitions, calls and results as the text of ordinary messages, for templates that do not render them.

use super::{Chat, Message, Role};
use crate::text::ToolFormat;
use serde_json::json;

impl Chat<'_> {
    /// Describes the tools in the system message, or in the user's first one if the template renders no `system`.
    pub(super) fn describe_tools(&mut self, format: ToolFormat, system: bool) {
        let mut text = String::from("You can call these functions:\n");
        for tool in &self.tools {
            text.push_str(&tool["function"].to_string());
            text.push('\n');
        }
        if format == ToolFormat::Json {
            text.push_str(concat!(
                "To call one, answer only with JSON of this form: {\"name\": \"…\", \"arguments\": {…}}. ",
                "To call several, answer with a list of such objects.",
            ));
        } else {
            text.push_str("To call one, answer in this form:\n");
            text.push_str(&format.write(&[("function_name", &json!({ "parameter_name": "value" }))]));
        }
        let role = if system { Role::System } else { Role::User };
        match self.messages.iter_mut().take(if system { 1 } else { usize::MAX }).find(|m| m.role == role) {
            Some(message) if system => message.text = paragraphs(&message.text, &text).into(),
            Some(message) => message.prepend(&paragraphs(&text, "")),
            None => self.messages.insert(0, Message::new(role, text)),
        }
    }

    /// Turns the results of tools into messages of the user. Each is joined with the user's messages beside it, since
    /// some templates require the roles to alternate.
    pub(super) fn quote_results(&mut self) {
        let mut after_result = false;
        for mut message in std::mem::take(&mut self.messages) {
            let is_result = message.role == Role::Tool;
            if is_result {
                message =
                    Message { images: message.images, ..Message::new(Role::User, message.text + "\n</tool_response>") };
                message.prepend("<tool_response>\n");
            }
            let joins = (is_result || after_result) && message.role == Role::User;
            match self.messages.last_mut().filter(|last| joins && last.role == Role::User) {
                Some(last) => last.append(message),
                None => self.messages.push(message),
            }
            after_result = is_result;
        }
    }
}

impl Message<'_> {
    /// The message's text with its calls, in an order that the parser of `format` reads.
    pub(super) fn text_with_calls(&self, format: ToolFormat) -> String {
        let calls: Vec<_> = self.calls.iter().map(|call| (&*call.name, &call.arguments)).collect();
        match (self.text.trim(), format.write(&calls)) {
            ("", calls) => calls,
            (text, calls) if format.is_untagged() => paragraphs(&calls, text),
            (text, calls) => paragraphs(text, &calls),
        }
    }
}

fn paragraphs(first: &str, second: &str) -> String {
    format!("{first}\n\n{second}")
}
