//! The line to other holders of a model: how long they take to answer, and how long a step's weights take.

use super::target::Target;
use futures::future::join_all;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_core::consensus::GroupConfig;
use starling_daemon::node::Node;
use starling_protocol::codec::encode;
use starling_protocol::manifest::{CHUNK_LEN_BYTES, Content, FileList, Manifest};
use starling_protocol::status::ModelStatus;
use starling_protocol::wire::{BlobCall, BlobReply, Service};
use starling_protocol::{Hash, ModelName, NodeId};
use starling_transport::CallError;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Holders that are asked: the rollouts and weights of this node have two or three.
const PEERS_MAX: usize = 3;
/// Questions without a load; the fastest answer tells the line's delay.
const QUESTIONS: usize = 4;
/// Limit for one chunk of weights. What has not come by then was slow.
const CHUNK_LIMIT: Duration = Duration::from_secs(2);
/// Limit for one peer. It ends before the check's limit, so that a stalled peer does not hide the other links.
const PEER_LIMIT: Duration = super::CHECK_LIMIT.saturating_sub(Duration::from_millis(100));
/// Weights that take longer hold up each step more than its training.
const STEP_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, PartialEq)]
struct LinkSpeed {
    peer: String,
    delay: Duration,
    /// Bytes a second; `None` if the peer sent no full chunk to measure it with.
    rate: Option<f64>,
}

#[derive(Debug)]
struct Facts {
    model: ModelName,
    /// Bytes that each step sends to every server; `None` before the first one.
    step_bytes: Option<u64>,
    lines: Vec<LinkSpeed>,
    /// The peers that did not respond.
    unreachable: Vec<String>,
    /// `--upload`, in bytes a second.
    upload: Option<u64>,
    /// The longest round trip that `--election-timeout` allows.
    round_trip_max: Duration,
}

pub(super) async fn look(target: &Target) -> Vec<Outcome> {
    let Some(node) = &target.node else { return vec![Outcome::NotMeasured(super::NO_NODE.into())] };
    let models = node.core.groups().models().into_iter().filter(|model| !node.core.models().is_dropped(model));
    let with_status = models.map(|model| (node.core.model_status(&model), model));
    // A group that late heartbeats leave without a leader has voters, and no weights yet.
    let with_voters = with_status.filter(|(status, _)| !status.voters.is_empty());
    let len_bytes = |status: &ModelStatus| status.weights.as_ref().map_or(0, |weights| weights.len_bytes);
    // The largest model says most about the line.
    let Some((status, model)) = with_voters.max_by_key(|(status, _)| len_bytes(status)) else {
        return vec![Outcome::Fine("this node holds no weights".into())];
    };
    let peers = status.voters.iter().copied().filter(|peer| *peer != node.core.node());
    let peers: Vec<NodeId> = peers.take(PEERS_MAX).collect();
    if peers.is_empty() {
        return vec![Outcome::Fine("no other node holds its models".into())];
    }
    // With LoRA the weights have no chunks of their own: they are the delta's adapters on the delta's base.
    let of_delta = status.weights_delta.iter().flat_map(|delta| [&delta.patch, &delta.base]);
    let manifests: Vec<&Manifest> = status.weights.iter().chain(of_delta).collect();
    let measured = join_all(peers.iter().map(|peer| measure(node, *peer, &manifests))).await;
    let unreachable = peers.iter().zip(&measured).filter(|(_, speed)| speed.is_none());
    let unreachable = unreachable.map(|(peer, _)| peer.short()).collect();
    let lines = measured.into_iter().flatten().collect();
    let settings = &target.settings;
    let round_trip_max = GroupConfig::with_times(settings.heartbeat, settings.election_timeout).round_trip_max();
    judge(&Facts { model, step_bytes: step(&status), lines, unreachable, upload: settings.upload, round_trip_max })
}

/// Bytes of the newest step: what it changed, if that was published, else all weights.
fn step(status: &ModelStatus) -> Option<u64> {
    status.version.filter(|version| version.0 > 0)?;
    let changed = status.weights_delta.as_ref().map(|delta| &delta.patch);
    changed.or(status.weights.as_ref()).map(|manifest| manifest.len_bytes)
}

