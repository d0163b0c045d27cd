//! The run itself: its phases, its queue of faults, and its end.

mod injection;

use super::disk::SimDisk;
use super::faults::{self, Cut, CutSet, Cuts};
use super::liar::{self, Lies};
use super::node::{Around, Lost, SimNode};
use super::observer::Tap;
use super::ratings::Calls;
use super::recorder::{Recorded, Recorder};
use super::setup;
use crate::event::{Event, NodeIx};
use crate::invariants::End;
use crate::scenario::plan;
use crate::scenario::{Fault, FaultKind, LinkBehaviour, Mode, Scenario};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use starling_core::NodeCore;
use starling_core::membership::{Membership, SharedRecords};
use starling_core::runtime::NodeScope;
use starling_memory_network::{LinkProfile, MemoryConfig, MemoryNetwork, NodeCounters};
use starling_protocol::roster::Level;
use starling_protocol::{ModelName, NodeId, PolicyVersion};
use starling_storage::{AuditReport, SharedStore};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Longest setup: joins, elections, the creation of models and the submission of jobs. Faults begin after it.
const SETUP_MAX: Duration = Duration::from_secs(60);
/// Nodes start within this time of each other.
const START_SPREAD: Duration = Duration::from_millis(500);
/// Number of nodes that a new one knows.
const SEEDS: usize = 3;
/// Nodes that a ticket names as those whose word counts.
const TRUSTED: usize = 16;
/// A node that is away for less time may be back before all have noticed, so its death does not count for the detection
/// time.
const NOTICED_WITHIN: Duration = Duration::from_secs(20);
/// How often the liveness phase checks for convergence.
const LOOK: Duration = Duration::from_millis(250);

/// An action of the run on its nodes.
#[derive(Clone, Debug)]
enum Action {
    Begin(usize),
    End(usize),
    /// The disks are copied, of which this fault will restore some.
    Copy(usize),
    /// A flapping split begins or ends.
    Flap {
        fault: usize,
        cut: bool,
    },
    /// A node under churn leaves, or comes back.
    Churn {
        fault: usize,
        node: NodeIx,
        leaves: bool,
    },
    /// A crashed node comes back.
    Restart(NodeIx),
    /// Ends the process of a node that stops cleanly, once it is ready.
    Exit(NodeIx),
    /// The quiet time before the first fault begins, or ends.
    Quiet {
        begins: bool,
    },
    /// Checks whether all nodes know of the last death.
    Look,
    /// The nodes of a `[[liar]]` begin to lie.
    Lie(usize),
    /// The owner bans the nodes of a `[[liar]]`.
    Ban(usize),
}

pub(crate) struct World {
    seed: u64,
    scenario: Arc<Scenario>,
    job: Arc<crate::scenario::Job>,
    rng: ChaCha8Rng,
    network: Arc<MemoryNetwork>,
    recorder: Recorder,
    calls: Calls,
    nodes: Vec<SimNode>,
    models: Vec<ModelName>,
    faults: Vec<Fault>,
    /// What the scenario's liars do, in its order.
    lies: Vec<Arc<Lies>>,
    queue: BTreeMap<(Duration, u64), Action>,
    sequence: u64,
    cuts: Cuts,
    /// Effects of each running fault, so that its end undoes these and no others.
    effects: BTreeMap<usize, Effect>,
    /// The nodes that each running fault hits, for the event of its end.
    hit: BTreeMap<usize, Vec<Vec<NodeIx>>>,
    /// The copies of all disks, for each fault that has yet to restore some.
    copies: BTreeMap<usize, Vec<Arc<SimDisk>>>,
    safety_from: Instant,
    operators: Vec<NodeScope>,
    records: Arc<SharedRecords>,
    /// Time of the last lasting death, until all nodes know of it.
    undetected_since: Option<Instant>,
    detected_in: Option<Duration>,
    /// Traffic of all nodes at the start of the quiet time before the first fault.
    quiet_from: Option<(Instant, Load)>,
    steady: Option<Load>,
}

