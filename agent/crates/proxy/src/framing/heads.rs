//! Detects requests with both `Content-Length` and `Transfer-Encoding`. Two parsers could disagree
//! on where such a request ends, and hyper 1.12 drops `Content-Length` before the handler sees it:
//! <https://github.com/hyperium/hyper/blob/v1.12.0/src/proto/h1/role.rs>
//!
//! [`inspect_heads`] sits between the connection and hyper, and inspects each request's *head*: its
//! request line and headers. It skips bodies by their length, and stops at the first chunked
//! request. The caller must close the connection after that request.

use std::str;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use darter_upstream::parse_decimal;
use http::header::{CONTENT_LENGTH, HeaderName, TRANSFER_ENCODING};
use tokio::io::AsyncRead;
use tokio_util::io::InspectReader;

/// Maximum number of header fields in a request. A request with more gets status 431.
pub(crate) const HEADERS_MAX: usize = 100;

/// Maximum size of the request line and headers. A larger head gets status 431. Registry tokens of
/// 8 KiB occur in practice.
pub(crate) const HEADER_BYTES_MAX: usize = 32 * 1024;

/// Whether a connection has sent a head with both a length and a transfer coding. The flag is set
/// as soon as that head is read, and does not say which request it belongs to. So valid requests
/// that arrived in the same read are refused too.
#[derive(Clone, Default)]
pub(crate) struct AmbiguousFraming {
    seen: Arc<AtomicBool>,
}

impl AmbiguousFraming {
    /// Returns whether an ambiguous head has arrived. This turns true before that request reaches
    /// its handler.
    pub(crate) fn was_seen(&self) -> bool {
        // The tokio task that reads the connection is also the caller, so no ordering is needed.
        self.seen.load(Ordering::Relaxed)
    }
}

/// Wraps a connection to inspect its request heads. Also returns the flag that an ambiguous head
/// sets.
pub(crate) fn inspect_heads<I: AsyncRead>(
    io: I,
) -> (InspectReader<I, impl FnMut(&[u8])>, AmbiguousFraming) {
    let mut scanner = HeadScanner::new();
    let ambiguous = scanner.ambiguous.clone();
    (
        InspectReader::new(io, move |bytes: &[u8]| scanner.feed(bytes)),
        ambiguous,
    )
}

/// Follows the bytes of a connection from one request head to the next.
struct HeadScanner {
    state: ScanState,
    ambiguous: AmbiguousFraming,
}

/// What the connection's next byte belongs to.
enum ScanState {
    /// A head, with the bytes received so far.
    Head(Vec<u8>),
    /// A body, with the number of bytes remaining.
    Body(u64),
    /// Nothing more is inspected. A chunked or invalid request is the last on its connection, and
    /// non-HTTP data, as in a tunnel, has no heads.
    Done,
}

impl HeadScanner {
    fn new() -> Self {
        Self {
            state: ScanState::Head(Vec::new()),
            ambiguous: AmbiguousFraming::default(),
        }
    }

    fn feed(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            match &mut self.state {
                ScanState::Done => return,
                ScanState::Body(remaining) => {
                    let consumed = usize::try_from(*remaining)
                        .unwrap_or(usize::MAX)
                        .min(bytes.len());
                    *remaining -= consumed as u64;
                    bytes = &bytes[consumed..];
                    if *remaining == 0 {
                        self.state = ScanState::Head(Vec::new());
                    }
                }
                ScanState::Head(head) => {
                    let earlier_bytes = head.len();
                    let accepted_bytes = bytes.len().min(HEADER_BYTES_MAX - earlier_bytes);
                    head.extend_from_slice(&bytes[..accepted_bytes]);
                    // A head can only end at a newline.
                    if bytes[..accepted_bytes].contains(&b'\n')
                        && let Some((head_length, next_state)) = parse_head(head, &self.ambiguous)
                    {
                        // The first `earlier_bytes` of the head are not in `bytes`.
                        bytes = bytes
                            .get(head_length.saturating_sub(earlier_bytes)..)
                            .unwrap_or_default();
                        self.state = next_state;
                    } else if head.len() < HEADER_BYTES_MAX {
                        return;
                    } else {
                        // hyper rejects longer heads.
                        self.state = ScanState::Done;
                    }
                }
            }
        }
    }
}

