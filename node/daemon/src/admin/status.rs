//! The status of this node, and the list of the mesh's nodes.

use super::{members, store};
use crate::node::Node;
use crate::serving::model_loading;
use crate::{reach, waits};
use starling_agents::RunnerStats;
use starling_api::types::models::ModelView;
use starling_api::types::nodes::{NodeEntry, NodeList};
use starling_api::types::status::{AgentsStatus, Heap, ProcessStatus, Status, UnreachablePeer};
use starling_machine::allocator;
use starling_protocol::record::{NodeRecord, Role};
use starling_protocol::wire::ModelAnnouncement;
use starling_protocol::words::{Quotes, count};

pub(crate) fn status(node: &Node, quotes: Quotes) -> Status {
    let core = &node.core;
    let view = |known: ModelAnnouncement| {
        let status = core.model_status_with_evaluations(&known.model);
        super::models::view(known.model, status, quotes)
    };
    let models: Vec<ModelView> = core.models().list().into_iter().map(view).collect();
    let agents = node.runner.as_ref().map(|runner| agents(runner.stats()));
    let tokenizing = node.tokenizing.lock().values().cloned().collect();
    let loading = [node.arrivals.loading(), tokenizing, model_loading::loading(core)].concat();
    let waits = waits::current(node);

    // `doing` has the current work first, then the waits, then notices.
    let running = agents.iter().filter(|agents| agents.running > 0);
    let mut doing: Vec<String> =
        running.map(|agents| format!("agents run {}", count(agents.running, "episode"))).collect();
    doing.extend(loading.iter().map(|loading| loading.text.clone()));
    doing.extend(model_loading::obstacles(core, quotes));
    let (quiet, awake): (Vec<_>, Vec<_>) = models.iter().partition(|view| core.groups().is_quiet(&view.model));
    for view in awake {
        doing.extend(
            view.replica.iter().map(|replica| waits::of_model(models.len(), &view.model, &replica.activity.doing)),
        );
    }
    doing.extend((!quiet.is_empty()).then(|| format!("keeping {} without a job", count(quiet.len(), "model"))));
    doing.extend(node.pauses.ending(node.runner.as_ref()));
    doing.extend(waits.iter().filter(|wait| wait.is_in_doing).map(|wait| wait.text(quotes).to_owned()));
    doing.extend(node.feedback.pauses());
    doing.extend(waits::invitation::standing(node).1);
    doing.extend(node.mesh.external_fault().map(|fault| fault.to_string()));
    let is_only = core.membership().live_count() <= 1 && core.missed().is_empty();
    doing.extend(is_only.then(|| "this is the mesh's only node".to_owned()));

    let with_name = |id| Some((id, core.membership().of_record(id, |record| record.name.clone())??));
    let connected = core.transport().connected();
    let unreachable = node.mesh.reachability().into_iter().filter(|report| !connected.contains(&report.peer));
    let unreachable =
        unreachable.map(|r| UnreachablePeer { peer: r.peer, address: r.address, error: r.error }).collect();
    let without_vllm = node.engine.without_vllm.as_ref().filter(|gpu| gpu.is_unused).map(|gpu| {
        format!(
            "{}: {}",
            gpu.name,
            gpu.obstacle.as_deref().unwrap_or("run `starling engine install`, and restart the node")
        )
    });
    Status {
        node: core.node(),
        version: env!("CARGO_PKG_VERSION").into(),
        network: node.network,
        pid: std::process::id(),
        process: ProcessStatus {
            tasks: tokio::runtime::Handle::current().metrics().num_alive_tasks(),
            heap: allocator::heap()
                .map(|allocator::Heap { in_use_bytes, free_bytes }| Heap { in_use_bytes, free_bytes }),
            store_memory_bytes: core.store().memory_bytes(),
        },
        paused: core.paused(),
        machine: node.pauses.machine_status(node.credit.jobs()),
        names: core.membership().live().into_iter().filter_map(with_name).collect(),
        device: core.device().clone(),
        gpu_unused: node
            .pauses
            .gpu_left()
            .or_else(|| core.hosting().unused_gpu().map(|unused| unused.why))
            .or(without_vllm),
        engine: core.has(Role::Server).then(|| (*node.engine).clone()),
        addresses: core.transport().addresses(),
        reach: reach::of(&node.mesh),
        connections: reach::connections(&node.mesh).into_values().collect(),
        relays: reach::relayed(&node.mesh),
        connected: connected.into_iter().collect(),
        members: core.membership().live().into_iter().collect(),
        unreachable,
        serving: core.hosting().list(),
        models,
        agents,
        episodes_open: node.gateway.running().len(),
        client: node.backend.client().counts(),
        store: store::status(node),
        refused: members::refusals(node),
        doing,
        waits: waits.iter().map(|wait| wait.to_api(quotes)).collect(),
        loading,
        progress: node.progress.lock().clone(),
        notification_failures: node.notifier.failures(),
        feedback: node.feedback.counts(),
        advice: waits::witness_advice(core).into_iter().collect(),
        slow_peers: [node.backend.client().slow_servers(), core.blobs().slow_peers()].concat(),
        dropped: core
            .models()
            .reported()
            .into_iter()
            .filter(|a| a.dropped && !a.model.is_evaluation_copy())
            .map(|a| a.model)
            .collect(),
        open_to_volunteers: core.models().list().into_iter().filter(|a| a.checks_strangers).map(|a| a.model).collect(),
    }
}

fn agents(stats: RunnerStats) -> AgentsStatus {
    let pause = stats.last_failure_pause.map(|(slot, pause)| format!(" (slot {slot} pauses {pause:?})"));
    AgentsStatus {
        running: stats.running,
        started: stats.started,
        ended: stats.ended,
        ending: stats.ending,
        aborted: stats.aborted.into_iter().map(|(cause, episodes)| (cause.to_owned(), episodes)).collect(),
        slots: stats.slots,
        worker_restarts: stats.worker_restarts,
        wait: stats.wait,
        last_failure: stats.last_failure.map(|failure| failure.to_string() + &pause.unwrap_or_default()),
    }
}

pub(super) fn nodes(node: &Node) -> NodeList {
    let membership = node.core.membership();
    let (live, mut connections) = (membership.live(), reach::connections(&node.mesh));
    let entry = |record: NodeRecord| NodeEntry {
        live: live.contains(&record.node),
        left: membership.has_left(record.node),
        is_self: record.node == node.core.node(),
        connection: connections.remove(&record.node),
        record,
    };
    NodeList { nodes: membership.records().into_values().map(entry).collect() }
}
