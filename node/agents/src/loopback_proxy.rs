//! The one way out of a sandbox without a network: connections to the node's own HTTP service.
//!
//! The program sees the service under its usual address, on a loopback device of its own. The listener there is a
//! socket that the node opened in the sandbox's network namespace and keeps: no program has to run inside for it.

use std::io;
use std::net::{SocketAddr, TcpListener as StdListener};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

/// Most connections of a program at a time: a model's calls and their retries. More wait.
const CONNECTIONS_MAX: usize = 256;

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
pub(crate) fn first_process(report: &str) -> Option<u64> {
    serde_json::from_str::<serde_json::Value>(report).ok()?.get("child-pid")?.as_u64()
}
