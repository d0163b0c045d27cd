//! A request's settings as vLLM takes them, and its tokens as vLLM reports them.
//!
//! vLLM reports one log-probability of a token, after all that the request does to the logits. That is the right one
//! for a plain request, which is greedy and does nothing to them. All others are drawn by `starling_sampling.py`,
//! and the head of `starling_draw.py` says how it reports their log-probabilities.

use super::client::Logprob;
use serde::Serialize;
use starling_compute::{EngineError, SamplingParams};
use starling_protocol::penalties::Penalties;
use std::path::Path;

/// These two are those of `starling_draw.py`.
const OFFSET: f32 = 32.0;
const ID_DIVISOR: f32 = 128.0;
/// A log-probability of 0 may be decoded as up to this.
const ROUNDING_MAX: f32 = 1e-3;
/// What vLLM reports in place of NaN.
const NOT_FINITE: f32 = -9999.0;
/// vLLM's `VLLM_MAX_STOP_TOKEN_IDS`.
const STOP_TOKENS_MAX: usize = 128;

/// vLLM's `SamplingParams`.
#[derive(Debug, Default, Serialize)]
pub(super) struct Params<'a> {
    temperature: f32,
    max_tokens: usize,
    stop_token_ids: &'a [u32],
    ignore_eos: bool,
    /// Always false: vLLM has a tokenizer where it takes images.
    detokenize: bool,
    logprobs: usize,
    prompt_logprobs: Option<usize>,
    skip_reading_prefix_cache: Option<bool>,
    extra_args: Option<Settings<'a>>,
}

/// `Request` of `starling_sampling.py`.
#[derive(Debug, Serialize)]
struct Settings<'a> {
    temperature: f32,
    top_p: f32,
    top_k: u32,
    min_p: f32,
    presence_penalty: f32,
    frequency_penalty: f32,
    repetition_penalty: f32,
    logit_bias: &'a [(u32, f32)],
    /// In halves, as vLLM refuses numbers of 64 bits.
    seed: [u64; 2],
    completion_start: usize,
    top_logprobs: u8,
    grammar: Option<Grammar<'a>>,
}

#[derive(Debug, Serialize)]
pub(super) struct Grammar<'a> {
    pub(super) vocabulary: &'a Path,
    pub(super) source: &'a str,
    pub(super) stop_token_ids: &'a [u32],
}

impl Params<'_> {
    /// Scores the prompt, with the `top` likeliest tokens at each place and after it.
    pub(super) fn scoring(top: usize) -> Self {
        Self { max_tokens: 1, logprobs: top, prompt_logprobs: Some(top), ..Self::default() }
    }

    /// The least that vLLM computes.
    pub(super) fn one_token() -> Self {
        Self { max_tokens: 1, ..Self::default() }
    }

    /// Scores the prompt as a completion would compute it: with what the prefix cache has.
    pub(super) fn probing() -> Self {
        Self { skip_reading_prefix_cache: Some(false), ..Self::scoring(1) }
    }
}

/// The settings of one completion.
#[derive(Debug)]
pub(super) struct Draws {
    sampling: SamplingParams,
    /// Where the completion begins among the tokens, with those that another server drew.
    completion_start: usize,
    vocab_size: usize,
    is_plain: bool,
    /// Whether its three log-probabilities are equal, and nothing else is reported.
    has_one_number: bool,
}

/// What vLLM reports of a token.
#[derive(Debug)]
pub(super) enum Draw {
    Token { logprob: f32, sampling_logprob: f32, masked_logprob: f32, top: Vec<(u32, f32)> },
    NotFinite,
    Malformed,
}

impl Draws {
    pub(super) fn priority(&self) -> u32 {
        self.sampling.priority
    }

    pub(super) fn new(
        mut sampling: SamplingParams,
        prompt_len: usize,
        has_grammar: bool,
        vocab_size: usize,
    ) -> Result<Self, EngineError> {
        sampling.validate()?;
        // Ids beyond the vocabulary have no effect in the built-in engine, and vLLM refuses them.
        sampling.stop_token_ids.retain(|id| (*id as usize) < vocab_size);
        sampling.logit_bias.retain(|(id, _)| (*id as usize) < vocab_size);
        let wrong = |field, expected, got: usize| EngineError::InvalidOption { field, expected, got: got.to_string() };
        if sampling.stop_token_ids.len() > STOP_TOKENS_MAX {
            return Err(wrong("stop_token_ids", "at most 128 tokens with vLLM", sampling.stop_token_ids.len()));
        }
        if report_len(sampling.top_logprobs) > vocab_size {
            return Err(wrong("top_logprobs", "less than half the vocabulary with vLLM", sampling.top_logprobs.into()));
        }
        let is_greedy = sampling.is_greedy();
        if is_greedy {
            sampling.temperature = 0.0;
        }
        let is_shaped = has_grammar || !sampling.logit_bias.is_empty() || sampling.penalties != Penalties::default();
        let completion_start = prompt_len.saturating_sub(sampling.drawn as usize);
        let has_one_number = [0.0, 1.0].contains(&sampling.temperature) && !has_grammar && sampling.top_logprobs == 0;
        Ok(Self { sampling, completion_start, vocab_size, is_plain: is_greedy && !is_shaped, has_one_number })
    }

