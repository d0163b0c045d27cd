//! A program that comes with its episodes: the contents of a bundle's `agent.toml`.

use crate::archive::{BundleError, Files};
use crate::config::AgentMode;
use crate::packages;
use crate::words::words_on;
use starling_machine::Os;
use starling_protocol::text_file;
use std::path::{Path, PathBuf};
use toml::{Table, Value};

/// The file in a bundle's folder that describes its program.
pub const AGENT_FILE: &str = "agent.toml";
const KEYS: &str = "`command`, `mode`, `name` and `requirements`";

/// The program of a bundle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Program {
    /// A name for people.
    pub name: String,
    /// Program and arguments; relative paths are the bundle's.
    pub command: Vec<String>,
    /// A process for each episode, or workers.
    pub mode: AgentMode,
    /// The bundle's files.
    pub folder: PathBuf,
    /// The Python packages that it declares.
    pub requirements: Vec<String>,
    /// The virtual environment that has them, once they are installed.
    pub packages: Option<PathBuf>,
}

impl Program {
    /// Reads `agent.toml` among `files` and checks that the program's files exist. `folder` is their place, or its name
    /// in messages.
    ///
    /// # Errors
    /// [`BundleError`] with the file, the key and the value to write instead.
    pub fn read(files: &Files, folder: &Path) -> Result<Self, BundleError> {
        let file = folder.join(AGENT_FILE).display().to_string();
        let wrong = |key: &str, what: String, fix: String| {
            Err(BundleError::Key { file: file.clone(), key: key.into(), what, fix })
        };
        let example = || format!("add, for example, `command = \"{}\"`", example_command(files));
        let Some(text) = files.get(AGENT_FILE) else {
            return wrong("command", "there is no such file, so no command is defined for episodes".into(), example());
        };
        let no_toml = |reason: String| BundleError::Toml { file: file.clone(), reason };
        let text = text_file::read(text.bytes.clone()).map_err(|e| no_toml(e.to_string()))?;
        let table: Table = text.parse().map_err(|e: toml::de::Error| {
            let hint = e.span().map(|at| text_file::lookalike(&text, at.start)).unwrap_or_default();
            no_toml(format!("{}{hint}", e.to_string().trim()))
        })?;
        if let Some(key) = table.keys().find(|k| !["command", "mode", "name", "requirements"].contains(&k.as_str())) {
            return wrong(key, "there is no such key".into(), format!("the keys are {KEYS}"));
        }
        let command: Option<Vec<String>> = match table.get("command") {
            None => return wrong("command", "missing, so no command is defined for episodes".into(), example()),
            // A bundle means the same on every client.
            Some(Value::String(line)) => Some(words_on(Os::Linux, line)),
            Some(Value::Array(words)) => words.iter().map(|w| w.as_str().map(str::to_owned)).collect(),
            Some(_) => None,
        };
        let Some(command) = command.filter(|c| c.first().is_some_and(|program| !program.is_empty())) else {
            return wrong("command", "expected a text or a list of texts, the program first".into(), example());
        };
        if command[0].starts_with('/') {
            let fix = "write the program's name alone, which is looked for in PATH".into();
            return wrong("command", format!("{} is a path of one machine", command[0]), fix);
        }
        if let Some((missing, fix)) = missing(&command, files) {
            return wrong("command", format!("{missing} is not among the bundle's files"), fix);
        }
        if let Some(script) = command.iter().enumerate().find_map(|(i, word)| with_foreign_lines(i == 0, word, files)) {
            let what = format!(
                "{script} was saved with the line ends or the byte order mark of Windows, which end up in its commands"
            );
            return wrong("command", what, "save it as UTF-8 with Unix line ends (LF)".into());
        }
        let mode = match table.get("mode").map(|m| m.as_str()) {
            None | Some(Some("per-episode")) => AgentMode::PerEpisode,
            Some(Some("worker")) => AgentMode::Worker,
            Some(_) => {
                let got = table["mode"].to_string();
                return wrong("mode", format!("got {got}"), "write \"per-episode\" or \"worker\"".into());
            }
        };
        let folder_name = || folder.file_name().map_or("agent".into(), |n| n.to_string_lossy().into_owned());
        let name = match table.get("name") {
            None => folder_name(),
            Some(Value::String(name)) if (1..=128).contains(&name.len()) => name.clone(),
            Some(_) => return wrong("name", "expected a text of 1 to 128 bytes".into(), "or leave it out".into()),
        };
        let requirements = match table.get("requirements") {
            None => Vec::new(),
            Some(path) => {
                let Some(list) = path.as_str().and_then(|path| files.get(path.trim_start_matches("./"))) else {
                    let fix = "write, for example, `requirements = \"requirements.txt\"`".into();
                    return wrong(
                        "requirements",
                        format!("expected the name of a file of the bundle, got {path}"),
                        fix,
                    );
                };
                let text = text_file::read(list.bytes.clone()).map_err(|error| error.to_string());
                match text.and_then(|text| packages::requirements(&text)) {
                    Ok(requirements) => requirements,
                    Err(what) => return wrong("requirements", what, "options, paths and URLs are not allowed".into()),
                }
            }
        };
        Ok(Self { name, command, mode, folder: folder.to_owned(), requirements, packages: None })
    }
}

fn is_script(word: &str) -> bool {
    [".py", ".sh", ".js", ".mjs", ".ts", ".rb", ".pl", ".jar"].iter().any(|end| word.ends_with(end))
}

