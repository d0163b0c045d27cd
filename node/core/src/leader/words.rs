//! The leader's status of the running job: the progress of the next step, and the reason for a wait.

use starling_protocol::assignment::EvalPhase;
use starling_protocol::control::{EvalScore, StepMetrics};
use starling_protocol::ledger::{EvaluationProgress, FailedEpisode, FailingShare, Failures, Ledger, Straggler};
use starling_protocol::step::EpisodeStats;
use starling_protocol::words::{Quotes, and_time_left, count};
use starling_protocol::{ModelName, PolicyVersion};
use std::collections::BTreeMap;

/// The progress of the next step; `trains` is the version that the trainer works on.
pub(super) fn progress(ledger: &Ledger, trains: Option<PolicyVersion>, quotes: Quotes) -> String {
    let mut message = match (trains, ledger.evaluation_progress()) {
        (Some(version), _) => format!("training version {version}"),
        (None, Some(EvaluationProgress { phase, .. })) if ledger.job().spec.supervised => {
            format!("evaluating {}: the loss on held-out transcripts", when(phase))
        }
        (None, None) if ledger.job().spec.supervised => format!("preparing version {}", ledger.next_version()),
        (None, Some(EvaluationProgress { phase, finished, planned, elapsed })) => {
            // Those that came first are the start of the time, and no part of the pace.
            let left = and_time_left(finished.saturating_sub(1), planned.saturating_sub(1), elapsed);
            format!(
                "evaluating {}: {finished} of {}, {}{left}",
                when(phase),
                count(planned, "episode"),
                running(ledger)
            )
        }
        (None, None) if ledger.job().spec.feedback.is_some() => format!(
            "collecting for version {}: {} of {}",
            ledger.next_version(),
            ledger.accepted(),
            count(ledger.job().spec.episodes_per_step(), "rated call")
        ),
        (None, None) => format!(
            "collecting for version {}: {} of {} complete, {} finished, {}",
            ledger.next_version(),
            ledger.groups_of_next_step(),
            count(ledger.job().spec.groups_per_step, "group"),
            count(ledger.accepted(), "episode"),
            running(ledger)
        ),
    };
    let (failures, share) = (ledger.failures(), ledger.failing_share());
    if let Some(failures) = &failures {
        let is_first = ledger.counts().accepted == 0 && ledger.job().steps == 0;
        message += &format!("; {}", in_a_row(failures, is_first, quotes));
    } else if let Some(share) = &share {
        message += &format!("; {}", share_of(share, quotes));
    }
    if let Some(Straggler { set, task, client, is_overdue }) = ledger.longest_straggler() {
        let what = if is_overdue { "steps no longer wait for a long episode" } else { "the slowest episode is one" };
        let task = if quotes == Quotes::Shown { format!(" of task {set}/{task}") } else { String::new() };
        message += &format!("; {what}{task} on client {}", client.short());
        if is_overdue {
            message += " (the job's straggler_timeout_s sets how long they wait)";
        }
    }
    if let given_up @ 1.. = ledger.counts().given_up {
        message += &format!("; {} abandoned for taking too long", count(given_up, "episode"));
    }
    if trains.is_none() {
        message += &parked(ledger, failures.is_none() && share.is_none() && quotes == Quotes::Shown);
        message += &answering(ledger);
    }
    message
}

/// Running episodes, in words. Those that clients lease ahead wait there for as long as their agents take or pause.
fn running(ledger: &Ledger) -> String {
    match ledger.leased_ahead() {
        0 => format!("{} running", ledger.running()),
        ahead => format!("{} running, {ahead} queued on clients", ledger.running().saturating_sub(ahead)),
    }
}

/// The phase of an evaluation, in words.
pub(super) fn when(phase: EvalPhase) -> String {
    match phase {
        EvalPhase::Start => "before the first step".into(),
        EvalPhase::Step(step) => format!("after step {step}"),
        EvalPhase::End => "after the last step".into(),
    }
}

