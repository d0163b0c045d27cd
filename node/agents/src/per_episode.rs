//! One process per episode: the task on standard input, the result as the last JSON line on standard output.

use crate::cause::AbortCause;
use crate::environment;
use crate::launch::Recipe;
use crate::lines::{LINE_LEN_BYTES_MAX, Line};
use crate::process::{DRAIN_LIMIT, Process, Scribe};
use crate::report::{EpisodeReport, ReportError, ResultScan, claimed_error, read_report};
use crate::slot::{Control, Running, Shared, stopped};
use starling_protocol::secrets::Secrets;
use std::sync::Arc;
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;
use tokio::time::timeout;

/// Runs one episode from start to result.
pub(crate) async fn run_episode(
    shared: &Shared,
    recipe: &Arc<Recipe>,
    running @ Running { start, secrets, .. }: &Running<'_>,
    control: &mut watch::Receiver<Control>,
) -> Result<EpisodeReport, AbortCause> {
    let mut process = shared.launcher.launch(recipe, environment::of_episode(start, &shared.config)).await?;
    let mut scan = ResultScan::default();
    let result = match follow(shared, &mut process, running, control, &mut scan).await {
        Ok(()) => finish(&mut process, secrets, scan).await,
        Err(mut cause) => {
            process.terminate(shared.config.kill_grace).await;
            if let AbortCause::TimeLimit { stderr, .. } = &mut cause {
                *stderr = process.stderr_tail(secrets);
            }
            Err(cause)
        }
    };
    process.discard().await;
    result
}

/// Writes the task to the program and reads its output until it has ended.
async fn follow(
    shared: &Shared,
    process: &mut Process,
    Running { start, secrets, clock, .. }: &Running<'_>,
    control: &mut watch::Receiver<Control>,
    scan: &mut ResultScan,
) -> Result<(), AbortCause> {
    let config = &shared.config;
    let scribe = process.scribe();
    let Process { stdin, stdout, exit, .. } = process;
    let mut stdin = stdin.take();
    let feed = async {
        if let Some(mut pipe) = stdin.take() {
            // A program may close its input without reading the task. Dropping the pipe ends the input.
            let _accepted = pipe.write_all(format!("{}\n", start.task_line).as_bytes()).await;
        }
    };
    let deadline = clock.run_out();
    tokio::pin!(feed, deadline);
    let (mut fed, mut reading) = (false, true);
    loop {
        tokio::select! {
            biased;
            cause = stopped(control) => return Err(cause),
            cause = &mut deadline => return Err(cause),
            () = &mut feed, if !fed => fed = true,
            line = stdout.next(), if reading => {
                reading = take_line(line, scan, &scribe, secrets);
                if stdout.read_bytes() > config.stdout_len_bytes_max {
                    return Err(AbortCause::OutputLimit { limit_bytes: config.stdout_len_bytes_max });
                }
            }
            () = exit.ended() => return Ok(()),
        }
    }
}

/// Handles a line; false at the end of the output.
fn take_line(line: Option<Line>, scan: &mut ResultScan, scribe: &Scribe, secrets: &Secrets) -> bool {
    match line {
        Some(Line::Text(text)) => {
            scan.line(&text, secrets);
            scribe.line(&text);
        }
        Some(Line::TooLong { len_bytes, head }) => scan.too_long(LINE_LEN_BYTES_MAX, len_bytes, &head, secrets),
        Some(Line::End) => return false,
        None => {}
    }
    true
}

/// Reads the result after the program has ended by itself.
async fn finish(process: &mut Process, secrets: &Secrets, mut scan: ResultScan) -> Result<EpisodeReport, AbortCause> {
    let status = process.finish().await;
    // The rest of the pipe, at most 64 KiB, so no limit of bytes is needed.
    let scribe = process.scribe();
    let rest = async { while take_line(process.stdout.next().await, &mut scan, &scribe, secrets) {} };
    let _in_time = timeout(DRAIN_LIMIT, rest).await;
    let stderr = process.stderr_tail(secrets);
    if let Some(excess) = process.excess() {
        return Err(AbortCause::Limit { excess, stderr });
    }
    if !process.succeeded() {
        return Err(AbortCause::Exit { status, stderr });
    }
    let refused = |reason: ReportError| AbortCause::Report { reason, stderr: stderr.clone() };
    let object = scan.finish().map_err(refused)?;
    match claimed_error(&object, stderr.clone()) {
        Some(cause) => Err(cause),
        None => {
            let output = process.output_tail(secrets);
            read_report(&object).map(|report| EpisodeReport { output, ..report }).map_err(refused)
        }
    }
}
