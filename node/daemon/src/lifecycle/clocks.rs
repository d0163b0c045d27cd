//! The clock of the node that gave a ticket. It decides whether the ticket has expired, since it set the ticket's end.

use futures::future::select_ok;
use starling_api::units::show_time;
use starling_api::wall_clock;
use starling_bootstrap::ticket::Ticket;
use starling_mesh::Mesh;
use starling_protocol::codec::{decode, encode};
use starling_protocol::wire::{CALL_LEN_BYTES_MAX, ModelsCall, ModelsReply, Service};
use starling_protocol::words::count;
use starling_protocol::{NodeId, Timestamp};
use starling_transport::Transport;
use std::time::Duration;

/// Clocks that differ by less are not worth a warning; it is also the doctor's limit.
const APART_MIN: Duration = Duration::from_secs(60);

/// This machine's time and the inviting node's, read together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Clocks {
    pub here: Timestamp,
    /// `None` if no node of the ticket told its time.
    pub inviter: Option<(NodeId, Timestamp)>,
}

impl Clocks {
    /// This machine's clock alone.
    #[must_use]
    pub fn local(here: Timestamp) -> Self {
        Self { here, inviter: None }
    }

    /// Asks the nodes of `ticket` for their time, for at most `limit`. `mesh` must know their addresses.
    pub async fn read(mesh: &Mesh, ticket: &Ticket, limit: Duration) -> Self {
        let ask = |peer: NodeId| {
            Box::pin(async move {
                let reply = mesh.call(peer, Service::Models, encode(&ModelsCall::List).into(), limit).await?;
                let reply: ModelsReply = decode("models reply", &reply, CALL_LEN_BYTES_MAX)?;
                anyhow::Ok((peer, reply.now))
            })
        };
        let asked: Vec<_> =
            ticket.nodes.iter().map(|(peer, _)| *peer).filter(|p| *p != mesh.local()).map(ask).collect();
        let inviter = if asked.is_empty() { None } else { select_ok(asked).await.ok().map(|(told, _others)| told) };
        Self { here: wall_clock(), inviter }
    }

    /// The time by which the ticket is judged.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.inviter.map_or(self.here, |(_, there)| there)
    }

    /// How the two clocks differ, if they do.
    #[must_use]
    pub fn difference(&self) -> Option<String> {
        let (inviter, there) = self.inviter?;
        let seconds = self.here.0.abs_diff(there.0) / 1000;
        let by = match seconds {
            _ if seconds < APART_MIN.as_secs() => return None,
            ..7200 => count((seconds + 30) / 60, "minute"),
            _ => count((seconds + 1800) / 3600, "hour"),
        };
        let side = if self.here > there { "ahead of" } else { "behind" };
        let (inviter, here, there) = (inviter.short(), show_time(self.here), show_time(there));
        Some(format!("this machine's clock ({here}) is {by} {side} that of the inviting node {inviter} ({there})"))
    }

    /// What to add to the refusal of an expired ticket, if a clock is or may be wrong.
    pub(super) fn caveat(&self) -> String {
        if self.inviter.is_some() {
            return self.difference().map(|difference| format!("; {difference}")).unwrap_or_default();
        }
        let here = show_time(self.here);
        format!("; the inviting node did not tell its time, so this machine's clock decided, which shows {here}")
    }
}
