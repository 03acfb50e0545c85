//! Shows a download's progress: a bar on a terminal, occasional lines elsewhere. It uses stderr, so
//! that stdout has only results.

use std::io::Write as _;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use darter_common::lock::lock;
use darter_common::readable::ByteSize;
use indicatif::{ProgressBar, ProgressStyle};

use crate::demo::progress::{DisplayMode, draw_during};

/// The delay before the first line without a terminal. Each interval doubles, to keep logs short.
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
    done: AtomicU64,
    /// The file's length, or 0 if it is unknown.
    total: AtomicU64,
    /// The number of calls of [`Self::reset`]. After each, the display sets up its bar again.
    resets: AtomicU32,
    /// Whether another invocation could resume the download.
    resumable: AtomicBool,
    /// The agent's last report, for which the module `poll` asks, and the time at which it arrived.
    received: Mutex<Option<(AgentPullReport, Instant)>>,
    /// Set if the file is one of several, whose progress is shown together.
    overall: Mutex<Option<MultiFileProgress>>,
}

/// The progress of a download of several files, before the current one.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MultiFileProgress {
    /// The bytes of the earlier files.
    pub(super) earlier_files_bytes: u64,
    /// The bytes of all files, or 0 if they are unknown.
    pub(super) total_bytes: u64,
}

/// The agent's report of where a file's bytes came from in its latest pull. For a cached file, that
/// pull may have ended before this command began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
pub(super) struct AgentPullReport {
    pub(super) from_peers: u64,
    /// The bytes from the upstream.
    pub(super) from_source: u64,
    /// How long ago the agent received its latest byte of the file.
    received_ms_ago: Option<u64>,
}

impl AgentPullReport {
    /// Returns the percentage from peers, or `None` if the agent reports no received bytes.
    pub(super) fn peer_percent(self) -> Option<u64> {
        let all = self
            .from_peers
            .checked_add(self.from_source)
            .filter(|all| *all > 0)?;
        u64::try_from(u128::from(self.from_peers) * 100 / u128::from(all)).ok()
    }
}

impl TransferMeter {
    /// Sets the position, the total (0 if unknown) and whether the download is resumable.
    pub(super) fn reset(&self, done: u64, total: u64, resumable: bool) {
        self.resumable.store(resumable, Relaxed);
        self.done.store(done, Relaxed);
        self.total.store(total, Relaxed);
        self.resets.fetch_add(1, Relaxed);
    }

    /// Turns to the next of several files whose progress is shown together.
    pub(super) fn begin_next_file(&self, overall: MultiFileProgress) {
        self.done.store(0, Relaxed);
        *lock(&self.received) = None;
        *lock(&self.overall) = Some(overall);
    }

    /// Returns the bytes done and the total that the display shows, and a number that changes
    /// whenever the display has to start anew. That number is 0 before the first response.
    fn shown(&self) -> (u64, u64, u32) {
        let done = self.done.load(Relaxed);
        let resets = self.resets.load(Relaxed);
        match *lock(&self.overall) {
            // One bar runs through all files, so only the first reset starts the display anew.
            Some(overall) => (
                overall.earlier_files_bytes.saturating_add(done),
                overall.total_bytes,
                resets.min(1),
            ),
            None => (done, self.total.load(Relaxed), resets),
        }
    }

    pub(super) fn add(&self, bytes: usize) {
        self.done.fetch_add(bytes as u64, Relaxed);
    }

    /// Returns the file's length, if known.
    pub(super) fn file_length(&self) -> Option<u64> {
        Some(self.total.load(Relaxed)).filter(|total| *total > 0)
    }

    /// Returns the bytes that another invocation could resume from.
    pub(super) fn resumable_bytes(&self) -> u64 {
        if self.resumable.load(Relaxed) {
            self.done.load(Relaxed)
        } else {
            0
        }
    }

    pub(super) fn last_report(&self) -> Option<AgentPullReport> {
        lock(&self.received).map(|(received, _)| received)
    }

    pub(super) fn record_report(&self, received: AgentPullReport) {
        *lock(&self.received) = Some((received, Instant::now()));
    }

