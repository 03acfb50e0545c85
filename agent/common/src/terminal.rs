//! What commands print, and with which exit codes they end.

use std::io::{self, Write as _};
use std::process::ExitCode;

/// Exit code of what failed.
pub const EXIT_FAILED: u8 = 1;

/// Exit code of what was asked for wrongly: bad arguments (clap's own code), a configuration with problems.
pub const EXIT_USAGE: u8 = 2;

/// Prints `text` and a newline. A reader that went away, as `head` does, has seen what it wanted.
#[must_use]
pub fn print(text: &str) -> ExitCode {
    match write(&format!("{text}\n")) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            fail(&format!("cannot write: {error}"))
        }
        _ => ExitCode::SUCCESS,
    }
}

/// Writes `text` to standard output at once.
///
/// # Errors
/// Those of the system; [`io::ErrorKind::BrokenPipe`] where nobody reads any more.
pub fn write(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush())
}

/// Prints why a command failed, and gives its exit code.
#[must_use]
pub fn fail(message: &str) -> ExitCode {
    complain(message);
    ExitCode::from(EXIT_FAILED)
}

/// Prints what was asked for wrongly, and gives its exit code.
#[must_use]
pub fn refuse(message: &str) -> ExitCode {
    complain(message);
    ExitCode::from(EXIT_USAGE)
}

/// Prints a line for the operator to stderr. When that is gone too, there is nobody to tell.
pub fn complain(message: &str) {
    let _ = writeln!(io::stderr().lock(), "{message}");
}
