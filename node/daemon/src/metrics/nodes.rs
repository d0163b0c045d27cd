//! Metrics of this node: peers, waits, episodes, answers, the store.

use super::page::{Labels, Page};
use crate::node::Node;
use prometheus_client::metrics::counter::ConstCounter;
use starling_protocol::record::Role;
use starling_protocol::wire::{DialFailure, WIRE_VERSION};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

fn one(name: &'static str, value: impl ToString) -> Labels {
    vec![(name, value.to_string())]
}

fn role_name(role: Role) -> &'static str {
    match role {
        Role::Server => "server",
        Role::Client => "client",
        Role::Witness => "witness",
    }
}

/// Counts of equal things.
fn counted<K: Ord>(all: impl IntoIterator<Item = K>) -> BTreeMap<K, f64> {
    let mut counts = BTreeMap::new();
    for one in all {
        *counts.entry(one).or_default() += 1.0;
    }
    counts
}

pub(super) fn show(page: &mut Page, node: &Node) {
    let (core, metrics) = (&node.core, &node.metrics);
    let mut ours = page.ours();
    let build = vec![
        ("version", env!("CARGO_PKG_VERSION").to_owned()),
        ("wire", WIRE_VERSION.to_string()),
        ("device", core.device().name),
    ];
    ours.gauges("build_info", "This node's release, the version of its messages, and what computes", [(build, 1.0)]);
    ours.gauge("uptime_seconds", "Time since the node started", metrics.started.elapsed().as_secs_f64());

    let live: BTreeSet<_> = core.membership().live().into_iter().collect();
    let records = core.membership().records().into_values().filter(|record| live.contains(&record.node));
    let roles = counted(records.flat_map(|record| record.roles).map(role_name));
    ours.gauges("members", "Live nodes of the mesh", roles.into_iter().map(|(role, n)| (one("role", role), n)));
    let missed: BTreeMap<_, _> = core.missed().iter().map(|u| (u.peer, label(u.kind))).collect();
    let missed = counted(missed.into_values()).into_iter().map(|(cause, n)| (one("cause", cause), n));
    ours.gauges("peers_unreachable", "Live or just lost nodes that this one cannot reach", missed);
    let lines = counted(node.mesh.lines().iter().map(|line| {
        let transport = if line.address.contains("/quic") { "quic" } else { "tcp" };
        (if line.is_relayed { "relayed" } else { "direct" }, transport)
    }))
    .into_iter();
    let lines =
        lines.map(|((path, transport), n)| (vec![("path", path.to_owned()), ("transport", transport.to_owned())], n));
    ours.gauges("connections", "Connections to other nodes", lines);
    let bytes = metrics.traffic.bytes();
    let bytes = bytes.map(|(way, kind, n)| (vec![("direction", way.to_owned()), ("kind", kind.to_owned())], n));
    ours.counters("network_bytes", "Bytes of messages between this node and others", bytes);
    ours.add("call_duration_seconds", "Time of calls to other nodes", metrics.traffic.calls.clone());

    let mut waits: BTreeMap<String, (f64, Duration)> = BTreeMap::new();
    for wait in node.waits.list().into_iter().filter(|wait| !wait.is_heard) {
        let (n, longest) = waits.entry(wait.reason.name()).or_default();
        (*n, *longest) = (*n + 1.0, wait.age().max(*longest));
    }
    let of =
        |value: fn(&(f64, Duration)) -> f64| waits.iter().map(move |(reason, w)| (one("reason", reason), value(w)));
    ours.gauges("waiting", "What the node waits for, by reason", of(|(n, _)| *n));
    ours.gauges("waiting_seconds", "Age of the longest wait, by reason", of(|(_, longest)| longest.as_secs_f64()));

    node.backend.episodes().show(&mut ours);
    ours.gauge("episodes_running", "Episodes that are open at this node", node.gateway.running().len() as f64);
    if let Some(runner) = &node.runner {
        ours.gauge("slots", "Episodes that this node's agents may run at once", runner.stats().slots as f64);
    }
    let clients = node.backend.client().counts_of_models();
    let of = |value: fn(&starling_protocol::node_status::ClientCounts) -> u64| {
        clients.iter().map(move |(model, counts)| (one("model", model), value(counts)))
    };
    ours.counters("failovers", "Completions that continued on another server", of(|counts| counts.servers_lost));
    ours.counters("hedges", "Requests that a second server got, as the first was silent", of(|counts| counts.hedges));
    metrics.requests.show(&mut ours);
    show_engines(page, node);
    show_store(page, node);
    node.backend.episodes().show_answers(&mut page.of_answers());
}

/// What this node's engines do.
fn show_engines(page: &mut Page, node: &Node) {
    let (stats, mut ours) = (node.core.hosting().stats(), page.ours());
    let of = |value: fn(&starling_compute::InferenceStats) -> f64| {
        stats.iter().map(move |(model, stats)| (one("model", model), value(stats)))
    };
    ours.gauges("answers_running", "Completions that this node's engine is generating", of(|s| s.running as f64));
    ours.gauges("answers_waiting", "Completions that are queued for capacity in the engine", of(|s| s.waiting as f64));
    let help = "Share of the KV cache that running completions use";
    ours.gauges("cache_used_ratio", help, of(|s| s.cache_used as f64 / 1000.0));
    let drawn = stats.iter().map(|(model, s)| (one("model", model), s.generated_tokens));
    ours.counters("generated_tokens", "Tokens that this node's engine sampled", drawn);
    let prompts = stats.iter().flat_map(|(model, s)| {
        let labels = |cached: bool| vec![("model", model.to_string()), ("cached", cached.to_string())];
        [(labels(false), s.prompt_tokens), (labels(true), s.cached_tokens)]
    });
    ours.counters("prompt_tokens", "Prompt tokens, computed or found in the cache", prompts);
}

fn show_store(page: &mut Page, node: &Node) {
    let (core, writes, mut ours) = (&node.core, &node.metrics.writes, page.ours());
    let sizes = core.store().family_bytes().into_iter();
    let sizes = sizes.map(|(family, bytes)| (one("family", family.name()), bytes as f64));
    ours.gauges("store_bytes", "Bytes of the store's files", sizes);
    if let Some(bytes) = core.maintenance().headroom_bytes() {
        ours.gauge("store_headroom_bytes", "Remaining capacity of the store in bytes", bytes as f64);
    }
    ours.add("store_sync_seconds", "Time of writes that waited for the disk", writes.syncs.clone());
    let short = core.maintenance().status().rollouts_short;
    ours.gauge("rollouts_underreplicated", "Rollouts that the last check found on too few nodes", short as f64);
    let fetched = ConstCounter::new(core.rollouts().fetched_image_bytes());
    ours.add("image_received_bytes", "Bytes of images that came from other nodes", fetched);
    let corrupt = ConstCounter::new(writes.corrupt());
    ours.add("corrupt_values", "Values that were found corrupt and quarantined", corrupt);
}

fn label(failure: DialFailure) -> &'static str {
    match failure {
        DialFailure::Refused => "refused",
        DialFailure::Timeout => "timeout",
        DialFailure::OtherMesh => "other_mesh",
        DialFailure::OtherVersion => "other_version",
        DialFailure::Proxy => "proxy",
        DialFailure::Certificate => "certificate",
        DialFailure::Tunnel => "tunnel",
        DialFailure::OtherNode | DialFailure::Other => "other",
    }
}
