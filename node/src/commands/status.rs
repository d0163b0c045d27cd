//! `starling status`.

use starling_api::client::AdminClient;
use starling_api::types::feedback::{describe_applications, describe_version};
use starling_api::types::machine::{MachineStatus, describe_reasons};
use starling_api::types::models::{ModelQuery, ModelView};
use starling_api::types::nodes::{ConnectionKind, describe_device, describe_pause};
use starling_api::types::status::{RefusedRequest, RelayStatus, Status, StoreStatus};
use starling_api::types::waits::Wait;
use starling_api::units::{short, show_bytes, show_length, show_time};
use starling_api::{print, routes, wall_clock};
use starling_protocol::deployment::BundleStatus;
use starling_protocol::record::{HostedModel, Intake};
use starling_protocol::shared_step::{NoPart, StepShares};
use starling_protocol::status::JobStatus;
use starling_protocol::step::UnusedEpisodes;
use starling_protocol::volunteers::VolunteerStatus;
use starling_protocol::words::count;
use starling_protocol::{NodeId, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;

/// Most peers that the text names; relayed ones come first.
const PEERS_SHOWN: usize = 8;
/// Younger waits mostly end by themselves.
const AGE_SHOWN: Duration = Duration::from_secs(5);
/// Most refused attempts that the text names.
const REFUSED_SHOWN: usize = 8;

/// Most dropped models that the text names.
const DROPPED_SHOWN: usize = 8;
/// Most volunteers that the text names.
const VOLUNTEERS_SHOWN: usize = 16;

const SINGLE_REPLICA: &str = "only this node stores a replica of the newest weights; an invited server or witness with free disk space would store a second one";

/// `status`.
///
/// # Errors
/// When no node runs.
pub async fn status(client: &AdminClient, json: bool) -> anyhow::Result<()> {
    let mut status = client.fetch(routes::STATUS).await?;
    // Only a model's leader knows all its volunteers.
    for view in status.models.iter_mut().filter(|view| view.volunteers.is_empty() && view.led().is_none()) {
        if status.open_to_volunteers.contains(&view.model) {
            let details = client.call(routes::MODEL.at(&view.model), &ModelQuery { at_leader: true }).await?;
            view.volunteers = details.at_leader.map(|leader| leader.volunteers).unwrap_or_default();
        }
    }
    print(json, &status, || {
        let row = |(label, text): (&str, String)| format!("{label:<10}{}", text.replace('\n', "\n          "));
        rows(&status).into_iter().map(row).collect::<Vec<_>>().join("\n").trim_end().to_owned()
    })
}

/// The rows of the text, each with its label.
fn rows(status: &Status) -> Vec<(&'static str, String)> {
    let mut rows = vec![("node", status.node.to_string())];
    rows.extend(status.names.get(&status.node).map(|name| ("name", name.clone())));
    rows.extend(status.addresses.iter().map(|address| ("listening", address.clone())));
    rows.push(("device", describe_device(&status.device)));
    rows.extend(status.serving.iter().map(|hosted| ("serves", serving(hosted))));
    rows.extend(status.gpu_unused.iter().map(|why| ("gpu", format!("unused, {why}"))));
    rows.push(("members", format!("{} live, {} connected", status.members.len(), status.connected.len())));
    // In a large mesh, `node list` has the rest.
    let mut connections: Vec<_> = status.connections.iter().collect();
    connections.sort_by_key(|connection| connection.kind == ConnectionKind::Direct);
    rows.extend(connections.iter().take(PEERS_SHOWN).map(|to| ("peer", format!("{}, {to}", short(&to.peer)))));
    rows.extend(status.relays.iter().map(|relayed| ("relays", relays(relayed))));
    rows.push(("store", store(&status.store)));
    let reasons = describe_reasons(&status.machine.pause_reasons);
    rows.extend(status.paused.iter().map(|pause| ("paused", format!("{}, because {reasons}", describe_pause(pause)))));
    rows.extend(machine(&status.machine));
    for view in &status.models {
        rows.extend(model(view));
        rows.extend(
            status.progress.iter().filter(|job| job.model == view.model).map(|job| ("progress", job.text.clone())),
        );
        rows.extend(volunteers(&view.volunteers, status, wall_clock()).into_iter().map(|text| ("volunteer", text)));
        rows.extend(view.excluded_calls.describe().map(|text| ("excluded", text)));
    }
    rows.extend(describe_applications(&status.feedback, wall_clock()).into_iter().map(|text| ("feedback", text)));
    if !status.dropped.is_empty() {
        let names: Vec<_> = status.dropped.iter().take(DROPPED_SHOWN).map(ToString::to_string).collect();
        let count = count(status.dropped.len(), "model");
        rows.push((
            "dropped",
            format!("an owner has deleted {count} with all steps and results: {}", names.join(", ")),
        ));
    }
    if let Some(a) = &status.agents {
        rows.push((
            "agents",
            format!("{} of {} slots busy, {} episodes ended{}", a.running, a.slots, a.ended, aborted(&a.aborted)),
        ));
        rows.extend(a.last_failure.iter().map(|failure| ("failure", failure.trim_end().to_owned())));
    }
    rows.extend(failures_of_clients(status).map(|failure| ("failure", failure)));
    rows.extend(status.notification_failures.iter().map(|failure| ("notify", failure.clone())));
    rows.extend(status.slow_peers.iter().take(PEERS_SHOWN).map(|slow| ("slow", slow.to_string())));
    rows.extend(refused(&status.refused).into_iter().map(|text| ("refused", text)));
    rows.extend(doing(&status.doing, &status.waits, wall_clock()).into_iter().map(|text| ("now", text)));
    rows.extend(status.advice.iter().map(|advice| ("advice", advice.clone())));
    rows
}

fn machine(machine: &MachineStatus) -> Vec<(&'static str, String)> {
    let mut rows = vec![("traffic", machine.traffic.to_string())];
    rows.extend(machine.sensor_warnings.iter().map(|warning| ("sensor", warning.clone())));
    if machine.stays_awake {
        rows.push(("power", "the machine is kept awake while the node works".into()));
    }
    if !machine.credit.is_empty() {
        rows.push(("credit", format!("{} in {}", machine.total_credit(), count(machine.credit.len() as u64, "job"))));
    }
    rows
}

/// A node's name, to follow its id. The quotes keep it from passing for the text around it.
pub(super) fn quoted_name(name: Option<&String>) -> String {
    name.map(|name| format!(" {}", serde_json::Value::from(name.as_str()))).unwrap_or_default()
}

/// A served model with its engine, and why the server does not train it.
pub(super) fn serving(hosted: &HostedModel) -> String {
    let HostedModel { model, engine, numeric_class, cannot_train, .. } = hosted;
    let engine = (!engine.is_empty()).then(|| format!(" with the engine {engine}, numeric class {numeric_class}"));
    let training = cannot_train.as_ref().map(|why| format!("; cannot train it: {why}"));
    format!("{model}{}{}", engine.unwrap_or_default(), training.unwrap_or_default())
}

/// The newest failure of each job that this node leads, unless this node's own agent had it.
fn failures_of_clients(status: &Status) -> impl Iterator<Item = String> {
    let ledgers = status.models.iter().filter_map(|view| view.led()?.ledger.as_ref());
    let newest = ledgers.filter_map(|ledger| Some(&ledger.failures.as_ref()?.newest));
    let of_others = newest.filter(|failed| failed.client != status.node);
    of_others.map(|failed| format!("on client {}: {}", short(&failed.client), failed.full_cause.trim_end()))
}

fn model(view: &ModelView) -> Vec<(&'static str, String)> {
    let leads = if view.led().is_some() { ", led by this node" } else { "" };
    let version = view.version.map_or("-".into(), |version| version.to_string());
    let term = view.term.map_or("-".into(), |term| term.to_string());
    let mut rows = vec![("model", format!("{}, version {version}, term {term}{leads}", view.model))];
    rows.extend(jobs(view.jobs()).into_iter().map(|text| ("job", text)));
    let running = view.jobs().iter().find(|job| job.end.is_none());
    rows.extend(running.and_then(|job| job.gate.decisions.last()).map(|decision| ("gate", decision.to_string())));
    if let Some(replica) = &view.replica {
        let suspended = if replica.is_promotion_suspended { "; promotion is suspended" } else { "" };
        rows.extend(replica.promoted.iter().map(|it| ("served", format!("{}{suspended}", describe_version(it)))));
        rows.extend(replica.meeting.iter().map(|wait| ("branches", format!("two branches have met: {wait}"))));
        rows.extend(replica.line.few_generations_left().map(|left| {
            let advice = "`starling model copy` makes a model that starts again at generation 0";
            ("branches", format!("the model can open only {left} more generations after losing its quorum; {advice}"))
        }));
        rows.extend(replica.set_aside.iter().map(|version| ("set aside", version.describe(&view.model))));
    }
    if let Some(ledger) = view.led().and_then(|led| led.ledger.as_ref()) {
        rows.extend(ledger.bottleneck.map(|bottleneck| ("speed", format!("limited by {bottleneck}"))));
        rows.extend(shares(&ledger.last_step).into_iter().map(|text| ("server", text)));
        rows.extend(ledger.single_replica.then(|| ("replicas", SINGLE_REPLICA.to_owned())));
        let unused = UnusedEpisodes {
            stale: ledger.stale_dropped,
            given_up: ledger.given_up,
            aborted: ledger.aborted,
            expired: ledger.leases_expired,
            second_runs: ledger.hedged,
        };
        if unused != UnusedEpisodes::default() {
            rows.push(("unused", format!("not trained on, out of {} episodes: {unused}", ledger.assigned)));
        }
    }
    let mut bundles = view.replica.iter().flat_map(|replica| &replica.agents.bundles);
    let current = bundles.find(|bundle| bundle.status == BundleStatus::Current);
    rows.extend(current.map(|b| ("agent", format!("{}, {} episodes ended, {} failed", b.name, b.ended, b.failed))));
    rows
}

/// What each invited server did for the last step.
fn shares(step: &StepShares) -> Vec<String> {
    let line = |(server, [sampled, trained], no_part): (NodeId, [f64; 2], Option<NoPart>)| {
        let why = no_part.map(|why| format!(", because {why}")).unwrap_or_default();
        format!(
            "{} sampled {sampled:.0} % of the last step's tokens and trained on {trained:.0} %{why}",
            short(&server)
        )
    };
    let mut lines: Vec<String> = step.percentages().into_iter().take(PEERS_SHOWN).map(line).collect();
    let others = step.servers.len().saturating_sub(PEERS_SHOWN);
    lines.extend((others > 0).then(|| format!("{others} more: `starling status --json`")));
    lines.extend(step.unshared.map(|why| format!("the leader computes every gradient, because {why}")));
    lines
}

/// The suspended volunteers, and then those that gave most.
fn volunteers(all: &[VolunteerStatus], status: &Status, now: Timestamp) -> Vec<String> {
    let mut sorted: Vec<_> = all.iter().collect();
    sorted.sort_by_key(|volunteer| (volunteer.suspension.is_none(), std::cmp::Reverse(volunteer.tokens.given)));
    let name = |node: &NodeId| {
        if *node == status.node { "this node".to_owned() } else { short(node) + &quoted_name(status.names.get(node)) }
    };
    let lines = sorted.iter().take(VOLUNTEERS_SHOWN).map(|it| format!("{}, {}", name(&it.node), it.describe(now)));
    let others = all.len().saturating_sub(VOLUNTEERS_SHOWN);
    lines.chain((others > 0).then(|| format!("{others} more: `starling status --json`"))).collect()
}

/// What goes on, with the age of waits and what helps. A pause has a line of its own.
fn doing(all: &[String], waits: &[Wait], now: Timestamp) -> Vec<String> {
    let line = |text: &String| {
        let more = waits.iter().find(|wait| wait.text == *text).and_then(|wait| age_and_remedy(wait, now));
        more.map_or_else(|| text.clone(), |more| format!("{text}\n{more}"))
    };
    // A leader's work and its group's wait may be the same words.
    let first = all.iter().enumerate().filter(|(i, text)| !all[..*i].contains(text));
    first.map(|(_, text)| line(text)).collect()
}

fn age_and_remedy(wait: &Wait, now: Timestamp) -> Option<String> {
    let (age, remedy) = (now.since(wait.since), wait.remedy.as_deref().unwrap_or_default());
    (age >= AGE_SHOWN).then(|| format!("for {}. {remedy}", show_length(age)).trim_end().to_owned())
}

/// The refused requests of other nodes, the newest first.
fn refused(all: &[RefusedRequest]) -> Vec<String> {
    let line = |r: &RefusedRequest| {
        let (times, last) = (count(r.times, "time"), show_time(r.at));
        format!("{} tried to {} ({times}, last {last}): {}", short(&r.from), r.what, r.why)
    };
    let older = all.len().saturating_sub(REFUSED_SHOWN);
    let more = (older > 0).then(|| format!("{older} more: `starling status --json`"));
    all.iter().rev().take(REFUSED_SHOWN).map(line).chain(more).collect()
}

/// `1.2 GiB used, 20.0 GiB left`.
fn store(store: &StoreStatus) -> String {
    let left = store.headroom_bytes.map(|bytes| format!(", {} left", show_bytes(bytes)));
    let intake = match store.intake {
        Intake::Open => "",
        Intake::Full => ", full",
        Intake::Draining => ", draining",
    };
    format!("{} used{}{intake}", show_bytes(store.size_bytes), left.unwrap_or_default())
}

/// `for 0a1b2c3d4e5f6071, 1.2 MiB so far, at most 4 Mbit/s`.
fn relays(relays: &RelayStatus) -> String {
    let bytes = relays.members.iter().map(|member| member.bytes).sum();
    let mbit = f64::from(u32::try_from(relays.bytes_per_s_max).unwrap_or(u32::MAX)) / 125_000.0;
    let members: Vec<String> = relays.members.iter().map(|member| short(&member.node)).collect();
    let members = if members.is_empty() { "nobody".into() } else { members.join(", ") };
    let limit = if relays.is_at_limit { "; that limit slows their transfers, and --relay MBIT raises it" } else { "" };
    format!("for {members}, {} so far, at most {mbit} Mbit/s{limit}", show_bytes(bytes))
}

/// The running job and those that wait for its end, else the newest one: `starling job list` has them all.
fn jobs(all: &[JobStatus]) -> Vec<String> {
    let line =
        |job: &JobStatus, state: &str| format!("{}, {} of {}, {state}", job.name, job.steps, count(job.of, "step"));
    let states = std::iter::once("running").chain(std::iter::repeat("waiting"));
    let open: Vec<_> =
        all.iter().filter(|job| job.end.is_none()).zip(states).map(|(job, state)| line(job, state)).collect();
    let end = |job: &JobStatus| match &job.failure {
        Some(cause) => Some(format!("failed, because {cause}")),
        None => job.end.as_ref().map(ToString::to_string),
    };
    let newest = || all.last().and_then(|job| Some(line(job, &end(job)?)));
    if open.is_empty() { newest().into_iter().collect() } else { open }
}

/// Aborted episodes by cause; empty if there are none.
fn aborted(aborted: &BTreeMap<String, u64>) -> String {
    let causes: Vec<_> = aborted.iter().map(|(cause, n)| format!("{n} {}", cause.replace('_', " "))).collect();
    if causes.is_empty() { String::new() } else { format!(", aborted: {}", causes.join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_api::types::status::RelayedMember;
    use starling_api::types::waits::Reason;
    use starling_protocol::control::JobEnd;

    #[test]
    fn an_old_wait_is_shown_with_its_age_and_remedy() {
        let full = |since| Wait {
            reason: Reason::DiskFull,
            text: "full".into(),
            since: Timestamp(since),
            remedy: Some("Free space.".into()),
        };
        let all = ["full", "agents run", "full"].map(str::to_owned);
        let shown = |wait| doing(&all, &[wait], Timestamp(1_000_000));
        assert_eq!(shown(full(700_000)), ["full\nfor 5 min. Free space.", "agents run"]);
        assert_eq!(shown(full(998_000)), ["full", "agents run"]);
        assert_eq!(shown(Wait { remedy: None, ..full(0) })[0], "full\nfor 16 min.");
        let lengths = [119, 7199, 172_799, 200_000].map(|s| show_length(Duration::from_secs(s)));
        assert_eq!(lengths, ["119 s", "119 min", "47 h", "2 days"]);
    }

    #[test]
    fn facts_are_written_as_people_write_them() {
        assert_eq!(aborted(&BTreeMap::new()), "");
        assert_eq!(
            aborted(&[("agent".into(), 112), ("time_limit".into(), 1)].into()),
            ", aborted: 112 agent, 1 time limit"
        );
        let job = |name: &str, of, end| JobStatus { name: name.into(), steps: 1, of, end, ..JobStatus::default() };
        let all = [
            job("a", 3, Some(JobEnd::Finished)),
            job("b", 1, Some(JobEnd::Stopped)),
            job("c", 2, None),
            job("d", 2, None),
        ];
        assert_eq!(jobs(&all[..2]), ["b, 1 of 1 step, stopped"]);
        assert_eq!(jobs(&all), ["c, 1 of 2 steps, running", "d, 1 of 2 steps, waiting"]);
        let open = StoreStatus { size_bytes: 1 << 30, ..StoreStatus::default() };
        assert_eq!(store(&open), "1.0 GiB used");
        let full = StoreStatus { headroom_bytes: Some(1 << 20), intake: Intake::Full, ..open };
        assert_eq!(store(&full), "1.0 GiB used, 1.0 MiB left, full");
        let node = NodeId([0x0a; 32]);
        let relayed = RelayStatus {
            members: vec![RelayedMember { node, bytes: 1 << 20 }],
            connections: 1,
            bytes_per_s_max: 500_000,
            is_at_limit: false,
        };
        assert_eq!(relays(&relayed), "for 0a0a0a0a0a0a0a0a, 1.0 MiB so far, at most 4 Mbit/s");
        assert!(relays(&RelayStatus { is_at_limit: true, ..relayed }).ends_with("--relay MBIT raises it"));
        assert!(rows(&Status::default()).iter().all(|(label, _)| *label != "relays"));
        let tried = |what: &str| RefusedRequest {
            from: node,
            what: what.into(),
            why: "untrusted".into(),
            times: 2,
            at: Timestamp(0),
        };
        let shown = refused(&[tried("drop m"), tried("end a job")]);
        assert!(shown[0].starts_with("0a0a0a0a0a0a0a0a tried to end a job (2 times, last "), "{shown:?}");
        assert!(shown.len() == 2 && shown[1].ends_with("): untrusted"), "{shown:?}");
        assert_eq!(refused(&vec![tried("drop m"); 10]).last().unwrap(), "2 more: `starling status --json`");
    }
}
