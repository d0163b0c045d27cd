//! What a user should know about the way a row is trained.

use std::fmt;

/// A finding about one row. Equal ones are reported once for a whole set.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Note {
    /// The row cannot be used, for this reason.
    Skipped(String),
    /// The prompt leaves no room in a context of so many tokens.
    PromptTooLong(usize),
    /// A context of so many tokens ends within the transcript.
    Truncated(usize),
    /// This part of the row is not among its tokens.
    NotRendered(&'static str),
    ImagesNotCounted,
    QuotesStopToken,
    InvalidArguments,
    ArgumentsEncodedTwice,
    NullArguments,
    NullsInTools,
    RoundedArgument,
    UnusedKey(String),
    UnusedVariable(String),
    /// TRL's `SFTTrainer` would train other tokens, which is no fault of the row.
    UnlikeTrl(Difference),
}

/// A difference from `SFTTrainer`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    AssistantOnly,
    AfterStopToken,
    TurnByTurn,
    ToolsAsText,
    /// This column, or key of a message, is read.
    Reads(&'static str),
    /// This is converted before the template gets it.
    Converts(&'static str),
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Skipped(why) => write!(f, "the row is skipped: {why}"),
            Self::PromptTooLong(context) => {
                write!(f, "the row is skipped: `prompt`: expected less than the model's context of {context} tokens")
            }
            Self::Truncated(context) => write!(f, "the model's context of {context} tokens cuts off the transcript"),
            Self::NotRendered(part) => write!(f, "the model's chat template drops or changes {part}"),
            Self::ImagesNotCounted => f.write_str(
                "the token counts lack the tokens of images, which the model's processor makes during the episode",
            ),
            Self::QuotesStopToken => {
                f.write_str("an answer contains a stop token, and teaches the model to stop there")
            }
            Self::InvalidArguments => {
                f.write_str("a message does not train, because its call's `arguments` are no JSON object")
            }
            Self::ArgumentsEncodedTwice => f.write_str("`arguments` that were encoded as JSON twice are decoded"),
            Self::NullArguments => f.write_str(
                "optional `arguments` that are null are removed, because tables add them for the keys of other rows; \
                 arguments that are written as a JSON string keep them",
            ),
            Self::NullsInTools => {
                f.write_str("nulls in `tools` are removed, because tables add them for the keys of other rows")
            }
            Self::RoundedArgument => {
                f.write_str("a message does not train, because an integer in its call's `arguments` exceeds 64 bits")
            }
            Self::UnusedKey(key) => write!(f, "the key {key:?} of a message is not used"),
            Self::UnusedVariable(name) => {
                write!(f, "the model's chat template does not read {name:?} of `chat_template_kwargs`")
            }
            Self::UnlikeTrl(difference) => write!(f, "{difference}"),
        }
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AssistantOnly => f.write_str("only the assistant's messages train, as with `assistant_only_loss=True`"),
            Self::AfterStopToken => f.write_str("the template's text after a stop token does not train"),
            Self::TurnByTurn => f.write_str(
                "each answer follows the prompt that it has at inference, which gives other tokens than the whole conversation",
            ),
            Self::ToolsAsText => f.write_str("tools, calls and results that the template cannot render are written as text"),
            Self::Reads(name) => write!(f, "`{name}` is read"),
            Self::Converts(what) => write!(f, "{what} are converted for the template"),
        }
    }
}
