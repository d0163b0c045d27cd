//! `starling sim`: whole meshes in virtual time.

mod output;

use crate::cli::SimArgs;
use anyhow::{Context, anyhow};
use parking_lot::Mutex;
use serde::Serialize;
use starling_api::{BadInput, print, replacing};
use starling_protocol::{Hash, text_file};
use starling_simulations::scenario::{self, library};
use starling_simulations::{Load, Outcome, Scenario, Violation, replays, report, run, run_all};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Most runs of a series: weeks of computing. Each run's outcome is kept until the end.
const RUNS_MAX: u64 = 1_000_000;
/// How often progress is printed.
const PROGRESS_EVERY: Duration = Duration::from_secs(10);

/// Result of a series of runs.
#[derive(Debug, Serialize)]
struct Summary {
    /// The seeds as `A..B`, both ends included.
    seeds: String,
    runs: usize,
    events: u64,
    violations: Vec<ViolationReport>,
    /// The trace's hash of a single run; of several, blake3 over their hashes in order.
    trace_hash: Hash,
    wall_s: f64,
    virtual_s: f64,
    /// The outcome of each run, in order.
    outcomes: Vec<Run>,
    /// For each run: seconds from a lasting death until all other nodes know it.
    detected_in_s: Vec<Option<f64>>,
    /// For each run: seconds from the heal to convergence.
    healed_in_s: Vec<Option<f64>>,
    /// For each run: a node's traffic per second in the quiet time before the first fault.
    steady: Vec<Option<Load>>,
    /// For each run: the same over the whole run, with joins, faults and the heal.
    whole_run: Vec<Option<Load>>,
    steps: u64,
    acknowledged: u64,
    consumed: u64,
    crashes: u64,
}

/// A run with its longest time without a step.
#[derive(Debug, Serialize)]
struct Run {
    scenario: String,
    seed: u64,
    /// Longest time without a step while a quorum and a client were up and reached each other; `null` if they never
    /// did.
    longest_wait_s: Option<f64>,
    longest_wait_from_s: Option<f64>,
    throughput: Option<starling_simulations::throughput::Throughput>,
}

impl From<&Outcome> for Run {
    fn from(o: &Outcome) -> Self {
        let wait = o.longest_wait.as_ref();
        Self {
            scenario: o.scenario.clone(),
            seed: o.seed,
            longest_wait_s: wait.map(|w| w.lasted().as_secs_f64()),
            longest_wait_from_s: wait.map(|w| w.from.as_secs_f64()),
            throughput: o.throughput.clone(),
        }
    }
}

/// A violation with the command that reproduces it.
#[derive(Debug, Serialize)]
struct ViolationReport {
    scenario: String,
    seed: u64,
    #[serde(flatten)]
    violation: Violation,
    reproduce: String,
}

/// Seeds from `A..B`, both ends included, or a single number.
fn seeds(text: &str) -> anyhow::Result<(u64, u64)> {
    let number = |s: &str| {
        s.trim().parse::<u64>().map_err(|_not_one| BadInput::wrap(anyhow!("`--seeds`: expected A..B, got {text:?}")))
    };
    let (a, b) = match text.split_once("..") {
        Some((a, b)) => (number(a)?, number(b.trim_start_matches('='))?),
        None => (number(text)?, number(text)?),
    };
    if b < a {
        return Err(BadInput::wrap(anyhow!("`--seeds`: expected A..B with A not above B, got {text:?}")));
    }
    Ok((a, b))
}

/// Loads a scenario from a file, or by its name from the library.
fn load(what: &str) -> anyhow::Result<(Arc<Scenario>, String)> {
    let text = match library::text(what) {
        Some(text) => text.to_owned(),
        None if Path::new(what).exists() => {
            let read = || Ok::<_, anyhow::Error>(text_file::read(std::fs::read(what)?)?);
            read().with_context(|| format!("cannot read {what}")).map_err(BadInput::wrap)?
        }
        None => {
            let known: Vec<&str> = library::ALL.iter().chain(library::SCALE).map(|(n, _)| *n).collect();
            let why = anyhow!("expected a scenario file or one of {}, got {what:?}", known.join(", "));
            return Err(BadInput::wrap(why));
        }
    };
    let scenario = scenario::parse(&text).map_err(|e| BadInput::wrap(anyhow!("{what}: {e}")))?;
    Ok((Arc::new(scenario), what.to_owned()))
}

