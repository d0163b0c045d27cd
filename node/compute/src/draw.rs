//! Drawing the next token from logits, with the noise of [`starling_protocol::draw`].
//!
//! ```text
//! logits ─▶ bias, penalties ─▶ grammar ─▶ temperature ─▶ min-p, top-k, top-p ─▶ draw
//!    ├──▶ log-probabilities over the whole vocabulary: at temperature 1 for the API, at the request's for the trainer
//!    └──▶ grammar ─▶ temperature ─▶ the log-probability among the allowed tokens, for the trainer
//! ```

use std::collections::{HashMap, HashSet};

use llguidance::toktrie::SimpleVob;
use serde::{Deserialize, Serialize};
use starling_protocol::draw::Noise;
use starling_protocol::penalties::Penalties;

use crate::simd::logprob::{log_sum_exp, logprob_entropy};
use crate::simd::math::{exp, max_or_nan};
use crate::{GREEDY_BELOW, SamplingParams, TokenMask, simd_fn};

/// A drawn token, without the policy version.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Draw {
    pub id: u32,
    pub logprob: f32,
    pub sampling_logprob: f32,
    pub masked_logprob: Option<f32>,
    pub top: Vec<(u32, f32)>,
}

/// A draw from the whole distribution, which a device can do by itself.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PlainDraw {
    /// One over the temperature; 0 for the likeliest token.
    pub inverse_temperature: f32,
    pub noise: Noise,
}

/// The tokens that penalties apply to.
#[derive(Debug, Default)]
struct PenalizedTokens {
    prompt: HashSet<u32>,
    /// The answer's tokens, each with its count.
    answer: HashMap<u32, u16>,
}

/// One request's position and scratch.
#[derive(Debug)]
pub struct Sampler {
    params: SamplingParams,
    /// Position of the next token in the completion.
    position: u32,
    /// Tokens with a penalty; `None` if the request has no penalties.
    seen: Option<PenalizedTokens>,
    weights: Vec<f32>,
    /// The logits with the request's bias, penalties and grammar.
    shaped: Vec<f32>,
}

simd_fn! {
    /// `out = exp((logits - max) · inv_temperature)`.
    fn tempered(logits: &[f32], max: f32, inv_temperature: f32, out: &mut [f32]) = tempered_body
}

#[inline(always)]
fn tempered_body<const FMA: bool>(logits: &[f32], max: f32, inv_temperature: f32, out: &mut [f32]) {
    for (o, &x) in out.iter_mut().zip(logits) {
        *o = exp::<FMA>((x - max) * inv_temperature);
    }
}

/// Logit of a forbidden token. It is finite, so that a maximum over shaped logits is a number.
const BARRED: f32 = f32::MIN;

impl Sampler {
    /// A sampler that has drawn `params.drawn` tokens, the last ones of `prompt`.
    pub fn new(params: SamplingParams, prompt: &[u32]) -> Self {
        let seen = (params.penalties != Penalties::default()).then(|| {
            let (prompt, answer) = prompt.split_at(prompt.len().saturating_sub(params.drawn as usize));
            let mut seen = PenalizedTokens { prompt: prompt.iter().copied().collect(), answer: HashMap::new() };
            answer.iter().for_each(|id| seen.count(*id));
            seen
        });
        Self { position: params.drawn, params, seen, weights: Vec::new(), shaped: Vec::new() }
    }

    pub fn params(&self) -> &SamplingParams {
        &self.params
    }

    /// The next draw, if it needs nothing but a temperature. It takes the token's position.
    pub fn plain(&mut self) -> Option<PlainDraw> {
        let p = &self.params;
        let is_plain = self.seen.is_none()
            && p.logit_bias.is_empty()
            && (p.top_k, p.top_logprobs) == (0, 0)
            && p.top_p >= 1.0
            && p.min_p <= 0.0;
        if !is_plain {
            return None;
        }
        let inverse_temperature = if p.is_greedy() { 0.0 } else { p.temperature.recip() };
        Some(PlainDraw { inverse_temperature, noise: self.next_noise() })
    }

    fn next_noise(&mut self) -> Noise {
        let noise = Noise::at(self.params.seed, self.position);
        self.position = self.position.wrapping_add(1);
        noise
    }

