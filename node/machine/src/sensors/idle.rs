//! The time since the last input from a keyboard or a mouse.

use std::time::Duration;

/// The time for which the desktop has told logind that it is idle; `None` without logind or a seat.
#[cfg(target_os = "linux")]
#[must_use]
pub fn idle_time() -> Option<Duration> {
    if !std::path::Path::new("/run/systemd/seats/seat0").exists() {
        return None;
    }
    let words = ["show-seat", "seat0", "--property=IdleHint", "--property=IdleSinceHint"];
    let mut command = std::process::Command::new("loginctl");
    // systemd's programs would report their own errors to the manager of this node's service.
    command.env_remove("NOTIFY_SOCKET");
    let output = command.args(words).env("SYSTEMD_BUS_TIMEOUT", "1").output().ok()?;
    parse_seat(&String::from_utf8_lossy(&output.stdout), std::time::UNIX_EPOCH.elapsed().ok()?)
}

#[cfg(target_os = "linux")]
fn parse_seat(properties: &str, now: Duration) -> Option<Duration> {
    let value = |key: &str| properties.lines().find_map(|line| line.strip_prefix(key));
    if value("IdleHint=")? == "no" {
        return Some(Duration::ZERO);
    }
    Some(now.saturating_sub(Duration::from_micros(value("IdleSinceHint=")?.parse().ok()?)))
}

/// The time since the last input in this process's login session.
#[cfg(windows)]
#[must_use]
pub fn idle_time() -> Option<Duration> {
    use windows_sys::Win32::System::SystemInformation::GetTickCount;
    use windows_sys::Win32::UI::Input::KeyboardAndMouse::{GetLastInputInfo, LASTINPUTINFO};
    let mut input = LASTINPUTINFO::default();
    input.cbSize = crate::win32::size(&input);
    // SAFETY: the first call writes at most the size that the structure states, and the second takes nothing.
    unsafe { (GetLastInputInfo(&raw mut input) != 0).then(|| between_ticks(input.dwTime, GetTickCount())) }
}

/// Windows' tick count wraps after 49 days, and an input may have a slightly later one than the present.
#[cfg(any(windows, test))]
fn between_ticks(input: u32, now: u32) -> Duration {
    const AHEAD_MAX_MS: u32 = 60_000;
    if input.wrapping_sub(now) < AHEAD_MAX_MS {
        return Duration::ZERO;
    }
    Duration::from_millis(now.wrapping_sub(input).into())
}

/// The time since the last event of any input device.
#[cfg(target_os = "macos")]
#[must_use]
pub fn idle_time() -> Option<Duration> {
    const HID_SYSTEM_STATE: i32 = 1;
    const ANY_INPUT_EVENT: u32 = u32::MAX;
    #[link(name = "CoreGraphics", kind = "framework")]
    unsafe extern "C" {
        safe fn CGEventSourceSecondsSinceLastEventType(state: i32, event: u32) -> f64;
    }
    Duration::try_from_secs_f64(CGEventSourceSecondsSinceLastEventType(HID_SYSTEM_STATE, ANY_INPUT_EVENT)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tick_count_may_wrap_or_step_back() {
        assert_eq!(between_ticks(u32::MAX - 999, 2000), Duration::from_secs(3));
        assert_eq!(between_ticks(2015, 2000), Duration::ZERO);
        assert_eq!(between_ticks(0, 3_000_000_000), Duration::from_secs(3_000_000));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_seat_is_idle_only_while_logind_says_so() {
        let idle_s = |text| parse_seat(text, Duration::from_secs(100)).map(|idle| idle.as_secs());
        assert_eq!(idle_s("IdleHint=yes\nIdleSinceHint=40000000\n"), Some(60));
        assert_eq!(idle_s("IdleHint=no\nIdleSinceHint=40000000\n"), Some(0));
        assert_eq!(idle_s(""), None);
    }
}
