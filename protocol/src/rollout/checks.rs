//! The checks of a rollout's fields and of its receipts.

use super::grammar::STOP_TOKENS_MAX;
use super::receipt::is_logprob;
use super::{
    Grammar, GrammarPosition, MOVES_MAX, OUTPUT_LEN_BYTES_MAX, Receipt, Rollout, RolloutError, Sampled, TIMELINES_MAX,
    TURNS_MAX, Timeline, Turn, TurnReceipt,
};
use crate::image::{self, EPISODE_IMAGES_LEN_BYTES_MAX, ImageSpan};
use crate::signed::{Domain, Verifier};
use crate::wire::GRAMMAR_LEN_BYTES_MAX;
use std::collections::BTreeSet;
use std::ops::Range;

impl Rollout {
    pub(super) fn field(&self, field: impl Into<String>, expected: &'static str, got: impl ToString) -> RolloutError {
        RolloutError::Field { episode: self.episode, field: field.into(), expected, got: got.to_string() }
    }

    pub(super) fn check(&self) -> Result<(), RolloutError> {
        // I5: one reward that is not finite would spread to the advantages of the whole batch.
        if let Some((field, got)) = self.reward.not_finite() {
            return Err(self.field(field, "a finite number", got));
        }
        if self.output.len() > OUTPUT_LEN_BYTES_MAX {
            return Err(self.field("output", "at most 16 KiB", self.output.len()));
        }
        if self.cause.len() > super::CAUSE_LEN_BYTES_MAX {
            return Err(self.field("cause", "at most 4 KiB", self.cause.len()));
        }
        if let Some((name, weight)) = self.metric_weights.iter().find(|(_, it)| !it.is_finite() || **it <= 0.0) {
            return Err(self.field(format!("metric_weights.{name}"), "a finite number above 0", weight));
        }
        let agents: Vec<&str> = self.turns.iter().map(|t| t.agent.as_str()).collect();
        if let Err((expected, got)) = self.reward.check(&agents) {
            return Err(self.field(
                "reward",
                "a number for each turn or agent",
                format!("{got} in place of {expected}"),
            ));
        }
        if let Some((k, v)) = self.metrics.iter().find(|(_, v)| !v.is_finite()) {
            return Err(self.field(format!("metrics.{k}"), "a finite number", v));
        }
        if self.timelines.len() > TIMELINES_MAX {
            return Err(self.field("timelines", "at most 256", self.timelines.len()));
        }
        if self.turns.len() > TURNS_MAX {
            return Err(self.field("turns", "at most 4096", self.turns.len()));
        }
        let lengths: Vec<usize> = self.timelines.lengths().collect();
        for (i, turn) in self.turns.iter().enumerate() {
            let fits = lengths
                .get(turn.timeline as usize)
                .is_some_and(|len| u64::from(turn.prompt_len) + u64::from(turn.completion_len) <= *len as u64);
            if !fits {
                return Err(self.field(format!("turns[{i}]"), "a span inside its timeline", turn.timeline));
            }
            if let Some(r) = turn.receipt.as_ref().filter(|r| r.unreceipted_len > turn.completion_len) {
                let expected = "at most the turn's completion_len";
                return Err(self.field(format!("turns[{i}].receipt.unreceipted_len"), expected, r.unreceipted_len));
            }
            if let Some(TurnReceipt { receipt: last, earlier, .. }) = &turn.receipt {
                let request = |r: &Receipt| (r.draw.call, r.draw.seed, r.draw.temperature.to_bits());
                let fits = |(span, receipt): (Range<usize>, &Receipt)| {
                    span.start <= span.end && request(receipt) == request(last)
                };
                if earlier.len() > MOVES_MAX || !turn.parts().all(fits) {
                    let expected = "at most 8 parts of the same request, inside the completion";
                    return Err(self.field(format!("turns[{i}].receipt.earlier"), expected, earlier.len()));
                }
            }
        }
        self.check_grammars()?;
        for (i, t) in self.timelines.one_by_one().enumerate() {
            let n = t.tokens.len();
            if t.loss_mask.len() != n || t.behaviour_logprobs.len() != n || t.policy_versions.len() != n {
                let got = format!(
                    "{n} tokens, {} mask, {} logprobs, {} versions",
                    t.loss_mask.len(),
                    t.behaviour_logprobs.len(),
                    t.policy_versions.len()
                );
                return Err(self.field(format!("timelines[{i}]"), "four lists of one length", got));
            }
            // I5: a server's own figures may be wrong, and a NaN or a probability above 1 would spoil the loss.
            if let Some(j) = t.behaviour_logprobs.iter().position(|l| !is_logprob(*l)) {
                let got = t.behaviour_logprobs[j];
                return Err(self.field(format!("timelines[{i}].behaviour_logprobs[{j}]"), "finite, at most 0", got));
            }
            self.check_mask(i, &t)?;
            self.check_images(i, &t)?;
        }
        match image::total_len_bytes(&self.timelines.images()) {
            ..=EPISODE_IMAGES_LEN_BYTES_MAX => Ok(()),
            got => Err(self.field("timelines", "at most 256 MiB of images", got)),
        }
    }

