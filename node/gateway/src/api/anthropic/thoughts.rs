//! The caller's settings for thoughts, and for the history that has them.

use crate::api::fields::{LEAVE_IT_OUT, Object, objects};
use crate::api::{ApiError, IgnoredFields};
use serde_json::Value;

/// The part of the thoughts that is shown. The next call continues from all of them in any case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Thoughts {
    /// No block: the caller did not ask for thoughts, and expects the answer in the first block.
    Hidden,
    /// A block without its text (`display: omitted`).
    Omitted,
    Shown,
}

/// Whether the caller turns reasoning on or off, and the part of its thoughts that is shown. If its template has
/// thoughts, it thinks as long as it likes: that is `adaptive`.
pub(super) fn read(
    thinking: Option<Value>,
    ignored_fields: &mut IgnoredFields,
) -> Result<(Option<bool>, Thoughts), ApiError> {
    let Some(thinking) = thinking else { return Ok((None, Thoughts::Hidden)) };
    let mut thinking = Object::new("thinking", thinking)?;
    let on = match thinking.need_text("type")?.as_str() {
        "disabled" => false,
        "adaptive" | "enabled" => true,
        "between_tools" => {
            ignored_fields.note(thinking.at("type"), "the model thinks before the first call too");
            true
        }
        _ => return Err(ApiError::invalid(thinking.at("type"), "adaptive, enabled, between_tools or disabled")),
    };
    if let Some(budget) = thinking.take("budget_tokens") {
        if !budget.is_u64() {
            return Err(ApiError::invalid(thinking.at("budget_tokens"), "a count"));
        }
        ignored_fields.note(thinking.at("budget_tokens"), "the model thinks as long as it likes");
    }
    let thoughts = match thinking.text("display")?.as_deref() {
        Some("omitted") => Thoughts::Omitted,
        None | Some("summarized") => Thoughts::Shown,
        Some(_) => {
            ignored_fields.note(thinking.at("display"), "reasoning is returned unchanged");
            Thoughts::Shown
        }
    };
    // Treatment of thoughts with a wrong signature; signatures are not checked.
    thinking.ignore(&["block_binding"]);
    thinking.finish()?;
    Ok((Some(on), thoughts))
}

/// Reads the edits of an overlong history. None is made: the caller sees its whole conversation, or an error for its
/// length.
pub(super) fn read_edits(management: Option<Value>, ignored_fields: &mut IgnoredFields) -> Result<(), ApiError> {
    let Some(management) = management else { return Ok(()) };
    let mut management = Object::new("context_management", management)?;
    if let Some(edits) = management.take("edits") {
        for mut edit in objects(&management.at("edits"), edits)? {
            let kind = edit.need_text("type")?;
            let keeps_all = edit.take("keep").is_some_and(|keep| keep == "all" || keep["type"] == "all");
            match kind.as_str() {
                "clear_thinking_20251015" if keeps_all => {}
                "clear_thinking_20251015" => {
                    ignored_fields.note(edit.at("type"), "the chat template decides which reasoning is kept")
                }
                "clear_tool_uses_20250919" | "compact_20260112" => {
                    ignored_fields.note(edit.at("type"), "the conversation stays as it is");
                }
                _ => return Err(ApiError::unsupported(edit.at("type"), LEAVE_IT_OUT)),
            }
        }
    }
    management.finish()
}
