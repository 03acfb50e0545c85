//! Output and exit codes of commands.

use std::io::{self, Write as _};
use std::process::ExitCode;

/// Exit code for a failed command.
pub const EXIT_FAILED: u8 = 1;

/// Exit code for a usage error: bad arguments (as in clap) or an invalid configuration.
pub const EXIT_USAGE: u8 = 2;

/// Prints `text` and a newline to standard output. Returns the exit code for the command, which is
/// `EXIT_FAILED` if the write fails. A closed pipe, as after `| head`, is not an error.
pub fn print(text: &str) -> ExitCode {
    match write(&format!("{text}\n")) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            fail(&format!("cannot write: {error}"))
        }
        _ => ExitCode::SUCCESS,
    }
}

/// Writes `text` to standard output and flushes it.
///
/// # Errors
/// Any I/O error, including [`io::ErrorKind::BrokenPipe`] if the next program in a pipeline has
/// exited.
pub fn write(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush())
}

/// Prints `message` to stderr, and returns `EXIT_FAILED`.
pub fn fail(message: &str) -> ExitCode {
    print_to_stderr(message);
    ExitCode::from(EXIT_FAILED)
}

/// Prints `message` to stderr, and returns [`EXIT_USAGE`]. No help text is printed.
pub fn fail_as_usage_error(message: &str) -> ExitCode {
    print_to_stderr(message);
    ExitCode::from(EXIT_USAGE)
}

/// Prints a line to stderr. Write errors are ignored, because they cannot be reported.
pub fn print_to_stderr(message: &str) {
    let _ = writeln!(io::stderr().lock(), "{message}");
}
