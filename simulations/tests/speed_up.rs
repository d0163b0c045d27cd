//! The episodes an hour of pools, against those of the owner's GPU alone.
//!
//! At full size one run of a large pool takes half an hour. These pools are `homes-*` and `friends-*` with episodes, KV
//! caches, transfers, latencies and sessions all [`SCALE`] times shorter. The nodes' own timers stay as they are.

use starling_simulations::run;
use starling_simulations::scenario::parse;
use starling_simulations::throughput::Throughput;
use std::sync::Arc;

const SCALE: u32 = 8;

#[derive(Clone, Copy, Debug)]
struct Pool {
    /// Invited servers beside the owner's, and equal to it.
    friends: u32,
    volunteers: u32,
    rank: u32,
    episodes: u32,
    /// At full size. It allows for ten steps of warm-up and at least as many that are measured.
    duration_s: u32,
    /// Equal jobs, each with a model of its own.
    jobs: u32,
}

impl Pool {
    fn scenario(self) -> String {
        let Self { friends, volunteers, rank, episodes, duration_s, jobs } = self;
        let scaled = |value: u32| f64::from(value) / f64::from(SCALE);
        // Adapters have 4 MiB for each rank. Links are twice as fast and adapters a quarter as large, since servers would
        // not pass on an eighth of the smallest ones to each other.
        let home = "role = 'server', uplink_mbit_s = 40, downlink_mbit_s = 200";
        let mut nodes = vec![format!(
            "{{ name = 'owner', role = 'server,client', device = 'd0', slots = {}, uplink_mbit_s = 80, downlink_mbit_s = 400 }}",
            5 * episodes * jobs
        )];
        if friends > 0 {
            nodes.push(format!("{{ name = 'friend', device = 'd0', count = {friends}, {home} }}"));
        }
        let mut lines = vec![
            "name = 'pool'\nabout = 'A pool.'\nconverge_s = 3000\nlongest_wait_s = 3000\ndrawn_faults = false"
                .to_owned(),
            format!("duration_s = {}\nnetwork.latency_ms = [{}, {}]", duration_s / SCALE, scaled(10), scaled(75)),
        ];
        for (i, speed) in [1.0, 0.5, 0.25, 0.1].into_iter().enumerate() {
            lines.push(format!("device.d{i} = {{ gpu_speed = {speed}, gpu_scale = {SCALE} }}"));
            if let count @ 1.. = volunteers / 4 {
                nodes.push(format!(
                    "{{ name = 'volunteer-{i}', standing = 'stranger', device = 'd{i}', count = {count}, {home} }}"
                ));
            }
        }
        if volunteers > 0 {
            let times = format!("at_s = 20, mean_s = {}, away_s = {}", scaled(3600), scaled(400));
            lines.push(format!(
                "fault = [{{ kind = 'churn', nodes = 'volunteer-*', session = 'exponential', {times} }}]"
            ));
        }
        lines.extend([
            format!(
                "node = [{}]\n[job]\nmodels = {jobs}\ngroups_per_step = {}\nadapter_mib = {rank}",
                nodes.join(","),
                episodes / 8
            ),
            format!(
                "lengths = {{ mean = {}, sigma = 0.9, max = {}, tool_s = {} }}",
                2000 / SCALE,
                16_000 / SCALE,
                scaled(2)
            ),
            "strangers = 'checked'\ngroup_size = 8\nstaleness_max = 4\nlease_ttl_s = 120\nturns = [1, 7]".to_owned(),
            "agent_crash = 0.0\nagent_hang = 0.0\nagent_fork = 0.0\nwarmup_steps = 10\ntrained_share_min = 0.97"
                .to_owned(),
        ]);
        lines.join("\n")
    }

    fn throughput(self, seed: u64) -> Throughput {
        let outcome = run(&Arc::new(parse(&self.scenario()).expect("a scenario")), seed, false);
        assert!(outcome.violations.is_empty(), "{self:?}, seed {seed}: {:?}", outcome.violations);
        let found = outcome.throughput.expect("steps behind the warm-up");
        let (steps, step_s) = (outcome.counts.steps, found.step_s * f64::from(SCALE));
        eprintln!("{self:?}, seed {seed}: {steps} steps of {step_s:.0} s, staleness {:.1}", found.staleness);
        found
    }

    /// At full size.
    fn episodes_per_hour(self, seed: u64) -> f64 {
        3600.0 * f64::from(self.episodes) / (self.throughput(seed).step_s * f64::from(SCALE))
    }
}

#[test]
#[ignore = "takes minutes: `make acceptance` runs it"]
fn three_jobs_use_a_pool_better_than_one() {
    let one = Pool { friends: 7, volunteers: 0, rank: 16, episodes: 128, duration_s: 3600, jobs: 1 };
    let three = Pool { duration_s: 7000, jobs: 3, ..one };
    let gains = [1, 2, 3].map(|seed| three.episodes_per_hour(seed) / one.episodes_per_hour(seed));
    eprintln!("three jobs train {gains:.2?} times as many episodes as one");
    assert!(gains.iter().all(|gain| *gain >= 1.35));
}

