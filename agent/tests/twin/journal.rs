//! One timeline of what clients, sources and agents did, which a failure prints.

use std::fmt::Write as _;
use std::io;
use std::sync::{Arc, Mutex, Once};

use darter_common::sizes::LIMIT_REACHED_LOG_TARGET;
use tokio::time::Instant;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::EnvFilter;

/// The beginning of the agents' lines.
const AGENT: &str = "    agent: ";

/// The log message for a panic in any task of a world.
pub(crate) const PANICKED: &str = "a task panicked";

#[derive(Clone, Default)]
pub(crate) struct Journal(Arc<Mutex<Vec<(Instant, String)>>>);

impl Journal {
    pub(crate) fn note(&self, line: String) {
        self.0.lock().unwrap().push((Instant::now(), line));
    }

    /// Adds the log of this thread's agents, at the level of `DARTER_LOG`, while the guard lives.
    pub(crate) fn capture_log(&self) -> DefaultGuard {
        static HOOK: Once = Once::new();
        HOOK.call_once(|| {
            let print = std::panic::take_hook();
            std::panic::set_hook(Box::new(move |panic| {
                tracing::error!("{PANICKED}: {panic}");
                print(panic);
            }));
        });
        let journal = self.clone();
        let filter = std::env::var("DARTER_LOG").unwrap_or_else(|_| "warn,darter=info".to_owned());
        let subscriber = tracing_subscriber::fmt()
            .with_env_filter(EnvFilter::new(format!(
                "{filter},{LIMIT_REACHED_LOG_TARGET}=debug"
            )))
            .with_writer(move || journal.clone())
            .with_ansi(false)
            .without_time();
        tracing::subscriber::set_default(subscriber.finish())
    }

    pub(crate) fn len(&self) -> usize {
        self.0.lock().unwrap().len()
    }

    /// Returns the agents' log from line `first` of the journal on.
    pub(crate) fn log_from(&self, first: usize) -> Vec<String> {
        let lines = self.0.lock().unwrap();
        let log = lines[first..]
            .iter()
            .filter_map(|(_, line)| line.strip_prefix(AGENT));
        log.map(str::to_owned).collect()
    }

    /// Returns all lines with their times in seconds.
    pub(crate) fn text(&self) -> String {
        let lines = self.0.lock().unwrap();
        let mut text = String::new();
        for (at, line) in lines.iter() {
            writeln!(text, "{:9.3} {line}", (*at - lines[0].0).as_secs_f64()).unwrap();
        }
        text
    }
}

impl io::Write for Journal {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.note(format!("{AGENT}{}", String::from_utf8_lossy(line).trim()));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
