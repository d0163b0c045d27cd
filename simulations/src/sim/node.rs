//! A node of a run: its disk and clock, which outlive its process, and the process.

use super::agent;
use super::clock::SimClock;
use super::compute::{SimCompute, Slowness};
use super::disk::SimDisk;
use super::key::{SimKey, invitation};
use super::liar::{self, Lies};
use super::member::Member;
use super::ratings::{self, Calls, RecordingsDisk};
use super::recorder::Recorder;
use super::watcher;
use crate::event::{Event, NodeIx};
use crate::scenario::{Admission, Device, Job, Mode, NodeGroup, StrangersWork};
use starling_core::consensus::GroupConfig;
use starling_core::maintenance::MaintenanceConfig;
use starling_core::membership::{Membership, MembershipConfig, SharedRecords};
use starling_core::runtime::NodeScope;
use starling_core::{CoreConfig, Dispatch, NodeCore};
use starling_memory_network::MemoryNetwork;
use starling_protocol::NodeId;
use starling_protocol::record::{DeviceRecord, NodeRecord, Pause, Role};
use starling_storage::SharedStore;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How long a leader's running step may delay its stop, as outside a service.
const STEP_LIMIT: Duration = Duration::from_secs(2);

/// A node of a run.
pub(crate) struct SimNode {
    pub(crate) ix: NodeIx,
    pub(crate) name: String,
    pub(crate) id: NodeId,
    pub(crate) group: NodeGroup,
    pub(crate) clock: SimClock,
    pub(crate) disk: Arc<SimDisk>,
    recordings: Arc<RecordingsDisk>,
    pub(crate) slowness: Slowness,
    /// Additional time of every use of its disk.
    pub(crate) disk_delay: Duration,
    /// What it lies about.
    pub(crate) lies: Vec<Arc<Lies>>,
    /// The peers that were live at its clean stops. A real node keeps them in its data directory, and dials them all.
    pub(crate) remembered: BTreeSet<NodeId>,
    device: Device,
    /// Number of identities so far: a node's key lies on its disk and is lost with it.
    lives: u32,
    runs: u64,
    running: Option<Running>,
}

/// Losses of a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lost {
    Nothing,
    /// The disk is lost, but not the key: the node comes back under its old identity, without the data that it promised
    /// to keep.
    Disk,
    DiskAndKey,
}

struct Running {
    scope: NodeScope,
    membership: Arc<Membership>,
    /// `None` in a membership scenario.
    core: Option<Arc<NodeCore>>,
    shutdown: CancellationToken,
    /// The clean stop, once it has begun.
    stopping: Option<JoinHandle<()>>,
}

/// Parts of the run that a process needs.
pub(crate) struct Around<'a> {
    pub(crate) seed: u64,
    pub(crate) network: &'a Arc<MemoryNetwork>,
    pub(crate) recorder: &'a Recorder,
    pub(crate) job: &'a Arc<Job>,
    pub(crate) mode: Mode,
    /// Records that the nodes of this operating-system process share.
    pub(crate) records: &'a Arc<SharedRecords>,
    /// The scenario's setting.
    pub(crate) generation_after: Option<Duration>,
    /// Nodes to which it announces itself.
    pub(crate) seeds: Vec<NodeId>,
    /// Nodes whose word counts at its start, as a ticket or its own folder names them.
    pub(crate) trusted: Vec<NodeId>,
}

impl SimNode {
    /// Whether the mesh's owner invited it.
    pub(crate) fn is_invited(&self) -> bool {
        self.group.admission == Admission::Invited
    }

    pub(crate) fn new(
        ix: NodeIx,
        name: String,
        group: NodeGroup,
        device: Device,
        start: Instant,
        (recorder, calls): (&Recorder, &Calls),
    ) -> Self {
        let id = SimKey::named(&name).0;
        let disk = Arc::new(SimDisk::new(ix, recorder.clone()));
        Self {
            ix,
            name,
            id,
            group,
            clock: SimClock::new(start),
            disk,
            recordings: Arc::new(RecordingsDisk::new(ix, calls.clone(), recorder.clone())),
            slowness: Slowness::none(),
            disk_delay: Duration::ZERO,
            lies: Vec::new(),
            remembered: BTreeSet::new(),
            device,
            lives: 1,
            runs: 0,
            running: None,
        }
    }

    /// What its tasks belong to, while its process runs.
    pub(crate) fn scope(&self) -> Option<&NodeScope> {
        self.running.as_ref().map(|running| &running.scope)
    }

