//! Parses a scenario file; errors name the line and the key.

mod fault;
mod liar;

use super::members::Members;
use super::select::Select;
use super::{Admission, Device, Job, Link, LinkBehaviour, Mode, NodeGroup, Scenario, maybe_seconds, seconds};
use fault::RawFault;
use liar::RawLiar;
use serde::de::value::SeqAccessDeserializer;
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use starling_protocol::text_file::lookalike;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;
use toml::Spanned;

/// Most nodes of a scenario: what one machine simulates in membership mode.
const NODES_MAX: u32 = 20_000;

/// Fewest connections of a node: gossip alone keeps up to ten.
const CONNECTIONS_MIN: usize = 12;

/// A mistake in a scenario file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Line, from 1.
    pub line: usize,
    /// The key, as far as it is known.
    pub key: String,
    /// The expected and the actual value.
    pub what: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: ", self.line)?;
        if !self.key.is_empty() {
            write!(f, "`{}`: ", self.key)?;
        }
        f.write_str(&self.what)
    }
}

impl std::error::Error for Problem {}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Raw {
    name: Spanned<String>,
    about: String,
    #[serde(default)]
    mode: Mode,
    #[serde(deserialize_with = "seconds", default = "a_minute")]
    duration_s: Duration,
    #[serde(deserialize_with = "seconds", default = "a_minute")]
    converge_s: Duration,
    #[serde(default)]
    acquainted: bool,
    #[serde(default)]
    connections: Option<usize>,
    #[serde(default, deserialize_with = "maybe_seconds")]
    generation_after_s: Option<Duration>,
    #[serde(default, deserialize_with = "maybe_seconds")]
    longest_wait_s: Option<Duration>,
    #[serde(rename = "node")]
    nodes: Vec<Spanned<NodeGroup>>,
    #[serde(default)]
    device: BTreeMap<String, Spanned<Device>>,
    #[serde(default)]
    network: Option<Spanned<LinkBehaviour>>,
    #[serde(default, rename = "link")]
    links: Vec<Spanned<RawLink>>,
    #[serde(default)]
    job: Option<Spanned<Job>>,
    #[serde(default, rename = "fault")]
    faults: Vec<Spanned<RawFault>>,
    /// Whether faults are drawn from the seed, too; by default only if the file has none.
    #[serde(default)]
    drawn_faults: Option<bool>,
    #[serde(default, rename = "liar")]
    liars: Vec<Spanned<RawLiar>>,
}

fn a_minute() -> Duration {
    Duration::from_secs(60)
}

enum OneOrMany {
    One(String),
    Many(Vec<String>),
}

impl<'de> Deserialize<'de> for OneOrMany {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        // Deserialized by hand, as an untagged enum would forget the mistake and its place.
        struct NameOrList;
        impl<'de> Visitor<'de> for NameOrList {
            type Value = OneOrMany;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a node, or a list of nodes")
            }
            fn visit_str<E: serde::de::Error>(self, name: &str) -> Result<Self::Value, E> {
                Ok(OneOrMany::One(name.to_owned()))
            }
            fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<Self::Value, A::Error> {
                Vec::deserialize(SeqAccessDeserializer::new(list)).map(OneOrMany::Many)
            }
        }
        d.deserialize_any(NameOrList)
    }
}

