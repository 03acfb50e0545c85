//! A client's `Range` and a registry's `Content-Range` always resolve to bytes within the blob.

use crate::parsers::{content_range, ranges};
use http::header::CONTENT_RANGE;
use http::{HeaderMap, HeaderValue};

/// The input is the blob's length in eight bytes, followed by a header value.
pub(crate) fn check(input: &[u8]) {
    let Some((length, header)) = input.split_first_chunk() else {
        return;
    };
    let length = u64::from_le_bytes(*length).max(1);
    if let Ok(value) = HeaderValue::from_bytes(header) {
        registrys(value);
    }
    let Some(parts) = std::str::from_utf8(header)
        .ok()
        .and_then(|header| ranges(header, length))
    else {
        return;
    };
    assert!(
        parts
            .iter()
            .all(|part| part.start < part.end && part.end <= length),
        "{parts:?} of {length}"
    );
    let bytes: u128 = parts
        .iter()
        .map(|part| u128::from(part.end - part.start))
        .sum();
    assert!(
        bytes <= u128::from(length),
        "{parts:?} are more than {length}"
    );
    if !parts.is_empty() {
        let written: Vec<String> = parts
            .iter()
            .map(|part| format!("{}-{}", part.start, part.end - 1))
            .collect();
        assert_eq!(
            ranges(&format!("bytes={}", written.join(",")), length),
            Some(parts)
        );
    }
}

fn registrys(value: HeaderValue) {
    let read = |value| content_range(&HeaderMap::from_iter([(CONTENT_RANGE, value)]));
    let Some((range, total)) = read(value) else {
        return;
    };
    assert!(
        range.start < range.end && range.end <= total,
        "{range:?} of {total}"
    );
    let written = format!("bytes {}-{}/{total}", range.start, range.end - 1);
    assert_eq!(read(written.parse().unwrap()), Some((range, total)));
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let headers = [
        "bytes=500-1499",
        "bytes=500-",
        "bytes=-500",
        "bytes= 0-0 ,, 1000-5000",
        "bytes=0-999,500-",
        "bytes=",
        "bytes=0-18446744073709551615",
        "bytes 0-9/10",
        "bytes 0-18446744073709551614/18446744073709551615",
        "bytes 5-5/1500",
    ];
    let of =
        |length: u64| headers.map(|header| [&length.to_le_bytes(), header.as_bytes()].concat());
    [1500, u64::MAX].into_iter().flat_map(of).collect()
}
