//! Leaving in order: the node takes nothing new and hands its copies and seats to others, until nothing depends on it.

use super::Maintenance;
use starling_protocol::ModelName;
use starling_protocol::node_status::DrainReport;
use starling_protocol::record::Role;

/// A node cannot be drained.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DrainError {
    /// No other node takes rollouts and weights.
    #[error(
        "this node is the only one that holds rollouts and weights and has room: connect another server or witness first"
    )]
    OnlyHolder,
    /// No other node serves a model.
    #[error("this node is the only live server in the group of model {0}: connect another server first")]
    OnlyServer(ModelName),
}

/// Progress of the drain under way.
#[derive(Clone, Debug, Default)]
pub(super) struct Drain {
    draining: bool,
    /// Whether a whole sweep since the drain began found everything on enough other nodes.
    handed_off: bool,
    uncertain: u64,
}

impl Maintenance {
    /// Whether this node is leaving.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.drain.lock().draining
    }

    /// Begins to leave. A repeated call is harmless. The drain lasts until the node stops; started again, it takes part
    /// as before.
    ///
    /// # Errors
    /// [`DrainError`] when no node is left to take over; nothing changed then.
    pub(crate) fn begin_drain(&self) -> Result<(), DrainError> {
        let (services, node) = (&self.services, self.services.node());
        let holds =
            services.invited.has(node) && services.membership.of_record(node, |r| r.holds_rollouts()) == Some(true);
        if holds && !services.invited.takers().iter().any(|n| *n != node) {
            return Err(DrainError::OnlyHolder);
        }
        let servers = services.membership.live_with(Role::Server);
        for model in services.groups.models() {
            let members = [services.groups.voters(&model), services.groups.learners(&model)].concat();
            let server = |n| servers.contains(n) && members.contains(n) && services.invited.has_for(&model, *n);
            if server(&node) && !servers.iter().any(|n| *n != node && server(n)) {
                return Err(DrainError::OnlyServer(model));
            }
        }
        services.groups.set_draining();
        let mut drain = self.drain.lock();
        if !drain.draining {
            tracing::info!("draining: this node takes nothing new and hands off what it holds");
            *drain = Drain { draining: true, ..Drain::default() };
        }
        drop(drain);
        self.wake.notify_one();
        Ok(())
    }

    /// Progress of the drain. `busy` is this node's other work for the mesh, in words.
    pub(crate) fn drain_report(&self, busy: Vec<String>) -> DrainReport {
        let status = self.status();
        let drain = self.drain.lock().clone();
        let mut waits = busy;
        if drain.draining && !drain.handed_off {
            let why = match (&status.trouble, drain.uncertain) {
                (Some(trouble), 1..) => format!("handing off: {trouble}"),
                _ => format!("handing off: {} rollouts checked in this round", status.checked),
            };
            waits.push(why);
        }
        let groups = &self.services.groups;
        let led = self.led_models();
        let votes_in: Vec<_> =
            groups.models().into_iter().filter(|m| groups.voters(m).contains(&self.services.node())).collect();
        for model in &votes_in {
            if led.contains(model) {
                waits.push(format!("model {model}: waiting for another voter to lead, after the step under way"));
            } else if drain.draining
                && let Some(why) = groups.why_seated(model)
            {
                waits.push(format!("model {model}: {why}"));
            }
        }
        DrainReport {
            draining: drain.draining,
            done: drain.draining && waits.is_empty(),
            rollouts_handed_off: status.rollouts_restored,
            manifests_handed_off: status.manifests_restored,
            waits,
            votes_in,
        }
    }

    /// Notes a complete sweep; `leaving` when this node was leaving during all of it.
    pub(super) fn handle_swept(&self, leaving: bool, uncertain: u64) {
        let mut drain = self.drain.lock();
        if drain.draining {
            drain.uncertain = uncertain;
            drain.handed_off = leaving && uncertain == 0;
        }
    }

    fn led_models(&self) -> Vec<ModelName> {
        let groups = &self.services.groups;
        let leads = |m: &ModelName| groups.leadership(m).is_some_and(|v| v.borrow().is_self);
        groups.models().into_iter().filter(leads).collect()
    }
}