impl OneOrMany {
    fn selects(&self) -> Vec<Select> {
        match self {
            Self::One(s) => vec![Select::from_text(s)],
            Self::Many(list) => list.iter().map(|s| Select::from_text(s)).collect(),
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawLink {
    from: OneOrMany,
    to: OneOrMany,
    #[serde(default)]
    latency_ms: Option<(f64, f64)>,
    #[serde(default)]
    loss: Option<f64>,
    #[serde(default)]
    duplication: Option<f64>,
    #[serde(default)]
    reordering: Option<f64>,
    #[serde(default)]
    bandwidth_kib_s: Option<u64>,
}

/// Reads and checks a scenario.
///
/// # Errors
/// [`Problem`] for the first mistake.
pub fn parse(text: &str) -> Result<Scenario, Problem> {
    let raw: Raw = toml::from_str(text).map_err(|e| from_toml(text, &e))?;
    Reader { text }.scenario(raw)
}

fn line_of(text: &str, offset: usize) -> usize {
    text.as_bytes().iter().take(offset).filter(|b| **b == b'\n').count() + 1
}

fn from_toml(text: &str, e: &toml::de::Error) -> Problem {
    let (at, message) = (e.span().map_or(0, |s| s.start), e.message());
    let of_field = ["unknown field", "missing field"].iter().any(|start| message.starts_with(start));
    let key = if of_field { message.split('`').nth(1) } else { key_of(text, at) };
    // The message names Rust types, which mean little to users.
    let mut what = message.to_owned();
    for (ours, theirs) in
        [("f64", "a number"), ("u32", "a whole number"), ("u64", "a whole number"), ("a boolean", "true or false")]
    {
        what = what.replace(&format!("expected {ours}"), &format!("expected {theirs}"));
    }
    what.push_str(&lookalike(text, at));
    Problem { line: line_of(text, at), key: key.unwrap_or_default().to_owned(), what }
}

/// The key with a value that begins, or has a part, at `at`.
fn key_of(text: &str, at: usize) -> Option<&str> {
    let (before, value) = text.get(..at)?.rsplit_once('=')?;
    // A value on a later line than its key belongs to a list.
    let within = !value.contains('\n') || value.trim_start().starts_with('[');
    let key = before.trim_end().rsplit(|c: char| !c.is_alphanumeric() && !"_-".contains(c)).next()?;
    (within && !key.is_empty()).then_some(key)
}

struct Reader<'a> {
    text: &'a str,
}

impl Reader<'_> {
    fn problem<T>(&self, at: usize, key: &str, what: impl Into<String>) -> Result<T, Problem> {
        // The line of the key itself, if the table that starts at `at` has it.
        let rest = &self.text[at.min(self.text.len())..];
        let own = rest
            .lines()
            .enumerate()
            .take_while(|(i, l)| *i == 0 || !l.trim_start().starts_with("[["))
            .position(|(_, l)| l.trim_start().strip_prefix(key).is_some_and(|r| r.trim_start().starts_with('=')));
        Err(Problem { line: line_of(self.text, at) + own.unwrap_or(0), key: key.to_owned(), what: what.into() })
    }

    fn share(&self, at: usize, key: &str, value: f64) -> Result<f64, Problem> {
        if (0.0..=1.0).contains(&value) {
            Ok(value)
        } else {
            self.problem(at, key, format!("expected a share from 0 to 1, got {value}"))
        }
    }

    fn within(&self, at: usize, key: &str, value: Option<f64>, least: f64, most: f64) -> Result<(), Problem> {
        let wrong = value.filter(|value| !(least..=most).contains(value));
        wrong.map_or(Ok(()), |value| self.problem(at, key, format!("expected {least} to {most}, got {value}")))
    }

    fn behaviour(&self, at: usize, b: &LinkBehaviour) -> Result<(), Problem> {
        let (low, high) = b.latency_ms;
        if !(low >= 0.0 && low <= high && high <= 60_000.0) {
            return self.problem(
                at,
                "latency_ms",
                format!("expected [low, high] in milliseconds, 0 <= low <= high <= 60000, got [{low}, {high}]"),
            );
        }
        self.share(at, "loss", b.loss)?;
        self.share(at, "duplication", b.duplication)?;
        self.share(at, "reordering", b.reordering)?;
        Ok(())
    }

    fn scenario(&self, raw: Raw) -> Result<Scenario, Problem> {
        let at = raw.name.span().start;
        let name = raw.name.into_inner();
        if name.is_empty() || !name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-') {
            return self.problem(at, "name", format!("expected lower-case words joined by `-`, got {name:?}"));
        }
        let mut devices = BTreeMap::new();
        for (name, device) in raw.device {
            let at = device.span().start;
            let device = device.into_inner();
            if device.tokens_per_s == 0 {
                return self.problem(at, "tokens_per_s", "expected at least 1, got 0");
            }
            self.within(at, "gpu_speed", device.gpu_speed, 0.001, 1000.0)?;
            devices.insert(name, device);
        }
        if let Some(few) = raw.connections.filter(|c| *c < CONNECTIONS_MIN) {
            return self.problem(0, "connections", format!("expected at least {CONNECTIONS_MIN}, got {few}"));
        }
        let nodes = self.nodes(&raw.nodes, &devices)?;
        let network = match raw.network {
            Some(n) => {
                self.behaviour(n.span().start, n.get_ref())?;
                n.into_inner()
            }
            None => LinkBehaviour::default(),
        };
        let job = match raw.job {
            Some(j) => {
                self.job(j.span().start, j.get_ref())?;
                j.into_inner()
            }
            None => Job::default(),
        };
        let mut scenario = Scenario {
            name,
            about: raw.about,
            mode: raw.mode,
            duration: raw.duration_s,
            converge: raw.converge_s,
            acquainted: raw.acquainted,
            connections: raw.connections,
            generation_after: raw.generation_after_s,
            longest_wait: raw.longest_wait_s,
            nodes,
            devices,
            network,
            links: Vec::new(),
            job,
            draws_faults: raw.drawn_faults.unwrap_or(raw.faults.is_empty()),
            faults: Vec::new(),
            liars: Vec::new(),
        };
        let members = Members::of(&scenario);
        for group in &raw.nodes {
            let is_direct = |relay: &String| {
                scenario.node_names().iter().any(|(name, of)| name == relay && scenario.nodes[*of].relay.is_none())
            };
            if let Some(relay) = group.get_ref().relay.as_ref().filter(|relay| !is_direct(relay)) {
                let what = format!("expected the name of a node that has no relay itself, got {relay:?}");
                return self.problem(group.span().start, "relay", what);
            }
        }
        for link in raw.links {
            let at = link.span().start;
            scenario.links.push(self.link(at, link.into_inner(), &scenario.network, &members)?);
        }
        for fault in raw.faults {
            let at = fault.span().start;
            scenario.faults.extend(self.faults(at, fault.into_inner(), &members, scenario.duration)?);
        }
        scenario.faults.sort_by_key(|f| f.at);
        for liar in raw.liars {
            let at = liar.span().start;
            scenario.liars.push(self.liar(at, liar.into_inner(), &members, &scenario)?);
        }
        Ok(scenario)
    }

