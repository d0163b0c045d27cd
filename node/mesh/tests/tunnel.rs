//! Peers that come through a WebSocket.

use crate::common::*;
use bytes::Bytes;
use starling_mesh::MeshConfig;
use starling_protocol::wire::{DialFailure, Service};
use starling_transport::Transport;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

#[tokio::test]
async fn chunks_pass_a_websocket_whose_peer_does_not_count_as_local() {
    let listen = vec!["/ip4/127.0.0.1/tcp/0/ws".parse().unwrap()];
    let owner = start(MeshConfig { listen, ..config(1, Over::Tcp) }).await;
    let guest = start_with(2, Over::Tcp, &owner).await;
    let chunk = guest.mesh.call(owner.id(), Service::Blobs, Bytes::from_static(b"chunk"), 3 * LIMIT).await.unwrap();
    assert_eq!(chunk.len(), 1 << 20);
    until("the owner knows its guest", || owner.mesh.is_connected(guest.id())).await;
    owner.mesh.add_addresses(guest.id(), &["/ip4/127.0.0.1/tcp/1".into(), "/ip4/127.0.0.1/udp/1/quic-v1".into()]);
    assert_eq!(owner.mesh.peers().addresses(guest.id()), []);
    stop(vec![owner, guest]).await;
}

#[tokio::test]
async fn a_web_page_in_the_place_of_a_node_is_named() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            socket.read_buf(&mut Vec::with_capacity(1024)).await.unwrap();
            socket.write_all(b"HTTP/1.1 302 Found\r\nLocation: /login\r\n\r\n").await.unwrap();
        }
    });
    let (node, peer) = (start(config(1, Over::Tcp)).await, config(2, Over::Tcp).identity.node_id());
    let address = format!("/ip4/127.0.0.1/tcp/{}/ws", at.port()).parse().unwrap();
    let error = node.mesh.connect(peer, vec![address]).await.unwrap_err().to_string();
    let expected = format!("the tunnel {at} opened no WebSocket: it answered with a web page: 302 Found");
    assert!(error.contains(&expected), "{error}");
    assert_eq!(node.mesh.reachability()[0].kind, DialFailure::Tunnel);
    stop(vec![node]).await;
}