/// A chunk of full length from `manifests`. The transfer time of a short one is all latency, and says nothing about the
/// bandwidth. `download` gets the chunks of a list of files.
async fn full_chunk<F>(manifests: &[&Manifest], download: impl Fn(Hash) -> F) -> Option<Hash>
where
    F: Future<Output = Option<Vec<u8>>>,
{
    let first_if_full =
        |file: &Manifest| file.chunks.first().copied().filter(|_| file.len_bytes >= CHUNK_LEN_BYTES as u64);
    for manifest in manifests {
        let chunk = match manifest.content {
            Content::Bytes => first_if_full(manifest),
            Content::Files { .. } => {
                let mut list = Vec::new();
                for chunk in &manifest.chunks {
                    list.extend(download(*chunk).await?);
                }
                FileList::decode(manifest, &list).ok()?.files.values().find_map(first_if_full)
            }
            Content::Adapted => None,
        };
        if chunk.is_some() {
            return chunk;
        }
    }
    None
}

async fn measure(node: &Node, peer: NodeId, manifests: &[&Manifest]) -> Option<LinkSpeed> {
    let ping = || async { node.core.blobs().missing_at(peer, Vec::new()).await.is_ok() };
    let deadline = Instant::now() + PEER_LIMIT;
    let delay = latency(ping, deadline).await?;
    let rate = timeout_at(deadline, bandwidth(node, peer, manifests, delay)).await.ok().flatten();
    Some(LinkSpeed { peer: peer.short(), delay, rate })
}

/// The shortest round trip of `ping`, which says whether the peer responded. `None` if it never did by the `deadline`.
async fn latency<F: Future<Output = bool>>(ping: impl Fn() -> F, deadline: Instant) -> Option<Duration> {
    let mut round_trips = Vec::new();
    for _ in 0..QUESTIONS {
        let begun = Instant::now();
        if timeout_at(deadline, ping()).await != Ok(true) {
            break;
        }
        round_trips.push(begun.elapsed());
    }
    round_trips.into_iter().min()
}

/// Bytes a second from `peer`, whose round trip takes `delay`.
async fn bandwidth(node: &Node, peer: NodeId, manifests: &[&Manifest], delay: Duration) -> Option<f64> {
    let get =
        |chunk| node.core.transport().call(peer, Service::Blobs, encode(&BlobCall::Get(chunk)).into(), CHUNK_LIMIT);
    let download = |chunk| async move { BlobReply::chunk_in(&get(chunk).await.ok()?).map(<[u8]>::to_vec) };
    let chunk = full_chunk(manifests, download).await?;
    let begun = Instant::now();
    // The call's own limit grows with the distance, beyond what the doctor has.
    let late = CallError::Timeout { peer, after: CHUNK_LIMIT };
    let answer = timeout_at(begun + CHUNK_LIMIT, get(chunk)).await.unwrap_or(Err(late));
    let took = begun.elapsed().saturating_sub(delay).as_secs_f64().max(1e-4);
    match answer {
        Ok(answer) => Some(BlobReply::chunk_in(&answer)?.len() as f64 / took),
        Err(_) if begun.elapsed() >= CHUNK_LIMIT => Some(CHUNK_LEN_BYTES as f64 / CHUNK_LIMIT.as_secs_f64()),
        // A call that failed early says nothing about the bandwidth.
        Err(_) => None,
    }
}

fn judge(facts: &Facts) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    let Facts { model, step_bytes, round_trip_max, .. } = facts;
    let slowest = facts.lines.iter().filter_map(|line| Some((line.rate?, format!("to {}", line.peer))));
    let limited = facts.upload.map(|rate| (rate as f64, "that --upload leaves".to_owned()));
    if let Some((rate, which)) = slowest.chain(limited).min_by(|a, b| a.0.total_cmp(&b.0)) {
        outcomes.push(Outcome::Fine(format!("{:.0} Mbit/s on the link {which}", rate / 125_000.0)));
        let takes = step_bytes.and_then(|bytes| Duration::try_from_secs_f64(bytes as f64 / rate).ok());
        outcomes.extend(takes.filter(|takes| *takes > STEP_MAX).map(|takes| {
            let what = format!("the weights of {model} take {} a step on the link {which}", in_words(takes));
            let remedy = "Train adapters (`[trainer.lora]`), or move the model to servers with faster links: `starling \
                model move`.";
            Outcome::Fault(Finding::new(Fault::LinkSlow, what, "all servers wait for them after each step", remedy))
        }));
    }
    for line in &facts.lines {
        let message = format!("{} responds after {} ms", line.peer, line.delay.as_millis());
        outcomes.push(match line.delay > *round_trip_max {
            true => {
                let effect = format!("a leader needs replies within {round_trip_max:?}, so one of the two cannot vote");
                let remedy = "Give all nodes a longer --election-timeout.";
                Outcome::Fault(Finding::new(Fault::LinkLate, message, effect, remedy))
            }
            false => Outcome::Fine(message),
        });
        if line.rate.is_none() {
            let peer = &line.peer;
            let why = format!("the bandwidth to {peer} is unknown: the doctor could not get 1 MiB of weights from it");
            outcomes.push(Outcome::NotMeasured(why));
        }
    }
    outcomes.extend(facts.unreachable.iter().map(|peer| Outcome::NotMeasured(format!("{peer} did not respond"))));
    outcomes
}

