//! A rank of another machine's trainer. It needs no store and no model: all comes from rank 0.

use super::sources::Sources;
use crate::{Placement, Python};
use starling_machine::child::GuardedChild;
use std::io;
use std::net::SocketAddr;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

/// The exit code of a rank whose trainer has ended, as in `group.py`.
const TRAINER_ENDED: i32 = 3;
const POLL: Duration = Duration::from_millis(200);

/// Joins each trainer that the node at `address` starts, in a new process each time. Blocks, and returns only when
/// rank 0 refuses this rank or Python cannot run it; the process has then printed why.
///
/// # Errors
/// When the process cannot be started.
pub fn run_remote_rank(python: &Python, placement: &Placement, address: SocketAddr) -> io::Result<ExitStatus> {
    loop {
        let sources = Sources::write(python)?;
        let mut command = sources.command(python, placement);
        command.arg("--join").arg(address.to_string()).stdin(Stdio::null());
        let (rank, _) = GuardedChild::spawn(&mut command)?;
        let status = loop {
            std::thread::sleep(POLL);
            if let Some(status) = rank.exit_status() {
                break status;
            }
        };
        if status.code().is_none() {
            tracing::warn!("this rank ended with {status}, and is started again");
        } else if status.code() != Some(TRAINER_ENDED) {
            return Ok(status);
        }
    }
}
