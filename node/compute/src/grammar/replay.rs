//! The replay of grammars over sampled completions, which finds the mask that each token was drawn under.
//!
//! Every token whose mask left a choice trains, even if the grammar forced its text and left only the tokenization open.
//! Whether a token is forced in that sense depends on which one was drawn, so leaving those out would bias the gradient.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use llguidance::Matcher;
use starling_protocol::step::{ReplayFailure, StepGrammar};
use starling_protocol::volunteers::TokenCheck;

use super::{Grammars, TokenMask, allowed_tokens, forced_text, guarded, is_prefix};
use crate::Sample;

/// A completion in a sample that was drawn under a grammar.
#[derive(Clone, Debug, PartialEq)]
pub struct ConstrainedCompletion {
    pub grammar: Arc<str>,
    /// The tokens that may end it where the grammar is complete.
    pub stop_ids: Vec<u32>,
    /// All its tokens in the sample.
    pub tokens: Range<usize>,
    /// So many of them, at its start, have no receipt. They only advance the grammar, and may train as another turn's.
    pub context_len: usize,
    /// For each of `tokens`, the behaviour log-probability under the mask, if its server signed one.
    pub masked_logprobs: Vec<Option<f32>>,
}

/// What the replay of a batch found.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReplayReport {
    /// Without the time, and without the figures that follow from the rollouts alone.
    pub figures: StepGrammar,
    /// The findings on volunteers that broke a grammar, or marked a free token as forced.
    pub refused: Vec<TokenCheck>,
}

/// The bounds of a batch's replay.
#[derive(Clone, Copy)]
pub struct ReplayLimits<'a> {
    /// Most memory of the distinct masks.
    pub mask_bytes: usize,
    /// Asked before each token.
    pub is_out_of_time: &'a dyn Fn() -> bool,
}

impl std::fmt::Debug for ReplayLimits<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReplayLimits").field("mask_bytes", &self.mask_bytes).finish_non_exhaustive()
    }
}

/// Turns [`Sample::constrained`] into [`Sample::masks`]. Removes the samples in which a volunteer lied, and those that
/// have no trained token left. `grammars` is `None` if the model's tokenizer could not be read.
pub fn replay(grammars: Option<&Grammars>, samples: &mut Vec<Sample>, limits: ReplayLimits<'_>) -> ReplayReport {
    let mut replay = Replay { grammars, limits, masks: HashSet::new(), report: ReplayReport::default() };
    samples.retain_mut(|sample| replay.mask_sample(sample));
    replay.report.figures.distinct_masks = replay.masks.len() as u64;
    replay.report
}

/// Why a completion has no masks.
enum Interruption {
    /// No honest engine would have sent the checked token with this index.
    Lie(usize),
    Failed(ReplayFailure),
}

impl From<ReplayFailure> for Interruption {
    fn from(failure: ReplayFailure) -> Self {
        Self::Failed(failure)
    }
}

/// The mask of each token of a completion; `None` where it allowed a single token.
type Choices = Vec<Option<TokenMask>>;

struct Replay<'a> {
    grammars: Option<&'a Grammars>,
    limits: ReplayLimits<'a>,
    masks: HashSet<TokenMask>,
    report: ReplayReport,
}