/// Messages and bytes that a node sends per second, on average over all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, serde::Serialize)]
pub struct Load {
    /// Number of messages; each direction of a call counts as one.
    pub messages: f64,
    /// Bytes of the messages' bodies.
    pub bytes: f64,
}

#[derive(Clone, Debug)]
enum Effect {
    /// The links to cut, and their cut while it is in force.
    Cut(CutSet, Option<Cut>),
    /// The fault acts on the nodes that it hits.
    Nodes,
}

/// Results of a run.
pub(crate) struct Ended {
    pub(crate) recorded: Recorded,
    pub(crate) names: Vec<String>,
    pub(crate) traffic: Vec<NodeCounters>,
    pub(crate) audit: Option<AuditReport>,
    pub(crate) virtual_time: Duration,
    /// Time from the heal to convergence.
    pub(crate) healed_in: Option<Duration>,
    /// Time from a lasting death until all other nodes knew it.
    pub(crate) detected_in: Option<Duration>,
    /// Traffic in the quiet time before the first fault.
    pub(crate) steady: Option<Load>,
}

impl World {
    pub(crate) fn new(scenario: Arc<Scenario>, seed: u64, keep: bool) -> Self {
        let start = Instant::now();
        let names = scenario.node_names();
        let id = |name: &str| super::key::SimKey::named(name).0;
        let ids = names.iter().zip(0_u32..).map(|((name, _), i)| (id(name), NodeIx(i)));
        let recorder = Recorder::new(start, ids, (&scenario, seed), keep);
        let lies: Vec<_> = scenario.liars.iter().map(Lies::of).collect();
        let calls = Calls::default();
        let nodes = names.iter().zip(0_u32..).map(|((name, g), i)| {
            let group = scenario.nodes[*g].clone();
            let device = scenario.device(&group);
            let mut node = SimNode::new(NodeIx(i), name.clone(), group, device, start, (&recorder, &calls));
            let of_node = scenario.liars.iter().zip(&lies).filter(|(liar, _)| liar.nodes.contains(name));
            node.lies = of_node.map(|(_, lies)| lies.clone()).collect();
            node
        });
        let nodes: Vec<SimNode> = nodes.collect();
        let usual = MemoryConfig::default();
        let connections_max = scenario.connections.unwrap_or(usual.connections_max);
        let config = MemoryConfig { link: profile(&scenario.network), connections_max, ..usual };
        let network = MemoryNetwork::new(seed, config);
        if scenario.job.adapter_mib > 0 {
            network.use_stand_ins();
        }
        network.set_observer(Arc::new(Tap(recorder.clone())));
        Self {
            seed,
            job: Arc::new(scenario.job.clone()),
            rng: ChaCha8Rng::seed_from_u64(seed ^ 0x0005_74a6),
            network,
            recorder,
            calls,
            nodes,
            models: setup::model_names(&scenario.job),
            faults: plan::faults(&scenario, seed),
            lies,
            queue: BTreeMap::new(),
            sequence: 0,
            cuts: Cuts::default(),
            effects: BTreeMap::new(),
            hit: BTreeMap::new(),
            copies: BTreeMap::new(),
            safety_from: start,
            operators: Vec::new(),
            records: Arc::default(),
            undetected_since: None,
            detected_in: None,
            quiet_from: None,
            steady: None,
            scenario,
        }
    }

