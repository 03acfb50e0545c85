//! Shows the progress of several pulls: bars on a terminal, occasional lines elsewhere, or nothing.
//!
//! Progress goes to stderr, so that stdout has only results.

use std::cell::RefCell;
use std::io::{IsTerminal as _, Write as _};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};

use crate::client::TransferProgress;

/// The redraw interval: smooth enough, at negligible cost.
const DRAW_INTERVAL: Duration = Duration::from_millis(100);

/// Without a terminal, a line is printed at each multiple of this percentage.
const LINE_STEP_PERCENT: u64 = 25;

/// The layout of a progress bar, which fits into 80 columns.
const TEMPLATE: &str =
    "{prefix:10} [{bar:22}] {bytes:>11} of {total_bytes:>11}  {binary_bytes_per_sec}";

/// How progress is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DisplayMode {
    /// One bar per pull, redrawn in place.
    Bars,
    /// One line for each quarter of a pull.
    Lines,
    /// No output.
    Silent,
}

impl DisplayMode {
    /// Chooses bars if stderr is a terminal and lines otherwise, or nothing if `quiet`.
    pub(crate) fn choose(quiet: bool) -> Self {
        if quiet {
            Self::Silent
        } else if std::io::stderr().is_terminal() {
            Self::Bars
        } else {
            Self::Lines
        }
    }
}

/// Runs `work` and calls `draw` periodically.
pub(crate) async fn draw_during<T>(work: impl Future<Output = T>, draw: impl Fn()) -> T {
    let mut work = pin!(work);
    let mut ticks = tokio::time::interval(DRAW_INTERVAL);
    loop {
        tokio::select! {
            biased;
            done = &mut work => return done,
            _ = ticks.tick() => draw(),
        }
    }
}

/// The progress of several pulls.
#[derive(Debug)]
pub(crate) struct DemoProgress {
    rows: Vec<Row>,
    display: DemoDisplay,
}

/// One pull in the display.
#[derive(Debug)]
struct Row {
    name: String,
    transfer: Arc<TransferProgress>,
}

#[derive(Debug)]
enum DemoDisplay {
    Bars(Vec<ProgressBar>),
    /// The percentage that was last printed for each pull.
    Lines(RefCell<Vec<u64>>),
    Silent,
}

impl DemoProgress {
    /// Creates a display for named `pulls`.
    pub(crate) fn new(
        style: DisplayMode,
        pulls: impl IntoIterator<Item = (String, Arc<TransferProgress>)>,
    ) -> Self {
        let rows: Vec<Row> = pulls
            .into_iter()
            .map(|(name, transfer)| Row { name, transfer })
            .collect();
        let display = match style {
            DisplayMode::Bars => DemoDisplay::Bars(bars(&rows)),
            DisplayMode::Lines => DemoDisplay::Lines(RefCell::new(vec![0; rows.len()])),
            DisplayMode::Silent => DemoDisplay::Silent,
        };
        Self { rows, display }
    }

    /// Runs `work` while showing progress, and draws once more at the end.
    pub(crate) async fn draw_during<T>(&self, work: impl Future<Output = T>) -> T {
        let done = draw_during(work, || self.draw()).await;
        self.draw();
        if let DemoDisplay::Bars(bars) = &self.display {
            // Leave the bars on screen.
            bars.iter().for_each(ProgressBar::abandon);
        }
        done
    }

    fn draw(&self) {
        match &self.display {
            DemoDisplay::Bars(bars) => {
                for (row, bar) in self.rows.iter().zip(bars) {
                    bar.set_length(row.transfer.expected_bytes());
                    bar.set_position(row.transfer.done_bytes());
                }
            }
            DemoDisplay::Lines(last) => {
                for line in self.lines(&mut last.borrow_mut()) {
                    // A closed stderr must not stop the pulls.
                    let _ = writeln!(std::io::stderr(), "{line}");
                }
            }
            DemoDisplay::Silent => {}
        }
    }

    /// Returns the lines that are due, and updates `last`, each pull's last printed percentage.
    fn lines(&self, last: &mut [u64]) -> Vec<String> {
        let mut lines = Vec::new();
        for (row, last_percent) in self.rows.iter().zip(last) {
            let exact = percent(row.transfer.done_bytes(), row.transfer.expected_bytes());
            let rounded = exact - exact % LINE_STEP_PERCENT;
            if rounded > *last_percent {
                *last_percent = rounded;
                lines.push(format!("{}: {rounded} %", row.name));
            }
        }
        lines
    }
}

fn bars(rows: &[Row]) -> Vec<ProgressBar> {
    let all = MultiProgress::new();
    // The template is a constant, so the fallback is only a safeguard.
    let style =
        ProgressStyle::with_template(TEMPLATE).unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = |row: &Row| {
        all.add(
            ProgressBar::new(0)
                .with_style(style.clone())
                .with_prefix(row.name.clone()),
        )
    };
    rows.iter().map(bar).collect()
}

fn percent(done: u64, total: u64) -> u64 {
    u64::try_from(u128::from(done) * 100 / u128::from(total.max(1)))
        .unwrap_or(100)
        .min(100)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_do_not_overflow() {
        assert_eq!(percent(0, 0), 0);
        assert_eq!(percent(1, 3), 33);
        assert_eq!(percent(u64::MAX, u64::MAX), 100);
        assert_eq!(percent(5, 4), 100);
    }

    #[tokio::test]
    async fn a_line_is_written_once_for_each_quarter() {
        let transfers: Vec<Arc<TransferProgress>> = (0..2).map(|_| Arc::default()).collect();
        let names = ["one".to_owned(), "two".to_owned()];
        let progress = DemoProgress::new(
            DisplayMode::Lines,
            names.into_iter().zip(transfers.iter().cloned()),
        );
        let mut last = vec![0; 2];
        assert!(progress.lines(&mut last).is_empty());
        transfers[0].set_expected(1000);
        transfers[0].add(240);
        assert!(progress.lines(&mut last).is_empty());
        transfers[0].add(300);
        transfers[1].set_expected(10);
        transfers[1].add(10);
        assert_eq!(progress.lines(&mut last), ["one: 50 %", "two: 100 %"]);
        assert!(progress.lines(&mut last).is_empty());
        for style in [DisplayMode::Bars, DisplayMode::Lines, DisplayMode::Silent] {
            let named = [("one".to_owned(), Arc::clone(&transfers[0]))];
            assert_eq!(
                DemoProgress::new(style, named)
                    .draw_during(async { 7 })
                    .await,
                7
            );
        }
    }
}
