//! Parses the faults of a scenario file: each kind has its keys, and the fault must be possible.

use super::{OneOrMany, Problem, Reader};
use crate::scenario::fault::{Fault, FaultKind, Session};
use crate::scenario::members::Members;
use crate::scenario::select::Select;
use crate::scenario::{maybe_seconds, seconds};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::time::Duration;

/// The most times that `period_s` repeats a fault.
const REPEATS_MAX: u32 = 10_000;

/// Kinds with the keys that they take.
const KEYS: [(&str, &[&str]); 21] = [
    ("split", &["for_s", "sides"]),
    ("islands", &["for_s", "count"]),
    ("one_way", &["for_s", "from", "to"]),
    ("bridge", &["for_s", "node", "sides"]),
    ("flapping", &["for_s", "sides", "period_s"]),
    ("isolate", &["for_s", "nodes"]),
    ("degrade", &["for_s", "nodes", "loss", "latency_ms", "bandwidth_kib_s"]),
    ("crash", &["nodes", "power_loss", "disk_lost", "key_kept", "torn", "restored_s", "away_s"]),
    ("churn", &["for_s", "nodes", "session", "mean_s", "away_s"]),
    ("mass_leave", &["nodes", "share", "away_s"]),
    ("join", &["nodes"]),
    ("disk_slow", &["for_s", "nodes", "delay_ms"]),
    ("disk_full", &["for_s", "nodes"]),
    ("disk_fails", &["for_s", "nodes"]),
    ("disk_corrupt", &["nodes", "values", "files"]),
    ("clock_jump", &["nodes", "by_s"]),
    ("clock_skew", &["for_s", "nodes", "rate"]),
    ("slow_device", &["for_s", "nodes", "factor"]),
    ("pause", &["for_s", "nodes"]),
    ("stop", &["nodes", "away_s", "period_s"]),
    ("suspend", &["for_s", "nodes", "period_s"]),
];

/// The keys of all kinds of faults; [`Reader::check_keys`] checks which ones a kind takes.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawFault {
    kind: String,
    #[serde(deserialize_with = "seconds")]
    at_s: Duration,
    #[serde(default, deserialize_with = "maybe_seconds")]
    for_s: Option<Duration>,
    #[serde(default)]
    nodes: Option<OneOrMany>,
    #[serde(default)]
    node: Option<String>,
    #[serde(default)]
    sides: Option<Vec<OneOrMany>>,
    #[serde(default)]
    from: Option<OneOrMany>,
    #[serde(default)]
    to: Option<OneOrMany>,
    #[serde(default)]
    count: Option<u32>,
    #[serde(default, deserialize_with = "maybe_seconds")]
    period_s: Option<Duration>,
    #[serde(default)]
    share: Option<f64>,
    #[serde(default)]
    session: Option<String>,
    #[serde(default, deserialize_with = "maybe_seconds")]
    mean_s: Option<Duration>,
    #[serde(default, deserialize_with = "maybe_seconds")]
    away_s: Option<Duration>,
    #[serde(default)]
    power_loss: Option<bool>,
    #[serde(default)]
    disk_lost: Option<bool>,
    #[serde(default)]
    key_kept: Option<bool>,
    #[serde(default)]
    torn: Option<bool>,
    #[serde(default, deserialize_with = "maybe_seconds")]
    restored_s: Option<Duration>,
    #[serde(default)]
    files: Option<bool>,
    #[serde(default)]
    loss: Option<f64>,
    #[serde(default)]
    latency_ms: Option<f64>,
    #[serde(default)]
    bandwidth_kib_s: Option<u64>,
    #[serde(default)]
    delay_ms: Option<f64>,
    #[serde(default)]
    values: Option<u32>,
    #[serde(default)]
    by_s: Option<f64>,
    #[serde(default)]
    rate: Option<f64>,
    #[serde(default)]
    factor: Option<f64>,
}