    /// Runs to the end, or to the first violation.
    pub(crate) async fn run(mut self) -> Ended {
        self.set_links();
        let (twins, others) = self.nodes.iter().map(|n| n.ix).partition(|ix| self.nodes[ix.0 as usize].group.twin);
        let apart = CutSet::Between(vec![twins, others]);
        let has_twins = self.nodes.iter().any(|n| n.group.twin);
        let cut = has_twins.then(|| self.cuts.cut(&apart, &self.nodes, &self.network));
        self.start_all().await;
        self.set_up(false).await;
        if let Some(cut) = cut {
            self.set_up(true).await;
            self.cuts.heal(cut, &apart, &self.nodes, &self.network);
        }
        self.safety().await;
        let healed_at = self.recorder.now();
        let steps_at_heal = self.recorder.oracle(|o| o.counts.steps);
        if !self.recorder.is_violated() {
            self.heal().await;
        }
        let mut converged = false;
        while !self.recorder.is_violated() && self.recorder.now() - healed_at < self.scenario.converge {
            if self.is_converged(steps_at_heal) {
                converged = true;
                break;
            }
            self.pause(LOOK).await;
        }
        let healed_in = converged.then(|| self.recorder.now() - healed_at);
        self.end(steps_at_heal, converged, healed_in)
    }

    fn seeds_of(&mut self, node: NodeIx) -> Vec<NodeId> {
        // The node starts with an operator's list of peers: the first nodes, and some that it has met.
        let mut seeds: Vec<NodeId> =
            self.nodes.iter().filter(|n| n.ix != node && !n.group.absent).take(SEEDS).map(|n| n.id).collect();
        for _ in 0..SEEDS {
            let other = &self.nodes[self.rng.random_range(0..self.nodes.len())];
            if other.ix != node && !seeds.contains(&other.id) {
                seeds.push(other.id);
            }
        }
        let remembered = self.nodes[node.0 as usize].remembered.iter().filter(|peer| !seeds.contains(peer));
        seeds.extend(remembered.copied().collect::<Vec<_>>());
        seeds
    }

    async fn start(&mut self, node: NodeIx) {
        let seeds = self.seeds_of(node);
        let trusted = self.nodes.iter().filter(|n| n.is_invited()).map(|n| n.id).take(TRUSTED).collect();
        let (network, recorder, job) = (self.network.clone(), self.recorder.clone(), self.job.clone());
        let (records, mode) = (self.records.clone(), self.scenario.mode);
        let around = Around {
            seed: self.seed,
            network: &network,
            recorder: &recorder,
            job: &job,
            mode,
            records: &records,
            generation_after: self.scenario.generation_after,
            seeds,
            trusted,
        };
        if let Err(why) = self.nodes[node.0 as usize].start(&around).await {
            // The node's disk may be failing, so the start is tried again, as a supervisor would.
            tracing::debug!(why, "a node does not start");
            self.after(Duration::from_secs(1), Action::Restart(node));
        }
    }

    fn crash(&mut self, who: &[NodeIx], power_loss: bool, lost: Lost) {
        for node in who {
            self.nodes[node.0 as usize].crash(&self.network, &self.recorder, power_loss, lost);
        }
        if lost == Lost::DiskAndKey {
            for node in who {
                self.cuts.follow(*node, &self.nodes, &self.network);
            }
        }
    }

    fn kill_if_stopping(&mut self, node: NodeIx) {
        if self.nodes[node.0 as usize].has_stopped().is_some() {
            self.crash(&[node], false, Lost::Nothing);
        }
    }

    /// Sleeps, or returns at the first violation.
    async fn pause(&self, d: Duration) {
        tokio::select! {
            biased;
            () = self.recorder.alarm.notified() => {}
            () = sleep(d) => {}
        }
    }

    fn set_links(&self) {
        for link in &self.scenario.links {
            let mut none = ChaCha8Rng::seed_from_u64(0);
            let model = &self.models[0];
            let from = faults::resolve(&link.from, &BTreeSet::new(), &self.nodes, model, &mut none);
            let to = faults::resolve(&link.to, &BTreeSet::new(), &self.nodes, model, &mut none);
            for a in &from {
                for b in to.iter().filter(|b| *b != a) {
                    let (a, b) = (&self.nodes[a.0 as usize], &self.nodes[b.0 as usize]);
                    self.network.set_link(a.id, b.id, profile(&link.behaviour));
                }
            }
        }
    }

