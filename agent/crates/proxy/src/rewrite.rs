//! Rewrites the pages of package indexes and the listings of model hubs while they stream, so that
//! clients download the listed files through the agent. An *entry* is the unit of rewriting: one
//! JSON object, or one HTML tag with the text after it. The caller supplies the edit for an entry.
//!
//! A page may have tens of megabytes, and any pod can request it. Only one entry is in memory at a
//! time, so a client costs a fixed amount of memory however large the page is and however slowly it
//! reads.

use std::io::Write as _;

use bytes::{Buf as _, Bytes};
use darter_common::headers::list_elements;
use darter_common::http::BoxError;
use darter_upstream::has_content_encoding;
use flate2::write::MultiGzDecoder;
use futures_util::stream;
use http::header::{ACCEPT_ENCODING, ACCEPT_RANGES, CONTENT_ENCODING, CONTENT_LENGTH, RANGE};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body_util::BodyExt as _;
use serde_json::Value;

use crate::body::{self, ResponseBody};

/// Only this many bytes of an entry are buffered and edited. The rest of the entry passes
/// unchanged. A longer JSON entry is not edited at all. Most entries are shorter than 2 KiB.
const ENTRY_BYTES_MAX: usize = 64 * 1024;

/// The limit on the input bytes that are rewritten into one frame of the response body. The frame
/// may exceed this limit, because a link that leads to the agent can be longer than the original.
const STEP_BYTES: usize = 16 * 1024;

/// Finds the entries of a page.
pub(crate) enum EntryScanner {
    /// An entry is an HTML tag with the text after it.
    Html,
    /// An entry is a JSON object that is nested inside `entry_depth` arrays and objects. In
    /// `{"files":[{},{}]}`, the two empty objects have the depth 2.
    Json {
        entry_depth: usize,
        position: JsonPosition,
    },
}

/// A position in a JSON text.
#[derive(Default)]
pub(crate) struct JsonPosition {
    /// The number of arrays and objects that are open.
    depth: usize,
    is_in_string: bool,
    /// Whether a backslash has escaped the next byte.
    is_escaped: bool,
}

/// The relation of a byte to the entries around it.
#[derive(PartialEq, Eq)]
enum EntryEdge {
    FirstByte,
    LastByte,
    Neither,
}

impl EntryScanner {
    pub(crate) fn json(entry_depth: usize) -> Self {
        Self::Json {
            entry_depth,
            position: JsonPosition::default(),
        }
    }

    /// Advances by one byte, and returns whether that byte begins or ends an entry.
    fn scan(&mut self, byte: u8) -> EntryEdge {
        let Self::Json {
            entry_depth,
            position,
        } = self
        else {
            return if byte == b'<' {
                EntryEdge::FirstByte
            } else {
                EntryEdge::Neither
            };
        };
        match byte {
            _ if position.is_escaped => position.is_escaped = false,
            b'\\' => position.is_escaped = position.is_in_string,
            b'"' => position.is_in_string = !position.is_in_string,
            _ if position.is_in_string => {}
            b'{' | b'[' => {
                position.depth += 1;
                if byte == b'{' && position.depth == *entry_depth + 1 {
                    return EntryEdge::FirstByte;
                }
            }
            b'}' | b']' => {
                position.depth = position.depth.saturating_sub(1);
                if byte == b'}' && position.depth == *entry_depth {
                    return EntryEdge::LastByte;
                }
            }
            _ => {}
        }
        EntryEdge::Neither
    }
}

/// Applies `edit` to each entry of a page. `edit` returns `None` to keep an entry as it is.
struct PageRewriter<E> {
    scanner: EntryScanner,
    edit: E,
    /// The bytes of the current entry so far, if the input is inside one.
    entry: Option<Vec<u8>>,
}