    fn nodes(
        &self,
        groups: &[Spanned<NodeGroup>],
        devices: &BTreeMap<String, Device>,
    ) -> Result<Vec<NodeGroup>, Problem> {
        let mut total = 0_u32;
        for group in groups {
            let (at, g) = (group.span().start, group.get_ref());
            if g.count == 0 {
                return self.problem(at, "count", "expected at least 1, got 0");
            }
            self.within(at, "uplink_mbit_s", g.uplink_mbit_s, 0.1, 1e6)?;
            self.within(at, "downlink_mbit_s", g.downlink_mbit_s, 0.1, 1e6)?;
            total = total.saturating_add(g.count);
            if total > NODES_MAX {
                return self.problem(at, "count", format!("expected at most {NODES_MAX} nodes in all, got {total}"));
            }
            if let Some(d) = &g.device
                && !devices.contains_key(d)
            {
                let known: Vec<&str> = devices.keys().map(String::as_str).collect();
                return self.problem(
                    at,
                    "device",
                    format!("expected one of {known:?} (a table [device.NAME]), got {d:?}"),
                );
            }
            if g.slots == 0 && g.role.runs_agents() {
                return self.problem(at, "slots", "expected at least 1, got 0");
            }
        }
        let founds = |g: &NodeGroup| g.role.serves() && !g.absent && !g.twin && g.admission == Admission::Invited;
        if !groups.iter().any(|g| founds(g.get_ref())) {
            let at = groups.first().map_or(0, |g| g.span().start);
            return self.problem(at, "role", "expected at least one invited server that is there from the start");
        }
        Ok(groups.iter().map(|g| g.get_ref().clone()).collect())
    }

