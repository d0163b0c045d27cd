//! The formats in which models write tool calls: their names, their parsers, and calls written in them.

use super::gemma;
use super::xml::{self, Dialect};
use super::{
    CALL_CLOSE, CALL_OPEN, CALL_TOKEN, EmbeddedFormat, GemmaFormat, HermesFormat, JsonFormat, MISTRAL_TAG, PYTHON_TAG,
    ToolCallParser, XmlFormat,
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
}

impl ToolFormat {
    const ALL: [(&'static str, Self); 8] = [
        ("hermes", Self::Hermes),
        ("llama3", Self::Llama3),
        ("json", Self::Json),
        ("mistral", Self::Mistral),
        ("qwen3-xml", Self::QwenXml),
        ("minicpm5", Self::MiniCpmXml),
        ("gemma4", Self::Gemma4),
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
            (CALL_OPEN, Self::Hermes),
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
            Self::StarlingByte | Self::Hermes | Self::Gemma4 | Self::Mistral | Self::Llama3 | Self::Json => None,
        }
    }

    /// Whether calls are recognized only at the start of a completion, as nothing marks them.
    pub(crate) fn is_untagged(self) -> bool {
        matches!(self, Self::Llama3 | Self::Json)
    }

    pub(in crate::text) fn parser(self, functions: &[Function<'_>]) -> Box<dyn ToolCallParser> {
        match self {
            Self::StarlingByte => Box::<EmbeddedFormat>::default(),
            Self::Hermes => Box::<HermesFormat>::default(),
            Self::Gemma4 => Box::<GemmaFormat>::default(),
            Self::QwenXml => Box::new(XmlFormat::qwen(functions)),
            Self::MiniCpmXml => Box::new(XmlFormat::minicpm(functions)),
            Self::Mistral | Self::Llama3 | Self::Json => {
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
            Self::Json if calls.len() == 1 => join(&object, ""),
            Self::Json => format!("[{}]", join(&object, ", ")),
        }
    }
}

/// JSON with a space after commas and colons, as templates render it.
pub(super) fn spaced(value: &Value) -> String {
    python::json(&TemplateValue::from_serialize(value), JsonStyle::default()).unwrap_or_else(|_| value.to_string())
}
