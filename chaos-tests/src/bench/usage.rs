//! Measures the CPU time and memory that a group of daemons uses during a run.

use std::time::Duration;

use anyhow::Result;
use rustix::process::Pid;

use crate::lab::cpu::{families, peak_memory_bytes, reset_peak_memory, times_of};

/// A process's user and kernel time, or `None` if it has exited.
type CpuTimes = Option<(Duration, Duration)>;

/// A running measurement.
#[derive(Debug)]
pub(crate) struct UsageMeter {
    /// Each daemon with its descendants, such as the nginx in front of a Kraken agent.
    families: Vec<Vec<Pid>>,
    before: Vec<CpuTimes>,
}

/// The resources that the surviving daemons have used.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct DaemonUsage {
    /// CPU seconds of all daemons.
    pub(crate) cpu: f64,
    /// The kernel's share of those seconds, which includes much of the cost of the lab's links.
    pub(crate) cpu_kernel: f64,
    /// The highest peak memory of a daemon with its descendants, or `None` without daemons.
    pub(crate) peak_memory_bytes: Option<u64>,
}

impl UsageMeter {
    /// Starts to measure. Earlier peaks of memory do not count.
    pub(crate) fn start(daemons: &[Pid]) -> Result<Self> {
        let families = families(daemons)?;
        for pid in families.iter().flatten() {
            // The process may have exited since the listing.
            let _ = reset_peak_memory(*pid);
        }
        let before = cpu_times(&families);
        Ok(Self { families, before })
    }

    pub(crate) fn read(&self) -> DaemonUsage {
        let (cpu, cpu_kernel) = used_between(&self.before, &cpu_times(&self.families));
        let peak = |family: &Vec<Pid>| {
            let peaks = family.iter().filter_map(|pid| peak_memory_bytes(*pid).ok());
            peaks.sum()
        };
        DaemonUsage {
            cpu,
            cpu_kernel,
            peak_memory_bytes: self.families.iter().map(peak).max(),
        }
    }
}

fn cpu_times(families: &[Vec<Pid>]) -> Vec<CpuTimes> {
    let pids = families.iter().flatten();
    pids.map(|pid| times_of(*pid).ok()).collect()
}

/// Returns the total and kernel CPU seconds of the surviving processes.
fn used_between(before: &[CpuTimes], after: &[CpuTimes]) -> (f64, f64) {
    let living = before
        .iter()
        .zip(after)
        .filter_map(|(before, after)| before.zip(*after));
    living.fold((0.0, 0.0), |sum, (before, after)| {
        let kernel = after.1.saturating_sub(before.1);
        let all = kernel + after.0.saturating_sub(before.0);
        (sum.0 + all.as_secs_f64(), sum.1 + kernel.as_secs_f64())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_living_have_used_anything() {
        let times = |own, kernel| Some((Duration::from_secs(own), Duration::from_secs(kernel)));
        assert_eq!(
            used_between(&[times(5, 1), times(7, 7)], &[times(8, 3), None]),
            (5.0, 2.0)
        );
    }
}
