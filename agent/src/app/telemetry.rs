//! Logging to stderr or a file, one line per event. [`journal`] adds a syslog priority to each line
//! for systemd's journal, and `plain` escapes untrusted text.

pub mod journal;
mod plain;

use std::io::{self, IsTerminal as _};
use std::path::PathBuf;
use std::sync::Mutex;

use darter_common::log_file::LogFile;
use darter_config::Config;
use darter_config::log_filter::{self, FilterError};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::Format;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer, Registry, fmt, reload};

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

/// The layer that filters, formats and writes the log.
type LogOutput = Box<dyn Layer<Registry> + Send + Sync>;

/// A handle for changing the log's filter and destination while the agent runs.
pub(crate) struct LogHandle(reload::Handle<LogOutput, Registry>);

impl LogHandle {
    /// Sets up logging to stderr. Call this once, at startup.
    pub(crate) fn start() -> Self {
        let file = None;
        let (output, handle) =
            reload::Layer::new(line_layer(file).and_then(LevelFilter::INFO).boxed());
        tracing_subscriber::registry().with(output).init();
        Self(handle)
    }

    /// Opens the log output that `config` asks for. Nothing is written to it before it is passed to
    /// `set`.
    pub(super) fn open(config: &Config) -> Result<LogOutput, LogError> {
        let open =
            |path: PathBuf| LogFile::open(&path).map_err(|error| LogError::File { path, error });
        let file = config.log_file.clone().map(open).transpose()?;
        let filter = log_filter::parse(config.log_filter.as_deref().unwrap_or_default())?;
        Ok(line_layer(file).and_then(filter).boxed())
    }

    /// Logs to `output` from now on. Then warns of each word in the log filter of `config` that may
    /// be a mistyped level, such as `degub`.
    pub(super) fn set(&self, output: LogOutput, config: &Config) {
        if let Err(error) = self.0.reload(output) {
            tracing::error!(%error, "the log could not be changed");
        }
        for word in log_filter::possible_typos(config.log_filter.as_deref().unwrap_or_default()) {
            tracing::warn!(
                "log: {word:?} is not a log level, so it is taken as the name of a module, all of \
                 whose messages are logged"
            );
        }
    }
}

/// Returns the layer that writes lines to `file`, or else to stderr.
fn line_layer(file: Option<LogFile>) -> LogOutput {
    match file {
        Some(file) => {
            let has_colours = false;
            text_lines(BoxMakeWriter::new(Mutex::new(file)), has_colours)
        }
        None if journal::receives_stderr() => journal_lines(BoxMakeWriter::new(io::stderr)),
        None => text_lines(BoxMakeWriter::new(io::stderr), io::stderr().is_terminal()),
    }
}

/// Formats each line with its time, its level, and the fields of the spans that it is logged in.
fn text_lines(writer: BoxMakeWriter, has_colours: bool) -> LogOutput {
    fmt::layer()
        .fmt_fields(plain::SanitizingFieldFormatter::default())
        .with_writer(writer)
        .with_ansi(has_colours)
        .with_target(false)
        .boxed()
}

/// Like [`text_lines`], but with a priority for the journal, and without the time, which the
/// journal adds itself.
fn journal_lines(writer: BoxMakeWriter) -> LogOutput {
    let line_format = Format::default()
        .without_time()
        .with_target(false)
        .with_ansi(false);
    fmt::layer()
        .fmt_fields(plain::SanitizingFieldFormatter::default())
        .with_writer(writer)
        .with_ansi(false)
        .event_format(journal::JournalFormat(line_format))
        .boxed()
}

#[cfg(test)]
mod tests;