/// A step's main figures, for the log.
pub(super) fn step(m: &StepMetrics) -> String {
    let (loss, gradient, entropy) = (m.loss, m.grad_norm, m.entropy);
    let trainers = m.servers.values().filter(|share| share.trained_tokens > 0).count();
    let shared = if trainers > 1 { format!(", shared by {trainers} servers") } else { String::new() };
    if m.episodes.is_empty() {
        let tokens = count(m.tokens, "token");
        return format!("loss {loss:.4}, gradient {gradient:.3}, entropy {entropy:.3}, {tokens}{shared}");
    }
    let forks = (!m.fork_causes.is_empty()).then(|| format!(", forks: {}", by_name(&m.fork_causes, u64::to_string)));
    format!(
        "reward {}, loss {loss:.4}, gradient {gradient:.3}, mismatch KL {:.2e}, entropy {entropy:.3}, clipped {:.1} %, \
         masked {:.1} %, staleness {:.2}, {}{shared}{}{}{}{}",
        by_name(&m.reward, |reward| format!("{reward:.3}")),
        m.mismatch_kl,
        100.0 * m.clip_fraction,
        100.0 * m.masked_fraction,
        m.staleness_mean,
        count(m.timelines, "timeline"),
        m.teacher_kl.map(|kl| format!(", KL from the teacher {kl:.3}")).unwrap_or_default(),
        forks.unwrap_or_default(),
        m.of_volunteers().map(|tokens| format!(", volunteers: {tokens}")).unwrap_or_default(),
        m.episode_stats.as_ref().and_then(EpisodeStats::remark).map(|ends| format!("; {ends}")).unwrap_or_default(),
    )
}

/// The mean reward of each task set with its interval, and that of greedy episodes.
pub(super) fn scores(scores: &BTreeMap<String, EvalScore>) -> String {
    by_name(scores, |s| {
        let sampled = (s.samples > 0).then(|| format!("{:.3} ± {:.3}", s.mean, s.ci95));
        let greedy = (s.greedy_samples > 0).then(|| format!("{:.3} greedy", s.greedy_mean));
        sampled.into_iter().chain(greedy).chain(s.remarks()).collect::<Vec<_>>().join(" and ")
    })
}

/// Values by name, as `name value, name value`.
fn by_name<T>(values: &BTreeMap<String, T>, say: impl Fn(&T) -> String) -> String {
    let message: Vec<String> = values.iter().map(|(name, value)| format!("{name} {}", say(value))).collect();
    message.join(", ")
}

fn in_a_row(Failures { count, newest }: &Failures, is_first: bool, quotes: Quotes) -> String {
    let since = if is_first { "and none has succeeded yet" } else { "since the last successful one" };
    let the_newest = if *count == 1 { "" } else { "the newest " };
    format!(
        "{} failed {since}, {the_newest}{}",
        starling_protocol::words::count(*count, "episode"),
        why(newest, quotes)
    )
}

fn share_of(FailingShare { failed, of, newest }: &FailingShare, quotes: Quotes) -> String {
    format!("{failed} of the last {of} episodes failed, the newest {}", why(newest, quotes))
}

fn why(failed: &FailedEpisode, quotes: Quotes) -> String {
    format!("on client {}{}", failed.client.short(), quotes.after_colon(&failed.cause))
}

/// Partners that only answer since their own jobs are done, if there are any.
fn answering(ledger: &Ledger) -> String {
    let of = |model: &ModelName| {
        format!("; {model} still serves completions but is no longer trained, because its job has ended")
    };
    ledger.finished_partners().iter().map(of).collect()
}

/// Parked tasks, if there are any: the newest one, and the sets that are held back for them.
fn parked(ledger: &Ledger, with_cause: bool) -> String {
    let Some(newest) = ledger.parked().last() else { return String::new() };
    let (parked, failures) = (count(ledger.counts().parked, "task"), count(newest.failures, "failure"));
    let cause = if with_cause { format!(": {}", newest.cause) } else { String::new() };
    let sets: Vec<&str> = ledger.suspended_sets().collect();
    let held_back = if sets.is_empty() {
        String::new()
    } else {
        format!("; task sets paused because of these failures: {}", sets.join(", "))
    };
    format!("; {parked} parked, the last one {}/{} after {failures}{cause}{held_back}", newest.set, newest.task)
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_protocol::{NodeId, Timestamp};

    #[test]
    fn failures_are_told_with_their_client_and_cause() {
        let newest = FailedEpisode {
            set: "sums".into(),
            task: "sums-1".into(),
            cause: "ModuleNotFoundError: No module named 'gymnasium'".into(),
            full_cause: String::new(),
            client: NodeId([0x55; 32]),
            at_ms: Timestamp(0),
        };
        let reported = |count| in_a_row(&Failures { count, newest: newest.clone() }, false, Quotes::Shown);
        assert_eq!(
            reported(144),
            "144 episodes failed since the last successful one, the newest on client 55555555: \
             ModuleNotFoundError: No module named 'gymnasium'"
        );
        assert!(
            reported(1).starts_with("1 episode failed since the last successful one, on client 5"),
            "{}",
            reported(1)
        );
        let failing = FailingShare { failed: 12, of: 64, newest };
        assert!(share_of(&failing, Quotes::Hidden).ends_with("on client 55555555"));
        let share = share_of(&failing, Quotes::Shown);
        assert!(share.starts_with("12 of the last 64 episodes failed, the newest on client 55555555: M"), "{share}");
    }
}
