//! `starling render-templates`, which nodes start for themselves: it renders other people's chat templates in a process
//! with little memory.

use starling_gateway::text::{RenderProgram, serve_templates};
use std::process::ExitCode;

/// The command's name.
const COMMAND: &str = "render-templates";

/// Address space of the process: its own 200 MiB, a stack of 512 MiB, and several times the length of a long
/// conversation.
const ADDRESS_SPACE_LEN_BYTES: usize = 5 << 28;

/// This binary with the command that renders.
#[must_use]
pub fn program() -> RenderProgram {
    RenderProgram(vec![starling_machine::own_program().into_os_string(), COMMAND.into()])
}

/// Renders for a node until that ends; `None` if the program was started with another command. Call it before anything
/// is read or started, as the process must be quick and small.
#[must_use]
pub fn asked_for() -> Option<ExitCode> {
    if std::env::args_os().nth(1).is_none_or(|argument| argument != COMMAND) {
        return None;
    }
    if starling_machine::this_process::limit_memory(ADDRESS_SPACE_LEN_BYTES).is_err() {
        return Some(ExitCode::FAILURE);
    }
    Some(serve_templates().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
}
