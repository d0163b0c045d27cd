//! Whether the chat templates of the models of `--model` render conversations, and their tool calls can be parsed.

use super::target::Target;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_checkpoint::Import;
use starling_daemon::serving::model_files::chat_format;
use starling_gateway::text::{ChatFormat, FormatError, TemplateProblem};
use starling_protocol::ModelName;
use std::path::PathBuf;
use std::sync::Arc;

const REPLACE: &str = "Put a working `chat_template.jinja` into the model's directory.";

pub(super) fn look(target: &Target) -> Vec<Outcome> {
    if target.settings.bring.is_empty() {
        return vec![Outcome::Fine("no model is given with --model".into())];
    }
    let check = |(model, path): &(ModelName, PathBuf)| match Import::inspect(path) {
        Ok(import) => judge(model, chat_format(&import.small_files())),
        Err(_) => vec![unreadable(model)],
    };
    target.settings.bring.iter().flat_map(check).collect()
}

/// The cause is left out, as it has paths and a report may be published.
fn unreadable(model: &ModelName) -> Outcome {
    Outcome::NotMeasured(format!("the files of {model} cannot be read; `starling node run` names the cause"))
}

fn judge(model: &ModelName, format: Result<Arc<ChatFormat>, FormatError>) -> Vec<Outcome> {
    let fails = |effect: &str, cause: String| {
        let what = format!("the chat template of {model} cannot be rendered");
        Outcome::Fault(Finding::new(Fault::TemplateFails, what, effect, REPLACE).saying(cause))
    };
    let format = match format {
        Ok(format) => format,
        Err(FormatError::Template(cause) | FormatError::Render(cause)) => {
            return vec![fails("the node will not start", cause)];
        }
        Err(
            FormatError::File { .. } | FormatError::NoTemplate | FormatError::Encode(_) | FormatError::TooLong { .. },
        ) => {
            return vec![unreadable(model)];
        }
    };
    let fault = |problem: &TemplateProblem| {
        let finding = match problem {
            TemplateProblem::Prompt(cause) => return fails("chat requests will be refused", cause.clone()),
            TemplateProblem::Tools(cause) | TemplateProblem::Calls(cause) => {
                let what = format!("the chat template of {model} cannot render tools or their calls");
                let effect = "the node writes them itself, in a format that the model may not know";
                Finding::new(Fault::TemplateTools, what, effect, REPLACE).saying(cause)
            }
            TemplateProblem::ResponseTemplate(cause) => {
                let what = format!("the response template of {model} cannot read its tool calls");
                let remedy = "Correct `response_template` in `tokenizer_config.json`.";
                Finding::new(Fault::TemplateTools, what, "agents will get its calls as text", remedy).saying(cause)
            }
            TemplateProblem::UnreadableCalls { format, rendered } => {
                let what = format!("the `{}` parser cannot read the tool calls of {model}", format.name());
                let remedy =
                    "Use a chat template with a supported format, or correct `tool_format` in `tokenizer_config.json`.";
                Finding::new(Fault::TemplateTools, what, "agents will get its calls as text", remedy).saying(rendered)
            }
        };
        Outcome::Fault(finding)
    };
    match format.problems() {
        [] if !format.has_template() => {
            vec![Outcome::Fine(format!("{model} has no chat template, and only completes text"))]
        }
        [] => vec![Outcome::Fine(format!("{model} calls tools in the `{}` format", format.tool_format().name()))],
        problems => problems.iter().map(fault).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::ids;
    use super::*;
    use starling_gateway::text::{ModelFiles, byte_model};

    fn of(template: &str) -> Vec<String> {
        let format = ChatFormat::new(&ModelFiles {
            tokenizer: byte_model::tokenizer_json().as_bytes(),
            chat_template: Some(template.as_bytes()),
            config: br#"{"max_position_embeddings": 64, "eos_token_id": 257}"#,
            ..ModelFiles::default()
        });
        ids(&judge(&ModelName::new("m").unwrap(), format.map(Arc::new)))
    }

    #[test]
    fn templates_that_fail_and_calls_that_cannot_be_parsed_are_faults() {
        let good = byte_model::chat_template();
        assert_eq!(of(good), [""; 0]);
        assert_eq!(of("{% for"), ["template-fails"]);
        assert_eq!(of(&format!("{good}{{{{ 1 | unknown if add_generation_prompt }}}}")), ["template-fails"]);
        assert_eq!(of(&format!("{good}{{{{ raise_exception('no') if tools }}}}")), ["template-tools"]);
        assert_eq!(of(&good.replace("<|call|>", "CALL ")), ["template-tools"]);
    }
}
