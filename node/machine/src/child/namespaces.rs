//! A listener inside a bubblewrap sandbox's network namespace, and the way into a cgroup.

use super::sys::succeeded;
use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::net::TcpListener;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// `_IO(0xb7, 1)`, ioctl_ns(2).
const NS_GET_USERNS: libc::Ioctl = 0xb701;

/// Makes `command` enter the cgroup with this directory before its program starts.
///
/// # Errors
/// If this user may not write to the cgroup.
pub fn enter_cgroup(command: &mut Command, cgroup: &Path) -> io::Result<()> {
    let processes = File::options().write(true).open(cgroup.join("cgroup.procs"))?;
    // SAFETY: the closure only calls `write`, which is async-signal-safe. The id 0 means the writer itself.
    unsafe { command.pre_exec(move || (&processes).write_all(b"0")) };
    Ok(())
}

/// Holds a ready sandbox back until the node listens in it.
#[derive(Debug)]
pub struct SandboxGate {
    /// The pipe for bubblewrap's report.
    info: (PipeReader, PipeWriter),
    /// The pipe that bubblewrap waits for.
    block: (PipeReader, PipeWriter),
}

impl SandboxGate {
    /// Adds its options to `bubblewrap`.
    ///
    /// # Errors
    /// The system's error.
    pub fn attach(bubblewrap: &mut Command) -> io::Result<Self> {
        let gate = Self { info: io::pipe()?, block: io::pipe()? };
        let (info, block) = (gate.info.1.as_raw_fd(), gate.block.0.as_raw_fd());
        bubblewrap.args(["--info-fd", &info.to_string(), "--block-fd", &block.to_string()]);
        // SAFETY: `fcntl` is async-signal-safe, and the closure allocates nothing.
        unsafe {
            bubblewrap
                .pre_exec(move || [info, block].iter().try_for_each(|fd| succeeded(libc::fcntl(*fd, libc::F_SETFD, 0))))
        };
        Ok(gate)
    }

    /// Listens on `port` in the started sandbox, and then lets its program begin. `first_process` finds the id of the
    /// sandbox's first process in bubblewrap's report.
    ///
    /// # Errors
    /// If the sandbox was not made, or cannot be entered.
    pub fn open(self, port: u16, first_process: fn(&str) -> Option<u64>) -> io::Result<TcpListener> {
        let Self { info: (report, reporting), block: (waiting, _held_until_return) } = self;
        drop((reporting, waiting));
        let process = first_process(&io::read_to_string(report)?);
        listen_inside(process.ok_or_else(|| io::Error::other("the sandbox was not made"))?, port)
    }
}

/// Listens on `port` in the network namespace of `process`.
///
/// Only a process with a single thread may enter another's user namespace, so a child does it. It shares this
/// process's table of descriptors, and what it opened is here when it has ended.
fn listen_inside(process: u64, port: u16) -> io::Result<TcpListener> {
    let network = File::open(format!("/proc/{process}/ns/net"))?;
    // SAFETY: an ioctl without an argument; it returns a new descriptor or -1.
    let owner = unsafe { libc::ioctl(network.as_raw_fd(), NS_GET_USERNS) };
    if owner == -1 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new and nobody else has it.
    let owner = unsafe { OwnedFd::from_raw_fd(owner) };
    let (mut answer, tell) = io::pipe()?;
    let (owner_fd, network_fd, tell_fd) = (owner.as_raw_fd(), network.as_raw_fd(), tell.as_raw_fd());
    let flags = libc::c_long::from(libc::CLONE_FILES | libc::SIGCHLD);
    // SAFETY: as fork, but for the descriptors. Until `_exit` the child makes plain system calls only and allocates
    // nothing.
    let child = unsafe { libc::syscall(libc::SYS_clone, flags, 0, 0, 0, 0) };
    match child {
        -1 => return Err(io::Error::last_os_error()),
        0 => {
            let result = listen_as_child(owner_fd, network_fd, port).to_ne_bytes();
            // SAFETY: the bytes live across the call; `_exit` runs nothing of this process.
            unsafe {
                libc::write(tell_fd, result.as_ptr().cast(), result.len());
                libc::_exit(0)
            }
        }
        _ => {}
    }
    let mut result = [0; size_of::<i32>()];
    // The child has no copy of the pipe's end but this process's own, so a child that died is not the end of input.
    let child = libc::pid_t::try_from(child).map_err(io::Error::other)?;
    // SAFETY: the child is ours, and nobody else waits for it.
    unsafe { libc::waitpid(child, std::ptr::null_mut(), 0) };
    (&tell).write_all(&[0; size_of::<i32>()])?;
    answer.read_exact(&mut result)?;
    match i32::from_ne_bytes(result) {
        0 => Err(io::Error::other("the process that enters the sandbox was killed")),
        // SAFETY: the child opened it and has ended; nobody else has it.
        listener @ 1.. => Ok(unsafe { TcpListener::from_raw_fd(listener) }),
        error => Err(io::Error::from_raw_os_error(-error)),
    }
}

/// The listener's descriptor, or an error's number below 0. Async-signal-safe.
fn listen_as_child(owner: i32, network: i32, port: u16) -> i32 {
    // The socket listens on all addresses, as the loopback device may still be down. No other process is in this
    // network.
    let address = libc::sockaddr_in {
        sin_family: libc::sa_family_t::try_from(libc::AF_INET).unwrap_or_default(),
        sin_port: port.to_be(),
        sin_addr: libc::in_addr { s_addr: libc::INADDR_ANY },
        sin_zero: [0; 8],
    };
    let length = libc::socklen_t::try_from(size_of::<libc::sockaddr_in>()).unwrap_or_default();
    // SAFETY: plain system calls; `address` lives across them.
    unsafe {
        let failed = || -*libc::__errno_location();
        if libc::setns(owner, libc::CLONE_NEWUSER) == -1 || libc::setns(network, libc::CLONE_NEWNET) == -1 {
            return failed();
        }
        let socket = libc::socket(libc::AF_INET, libc::SOCK_STREAM | libc::SOCK_CLOEXEC, 0);
        if socket == -1 {
            return failed();
        }
        if libc::bind(socket, (&raw const address).cast(), length) == -1 || libc::listen(socket, 128) == -1 {
            let error = failed();
            libc::close(socket);
            return error;
        }
        socket
    }
}