    /// The node's logic, while its process runs.
    pub(crate) fn core(&self) -> Option<&Arc<NodeCore>> {
        self.running.as_ref().and_then(|r| r.core.as_ref())
    }
    /// The node's list of nodes, while its process runs.
    pub(crate) fn membership(&self) -> Option<&Arc<Membership>> {
        self.running.as_ref().map(|r| &r.membership)
    }
    pub(crate) fn is_up(&self) -> bool {
        self.running.is_some()
    }

    /// Has the node give no compute, or give it again.
    pub(crate) fn pause(&self, begins: bool) {
        let Some(running) = &self.running else { return };
        let Some(core) = &running.core else { return };
        let pause = begins.then(|| Pause { since: self.clock.now(), until: None });
        running.scope.enter(|| core.pause(pause));
    }

    pub(crate) fn set_suspended(&self, is_suspended: bool) {
        self.running.iter().for_each(|running| running.scope.set_suspended(is_suspended));
    }

    /// Begins a clean stop, as SIGTERM does.
    pub(crate) fn begin_stop(&mut self) {
        let Some(running) = self.running.as_mut().filter(|running| running.stopping.is_none()) else { return };
        let core = running.core.clone();
        let membership = running.membership.clone();
        self.remembered.extend(membership.live().into_iter().filter(|peer| *peer != self.id));
        let shutdown = running.shutdown.clone();
        running.stopping = Some(running.scope.spawn(async move {
            if let Some(core) = core {
                core.prepare_to_stop(STEP_LIMIT).await;
            }
            shutdown.cancel();
            membership.left().await;
        }));
    }

    /// Whether the node has done all that a clean stop does; `None` unless it is stopping.
    pub(crate) fn has_stopped(&self) -> Option<bool> {
        Some(self.running.as_ref()?.stopping.as_ref()?.is_finished())
    }

    /// Slows every use of the disk down, for this process and later ones.
    pub(crate) fn set_disk_delay(&mut self, delay: Duration) {
        self.disk_delay = delay;
        if let Some(r) = &self.running {
            r.scope.delay_blocking(delay);
        }
    }

    /// Starts the process, which finds the last one's data on its disk.
    pub(crate) async fn start(&mut self, around: &Around<'_>) -> Result<(), String> {
        if self.running.is_some() {
            return Ok(());
        }
        self.runs += 1;
        let seed = mix(around.seed, u64::from(self.ix.0), self.runs);
        let scope = NodeScope::new(seed);
        scope.delay_blocking(self.disk_delay);
        let key = SimKey(self.id);
        let store: SharedStore = self.disk.clone();
        let transport = around.network.transport(self.id);
        around.network.set_line(self.id, self.group.uplink_mbit_s, self.group.downlink_mbit_s);
        if let Some(relay) = &self.group.relay {
            around.network.set_relay(self.id, SimKey::named(relay).0);
        }
        if around.mode == Mode::Membership {
            let running = self.start_member(around, scope, seed).await;
            self.running = Some(running);
            return Ok(());
        }
        let config = self.config(around, seed);
        let shutdown = CancellationToken::new();
        let slots = if self.group.role.runs_agents() { self.group.slots } else { 0 };
        let (recorder, job, ix) = (around.recorder.clone(), around.job.clone(), self.ix);
        recorder.record(Event::Started { node: ix });
        let started = scope.run(async {
            let core =
                NodeCore::start(config, transport.shared(), store, Arc::new(key), Arc::new(key), shutdown.clone())
                    .await?;
            let dispatch = Dispatch(core.clone());
            if self.lies.is_empty() {
                around.network.attach(self.id, Arc::new(dispatch));
            } else {
                around
                    .network
                    .attach(self.id, Arc::new(liar::Holder::new(dispatch, self.lies.clone(), seed, recorder.clone())));
                self.lies.iter().for_each(|lies| liar::start(&core, ix, lies, seed, &job, &recorder));
            }
            core.set_agent_slots(slots);
            if self.group.role.serves() || core.has(Role::Witness) {
                watcher::start(&core, ix, &recorder);
            }
            if job.ratings && slots > 0 {
                let served = super::setup::served_name(super::setup::FIRST_MODEL)?;
                ratings::start(&core, self.recordings.clone(), (served, seed), shutdown.clone()).await?;
            }
            if slots > 0 {
                agent::start(&core, ix, slots as usize, job, &recorder);
            }
            Ok::<_, Box<dyn std::error::Error + Send + Sync>>(core)
        });
        let core = Box::pin(started).await.map_err(|e| format!("{} does not start: {e}", self.name))?;
        self.running =
            Some(Running { scope, membership: core.membership().clone(), core: Some(core), shutdown, stopping: None });
        Ok(())
    }

