//! Shows the progress of several clients' image pulls: bars on a terminal, occasional lines
//! elsewhere, or nothing.

use std::cell::RefCell;
use std::io::Write as _;
use std::sync::Arc;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};

use darter_tools::client::TransferProgress;
use darter_tools::progress::{DisplayMode, draw_during};

/// Without a terminal, progress is rounded down to a multiple of this percentage, and a line is
/// printed when that number grows.
const LINE_STEP_PERCENT: u64 = 25;

/// The layout of a progress bar, which fits into 80 columns.
const TEMPLATE: &str =
    "{prefix:10} [{bar:22}] {bytes:>11} of {total_bytes:>11}  {binary_bytes_per_sec}";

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
    /// Creates a display for `pulls`, each with the name under which it is shown.
    pub(crate) fn new(
        mode: DisplayMode,
        pulls: impl IntoIterator<Item = (String, Arc<TransferProgress>)>,
    ) -> Self {
        let rows: Vec<Row> = pulls
            .into_iter()
            .map(|(name, transfer)| Row { name, transfer })
            .collect();
        let display = match mode {
            DisplayMode::Bars => DemoDisplay::Bars(bars(&rows)),
            DisplayMode::Lines => DemoDisplay::Lines(RefCell::new(vec![0; rows.len()])),
            DisplayMode::Silent => DemoDisplay::Silent,
        };
        Self { rows, display }
    }

    /// Runs `work` while showing progress, and draws once more at the end.
    pub(crate) async fn draw_during<T>(&self, work: impl Future<Output = T>) -> T {
        let output = draw_during(work, || self.draw()).await;
        self.draw();
        if let DemoDisplay::Bars(bars) = &self.display {
            // `abandon` finishes a bar at its current position, and leaves it on screen.
            bars.iter().for_each(ProgressBar::abandon);
        }
        output
    }

    fn draw(&self) {
        match &self.display {
            DemoDisplay::Bars(bars) => {
                for (row, bar) in self.rows.iter().zip(bars) {
                    bar.set_length(row.transfer.expected_bytes());
                    bar.set_position(row.transfer.done_bytes());
                }
            }
            DemoDisplay::Lines(printed_percents) => {
                for line in self.due_lines(&mut printed_percents.borrow_mut()) {
                    // A closed stderr must not stop the pulls.
                    let _ = writeln!(std::io::stderr(), "{line}");
                }
            }
            DemoDisplay::Silent => {}
        }
    }

    /// Returns the lines that are due, and records their percentages in `printed_percents`, which
    /// has one element per pull.
    fn due_lines(&self, printed_percents: &mut [u64]) -> Vec<String> {
        let mut lines = Vec::new();
        for (row, printed_percent) in self.rows.iter().zip(printed_percents) {
            let exact = percent(row.transfer.done_bytes(), row.transfer.expected_bytes());
            let rounded = exact - exact % LINE_STEP_PERCENT;
            if rounded > *printed_percent {
                *printed_percent = rounded;
                lines.push(format!("{}: {rounded} %", row.name));
            }
        }
        lines
    }
}

fn bars(rows: &[Row]) -> Vec<ProgressBar> {
    let all_bars = MultiProgress::new();
    // The template is a constant, so the fallback is only a safeguard.
    let style =
        ProgressStyle::with_template(TEMPLATE).unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = |row: &Row| {
        all_bars.add(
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
    async fn at_most_one_line_is_written_for_each_quarter() {
        let transfers: Vec<Arc<TransferProgress>> = (0..2).map(|_| Arc::default()).collect();
        let names = ["one".to_owned(), "two".to_owned()];
        let progress = DemoProgress::new(
            DisplayMode::Lines,
            names.into_iter().zip(transfers.iter().cloned()),
        );
        let mut printed = vec![0; 2];
        assert!(progress.due_lines(&mut printed).is_empty());
        transfers[0].set_expected_bytes(1000);
        transfers[0].add_done_bytes(240);
        assert!(progress.due_lines(&mut printed).is_empty());
        transfers[0].add_done_bytes(300);
        transfers[1].set_expected_bytes(10);
        transfers[1].add_done_bytes(10);
        let lines = progress.due_lines(&mut printed);
        assert_eq!(lines, ["one: 50 %", "two: 100 %"]);
        assert!(progress.due_lines(&mut printed).is_empty());
        for mode in [DisplayMode::Bars, DisplayMode::Lines, DisplayMode::Silent] {
            let named = [("one".to_owned(), Arc::clone(&transfers[0]))];
            assert_eq!(
                DemoProgress::new(mode, named)
                    .draw_during(async { 7 })
                    .await,
                7
            );
        }
    }
}
