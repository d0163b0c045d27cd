//! Watches a node from inside: its view of leadership, its waits, the length of its queues and tables.

use super::recorder::Recorder;
use crate::event::{Event, Gauge, NodeIx};
use starling_core::NodeCore;
use starling_core::runtime::spawn;
use starling_protocol::ModelName;
use starling_protocol::control::JobEnd;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How often new groups are searched for: much less than an election takes.
const GROUPS_BEAT: Duration = Duration::from_millis(100);
/// How often queues, tables and waits are checked.
const BOOKS_BEAT: Duration = Duration::from_secs(1);
/// The shortest time between two measurements of a leader's or a client's whole state.
const STATE_BEAT: Duration = Duration::from_secs(40);
/// Each value of the state adds to that time, since printing millions of tokens would slow the simulation down.
const STATE_BEAT_PER_VALUE: Duration = Duration::from_millis(2);
/// Most node records that membership may keep.
const RECORDS_MAX: u64 = 20_000;

/// Starts the watch in the node's scope; it ends with the node.
pub(crate) fn start(core: &Arc<NodeCore>, node: NodeIx, recorder: &Recorder) {
    drop(spawn(watch_groups(core.clone(), node, recorder.clone())));
    drop(spawn(watch_books(core.clone(), node, recorder.clone())));
    let core = core.clone();
    let dump = move || core.leader(core.groups().models().first()?)?.dump_state();
    drop(spawn(watch_state("leader", dump, recorder.clone())));
}

/// Counts the values in a state as `Debug` prints it. That covers every collection, also one that is added later.
pub(super) async fn watch_state(of: &'static str, dump: impl Fn() -> Option<String>, recorder: Recorder) {
    loop {
        sleep(STATE_BEAT).await;
        if let Some(values) = dump().map(|text| text.matches(',').count()) {
            recorder.meter(|meter, _| meter.state_sizes.entry(of).or_default().push(values));
            sleep(STATE_BEAT_PER_VALUE.mul_f64(values as f64)).await;
        }
    }
}

async fn watch_groups(core: Arc<NodeCore>, node: NodeIx, recorder: Recorder) {
    let mut watched = BTreeSet::new();
    loop {
        for model in core.groups().models() {
            if watched.insert(model.clone()) {
                drop(spawn(watch_set_aside(core.clone(), node, model.clone(), recorder.clone())));
                drop(spawn(watch_leadership(core.clone(), node, model, recorder.clone())));
            }
        }
        sleep(GROUPS_BEAT).await;
    }
}

async fn watch_set_aside(core: Arc<NodeCore>, node: NodeIx, model: ModelName, recorder: Recorder) {
    let Some(mut states) = core.groups().state(&model) else { return };
    let mut recorded = BTreeSet::new();
    loop {
        let state = states.borrow_and_update().clone();
        for kept in state.set_aside.iter().filter(|kept| recorded.insert(kept.version)) {
            recorder.record(Event::SetAside { node, model: model.clone(), version: kept.version });
        }
        if states.changed().await.is_err() {
            return;
        }
    }
}

async fn watch_leadership(core: Arc<NodeCore>, node: NodeIx, model: ModelName, recorder: Recorder) {
    let Some(mut view) = core.groups().leadership(&model) else { return };
    loop {
        let v = view.borrow_and_update().clone();
        recorder.record(Event::Leads {
            node,
            model: model.clone(),
            term: v.term,
            leader: v.leader.and_then(|n| recorder.index(n)),
            is_self: v.is_self,
        });
        // An event is recorded only if the view changed.
        let reported = (v.term, v.leader, v.is_self);
        loop {
            if view.changed().await.is_err() {
                return;
            }
            let v = view.get();
            if (v.term, v.leader, v.is_self) != reported {
                break;
            }
        }
    }
}

async fn watch_books(core: Arc<NodeCore>, node: NodeIx, recorder: Recorder) {
    let mut moved = Instant::now();
    let mut last = (None, None);
    let (mut voters, mut decided) = (BTreeMap::new(), BTreeMap::new());
    loop {
        sleep(BOOKS_BEAT).await;
        let records = core.membership().record_count() as u64;
        recorder.record(Event::Gauge { node, gauge: Gauge::Records, value: records, limit: RECORDS_MAX });
        for model in core.groups().models() {
            let now = recorder.indices(&core.groups().voters(&model));
            if voters.get(&model) != Some(&now) {
                voters.insert(model.clone(), now.clone());
                recorder.record(Event::Voters { node, model: model.clone(), voters: now });
            }
            if let Some(now) = decisions(&core, node, &model, &recorder)
                && decided.get(&model) != Some(&now)
            {
                decided.insert(model.clone(), now.clone());
                recorder.record(now);
            }
            let status = core.model_status(&model);
            if let Some(l) = &status.ledger {
                let (value, limit) = (l.running - l.second_runs + l.accepted, l.quota + l.adopted);
                recorder.record(Event::Gauge { node, gauge: Gauge::Quota, value, limit });
            }
            // A leader's activity changes all the time; only a new step or term counts as progress.
            let now = (status.version, status.term);
            if now != last {
                last = now;
                moved = Instant::now();
            }
            let reason = Some(status.activity.doing).filter(|doing| !doing.is_empty()).or(status.wait);
            recorder.record(Event::Waits { node, since: moved.elapsed(), reason });
        }
    }
}

/// What the log of `model` decided so far about jobs and people.
fn decisions(core: &NodeCore, node: NodeIx, model: &ModelName, recorder: &Recorder) -> Option<Event> {
    let state = core.groups().state(model)?.get();
    let deployers: Vec<_> = state.jobs.iter().flat_map(|job| job.spec.deployers.iter().copied()).collect();
    let shut_out: Vec<_> = state.roster.shut_out.keys().copied().collect();
    Some(Event::Decided {
        node,
        model: model.clone(),
        dropped: state.dropped,
        stopped: state.jobs.iter().filter(|job| job.end == Some(JobEnd::Stopped)).count(),
        deployers: recorder.indices(&deployers),
        shut_out: recorder.indices(&shut_out),
    })
}
