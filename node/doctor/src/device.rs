//! The device that computes: whether a GPU is used, and free.

use super::models::Model;
use super::target::Target;
use super::{CHECK_LIMIT, aside};
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_api::units::show_bytes;
use starling_compute::UnusedGpu;
use starling_daemon::config::device::{self, Opened};
use starling_daemon::config::settings::RunSettings;
use starling_engine::DeviceChoice;
use starling_engine::device::vulkan_finds_gpu;
use starling_machine::gpus::{Hardware, RenderNode};
use starling_machine::{Os, remedy};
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
    hardware: Hardware,
    /// Whether Vulkan offers a GPU, be it slower than the CPU. Slow, so it is called only if the answer matters.
    vulkan_finds_gpu: fn() -> bool,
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
    if target.node.is_some() || !target.settings.roles.contains(&Role::Server) || super::engine::is_vllm(target) {
        return Vec::new();
    }
    target.settings.device.vulkan_memory().and_then(|memory| busy(memory.free, memory.total)).into_iter().collect()
}

/// Blocks, and computes for some tenths of a second before a start.
fn try_out(target: &Target) -> Vec<Outcome> {
    if !target.settings.roles.contains(&Role::Server) {
        return vec![Outcome::Fine("only servers run models".into())];
    }
    if target.settings.engine == starling_external::EngineChoice::Torch {
        return vec![Outcome::Fine("PyTorch chooses the device".into())];
    }
    if super::engine::is_vllm(target) {
        return vec![Outcome::Fine("vLLM and PyTorch choose the device".into())];
    }
    let (mut refused, mut plans) = (None, Vec::new());
    let opened = match &target.node {
        Some(node) => {
            refused = node.core.hosting().unused_gpu();
            Ok((node.core.device(), None))
        }
        None => match device::open(&target.settings) {
            Ok(opened) => {
                let Opened { device, probe, .. } = &opened;
                refused = device.unused_gpu();
                let options = device::inference(&target.settings, probe);
                for Model { name: model, config, .. } in target.models() {
                    match config.as_ref().and_then(|config| options.gpu_plan(config, device)) {
                        Some(Ok(plan)) => plans.push(Outcome::Fine(format!("{model}: {plan}"))),
                        Some(Err(why)) => {
                            refused = Some(UnusedGpu { why: format!("{model}: {why}"), lacks_room: true })
                        }
                        None => {}
                    }
                }
                if may_use_gpu(&target.settings) {
                    plans.extend(super::memory::of_models(target, &opened));
                }
                Ok((opened.probe.record, Some(opened.probe.memory_free_bytes)))
            }
            Err(e) => Err(format!("{e:#}")),
        },
    };
    let mut outcomes = judge(&Facts {
        left: target.node.as_ref().and_then(|node| node.pauses.gpu_left()),
        asked: target.settings.device,
        has_cuda: cfg!(feature = "cuda"),
        refused,
        hardware: Hardware::of_this_machine().unwrap_or_default(),
        vulkan_finds_gpu,
        opened,
    });
    // Only Linux shows a GPU that has no driver.
    if Os::CURRENT == Os::Windows && target.settings.device == DeviceChoice::Auto && !vulkan_finds_gpu() {
        outcomes
            .push(Outcome::Advice(format!("Vulkan finds no GPU. If this machine has one, {}.", remedy::VULKAN_DRIVER)));
    }
    outcomes.append(&mut plans);
    outcomes
}

/// Whether a start could choose another device than the processor.
pub(super) fn may_use_gpu(settings: &RunSettings) -> bool {
    let has_gpu = Hardware::of_this_machine()
        .is_none_or(|it| it.nvidia_driver.is_some() || it.wsl || !it.render_nodes.is_empty());
    settings.device != DeviceChoice::Cpu && (has_gpu || settings.device != DeviceChoice::Auto)
}

/// The remedy for an NVIDIA driver that is too old for CUDA.
fn driver_update(facts: &Facts) -> Option<String> {
    let driver = facts.hardware.nvidia_driver.as_ref()?;
    (driver.split('.').next()?.parse::<u32>().ok()? < DRIVER_MIN)
        .then(|| format!("Update NVIDIA's driver: it is {driver}, and CUDA 12 needs {DRIVER_MIN}, CUDA 13 580."))
}