    async fn start_member(&self, around: &Around<'_>, scope: NodeScope, seed: u64) -> Running {
        around.recorder.record(Event::Started { node: self.ix });
        let key = SimKey(self.id);
        let transport = around.network.transport(self.id).shared();
        let config = self.config(around, seed);
        let shutdown = CancellationToken::new();
        let started = scope.run(async {
            let now = self.clock.now();
            let verifier = Arc::new(key);
            let m = Membership::start(transport, verifier, config.membership, seed, now, shutdown.clone());
            around.network.attach(self.id, Arc::new(Member(m.clone(), key)));
            m.publish_record(config.record, &key);
            m
        });
        let membership = started.await;
        Running { scope, membership, core: None, shutdown, stopping: None }
    }

    fn config(&self, around: &Around<'_>, seed: u64) -> CoreConfig {
        let roles = self.group.role.roles();
        let checks = around.job.strangers == StrangersWork::Checked;
        let compute = SimCompute {
            node: self.ix,
            device: self.device.clone(),
            slowness: self.slowness.clone(),
            boasts: self.lies.iter().any(|lies| lies.claims_speed()),
            checks,
            gpu: self
                .device
                .gpu_speed
                .map(|speed| Arc::new(super::gpu::Gpu::new(speed, self.device.gpu_scale.map_or(1, u32::from)))),
            adapter_mib: around.job.adapter_mib,
            as_volunteer: (checks && self.group.admission != Admission::Invited).then(|| self.lies.clone()),
            recorder: around.recorder.clone(),
        };
        CoreConfig {
            mirror: None,
            shares_steps: true,
            record: NodeRecord {
                node: self.id,
                roles: roles.clone(),
                version: env!("CARGO_PKG_VERSION").into(),
                device: DeviceRecord {
                    name: self.group.device.clone().unwrap_or_else(|| "default".into()),
                    memory_bytes: self.device.memory_gib << 30,
                    ..DeviceRecord::default()
                },
                cores: 1,
                storage_free_bytes: 1 << 40,
                ..NodeRecord::default()
            },
            invitation: invitation(self.id, self.group.admission, &around.trusted),
            membership: MembershipConfig {
                seeds: around.seeds.clone(),
                shared_records: Some(around.records.clone()),
                ..MembershipConfig::default()
            },
            groups: GroupConfig {
                witness: !roles.contains(&Role::Server),
                generation_after: around.generation_after.or(GroupConfig::default().generation_after),
                ..GroupConfig::default()
            },
            // Maintenance runs in seconds instead of minutes, so that a run of two minutes sees copies restored and
            // data deleted.
            maintenance: MaintenanceConfig {
                grace: Duration::from_secs(6),
                rollouts_kept: Some(Duration::from_secs(20)),
                orphans_kept: Duration::from_secs(30),
                ..MaintenanceConfig::default()
            },
            compute: Arc::new(compute),
            roles,
            seed,
            clock: self.clock.shared(),
        }
    }

    /// Ends the process without warning; with `power_loss` the machine, too.
    pub(crate) fn crash(&mut self, network: &Arc<MemoryNetwork>, recorder: &Recorder, power_loss: bool, lost: Lost) {
        let Some(running) = self.running.take() else { return };
        network.detach(self.id);
        running.scope.crash();
        drop(running);
        if power_loss {
            self.disk.lose_power();
            self.recordings.store.crash();
        }
        let disk_lost = lost != Lost::Nothing;
        recorder.record(Event::Crashed { node: self.ix, power_loss, disk_lost });
        if disk_lost {
            self.disk = Arc::new(SimDisk::new(self.ix, recorder.clone()));
            self.recordings = Arc::new(self.recordings.lose());
        }
        if lost == Lost::DiskAndKey {
            self.lives += 1;
            self.id = SimKey::named(&format!("{}#{}", self.name, self.lives)).0;
            recorder.rename(self.ix, self.id);
        }
    }
}

/// A seed of its own for run `run` of node `node` (SplitMix64's finalizer over both).
fn mix(seed: u64, node: u64, run: u64) -> u64 {
    let mut z = seed ^ node.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ run.wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