    pub(super) fn stops_at(&self, token: u32) -> bool {
        self.sampling.stop_token_ids.contains(&token)
    }

    pub(super) fn params<'a>(&'a self, max_tokens: usize, grammar: Option<Grammar<'a>>) -> Params<'a> {
        let SamplingParams { temperature, top_p, top_k, min_p, penalties, seed, top_logprobs, .. } = self.sampling;
        let (stop_token_ids, logprobs) = (&self.sampling.stop_token_ids[..], usize::from(top_logprobs));
        let plain = Params { max_tokens, stop_token_ids, ignore_eos: true, logprobs, ..Params::default() };
        if self.is_plain {
            return plain;
        }
        let settings = Settings {
            temperature,
            top_p,
            top_k,
            min_p,
            presence_penalty: penalties.presence,
            frequency_penalty: penalties.frequency,
            repetition_penalty: penalties.repetition,
            logit_bias: &self.sampling.logit_bias,
            seed: [seed >> 32, seed & u64::from(u32::MAX)],
            completion_start: self.completion_start,
            top_logprobs,
            grammar,
        };
        let logprobs = if self.has_one_number { 0 } else { report_len(top_logprobs) };
        Params { logprobs, extra_args: Some(settings), ..plain }
    }

    pub(super) fn read(&self, token: &Logprob) -> Draw {
        let wanted = usize::from(self.sampling.top_logprobs);
        if token.token_id as usize >= self.vocab_size {
            return Draw::Malformed;
        }
        if !is_finite(token.logprob) {
            return Draw::NotFinite;
        }
        if self.is_plain {
            let top = likeliest(token.top_logprobs.iter().map(|t| (t.token_id, t.logprob)), wanted);
            let logprob = token.logprob;
            return Draw::Token { logprob, sampling_logprob: logprob, masked_logprob: logprob, top };
        }
        let number = |index: usize| {
            if self.has_one_number {
                let logprob = 1.0 - OFFSET / ((-token.logprob).exp_m1().recip() - 1.0);
                return (logprob < ROUNDING_MAX).then_some(logprob.min(0.0));
            }
            let column = index + usize::from(index >= token.token_id as usize);
            let found = token.top_logprobs.iter().find(|t| t.token_id as usize == column)?;
            Some(found.logprob + OFFSET).filter(|number| *number <= 0.0)
        };
        let read = || {
            #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "an id that f32 holds exactly")]
            let pair = |i| Some(((-number(3 + 2 * i)? * ID_DIVISOR).round() as u32, number(4 + 2 * i)?));
            let top = (0..wanted).map(pair).collect::<Option<_>>()?;
            Some(Draw::Token { logprob: number(0)?, sampling_logprob: number(1)?, masked_logprob: number(2)?, top })
        };
        read().unwrap_or(Draw::Malformed)
    }
}

/// The columns of a report: the token, its three log-probabilities, and two for each alternative.
pub(super) fn report_len(top_logprobs: u8) -> usize {
    4 + 2 * usize::from(top_logprobs)
}

pub(super) fn is_finite(logprob: f32) -> bool {
    logprob > NOT_FINITE
}

/// The best `count` tokens, best first; ties go to the lower id.
pub(super) fn likeliest(tokens: impl Iterator<Item = (u32, f32)>, count: usize) -> Vec<(u32, f32)> {
    if count == 0 {
        return Vec::new();
    }
    let mut tokens: Vec<_> = tokens.collect();
    tokens.sort_unstable_by(|a, b| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0)));
    tokens.truncate(count);
    tokens
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_number_is_read_from_the_tokens_own_log_probability() {
        let draws = Draws::new(SamplingParams { temperature: 1.0, ..SamplingParams::default() }, 1, false, 9).unwrap();
        assert_eq!(draws.params(1, None).logprobs, 0);
        let read = |logprob| match draws.read(&Logprob { token_id: 3, logprob, top_logprobs: Vec::new() }) {
            Draw::Token { logprob, sampling_logprob, masked_logprob, .. } => {
                Some([logprob, sampling_logprob, masked_logprob])
            }
            Draw::NotFinite | Draw::Malformed => None,
        };
        for number in [0.0_f32, 1e-4, 0.7, 5.0, 12.0, 30.0] {
            let other_column = -(OFFSET / (1.0 + number)).ln_1p();
            let found = read(-(1.0 + other_column.exp()).ln()).unwrap();
            assert!(found.iter().all(|it| *it <= 0.0 && (it + number).abs() < 3e-5), "{number}: {found:?}");
        }
        assert_eq!([0.0, -0.01, -0.8].map(read), [None; 3], "no draw reports these");
    }
}
