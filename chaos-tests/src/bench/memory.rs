//! Pre-faults memory before a run.
//!
//! A hypervisor maps a page when the guest first touches it, which can cost as much as copying the
//! page ten times. The first contestant would pay for that. The hypervisor also reclaims reported
//! free pages within seconds, so free page reporting is disabled during the benchmark.

use std::fs;
use std::hint::black_box;

use anyhow::{Context as _, Result};

/// Memory per byte that the nodes write: the files, and as much again for sockets and processes.
const SHARE: u64 = 2;

/// Only the available memory divided by this is touched. The rest is left for other uses.
const LEFT_DIVISOR: u64 = 2;

const CHUNK_BYTES: usize = 64 << 20;

/// The minimum order of the free page blocks that the kernel reports to the hypervisor.
const REPORTED_ORDER: &str = "/sys/module/page_reporting/parameters/page_reporting_order";

/// An order larger than any block.
const NO_ORDER: &str = "11";

/// A guard that keeps the hypervisor from reclaiming free memory.
#[derive(Debug)]
pub struct Hold {
    before: Option<String>,
}

impl Hold {
    /// Disables free page reporting. Prints a warning if that fails.
    #[must_use]
    pub fn take() -> Self {
        // A kernel without this parameter does not report free pages.
        let before = fs::read_to_string(REPORTED_ORDER)
            .ok()
            .map(|order| order.trim().to_owned());
        let before = before.filter(|order| order != NO_ORDER);
        if before.is_some()
            && let Err(error) = fs::write(REPORTED_ORDER, NO_ORDER)
        {
            eprintln!(
                "bench: cannot disable free page reporting, so new memory may be slow: {error}"
            );
        }
        Self { before }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        if let Some(before) = &self.before {
            // If this fails, so did the write in `take`, and there is nothing to restore.
            let _ = fs::write(REPORTED_ORDER, before);
        }
    }
}

/// Touches and frees the memory needed to write `bytes`, up to half of the available memory.
pub async fn touch(bytes: u64) -> Result<()> {
    let text = tokio::fs::read_to_string("/proc/meminfo")
        .await
        .context("/proc/meminfo")?;
    let available = available_bytes(&text).context("/proc/meminfo tells no available memory")?;
    let wanted = bytes.saturating_mul(SHARE).min(available / LEFT_DIVISOR);
    let touched = move || {
        let chunks = wanted / CHUNK_BYTES as u64;
        let memory: Vec<Vec<u8>> = (0..chunks).map(|_| vec![1; CHUNK_BYTES]).collect();
        black_box(&memory);
    };
    tokio::task::spawn_blocking(touched)
        .await
        .context("memory could not be touched")
}

fn available_bytes(meminfo: &str) -> Option<u64> {
    let line = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemAvailable:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_tells_what_is_available() {
        let text = "MemTotal:       24683520 kB\nMemFree:          184320 kB\n\
            MemAvailable:     20971520 kB\n";
        assert_eq!(available_bytes(text), Some(20 << 30));
        assert_eq!(available_bytes("MemTotal: 1 kB\n"), None);
    }
}
