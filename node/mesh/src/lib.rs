//! The mesh: `starling_core`'s [`Transport`](starling_transport::Transport) over libp2p.
//!
//! One task, the driver, owns the swarm: connections, discovery, gossip. Calls and generation streams do not pass
//! through it: a caller asks the connection for a substream and then talks to the peer itself, so that many small
//! calls cost two task switches and no lock that is held for long. See `docs/internals/mesh.md`.

mod behaviour;
mod bulk;
mod calls;
mod capacity;
mod codec;
mod config;
mod dial;
mod driver;
mod duplicate_identity;
mod error;
mod external;
mod kademlia;
mod latency;
mod links;
mod mesh;
mod nat;
mod on_connection;
mod on_discovery;
mod on_gossip;
mod probes;
mod reach;
mod relay;
mod router;
mod score;
mod shared;
mod streams;
mod substreams;
mod transports;
mod uplink;
mod upload;
mod window;

pub use config::{Limits, MeshConfig};
pub use error::MeshError;
pub use external::ExternalFault;
pub use mesh::{ConnectionReport, Mesh};
pub use reach::{Reach, is_loopback, is_relayed, is_tcp, is_tunnelled, relay_of};
pub use relay::{IsInvited, RelayReport, Relaying};
pub use transports::Proxies;
