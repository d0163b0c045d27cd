//! Measures how long models made no step although they could: while a quorum of the model's voters and a client were up
//! and reached each other.

use crate::event::{Event, NodeIx};
use crate::scenario::Scenario;
use serde::Serialize;
use starling_protocol::ModelName;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Faults without a length: they end as soon as they begin.
const AT_ONCE: [&str; 6] = ["crash", "stop", "mass_leave", "join", "disk_corrupt", "clock_jump"];

/// A time without a step of a model that could have made one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    pub model: ModelName,
    /// Time of its last step, or of the moment at which a quorum and a client reached each other.
    pub from: Duration,
    /// Time of its next step, or of the moment at which they no longer did.
    pub to: Duration,
}

impl Wait {
    /// Length of the wait.
    #[must_use]
    pub fn lasted(&self) -> Duration {
        self.to - self.from
    }
}

impl Serialize for Wait {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let (from_s, to_s) = (self.from.as_secs_f64(), self.to.as_secs_f64());
        serde_json::json!({ "model": self.model, "from_s": from_s, "to_s": to_s }).serialize(to)
    }
}

#[derive(Debug, Default)]
pub struct Waits {
    clients: BTreeSet<NodeIx>,
    /// Faults in force, with the nodes that they hit.
    faults: Vec<(&'static str, Vec<Vec<NodeIx>>)>,
    /// The voters of each model, in each node's view.
    voters: BTreeMap<ModelName, BTreeMap<NodeIx, Vec<NodeIx>>>,
    /// Number of steps of each model's job.
    steps: BTreeMap<ModelName, u64>,
    /// Models whose job runs.
    train: BTreeSet<ModelName>,
    /// Time since which a model could have made a step and has made none.
    since: BTreeMap<ModelName, Duration>,
    longest: Option<Wait>,
}

impl Waits {
    /// The measurement for a run of `scenario`.
    #[must_use]
    pub fn new(scenario: &Scenario) -> Self {
        let names = scenario.node_names();
        let runs_agents = |((name, group), ix): (&(String, usize), u32)| {
            let group = &scenario.nodes[*group];
            (group.role.runs_agents() && scenario.helps(name, group)).then_some(NodeIx(ix))
        };
        let clients = names.iter().zip(0..).filter_map(runs_agents).collect();
        let models = crate::sim::model_names(&scenario.job).into_iter().enumerate();
        let steps = models.map(|(nth, model)| (model, scenario.job.steps_of(nth))).collect();
        Self { clients, steps, ..Self::default() }
    }

    /// The model's job begins.
    pub fn begin(&mut self, at: Duration, model: ModelName, up: &BTreeSet<NodeIx>) {
        self.train.insert(model);
        self.look(at, up);
    }

    /// A step of the model was committed; `made` is the number of its steps.
    pub fn step(&mut self, at: Duration, model: &ModelName, made: u64) {
        self.note(at);
        if self.steps.get(model).is_some_and(|steps| made >= *steps) {
            self.train.remove(model);
            self.since.remove(model);
        } else if let Some(since) = self.since.get_mut(model) {
            *since = at;
        }
    }

    /// Takes in events that change which nodes reach each other; `up` are the nodes that run after the event.
    pub fn on_event(&mut self, at: Duration, event: &Event, up: &BTreeSet<NodeIx>) {
        match event {
            Event::Fault { kind, begins: true, groups } if !AT_ONCE.contains(kind) => {
                self.faults.push((*kind, groups.clone()));
            }
            Event::Fault { kind, begins: false, groups } => {
                if let Some(over) = self.faults.iter().position(|(k, hit)| k == kind && hit == groups) {
                    self.faults.remove(over);
                }
            }
            Event::Voters { node, model, voters } => {
                self.voters.entry(model.clone()).or_default().insert(*node, voters.clone());
            }
            Event::Started { .. } | Event::Crashed { .. } => {}
            _ => return,
        }
        self.look(at, up);
    }

    /// The model with the longest present wait, and the time of its beginning.
    #[must_use]
    pub fn now(&self) -> Option<(&ModelName, Duration)> {
        self.since.iter().min_by_key(|(_, since)| **since).map(|(model, since)| (model, *since))
    }

    /// The longest wait of the run until `at`.
    pub fn longest(&mut self, at: Duration) -> Option<Wait> {
        self.note(at);
        self.longest.clone()
    }

    fn note(&mut self, at: Duration) {
        let Some((model, from)) = self.now() else { return };
        if self.longest.as_ref().is_none_or(|longest| at - from > longest.lasted()) {
            self.longest = Some(Wait { model: model.clone(), from, to: at });
        }
    }

    /// Checks again which models can make a step.
    fn look(&mut self, at: Duration, up: &BTreeSet<NodeIx>) {
        self.note(at);
        let (able, held_up): (Vec<_>, Vec<_>) = self.train.iter().cloned().partition(|model| self.can_go_on(model, up));
        for model in held_up {
            self.since.remove(&model);
        }
        for model in able {
            self.since.entry(model).or_insert(at);
        }
    }

