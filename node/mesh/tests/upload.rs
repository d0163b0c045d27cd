//! The limit of what a node sends, counted outside of it.

use crate::common::{Over, config, start, start_with, stop, until};
use bytes::Bytes;
use starling_fixtures::check_timing;
use starling_mesh::MeshConfig;
use starling_protocol::wire::Service;
use starling_transport::Transport;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// 16 Mbit/s.
const UPLOAD: u64 = 2_000_000;
/// Time in which bytes are counted.
const COUNTED: Duration = Duration::from_secs(5);
const LIMIT: Duration = Duration::from_secs(60);

/// Passes TCP connections on to `to`, and counts the bytes that come back from there.
async fn counting_proxy(to: String) -> (u16, Arc<AtomicU64>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (port, counted) = (listener.local_addr().unwrap().port(), Arc::<AtomicU64>::default());
    let counter = Arc::clone(&counted);
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let far = TcpStream::connect(&to).await.unwrap();
            let ((mut near_in, mut near_out), (mut far_in, mut far_out)) = (near.into_split(), far.into_split());
            tokio::spawn(async move { tokio::io::copy(&mut near_in, &mut far_out).await });
            let counter = Arc::clone(&counter);
            tokio::spawn(async move {
                let mut bytes = vec![0; 64 << 10];
                while let Ok(n @ 1..) = far_in.read(&mut bytes).await {
                    counter.fetch_add(n as u64, Ordering::Relaxed);
                    if near_out.write_all(&bytes[..n]).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    (port, counted)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_sends_as_much_as_it_may_and_heartbeats_do_not_wait() {
    let a = start(MeshConfig { upload: Some(UPLOAD), ..config(1, Over::Tcp) }).await;
    let address: libp2p::Multiaddr = a.mesh.listening()[0].parse().unwrap();
    let port = address.to_string().rsplit('/').next().unwrap().to_owned();
    let (proxy, counted) = counting_proxy(format!("127.0.0.1:{port}")).await;
    let through = format!("/ip4/127.0.0.1/tcp/{proxy}").parse().unwrap();
    let b = start(MeshConfig { bootstrap: vec![(a.id(), vec![through])], ..config(2, Over::Tcp) }).await;
    until("they are connected through the proxy", || b.mesh.is_connected(a.id())).await;

    // The answers are as long as the requests, which are not limited.
    let asking = (0..4).map(|_| {
        let (mesh, to) = (Arc::clone(&b.mesh), a.id());
        tokio::spawn(async move {
            let body = Bytes::from(vec![7; 1 << 20]);
            while mesh.call(to, Service::Blobs, body.clone(), LIMIT).await.is_ok() {}
        })
    });
    let asking: Vec<_> = asking.collect();
    until("answers come", || counted.load(Ordering::Relaxed) > UPLOAD / 2).await;
    let (start, before) = (Instant::now(), counted.load(Ordering::Relaxed));
    let mut slowest = Duration::ZERO;
    while start.elapsed() < COUNTED {
        let asked = Instant::now();
        b.mesh.call(a.id(), Service::Raft, Bytes::from_static(b"x"), LIMIT).await.unwrap();
        slowest = slowest.max(asked.elapsed());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let rate = (counted.load(Ordering::Relaxed) - before) as f64 / start.elapsed().as_secs_f64() / UPLOAD as f64;
    eprintln!("{:.1} % of the limit; the slowest heartbeat took {slowest:?}", 100.0 * rate);
    assert!(rate <= 1.1, "{rate}");
    check_timing(rate >= 0.9, rate);
    // Each long answer takes half a second, and three others wait with it.
    check_timing(slowest < Duration::from_millis(500), format!("{slowest:?}"));
    asking.iter().for_each(tokio::task::JoinHandle::abort);
    stop(vec![a, b]).await;
}

/// Servers that fetch weights hang up whenever another peer has sent a chunk first.
#[tokio::test]
async fn answers_whose_callers_have_hung_up_do_not_block_the_uplink() {
    let a = start(MeshConfig { upload: Some(UPLOAD), ..config(1, Over::Tcp) }).await;
    let (b, c) = (start_with(2, Over::Tcp, &a).await, start_with(3, Over::Tcp, &a).await);
    let chunk = Bytes::from_static(b"chunk");
    let calls = (0..4).map(|_| b.mesh.call(a.id(), Service::Blobs, chunk.clone(), LIMIT));
    tokio::select! {
        biased;
        () = until("the answers are queued", || a.logic.seen.lock().chunks == 4) => {}
        _ = futures::future::join_all(calls) => panic!("the answers came before the calls"),
    }
    assert_eq!(c.mesh.call(a.id(), Service::Blobs, chunk, LIMIT / 2).await.unwrap().len(), 1 << 20);
    stop(vec![a, b, c]).await;
}

#[tokio::test]
async fn calls_that_nobody_polls_and_streams_that_nobody_reads_block_no_other_call() {
    let a = start(MeshConfig { upload: Some(UPLOAD), ..config(1, Over::Tcp) }).await;
    let b = start_with(2, Over::Tcp, &a).await;
    until("they are connected", || a.mesh.is_connected(b.id())).await;
    let call = || a.mesh.call(b.id(), Service::Blobs, Bytes::from_static(b"x"), LIMIT / 2);
    let mut unpolled: Vec<_> = (0..2 * starling_transport::CALLS_PER_PEER).map(|_| call()).collect();
    for call in &mut unpolled {
        assert!(futures::poll!(call).is_pending());
    }
    call().await.unwrap();
    drop(unpolled);

    // The frame comes back, and is longer than the stream's window.
    let mut unread = b.mesh.open_generate(a.id(), LIMIT).await.unwrap();
    unread.send.send(vec![0; starling_protocol::wire::FRAME_LEN_BYTES_MAX].into()).await.unwrap();
    b.mesh.call(a.id(), Service::Blobs, Bytes::from_static(b"chunk"), LIMIT / 2).await.unwrap();
    stop(vec![a, b]).await;
}
