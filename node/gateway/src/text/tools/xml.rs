//! Calls in XML, as Qwen3-Coder, Qwen3.5, MiniCPM5, GLM and Muse write them. It is not well-formed XML: nothing is
//! escaped, and only the tool's schema says whether `3` is a number or a string.

use super::format::spaced;
use super::parameters::{Parameters, Spelling};
use super::{CALL_CLOSE, CALL_OPEN, Gap, Piece, ToolCallParser, content_after};
use crate::text::Function;
use crate::text::stop::partial_suffix;
use serde_json::Value;
use std::fmt::Write as _;

/// The tags of one family of models.
#[derive(Debug)]
pub(in crate::text) struct Dialect {
    /// The tags around a function's own tags.
    pub(in crate::text) wrapper: Option<(&'static str, &'static str)>,
    /// The text before and after a function's name.
    pub(in crate::text) function: (&'static str, &'static str),
    pub(in crate::text) function_close: &'static str,
    /// The text before and after a parameter's name.
    pub(in crate::text) parameter: (&'static str, &'static str),
    /// A further tag between a parameter's name and its value, or nothing.
    pub(in crate::text) value_open: &'static str,
    pub(in crate::text) parameter_close: &'static str,
    /// The white space around a value.
    pub(in crate::text) padding: &'static str,
    /// The white space between tags.
    pub(in crate::text) line: &'static str,
    /// Whether a value may be a CDATA section.
    pub(in crate::text) cdata: bool,
    /// The texts that end a value outside a CDATA section.
    value_ends: &'static [&'static str],
}

pub(super) const QWEN: Dialect = Dialect {
    wrapper: Some((CALL_OPEN, CALL_CLOSE)),
    function: ("<function=", ">"),
    function_close: "</function>",
    value_open: "",
    padding: "\n",
    parameter: ("<parameter=", ">"),
    parameter_close: "</parameter>",
    line: "\n",
    cdata: false,
    value_ends: &["\n</parameter>", "</parameter>"],
};

pub(super) const MINICPM: Dialect = Dialect {
    wrapper: None,
    function: ("<function name=\"", "\">"),
    function_close: "</function>",
    value_open: "",
    padding: "",
    parameter: ("<param name=\"", "\">"),
    parameter_close: "</param>",
    line: "",
    cdata: true,
    value_ends: &["</param>"],
};

pub(super) const GLM47: Dialect = Dialect {
    wrapper: None,
    function: (CALL_OPEN, ""),
    function_close: CALL_CLOSE,
    value_open: "<arg_value>",
    padding: "",
    parameter: ("<arg_key>", "</arg_key>"),
    parameter_close: "</arg_value>",
    line: "",
    cdata: false,
    value_ends: &["</arg_value>"],
};

pub(super) const GLM45: Dialect = Dialect { line: "\n", ..GLM47 };

pub(super) const MUSE: Dialect = Dialect {
    wrapper: Some(("<atem:function_calls>", "</atem:function_calls>")),
    function: ("<atem:invoke name=\"", "\">"),
    function_close: "</atem:invoke>",
    value_open: "",
    padding: "",
    parameter: ("<atem:parameter name=\"", "\">"),
    parameter_close: "</atem:parameter>",
    line: "\n",
    cdata: false,
    value_ends: &["</atem:parameter>"],
};

pub(in crate::text) const CDATA: (&str, &str) = ("<![CDATA[", "]]>");
const CDATA_ENDS: &[&str] = &["]]></param>", "]]>\n</param>"];
/// As in vLLM, Qwen's next parameter also ends a value whose closing tag is missing. It would otherwise become a part of it.
const QWEN_UNCHECKED_ENDS: &[&str] = &["\n</parameter>", "</parameter>", "\n<parameter=", "<parameter="];
/// Longest name of a function or parameter, which bounds the text that is held back for a tag.
pub(super) const NAME_LEN_BYTES_MAX: usize = 256;

impl Dialect {
    /// The text between a parameter's name and its value.
    pub(in crate::text) fn before_value(&self) -> String {
        let line = if self.value_open.is_empty() { "" } else { self.line };
        [self.parameter.1, line, self.value_open, self.padding].concat()
    }

    /// The name of the parameter whose tags begin `text`, and the text after them.
    fn parameter_name<'a>(&self, text: &'a str) -> Result<(&'a str, &'a str), Miss> {
        let (name, rest) = named(text, self.parameter)?;
        Ok((name, if self.value_open.is_empty() { rest } else { after(rest.trim_start(), self.value_open)? }))
    }

    /// One call as the model would write it.
    pub(super) fn write(&self, name: &str, arguments: &Value) -> String {
        let Self { function, parameter, parameter_close, line, padding, .. } = self;
        let mut call = format!("{}{name}{}{line}", function.0, function.1);
        for (key, value) in arguments.as_object().into_iter().flatten() {
            let value = match value.as_str() {
                Some(text) if self.cdata && text.contains(['<', '&', '\n']) => format!("{}{text}{}", CDATA.0, CDATA.1),
                Some(text) => text.to_owned(),
                None => spaced(value),
            };
            let _ = write!(call, "{}{key}{}{value}{padding}{parameter_close}{line}", parameter.0, self.before_value());
        }
        call.push_str(self.function_close);
        if let Some((open, close)) = self.wrapper { format!("{open}\n{call}\n{close}") } else { call }
    }
}

