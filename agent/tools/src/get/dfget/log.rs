//! `logs/dfclient.log` below `--home`, with v1's lines.

use std::io::Write as _;
use std::path::Path;
use std::sync::Mutex;
use std::time::SystemTime;

use darter_common::lock::lock;
use darter_common::log_file::LogFile;
use darter_common::terminal;

use super::log_file;

/// How much a line matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Level {
    Debug,
    Info,
    Warn,
}

/// The log of one call.
pub(super) struct Log {
    file: Option<Mutex<LogFile>>,
    sign: String,
    verbose: bool,
    console: bool,
}

impl Log {
    /// Opens it. A download does not fail for want of a log; that it has none is said.
    pub(super) fn open(home: &Path, sign: &str, verbose: bool, console: bool) -> Self {
        let path = log_file(home);
        let file = LogFile::open(&path);
        let file = file
            .inspect_err(|error| {
                terminal::complain(&format!("no log in {}: {error}", path.display()))
            })
            .ok();
        Self {
            file: file.map(Mutex::new),
            sign: sign.to_owned(),
            verbose,
            console,
        }
    }

    pub(super) fn line(&self, level: Level, message: &str) {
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
            now(23),
            self.sign,
            message.replace(['\n', '\r'], " ")
        );
        if let Some(file) = &self.file {
            // In one piece, since other calls write there, too. A full disk shows elsewhere.
            let _ = lock(file).write_all(format!("{line}\n").as_bytes());
        }
        if self.console {
            let _ = terminal::print(&line);
        }
    }
}

/// The time in UTC, as in `2026-12-21 12:00:00.000`, as far as wanted.
pub(super) fn now(characters: usize) -> String {
    let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
    time.chars()
        .take(characters)
        .map(|c| if c == 'T' { ' ' } else { c })
        .collect()
}