/// A GPU that the kernel shows and the engine does not reach, and the remedy.
fn unreached(facts: &Facts) -> Option<(String, String)> {
    let Hardware { nvidia_driver, wsl, render_nodes } = &facts.hardware;
    if let Some(update) = driver_update(facts).filter(|_| facts.has_cuda) {
        return Some(("this machine's NVIDIA GPU stays unused: its driver is too old".into(), update));
    }
    let closed = render_nodes.iter().find_map(|node| Some((node, node.error.as_ref()?)));
    let (what, remedy) = if nvidia_driver.is_some() {
        (
            "NVIDIA GPU stays unused: no Vulkan driver finds it, or it is slower than the CPU".into(),
            "See `nvidia-smi`. Run `starling engine install`, or for the built-in engine install the libraries that the \
             driver needs (Debian: libvulkan1, libegl1 and libxext6), also inside a container, and start a container \
             with `--gpus all -e NVIDIA_DRIVER_CAPABILITIES=all`.",
        )
    } else if let Some((RenderNode { path, vendor, .. }, error)) = closed {
        (
            format!("{vendor} GPU stays unused: cannot open {path}: {error}"),
            "Add the node's user to the group of that file (`sudo usermod -aG render USER`), and log in again or \
             restart the service. Start a container with `--device /dev/dri` and `--group-add` for that group.",
        )
    } else if *wsl && !(facts.vulkan_finds_gpu)() {
        (
            "GPU stays unused: GPU vendors ship no Vulkan driver for WSL2".into(),
            "For an NVIDIA GPU, run `starling engine install`. Otherwise run the node on native Linux, or try Mesa's \
             experimental Vulkan driver `dzn`. To use the CPU without this finding, start with --device cpu.",
        )
    } else {
        let node = render_nodes.first().filter(|_| !(facts.vulkan_finds_gpu)())?;
        (
            format!("{} GPU stays unused: no Vulkan driver finds it", node.vendor),
            "Install the Vulkan loader and Mesa's drivers (Debian: libvulkan1 and mesa-vulkan-drivers).",
        )
    };
    Some((format!("this machine's {what}"), remedy.into()))
}

fn judge(facts: &Facts) -> Vec<Outcome> {
    let (device, free_bytes) = match &facts.opened {
        Ok(opened) => opened,
        Err(why) => {
            let remedy = match unreached(facts) {
                Some((_, remedy)) if !matches!(facts.asked, DeviceChoice::Cuda(_)) && !(facts.vulkan_finds_gpu)() => {
                    // With CUDA the remedy is this update already.
                    let update = driver_update(facts).filter(|_| !facts.has_cuda);
                    update.into_iter().chain([remedy]).collect::<Vec<_>>().join(" ")
                }
                _ => driver_update(facts)
                    .unwrap_or_else(|| "Start with --device cpu, or update the GPU's driver.".into()),
            };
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
        None if is_cpu && facts.asked == DeviceChoice::Auto => unreached(facts),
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
pub(super) fn busy(free_bytes: u64, total_bytes: u64) -> Option<Outcome> {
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

/// Whether the kernel shows a GPU of AMD or Intel.
pub(super) fn has_render_node() -> bool {
    Hardware::of_this_machine().is_some_and(|hardware| !hardware.render_nodes.is_empty())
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
            hardware: Hardware { nvidia_driver: driver.map(str::to_owned), ..Hardware::default() },
            vulkan_finds_gpu: || false,
            opened,
        }
    }

    /// A node on the CPU of a machine with these files: `(path, text)`.
    fn on_machine(files: &[(&str, &str)]) -> Facts {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let file = root.path().join(path);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, text).unwrap();
        }
        Facts { hardware: Hardware::find(root.path()), ..facts("cpu AMD", 9, None, false) }
    }

    #[test]
    fn a_gpu_that_only_the_kernel_shows_comes_with_its_remedy() {
        let vendor = |id| ("sys/class/drm/renderD128/device/vendor", id);
        let open = ("dev/dri/renderD128", "");
        // It is a directory, because tests may run as root, whom a file's mode does not stop.
        let closed = ("dev/dri/renderD128/file", "");
        let nvidia = ("proc/driver/nvidia/version", "NVRM version: NVIDIA UNIX x86_64 Kernel Module  580.65.06");
        for (files, what, remedy) in [
            (&[vendor("0x1002\n"), closed][..], "AMD GPU stays unused: cannot open /dev/dri/renderD128", "-aG render"),
            (&[vendor("0x8086\n"), open], "Intel GPU stays unused: no Vulkan driver", "mesa-vulkan-drivers"),
            (&[("dev/dxg", "")], "no Vulkan driver for WSL2", "dzn"),
            (&[nvidia], "NVIDIA GPU stays unused", "libvulkan1, libegl1 and libxext6"),
        ] {
            let found = judge(&on_machine(files));
            assert_eq!(ids(&found), ["gpu-unused"]);
            assert!([what, remedy].iter().all(|text| format!("{found:?}").contains(text)), "{found:?}");
            let found = judge(&Facts { opened: Err("--device: no device 0".into()), ..on_machine(files) });
            assert_eq!(ids(&found), ["gpu-fails"]);
            assert!(format!("{found:?}").contains(remedy), "{found:?}");
            assert_eq!(ids(&judge(&Facts { asked: DeviceChoice::Cpu, ..on_machine(files) })), [""; 0]);
        }
        for (why, facts) in [
            ("a virtual display", on_machine(&[vendor("0x1af4\n"), closed])),
            ("a container that was given no GPU", on_machine(&[vendor("0x1002\n")])),
            ("slower than the CPU", Facts { vulkan_finds_gpu: || true, ..on_machine(&[vendor("0x8086\n"), open]) }),
        ] {
            assert_eq!(ids(&judge(&facts)), [""; 0], "{why}");
        }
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
