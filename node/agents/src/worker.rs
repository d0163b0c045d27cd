//! Long-lived programs: a line in for each episode, a line out for each result, one episode at a time.

use crate::cause::AbortCause;
use crate::host::EpisodeStart;
use crate::lines::{LINE_LEN_BYTES_MAX, Line};
use crate::process::{DRAIN_LIMIT, Process};
use crate::report::{EpisodeReport, Object, ReportError, claimed_error, parse_object, read_report, shown, shown_line};
use crate::slot::{Control, Running, Shared, stopped};
use serde_json::Value;
use starling_machine::child::unread_bytes;
use starling_protocol::secrets::Secrets;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;
use tokio::time::Instant;

/// The time within which a new worker must read its first episode. It may load a model or pull an image before.
const START_MAX: Duration = Duration::from_secs(600);
const START_CHECK_EVERY: Duration = Duration::from_millis(20);

/// The line that hands an episode to a worker.
fn episode_line(start: &EpisodeStart) -> Result<String, AbortCause> {
    let task = start.task_line.trim();
    let refused = || AbortCause::TaskLine { got: shown(task) };
    if task.contains(['\n', '\r']) || !task.starts_with('{') {
        return Err(refused());
    }
    serde_json::from_str::<serde::de::IgnoredAny>(task).map_err(|_not_json| refused())?;
    let text = |s: &str| Value::from(s).to_string();
    // The task line is inserted unchanged: parsing and printing it again could change its numbers.
    Ok(format!(
        concat!(
            r#"{{"episode":"{}","task":{},"base_url":{},"api_key":{},"model":{},"seed":{},"#,
            r#""environment_seed":{},"set":{},"task_id":{},"purpose":"{}"}}"#,
            "\n"
        ),
        start.episode,
        task,
        text(&start.base_url),
        text(&start.api_key),
        text(&start.model),
        start.seed,
        start.environment_seed,
        text(&start.set),
        text(&start.task_id),
        start.purpose,
    ))
}

/// Runs one episode in a worker. `true` beside the result: the worker is intact and can take the next one.
pub(crate) async fn run_episode(
    shared: &Shared,
    worker: &mut Process,
    running @ Running { start, secrets, .. }: &Running<'_>,
    control: &mut watch::Receiver<Control>,
) -> (Result<EpisodeReport, AbortCause>, bool) {
    let line = match episode_line(start) {
        Ok(line) => line,
        Err(cause) => return (Err(cause), true),
    };
    worker.forget_output();
    match exchange(shared, worker, running, line, control).await {
        Ok(object) => match claimed_error(&object, worker.stderr_tail(secrets)) {
            Some(cause) => (Err(cause), true),
            None => {
                let stderr = || worker.stderr_tail(secrets);
                let report = read_report(&object).map_err(|reason| AbortCause::Report { reason, stderr: stderr() });
                (report.map(|report| EpisodeReport { output: worker.output_tail(secrets), ..report }), true)
            }
        },
        // The worker may still be busy with the failed episode, so the next one gets a fresh process.
        Err(mut cause) => {
            let exit = worker.terminate(shared.config.kill_grace).await;
            let tail = worker.stderr_tail(secrets);
            if let Some(excess) = worker.excess() {
                return (Err(AbortCause::Limit { excess, stderr: tail }), false);
            }
            match &mut cause {
                AbortCause::TimeLimit { stderr, .. } | AbortCause::Report { stderr, .. } => *stderr = tail,
                AbortCause::WorkerGone { status, stderr } => (*status, *stderr) = (exit, tail),
                _ => {}
            }
            (Err(cause), false)
        }
    }
}

