//! Scenarios of the simulator.

mod home_machines;
mod leadership;
mod library;
mod pool;
mod regressions;
mod restarts;
mod speed_up;
mod strangers;

/// The seeds from 1 to `last`, unless `SIM_FIRST_SEED` or `SIM_LAST_SEED` names another end.
fn seeds(last: u64) -> std::ops::RangeInclusive<u64> {
    let read = |name, default| std::env::var(name).map_or(default, |seed| seed.parse().expect("a seed"));
    let seeds = read("SIM_FIRST_SEED", 1)..=read("SIM_LAST_SEED", last);
    assert!(!seeds.is_empty(), "expected at least one seed from SIM_FIRST_SEED to SIM_LAST_SEED, got {seeds:?}");
    seeds
}
