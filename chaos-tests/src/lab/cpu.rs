//! How busy the machine is, and with what: on one with two cores, a figure about time says little without it. And what a
//! process takes of it.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::process::Pid;

/// Ticks per second in what /proc says: the same on every architecture that the agent is built for.
const TICKS_PER_SECOND: f64 = 100.0;

/// Ticks of all cores since the machine started, whoever used them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticks {
    all: u64,
    idle: u64,
}

impl Ticks {
    /// As of now.
    pub(crate) fn now() -> Result<Self> {
        Self::read(&fs::read_to_string("/proc/stat")?).context("an odd /proc/stat")
    }

    /// The share of the cores' time that was used since, 0 to 1.
    pub(crate) fn busy_since(self) -> Result<f64> {
        let now = Self::now()?;
        let (all, idle) = (
            now.all.saturating_sub(self.all),
            now.idle.saturating_sub(self.idle),
        );
        Ok(1.0 - idle as f64 / all.max(1) as f64)
    }

    /// Ticks of all cores that passed since, idle ones included.
    pub(crate) fn passed_since(self) -> Result<u64> {
        Ok(Self::now()?.all.saturating_sub(self.all))
    }

    /// CPU time that was used since by anybody, over all cores, in seconds.
    pub(crate) fn used_since(self) -> Result<f64> {
        Ok(self.busy_since()? * self.passed_since()? as f64 / TICKS_PER_SECOND)
    }

    fn read(text: &str) -> Option<Self> {
        let line = text.lines().next()?.strip_prefix("cpu ")?;
        // user, nice, system, idle, waiting for disks, interrupts, and what follows is counted in these or taken away.
        let ticks: Vec<u64> = line
            .split_whitespace()
            .map(str::parse)
            .collect::<Result<_, _>>()
            .ok()?;
        Some(Self {
            all: ticks.iter().take(8).sum(),
            idle: ticks.get(3)? + ticks.get(4)?,
        })
    }
}

/// CPU time that a process has used since it was started, its own and the kernel's on its behalf.
pub(crate) fn used_by(pid: Pid) -> Result<Duration> {
    times_of(pid).map(|(own, kernel)| own + kernel)
}

/// The same in two: its own, and the kernel's on its behalf, to which in a lab also belongs much of what its packets take on
/// their way through other hosts.
pub(crate) fn times_of(pid: Pid) -> Result<(Duration, Duration)> {
    let stat = Stat::of(pid)?;
    let seconds = |ticks: u64| Duration::from_secs_f64(ticks as f64 / TICKS_PER_SECOND);
    Ok((seconds(stat.own), seconds(stat.kernel)))
}

/// When a process was started, in seconds since the machine was.
pub(crate) fn started(pid: Pid) -> Result<f64> {
    Ok(Stat::of(pid)?.started as f64 / TICKS_PER_SECOND)
}

/// Seconds since the machine was started.
pub(crate) fn uptime() -> Result<f64> {
    let text = fs::read_to_string("/proc/uptime")?;
    Ok(text.split(' ').next().unwrap_or_default().parse()?)
}

/// The most memory that a process has had in use, in bytes.
pub(crate) fn peak_memory_bytes(pid: Pid) -> Result<u64> {
    memory_of(pid, "VmHWM:")
}

/// The memory that a process has in use, in bytes.
pub(crate) fn memory_bytes(pid: Pid) -> Result<u64> {
    memory_of(pid, "VmRSS:")
}

fn memory_of(pid: Pid, field: &str) -> Result<u64> {
    let text = fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero()))?;
    bytes_of(&text, field).context("an odd /proc/PID/status")
}

fn bytes_of(status: &str, field: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? << 10)
}

/// CPU time of this process and all that descend from it, those that have ended included.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tree {
    ticks: u64,
    machine: Ticks,
}

