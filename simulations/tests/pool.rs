//! Volunteers make a job faster, and what begins, trains.

use crate::seeds;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use starling_simulations::event::{Event, NodeIx};
use starling_simulations::scenario::{library, parse};
use starling_simulations::throughput::{Loss, Throughput};
use starling_simulations::{Outcome, run, run_all};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

fn outcome(text: &str, seed: u64) -> Outcome {
    let outcome = run(&Arc::new(parse(text).expect("a scenario")), seed, true);
    assert!(outcome.violations.is_empty(), "seed {seed}: {:?}\n{text}", outcome.violations);
    outcome
}

fn named(name: &str) -> Throughput {
    outcome(library::text(name).expect("a known name"), 1).throughput.expect("steps")
}

/// An owner with checked volunteers of these speeds, called `v0-1` and so on, for a job of short episodes.
fn small_pool(speeds: &[f64], seconds: u32, more: &str) -> String {
    let node = |i| format!("{{ name = 'v{i}', role = 'server', standing = 'stranger', device = 'd{i}' }},");
    let nodes: String = (0..speeds.len()).map(node).collect();
    let devices: String =
        speeds.iter().enumerate().map(|(i, speed)| format!("device.d{i}.gpu_speed = {speed:?}\n")).collect();
    format!(
        "name = 'pool'\nabout = 'A pool.'\nduration_s = {seconds}\nconverge_s = 300\nlongest_wait_s = 300\ndrawn_faults = false\n\
         node = [{{ role = 'server,client', slots = 64 }}, {nodes}]\ndevice.default.gpu_speed = 1\n{devices}network.latency_ms = [10, 75]\n{more}\n\
         [job]\nstrangers = 'checked'\ngroup_size = 8\nturns = [1, 4]\nlengths = {{ mean = 400, sigma = 0.5, max = 2000 }}\n\
         agent_crash = 0.0\nagent_hang = 0.0\nagent_fork = 0.0\nwarmup_steps = 6\n"
    )
}

#[test]
fn unequal_volunteers_keep_the_trainer_busy() {
    for (name, efficiency) in [("pool-4", 0.75), ("pool-16", 0.8)] {
        let found = named(name);
        assert!(found.efficiency >= efficiency && found.trained_share() >= 0.9, "{name}: {found}");
    }
}

#[test]
fn invited_servers_share_steps_through_crashes_and_pauses() {
    let text = library::text("shared-steps").unwrap();
    let calm = text.split("[[fault]]").next().unwrap();
    let [shared, lone] = [calm, &calm.replace("adapter_mib = 1", "")].map(|text| outcome(text, 1).throughput.unwrap());
    assert!(shared.step_s < 0.8 * lone.step_s, "{shared}\n{lone}");
    assert!(outcome(text, 1).counts.steps >= 10);
}

/// Runs short shared steps among servers that keep crashing. Returns the number of the steps that were shared.
fn shared_steps_with_crashes(seeds: std::ops::RangeInclusive<u64>) -> usize {
    let text = "name = 'parts'\nabout = 'Short shared steps.'\nduration_s = 40\nconverge_s = 200\nlongest_wait_s = 200\n\
        node = [{ role = 'server', count = 3 }, { role = 'client', slots = 48 },\n\
        { name = 'volunteer', role = 'server', standing = 'stranger', device = 'fast' }]\n\
        device = { default = { gpu_speed = 0.2, gpu_scale = 20 }, fast = { gpu_speed = 8 } }\n\
        fault = [{ kind = 'churn', at_s = 18, nodes = 'server-*', session = 'exponential', mean_s = 30, away_s = 2 }]\n\
        [job]\nstrangers = 'checked'\ngroups_per_step = 6\ngroup_size = 2\nstaleness_max = 3\nturns = [1, 1]\nadapter_mib = 1\n\
        lengths = { mean = 60, sigma = 0.1, max = 80 }\nagent_hang = 0.0\nagent_fork = 0.0";
    seeds
        .map(|seed| outcome(text, seed).record.iter().filter(|(_, it)| matches!(it, Event::Summed { .. })).count())
        .sum()
}

#[test]
fn shared_steps_have_every_part_once() {
    assert!(shared_steps_with_crashes(1..=3) >= 9);
}

#[test]
#[ignore = "takes minutes: `make acceptance` runs it"]
fn shared_steps_have_every_part_once_on_many_seeds() {
    let steps = shared_steps_with_crashes(seeds(300));
    eprintln!("{steps} steps were shared");
    assert!(steps >= 3 * seeds(300).count());
}

