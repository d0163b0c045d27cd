//! `process_*`: what every program tells, by the names that Prometheus' own clients use.

use super::page::Part;
use prometheus_client::metrics::counter::ConstCounter;
use std::time::Duration;
use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System, get_current_pid};

pub(super) fn show(page: &mut Part<'_>) {
    let Ok(pid) = get_current_pid() else { return };
    let mut system = System::new();
    let wanted = ProcessRefreshKind::nothing().with_cpu().with_memory();
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, wanted);
    let Some(process) = system.process(pid) else { return };
    let cpu = Duration::from_millis(process.accumulated_cpu_time()).as_secs_f64();
    page.add("cpu_seconds", "CPU time of this process", ConstCounter::new(cpu));
    page.gauge("resident_memory_bytes", "Memory that this process has in use", process.memory() as f64);
    page.gauge("virtual_memory_bytes", "Virtual memory of this process", process.virtual_memory() as f64);
    page.gauge("start_time_seconds", "Start of this process, since 1970", process.start_time() as f64);
    let files = [
        ("open_fds", "Open files", process.open_files()),
        ("max_fds", "Limit on open files", process.open_files_limit()),
    ];
    for (name, help, n) in files {
        if let Some(n) = n {
            page.gauge(name, help, n as f64);
        }
    }
}