    /// Whether a quorum of the model's voters and a client are up and reach each other.
    fn can_go_on(&self, model: &ModelName, up: &BTreeSet<NodeIx>) -> bool {
        let reached = |node: &NodeIx| up.contains(node).then(|| self.part(*node));
        let with_clients: BTreeSet<_> = self.clients.iter().filter_map(reached).collect();
        let known = self.voters.get(model).into_iter().flatten();
        known.filter(|(node, voters)| voters.contains(node)).any(|(node, voters)| {
            let Some(part) = reached(node).filter(|part| with_clients.contains(part)) else { return false };
            voters.iter().filter_map(reached).filter(|other| *other == part).count() > voters.len() / 2
        })
    }

    /// The node's side in each fault: nodes with the same sides reach each other. A node that cannot write has a side
    /// of its own, as it can promise nothing.
    fn part(&self, node: NodeIx) -> Vec<u32> {
        let alone = 1000 + node.0;
        let place = |groups: &[Vec<NodeIx>]| (0..).zip(groups).find(|(_, side)| side.contains(&node)).map(|(i, _)| i);
        let side = |(kind, groups): &(&'static str, Vec<Vec<NodeIx>>)| match (*kind, place(groups)) {
            ("split" | "islands" | "bridge" | "flapping", side) => side.unwrap_or(alone),
            ("isolate" | "suspend" | "disk_fails" | "disk_full", Some(_)) => alone,
            ("one_way", Some(_)) if groups.iter().all(|of| of.contains(&node)) => alone,
            ("one_way", Some(side)) => 1 + side,
            _ => 0,
        };
        self.faults.iter().map(side).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn s(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    fn nodes(list: &[u32]) -> Vec<NodeIx> {
        list.iter().map(|n| NodeIx(*n)).collect()
    }

    /// Servers 0, 1 and 2 with a client, 3, whose job runs from second 1 on.
    fn three() -> (Waits, ModelName, BTreeSet<NodeIx>) {
        let model = ModelName::new("model-1".to_owned()).unwrap();
        let up: BTreeSet<_> = nodes(&[0, 1, 2, 3]).into_iter().collect();
        let mut waits = Waits { clients: nodes(&[3]).into_iter().collect(), ..Waits::default() };
        waits.steps.insert(model.clone(), 9);
        for node in nodes(&[0, 1, 2]) {
            waits.on_event(s(0), &Event::Voters { node, model: model.clone(), voters: nodes(&[0, 1, 2]) }, &up);
        }
        waits.begin(s(1), model.clone(), &up);
        (waits, model, up)
    }

    fn fault(kind: &'static str, begins: bool, groups: &[&[u32]]) -> Event {
        Event::Fault { kind, begins, groups: groups.iter().map(|of| nodes(of)).collect() }
    }

    #[test]
    fn a_cut_that_leaves_a_quorum_and_a_client_together_excuses_nothing() {
        for (kind, groups) in [
            ("isolate", vec![&[0][..]]),
            ("split", vec![&[0], &[1, 2, 3]]),
            ("one_way", vec![&[0], &[0, 1, 2, 3]]),
            ("one_way", vec![&[0, 1, 2, 3], &[0]]),
            ("disk_fails", vec![&[0]]),
        ] {
            let (mut waits, model, up) = three();
            waits.step(s(10), &model, 1);
            waits.on_event(s(12), &fault(kind, true, &groups), &up);
            waits.on_event(s(20), &fault(kind, false, &groups), &up);
            waits.step(s(26), &model, 2);
            let longest = waits.longest(s(30)).unwrap();
            assert_eq!((longest.from, longest.lasted()), (s(10), s(16)), "{kind}");
        }
    }

    #[test]
    fn a_model_without_a_quorum_or_a_client_waits_for_nobody_to_blame() {
        for (kind, groups) in [
            ("isolate", vec![&[0, 1][..]]),
            ("isolate", vec![&[3]]),
            ("split", vec![&[0, 3], &[1, 2]]),
            ("bridge", vec![&[0, 3], &[1]]),
        ] {
            let (mut waits, model, up) = three();
            waits.step(s(10), &model, 1);
            waits.on_event(s(12), &fault(kind, true, &groups), &up);
            assert_eq!(waits.now(), None, "{kind}");
            waits.on_event(s(40), &fault(kind, false, &groups), &up);
            waits.step(s(44), &model, 2);
            assert_eq!(waits.longest(s(45)).unwrap().lasted(), s(9), "{kind}: before the first step");
        }
    }

    #[test]
    fn the_quorum_is_one_of_the_voters_that_there_are_now() {
        let (mut waits, model, mut up) = three();
        waits.step(s(5), &model, 1);
        up.retain(|node| node.0 > 1);
        waits.on_event(s(6), &Event::Crashed { node: NodeIx(1), power_loss: false, disk_lost: false }, &up);
        assert_eq!(waits.now(), None);
        // The survivor is the only voter now, and continues alone.
        waits.on_event(s(20), &Event::Voters { node: NodeIx(2), model: model.clone(), voters: nodes(&[2]) }, &up);
        assert_eq!(waits.now(), Some((&model, s(20))));
        waits.step(s(24), &model, 9);
        assert_eq!(waits.now(), None);
        assert_eq!(waits.longest(s(99)).unwrap().lasted(), s(4));
    }
}