#[test]
fn a_broken_contributor_costs_no_step_and_the_status_gives_the_cause() {
    let run_with = |device: &str, job: &str| {
        let text = format!(
            "name = 'broken'\nabout = 'A broken contributor.'\nduration_s = 300\nconverge_s = 200\nlongest_wait_s = 200\ndrawn_faults = false\n\
             node = [{{ role = 'server' }}, {{ name = 'friend', role = 'server', device = 'broken' }}, {{ role = 'client', slots = 48 }},\n\
             {{ name = 'volunteer', role = 'server', standing = 'stranger', device = 'fast' }}]\n\
             device.default = {{ gpu_speed = 0.2, gpu_scale = 20 }}\ndevice.fast.gpu_speed = 8\n\
             [device.broken]\ngpu_speed = 0.2\ngpu_scale = 20\n{device}\n\
             [job]\nstrangers = 'checked'\ngroups_per_step = 6\ngroup_size = 2\nstaleness_max = 3\nturns = [1, 1]\n{job}\n\
             lengths = {{ mean = 200, sigma = 0.1, max = 260 }}\nagent_crash = 0.0\nagent_hang = 0.0\nagent_fork = 0.0"
        );
        outcome(&text, 1)
    };
    let unshared_step_s = run_with("", "").throughput.unwrap().step_s;
    for (fault, cause) in [("not_finite", "expected a finite value"), ("out_of_memory", "out of memory")] {
        let outcome = run_with(&format!("contributor_fault = '{fault}'"), "adapter_mib = 1");
        let notices = outcome.record.iter().filter_map(|(_, event)| match event {
            Event::Waits { reason, .. } => Some(reason.as_ref()?.split_once("computes no parts")?.1),
            _ => None,
        });
        let notices: BTreeSet<&str> = notices.collect();
        assert!(notices.iter().any(|notice| notice.contains(cause)), "{fault}: {notices:?}");
        let step_s = outcome.throughput.unwrap().step_s;
        assert!(step_s <= 1.05 * unshared_step_s, "{fault}: {step_s} s against {unshared_step_s} s");
    }
}

#[test]
fn an_unchecked_server_that_answers_instantly_leaves_a_share_to_the_owner() {
    let text = small_pool(&[1000.0], 300, "").replace("'checked'", "'trusted'");
    let sampled = outcome(&text, 1).throughput.unwrap().sampled;
    let share = sampled[&NodeIx(1)] as f64 / sampled.values().sum::<u64>() as f64;
    assert!((0.5..0.85).contains(&share), "{share}");
}

#[test]
#[ignore = "takes minutes: `make acceptance` runs it"]
fn the_states_of_leaders_and_clients_do_not_grow_over_5000_steps() {
    // Forged rollouts stand for all those that no step ever consumes.
    let text = "name = 'long'\nabout = 'A long job.'\nduration_s = 4100\nlongest_wait_s = 100\n\
        node = [{ name = 'owner', role = 'server,client', slots = 4 }, { name = 'guest-client', role = 'client', slots = 2 },\n\
        { name = 'guest', role = 'server', standing = 'stranger', count = 2 }]\ndevice.default.train_ms = 600\n\
        fault = [{ kind = 'churn', at_s = 10, nodes = 'guest-*', session = 'exponential', mean_s = 200, away_s = 20 }]\n\
        [job]\nstrangers = 'checked'\ngroups_per_step = 1\ngroup_size = 2\nstaleness_max = 2\nturns = [1, 1]\ntokens = [2, 2]\n\
        weights_kib = 1\noptimizer_state_every = 0\nlease_ttl_s = 1\nforged = 0.06\nagent_hang = 0.0\nagent_fork = 0.0";
    let outcome = outcome(text, 1);
    let sizes = outcome.throughput.unwrap().state_sizes;
    eprintln!("{} steps, {} crashes", outcome.counts.steps, outcome.counts.crashes);
    assert!(outcome.counts.steps >= 5000);
    for of in ["leader", "client"] {
        let quarter = sizes[of].len() / 4;
        let [first, last] = [0, 3].map(|nth| sizes[of][nth * quarter..][..quarter].iter().sum::<usize>() / quarter);
        eprintln!("a {of} has {first} values in the first quarter, and {last} in the last");
        assert!(last < first + first / 10, "{sizes:?}");
    }
}