    fn check_grammars(&self) -> Result<(), RolloutError> {
        if self.grammars.len() > self.turns.len() {
            return Err(self.field("grammars", "at most one for each turn", self.grammars.len()));
        }
        for (i, Grammar { source, stop_token_ids }) in self.grammars.iter().enumerate() {
            if source.len() > GRAMMAR_LEN_BYTES_MAX {
                return Err(self.field(format!("grammars[{i}].source"), "at most 256 KiB", source.len()));
            }
            if stop_token_ids.len() > STOP_TOKENS_MAX {
                return Err(self.field(format!("grammars[{i}].stop_token_ids"), "at most 1024", stop_token_ids.len()));
            }
        }
        let ids: Vec<_> = self.grammars.iter().map(Grammar::id).collect();
        for (i, turn) in self.turns.iter().enumerate() {
            let wrong = |expected, got| Err(self.field(format!("turns[{i}].grammar"), expected, got));
            if let Some(index) = turn.grammar.filter(|index| *index as usize >= ids.len()) {
                return wrong("an index into `grammars`", index.to_string());
            }
            for (span, receipt) in turn.parts() {
                let drawn = span.start - turn.prompt_len as usize;
                let named = turn.grammar.map(|index| GrammarPosition { grammar: ids[index as usize], drawn });
                // I5: under other masks than the server's, the ratio would compare two different distributions.
                if receipt.masked.as_ref().is_some_and(|masked| Some(masked.start) != named) {
                    let got = turn.grammar.map_or("none".into(), |index| format!("{index} at token {drawn}"));
                    return wrong("the grammar and the position that the server signed for", got);
                }
            }
        }
        Ok(())
    }

    fn check_images(&self, i: usize, t: &Timeline) -> Result<(), RolloutError> {
        let wrong = |(expected, got)| self.field(format!("timelines[{i}].images"), expected, got);
        image::check_spans(&t.images, t.tokens.len()).map_err(wrong)?;
        // I5: a receipt covers only the images of its prompt.
        for (_, turn) in self.turns_of(i) {
            let last = image::spans_before(&t.images, turn.receipted().end).last().map(ImageSpan::tokens);
            if let Some(span) = last.filter(|span| span.end > turn.prompt_len as usize) {
                return Err(wrong(("spans outside of completions", span.start)));
            }
        }
        Ok(())
    }

    /// The turns whose tokens lie in a timeline, each with its place among all.
    pub(super) fn turns_of(&self, timeline: usize) -> impl Iterator<Item = (usize, &Turn)> {
        self.turns.iter().enumerate().filter(move |(_, turn)| turn.timeline as usize == timeline)
    }

    /// Refuses a loss mask that is true on a token without a receipt. Takes one pass over turns and tokens, however the
    /// turns overlap.
    fn check_mask(&self, i: usize, t: &Timeline) -> Result<(), RolloutError> {
        // Receipted spans that begin, less those that end, before each token.
        let mut steps = vec![0i32; t.tokens.len() + 1];
        for span in self.turns_of(i).map(|(_, turn)| turn.receipted()) {
            steps[span.start] += 1;
            steps[span.end] -= 1;
        }
        let mut covered = 0;
        for (j, (trains, step)) in t.loss_mask.iter().zip(steps).enumerate() {
            covered += step;
            // I5: a lost server's tokens are in the timeline, and a gateway could add tokens of its own.
            if *trains && covered == 0 {
                let expected = "false: no receipt covers the token";
                return Err(self.field(format!("timelines[{i}].loss_mask[{j}]"), expected, true));
            }
        }
        Ok(())
    }

    pub(super) fn check_receipts(
        &self,
        verifier: &dyn Verifier,
        is_of_former_release: bool,
    ) -> Result<(), RolloutError> {
        let mut calls = BTreeSet::new();
        let (model, episode) = self.recorded.as_ref().map_or((&self.model, self.episode), |it| (&it.model, it.episode));
        for (timeline, t) in self.timelines.one_by_one().enumerate() {
            for (i, turn) in self.turns_of(timeline) {
                let Some(r) = &turn.receipt else { continue };
                for (Range { start: from, end: to }, receipt) in turn.parts() {
                    // A fork's shared tokens are masked out in all timelines but one. The receipt covers the turn in the
                    // timeline that trains on it, which has the logprobs and versions.
                    let sampled = Sampled {
                        model,
                        prompt: &t.tokens[..from],
                        images: image::spans_before(&t.images, from),
                        tokens: &t.tokens[from..to],
                        logprobs: &t.behaviour_logprobs[from..to],
                        versions: &t.policy_versions[from..to],
                    };
                    let signature = &receipt.signature;
                    let covers = match is_of_former_release {
                        true => signature.verifies(verifier, Domain::Receipt, &sampled.former_body()),
                        false => receipt.covers(verifier, episode, &sampled),
                    };
                    let may_sign = receipt.vouched_for.is_none() || signature.signer == self.gateway;
                    // I5: a gateway could claim tokens, logprobs or versions that no server sampled.
                    if !covers || !may_sign {
                        return Err(RolloutError::BadReceipt {
                            episode: self.episode,
                            turn: i,
                            signer: signature.signer,
                        });
                    }
                }
                // I5: an answer that went well would count as often as its gateway likes.
                if !is_of_former_release && !calls.insert(r.receipt.draw.call) {
                    let field = format!("turns[{i}].receipt.draw.call");
                    return Err(self.field(field, "a number that no other turn has", r.receipt.draw.call));
                }
            }
        }
        Ok(())
    }
}