impl Tree {
    /// As of now.
    pub(crate) fn now() -> Result<Self> {
        let mut stats = BTreeMap::new();
        for entry in fs::read_dir("/proc")?.flatten() {
            // A process may end while it is looked at; then its parent has its time.
            let Ok(text) = fs::read_to_string(entry.path().join("stat")) else {
                continue;
            };
            if let Some(stat) = Stat::read(&text) {
                stats.insert(stat.pid, stat);
            }
        }
        Ok(Self {
            ticks: ticks_below(std::process::id(), &stats),
            machine: Ticks::now()?,
        })
    }

    /// The share of the cores' time that the tree has used since, 0 to 1. What the kernel does for its packets outside of
    /// any process is not in it.
    pub(crate) fn busy_since(self) -> Result<f64> {
        let used = Self::now()?.ticks.saturating_sub(self.ticks);
        Ok(used as f64 / self.machine.passed_since()?.max(1) as f64)
    }

    /// The share of the cores' time that anybody has used since, 0 to 1.
    pub(crate) fn machine_busy_since(self) -> Result<f64> {
        self.machine.busy_since()
    }
}

/// What a line of /proc/PID/stat says, times in ticks.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Stat {
    pid: u32,
    parent: u32,
    own: u64,
    kernel: u64,
    /// Used by the children that it has waited for.
    children: u64,
    started: u64,
}

impl Stat {
    fn of(pid: Pid) -> Result<Self> {
        let text = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero()))?;
        Self::read(&text).context("an odd /proc/PID/stat")
    }

    fn read(text: &str) -> Option<Self> {
        // The program's name is in brackets and may hold any.
        let (pid, rest) = (
            text.split(' ').next()?.parse().ok()?,
            text.rsplit_once(')')?.1,
        );
        let fields: Vec<&str> = rest.split_whitespace().collect();
        let number = |at: usize| fields.get(at)?.parse::<u64>().ok();
        Some(Self {
            pid,
            parent: fields.get(1)?.parse().ok()?,
            own: number(11)?,
            kernel: number(12)?,
            children: number(13)? + number(14)?,
            started: number(19)?,
        })
    }
}

fn ticks_below(root: u32, stats: &BTreeMap<u32, Stat>) -> u64 {
    let (mut found, mut sum) = (vec![root], 0);
    while let Some(pid) = found.pop() {
        sum += stats
            .get(&pid)
            .map_or(0, |stat| stat.own + stat.kernel + stat.children);
        found.extend(
            stats
                .values()
                .filter(|stat| stat.parent == pid)
                .map(|stat| stat.pid),
        );
    }
    sum
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_process_has_a_parent_times_and_a_beginning() {
        let stat = Stat::read("7 (a) b) S 1 2 3 4 5 6 7 8 9 10 40 2 3 1 20 0 1 0 1234 99\n");
        assert_eq!(
            stat,
            Some(Stat {
                pid: 7,
                parent: 1,
                own: 40,
                kernel: 2,
                children: 4,
                started: 1234
            })
        );
    }

    #[test]
    fn a_tree_is_a_process_its_descendants_and_those_that_ended() {
        let stat = |pid, parent, own, kernel, children| Stat {
            pid,
            parent,
            own,
            kernel,
            children,
            started: 0,
        };
        let stats = [
            stat(1, 0, 900, 900, 1800),
            stat(7, 1, 40, 2, 4),
            stat(8, 7, 10, 0, 0),
            stat(9, 1, 77, 0, 0),
            stat(10, 8, 0, 5, 0),
        ];
        let stats = stats.map(|stat| (stat.pid, stat)).into();
        assert_eq!(ticks_below(7, &stats), 40 + 2 + 4 + 10 + 5);
    }

    #[test]
    fn memory_is_in_kibibytes() {
        assert_eq!(
            bytes_of("VmPeak:\t 9 kB\nVmHWM:\t   12 kB\n", "VmHWM:"),
            Some(12 << 10)
        );
        assert_eq!(bytes_of("VmPeak:\t 9 kB\n", "VmHWM:"), None);
    }

    #[test]
    fn the_first_line_is_all_cores() {
        let ticks = Ticks::read("cpu  10 1 5 70 4 1 2 7 9 9\ncpu0 1 1 1 1 1 1 1 1 1 1\n").unwrap();
        assert_eq!((ticks.all, ticks.idle), (100, 74));
    }
}