/// Parses a head with httparse, as hyper does, and sets `ambiguous` if it has both `Content-Length`
/// and `Transfer-Encoding`. Returns the head's length and the state for the bytes that follow, or
/// `None` if the head is incomplete.
fn parse_head(bytes: &[u8], ambiguous: &AmbiguousFraming) -> Option<(usize, ScanState)> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    let head_length = match request.parse(bytes) {
        Ok(httparse::Status::Complete(length)) => length,
        Ok(httparse::Status::Partial) => return None,
        Err(_) => return Some((bytes.len(), ScanState::Done)),
    };
    // Comparing a `HeaderName` with text ignores upper and lower case.
    let find = |name: HeaderName| request.headers.iter().find(|header| name == header.name);
    let next_state = match (find(TRANSFER_ENCODING), find(CONTENT_LENGTH)) {
        (Some(_), content_length) => {
            ambiguous
                .seen
                .fetch_or(content_length.is_some(), Ordering::Relaxed);
            ScanState::Done
        }
        (None, None) => ScanState::Head(Vec::new()),
        // hyper rejects conflicting and non-numeric lengths.
        (None, Some(content_length)) => {
            let body_length = str::from_utf8(content_length.value)
                .ok()
                .and_then(parse_decimal);
            body_length.map_or(ScanState::Done, ScanState::Body)
        }
    };
    Some((head_length, next_state))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const GET: &str = "GET / HTTP/1.1\r\nhost: h\r\n\r\n";
    /// A head that frames its body twice: by a transfer coding and by a length.
    const AMBIGUOUS: &str = "POST / HTTP/1.1\r\nTransfer-encoding: x\r\ncontent-LENGTH: y\r\n\r\n";

    /// Feeds `text` to a scanner in chunks of `step` bytes.
    fn is_ambiguity_detected(text: &str, step: usize) -> bool {
        let mut scanner = HeadScanner::new();
        text.as_bytes()
            .chunks(step)
            .for_each(|chunk| scanner.feed(chunk));
        scanner.ambiguous.was_seen()
    }

    #[test]
    fn ambiguous_framing_is_detected_in_any_head() {
        // Here `AMBIGUOUS` is only the body of another request.
        let as_body = format!(
            "POST / HTTP/1.1\r\ncontent-length: {}\r\n\r\n{AMBIGUOUS}",
            AMBIGUOUS.len()
        );
        let after_chunked =
            format!("POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n{AMBIGUOUS}");
        let after_long_head = format!(
            "GET / HTTP/1.1\r\nx: {}\r\n\r\n{AMBIGUOUS}",
            "x".repeat(HEADER_BYTES_MAX)
        );
        let cases = [
            (AMBIGUOUS.to_owned(), true),
            (AMBIGUOUS.replace("\r\n", "\n"), true),
            (format!("\r\n\r\n{AMBIGUOUS}"), true),
            (format!("{GET}{GET}{AMBIGUOUS}"), true),
            (format!("{as_body}{AMBIGUOUS}"), true),
            (
                format!("POST / HTTP/1.1\r\ncontent-length: 0\r\n\r\n{AMBIGUOUS}"),
                true,
            ),
            (GET.to_owned(), false),
            (as_body, false),
            // Scanning stops at a chunked request, which is the last on its connection.
            (after_chunked, false),
            // hyper rejects the first request of these, and so never gets to the second.
            (format!("no request\r\n\r\n{AMBIGUOUS}"), false),
            (
                format!("POST / HTTP/1.1\r\ncontent-length: +5\r\n\r\n{AMBIGUOUS}"),
                false,
            ),
            (after_long_head, false),
        ];
        for step in [1, 2, 3, 7, 64, 1 << 20] {
            for (text, expected) in &cases {
                assert_eq!(
                    is_ambiguity_detected(text, step),
                    *expected,
                    "{step} bytes at a time: {text}"
                );
            }
        }
    }

    #[test]
    fn bodies_are_not_buffered() {
        let mut scanner = HeadScanner::new();
        scanner.feed(b"POST / HTTP/1.1\r\ncontent-length: 10000000000\r\n\r\n");
        for _ in 0..1000 {
            scanner.feed(&[b'x'; 1 << 16]);
        }
        assert!(
            matches!(scanner.state, ScanState::Body(remaining) if remaining == 10_000_000_000 - (1000 << 16))
        );
    }
}