impl Reader<'_> {
    fn sides(
        &self,
        at: usize,
        raw: Option<&Vec<OneOrMany>>,
        bridge: Option<&Select>,
        members: &Members,
    ) -> Result<Vec<Vec<Select>>, Problem> {
        let Some(raw) = raw else { return self.problem(at, "sides", "expected a list of sides, got nothing") };
        if raw.len() < 2 || bridge.is_some() && raw.len() > 2 {
            let expected = if bridge.is_some() { "exactly 2 sides" } else { "at least 2 sides" };
            return self.problem(at, "sides", format!("expected {expected}, got {}", raw.len()));
        }
        let sides: Vec<Vec<Select>> =
            raw.iter().map(|s| self.selects(at, "sides", s, members)).collect::<Result<_, _>>()?;
        let mut seen = BTreeSet::new();
        for select in sides.iter().flatten() {
            if !seen.insert(select) {
                return self.problem(at, "sides", format!("impossible: {:?} is on two sides", select.to_string()));
            }
        }
        if let Err(why) = members.check_sides(&sides, bridge) {
            return self.problem(at, "sides", why);
        }
        Ok(sides)
    }

    /// The fault, with its repetitions until `end` if it has a period.
    pub(super) fn faults(
        &self,
        at: usize,
        raw: RawFault,
        members: &Members,
        end: Duration,
    ) -> Result<Vec<Fault>, Problem> {
        if raw.at_s >= end {
            let (got, max) = (raw.at_s.as_secs_f64(), end.as_secs_f64());
            return self.problem(
                at,
                "at_s",
                format!("expected a time before the end of the safety phase, {max} s, got {got}"),
            );
        }
        self.check_keys(at, &raw)?;
        let nodes = |key: &str| match (&raw.nodes, &raw.node) {
            (Some(list), _) => self.selects(at, key, list, members),
            (None, _) => self.problem(at, key, "expected at least one node, got nothing"),
        };
        let need = |key: &str, value: Option<f64>, ok: &dyn Fn(f64) -> bool, expected: &str| match value {
            Some(v) if ok(v) => Ok(v),
            Some(v) => self.problem(at, key, format!("expected {expected}, got {v}")),
            None => self.problem(at, key, format!("expected {expected}, got nothing")),
        };
        let positive = |v: f64| v > 0.0 && v.is_finite();
        let time = |key: &str, value: Option<Duration>| match value {
            Some(d) if !d.is_zero() => Ok(d),
            _ => self.problem(at, key, "expected a number of seconds above 0"),
        };
        let millis = |ms: f64| Duration::from_secs_f64(ms / 1000.0);
        let kind = match raw.kind.as_str() {
            "split" => FaultKind::Split { sides: self.sides(at, raw.sides.as_ref(), None, members)? },
            "islands" => match raw.count {
                Some(count) if count >= 2 && count as usize <= members.len() => FaultKind::Islands { count },
                got => {
                    let n = members.len();
                    return self.problem(
                        at,
                        "count",
                        format!("expected 2 to {n} islands, one node each at least, got {got:?}"),
                    );
                }
            },
            "one_way" => match (&raw.from, &raw.to) {
                (Some(from), Some(to)) => {
                    let from = self.selects(at, "from", from, members)?;
                    let to = self.selects(at, "to", to, members)?;
                    let both = from.iter().chain(&to).flat_map(|select| members.possible(select));
                    let is_one = both.collect::<BTreeSet<_>>().len() == 1;
                    if is_one || from == to && matches!(from[..], [Select::Leader]) {
                        return self.problem(at, "to", "impossible: one node alone sends nothing that could be cut");
                    }
                    FaultKind::OneWay { from, to }
                }
                (None, _) => return self.problem(at, "from", "expected senders, got nothing"),
                (_, None) => return self.problem(at, "to", "expected receivers, got nothing"),
            },
            "bridge" => {
                let Some(node) = &raw.node else {
                    return self.problem(at, "node", "expected the node that reaches both sides, got nothing");
                };
                let node = self.selects(at, "node", &OneOrMany::One(node.clone()), members)?.remove(0);
                let sides = self.sides(at, raw.sides.as_ref(), Some(&node), members)?;
                FaultKind::Bridge { node, sides }
            }
            "flapping" => FaultKind::Flapping {
                sides: self.sides(at, raw.sides.as_ref(), None, members)?,
                period: time("period_s", raw.period_s)?,
            },
            "isolate" => FaultKind::Isolate { nodes: nodes("nodes")? },
            "degrade" => FaultKind::Degrade {
                nodes: nodes("nodes")?,
                loss: self.share(at, "loss", raw.loss.unwrap_or(0.0))?,
                latency: millis(need(
                    "latency_ms",
                    raw.latency_ms.or(Some(0.0)),
                    &|v| (0.0..=60_000.0).contains(&v),
                    "0 to 60000",
                )?),
                bandwidth_kib_s: raw.bandwidth_kib_s.unwrap_or(0),
            },
            "crash" => FaultKind::Crash {
                nodes: nodes("nodes")?,
                power_loss: raw.power_loss.unwrap_or(false),
                disk_lost: raw.disk_lost.unwrap_or(false),
                key_kept: raw.key_kept.unwrap_or(false),
                torn: raw.torn.unwrap_or(false),
                restored: raw.restored_s,
                away: raw.away_s,
            },
            "churn" => FaultKind::Churn {
                nodes: nodes("nodes")?,
                session: match raw.session.as_deref() {
                    None | Some("exponential") => Session::Exponential,
                    Some("weibull") => Session::Weibull,
                    Some("pareto") => Session::Pareto,
                    Some(other) => {
                        return self.problem(
                            at,
                            "session",
                            format!("expected \"exponential\", \"weibull\" or \"pareto\", got {other:?}"),
                        );
                    }
                },
                mean: time("mean_s", raw.mean_s)?,
                away: time("away_s", raw.away_s)?,
            },
            "mass_leave" => FaultKind::MassLeave {
                nodes: nodes("nodes")?,
                share: need("share", raw.share, &|v| v > 0.0 && v <= 1.0, "a share above 0, at most 1")?,
                away: raw.away_s,
            },
            "join" => FaultKind::Join { nodes: nodes("nodes")? },
            "disk_slow" => FaultKind::DiskSlow {
                nodes: nodes("nodes")?,
                delay: millis(need("delay_ms", raw.delay_ms, &|v| v > 0.0 && v <= 60_000.0, "above 0, at most 60000")?),
            },
            "disk_full" => FaultKind::DiskFull { nodes: nodes("nodes")? },
            "disk_fails" => FaultKind::DiskFails { nodes: nodes("nodes")? },
            "disk_corrupt" => FaultKind::DiskCorrupt {
                nodes: nodes("nodes")?,
                values: raw.values.unwrap_or(1).max(1),
                files: raw.files.unwrap_or(false),
            },
            "clock_jump" => {
                let by =
                    need("by_s", raw.by_s, &|v| v != 0.0 && v.abs() <= 1e6, "seconds other than 0, within ±1000000")?;
                #[expect(clippy::cast_possible_truncation, reason = "at most 10^9 milliseconds")]
                let by_ms = (by * 1000.0) as i64;
                FaultKind::ClockJump { nodes: nodes("nodes")?, by_ms }
            }
            "clock_skew" => FaultKind::ClockSkew {
                nodes: nodes("nodes")?,
                rate: need("rate", raw.rate, &|v| (0.1..=10.0).contains(&v), "0.1 to 10")?,
            },
            "slow_device" => FaultKind::SlowDevice {
                nodes: nodes("nodes")?,
                factor: need("factor", raw.factor, &|v| positive(v) && v <= 1000.0, "above 0, at most 1000")?,
            },
            "pause" => FaultKind::Pause { nodes: nodes("nodes")? },
            "stop" => FaultKind::Stop { nodes: nodes("nodes")?, away: raw.away_s },
            "suspend" => FaultKind::Suspend { nodes: nodes("nodes")? },
            other => {
                let kinds: Vec<&str> = KEYS.iter().map(|(k, _)| *k).collect();
                return self.problem(at, "kind", format!("expected one of {kinds:?}, got {other:?}"));
            }
        };
        let period = raw.period_s.filter(|_| !matches!(kind, FaultKind::Flapping { .. }));
        let shortest = raw.away_s.or(raw.for_s).unwrap_or(end).max(end / REPEATS_MAX);
        if let Some(period) = period.filter(|period| *period <= shortest) {
            let expected =
                format!("more than {shortest:?}, so that the nodes return in between and at most {REPEATS_MAX} times");
            return self.problem(at, "period_s", format!("expected {expected}, got {period:?}"));
        }
        let times = std::iter::successors(Some(raw.at_s), |at| Some(*at + period?)).take_while(|at| *at < end);
        Ok(times.map(|at| Fault { at, lasts: raw.for_s, kind: kind.clone() }).collect())
    }

    /// Refuses keys that the fault's kind does not take.
    fn check_keys(&self, at: usize, raw: &RawFault) -> Result<(), Problem> {
        let Some((_, takes)) = KEYS.iter().find(|(k, _)| *k == raw.kind) else { return Ok(()) };
        let given = [
            ("for_s", raw.for_s.is_some()),
            ("nodes", raw.nodes.is_some()),
            ("node", raw.node.is_some()),
            ("sides", raw.sides.is_some()),
            ("from", raw.from.is_some()),
            ("to", raw.to.is_some()),
            ("count", raw.count.is_some()),
            ("period_s", raw.period_s.is_some()),
            ("share", raw.share.is_some()),
            ("session", raw.session.is_some()),
            ("mean_s", raw.mean_s.is_some()),
            ("away_s", raw.away_s.is_some()),
            ("power_loss", raw.power_loss.is_some()),
            ("disk_lost", raw.disk_lost.is_some()),
            ("key_kept", raw.key_kept.is_some()),
            ("torn", raw.torn.is_some()),
            ("restored_s", raw.restored_s.is_some()),
            ("files", raw.files.is_some()),
            ("loss", raw.loss.is_some()),
            ("latency_ms", raw.latency_ms.is_some()),
            ("bandwidth_kib_s", raw.bandwidth_kib_s.is_some()),
            ("delay_ms", raw.delay_ms.is_some()),
            ("values", raw.values.is_some()),
            ("by_s", raw.by_s.is_some()),
            ("rate", raw.rate.is_some()),
            ("factor", raw.factor.is_some()),
        ];
        match given.iter().find(|(key, is)| *is && !takes.contains(key)) {
            Some((key, _)) => {
                self.problem(at, key, format!("a fault of kind {:?} takes {takes:?} besides kind and at_s", raw.kind))
            }
            None => Ok(()),
        }
    }
}
