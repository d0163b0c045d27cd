//! The agreement of clients that the next step should begin, in jobs whose collection rule asks for it.
//!
//! A *client* here is the agent name in a rollout, as in AgentJet's swarm, and not a node.

use super::groups::Groups;
use crate::collection::{ClientBacklog, CollectionRule};
use crate::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A step does not wait for a client that has ended no episode for this long.
const SILENT_AFTER: Duration = Duration::from_secs(600);
/// A rollout with this metric at 0 gives its client no say in when a step begins.
pub const CLIENT_ACTIVE_METRIC: &str = "declare_client_active";

/// Which clients agree, and when each was last heard.
#[derive(Debug, Default)]
pub(crate) struct Agreement {
    agreeing: BTreeSet<String>,
    /// When the last rollout of each client came in. This is the ledger's time, as the clients' clocks may be wrong.
    last_heard: BTreeMap<String, Timestamp>,
}

/// The clients with rollouts that wait for a step, each with whether it must agree.
fn clients_with_rollouts(groups: &Groups) -> BTreeMap<&str, bool> {
    let mut clients = BTreeMap::<&str, bool>::new();
    for record in groups.outside_batch().flat_map(|(_, group)| group.records()) {
        let is_active = record.metrics.get(CLIENT_ACTIVE_METRIC).is_none_or(|active| *active > 0.0);
        *clients.entry(&record.agent).or_default() |= is_active;
    }
    clients
}

impl Agreement {
    pub(crate) fn note_rollout(&mut self, now: Timestamp, client: String) {
        self.last_heard.insert(client, now);
    }

    /// Notes the consent of those `clients` that have rollouts for the next step.
    pub(crate) fn note_consent(&mut self, clients: &[String], groups: &Groups) {
        let known = clients_with_rollouts(groups);
        self.agreeing.extend(clients.iter().filter(|client| known.contains_key(client.as_str())).cloned());
    }

    /// Whether the next step may begin under `rule`.
    pub(crate) fn is_reached(&self, now: Timestamp, rule: CollectionRule, groups: &Groups) -> bool {
        let clients = clients_with_rollouts(groups);
        let does_any_agree = clients.keys().any(|client| self.agreeing.contains(*client));
        let is_awaited = |(client, must_agree): (&str, bool)| {
            let last_heard = self.last_heard.get(client).copied().unwrap_or_default();
            must_agree && now.since(last_heard) < SILENT_AFTER && !self.agreeing.contains(client)
        };
        match rule {
            CollectionRule::AnyClientAgrees => does_any_agree,
            CollectionRule::AllClientsAgree => does_any_agree && !clients.into_iter().any(is_awaited),
            CollectionRule::Groups | CollectionRule::InformativeGroups | CollectionRule::Episodes => false,
        }
    }

    /// The clients with rollouts for the next step, sorted by name.
    pub(crate) fn clients(&self, groups: &Groups) -> Vec<ClientBacklog> {
        let backlog = |(name, must_agree): (&str, bool)| ClientBacklog {
            name: name.to_owned(),
            must_agree,
            agrees: self.agreeing.contains(name),
        };
        clients_with_rollouts(groups).into_iter().map(backlog).collect()
    }

    /// Starts anew after a step: earlier consent is void, and silent clients are forgotten.
    pub(crate) fn reset(&mut self, now: Timestamp) {
        self.agreeing.clear();
        self.last_heard.retain(|_, heard_at| now.since(*heard_at) < SILENT_AFTER);
    }
}
