//! Shows a download's progress: a bar on a terminal, occasional lines elsewhere. It uses stderr, so
//! that stdout has only results.

use std::io::Write as _;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use darter_common::lock::lock;
use darter_common::readable::ByteSize;
use indicatif::{ProgressBar, ProgressStyle};

use crate::progress::{DisplayMode, draw_during};

/// The delay before the first progress line, if stderr is no terminal. Each interval doubles, to
/// keep logs short.
const FIRST_LINE_DELAY: Duration = Duration::from_secs(10);

/// The longest interval between lines.
const LINE_INTERVAL_MAX: Duration = Duration::from_secs(300);

/// The template for a known length. The bar fills the remaining width.
const BAR_TEMPLATE: &str =
    "[{wide_bar}] {percent:>3} % of {total_bytes}  {binary_bytes_per_sec}  {eta} left  {msg}";

/// The template for an unknown length.
const SPINNER_TEMPLATE: &str = "{spinner} {bytes}  {binary_bytes_per_sec}  {msg}";

/// A download's progress, shared between the transfer and the display.
#[derive(Debug, Default)]
pub(super) struct TransferMeter {
    /// The bytes of the file so far, including those of an earlier download that was resumed.
    done_bytes: AtomicU64,
    /// The file's length, or 0 if it is unknown.
    file_length_bytes: AtomicU64,
    /// The number of calls of [`Self::reset`].
    resets: AtomicU32,
    /// Whether a later `darter get` could resume the download.
    resumable: AtomicBool,
    /// The agent's latest report, and the time at which it arrived. The module `poll` fetches these
    /// reports.
    last_report: Mutex<Option<(AgentPullReport, Instant)>>,
    /// The meter of all files, if this file is one of several.
    folder: Option<Arc<TransferMeter>>,
}

/// The agent's report of where a file's bytes came from in its latest pull. For a cached file, that
/// pull may have ended before this command began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
pub(super) struct AgentPullReport {
    /// The bytes from peers.
    pub(super) from_peers: u64,
    /// The bytes from the upstream.
    #[serde(rename = "from_source")]
    pub(super) from_upstream: u64,
    /// How long ago the agent received its latest byte of the file.
    received_ms_ago: Option<u64>,
}

impl AgentPullReport {
    /// Returns the percentage from peers, or `None` if the agent reports no received bytes.
    pub(super) fn peer_percent(self) -> Option<u64> {
        let all_bytes = self
            .from_peers
            .checked_add(self.from_upstream)
            .filter(|all_bytes| *all_bytes > 0)?;
        u64::try_from(u128::from(self.from_peers) * 100 / u128::from(all_bytes)).ok()
    }
}

impl TransferMeter {
    /// Returns the meter of a file whose bytes count in `folder` too.
    pub(super) fn of_file_in(folder: &Arc<Self>) -> Self {
        Self {
            folder: Some(folder.clone()),
            ..Self::default()
        }
    }

    /// Records that a response has begun, which starts, restarts or resumes the file's download.
    /// `total_bytes` is the file's length, or 0 if that is unknown.
    pub(super) fn reset(&self, done_bytes: u64, total_bytes: u64, resumable: bool) {
        self.resumable.store(resumable, Relaxed);
        let earlier_bytes = self.done_bytes.swap(done_bytes, Relaxed);
        if let Some(folder) = &self.folder {
            folder.done_bytes.fetch_add(done_bytes, Relaxed);
            folder.done_bytes.fetch_sub(earlier_bytes, Relaxed);
        }
        self.file_length_bytes.store(total_bytes, Relaxed);
        self.resets.fetch_add(1, Relaxed);
    }

    /// Returns what the display shows: the bytes done, the total bytes, and a *generation*, which
    /// changes whenever the bar has to be set up again. The generation is 0 before the first
    /// response to the download's request.
    fn shown(&self) -> (u64, u64, u32) {
        let done_bytes = self.done_bytes.load(Relaxed);
        let resets = self.resets.load(Relaxed);
        (done_bytes, self.file_length_bytes.load(Relaxed), resets)
    }

    pub(super) fn add_done_bytes(&self, bytes: usize) {
        self.done_bytes.fetch_add(bytes as u64, Relaxed);
        if let Some(folder) = &self.folder {
            folder.add_done_bytes(bytes);
        }
    }

    /// Returns the file's length, if known.
    pub(super) fn file_length(&self) -> Option<u64> {
        Some(self.file_length_bytes.load(Relaxed)).filter(|total_bytes| *total_bytes > 0)
    }

