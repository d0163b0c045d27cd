//! Options of TCP sockets that not every system has.

use std::io;
use tokio::net::TcpStream;

/// Makes `socket` use BBR, which keeps its rate where packets are lost at random. Cubic takes every loss for congestion.
///
/// # Errors
/// On other systems than Linux, and where the kernel's module `tcp_bbr` is not loaded.
pub fn use_bbr(socket: &TcpStream) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    return set_option(socket, libc::TCP_CONGESTION, b"bbr");
    #[cfg(not(target_os = "linux"))]
    unsupported(socket)
}

/// Makes writes to `socket` wait while `len_bytes` are not sent yet. The system would otherwise buffer megabytes, behind
/// which a short message has to wait.
///
/// # Errors
/// On other systems than Linux.
pub fn limit_unsent(socket: &TcpStream, len_bytes: i32) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    return set_option(socket, libc::TCP_NOTSENT_LOWAT, &len_bytes.to_ne_bytes());
    #[cfg(not(target_os = "linux"))]
    unsupported((socket, len_bytes))
}

#[cfg(target_os = "linux")]
fn set_option(socket: &TcpStream, option: libc::c_int, value: &[u8]) -> io::Result<()> {
    use std::os::fd::AsRawFd;
    let len = libc::socklen_t::try_from(value.len()).map_err(io::Error::other)?;
    // SAFETY: the descriptor is open, and the kernel only reads the `len` bytes of `value`.
    match unsafe { libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, option, value.as_ptr().cast(), len) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(not(target_os = "linux"))]
fn unsupported(_arguments: impl Sized) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