impl Replay<'_> {
    /// Returns whether the sample stays in the batch.
    fn mask_sample(&mut self, sample: &mut Sample) -> bool {
        let mut is_checked: Vec<bool> = sample.noises().iter().map(Option::is_some).collect();
        is_checked.resize(sample.tokens.len(), false);
        let mut replayed = Vec::new();
        for completion in std::mem::take(&mut sample.constrained) {
            let choices = match self.choices(sample, &is_checked, &completion) {
                Ok(choices) => Some(choices),
                Err(Interruption::Lie(token)) => {
                    self.report.refused.extend(refusals(sample, token));
                    return false;
                }
                Err(Interruption::Failed(failure)) => {
                    self.report.figures.failed_replays += 1;
                    self.report.figures.failure.get_or_insert(failure);
                    None
                }
            };
            replayed.push((completion, choices));
        }
        for (completion, choices) in replayed {
            self.record(sample, &is_checked, &completion, choices.as_deref());
        }
        sample.trained().next().is_some()
    }

    /// Decides how each token of a completion trains.
    fn record(
        &mut self,
        sample: &mut Sample,
        is_checked: &[bool],
        completion: &ConstrainedCompletion,
        choices: Option<&[Option<TokenMask>]>,
    ) {
        // The figures are of the tokens that train.
        let figures = if sample.is_check_only { &mut StepGrammar::default() } else { &mut self.report.figures };
        sample.masks.resize(sample.tokens.len(), None);
        for (position, at) in completion.tokens.clone().enumerate().skip(completion.context_len) {
            // The trainer computes the behaviour log-probability of a checked token itself.
            let logprob = if is_checked[at] { Some(0.0) } else { completion.masked_logprobs[position] };
            if let Some((choices, logprob)) = choices.zip(logprob) {
                sample.masks[at].clone_from(&choices[position]);
                sample.loss_mask[at] = choices[position].is_some();
                sample.behaviour_logprobs[at] = logprob;
                figures.masked_tokens += u64::from(sample.loss_mask[at]);
            } else if choices.is_none() {
                // Over the whole vocabulary, a negative advantage would move probability to the forbidden tokens.
                sample.loss_mask[at] = false;
                figures.unchecked_tokens += 1;
            } else {
                figures.unmasked_tokens += u64::from(sample.loss_mask[at]);
            }
        }
    }

    fn choices(
        &mut self,
        sample: &Sample,
        is_checked: &[bool],
        completion: &ConstrainedCompletion,
    ) -> Result<Choices, Interruption> {
        let grammars = self.grammars.ok_or(ReplayFailure::Tokenizer)?;
        self.check_time()?;
        let mut matcher =
            guarded("the grammar", || grammars.matcher(&completion.grammar)).map_err(|error| too_complex(&error))?;
        let mut choices = Vec::with_capacity(completion.tokens.len());
        for (position, at) in completion.tokens.clone().enumerate() {
            self.check_time()?;
            let token = sample.tokens[at];
            let is_checked = is_checked[at] && position >= completion.context_len;
            let is_said_forced = is_checked && !sample.loss_mask[at];
            let previous = (position > 0).then(|| sample.tokens[at - 1]);
            let (mask, forced) = advance(grammars, &mut matcher, previous, &completion.stop_ids, is_said_forced)
                .map_err(|error| {
                    // Matchers of one grammar share a lexer, which stays broken once it has exceeded its limits.
                    grammars.forget(&completion.grammar);
                    too_complex(&error)
                })?;
            if !mask.allows(token) {
                return Err(if is_checked { Interruption::Lie(at) } else { ReplayFailure::Mismatch.into() });
            }
            if mask.words().iter().map(|word| word.count_ones()).sum::<u32>() == 1 {
                choices.push(None);
            } else if is_said_forced && !is_prefix(grammars.factory.tok_env(), token, &forced) {
                return Err(Interruption::Lie(at));
            } else {
                choices.push(Some(self.keep(mask)?));
            }
        }
        Ok(choices)
    }

    fn check_time(&self) -> Result<(), ReplayFailure> {
        if (self.limits.is_out_of_time)() { Err(ReplayFailure::Time) } else { Ok(()) }
    }

    /// The batch's only copy of `mask`.
    fn keep(&mut self, mask: TokenMask) -> Result<TokenMask, ReplayFailure> {
        if let Some(known) = self.masks.get(&mask) {
            return Ok(known.clone());
        }
        if (self.masks.len() + 1) * size_of_val(mask.words()) > self.limits.mask_bytes {
            return Err(ReplayFailure::Memory);
        }
        self.masks.insert(mask.clone());
        Ok(mask)
    }
}

/// Moves behind `previous`. Returns the mask there, and the forced text if it is wanted, as that takes a copy of the parser.
fn advance(
    grammars: &Grammars,
    matcher: &mut Matcher,
    previous: Option<u32>,
    stop_ids: &[u32],
    wants_forced_text: bool,
) -> Result<(TokenMask, Vec<u8>), String> {
    matcher.consume_tokens(previous.as_slice()).map_err(|error| error.to_string())?;
    let forced = if wants_forced_text { forced_text(matcher) } else { Vec::new() };
    Ok((TokenMask::new(allowed_tokens(matcher, grammars.end, stop_ids)?.as_slice()), forced))
}

/// The parser's message may quote an agent's grammar, so it stays out of the step's record.
fn too_complex(error: &dyn std::fmt::Display) -> ReplayFailure {
    tracing::debug!(%error, "a grammar is not replayed");
    ReplayFailure::Grammar
}

/// The findings in a sample whose token `lie` is false. Only the server of that token is blamed.
fn refusals(sample: &Sample, lie: usize) -> impl Iterator<Item = TokenCheck> {
    sample.checked.iter().map(move |part| TokenCheck {
        server: part.server,
        margins: part.tokens.clone().map(|at| if at == lie { f32::INFINITY } else { 0.0 }).collect(),
        is_refused: true,
        is_conclusive: part.tokens.contains(&lie),
        is_vouched: part.is_vouched,
        is_check_only: sample.is_check_only,
    })
}

#[cfg(test)]
#[path = "replay_tests.rs"]
mod tests;
