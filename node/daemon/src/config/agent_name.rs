//! The name of an agent in its episodes, which all members and read-only links see.

const SCRIPT_EXTENSIONS: [&str; 8] = ["cjs", "jar", "js", "mjs", "py", "rb", "sh", "ts"];

/// The program of `command` and its script, without their directories and without arguments, which may be secrets.
pub(crate) fn agent_name(command: &str) -> String {
    let words = starling_agents::command_words(command);
    let is_script = |word: &&String| {
        let has_extension = word.rsplit_once('.').is_some_and(|(_, end)| SCRIPT_EXTENSIONS.contains(&end));
        has_extension && !word.starts_with('-') && !word.contains(['=', '\n']) && !word.contains("://")
    };
    let shown = words.first().into_iter().chain(words.iter().skip(1).find(is_script));
    shown.filter_map(|word| word.rsplit(['/', '\\']).next()).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_is_named_without_its_arguments() {
        for (command, name) in [
            ("python3 agent.py --token SECRET", "python3 agent.py"),
            ("/home/ada/venv/bin/python -u '/home/ada/my agents/solve.py' SECRET", "python solve.py"),
            ("./agent SECRET --hook=SECRET.py https://SECRET.sh", "agent"),
            ("env TOKEN=SECRET node agent.mjs", "env agent.mjs"),
            ("python3 agent.py", "python3 agent.py"),
            ("", ""),
        ] {
            assert_eq!(agent_name(command), name);
        }
    }
}
