//! Rewrites index pages and listings while they stream.
//!
//! A page may have tens of megabytes, and any pod can request it. Only one entry is held at a time,
//! so a client costs a fixed amount of memory however large the page is and however slowly it reads.

use bytes::Bytes;
use futures_util::stream;
use http::Response;
use http::header::{CONTENT_LENGTH, ETAG, LAST_MODIFIED};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use serde_json::Value;

use super::body::{self, AnswerBody, BoxError};

/// Longest entry that is rewritten; a longer one passes unchanged. An entry takes under 2 KiB.
const ENTRY_BYTES_MAX: usize = 64 * 1024;

/// The input for one frame of output, which is longer by its rewritten links.
const STEP_BYTES: usize = 16 * 1024;

/// Finds the entries of a page.
pub(super) enum EntryScanner {
    /// An entry is an HTML tag with the text after it.
    Html,
    /// An entry is a JSON object inside this many arrays and objects.
    Json { depth: usize, state: JsonPosition },
}

/// A position in a JSON text.
#[derive(Default)]
pub(super) struct JsonPosition {
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

/// The relation of a byte to the entries around it.
#[derive(PartialEq, Eq)]
enum EntryEdge {
    First,
    Last,
    Neither,
}

impl EntryScanner {
    pub(super) fn json(depth: usize) -> Self {
        let state = JsonPosition::default();
        Self::Json { depth, state }
    }

    fn scan(&mut self, byte: u8) -> EntryEdge {
        let Self::Json { depth, state } = self else {
            return if byte == b'<' {
                EntryEdge::First
            } else {
                EntryEdge::Neither
            };
        };
        match byte {
            _ if state.is_escaped => state.is_escaped = false,
            b'\\' => state.is_escaped = state.is_in_string,
            b'"' => state.is_in_string = !state.is_in_string,
            _ if state.is_in_string => {}
            b'{' | b'[' => {
                state.depth += 1;
                if byte == b'{' && state.depth == *depth + 1 {
                    return EntryEdge::First;
                }
            }
            b'}' | b']' => {
                state.depth = state.depth.saturating_sub(1);
                if byte == b'}' && state.depth == *depth {
                    return EntryEdge::Last;
                }
            }
            _ => {}
        }
        EntryEdge::Neither
    }
}

/// Applies `edit` to each entry of a page. It returns `None` to keep an entry.
struct PageRewriter<E> {
    scanner: EntryScanner,
    edit: E,
    /// The start of the current entry, if the input is inside one.
    entry: Option<Vec<u8>>,
}

impl<E: FnMut(&[u8]) -> Option<Vec<u8>>> PageRewriter<E> {
    fn push(&mut self, input: &[u8]) -> Vec<u8> {
        let mut output = Vec::with_capacity(input.len());
        for &byte in input {
            let edge = self.scanner.scan(byte);
            if edge == EntryEdge::First {
                self.end_entry(&mut output);
                self.entry = Some(Vec::with_capacity(512));
            }
            self.entry.as_mut().unwrap_or(&mut output).push(byte);
            let is_too_long = |entry: &Vec<u8>| entry.len() >= ENTRY_BYTES_MAX;
            if edge == EntryEdge::Last || self.entry.as_ref().is_some_and(is_too_long) {
                self.end_entry(&mut output);
            }
        }
        output
    }

    fn end_entry(&mut self, output: &mut Vec<u8>) {
        if let Some(entry) = self.entry.take() {
            output.extend((self.edit)(&entry).unwrap_or(entry));
        }
    }
}

/// Applies `edit` to each entry of a response. The result has no length and no validator.
pub(super) fn entries(
    mut response: Response<AnswerBody>,
    scanner: EntryScanner,
    edit: impl FnMut(&[u8]) -> Option<Vec<u8>> + Send + 'static,
) -> Response<AnswerBody> {
    for name in [CONTENT_LENGTH, ETAG, LAST_MODIFIED] {
        response.headers_mut().remove(name);
    }
    let rewriter = PageRewriter {
        scanner,
        edit,
        entry: None,
    };
    response.map(|source| {
        let start = Some((source, rewriter, Bytes::new()));
        let frames = stream::try_unfold(start, |state| async move {
            let Some((mut source, mut rewriter, mut input)) = state else {
                return Ok::<_, BoxError>(None);
            };
            while input.is_empty() {
                let Some(frame) = source.frame().await else {
                    let mut output = Vec::new();
                    rewriter.end_entry(&mut output);
                    return Ok(Some((Frame::data(Bytes::from(output)), None)));
                };
                input = frame?.into_data().unwrap_or_default();
            }
            // A large page must not keep other tasks from this thread.
            tokio::task::yield_now().await;
            let output = rewriter.push(&input.split_to(input.len().min(STEP_BYTES)));
            let next = Some((source, rewriter, input));
            Ok(Some((Frame::data(output.into()), next)))
        });
        body::streamed(StreamBody::new(frames))
    })
}

/// Adapts an edit of a JSON object, which returns whether it has changed anything.
pub(super) fn json_entry(entry: &[u8], edit: impl FnOnce(&mut Value) -> bool) -> Option<Vec<u8>> {
    let mut entry = serde_json::from_slice(entry).ok()?;
    edit(&mut entry).then(|| entry.to_string().into_bytes())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Wraps each entry in parentheses, feeding the page in steps of `step` bytes.
    fn marked(scanner: EntryScanner, page: &str, step: usize) -> String {
        let mut rewriter = PageRewriter {
            scanner,
            edit: |entry: &[u8]| Some([b"(", entry, b")"].concat()),
            entry: None,
        };
        let mut output = Vec::new();
        for input in page.as_bytes().chunks(step) {
            output.extend(rewriter.push(input));
            assert!(rewriter.entry.as_ref().map_or(0, Vec::len) < ENTRY_BYTES_MAX);
        }
        rewriter.end_entry(&mut output);
        String::from_utf8(output).unwrap()
    }

    #[test]
    fn entries_are_found_wherever_the_input_is_split() {
        let json = r#"{"meta":{"a":1},"files":[({"a":"}\"{\\","b":{"c":[{}]}}), ({}),"{"]}"#;
        let html = "text (<a href='x'>a)(</a>)";
        for step in 1..80 {
            for (scanner, expected) in [(EntryScanner::json(2), json), (EntryScanner::Html, html)] {
                let page = expected.replace(['(', ')'], "");
                assert_eq!(marked(scanner, &page, step), expected);
            }
        }
    }

    #[test]
    fn an_endless_entry_is_not_held_and_not_lost() {
        let page = format!("[{{\"a\":\"{}\"}},{{}}]", "x".repeat(5 * ENTRY_BYTES_MAX));
        let output = marked(EntryScanner::json(1), &page, 1000);
        assert!(output.ends_with("\"},({})]"));
        assert!(output.replace(['(', ')'], "") == page);
    }
}