    async fn start_all(&mut self) {
        let present: Vec<NodeIx> = self.nodes.iter().filter(|n| !n.group.absent).map(|n| n.ix).collect();
        let step = START_SPREAD / u32::try_from(present.len().max(1)).unwrap_or(u32::MAX);
        for node in present {
            self.start(node).await;
            if !self.scenario.acquainted {
                sleep(step).await;
            }
        }
        if self.scenario.acquainted {
            let members: Vec<&Membership> =
                self.nodes.iter().filter_map(|n| n.membership().map(AsRef::as_ref)).collect();
            Membership::acquaint(&members);
        }
    }

    /// Creates the models and their jobs, or with `is_twin` a namesake of the first one.
    async fn set_up(&mut self, is_twin: bool) {
        let serves = |n: &&SimNode| n.group.role.serves() && n.is_up() && n.group.twin == is_twin;
        let server = self.nodes.iter().filter(serves).find(|n| n.is_invited()).map(|n| n.ix);
        if self.scenario.mode == Mode::Membership {
            let deadline = Instant::now() + SETUP_MAX;
            while !self.all_know_all() && Instant::now() < deadline {
                self.pause(LOOK).await;
            }
            return;
        }
        let server = server.map(|s| &self.nodes[s.0 as usize]);
        let Some((core, of_node)) = server.and_then(|s| s.core().cloned().zip(s.scope().cloned())) else { return };
        let servers = self.nodes.iter().filter(serves).count();
        let deadline = Instant::now() + SETUP_MAX;
        // A model's group consists of the servers that its creator knows.
        while core.membership().live_servers().len() < servers && Instant::now() < deadline {
            self.pause(LOOK).await;
        }
        let scope = NodeScope::new(self.seed);
        let submissions = self.models.iter().take(if is_twin { 1 } else { usize::MAX }).map(|model| {
            let submit = setup::submit(
                (core.clone(), of_node.clone()),
                (model.clone(), is_twin),
                self.job.clone(),
                self.seed,
                self.recorder.clone(),
            );
            scope.spawn(submit)
        });
        let submissions: Vec<_> = submissions.collect();
        for submission in submissions {
            let _late = timeout(deadline.saturating_duration_since(Instant::now()), submission).await;
        }
        self.operators.push(scope);
    }

    fn after(&mut self, d: Duration, action: Action) {
        self.at(self.safety_from.elapsed() + d, action);
    }
    fn at(&mut self, at: Duration, action: Action) {
        self.sequence += 1;
        self.queue.insert((at, self.sequence), action);
    }

    async fn safety(&mut self) {
        self.safety_from = Instant::now();
        for i in 0..self.faults.len() {
            if let FaultKind::Crash { restored: Some(age), .. } = self.faults[i].kind {
                self.at(self.faults[i].at.saturating_sub(age), Action::Copy(i));
            }
            self.at(self.faults[i].at, Action::Begin(i));
        }
        for (i, liar) in self.scenario.clone().liars.iter().enumerate() {
            if let Some(from) = liar.from {
                self.at(from, Action::Lie(i));
            }
            if liar.does.iter().any(|lie| lie.leads_to_ban()) {
                self.at(liar.from.unwrap_or_default() + liar::BANNED_AFTER, Action::Ban(i));
            }
        }
        let first = self.faults.first().map_or(self.scenario.duration, |f| f.at);
        // The quiet time begins late enough for a large mesh to introduce all its nodes.
        self.at(first.mul_f64(0.75), Action::Quiet { begins: true });
        self.at(first.mul_f64(0.98), Action::Quiet { begins: false });
        while !self.recorder.is_violated() {
            let next = self.queue.first_key_value().map(|((at, _), _)| *at);
            let until = next.unwrap_or(self.scenario.duration).min(self.scenario.duration);
            tokio::select! {
                biased;
                () = self.recorder.alarm.notified() => return,
                () = sleep_until(self.safety_from + until) => {}
            }
            if next.is_none_or(|at| at >= self.scenario.duration) {
                return;
            }
            if let Some((_, action)) = self.queue.pop_first() {
                self.act(action).await;
            }
        }
    }

