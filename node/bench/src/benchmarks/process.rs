//! The CPU time and memory of a process, as the kernel counts them.

use anyhow::Context;
use std::time::Duration;

/// Linux reports times in hundredths of a second, whatever its own tick is.
const TICK_S: f64 = 0.01;
/// A process is idle if it uses less than a tenth of a core for this long.
const IDLE_FOR: Duration = Duration::from_millis(300);
/// The most intervals that are waited for that: a minute.
const WAITS_MAX: usize = 200;

#[derive(Clone, Copy, Debug)]
pub(super) struct Process(pub(super) u32);

impl Process {
    pub(super) fn own() -> Self {
        Self(std::process::id())
    }

    fn read(self, file: &str) -> anyhow::Result<String> {
        let path = format!("/proc/{}/{file}", self.0);
        std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))
    }

    pub(super) fn cpu_s(self) -> anyhow::Result<f64> {
        // The command's name may hold blanks and brackets, so `utime` and `stime` are counted from the last bracket.
        let stat = self.read("stat")?;
        let times = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2);
        Ok(times.map(str::parse::<f64>).sum::<Result<f64, _>>()? * TICK_S)
    }

    /// The CPU time so far, once work in the background has ended, which would slow the other side's step.
    pub(super) async fn cpu_s_when_idle(self) -> anyhow::Result<f64> {
        let mut now = self.cpu_s()?;
        for _ in 0..WAITS_MAX {
            tokio::time::sleep(IDLE_FOR).await;
            let before = std::mem::replace(&mut now, self.cpu_s()?);
            if now - before < IDLE_FOR.as_secs_f64() / 10.0 {
                break;
            }
        }
        Ok(now)
    }

    /// The largest resident memory since the start or its last reset, with mapped files.
    pub(super) fn peak_gib(self) -> anyhow::Result<f64> {
        let status = self.read("status")?;
        let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
        Ok(kib.context("expected `VmHWM` in the process's status")?.parse::<f64>()? / f64::from(1 << 20))
    }
}