/// Why a text does not begin with what was expected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Miss {
    /// More text may complete it.
    Incomplete,
    Other,
}

/// The text after `tag`.
pub(super) fn after<'a>(text: &'a str, tag: &str) -> Result<&'a str, Miss> {
    text.strip_prefix(tag).ok_or(if tag.starts_with(text) { Miss::Incomplete } else { Miss::Other })
}

/// The name in a tag, and the text after the tag.
fn named<'a>(text: &'a str, (before, behind): (&str, &str)) -> Result<(&'a str, &'a str), Miss> {
    let text = after(text, before)?;
    match text.find(['<', '>', '"', '\n']) {
        Some(len @ 1..=NAME_LEN_BYTES_MAX) => Ok((&text[..len], after(&text[len..], behind)?)),
        None if text.len() <= NAME_LEN_BYTES_MAX => Err(Miss::Incomplete),
        _ => Err(Miss::Other),
    }
}

/// Parses calls in XML into JSON arguments. Strings are passed on as they arrive, other values once they are complete.
#[derive(Debug)]
pub struct XmlFormat {
    dialect: &'static Dialect,
    functions: Vec<(String, Parameters)>,
    /// Text whose meaning depends on what follows.
    held: String,
    state: State,
    /// Index in `functions` of the function that is being called; `None` if it was not offered.
    called: Option<usize>,
    has_arguments: bool,
    /// White space after a call, which belongs to the format.
    gap: Option<Gap>,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Text,
    /// Within a function, before a parameter or the closing tag.
    Function,
    /// After a parameter's opening tag.
    ValueStart(Spelling),
    Value(Spelling, &'static [&'static str]),
    /// After a function, whose wrapper's closing tag is still to come.
    Wrapper(&'static str),
}

impl XmlFormat {
    /// A parser for `<tool_call><function=NAME><parameter=KEY>VALUE</parameter></function></tool_call>`.
    #[must_use]
    pub fn qwen(functions: &[Function<'_>]) -> Self {
        Self::new(&QWEN, functions)
    }

    /// A parser for `<function name="NAME"><param name="KEY">VALUE</param></function>`.
    #[must_use]
    pub fn minicpm(functions: &[Function<'_>]) -> Self {
        Self::new(&MINICPM, functions)
    }

    pub(super) fn new(dialect: &'static Dialect, functions: &[Function<'_>]) -> Self {
        let functions = functions.iter().map(|f| (f.name.to_owned(), Parameters::of(f))).collect();
        let (held, state) = (String::new(), State::Text);
        Self { dialect, functions, held, state, called: None, has_arguments: false, gap: None }
    }

    /// The name of the function whose call begins `text`, and the text from its first parameter on.
    fn head<'a>(&self, text: &'a str) -> Result<(&'a str, &'a str), Miss> {
        let (text, bare) = match self.dialect.wrapper.map(|(open, _)| after(text, open)) {
            None => (text, false),
            Some(Ok(rest)) => (rest.trim_start(), false),
            Some(Err(Miss::Incomplete)) => return Err(Miss::Incomplete),
            Some(Err(Miss::Other)) => (text, true),
        };
        let (name, rest) = named(text, self.dialect.function)?;
        // Qwen3-Coder often omits `<tool_call>`. No grammar has checked such a call, so a strict tool does not get it.
        if bare && !self.functions.iter().any(|(offered, parameters)| offered == name && !parameters.is_strict()) {
            return Err(Miss::Other);
        }
        let rest = rest.trim_start();
        match after(rest, self.dialect.function_close) {
            Err(Miss::Other) => self.dialect.parameter_name(rest).map(|_| (name, rest)),
            closed => closed.map(|_| (name, rest)),
        }
    }

