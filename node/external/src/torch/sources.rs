//! The Python code of the trainer and of the sampler, which is part of the binary.

use crate::{Devices, Placement, Python};
use std::io;
use std::process::Command;

macro_rules! files {
    ($($name:literal),*) => { [$(($name, include_str!(concat!("worker/", $name)))),*] };
}

const FILES: [(&str, &str); 25] = files![
    "main.py",
    "adamw.py",
    "cache_check.py",
    "caches.py",
    "calls.py",
    "checkpoint_names.py",
    "coordinator.py",
    "devices.py",
    "fusion.py",
    "group.py",
    "image_inputs.py",
    "int4.py",
    "language_model.py",
    "logprobs.py",
    "memory.py",
    "prefix_tree.py",
    "rank.py",
    "sampler.py",
    "sequences.py",
    "sharding.py",
    "starling_kernels.py",
    "starling_noise.py",
    "start_checks.py",
    "vision_tower.py",
    "wire.py"
];

/// A private directory with the code, in which the local ranks also meet. It is deleted when this value is dropped.
#[derive(Debug)]
pub(super) struct Sources(tempfile::TempDir);

impl Sources {
    pub(super) fn write(python: &Python) -> io::Result<Self> {
        let directory = tempfile::Builder::new().prefix("trainer-").tempdir_in(python.scratch())?;
        FILES.iter().try_for_each(|(name, text)| std::fs::write(directory.path().join(name), text))?;
        Ok(Self(directory))
    }

    /// The process of the first of the devices, which starts those of the others.
    pub(super) fn command(&self, python: &Python, placement: &Placement) -> Command {
        let mut command = python.command(placement);
        command.arg(self.0.path().join("main.py")).arg("--devices");
        match &placement.devices {
            Devices::Cpu(processes) => command.args(std::iter::repeat_n("cpu", *processes)),
            Devices::Gpus(gpus) => command.args((0..gpus.len()).map(|place| format!("cuda:{place}"))),
            Devices::Named(name) => command.arg(name),
        };
        command
    }

    /// Why the process has ended itself, which it does when another rank is lost.
    pub(super) fn cause(&self, process_id: u32) -> Option<String> {
        let cause = std::fs::read_to_string(self.0.path().join(format!("cause-{process_id}"))).ok()?;
        // It may quote another machine.
        Some(cause.replace(char::is_control, " ")).filter(|cause| !cause.is_empty())
    }
}
