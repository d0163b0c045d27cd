//! What the user of this system does about common problems, for messages.

use crate::Os;
use std::path::Path;

/// A whole sentence.
pub const SET_CLOCK: &str = match Os::CURRENT {
    Os::Linux => "Set the clock: `sudo timedatectl set-ntp true`.",
    Os::MacOs => "Set the clock: `sudo systemsetup -setusingnetworktime on`.",
    Os::Windows => "Set the clock: Settings, Time & language, Date & time, Sync now.",
};

/// The command that lists the programs that listen.
pub const LIST_PORTS: &str = match Os::CURRENT {
    Os::Linux => "`ss -tulpn`",
    Os::MacOs => "`lsof -nP -i`",
    Os::Windows => "`netstat -ano`",
};

/// Why the system may deny a port that no program uses.
pub const DENIED_PORTS: &str = match Os::CURRENT {
    Os::Linux | Os::MacOs => "ports below 1024 need root",
    Os::Windows => {
        "Windows reserves the ports in `netsh interface ipv4 show excludedportrange tcp`, and those for `udp`"
    }
};

pub const OPEN_FIREWALL: &str = match Os::CURRENT {
    Os::Linux => "`sudo ufw allow 4001/udp`",
    Os::MacOs => "allow starling in System Settings, Network, Firewall, Options",
    Os::Windows => "add starling.exe in Windows Security, under \"Allow an app through firewall\"",
};

/// Where a Vulkan driver comes from.
pub const VULKAN_DRIVER: &str = match Os::CURRENT {
    Os::Linux => "Debian: libvulkan1, and mesa-vulkan-drivers or NVIDIA's driver",
    Os::MacOs => "Metal takes its place on macOS, and is a part of the system",
    Os::Windows => "install the graphics driver from NVIDIA's, AMD's or Intel's website",
};

/// The command that keeps other users from reading `file`.
#[must_use]
pub fn make_private(file: &Path) -> String {
    let file = file.display();
    match Os::CURRENT {
        Os::Linux | Os::MacOs => format!("`chmod 600 {file}`"),
        Os::Windows => format!("`icacls \"{file}\" /inheritance:r /grant:r \"%USERNAME%:F\"` in the Command Prompt"),
    }
}

/// What to do if listening failed with this error, in parentheses after a space; empty if nothing is known.
#[must_use]
pub fn for_port(error: &std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::AddrInUse => format!(" ({LIST_PORTS} shows which program uses it)"),
        std::io::ErrorKind::PermissionDenied => format!(" ({DENIED_PORTS})"),
        _ => String::new(),
    }
}