    async fn act(&mut self, action: Action) {
        match action {
            Action::Begin(i) => self.begin(i).await,
            Action::End(i) => self.finish_fault(i),
            Action::Copy(i) => {
                self.copies.insert(i, self.nodes.iter().map(|node| Arc::new(node.disk.snapshot())).collect());
            }
            Action::Flap { fault, cut } => self.flap(fault, cut),
            Action::Churn { fault, node, leaves } => self.churn(fault, node, leaves).await,
            Action::Restart(node) => {
                self.undetected_since = None; // from now on there is nothing to detect
                self.kill_if_stopping(node);
                self.start(node).await;
            }
            Action::Exit(node) => match self.nodes[node.0 as usize].has_stopped() {
                Some(true) => self.crash(&[node], false, Lost::Nothing),
                Some(false) => self.after(LOOK, Action::Exit(node)),
                None => {}
            },
            Action::Quiet { begins } => self.measure(begins),
            Action::Look => self.look(),
            Action::Lie(i) => self.lies[i].begin(),
            Action::Ban(i) => self.ban(i),
        }
    }

    fn ban(&mut self, liar: usize) {
        let owns = |core: &&Arc<NodeCore>| core.authorization().level_for(&self.models[0], core.node()) == Level::Owner;
        let Some(owner) = self.nodes.iter().filter_map(SimNode::core).find(owns).cloned() else {
            return self.after(Duration::from_secs(1), Action::Ban(liar));
        };
        let liars =
            self.nodes.iter().filter(|n| self.scenario.liars[liar].nodes.contains(&n.name)).map(|n| n.id).collect();
        let scope = NodeScope::new(self.seed);
        drop(scope.spawn(liar::ban(owner, self.models.clone(), liars, self.lies[liar].clone(), self.recorder.clone())));
        self.operators.push(scope);
    }

    fn load(&self) -> Load {
        let sum = self
            .nodes
            .iter()
            .map(|n| self.network.counters(n.id))
            .fold((0, 0), |(m, b), c| (m + c.messages_sent, b + c.bytes_sent));
        #[expect(clippy::cast_precision_loss, reason = "far below 2^53")]
        Load { messages: sum.0 as f64, bytes: sum.1 as f64 }
    }

    fn measure(&mut self, begins: bool) {
        let now = self.load();
        match (begins, self.quiet_from) {
            (true, _) => self.quiet_from = Some((Instant::now(), now)),
            (false, Some((since, before))) => {
                #[expect(clippy::cast_precision_loss, reason = "at most 20,000 nodes")]
                let per = 1.0 / (since.elapsed().as_secs_f64().max(1e-3) * self.nodes.len() as f64);
                let per_node = |a: f64, b: f64| (a - b) * per;
                self.steady = Some(Load {
                    messages: per_node(now.messages, before.messages),
                    bytes: per_node(now.bytes, before.bytes),
                });
            }
            (false, None) => {}
        }
    }

    /// Whether every node that is up counts the right number of live nodes.
    fn all_know_all(&self) -> bool {
        let up = self.nodes.iter().filter(|n| n.is_up()).count();
        self.nodes.iter().filter_map(SimNode::membership).all(|m| m.live_count() == up)
    }

    fn look(&mut self) {
        let Some(since) = self.undetected_since else { return };
        if self.all_know_all() {
            self.detected_in = Some(since.elapsed());
            self.undetected_since = None;
        } else {
            self.after(LOOK, Action::Look);
        }
    }

    /// Records the beginning of a fault.
    fn record_fault(&mut self, i: usize, groups: Vec<Vec<NodeIx>>) {
        self.hit.insert(i, groups.clone());
        self.recorder.record(Event::Fault { kind: self.faults[i].kind.name(), begins: true, groups });
    }