#[test]
fn a_slow_volunteer_costs_nothing() {
    let [alone, with] = ["alone", "one-slow"].map(named);
    assert!(with.step_s <= 1.05 * alone.step_s, "{with}\n{alone}");
}

#[test]
fn no_completion_is_left_on_a_slow_volunteer_after_the_owner_has_trained() {
    let [alone, with] = [&[][..], &[0.026]].map(|speeds| outcome(&small_pool(speeds, 700, ""), 7).throughput.unwrap());
    assert!(with.step_s <= 1.1 * alone.step_s, "{with}\n{alone}");
}

#[test]
fn newcomers_get_the_weights_from_each_other_also_beside_false_offers() {
    for (liars, seconds) in
        [("", 15), ("[[liar]]\nnodes = ['volunteer-2', 'volunteer-3']\ndoes = ['keep_nothing']", 30)]
    {
        let copies = [1, 2, 3, 4].map(|seed| {
            let outcome = outcome(&format!("{}{liars}", library::text("newcomers").unwrap()), seed);
            let joined =
                outcome.record.iter().find(|(_, event)| matches!(event, Event::Fault { kind: "join", .. })).unwrap().0;
            let in_time =
                outcome.record.iter().filter(|(at, _)| (joined..joined + Duration::from_secs(seconds)).contains(at));
            assert_eq!(in_time.filter(|(_, event)| matches!(event, Event::Served { .. })).count(), 16, "{liars}");
            outcome.traffic[0].bytes.values().sum::<u64>() as f64 / f64::from(32 << 20)
        });
        // Beside liars, single runs range from 1.5 to 3.3 copies.
        assert!(copies.iter().sum::<f64>() / 4.0 <= 2.5, "the owner sent {copies:?} copies");
    }
}

#[test]
fn many_servers_also_pass_small_weights_on_to_each_other() {
    let text = library::text("newcomers").unwrap().replace("32768", "2560").replace("12207", "2400");
    let copies = outcome(&text, 1).traffic[0].bytes.values().sum::<u64>() as f64 / f64::from(2560 << 10);
    eprintln!("the owner sent {copies:.1} copies to 16 servers");
    assert!(copies <= 8.0);
}

#[test]
fn a_relay_carries_a_quarter_of_its_uplink_and_newcomers_behind_it_still_get_the_weights() {
    let served_after = |more: &str| {
        let text = format!(
            "name = 'relayed'\nabout = 'Four newcomers.'\nduration_s = 200\nconverge_s = 300\nlongest_wait_s = 300\n\
             node = [{{ name = 'owner', role = 'server,client', uplink_mbit_s = 40 }},\n\
             {{ role = 'server', standing = 'stranger', count = 4, absent = true, uplink_mbit_s = 40{more} }}]\n\
             fault = [{{ kind = 'join', at_s = 5, nodes = 'server-*' }}]\ndevice.default.train_ms = 210000\n\
             job = {{ strangers = 'checked', steps = 1, weights_kib = 32768, agent_hang = 0.0 }}"
        );
        let record = outcome(&text, 1).record;
        let mut served = record.iter().filter(|(_, event)| matches!(event, Event::Served { .. }));
        served.nth(4).unwrap().0.as_secs_f64() - 5.0
    };
    let [direct, relayed] = ["", ", relay = 'owner-1'"].map(served_after);
    eprintln!("{direct:.1} s directly, {relayed:.1} s behind a relay");
    // The owner's uplink takes 27 s for four copies.
    assert!(direct < 20.0 && (26.0..60.0).contains(&relayed), "{direct} s, {relayed} s");
}

#[test]
fn pauses_cost_no_episode_and_moved_completions_pass_the_check() {
    let pauses: String =
        (0..8).map(|i| format!("{{ kind = 'pause', nodes = 'v0-1', at_s = {}, for_s = 5 }},", 100 + 23 * i)).collect();
    let outcome = outcome(&small_pool(&[1.0, 0.5, 0.02], 300, &format!("fault = [{pauses}]")), 1);
    let checks = outcome.record.iter().filter_map(|(_, event)| match event {
        Event::Trained { passed, refused, .. } => Some((passed, refused)),
        _ => None,
    });
    let (passed, refused) = checks.fold((0, 0), |sums, (passed, refused)| (sums.0 + passed, sums.1 + refused));
    assert!(passed > 50_000 && refused == 0, "{passed} passed, {refused} refused");
    assert_eq!(outcome.throughput.unwrap().lost, [(Loss::Stale, 0)].into());
}

