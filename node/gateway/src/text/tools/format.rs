//! The formats in which models write tool calls: their names, their parsers, and calls written in them.

use super::channels::{self, CallBody, ChannelFormat, Headers};
use super::gemma;
use super::pythonic::{self, CallList, PythonicFormat};
use super::xml::{self, Dialect};
use super::{
    CALL_CLOSE, CALL_OPEN, CALL_TOKEN, EmbeddedFormat, GemmaFormat, HermesFormat, JsonFormat, MISTRAL_ARGUMENTS,
    MISTRAL_TAG, PYTHON_TAG, ToolCallParser, XmlFormat,
};
use crate::text::python::{self, JsonStyle};
use crate::text::{FormatError, Function, TemplateValue};
use serde_json::Value;

/// The model's format of tool calls: `tool_format` in `tokenizer_config.json`, or the one that its template renders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ToolFormat {
    /// `starling-byte`, see [`EmbeddedFormat`].
    StarlingByte,
    /// `hermes`, see [`HermesFormat`].
    Hermes,
    /// `qwen3-xml`: [`XmlFormat`] with `<tool_call><function=…><parameter=…>`.
    QwenXml,
    /// `minicpm5`: [`XmlFormat`] with `<function name="…"><param name="…">`.
    MiniCpmXml,
    /// `gemma4`, see [`GemmaFormat`].
    Gemma4,
    /// `mistral`: [`JsonFormat`] as a list after `[TOOL_CALLS]`.
    Mistral,
    /// `llama3`: [`JsonFormat`] with `parameters`.
    Llama3,
    /// `json`, see [`JsonFormat`].
    Json,
    /// `glm45`: [`XmlFormat`] with `<tool_call>NAME<arg_key>…<arg_value>…`, and a line for each tag.
    Glm45,
    /// `glm47`: the same without line breaks.
    Glm47,
    /// `lfm2`: a list of calls in Python's syntax.
    Lfm2,
    /// `olmo3`: a line for each call in Python's syntax.
    Olmo3,
    /// `mistral-args`: `[TOOL_CALLS]NAME[ARGS]{…}`.
    MistralArgs,
    /// `harmony`: a message to the function, with its arguments in JSON.
    Harmony,
    /// `muse`: a message to the function, with the call in XML.
    Muse,
    /// `response-template`: whatever the tokenizer's `response_template` describes. Grammars use `json` in its place.
    ResponseTemplate,
}

impl ToolFormat {
    const ALL: [(&'static str, Self); 16] = [
        ("hermes", Self::Hermes),
        ("llama3", Self::Llama3),
        ("json", Self::Json),
        ("mistral", Self::Mistral),
        ("qwen3-xml", Self::QwenXml),
        ("minicpm5", Self::MiniCpmXml),
        ("gemma4", Self::Gemma4),
        ("glm45", Self::Glm45),
        ("glm47", Self::Glm47),
        ("lfm2", Self::Lfm2),
        ("olmo3", Self::Olmo3),
        ("mistral-args", Self::MistralArgs),
        ("harmony", Self::Harmony),
        ("muse", Self::Muse),
        ("response-template", Self::ResponseTemplate),
        ("starling-byte", Self::StarlingByte),
    ];

    /// The format's name in `tokenizer_config.json`.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::ALL.iter().find(|(_, format)| *format == self).map_or("", |(name, _)| name)
    }

    pub(in crate::text) fn named(name: &str) -> Result<Self, FormatError> {
        let known = Self::ALL.iter().find(|(n, _)| *n == name);
        known.map(|(_, format)| *format).ok_or_else(|| {
            let names: Vec<_> = Self::ALL.iter().map(|(n, _)| *n).collect();
            let reason = format!("tool_format: expected one of {}, got {name:?}", names.join(", "));
            FormatError::File { file: "tokenizer_config.json", reason }
        })
    }

