//! How commands show their progress. It goes to stderr, so that stdout has only results.

use std::io::IsTerminal as _;
use std::pin::pin;
use std::time::Duration;

/// Redrawing this often looks smooth, and costs next to nothing.
const DRAW_INTERVAL: Duration = Duration::from_millis(100);

/// How progress is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DisplayMode {
    /// One bar per pull, redrawn in place.
    Bars,
    /// At most one line for each quarter of a pull.
    Lines,
    /// No output.
    Silent,
}

impl DisplayMode {
    /// Chooses bars if stderr is a terminal and lines otherwise, or nothing if `quiet`.
    pub fn choose(quiet: bool) -> Self {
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
pub async fn draw_during<T>(work: impl Future<Output = T>, draw: impl Fn()) -> T {
    let mut work = pin!(work);
    let mut ticks = tokio::time::interval(DRAW_INTERVAL);
    loop {
        tokio::select! {
            biased;
            output = &mut work => return output,
            _ = ticks.tick() => draw(),
        }
    }
}
