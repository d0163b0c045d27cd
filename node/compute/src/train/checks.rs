//! The check of untrusted servers' tokens, for every trainer: see [`starling_protocol::volunteers`].
//!
//! Tokens of the current weights are checked in the pass that computes their gradient, at no further cost. Stale ones
//! need a forward pass under the weights that sampled them, since one step can move the policy as far as a lie does.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use starling_protocol::planted::{self, Bug};
use starling_protocol::volunteers::{TokenCheck, is_refused};

use super::driver::{Policy, TokenScore, TrainableModel, finite_scores};
use crate::{CheckedTokens, Sample, TrainError};

/// The trained tokens of a sample that are checked.
fn checked(sample: &Sample) -> impl Iterator<Item = usize> {
    let claims = sample.claims();
    sample.trained().filter(move |t| claims.get(*t).is_some_and(Option::is_some))
}

fn staleness(sample: &Sample, token: usize) -> usize {
    sample.staleness.get(token).map_or(0, |versions| *versions as usize)
}

/// The highest staleness among a sample's checked tokens.
pub(super) fn oldest_checked(sample: &Sample) -> u32 {
    checked(sample).filter_map(|token| sample.staleness.get(token).copied()).max().unwrap_or_default()
}

/// The findings in a sample whose checked tokens have `margins`, by a trainer with so many `former` versions.
pub(super) fn findings(sample: &Sample, margins: &[f32], former: usize) -> Vec<TokenCheck> {
    let (claims, is_refused) = (sample.claims(), is_refused(margins.iter().copied()));
    let mut found: Vec<TokenCheck> = Vec::new();
    let mut previous = None;
    for (t, margin) in checked(sample).zip(margins) {
        let Some((part @ &CheckedTokens { server, is_vouched, .. }, _)) = claims[t] else { continue };
        let is_conclusive = staleness(sample, t) <= former;
        // Each completion is a finding of its own, as a trial counts short ones for more than their tokens.
        let goes_on = previous.replace((part, is_conclusive)) == Some((part, is_conclusive));
        match found.last_mut().filter(|_| goes_on) {
            Some(last) => last.margins.push(*margin),
            None => found.push(TokenCheck {
                server,
                margins: vec![*margin],
                is_refused,
                is_conclusive,
                is_vouched,
                is_check_only: sample.is_check_only,
            }),
        }
    }
    found
}

/// Checks the samples with stale tokens before any gradient, or `all`. Returns the batch without those that fail or are
/// only checked; the others have the trainer's own log-probabilities as their behaviour, and nothing left to check.
pub(super) fn ahead<'a>(
    model: &mut dyn TrainableModel,
    batch: &'a [Sample],
    all: bool,
) -> Result<(Cow<'a, [Sample]>, Vec<TokenCheck>), TrainError> {
    let is_due = |sample: &Sample| sample.is_check_only || checked(sample).any(|t| all || staleness(sample, t) > 0);
    let mut scores: BTreeMap<usize, BTreeMap<usize, TokenScore>> =
        (0..batch.len()).filter(|i| is_due(&batch[*i])).map(|i| (i, BTreeMap::new())).collect();
    if scores.is_empty() {
        return Ok((batch.into(), Vec::new()));
    }
    // A new trainer has no former weights yet. A token that the nearest ones draw too is as good.
    let former = model.former_versions();
    let age = |sample: &Sample, t| staleness(sample, t).min(former);
    let ages: BTreeSet<usize> = scores.keys().flat_map(|i| checked(&batch[*i]).map(|t| age(&batch[*i], t))).collect();
    for wanted in ages {
        let of_age = |sample: &Sample| {
            let mut loss_mask = vec![false; sample.tokens.len()];
            checked(sample).for_each(|t| loss_mask[t] = age(sample, t) == wanted);
            Sample { loss_mask, ..sample.clone() }
        };
        let samples: Vec<Sample> = scores.keys().map(|i| of_age(&batch[*i])).collect();
        let found = finite_scores(model, if wanted == 0 { Policy::Current } else { Policy::Former(wanted) }, &samples)?;
        for ((scores, sample), found) in scores.values_mut().zip(&samples).zip(found) {
            scores.extend(sample.trained().zip(found));
        }
    }
    let (mut passed, mut checks) = (Vec::with_capacity(batch.len()), Vec::new());
    for (i, mut sample) in batch.iter().cloned().enumerate() {
        if let Some(scores) = scores.get(&i) {
            let margins: Vec<f32> = scores.values().map(|score| score.margin).collect();
            checks.extend(findings(&sample, &margins, former));
            if sample.is_check_only || (is_refused(margins) && !planted::has(Bug::TrainRefused)) {
                continue;
            }
            sample.checked.clear();
            sample.behaviour_logprobs.resize(sample.tokens.len(), 0.0);
            scores.iter().for_each(|(t, score)| sample.behaviour_logprobs[*t] = score.logprob);
        }
        passed.push(sample);
    }
    Ok((passed.into(), checks))
}