    /// Returns whether the agent had received its last byte of the file before `started`.
    pub(super) fn was_cached_at(&self, started: Instant) -> bool {
        let Some((report, reported_at)) = *lock(&self.received) else {
            return false;
        };
        let idle = report.received_ms_ago.map(Duration::from_millis);
        idle.is_some_and(|idle| idle > reported_at - started)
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
    /// `resets` is the number from [`TransferMeter::shown`] for which the bar was last set up.
    Bar {
        bar: ProgressBar,
        resets: u32,
    },
    Lines(ProgressLines),
    Silent,
}

impl<'a> ProgressReporter<'a> {
    pub(super) fn new(style: DisplayMode, meter: &'a TransferMeter) -> Self {
        let display = match style {
            DisplayMode::Bars => MeterDisplay::Bar {
                // A message redraws the bar, which has to be blank before the first response.
                bar: ProgressBar::new(0).with_style(style_of("")),
                resets: 0,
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
        let done = draw_during(work, || self.draw()).await;
        if let MeterDisplay::Bar { bar, .. } = &*self.display() {
            bar.finish_and_clear();
        }
        done
    }

    pub(super) fn meter(&self) -> &TransferMeter {
        self.meter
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
        let (done, total, current_resets) = self.meter.shown();
        match &mut *self.display() {
            MeterDisplay::Bar { bar, resets } => {
                if current_resets == 0 {
                    // There is nothing to show before the first response.
                    return;
                }
                if current_resets != *resets {
                    *resets = current_resets;
                    bar.set_style(style_of(if total > 0 {
                        BAR_TEMPLATE
                    } else {
                        SPINNER_TEMPLATE
                    }));
                    bar.set_length(total);
                    bar.set_position(done);
                    bar.reset_eta();
                }
                if let Some(peer_percent) = self.meter.peer_percent() {
                    bar.set_message(format!("{peer_percent} % peers"));
                }
                bar.set_position(done);
                bar.tick();
            }
            MeterDisplay::Lines(lines) => {
                if let Some(line) =
                    lines.due(Instant::now(), done, total, self.meter.peer_percent())
                {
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
    /// The time of the latest line, and the bytes done by then.
    last: (Instant, u64),
    /// The interval until the next line.
    wait: Duration,
}

impl ProgressLines {
    fn new(now: Instant) -> Self {
        Self {
            last: (now, 0),
            wait: FIRST_LINE_DELAY,
        }
    }

    /// Returns a line if one is due. `total` is 0 if the length is unknown.
    fn due(
        &mut self,
        now: Instant,
        done: u64,
        total: u64,
        peer_percent: Option<u64>,
    ) -> Option<String> {
        let (since, before) = self.last;
        let elapsed = now.duration_since(since);
        if elapsed < self.wait {
            return None;
        }
        let rate = (done.saturating_sub(before) as f64 / elapsed.as_secs_f64()) as u64;
        self.last = (now, done);
        self.wait = (self.wait * 2).min(LINE_INTERVAL_MAX);
        let mut line = match total {
            0 => ByteSize(done).to_string(),
            _ => format!(
                "{} % of {}",
                done.saturating_mul(100) / total,
                ByteSize(total)
            ),
        };
        line += &format!(", {}/s", ByteSize(rate));
        if let Some(left) = total.saturating_sub(done).checked_div(rate)
            && total > 0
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
    fn a_log_has_a_line_now_and_then() {
        let start = Instant::now();
        let mut lines = ProgressLines::new(start);
        let mut at = |seconds: u64, done, total, share| {
            lines.due(start + Duration::from_secs(seconds), done, total, share)
        };
        assert_eq!(at(9, 1 << 20, 100 << 20, None), None);
        assert_eq!(
            at(10, 10 << 20, 100 << 20, None).as_deref(),
            Some("10 % of 100.0 MiB, 1.0 MiB/s, 90 s left")
        );
        assert_eq!(at(29, 20 << 20, 100 << 20, None), None);
        let line = at(30, 50 << 20, 100 << 20, Some(87));
        assert_eq!(
            line.as_deref(),
            Some("50 % of 100.0 MiB, 2.0 MiB/s, 25 s left, 87 % from peers")
        );
        // A stalled upstream with an unknown length.
        assert_eq!(
            at(70, 50 << 20, 0, None).as_deref(),
            Some("50.0 MiB, 0.0 KiB/s")
        );
    }

    #[test]
    fn the_files_of_one_download_share_one_bar() {
        let meter = TransferMeter::default();
        for (before, shown) in [(0, 30), (100, 130)] {
            meter.begin_next_file(MultiFileProgress {
                earlier_files_bytes: before,
                total_bytes: 200,
            });
            meter.reset(0, 100, true);
            meter.add(30);
            assert_eq!(meter.shown(), (shown, 200, 1));
        }
    }

    #[test]
    fn the_peer_share_is_relative_to_downloaded_bytes() {
        let share = |from_peers, from_source| {
            AgentPullReport {
                received_ms_ago: None,
                from_peers,
                from_source,
            }
            .peer_percent()
        };
        assert_eq!(
            (share(3, 1), share(0, 5), share(0, 0)),
            (Some(75), Some(0), None)
        );
        assert_eq!(share(u64::MAX, 1), None);
    }
}
