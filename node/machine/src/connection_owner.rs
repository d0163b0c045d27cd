//! The user at the other end of a TCP connection within this machine.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(windows)]
mod windows;

use std::io;
use std::net::SocketAddr;

/// Whether this process's user holds the socket that has connected from `client` to `server`. A socket that was closed
/// belongs to nobody. Blocks the thread: for microseconds on Linux, and for milliseconds on Windows.
///
/// # Errors
/// If the system cannot tell, as on macOS, where only a search of all processes' files would find the socket.
pub fn is_own_user(client: SocketAddr, server: SocketAddr) -> io::Result<bool> {
    let ends = [client, server].map(canonical);
    cfg_select! {
        target_os = "linux" => linux::is_own_user(ends),
        windows => windows::is_own_user(ends),
        _ => {
            let _ = ends;
            Err(io::ErrorKind::Unsupported.into())
        }
    }
}

/// A dual-stack socket writes IPv4 addresses as `::ffff:a.b.c.d`.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
