//! Begins and ends the faults of a run.

use super::{Action, Effect, LOOK, NOTICED_WITHIN, World, profile};
use crate::event::{Event, NodeIx};
use crate::scenario::{FaultKind, Session};
use crate::sim::faults::{self, CutSet};
use crate::sim::node::Lost;
use rand::RngExt;
use starling_memory_network::LinkProfile;
use std::time::Duration;
use tokio::time::Instant;

impl World {
    pub(super) async fn begin(&mut self, i: usize) {
        let fault = self.faults[i].clone();
        match &fault.kind {
            FaultKind::Split { sides } => {
                let sides = faults::sides(sides, None, &self.nodes, &self.models[0], &mut self.rng);
                self.cut(i, CutSet::Between(sides.clone()), sides);
            }
            FaultKind::Islands { count } => {
                let sides = faults::islands(*count, self.nodes.len(), &mut self.rng);
                self.cut(i, CutSet::Between(sides.clone()), sides);
            }
            FaultKind::OneWay { from, to } => {
                let (from, to) = (self.nodes_of(from), self.nodes_of(to));
                self.cut(i, faults::one_way(&from, &to), vec![from, to]);
            }
            FaultKind::Bridge { node, sides } => {
                let bridge = self.nodes_of(std::slice::from_ref(node)).first().copied();
                let sides = faults::sides(sides, bridge, &self.nodes, &self.models[0], &mut self.rng);
                self.cut(i, CutSet::Between(sides.clone()), sides);
            }
            FaultKind::Flapping { sides, .. } => {
                let sides = faults::sides(sides, None, &self.nodes, &self.models[0], &mut self.rng);
                let set = CutSet::Between(sides.clone());
                self.record_fault(i, sides);
                self.effects.insert(i, Effect::Cut(set, None));
                self.flap(i, true);
            }
            FaultKind::Stop { nodes, away } => {
                let nodes = self.nodes_of(nodes);
                self.record_fault(i, vec![nodes.clone()]);
                for node in &nodes {
                    self.nodes[node.0 as usize].begin_stop();
                    self.after(LOOK, Action::Exit(*node));
                }
                self.bring_back(&nodes, *away);
            }
            FaultKind::Isolate { nodes } | FaultKind::Suspend { nodes } => {
                let nodes = self.nodes_of(nodes);
                nodes.iter().for_each(|node| self.ail(&fault.kind, *node, true));
                self.cut(i, faults::isolated(&nodes, self.nodes.len()), vec![nodes]);
            }
            FaultKind::Crash { nodes, power_loss, disk_lost, key_kept, torn, restored, away } => {
                let nodes = self.nodes_of(nodes);
                self.record_fault(i, vec![nodes.clone()]);
                let lost = match (disk_lost, key_kept) {
                    (false, _) if restored.is_some() => Lost::Disk,
                    (false, _) => Lost::Nothing,
                    (true, true) => Lost::Disk,
                    (true, false) => Lost::DiskAndKey,
                };
                let running: Vec<_> = nodes.iter().copied().filter(|ix| self.nodes[ix.0 as usize].is_up()).collect();
                let is_torn = *torn && lost == Lost::Nothing;
                for node in running.iter().filter(|_| is_torn) {
                    self.nodes[node.0 as usize].disk.tear(|n| self.rng.random_range(0..n));
                }
                self.crash(&nodes, *power_loss || is_torn, lost);
                let copies = self.copies.remove(&i).filter(|_| !disk_lost);
                for ix in running.iter().map(|node| node.0 as usize).filter(|_| is_torn || copies.is_some()) {
                    if let Some(copies) = &copies {
                        self.nodes[ix].disk = copies[ix].clone();
                        self.nodes[ix].disk.record_branches();
                    }
                    self.nodes[ix].disk.record_rollouts();
                }
                self.bring_back(&nodes, *away);
                if away.is_none_or(|a| a >= NOTICED_WITHIN) {
                    self.undetected_since = Some(Instant::now());
                    self.after(LOOK, Action::Look);
                }
            }
            FaultKind::MassLeave { nodes, share, away } => {
                let nodes = self.nodes_of(nodes).into_iter().filter(|n| self.nodes[n.0 as usize].is_up()).collect();
                let nodes = faults::share_of(nodes, *share, &mut self.rng);
                self.record_fault(i, vec![nodes.clone()]);
                self.crash(&nodes, false, Lost::Nothing);
                self.bring_back(&nodes, *away);
            }
            FaultKind::Join { nodes } => {
                let nodes = self.nodes_of(nodes);
                self.record_fault(i, vec![nodes.clone()]);
                for node in nodes {
                    self.start(node).await;
                }
            }
            FaultKind::Churn { nodes, session, mean, .. } => {
                let nodes = self.nodes_of(nodes);
                self.record_fault(i, vec![nodes.clone()]);
                for node in &nodes {
                    let stays = faults::session(*session, *mean, &mut self.rng);
                    self.after(stays, Action::Churn { fault: i, node: *node, leaves: true });
                }
                self.effects.insert(i, Effect::Nodes);
            }
            FaultKind::Degrade { nodes, .. }
            | FaultKind::DiskSlow { nodes, .. }
            | FaultKind::DiskFull { nodes }
            | FaultKind::DiskFails { nodes }
            | FaultKind::DiskCorrupt { nodes, .. }
            | FaultKind::ClockJump { nodes, .. }
            | FaultKind::ClockSkew { nodes, .. }
            | FaultKind::SlowDevice { nodes, .. }
            | FaultKind::Pause { nodes } => {
                let nodes = self.nodes_of(nodes);
                self.record_fault(i, vec![nodes.clone()]);
                for node in &nodes {
                    self.ail(&fault.kind, *node, true);
                }
                self.effects.insert(i, Effect::Nodes);
            }
        }
        if let Some(lasts) = fault.lasts {
            self.after(lasts, Action::End(i));
        }
    }

