//! Formats lines for systemd's journal. A priority prefix such as `<4>` (sd-daemon(3)) makes
//! `journalctl -p warning` work. The journal adds the time itself.

use std::fmt;
use std::io;

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

const ERROR_PRIORITY: u8 = 3;
const WARNING_PRIORITY: u8 = 4;
const INFO_PRIORITY: u8 = 6;
const DEBUG_PRIORITY: u8 = 7;

/// Returns whether stderr goes to the journal. The presence of `JOURNAL_STREAM` alone does not show
/// that, because processes with a redirected stderr inherit the variable.
#[must_use]
pub fn receives_stderr() -> bool {
    let stream = std::env::var("JOURNAL_STREAM").ok();
    let stderr = rustix::fs::fstat(io::stderr()).ok();
    stream
        .zip(stderr)
        .is_some_and(|(stream, stderr)| is_device_and_inode(&stream, stderr.st_dev, stderr.st_ino))
}

/// Returns whether `journal_stream`, the value of `JOURNAL_STREAM`, is `<device>:<inode>`.
fn is_device_and_inode(journal_stream: &str, device: u64, inode: u64) -> bool {
    let Some((named_device, named_inode)) = journal_stream.split_once(':') else {
        return false;
    };
    named_device.parse() == Ok(device) && named_inode.parse() == Ok(inode)
}

/// Formats a fatal message for stderr. If stderr goes to the journal, each line gets the priority
/// of an error.
#[must_use]
pub fn format_fatal(text: &str) -> String {
    if receives_stderr() {
        with_priority(text, ERROR_PRIORITY)
    } else {
        text.to_owned()
    }
}

fn with_priority(text: &str, priority: u8) -> String {
    text.lines()
        .map(|line| format!("<{priority}>{line}"))
        .collect::<Vec<_>>()
        .join("\n")
}

/// Wraps a format and prefixes each event with its priority.
#[derive(Debug)]
pub struct JournalFormat<F>(pub F);

impl<S, N, F> FormatEvent<S, N> for JournalFormat<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let priority = match *event.metadata().level() {
            Level::ERROR => ERROR_PRIORITY,
            Level::WARN => WARNING_PRIORITY,
            Level::INFO => INFO_PRIORITY,
            Level::DEBUG | Level::TRACE => DEBUG_PRIORITY,
        };
        write!(writer, "<{priority}>")?;
        let Self(format) = self;
        format.format_event(context, writer, event)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn journal_stream_must_match_both_the_device_and_the_inode() {
        let device = 8;
        let inode = 22;
        for (stream, expected) in [
            ("8:22", true),
            ("8:23", false),
            ("9:22", false),
            ("8", false),
            ("", false),
            ("8:22:1", false),
            (":", false),
        ] {
            assert_eq!(
                is_device_and_inode(stream, device, inode),
                expected,
                "{stream}"
            );
        }
    }

    #[test]
    fn every_line_of_an_error_gets_the_priority() {
        assert_eq!(
            with_priority("two problems:\n  a\n  b", ERROR_PRIORITY),
            "<3>two problems:\n<3>  a\n<3>  b"
        );
    }
}
