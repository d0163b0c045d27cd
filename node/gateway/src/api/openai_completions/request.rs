//! A completion request: every field is honoured or refused by name.

use super::echo::Echo;
use crate::api::ApiError;
use crate::api::fields::{self, Stop, StreamOptions, in_range};
use crate::request::Prompt;
use crate::settings::{CHOICES_MAX, Settings};
use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, SeqAccess, Visitor};
use serde_json::Value;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

/// Most prompts in a request: each is a call of its own.
const PROMPTS_MAX: usize = 64;
/// Most answers to a request, of all its prompts together.
const ANSWERS_MAX: usize = 128;
/// Most stop texts: evaluations send more than the four of OpenAI's API.
const STOPS_MAX: usize = 16;
/// Default of OpenAI's API.
const MAX_TOKENS_DEFAULT: u32 = 16;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CompletionRequest<'a> {
    #[serde(borrow)]
    model: Cow<'a, str>,
    #[serde(borrow)]
    prompt: Prompts<'a>,
    temperature: Option<f32>,
    top_p: Option<f32>,
    top_k: Option<i64>,
    min_p: Option<f32>,
    presence_penalty: Option<f32>,
    frequency_penalty: Option<f32>,
    repetition_penalty: Option<f32>,
    logit_bias: Option<BTreeMap<String, f32>>,
    max_tokens: Option<u32>,
    /// The name of `max_tokens` in `transformers`, which evaluations hand on beside it.
    max_new_tokens: Option<u32>,
    stop: Option<Stop>,
    seed: Option<i64>,
    n: Option<u32>,
    best_of: Option<u32>,
    echo: Option<bool>,
    logprobs: Option<u8>,
    stream: Option<bool>,
    stream_options: Option<StreamOptions>,
    #[serde(rename = "user")]
    _user: Option<IgnoredAny>,
    add_special_tokens: Option<bool>,
    return_token_ids: Option<bool>,
    // Fields that are not honoured; a value without an effect is accepted.
    suffix: Option<Value>,
    num_beams: Option<Value>,
    use_beam_search: Option<Value>,
    length_penalty: Option<Value>,
    ignore_eos: Option<Value>,
    min_tokens: Option<Value>,
    include_stop_str_in_output: Option<Value>,
    skip_special_tokens: Option<Value>,
    spaces_between_special_tokens: Option<Value>,
}

/// One or several prompts, as texts or as token ids.
#[derive(Debug)]
struct Prompts<'a>(Vec<Prompt<'a>>);

impl<'de: 'a, 'a> Deserialize<'de> for Prompts<'a> {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Element<'a> {
            Id(u32),
            Text(#[serde(borrow)] Cow<'a, str>),
            Ids(Vec<u32>),
        }
        const EXPECTED: &str = "a text, a list of texts, a list of token ids, or a list of lists of token ids";
        struct Shapes;
        impl<'de> Visitor<'de> for Shapes {
            type Value = Prompts<'de>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(EXPECTED)
            }
            fn visit_borrowed_str<E>(self, s: &'de str) -> Result<Self::Value, E> {
                Ok(Prompts(vec![Prompt::Text(s.into())]))
            }
            fn visit_str<E>(self, s: &str) -> Result<Self::Value, E> {
                Ok(Prompts(vec![Prompt::Text(s.to_owned().into())]))
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Self::Value, A::Error> {
                let (mut prompts, mut ids) = (Vec::new(), Vec::new());
                let mixed = || serde::de::Error::custom(format!("expected {EXPECTED}, got a mixture"));
                while let Some(element) = seq.next_element()? {
                    match element {
                        Element::Id(id) if prompts.is_empty() => ids.push(id),
                        Element::Text(text) if ids.is_empty() => prompts.push(Prompt::Text(text)),
                        Element::Ids(list) if ids.is_empty() => prompts.push(Prompt::Tokens(list)),
                        _ => return Err(mixed()),
                    }
                }
                if !ids.is_empty() {
                    prompts.push(Prompt::Tokens(ids));
                }
                let texts = prompts.iter().filter(|p| matches!(p, Prompt::Text(_))).count();
                if texts > 0 && texts < prompts.len() { Err(mixed()) } else { Ok(Prompts(prompts)) }
            }
        }
        d.deserialize_any(Shapes)
    }
}

