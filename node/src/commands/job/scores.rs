//! Held-out scores as text.

use crate::report::notes::truncated;
use crate::report::series::show;
use starling_api::terminal::plain;
use starling_protocol::assignment::EvalPhase;
use starling_protocol::control::{EvalScore, EvaluationCompleted};

/// The newest of a job's evaluations, each score beside the set's first one.
pub(super) fn brief(evaluations: &[EvaluationCompleted]) -> String {
    let (Some(first), Some(newest)) = (evaluations.first(), evaluations.last()) else { return String::new() };
    let when = match newest.phase {
        EvalPhase::Start => "before the first step".to_owned(),
        EvalPhase::Step(step) => format!("after step {step}"),
        EvalPhase::End => "after the last step".to_owned(),
    };
    let shown = |score: &EvalScore| {
        let sampled = (score.samples > 0).then(|| format!("{} ± {}", show(score.mean), show(score.ci95)));
        let greedy = (score.greedy_samples > 0).then(|| format!("greedy {}", show(score.greedy_mean)));
        let figures = [sampled, greedy, truncated(score.episode_stats.as_ref(), score.rollout_stats.as_ref())]
            .into_iter()
            .flatten();
        figures.chain(score.remarks()).collect::<Vec<_>>().join(", ")
    };
    let of_set = |(set, score): (&String, &EvalScore)| {
        let before = first.scores.get(set).filter(|_| evaluations.len() > 1);
        let before = before.map_or(String::new(), |before| format!("  (at first {})", shown(before)));
        format!("held out, {when}: {} {}{before}", plain(set), shown(score))
    };
    newest.scores.iter().map(of_set).collect::<Vec<_>>().join("\n")
}

/// One figure for an evaluation: the mean over its sets of the sampled or else the greedy reward, or of the loss.
pub(super) fn headline(evaluation: &EvaluationCompleted) -> String {
    let figure =
        |score: &EvalScore| score.loss.unwrap_or(if score.samples > 0 { score.mean } else { score.greedy_mean });
    let mean = evaluation.scores.values().map(figure).sum::<f64>() / evaluation.scores.len() as f64;
    let is_loss = evaluation.scores.values().any(|score| score.loss.is_some());
    format!("{}{mean:.3}", if is_loss { "loss " } else { "" })
}

/// An evaluation as lines, one for each set.
pub(super) fn scores(evaluation: &EvaluationCompleted) -> String {
    let mut lines = vec![format!("step {}", evaluation.step)];
    for (set, score) in &evaluation.scores {
        let mut figures = Vec::new();
        if score.samples > 0 {
            figures.push(format!("mean {:.3} ± {:.3} of {}", score.mean, score.ci95, score.samples));
        }
        if score.greedy_samples > 0 {
            figures.push(format!("greedy {:.3} of {}", score.greedy_mean, score.greedy_samples));
        }
        figures.extend(score.pass_at.iter().map(|(k, chance)| format!("pass@{k} {chance:.3}")));
        figures.extend(score.pass_all.range(2..).map(|(k, chance)| format!("pass^{k} {chance:.3}")));
        figures.extend(score.remarks());
        figures.extend(truncated(score.episode_stats.as_ref(), score.rollout_stats.as_ref()));
        lines.push(format!("{set}: {}", figures.join(", ")));
    }
    lines.join("\n")
}