/// The first word of `command` that must be a file of the bundle and is none, with the remedy.
fn missing(command: &[String], files: &Files) -> Option<(String, String)> {
    let program = &command[0];
    if !program.contains('/') && files.contains_key(program) {
        return Some((format!("{program} is looked for in PATH, and there it"), format!("write ./{program}")));
    }
    let named = command.iter().enumerate().filter(|(i, word)| {
        let is_file = is_script(word) || (*i == 0 && word.contains('/'));
        is_file && !word.starts_with(['/', '-'])
    });
    let mut absent = named.map(|(_, word)| word.as_str()).filter(|w| !files.contains_key(w.trim_start_matches("./")));
    absent.next().map(|word| (word.to_owned(), "correct the name, or add the file".into()))
}

/// A script with Windows line ends, which the system or a shell would misread: they take a carriage return for a part
/// of the last word. Python and others accept both line ends.
fn with_foreign_lines<'a>(is_program: bool, word: &'a str, files: &Files) -> Option<&'a str> {
    let bytes = &files.get(word.trim_start_matches("./"))?.bytes;
    let text = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
    let first_line = text.split(|b| *b == b'\n').next().unwrap_or_default();
    let started_by_system = is_program && text.starts_with(b"#!");
    let read_wrongly = started_by_system && text.len() < bytes.len()
        || (started_by_system || word.ends_with(".sh")) && first_line.ends_with(b"\r");
    read_wrongly.then_some(word)
}

/// An example of a command that fits the files of the bundle.
fn example_command(files: &Files) -> String {
    let script = files.keys().find(|name| is_script(name) && !name.contains('/'));
    match script {
        Some(name) if name.ends_with(".py") => format!("python3 {name}"),
        Some(name) if name.ends_with(".sh") => format!("sh {name}"),
        Some(name) if name.ends_with("js") => format!("node {name}"),
        _ => "python3 agent.py".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::File;

    fn files(names: &[(&str, &str)]) -> Files {
        let file = |text: &str| File { bytes: text.as_bytes().to_vec(), executable: false };
        names.iter().map(|(name, text)| ((*name).to_owned(), file(text))).collect()
    }

    fn read(agent_file: &str) -> Result<Program, String> {
        let files = files(&[(AGENT_FILE, agent_file), ("solve.py", ""), ("tool", "")]);
        Program::read(&files, Path::new("my_agent")).map_err(|e| e.to_string())
    }

    #[test]
    fn a_bundle_says_what_runs_it() {
        let program = read("command = \"python3 solve.py --worker\"\nmode = \"worker\"").unwrap();
        assert_eq!((program.name.as_str(), program.mode), ("my_agent", AgentMode::Worker));
        assert_eq!(program.command, ["python3", "solve.py", "--worker"]);
        assert_eq!(read("name = \"x\"\ncommand = [\"./tool\", \"a b\"]").unwrap().command, ["./tool", "a b"]);
    }

    #[test]
    fn files_of_windows_are_read_or_refused_by_name() {
        let marked = "\u{feff}command = \"python3 solve.py\"\r\nmode = \"worker\"\r\n";
        assert_eq!(read(marked).unwrap().mode, AgentMode::Worker);
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let script = "#!/usr/bin/env python3\r\nprint(1)\r\n";
        let with = |command: &str, script: &str| {
            let all = format!("command = {command:?}");
            let files = files(&[(AGENT_FILE, &all), ("solve.py", script), ("run.sh", script)]);
            Program::read(&files, Path::new("my_agent")).map_err(|e| e.to_string())
        };
        let mut files = files(&[("solve.py", script)]);
        files.insert(AGENT_FILE.into(), File { bytes: utf16, executable: false });
        assert_eq!(Program::read(&files, Path::new("a")).unwrap().command, ["python3", "solve.py"]);
        for (command, script) in [
            ("./solve.py", script),
            ("sh run.sh", script),
            ("./solve.py", "\u{feff}#!/usr/bin/env python3\nprint(1)\n"),
        ] {
            let error = with(command, script).unwrap_err();
            assert!(error.contains("Unix line ends"), "{command}: {error}");
        }
        with("./solve.py", &script.replace('\r', "")).unwrap();
    }

    #[test]
    fn a_bundle_without_an_entry_point_is_refused_with_file_key_and_fix() {
        let none = Program::read(&files(&[("solve.py", "")]), Path::new("my_agent")).unwrap_err().to_string();
        assert!(none.starts_with("my_agent/agent.toml: key `command`: there is no such file"), "{none}");
        for (text, message) in [
            (
                "",
                "key `command`: missing, so no command is defined for episodes; add, for example, `command = \
                 \"python3 solve.py\"`",
            ),
            ("command = 3", "key `command`: expected a text or a list of texts"),
            ("command = \"\"", "key `command`: expected a text or a list of texts"),
            (
                "command = \"python3 agent.py\"",
                "key `command`: agent.py is not among the bundle's files; correct the name",
            ),
            ("command = \"tool\"", "write ./tool"),
            ("command = \"/usr/bin/python3 solve.py\"", "write the program's name alone"),
            ("command = \"../x\"", "../x is not among the bundle's files"),
            (
                "comand = \"python3 solve.py\"",
                "key `comand`: there is no such key; the keys are `command`, `mode`, `name` and `requirements`",
            ),
            (
                "command = \"python3 solve.py\"\nmode = \"fast\"",
                "key `mode`: got \"fast\"; write \"per-episode\" or \"worker\"",
            ),
            ("command = ", "my_agent/agent.toml: "),
            ("command = “python3 solve.py”", "U+201C: write \" instead"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.starts_with("my_agent/agent.toml: ") && error.contains(message), "{text:?}: {error}");
        }
    }
}
