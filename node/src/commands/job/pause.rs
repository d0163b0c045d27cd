//! Messages between two steps: what the model's leader does or waits for, and whose agents fail.

use super::TELL_EVERY;
use super::leader::{Failures, doing};
use starling_api::terminal::{Colour, Passing, Terminal};
use starling_api::types::models::ModelDetails;
use std::time::{Duration, Instant};

/// Pause before a failure with another cause is printed; failures with the same cause are printed once their number
/// doubled.
const NEXT_FAILURE: Duration = Duration::from_secs(30);
/// Pause before the same activity is printed again where a line cannot be rewritten: a sign of life every 10 s, though
/// a look at the leader takes a moment.
const REPEAT_EVERY: Duration = Duration::from_secs(8);
/// Lines from the end of a failing agent's output: they name the error.
const CAUSE_LINES: usize = 8;

/// Prints on standard error while no step is committed.
pub(super) struct Pause {
    out: Terminal,
    passing: Passing,
    /// The activity that was printed last.
    doing: String,
    /// Time of the last message, or of the last event.
    since: Instant,
    failure: Option<PrintedFailure>,
}

/// The failure that was printed last.
struct PrintedFailure {
    count: u64,
    cause: String,
    at: Instant,
}

impl Pause {
    pub(super) fn new(out: Terminal) -> Self {
        Self { out, passing: Passing::default(), doing: String::new(), since: Instant::now(), failure: None }
    }

    /// Clears the passing line, as other output follows.
    pub(super) fn interrupted(&mut self) {
        self.passing.clear();
        self.since = Instant::now();
    }

    /// Prints a line that stays.
    pub(super) fn say(&mut self, text: &str) {
        self.interrupted();
        eprintln!("{text}");
    }

    /// Prints the news of a model's status; `behind` is the job that must end before the leader can start this one.
    pub(super) fn look(&mut self, model: &ModelDetails, behind: Option<String>) {
        if let Some(message) = self.failing(model, Instant::now()) {
            let message = self.out.paint(Colour::Look, &message);
            self.say(&message);
        }
        let doing = behind.unwrap_or_else(|| doing(model));
        if self.out.rewrites {
            self.passing.show(self.out, &doing);
        } else if !doing.is_empty()
            && self.since.elapsed() >= if doing == self.doing { REPEAT_EVERY } else { TELL_EVERY }
        {
            self.say(&doing);
            self.doing = doing;
        }
    }

    /// The newest failure of an agent, if it was not printed yet.
    fn failing(&mut self, model: &ModelDetails, now: Instant) -> Option<String> {
        let Failures { count, head, cause, full_cause } = Failures::read(model)?;
        let is_same = self.failure.as_ref().is_some_and(|reported| reported.cause == cause);
        if let Some(reported) = &mut self.failure {
            // The count fell: an episode was accepted meanwhile, or another leader counts from 0.
            reported.count = reported.count.min(count);
            let (waited, doubled) = (now.duration_since(reported.at), count >= 2 * reported.count);
            if waited < if is_same { TELL_EVERY } else { NEXT_FAILURE } || (is_same && !doubled) {
                return None;
            }
        }
        let message =
            if is_same { format!("{head}, with the same error") } else { format!("{head}:\n{}", end_of(&full_cause)) };
        self.failure = Some(PrintedFailure { count, cause, at: now });
        Some(message)
    }
}

/// A cause with the last lines of the program's output, indented.
fn end_of(cause: &str) -> String {
    let lines: Vec<&str> = cause.lines().filter(|line| !line.trim().is_empty()).collect();
    let (first, rest) = lines.split_first().unwrap_or((&"", &[]));
    let left_out = rest.len().saturating_sub(CAUSE_LINES);
    let dots = (left_out > 0).then_some("…");
    let shown = std::iter::once(*first).chain(dots).chain(rest[left_out..].iter().copied());
    shown.map(|line| format!("    {line}")).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::super::leader::tests::follower;
    use super::*;
    use starling_api::types::models::LeaderReport;
    use starling_protocol::Timestamp;
    use starling_protocol::ledger::{self, FailedEpisode};
    use starling_protocol::status::LedgerStatus;

    #[test]
    fn a_failure_is_told_once_and_again_when_it_is_another_or_there_are_many() {
        let mut pause = Pause::new(Terminal::default());
        let start = Instant::now();
        let model = |failures| {
            let ledger = Some(LedgerStatus { failures, ..LedgerStatus::default() });
            ModelDetails { at_leader: Some(LeaderReport { ledger, ..LeaderReport::default() }), ..follower("", None) }
        };
        let failures = |count: u64, cause: &str| {
            let newest = FailedEpisode {
                set: "sums".into(),
                task: "t7".into(),
                cause: cause.lines().last().unwrap().into(),
                full_cause: cause.into(),
                client: "0123456789abcdef".repeat(4).parse().unwrap(),
                at_ms: Timestamp(5),
            };
            model(Some(ledger::Failures { count, newest }))
        };
        let mut at = |s: u64, model: &ModelDetails| pause.failing(model, start + Duration::from_secs(s));
        assert_eq!(at(0, &model(None)), None);
        let message = at(0, &failures(4, "agent exited with 1\nTraceback\nKeyError: 'x'\x1b[2J")).unwrap();
        let expected = "4 episodes in a row have failed; the newest, task t7 of sums on client 01234567:\n    agent exited with 1\n    \
                        Traceback\n    KeyError: 'x'\u{fffd}[2J";
        assert_eq!(message, expected);
        assert_eq!(at(1, &failures(5, "agent exited with 1\nTraceback\nKeyError: 'x'\x1b[2J")), None);
        assert_eq!(at(2, &failures(5, "another")), None, "not one after the other");
        assert!(at(31, &failures(5, "another")).is_some());
        assert_eq!(at(90, &failures(9, "another")), None);
        let message = at(90, &failures(10, "another")).expect("they are twice as many");
        assert!(
            message.starts_with("10 episodes in a row have failed") && message.ends_with(", with the same error"),
            "{message}"
        );
        assert_eq!(at(99, &failures(1, "another")), None, "another leader counts from 0");
        assert!(at(99, &failures(2, "another")).is_some());
    }

    #[test]
    fn a_long_traceback_keeps_its_end() {
        let cause: String = (0..30).map(|i| format!("line {i}\n")).collect();
        let shown = end_of(&cause);
        assert!(shown.starts_with("    line 0\n    …\n") && shown.ends_with("    line 29"), "{shown}");
        assert_eq!(shown.lines().count(), 2 + CAUSE_LINES);
    }
}
