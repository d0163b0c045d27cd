//! The bubblewrap of this machine: its options, and the meaning of its error messages.

use std::process::Command;
use std::sync::OnceLock;

/// Whether it accepts `--size`: 0.7 does, Ubuntu 22.04 has 0.6.1; nor does one that is installed setuid. bubblewrap
/// reads its options in order, so it refuses this one before it prints its version.
pub(crate) fn takes_size() -> bool {
    static TAKES_SIZE: OnceLock<bool> = OnceLock::new();
    *TAKES_SIZE.get_or_init(|| {
        let asked = Command::new("bwrap").args(["--size", "65536", "--version"]).output();
        asked.is_ok_and(|answer| answer.status.success())
    })
}

/// Words of error messages, with the remedy.
const KNOWN: [(&str, &str); 8] = [
    ("(os error 2)", "install it: `sudo apt install bubblewrap` or `sudo dnf install bubblewrap`"),
    ("Unknown option", "this bubblewrap is too old: 0.4 or a later one is needed"),
    ("loopback: Failed RTM_NEWADDR", APPARMOR),
    ("setting up uid map: Permission denied", APPARMOR),
    ("No permissions to creat", NAMESPACES),
    ("Creating new namespace failed", NAMESPACES),
    ("Failed to make / slave", CONTAINER),
    ("Can't mount proc", CONTAINER),
];

/// Ubuntu's own remedy, for one program; `kernel.apparmor_restrict_unprivileged_userns=0` would allow it to all.
const APPARMOR: &str = "AppArmor keeps user namespaces from it, as on Ubuntu 24.04, which has a profile that allows them: \
    `sudo apt install apparmor-profiles`, `sudo cp /usr/share/apparmor/extra-profiles/bwrap-userns-restrict /etc/apparmor.d/`, \
    `sudo systemctl reload apparmor`";

const NAMESPACES: &str = "this user may make no user namespaces: `sudo sysctl -w kernel.unprivileged_userns_clone=1`, and \
    `user.max_user_namespaces` above 0; in a container, start that with `--security-opt seccomp=unconfined \
    --security-opt apparmor=unconfined --security-opt systempaths=unconfined`";

const CONTAINER: &str = "the container around this node forbids it: start that with `--security-opt seccomp=unconfined \
    --security-opt apparmor=unconfined --security-opt systempaths=unconfined`, with Podman `--security-opt unmask=ALL`";

/// The message `said`, with the remedy if it is known.
pub(crate) fn explained(message: &str) -> String {
    match KNOWN.iter().find(|(words, _)| message.contains(words)) {
        Some((_, advice)) => format!("{message} ({advice})"),
        None => message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_refusals_come_with_what_to_do() {
        for (message, advice) in [
            ("bwrap: loopback: Failed RTM_NEWADDR: Operation not permitted", "bwrap-userns-restrict"),
            ("bwrap: setting up uid map: Permission denied", "bwrap-userns-restrict"),
            ("bwrap: Unknown option --info-fd", "0.4 or a later one"),
            ("bwrap: No such file or directory (os error 2)", "apt install bubblewrap"),
        ] {
            let explained = explained(message);
            assert!(explained.starts_with(message) && explained.contains(advice), "{explained}");
        }
        assert_eq!(explained("bwrap: something else"), "bwrap: something else");
    }
}