#[test]
fn episodes_stay_with_the_server_that_has_their_prefix() {
    let text = "name = 'turns'\nabout = 'Eight turns on four servers.'\ndrawn_faults = false\n\
        node = [{ role = 'server', count = 4 }, { role = 'client', slots = 16 }]\ndevice.default.gpu_speed = 1\n\
        job = { staleness_max = 0, turns = [8, 8], lengths = { mean = 200, sigma = 0, max = 200 }, agent_hang = 0.0 }";
    let found = outcome(text, 1).throughput.unwrap();
    assert!(found.prefill_ratio.unwrap() <= 1.3, "{found}");
}

#[test]
#[ignore = "takes minutes: `make acceptance` runs it"]
fn pools_on_home_links_reach_four_fifths_of_the_ideal_rate() {
    for name in ["homes-16", "homes-64"] {
        let scenario = Arc::new(parse(library::text(name).unwrap()).unwrap());
        let outcomes = run_all(&[1, 2, 3].map(|seed| (scenario.clone(), seed)), 2, |_| true);
        assert!(outcomes.iter().all(|outcome| outcome.violations.is_empty()), "{name}");
        let measured: Vec<_> = outcomes.into_iter().map(|outcome| outcome.throughput.unwrap()).collect();
        for throughput in &measured {
            eprintln!("{name}: {throughput}");
        }
        assert!(measured.iter().map(|throughput| throughput.efficiency).sum::<f64>() / 3.0 >= 0.8);
    }
}

#[test]
#[ignore = "takes minutes: `make acceptance` runs it"]
fn neither_one_more_volunteer_nor_two_instant_liars_slow_a_random_pool() {
    let ratios = |seed| {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let speeds: Vec<f64> = (0..rng.random_range(1..6)).map(|_| 10_f64.powf(rng.random_range(-2.0..0.3))).collect();
        let step = |speeds: &[f64], more| outcome(&small_pool(speeds, 900, more), seed).throughput.unwrap().step_s;
        let before = step(&speeds[1..], "");
        let with_liars = step(
            &[&[1000.0; 2], &speeds[1..]].concat(),
            "liar = [{ nodes = ['v0-1', 'v1-1'], does = ['pick_tokens'] }]",
        );
        let ratios = [step(&speeds, "") / before, with_liars / before];
        eprintln!("{speeds:.2?}: {ratios:.2?}");
        ratios
    };
    let worst = seeds(30).flat_map(ratios).fold(0.0, f64::max);
    assert!(worst <= 1.1, "a step takes {worst:.2} times as long");
}

#[test]
#[ignore = "takes minutes: `make acceptance` runs it"]
fn hanging_agents_delay_a_step_by_no_more_than_the_timeout() {
    let step_s = |hanging: &str| {
        let text = library::text("pool-16")
            .unwrap()
            .replace("agent_hang = 0.0", hanging)
            .replace("trained_share_min = 0.9", "");
        [1, 2, 3].map(|seed| outcome(&text, seed).throughput.unwrap().step_s).iter().sum::<f64>() / 3.0
    };
    let [usual, hanging] = ["agent_hang = 0.0", "agent_hang = 0.01\nstraggler_timeout_s = 10"].map(step_s);
    eprintln!("a step takes {usual:.1} s, and {hanging:.1} s with hanging agents");
    assert!(usual < hanging && hanging <= usual + 10.0);
}

#[test]
fn tool_calls_far_beyond_the_straggler_timeout_lose_no_episode() {
    let lost = |more: &str| {
        let text = format!(
            "name = 'tools'\nabout = 'Slow tools.'\nduration_s = 3000\nconverge_s = 3000\nlongest_wait_s = 3000\n\
             drawn_faults = false\nnode = [{{ role = 'server,client', slots = 32 }}]\n\
             [job]\nturns = [1, 1]\nlengths = {{ mean = 20, sigma = 1.2, max = 40, tool_s = 150 }}\n\
             agent_crash = 0.0\nagent_hang = 0.0\nagent_fork = 0.0\nwarmup_steps = 1\n{more}"
        );
        outcome(&text, 1).throughput.expect("steps").lost.values().sum::<u64>()
    };
    assert_eq!(lost(""), 0);
    assert!(lost("straggler_timeout_s = 600") > 0);
}