/// `90 s`, or `11 min`.
fn in_words(time: Duration) -> String {
    match time.as_secs() {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds => format!("{} min", seconds / 60),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::ids;
    use super::*;
    use starling_protocol::manifest::DeltaManifest;
    use std::future::ready;

    fn facts(rate: f64, delay_ms: u64) -> Facts {
        Facts {
            model: ModelName::new("smol").unwrap(),
            step_bytes: Some(300_000_000),
            lines: vec![LinkSpeed { peer: "ab12".into(), delay: Duration::from_millis(delay_ms), rate: Some(rate) }],
            unreachable: Vec::new(),
            upload: None,
            round_trip_max: Duration::from_millis(1500),
        }
    }

    #[test]
    fn a_thin_line_is_told_by_the_time_of_a_step() {
        assert_eq!(ids(&judge(&facts(12e6, 30))), [""; 0]);
        let slow = judge(&facts(450_000.0, 30));
        assert_eq!(ids(&slow), ["link-slow"]);
        assert!(format!("{slow:?}").contains("take 11 min a step on the link to ab12"), "{slow:?}");
        assert_eq!(
            ids(&judge(&Facts { step_bytes: None, ..facts(450_000.0, 30) })),
            [""; 0],
            "nothing was trained yet"
        );
        let limited = judge(&Facts { upload: Some(125_000), ..facts(12e6, 30) });
        assert!(format!("{limited:?}").contains("40 min a step on the link that --upload leaves"), "{limited:?}");
    }

    #[tokio::test]
    async fn bandwidth_is_measured_with_a_full_chunk_and_never_with_a_list_of_files() {
        let small = Manifest::of(b"small");
        let large = Manifest::of(&vec![1; CHUNK_LEN_BYTES + 1]);
        let (list, files) =
            FileList { files: [("a".into(), small.clone()), ("b".into(), large.clone())].into() }.encode();
        let adapted = DeltaManifest { base: files.clone(), patch: small.clone() }.adapted();
        let download = |chunk| ready((chunk == Hash::of(&list)).then(|| list.clone()));
        for manifests in [&[&large][..], &[&files], &[&adapted, &small, &files]] {
            assert_eq!(full_chunk(manifests, download).await, Some(large.chunks[0]));
        }
        assert_eq!(full_chunk(&[&small], download).await, None);
        assert_eq!(full_chunk(&[&files], |_| ready(None)).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_peer_keeps_its_latency_and_a_stalled_one_ends_before_the_check() {
        let slow = Duration::from_millis(1500);
        for (round_trip, expected) in [(slow, Some(slow)), (Duration::from_secs(60), None)] {
            let begun = Instant::now();
            let ping = || async {
                tokio::time::sleep(round_trip).await;
                true
            };
            assert_eq!(latency(ping, begun + PEER_LIMIT).await, expected);
            assert!(begun.elapsed() < super::super::CHECK_LIMIT);
        }
        assert_eq!(latency(|| ready(false), Instant::now() + PEER_LIMIT).await, None);
    }

    #[test]
    fn a_link_that_could_not_be_measured_is_named() {
        let mut facts = Facts { unreachable: vec!["cd34".into()], ..facts(12e6, 30) };
        facts.lines[0].rate = None;
        let outcomes = judge(&facts);
        let [Outcome::Fine(_), Outcome::NotMeasured(bandwidth), Outcome::NotMeasured(peer)] = &outcomes[..] else {
            panic!("{outcomes:?}");
        };
        assert!(bandwidth.starts_with("the bandwidth to ab12 is unknown"), "{bandwidth}");
        assert_eq!(peer, "cd34 did not respond");
    }

    #[test]
    fn a_late_answer_is_measured_by_the_election_timeout() {
        assert_eq!(ids(&judge(&facts(12e6, 1501))), ["link-late"]);
        assert_eq!(ids(&judge(&facts(12e6, 1000))), [""; 0]);
        assert_eq!(ids(&judge(&Facts { round_trip_max: Duration::from_secs(3), ..facts(12e6, 1501) })), [""; 0]);
    }
}