    /// Draws one of the `allowed` tokens, or of all without a mask; `None` if a logit is NaN or infinite.
    pub fn draw(&mut self, logits: &[f32], allowed: Option<&SimpleVob>) -> Option<Draw> {
        self.draw_masked(logits, allowed.map(SimpleVob::as_slice))
    }

    /// [`Sampler::draw`] with a mask of one bit for each token.
    pub fn draw_masked(&mut self, logits: &[f32], allowed: Option<&[u32]>) -> Option<Draw> {
        let max = max_or_nan(logits);
        if !max.is_finite() {
            return None;
        }
        let index = if allowed.is_none() && self.seen.is_none() && self.params.logit_bias.is_empty() {
            self.choose(logits, max)
        } else {
            let mut shaped = std::mem::take(&mut self.shaped);
            self.shape(logits, allowed, &mut shaped);
            let chosen = self.choose(&shaped, max_or_nan(&shaped));
            self.shaped = shaped;
            chosen
        };
        if let Some(seen) = &mut self.seen {
            seen.count(id(index));
        }
        let logprob = logprob_entropy(logits, index, 1.0).0;
        let sampling_logprob = match self.params.temperature {
            1.0 | ..GREEDY_BELOW => logprob,
            temperature => logprob_entropy(logits, index, temperature.recip()).0,
        };
        let scale = if self.params.is_greedy() { 1.0 } else { self.params.temperature.recip() };
        let masked_logprob = allowed.map(|words| TokenMask::new(words).logprob_entropy(logits, index, scale).0);
        Some(Draw { id: id(index), logprob, sampling_logprob, masked_logprob, top: self.top(logits) })
    }

    /// Fills `out` with the logits, bias and penalties added, and [`BARRED`] where a token is not allowed.
    fn shape(&self, logits: &[f32], allowed: Option<&[u32]>, out: &mut Vec<f32>) {
        out.clear();
        out.extend_from_slice(logits);
        for (id, bias) in &self.params.logit_bias {
            if let Some(x) = out.get_mut(*id as usize) {
                *x += bias;
            }
        }
        if let Some(seen) = &self.seen {
            let Penalties { presence, frequency, repetition } = self.params.penalties;
            let only_in_prompt = seen.prompt.iter().filter(|id| !seen.answer.contains_key(id));
            for id in seen.answer.keys().chain(only_in_prompt) {
                if let Some(x) = out.get_mut(*id as usize) {
                    *x = if *x > 0.0 { *x / repetition } else { *x * repetition };
                }
            }
            for (id, times) in &seen.answer {
                if let Some(x) = out.get_mut(*id as usize) {
                    *x -= presence + frequency * f32::from(*times);
                }
            }
        }
        if let Some(allowed) = allowed {
            for (i, x) in out.iter_mut().enumerate() {
                if allowed.get(i / 32).is_none_or(|word| word >> (i % 32) & 1 == 0) {
                    *x = BARRED;
                }
            }
        }
    }

    /// Index of the drawn token.
    fn choose(&mut self, logits: &[f32], max: f32) -> usize {
        if self.params.temperature < GREEDY_BELOW {
            position_of_max(logits, max)
        } else {
            self.draw_tempered(logits, max)
        }
    }

    fn draw_tempered(&mut self, logits: &[f32], max: f32) -> usize {
        let (noise, scale) = (self.next_noise(), self.params.temperature.recip());
        let SamplingParams { top_k, top_p, min_p, .. } = self.params;
        let truncates = (1..logits.len()).contains(&(top_k as usize)) || top_p < 1.0;
        if !truncates && min_p <= 0.0 {
            return noise.draw(logits, scale).0 as usize;
        }
        self.weights.resize(logits.len(), 0.0);
        tempered(logits, max, scale, &mut self.weights);
        // The likeliest token's weight is 1. The exponential saturates at e^-87 instead of 0.
        for (w, x) in self.weights.iter_mut().zip(logits) {
            if *w < min_p || *x <= BARRED {
                *w = 0.0;
            }
        }
        if truncates {
            self.truncate();
        }
        self.weights.iter_mut().zip(logits).for_each(|(w, x)| *w = if *w > 0.0 { *x } else { f32::NEG_INFINITY });
        match noise.draw(&self.weights, scale) {
            (token, score) if score.is_finite() => token as usize,
            _ => position_of_max(logits, max),
        }
    }