    fn job(&self, at: usize, j: &Job) -> Result<(), Problem> {
        let range = |key: &str, ok: bool, expected: &str, got: String| {
            if ok { Ok(()) } else { self.problem(at, key, format!("expected {expected}, got {got}")) }
        };
        range("models", (1..=16).contains(&j.models), "1 to 16", j.models.to_string())?;
        range("together", !j.together || j.models > 1, "false with one model", j.together.to_string())?;
        range("image_kb", j.image_kb <= 16_000, "at most 16000", j.image_kb.to_string())?;
        range("forged", !j.together || j.forged == 0.0, "0 where models learn together", j.forged.to_string())?;
        range("groups_per_step", (1..=4096).contains(&j.groups_per_step), "1 to 4096", j.groups_per_step.to_string())?;
        range("group_size", (2..=256).contains(&j.group_size), "2 to 256", j.group_size.to_string())?;
        range("steps", (1..=1_000_000).contains(&j.steps), "1 to 1000000", j.steps.to_string())?;
        let (runs, is_usual) = (&j.earlier_runs, j.models == 1 && j.steps == Job::default().steps);
        let are_short = runs.len() <= 100 && runs.iter().all(|steps| (1..=1000).contains(steps));
        range("earlier_runs", are_short, "up to 100 numbers from 1 to 1000", format!("{runs:?}"))?;
        range("earlier_runs", runs.is_empty() || is_usual, "none beside `models` or `steps`", format!("{runs:?}"))?;
        range("staleness_max", j.staleness_max <= 8, "0 to 8", j.staleness_max.to_string())?;
        range("replication", (1..=16).contains(&j.replication), "1 to 16", j.replication.to_string())?;
        range("lease_ttl_s", (1.0..=86_400.0).contains(&j.lease_ttl_s), "1 to 86400", j.lease_ttl_s.to_string())?;
        let ordered = |(a, b): (u32, u32), max| a >= 1 && a <= b && b <= max;
        range("turns", ordered(j.turns, 32), "[low, high] from 1 to 32", format!("{:?}", j.turns))?;
        range("tokens", ordered(j.tokens, 1024), "[low, high] from 1 to 1024", format!("{:?}", j.tokens))?;
        range("weights_kib", (1..=65_536).contains(&j.weights_kib), "1 to 65536", j.weights_kib.to_string())?;
        self.share(at, "agent_crash", j.agent_crash)?;
        self.share(at, "agent_hang", j.agent_hang)?;
        self.share(at, "agent_fork", j.agent_fork)?;
        self.share(at, "forged", j.forged)?;
        self.share(at, "trained_share_min", j.trained_share_min)?;
        range("adapter_mib", j.adapter_mib <= 512, "0 to 512", j.adapter_mib.to_string())?;
        self.within(at, "straggler_timeout_s", j.straggler_timeout_s.map(f64::from), 1.0, 604_800.0)?;
        self.within(at, "lengths.mean", j.lengths.map(|l| l.mean.into()), 1.0, 65_536.0)?;
        self.within(at, "lengths.max", j.lengths.map(|l| l.max.into()), 1.0, 65_536.0)?;
        self.within(at, "lengths.sigma", j.lengths.map(|l| l.sigma), 0.0, 3.0)?;
        Ok(())
    }

    fn selects(&self, at: usize, key: &str, list: &OneOrMany, members: &Members) -> Result<Vec<Select>, Problem> {
        let selects = list.selects();
        if selects.is_empty() {
            return self.problem(at, key, "expected at least one node");
        }
        for select in &selects {
            if members.possible(select).is_empty() {
                let some: Vec<&str> = members.names().take(8).collect();
                return self.problem(
                    at,
                    key,
                    format!(
                        "expected a node of the scenario (such as {some:?}), a prefix with `*`, `servers`, `clients`, \
                         `witnesses`, `leader`, `followers`, `random-server`, `random-witness`, `random-client`, \
                         `random-node` or `*`, got {:?}, which is none",
                        select.to_string()
                    ),
                );
            }
        }
        Ok(selects)
    }

