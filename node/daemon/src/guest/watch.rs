//! Reads the machine's sensors for as long as the node runs, and acts on them.

use super::awake::Wakefulness;
use super::gpu_memory::{EngineActivity, GpuMemory, GpuSensor};
use super::owner_activity::QUIET_TIME;
use super::pauses::Pauses;
use super::sensors::Sensors;
use super::settings::GuestSettings;
use crate::lifecycle::allocator;
use crate::node::Node;
use starling_api::wall_clock;
use starling_machine::engines;
use starling_machine::sensors::running_programs;
use starling_protocol::ModelName;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

/// How often the GPUs and the clock are read. The clock may jump, as laptops sleep.
const BEAT: Duration = Duration::from_secs(1);
/// The other sensors take milliseconds, so they are read only at every third beat.
const SENSOR_BEATS: u64 = 3;

pub(crate) struct MachineWatch {
    pauses: Arc<Pauses>,
    settings: GuestSettings,
    gpus: Vec<GpuMemory>,
    wakefulness: Wakefulness,
    beats_since_sensors: u64,
    /// A paused node resumes only after a quiet time, so it reads the sensors less often.
    sensor_beats_when_paused: u64,
}

impl MachineWatch {
    /// Takes a first reading, so that a node that starts during a game loads no model. Blocks.
    pub(crate) fn new(pauses: Arc<Pauses>, settings: GuestSettings, gpus: Vec<GpuSensor>) -> Self {
        for gpu in &gpus {
            if let GpuSensor::Unknown(name) = gpu {
                let warning =
                    format!("the free memory of {name} is unknown, so the node does not notice other programs there");
                pauses.state.lock().gpu_warnings.push(warning);
            }
        }
        let gpus = gpus.into_iter().map(GpuMemory::new).collect();
        let mut watch = Self {
            pauses,
            settings,
            gpus,
            wakefulness: Wakefulness::default(),
            beats_since_sensors: SENSOR_BEATS,
            sensor_beats_when_paused: SENSOR_BEATS,
        };
        watch.read(false);
        watch
    }

    fn read(&mut self, has_work: bool) {
        let Pauses { core, state, traffic, data, .. } = &*self.pauses;
        let activity = EngineActivity {
            processes: engines::running(),
            is_loading: core.hosting().is_loading(),
            is_training: core.is_training(),
        };
        for (number, gpu) in self.gpus.iter_mut().enumerate() {
            match gpu.read(&activity) {
                Some(memory) => state.lock().gpus.entry(number).or_default().decide(memory, wall_clock()),
                // The built-in engine has given up a GPU that failed.
                None if matches!(gpu.sensor, GpuSensor::Builtin(_)) => drop(state.lock().gpus.remove(&number)),
                None => {}
            }
        }
        let is_paused = core.paused().is_some();
        if self.beats_since_sensors >= if is_paused { self.sensor_beats_when_paused } else { SENSOR_BEATS } {
            let sensors = Sensors::read(has_work || self.settings.when_idle.is_some());
            self.beats_since_sensors = 0;
            self.sensor_beats_when_paused = sensors.quiet_time_s.unwrap_or(QUIET_TIME.as_secs()) / 2;
            let programs = running_programs(&self.settings.pause_for);
            let is_volunteer = core.is_uninvited_server();
            let stays_awake = self.wakefulness.update(has_work, is_paused, sensors);
            let mut state = state.lock();
            state.activity.update(&self.settings, is_volunteer, sensors, &programs, Instant::now());
            state.stays_awake = stays_awake;
        }
        self.beats_since_sensors += 1;
        traffic.save_if_due(data, wall_clock());
        self.pauses.follow();
    }

    /// Gives back what the built-in engine's models have left on the GPU.
    fn trim_gpus(&self) {
        for gpu in &self.gpus {
            if let GpuSensor::Builtin(device) = &gpu.sensor {
                device.trim_gpu();
            }
        }
    }

    pub(crate) async fn run(mut self, node: Node, shutdown: CancellationToken) {
        let mut was_free = false;
        let mut relayed_bytes = 0;
        loop {
            node.mesh.suspend_relay(self.pauses.traffic.is_exhausted()).await;
            if shutdown.run_until_cancelled(tokio::time::sleep(BEAT)).await.is_none() {
                break;
            }
            let relayed_before = std::mem::replace(&mut relayed_bytes, node.mesh.relayed_bytes());
            self.pauses.traffic.add(2 * (relayed_bytes - relayed_before));
            let has_work = has_work(&node);
            let is_free = node.core.paused().is_some() && !node.core.computes();
            let has_become_free = is_free && !was_free;
            was_free = is_free;
            let read = move || {
                if has_become_free {
                    self.trim_gpus();
                }
                self.read(has_work);
                self
            };
            let Ok(watch) = spawn_blocking(read).await else { return };
            self = watch;
            if has_become_free {
                allocator::trim_now().await;
            }
            self.pauses.cancel_engine_starts();
        }
        let _cancelled = spawn_blocking(move || self.pauses.traffic.save(&self.pauses.data, wall_clock())).await;
    }
}

/// A server of a running job has work even while it waits for the next step.
fn has_work(node: &Node) -> bool {
    let core = &node.core;
    let has_job = |model: &ModelName| core.models().get(model).is_some_and(|announced| announced.running_job.is_some());
    core.hosting().list().iter().any(|hosted| hosted.queue > 0 || has_job(&hosted.model))
        || !crate::serving::model_loading::loading(core).is_empty()
        || !node.gateway.running().is_empty()
}