    /// Returns the number of bytes that a later `darter get` would not have to download again.
    pub(super) fn resumable_bytes(&self) -> u64 {
        if self.resumable.load(Relaxed) {
            self.done_bytes.load(Relaxed)
        } else {
            0
        }
    }

    pub(super) fn last_report(&self) -> Option<AgentPullReport> {
        lock(&self.last_report).map(|(report, _)| report)
    }

    pub(super) fn record_report(&self, report: AgentPullReport) {
        *lock(&self.last_report) = Some((report, Instant::now()));
        if let Some(folder) = &self.folder {
            folder.record_report(report);
        }
    }

    /// Returns whether the agent already had the downloaded file at `started`, when this command's
    /// download began. That is so if the agent has received no byte of the file since. The result
    /// is `false` if the agent has not reported when it last received a byte.
    pub(super) fn was_cached_before(&self, started: Instant) -> bool {
        let Some((report, reported_at)) = *lock(&self.last_report) else {
            return false;
        };
        let last_byte_age = report.received_ms_ago.map(Duration::from_millis);
        last_byte_age.is_some_and(|age| age > reported_at - started)
    }

    fn peer_percent(&self) -> Option<u64> {
        self.last_report().and_then(AgentPullReport::peer_percent)
    }
}

/// Shows a [`TransferMeter`] on stderr.
pub(super) struct ProgressReporter<'a> {
    meter: &'a TransferMeter,
    display: Mutex<MeterDisplay>,
}

enum MeterDisplay {
    Bar {
        bar: ProgressBar,
        /// The generation from [`TransferMeter::shown`] for which the bar was last set up.
        generation: u32,
    },
    Lines(ProgressLines),
    Silent,
}

impl<'a> ProgressReporter<'a> {
    pub(super) fn new(mode: DisplayMode, meter: &'a TransferMeter) -> Self {
        let display = match mode {
            DisplayMode::Bars => MeterDisplay::Bar {
                // Printing a message redraws the bar. The empty template leaves it blank until the
                // first response.
                bar: ProgressBar::new(0).with_style(style_of("")),
                generation: 0,
            },
            DisplayMode::Lines => MeterDisplay::Lines(ProgressLines::new(Instant::now())),
            DisplayMode::Silent => MeterDisplay::Silent,
        };
        Self {
            meter,
            display: Mutex::new(display),
        }
    }

    /// Runs `work` while showing the meter.
    pub(super) async fn draw_during<T>(&self, work: impl Future<Output = T>) -> T {
        let result = draw_during(work, || self.draw()).await;
        if let MeterDisplay::Bar { bar, .. } = &*self.display() {
            bar.finish_and_clear();
        }
        result
    }

    /// Runs `print` while the bar is hidden.
    pub(super) fn suspend(&self, print: impl FnOnce()) {
        match &*self.display() {
            MeterDisplay::Bar { bar, .. } => bar.suspend(print),
            MeterDisplay::Lines(_) | MeterDisplay::Silent => print(),
        }
    }

    /// Prints a message, above the bar if there is one.
    pub(super) fn println(&self, line: &str) {
        let write = || {
            // A closed stderr must not stop the download.
            let _ = writeln!(std::io::stderr(), "{line}");
        };
        match &*self.display() {
            MeterDisplay::Bar { bar, .. } => bar.suspend(write),
            MeterDisplay::Lines(_) => write(),
            MeterDisplay::Silent => {}
        }
    }

    fn display(&self) -> std::sync::MutexGuard<'_, MeterDisplay> {
        lock(&self.display)
    }

    fn draw(&self) {
        let (done_bytes, total_bytes, current_generation) = self.meter.shown();
        match &mut *self.display() {
            MeterDisplay::Bar { bar, generation } => {
                if current_generation == 0 {
                    // There is nothing to show before the first response.
                    return;
                }
                if current_generation != *generation {
                    *generation = current_generation;
                    bar.set_style(style_of(if total_bytes > 0 {
                        BAR_TEMPLATE
                    } else {
                        SPINNER_TEMPLATE
                    }));
                    bar.set_length(total_bytes);
                    bar.set_position(done_bytes);
                    bar.reset_eta();
                }
                if let Some(peer_percent) = self.meter.peer_percent() {
                    bar.set_message(format!("{peer_percent} % peers"));
                }
                bar.set_position(done_bytes);
                bar.tick();
            }
            MeterDisplay::Lines(lines) => {
                if let Some(line) = lines.line_if_due(
                    Instant::now(),
                    done_bytes,
                    total_bytes,
                    self.meter.peer_percent(),
                ) {
                    let _ = writeln!(std::io::stderr(), "{line}");
                }
            }
            MeterDisplay::Silent => {}
        }
    }
}

