//! The device that computes: whether a GPU is used, and free.

use super::target::Target;
use super::{CHECK_LIMIT, aside};
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_api::units::show_bytes;
use starling_daemon::config::device;
use starling_daemon::config::device::{NVIDIA_DRIVER, Opened};
use starling_engine::DeviceChoice;
use starling_engine::device::UnusedGpu;
use starling_protocol::record::{DeviceRecord, Role};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// A busy GPU's self-test is given up while there is still time to name the fault.
const BUSY_LIMIT: Duration = CHECK_LIMIT.saturating_sub(Duration::from_millis(200));
/// Oldest driver for programs built with CUDA 12: docs.nvidia.com/deploy/cuda-compatibility.
const DRIVER_MIN: u32 = 525;

#[derive(Debug)]
struct Facts {
    asked: DeviceChoice,
    has_cuda: bool,
    /// A GPU that was found and is not used.
    refused: Option<UnusedGpu>,
    /// Why a running node leaves its GPU to other programs, if it does.
    left: Option<String>,
    /// Version of NVIDIA's driver, if there is one.
    driver: Option<String>,
    /// The device with its free memory, which a node that runs uses itself.
    opened: Result<(DeviceRecord, Option<u64>), String>,
}

/// A GPU that others use may test itself for longer than the doctor waits, so its memory is read first.
pub(super) async fn look(target: &Target) -> Vec<Outcome> {
    let deadline = Instant::now() + BUSY_LIMIT;
    let mut found = aside(target, look_at_memory).await;
    let trial = aside(target, try_out);
    if found.is_empty() {
        return trial.await;
    }
    found.push(Outcome::NotMeasured("the GPU did not finish its self-test in time".into()));
    timeout_at(deadline, trial).await.unwrap_or(found)
}

/// Blocks. A node that runs holds memory itself.
fn look_at_memory(target: &Target) -> Vec<Outcome> {
    if target.node.is_some() || !target.settings.roles.contains(&Role::Server) {
        return Vec::new();
    }
    target.settings.device.vulkan_memory().and_then(|memory| busy(memory.free, memory.total)).into_iter().collect()
}

/// Blocks, and computes for some tenths of a second before a start.
fn try_out(target: &Target) -> Vec<Outcome> {
    let (mut refused, mut plans) = (None, Vec::new());
    let opened = match &target.node {
        Some(node) => {
            refused = node.core.hosting().unused_gpu();
            Ok((node.core.device(), None))
        }
        None if !target.settings.roles.contains(&Role::Server) => {
            return vec![Outcome::Fine("only servers run models".into())];
        }
        None => match device::open(&target.settings) {
            Ok(Opened { device, probe, .. }) => {
                refused = device.unused_gpu();
                let options = device::inference(&target.settings, &probe);
                for (model, path) in &target.settings.bring {
                    match super::memory::shape(path).and_then(|shape| options.gpu_plan(&shape, &device)) {
                        Some(Ok(plan)) => plans.push(Outcome::Fine(format!("{model}: {plan}"))),
                        Some(Err(why)) => {
                            refused = Some(UnusedGpu { why: format!("{model}: {why}"), lacks_room: true })
                        }
                        None => {}
                    }
                }
                Ok((probe.record, Some(probe.memory_free_bytes)))
            }
            Err(e) => Err(format!("{e:#}")),
        },
    };
    let reported = std::fs::read_to_string(NVIDIA_DRIVER).ok();
    let mut outcomes = judge(&Facts {
        left: target.node.as_ref().and_then(|node| node.pauses.gpu_left()),
        asked: target.settings.device,
        has_cuda: cfg!(feature = "cuda"),
        refused,
        driver: reported.map(|reported| version(&reported).unwrap_or("of an unknown version").to_owned()),
        opened,
    });
    outcomes.append(&mut plans);
    outcomes
}

/// The version in `NVRM version: NVIDIA UNIX x86_64 Kernel Module  535.104.05  Sat Aug 19 …`.
fn version(reported: &str) -> Option<&str> {
    let is_version = |word: &&str| word.contains('.') && word.split('.').all(|part| part.parse::<u32>().is_ok());
    reported.lines().next()?.split_whitespace().find(is_version)
}

