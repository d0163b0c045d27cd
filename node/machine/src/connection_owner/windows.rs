//! Finds the socket's process in the table of connections, and then that process's user.

use super::canonical;
use netsock::family::AddressFamilyFlags;
use netsock::protocol::ProtocolFlags;
use netsock::socket::{SocketInfo, TcpSocketInfo};
use netsock::state::TcpState;
use std::io;
use std::net::SocketAddr;
use sysinfo::{Pid, Process, ProcessRefreshKind, ProcessesToUpdate, System, UpdateKind};

pub(super) fn is_own_user(ends: [SocketAddr; 2]) -> io::Result<bool> {
    // The table keeps the process id of a closed socket, which another process may have by now.
    let is_meant = |tcp: &TcpSocketInfo| {
        let found = [(tcp.local_addr, tcp.local_port), (tcp.remote_addr, tcp.remote_port)];
        tcp.state == TcpState::Established && found.map(|end| canonical(end.into())) == ends
    };
    let families = AddressFamilyFlags::IPV4 | AddressFamilyFlags::IPV6;
    let sockets = netsock::iter_sockets(families, ProtocolFlags::TCP).map_err(io::Error::other)?;
    let socket = sockets.flatten().find(|socket: &SocketInfo| socket.tcp_info().is_some_and(is_meant));
    let Some(holder) = socket.and_then(|socket| Some(socket.processes.first()?.pid)) else { return Ok(false) };
    if holder == std::process::id() {
        return Ok(true);
    }

    let (mut system, pids) = (System::new(), [holder, std::process::id()].map(Pid::from_u32));
    let users = ProcessRefreshKind::nothing().with_user(UpdateKind::Always);
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&pids), true, users);
    let [theirs, own] = pids.map(|pid| system.process(pid).and_then(Process::user_id));
    Ok(own.is_some() && theirs == own)
}
