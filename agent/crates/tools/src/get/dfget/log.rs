//! Writes the log of `dfget` to `logs/dfclient.log` in the directory `--home`, in Dragonfly v1's
//! format.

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
const TIME_CHARS_TO_MILLISECONDS: usize = 23;

/// The severity of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Level {
    Debug,
    Info,
    Warn,
}

/// The log of one invocation of `dfget`.
pub(super) struct DfgetLog {
    file: Option<Mutex<LogFile>>,
    /// Dragonfly v1's name for the identifier of an invocation, which tells its lines from those of
    /// others in the same file.
    sign: String,
    verbose: bool,
    /// Whether each line also goes to standard output.
    console: bool,
}

impl DfgetLog {
    /// Opens the log. A failure is reported but does not stop the download.
    pub(super) fn open(home: &Path, sign: &str, verbose: bool, console: bool) -> Self {
        let path = log_file(home);
        let file = match LogFile::open(&path) {
            Ok(file) => Some(file),
            Err(error) => {
                terminal::print_error(&format!("cannot open the log {}: {error}", path.display()));
                None
            }
        };
        Self {
            file: file.map(Mutex::new),
            sign: sign.to_owned(),
            verbose,
            console,
        }
    }

    /// Writes one line. A debug line needs `--verbose`.
    pub(super) fn write_line(&self, level: Level, message: &str) {
        if level == Level::Debug && !self.verbose {
            return;
        }
        let level = match level {
            Level::Debug => "DEBU",
            Level::Info => "INFO",
            Level::Warn => "WARN",
        };
        let line = format!(
            "{} {level} sign:{} : {}",
            truncated_utc_now(TIME_CHARS_TO_MILLISECONDS),
            self.sign,
            message.replace(['\n', '\r'], " ")
        );
        if let Some(file) = &self.file {
            // Use one write, because other invocations share the file. A failed write is ignored,
            // because it must not stop the download.
            let _ = lock(file).write_all(format!("{line}\n").as_bytes());
        }
        if self.console {
            let _ = terminal::print(&line);
        }
    }
}

/// Returns the first `characters` of the UTC time, formatted as `2026-12-21 12:00:00.000`.
pub(super) fn truncated_utc_now(characters: usize) -> String {
    let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
    time.chars()
        .take(characters)
        .map(|c| if c == 'T' { ' ' } else { c })
        .collect()
}
