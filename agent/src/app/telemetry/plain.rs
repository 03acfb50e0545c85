//! Escapes log fields so that they cannot control a terminal or forge a line. `tracing` only
//! escapes the message, but untrusted names, URLs and errors are mostly in other fields.

use std::fmt;

use darter_common::readable::plain;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};

/// The default field formatter, with escaping.
#[derive(Debug, Default)]
pub(super) struct PlainFields(DefaultFields);

impl<'writer> FormatFields<'writer> for PlainFields {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'writer>,
        fields: R,
    ) -> fmt::Result {
        let mut text = String::new();
        self.0.format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&plain(&text))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::{self, Write};
    use std::sync::{Arc, Mutex};

    use tracing_subscriber::fmt;
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    #[derive(Clone, Default)]
    struct LogBuffer(Arc<Mutex<Vec<u8>>>);

    impl Write for LogBuffer {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(line)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn untrusted_names_are_escaped() {
        let log = LogBuffer::default();
        let writer = log.clone();
        let lines = fmt::layer()
            .fmt_fields(PlainFields::default())
            .with_writer(move || writer.clone())
            .with_ansi(false);
        let name = "a\u{9b}2J\u{1b}[1m\u{202e}b\n<0>forged";
        tracing::subscriber::with_default(tracing_subscriber::registry().with(lines), || {
            let _span = tracing::info_span!("pull", what = %name).entered();
            tracing::info!(host = %name, "refused {name}");
        });
        let text = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
        let (line, rest) = text.split_once('\n').unwrap();
        assert!(
            rest.is_empty() && line.matches("<0>forged").count() == 3,
            "{text:?}"
        );
        assert!(
            !line.contains(|c: char| c.is_control() || c == '\u{202e}'),
            "{text:?}"
        );
    }
}