    /// Zeroes all weights outside the top k and the top p; ties go to the lower id.
    fn truncate(&mut self) {
        let n = self.weights.len();
        let k = if self.params.top_k == 0 { n } else { (self.params.top_k as usize).min(n) };
        let mut order: Vec<u32> = (0..n).map(id).collect();
        let mut sorted = 0;
        // Sort only as far as the mass is needed: 256 candidates first, then four times as many.
        let total = |order: &[u32], w: &[f32]| order.iter().map(|&i| f64::from(w[i as usize])).sum::<f64>();
        let weights = &self.weights;
        let by_weight = |a: &u32, b: &u32| weights[*b as usize].total_cmp(&weights[*a as usize]).then(a.cmp(b));
        if k < n {
            order.select_nth_unstable_by(k - 1, by_weight);
            order.truncate(k);
        }
        let target = total(&order, weights) * f64::from(self.params.top_p);
        let mut kept = order.len();
        if self.params.top_p < 1.0 {
            let mut sum = 0.0;
            let mut want = 256;
            'scan: while sorted < order.len() {
                let end = want.min(order.len());
                if end < order.len() {
                    order[sorted..].select_nth_unstable_by(end - 1 - sorted, by_weight);
                }
                order[sorted..end].sort_unstable_by(by_weight);
                for (i, &o) in order.iter().enumerate().take(end).skip(sorted) {
                    sum += f64::from(weights[o as usize]);
                    if sum >= target {
                        kept = i + 1;
                        break 'scan;
                    }
                }
                sorted = end;
                want *= 4;
            }
        }
        let mut truncated = vec![0f32; n];
        for &i in &order[..kept] {
            truncated[i as usize] = weights[i as usize];
        }
        self.weights = truncated;
    }

    /// The most likely tokens with their log-probabilities, best first.
    pub fn top(&self, logits: &[f32]) -> Vec<(u32, f32)> {
        let n = usize::from(self.params.top_logprobs).min(logits.len());
        if n == 0 {
            return Vec::new();
        }
        let lse = log_sum_exp(logits);
        let by_logit = |a: &u32, b: &u32| logits[*b as usize].total_cmp(&logits[*a as usize]).then(a.cmp(b));
        let mut order: Vec<u32> = (0..logits.len()).map(id).collect();
        if n < order.len() {
            order.select_nth_unstable_by(n - 1, by_logit);
            order.truncate(n);
        }
        order.sort_unstable_by(by_logit);
        order.into_iter().map(|i| (i, logits[i as usize] - lse)).collect()
    }
}

impl PenalizedTokens {
    fn count(&mut self, id: u32) {
        let times = self.answer.entry(id).or_default();
        *times = times.saturating_add(1);
    }
}

/// A vocabulary index as a token id; vocabularies are below 2^24.
#[expect(clippy::cast_possible_truncation, reason = "LlamaConfig::validate bounds the vocabulary by 2^24")]
fn id(index: usize) -> u32 {
    index as u32
}

