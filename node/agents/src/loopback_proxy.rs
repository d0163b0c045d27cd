//! The one way out of a sandbox without a network: connections to the node's own HTTP service.
//!
//! The program sees the service under its usual address, on a loopback device of its own. The listener there is a
//! socket that the node opened in the sandbox's network namespace and keeps: no program has to run inside for it.

use std::fs::File;
use std::io::{self, PipeReader, Read, Write};
use std::mem::size_of;
use std::net::{SocketAddr, TcpListener as StdListener};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

/// Most connections of a program at a time: a model's calls and their retries. More wait.
const CONNECTIONS_MAX: usize = 256;
/// `_IO(0xb7, 1)`, ioctl_ns(2).
const NS_GET_USERNS: libc::Ioctl = 0xb701;

/// Forwards connections until it is dropped.
#[derive(Debug)]
pub(crate) struct LoopbackProxy(JoinHandle<()>);

impl Drop for LoopbackProxy {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl LoopbackProxy {
    /// Forwards connections from `inside`, a listener in the sandbox, to `service`.
    pub(crate) fn open(inside: StdListener, service: SocketAddr) -> io::Result<Self> {
        inside.set_nonblocking(true)?;
        let inside = TcpListener::from_std(inside)?;
        Ok(Self(tokio::spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                while connections.len() >= CONNECTIONS_MAX {
                    let _ended = connections.join_next().await;
                }
                // The error concerns one connection: its peer has gone, or descriptors have run out for the moment.
                if let Ok((agent, _)) = inside.accept().await {
                    connections.spawn(pass(agent, service));
                } else {
                    tokio::time::sleep(std::time::Duration::from_millis(10)).await;
                }
                while connections.try_join_next().is_some() {}
            }
        })))
    }
}

async fn pass(mut agent: TcpStream, service: SocketAddr) {
    // If the node refuses, the program's connection ends, as it would outside of the sandbox.
    if let Ok(mut node) = TcpStream::connect(service).await {
        let _nagle = (agent.set_nodelay(true), node.set_nodelay(true));
        let _broken_or_over = tokio::io::copy_bidirectional(&mut agent, &mut node).await;
    }
}

/// Reads bubblewrap's report about a sandbox (`--info-fd`): the id of the process that owns its namespaces.
pub(crate) fn first_process(mut info: PipeReader) -> io::Result<libc::pid_t> {
    let mut text = String::new();
    info.read_to_string(&mut text)?;
    let pid =
        serde_json::from_str::<serde_json::Value>(&text).ok().and_then(|reported| reported.get("child-pid")?.as_i64());
    pid.and_then(|pid| libc::pid_t::try_from(pid).ok()).ok_or_else(|| io::Error::other("the sandbox was not made"))
}

/// Listens on `port` in the network namespace of `process`.
///
/// Only a process with a single thread may enter another's user namespace, so a child does it. It shares this
/// process's table of descriptors, and what it opened is here when it has ended.
pub(crate) fn listen_inside(process: libc::pid_t, port: u16) -> io::Result<StdListener> {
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
        listener @ 1.. => Ok(unsafe { StdListener::from_raw_fd(listener) }),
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
