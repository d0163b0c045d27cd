//! The section of a model card that thanks volunteers.

use starling_protocol::NodeId;
use starling_protocol::record::is_valid_name;
use starling_protocol::step::StepMetrics;
use starling_protocol::words::count;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Lists the named volunteers of `steps` by their tokens that passed the check, under the last name that each had.
pub(super) fn section<'a>(steps: impl Iterator<Item = &'a StepMetrics>) -> String {
    let mut tokens = BTreeMap::<NodeId, u64>::new();
    let mut names = BTreeMap::new();
    for step in steps {
        names.extend(step.volunteer_names.iter().filter(|(_, name)| is_valid_name(name)));
        for (node, contribution) in step.volunteers.iter().filter(|(_, contribution)| contribution.trained > 0) {
            *tokens.entry(*node).or_default() += contribution.trained;
        }
    }
    if tokens.is_empty() {
        return "\n## Volunteers\n\nNo tokens from volunteers were used to train this version.\n".into();
    }
    let (mut named, unnamed): (Vec<_>, Vec<_>) = tokens.into_iter().partition(|(node, _)| names.contains_key(node));
    named.sort_by_key(|(_, tokens)| Reverse(*tokens));
    let mut text =
        "\n## Volunteers\n\nThanks to the volunteers who generated tokens on which this model was trained.\n\n"
            .to_owned();
    for (node, tokens) in named {
        text += &format!("- {} (node {}): {}\n", code_span(names[&node]), node.short(), count(tokens, "token"));
    }
    if !unnamed.is_empty() {
        let tokens: u64 = unnamed.iter().map(|(_, tokens)| tokens).sum();
        text += &format!("- {} without a name: {}\n", count(unnamed.len() as u64, "volunteer"), count(tokens, "token"));
    }
    text
}

/// Backslashes would not do, because renderers also turn bare addresses into links.
fn code_span(text: &str) -> String {
    let fence = "`".repeat(text.matches('`').count() + 1);
    format!("{fence} {text} {fence}")
}
