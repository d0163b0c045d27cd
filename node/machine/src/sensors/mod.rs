//! Whether the machine's owner needs it: the battery, the last input, and running programs. All functions block.

mod idle;

pub use idle::idle_time;

use starship_battery::{Manager, State};
use std::ffi::OsStr;
use sysinfo::{ProcessRefreshKind, ProcessStatus, ProcessesToUpdate, System, UpdateKind};

/// Linux cuts the name of a process to this length.
const PROCESS_NAME_LEN_BYTES_MAX: usize = 15;

/// Whether a battery of the machine itself is discharging; `None` if the system reports no such battery.
#[must_use]
pub fn is_on_battery() -> Option<bool> {
    let batteries = Manager::new().ok()?.batteries().ok()?.flatten();
    batteries.map(|battery| is_draining(battery.state())).max()
}

/// On Windows, a battery that discharges below its critical level is reported as empty.
fn is_draining(state: State) -> bool {
    matches!(state, State::Discharging | State::Empty)
}

/// Those of `programs` that are running. Letter case, directories and the suffix `.exe` are ignored.
#[must_use]
pub fn running_programs(programs: &[String]) -> Vec<String> {
    if programs.is_empty() {
        return Vec::new();
    }
    // Only Linux needs the command line, for long names and for games under Wine.
    let command_line = if cfg!(target_os = "linux") { UpdateKind::Always } else { UpdateKind::Never };
    let details = ProcessRefreshKind::nothing().without_tasks().with_cmd(command_line);
    // A table that is kept would miss the new name of a launcher that has replaced itself with the game.
    let mut system = System::new();
    system.refresh_processes_specifics(ProcessesToUpdate::All, true, details);
    let is_running = |program: &&String| {
        let mut live = system.processes().values().filter(|process| process.status() != ProcessStatus::Zombie);
        live.any(|process| is_process_of(program, process.name(), process.cmd().first().map(AsRef::as_ref)))
    };
    programs.iter().filter(is_running).cloned().collect()
}

fn file_name(path: &str) -> String {
    path.rsplit(['/', '\\']).next().unwrap_or(path).to_lowercase()
}

fn is_process_of(program: &str, name: &OsStr, command: Option<&OsStr>) -> bool {
    let program = file_name(program);
    let is_same = |other: &OsStr| {
        file_name(&other.to_string_lossy()).trim_end_matches(".exe") == program.trim_end_matches(".exe")
    };
    let is_cut =
        name.len() == PROCESS_NAME_LEN_BYTES_MAX && program.starts_with(&name.to_string_lossy().to_lowercase());
    is_same(name) || command.is_some_and(is_same) || is_cut
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nearly_empty_battery_is_no_mains_power() {
        let states = [State::Discharging, State::Empty, State::Charging, State::Full, State::Unknown];
        assert_eq!(states.map(is_draining), [true, true, false, false, false]);
    }

    #[test]
    fn a_program_is_found_as_people_name_it() {
        let finds = |program, name: &str, command: &str| is_process_of(program, name.as_ref(), Some(command.as_ref()));
        assert!(finds("Game.exe", "game.EXE", ""));
        assert!(finds("game", "Game.exe", ""));
        assert!(finds(r"C:\Program Files\My Game.exe", "My Game.exe", ""));
        assert!(finds("Cyberpunk2077.exe", "GameThread", r"Z:\games\bin\Cyberpunk2077.exe"));
        assert!(finds("a-script-with-a-long-name", "a-script-with-a", "/bin/sh"));
        assert!(!finds("game", "gamemoded", "/game/gamemoded"));
        assert!(!finds("gamescope", "game", "game"));
    }

    #[test]
    fn this_program_runs_and_a_made_up_one_does_not() {
        let own = std::env::current_exe().unwrap().display().to_string();
        assert_eq!(running_programs(&["no such game.exe".into(), own.clone()]), [own]);
    }

    #[cfg(windows)]
    #[test]
    fn windows_answers_every_call() {
        let idle = idle_time().unwrap();
        eprintln!("idle for {idle:?}, on battery: {:?}", is_on_battery());
        assert!(idle.as_secs() <= System::uptime() + 1);
        assert!(crate::awake::StayAwake::request().unwrap().is_held());
    }
}