fn position_of_max(logits: &[f32], max: f32) -> usize {
    logits.iter().position(|&x| x >= max).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn params(temperature: f32, top_k: u32, top_p: f32) -> SamplingParams {
        SamplingParams { temperature, top_k, top_p, seed: 11, ..SamplingParams::default() }
    }

    fn frequencies(p: SamplingParams, logits: &[f32], draws: u16) -> Vec<f32> {
        let mut sampler = Sampler::new(p, &[]);
        let mut counts = vec![0f32; logits.len()];
        for _ in 0..draws {
            let d = sampler.draw(logits, None).unwrap();
            counts[d.id as usize] += 1.0;
            let want = logits[d.id as usize] - log_sum_exp(logits);
            assert!((d.logprob - want).abs() < 1e-5);
        }
        counts.iter().map(|c| c / f32::from(draws)).collect()
    }

    #[test]
    fn draws_follow_the_tempered_distribution() {
        // 20 000 draws: three standard deviations are at most 3 · sqrt(0.25 / 20000) = 0.0106.
        let logits = [0.0f32, 1.0, 2.0, -1.0];
        for temperature in [0.5f32, 1.0, 2.0] {
            let weights: Vec<f32> = logits.iter().map(|x| (x / temperature).exp()).collect();
            let sum: f32 = weights.iter().sum();
            for (f, w) in frequencies(params(temperature, 0, 1.0), &logits, 20_000).iter().zip(&weights) {
                assert!((f - w / sum).abs() < 0.011, "{f} against {}", w / sum);
            }
        }
    }

    #[test]
    fn a_sampler_that_starts_behind_draws_goes_on_as_the_unbroken_one() {
        let logits: Vec<f32> = (0u16..50).map(|i| (f32::from(i) * 0.7).sin()).collect();
        let mut unbroken = Sampler::new(params(1.0, 20, 0.9), &[]);
        let ids: Vec<u32> = (0..40).map(|_| unbroken.draw(&logits, None).unwrap().id).collect();
        for drawn in [1u32, 7, 8, 9, 33] {
            let mut continued = Sampler::new(SamplingParams { drawn, ..params(1.0, 20, 0.9) }, &[]);
            let rest: Vec<u32> = (drawn..40).map(|_| continued.draw(&logits, None).unwrap().id).collect();
            assert_eq!(rest, ids[drawn as usize..], "continued behind {drawn} draws");
        }
    }

    #[test]
    fn the_draw_is_the_protocols_and_truncation_changes_it_only_where_it_cuts_the_winner() {
        let logits: Vec<f32> = (0u16..500).map(|i| 3.0 * (f32::from(i) * 0.7).sin()).collect();
        let [mut whole, mut cut] =
            [0.0, 0.3].map(|min_p| Sampler::new(SamplingParams { min_p, ..params(0.8, 0, 1.0) }, &[]));
        for position in 0..100 {
            let token = Noise::at(11, position).draw(&logits, 1.25).0;
            assert_eq!(whole.draw(&logits, None).unwrap().id, token);
            let is_kept = ((logits[token as usize] - max_or_nan(&logits)) * 1.25).exp() >= 0.3;
            assert_eq!(cut.draw(&logits, None).unwrap().id == token, is_kept);
        }
    }

    #[test]
    fn min_p_is_a_part_of_the_likeliest_tokens_probability() {
        // Probabilities 0.087, 0.237, 0.644, 0.032, as parts of the largest: 0.135, 0.368, 1, 0.050.
        let logits = [0.0f32, 1.0, 2.0, -1.0];
        let f = frequencies(SamplingParams { min_p: 0.1, ..params(1.0, 0, 1.0) }, &logits, 2000);
        assert!(f[3] == 0.0 && f[0] > 0.05 && f[1] > 0.2);
        let f = frequencies(SamplingParams { min_p: 0.5, ..params(1.0, 0, 1.0) }, &logits, 200);
        assert!((f[2] - 1.0).abs() < 1e-6);
    }

    #[test]
    fn penalties_and_bias_change_logits_by_their_formulas_and_no_logprob() {
        // Prompt 0 and 1, answer so far 1, 2, 2.
        let penalties = Penalties { presence: 0.5, frequency: 0.25, repetition: 2.0 };
        let p = SamplingParams { penalties, drawn: 3, logit_bias: vec![(3, 1.5), (99, 1.0)], ..params(0.0, 0, 1.0) };
        let mut sampler = Sampler::new(p, &[0, 1, 1, 2, 2]);
        let (logits, mut shaped) = ([2.0f32, -1.0, 4.0, 0.0, 0.5], Vec::new());
        sampler.shape(&logits, None, &mut shaped);
        assert_eq!(shaped, [1.0, -2.0 - 0.75, 2.0 - 1.0, 1.5, 0.5]);
        let d = sampler.draw(&logits, None).unwrap();
        assert!(d.id == 3 && (d.logprob - (0.0 - log_sum_exp(&logits))).abs() < 1e-6);
        // The drawn token is penalised now.
        sampler.shape(&logits, None, &mut shaped);
        assert_eq!(shaped[3..4], [1.5 / 2.0 - 0.75]);
    }

    #[test]
    fn only_allowed_tokens_are_drawn_however_unlikely_they_are() {
        let logits = [50.0f32, -60.0, 49.0, -61.0];
        let allowed = SimpleVob::from_slice(&[false, true, false, true]);
        for temperature in [0.0f32, 0.3, 1.0, 2.0] {
            let mut sampler = Sampler::new(params(temperature, 3, 0.99), &[]);
            for _ in 0..50 {
                let d = sampler.draw(&logits, Some(&allowed)).unwrap();
                assert!(d.id == 1 || d.id == 3, "{d:?}");
                assert!(d.sampling_logprob < -50.0 && d.logprob < -100.0, "{d:?}");
            }
        }
        // The mask of a vocabulary that is smaller than the model's.
        let d = Sampler::new(params(1.0, 0, 1.0), &[]).draw(&logits, Some(&SimpleVob::from_slice(&[false, true])));
        assert_eq!(d.unwrap().id, 1);
    }

    #[test]
    fn truncation_keeps_the_likeliest_and_changes_no_logprob() {
        let logits = [0.0f32, 1.0, 2.0, -1.0];
        let f = frequencies(params(1.0, 2, 1.0), &logits, 2000);
        assert!(f[0] == 0.0 && f[3] == 0.0 && f[1] > 0.2 && f[2] > 0.6);
        // Probabilities 0.087, 0.237, 0.644, 0.032: 0.7 needs the first two.
        let f = frequencies(params(1.0, 0, 0.7), &logits, 2000);
        assert!(f[0] == 0.0 && f[3] == 0.0 && f[1] > 0.2);
        let f = frequencies(params(1.0, 0, 0.6), &logits, 200);
        assert!((f[2] - 1.0).abs() < 1e-6);
        // The likeliest token has the probability 0.644 at temperature 1, and 0.865 at 0.5.
        let d = Sampler::new(params(0.5, 1, 1.0), &[]).draw(&logits, None).unwrap();
        assert!(
            d.id == 2 && (d.logprob + 0.440_19).abs() < 1e-5 && (d.sampling_logprob + 0.145_078).abs() < 1e-5,
            "{d:?}"
        );
    }

    #[test]
    fn greedy_takes_the_first_maximum_and_broken_logits_are_refused() {
        let d = Sampler::new(params(0.0, 0, 1.0), &[]).draw(&[1.0, 3.0, 3.0], None).unwrap();
        assert_eq!((d.id, d.sampling_logprob.to_bits()), (1, d.logprob.to_bits()));
        assert!(Sampler::new(params(1.0, 0, 1.0), &[]).draw(&[1.0, f32::NAN], None).is_none());
        assert!(Sampler::new(params(0.0, 0, 1.0), &[]).draw(&[1.0, f32::INFINITY], None).is_none());
    }

    #[test]
    fn top_logprobs_are_sorted_and_bounded_by_the_vocabulary() {
        let p = SamplingParams { top_logprobs: 9, ..SamplingParams::default() };
        let d = Sampler::new(p, &[]).draw(&[0.0, 2.0, 1.0], None).unwrap();
        assert_eq!(d.top.iter().map(|t| t.0).collect::<Vec<_>>(), [1, 2, 0]);
        assert!((d.top[0].1 + 0.407_606).abs() < 1e-5);
    }

    #[test]
    fn wide_truncation_matches_a_full_sort() {
        let logits: Vec<f32> = (0u16..3000).map(|i| (f32::from(i) * 0.7).sin()).collect();
        let mut s = Sampler::new(params(1.0, 0, 0.9), &[]);
        s.weights = logits.iter().map(|x| x.exp()).collect();
        let mut order: Vec<usize> = (0..3000).collect();
        order.sort_by(|&a, &b| s.weights[b].total_cmp(&s.weights[a]).then(a.cmp(&b)));
        let target = s.weights.iter().map(|&w| f64::from(w)).sum::<f64>() * f64::from(0.9f32);
        let mut sum = 0.0;
        let kept = order
            .iter()
            .take_while(|&&i| {
                let more = sum < target;
                sum += f64::from(s.weights[i]);
                more
            })
            .count();
        s.truncate();
        assert_eq!(s.weights.iter().filter(|w| **w > 0.0).count(), kept);
    }
}
