//! Logging to stderr or a file, one line per event. [`journal`] adds priorities for the journal,
//! and `plain` escapes untrusted text.

pub mod journal;
mod plain;

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use darter_common::log_file::LogFile;
use darter_config::log_filter::{self, FilterError};
use tracing_subscriber::fmt::format::Format;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _, Registry, fmt, reload};

/// Logging could not be set up. The operator must fix the cause.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The filter is invalid.
    #[error(transparent)]
    Filter(#[from] FilterError),
    /// The file cannot be written.
    #[error("log_file: {} cannot be written: {error}", path.display())]
    File {
        /// The log file.
        path: PathBuf,
        /// The I/O error.
        error: io::Error,
    },
}

/// A handle for changing the log filter.
#[derive(Debug)]
pub struct LogHandle(reload::Handle<EnvFilter, Registry>);

impl LogHandle {
    /// Sets up logging to `file`, or else to stderr. A `filter` of `None` selects the default. Call
    /// this once, at startup.
    ///
    /// # Errors
    /// See [`LogError`]; nothing is logged then.
    pub fn start(filter: Option<&str>, file: Option<&Path>) -> Result<Self, LogError> {
        let writer = match file {
            Some(path) => {
                let opened = LogFile::open(path).map_err(|error| LogError::File {
                    path: path.to_path_buf(),
                    error,
                });
                BoxMakeWriter::new(Mutex::new(opened?))
            }
            None => BoxMakeWriter::new(io::stderr),
        };
        let text = filter.unwrap_or_default();
        let (filter, handle) = reload::Layer::new(log_filter::parse(text)?);
        let lines = fmt::layer()
            .fmt_fields(plain::PlainFields::default())
            .with_writer(writer);
        let lines = if file.is_none() && journal::is_stderr() {
            let line = Format::default()
                .without_time()
                .with_target(false)
                .with_ansi(false);
            lines
                .with_ansi(false)
                .event_format(journal::JournalFormat(line))
                .boxed()
        } else {
            lines
                .with_ansi(file.is_none() && io::stderr().is_terminal())
                .with_target(false)
                .boxed()
        };
        tracing_subscriber::registry()
            .with(filter)
            .with(lines)
            .init();
        for word in log_filter::modules(text) {
            tracing::warn!(
                "log: {word:?} is no level, so it is treated as a module and logged in full"
            );
        }
        Ok(Self(handle))
    }

    /// Replaces the filter. An invalid filter is ignored.
    pub(super) fn set(&self, filter: Option<&str>) {
        if let Ok(filter) = log_filter::parse(filter.unwrap_or_default())
            && let Err(error) = self.0.reload(filter)
        {
            tracing::error!(%error, "the log filter could not be changed");
        }
    }
}