fn style_of(template: &str) -> ProgressStyle {
    // The templates are constants, so the fallback is only a safeguard.
    ProgressStyle::with_template(template)
        .unwrap_or_else(|_| ProgressStyle::default_bar())
        .progress_chars("=> ")
}

/// Reports progress as occasional lines, for output that is not a terminal.
struct ProgressLines {
    /// The time of the latest line, or of the start, and the bytes done by then (0 at the start).
    last_line: (Instant, u64),
    /// The time from `last_line` to the next line.
    interval: Duration,
}

impl ProgressLines {
    fn new(now: Instant) -> Self {
        Self {
            last_line: (now, 0),
            interval: FIRST_LINE_DELAY,
        }
    }

    /// `total_bytes` is 0 if the length is unknown.
    fn line_if_due(
        &mut self,
        now: Instant,
        done_bytes: u64,
        total_bytes: u64,
        peer_percent: Option<u64>,
    ) -> Option<String> {
        let (last_line_at, earlier_bytes) = self.last_line;
        let elapsed = now.duration_since(last_line_at);
        if elapsed < self.interval {
            return None;
        }
        let bytes_per_second =
            (done_bytes.saturating_sub(earlier_bytes) as f64 / elapsed.as_secs_f64()) as u64;
        self.last_line = (now, done_bytes);
        self.interval = (self.interval * 2).min(LINE_INTERVAL_MAX);
        let mut line = match total_bytes {
            0 => ByteSize(done_bytes).to_string(),
            _ => format!(
                "{} % of {}",
                done_bytes.saturating_mul(100) / total_bytes,
                ByteSize(total_bytes)
            ),
        };
        line += &format!(", {}/s", ByteSize(bytes_per_second));
        if let Some(left) = total_bytes
            .saturating_sub(done_bytes)
            .checked_div(bytes_per_second)
            && total_bytes > 0
        {
            line += &format!(", {left} s left");
        }
        if let Some(peer_percent) = peer_percent {
            line += &format!(", {peer_percent} % from peers");
        }
        Some(line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_come_at_doubling_intervals() {
        let start = Instant::now();
        let mut lines = ProgressLines::new(start);
        let mut line_at = |seconds: u64, done_bytes, total_bytes, peer_percent| {
            lines.line_if_due(
                start + Duration::from_secs(seconds),
                done_bytes,
                total_bytes,
                peer_percent,
            )
        };
        assert_eq!(line_at(9, 1 << 20, 100 << 20, None), None);
        assert_eq!(
            line_at(10, 10 << 20, 100 << 20, None).as_deref(),
            Some("10 % of 100.0 MiB, 1.0 MiB/s, 90 s left")
        );
        assert_eq!(line_at(29, 20 << 20, 100 << 20, None), None);
        let line = line_at(30, 50 << 20, 100 << 20, Some(87));
        assert_eq!(
            line.as_deref(),
            Some("50 % of 100.0 MiB, 2.0 MiB/s, 25 s left, 87 % from peers")
        );
        // A stalled upstream with an unknown length.
        assert_eq!(
            line_at(70, 50 << 20, 0, None).as_deref(),
            Some("50.0 MiB, 0.0 KiB/s")
        );
    }

    #[test]
    fn the_files_of_one_download_share_one_bar() {
        let folder = Arc::<TransferMeter>::default();
        let resumable = true;
        folder.reset(0, 200, resumable);
        let [one, other] = [(); 2].map(|()| TransferMeter::of_file_in(&folder));
        one.add_done_bytes(30);
        other.reset(50, 100, resumable);
        let generation = 1;
        assert_eq!(folder.shown(), (80, 200, generation));
        one.reset(0, 100, resumable);
        assert_eq!(folder.shown(), (50, 200, generation));
    }

    #[test]
    fn the_peer_share_is_relative_to_downloaded_bytes() {
        let peer_percent = |from_peers, from_upstream| {
            AgentPullReport {
                received_ms_ago: None,
                from_peers,
                from_upstream,
            }
            .peer_percent()
        };
        assert_eq!(
            (peer_percent(3, 1), peer_percent(0, 5), peer_percent(0, 0)),
            (Some(75), Some(0), None)
        );
        assert_eq!(peer_percent(u64::MAX, 1), None);
    }
}