    fn nodes_of(&mut self, selects: &[crate::scenario::Select]) -> Vec<NodeIx> {
        faults::resolve(selects, &BTreeSet::new(), &self.nodes, &self.models[0], &mut self.rng)
    }

    fn cut(&mut self, i: usize, set: CutSet, groups: Vec<Vec<NodeIx>>) {
        self.record_fault(i, groups);
        let cut = self.cuts.cut(&set, &self.nodes, &self.network);
        self.effects.insert(i, Effect::Cut(set, Some(cut)));
    }

    /// Ends every fault, and starts every node that a fault did not take for good.
    async fn heal(&mut self) {
        let running: Vec<usize> = self.effects.keys().copied().collect();
        for i in running {
            self.finish_fault(i);
        }
        self.cuts.heal_all(&self.network);
        let everyone: Vec<NodeIx> = self.nodes.iter().map(|node| node.ix).collect();
        everyone.into_iter().for_each(|node| self.kill_if_stopping(node));
        let gone = self.gone_for_good();
        let down: Vec<NodeIx> =
            self.nodes.iter().filter(|n| !n.is_up() && !gone.contains(&n.ix)).map(|n| n.ix).collect();
        self.recorder.record(Event::Healed);
        self.calls.heal();
        for node in down {
            self.start(node).await;
        }
    }

    /// Nodes that a fault without `away` ended, and absent ones that were never started.
    fn gone_for_good(&self) -> BTreeSet<NodeIx> {
        let returns: BTreeSet<NodeIx> = self
            .queue
            .values()
            .filter_map(|a| match a {
                Action::Restart(n) | Action::Churn { node: n, leaves: false, .. } => Some(*n),
                _ => None,
            })
            .collect();
        self.nodes.iter().filter(|n| !n.is_up() && !returns.contains(&n.ix)).map(|n| n.ix).collect()
    }

    /// The servers that are up and must have the newest weights.
    fn live_servers(&self) -> Vec<NodeIx> {
        let serves = |n: &&SimNode| n.is_up() && n.group.role.serves() && self.scenario.helps(&n.name, &n.group);
        self.nodes.iter().filter(serves).map(|n| n.ix).collect()
    }

    fn jobs_done(&self) -> bool {
        if self.scenario.mode == Mode::Membership {
            return true;
        }
        let models = self.models.iter().enumerate();
        self.recorder.oracle(|o| models.into_iter().all(|(nth, m)| o.newest(m).steps() >= self.job.steps_of(nth)))
    }

    fn is_converged(&self, steps_at_heal: u64) -> bool {
        if self.scenario.mode == Mode::Membership {
            return self.all_know_all();
        }
        if !self.calls.are_settled(|gateway| self.nodes[gateway.0 as usize].is_up()) {
            return false;
        }
        let servers = self.live_servers();
        let done = self.jobs_done();
        self.recorder.oracle(|o| {
            let all_newest = self.models.iter().all(|m| {
                let (lineage, newest) = (o.lineage(m), o.newest(m));
                // During training a version may be one behind: the next one is on its way.
                let near = |v: &PolicyVersion| lineage.contains(*v) && v.steps() + 1 >= newest.steps();
                // Untrusted servers have no log, and show their branch by the version alone.
                let is_in_branch =
                    |s: &NodeIx| !self.nodes[s.0 as usize].is_invited() || o.lineage_of(*s, m) == lineage;
                let serves = |s: &NodeIx| o.served.get(&(*s, m.clone())).is_some_and(near);
                // A server that works for another job follows the log, and not the weights.
                let only_follows = |s: &NodeIx| {
                    self.nodes[s.0 as usize].core().is_some_and(|core| core.works_for_other_job(m))
                        && o.applied.get(&(*s, m.clone())).is_some_and(near)
                        && servers.iter().any(serves)
                };
                servers.iter().all(|s| is_in_branch(s) && (serves(s) || only_follows(s)))
            });
            all_newest && (done || o.counts.steps > steps_at_heal + self.models.len() as u64)
        })
    }

