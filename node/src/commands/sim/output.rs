//! The output of `starling sim` for people: a table of a series, worst runs first, or the facts of one run.

use super::{Summary, ViolationReport};
use starling_protocol::words::count;
use starling_simulations::recovery::Recovered;
use starling_simulations::{Load, Outcome};
use std::fmt::Write;

/// Number of runs with a line each; of the others only the worst is shown.
const ROWS_MAX: usize = 30;

/// The series' result as text.
pub(super) fn text(s: &Summary, outcomes: &[Outcome]) -> String {
    let mut out = match outcomes {
        [one] => facts(one),
        many => table(many),
    };
    let of = if outcomes.len() == 1 { String::new() } else { format!("{}: ", count(s.runs, "run")) };
    let _infallible = write!(
        out,
        "\n{of}{}, {} acknowledged, {} consumed, {}\n\
         {}, {:.0} virtual seconds in {:.1} s\ntrace {}",
        count(s.steps, "step"),
        count(s.acknowledged, "rollout"),
        s.consumed,
        count(s.crashes, "crash"),
        count(s.events, "event"),
        s.virtual_s,
        s.wall_s,
        s.trace_hash
    );
    for found in &s.violations {
        out.push('\n');
        out.push_str(&broken(found));
    }
    if s.violations.is_empty() {
        out.push_str("\nevery invariant holds");
    }
    out
}

/// A broken property with the command that reproduces it.
fn broken(found: &ViolationReport) -> String {
    let v = &found.violation;
    format!(
        "BROKEN: {}\n  {} seed {}, event {}, {:.3} s\n  {}\n  reproduce: {}",
        v.invariant, found.scenario, found.seed, v.event, v.at_s, v.conflict, found.reproduce
    )
}

/// A table of the broken runs, and then of those with the longest time without a step.
fn table(outcomes: &[Outcome]) -> String {
    let mut worst: Vec<&Outcome> = outcomes.iter().collect();
    worst.sort_by_key(|o| (o.violations.is_empty(), std::cmp::Reverse(o.longest_wait.as_ref().map(|w| w.lasted()))));
    // A column with the same value in each line is left out.
    let several = outcomes.iter().any(|o| o.scenario != outcomes[0].scenario);
    let wide = outcomes.iter().map(|o| o.scenario.len()).max().unwrap_or(0).max("scenario".len());
    let scenario = |name: &str| if several { format!("{name:<wide$}  ") } else { String::new() };
    let mut out = if several { String::new() } else { format!("{}\n", outcomes.first().map_or("", |o| &o.scenario)) };
    let _infallible = write!(
        out,
        "{}{:>8}  {:>27}  {:>8}  {:>6}  {:>7}",
        scenario("scenario"),
        "seed",
        "longest time without a step",
        "from",
        "steps",
        "crashes"
    );
    for o in worst.iter().take(ROWS_MAX) {
        let (lasted, from) = o.longest_wait.as_ref().map_or_else(
            || ("–".to_owned(), "–".to_owned()),
            |w| (format!("{:.1} s", w.lasted().as_secs_f64()), format!("{:.1} s", w.from.as_secs_f64())),
        );
        let verdict = if o.violations.is_empty() { "" } else { "  BROKEN" };
        let (name, c) = (scenario(&o.scenario), &o.counts);
        let _infallible =
            write!(out, "\n{name}{:>8}  {lasted:>27}  {from:>8}  {:>6}  {:>7}{verdict}", o.seed, c.steps, c.crashes);
    }
    if let Some(next) = worst.get(ROWS_MAX) {
        let rest = count(worst.len() - ROWS_MAX, "more run");
        let longest = next.longest_wait.as_ref().map_or(0.0, |w| w.lasted().as_secs_f64());
        let _infallible = write!(out, "\nand {rest}, with {longest:.1} s at most");
    }
    out
}

/// The facts of one run.
fn facts(o: &Outcome) -> String {
    let mut out = format!("{}, seed {}", o.scenario, o.seed);
    if let Some(wait) = &o.longest_wait {
        let (lasted, from) = (wait.lasted().as_secs_f64(), wait.from.as_secs_f64());
        let _infallible = write!(out, "\nlongest time without a step: {lasted:.1} s, from {from:.1} s on");
    }
    out.extend(o.throughput.iter().map(|throughput| format!("\n{throughput}")));
    let _infallible = match (&o.recovered, o.healed_in) {
        (Some(Recovered { faults_over_s, all_newest_in_s }), _) => {
            let then = all_newest_in_s.map_or_else(
                || "and not every server got the newest version".to_owned(),
                |s| format!("and {s:.1} s later every server had the newest version"),
            );
            write!(out, "\nthe last fault was over at {faults_over_s:.1} s, {then}")
        }
        // A scenario of membership alone has no model.
        (None, Some(d)) if o.counts.steps == 0 => {
            write!(out, "\n{:.1} s after the last fault every node knew all others", d.as_secs_f64())
        }
        (None, _) => Ok(()),
    };
    if let Some(d) = o.detected_in {
        let _infallible = write!(out, "\na death was known to all in {:.1} s", d.as_secs_f64());
    }
    for (load, when) in [(o.steady, "before the first fault"), (o.whole_run, "over the whole run")] {
        if let Some(Load { messages, bytes }) = load {
            let _infallible = write!(out, "\na node sends {messages:.1} messages and {bytes:.0} bytes a second {when}");
        }
    }
    out
}

/// `text` as one word of a shell's command.
pub(super) fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-./:=@%+,".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_protocol::ModelName;
    use starling_simulations::scenario::parse;
    use starling_simulations::{run, waits::Wait};
    use std::sync::Arc;
    use std::time::Duration;

    #[test]
    #[cfg(unix)]
    fn a_command_is_pasted_into_a_shell_as_it_was_typed() {
        for word in ["split", "my-own.toml", "it's mine.toml", "größer.toml", "$HOME/a b;c", ""] {
            let echoed = std::process::Command::new("sh")
                .args(["-c", &format!("printf %s {}", shell_word(word))])
                .output()
                .unwrap();
            assert_eq!(String::from_utf8(echoed.stdout).unwrap(), word);
        }
        assert_eq!(shell_word("my-own.toml"), "my-own.toml", "nothing is quoted without need");
    }

    #[test]
    fn the_worst_runs_come_first_and_no_line_is_too_long() {
        let scenario = "name = \"a-quorum-that-comes-and-goes\"\nabout = \"Short.\"\nduration_s = 1\nconverge_s = 1\n\
                        mode = \"membership\"\ndrawn_faults = false\n[[node]]\nrole = \"server\"\n";
        let one = run(&Arc::new(parse(scenario).unwrap()), 1, false);
        let model = ModelName::new("model-1").unwrap();
        let with = |seed: u64, lasted: u64| {
            let from = Duration::from_secs(10);
            let wait = Wait { model: model.clone(), from, to: from + Duration::from_millis(lasted) };
            Outcome { seed, longest_wait: Some(wait), ..one.clone() }
        };
        let mut outcomes: Vec<_> = (0..40).map(|seed| with(seed, 1000 + seed)).collect();
        outcomes.push(with(1_000_000, 16_300));
        let text = table(&outcomes);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "a-quorum-that-comes-and-goes");
        assert!(lines[2].contains("1000000") && lines[2].contains("16.3 s"), "{text}");
        assert_eq!(lines.last().copied(), Some("and 11 more runs, with 1.0 s at most"));
        outcomes[0].scenario = "another".into();
        assert!(table(&outcomes).lines().all(|line| line.chars().count() <= 100), "{text}");
    }
}
