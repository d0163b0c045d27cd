//! Finds the folders in which a program and its interpreter are installed.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::path::{Component, Path, PathBuf};

/// Most scripts in a chain of interpreters: a virtual environment's entry point, a version manager's stand-in. A longer
/// chain would be a circle.
const DEPTH_MAX: usize = 4;
/// Most links between a program's name and its file.
const LINKS_MAX: usize = 16;
/// Entries of a directory that is one installation and nothing else: a virtual environment, a conda environment, a JDK
/// and Go.
const SIGNS_OF_WHOLE: [&str; 4] = ["pyvenv.cfg", "conda-meta", "lib/jvm.cfg", "pkg/tool"];
/// Entries beside the `shims` of a version manager such as pyenv or asdf.
const SIGNS_OF_MANAGER: [&str; 2] = ["versions", "installs"];
/// Libraries of interpreters other than Python. Their prefix may have other uses, as `~/.local` has.
const LIBRARIES: [&str; 5] = ["lib/node_modules", "include/node", "lib/ruby", "lib/perl5", "lib/R"];
/// What an interpreter needs of a prefix that has other uses.
const PARTS: [&str; 6] = ["bin", "lib", "lib64", "libexec", "include", "pyvenv.cfg"];

/// The paths that `command` needs to start: its own installation and those of its interpreters, links followed. For
/// `/home/me/.venv/bin/python` these are `/home/me/.venv` and the installation of that Python.
pub(crate) fn programs_of(command: &str, working_dir: &Path) -> BTreeSet<PathBuf> {
    let mut paths = BTreeSet::new();
    let mut next = find(command, working_dir).map(|program| without_dots(&program));
    if command.contains('/') {
        // A program that the node's user names by its path may have its modules beside it.
        let folder = next.as_deref().and_then(Path::parent);
        paths.extend(folder.filter(|folder| !is_shared(folder)).map(Path::to_owned));
    }
    for _ in 0..DEPTH_MAX {
        let Some(program) = next else { break };
        let target = |link: &PathBuf| Some(without_dots(&link.parent()?.join(fs::read_link(link).ok()?)));
        let links = std::iter::successors(Some(program.clone()), target).take(LINKS_MAX);
        paths.extend(links.chain(program.canonicalize()).flat_map(|place| installation(&place)));
        next = interpreter(&program).and_then(|name| find(&name, working_dir)).map(|found| without_dots(&found));
    }
    paths
}

fn without_dots(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir {
            plain.pop();
        } else {
            plain.push(part);
        }
    }
    plain
}

/// Finds the command as a shell would: by its path, or in `PATH`.
fn find(command: &str, working_dir: &Path) -> Option<PathBuf> {
    if command.contains('/') {
        return Some(working_dir.join(command));
    }
    starling_machine::programs::in_path(command)
}

/// The paths that belong to `program`. The parent of its `bin` counts only if it is recognizably an installation:
/// `~/.local` and `~/.cargo` have credentials beside their `bin`.
fn installation(program: &Path) -> Vec<PathBuf> {
    let folder = program.parent().filter(|folder| folder.ends_with("bin") || folder.ends_with("shims"));
    let Some((folder, prefix)) = folder.and_then(|folder| Some((folder, folder.parent()?))) else {
        return vec![program.to_owned()];
    };
    if is_whole_installation(prefix) && !is_shared(prefix) {
        vec![prefix.to_owned()]
    } else if is_installation(prefix) {
        PARTS.iter().map(|part| prefix.join(part)).filter(|part| part.exists()).collect()
    } else {
        vec![folder.to_owned()]
    }
}

fn has_any(folder: &Path, entries: &[&str]) -> bool {
    entries.iter().any(|entry| folder.join(entry).exists())
}

fn is_whole_installation(prefix: &Path) -> bool {
    has_any(prefix, &SIGNS_OF_WHOLE) || (prefix.join("shims").exists() && has_any(prefix, &SIGNS_OF_MANAGER))
}

fn is_installation(prefix: &Path) -> bool {
    // `pip install --user` makes `lib/python3.N` too, but without the standard library.
    let libraries = ["lib", "lib64"].into_iter().flat_map(|name| fs::read_dir(prefix.join(name)).into_iter().flatten());
    let has_python = || libraries.flatten().any(|library| library.path().join("os.py").exists());
    is_whole_installation(prefix) || has_any(prefix, &LIBRARIES) || has_python()
}

