//! Asks the kernel for the one socket, as `ss` does. The time does not grow with the number of sockets.

use netlink_packet_core::{NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{AF_INET, AF_INET6, IPPROTO_TCP};
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, InetResponseHeader, SocketId, StateFlags};
use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_SOCK_DIAG;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::{fs, io};

/// The id of this process's user. `None` if it is the id that a user namespace shows for all users outside of it.
static USER: LazyLock<Option<u32>> = LazyLock::new(|| {
    // SAFETY: `geteuid` takes nothing and cannot fail.
    let user = unsafe { libc::geteuid() };
    let overflow = fs::read_to_string("/proc/sys/kernel/overflowuid").ok().and_then(|id| id.trim().parse().ok());
    let maps_all = |map: String| map.split_whitespace().eq(["0", "0", "4294967295"]);
    (user != overflow.unwrap_or(65534) || fs::read_to_string("/proc/self/uid_map").is_ok_and(maps_all)).then_some(user)
});

pub(super) fn is_own_user([client, server]: [SocketAddr; 2]) -> io::Result<bool> {
    let user =
        USER.ok_or_else(|| io::Error::other("this user namespace shows all other users under this user's id"))?;
    // A closed socket has no inode and is reported as root's. In place of a missing one the kernel reports a listener.
    let is_open = |found: &InetResponseHeader| found.inode != 0 && found.socket_id.destination_port == server.port();
    Ok(find(client, server)?.filter(is_open).is_some_and(|found| found.uid == user))
}

fn find(client: SocketAddr, server: SocketAddr) -> io::Result<Option<InetResponseHeader>> {
    let mut request = NetlinkMessage::from(SockDiagMessage::InetRequest(InetRequest {
        family: if client.is_ipv4() { AF_INET } else { AF_INET6 },
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::empty(),
        states: StateFlags::all(),
        socket_id: SocketId {
            source_address: client.ip(),
            source_port: client.port(),
            destination_address: server.ip(),
            destination_port: server.port(),
            interface_id: 0,
            // Any socket with these addresses.
            cookie: [0xff; 8],
        },
    }));
    request.header.flags = NLM_F_REQUEST;
    request.finalize();
    let mut bytes = vec![0; request.buffer_len()];
    request.serialize(&mut bytes);

    let socket = Socket::new(NETLINK_SOCK_DIAG)?;
    socket.connect(&netlink_sys::SocketAddr::new(0, 0))?;
    socket.send(&bytes, 0)?;
    let (reply, _kernel) = socket.recv_from_full()?;
    match NetlinkMessage::deserialize(&reply).map_err(io::Error::other)?.payload {
        NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(found)) => Ok(Some(found.header)),
        NetlinkPayload::Error(error) if error.to_io().kind() != io::ErrorKind::NotFound => Err(error.to_io()),
        _ => Ok(None),
    }
}
