//! Multi-range responses: `multipart/byteranges` (RFC 9110, 14.6).
//!
//! Requests for several ranges come from containerd's lazy-loading snapshotters. These fetch a
//! layer's files only when a container reads them, and ask for all the ranges of one read at once.
//!
//! A *body part* is the section of the response for one range, and has nothing to do with the parts
//! of a large file.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use http::{Response, StatusCode};

use crate::body::{self, ResponseBody};
use crate::range::ranged_response;

/// Builds the response from `content`, which has the bytes of `ranges` one after the other.
pub(super) fn response(
    content: ResponseBody,
    mut headers: HeaderMap,
    ranges: Vec<Range<u64>>,
    blob_length: u64,
) -> Response<ResponseBody> {
    let content_type = headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    let content_type = content_type.unwrap_or("application/octet-stream");
    // The boundary must be unpredictable, or a layer's author could embed it in the content.
    let boundary = format!("{:032x}", rand::random::<u128>());
    let trailer = format!("\r\n--{boundary}--\r\n");

    // The head of each body part that has not begun, with the length of that part's range.
    let mut pending_parts = VecDeque::new();
    let mut body_length = trailer.len() as u64;
    for range in ranges {
        let separator = if pending_parts.is_empty() { "" } else { "\r\n" };
        let content_range = format!("bytes {}-{}/{blob_length}", range.start, range.end - 1);
        let head = format!(
            "{separator}--{boundary}\r\nContent-Type: {content_type}\r\n\
             Content-Range: {content_range}\r\n\r\n"
        );
        let part_length = range.end - range.start;
        body_length += head.len() as u64 + part_length;
        pending_parts.push_back((Bytes::from(head), part_length));
    }

    let mut bytes_left_in_part = 0;
    let insert_heads = move |mut chunk: Bytes| {
        let mut framed = Vec::new();
        while !chunk.is_empty() {
            if bytes_left_in_part == 0 {
                let Some((head, part_length)) = pending_parts.pop_front() else {
                    break;
                };
                framed.push(Ok(head));
                bytes_left_in_part = part_length;
            }
            let byte_count = bytes_left_in_part.min(chunk.len() as u64);
            bytes_left_in_part -= byte_count;
            framed.push(Ok(chunk.split_to(byte_count as usize)));
        }
        stream::iter(framed)
    };
    let (chunks, _content_length) = body::into_chunks(content);
    let framed = chunks.map_ok(insert_heads).try_flatten();
    let framed = framed.chain(stream::iter([Ok(Bytes::from(trailer))]));

    headers.remove(CONTENT_TYPE);
    if let Ok(value) = HeaderValue::try_from(format!("multipart/byteranges; boundary={boundary}")) {
        headers.insert(CONTENT_TYPE, value);
    }
    let body = body::streamed(framed, Some(body_length));
    // Each body part has its own `Content-Range`, so the response as a whole has none.
    let content_range = None;
    let mut response = ranged_response(body, headers, content_range, body_length);
    *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    response
}
