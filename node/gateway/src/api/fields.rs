//! Checks that several APIs share. Each takes the field's name as its API spells it.

use super::ApiError;
use serde::de::{Deserialize, Deserializer, SeqAccess, Visitor};
use serde_json::Value;
use starling_protocol::penalties::Penalties;
use std::collections::BTreeMap;
use std::fmt;

const STOP_LEN_BYTES_MAX: usize = 1024;

pub(crate) fn in_range<T>(name: &'static str, value: T, ok: bool, expected: &str) -> Result<T, ApiError> {
    if ok { Ok(value) } else { Err(ApiError::invalid(name, expected)) }
}

/// The temperature, at most `max`: 2 for OpenAI and 1 for Anthropic.
pub(crate) fn temperature(value: Option<f32>, max: u8) -> Result<Option<f32>, ApiError> {
    let ok = value.is_none_or(|t| (0.0..=f32::from(max)).contains(&t));
    in_range("temperature", value, ok, &format!("a number from 0 to {max}"))
}

pub(crate) fn top_p(value: Option<f32>) -> Result<Option<f32>, ApiError> {
    in_range("top_p", value, value.is_none_or(|p| p > 0.0 && p <= 1.0), "a number above 0, at most 1")
}

/// The number of likeliest tokens to keep; 0, and −1 as other servers write it, keep all.
pub(crate) fn top_k(value: Option<i64>) -> Result<Option<u32>, ApiError> {
    let Some(k) = value else { return Ok(None) };
    let k = if k == -1 { 0 } else { k };
    u32::try_from(k).map(Some).map_err(|_other| ApiError::invalid("top_k", "-1, 0 or a count"))
}

pub(crate) fn min_p(value: Option<f32>) -> Result<f32, ApiError> {
    let value = value.unwrap_or(0.0);
    in_range("min_p", value, (0.0..=1.0).contains(&value), "a number from 0 to 1")
}

pub(crate) fn penalties(
    presence: Option<f32>,
    frequency: Option<f32>,
    repetition: Option<f32>,
) -> Result<Penalties, ApiError> {
    let penalty = |name, value: Option<f32>| {
        let value = value.unwrap_or(0.0);
        in_range(name, value, (-2.0..=2.0).contains(&value), "a number from -2 to 2")
    };
    let repetition = repetition.unwrap_or(1.0);
    in_range("repetition_penalty", (), repetition > 0.0 && repetition.is_finite(), "a number above 0")?;
    Ok(Penalties {
        presence: penalty("presence_penalty", presence)?,
        frequency: penalty("frequency_penalty", frequency)?,
        repetition,
    })
}

/// Most tokens with a bias, the limit of OpenAI's API.
const BIASES_MAX: usize = 300;

/// OpenAI's `logit_bias`: token ids as JSON keys, with the summands of their logits.
pub(crate) fn logit_bias(value: Option<BTreeMap<String, f32>>) -> Result<Vec<(u32, f32)>, ApiError> {
    let value = value.unwrap_or_default();
    in_range("logit_bias", (), value.len() <= BIASES_MAX, &format!("at most {BIASES_MAX} tokens"))?;
    let one = |(id, bias): (String, f32)| {
        let id = id.parse().ok().filter(|_| (-100.0..=100.0).contains(&bias));
        id.map(|id| (id, bias)).ok_or_else(|| ApiError::invalid("logit_bias", "numbers from -100 to 100 by token id"))
    };
    value.into_iter().map(one).collect()
}

pub(crate) fn max_tokens(name: &'static str, value: Option<u32>) -> Result<Option<u32>, ApiError> {
    in_range(name, value, value.is_none_or(|n| n >= 1), "at least 1")
}

pub(crate) fn stops(name: &'static str, stops: Vec<String>, max: usize) -> Result<Vec<String>, ApiError> {
    in_range(name, (), stops.len() <= max, &format!("at most {max} texts"))?;
    let ok = stops.iter().all(|stop| !stop.is_empty() && stop.len() <= STOP_LEN_BYTES_MAX);
    in_range(name, stops, ok, "texts of 1 to 1024 bytes")
}

/// The seed's bits: negative seeds are valid too.
pub(crate) fn seed(value: Option<i64>) -> Option<u64> {
    value.map(i64::cast_unsigned)
}

/// A field without an effect here: name, value, test for values that change nothing, and advice.
pub(crate) type Unhonoured<'a> = (&'static str, &'a Option<Value>, fn(&Value) -> bool, &'a str);

/// Refuses the first field whose value would change an answer.
pub(crate) fn refuse(fields: &[Unhonoured<'_>]) -> Result<(), ApiError> {
    for (name, value, neutral, why) in fields {
        if value.as_ref().is_some_and(|v| !neutral(v)) {
            return Err(ApiError::unsupported(*name, why));
        }
    }
    Ok(())
}

pub(crate) const LEAVE_IT_OUT: &str = "leave it out";

pub(crate) fn never(_: &Value) -> bool {
    false
}

pub(crate) fn zero(v: &Value) -> bool {
    v.as_f64() == Some(0.0)
}

pub(crate) fn is_false(v: &Value) -> bool {
    *v == Value::Bool(false)
}

pub(crate) fn is_true(v: &Value) -> bool {
    *v == Value::Bool(true)
}

pub(crate) fn is_empty(v: &Value) -> bool {
    v.as_object().is_some_and(serde_json::Map::is_empty) || v.as_array().is_some_and(Vec::is_empty)
}

/// Whether a value is OpenAI's `prompt_cache_options`: places and duration of its cache. Prefixes are always cached
/// here.
pub(crate) fn cache_marks(v: &Value) -> bool {
    v.as_object().is_some_and(|o| o.keys().all(|key| key == "mode" || key == "ttl"))
}

pub(crate) fn default_tier(v: &Value) -> bool {
    v == "auto" || v == "default"
}

/// OpenAI's `stop`: a text or a list of texts.
#[derive(Debug, Default)]
pub(crate) struct Stop(pub(crate) Vec<String>);

impl<'de> Deserialize<'de> for Stop {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        struct OneOrMore;
        impl<'de> Visitor<'de> for OneOrMore {
            type Value = Stop;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a text or a list of texts")
            }
            fn visit_str<E: serde::de::Error>(self, s: &str) -> Result<Stop, E> {
                Ok(Stop(vec![s.to_owned()]))
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Stop, A::Error> {
                let mut stops = Vec::new();
                while let Some(stop) = seq.next_element()? {
                    stops.push(stop);
                }
                Ok(Stop(stops))
            }
        }
        d.deserialize_any(OneOrMore)
    }
}

