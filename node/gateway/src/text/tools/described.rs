//! Completions of a model whose tokenizer has a response template. They are parsed when they end, in the process that
//! also renders the chat template.

use super::format::spaced;
use super::parameters::{Parameters, Spelling};
use super::{JsonFormat, Piece, ToolCallParser, content, whole_call};
use crate::text::response_template::{ParsedCall, ParsedResponse, Response};
use crate::text::{Function, Template};
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;

#[derive(Debug)]
pub(in crate::text) struct DescribedFormat {
    template: Arc<Template>,
    /// `None` if the request offers no tools.
    functions: Option<HashMap<String, Parameters>>,
    response: Response,
    /// The completion without special tokens.
    plain_text: String,
    /// Whether the syntax of calls tells strings from other values.
    quotes_strings: bool,
    has_refused_call: bool,
}

impl DescribedFormat {
    pub(in crate::text) fn new(
        template: Arc<Template>,
        functions: Option<&[Function<'_>]>,
        prompt_end: String,
        quotes_strings: bool,
    ) -> Self {
        let functions = functions.map(|all| all.iter().map(|it| (it.name.to_owned(), Parameters::of(it))).collect());
        Self {
            template,
            functions,
            response: Response { prompt_end, ..Response::default() },
            plain_text: String::new(),
            quotes_strings,
            has_refused_call: false,
        }
    }

    /// The arguments as JSON. Texts become the numbers, lists and so on that the tool's schema asks for.
    fn typed_arguments(&self, call: &ParsedCall) -> String {
        let parameters = self.functions.as_ref().and_then(|all| all.get(&call.name));
        let typed = |(key, value): (&String, &Value)| match (parameters.map(|all| all.spelling(key)), value) {
            (Some(spelling @ Spelling::Literal(types)), Value::String(text))
                if !(self.quotes_strings && types.has_string()) =>
            {
                format!("{}: {}", Value::from(key.as_str()), spelling.json(text))
            }
            _ => format!("{}: {}", Value::from(key.as_str()), spaced(value)),
        };
        format!("{{{}}}", call.arguments.iter().map(typed).collect::<Vec<_>>().join(", "))
    }

    /// The calls in plain JSON that a grammar makes such a model write; `None` for any other completion.
    fn calls_in_json(&self) -> Option<Vec<Piece>> {
        let mut parser = JsonFormat::new(self.functions.as_ref()?.keys().cloned().collect());
        let mut pieces = Vec::new();
        parser.text(&self.response.completion, &mut pieces);
        parser.finish(&mut pieces);
        (pieces.last() == Some(&Piece::CallEnd)).then_some(pieces)
    }
}

impl ToolCallParser for DescribedFormat {
    fn text(&mut self, text: &str, _: &mut Vec<Piece>) {
        self.response.completion.push_str(text);
        self.plain_text.push_str(text);
    }

    fn special(&mut self, token: &str, _: &mut Vec<Piece>) {
        self.response.completion.push_str(token);
    }

    fn stop(&mut self, token: &str) {
        token.clone_into(&mut self.response.stop_token);
    }

    fn finish(&mut self, out: &mut Vec<Piece>) {
        if let Some(pieces) = self.calls_in_json() {
            return out.extend(pieces);
        }
        let parsed = self.template.parse(&self.response).unwrap_or_else(|error| {
            tracing::debug!(%error, "a completion does not fit the response template, and stays text");
            self.has_refused_call = true;
            ParsedResponse::default()
        });
        if parsed == ParsedResponse::default() || (self.functions.is_none() && !parsed.calls.is_empty()) {
            return content(&self.plain_text, out);
        }
        if !parsed.reasoning.is_empty() {
            out.push(Piece::Reasoning(parsed.reasoning));
        }
        content(&parsed.content, out);
        out.extend(parsed.calls.iter().flat_map(|call| whole_call(call.name.clone(), self.typed_arguments(call))));
        // A response template also reads a call that was truncated.
        out.pop_if(|last| *last == Piece::CallEnd && self.response.stop_token.is_empty());
    }

    fn has_refused_call(&self) -> bool {
        self.has_refused_call
    }
}