fn list(json: bool) -> anyhow::Result<ExitCode> {
    let all: Vec<serde_json::Value> = library::ALL
        .iter()
        .chain(library::SCALE)
        .filter_map(|(_, text)| scenario::parse(text).ok())
        .map(|s| serde_json::json!({ "name": s.name, "about": s.about, "nodes": s.node_names().len() }))
        .collect();
    print(json, &all, || {
        let line = |s: &serde_json::Value| {
            format!(
                "{:<18} {:>6} nodes  {}",
                s["name"].as_str().unwrap_or(""),
                s["nodes"],
                s["about"].as_str().unwrap_or("")
            )
        };
        all.iter().map(line).collect::<Vec<_>>().join("\n")
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Each run's scenario and seed: with `every` all scenarios under each seed.
fn plan(scenarios: &[Arc<Scenario>], (from, to): (u64, u64), every: bool) -> anyhow::Result<Vec<(Arc<Scenario>, u64)>> {
    let count = scenarios.len() as u64;
    let runs = (to - from).saturating_add(1).saturating_mul(if every { count } else { 1 });
    if runs > RUNS_MAX {
        return Err(BadInput::wrap(anyhow!("`--seeds`: expected at most {RUNS_MAX} runs, {from}..{to} makes {runs}")));
    }
    if every {
        return Ok((from..=to).flat_map(|seed| scenarios.iter().map(move |s| (s.clone(), seed))).collect());
    }
    // Scenarios take the seeds in turn, so that any long enough range runs them all.
    let turn = |seed: u64| usize::try_from(seed % count).unwrap_or_default();
    Ok((from..=to).map(|seed| (scenarios[turn(seed)].clone(), seed)).collect())
}

/// `sim`. Exit code 1 when a property was broken.
///
/// # Errors
/// For a scenario or a range of seeds that cannot be.
pub fn sim(args: &SimArgs, json: bool) -> anyhow::Result<ExitCode> {
    if args.list {
        return list(json);
    }
    if let Some(name) = &args.show {
        let text = library::text(name)
            .ok_or_else(|| BadInput::wrap(anyhow!("no scenario of the library is called {name:?}")))?;
        print(json, &text, || text.trim_end().to_owned())?;
        return Ok(ExitCode::SUCCESS);
    }
    let (from, to) = seeds(&args.seeds)?;
    let (scenarios, message) = match &args.scenario {
        Some(what) => {
            let (scenario, message) = load(what)?;
            (vec![scenario], Some(message))
        }
        None => (library::all(), None),
    };
    let plan = plan(&scenarios, (from, to), args.every)?;
    let started = Instant::now();
    let outcomes = match (&args.report, plan.as_slice()) {
        (Some(dir), [(scenario, seed)]) => {
            let page = dir.join("index.html");
            replacing::check("--report", &page, "<title>starling sim</title>")?;
            replacing::check_beside("--report", &dir.join("trace.json"), &page)?;
            let outcome = run(scenario, *seed, true);
            let again = reproduce(message.as_deref().unwrap_or(&scenario.name), *seed, &dir.to_string_lossy());
            report::write(dir, scenario, &outcome, &again)
                .with_context(|| format!("cannot write {}", dir.display()))?;
            if !json {
                eprintln!("report: {}", page.display());
            }
            vec![outcome]
        }
        (Some(_), runs) => {
            let why = anyhow!("`--report`: expected one run, this is {}: name a scenario and one seed", runs.len());
            return Err(BadInput::wrap(why));
        }
        (None, _) => {
            let threads =
                args.threads.or_else(|| std::thread::available_parallelism().ok().map(Into::into)).unwrap_or(1);
            let progress = Mutex::new((0, Instant::now()));
            run_all(&plan, threads, |o| {
                if let Some(v) = o.violations.first() {
                    eprintln!("{} seed {}: BROKEN at {:.3} s: {}", o.scenario, o.seed, v.at_s, v.invariant);
                }
                let mut progress = progress.lock();
                progress.0 += 1;
                if progress.1.elapsed() > PROGRESS_EVERY {
                    progress.1 = Instant::now();
                    eprintln!("{} of {} runs, {:.0} s", progress.0, plan.len(), started.elapsed().as_secs_f64());
                }
                o.violations.is_empty() || args.keep_going
            })
        }
    };
    let mut found = outcomes.iter().flat_map(|o| found(o, message.as_deref())).collect::<Vec<_>>();
    if args.twice {
        for (scenario, seed) in &plan {
            let (a, b) = replays(scenario, *seed);
            if a != b {
                let conflict = format!("two runs left the traces {a} and {b}");
                let violation = Violation { invariant: "I12 same seed, same trace", at_s: 0.0, event: 0, conflict };
                found.push(ViolationReport {
                    scenario: scenario.name.clone(),
                    seed: *seed,
                    violation,
                    reproduce: reproduce(message.as_deref().unwrap_or(&scenario.name), *seed, "report"),
                });
            }
        }
    }
    let summary = summary(from, to, &outcomes, found, started);
    let broken = !summary.violations.is_empty();
    print(json, &summary, || output::text(&summary, &outcomes))?;
    Ok(if broken { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// The command that repeats one run and writes its page; `scenario` as the user gave it.
fn reproduce(scenario: &str, seed: u64, dir: &str) -> String {
    format!("starling sim {} --seeds {seed} --report {}", output::shell_word(scenario), output::shell_word(dir))
}

fn found(o: &Outcome, message: Option<&str>) -> Vec<ViolationReport> {
    let reproduce = reproduce(message.unwrap_or(&o.scenario), o.seed, "report");
    let found = |v: &Violation| ViolationReport {
        scenario: o.scenario.clone(),
        seed: o.seed,
        violation: v.clone(),
        reproduce: reproduce.clone(),
    };
    o.violations.iter().map(found).collect()
}

fn summary(from: u64, to: u64, outcomes: &[Outcome], violations: Vec<ViolationReport>, started: Instant) -> Summary {
    let trace_hash = match outcomes {
        [one] => one.trace,
        many => Hash::of(&many.iter().flat_map(|o| o.trace.0).collect::<Vec<u8>>()),
    };
    let sum = |f: fn(&Outcome) -> u64| outcomes.iter().map(f).sum();
    Summary {
        seeds: format!("{from}..{to}"),
        runs: outcomes.len(),
        events: sum(|o| o.events),
        violations,
        trace_hash,
        wall_s: started.elapsed().as_secs_f64(),
        virtual_s: outcomes.iter().map(|o| o.virtual_time.as_secs_f64()).sum(),
        outcomes: outcomes.iter().map(Run::from).collect(),
        detected_in_s: outcomes.iter().map(|o| o.detected_in.map(|d| d.as_secs_f64())).collect(),
        healed_in_s: outcomes.iter().map(|o| o.healed_in.map(|d| d.as_secs_f64())).collect(),
        steady: outcomes.iter().map(|o| o.steady).collect(),
        whole_run: outcomes.iter().map(|o| o.whole_run).collect(),
        steps: sum(|o| o.counts.steps),
        acknowledged: sum(|o| o.counts.acknowledged),
        consumed: sum(|o| o.counts.consumed),
        crashes: sum(|o| o.counts.crashes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_that_would_never_end_is_refused_at_once() {
        let library = library::all();
        assert_eq!(plan(&library, (5, 9), false).unwrap().len(), 5);
        assert_eq!(plan(&library, (5, 9), true).unwrap().len(), 5 * library.len());
        for (seeds, every) in
            [((1, 2_000_000_000), false), ((0, u64::MAX), false), ((0, u64::MAX), true), ((1, 900_000), true)]
        {
            let error = plan(&library, seeds, every).unwrap_err().to_string();
            assert!(error.contains("`--seeds`: expected at most 1000000 runs"), "{error}");
        }
    }

    #[test]
    fn a_scenario_is_read_as_any_editor_saves_it() {
        let dir = tempfile::tempdir().unwrap();
        let scenario = |name: &str, bytes: Vec<u8>| {
            let path = dir.path().join(name);
            std::fs::write(&path, bytes).unwrap();
            load(&path.display().to_string()).map(|(scenario, _)| scenario.about.clone())
        };
        let text = "name = \"a\"\r\nabout = \"größer\"\r\n[[node]]\r\nrole = \"server\"\r\n";
        let utf16 = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(scenario("windows.toml", utf16).unwrap(), "größer");
        let latin = text.chars().map(|c| u8::try_from(u32::from(c)).unwrap()).collect();
        let error = format!("{:#}", scenario("latin.toml", latin).unwrap_err());
        assert!(error.contains("latin.toml: line 2: expected UTF-8") && error.contains("'ö' in Latin-1"), "{error}");
    }

    #[test]
    fn a_range_of_seeds_has_both_its_ends_and_goes_forwards() {
        assert_eq!(seeds("3..9").unwrap(), (3, 9));
        assert_eq!(seeds("7").unwrap(), (7, 7));
        for bad in ["9..3", "a..b", "1..", "-1..3", ""] {
            let e = seeds(bad).unwrap_err();
            assert!(e.to_string().contains("--seeds") && e.to_string().contains(bad), "{e}");
        }
    }
}
