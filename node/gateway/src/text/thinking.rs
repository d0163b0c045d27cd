//! Whether a completion begins with reasoning. The end of each prompt decides: one template may open the reasoning,
//! close it or leave it to the model, depending on its variables and on the conversation.

use super::ChatFormat;
use super::tools::{ThoughtTags, Thoughts, ToolCallParser};
use serde_json::{Map, Value};

/// Where a completion stands with respect to the tags around reasoning when it begins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Thinking {
    /// The model has no reasoning, or the prompt has closed it.
    #[default]
    Never,
    /// The model writes the opening tag, if it reasons.
    Sampled,
    /// The prompt ends with the opening tag.
    Opened,
}

impl Thinking {
    /// A parser that separates the reasoning, and passes the rest of a completion to `parser`.
    pub(super) fn around(self, tags: ThoughtTags, parser: Box<dyn ToolCallParser>) -> Box<dyn ToolCallParser> {
        match self {
            Self::Never => parser,
            // The parser of messages finds the reasoning among them.
            _ if tags.is_message => parser,
            Self::Sampled => Box::new(Thoughts::new(tags, false, parser)),
            Self::Opened => Box::new(Thoughts::new(tags, true, parser)),
        }
    }
}

/// A template variable that turns reasoning on and off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Switch {
    /// A variable of this name that is `true` or `false`.
    Flag(&'static str),
    /// [`EFFORT`], which is `none` for no reasoning.
    Effort,
}

/// The names of [`Switch::Flag`] in published templates.
pub(crate) const FLAGS: [&str; 2] = ["enable_thinking", "thinking"];
/// The variable from which templates read a reasoning effort.
pub(crate) const EFFORT: &str = "reasoning_effort";

impl Switch {
    /// The variable's name, and its value for reasoning that is on or off.
    pub(super) fn variable(self, on: bool) -> (&'static str, Value) {
        match self {
            Self::Flag(name) => (name, on.into()),
            Self::Effort => (EFFORT, if on { "high" } else { "none" }.into()),
        }
    }
}

/// Tokens at a prompt's end that are enough for the opening of a message and a tag, even if each is one byte.
const END_LEN: usize = 64;

impl ChatFormat {
    /// Whether the model may reason, between `<think>` and `</think>` or tags of its own.
    #[must_use]
    pub fn thinks(&self) -> bool {
        self.thinks
    }

    /// The tags around the model's reasoning, if it [`thinks`](Self::thinks).
    pub(crate) fn thought_tags(&self) -> ThoughtTags {
        self.thought_tags
    }

    /// The text of a prompt's last tokens.
    pub(super) fn end_of(&self, prompt: &[u32]) -> String {
        self.decode_all(&prompt[prompt.len().saturating_sub(END_LEN)..])
    }

    /// How the completion of this rendered conversation begins.
    #[must_use]
    pub fn thinking_after(&self, prompt: &[u32]) -> Thinking {
        if !self.thinks {
            return Thinking::Never;
        }
        match self.end_of(prompt).trim_end() {
            end if self.thought_tags.before_opening(end).is_some() => Thinking::Opened,
            end if self.thought_tags.are_closed_in(end) => Thinking::Never,
            _ => Thinking::Sampled,
        }
    }

    /// Whether the template has a variable that turns reasoning on and off.
    pub(crate) fn has_thinking_switch(&self) -> bool {
        !self.switches.is_empty()
    }

    /// Turns reasoning on or off by the template's own variables, except for those that the caller has set.
    pub(crate) fn switch_thinking(&self, on: bool, variables: &mut Map<String, Value>) {
        // A caller who names no effort gets the template's default.
        for switch in self.switches.iter().filter(|switch| !on || **switch != Switch::Effort) {
            let (name, value) = switch.variable(on);
            variables.entry(name).or_insert(value);
        }
    }
}

impl ThoughtTags {
    /// Whether `prompt` ends with a closed reasoning block.
    fn are_closed_in(self, prompt: &str) -> bool {
        if self.is_message { self.before_empty_thinking(prompt).is_some() } else { prompt.ends_with(self.close) }
    }

    /// Ends `prompt` with an empty reasoning block, which keeps a model from reasoning if its template has no switch.
    pub(crate) fn close_thinking(self, prompt: String) -> String {
        let Self { open, label, close, line, .. } = self;
        match prompt.trim_end() {
            end if self.are_closed_in(end) => prompt,
            end if self.before_opening(end).is_some() => [&prompt, line, close, line, line].concat(),
            _ => [&prompt, open, label, line, line, close, line, line].concat(),
        }
    }

    /// The reasoning with which `text` begins, with or without its opening tag, and the rest.
    pub(crate) fn split(self, text: &str) -> Option<(&str, &str)> {
        let (reasoning, rest) = text.split_once(self.close)?;
        let opened = reasoning.trim_start().strip_prefix(self.open).and_then(|it| it.strip_prefix(self.label));
        Some((opened.unwrap_or(reasoning), rest))
    }

    /// What a model writes after `prompt` to give the answer that `whole` ends with. A template may open or close a
    /// reasoning block in prompts only, and may print no `reasoning` in `whole`.
    pub(crate) fn answer_after(self, prompt: &str, whole: &str, reasoning: &str) -> Option<String> {
        let Self { open, label, close, line, .. } = self;
        if let Some(stem) = self.before_empty_thinking(prompt) {
            return after(whole, prompt).or_else(|| after(whole, stem)).map(str::to_owned);
        }
        let (opened, reasoning) = (self.before_opening(prompt), reasoning.trim());
        let rest = after(whole, prompt).or_else(|| after(whole, opened?))?;
        let (printed, answer) = rest.split_once(close).map_or((None, rest), |(it, answer)| (Some(it), answer));
        let is_whole = printed.map_or(reasoning.is_empty() && opened.is_none(), |it| it.contains(reasoning));
        let opening = if opened.is_some() { String::new() } else { [open, label, line].concat() };
        Some(match is_whole && after(whole, prompt).is_some() {
            true => rest.to_owned(),
            false => [&opening, reasoning, line, close, line, line, answer.trim_start()].concat(),
        })
    }

    /// The part of `prompt` before the empty reasoning block at its end, if it has one.
    pub(super) fn before_empty_thinking(self, prompt: &str) -> Option<&str> {
        self.before_opening(prompt.trim_end().strip_suffix(self.close)?)
    }
}

/// What `whole` has behind `start`. Some templates put other white space behind a message if it is the last one.
fn after<'a>(whole: &'a str, start: &str) -> Option<&'a str> {
    whole.strip_prefix(start).or_else(|| {
        let mut printed = start.chars().filter(|c| !c.is_whitespace());
        printed.try_fold(whole, |rest, c| rest.trim_start().strip_prefix(c)).map(str::trim_start)
    })
}
