//! Replacements in tests for `print` and `print_to_stderr` of `darter_common::terminal`. The test
//! harness captures the output of the replacements, but not that of the originals. The reports of
//! `darter node configure` would otherwise reach the terminal, and read as if a test had changed
//! the machine's own /etc.

use std::process::ExitCode;

pub(super) fn print(text: &str) -> ExitCode {
    println!("{text}");
    ExitCode::SUCCESS
}

pub(super) fn print_to_stderr(message: &str) {
    eprintln!("{message}");
}
