//! `starling demo-agent`: the example agent in Rust as a part of this program, so that the demo needs no other file. It is
//! not in `--help`, but anybody may run it: it shows that a client works before there is an agent of one's own.

#[path = "../../../examples/agents/rust/src/lib.rs"]
#[expect(unreachable_pub, reason = "there it is a library")]
mod example;

use anyhow::Context;
use std::process::ExitCode;

/// The command's name.
const COMMAND: &str = "demo-agent";

/// Runs the agent until its input ends; `None` if the program was started with another command. Call it before anything
/// is read or started: a client may run a hundred of them.
#[must_use]
pub fn asked_for() -> Option<ExitCode> {
    if std::env::args_os().nth(1).is_none_or(|argument| argument != COMMAND) {
        return None;
    }
    Some(match example::run(std::env::args().skip(2)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("starling {COMMAND}: {e:#}");
            ExitCode::FAILURE
        }
    })
}

/// The agent's command line, as `--agent` takes it.
pub(super) fn command() -> anyhow::Result<String> {
    let program = std::env::current_exe().context("cannot find this program")?;
    let program = program.to_str().with_context(|| format!("{}: expected a path in UTF-8", program.display()))?;
    Ok(format!("{} {COMMAND}", quoted(program)))
}

/// `word` for a shell.
fn quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', r#"'"'"'"#))
}

#[cfg(test)]
mod tests {
    use super::quoted;
    use starling_agents::command_words;

    #[test]
    fn the_program_may_lie_in_any_folder() {
        for path in ["/usr/bin/starling", "/home/a b/starling", "/home/o'neill/star ling"] {
            assert_eq!(
                command_words(&format!("{} demo-agent --worker", quoted(path))),
                [path, "demo-agent", "--worker"]
            );
        }
    }
}
