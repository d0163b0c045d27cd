//! Steps go on while peers are slow or refuse, and a change of leader is cheap.

use super::*;
use async_trait::async_trait;
use bytes::Bytes;
use starling_core::Dispatch;
use starling_protocol::assignment::{EvalPhase, Purpose};
use starling_protocol::codec::decode;
use starling_protocol::rollout::read_rollout;
use starling_protocol::wire::{BlobCall, CALL_LEN_BYTES_MAX, RolloutAnnouncement, RolloutCall, Service, Topic};
use starling_storage::Durability;
use starling_storage::rollouts::put_envelopes;
use starling_transport::{FrameStream, Inbound, InboundError, Verdict};
use tokio::time::Instant;

/// A node that answers after the delay which a function gives each call.
struct Delayed<F>(Dispatch, F);

#[async_trait]
impl<F: Fn(NodeId, Service, &[u8]) -> Option<Duration> + Send + Sync + 'static> Inbound for Delayed<F> {
    async fn on_call(&self, from: NodeId, service: Service, body: Bytes) -> Result<Bytes, InboundError> {
        if let Some(delay) = self.1(from, service, &body) {
            sleep(delay).await;
        }
        self.0.on_call(from, service, body).await
    }
    async fn on_generate(&self, from: NodeId, stream: FrameStream) {
        self.0.on_generate(from, stream).await;
    }
    fn on_gossip(&self, from: NodeId, topic: &Topic, body: &[u8]) -> Verdict {
        self.0.on_gossip(from, topic, body)
    }
    fn on_connection(&self, peer: NodeId, connected: bool) {
        self.0.on_connection(peer, connected);
    }
}

async fn delay(
    w: &World,
    node: NodeId,
    by: impl Fn(NodeId, Service, &[u8]) -> Option<Duration> + Send + Sync + 'static,
) {
    w.as_node(node, async { w.network.attach(node, Arc::new(Delayed(Dispatch(w.core(node)), by))) }).await;
}

/// Has `node` take so long for whatever the present leader places on it.
async fn delay_holding(w: &World, node: NodeId, by: Duration) {
    let leads = leader(w).unwrap();
    let is_hold = |body: &[u8]| matches!(decode("call", body, CALL_LEN_BYTES_MAX), Ok(BlobCall::Hold { .. }));
    delay(w, node, move |from, service, body| {
        (from == leads && service == Service::Blobs && is_hold(body)).then_some(by)
    })
    .await;
}

/// Servers that have made two steps, their leader, and a follower.
async fn running(count: u8, moments_every: u64) -> (World, NodeId, NodeId) {
    let w = world((1..=count).map(|n| device(n, SECOND)).collect(), moments_every, MaintenanceConfig::default()).await;
    sleep(20 * SECOND).await;
    run_group(&w).await;
    run_group(&w).await;
    let leads = leader(&w).unwrap();
    let follows = servers(&w).into_iter().find(|n| *n != leads).unwrap();
    (w, leads, follows)
}

async fn timed_step(w: &World) -> Duration {
    let begun = Instant::now();
    run_group(w).await;
    begun.elapsed()
}

