//! Records every event: in the trace's hash, the oracle, the checkers, and the list for a report.

use super::kept::{EventLog, LeftOut};
use super::names::Names;
use crate::event::{Event, NodeIx};
use crate::invariants::{self, End, Invariant};
use crate::oracle::Oracle;
use crate::scenario::Scenario;
use crate::throughput::{Meter, Throughput};
use crate::waits::Wait;
use hashbrown::HashMap;
use parking_lot::{Mutex, MutexGuard};
use starling_memory_network::{Fate, MessageKind};
use starling_protocol::{Hash, ModelId, NodeId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A broken property.
#[derive(Clone, Debug, serde::Serialize)]
pub struct Violation {
    pub invariant: &'static str,
    /// Seconds from the start of the run.
    pub at_s: f64,
    /// Number of events before it.
    pub event: u64,
    /// The states that conflict.
    pub conflict: String,
}

/// Bytes of the trace that are hashed at once: blake3 works on many of its chunks of 1 KiB side by side.
const PENDING_BYTES: usize = 64 << 10;

struct State {
    /// Nodes by identity. The map is never iterated: its order means nothing.
    ids: HashMap<NodeId, NodeIx>,
    names: Names,
    strangers: BTreeSet<NodeIx>,
    /// The twin of the first model, and the nodes that mean it by that model's name.
    twin_model: Option<ModelId>,
    at_twin: BTreeSet<NodeIx>,
    hasher: blake3::Hasher,
    /// Bytes that the hasher does not have yet.
    pending: Vec<u8>,
    events: u64,
    messages: u64,
    oracle: Oracle,
    meter: Meter,
    checkers: Vec<Box<dyn Invariant>>,
    violations: Vec<Violation>,
    kept: Option<EventLog>,
    /// Nodes that stored a rollout since their last kept sync.
    unsynced: BTreeSet<NodeIx>,
}

/// The recorder that all sources of events share. They run on one thread, so the lock is never contended.
#[derive(Clone)]
pub(crate) struct Recorder {
    start: Instant,
    state: Arc<Mutex<State>>,
    /// Wakes the run at the first violation.
    pub(crate) alarm: Arc<Notify>,
}

impl std::fmt::Debug for Recorder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Recorder")
    }
}

/// The recorder's results.
pub(crate) struct Recorded {
    pub(crate) events: u64,
    pub(crate) messages: u64,
    pub(crate) trace: Hash,
    pub(crate) oracle: Oracle,
    pub(crate) violations: Vec<Violation>,
    pub(crate) kept: Vec<(Duration, Event)>,
    pub(crate) left_out: LeftOut,
    pub(crate) longest_wait: Option<Wait>,
    pub(crate) throughput: Option<Throughput>,
}