    fn end(mut self, steps_at_heal: u64, converged: bool, healed_in: Option<Duration>) -> Ended {
        let virtual_time = self.recorder.now();
        let servers = self.live_servers();
        let message: Vec<(NodeIx, String)> = if converged { Vec::new() } else { self.node_statuses() };
        let models: &[ModelName] = if self.scenario.mode == Mode::Membership { &[] } else { &self.models };
        let end = End {
            servers: &servers,
            models,
            steps_at_heal,
            jobs_done: self.jobs_done(),
            limit: self.scenario.converge,
            message: &message,
            converged,
        };
        if !self.recorder.is_violated() {
            self.calls.check_settled(|gateway| self.nodes[gateway.0 as usize].is_up(), &self.recorder);
        }
        let recorded = self.recorder.finish(&end);
        let traffic = self.nodes.iter().map(|n| self.network.counters(n.id)).collect();
        let everyone: Vec<NodeIx> = self.nodes.iter().map(|n| n.ix).collect();
        self.crash(&everyone, false, Lost::Nothing);
        for operator in &self.operators {
            operator.crash();
        }
        let audit = self.audit();
        let names = self.nodes.iter().map(|n| n.name.clone()).collect();
        let (detected_in, steady) = (self.detected_in, self.steady);
        Ended { recorded, names, traffic, audit, virtual_time, healed_in, detected_in, steady }
    }

    fn audit(&self) -> Option<AuditReport> {
        let audit_of = |has: &dyn Fn(&SimNode) -> bool| {
            let stores: Vec<_> = self.nodes.iter().filter(|n| has(n)).map(|n| n.disk.clone() as SharedStore).collect();
            starling_storage::audit(&stores, []).ok()
        };
        let mut audit = audit_of(&|_| true)?;
        // Stores have steps under their model's name, so those of twins are compared apart. Rollouts may lie on any disk.
        if self.nodes.iter().any(|n| n.group.twin) {
            let (first, twin) = (audit_of(&|n| !n.group.twin)?, audit_of(&|n| n.group.twin)?);
            audit.forked_versions = [first.forked_versions, twin.forked_versions].concat();
            audit.deposed = [first.deposed, twin.deposed].concat();
        }
        Some(audit)
    }

    fn node_statuses(&self) -> Vec<(NodeIx, String)> {
        let mut message = Vec::new();
        if self.scenario.mode == Mode::Membership {
            let up = self.nodes.iter().filter(|n| n.is_up()).count();
            let wrong = self.nodes.iter().filter_map(|n| Some((n.ix, n.membership()?.live_count())));
            let wrong = wrong.filter(|(_, live)| *live != up).take(8);
            return wrong.map(|(ix, live)| (ix, format!("{live} nodes live, {up} do"))).collect();
        }
        for node in self.nodes.iter().filter(|n| n.group.role.serves()) {
            for model in &self.models {
                let words = match node.core() {
                    None => "down".to_owned(),
                    Some(core) => {
                        let s = core.model_status(model);
                        format!(
                            "{model} version {:?} term {:?} leads {} {:?} {:?}",
                            s.version, s.term, s.is_leader, s.wait, s.activity.doing
                        )
                    }
                };
                message.push((node.ix, words));
            }
        }
        message
    }
}

fn profile(b: &LinkBehaviour) -> LinkProfile {
    let ms = |v: f64| Duration::from_secs_f64(v / 1000.0);
    LinkProfile {
        latency: ms(b.latency_ms.0)..=ms(b.latency_ms.1),
        loss: b.loss,
        duplication: b.duplication,
        reordering: b.reordering,
        reordering_delay: ms(b.latency_ms.1.max(1.0) * 4.0),
        bandwidth: (b.bandwidth_kib_s > 0).then_some(b.bandwidth_kib_s * 1024),
        ..LinkProfile::default()
    }
}