    /// The format whose markup `text` contains. `Json` has none.
    pub(in crate::text) fn marked_in(text: &str) -> Option<Self> {
        let marks = [
            (gemma::HEAD, Self::Gemma4),
            (xml::QWEN.function.0, Self::QwenXml),
            (xml::MINICPM.function.0, Self::MiniCpmXml),
            (xml::MUSE.function.0, Self::Muse),
            ("<|channel|>commentary", Self::Harmony),
            (channels::TO_FUNCTION, Self::Harmony),
            ("</arg_key>\n", Self::Glm45),
            (xml::GLM47.parameter.0, Self::Glm47),
            (CALL_OPEN, Self::Hermes),
            (pythonic::LFM.open, Self::Lfm2),
            // The first template of LFM2 renders only the tools' definitions.
            ("<|tool_list_start|>", Self::Lfm2),
            (pythonic::OLMO.open, Self::Olmo3),
            (MISTRAL_ARGUMENTS, Self::MistralArgs),
            (CALL_TOKEN, Self::StarlingByte),
            (MISTRAL_TAG, Self::Mistral),
            (PYTHON_TAG, Self::Llama3),
        ];
        marks.into_iter().find(|(mark, _)| text.contains(mark)).map(|(_, format)| format)
    }

    /// The tags of a format in XML.
    pub(in crate::text) fn dialect(self) -> Option<&'static Dialect> {
        match self {
            Self::QwenXml => Some(&xml::QWEN),
            Self::MiniCpmXml => Some(&xml::MINICPM),
            Self::Glm45 => Some(&xml::GLM45),
            Self::Glm47 => Some(&xml::GLM47),
            Self::Muse => Some(&xml::MUSE),
            _ => None,
        }
    }

    /// The tags of a format in Python's syntax.
    pub(in crate::text) fn call_list(self) -> Option<&'static CallList> {
        match self {
            Self::Lfm2 => Some(&pythonic::LFM),
            Self::Olmo3 => Some(&pythonic::OLMO),
            _ => None,
        }
    }

    /// The headers of a format whose completions consist of several messages.
    pub(in crate::text) fn headers(self) -> Option<&'static Headers> {
        match self {
            Self::Harmony => Some(&channels::HARMONY),
            Self::Muse => Some(&channels::MUSE),
            _ => None,
        }
    }

    /// The token with which the model asks for the results of its calls, if it is not the usual end of its turn.
    pub(in crate::text) fn result_opening(self) -> Option<&'static str> {
        match self {
            Self::Gemma4 => Some(gemma::RESULT_OPEN),
            Self::Glm45 | Self::Glm47 => Some("<|observation|>"),
            Self::Harmony => Some("<|call|>"),
            _ => None,
        }
    }

    /// Whether templates with this format look at the calls when they render the results.
    pub(in crate::text) fn results_need_calls(self) -> bool {
        matches!(
            self,
            Self::Gemma4 | Self::Glm47 | Self::MistralArgs | Self::Harmony | Self::Muse | Self::ResponseTemplate
        )
    }

    /// The text with which every call begins. It stays in the answer's text if the call cannot be parsed.
    pub(crate) fn opening(self) -> Option<&'static str> {
        match self {
            Self::StarlingByte => Some(CALL_TOKEN),
            Self::Hermes => Some(CALL_OPEN),
            Self::Gemma4 => Some(gemma::OPEN),
            Self::MistralArgs => Some(MISTRAL_TAG),
            _ => self.dialect().map(Dialect::opening).or(self.call_list().map(|list| list.open)),
        }
    }

    /// Whether calls are recognized only at the start of a completion, as nothing marks them.
    pub(crate) fn is_untagged(self) -> bool {
        matches!(self, Self::Llama3 | Self::Json | Self::ResponseTemplate)
    }

    pub(in crate::text) fn parser(self, functions: &[Function<'_>]) -> Box<dyn ToolCallParser> {
        match self {
            Self::StarlingByte => Box::<EmbeddedFormat>::default(),
            Self::Hermes => Box::<HermesFormat>::default(),
            Self::Gemma4 => Box::<GemmaFormat>::default(),
            Self::QwenXml => Box::new(XmlFormat::qwen(functions)),
            Self::MiniCpmXml => Box::new(XmlFormat::minicpm(functions)),
            Self::Glm45 | Self::Glm47 => Box::new(XmlFormat::new(&xml::GLM47, functions)),
            Self::Lfm2 => Box::new(PythonicFormat::new(&pythonic::LFM, functions)),
            Self::Olmo3 => Box::new(PythonicFormat::new(&pythonic::OLMO, functions)),
            Self::MistralArgs => Box::new(EmbeddedFormat::mistral()),
            Self::Harmony => Box::new(ChannelFormat::new(CallBody::Json)),
            Self::Muse => Box::new(ChannelFormat::new(CallBody::Xml(XmlFormat::new(&xml::MUSE, functions)))),
            Self::Mistral | Self::Llama3 | Self::Json | Self::ResponseTemplate => {
                Box::new(JsonFormat::new(functions.iter().map(|f| f.name.to_owned()).collect()))
            }
        }
    }

    /// Calls, each a name with arguments, as the model would write them.
    pub(crate) fn write(self, calls: &[(&str, &Value)]) -> String {
        let join = |write: &dyn Fn(&str, &Value) -> String, separator: &str| {
            calls.iter().map(|(name, arguments)| write(name, arguments)).collect::<Vec<_>>().join(separator)
        };
        let key = if self == Self::Llama3 { "parameters" } else { "arguments" };
        let object = |name: &str, arguments: &Value| {
            format!("{{\"name\": {}, \"{key}\": {}}}", Value::from(name), spaced(arguments))
        };
        match self {
            Self::StarlingByte => join(&|name, arguments| format!("{CALL_TOKEN}{name}{arguments}"), ""),
            Self::Hermes => {
                join(&|name, arguments| format!("{CALL_OPEN}\n{}\n{CALL_CLOSE}", object(name, arguments)), "\n")
            }
            Self::QwenXml => join(&|name, arguments| xml::QWEN.write(name, arguments), "\n"),
            Self::MiniCpmXml => join(&|name, arguments| xml::MINICPM.write(name, arguments), "\n"),
            Self::Gemma4 => {
                join(&|name, arguments| [gemma::HEAD, name, &gemma::write(arguments), gemma::CLOSE].concat(), "")
            }
            Self::Mistral => format!("{MISTRAL_TAG}[{}]", join(&object, ", ")),
            Self::Llama3 => join(&object, "; "),
            Self::Glm45 => join(&|name, arguments| xml::GLM45.write(name, arguments), "\n"),
            Self::Glm47 => join(&|name, arguments| xml::GLM47.write(name, arguments), ""),
            Self::Muse => join(&|name, arguments| xml::MUSE.write(name, arguments), "\n"),
            Self::Lfm2 => pythonic::LFM.write(calls),
            Self::Olmo3 => pythonic::OLMO.write(calls),
            Self::MistralArgs => {
                join(&|name, arguments| [MISTRAL_TAG, name, MISTRAL_ARGUMENTS, &spaced(arguments)].concat(), "")
            }
            // A call of gpt-oss is a message, and cannot stand in the text of another one.
            Self::Json | Self::Harmony | Self::ResponseTemplate if calls.len() == 1 => join(&object, ""),
            Self::Json | Self::Harmony | Self::ResponseTemplate => format!("[{}]", join(&object, ", ")),
        }
    }
}

/// JSON with a space after commas and colons, as templates render it.
pub(super) fn spaced(value: &Value) -> String {
    python::json(&TemplateValue::from_serialize(value), JsonStyle::default()).unwrap_or_else(|_| value.to_string())
}