impl Recorder {
    /// A recorder for the run of `scenario` with this seed; `keep` keeps the events for a report.
    pub(crate) fn new(
        start: Instant,
        ids: impl Iterator<Item = (NodeId, NodeIx)>,
        (scenario, seed): (&Scenario, u64),
        keep: bool,
    ) -> Self {
        let ids: HashMap<NodeId, NodeIx> = ids.collect();
        let mut names = Names::new(scenario.node_names().into_iter().map(|(name, _)| name).collect());
        ids.iter().for_each(|(id, node)| names.add(*node, *id));
        // The checkers let nodes delete unused rollouts once a job has ended, which the first run does first.
        let mut of_first_run = scenario.clone();
        of_first_run.job.steps = scenario.job.earlier_runs.first().copied().unwrap_or(scenario.job.steps);
        let mut checkers = invariants::all(&of_first_run, seed);
        // Rated calls have no tasks that could be in order, and I13 knows only the models that have jobs.
        let needs_tasks = |name: &str| name.starts_with("each pass over the tasks") || name.starts_with("I13");
        checkers.retain(|checker| !(scenario.job.ratings && needs_tasks(checker.name())));
        let state = State {
            ids,
            names,
            strangers: scenario.strangers(),
            twin_model: None,
            at_twin: (0..)
                .zip(scenario.node_names())
                .filter(|(_, (_, g))| scenario.nodes[*g].twin)
                .map(|(ix, _)| NodeIx(ix))
                .collect(),
            hasher: blake3::Hasher::new(),
            pending: Vec::with_capacity(PENDING_BYTES),
            events: 0,
            messages: 0,
            oracle: Oracle::new(scenario),
            meter: Meter::new(scenario),
            checkers,
            violations: Vec::new(),
            kept: keep.then(EventLog::default),
            unsynced: BTreeSet::new(),
        };
        Self { start, state: Arc::new(Mutex::new(state)), alarm: Arc::default() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Time since the start of the run.
    pub(crate) fn now(&self) -> Duration {
        self.start.elapsed()
    }
    /// The run's number of a node.
    pub(crate) fn index(&self, node: NodeId) -> Option<NodeIx> {
        self.lock().ids.get(&node).copied()
    }
    /// The node's index, if it has no invitation.
    pub(crate) fn as_stranger(&self, node: NodeId) -> Option<NodeIx> {
        self.index(node).filter(|index| self.lock().strangers.contains(index))
    }
    /// Gives a node another identity; events about its earlier ones still belong to it.
    pub(crate) fn rename(&self, node: NodeIx, id: NodeId) {
        let state = &mut *self.lock();
        state.ids.insert(id, node);
        state.names.add(node, id);
    }
    /// The run's numbers of nodes.
    pub(crate) fn indices(&self, nodes: &[NodeId]) -> Vec<NodeIx> {
        nodes.iter().filter_map(|n| self.index(*n)).collect()
    }
    /// Reads the oracle.
    pub(crate) fn oracle<T>(&self, look: impl FnOnce(&Oracle) -> T) -> T {
        look(&self.lock().oracle)
    }
    /// Gives `note` the meter and the time.
    pub(crate) fn meter(&self, note: impl FnOnce(&mut Meter, Duration)) {
        note(&mut self.lock().meter, self.now());
    }
    /// Records a model's first weights.
    pub(crate) fn first_weights(&self, model: starling_protocol::ModelName, weights: Hash) {
        self.lock().oracle.first_weights.insert(model, weights);
    }
    /// The model's job was accepted.
    pub(crate) fn job_begins(&self, model: starling_protocol::ModelName) {
        self.lock().oracle.begin(self.now(), model);
    }
    /// Whether a property is broken.
    pub(crate) fn is_violated(&self) -> bool {
        !self.lock().violations.is_empty()
    }

    /// Ends the run because of a promise that is checked outside its events.
    pub(crate) fn violate(&self, invariant: &'static str, conflict: String) {
        let (at_s, state) = (self.now().as_secs_f64(), &mut *self.lock());
        state.violations.push(Violation { invariant, at_s, event: state.events, conflict });
        self.alarm.notify_one();
    }

    /// Records an event.
    pub(crate) fn record(&self, mut event: Event) {
        let at = self.now();
        let state = &mut *self.lock();
        if let Event::Waits { reason: Some(reason), .. } = &mut event {
            *reason = state.names.reported(reason);
        }
        if event.node().is_some_and(|node| state.at_twin.contains(&node))
            && let Some(model) = event.model_as_named().filter(|model| model.as_str() == super::setup::FIRST_MODEL)
        {
            *model = super::setup::twin_name(model);
        }
        state.events += 1;
        state.pending.extend_from_slice(&at.as_nanos().to_le_bytes());
        // The JSON is canonical: serde writes fields in their order, and an event has ordered collections only.
        if let Err(e) = serde_json::to_writer(&mut state.pending, &event) {
            tracing::error!(error = %e, "an event does not serialize");
        }
        state.hash_pending(PENDING_BYTES);
        state.oracle.on_event(at, &event);
        state.meter.on_event(at, &event);
        // The checkers judge trained steps. They meet a restart in the oracle, as the parent of a run's first step.
        let is_restart = matches!(event, Event::Applied { is_restart: true, .. });
        for checker in state.checkers.iter_mut().filter(|_| !is_restart) {
            if let Err(conflict) = checker.on_event(at, &event, &state.oracle) {
                let (at_s, event, conflict) = (at.as_secs_f64(), state.events, state.names.reported(&conflict));
                state.violations.push(Violation { invariant: checker.name(), at_s, event, conflict });
            }
        }
        if let Some(kept) = &mut state.kept
            && is_kept(&event, &mut state.unsynced)
        {
            kept.take(at, event);
        }
        if !state.violations.is_empty() {
            self.alarm.notify_one();
        }
    }

    /// Records a network message in the trace: sender, receiver, length, delivery.
    pub(crate) fn message(&self, from: NodeId, to: NodeId, kind: MessageKind, len: usize, fate: Fate) {
        let at = self.now();
        let state = &mut *self.lock();
        state.messages += 1;
        let index = |n: &NodeId| state.ids.get(n).map_or(u32::MAX, |i| i.0);
        let mut line = [0; 33];
        line[..16].copy_from_slice(&at.as_nanos().to_le_bytes());
        line[16..20].copy_from_slice(&index(&from).to_le_bytes());
        line[20..24].copy_from_slice(&index(&to).to_le_bytes());
        line[24..32].copy_from_slice(&(len as u64).to_le_bytes());
        #[expect(clippy::cast_possible_truncation, reason = "seven kinds, five fates")]
        let kind = MessageKind::ALL.iter().position(|k| *k == kind).unwrap_or_default() as u8;
        line[32] = kind * 8 + fate as u8;
        state.pending.extend_from_slice(&line);
        state.hash_pending(PENDING_BYTES);
    }

    /// Ends the run: the checkers see its end.
    pub(crate) fn finish(&self, end: &End<'_>) -> Recorded {
        let now = self.now();
        let at_s = now.as_secs_f64();
        let state = &mut *self.lock();
        let longest_wait = state.oracle.waits.longest(now);
        if state.violations.is_empty() {
            for checker in &mut state.checkers {
                if let Err(conflict) = checker.at_end(end, &state.oracle) {
                    let (invariant, event, conflict) = (checker.name(), state.events, state.names.reported(&conflict));
                    state.violations.push(Violation { invariant, at_s, event, conflict });
                }
            }
        }
        state.hash_pending(0);
        let (kept, left_out) = state.kept.take().unwrap_or_default().finish();
        Recorded {
            events: state.events,
            messages: state.messages,
            trace: Hash(*state.hasher.finalize().as_bytes()),
            oracle: std::mem::take(&mut state.oracle),
            violations: std::mem::take(&mut state.violations),
            kept,
            left_out,
            longest_wait,
            throughput: std::mem::take(&mut state.meter).finish(),
        }
    }

    pub(crate) fn set_twin_model(&self, id: Option<ModelId>) {
        self.lock().twin_model = id;
    }

    /// Notes which model a client means by the first model's name: the first that it has heard of since its start.
    pub(crate) fn note_model_of(&self, node: NodeIx, id: Option<ModelId>) {
        let state = &mut *self.lock();
        match state.twin_model {
            Some(twin) if id == Some(twin) => state.at_twin.insert(node),
            _ => state.twin_model.is_some() && state.at_twin.remove(&node),
        };
    }
}

impl State {
    /// Hashes the pending bytes if there are at least `from_bytes`.
    fn hash_pending(&mut self, from_bytes: usize) {
        if self.pending.len() >= from_bytes {
            self.hasher.update(&self.pending);
            self.pending.clear();
        }
    }
}

/// Whether a report needs the event. Of syncs only those that make a rollout durable are kept: at most one for each
/// stored rollout.
fn is_kept(event: &Event, unsynced: &mut BTreeSet<NodeIx>) -> bool {
    match event {
        Event::Stored { node, .. } => {
            unsynced.insert(*node);
            true
        }
        Event::Synced { node } => unsynced.remove(node),
        Event::Gauge { .. } => false,
        // Short waits with a reason are of no interest.
        Event::Waits { since, .. } => since.as_secs() >= 2,
        _ => true,
    }
}