fn judge(facts: &Facts) -> Vec<Outcome> {
    let major = facts.driver.as_ref().and_then(|driver| driver.split('.').next()?.parse::<u32>().ok());
    let old = facts.driver.as_ref().filter(|_| major.is_some_and(|major| major < DRIVER_MIN));
    let update = old
        .map(|driver| format!("Update NVIDIA's driver: it is {driver}, and CUDA 12 needs {DRIVER_MIN}, CUDA 13 580."));
    let (device, free_bytes) = match &facts.opened {
        Ok(opened) => opened,
        Err(why) => {
            let remedy = update.unwrap_or_else(|| "Start with --device cpu, or update the GPU's driver.".into());
            return vec![Outcome::Fault(Finding::new(Fault::GpuFails, why, "the node will not start", remedy))];
        }
    };
    if let Some(why) = &facts.left {
        return vec![Outcome::Fault(Finding::new(
            Fault::GpuBusy,
            format!("the GPU is released to other programs: {why}"),
            "this node contributes no compute",
            "Stop the other program, or wait.",
        ))];
    }
    let is_cpu = device.is_cpu();
    let unused = match &facts.refused {
        Some(UnusedGpu { why, lacks_room }) => {
            let remedy = match lacks_room {
                true => {
                    "Stop other programs that use it, or use less VRAM: --weight-format bf16 or q8_0, --cache-memory."
                }
                false => "Update the GPU's driver.",
            };
            Some((format!("this machine's GPU stays unused: {why}"), remedy.into()))
        }
        None if is_cpu && facts.asked == DeviceChoice::Auto && facts.driver.is_some() => {
            let (why, remedy) = match update.filter(|_| facts.has_cuda) {
                Some(update) => ("its driver is too old", update),
                None => (
                    "no Vulkan driver finds it, or it is slower than the CPU",
                    "See `nvidia-smi`. The Vulkan library has to be there (Debian: libvulkan1), and a container needs \
                     `--gpus all -e NVIDIA_DRIVER_CAPABILITIES=all`."
                        .into(),
                ),
            };
            Some((format!("this machine's NVIDIA GPU stays unused: {why}"), remedy))
        }
        None => None,
    };
    if let Some((what, remedy)) = unused {
        return vec![Outcome::Fault(Finding::new(
            Fault::GpuUnused,
            what,
            "models run on the CPU, many times slower",
            remedy,
        ))];
    }
    let busy = free_bytes.filter(|_| !is_cpu).and_then(|free_bytes| busy(free_bytes, device.memory_bytes));
    vec![busy.unwrap_or_else(|| Outcome::Fine(starling_api::types::nodes::describe_device(device)))]
}

/// The fault of a GPU of whose memory others hold the most.
fn busy(free_bytes: u64, total_bytes: u64) -> Option<Outcome> {
    (free_bytes < total_bytes / 2).then(|| {
        let (free, total) = (show_bytes(free_bytes), show_bytes(total_bytes));
        Outcome::Fault(Finding::new(
            Fault::GpuBusy,
            format!("other programs hold the GPU's memory: {free} of {total} are free"),
            "fewer completions run concurrently, and trainers may not fit",
            "`nvidia-smi` lists them: stop those that you can.",
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::super::tests::ids;
    use super::*;

    fn record(name: &str) -> DeviceRecord {
        DeviceRecord { name: name.into(), memory_bytes: 80 << 30, ..DeviceRecord::default() }
    }

    fn facts(name: &str, free_gib: u64, driver: Option<&str>, has_cuda: bool) -> Facts {
        let opened = Ok((record(name), Some(free_gib << 30)));
        Facts {
            asked: DeviceChoice::Auto,
            has_cuda,
            refused: None,
            left: None,
            driver: driver.map(str::to_owned),
            opened,
        }
    }

    #[test]
    fn the_driver_tells_its_version() {
        let old =
            "NVRM version: NVIDIA UNIX x86_64 Kernel Module  470.57.02  Tue Jul 13 16:14:05 UTC 2021\nGCC version:";
        let new = "NVRM version: NVIDIA UNIX Open Kernel Module for x86_64  580.65.06  Release Build  (dvs@u24)";
        assert_eq!([old, new].map(version), [Some("470.57.02"), Some("580.65.06")]);
    }

    #[test]
    fn a_gpu_that_is_not_used_comes_with_the_reason() {
        assert_eq!(ids(&judge(&facts("cpu AMD", 9, None, false))), [""; 0]);
        for (driver, has_cuda, message) in [
            ("580.65.06", false, "no Vulkan driver finds it"),
            ("470.57.02", false, "no Vulkan driver finds it"),
            ("580.65.06", true, "no Vulkan driver finds it"),
            ("470.57.02", true, "it is 470.57.02, and CUDA 12 needs 525"),
        ] {
            let found = judge(&facts("cpu AMD", 9, Some(driver), has_cuda));
            assert_eq!(ids(&found), ["gpu-unused"]);
            assert!(format!("{found:?}").contains(message), "{found:?}");
        }
        let refused = |lacks_room| {
            let unused = UnusedGpu { why: "vulkan:0 X: wrong".into(), lacks_room };
            Facts { refused: Some(unused), ..facts("cpu AMD", 9, None, false) }
        };
        let (wrong, full) = (judge(&refused(false)), judge(&refused(true)));
        assert!(format!("{wrong:?}").contains("stays unused: vulkan:0 X: wrong"));
        assert!(format!("{full:?}").contains("Stop other programs"), "a new driver would not help");
        let chosen = Facts { asked: DeviceChoice::Cpu, ..facts("cpu AMD", 9, Some("580.1"), true) };
        assert_eq!(ids(&judge(&chosen)), [""; 0], "the user wants the processor");
    }

    #[test]
    fn a_gpu_fails_or_is_busy_or_fine() {
        assert_eq!(ids(&judge(&facts("cuda:0 NVIDIA H200", 79, Some("580.1"), true))), [""; 0]);
        assert_eq!(ids(&judge(&facts("cuda:0 NVIDIA H200", 10, Some("580.1"), true))), ["gpu-busy"]);
        let left =
            Facts { left: Some("another program needs its memory".into()), ..facts("vulkan:0 X", 79, None, false) };
        assert_eq!(ids(&judge(&left)), ["gpu-busy"]);
        let fails = Facts { opened: Err("--device: no device 1".into()), ..facts("", 0, Some("470.1"), true) };
        assert_eq!(ids(&judge(&fails)), ["gpu-fails"]);
        assert!(format!("{:?}", judge(&fails)).contains("Update NVIDIA's driver"));
    }
}
