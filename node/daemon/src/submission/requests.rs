//! What a job's requests will ask of its model: the fields that its script adds, and room for reasoning.

use crate::error::AdminError;
use starling_gateway::supervised::RequestDefaults;
use starling_gateway::text::ChatFormat;
use starling_protocol::job::{JobSpec, Sampling};

pub(super) fn defaults(spec: &JobSpec) -> RequestDefaults {
    spec.script.as_ref().map_or_else(RequestDefaults::default, |script| RequestDefaults {
        variables: script.chat_template_kwargs.0.clone(),
        fields: script.generation_kwargs.0.clone(),
    })
}

/// Refuses fields for which every request of the job would be refused.
pub(super) fn check(spec: &JobSpec) -> Result<(), AdminError> {
    let refused = |why| format!("`generation_kwargs` or `chat_template_kwargs`: the model's API refuses them: {why}");
    defaults(spec).check().map_err(|why| AdminError::bad(refused(why)))
}

/// Renders the chat template, and so blocks.
pub(super) fn warnings(format: &ChatFormat, spec: &JobSpec) -> Vec<String> {
    let (defaults, usual) = (defaults(spec), Sampling::default().max_tokens);
    let unread = |name| format!("chat_template_kwargs: the model's chat template does not read {name:?}");
    let mut warnings: Vec<String> = defaults.unread(format).into_iter().map(unread).collect();
    let mut samplings = spec.tasks.iter().map(|set| set.own.sampling.unwrap_or(spec.sampling));
    if !spec.supervised && samplings.any(|it| it.max_tokens == usual) && defaults.leave_reasoning_on(format) {
        let remedy = match spec.script {
            Some(_) => "pass chat_template_kwargs={\"enable_thinking\": False}, or sampling={\"max_tokens\": 2048}",
            None => "raise `sampling.max_tokens`, or have the agent send `reasoning_effort: \"none\"`",
        };
        warnings.push(format!(
            "the model reasons before it answers, so the default limit of {usual} tokens may cut off most answers: {remedy}"
        ));
    }
    warnings
}