/// Whether `folder` is `/`, a home folder or its `.local`, which hold far more than what was installed there.
fn is_shared(folder: &Path) -> bool {
    let is_own_home = std::env::var_os("HOME").is_some_and(|home| folder == home);
    is_own_home || folder.ends_with(".local") || folder.parent().is_none_or(|parent| parent == Path::new("/home"))
}

/// Whether `folder` has only what a package manager or Git put there. These are many files, and none is a node's.
pub(crate) fn holds_packages(folder: &Path) -> bool {
    match folder.file_name().and_then(|name| name.to_str()) {
        Some("site-packages" | "node_modules" | "__pycache__" | ".git") => true,
        Some("lib" | "lib64" | "libexec" | "include" | "share" | "pkgs" | "versions" | "installs") => {
            folder.parent().is_some_and(is_installation)
        }
        _ => false,
    }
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

    /// The paths that `command` opens among `files`, of which `A -> B` is a link and `A: B` has the text B.
    fn opened(files: &[&str], command: &str) -> Vec<String> {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        for file in files {
            let (path, rest) = file.split_once([' ', ':']).unwrap_or((file, ""));
            fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
            match rest.strip_prefix("-> ") {
                Some(target) => std::os::unix::fs::symlink(target, root.join(path)).unwrap(),
                None => fs::write(root.join(path), rest.trim()).unwrap(),
            }
        }
        let all = programs_of(command, &root);
        let outermost = all.iter().filter(|path| !path.ancestors().skip(1).any(|above| all.contains(above)));
        outermost.map(|path| path.strip_prefix(&root).unwrap().display().to_string()).collect()
    }

    #[test]
    fn each_kind_of_installation_is_recognized() {
        let venv = ["venv/pyvenv.cfg", "venv/bin/tool: #!./conda/bin/python", "conda/bin/python", "conda/conda-meta/a"];
        assert_eq!(opened(&venv, "venv/bin/tool"), ["conda", "venv"]);
        assert_eq!(opened(&[".pyenv/shims/python3", ".pyenv/versions/a"], ".pyenv/shims/python3"), [".pyenv"]);
        let nvm = ["v22/bin/node", "v22/lib/node_modules/npm/a", "v22/etc/npmrc"];
        assert_eq!(opened(&nvm, "v22/bin/node"), ["v22/bin", "v22/lib"]);
        assert_eq!(opened(&["alone/run"], "alone/run"), ["alone"]);
        assert_eq!(opened(&[], "no-such-program-anywhere"), [""; 0]);
    }

    #[test]
    fn what_lies_beside_a_bin_folder_stays_closed() {
        let uv = [
            "venv/pyvenv.cfg",
            "venv/bin/python -> ../../.local/bin/python3",
            ".local/bin/python3 -> ../share/uv/3.12/bin/python3",
            ".local/lib/python3.12/site-packages/a",
            ".local/share/keyrings/login",
            ".local/share/uv/3.12 -> 3.12.4",
            ".local/share/uv/3.12.4/bin/python3",
            ".local/share/uv/3.12.4/lib/python3.12/os.py",
        ];
        let pythons = ["3.12/bin", "3.12/lib", "3.12.4/bin", "3.12.4/lib"].map(|it| format!(".local/share/uv/{it}"));
        assert_eq!(opened(&uv, "venv/bin/python"), [&[".local/bin".into()][..], &pythons, &["venv".into()]].concat());
        assert_eq!(opened(&[".cargo/bin/cargo", ".cargo/credentials.toml"], ".cargo/bin/cargo"), [".cargo/bin"]);
        let into_local = [".local/bin/python3", ".local/conda-meta/a", ".local/lib/a", ".local/share/keyrings/login"];
        assert_eq!(opened(&into_local, ".local/bin/python3"), [".local/bin", ".local/lib"]);
        assert_eq!(opened(&["bin/tool -> ../project/tool", "project/tool"], "bin/tool"), ["bin", "project/tool"]);
    }

    #[test]
    fn nobodys_home_is_opened() {
        let of = |program: &str| programs_of(program, Path::new("/")).into_iter().collect::<Vec<_>>();
        assert_eq!(of("/home/alice/bin/agent"), [Path::new("/home/alice/bin")]);
        assert_eq!(of("/home/alice/agent"), [Path::new("/home/alice/agent")]);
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