/// Sends the line and waits for the answer to it.
async fn exchange(
    shared: &Shared,
    worker: &mut Process,
    Running { start, secrets, clock, is_first }: &Running<'_>,
    line: String,
    control: &mut watch::Receiver<Control>,
) -> Result<Object, AbortCause> {
    let config = &shared.config;
    let scribe = worker.scribe();
    let Process { stdin, stdout, exit, .. } = worker;
    let gone = || AbortCause::WorkerGone { status: String::new(), stderr: Default::default() };
    let pipe = stdin.as_mut().ok_or_else(gone)?;
    let output_before = stdout.read_bytes();
    let feed = async {
        let is_written = pipe.write_all(line.as_bytes()).await.is_ok();
        if is_written && *is_first {
            while unread_bytes(&*pipe).is_some_and(|unread| unread >= line.len()) {
                tokio::time::sleep(START_CHECK_EVERY).await;
            }
            if unread_bytes(&*pipe).is_none() {
                clock.restart_at_first_completion();
            }
        }
        is_written
    };
    // A worker's start is no part of an episode, so the time counts only once a new worker reads its input.
    let deadline = clock.run_out();
    let start_deadline = tokio::time::sleep(START_MAX.max(config.time_limit));
    // The timer starts when the program has ended, as its last output still has to be read.
    let drained = tokio::time::sleep(config.time_limit);
    tokio::pin!(feed, deadline, start_deadline, drained);
    let (mut fed, mut ended) = (false, false);
    loop {
        let line = tokio::select! {
            biased;
            cause = stopped(control) => return Err(cause),
            cause = &mut deadline, if fed || !is_first => return Err(cause),
            () = &mut start_deadline, if !fed && *is_first => {
                return Err(AbortCause::TimeLimit { limit: START_MAX.max(config.time_limit), stderr: Default::default() });
            }
            ok = &mut feed, if !fed => match ok {
                true => {
                    fed = true;
                    continue;
                }
                false => return Err(gone()),
            },
            line = stdout.next() => line,
            () = exit.ended(), if !ended => {
                ended = true;
                drained.as_mut().reset(Instant::now() + DRAIN_LIMIT);
                continue;
            }
            () = &mut drained, if ended => return Err(gone()),
        };
        let report = |reason| AbortCause::Report { reason, stderr: Default::default() };
        match line {
            Some(Line::Text(text)) if text.trim_start().starts_with('{') => {
                let object = parse_object(&text, secrets).map_err(report)?;
                let expected = start.episode;
                return match object.get("episode") {
                    Some(Value::String(got)) if *got == expected.to_string() => Ok(object),
                    got => {
                        let got = got.map_or("nothing".into(), |v| shown_line(&v.to_string(), secrets));
                        Err(AbortCause::WrongEpisode { expected, got })
                    }
                };
            }
            Some(Line::TooLong { len_bytes, head }) if head.starts_with('{') => {
                let limit_bytes = LINE_LEN_BYTES_MAX;
                return Err(report(ReportError::TooLong {
                    limit_bytes,
                    got_bytes: len_bytes,
                    head: shown_line(&head, secrets),
                }));
            }
            Some(Line::End) => return Err(gone()),
            // Other lines are the program's log.
            Some(Line::Text(text)) => scribe.line(&text),
            Some(Line::TooLong { .. }) | None => {}
        }
        if stdout.read_bytes() - output_before > config.stdout_len_bytes_max {
            return Err(AbortCause::OutputLimit { limit_bytes: config.stdout_len_bytes_max });
        }
    }
}

/// Returns when an idle worker can no longer be used, with the reason.
pub(crate) async fn idle(worker: &mut Process, secrets: &Secrets) -> String {
    loop {
        let line = tokio::select! {
            biased;
            line = worker.stdout.next() => line,
            () = worker.exit.ended() => Some(Line::End),
        };
        match line {
            Some(Line::Text(text)) if text.trim_start().starts_with('{') => {
                return format!("it wrote a result although it has no episode: {}", shown_line(&text, secrets));
            }
            Some(Line::End) => return "it ended, or closed its output".into(),
            Some(Line::Text(_) | Line::TooLong { .. }) | None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::EpisodePurpose;
    use starling_protocol::EpisodeId;

    fn start(task_line: &str) -> EpisodeStart {
        EpisodeStart {
            episode: EpisodeId([1; 16]),
            task_line: task_line.into(),
            has_long_task: false,
            job: None,
            base_url: "http://127.0.0.1:1/v1".into(),
            api_key: "k\"ey".into(),
            model: "m".into(),
            seed: u64::MAX,
            environment_seed: 0,
            set: "sums".into(),
            task_id: "a".into(),
            purpose: EpisodePurpose::Eval,
            lease_ttl: Duration::from_secs(1),
            program: None,
        }
    }

    #[test]
    fn a_line_for_a_worker_is_json_with_the_task_as_it_stands() {
        let line = episode_line(&start(r#"{"id":"a","x":1.10}"#)).unwrap();
        assert!(line.ends_with("}\n") && line.contains(r#""task":{"id":"a","x":1.10},"#), "{line}");
        let object = parse_object(&line, &Secrets::default()).unwrap();
        assert_eq!(object["api_key"], "k\"ey");
        assert_eq!(object["seed"], u64::MAX);
        assert_eq!(object["purpose"], "eval");
    }

    #[test]
    fn a_task_line_that_would_break_the_protocol_is_refused() {
        for bad in ["", "[1]", "{\"a\":\n1}", "{", "{} {}"] {
            assert!(episode_line(&start(bad)).is_err(), "{bad:?}");
        }
    }
}
