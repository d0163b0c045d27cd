//! Why an episode failed: who is at fault, the reason in words, and what the agent wrote.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Longest gist in characters: a line of `starling status` has room for it beside the rest of the leader's status.
const GIST_CHARS_MAX: usize = 200;

/// Why a failed episode is run again. None of these affects a score; a failure that the model may have caused has a
/// rollout instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AbortKind {
    /// The agent failed before its first completion, or after a call that the mesh did not answer. This counts against
    /// the agent and the task.
    Agent,
    /// The agent reports that a simulator, a website or a database is unavailable.
    Environment,
    /// The client cannot run the agent, or its own time limit is shorter than the job's.
    Client,
}

/// A failure in words.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cause {
    /// What happened.
    pub reason: String,
    /// The end of the agent's standard error; may be empty.
    pub stderr: String,
}

impl From<&str> for Cause {
    fn from(reason: &str) -> Self {
        Self { reason: reason.to_owned(), stderr: String::new() }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.reason, Stderr(self.stderr.clone()))
    }
}

/// The end of a program's standard error, which displays as a clause after a reason, or as nothing if it is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stderr(pub String);

impl fmt::Display for Stderr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() { Ok(()) } else { write!(f, "; stderr ends with: {}", self.0) }
    }
}

impl Cause {
    /// The cause in one line. An exit code alone does not explain a failure, so the program's own error replaces it; any
    /// other reason comes first.
    #[must_use]
    pub fn gist(&self) -> String {
        let (reason, written) = (one_line(self.reason.lines()), error_in(&self.stderr));
        let is_code = reason.rsplit_once("exit code ").is_some_and(|(_, code)| code.parse::<i32>().is_ok());
        cut(&match (reason.contains(&written), is_code) {
            (true, _) => reason,
            (false, true) => written,
            (false, false) => format!("{reason}; {written}"),
        })
    }
}

/// The text from the last error that a program names on; without one, the last line.
fn error_in(written: &str) -> String {
    let lines: Vec<&str> = written.lines().filter(|line| line.contains(char::is_alphanumeric)).collect();
    let names_error = |line: &&str| {
        let begin = line.split_once(": ").map_or(*line, |(begin, _)| begin).to_lowercase();
        !line.starts_with(char::is_whitespace) && ["error", "exception", "panicked"].iter().any(|w| begin.contains(w))
    };
    let from = lines.iter().rposition(names_error).unwrap_or(lines.len().saturating_sub(1));
    one_line(lines[from..].iter().copied())
}

fn one_line<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    let words: Vec<&str> = lines.flat_map(str::split_whitespace).collect();
    words.join(" ")
}

fn cut(text: &str) -> String {
    match text.char_indices().nth(GIST_CHARS_MAX) {
        Some((at, _)) => format!("{}…", &text[..at]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gist(reason: &str, stderr: &str) -> String {
        Cause { reason: reason.into(), stderr: stderr.into() }.gist()
    }

    #[test]
    fn a_traceback_comes_down_to_its_error() {
        let traceback = "Traceback (most recent call last):\n  File \"agent.py\", line 3, in <module>\n    import gymnasium\n\
                         ModuleNotFoundError: No module named 'gymnasium'\n";
        assert_eq!(
            gist("agent exited with exit code 1", traceback),
            "ModuleNotFoundError: No module named 'gymnasium'"
        );
        let node = "node:internal/modules/cjs/loader:1080\n  throw err;\n  ^\n\nError: Cannot find module 'openai'\n\
                    Require stack:\n- /a/agent.js\n    at Module._load (node:internal)\n  code: 'MODULE_NOT_FOUND'\n}\n\nNode.js v18.19.0\n";
        let worker = gist("agent worker ended during the episode: exit code 1", node);
        assert!(worker.starts_with("Error: Cannot find module 'openai' Require stack:"), "{worker}");
        assert_eq!(gist("agent exited with exit code 127", "sh: 1: agent: not found"), "sh: 1: agent: not found");
    }

    #[test]
    fn a_reason_comes_before_what_the_program_wrote() {
        assert_eq!(gist("agent exited with exit code 3", ""), "agent exited with exit code 3");
        let limit = gist("agent ran past its time limit of 120s", "one\nwaiting for docker\n");
        assert_eq!(limit, "agent ran past its time limit of 120s; waiting for docker");
        let both = gist("agent reported an error: KeyError: 'x' (agent.py, line 3)", "KeyError: 'x'");
        assert_eq!(both, "agent reported an error: KeyError: 'x' (agent.py, line 3)");
        let killed = gist("agent exited with signal 9 (SIGKILL)", "FutureWarning: old");
        assert_eq!(killed, "agent exited with signal 9 (SIGKILL); FutureWarning: old");
    }

    #[test]
    fn a_gist_fits_a_line() {
        let long = gist(&format!("agent reported an error: {}\nmore", "é".repeat(1000)), "");
        assert!(long.chars().count() == GIST_CHARS_MAX + 1 && long.ends_with("é…"), "{long}");
        assert_eq!(gist("", ""), "");
    }
}
