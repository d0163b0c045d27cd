//! Starts a command when this user logs in, without administrator rights.
//!
//! Windows gets a startup entry and not a service, because a service would not see the user's input.

use crate::{Os, files, programs};
use std::path::{Path, PathBuf};
use std::{fs, io};

const UNIT: &str = "starling.service";
const LAUNCH_AGENT: &str = "org.starling.node";

/// How to start the installed command without logging in again.
pub const START_NOW: &str = match Os::CURRENT {
    Os::Linux => "run `systemctl --user daemon-reload && systemctl --user restart starling`",
    Os::MacOs => "run `launchctl load ~/Library/LaunchAgents/org.starling.node.plist`",
    Os::Windows => "open that file",
};

/// How to stop a command that was started at login.
pub const STOP_NOW: &str = match Os::CURRENT {
    Os::Linux => "run `systemctl --user stop starling`",
    Os::MacOs => "run `launchctl remove org.starling.node`",
    Os::Windows => "press Ctrl-C in its window",
};

/// Whether the system writes the command's output into the `log` of [`install`].
pub const WRITES_LOG: bool = matches!(Os::CURRENT, Os::MacOs);

/// Whether systemd will stop the command when its user's last session ends, such as one over SSH.
#[must_use]
pub fn needs_lingering() -> bool {
    let lingers = std::env::var_os("USER").is_some_and(|user| Path::new("/var/lib/systemd/linger").join(user).exists());
    Os::CURRENT == Os::Linux && !lingers
}

/// The path by which the user called this program. If that is a link, an upgrade may point it to another file.
///
/// # Errors
/// If the system does not know the program's file.
pub fn program_as_called() -> io::Result<PathBuf> {
    let file = std::env::current_exe()?;
    let called =
        std::env::args_os().next().and_then(|word| std::path::absolute(programs::in_path(word.to_str()?)?).ok());
    Ok(called.filter(|path| path.canonicalize().ok() == file.canonicalize().ok()).unwrap_or(file))
}

fn entry_path() -> io::Result<PathBuf> {
    let home = std::env::home_dir().ok_or_else(|| io::Error::other("this user has no home directory"))?;
    let directory = |variable: &str, default: &str| {
        let named = std::env::var_os(variable).map(PathBuf::from);
        named.filter(|path| path.is_absolute()).unwrap_or_else(|| home.join(default))
    };
    Ok(match Os::CURRENT {
        Os::Linux => directory("XDG_CONFIG_HOME", ".config").join("systemd/user").join(UNIT),
        Os::MacOs => home.join(format!("Library/LaunchAgents/{LAUNCH_AGENT}.plist")),
        Os::Windows => {
            directory("APPDATA", r"AppData\Roaming").join(r"Microsoft\Windows\Start Menu\Programs\Startup\Starling.cmd")
        }
    })
}

/// The link that `systemctl --user enable` would make. That command needs a running user manager.
fn enabling_link(unit: &Path) -> PathBuf {
    unit.with_file_name("default.target.wants").join(UNIT)
}

/// Installs or replaces the entry for `command`, and returns its file. macOS writes the command's output to `log`.
///
/// # Errors
/// If a word has a control character, or the file cannot be written.
pub fn install(command: &[&str], log: &Path) -> io::Result<PathBuf> {
    if let Some(word) = command.iter().find(|word| word.contains(char::is_control)) {
        return Err(io::Error::other(format!("expected a path without control characters, got {word:?}")));
    }
    let text = match Os::CURRENT {
        Os::Linux => systemd_unit(command),
        Os::MacOs => launch_agent(command, &log.to_string_lossy()),
        Os::Windows => startup_script(command),
    };
    let path = entry_path()?;
    fs::create_dir_all(path.with_file_name(""))?;
    fs::write(&path, text)?;
    let link = enabling_link(&path);
    if Os::CURRENT == Os::Linux && !link.is_symlink() {
        fs::create_dir_all(link.with_file_name(""))?;
        files::symlink(&path, link)?;
    }
    Ok(path)
}

