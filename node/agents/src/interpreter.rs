//! Finds the folders in which a program and its interpreter are installed.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

/// Most scripts in a chain of interpreters: a virtual environment's entry point, a version manager's stand-in. A longer
/// chain would be a circle.
const DEPTH_MAX: usize = 4;

/// The folders that `command` needs to start: its own installation and those of its interpreters, links followed. For
/// `/home/me/.venv/bin/python` these are `/home/me/.venv` and the installation of that Python.
pub(crate) fn programs_of(command: &str, working_dir: &Path) -> BTreeSet<PathBuf> {
    let mut folders = BTreeSet::new();
    let mut next = find(command, working_dir);
    for _ in 0..DEPTH_MAX {
        let Some(program) = next else { break };
        let places = [Some(program.clone()), program.canonicalize().ok()];
        folders.extend(places.iter().flatten().filter_map(|place| installation(place)));
        next = interpreter(&program).and_then(|name| find(&name, working_dir));
    }
    folders
}

/// Finds the command as a shell would: by its path, or in `PATH`.
fn find(command: &str, working_dir: &Path) -> Option<PathBuf> {
    if command.contains('/') {
        return Some(working_dir.join(command));
    }
    starling_machine::programs::in_path(command)
}

/// The folder that holds `bin` (or a version manager's `shims`), else the program's own folder. It is never a home
/// folder or `/`: in those, too, it is the program's own folder.
fn installation(program: &Path) -> Option<PathBuf> {
    let folder = program.parent()?;
    let own_home = std::env::var_os("HOME").map(PathBuf::from);
    let is_home = |place: &Path| Some(place) == own_home.as_deref() || place.parent() == Some(Path::new("/home"));
    let whole = folder.parent().filter(|_| folder.ends_with("bin") || folder.ends_with("shims"));
    let whole = whole.filter(|whole| whole.parent().is_some() && !is_home(whole));
    Some(whole.unwrap_or(folder).to_owned())
}

/// The program in the script's first line; `#!/usr/bin/env NAME` counts as NAME.
fn interpreter(program: &Path) -> Option<String> {
    let mut line = Vec::new();
    // The kernel reads no more of the line.
    BufReader::new(File::open(program).ok()?.take(256)).read_until(b'\n', &mut line).ok()?;
    let line = String::from_utf8(line).ok()?;
    let mut words = line.strip_prefix("#!")?.split_ascii_whitespace();
    let first = words.next()?;
    if first.ends_with("/env") {
        words.find(|word| !word.starts_with('-')).map(str::to_owned)
    } else {
        Some(first.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn a_script_brings_the_installation_of_its_interpreter() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        for (place, text) in
            [("venv/bin/tool", "#!./real/bin/python\n"), ("real/bin/python", "\u{7f}ELF"), ("alone/run", "x")]
        {
            let file = root.join(place);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(&file, text).unwrap();
        }
        let found = |command: &str| programs_of(command, &root).into_iter().collect::<Vec<_>>();
        assert_eq!(found("venv/bin/tool"), [root.join("real"), root.join("venv")]);
        assert_eq!(found("alone/run"), [root.join("alone")]);
        assert_eq!(found("no-such-program-anywhere"), Vec::<PathBuf>::new());
    }

    #[test]
    fn nobodys_home_is_an_installation() {
        let of = |program: &str| installation(Path::new(program)).unwrap();
        assert_eq!(of("/home/alice/bin/agent"), Path::new("/home/alice/bin"));
        assert_eq!(of("/home/alice/.venv/bin/python"), Path::new("/home/alice/.venv"));
        assert_eq!(of("/bin/sh"), Path::new("/bin"));
    }

    #[test]
    fn env_is_looked_through() {
        let folder = tempfile::tempdir().unwrap();
        let script = folder.path().join("script");
        for (line, name) in [
            ("#!/usr/bin/env python3\n", "python3"),
            ("#!/usr/bin/env -S uv run\n", "uv"),
            ("#! /bin/sh -e\n", "/bin/sh"),
        ] {
            fs::write(&script, line).unwrap();
            assert_eq!(interpreter(&script).as_deref(), Some(name));
        }
        fs::write(&script, [0xff, 0xfe]).unwrap();
        assert_eq!(interpreter(&script), None);
    }
}