    fn bring_back(&mut self, nodes: &[NodeIx], away: Option<Duration>) {
        if let Some(away) = away {
            for node in nodes {
                self.after(away, Action::Restart(*node));
            }
        }
    }

    /// Begins or ends a fault of a node itself: of its disk, clock, device or links.
    fn ail(&mut self, kind: &FaultKind, ix: NodeIx, begins: bool) {
        let base = profile(&self.scenario.network);
        let node = &mut self.nodes[ix.0 as usize];
        match kind {
            FaultKind::DiskSlow { delay, .. } => node.set_disk_delay(if begins { *delay } else { Duration::ZERO }),
            FaultKind::DiskFull { .. } => node.disk.set_full(begins),
            FaultKind::DiskFails { .. } => node.disk.set_failing(begins),
            FaultKind::DiskCorrupt { values, files, .. } if begins => {
                let rng = &mut self.rng;
                node.disk.corrupt(*values, *files, |n| rng.random_range(0..n));
            }
            FaultKind::ClockJump { by_ms, .. } if begins => node.clock.jump(*by_ms),
            FaultKind::ClockSkew { rate, .. } => node.clock.set_rate(if begins { *rate } else { 1.0 }),
            FaultKind::SlowDevice { factor, .. } => node.slowness.set(if begins { *factor } else { 1.0 }),
            FaultKind::Pause { .. } => node.pause(begins),
            FaultKind::Suspend { .. } => node.set_suspended(begins),
            FaultKind::Degrade { loss, latency, bandwidth_kib_s, .. } => {
                let profile = if begins {
                    LinkProfile {
                        latency: *base.latency.start() + *latency..=*base.latency.end() + *latency,
                        loss: loss.max(base.loss),
                        bandwidth: (*bandwidth_kib_s > 0).then_some(*bandwidth_kib_s * 1024).or(base.bandwidth),
                        ..base
                    }
                } else {
                    base
                };
                self.network.set_node_profile(node.id, profile);
            }
            _ => {}
        }
    }

    pub(super) fn finish_fault(&mut self, i: usize) {
        let Some(effect) = self.effects.remove(&i) else { return };
        let groups = self.hit.remove(&i).unwrap_or_default();
        self.recorder.record(Event::Fault { kind: self.faults[i].kind.name(), begins: false, groups: groups.clone() });
        if let Effect::Cut(set, Some(cut)) = effect {
            self.cuts.heal(cut, &set, &self.nodes, &self.network);
        }
        let kind = self.faults[i].kind.clone();
        for node in groups.into_iter().flatten() {
            self.ail(&kind, node, false);
        }
    }

    pub(super) fn flap(&mut self, i: usize, cut: bool) {
        let FaultKind::Flapping { period, .. } = self.faults[i].kind else { return };
        let Some(Effect::Cut(set, now)) = self.effects.get_mut(&i) else { return };
        match (cut, now.take()) {
            (true, None) => *now = Some(self.cuts.cut(set, &self.nodes, &self.network)),
            (false, Some(is)) => self.cuts.heal(is, set, &self.nodes, &self.network),
            (_, is) => *now = is,
        }
        self.after(period / 2, Action::Flap { fault: i, cut: !cut });
    }

    pub(super) async fn churn(&mut self, i: usize, node: NodeIx, leaves: bool) {
        let FaultKind::Churn { session, mean, away, .. } = self.faults[i].kind else { return };
        if leaves && self.effects.contains_key(&i) {
            // A volunteer's machine goes to sleep: half of them have no time to sync.
            let power_loss = self.rng.random_bool(0.5);
            self.crash(&[node], power_loss, Lost::Nothing);
            let gone = faults::session(Session::Exponential, away, &mut self.rng);
            self.after(gone, Action::Churn { fault: i, node, leaves: false });
        } else if !leaves {
            self.start(node).await;
            let stays = faults::session(session, mean, &mut self.rng);
            self.after(stays, Action::Churn { fault: i, node, leaves: true });
        }
    }
}