/// Removes the entry, and returns its file if there was one.
///
/// # Errors
/// If the file cannot be removed.
pub fn uninstall() -> io::Result<Option<PathBuf>> {
    let path = entry_path()?;
    let existed = path.exists();
    for file in [enabling_link(&path), path.clone()] {
        if file.symlink_metadata().is_ok() {
            fs::remove_file(file)?;
        }
    }
    Ok(existed.then_some(path))
}

fn systemd_unit(command: &[&str]) -> String {
    let quote = |word: &&str| format!(" \"{}\"", word.replace('\\', r"\\").replace('"', "\\\"").replace('%', "%%"));
    let words: String = command.iter().map(quote).collect();
    // systemd refuses quotes in a program's path, so a shell starts it. The colon turns off the expansion of variables.
    format!(
        r#"[Unit]
Description=Starling node

[Service]
Type=notify
ExecStart=:/bin/sh -c 'exec "$@"' starling{words}
TimeoutStartSec=infinity
TimeoutStopSec=60
KillMode=mixed
OOMPolicy=continue
Restart=on-failure
RestartSec=5
RestartPreventExitStatus=2

[Install]
WantedBy=default.target
"#
    )
}

/// Without a `ProcessType`, launchd throttles the command's use of the CPU and the disk.
fn launch_agent(command: &[&str], log: &str) -> String {
    let string = |text: &str| {
        format!("<string>{}</string>", text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"))
    };
    let words: String = command.iter().map(|word| string(word)).collect();
    let log = string(log);
    format!(
        r#"<?xml version="1.0" encoding="UTF-8"?>
<plist version="1.0"><dict>
  <key>Label</key><string>{LAUNCH_AGENT}</string>
  <key>ProgramArguments</key><array>{words}</array>
  <key>RunAtLoad</key><true/>
  <key>KeepAlive</key><dict><key>SuccessfulExit</key><false/></dict>
  <key>ProcessType</key><string>Interactive</string>
  <key>ThrottleInterval</key><integer>60</integer>
  <key>StandardErrorPath</key>{log}
</dict></plist>
"#
    )
}

fn startup_script(command: &[&str]) -> String {
    // Paths have no quotation marks on Windows, but a final backslash would escape the closing one.
    let quote =
        |word: &&str| format!(" \"{}{}\"", word.replace('%', "%%"), if word.ends_with('\\') { "." } else { "" });
    let words: String = command.iter().map(quote).collect();
    format!("@chcp 65001 >nul\r\n@start \"Starling\" /min{words}\r\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_stay_text_on_windows_and_macos() {
        let script = startup_script(&[r"C:\100% R&D\starling.exe", r"D:\"]);
        assert!(script.trim_end().ends_with(r#"/min "C:\100%% R&D\starling.exe" "D:\.""#), "{script}");
        let agent = launch_agent(&["/R&D/</string>", "run"], "log");
        assert!(agent.contains("<array><string>/R&amp;D/&lt;/string&gt;</string><string>run</string></array>"));
        assert!(agent.contains("<key>ProcessType</key><string>Interactive</string>"));
    }

    #[cfg(windows)]
    #[test]
    fn windows_runs_the_startup_script() {
        let directory = tempfile::Builder::new().prefix("100% Bob's ").tempdir_in(r"C:\").unwrap();
        let program = directory.path().join("tests.exe");
        let log = directory.path().join("log");
        fs::copy(std::env::current_exe().unwrap(), &program).unwrap();
        let script = startup_script(&[program.to_str().unwrap(), "--list", "--logfile", log.to_str().unwrap()]);
        fs::write(directory.path().join("entry.cmd"), script.replace("/min", "/wait /b")).unwrap();
        std::process::Command::new("cmd").args(["/c", "entry.cmd"]).current_dir(directory.path()).status().unwrap();
        assert!(log.exists());
    }
}
