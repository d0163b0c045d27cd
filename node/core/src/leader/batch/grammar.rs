//! What the rollouts of a batch say about their completions under a grammar.

use starling_compute::ConstrainedCompletion;
use starling_protocol::ledger::TrainingBatch;
use starling_protocol::rollout::{Rollout, Turn};
use starling_protocol::step::StepGrammar;
use std::sync::Arc;

/// The turn as a replay takes it, if it has a grammar and tokens that may train. `sources` are the texts of the rollout's
/// grammars, which its turns share.
pub(super) fn completion_of(rollout: &Rollout, turn: &Turn, sources: &[Arc<str>]) -> Option<ConstrainedCompletion> {
    let stop_ids = rollout.grammar_of(turn)?.stop_token_ids.clone();
    let receipted = Some(turn.receipted()).filter(|tokens| !tokens.is_empty())?;
    let tokens = turn.prompt_len as usize..receipted.end;
    let mut masked_logprobs = vec![None; tokens.len()];
    for (span, receipt) in turn.parts() {
        let Some((_, logprobs)) = receipt.masked() else { continue };
        for (at, logprob) in span.zip(logprobs) {
            masked_logprobs[at - tokens.start] = Some(*logprob);
        }
    }
    Some(ConstrainedCompletion {
        grammar: sources.get(turn.grammar? as usize)?.clone(),
        stop_ids,
        context_len: receipted.start - tokens.start,
        tokens,
        masked_logprobs,
    })
}

/// Completes the figures of the batch's replay. `None` if no completion had a grammar.
pub(super) fn figures_of(batch: &TrainingBatch, replayed: &StepGrammar) -> Option<StepGrammar> {
    let rollouts = batch.groups.iter().flat_map(|group| &group.rollouts).map(|accepted| &accepted.rollout);
    let rollouts = rollouts.filter(|rollout| !rollout.grammars.is_empty());
    let completions = rollouts.clone().flat_map(|rollout| &rollout.turns).filter(|turn| turn.grammar.is_some()).count();
    let allowed: Vec<f64> = rollouts.flat_map(allowed_probabilities).collect();
    (completions > 0).then(|| StepGrammar {
        completions: completions as u64,
        allowed_probability: (!allowed.is_empty()).then(|| allowed.iter().sum::<f64>() / allowed.len() as f64),
        ..replayed.clone()
    })
}

/// The probability of the allowed set at each token: that of the token without the mask, divided by that under it.
fn allowed_probabilities(rollout: &Rollout) -> Vec<f64> {
    let mut probabilities = Vec::new();
    for (index, timeline) in rollout.timelines.one_by_one().enumerate() {
        for (span, receipt) in super::turns_in(rollout, index).flat_map(Turn::parts) {
            let Some((_, masked)) = receipt.masked() else { continue };
            let unmasked = receipt.tempered().map_or(&timeline.behaviour_logprobs[span], |(_, logprobs)| logprobs);
            let log_ratios = unmasked.iter().zip(masked).map(|(unmasked, masked)| f64::from(unmasked - masked));
            probabilities.extend(log_ratios.map(|log_ratio| log_ratio.exp().min(1.0)));
        }
    }
    probabilities
}
