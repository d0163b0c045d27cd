//! Where programs are, and the environment that they need.

use std::path::{Path, PathBuf, is_separator};

/// Variables without which ordinary programs do not work. On Windows, not even sockets open without `SystemRoot`.
pub const BASIC_VARIABLES: &[&str] = if cfg!(windows) {
    &[
        "PATH",
        "PATHEXT",
        "HOME",
        "TZ",
        "SystemRoot",
        "SystemDrive",
        "windir",
        "ComSpec",
        "USERNAME",
        "USERPROFILE",
        "APPDATA",
        "LOCALAPPDATA",
        "ProgramData",
        "ProgramFiles",
        "ProgramFiles(x86)",
        "NUMBER_OF_PROCESSORS",
        "PROCESSOR_ARCHITECTURE",
    ]
} else {
    &["PATH", "HOME", "LANG", "LC_ALL", "TZ", "USER"]
};

/// Variables that name the directory for temporary files.
pub const TEMPORARY_VARIABLES: &[&str] = if cfg!(windows) { &["TMPDIR", "TMP", "TEMP"] } else { &["TMPDIR"] };

/// For programs that exchange UTF-8 with the node. On Windows, Python would read and write pipes in a legacy code page.
pub const UTF8_ENVIRONMENT: &[(&str, &str)] = if cfg!(windows) { &[("PYTHONUTF8", "1")] } else { &[] };

/// The path by which this program starts itself. On Linux it works even after another version has replaced the file.
#[must_use]
pub fn own_program() -> PathBuf {
    let this = if cfg!(target_os = "linux") { Ok("/proc/self/exe".into()) } else { std::env::current_exe() };
    this.unwrap_or_else(|_unknown| "starling".into())
}

/// Finds an executable file in `PATH`, as a shell would.
#[must_use]
pub fn in_path(name: &str) -> Option<PathBuf> {
    which::which(name).ok()
}

/// What to pass to `Command::new` for the first word of a user's command, which runs in the absolute `directory`.
#[must_use]
pub fn resolve(name: &str, directory: &Path) -> PathBuf {
    if name.contains(is_separator) {
        return directory.join(name);
    }
    // `Command` finds only `.exe` files, and `npx` is a `.cmd` file.
    let found = cfg!(windows).then(|| match name {
        // Python's installers and environments have no `python3.exe`, and Windows has one that advertises its store.
        "python3" => in_path("python").or_else(|| in_path(name)),
        _ => in_path(name),
    });
    found.flatten().unwrap_or_else(|| name.into())
}

/// Shows `url` in the browser, if there is a desktop.
pub fn open_in_browser(url: &str) {
    let has_display = ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some());
    if has_display || !cfg!(target_os = "linux") {
        let _shown = open::that_detached(url);
    }
}