    fn link(&self, at: usize, raw: RawLink, base: &LinkBehaviour, members: &Members) -> Result<Link, Problem> {
        let behaviour = LinkBehaviour {
            latency_ms: raw.latency_ms.unwrap_or(base.latency_ms),
            loss: raw.loss.unwrap_or(base.loss),
            duplication: raw.duplication.unwrap_or(base.duplication),
            reordering: raw.reordering.unwrap_or(base.reordering),
            bandwidth_kib_s: raw.bandwidth_kib_s.unwrap_or(base.bandwidth_kib_s),
        };
        self.behaviour(at, &behaviour)?;
        let from = self.selects(at, "from", &raw.from, members)?;
        let to = self.selects(at, "to", &raw.to, members)?;
        if from.iter().chain(&to).any(|s| matches!(s, Select::Leader | Select::Followers | Select::Random(_))) {
            return self.problem(at, "from", "expected names or roles: a link does not move with the leader");
        }
        Ok(Link { from, to, behaviour })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::NodeIx;
    use crate::scenario::Lie;

    const HEAD: &str =
        "name = \"t\"\nabout = \"a test\"\n[[node]]\nrole = \"server\"\ncount = 3\n[[node]]\nrole = \"client\"\n";

    fn wrong(tail: &str) -> Problem {
        parse(&format!("{HEAD}{tail}")).unwrap_err()
    }

    #[test]
    fn a_good_one_is_read() {
        let s = parse(&format!(
            "{HEAD}[[fault]]\nkind = \"split\"\nat_s = 10\nfor_s = 5.5\nsides = [[\"leader\", \"client-1\"], \"*\"]\n"
        ))
        .unwrap();
        assert_eq!(s.node_names().len(), 4);
        assert!(!s.draws_faults);
        assert_eq!(s.faults[0].lasts, Some(Duration::from_millis(5500)));
        assert!(parse(HEAD).unwrap().draws_faults, "without faults of its own they come from the seed");
    }

    #[test]
    fn an_unknown_key_is_named_with_its_line_and_what_was_expected() {
        let e = wrong("colour = 3\n");
        assert_eq!((e.line, e.key.as_str()), (8, "colour"), "{e}");
        assert!(e.what.contains("slots"), "{e}");
        let e = wrong("[[fault]]\nkind = \"isolate\"\nat_s = 1\nnodes = \"leader\"\nperiod_s = 2\n");
        assert_eq!((e.line, e.key.as_str()), (12, "period_s"), "{e}");
    }

    #[test]
    fn a_relay_is_a_node_that_needs_none() {
        assert!(parse(&format!("{HEAD}relay = 'server-1'")).is_ok());
        assert_eq!(["server-9", "client-1"].map(|name| wrong(&format!("relay = '{name}'")).key), ["relay"; 2]);
    }

    #[test]
    fn impossible_partitions_are_refused() {
        for (tail, key, says) in [
            ("[[fault]]\nkind = \"split\"\nat_s = 1\nsides = [\"*\"]\n", "sides", "at least 2"),
            ("[[fault]]\nkind = \"split\"\nat_s = 1\nsides = [\"server-1\", \"server-1\"]\n", "sides", "two sides"),
            ("[[fault]]\nkind = \"split\"\nat_s = 1\nsides = [\"server-9\", \"*\"]\n", "sides", "server-9"),
            ("[[fault]]\nkind = \"islands\"\nat_s = 1\ncount = 5\n", "count", "2 to 4"),
            ("[[fault]]\nkind = \"one_way\"\nat_s = 1\nfrom = \"leader\"\nto = \"leader\"\n", "to", "one node alone"),
            (
                "[[fault]]\nkind = \"one_way\"\nat_s = 1\nfrom = \"clients\"\nto = \"client-1\"\n",
                "to",
                "one node alone",
            ),
            ("[[fault]]\nkind = \"isolate\"\nat_s = 1\nnodes = \"witnesses\"\n", "nodes", "which is none"),
            ("[[fault]]\nkind = \"bridge\"\nat_s = 1\nsides = [\"server-1\", \"server-2\"]\n", "node", "nothing"),
        ] {
            let e = wrong(tail);
            assert!(e.key == key && e.what.contains(says), "{e}");
        }
    }

    /// HEAD has three servers and a client.
    #[test]
    fn sides_that_part_nothing_are_refused() {
        let split = |sides: &str| parse(&format!("{HEAD}[[fault]]\nkind = \"split\"\nat_s = 1\nsides = {sides}\n"));
        for sides in [
            r#"["servers", "server-1"]"#,
            r#"["clients", "client-*"]"#,
            r#"[["server-1", "server-2", "server-3"], ["servers"]]"#,
            r#"["servers", "leader"]"#,
            r#"["servers", "random-server", "*"]"#,
            r#"[["servers", "clients"], "*"]"#,
        ] {
            let e = split(sides).expect_err(sides);
            assert!(e.key == "sides" && e.what.contains("impossible"), "{sides}: {e}");
        }
        for sides in [
            r#"["server-1", "servers"]"#,
            r#"["leader", "servers"]"#,
            r#"["leader", "followers"]"#,
            r#"["servers", "clients", "*"]"#,
            r#"["*", ["leader", "random-node"]]"#,
        ] {
            split(sides).unwrap_or_else(|e| panic!("{sides}: {e}"));
        }
        let bridge = "[[fault]]\nkind = \"bridge\"\nat_s = 1\nnode = \"client-1\"\nsides = [\"clients\", \"*\"]\n";
        assert_eq!(wrong(bridge).key, "sides");
    }

    #[test]
    fn a_value_of_another_kind_names_its_key() {
        for (tail, line, key, says) in [
            ("[[fault]]\nkind = \"crash\"\nat_s = 1e9\n", 10, "at_s", "0 to 2592000 seconds, got 1000000000"),
            ("[[fault]]\nkind = \"crash\"\nat_s = \"5s\"\n", 10, "at_s", "string \"5s\", expected a number"),
            ("[job]\nturns = [1,\n  \"two\"]\n", 10, "turns", "\"two\", expected a whole number"),
            ("[[node]]\nrole = \"clients\"\n", 9, "role", "unknown variant `clients`"),
            ("[[fault]]\nkind = \"crash\"\nat_s = 1\nnodes = 3\n", 11, "nodes", "a node, or a list of nodes"),
            ("[device]\nfast = { train_ms = true }\n", 9, "train_ms", "expected a whole number"),
            ("[[fault]]\nkind = \"crash\"\n", 8, "at_s", "missing field"),
            ("slots =\u{a0}2\n", 8, "slots", "U+00A0: write a plain space instead"),
        ] {
            let e = wrong(tail);
            assert_eq!((e.line, e.key.as_str()), (line, key), "{e}");
            assert!(e.what.contains(says), "{e}");
        }
    }

    #[test]
    fn strangers_and_invited_nodes_have_their_own_lies() {
        let strange = "[[node]]\nrole = \"client\"\nname = \"guest\"\nstanding = \"stranger\"\n";
        let liar = |rest: &str| parse(&format!("{HEAD}{strange}[[liar]]\n{rest}"));
        let all = liar("nodes = \"guest-1\"\n").unwrap();
        assert_eq!((all.liars[0].does.len(), all.liars[0].share), (Lie::ALL.len() - 4, 1.0));
        assert_eq!(all.strangers(), [NodeIx(4)].into());
        for (rest, line, key, says) in [
            ("nodes = [\"guest-1\", \"server-1\"]\n", 13, "nodes", "got \"server-1\""),
            ("nodes = \"random-client\"\n", 13, "nodes", "names or roles"),
            ("nodes = \"guest-1\"\ndoes = [\"steal\"]\n", 14, "does", "sign_receipts"),
            ("nodes = \"guest-1\"\ndoes = [\"keep_nothing\"]\n", 14, "does", "got \"keep_nothing\""),
            ("nodes = \"guest-1\"\ndoes = [\"delay_ban\"]\n", 13, "nodes", "expected invited nodes"),
            ("nodes = \"server-1\"\ndoes = [\"delay_ban\", \"end_jobs\"]\n", 14, "does", "got both"),
            ("nodes = \"guest-1\"\ndoes = []\n", 14, "does", "at least one"),
            ("nodes = \"guest-1\"\nshare = 2\n", 14, "share", "from 0 to 1"),
        ] {
            let e = liar(rest).unwrap_err();
            assert_eq!((e.line, e.key.as_str()), (line, key), "{e}");
            assert!(e.what.contains(says), "{e}");
        }
    }

    #[test]
    fn numbers_out_of_range_are_refused_where_they_stand() {
        for (tail, line, key) in [
            ("[network]\nloss = 1.5\n", 9, "loss"),
            ("[network]\nlatency_ms = [5, 1]\n", 9, "latency_ms"),
            ("[job]\ngroup_size = 1\n", 9, "group_size"),
            ("[[fault]]\nkind = \"crash\"\nat_s = 600\nnodes = \"leader\"\n", 10, "at_s"),
            ("[[fault]]\nkind = \"slow_device\"\nat_s = 6\nnodes = \"leader\"\nfactor = 0\n", 12, "factor"),
            ("[[fault]]\nkind = \"meteor\"\nat_s = 6\n", 9, "kind"),
        ] {
            let e = wrong(tail);
            assert_eq!((e.line, e.key.as_str()), (line, key), "{e}");
        }
    }
}
