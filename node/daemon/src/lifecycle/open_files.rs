//! Limits of open files, most of which are connections: callers cannot take the descriptors that the store needs.

use crate::config::settings::RunSettings;
use crate::http::CONNECTIONS_MAX;
use starling_mesh::Limits;

/// Files of the node itself: the store's 128, its logs, listening sockets, and the runtime's.
const OWN: usize = 256;
/// Three pipes of a program, and the descriptor that tells of its end. In a sandbox each of its calls takes three more,
/// but most wait for the model one at a time.
const PER_AGENT: usize = 4;

/// HTTP connections of a port: `most`, or half of the files that may be open, if that is less.
pub(crate) fn connections(most: usize) -> usize {
    allowed().map_or(most, |files| most.min(files / 2))
}

/// Warns if the limit of open files is lower than `settings` can need.
pub(crate) fn warn_if_few(settings: &RunSettings) {
    let agents = settings.agent.as_ref().map_or(0, |agent| agent.slots * PER_AGENT);
    let wanted = OWN + CONNECTIONS_MAX + Limits::default().connections + agents;
    if let Some(allowed) = allowed().filter(|allowed| *allowed < wanted) {
        tracing::warn!(
            allowed,
            wanted,
            http_connections = connections(CONNECTIONS_MAX),
            "few files may be open here, connections included; where many agents call this node, raise the hard limit: \
             `ulimit -Hn`, `LimitNOFILE=` of a service, `docker run --ulimit nofile=`"
        );
    }
}

fn allowed() -> Option<usize> {
    starling_machine::open_files().ok().map(|files| usize::try_from(files).unwrap_or(usize::MAX))
}