impl<E: FnMut(&[u8]) -> Option<Vec<u8>>> PageRewriter<E> {
    /// Takes the next bytes of the page, and returns the output that is complete.
    fn push(&mut self, input: &[u8]) -> Vec<u8> {
        let mut output = Vec::with_capacity(input.len());
        for &byte in input {
            let edge = self.scanner.scan(byte);
            if edge == EntryEdge::FirstByte {
                self.end_entry(&mut output);
                self.entry = Some(Vec::with_capacity(512));
            }
            match &mut self.entry {
                Some(entry) => entry.push(byte),
                None => output.push(byte),
            }
            let is_too_long = |entry: &Vec<u8>| entry.len() >= ENTRY_BYTES_MAX;
            if edge == EntryEdge::LastByte || self.entry.as_ref().is_some_and(is_too_long) {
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

/// Makes a request ask for a response that this module can rewrite: whole, and either plain or
/// gzip. The request asks for gzip if the client's request did, to save traffic from the upstream.
pub(crate) fn ask_for_rewritable_response(headers: &mut HeaderMap) {
    let accepts_gzip = list_elements(headers, &ACCEPT_ENCODING).any(|coding| coding == "gzip");
    let coding = if accepts_gzip { "gzip" } else { "identity" };
    headers.insert(ACCEPT_ENCODING, HeaderValue::from_static(coding));
    headers.remove(RANGE);
}

/// Decompresses a response, and applies `edit` to each of its entries. `edit` must always rewrite
/// the same entry alike. The result then changes only when the page does, so the upstream's `ETag`
/// and `Last-Modified` remain valid. The body passes unchanged if the status is not 200, or if it
/// is compressed with anything but gzip.
pub(crate) fn edit_entries(
    mut response: Response<ResponseBody>,
    scanner: EntryScanner,
    edit: impl FnMut(&[u8]) -> Option<Vec<u8>> + Send + 'static,
) -> Response<ResponseBody> {
    let is_gzip = list_elements(response.headers(), &CONTENT_ENCODING).eq(["gzip"]);
    if response.status() == StatusCode::NOT_MODIFIED {
        // A client applies the headers of a 304 to the page that it has cached. It got that page
        // decompressed, so `Content-Encoding` would be wrong.
        response.headers_mut().remove(CONTENT_ENCODING);
    }
    if response.status() != StatusCode::OK || has_content_encoding(response.headers()) && !is_gzip {
        return response;
    }
    for name in [CONTENT_LENGTH, CONTENT_ENCODING, ACCEPT_RANGES] {
        response.headers_mut().remove(name);
    }
    let rewriter = PageRewriter {
        scanner,
        edit,
        entry: None,
    };
    response.map(|content| {
        let reader = PageReader {
            content,
            input: Bytes::new(),
            decoded: Bytes::new(),
            decoder: is_gzip.then(|| MultiGzDecoder::new(Vec::new())),
        };
        // `state` is `None` once the end of the page has been sent.
        let chunks = stream::try_unfold(Some((reader, rewriter)), |state| async move {
            let Some((mut reader, mut rewriter)) = state else {
                return Ok::<_, BoxError>(None);
            };
            // A large page must not starve the other tokio tasks on this thread.
            tokio::task::yield_now().await;
            let Some(input) = reader.step().await? else {
                let mut output = Vec::new();
                rewriter.end_entry(&mut output);
                return Ok(Some((Bytes::from(output), None)));
            };
            let output = rewriter.push(&input).into();
            Ok(Some((output, Some((reader, rewriter)))))
        });
        let length = None;
        body::streamed(chunks, length)
    })
}

/// Reads and decompresses a page in small steps.
struct PageReader {
    content: ResponseBody,
    /// The unconsumed bytes of the latest frame of `content`.
    input: Bytes,
    /// The bytes of the page that no step has returned yet.
    decoded: Bytes,
    decoder: Option<MultiGzDecoder<Vec<u8>>>,
}

impl PageReader {
    /// Returns the next bytes of the page, or `None` at its end. A step may return no bytes
    /// although more follow.
    async fn step(&mut self) -> Result<Option<Bytes>, BoxError> {
        if self.decoded.is_empty() {
            let Some(decoded) = self.decode().await? else {
                return Ok(None);
            };
            self.decoded = decoded;
        }
        let length = self.decoded.len().min(STEP_BYTES);
        Ok(Some(self.decoded.split_to(length)))
    }

    async fn decode(&mut self) -> Result<Option<Bytes>, BoxError> {
        while self.input.is_empty() {
            let Some(frame) = self.content.frame().await else {
                let rest = self
                    .decoder
                    .take()
                    .map(MultiGzDecoder::finish)
                    .transpose()?;
                // The next call must not poll the finished body again.
                self.content = body::full("");
                return Ok(rest.map(Bytes::from));
            };
            self.input = frame?.into_data().unwrap_or_default();
        }
        let Some(decoder) = &mut self.decoder else {
            return Ok(Some(std::mem::take(&mut self.input)));
        };
        // One write yields a bounded amount of output, however well the page compresses.
        match decoder.write(&self.input)? {
            0 => return Err("the page's compression is damaged".into()),
            taken => self.input.advance(taken),
        }
        Ok(Some(std::mem::take(decoder.get_mut()).into()))
    }
}

/// Applies `edit` to an entry that is a JSON object. `edit` returns whether it has changed
/// anything. Returns `None` for an unchanged or invalid entry.
pub(crate) fn edit_json_entry(
    entry: &[u8],
    edit: impl FnOnce(&mut Value) -> bool,
) -> Option<Vec<u8>> {
    let mut entry = serde_json::from_slice(entry).ok()?;
    let has_changed = edit(&mut entry);
    has_changed.then(|| entry.to_string().into_bytes())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Wraps each entry in parentheses, feeding the page in steps of `step` bytes.
    fn parenthesised(scanner: EntryScanner, page: &str, step: usize) -> String {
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
        // These are the expected outputs. The inputs are the same without the parentheses.
        let json = r#"{"meta":{"a":1},"files":[({"a":"}\"{\\","b":{"c":[{}]}}), ({}),"{"]}"#;
        let html = "text (<a href='x'>a)(</a>)";
        for step in 1..80 {
            for (scanner, expected) in [(EntryScanner::json(2), json), (EntryScanner::Html, html)] {
                let page = expected.replace(['(', ')'], "");
                assert_eq!(parenthesised(scanner, &page, step), expected);
            }
        }
    }

    #[tokio::test]
    async fn a_compressed_page_is_decoded_in_small_steps_and_fails_if_truncated() {
        let page = "<a>".repeat(1 << 19);
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(page.as_bytes()).unwrap();
        let compressed = Bytes::from(encoder.finish().unwrap());
        let read = async |bytes: Bytes| {
            let response = Response::builder().header(CONTENT_ENCODING, "gzip");
            let response = response.body(body::full(bytes)).unwrap();
            let mut body = edit_entries(response, EntryScanner::Html, |_| None);
            let mut output = Vec::new();
            while let Some(frame) = body.frame().await {
                let bytes = frame?.into_data().unwrap();
                assert!(bytes.len() <= 8 * STEP_BYTES);
                output.extend(bytes);
            }
            Ok::<_, BoxError>(output)
        };
        assert!(read(compressed.clone()).await.unwrap() == page.as_bytes());
        // This cuts off gzip's trailer of 8 bytes, and one byte of the data.
        let truncated = compressed.slice(..compressed.len() - 9);
        assert!(read(truncated).await.is_err());
    }

    #[test]
    fn an_endless_entry_is_neither_buffered_whole_nor_lost() {
        let page = format!("[{{\"a\":\"{}\"}},{{}}]", "x".repeat(5 * ENTRY_BYTES_MAX));
        let output = parenthesised(EntryScanner::json(1), &page, 1000);
        assert!(output.ends_with("\"},({})]"));
        assert!(output.replace(['(', ')'], "") == page);
    }
}