#[test]
#[ignore = "takes minutes: `make acceptance` runs it"]
fn a_fast_server_on_a_thin_uplink_costs_at_most_a_tenth_of_the_steps() {
    let three = Pool { friends: 2, volunteers: 0, rank: 16, episodes: 64, duration_s: 4400, jobs: 1 }.scenario();
    let thin = "{ name = 'thin', role = 'server', device = 'fast', uplink_mbit_s = 2, downlink_mbit_s = 200 }";
    let fast = format!("device.fast = {{ gpu_speed = 2.0, gpu_scale = {SCALE} }}");
    let four = three.replace("]\n[job]", &format!(", {thin}]\n{fast}\n[job]"));
    let steps = |scenario: &str, seed| {
        let outcome = run(&Arc::new(parse(scenario).expect("a scenario")), seed, false);
        assert!(outcome.violations.is_empty(), "seed {seed}: {:?}", outcome.violations);
        outcome.counts.steps
    };
    let found = [1, 2, 3, 4, 5].map(|seed| (steps(&three, seed), steps(&four, seed)));
    eprintln!("the steps without and with the fourth server: {found:?}");
    assert!(found.iter().all(|(without, with)| with * 10 >= without * 9));
}

/// The steps are those after which sums and digits reach a reward of 0.75 with each pool's settings.
#[test]
#[ignore = "takes minutes: `make acceptance` runs it"]
fn a_large_pool_reaches_a_reward_sooner_than_one_server_with_its_start() {
    let mean_minutes = |pool: Pool, steps: [usize; 2]| {
        let of_seeds = [1, 2, 3].map(|seed| {
            let committed_at = pool.throughput(seed).committed_at;
            steps.map(|step| (committed_at[step - 1] * SCALE).as_secs_f64() / 60.0)
        });
        eprintln!("the steps {steps:?} end after {of_seeds:.1?} minutes");
        [0, 1].map(|task| of_seeds.iter().map(|minutes| minutes[task]).sum::<f64>() / 3.0)
    };
    let alone = Pool { friends: 0, volunteers: 0, rank: 16, episodes: 128, duration_s: 23_000, jobs: 1 };
    let large = Pool { friends: 7, volunteers: 56, rank: 4, episodes: 256, duration_s: 2600, jobs: 1 };
    let ([sums_alone, digits_alone], [sums, digits]) = (mean_minutes(alone, [41, 21]), mean_minutes(large, [21, 17]));
    assert!(sums_alone / sums >= 8.5 && digits_alone / digits >= 4.9);
}

fn check_targets(seed: u64) {
    let pool = |friends, volunteers, rank, episodes, duration_s| Pool {
        friends,
        volunteers,
        rank,
        episodes,
        duration_s,
        jobs: 1,
    };
    let targets = [
        (pool(0, 0, 16, 128, 12_000), 1.0),
        (pool(7, 56, 4, 512, 4400), 10.0),
        (pool(7, 56, 16, 128, 3600), 3.7),
        (pool(7, 0, 16, 128, 3600), 4.0),
        (pool(7, 56, 4, 256, 3200), 8.0),
        (pool(2, 0, 16, 128, 7000), 2.3),
        (pool(0, 4, 16, 128, 10_000), 1.55),
        (pool(7, 0, 4, 512, 7200), 5.5),
        (pool(7, 56, 4, 128, 2600), 5.5),
        // The second baseline: the owner alone, with the settings of the largest pool.
        (pool(0, 0, 4, 512, 36_000), 0.9),
    ];
    let rates = targets.map(|(pool, _)| pool.episodes_per_hour(seed));
    let [alone, largest, with_large_adapters, .., alone_with_large_batches] = rates;
    for ((pool, target), rate) in targets.iter().zip(rates) {
        assert!(rate >= target * alone, "{pool:?}: expected {target} times the owner's rate, got {:.2}", rate / alone);
    }
    assert!(largest >= 10.0 * alone_with_large_batches);
    // The invited servers alone take 88 to 96 s, depending on the seed.
    let step_s = 3600.0 * 128.0 / with_large_adapters;
    assert!(step_s <= 98.0, "volunteers slow the steps of eight invited servers to {step_s:.0} s");
}

#[test]
#[ignore = "takes a quarter of an hour: `make acceptance` runs it"]
fn pools_reach_their_targets_on_seed_1() {
    check_targets(1);
}

#[test]
#[ignore = "takes a quarter of an hour: `make acceptance` runs it"]
fn pools_reach_their_targets_on_seed_2() {
    check_targets(2);
}

#[test]
#[ignore = "takes a quarter of an hour: `make acceptance` runs it"]
fn pools_reach_their_targets_on_seed_3() {
    check_targets(3);
}
