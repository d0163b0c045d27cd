//! Facts about the machine that ran the benchmark.

use serde::Serialize;
use starling_machine::system::file_system;
use std::fmt;
use sysinfo::System;

/// Facts on which the numbers depend.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Machine {
    cpu: String,
    cores: usize,
    memory_gib: u64,
    os: String,
    /// File system of the temporary directory, where the stores lie. On `tmpfs` an fsync costs nothing.
    disk: String,
    /// Processes that wanted to run in the last minute: a measure of other load on the machine.
    load: f64,
    /// Version of Starling.
    version: &'static str,
}

impl Machine {
    pub(super) fn probe() -> Self {
        let mut system = System::new();
        system.refresh_cpu_all();
        let cpu = system.cpus().first().map(|c| c.brand().trim().to_owned()).filter(|b| !b.is_empty());
        let os = System::long_os_version().unwrap_or_else(|| std::env::consts::OS.into());
        let kernel = System::kernel_version().unwrap_or_default();
        Self {
            cpu: cpu.unwrap_or_else(|| std::env::consts::ARCH.into()),
            cores: cores(),
            memory_gib: starling_machine::memory().total_bytes >> 30,
            os: format!("{os}, {kernel}"),
            disk: file_system(&std::env::temp_dir()).unwrap_or_else(|| "unknown".into()),
            load: System::load_average().one,
            version: env!("CARGO_PKG_VERSION"),
        }
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}, {} cores, {} GiB, {}, stores on {}, load {:.1}, starling {}",
            self.cpu, self.cores, self.memory_gib, self.os, self.disk, self.load, self.version
        )
    }
}

/// Threads of a measurement.
pub(super) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}
