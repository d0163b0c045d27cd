//! The gist of a failed episode's cause, in one line: clients send the cause with the end of a program's standard
//! error.

/// Text in a cause before the end of the program's standard error. It belongs to the wire format: never reword it.
pub const STDERR_FOLLOWS: &str = "; stderr ends with: ";
/// Longest gist in characters: a line of `starling status` has room for it beside the rest of the leader's status.
const GIST_CHARS_MAX: usize = 200;

/// The gist of `cause`. An exit code alone does not explain a failure, so the program's own error replaces it; any
/// other reason comes first.
#[must_use]
pub fn gist(cause: &str) -> String {
    let (reason, written) = cause.split_once(STDERR_FOLLOWS).unwrap_or((cause, ""));
    let (reason, written) = (one_line(reason.lines()), error_in(written));
    let is_code = reason.rsplit_once("exit code ").is_some_and(|(_, code)| code.parse::<i32>().is_ok());
    cut(&match (reason.contains(&written), is_code) {
        (true, _) => reason,
        (false, true) => written,
        (false, false) => format!("{reason}; {written}"),
    })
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

    #[test]
    fn a_traceback_comes_down_to_its_error() {
        let traceback = "Traceback (most recent call last):\n  File \"agent.py\", line 3, in <module>\n    import gymnasium\n\
                         ModuleNotFoundError: No module named 'gymnasium'\n";
        let cause = format!("agent exited with exit code 1{STDERR_FOLLOWS}{traceback}");
        assert_eq!(gist(&cause), "ModuleNotFoundError: No module named 'gymnasium'");
        let node = "node:internal/modules/cjs/loader:1080\n  throw err;\n  ^\n\nError: Cannot find module 'openai'\n\
                    Require stack:\n- /a/agent.js\n    at Module._load (node:internal)\n  code: 'MODULE_NOT_FOUND'\n}\n\nNode.js v18.19.0\n";
        let worker = format!("agent worker ended during the episode: exit code 1{STDERR_FOLLOWS}{node}");
        assert!(gist(&worker).starts_with("Error: Cannot find module 'openai' Require stack:"), "{}", gist(&worker));
        let shell = format!("agent exited with exit code 127{STDERR_FOLLOWS}sh: 1: agent: not found");
        assert_eq!(gist(&shell), "sh: 1: agent: not found");
    }

    #[test]
    fn a_reason_comes_before_what_the_program_wrote() {
        assert_eq!(gist("agent exited with exit code 3"), "agent exited with exit code 3");
        let limit = format!("agent ran past its time limit of 120s{STDERR_FOLLOWS}one\nwaiting for docker\n");
        assert_eq!(gist(&limit), "agent ran past its time limit of 120s; waiting for docker");
        let both = format!("agent reported an error: KeyError: 'x' (agent.py, line 3){STDERR_FOLLOWS}KeyError: 'x'");
        assert_eq!(gist(&both), "agent reported an error: KeyError: 'x' (agent.py, line 3)");
        let killed = format!("agent exited with signal 9 (SIGKILL){STDERR_FOLLOWS}FutureWarning: old");
        assert_eq!(gist(&killed), "agent exited with signal 9 (SIGKILL); FutureWarning: old");
    }

    #[test]
    fn a_gist_fits_a_line() {
        let long = gist(&format!("agent reported an error: {}\nmore", "é".repeat(1000)));
        assert!(long.chars().count() == GIST_CHARS_MAX + 1 && long.ends_with("é…"), "{long}");
        assert_eq!(gist(""), "");
    }
}