#[derive(Debug, Default, Clone, Copy, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StreamOptions {
    pub(crate) include_usage: Option<bool>,
    /// Padding against eavesdroppers, which does not exist here.
    include_obfuscation: Option<bool>,
}

impl StreamOptions {
    /// Whether the last chunk reports the usage.
    pub(crate) fn check(options: Option<Self>, stream: bool) -> Result<bool, ApiError> {
        if options.is_some() && !stream {
            return Err(ApiError::field("invalid_value", "stream_options", "`stream_options` needs `stream`: true"));
        }
        let options = options.unwrap_or_default();
        if options.include_obfuscation == Some(true) {
            return Err(ApiError::unsupported("stream_options.include_obfuscation", "chunks are not padded"));
        }
        Ok(options.include_usage.unwrap_or(false))
    }
}

/// Parses the body of an HTTP request: one JSON object. An empty body is an empty object.
pub(crate) fn parse<'de, T: Deserialize<'de>>(body: &'de [u8]) -> Result<T, ApiError> {
    let body = if body.is_empty() { b"{}" } else { body };
    let mut json = serde_json::Deserializer::from_slice(body);
    let value = serde_path_to_error::deserialize(&mut json).map_err(|e| ApiError::json(&e))?;
    match json.end() {
        Ok(()) => Ok(value),
        Err(e) => {
            Err(ApiError::new(axum::http::StatusCode::BAD_REQUEST, "invalid_json", format!("after the body: {e}")))
        }
    }
}

/// An object of the body whose fields are taken out one by one: those left at the end are unknown. A null counts as
/// absent.
#[derive(Debug)]
pub(crate) struct Object {
    path: String,
    map: serde_json::Map<String, Value>,
}

impl Object {
    /// The object at `path` of the body.
    pub(crate) fn new(path: impl Into<String>, value: Value) -> Result<Self, ApiError> {
        let path = path.into();
        match value {
            Value::Object(map) => Ok(Self { path, map }),
            _ => Err(ApiError::invalid(path, "an object")),
        }
    }

    /// The path of a field.
    pub(crate) fn at(&self, field: &str) -> String {
        format!("{}.{field}", self.path)
    }

    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    pub(crate) fn take(&mut self, field: &str) -> Option<Value> {
        self.map.remove(field).filter(|v| !v.is_null())
    }

    fn required<T>(&self, field: &str, value: Option<T>) -> Result<T, ApiError> {
        value.ok_or_else(|| {
            let name = self.at(field);
            ApiError::field("missing_required_parameter", name.clone(), format!("`{name}` is required"))
        })
    }

    /// Takes a field that must be there.
    pub(crate) fn need(&mut self, field: &str) -> Result<Value, ApiError> {
        let value = self.take(field);
        self.required(field, value)
    }

    pub(crate) fn text(&mut self, field: &str) -> Result<Option<String>, ApiError> {
        match self.take(field) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(_) => Err(ApiError::invalid(self.at(field), "a text")),
        }
    }

    /// Takes a text that must be there.
    pub(crate) fn need_text(&mut self, field: &str) -> Result<String, ApiError> {
        let text = self.text(field)?;
        self.required(field, text)
    }

    pub(crate) fn bool(&mut self, field: &str) -> Result<Option<bool>, ApiError> {
        match self.take(field) {
            None => Ok(None),
            Some(Value::Bool(b)) => Ok(Some(b)),
            Some(_) => Err(ApiError::invalid(self.at(field), "true or false")),
        }
    }

    /// Drops fields that change no answer.
    pub(crate) fn ignore(&mut self, fields: &[&str]) {
        for field in fields {
            self.map.remove(*field);
        }
    }

    /// Refuses a field unless its value changes nothing.
    pub(crate) fn refuse(&mut self, field: &str, neutral: fn(&Value) -> bool, why: &str) -> Result<(), ApiError> {
        match self.take(field) {
            Some(v) if !neutral(&v) => Err(ApiError::unsupported(self.at(field), why)),
            _ => Ok(()),
        }
    }

    /// Refuses the fields that were not taken.
    pub(crate) fn finish(self) -> Result<(), ApiError> {
        match self.map.keys().next() {
            None => Ok(()),
            Some(field) => {
                let name = self.at(field);
                let message = format!("`{name}` is not a field that this server knows");
                Err(ApiError::field("unknown_parameter", name, message))
            }
        }
    }
}

/// The elements of a list, which must be objects.
pub(crate) fn objects(path: &str, value: Value) -> Result<Vec<Object>, ApiError> {
    let Value::Array(list) = value else { return Err(ApiError::invalid(path.to_owned(), "a list")) };
    list.into_iter().enumerate().map(|(i, v)| Object::new(format!("{path}[{i}]"), v)).collect()
}