#[tokio::test(start_paused = true)]
async fn a_step_commits_while_fetches_of_rollouts_hold_all_permits_of_the_second_holder() {
    let (w, leads, follows) = running(2, 0).await;
    // Rollouts with different holders are fetched by different calls.
    let announce = async |numbers: std::ops::Range<u8>| {
        let one = |n| RolloutAnnouncement { id: Hash([n; 32]), job: JOB, holders: vec![follows, id(n)] };
        let ask = Ask::Job(JobAsk::Announce { rollouts: numbers.map(one).collect() });
        w.as_node(id(99), w.core(id(99)).ask_leader(&model(), ask)).await.unwrap();
    };
    // From here on the leader expects short replies, of which it asks for many at once.
    announce(100..102).await;
    sleep(SECOND).await;
    let is_get = |body: &[u8]| matches!(decode("call", body, CALL_LEN_BYTES_MAX), Ok(RolloutCall::Get(_)));
    delay(&w, follows, move |_, service, body| (service == Service::Rollouts && is_get(body)).then_some(SECOND)).await;
    let (took, ()) = tokio::join!(timed_step(&w), async {
        sleep(SECOND / 2).await;
        announce(110..210).await;
    });
    assert!(took < 3 * SECOND && leader(&w) == Some(leads), "{took:?}");
    assert!(took > 3 * SECOND / 2, "the commit did not have to wait for a permit: {took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_step_commits_although_its_only_holder_always_takes_longer_than_the_first_deadline() {
    let mut w = world(vec![device(1, SECOND)], 0, MaintenanceConfig::default()).await;
    w.start(id(50), Role::Witness).await;
    w.settle().await;
    delay_holding(&w, id(50), 12 * SECOND).await;
    run_group(&w).await;
    assert_eq!(state(&w, id(1)).weights_holders, [id(1), id(50)]);
}

#[tokio::test(start_paused = true)]
async fn a_slow_holder_delays_one_step_a_little_and_no_later_one() {
    let (w, _, follows) = running(3, 0).await;
    delay_holding(&w, follows, 4 * SECOND).await;
    let mut seconds = Vec::new();
    for _ in 0..10 {
        seconds.push(timed_step(&w).await.as_secs());
    }
    seconds.retain(|seconds| *seconds > 1);
    assert_eq!(seconds, [3]);
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_weights_nobody_takes_hands_over() {
    let (w, _, follows) = running(2, 0).await;
    delay_holding(&w, follows, 3600 * SECOND).await;
    run_group(&w).await;
    assert_eq!(leader(&w), Some(follows));
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_steps_keep_failing_hands_over() {
    let failures = Arc::<AtomicU32>::default();
    let w =
        world(vec![failing_device(1, SECOND, failures.clone()), device(2, SECOND)], 0, MaintenanceConfig::default())
            .await;
    sleep(20 * SECOND).await;
    assert_eq!(leader(&w), Some(id(1)));
    failures.store(u32::MAX, Ordering::Relaxed);
    run_group(&w).await;
    run_group(&w).await;
    assert_eq!(leader(&w), Some(id(2)));
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_fetches_no_stale_rollouts_and_none_of_past_evaluations() {
    let (w, leads, follows) = running(2, 0).await;
    run_group(&w).await;
    for n in 0..100 {
        let mut rollout = read_rollout(&crate::holders::seal(n, TestKey(id(99))).bytes).unwrap();
        if n % 2 == 0 {
            rollout.purpose = Purpose::Eval { phase: EvalPhase::Start, greedy: false, slot: n };
        }
        let sealed = rollout.seal(&TestKey(id(99))).unwrap();
        put_envelopes(&*w.stores[&leads], &[(&sealed.bytes, JOB)], Durability::Synced).unwrap();
    }
    let fresh = seal(&lease(&w, 1).await[0], 1.0, Hash([0; 32]));
    put_envelopes(&*w.stores[&leads], &[(&fresh.bytes, JOB)], Durability::Synced).unwrap();
    pause(&w, leads, true).await;
    sleep(10 * SECOND).await;
    let counts = w.core(follows).leader(&model()).unwrap().ledger_counts().unwrap();
    assert_eq!((counts.accepted, counts.ignored, counts.invalid), (1, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_planned_handover_gives_the_same_bits_as_none() {
    let whole = train(TrainerSpec::default(), 100, false).await;
    for pauses in [true, false] {
        let mut w = world((1..=3).map(real_device).collect(), 100, MaintenanceConfig::default()).await;
        run_group(&w).await;
        run_group(&w).await;
        let old = leader(&w).unwrap();
        match pauses {
            true => pause(&w, old, true).await,
            false => w.core(old).groups().set_draining(),
        }
        w.until("another leads", 3 * SECOND, |w| leader(w).is_some_and(|new| new != old)).await;
        sleep(SECOND).await;
        w.kill(old);
        run_group(&w).await;
        assert_eq!(state(&w, leader(&w).unwrap()).weights.as_ref().unwrap().hash, whole[2], "{pauses}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_pause_frees_the_device_at_once_and_waits_only_seconds_for_the_optimizer_state() {
    let (w, leads, follows) = running(2, 100).await;
    delay_holding(&w, follows, 3600 * SECOND).await;
    pause(&w, leads, true).await;
    w.until("its device is free", SECOND, |w| !w.core(leads).computes()).await;
    let took = w.until("another leads", 7 * SECOND, |w| leader(w) == Some(follows)).await;
    assert!(took > 5 * SECOND, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_faster_device_that_publishes_slowly_gives_the_lead_back_for_good() {
    let mut w = world((1..=2).map(|n| device(n, 2 * SECOND)).collect(), 0, MaintenanceConfig::default()).await;
    let thin = id(3);
    w.start_with(thin, Role::Server, device(3, SECOND)).await;
    let is_get = |body: &[u8]| matches!(decode("call", body, CALL_LEN_BYTES_MAX), Ok(BlobCall::Get(_)));
    delay(&w, thin, move |_, service, body| (service == Service::Blobs && is_get(body)).then_some(4 * SECOND)).await;
    let mut led = 0;
    for _ in 0..30 {
        run_group(&w).await;
        led += u32::from(state(&w, id(1)).weights_holders[0] == thin);
        sleep(3 * SECOND).await;
    }
    assert_eq!(led, 2);
}

#[tokio::test(start_paused = true)]
async fn a_command_that_is_repeated_to_a_new_leader_undoes_no_later_one() {
    let (mut w, old, follows) = running(3, 0).await;
    let pin = state(&w, old).current_version().map(Box::new);
    let pinned = |pin| ControlEntry::VersionPinned { name: "kept".into(), pin };
    let propose = async |w: &World, entry, since| {
        w.as_node(follows, w.core(follows).models().propose_once(&model(), entry, since)).await
    };
    let is_pinned = |w: &World| state(w, leader(w).unwrap()).pins.get("kept").is_some();
    let since = w.core(old).model_status(&model()).log_len;
    propose(&w, pinned(pin.clone()), since).await.unwrap();
    assert!(is_pinned(&w));
    w.as_node(old, w.core(old).models().propose(&model(), pinned(None))).await.unwrap();
    w.kill(old);
    w.until("another leads", 20 * SECOND, |w| leader(w).is_some_and(|new| new != old)).await;
    sleep(SECOND).await;

    propose(&w, pinned(pin.clone()), since).await.unwrap();
    assert!(!is_pinned(&w));
    let since = w.core(leader(&w).unwrap()).model_status(&model()).log_len;
    propose(&w, pinned(pin), since).await.unwrap();
    assert!(is_pinned(&w), "a new command with the same words counts");

    run_group(&w).await;
    let other = pinned(state(&w, leader(&w).unwrap()).current_version().map(Box::new));
    for _ in 0..2 {
        let refusal = propose(&w, other.clone(), since).await.unwrap_err().to_string();
        assert!(refusal.contains("is already that of version"), "{refusal}");
    }
}