/// Settings for the form of the response.
#[derive(Debug, Clone)]
pub(super) struct Options {
    pub(super) stream: bool,
    pub(super) include_usage: bool,
    /// Whether each answer shows its prompt first.
    pub(super) echoes: bool,
    /// The shown prompts, one for each prompt.
    pub(super) echo: Option<Vec<Echo>>,
    /// Number of alternatives to each token; `None` without logprobs.
    pub(super) logprobs: Option<u8>,
}

pub(super) struct Checked<'a> {
    pub(super) model: Cow<'a, str>,
    pub(super) prompts: Vec<Prompt<'a>>,
    /// Whether texts get the tokens that the model's texts begin with.
    pub(super) begins: bool,
    pub(super) settings: Settings,
    pub(super) options: Options,
}

impl<'a> CompletionRequest<'a> {
    pub(super) fn parse(body: &'a [u8]) -> Result<Self, ApiError> {
        fields::parse(body)
    }

    pub(super) fn check(self) -> Result<Checked<'a>, ApiError> {
        let one = |v: &Value| v.as_f64() == Some(1.0);
        let sampled = "each token is drawn by itself";
        let ends = "a completion ends where the model or a stop string ends it";
        fields::refuse(&[
            ("suffix", &self.suffix, |v| v == "", "text is gone on with, never filled in"),
            ("num_beams", &self.num_beams, one, sampled),
            ("use_beam_search", &self.use_beam_search, fields::is_false, sampled),
            ("length_penalty", &self.length_penalty, one, sampled),
            ("ignore_eos", &self.ignore_eos, fields::is_false, ends),
            ("min_tokens", &self.min_tokens, fields::zero, ends),
            ("include_stop_str_in_output", &self.include_stop_str_in_output, fields::is_false, "it is left out"),
            ("skip_special_tokens", &self.skip_special_tokens, is_true, "they are left out of the text"),
            ("spaces_between_special_tokens", &self.spaces_between_special_tokens, is_true, "they are left out"),
        ])?;
        let prompts = self.prompt.0;
        let expected = format!("1 to {PROMPTS_MAX} prompts");
        in_range("prompt", (), (1..=PROMPTS_MAX).contains(&prompts.len()), &expected)?;
        let choices = self.n.unwrap_or(1);
        in_range("n", choices, (1..=CHOICES_MAX).contains(&choices), "1 to 16")?;
        let answers = prompts.len() * choices as usize;
        let expected = format!("at most {ANSWERS_MAX} completions, and these are {answers}");
        in_range("n", (), answers <= ANSWERS_MAX, &expected)?;
        if self.best_of.is_some_and(|n| n != choices) {
            return Err(ApiError::unsupported("best_of", "every completion is returned; ask for more with `n`"));
        }
        let logprobs = self.logprobs;
        in_range("logprobs", (), logprobs.is_none_or(|n| n <= 5), "0 to 5")?;
        let echoes = self.echo == Some(true);
        // Without a token the response has the prompt only.
        let expected = "at least 1, or 0 with `echo`";
        in_range("max_tokens", (), self.max_tokens != Some(0) || echoes, expected)?;
        let max_new_tokens = fields::max_tokens("max_new_tokens", self.max_new_tokens)?;
        let max_tokens =
            max_new_tokens.map_or(self.max_tokens, |new| Some(self.max_tokens.map_or(new, |n| n.min(new))));
        let stream = self.stream.unwrap_or(false);
        let include_usage = StreamOptions::check(self.stream_options, stream)?;
        let settings = Settings {
            is_streamed: self.stream.unwrap_or(false),
            temperature: fields::temperature(self.temperature, 2)?,
            top_p: fields::top_p(self.top_p)?,
            top_k: fields::top_k(self.top_k)?,
            min_p: fields::min_p(self.min_p)?,
            penalties: fields::penalties(self.presence_penalty, self.frequency_penalty, self.repetition_penalty)?,
            logit_bias: fields::logit_bias(self.logit_bias)?,
            max_tokens,
            open_max_tokens: Some(MAX_TOKENS_DEFAULT),
            stops: fields::stops("stop", self.stop.unwrap_or_default().0, STOPS_MAX)?,
            seed: fields::seed(self.seed),
            choices,
            logprobs: logprobs.is_some(),
            top_logprobs: logprobs.unwrap_or(0),
            token_ids: self.return_token_ids.unwrap_or(false),
            ..Settings::default()
        };
        let options = Options { stream, include_usage, echoes, echo: None, logprobs };
        let begins = self.add_special_tokens.unwrap_or(true);
        Ok(Checked { model: self.model, prompts, begins, settings, options })
    }
}

fn is_true(v: &Value) -> bool {
    *v == Value::Bool(true)
}
