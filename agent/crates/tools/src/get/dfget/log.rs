//! Writes the log of `dfget`, the mode in which `darter get` stands in for Dragonfly v1's command
//! of that name. The log has Dragonfly v1's format, and is `logs/dfclient.log` in the directory
//! that `--home` names.

use std::io::Write as _;
use std::path::Path;
use std::sync::Mutex;
use std::time::SystemTime;

use darter_common::lock::lock;
use darter_common::log_file::LogFile;
use darter_common::terminal;

use super::log_file;

/// The length of `2026-12-21 12:00:00`.
pub(super) const TIMESTAMP_CHARS_WITHOUT_MILLIS: usize = 19;

/// The length of `2026-12-21 12:00:00.000`.
const TIMESTAMP_CHARS_WITH_MILLIS: usize = 23;

/// The severity of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Level {
    Debug,
    Info,
    Warn,
}

/// The log of one invocation of `dfget`.
pub(super) struct DfgetLog {
    /// `None` if the file could not be opened.
    file: Option<Mutex<LogFile>>,
    /// Tells the lines of this invocation from those of others in the same file. Dragonfly v1 calls
    /// it the `sign`.
    invocation_id: String,
    is_verbose: bool,
    /// Whether each line goes to standard output as well as to the file.
    prints_to_stdout: bool,
}

impl DfgetLog {
    /// Opens the log below `state_dir`, the directory that `--home` names. A failure is reported
    /// but does not stop the download.
    pub(super) fn open(
        state_dir: &Path,
        invocation_id: &str,
        is_verbose: bool,
        prints_to_stdout: bool,
    ) -> Self {
        let path = log_file(state_dir);
        let file = match LogFile::open(&path) {
            Ok(file) => Some(file),
            Err(error) => {
                terminal::print_to_stderr(&format!(
                    "cannot open the log {}: {error}",
                    path.display()
                ));
                None
            }
        };
        Self {
            file: file.map(Mutex::new),
            invocation_id: invocation_id.to_owned(),
            is_verbose,
            prints_to_stdout,
        }
    }

    /// Writes one line. A debug line is written only with `--verbose`.
    pub(super) fn write_line(&self, level: Level, message: &str) {
        if level == Level::Debug && !self.is_verbose {
            return;
        }
        let level = match level {
            Level::Debug => "DEBU",
            Level::Info => "INFO",
            Level::Warn => "WARN",
        };
        let line = format!(
            "{} {level} sign:{} : {}",
            truncated_utc_now(TIMESTAMP_CHARS_WITH_MILLIS),
            self.invocation_id,
            message.replace(['\n', '\r'], " ")
        );
        if let Some(file) = &self.file {
            // The line and its newline are one write, because other invocations share the file. A
            // failed write is ignored, because it must not stop the download.
            let _ = lock(file).write_all(format!("{line}\n").as_bytes());
        }
        if self.prints_to_stdout {
            let _ = terminal::print(&line);
        }
    }
}

/// Returns the first `char_count` characters of the UTC time, formatted as
/// `2026-12-21 12:00:00.000`.
pub(super) fn truncated_utc_now(char_count: usize) -> String {
    let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
    time.chars()
        .take(char_count)
        .map(|c| if c == 'T' { ' ' } else { c })
        .collect()
}