    /// Parses the next part of `text`. Returns the rest, and whether it must wait for more text.
    fn step<'a>(&mut self, text: &'a str, out: &mut Vec<Piece>) -> (&'a str, bool) {
        match self.state {
            State::Text => self.in_text(text, out),
            State::Function => self.in_function(text, out),
            State::ValueStart(spelling) => {
                let is_strict = self.called.is_some_and(|i| self.functions[i].1.is_strict());
                let is_unchecked_qwen = self.dialect.parameter == QWEN.parameter && !is_strict;
                let value_ends = if is_unchecked_qwen { QWEN_UNCHECKED_ENDS } else { self.dialect.value_ends };
                let (opening, ends) =
                    if self.dialect.cdata { (CDATA.0, CDATA_ENDS) } else { (self.dialect.padding, value_ends) };
                let (rest, ends) = match after(text, opening) {
                    Ok(rest) => (rest, ends),
                    Err(Miss::Other) => (text, value_ends),
                    Err(Miss::Incomplete) => return (text, true),
                };
                self.state = State::Value(spelling, ends);
                (rest, false)
            }
            State::Value(spelling, ends) => self.in_value(text, spelling, ends, out),
            State::Wrapper(close) => {
                let rest = match after(text.trim_start(), close) {
                    Ok(rest) => rest,
                    Err(Miss::Other) => text,
                    Err(Miss::Incomplete) => return (text, true),
                };
                self.end_call(out);
                (rest, false)
            }
        }
    }

    fn in_text<'a>(&mut self, text: &'a str, out: &mut Vec<Piece>) -> (&'a str, bool) {
        let heads = text.match_indices('<').map(|(at, _)| (at, self.head(&text[at..])));
        let (at, head) =
            { heads }.find(|(_, head)| *head != Err(Miss::Other)).unwrap_or((text.len(), Err(Miss::Other)));
        content_after(&mut self.gap, &text[..at], out);
        let Ok((name, rest)) = head else { return (&text[at..], true) };
        out.extend([Piece::Call(name.to_owned()), Piece::Arguments("{".into())]);
        self.called = self.functions.iter().position(|(offered, _)| offered == name);
        (self.state, self.has_arguments, self.gap) = (State::Function, false, None);
        (rest, false)
    }

    fn in_function<'a>(&mut self, text: &'a str, out: &mut Vec<Piece>) -> (&'a str, bool) {
        let tag = text.trim_start();
        match (self.dialect.parameter_name(tag), after(tag, self.dialect.function_close)) {
            (Ok((key, rest)), _) => {
                let spelling = self.called.map_or(Spelling::UNKNOWN, |i| self.functions[i].1.spelling(key));
                let comma = if std::mem::replace(&mut self.has_arguments, true) { ", " } else { "" };
                let quote = if spelling == Spelling::Text { "\"" } else { "" };
                out.push(Piece::Arguments(format!("{comma}{}: {quote}", Value::from(key))));
                self.state = State::ValueStart(spelling);
                (rest, false)
            }
            (_, Ok(rest)) => {
                out.push(Piece::Arguments("}".into()));
                if let Some((_, close)) = self.dialect.wrapper {
                    self.state = State::Wrapper(close);
                } else {
                    self.end_call(out);
                }
                (rest, false)
            }
            (Err(Miss::Other), Err(Miss::Other)) => {
                // The call stays incomplete, like one whose JSON breaks off.
                self.state = State::Text;
                (text, false)
            }
            _ => (text, true),
        }
    }

    fn in_value<'a>(
        &mut self,
        text: &'a str,
        spelling: Spelling,
        ends: &[&str],
        out: &mut Vec<Piece>,
    ) -> (&'a str, bool) {
        let taken = |end: &str| end.strip_suffix(QWEN.parameter.0).unwrap_or(end).len();
        let end = ends.iter().filter_map(|end| Some((text.find(end)?, taken(end)))).min();
        match (end, spelling) {
            (Some((at, len)), _) => {
                let json = spelling.json(&text[..at]);
                // The opening quote of a string was passed on with its key.
                out.push(Piece::Arguments(json[usize::from(spelling == Spelling::Text)..].to_owned()));
                self.state = State::Function;
                (&text[at + len..], false)
            }
            (None, Spelling::Text) => {
                let certain = text.len() - ends.iter().map(|end| partial_suffix(text, end)).max().unwrap_or(0);
                if certain > 0 {
                    let json = spelling.json(&text[..certain]);
                    out.push(Piece::Arguments(json[1..json.len() - 1].to_owned()));
                }
                (&text[certain..], true)
            }
            (None, _) => (text, true),
        }
    }

    fn end_call(&mut self, out: &mut Vec<Piece>) {
        out.push(Piece::CallEnd);
        (self.state, self.gap) = (State::Text, Some(Gap::default()));
    }
}

impl ToolCallParser for XmlFormat {
    fn text(&mut self, text: &str, out: &mut Vec<Piece>) {
        let mut held = std::mem::take(&mut self.held);
        held.push_str(text);
        let (mut rest, mut waits) = (held.as_str(), false);
        while !waits {
            (rest, waits) = self.step(rest, out);
        }
        held.drain(..held.len() - rest.len());
        self.held = held;
    }

    fn special(&mut self, token: &str, out: &mut Vec<Piece>) {
        // Tokenizers may have tags, or their beginnings such as `<param`, as special tokens.
        let Dialect { wrapper, function, function_close, parameter, value_open, parameter_close, .. } = *self.dialect;
        let (open, close) = wrapper.unwrap_or((CALL_OPEN, CALL_CLOSE));
        let of_call = [open, close, function.0, function_close];
        let of_parameter = [parameter.0, parameter.1, value_open, parameter_close, CDATA.0, CDATA.1];
        if of_call.iter().chain(&of_parameter).any(|tag| tag.starts_with(token)) {
            self.text(token, out);
        }
    }

    fn finish(&mut self, out: &mut Vec<Piece>) {
        let held = std::mem::take(&mut self.held);
        match std::mem::replace(&mut self.state, State::Text) {
            State::Text => content_after(&mut self.gap, &held, out),
            State::Wrapper(_) => self.end_call(out),
            State::Function | State::ValueStart(_) | State::Value(..) => {}
        }
    }
}
