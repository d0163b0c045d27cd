//! All faults at once, from a seed.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use starling_protocol::record::Role;
use starling_protocol::{NodeId, Term};
use tokio::time::sleep;

use super::support::*;

/// One leader per term (I1), whatever is cut and crashed; and the same seed gives the same run (I12).
async fn chaos(seed: u64) -> Vec<String> {
    use rand::{RngExt, SeedableRng};
    let mut world = World::with_group(seed, 5).await;
    world.network.configure(|c| c.link.loss = 0.01);
    let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(seed);
    let trace = Arc::new(Mutex::new(Vec::new()));
    let mut per_term = BTreeMap::<Term, NodeId>::new();
    let mut last = BTreeMap::<NodeId, (Option<NodeId>, Term, bool)>::new();
    let mut versions = 0;
    let mut submitted = false;
    for tick in 0..4800_u64 {
        sleep(Duration::from_millis(25)).await;
        let leaders = world.leaders();
        assert!(leaders.len() <= 1, "seed {seed}, tick {tick}: {leaders:?} act as leaders at once");
        for (node, term) in &leaders {
            let first = *per_term.entry(*term).or_insert(*node);
            assert_eq!(first, *node, "seed {seed}, tick {tick}: two leaders in term {term}");
        }
        for node in world.nodes.keys() {
            let v = world.view(*node);
            let now = (v.leader, v.term, v.is_self);
            if let Some((_, before, _)) = last.get(node) {
                assert!(v.term >= *before || v.term == Term(0), "seed {seed}: the term of {node} fell");
            }
            if last.insert(*node, now) != Some(now) {
                trace.lock().push(format!("{tick} {} {now:?}", node.short()));
            }
        }
        if tick % 20 == 0
            && let Some((leader, term)) = leaders.first().copied()
        {
            let groups = world.groups(leader);
            let next = world.state(leader).version.0 + 1;
            let entry = if submitted { step(term, next, &[tick]) } else { submit() };
            submitted = true;
            let trace = trace.clone();
            tokio::spawn(async move {
                let outcome = groups.propose_as(&model(), term, entry).await;
                trace.lock().push(format!("{tick} proposed to {}: {outcome:?}", leader.short()));
            });
        }
        // Seven seconds of trouble, long enough for another leader, then five of quiet.
        if tick % 480 == 80 {
            let victim = id(rng.random_range(1..=5));
            let leader = leaders.first().map_or(victim, |(n, _)| *n);
            match rng.random_range(0..4) {
                0 => world.crash(victim, rng.random_bool(0.5)),
                1 => world.crash(leader, rng.random_bool(0.5)),
                2 => world.network.isolate(leader),
                _ => world.network.partition(&[victim, leader]),
            }
        }
        if tick % 480 == 360 {
            world.network.heal_all();
            for n in 1..=5 {
                if !world.nodes.contains_key(&id(n)) {
                    last.remove(&id(n));
                    world.start(id(n), Role::Server).await;
                }
            }
        }
    }
    world.network.configure(|c| c.link.loss = 0.0);
    world.network.heal_all();
    let (leader, _) = world.leader().await;
    world.groups(leader).linearizable_barrier(&model()).await.unwrap();
    let newest = world.state(leader);
    versions += newest.version.0;
    assert!(versions > 20, "seed {seed}: only {versions} steps in two minutes");
    world
        .until("all converge", Duration::from_secs(10), |w| {
            w.nodes.keys().all(|n| w.state(*n).version == newest.version)
        })
        .await;
    for node in world.nodes.keys() {
        assert_eq!(world.state(*node), newest, "seed {seed}");
    }
    let consumed: BTreeSet<_> = newest.consumed.to_sorted().into_iter().map(|(r, _)| r).collect();
    assert_eq!(consumed.len(), newest.consumed.len());
    let mut trace = trace.lock().clone();
    trace.push(format!("calls {}", world.network.calls()));
    trace
}

#[tokio::test(start_paused = true)]
async fn chaos_keeps_one_leader_per_term_and_the_same_seed_gives_the_same_trace() {
    let seeds = std::env::var("SIM_SEED").ok().and_then(|s| s.parse().ok()).map_or(11..=13, |s| s..=s);
    for seed in seeds {
        let first = run_fresh(seed);
        let again = run_fresh(seed);
        let differs = first.iter().zip(&again).position(|(a, b)| a != b);
        assert_eq!(differs.map(|i| (&first[i], &again[i])), None, "reproduce: SIM_SEED={seed}");
        assert_eq!(first.len(), again.len(), "reproduce: SIM_SEED={seed}");
        assert!(first.len() > 50, "{} events", first.len());
    }
}

/// Runs the chaos on a runtime of its own, so that the two runs share nothing.
fn run_fresh(seed: u64) -> Vec<String> {
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(chaos(seed))
    })
    .join()
    .unwrap()
}
